//! Reports changes of leader, and groups that stay without one.

use super::Core;
use super::effect::Effect;
use super::events::Event;
use crate::StateMachine;
use crate::multiraft::output::SoftState;
use crate::types::{GroupId, NodeId};
use std::collections::BTreeSet;

/// Number of election timeouts without a leader before a warning is logged. The warning is repeated
/// each time the outage has doubled in length.
const LEADERLESS_TIMEOUTS: u64 = 3;

/// Maximum interval between repeated warnings about a missing leader.
const LEADERLESS_REPEAT_MS_MAX: u64 = 60_000;

/// When a group lost its leader, and when to log the next warning about that.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaderless {
    since_ms: u64,
    report_at_ms: u64,
}

impl<M: StateMachine> Core<M> {
    pub(super) fn report_leader(&mut self, before: NodeId, soft: SoftState) {
        let SoftState { group, leader, term, .. } = soft;
        if before != leader {
            let event = Event::LeaderChanged { group, term, leader, before };
            self.out.push(Effect::Report(event));
        }
        if !leader.is_none() {
            self.group_mut(group).leaderless = None;
        }
    }

    /// Reports a group that has been without a leader for too long. Called on every tick.
    pub(super) fn report_leaderless(&mut self, group: GroupId) {
        let (now, node, peers) = (self.now_ms, self.config.node, &self.peers);
        let entry =
            self.groups.get_mut(&group).expect("every group of the host is known to the core");
        if !entry.soft.leader.is_none() || self.shutdown.is_removed() {
            return;
        }
        let delay_ms = LEADERLESS_TIMEOUTS * self.config.election_ms();
        let begins = Leaderless { since_ms: now, report_at_ms: now + delay_ms };
        let waiting = entry.leaderless.get_or_insert(begins);
        if now < waiting.report_at_ms {
            return;
        }
        let for_ms = now - waiting.since_ms;
        waiting.report_at_ms = now + for_ms.min(LEADERLESS_REPEAT_MS_MAX);
        let voters: BTreeSet<NodeId> =
            entry.conf.voters.iter().chain(&entry.conf.voters_outgoing).copied().collect();
        let is_unreachable = |id: &NodeId| *id != node && peers.connected_since(*id).is_none();
        let unreachable = voters.into_iter().filter(is_unreachable).collect();
        let event = Event::NoLeader { group, term: entry.soft.term, for_ms, unreachable };
        self.out.push(Effect::Report(event));
    }
}
