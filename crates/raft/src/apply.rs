//! Passes committed entries to the state machine: in order, exactly once, and with flow control.
//!
//! ```text
//!   applied <= handed_out <= commit
//! ```
//!
//! `handed_out` is the index of the last entry passed to the state machine. The total size of the
//! entries between `applied` and `handed_out` is limited, so that a slow state machine does not
//! build up an unbounded queue. Entries that are no longer in memory are first read back from the
//! WAL.

use crate::log::{Found, Log};
use crate::probes::probe;
use crate::progress::Window;
use crate::types::{Entry, LogIndex};
use crate::{Bounds, Effect, Effects, ReadFor};

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Apply {
    applied: LogIndex,
    handed_out: LogIndex,
    /// The entries that were passed to the state machine and are not applied yet, counted in
    /// batches for flow control. They cover the indexes `applied + 1 ..= handed_out`.
    out: Window,
    /// Whether an `Effect::ReadEntries` is waiting for its answer.
    reading: bool,
}

impl Apply {
    pub fn new(applied: LogIndex) -> Apply {
        Apply { applied, handed_out: applied, out: Window::default(), reading: false }
    }

    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    pub fn handed_out(&self) -> LogIndex {
        self.handed_out
    }

    /// Emits as many committed entries as `Bounds::apply_bytes_max` allows.
    pub fn emit_committed(
        &mut self,
        log: &Log,
        commit: LogIndex,
        bounds: &Bounds,
        fx: &mut Effects,
    ) {
        while !self.reading && self.handed_out < commit && self.out.bytes < bounds.apply_bytes_max {
            let bytes_left = bounds.apply_bytes_max - self.out.bytes;
            let from = self.handed_out.next();
            match log.find(from, commit, bytes_left, usize::MAX) {
                Found::Entries(entries) => self.hand_out(entries, fx),
                Found::Older { to } => {
                    self.reading = true;
                    let purpose = ReadFor::Apply;
                    fx.push(Effect::ReadEntries { purpose, from, to, bytes_max: bytes_left });
                }
            }
        }
    }

    fn hand_out(&mut self, entries: Vec<Entry>, fx: &mut Effects) {
        let last = entries.last().expect("never empty").index;
        self.out.add(last, entries.iter().map(Entry::cost).sum());
        self.handed_out = last;
        fx.push(Effect::Apply(entries));
    }

    /// Passes entries that were read back from the WAL to the state machine. Committed entries
    /// never change, so the result of the read is valid unless the read failed or a snapshot was
    /// installed meanwhile. In those cases the next `emit_committed` reads again.
    pub fn entries_read(
        &mut self,
        from: LogIndex,
        entries: Vec<Entry>,
        log: &Log,
        commit: LogIndex,
        fx: &mut Effects,
    ) {
        self.reading = false;

        let is_usable = from == self.handed_out.next()
            && entries.last().is_some_and(|entry| entry.index <= commit)
            && log.contains_entries(from, &entries);
        if is_usable {
            self.hand_out(entries, fx);
        } else {
            probe("raft/apply-read-discarded");
        }
    }

    /// Records that the state machine has applied everything up to `index`. Returns false if that
    /// was already known.
    pub fn advance(&mut self, index: LogIndex) -> bool {
        assert!(
            index <= self.handed_out,
            "applied {index}, but only {} was handed out",
            self.handed_out
        );
        if index <= self.applied {
            return false;
        }

        self.applied = index;
        self.out.free(index);
        true
    }

    /// Resets the state after a snapshot at `index` has replaced the state machine.
    pub fn restart(&mut self, index: LogIndex) {
        assert!(index >= self.handed_out, "a snapshot lacks entries that were handed out");
        *self = Apply::new(index);
    }

    pub fn is_idle(&self) -> bool {
        self.out.len() == 0 && !self.reading
    }
}

#[cfg(test)]
mod tests {
    use super::super::log::tests::log_of;
    use super::*;
    use crate::types::Term;

    fn log(count: usize) -> Log {
        let mut log = log_of(&vec![1; count]);
        assert!(log.persist(Term(1), log.last()));
        log
    }

    fn handed_out(fx: &mut Effects) -> Vec<u64> {
        let out = fx.drain().filter_map(|effect| match effect {
            Effect::Apply(entries) => Some(entries),
            _ => None,
        });
        out.flatten().map(|entry| entry.index.0).collect()
    }

    #[test]
    fn bytes_in_flight_are_bounded() {
        let (log, mut fx) = (log(10), Effects::new());
        let bounds = Bounds { apply_bytes_max: 250, ..Bounds::default() };
        let mut apply = Apply::new(LogIndex(0));
        apply.emit_committed(&log, LogIndex(5), &bounds, &mut fx);
        assert_eq!(
            handed_out(&mut fx),
            [1, 2, 3],
            "the third goes over the bound, and is the last"
        );
        apply.emit_committed(&log, LogIndex(5), &bounds, &mut fx);
        assert!(handed_out(&mut fx).is_empty());
        assert!(apply.advance(LogIndex(2)) && !apply.advance(LogIndex(1)));
        apply.emit_committed(&log, LogIndex(5), &bounds, &mut fx);
        assert_eq!(handed_out(&mut fx), [4, 5], "never beyond the commit index");
    }

    #[test]
    fn old_entries_are_read_back_once() {
        let (mut log, mut fx) = (log(4), Effects::new());
        log.shrink();
        let mut apply = Apply::new(LogIndex(1));
        apply.emit_committed(&log, LogIndex(4), &Bounds::default(), &mut fx);
        apply.emit_committed(&log, LogIndex(4), &Bounds::default(), &mut fx);
        assert_eq!(fx.drain().count(), 1, "one read at a time");
        // The reply does not match the request, so the next `emit_committed` repeats the read.
        apply.entries_read(LogIndex(1), Vec::new(), &log, LogIndex(4), &mut fx);
        apply.emit_committed(&log, LogIndex(4), &Bounds::default(), &mut fx);
        let purpose = ReadFor::Apply;
        let (from, to) = (LogIndex(2), LogIndex(4));
        let bytes_max = Bounds::default().apply_bytes_max;
        let requested = Effect::ReadEntries { purpose, from, to, bytes_max };
        assert_eq!(fx.drain().collect::<Vec<_>>(), [requested]);
    }
}
