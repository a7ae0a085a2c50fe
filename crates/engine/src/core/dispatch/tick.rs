//! The periodic work of the core, and which groups get it.

use super::REQUESTS_COUNTED_MAX;
use crate::StateMachine;
use crate::core::config::SCAN_MS;
use crate::core::group_state::GroupState;
use crate::core::target_conf::{is_changing, wanted_conf};
use crate::core::{Core, quiescence};
use crate::extension::CoreHooks;
use crate::multiraft::wire::{NodeHeartbeat, NodeMessage};
use crate::types::{ConfState, GroupId, NodeId};

/// Maximum number of Raft ticks to catch up after a pause. With more, a paused member would start
/// an election before reading the messages that arrived in the meantime.
const TICKS_AT_ONCE_MAX: u64 = 2;

/// When the periodic work last ran.
#[derive(Debug, Default)]
pub(in crate::core) struct Ticker {
    ticked_ms: Option<u64>,
    scanned_ms: u64,
}

impl Ticker {
    /// Returns how many Raft ticks have become due.
    fn take_ticks(&mut self, now_ms: u64, tick_ms: u64) -> u64 {
        let last_ms = *self.ticked_ms.get_or_insert(now_ms);
        let due = (now_ms - last_ms) / tick_ms;
        self.ticked_ms =
            Some(if due > TICKS_AT_ONCE_MAX { now_ms } else { last_ms + due * tick_ms });
        due.min(TICKS_AT_ONCE_MAX)
    }

    fn take_scan(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.scanned_ms + SCAN_MS;
        if is_due {
            self.scanned_ms = now_ms;
        }
        is_due
    }
}

impl<M: StateMachine> Core<M> {
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.at(now_ms);
        let now_ms = self.facts.now_ms;
        let ticks = self.ticker.take_ticks(now_ms, self.facts.config.tick_ms);

        // Find out which peers are still there.
        self.announce_candidacy();
        self.replace_lost_leaders();
        for _ in 0..ticks {
            let has_lost_peer = self.facts.host.silence.tick();
            self.wake_queued(has_lost_peer);
            self.facts.host.tick();
        }

        self.tick_health();
        self.remove_cancelled();
        self.time_out_requests();

        // The scan also covers the groups that quiesce in this tick.
        let to_scan = self.ticker.take_scan(now_ms).then(|| self.facts.host.awake());
        self.tick_groups(ticks);
        M::Extension::on_tick(self);
        self.tick_membership();
        if let Some(groups) = to_scan {
            self.scan(groups);
        }

        self.moves.report_forgotten(&self.facts, self.shutdown.is_leaving(), &mut self.decisions);
        self.carry_out();
        self.tick_leaders();
        self.publish();
        self.seek_promotion();
        self.release_throttled();

        self.upgrade.tick(&self.facts, &self.groups[&GroupId::ROOT].state, &mut self.decisions);
        self.propose_version();
        self.tick_repair();
        self.review_removal();
        self.tick_stop();

        self.check_deadlines();
    }

    fn tick_groups(&mut self, ticks: u64) {
        let sends_heartbeat = ticks > 0
            && !self.facts.cluster.catalogue.groups.is_empty()
            && !self.shutdown.is_removed()
            && !self.shutdown.is_outdated_copy();
        let mut heartbeat = NodeHeartbeat::default();
        let wanted = wanted_conf(&self.facts.cluster);

        // Review quiescence and tick each group in the same loop. With thousands of groups, a
        // second loop would no longer find their state in the CPU cache.
        for (group, ticks) in self.facts.host.due(ticks) {
            self.facts.host.catch_up(group);
            if sends_heartbeat && group != GroupId::ROOT {
                self.review_quiescence(group, &mut heartbeat);
            }
            if self.facts.host.is_awake(group) {
                self.tick_group(group, ticks, &wanted);
            }
        }

        if sends_heartbeat {
            for to in self.facts.other_members() {
                self.send(to, NodeMessage::NodeHeartbeat(heartbeat.clone()));
            }
        }
    }

    /// Ticks one group. With thousands of groups, the cost is that of the memory that this touches, so
    /// it skips whatever cannot be due. `wanted` is the result of `wanted_conf`.
    fn tick_group(&mut self, group: GroupId, ticks: u64, wanted: &ConfState) {
        self.tick_replica(group, ticks);

        let state = self.state(group);
        let follows_membership = group != GroupId::ROOT && !self.facts.cluster.catalogue.has_placed;
        let may_reconfigure = state.leads() && !(follows_membership && state.conf == *wanted);
        let is_waiting = self.has_pending_work(group) || !state.has_leader();

        if is_waiting {
            self.tick_waiting(group);
        }
        self.compare_replicas(group);
        if may_reconfigure {
            self.reconfigure(group);
        }

        let entry = &self.groups[&group];
        let is_busy =
            is_waiting || may_reconfigure && is_changing(&self.facts.cluster, &entry.state);
        if group != GroupId::ROOT && !is_busy {
            let until_review = quiescence::ticks_until_review(&self.facts, &entry.state);
            let until_report = entry.hashes.ticks_until_report(&self.facts, &entry.state);
            self.facts.host.defer_ticks(group, until_review.min(until_report));
        }
    }

    fn tick_replica(&mut self, group: GroupId, ticks: u64) {
        for _ in 0..ticks {
            let replica = self.facts.replica(group);
            let silent_ticks =
                replica.leader_silent_ticks().filter(|_| replica.leads_from().is_none());
            if silent_ticks.is_some_and(|ticks| ticks >= self.facts.config.election_ticks - 1)
                && !self.facts.host.await_quiesced_leader(group)
            {
                self.replace_leader(group);
                // This tick must not count towards the delay of the campaign.
                if self.facts.replica(group).leader().is_none() {
                    break;
                }
            }
            self.facts.host.tick_group(group);
        }
    }

    /// Ticks what waits in a group: its requests, its election and its snapshot.
    fn tick_waiting(&mut self, group: GroupId) {
        self.leadership.requests.time_out(self.facts.now_ms, group, &mut self.decisions);
        self.carry_out();
        self.time_out_reads(group);

        self.hurry_first_election(group);
        self.retry_parked(group);

        let state = &self.groups[&group].state;
        let is_repair = self.repair.resyncs.is_fetching(group);
        self.fetches.tick(&self.facts, state, is_repair, &mut self.decisions);
        if !self.shutdown.is_removed() {
            self.leadership.outages.tick(&self.facts, state, &mut self.decisions);
        }
        self.carry_out();
    }

    /// Returns whether the group has pending work that needs ticks to complete or time out.
    fn has_pending_work(&self, group: GroupId) -> bool {
        self.groups[&group].has_waiting_requests()
            || self.leadership.requests.is_waiting(group)
            || self.fetches.contains(group)
    }

    /// Runs the work that is due twice a second.
    fn scan(&mut self, awake: Vec<GroupId>) {
        let states = awake.iter().filter_map(|group| Some(&self.groups.get(group)?.state));
        self.health.progress.review(&self.facts, states);

        self.scan_disk();
        let expired = self.trimmer.take_expired(self.facts.now_ms);
        self.trim(expired);
        self.positions.measure(&self.facts, &mut self.decisions);
        self.carry_out();

        // A group that has quiesced since the last scan counts as timed until its timers have run. This
        // order thus spares it for one scan, in which a group with a light load often wakes.
        self.evict();
        for group in self.quiescence.groups_to_scan(awake) {
            M::Extension::on_scan(self, group);
            self.check_fitness(group);
            self.review_nospace(group);
            if self.groups[&group].has_timed_work() {
                self.quiescence.keep_timed(group);
            }
        }

        let leads_root = self.state(GroupId::ROOT).leads() && !self.is_leaving();
        self.lifecycle.destroy_deleted(&self.facts, leads_root, &mut self.decisions);
        self.carry_out();
        self.plan_moves();
    }

    /// Decides what the outgoing node heartbeat, `heartbeat`, says about a non-root group. An idle
    /// leader quiesces the group and announces that. A follower that has not heard from its leader
    /// reports it as missing. Called before the group's tick.
    fn review_quiescence(&mut self, group: GroupId, heartbeat: &mut NodeHeartbeat) {
        let state = &mut self.group_mut(group).state;
        state.deposed_ticks = state.deposed_ticks.saturating_sub(1);

        let state = self.state(group);
        if !state.leads() {
            if quiescence::misses_leader(&self.facts, state) {
                heartbeat.missed.push(group);
            }
        } else if self.may_quiesce(group) {
            heartbeat.quiesced.push((group, state.soft.term, state.applied));
            self.quiesce(group);
        }
    }

    pub(super) fn on_node_heartbeat(&mut self, from: NodeId, heartbeat: NodeHeartbeat) {
        for (group, term, index) in heartbeat.quiesced {
            let Some(entry) = self.groups.get(&group).filter(|_| group != GroupId::ROOT) else {
                continue;
            };
            let state = &entry.state;
            if (state.leader(), state.soft.term) != (from, term) {
                continue;
            }

            if state.applied == index && self.is_idle(group) {
                self.quiesce(group);
            } else {
                self.facts.host.set_leader_quiesced(group, true);
            }
        }

        // An awake leader already sends Raft heartbeats, though perhaps less often than the peer expects.
        for group in heartbeat.missed {
            let Some(entry) = self.groups.get(&group) else { continue };
            let is_from_leader = entry.state.leader() == from;
            if !self.facts.host.is_awake(group)
                && quiescence::wakes_for_missed_leader(&entry.state, from)
            {
                self.wake(group);
            }
            if is_from_leader {
                self.facts.host.set_leader_quiesced(group, false);
            }
        }
    }

    fn is_idle(&self, group: GroupId) -> bool {
        quiescence::is_at_rest(&self.facts, self.state(group))
            && !self.has_pending_work(group)
            && !self.is_leaving()
            && !self.shutdown.hands_over()
            && self.repair.store.quarantined_since_ms(group).is_none()
            // A leader that has failed chooses its successor by the reports that quiescence would end.
            && !self.repair.failures.contains(group)
    }

    fn may_quiesce(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        self.facts.host.idle_ticks(group) >= self.facts.config.quiescence.after_ticks
            && self.is_idle(group)
            && entry.hashes.are_present_in_sync(&self.facts, &entry.state)
            && !is_changing(&self.facts.cluster, &entry.state)
            // The end of a move needs one more tick, in which the group is queued for leader balancing.
            && !self.moves.is_moving(group)
    }

    fn quiesce(&mut self, group: GroupId) {
        self.facts.host.quiesce(group);
        self.quiescence.on_quiesced(group);

        // A peer may restart with different data before the group wakes.
        let entry = self.group_mut(group);
        entry.hashes.reset();
        entry.queue.shrink();

        if let Some(held) = self.trimmer.take_untrimmed_of(group) {
            self.trim(vec![(group, held)]);
        }
    }

    /// Queues the quiesced groups that are concerned to wake on the next ticks.
    pub(super) fn queue_wakes(
        &mut self,
        is_concerned: impl Fn(&crate::core::facts::Facts, &GroupState) -> bool,
    ) {
        let quiesced = self.group_ids().filter(|group| !self.facts.host.is_awake(*group));
        let due =
            quiesced.filter(|group| self.peek(*group, |state| is_concerned(&self.facts, state)));
        self.quiescence.queue_wakes(due.collect());
    }

    /// Wakes up to `QuiescenceConfig::woken_per_tick` of the groups that are queued to wake. If a
    /// peer has just become absent, it first queues the quiesced groups that have lost their leader
    /// or quorum.
    pub(super) fn wake_queued(&mut self, has_lost_peer: bool) {
        if has_lost_peer {
            self.queue_wakes(|facts, group| !quiescence::has_leader_or_quorum(facts, group));
            let candidacies = &self.leadership.candidacies;
            self.quiescence.prioritize(|group| {
                self.groups
                    .get(&group)
                    .is_some_and(|it| candidacies.should_take_over(&self.facts, &it.state))
            });
        }

        for _ in 0..self.facts.config.quiescence.woken_per_tick {
            let Some(group) = self.quiescence.next_to_wake() else { break };
            let Some(entry) = self.groups.get(&group) else { continue };

            let should_take_over = !self.facts.host.is_awake(group)
                && self.leadership.candidacies.should_take_over(&self.facts, &entry.state);
            self.wake(group);
            if should_take_over {
                self.replace_leader(group);
            }
        }
    }

    /// Replaces the state of quiesced groups with a compact form, unless a part still works on them.
    fn evict(&mut self) {
        let is_needed = |group| {
            self.facts.host.is_awake(group)
                || self.quiescence.is_timed(group)
                || self.moves.is_moving(group)
                || self.trimmer.has_recipients(group)
        };
        let voters = &mut Default::default();
        self.groups.evict(|group, entry| if is_needed(group) { None } else { entry.evict(voters) });

        let config = self.facts.config.raft_config(GroupId(GroupId::ROOT.0 + 1));
        self.facts.host.evict(config);
    }

    /// Asserts the invariants of quiesced groups. Called after every iteration in debug builds.
    pub(super) fn check_quiesced(&self) {
        let is_quiesced = |group: &GroupId| !self.facts.host.is_awake(*group);

        for (&group, entry) in self.groups.loaded().filter(|(group, _)| is_quiesced(group)) {
            assert!(!self.has_pending_work(group), "group {group} is quiesced with pending work");
            assert!(
                !entry.has_timed_work() || self.quiescence.is_timed(group),
                "group {group} is quiesced with untracked timed work"
            );
        }

        for group in self.group_ids().filter(is_quiesced) {
            let is_served =
                self.peek(group, |state| quiescence::has_leader_or_quorum(&self.facts, state));
            assert!(
                is_served || self.quiescence.is_queued(group),
                "group {group} is quiesced without its leader or quorum"
            );
        }
    }

    /// Asserts that, after a tick, no read, request or membership change is past its deadline.
    fn check_deadlines(&self) {
        if !cfg!(debug_assertions) || self.proposals.len() > REQUESTS_COUNTED_MAX {
            return;
        }

        let now_ms = self.facts.now_ms;
        for (group, entry) in self.groups.loaded() {
            assert!(!entry.reads.is_late(now_ms), "group {group}: a read waits beyond its time");
        }
        self.membership.check_deadlines(now_ms);
        assert!(!self.proposals.is_late(now_ms), "a request waits beyond its time");
    }
}
