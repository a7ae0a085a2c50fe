//! Quiescence of idle groups. A quiesced group gets no ticks, sends no heartbeats and costs the
//! core nothing per iteration. The root group never quiesces.
//!
//! A member that has non-root groups sends every peer a node heartbeat (`NodeHeartbeat`) on each
//! tick, to show that it is alive. A peer is *present* while its messages keep arriving.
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
//! Safety does not depend on any of this: to Raft, quiescence looks like a stopped clock.
//!
//! A quiesced group is evicted, that is, kept in memory only in a compact form
//! (`multiraft::evicting_map`), and its Raft log is trimmed as far as the checkpoints allow.
//!
//! Timed work (disarming alarms, and the extension's timers) is still checked twice a second in
//! quiesced groups. Any resulting proposal wakes the group.

use super::Core;
pub use super::config::QuiescenceConfig;
use super::group::Group;
use crate::StateMachine;
use crate::extension::CoreHooks;
use crate::multiraft::wire::{NodeHeartbeat, NodeMessage};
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
}

impl<M: StateMachine> Core<M> {
    /// Runs the periodic work of each group: the timers of the state machine's extension, and the
    /// handling of a full disk and of NOSPACE alarms. It visits the `awake` groups, and the
    /// quiesced groups that have timers or alarms.
    pub(super) fn run_timers(&mut self, awake: Vec<GroupId>) {
        let mut groups = awake;
        groups.extend(std::mem::take(&mut self.quiescence.timed));
        groups.sort();
        groups.dedup();
        for group in groups {
            M::Extension::on_scan(self, group);
            self.offer_leadership(group);
            self.review_nospace(group);
            if self.groups[&group].has_timed_work() {
                self.quiescence.timed.insert(group);
            }
        }
    }

    /// Wakes up to `QuiescenceConfig::woken_per_tick` of the groups that are queued to wake. If a
    /// peer has just become absent, it first queues the quiesced groups that have lost their leader
    /// or quorum.
    pub(super) fn wake_queued(&mut self, has_lost_peer: bool) {
        if has_lost_peer {
            self.queue_wakes(|core, group| !core.has_leader_or_quorum(group));
            self.quiescence.to_take_over = self
                .quiescence
                .to_wake
                .iter()
                .copied()
                .filter(|group| self.should_take_over(*group))
                .collect();
        }
        for _ in 0..self.config.quiescence.woken_per_tick {
            let Some(group) = self
                .quiescence
                .to_take_over
                .pop_first()
                .or_else(|| self.quiescence.to_wake.pop_first())
            else {
                break;
            };
            self.quiescence.to_wake.remove(&group);
            let should_take_over = !self.host.is_awake(group) && self.should_take_over(group);
            self.host.wake(group);
            if should_take_over {
                self.replace_leader(group);
            }
        }
    }

    pub(super) fn sends_node_heartbeats(&self) -> bool {
        !self.root.catalogue.groups.is_empty()
            && !self.shutdown.is_removed()
            && !self.shutdown.is_outdated_copy()
    }

    /// Decides what the outgoing node heartbeat, `heartbeat`, says about a non-root group. An idle
    /// leader quiesces the group and announces that. A follower that has not heard from its leader
    /// reports it as missing. Called before the group's tick.
    pub(super) fn review_quiescence(&mut self, group: GroupId, heartbeat: &mut NodeHeartbeat) {
        let entry = self.group_mut(group);
        entry.deposed_ticks = entry.deposed_ticks.saturating_sub(1);
        let entry = &self.groups[&group];
        if !entry.leads() {
            // Report the leader as missing as soon as one Raft heartbeat is overdue. If the leader
            // is merely quiesced, that leaves it time to wake and respond before this follower's
            // election timeout.
            let missed_ticks = self.config.non_root_heartbeat_ticks() + 1;
            let replica = self.host.replica(group).expect("every group has a replica");
            let is_silent = replica.leader_silent_ticks().is_none_or(|ticks| ticks >= missed_ticks);
            if is_silent || entry.deposed_ticks > 0 {
                heartbeat.missed.push(group);
            }
        } else if self.may_quiesce(group) {
            heartbeat.quiesced.push((group, entry.soft.term, entry.applied));
            self.quiesce(group);
        }
    }

    /// Returns how many of the next ticks need neither `review_quiescence` nor a new leader.
    pub(super) fn ticks_until_review(&self, group: GroupId) -> u32 {
        let (entry, config) = (&self.groups[&group], &self.config);
        match self.replica(group).and_then(|replica| replica.leader_silent_ticks()) {
            _ if entry.deposed_ticks > 0 => 0,
            _ if entry.leads() => {
                config.quiescence.after_ticks.saturating_sub(self.host.idle_ticks(group))
            }
            Some(silent) => {
                let limit = (config.non_root_heartbeat_ticks() + 1).min(config.election_ticks - 1);
                limit.saturating_sub(silent)
            }
            None => 0,
        }
    }

    pub(super) fn send_node_heartbeat(&mut self, heartbeat: &NodeHeartbeat) {
        for to in self.other_members() {
            self.send(to, NodeMessage::NodeHeartbeat(heartbeat.clone()));
        }
    }

    /// Records that `peer` is alive. Any message counts.
    pub(super) fn heard_from(&mut self, peer: NodeId) {
        if self.host.silence.heard(peer) {
            self.leaders.returned_ms.insert(peer, self.now_ms);
            // The peer has returned after an absence, and may have missed entries. Wake the groups
            // that this member leads, so that they bring it up to date.
            self.queue_wakes(|core, group| core.groups.peek(group, Group::leads) == Some(true));
        }
    }

    pub(super) fn on_node_heartbeat(
        &mut self,
        from: NodeId,
        NodeHeartbeat { quiesced, missed }: NodeHeartbeat,
    ) {
        for (group, term, index) in quiesced {
            let is_there = self.groups.get(&group).is_some_and(|entry| {
                (entry.soft.leader, entry.soft.term, entry.applied) == (from, term, index)
            });
            if is_there && group != GroupId::ROOT && self.is_idle(group) {
                self.quiesce(group);
            }
        }
        for group in missed {
            // The peer reports that it hears from no leader in this group. That matters only if the
            // local replica is quiesced. If it is awake and leads, it already sends Raft
            // heartbeats, though perhaps less often than the peer expects.
            let Some(entry) = self.groups.get(&group).filter(|_| !self.host.is_awake(group)) else {
                continue;
            };
            if entry.soft.leader == from || entry.leads() && entry.conf.members().contains(&from) {
                self.host.wake(group);
            }
        }
    }

    /// Queues the quiesced groups that match `is_concerned` to wake on the next ticks.
    pub(super) fn queue_wakes(&mut self, is_concerned: impl Fn(&Core<M>, GroupId) -> bool) {
        let is_due = |group: &GroupId| !self.host.is_awake(*group) && is_concerned(self, *group);
        let due: Vec<GroupId> = self.group_ids().filter(is_due).collect();
        self.quiescence.to_wake.extend(due);
    }

    /// Returns whether the members that the replica depends on are present: a quorum for a leader,
    /// and the leader for a follower.
    fn has_leader_or_quorum(&self, group: GroupId) -> bool {
        let is_present = |id| self.is_present(id);
        let has_leader_or_quorum = |entry: &Group<M>| match entry.leads() {
            true => quorum::holds(&entry.conf, is_present),
            false => is_present(entry.soft.leader),
        };
        self.groups.peek(group, has_leader_or_quorum) == Some(true)
    }

    /// Returns whether the group's leader is absent, and this member is the first to campaign.
    fn should_take_over(&self, group: GroupId) -> bool {
        let Some(leader) = self.soft(group).map(|soft| soft.leader) else { return false };
        !self.is_present(leader) && self.campaign_delay(group, leader) == 0
    }

    pub(super) fn is_present(&self, member: NodeId) -> bool {
        member == self.config.node || self.host.silence.is_present(member)
    }

    fn is_idle(&self, group: GroupId) -> bool {
        self.host.is_quiet(group)
            && !self.groups[&group].has_pending_work()
            && self.groups[&group].deposed_ticks == 0
            && self.has_leader_or_quorum(group)
            && !self.is_leaving()
            && !self.shutdown.hands_over()
            && self.repair.store.quarantined_since_ms(group).is_none()
    }

    fn may_quiesce(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        let agrees = |id: &NodeId| {
            !self.host.silence.is_present(*id)
                || entry.peer_hashes.is_in_sync(*id, &entry.hash_history)
        };
        self.host.idle_ticks(group) >= self.config.quiescence.after_ticks
            && self.is_idle(group)
            && entry.conf.members().iter().all(agrees)
            && !self.is_changing(group)
            // After the group's replicas have moved, `lead_move` needs one more tick to clear
            // `entry.mover` and to queue the group for leader balancing. A quiesced group would not
            // get that tick.
            && entry.mover.is_none()
    }

    fn quiesce(&mut self, group: GroupId) {
        self.host.quiesce(group);
        self.quiescence.to_wake.remove(&group);
        // Add the group to `timed`, the groups whose timers run while they are quiesced. If it has
        // no timers, the next `run_timers` removes it again.
        self.quiescence.timed.insert(group);
        let entry = self.group_mut(group);
        // Forget the peers' state hashes, because a peer may restart with different data before the
        // group wakes.
        entry.reset_hash_comparison();
        entry.parked.shrink_to_fit();
        self.trim_group_again(group);
    }

    /// Replaces the state of quiesced groups with a compact form, unless they have timers to run.
    /// Called twice a second.
    pub(super) fn evict(&mut self) {
        let is_needed = |group| self.host.is_awake(group) || self.quiescence.timed.contains(&group);
        let voters = &mut Default::default();
        self.groups.evict(|group, entry| if is_needed(group) { None } else { entry.evict(voters) });
        self.host.evict(self.config.raft_config(GroupId(GroupId::ROOT.0 + 1)));
    }

    /// Returns whether the group is quiesced on this member and all of its members are reachable. A
    /// group quiesces only when its reachable members have caught up, so its Raft log need not keep
    /// entries for slow followers.
    pub(super) fn is_quiesced_everywhere(&self, group: GroupId) -> bool {
        let is_there =
            |id: &NodeId| self.is_present(*id) && !self.leaders.returned_ms.contains_key(id);
        !self.host.is_awake(group)
            && !self.quiescence.to_wake.contains(&group)
            && self.groups[&group].conf.members().iter().all(is_there)
    }

    /// Returns the number of groups that are not quiesced, including the root group.
    pub fn awake_groups(&self) -> usize {
        self.host.awake_count()
    }

    /// Returns the number of groups that are not evicted.
    pub fn loaded_groups(&self) -> usize {
        self.groups.loaded().count()
    }

    /// Returns whether this member's replica of the group is quiesced.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_quiesced(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group) && !self.host.is_awake(group)
    }

    /// Asserts the invariants of quiesced groups. Called after every iteration in debug builds.
    pub(super) fn check_quiesced(&self) {
        for (&group, entry) in
            self.groups.loaded().filter(|(group, _)| !self.host.is_awake(**group))
        {
            assert!(!entry.has_pending_work(), "group {group} is quiesced with pending work");
            assert!(
                !entry.has_timed_work() || self.quiescence.timed.contains(&group),
                "group {group} is quiesced with untracked timed work"
            );
        }
        for group in self.group_ids().filter(|group| !self.host.is_awake(*group)) {
            let has_leader_or_quorum =
                self.has_leader_or_quorum(group) || self.quiescence.to_wake.contains(&group);
            assert!(has_leader_or_quorum, "group {group} is quiesced without its leader or quorum");
        }
    }
}
