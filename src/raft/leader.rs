//! A leader: it alone appends, and it decides what is committed, which reads are safe, and to
//! whom it hands over. How entries reach the others is `replication`'s part of it.
//!
//! Its own disk is one voter among the others: an append leaves for the followers at once and
//! counts here only when `Input::Persisted` says so. Functions that can end the leadership
//! return a `Reign` and leave it to `replica` to step down.

use super::common::Common;
use super::progress::{Mode, Progress, Window};
use super::read_index::{Read, ReadQueue};
use super::{Dropped, Effect, Effects, Note, PeerState, PeerStatus, conf_change, quorum};
use crate::types::{ConfChange, Entry, EntryKind, LogIndex, MessageBody, NodeId};
use bytes::Bytes;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Reign {
    GoesOn,
    Over(&'static str),
}

#[derive(Debug)]
struct Transfer {
    to: NodeId,
    elapsed: u32,
    told: bool,
}

#[derive(Debug)]
pub struct Leader {
    /// Every other member of the configuration, learners included.
    pub(super) peers: BTreeMap<NodeId, Progress>,
    /// The entry this leadership began with. Once it is committed, so is everything before it,
    /// and the commit index is at least what any leader before could have acknowledged
    /// (paper 5.4.2): from there on reads are safe.
    pub(super) first: LogIndex,
    /// No change of configuration is proposed before this entry is applied: it is the newest
    /// one that is, or may be, such a change.
    pending_conf: LogIndex,
    pub(super) reads: ReadQueue,
    transfer: Option<Transfer>,
    /// What was appended in this term and is not committed.
    uncommitted: Window,
    heartbeat_elapsed: u32,
}

/// When a message that carries no entries is worth sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Empty {
    Never,
    /// If it tells the follower of a commit it has not been told of.
    ForCommit,
    Always,
}

impl Leader {
    fn of(common: &Common, progress: impl Fn() -> Progress) -> Leader {
        let last = common.log.last();
        let me = common.id();
        let others = common.conf.members().into_iter().filter(|id| *id != me);
        Leader {
            peers: others.map(|id| (id, progress())).collect(),
            first: last.next(),
            // Anything up to here may be a change that somebody else proposed.
            pending_conf: last,
            reads: ReadQueue::default(),
            transfer: None,
            uncommitted: Window::default(),
            heartbeat_elapsed: 0,
        }
    }

    /// Begins the leadership of the current term: its first entry is appended and sent.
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
        self.replicate_to_all(common, Empty::Never, fx);
        // As good as a heartbeat to those who have answered all before it. Others' may be stuck in a queue.
        if self.is_streaming(common) && self.peers.values().all(|peer| peer.window.len() == 1) {
            self.heartbeat_elapsed = 0;
        }
    }

    /// Whether everybody was sent everything, and nothing waits for a heartbeat's answer.
    fn is_streaming(&self, common: &Common) -> bool {
        let has_all =
            |peer: &Progress| peer.mode == Mode::Replicate && peer.next > common.log.last();
        self.reads.is_empty() && self.peers.values().all(has_all)
    }

    pub fn propose(&mut self, common: &mut Common, data: Vec<Bytes>, fx: &mut Effects) {
        if self.transfer.is_some() {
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
        let fitting = entries.iter().take_while(|entry| {
            // One proposal fits, however large, when nothing else is under way.
            let alone = bytes == 0;
            bytes = bytes.saturating_add(entry.cost());
            alone || bytes <= bytes_max
        });
        let rest = entries.split_off(fitting.count());
        if !entries.is_empty() {
            self.append(common, entries, fx);
        }
        if !rest.is_empty() {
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
            Dropped::Transferring
        } else if self.pending_conf > common.apply.applied() {
            Dropped::ConfPending
        } else if conf_change::changed(&common.conf, &change).is_err() {
            Dropped::ConfInvalid
        } else {
            return self.append_conf_change(common, &change, fx);
        };
        fx.push(Effect::ConfChangeDropped { change, reason });
    }

    fn append_conf_change(&mut self, common: &mut Common, change: &ConfChange, fx: &mut Effects) {
        let data = (common.config.encode_conf_change)(change);
        let (term, index) = (common.term(), common.log.last().next());
        self.pending_conf = index;
        self.append(common, vec![Entry { term, index, kind: EntryKind::ConfChange, data }], fx);
    }

    /// A joint configuration that asks for it is left as soon as the change that entered it is
    /// applied, or by a tick after that: a hand-over may have been under way just then.
    pub fn leave_joint_if_due(&mut self, common: &mut Common, fx: &mut Effects) {
        let due = common.conf.auto_leave && self.pending_conf <= common.apply.applied();
        if due && self.transfer.is_none() {
            fx.push(Effect::Note(Note::AutoLeave));
            self.append_conf_change(common, &ConfChange::default(), fx);
        }
    }

    /// Another configuration is in force.
    pub fn on_conf(&mut self, common: &mut Common, fx: &mut Effects) -> Reign {
        let members = common.conf.members();
        self.peers.retain(|id, _| members.binary_search(id).is_ok());
        for id in members {
            if id != common.id() && !self.peers.contains_key(&id) {
                // Taken for active, so that the next quorum check does not hold it against us
                // that it could not have answered yet.
                self.peers.insert(id, Progress::new(common.log.last(), true));
            }
        }
        if self.transfer.as_ref().is_some_and(|transfer| !common.is_voter(transfer.to)) {
            self.abort_transfer(fx);
        }
        // A smaller quorum may have been reached already; and whoever is new hears from us.
        self.commit_what_is_reached(common, fx);
        self.replicate_to_all(common, Empty::ForCommit, fx);
        if !common.is_voter(common.id()) {
            return Reign::Over("no longer a voter");
        }
        self.serve_reads(common, fx);
        Reign::GoesOn
    }

    pub fn tick(&mut self, common: &mut Common, fx: &mut Effects) -> Reign {
        common.election_elapsed += 1;
        self.heartbeat_elapsed += 1;
        if let Some(transfer) = &mut self.transfer {
            transfer.elapsed += 1;
            if transfer.elapsed >= common.config.election_ticks {
                // It may have won by now, or never will; either way proposals go on.
                self.abort_transfer(fx);
            }
        }
        if common.election_elapsed >= common.config.election_ticks {
            common.election_elapsed = 0;
            if common.config.check_quorum && !self.hears_a_quorum(common) {
                return Reign::Over("no quorum responded within an election timeout");
            }
            self.upkeep_snapshots(common, fx);
            for peer in self.peers.values_mut() {
                peer.active = false;
            }
            // Until they answer, none of them would be chosen for a hand-over.
            self.heartbeat_elapsed = common.config.heartbeat_ticks;
        }
        if self.heartbeat_elapsed >= common.config.heartbeat_ticks || !self.is_streaming(common) {
            self.heartbeat(common, fx);
        }
        self.leave_joint_if_due(common, fx);
        Reign::GoesOn
    }

    fn hears_a_quorum(&self, common: &Common) -> bool {
        let me = common.id();
        quorum::holds(&common.conf, |id| {
            id == me || self.peers.get(&id).is_some_and(|peer| peer.active)
        })
    }

    /// Tells everyone that the leader lives, what is committed, and which round of reads asks.
    fn heartbeat(&mut self, common: &Common, fx: &mut Effects) {
        self.heartbeat_elapsed = 0;
        // The round that is out may have been lost on the way, and what waits should not wait
        // for its answer then: one more round asks for both.
        if self.reads.has_waiting() && self.is_ground_firm(common) {
            self.reads.begin_round(common.commit());
        }
        let context = self.reads.asking();
        for (&id, peer) in &self.peers {
            // Never beyond what it is known to have: what follows there may not be ours.
            let commit = common.commit().min(peer.matched);
            common.send(id, MessageBody::Heartbeat { commit, context }, fx);
        }
    }

    /// Ticks start again after a pause: nobody was asked, so nobody's silence counts.
    pub fn wake(&mut self, common: &mut Common, fx: &mut Effects) {
        common.election_elapsed = 0;
        for peer in self.peers.values_mut() {
            peer.active = true;
        }
        self.heartbeat(common, fx);
    }

    /// Commits what a quorum has persisted, if it is of this term (paper 5.4.2, figure 8: a
    /// majority that holds an entry of an earlier term may still lose it). True when that is
    /// news, which the followers then want to hear.
    fn commit_what_is_reached(&mut self, common: &mut Common, fx: &mut Effects) -> bool {
        let (me, own) = (common.id(), common.log.persisted());
        let reached = LogIndex(quorum::reached(&common.conf, |id| match self.peers.get(&id) {
            Some(peer) => peer.vouches().0.0,
            None if id == me => own.0,
            None => 0,
        }));
        if reached <= common.commit() || common.log.term(reached) != Some(common.term()) {
            return false;
        }
        common.commit_to(reached);
        self.uncommitted.free(reached);
        self.serve_reads(common, fx);
        true
    }

    /// A match index has moved, somebody's or our own: commit, and tell everyone who can use it.
    pub(super) fn on_match(&mut self, common: &mut Common, fx: &mut Effects) {
        if self.commit_what_is_reached(common, fx) {
            self.replicate_to_all(common, Empty::ForCommit, fx);
        }
    }

    /// Whether the commit index covers everything that was ever acknowledged.
    fn is_ground_firm(&self, common: &Common) -> bool {
        common.commit() >= self.first
    }

    pub fn read_index(&mut self, common: &mut Common, read: Read, fx: &mut Effects) {
        if self.reads.len() < common.config.bounds.reads_pending_max {
            self.reads.add(read);
            self.serve_reads(common, fx);
        } else if read.from == common.id() {
            fx.push(Effect::ReadDropped { context: read.context });
        } else {
            fx.push(Effect::Note(Note::Unserved { from: read.from, name: "ReadIndex" }));
        }
    }

    /// Answers a read of one that follows in this term, if it and we are a quorum: see `read_index`.
    pub fn answer_follower(
        &self,
        common: &Common,
        from: NodeId,
        context: u64,
        fx: &mut Effects,
    ) -> bool {
        let follows = self.peers.get(&from).is_some_and(|peer| !peer.denies);
        let is_known = |id| id == common.id() || id == from && follows;
        let answers = self.is_ground_firm(common) && quorum::holds(&common.conf, is_known);
        if answers {
            let index = common.commit();
            common.send(from, MessageBody::ReadIndexReply { context, index }, fx);
        }
        answers
    }

    /// Answers the rounds a quorum has confirmed, and begins the next one if reads wait.
    pub(super) fn serve_reads(&mut self, common: &Common, fx: &mut Effects) {
        let me = common.id();
        while !self.reads.is_empty() {
            if !self.reads.is_round_out() {
                if !self.is_ground_firm(common) {
                    return;
                }
                self.reads.begin_round(common.commit());
                if common.conf.voters != [me] || common.conf.is_joint() {
                    return self.heartbeat(common, fx);
                }
            }
            let confirmed = quorum::reached(&common.conf, |id| match self.peers.get(&id) {
                Some(peer) => peer.vouches().1,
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
            if self.reads.is_round_out() {
                return;
            }
        }
    }

    pub fn transfer(&mut self, common: &Common, to: NodeId, fx: &mut Effects) {
        let why = if to == common.id() {
            "it leads already"
        } else if !common.is_voter(to) {
            "not a voter"
        } else if self.transfer.as_ref().is_some_and(|transfer| transfer.to == to) {
            "under way already"
        } else {
            self.abort_transfer(fx);
            fx.push(Effect::Note(Note::TransferStarted { to }));
            self.transfer = Some(Transfer { to, elapsed: 0, told: false });
            self.hand_over_if_ready(common, to, fx);
            if let Some(peer) = self.peers.get_mut(&to) {
                Leader::replicate(peer, to, common, Empty::Never, fx);
            }
            return;
        };
        fx.push(Effect::Note(Note::TransferRefused { to, why }));
    }

    /// The successor has everything: it need not wait for its timeout.
    pub(super) fn hand_over_if_ready(&mut self, common: &Common, to: NodeId, fx: &mut Effects) {
        let Some(transfer) = self.transfer.as_mut().filter(|t| t.to == to && !t.told) else {
            return;
        };
        if self.peers.get(&to).is_some_and(|peer| peer.matched == common.log.last()) {
            transfer.told = true;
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

    /// Whether every follower that is present has everything, and nobody waits for anything.
    pub fn is_quiet(&self, common: &Common, is_present: impl Fn(NodeId) -> bool) -> bool {
        let is_served = |(&id, peer): (&NodeId, &Progress)| match is_present(id) {
            true => peer.is_caught_up(common.log.last()),
            // The state that is kept for it is given back by a tick.
            false => peer.state() != PeerState::Snapshot,
        };
        self.reads.is_empty()
            && self.transfer.is_none()
            && !common.conf.auto_leave
            && common.commit() == common.log.last()
            && common.log.persisted() == common.log.last()
            && self.peers.iter().all(is_served)
    }

    /// Of one that is quiet towards all: see `Folded::reign`.
    pub fn fold(&self) -> Option<(LogIndex, u64)> {
        let is_plain =
            |peer: &Progress| !peer.denies && !peer.has_forgotten && peer.reading.is_none();
        self.peers.values().all(is_plain).then(|| (self.first, self.reads.newest()))
    }

    pub fn unfold(common: &Common, (first, newest_round): (LogIndex, u64)) -> Leader {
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
        let status = |(&id, peer): (&NodeId, &Progress)| PeerStatus {
            id,
            learner: !common.is_voter(id),
            state: peer.state(),
            matched: peer.matched,
            next: peer.next,
            inflight: peer.window.len(),
            active: peer.active,
        };
        self.peers.iter().map(status).collect()
    }
}
