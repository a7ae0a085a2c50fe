//! Runs reads in time slices, as the API does: a few keys at a time, while the member keeps
//! applying, compacting and checkpointing.
//!
//! The response must still reflect a single state. For a plain read, that is the state in which the
//! read began. For a range inside a transaction, it is the state that the transaction saw.

use super::World;
use crate::checkers::call::{Answer, Call, CallId};
use crate::plan::auth::Credential;
use crate::world::EtcdEvent;
use crate::world::methods::*;
use quorate::kv::mvcc::{DeferredRange, KeyspaceView, RangeRead, ReadError, TxnRead};
use quorate::kv::types::auth::Caller;
use quorate::kv::types::reply::{KeyValue, RangeReply};
use quorate::kv::types::{ApiError, GroupId, LogIndex};
use quorate::kv::{Answer as CoreAnswer, KvAnswer, Response};
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::Event;
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of keys read in one time slice.
const STEPS_MAX: u64 = 24;

/// A call that waits for a read barrier.
#[derive(Clone, Debug)]
pub struct Held {
    pub group: GroupId,
    pub what: Arc<Call>,
    pub step: Step,
}

/// What a call does once it has passed its read barrier.
#[derive(Clone, Debug)]
pub enum Step {
    /// Repeat the call's authentication and permission checks, which may now give a different
    /// result. For example, the member may only now have applied the entry that created the call's
    /// token.
    Authorize(Credential),
    /// Serve the read on behalf of this caller.
    Read(Option<Caller>),
}

/// A read in progress on a member.
pub struct Reading {
    /// For a read-only transaction, the evaluation of its compares. It becomes `None` once they are
    /// evaluated and the ranges to read are known.
    txn: Option<TxnRead>,
    left: VecDeque<RangeRead>,
    /// The total size in bytes of the values in the current range. Each range is read twice, and
    /// the first pass only computes this total. It is `None` during that pass.
    measured: Option<usize>,
    /// Running total of the sizes of the values read so far from the current range, in bytes. Each
    /// range is read twice (see `measured`), and this total covers only the current pass.
    bytes: usize,
    kvs: Vec<KeyValue>,
    /// The length of `kvs` when the read was last suspended.
    kvs_at_suspension: usize,
    done: Vec<RangeReply>,
    /// The response that is being built. When the read ends, the results of the ranges in `done`
    /// are added to it.
    answer: Answer,
    /// The group, applied index and caller of this read. They are needed to check that the caller
    /// has permission to see the result.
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
            kvs_at_suspension: 0,
            done: Vec::new(),
            answer,
            shown: None,
        }
    }

    /// Continues the read for about `steps` keys, and returns whether it is complete.
    fn advance(&mut self, steps: usize) -> Result<bool, ReadError> {
        if let Some(txn) = &mut self.txn {
            if let (Some((reply, late)), Answer::ReadTxn { reply: found, .. }) =
                (txn.advance(steps)?, &mut self.answer)
            {
                *found = reply;
                self.left = late.into();
                self.txn = None;
            }
            return Ok(false);
        }
        let Some(read) = self.left.front_mut() else { return Ok(true) };
        let (bytes, kvs, counts) = (&mut self.bytes, &mut self.kvs, self.measured.is_none());
        let totals = read.advance(&mut { steps }, &mut |found| {
            if counts {
                *bytes += found.fields()?.value_len;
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
                assert_eq!(
                    bytes, measured,
                    "both passes over a range must see the same number of bytes"
                );
                let kvs = std::mem::take(&mut self.kvs);
                self.done.push(RangeReply { kvs, more: totals.more, count: totals.count });
                self.left.pop_front();
            }
        }
        Ok(self.left.is_empty())
    }

    /// Suspends the read and resumes it on `view`, a newer view of the keyspace. Production does
    /// this when a client stalls, so that the store can reuse the pages of the old view. The read
    /// stays on its old view if its revision has been compacted in the newer one.
    fn suspend_and_resume(&mut self, view: KeyspaceView) {
        // A read resumes after its last entry, and only new entries can stall a client. Otherwise
        // a read would never get past a long run of deleted keys.
        if std::mem::replace(&mut self.kvs_at_suspension, self.kvs.len()) == self.kvs.len() {
            return;
        }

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

#[easy_ext::ext(ReadsExt)]
pub(crate) impl World {
    fn answered(
        &mut self,
        m: usize,
        call: CallId,
        result: Result<CoreAnswer, ApiError>,
    ) -> Checked {
        let read = self.app.frontend(m).reads.remove(&call);
        let renewed = self.app.frontend(m).renewals.remove(&call);
        match (result, read) {
            (Ok(CoreAnswer::Barrier { .. }), Some(Held { group, what, step })) => {
                return match step {
                    Step::Authorize(by) => self.admit(m, call, group, &what, by, true),
                    Step::Read(caller) => self.read_now(m, call, group, &what, caller),
                };
            }
            (
                Ok(CoreAnswer::Applied {
                    response: Response { reply, late, revision }, index, ..
                }),
                _,
            ) => {
                let spoil = std::mem::take(&mut self.app.corrupts_next_reply);
                let revision = revision + i64::from(spoil);
                let answer = Answer::Wrote { reply: Ok(reply), revision, index };
                if !late.is_empty() {
                    return self.read_late(m, call, answer, late);
                }
                self.answer(call, answer);
            }
            (Ok(CoreAnswer::Extension(KvAnswer::Renewed(ttls))), _) => {
                // The client may have abandoned the call.
                let Some(leases) = renewed else { return Ok(()) };
                return self.batch_renewed(call, &leases, &ttls);
            }
            (Ok(CoreAnswer::Extension(KvAnswer::KeptAlive { ttl_seconds })), _) => {
                self.answer(call, Answer::KeptAlive { ttl_seconds });
            }
            (
                Ok(CoreAnswer::Extension(KvAnswer::LeaseTtl {
                    granted_seconds,
                    remaining_seconds,
                })),
                _,
            ) => {
                let answer = Answer::LeaseTtl { granted_seconds, remaining_seconds };
                self.answer(call, answer);
            }
            (Ok(other), _) => self.note(|| format!("{m} answers call {call}: {other:?}")),
            (Err(error), _) => {
                let never = error == ApiError::TooManyRequests;
                self.answer(call, Answer::Failed { error, never });
            }
        }
        Ok(())
    }

    /// Checks that a fully caught-up member returns exactly the committed leases and their keys.
    fn check_lease_list(&self, m: usize, group: GroupId, answer: &Answer) -> Checked {
        let Answer::Leases { leases, applied } = answer else { return Ok(()) };
        if *applied != self.checkers.safety.committed_index(group) {
            return Ok(());
        }
        let expected = self.app.history.model(group).leases();
        ensure!(
            *leases == expected,
            "replica-leases",
            "member {m} group {group} has the wrong leases at index {applied}{}",
            contrast(("found", &leases), ("expected", &expected))
        );
        Ok(())
    }

    /// Starts a client's read on the member's latest applied state.
    fn begin_read(
        &mut self,
        m: usize,
        call: CallId,
        group: GroupId,
        what: &Call,
        caller: Option<Caller>,
    ) -> Checked {
        let live = self.live(m);
        let Some(view) = live.view(group) else {
            // The member does not know the group yet, or has destroyed it.
            return self.refuse(call, ApiError::KeyspaceNotFound, false);
        };
        let (revision, applied) = (view.revision(), live.applied(group));
        self.app.frontend(m).monotonic_reads.on_read(m, group, revision)?;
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
            other => unreachable!("{other:?} is not a response with ranges"),
        };
        reading.shown = Some((group, applied, caller));
        self.app.frontend(m).readings.insert(call, reading);
        self.read_on(m, call)
    }

    /// Starts reading the range operations of a write transaction. These ranges are not read while
    /// the transaction is applied. They are deferred (`late`), and must be read before the response
    /// is sent.
    fn read_late(
        &mut self,
        m: usize,
        call: CallId,
        answer: Answer,
        late: Vec<DeferredRange>,
    ) -> Checked {
        let late: Result<_, _> = late.into_iter().map(DeferredRange::read).collect();
        ensure!(
            late.is_ok(),
            "wrong-reply",
            "member {m}: a deferred range read failed after its txn was applied: {late:?}"
        );
        let reading = Reading::new(answer, late.unwrap_or_default());
        self.app.frontend(m).readings.insert(call, reading);
        self.read_on(m, call)
    }

    /// Runs the next time slice of a read.
    fn read_on(&mut self, m: usize, call: CallId) -> Checked {
        // The client may have abandoned the call.
        let Some(mut reading) = self.app.frontend(m).readings.remove(&call) else { return Ok(()) };
        let steps = self.decisions.latency_rng.between(1, STEPS_MAX) as usize;
        if let Some((group, ..)) = reading.shown.as_ref().filter(|_| steps.is_multiple_of(8))
            && let Some(view) = self.live(m).view(*group)
        {
            reading.suspend_and_resume(view);
        }
        match reading.advance(steps) {
            Ok(false) => {
                self.app.frontend(m).readings.insert(call, reading);
                let (delay, p) =
                    (self.decisions.latency_rng.between(10, 300), self.slots[m].process);
                self.after(
                    delay,
                    Event::Application { of: Some((m, p)), event: EtcdEvent::ReadOn { m, call } },
                );
            }
            Ok(true) => {
                let shown = reading.shown.take();
                let answer = reading.answer();
                if let Some((group, applied, caller)) = shown {
                    self.app.history.shown(group, applied, caller.as_ref(), &answer)?;
                }
                self.answer(call, answer);
            }
            Err(ReadError::Api(error)) => return self.refuse(call, error, false),
            Err(ReadError::Storage(error)) => return self.read_failed(m, Some(call), &error),
        }
        Ok(())
    }
}
