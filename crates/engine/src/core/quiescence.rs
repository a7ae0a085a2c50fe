//! Quiescence of idle groups. A quiesced group gets no ticks, sends no heartbeats and costs the
//! core nothing per iteration. The root group never quiesces.
//!
//! A member that has non-root groups sends every peer a node heartbeat (`NodeHeartbeat`) on each
//! tick, to show that it is alive. A peer is *present* while its messages keep arriving.
//! While a group has commands, its appends serve as its heartbeats, and it quiesces before one of its
//! own is due. So only reads and faults cause Raft heartbeats.
//!
//! | replica | quiesces | wakes |
//! |---|---|---|
//! | leader | after `QuiescenceConfig::after_ticks` idle ticks, if the present members are a quorum and have all applied everything with the same hash; it announces this in the node heartbeat | when a quorum is no longer present, a member returns, or a follower reports the leader as missing |
//! | follower | when the leader announces it, if the follower has the same term and last index | when the leader is absent or itself reports a missing leader; the time for which the leader was silent counts towards the election timeout |
//! | either | | on a request, a Raft message, or a change in the root group that concerns the group |
//!
//! The protocol tolerates lost and reordered messages. An awake replica that hears from no leader
//! reports the leader as missing in every node heartbeat. So a leader does not stay quiesced for
//! long while a follower is awake, whether the follower missed the announcement or restarted. A
//! member that has stopped leading also reports the leader as missing, for one election timeout, to
//! wake its former followers. If all of those node heartbeats are lost, a follower considers that
//! member absent, and wakes for that reason.
//!
//! A quiesced leader takes a round trip to answer an awake follower, whereas a heartbeat takes one
//! hop. So the follower waits for up to one more election timeout, while the leader's member is present.
//!
//! Safety does not depend on any of this: to Raft, quiescence looks like a stopped clock.
//!
//! A quiesced group is evicted, that is, kept in memory only in a compact form
//! (`multiraft::evicting_map`), and its Raft log is trimmed as far as the checkpoints allow.
//!
//! Timed work (disarming alarms, and the extension's timers) is still checked twice a second in
//! quiesced groups. Any resulting proposal wakes the group.

pub use super::config::QuiescenceConfig;
use super::facts::Facts;
use super::group_state::GroupState;
use crate::types::{GroupId, NodeId};
use quorate_raft::quorum;
use std::collections::BTreeSet;

/// Tracks the quiesced groups that must wake soon or that have timers to run.
#[derive(Debug, Default)]
pub(super) struct Quiescence {
    /// Quiesced groups that are queued to wake on one of the next ticks.
    to_wake: BTreeSet<GroupId>,
    /// The groups in `to_wake` in which this member should take over from an absent leader. They
    /// wake first.
    to_take_over: BTreeSet<GroupId>,
    /// The groups that `run_timers` visits even while they are quiesced, because they may have an
    /// alarm to disarm or a timer of the state machine's extension.
    timed: BTreeSet<GroupId>,
}

impl Quiescence {
    /// Forgets a group that this member no longer hosts.
    pub fn forget(&mut self, group: GroupId) {
        self.timed.remove(&group);
    }

    pub fn on_quiesced(&mut self, group: GroupId) {
        self.to_wake.remove(&group);
        // If the group has no timers, the next scan removes it again.
        self.timed.insert(group);
    }

    /// Returns the groups whose timers are to run: the `awake` ones, and the quiesced ones that have
    /// any. Call `keep_timed` for each that still has one afterwards.
    pub fn groups_to_scan(&mut self, awake: Vec<GroupId>) -> Vec<GroupId> {
        let mut groups = awake;
        groups.extend(std::mem::take(&mut self.timed));
        groups.sort();
        groups.dedup();
        groups
    }

    pub fn keep_timed(&mut self, group: GroupId) {
        self.timed.insert(group);
    }

    pub fn is_timed(&self, group: GroupId) -> bool {
        self.timed.contains(&group)
    }

    pub fn queue_wakes(&mut self, groups: Vec<GroupId>) {
        self.to_wake.extend(groups);
    }

    pub fn is_queued(&self, group: GroupId) -> bool {
        self.to_wake.contains(&group)
    }

    /// Lets those queued groups wake first in which this member should take over.
    pub fn prioritize(&mut self, should_take_over: impl Fn(GroupId) -> bool) {
        let queued = self.to_wake.iter().copied();
        self.to_take_over = queued.filter(|group| should_take_over(*group)).collect();
    }

    pub fn next_to_wake(&mut self) -> Option<GroupId> {
        let group = self.to_take_over.pop_first().or_else(|| self.to_wake.pop_first())?;
        self.to_wake.remove(&group);
        Some(group)
    }

    /// Returns whether the group is quiesced on this member and all of its members are reachable. A
    /// group quiesces only when its reachable members have caught up, so its Raft log need not keep
    /// entries for slow followers.
    pub fn is_quiesced_everywhere(&self, facts: &Facts, group: &GroupState) -> bool {
        let is_there = |id: &NodeId| facts.is_present(*id) && !facts.peers.has_just_returned(*id);
        !facts.host.is_awake(group.id())
            && !self.is_queued(group.id())
            && group.conf.members().iter().all(is_there)
    }
}

/// Returns whether a follower's node heartbeat is to report the group's leader as missing.
pub(super) fn misses_leader(facts: &Facts, group: &GroupState) -> bool {
    // Report it as soon as one Raft heartbeat is overdue. If the leader is merely quiesced, that
    // leaves it time to wake and respond before this follower campaigns.
    let missed_ticks = facts.config.non_root_heartbeat_ticks() + 1;
    let silent_ticks = facts.replica(group.id()).leader_silent_ticks();
    silent_ticks.is_none_or(|ticks| ticks >= missed_ticks) || group.deposed_ticks > 0
}

/// Returns whether a quiesced replica must wake because `from` hears from no leader.
pub(super) fn wakes_for_missed_leader(group: &GroupState, from: NodeId) -> bool {
    group.leader() == from || group.leads() && group.conf.members().contains(&from)
}

/// Returns for how many of the next ticks the group can neither quiesce nor miss its leader.
pub(super) fn ticks_until_review(facts: &Facts, group: &GroupState) -> u32 {
    let config = &facts.config;
    if group.deposed_ticks > 0 {
        return 0;
    }
    if group.leads() {
        return config.quiescence.after_ticks.saturating_sub(facts.host.idle_ticks(group.id()));
    }

    let Some(silent_ticks) = facts.replica(group.id()).leader_silent_ticks() else { return 0 };
    let limit = (config.non_root_heartbeat_ticks() + 1).min(config.election_ticks - 1);
    limit.saturating_sub(silent_ticks)
}

/// Returns whether the members that the replica depends on are present: a quorum for a leader,
/// and the leader for a follower.
pub(super) fn has_leader_or_quorum(facts: &Facts, group: &GroupState) -> bool {
    if group.leads() {
        quorum::holds(&group.conf, |id| facts.is_present(id))
    } else {
        facts.is_present(group.leader())
    }
}

/// Returns whether Raft has nothing to do for the group, and needs no election.
pub(super) fn is_at_rest(facts: &Facts, group: &GroupState) -> bool {
    facts.host.is_quiet(group.id())
        && group.deposed_ticks == 0
        && has_leader_or_quorum(facts, group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_to_take_over_wake_first_and_only_once() {
        let mut quiescence = Quiescence::default();
        quiescence.queue_wakes([2, 3, 4].map(GroupId).to_vec());
        quiescence.prioritize(|group| group == GroupId(4));

        let order: Vec<GroupId> = std::iter::from_fn(|| quiescence.next_to_wake()).collect();
        assert_eq!(order, [4, 2, 3].map(GroupId));
    }
}
