//! Decides when a leader counts as lost, and which voter campaigns first.
//!
//! A leader is lost when its connection closes, or after the minimum election timeout without a
//! message. The voters then campaign in an order that they all compute from their priorities. These
//! are only hints to Raft: a mistaken follower cannot win a pre-vote alone, and if the first
//! campaigns fail, the random timeouts take over.
//!
//! A proxy or a firewall can also close a connection. A member notices that when the same process
//! answers again. For a while, it then waits for twice that outage before it believes a closure.

use super::Core;
use crate::StateMachine;
use crate::multiraft::wire::{Candidacy, NodeMessage};
use crate::types::limits::LEADER_PRIORITY_DEFAULT;
use crate::types::{GroupId, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::types::prng::Prng;
use quorate_raft::{Input, quorum};
use std::collections::BTreeMap;

/// Ticks between the campaigns of two voters in an early election. They give a slow disk time to
/// persist a vote, which avoids split votes. If a vote splits anyway, the next campaigns are spaced
/// by its measured duration (`Core::repeat_split_vote`).
pub(super) const TICKS_APART: u32 = 2;
/// How long a connection that was merely reset makes a member doubt further closures. Each doubt
/// itself lasts twice the measured outage.
const DOUBT_MS: u64 = 3_600_000;

#[derive(Debug, Default)]
pub(super) struct Succession {
    priority: Option<u8>,
    /// This member's latest announcement, and when to repeat it.
    announced: Option<(Candidacy, u64)>,
    processes: BTreeMap<NodeId, Process>,
}

/// What is known of a peer's current process.
#[derive(Debug)]
struct Process {
    candidacy: Candidacy,
    announced_ms: u64,
    /// Since when the connection has been closed.
    closed_ms: Option<u64>,
    is_lost: bool,
    /// How long to doubt a closure, because this process has outlived one, and until when.
    doubt: (u64, u64),
}

/// A voter's claim to lead a group, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Stopping,
    Tiebreaker,
    Drained,
    Priority(u8),
}

impl Succession {
    /// Returns whether the process of `peer` seems to have ended. Its last messages may still arrive.
    pub fn is_lost(&self, peer: NodeId) -> bool {
        self.processes.get(&peer).is_some_and(|process| process.is_lost)
    }

    pub fn priority(&self) -> u8 {
        self.priority.unwrap_or(LEADER_PRIORITY_DEFAULT)
    }

    /// A member of an earlier release announces nothing, and has the default priority.
    pub fn may_have_preferred_peer(&self) -> bool {
        self.priority() < LEADER_PRIORITY_DEFAULT
            || self.processes.values().any(|process| process.candidacy.priority > self.priority())
    }
}

impl<M: StateMachine> Core<M> {
    pub(super) fn set_priority(&mut self, priority: u8) {
        self.succession.priority = Some(priority);
        self.announce_candidacy();
    }

    fn candidacy(&self) -> Candidacy {
        // Such a member would refuse leadership or pass it on, and each attempt pauses the writes.
        let is_unfit = self.disk.is_full
            || self.repair.has_damage()
            || !quorum::holds(&self.groups[&GroupId::ROOT].conf, |id| !self.peers.is_down(id));
        Candidacy {
            process: self.config.origin,
            priority: if is_unfit { 0 } else { self.succession.priority() },
            is_stopping: self.shutdown.hands_over(),
        }
    }

    /// Tells the peers of a change at once, and repeats it in case a message is lost.
    pub(super) fn announce_candidacy(&mut self) {
        let (candidacy, now) = (self.candidacy(), self.now_ms);
        if self
            .succession
            .announced
            .is_none_or(|(known, due_ms)| known != candidacy || now >= due_ms)
        {
            self.succession.announced = Some((candidacy, now + self.config.election_ms()));
            for to in self.other_members() {
                self.send_candidacy(to);
            }
        }
    }

    fn send_candidacy(&mut self, to: NodeId) {
        if self.peers.connected_since(to).is_some() {
            self.send_if_supported(to, NodeMessage::Candidacy(self.candidacy()));
        }
    }

    pub(super) fn on_candidacy(&mut self, from: NodeId, candidacy: Candidacy) {
        let (processes, announced_ms) = (&mut self.succession.processes, self.now_ms);
        match processes.get_mut(&from).filter(|it| it.candidacy.process == candidacy.process) {
            Some(known) => (known.candidacy, known.announced_ms) = (candidacy, announced_ms),
            None => {
                let new = Process {
                    candidacy,
                    announced_ms,
                    closed_ms: None,
                    is_lost: false,
                    doubt: (0, 0),
                };
                processes.insert(from, new);
            }
        }
        if candidacy.is_stopping {
            self.redirect_transfers(from);
        }
    }

    pub(super) fn on_connected(&mut self, peer: NodeId) {
        self.announce_candidacy();
        self.send_candidacy(peer);
        if !self.may_send(peer, &NodeMessage::Candidacy(self.candidacy())) {
            // The peer may have been rolled back.
            self.succession.processes.remove(&peer);
        }
        let now = self.now_ms;
        let Some(process) = self.succession.processes.get_mut(&peer) else { return };
        process.is_lost = false;
        // If this is a new process, its `Candidacy` erases the doubt.
        if let Some(closed_ms) = process.closed_ms.take() {
            let earlier_ms = if now < process.doubt.1 { process.doubt.0 } else { 0 };
            let doubt_ms = self.config.tick_ms.max(2 * (now - closed_ms)).max(earlier_ms);
            process.doubt = (doubt_ms, now + DOUBT_MS);
        }
    }

    pub(super) fn on_closed(&mut self, peer: NodeId) {
        // A connection that has timed out is no news, and no sign of a proxy.
        if let Some(process) = self.succession.processes.get_mut(&peer)
            && self.now_ms < process.announced_ms + 3 * self.config.election_ms()
        {
            process.closed_ms = Some(self.now_ms);
            self.review_closures();
        }
    }

    /// Replaces the leaders whose connections have been closed for long enough.
    pub(super) fn review_closures(&mut self) {
        let (now, processes) = (self.now_ms, &mut self.succession.processes);
        processes.retain(|id, _| !self.root.removed.contains(id));
        let doubts = processes.values().filter(|process| now < process.doubt.1);
        let doubt_ms = doubts.map(|process| process.doubt.0).max().unwrap_or(0);
        let mut lost = Vec::new();
        for (&peer, process) in processes {
            // From then on, the election timeout decides.
            process.closed_ms.take_if(|since| now >= *since + self.config.election_ms());
            let is_lost = process.closed_ms.is_some_and(|since| now >= since + doubt_ms);
            if !std::mem::replace(&mut process.is_lost, is_lost) && is_lost {
                self.host.silence.lose(peer);
                lost.push(peer);
            }
        }
        if lost.is_empty() {
            return;
        }
        for group in self.host.awake() {
            if self.replica(group).is_some_and(|replica| lost.contains(&replica.leader())) {
                probe("raft/leader-lost-with-connection");
                self.replace_leader(group);
            }
        }
        self.wake_queued(true);
    }

    pub(super) fn rank(&self, group: GroupId, member: NodeId) -> Rank {
        let candidacy = match member == self.config.node {
            true => self.succession.announced.map(|(candidacy, _)| candidacy),
            false => self.succession.processes.get(&member).map(|process| process.candidacy),
        };
        match candidacy {
            Some(candidacy) if candidacy.is_stopping => Rank::Stopping,
            Some(candidacy) => self.rank_with(group, member, candidacy.priority),
            None => self.rank_with(group, member, LEADER_PRIORITY_DEFAULT),
        }
    }

    pub(super) fn rank_with(&self, group: GroupId, member: NodeId, priority: u8) -> Rank {
        match priority {
            0 => Rank::Tiebreaker,
            _ if group != GroupId::ROOT && self.root.catalogue.is_drained(member) => Rank::Drained,
            _ => Rank::Priority(priority),
        }
    }

    /// Returns the ticks that this member leaves to the voters that campaign before it.
    pub(super) fn campaign_delay(&self, group: GroupId, lost: NodeId) -> u32 {
        // The hash spreads the groups of a lost leader over its successors.
        let spread = |id: NodeId| match group {
            GroupId::ROOT => !id.0,
            _ => Prng::new(group.0 ^ id.0.rotate_left(32)).next_u64(),
        };
        let order = |id| (self.rank(group, id), spread(id));
        let is_earlier = |id: &&NodeId| {
            **id != lost && !self.peers.is_down(**id) && order(**id) > order(self.config.node)
        };
        self.groups[&group].conf.voters.iter().filter(is_earlier).count() as u32 * TICKS_APART
    }

    /// Gives up on the group's leader, if the other voters can elect one without it.
    pub(super) fn replace_leader(&mut self, group: GroupId) {
        let lost = self.replica(group).expect("every group has a replica").leader();
        let conf = &self.groups[&group].conf;
        if conf.voters.contains(&self.config.node)
            && quorum::holds(conf, |id| id != lost && !self.peers.is_down(id))
        {
            self.host.step(group, Input::LeaderLost { ticks: self.campaign_delay(group, lost) });
        }
    }
}
