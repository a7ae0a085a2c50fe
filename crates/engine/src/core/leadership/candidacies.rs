//! What each member has announced about its claim to lead, and whether its process is still there.
//!
//! A peer is lost when its connection closes. But a proxy or a firewall can also close a connection. A
//! member notices that when the same process answers again. For a while, it then waits for twice that
//! outage before it believes a closure.

use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::multiraft::wire::{Candidacy, NodeMessage};
use crate::types::limits::LEADER_PRIORITY_DEFAULT;
use crate::types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// How long a connection that was merely reset makes a member doubt further closures. Each doubt
/// itself lasts twice the measured outage.
const DOUBT_MS: u64 = 3_600_000;

#[derive(Debug, Default)]
pub struct Candidacies {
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
    doubt_ms: u64,
    doubt_until_ms: u64,
}

impl Process {
    fn current_doubt_ms(&self, now_ms: u64) -> u64 {
        if now_ms < self.doubt_until_ms { self.doubt_ms } else { 0 }
    }
}

/// A voter's claim to lead a group, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    Stopping,
    Tiebreaker,
    Drained,
    Priority(u8),
}

impl Rank {
    pub fn of(facts: &Facts, group: GroupId, member: NodeId, priority: u8) -> Rank {
        if priority == 0 {
            Rank::Tiebreaker
        } else if group != GroupId::ROOT && facts.cluster.catalogue.is_drained(member) {
            Rank::Drained
        } else {
            Rank::Priority(priority)
        }
    }
}

impl Candidacies {
    /// Returns whether the process of `peer` seems to have ended. Its last messages may still arrive.
    pub fn is_lost(&self, peer: NodeId) -> bool {
        self.processes.get(&peer).is_some_and(|process| process.is_lost)
    }

    pub fn priority(&self) -> u8 {
        self.priority.unwrap_or(LEADER_PRIORITY_DEFAULT)
    }

    pub fn set_priority(&mut self, priority: u8) {
        self.priority = Some(priority);
    }

    /// A member of an earlier release announces nothing, and has the default priority.
    pub fn may_have_preferred_peer(&self) -> bool {
        self.priority() < LEADER_PRIORITY_DEFAULT
            || self.processes.values().any(|process| process.candidacy.priority > self.priority())
    }

    pub fn rank(&self, facts: &Facts, group: GroupId, member: NodeId) -> Rank {
        let candidacy = if member == facts.node() {
            self.announced.map(|(candidacy, _)| candidacy)
        } else {
            self.processes.get(&member).map(|process| process.candidacy)
        };

        match candidacy {
            Some(candidacy) if candidacy.is_stopping => Rank::Stopping,
            Some(candidacy) => Rank::of(facts, group, member, candidacy.priority),
            None => Rank::of(facts, group, member, LEADER_PRIORITY_DEFAULT),
        }
    }

    /// Returns the rank that this member has as long as it is fit to lead.
    pub fn own_rank(&self, facts: &Facts, group: GroupId) -> Rank {
        Rank::of(facts, group, facts.node(), self.priority())
    }

    /// Returns whether this member leads the group, although a connected voter has a higher rank.
    pub fn is_outranked(&self, facts: &Facts, group: &GroupState) -> bool {
        let own = self.own_rank(facts, group.id());
        let is_better =
            |id: &NodeId| !facts.peers.is_down(*id) && self.rank(facts, group.id(), *id) > own;
        group.leads() && group.conf.voters.iter().any(is_better)
    }

    /// Returns whether `member` could take the group over at all.
    pub fn may_succeed(&self, facts: &Facts, group: GroupId, member: NodeId) -> bool {
        !facts.peers.is_down(member) && self.rank(facts, group, member) != Rank::Stopping
    }

    /// Tells the peers of a change of this member's candidacy at once, and repeats it in case a message
    /// is lost.
    pub fn announce(&mut self, facts: &Facts, own: Candidacy, out: &mut Decisions) {
        let is_known =
            self.announced.is_some_and(|(known, due_ms)| known == own && facts.now_ms < due_ms);
        if is_known {
            return;
        }

        self.announced = Some((own, facts.now_ms + facts.election_ms()));
        for to in facts.other_members() {
            if facts.is_connected(to) {
                out.send_if_supported(facts, to, NodeMessage::Candidacy(own));
            }
        }
    }

    /// Returns whether the peer has restarted since its last announcement.
    pub fn on_candidacy(&mut self, now_ms: u64, from: NodeId, candidacy: Candidacy) -> bool {
        if let Some(known) = self.processes.get_mut(&from)
            && known.candidacy.process == candidacy.process
        {
            known.candidacy = candidacy;
            known.announced_ms = now_ms;
            return false;
        }

        let process = Process {
            candidacy,
            announced_ms: now_ms,
            closed_ms: None,
            is_lost: false,
            doubt_ms: 0,
            doubt_until_ms: 0,
        };
        self.processes.insert(from, process).is_some()
    }

    pub fn on_connected(
        &mut self,
        facts: &Facts,
        peer: NodeId,
        own: Candidacy,
        out: &mut Decisions,
    ) {
        self.announce(facts, own, out);
        out.send_if_supported(facts, peer, NodeMessage::Candidacy(own));

        let Some(process) = self.processes.get_mut(&peer) else { return };
        process.is_lost = false;

        // If this is a new process, its `Candidacy` erases the doubt.
        if let Some(closed_ms) = process.closed_ms.take() {
            let outage_ms = facts.now_ms - closed_ms;
            let earlier_ms = process.current_doubt_ms(facts.now_ms);
            process.doubt_ms = facts.config.tick_ms.max(2 * outage_ms).max(earlier_ms);
            process.doubt_until_ms = facts.now_ms + DOUBT_MS;
        }
    }

    /// Notes that the connection to `peer` has closed, and returns whether that may mean its loss.
    pub fn on_closed(&mut self, facts: &Facts, peer: NodeId) -> bool {
        let Some(process) = self.processes.get_mut(&peer) else { return false };

        // A connection that has timed out is no news, and no sign of a proxy.
        let is_news = facts.now_ms < process.announced_ms + 3 * facts.election_ms();
        if is_news {
            process.closed_ms = Some(facts.now_ms);
        }
        is_news
    }

    /// A peer that was rolled back announces nothing. The last announcement of its earlier process can
    /// arrive after the new one's handshake.
    fn forget_outdated(&mut self, facts: &Facts) {
        self.processes.retain(|id, process| {
            let announces = facts.may_send(*id, &NodeMessage::Candidacy(process.candidacy));
            let is_rolled_back = facts.is_connected(*id) && !announces;
            !is_rolled_back && !facts.cluster.removed.contains(id)
        });
    }

    /// Returns the peers whose connections have only now been closed for long enough.
    pub fn take_lost(&mut self, facts: &Facts) -> Vec<NodeId> {
        let now_ms = facts.now_ms;
        self.forget_outdated(facts);
        let doubts = self.processes.values().map(|process| process.current_doubt_ms(now_ms));
        let doubt_ms = doubts.max().unwrap_or(0);

        let mut lost = Vec::new();
        for (&peer, process) in &mut self.processes {
            // From then on, the election timeout decides.
            process.closed_ms.take_if(|since_ms| now_ms >= *since_ms + facts.election_ms());

            let was_lost = process.is_lost;
            process.is_lost =
                process.closed_ms.is_some_and(|since_ms| now_ms >= since_ms + doubt_ms);
            if process.is_lost && !was_lost {
                lost.push(peer);
            }
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::facts;
    use crate::types::version::ClusterVersion;
    use std::sync::Arc;

    const PEER: NodeId = NodeId(2);
    const CANDIDACY: Candidacy = Candidacy { process: 9, priority: 50, is_stopping: false };

    #[test]
    fn a_closure_is_doubted_once_the_same_process_has_outlived_one() {
        let mut facts = facts();
        let mut candidacies = Candidacies::default();
        candidacies.on_candidacy(0, PEER, CANDIDACY);
        assert!(candidacies.on_closed(&facts, PEER));
        assert_eq!(candidacies.take_lost(&facts), [PEER]);

        facts.now_ms = 200;
        candidacies.on_connected(&facts, PEER, CANDIDACY, &mut Decisions::default());
        assert!(candidacies.on_closed(&facts, PEER));
        facts.now_ms = 599;
        assert_eq!(candidacies.take_lost(&facts), []);
        facts.now_ms = 600;
        assert_eq!(candidacies.take_lost(&facts), [PEER]);
    }

    #[test]
    fn a_late_announcement_does_not_outlast_a_rollback() {
        let mut facts = facts();
        Arc::make_mut(&mut facts.cluster).version = ClusterVersion::V1;
        facts.peers.set_supported_version(PEER, ClusterVersion::V1);

        let mut candidacies = Candidacies::default();
        candidacies.on_candidacy(0, PEER, Candidacy { priority: 0, ..CANDIDACY });
        candidacies.take_lost(&facts);
        let rank = candidacies.rank(&facts, GroupId::ROOT, PEER);
        assert_eq!(rank, Rank::Priority(LEADER_PRIORITY_DEFAULT));
    }

    #[test]
    fn a_restart_is_reported_once() {
        let mut candidacies = Candidacies::default();
        let announce =
            |process| candidacies.on_candidacy(0, PEER, Candidacy { process, ..CANDIDACY });
        assert_eq!([1, 1, 2, 2].map(announce), [false, false, true, false]);
    }

    #[test]
    fn a_stopping_peer_cannot_succeed_whatever_its_priority() {
        let facts = facts();
        let mut candidacies = Candidacies::default();
        assert!(candidacies.may_succeed(&facts, GroupId::ROOT, PEER));

        candidacies.on_candidacy(
            0,
            PEER,
            Candidacy { priority: 100, is_stopping: true, ..CANDIDACY },
        );
        assert!(!candidacies.may_succeed(&facts, GroupId::ROOT, PEER));
    }
}
