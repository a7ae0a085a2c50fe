//! A leader's replication progress and flow control for one other member.
//!
//! ```text
//!              accepted                     needed entry is trimmed
//!   Probe ----------------> Replicate      (Probe or Replicate) ----> Snapshot
//!     ^                       |   ^                                     |  |
//!     +---- rejected, lost ---+   +-- accepted at or after log start ---+  |
//!     +--------------------------------- refused, failed ------------------+
//! ```
//!
//! *Probe* searches for the last matching entry. The leader sends one append, and then waits for a
//! reply to it or to a heartbeat (`resume_probe`). *Replicate* streams entries: `next` runs ahead of
//! `matched` as far as the window allows. *Snapshot* sends no entries until the follower reports its
//! position.

use crate::probes::probe;
use crate::types::LogIndex;
use crate::types::message::SnapshotMeta;
use crate::{Bounds, PeerState};
use std::collections::VecDeque;

#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub enum Mode {
    /// The leader searches for the last matching entry, one append at a time. `paused` is set from
    /// when an append is sent until a reply arrives.
    Probe {
        paused: bool,
    },
    Replicate,
    /// The follower needs a snapshot. Holds the snapshot that was offered, or `None` until the host
    /// has pinned one.
    Snapshot(Option<SnapshotMeta>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Progress {
    /// Index up to which the follower's log is durable and matches ours. It never decreases within
    /// a term, and `matched < next`.
    pub matched: LogIndex,
    /// Index of the next entry to send.
    pub next: LogIndex,
    pub mode: Mode,
    pub window: Window,
    /// Whether a probe has been sent since the mode last changed.
    pub is_probe_sent: bool,
    /// Whether the follower has replied since the last quorum check.
    pub active: bool,
    /// The follower rejected an append at an index that it had acknowledged, and has acknowledged
    /// nothing since. It does not count toward quorums meanwhile.
    pub is_suspect: bool,
    /// The follower has reported that its disk lost acknowledged entries.
    pub has_lost_log: bool,
    /// The first index of a pending WAL read for this follower.
    pub reading: Option<LogIndex>,
    /// The highest commit index sent to the follower, not counting heartbeats.
    pub sent_commit: LogIndex,
    /// The newest read-index context that the follower has acknowledged in this term.
    pub context: u64,
}

impl Progress {
    /// Returns the progress of a member with an unknown log. Probing starts after `last`.
    pub fn new(last: LogIndex, active: bool) -> Progress {
        Progress {
            matched: LogIndex::ZERO,
            next: last.next(),
            mode: Mode::Probe { paused: false },
            window: Window::default(),
            is_probe_sent: false,
            active,
            is_suspect: false,
            has_lost_log: false,
            reading: None,
            sent_commit: LogIndex::ZERO,
            context: 0,
        }
    }

    pub fn state(&self) -> PeerState {
        match self.mode {
            Mode::Probe { .. } => PeerState::Probe,
            Mode::Replicate => PeerState::Replicate,
            Mode::Snapshot(_) => PeerState::Snapshot,
        }
    }

    /// Records that the follower has persisted our log up to `index`. Returns true if that advances
    /// the match index, or confirms it again after `mark_suspect`.
    pub fn accept(&mut self, index: LogIndex) -> bool {
        let is_reconfirmed = self.is_suspect && !self.has_lost_log && index == self.matched;
        if is_reconfirmed {
            probe("raft/suspect-follower-cleared");
        }

        let advanced = index > self.matched || is_reconfirmed;
        if advanced {
            // A follower that has lost entries stays suspect, because it may have lost votes too.
            self.is_suspect = self.has_lost_log;
            self.matched = index;
            self.next = self.next.max(index.next());
        }

        self.window.free(index);
        advanced
    }

    /// Excludes the follower from quorums until it acknowledges an append again. This is called
    /// when it rejects an append at an index that it had acknowledged, which means that either the
    /// reply is very old or its disk has lost entries. The next heartbeat reply triggers a probe.
    pub fn mark_suspect(&mut self) {
        self.probe(self.matched.next());
        self.mode = Mode::Probe { paused: true };
        self.is_suspect = true;
    }

    /// Returns the follower's match index and its newest acknowledged read-index context, for
    /// computing quorums. Both are zero while the follower is suspected of having lost acknowledged
    /// entries (`is_suspect`).
    pub fn quorum_acks(&self) -> (LogIndex, u64) {
        if self.is_suspect { (LogIndex::ZERO, 0) } else { (self.matched, self.context) }
    }

    /// Handles a rejected append by switching to probing. `refused` is the append's `prev_index`,
    /// and `hint` is the highest index at which the logs may still match. Returns false if the
    /// rejection is stale.
    pub fn on_rejected(&mut self, refused: LogIndex, hint: LogIndex) -> bool {
        let stale = match self.mode {
            // The rejection is stale if a later reply has shown that the logs match at index
            // `refused`.
            Mode::Replicate => refused <= self.matched,
            // Only a rejection of the current probe counts.
            Mode::Probe { .. } => self.next.prev() != refused,
            Mode::Snapshot(_) => true,
        };
        if stale {
            probe("raft/stale-rejection-ignored");
            return false;
        }

        // Whatever the hint says, the probe moves back, but not into what is known to match.
        let next = refused.min(hint.next()).max(self.matched.next());
        self.probe(next);
        true
    }

    /// Switches to probing from `next`, one append at a time.
    pub fn probe(&mut self, next: LogIndex) {
        assert!(next > self.matched, "probing after what is known to match");
        self.next = next;
        self.is_probe_sent = false;
        self.sent_commit = LogIndex::ZERO;
        self.window.clear();
        self.mode = Mode::Probe { paused: false };
    }

    pub fn replicate(&mut self) {
        self.next = self.matched.next();
        self.is_probe_sent = false;
        self.window.clear();
        self.mode = Mode::Replicate;
    }

    /// Resumes a paused probe after a heartbeat's reply.
    ///
    /// A rejection does not wait for the disk, so it would have come before that reply. The probe has
    /// thus probably matched, and its acknowledgement waits for a slow disk. Streaming at once keeps that
    /// follower current.
    pub fn resume_probe(&mut self) {
        if !matches!(self.mode, Mode::Probe { .. }) {
            return;
        }

        let has_matched = std::mem::take(&mut self.is_probe_sent) && !self.is_suspect;
        self.mode = if has_matched { Mode::Replicate } else { Mode::Probe { paused: false } };
    }

    pub fn wait_for_snapshot(&mut self) {
        self.window.clear();
        self.sent_commit = LogIndex::ZERO;
        self.mode = Mode::Snapshot(None);
    }

    pub fn sent_snapshot(&mut self, meta: SnapshotMeta) {
        self.next = meta.index.max(self.matched).next();
        self.mode = Mode::Snapshot(Some(meta));
    }

    /// Returns to probing after a failed snapshot. The probe is paused until the next heartbeat
    /// reply.
    pub fn snapshot_failed(&mut self) {
        self.probe(self.matched.next());
        self.mode = Mode::Probe { paused: true };
    }

    pub fn is_paused(&self) -> bool {
        match self.mode {
            Mode::Probe { paused } => paused,
            Mode::Replicate => false,
            Mode::Snapshot(_) => true,
        }
    }

    /// Returns true if the follower is in `Replicate` mode and has every entry up to `last`.
    ///
    /// Whether the follower knows the commit index is not checked. It may have learned the index
    /// from a heartbeat, and `sent_commit` does not track heartbeats.
    pub fn is_caught_up(&self, last: LogIndex) -> bool {
        self.mode == Mode::Replicate && self.matched == last
    }

    /// Records a sent append with `bytes` of entries up to `last`, which is `None` for an empty
    /// append.
    pub fn sent_append(&mut self, last: Option<LogIndex>, bytes: usize) {
        match &mut self.mode {
            Mode::Probe { paused } => {
                *paused = true;
                self.is_probe_sent = true;
            }
            Mode::Replicate => {
                if let Some(last) = last {
                    self.next = last.next();
                    self.window.add(last, bytes);
                }
            }
            Mode::Snapshot(_) => unreachable!("an append to a follower that waits for a snapshot"),
        }
    }
}

/// A flow-control window: the number and size of the batches of entries that await an
/// acknowledgement. It tracks the appends sent to a follower, a leader's uncommitted entries, or
/// the entries passed to the state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Window {
    /// The last index and the size in bytes of each batch, oldest first.
    batches: VecDeque<(LogIndex, usize)>,
    /// Total bytes of all batches.
    pub bytes: usize,
}

impl Window {
    pub fn is_full(&self, bounds: &Bounds) -> bool {
        self.batches.len() >= bounds.inflight_appends_max || self.bytes >= bounds.inflight_bytes_max
    }

    pub fn len(&self) -> usize {
        self.batches.len()
    }

    pub fn add(&mut self, last: LogIndex, bytes: usize) {
        let is_in_order = self.batches.back().is_none_or(|&(previous, _)| previous < last);
        assert!(is_in_order, "batches are added in log order");
        self.batches.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Removes the batches of entries that are acknowledged up to `index` from the window.
    pub fn free(&mut self, index: LogIndex) {
        while let Some(&(last, bytes)) = self.batches.front()
            && last <= index
        {
            self.batches.pop_front();
            self.bytes -= bytes;
        }
    }

    fn clear(&mut self) {
        self.batches.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogIndex {
        LogIndex(index)
    }

    #[test]
    fn a_probe_is_moved_only_by_its_own_refusal() {
        let mut p = Progress::new(at(10), false);
        assert!(!p.on_rejected(at(9), at(3)), "an older probe's refusal");
        assert!(p.on_rejected(at(10), at(3)));
        assert_eq!(p.next, at(4));
        // Even if the follower's hint is past the rejected index, the next probe does not move
        // forward.
        assert!(p.on_rejected(at(3), at(90)));
        assert_eq!(p.next, at(3));
        // Even if the follower's hint is below the match index, the next probe starts after the
        // match index.
        p.accept(at(1));
        assert!(p.on_rejected(at(2), at(0)));
        assert_eq!(p.next, at(2));
    }

    #[test]
    fn a_stream_ignores_refusals_of_what_has_matched_since() {
        let mut p = Progress::new(at(10), false);
        p.accept(at(10));
        p.replicate();
        p.sent_append(Some(at(12)), 100);
        assert!(!p.on_rejected(at(10), at(2)));
        assert!(p.on_rejected(at(12), at(2)));
        assert_eq!((p.state(), p.next), (PeerState::Probe, at(11)));
    }

    #[test]
    fn the_window_counts_messages_and_bytes() {
        let bounds =
            Bounds { inflight_appends_max: 3, inflight_bytes_max: 100, ..Bounds::default() };
        let mut p = Progress::new(at(0), true);
        p.replicate();
        p.sent_append(Some(at(1)), 10);
        p.sent_append(None, 0);
        p.sent_append(Some(at(5)), 10);
        assert!(!p.window.is_full(&bounds));
        p.sent_append(Some(at(6)), 10);
        assert!(p.window.is_full(&bounds), "three messages");
        assert!(p.accept(at(5)));
        assert!(!p.accept(at(3)), "overtaken");
        assert_eq!(p.window.len(), 1);
        p.sent_append(Some(at(7)), 90);
        assert!(p.window.is_full(&bounds), "a hundred bytes");
    }

    #[test]
    fn a_suspect_follower_counts_for_no_quorum_until_it_acknowledges_again() {
        let mut p = Progress::new(at(10), true);
        p.accept(at(10));
        p.mark_suspect();
        assert_eq!((p.quorum_acks().0, p.is_paused()), (at(0), true));
        assert!(!p.accept(at(9)) && p.accept(at(10)), "again is news");
        assert_eq!(p.quorum_acks().0, at(10));
        p.has_lost_log = true;
        p.mark_suspect();
        assert!(p.accept(at(11)), "it may have what it says");
        assert_eq!(p.quorum_acks().0, at(0), "but it may have voted as well");
    }

    #[test]
    fn a_failed_snapshot_waits_for_a_heartbeat() {
        let mut p = Progress::new(at(10), true);
        p.wait_for_snapshot();
        let meta = SnapshotMeta { index: at(8), ..SnapshotMeta::default() };
        p.sent_snapshot(meta);
        assert_eq!(p.next, at(9));
        assert!(p.is_paused() && !p.on_rejected(at(8), at(1)));
        p.snapshot_failed();
        assert_eq!((p.next, p.mode), (at(1), Mode::Probe { paused: true }));
    }

    /// The follower may have learned the commit index from a heartbeat.
    #[test]
    fn a_follower_is_caught_up_although_no_append_carried_the_commit_index() {
        let mut p = Progress::new(at(10), false);
        p.accept(at(10));
        p.replicate();
        assert!(p.is_caught_up(at(10)) && !p.is_caught_up(at(11)));
    }
}
