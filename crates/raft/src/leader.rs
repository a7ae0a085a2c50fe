//! The leader role: it appends entries, advances the commit index, confirms reads and transfers
//! leadership. Sending entries to the followers is in `replication`.
//!
//! The leader's own disk counts as one voter. New entries are sent to the followers at once, and
//! count locally only after `Input::Persisted`. Functions that can end the leadership return a
//! `Leadership`, and `replica` then steps down.

use crate::common::Common;
use crate::probes::probe;
use crate::progress::{Mode, Progress, Window};
use crate::read_index::{Read, ReadQueue};
use crate::types::{ConfChange, Entry, EntryKind, LogIndex, MessageBody, NodeId};
use crate::{Dropped, Effect, Effects, Note, PeerState, PeerStatus, conf_change, quorum};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Whether a leader stays in its role or must step down, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Leadership {
    Continues,
    Ended(&'static str),
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
struct Transfer {
    to: NodeId,
    /// Ticks since the transfer began.
    elapsed: u32,
    timeout_now_sent: bool,
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Leader {
    /// The replication progress of every other member, learners included.
    // Boxed, because a node of the map has space for eleven.
    pub(super) peers: BTreeMap<NodeId, Box<Progress>>,
    /// Index of the empty entry that began this term.
    pub(super) first: LogIndex,
    /// Index of the newest entry that is, or may be, a configuration change. No further change is
    /// accepted until this entry is applied.
    pending_conf: LogIndex,
    pub(super) reads: ReadQueue,
    transfer: Option<Transfer>,
    /// The entries appended in this term that are not yet committed.
    uncommitted: Window,
    heartbeat_elapsed: u32,
    /// Whether `first` was still uncommitted at the last quorum check.
    is_first_overdue: bool,
}

/// Whether the leader sends a message to a follower for which it has no entries to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendEmpty {
    Never,
    /// Send a message only if it gives the follower a newer commit index.
    ForCommit,
    Always,
}

impl Leader {
    /// Creates the leader's state for the current log, with `progress` for each other member.
    fn of(common: &Common, progress: impl Fn() -> Progress) -> Leader {
        let last = common.log.last();
        let me = common.id();
        let others = common.conf.members().into_iter().filter(|id| *id != me);
        Leader {
            peers: others.map(|id| (id, Box::new(progress()))).collect(),
            first: last.next(),
            // Any existing entry may be a configuration change proposed by an earlier leader.
            pending_conf: last,
            reads: ReadQueue::default(),
            transfer: None,
            uncommitted: Window::default(),
            heartbeat_elapsed: 0,
            is_first_overdue: false,
        }
    }

    /// Starts leading the current term by appending an empty entry and sending it to the followers.
    pub fn new(common: &mut Common, fx: &mut Effects) -> Leader {
        let mut leader = Leader::of(common, || Progress::new(common.log.last(), false));
        let (term, index) = (common.term(), leader.first);
        let entry = Entry { term, index, kind: EntryKind::Empty, data: Bytes::new() };
        leader.append(common, vec![entry], fx);
        leader
    }

    fn append(&mut self, common: &mut Common, entries: Vec<Entry>, fx: &mut Effects) {
        let bytes: usize = entries.iter().map(Entry::cost).sum();
        common.append(entries, fx);
        self.uncommitted.add(common.log.last(), bytes);
        self.replicate_to_all(common, SendEmpty::Never, fx);

        // An append also serves as a heartbeat, so postpone the next heartbeat. Do this only if no
        // follower has an earlier append in flight, because the new append could be stuck in a
        // queue behind the earlier one.
        if self.is_streaming(common) && self.peers.values().all(|peer| peer.window.len() == 1) {
            self.heartbeat_elapsed = 0;
        }
    }

    /// Returns true if every follower has been sent all entries, and no read is waiting for
    /// heartbeat replies.
    fn is_streaming(&self, common: &Common) -> bool {
        let has_all =
            |peer: &Progress| peer.mode == Mode::Replicate && peer.next > common.log.last();
        self.reads.is_empty() && self.peers.values().all(|peer| has_all(peer))
    }

    pub fn propose(&mut self, common: &mut Common, data: Vec<Bytes>, fx: &mut Effects) {
        if self.transfer.is_some() {
            probe("raft/proposal-dropped-for-transfer");
            let reason = Dropped::Transferring;
            return fx.push(Effect::ProposalsDropped { data, reason });
        }

        let (term, first) = (common.term(), common.log.last().next());
        let mut entries: Vec<Entry> = data
            .into_iter()
            .zip((first.0..).map(LogIndex))
            .map(|(data, index)| Entry { term, index, kind: EntryKind::Command, data })
            .collect();

        let bytes_max = common.config.bounds.uncommitted_bytes_max;
        let mut bytes = self.uncommitted.bytes;
        let mut fitting = 0;
        for entry in &entries {
            // Accept a proposal of any size if nothing else is uncommitted.
            let is_alone = bytes == 0;
            bytes = bytes.saturating_add(entry.cost());
            if !is_alone && bytes > bytes_max {
                break;
            }
            fitting += 1;
        }
        let rest = entries.split_off(fitting);

        if !entries.is_empty() {
            self.append(common, entries, fx);
        }
        if !rest.is_empty() {
            probe("raft/proposal-dropped-for-backlog");
            let data = rest.into_iter().map(|entry| entry.data).collect();
            fx.push(Effect::ProposalsDropped { data, reason: Dropped::TooMany });
        }
    }

    pub fn propose_conf_change(
        &mut self,
        common: &mut Common,
        change: ConfChange,
        fx: &mut Effects,
    ) {
        let reason = if self.transfer.is_some() {
            probe("raft/conf-change-dropped-for-transfer");
            Dropped::Transferring
        } else if self.pending_conf > common.apply.applied() {
            probe("raft/conf-change-dropped-as-second");
            Dropped::ConfPending
        } else if conf_change::changed(&common.conf, &change).is_err() {
            probe("raft/conf-change-dropped-as-invalid");
            Dropped::ConfInvalid
        } else {
            return self.append_conf_change(common, &change, fx);
        };
        fx.push(Effect::ConfChangeDropped { change, reason });
    }

    fn append_conf_change(&mut self, common: &mut Common, change: &ConfChange, fx: &mut Effects) {
        probe("raft/conf-change-appended");
        let data = (common.config.encode_conf_change)(change);
        let (term, index) = (common.term(), common.log.last().next());
        self.pending_conf = index;
        self.append(common, vec![Entry { term, index, kind: EntryKind::ConfChange, data }], fx);
    }

    /// Proposes leaving the joint configuration, if that configuration has `auto_leave` set. This
    /// is called when entries are applied. It is also called on every tick, because nothing can be
    /// proposed during a leadership transfer and the first attempt may have failed.
    pub fn leave_joint_if_due(&mut self, common: &mut Common, fx: &mut Effects) {
        let due = common.conf.auto_leave && self.pending_conf <= common.apply.applied();
        if due && self.transfer.is_none() {
            probe("raft/joint-conf-left");
            fx.push(Effect::Note(Note::AutoLeave));
            self.append_conf_change(common, &ConfChange::default(), fx);
        }
    }

    /// Adjusts the leader to a configuration that has just taken effect.
    pub fn on_conf(&mut self, common: &mut Common, fx: &mut Effects) -> Leadership {
        let members = common.conf.members();
        self.peers.retain(|id, _| members.binary_search(id).is_ok());
        for id in members {
            if id != common.id() && !self.peers.contains_key(&id) {
                // A new member starts as active, because it may have no time to reply before the
                // next quorum check.
                self.peers.insert(id, Progress::new(common.log.last(), true).into());
            }
        }

        if self.transfer.as_ref().is_some_and(|transfer| !common.is_voter(transfer.to)) {
            probe("raft/transfer-target-removed");
            self.abort_transfer(fx);
        }

        // Recompute the commit index, because a quorum of the new configuration may already hold
        // more entries. Then replicate, which also sends new members their first probe.
        self.maybe_commit(common, fx);
        self.replicate_to_all(common, SendEmpty::ForCommit, fx);

        if !common.is_voter(common.id()) {
            probe("raft/leader-removed");
            return Leadership::Ended("no longer a voter");
        }
        self.serve_reads(common, fx);
        Leadership::Continues
    }

    pub fn tick(&mut self, common: &mut Common, fx: &mut Effects) -> Leadership {
        common.election_elapsed += 1;
        self.heartbeat_elapsed += 1;

        if let Some(transfer) = &mut self.transfer {
            transfer.elapsed += 1;
            if transfer.elapsed >= common.config.election_ticks {
                probe("raft/transfer-timed-out");
                // The transfer has timed out. Whether or not the target has won by now, accept
                // proposals again.
                self.abort_transfer(fx);
            }
        }

        if common.election_elapsed >= common.config.election_ticks {
            common.election_elapsed = 0;
            if common.config.check_quorum && !self.is_quorum_active(common) {
                probe("raft/leader-lost-quorum");
                return Leadership::Ended("no quorum responded within an election timeout");
            }
            if is_blocked_by_damage(common) {
                probe("raft/leader-with-damaged-log-resigned");
                return Leadership::Ended("its log has a damaged entry");
            }

            self.is_first_overdue = common.commit() < self.first;
            self.maintain_snapshots(common, fx);
            for peer in self.peers.values_mut() {
                peer.active = false;
            }
        }

        if self.heartbeat_elapsed >= common.config.heartbeat_ticks || !self.is_streaming(common) {
            self.heartbeat(common, fx);
        }
        self.leave_joint_if_due(common, fx);
        Leadership::Continues
    }

    /// See `Replica::uneventful_ticks`.
    pub fn uneventful_ticks(&self, common: &Common) -> u32 {
        if self.transfer.is_some() || common.conf.auto_leave || !self.is_streaming(common) {
            return 0;
        }

        let config = &common.config;
        let before_quorum_check = config.election_ticks.saturating_sub(common.election_elapsed + 1);
        let before_heartbeat = config.heartbeat_ticks.saturating_sub(self.heartbeat_elapsed + 1);
        before_quorum_check.min(before_heartbeat)
    }

    fn is_quorum_active(&self, common: &Common) -> bool {
        let me = common.id();
        quorum::holds(&common.conf, |id| {
            id == me || self.peers.get(&id).is_some_and(|peer| peer.active)
        })
    }

    /// Sends every peer a heartbeat. It carries the commit index and, if reads are pending, the
    /// number (context) of the round of heartbeats that confirms them.
    fn heartbeat(&mut self, common: &Common, fx: &mut Effects) {
        self.heartbeat_elapsed = 0;

        // Queued reads normally wait until a quorum has answered the previous round of heartbeats.
        // That round may have been lost, so start a round for the queued reads now. Replies to the
        // new round also confirm the reads of the previous one.
        if self.reads.has_waiting() && self.knows_all_commits(common) {
            self.reads.begin_round(common.commit());
        }

        let context = self.reads.heartbeat_context();
        for (&id, peer) in &self.peers {
            // Cap the commit index at the match index, past which the follower's log may differ
            // from ours.
            let commit = common.commit().min(peer.matched);
            common.send(id, MessageBody::Heartbeat { commit, context }, fx);
        }
    }

    /// Resumes leading after quiescence. All peers are marked active so that the next quorum check
    /// passes: they got no heartbeats while the group was quiesced, and so could not reply.
    pub fn wake(&mut self, common: &mut Common, is_proposing: bool, fx: &mut Effects) {
        common.election_elapsed = 0;
        for peer in self.peers.values_mut() {
            peer.active = true;
        }

        // A follower that is being probed may get no append, so it needs the heartbeat.
        if is_proposing && self.is_streaming(common) {
            // The append postpones this heartbeat again.
            self.heartbeat_elapsed = common.config.heartbeat_ticks;
        } else {
            self.heartbeat(common, fx);
        }
    }

    /// Commits the highest index that a quorum has persisted, if its entry is from the current
    /// term. An entry from an earlier term can be overwritten even when a majority has it (paper
    /// 5.4.2, figure 8). Returns true if the commit index advanced.
    fn maybe_commit(&mut self, common: &mut Common, fx: &mut Effects) -> bool {
        let me = common.id();
        let own = common.log.persisted();
        let reached = LogIndex(quorum::reached(&common.conf, |id| match self.peers.get(&id) {
            Some(peer) => {
                let (matched, _) = peer.quorum_acks();
                matched.0
            }
            None if id == me => own.0,
            None => 0,
        }));

        if reached <= common.commit() || common.log.term(reached) != Some(common.term()) {
            if reached > common.commit() {
                probe("raft/earlier-term-not-committed");
            }
            return false;
        }

        debug_assert!(reached >= self.first, "an earlier term's entry is committed by counting");
        common.commit_to(reached);
        self.uncommitted.free(reached);
        self.serve_reads(common, fx);
        true
    }

    /// Tries to advance the commit index after a follower's or our own match index has moved, and
    /// notifies the followers if it did.
    pub(super) fn on_match(&mut self, common: &mut Common, fx: &mut Effects) {
        if self.maybe_commit(common, fx) {
            self.replicate_to_all(common, SendEmpty::ForCommit, fx);
        }
    }

    /// Returns true once the commit index covers every write that was ever acknowledged, so that the
    /// leader may serve reads. All of those writes precede `first` (paper 5.4.2). Usually `first` must
    /// commit to show which of them are committed, but not if the leader knew that all of them were.
    /// It relies on that once `first` is overdue, as when its followers have no disk space for it.
    fn knows_all_commits(&self, common: &Common) -> bool {
        common.commit() >= self.first
            || (self.is_first_overdue && common.commit().next() == self.first)
    }

    pub fn read_index(&mut self, common: &mut Common, read: Read, fx: &mut Effects) {
        if self.reads.len() < common.config.bounds.reads_pending_max {
            self.reads.add(read);
            self.serve_reads(common, fx);
        } else if read.from == common.id() {
            probe("raft/own-read-dropped-for-backlog");
            fx.push(Effect::ReadDropped { context: read.context });
        } else {
            probe("raft/forwarded-read-dropped-for-backlog");
            fx.push(Effect::Note(Note::Unserved { from: read.from, name: "ReadIndex" }));
        }
    }

    /// Answers a follower's read-index request immediately, if that follower and the leader form a
    /// quorum. The request must be from the current term. Returns false if the read needs a round
    /// of heartbeats instead. The `read_index` module explains why this is safe.
    pub fn answer_follower(
        &self,
        common: &Common,
        from: NodeId,
        context: u64,
        fx: &mut Effects,
    ) -> bool {
        let follows = self.peers.get(&from).is_some_and(|peer| !peer.is_suspect);
        let is_known = |id| id == common.id() || id == from && follows;

        let answers = self.knows_all_commits(common) && quorum::holds(&common.conf, is_known);
        if answers {
            let index = common.commit();
            common.send(from, MessageBody::ReadIndexReply { context, index }, fx);
        }
        answers
    }

    /// Answers the reads whose round of heartbeats a quorum has acknowledged. If more reads are
    /// queued, starts the next round for them.
    pub(super) fn serve_reads(&mut self, common: &Common, fx: &mut Effects) {
        let me = common.id();
        while !self.reads.is_empty() {
            if !self.reads.is_round_in_flight() {
                if !self.knows_all_commits(common) {
                    probe("raft/read-waits-for-first-commit");
                    return;
                }
                if common.commit() < self.first {
                    probe("raft/read-before-first-commit");
                }

                // A lone voter is a quorum by itself, and confirms the round below without heartbeats.
                self.reads.begin_round(common.commit());
                let is_only_voter = common.conf.voters == [me] && !common.conf.is_joint();
                if !is_only_voter {
                    return self.heartbeat(common, fx);
                }
            }

            let confirmed = quorum::reached(&common.conf, |id| match self.peers.get(&id) {
                Some(peer) => {
                    let (_, context) = peer.quorum_acks();
                    context
                }
                None if id == me => u64::MAX,
                None => 0,
            });
            self.reads.confirm(confirmed, |read, index| {
                let context = read.context;
                if read.from == me {
                    fx.push(Effect::ReadReady { context, index });
                } else {
                    common.send(read.from, MessageBody::ReadIndexReply { context, index }, fx);
                }
            });

            // Queued reads wait for the round in flight, so that they can share the next one.
            if self.reads.is_round_in_flight() {
                return;
            }
        }
    }

    /// Starts a leadership transfer to `to`, in place of any other. A transfer to the leader itself
    /// only aborts the running one.
    pub fn transfer(&mut self, common: &Common, to: NodeId, fx: &mut Effects) {
        if to == common.id() && self.transfer.is_some() {
            return self.abort_transfer(fx);
        }

        let refusal = if to == common.id() {
            Some("it leads already")
        } else if !common.is_voter(to) {
            Some("not a voter")
        } else if self.transfer.as_ref().is_some_and(|transfer| transfer.to == to) {
            Some("under way already")
        } else {
            None
        };
        if let Some(why) = refusal {
            return fx.push(Effect::Note(Note::TransferRefused { to, why }));
        }

        probe("raft/transfer-begun");
        self.abort_transfer(fx);
        fx.push(Effect::Note(Note::TransferStarted { to }));
        self.transfer = Some(Transfer { to, elapsed: 0, timeout_now_sent: false });

        // A target that lacks entries gets `TimeoutNow` later, when it has acknowledged them.
        self.send_timeout_now_if_ready(common, to, fx);
        if let Some(peer) = self.peers.get_mut(&to) {
            Leader::replicate(peer, to, common, SendEmpty::Never, fx);
        }
    }

    /// Sends `TimeoutNow` to the transfer's target once it has the whole log, so that it campaigns
    /// immediately.
    pub(super) fn send_timeout_now_if_ready(
        &mut self,
        common: &Common,
        to: NodeId,
        fx: &mut Effects,
    ) {
        let Some(transfer) = &mut self.transfer else { return };
        if transfer.to != to || transfer.timeout_now_sent {
            return;
        }

        if self.peers.get(&to).is_some_and(|peer| peer.matched == common.log.last()) {
            probe("raft/transfer-target-ready");
            transfer.timeout_now_sent = true;
            common.send(to, MessageBody::TimeoutNow, fx);
        }
    }

    fn abort_transfer(&mut self, fx: &mut Effects) {
        if let Some(Transfer { to, .. }) = self.transfer.take() {
            fx.push(Effect::Note(Note::TransferAborted { to }));
        }
    }

    pub fn transferee(&self) -> NodeId {
        self.transfer.as_ref().map_or(NodeId::NONE, |transfer| transfer.to)
    }

    /// Returns true if every follower for which `is_present` holds has the whole log, and no read,
    /// transfer or commit is pending.
    pub fn is_quiet(&self, common: &Common, is_present: impl Fn(NodeId) -> bool) -> bool {
        let is_served = |id: NodeId, peer: &Progress| {
            if is_present(id) {
                return peer.is_caught_up(common.log.last());
            }

            // The host may have pinned a snapshot for this unreachable follower. Only a tick
            // releases that snapshot, so the leader must not quiesce while the follower is in
            // `Snapshot` state.
            peer.state() != PeerState::Snapshot
        };

        self.reads.is_empty()
            && self.transfer.is_none()
            && !common.conf.auto_leave
            && common.commit() == common.log.last()
            && common.log.persisted() == common.log.last()
            && self.peers.iter().all(|(id, peer)| is_served(*id, peer))
    }

    /// Returns what an idle leader must keep when its replica is evicted from memory: the index of
    /// its term's first entry, and the number of its newest round of read-index heartbeats. Returns
    /// `None` if some peer's progress has state that eviction would lose.
    pub fn evicted_state(&self) -> Option<(LogIndex, u64)> {
        let is_plain =
            |peer: &Progress| !peer.is_suspect && !peer.has_lost_log && peer.reading.is_none();
        if !self.peers.values().all(|peer| is_plain(peer)) {
            return None;
        }
        Some((self.first, self.reads.newest()))
    }

    /// Rebuilds a leader from `evicted_state`. It was evicted only with all followers caught up.
    pub fn from_evicted_state(common: &Common, (first, newest_round): (LogIndex, u64)) -> Leader {
        let last = common.log.last();
        let caught_up = || Progress {
            matched: last,
            mode: Mode::Replicate,
            sent_commit: last,
            ..Progress::new(last, true)
        };
        Leader { first, reads: ReadQueue::after(newest_round), ..Leader::of(common, caught_up) }
    }

    pub fn status(&self, common: &Common) -> Vec<PeerStatus> {
        let status = |id: NodeId, peer: &Progress| PeerStatus {
            id,
            learner: !common.is_voter(id),
            state: peer.state(),
            matched: peer.matched,
            next: peer.next,
            inflight: peer.window.len(),
            active: peer.active,
        };
        self.peers.iter().map(|(id, peer)| status(*id, peer)).collect()
    }
}

/// Returns whether the leader cannot send an entry that is not committed yet. It can then commit
/// nothing more, and no follower can catch up to take over. The others may elect a leader without
/// that entry, but only once this one has stepped down.
fn is_blocked_by_damage(common: &Common) -> bool {
    common.log.first_damaged_after(common.commit()).is_some() && !common.other_voters().is_empty()
}
