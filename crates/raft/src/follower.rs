//! The follower role: it accepts entries from the leader, forwards proposals and reads to the
//! leader, and detects when the leader has gone silent.
//!
//! While a snapshot is being installed, the log is frozen. Appends get no reply (the leader keeps
//! probing), and heartbeats do not advance the commit index.

use crate::common::Common;
use crate::log::LogSlice;
use crate::probes::probe;
use crate::read_index::Forwarded;
use crate::types::message::{RejectHint, SnapshotMeta};
use crate::types::{Entry, LogIndex, MessageBody, NodeId, Term};
use crate::{DiskWait, Dropped, Effect, Effects, Note};
use bytes::Bytes;

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Follower {
    /// Local read-index requests that were forwarded to the leader and await its reply.
    pub forwarded: Forwarded,
    /// The newest pre-vote request that was ignored because the leader seemed alive.
    pub ignored: Option<Box<IgnoredPreVote>>,
    /// Whether it has granted a pre-vote since it lost its leader.
    pub has_deferred: bool,
}

/// A pre-vote request that came while the leader seemed alive. Its sender may merely have noticed the
/// leader's loss first, so it is answered if `Input::LeaderLost` follows soon.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct IgnoredPreVote {
    pub from: NodeId,
    pub term: Term,
    /// The index and term of the sender's last entry.
    pub last: (LogIndex, Term),
    /// Ticks since the request arrived.
    pub ticks: u32,
}

/// The request only saves time: if the loss is noticed later, the voters ask each other again.
const IGNORED_TICKS_MAX: u32 = 3;

impl Follower {
    /// Advances the timers by one tick. Returns true if the replica should campaign.
    pub fn tick(&mut self, common: &mut Common, fx: &mut Effects) -> bool {
        let timeout_ticks = 2 * common.config.election_ticks;
        self.forwarded.tick(timeout_ticks, |context| fx.push(Effect::ReadDropped { context }));

        if let Some(request) = &mut self.ignored {
            request.ticks += 1;
            if request.ticks >= IGNORED_TICKS_MAX {
                self.ignored = None;
            }
        }

        common.election_elapsed = common.election_elapsed.saturating_add(1);
        if common.election_elapsed < common.election_timeout {
            return false;
        }
        let Some(why) = common.campaign_obstacle() else { return true };

        // The election timeout has passed, but this replica may not campaign. Forget the
        // unresponsive leader anyway, so that requests are no longer forwarded to it.
        if common.is_voter(common.id()) {
            fx.push(Effect::Note(Note::NoCampaign { why }));
        }
        probe("raft/silent-leader-forgotten");
        common.reset_election_timer();
        common.leader = NodeId::NONE;
        self.forwarded.give_up_all(|context| fx.push(Effect::ReadDropped { context }));
        false
    }

    pub fn propose(&self, common: &Common, stamp: Term, data: Vec<Bytes>, fx: &mut Effects) {
        if common.leader.is_none() {
            fx.push(Effect::ProposalsDropped { data, reason: Dropped::NoLeader });
        } else {
            common.send_in_term(common.leader, stamp, MessageBody::Propose { data }, fx);
        }
    }

    pub fn read_index(&mut self, common: &Common, context: u64, fx: &mut Effects) {
        let has_capacity = self.forwarded.len() < common.config.bounds.reads_pending_max;
        if common.leader.is_none() || !has_capacity {
            probe("raft/read-dropped-by-follower");
            fx.push(Effect::ReadDropped { context });
        } else {
            self.forwarded.add(context);
            common.send(common.leader, MessageBody::ReadIndex { context }, fx);
        }
    }

    /// A heartbeat in a later tick shows that the ignored request was not about the leader's loss. Its
    /// rejection would count against that sender's next campaign.
    pub(crate) fn forget_refuted_pre_vote(&mut self) {
        self.ignored.take_if(|request| request.ticks > 0);
    }

    pub fn on_read_index_reply(&mut self, context: u64, index: LogIndex, fx: &mut Effects) {
        for context in self.forwarded.answer(context) {
            fx.push(Effect::ReadReady { context, index });
        }
    }
}

/// Handles an append of the entries after `prev`. The acknowledgement promises that the entries are
/// durable, so it waits for the disk.
pub fn on_append(
    common: &mut Common,
    leader: NodeId,
    prev: (LogIndex, Term),
    commit: LogIndex,
    entries: Vec<Entry>,
    fx: &mut Effects,
) {
    let mut slice = match LogSlice::valid(common.term(), prev, entries) {
        Ok(slice) => slice,
        Err(why) => return fx.push(common.bad_message(leader, "Append", why)),
    };
    if common.installing.is_some() {
        probe("raft/append-ignored-while-installing");
        return;
    }

    // Terms never decrease along a slice, so one that continues our log at or after the commit index
    // cannot contradict a committed entry. Only other slices need to be searched.
    let (prev, prev_term) = slice.prev();
    let continues_log = prev >= common.commit() && common.log.matches(prev, prev_term);
    if !continues_log
        && let Some((index, _)) = slice.positions().find(|entry| contradicts(common, *entry))
    {
        // A deposed leader may send such an entry too, but cannot have committed it.
        if index <= commit {
            keep_apart(common, leader, index, fx);
        }
        return;
    }

    if prev < common.commit() {
        probe("raft/append-before-commit");
        // The append starts before our commit index: it is stale, or the leader does not know our
        // progress, as while our acknowledgements wait for a slow disk. The leader has every committed
        // entry, so our log matches its log up to our commit index.
        if slice.last() <= common.commit() {
            return accept(common, leader, common.commit(), fx);
        }
        slice.skip_through(common.commit());
    }

    let (prev, prev_term) = slice.prev();
    if !common.log.matches(prev, prev_term) {
        probe("raft/append-refused");
        fx.push(Effect::Note(Note::AppendRefused { leader, prev }));

        // A rejection promises nothing, so it does not wait for the disk.
        let (index, term) = common.log.find_conflict_by_term(prev, prev_term);
        let reject = Some(RejectHint { index, term });
        return common.send(leader, MessageBody::AppendReply { index: prev, reject }, fx);
    }

    let last = slice.last();
    let (new, truncated) = common.log.merge(slice, common.commit());
    if let Some((from, last)) = truncated {
        probe("raft/conflicting-entries-discarded");
        fx.push(Effect::Note(Note::Truncated { from, last }));
    }
    common.append(new, fx);

    // Past `last`, our log may differ from the leader's.
    common.commit_to(commit.min(last));
    accept(common, leader, last, fx);
}

/// Returns whether no log can have both the given entry and this replica's committed entries.
fn contradicts(common: &Common, (index, term): (LogIndex, Term)) -> bool {
    match common.log.term(index.min(common.commit())) {
        // Terms never decrease along a log, so a later entry cannot have an older term.
        Some(committed) if index > common.commit() => term < committed,
        Some(committed) => term != committed,
        // The entry is trimmed, so we know only that its term was at most that of the log's start.
        None => term > common.log.start().1,
    }
}

/// Stops this replica from accepting messages, because `leader` has committed an entry at `index`
/// that contradicts the replica's committed log.
fn keep_apart(common: &mut Common, leader: NodeId, index: LogIndex, fx: &mut Effects) {
    probe("raft/committed-entry-contradicted");
    common.is_contradicted = true;
    fx.push(Effect::Note(Note::Contradicted { leader, index }));
}

/// Acknowledges that our log matches the leader's up to `index`, once that part is durable.
fn accept(common: &Common, leader: NodeId, index: LogIndex, fx: &mut Effects) {
    // Do not acknowledge a damaged, uncommitted entry, because it must not count toward a quorum.
    // The leader keeps sending empty appends, so this follower can acknowledge the entry once it is
    // repaired.
    if common.log.first_damaged_after(common.commit()).is_some_and(|damaged| damaged <= index) {
        probe("raft/damaged-entry-not-acknowledged");
        return;
    }

    common.send_once_persisted(leader, MessageBody::AppendReply { index, reject: None }, fx);
}

pub fn on_heartbeat(
    common: &mut Common,
    leader: NodeId,
    commit: LogIndex,
    context: u64,
    fx: &mut Effects,
) {
    if common.installing.is_none() {
        let last = common.log.last();
        if commit > last {
            probe("raft/heartbeat-reveals-lost-entries");
            // The commit index in a heartbeat never exceeds what we acknowledged as durable, so our
            // disk has lost entries. Even a heartbeat reply would be unsafe now, because it would
            // count toward a quorum.
            common.is_older_copy = true;
            fx.push(Effect::Note(Note::OlderCopy { acked: commit, last }));
            return send_forgotten(common, fx);
        }
        common.commit_to(commit);
    }

    common.send(leader, MessageBody::HeartbeatReply { context }, fx);
}

/// Reports to the leader that our disk has lost acknowledged entries, so that it excludes this
/// replica from quorums.
pub fn send_forgotten(common: &Common, fx: &mut Effects) {
    common.send(common.leader, MessageBody::Forgotten { last: common.log.last() }, fx);
}

/// Handles the leader's offer of a snapshot, which it makes when the entries that we lack are
/// trimmed.
pub fn on_snapshot(common: &mut Common, leader: NodeId, meta: SnapshotMeta, fx: &mut Effects) {
    let index = meta.index;
    let ignored = |why| Effect::Note(Note::SnapshotIgnored { from: leader, index, why });

    if common.installing.is_some() {
        probe("raft/second-snapshot-ignored");
        // A snapshot is already being installed, so this offer is a repeat or comes from a new
        // leader. It needs no reply, because we reply to the current leader when the installation
        // ends.
        return fx.push(ignored("another is being installed"));
    }
    if contradicts(common, (index, meta.term)) {
        return keep_apart(common, leader, index, fx);
    }

    if index <= common.commit() {
        probe("raft/old-snapshot-ignored");
        fx.push(ignored("not news"));
        return accept(common, leader, common.commit(), fx);
    }
    if common.log.matches(index, meta.term) {
        probe("raft/snapshot-already-in-log");
        // The log already has the snapshot's last entry, so only the commit index must advance.
        fx.push(Effect::Note(Note::FastForward { index }));
        common.commit_to(index);
        return accept(common, leader, index, fx);
    }

    if !meta.conf.members().contains(&common.id()) {
        probe("raft/snapshot-without-member-refused");
        fx.push(ignored("this member is not in the snapshot's member list"));
        return common.send(leader, MessageBody::SnapshotRefused { index }, fx);
    }
    if common.disk_wait == DiskWait::Stalled {
        // The installation could not end, and the leader trims nothing until it does.
        fx.push(ignored("this member's disk has stalled"));
        return common.send(leader, MessageBody::SnapshotRefused { index }, fx);
    }

    probe("raft/snapshot-accepted");
    common.installing = Some((leader, meta.clone()));
    fx.push(Effect::InstallSnapshot { from: leader, meta });
}

/// Restarts the log after the snapshot that the host has installed, and acknowledges its index.
pub fn on_snapshot_installed(common: &mut Common, meta: SnapshotMeta, fx: &mut Effects) {
    let (from, requested) = common.installing.take().expect("no snapshot was asked for");
    assert_eq!(requested, meta, "another snapshot was asked for");

    let SnapshotMeta { index, term, conf } = meta;
    if common.log.matches(index, term) {
        probe("raft/log-kept-after-snapshot");
        // The snapshot has replaced a damaged state machine (`Replica::restore_from`). Keep the log
        // entries after the snapshot, because this replica may have acknowledged them.
        common.log.conf_change_decided(index);
    } else {
        probe("raft/log-discarded-after-snapshot");
        assert!(index > common.commit(), "a snapshot contradicts a committed entry");
        assert_ne!(common.log.term(index), Some(term), "acknowledged entries would be discarded");
        common.log.restart(index, term);
        fx.push(Effect::LogStart { index, term });
    }

    common.apply.restart(index);
    common.commit_to(index);
    common.conf = conf;
    fx.push(Effect::Conf(common.conf.clone()));
    fx.push(Effect::Note(Note::SnapshotInstalled { index, term }));

    if let Some(leader) = snapshot_reply_recipient(common, from) {
        accept(common, leader, index, fx);
    }
}

pub fn on_snapshot_refused(common: &mut Common, index: LogIndex, fx: &mut Effects) {
    let Some((from, _)) = common.installing.take_if(|(_, meta)| meta.index == index) else {
        return;
    };

    probe("raft/snapshot-not-installed");
    fx.push(Effect::Note(Note::SnapshotIgnored { from, index, why: "it could not be installed" }));

    if let Some(leader) = snapshot_reply_recipient(common, from) {
        common.send(leader, MessageBody::SnapshotRefused { index }, fx);
    }
}

/// Returns the node to which the outcome of an installation is reported: the current leader, or the
/// snapshot's sender if no leader is known. Returns `None` if that is this node.
fn snapshot_reply_recipient(common: &Common, sender: NodeId) -> Option<NodeId> {
    let recipient = if common.leader.is_none() { sender } else { common.leader };
    if recipient == common.id() { None } else { Some(recipient) }
}

#[cfg(test)]
mod tests {
    use super::super::log::tests::entry;
    use super::super::{Boot, Config};
    use super::*;
    use crate::types::{ConfState, GroupId, HardState};

    /// Returns a follower in term 3 whose entries have the given terms, and an empty list of
    /// effects.
    fn follower(terms: &[u64]) -> (Common, Effects) {
        let config = Config::new(NodeId(1), GroupId(1), 1, |_| Bytes::new());
        let conf = ConfState::of_voters(vec![NodeId(1), NodeId(2)]);
        let hard = HardState { term: Term(3), ..HardState::default() };
        let mut common = Common::new(config, Boot { hard, conf, ..Boot::default() });
        common.leader = NodeId(2);
        common.log.append(terms.iter().zip(1..).map(|(t, i)| entry(i, *t)).collect::<Vec<_>>());
        (common, Effects::new())
    }

    fn append(common: &mut Common, prev: (u64, u64), commit: u64, entries: Vec<Entry>) -> Effects {
        let mut fx = Effects::new();
        let prev = (LogIndex(prev.0), Term(prev.1));
        on_append(common, NodeId(2), prev, LogIndex(commit), entries, &mut fx);
        fx
    }

    fn answers(fx: &Effects) -> Vec<(u64, bool)> {
        let answer = |effect: &Effect| match effect {
            Effect::Send(m) | Effect::SendOncePersisted(m) => match m.body {
                MessageBody::AppendReply { index, reject } => Some((index.0, reject.is_none())),
                _ => None,
            },
            _ => None,
        };
        fx.iter().filter_map(answer).collect()
    }

    #[test]
    fn only_what_the_append_covers_is_committed() {
        let (mut common, _) = follower(&[1, 1, 2, 2]);
        // The leader has committed index 4, but its entries 3 and 4 differ from ours.
        let fx = append(&mut common, (1, 1), 4, vec![entry(2, 1)]);
        assert_eq!(common.commit(), LogIndex(2));
        assert_eq!(answers(&fx), [(2, true)]);
        assert_eq!(common.log.last(), LogIndex(4), "what the append does not contradict stays");
    }

    #[test]
    fn an_old_append_takes_nothing_back() {
        let (mut common, _) = follower(&[1, 1, 1]);
        common.commit_to(LogIndex(2));
        assert_eq!(answers(&append(&mut common, (0, 0), 0, vec![entry(1, 1)])), [(2, true)]);
        assert_eq!(answers(&append(&mut common, (2, 1), 0, vec![])), [(2, true)]);
        assert_eq!((common.commit(), common.log.last()), (LogIndex(2), LogIndex(3)));
    }

    #[test]
    fn an_append_from_before_the_commit_index_still_adds_its_new_entries() {
        let (mut common, _) = follower(&[1, 1]);
        common.commit_to(LogIndex(2));

        let fx = append(&mut common, (1, 1), 3, vec![entry(2, 1), entry(3, 3)]);
        assert_eq!(answers(&fx), [(3, true)]);
        assert_eq!((common.commit(), common.log.last()), (LogIndex(3), LogIndex(3)));
    }

    #[test]
    fn only_a_committed_entry_proves_that_the_leader_contradicts_the_committed_log() {
        for (prev, entries) in [((2, 1), vec![entry(3, 3)]), ((3, 3), vec![]), ((5, 1), vec![])] {
            let (mut common, _) = follower(&[1, 1, 2]);
            common.commit_to(LogIndex(3));
            for (commit, is_proved) in [(2, false), (5, true)] {
                assert_eq!(answers(&append(&mut common, prev, commit, entries.clone())), []);
                assert_eq!(common.is_contradicted, is_proved, "after {prev:?}");
            }
        }
    }

    #[test]
    fn an_answer_promises_persistence_and_a_refusal_does_not_wait() {
        let (mut common, _) = follower(&[1]);
        let fx = append(&mut common, (1, 1), 0, vec![entry(2, 3)]);
        assert!(fx.iter().any(|e| matches!(e, Effect::SendOncePersisted(_))));
        let fx = append(&mut common, (9, 3), 0, vec![]);
        assert!(fx.iter().any(|e| matches!(e, Effect::Send(_))));
        assert_eq!(answers(&fx), [(9, false)]);
    }

    #[test]
    fn a_commit_index_past_the_log_marks_the_disk_as_an_older_copy() {
        let (mut common, mut fx) = follower(&[1, 1]);
        on_heartbeat(&mut common, NodeId(2), LogIndex(1), 7, &mut fx);
        assert_eq!((common.commit(), common.is_older_copy), (LogIndex(1), false));
        fx = Effects::new();
        on_heartbeat(&mut common, NodeId(2), LogIndex(3), 7, &mut fx);
        assert_eq!((common.commit(), common.is_older_copy), (LogIndex(1), true));
        let expected = Note::OlderCopy { acked: LogIndex(3), last: LogIndex(2) };
        assert_eq!(fx.iter().next(), Some(&Effect::Note(expected)));
        let is_forgotten =
            |effect: &Effect| matches!(effect, Effect::Send(m) if m.body.name() == "Forgotten");
        assert!(fx.iter().skip(1).all(is_forgotten), "{fx:?}");
    }

    #[test]
    fn a_snapshot_is_taken_only_when_it_is_needed() {
        let conf = ConfState::of_voters(vec![NodeId(1), NodeId(2)]);
        let meta = |index, term| SnapshotMeta {
            index: LogIndex(index),
            term: Term(term),
            conf: conf.clone(),
        };
        let (mut common, mut fx) = follower(&[1, 1, 1]);
        common.commit_to(LogIndex(1));
        on_snapshot(&mut common, NodeId(2), meta(1, 1), &mut fx);
        on_snapshot(&mut common, NodeId(2), meta(2, 1), &mut fx);
        assert_eq!(common.commit(), LogIndex(2), "the log had it");
        let without_us = ConfState::of_voters(vec![NodeId(2)]);
        let theirs = SnapshotMeta { conf: without_us, ..meta(3, 2) };
        on_snapshot(&mut common, NodeId(2), theirs, &mut fx);
        assert!(common.installing.is_none());
        on_snapshot(&mut common, NodeId(2), meta(3, 2), &mut fx);
        assert!(common.installing.is_some());
        assert_eq!(answers(&append(&mut common, (3, 1), 3, vec![])), [], "the log stands still");
        on_snapshot_installed(&mut common, meta(3, 2), &mut fx);
        assert_eq!((common.log.start(), common.commit()), ((LogIndex(3), Term(2)), LogIndex(3)));
    }
}
