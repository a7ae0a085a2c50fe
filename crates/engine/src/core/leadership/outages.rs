//! Reports groups that stay without a leader.

use crate::core::decision::Decisions;
use crate::core::events::Event;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Number of election timeouts without a leader before a warning is logged. The warning is repeated
/// each time the outage has doubled in length.
const LEADERLESS_TIMEOUTS: u64 = 3;

/// Maximum interval between repeated warnings about a missing leader.
const LEADERLESS_REPEAT_MS_MAX: u64 = 60_000;

#[derive(Debug, Default)]
pub struct Outages(BTreeMap<GroupId, Outage>);

/// When a group lost its leader, and when to log the next warning about that.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since_ms: u64,
    report_at_ms: u64,
}

impl Outages {
    /// Ends the outage of a group that has a leader again, or that this member no longer hosts.
    pub fn end(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    /// Returns the groups that had no leader at their last tick.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.0.keys().copied()
    }

    /// Reports a group that has been without a leader for too long. Called on every tick.
    pub fn tick(&mut self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        if group.has_leader() {
            return;
        }

        let now_ms = facts.now_ms;
        let report_at_ms = now_ms + LEADERLESS_TIMEOUTS * facts.election_ms();
        let outage = self.0.entry(group.id()).or_insert(Outage { since_ms: now_ms, report_at_ms });
        if now_ms < outage.report_at_ms {
            return;
        }
        let for_ms = now_ms - outage.since_ms;
        outage.report_at_ms = now_ms + for_ms.min(LEADERLESS_REPEAT_MS_MAX);

        let conf = &group.conf;
        let voters: BTreeSet<NodeId> =
            conf.voters.iter().chain(&conf.voters_outgoing).copied().collect();
        let unreachable = voters.into_iter().filter(|id| !facts.is_connected(*id)).collect();
        out.report(Event::NoLeader {
            group: group.id(),
            term: group.soft.term,
            for_ms,
            unreachable,
        });
    }
}
