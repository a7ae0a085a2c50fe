//! Shares one member's budget for checkpointed entries among its logs.
//!
//! A log is kept for a follower only if it can have all that the follower lacks, because a part would not
//! spare the snapshot. Streams get up to half of the budget, and followers the rest.

use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::multiraft::host::CatchUp;
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// Up to this size, `TrimPolicy::keep_entries` are kept for a follower however small the state is.
const FEW_ENTRIES_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct Budget {
    followers: Tally,
    streams: Tally,
    /// Where each log began when this member lost sight of one of the group's replicas. Only a leader
    /// knows better, but any replica may lead by the time that the other returns.
    unseen_from: BTreeMap<GroupId, LogIndex>,
}

/// The bytes that each log keeps for one purpose.
#[derive(Debug, Default)]
struct Tally {
    logs: BTreeMap<GroupId, u64>,
    total: u64,
}

impl Tally {
    fn set(&mut self, group: GroupId, bytes: u64) {
        let before =
            if bytes == 0 { self.logs.remove(&group) } else { self.logs.insert(group, bytes) };
        self.total = self.total - before.unwrap_or(0) + bytes;
    }
}

/// Returns the size of the entries after `index`, up to `held`.
fn kept_bytes(facts: &Facts, group: GroupId, index: LogIndex, held: LogIndex) -> u64 {
    let index = index.max(facts.replica(group).log_start().0);
    facts.host.bytes_after(group, index).saturating_sub(facts.host.bytes_after(group, held))
}

impl Budget {
    pub fn forget(&mut self, group: GroupId) {
        self.followers.set(group, 0);
        self.streams.set(group, 0);
        self.unseen_from.remove(&group);
    }

    /// Returns how many of the `wanted` bytes the group's log may keep for streams: what the other logs
    /// leave, or an equal share. They then give up the excess at their next trim.
    pub fn for_streams(&mut self, facts: &Facts, group: GroupId, wanted: u64) -> u64 {
        self.streams.set(group, 0);
        let pool = (facts.config.trim.budget_bytes / 2).max(wanted);
        let share = pool / (self.streams.logs.len() as u64 + 1);
        wanted.min(pool.saturating_sub(self.streams.total).max(share))
    }

    pub fn on_kept_for_streams(
        &mut self,
        facts: &Facts,
        group: GroupId,
        index: LogIndex,
        held: LogIndex,
    ) {
        self.streams.set(group, kept_bytes(facts, group, index, held));
    }

    /// Lowers the trim index `held` to keep what lagging followers need, as far as that is worth it.
    pub fn limit_for_followers(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        held: LogIndex,
    ) -> LogIndex {
        let (id, policy) = (group.id(), facts.config.trim);
        self.followers.set(id, 0);
        let for_streams = self.streams.total.min(policy.budget_bytes / 2);
        let free_bytes = policy.budget_bytes.saturating_sub(self.followers.total + for_streams);

        let replica = facts.replica(id);
        let is_worth_keeping = |index: &LogIndex| {
            let bytes = kept_bytes(facts, id, *index, held);
            let are_few = replica.applied().0.saturating_sub(index.0) <= policy.keep_entries
                && bytes <= FEW_ENTRIES_BYTES_MAX;
            let beats_snapshot = match policy.catch_up {
                CatchUp::Never => false,
                CatchUp::WhileSmallerThanState => bytes <= group.used_bytes,
                CatchUp::WithinBudget => true,
            };

            // A damaged entry cannot be sent.
            let is_whole = *index >= replica.log_start().0
                && replica.damaged_from(index.next()).all(|damage| damage.index > held);
            is_whole && bytes <= free_bytes && (are_few || beats_snapshot)
        };

        let needs = self.needs(facts, group).into_iter().filter(|index| *index < held);
        let Some(index) = needs.filter(is_worth_keeping).min() else { return held };

        probe("raft/log-kept-for-follower");
        self.followers.set(id, kept_bytes(facts, id, index, held));
        index
    }

    /// Returns the last entry of each other replica, as far as this member knows or must assume.
    fn needs(&mut self, facts: &Facts, group: &GroupState) -> Vec<LogIndex> {
        let replica = facts.replica(group.id());
        let mut needs = Vec::new();

        let is_any_unseen = if group.leads() {
            needs.extend(replica.status().progress.iter().map(|follower| follower.matched));
            needs.contains(&LogIndex::ZERO)
        } else {
            let is_lost = |id: &NodeId| facts.peers.is_down(*id) || !facts.verdicts.works(*id);
            group.conf.voters.iter().chain(&group.conf.learners).any(is_lost)
        };

        if is_any_unseen {
            needs.push(*self.unseen_from.entry(group.id()).or_insert(replica.log_start().0));
        } else {
            self.unseen_from.remove(&group.id());
        }
        needs
    }
}
