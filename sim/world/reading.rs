//! Reads in turns, as the API does them: a few keys at a time, while the member goes on applying,
//! compacting and writing checkpoints. The answer is that of the state that the read began with, or
//! that a txn's range saw.

use super::World;
use super::event::Event;
use crate::history::{Answer, Call, CallId};
use crate::safety::{Checked, ensure};
use quorate::mvcc::{KeyspaceView, LateRange, RangeRead, ReadError, TxnRead};
use quorate::types::auth::Caller;
use quorate::types::reply::{KeyValue, RangeReply};
use quorate::types::{ApiError, GroupId, LogIndex};
use std::collections::VecDeque;

/// Keys of one turn.
const STEPS_MAX: u64 = 24;

/// One read under way at a member.
pub struct Reading {
    /// A txn's compares, until they are decided.
    txn: Option<TxnRead>,
    left: VecDeque<RangeRead>,
    /// How long the next range's values are, once it was gone through for that.
    measured: Option<usize>,
    /// What was counted or read of it so far.
    bytes: usize,
    kvs: Vec<KeyValue>,
    done: Vec<RangeReply>,
    /// Without what is in `done`.
    answer: Answer,
    /// Who reads which state, where that decides on what may be shown.
    shown: Option<(GroupId, LogIndex, Option<Caller>)>,
}

impl Reading {
    fn new(answer: Answer, left: VecDeque<RangeRead>) -> Reading {
        Reading {
            txn: None,
            left,
            measured: None,
            bytes: 0,
            kvs: Vec::new(),
            done: Vec::new(),
            answer,
            shown: None,
        }
    }

    /// Goes on for about `steps`; whether that was all.
    fn turn(&mut self, steps: usize) -> Result<bool, ReadError> {
        if let Some(txn) = &mut self.txn {
            if let (Some((reply, late)), Answer::ReadTxn { reply: found, .. }) =
                (txn.turn(steps)?, &mut self.answer)
            {
                *found = reply;
                self.left = late.into();
                self.txn = None;
            }
            return Ok(false);
        }
        let Some(read) = self.left.front_mut() else { return Ok(true) };
        let (bytes, kvs, counts) = (&mut self.bytes, &mut self.kvs, self.measured.is_none());
        let totals = read.turn(&mut { steps }, &mut |found| {
            if counts {
                *bytes += found.outline()?.1;
            } else {
                kvs.push(found.key_value()?);
                *bytes += kvs.last().map_or(0, |kv| kv.value.len());
            }
            Ok(1)
        })?;
        let Some(totals) = totals else { return Ok(false) };
        let bytes = std::mem::take(&mut self.bytes);
        match self.measured.take() {
            None => {
                read.rewind();
                self.measured = Some(bytes);
            }
            Some(measured) => {
                assert_eq!(bytes, measured, "a range is as long as it was");
                let kvs = std::mem::take(&mut self.kvs);
                self.done.push(RangeReply { kvs, more: totals.more, count: totals.count });
                self.left.pop_front();
            }
        }
        Ok(self.left.is_empty())
    }

    /// Moves the read to a newer view, as for a client that has stalled. One whose revision is
    /// compacted stays where it is.
    fn suspend_and_resume(&mut self, view: KeyspaceView) {
        if let Some(read) = self.left.front_mut().filter(|_| self.measured.is_some())
            && let Some(Ok(resumed)) = read.suspend().map(|suspended| suspended.resume(view))
        {
            *read = resumed;
        }
    }

    fn answer(self) -> Answer {
        let (mut answer, mut done) = (self.answer, self.done.into_iter());
        match &mut answer {
            Answer::Range { reply, .. } => *reply = done.next().expect("one range was read"),
            Answer::ReadTxn { reply, .. } => reply.fill(&mut done),
            Answer::Wrote { reply: Ok(reply), .. } => reply.fill(&mut done),
            _ => {}
        }
        answer
    }
}

impl World {
    /// Begins to read for a client, from the member's newest state.
    pub(super) fn begin_read(
        &mut self,
        m: usize,
        call: CallId,
        group: GroupId,
        what: &Call,
        caller: Option<Caller>,
    ) -> Checked {
        let live = self.live(m);
        let Some(view) = live.view(group) else {
            // Not heard of yet, or destroyed.
            return self.refuse(call, ApiError::KeyspaceNotFound, false);
        };
        let (revision, applied) = (view.revision(), live.applied(group));
        let mut reading = match what {
            Call::Range(request) => match view.read(request.clone()) {
                Ok(read) => {
                    let answer = Answer::Range { reply: RangeReply::default(), revision };
                    Reading::new(answer, [read].into())
                }
                Err(error) => return self.refuse(call, error, false),
            },
            Call::ReadTxn(txn) => {
                let answer = Answer::ReadTxn { reply: Default::default(), revision };
                let txn = Some(view.read_txn(txn.clone()));
                Reading { txn, ..Reading::new(answer, VecDeque::new()) }
            }
            other => unreachable!("{other:?} is no read of ranges"),
        };
        reading.shown = Some((group, applied, caller));
        self.slots[m].readings.insert(call, reading);
        self.read_on(m, call)
    }

    /// Reads what the ranges of a txn saw that was applied.
    pub(super) fn read_late(
        &mut self,
        m: usize,
        call: CallId,
        answer: Answer,
        late: Vec<LateRange>,
    ) -> Checked {
        let late: Result<_, _> = late.into_iter().map(LateRange::read).collect();
        ensure!(late.is_ok(), "wrong-reply", "member {m}: a range fails after its txn: {late:?}");
        let reading = Reading::new(answer, late.unwrap_or_default());
        self.slots[m].readings.insert(call, reading);
        self.read_on(m, call)
    }

    /// The next turn of a read.
    pub(super) fn read_on(&mut self, m: usize, call: CallId) -> Checked {
        // Given up meanwhile.
        let Some(mut reading) = self.slots[m].readings.remove(&call) else { return Ok(()) };
        let steps = self.decisions.noise.between(1, STEPS_MAX) as usize;
        if let Some((group, ..)) = reading.shown.as_ref().filter(|_| steps.is_multiple_of(8))
            && let Some(view) = self.live(m).view(*group)
        {
            reading.suspend_and_resume(view);
        }
        match reading.turn(steps) {
            Ok(false) => {
                self.slots[m].readings.insert(call, reading);
                let (delay, p) = (self.decisions.noise.between(10, 300), self.slots[m].process);
                self.after(delay, Event::ReadOn { m, p, call });
            }
            Ok(true) => {
                let shown = reading.shown.take();
                let answer = reading.answer();
                if let Some((group, applied, caller)) = shown {
                    self.judges.history.shown(group, applied, caller.as_ref(), &answer)?;
                }
                self.answer(call, answer);
            }
            Err(ReadError::Api(error)) => return self.refuse(call, error, false),
            Err(ReadError::Storage(error)) => return self.storage_error(m, "read", &error),
        }
        Ok(())
    }
}
