//! The periodic work of the core.

use super::{Core, REQUESTS_COUNTED_MAX};
use crate::StateMachine;
use crate::extension::CoreHooks;
use crate::multiraft::wire::NodeHeartbeat;
use crate::types::{ConfState, GroupId};

/// Maximum number of Raft ticks to catch up after a pause. With more, a paused member would start
/// an election before reading the messages that arrived in the meantime.
const TICKS_AT_ONCE_MAX: u64 = 2;
/// Interval between scans for timed work, such as the extension's timers and disk space checks. A
/// scan waits for no reply, so a slow cluster only repeats it more often.
pub const SCAN_MS: u64 = 500;

/// When the periodic work last ran.
#[derive(Debug, Default)]
pub(super) struct Ticker {
    ticked_ms: Option<u64>,
    scanned_ms: u64,
}

impl<M: StateMachine> Core<M> {
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let now = self.now_ms;
        let last = *self.ticker.ticked_ms.get_or_insert(now);
        let due = (now - last) / self.config.tick_ms;
        if due > TICKS_AT_ONCE_MAX {
            self.ticker.ticked_ms = Some(now);
        } else {
            self.ticker.ticked_ms = Some(last + due * self.config.tick_ms);
        }
        let due = due.min(TICKS_AT_ONCE_MAX);
        self.announce_candidacy();
        self.review_closures();
        for _ in 0..due {
            let has_lost_peer = self.host.silence.tick();
            self.wake_queued(has_lost_peer);
            self.host.tick();
        }
        self.remove_cancelled();
        self.time_out_requests();
        let scanned = (now >= self.ticker.scanned_ms + SCAN_MS).then(|| self.host.awake());
        let mut heartbeat = (due > 0 && self.sends_node_heartbeats()).then(NodeHeartbeat::default);
        // Review quiescence and tick each group in the same loop. With thousands of groups, a
        // second loop would no longer find their state in the CPU cache.
        let wanted = self.wanted_conf();
        for (group, ticks) in self.host.due(due) {
            self.host.catch_up(group);
            if let Some(heartbeat) = heartbeat.as_mut().filter(|_| group != GroupId::ROOT) {
                self.review_quiescence(group, heartbeat);
            }
            if self.host.is_awake(group) {
                self.tick_group(group, ticks, &wanted);
            }
        }
        if let Some(heartbeat) = heartbeat {
            self.send_node_heartbeat(&heartbeat);
        }
        M::Extension::on_tick(self);
        self.retry_confs();
        if let Some(groups) = scanned {
            self.ticker.scanned_ms = now;
            self.scan_disk();
            let expired = self.retention.due(now);
            self.trim(expired);
            self.measure_wal_position();
            // A group that has quiesced since the last scan counts as timed until `run_timers`. This
            // order thus spares it for one scan, in which a group with a light load often wakes.
            self.evict();
            self.run_timers(groups);
            self.destroy_deleted();
            self.plan_moves();
        }
        self.report_forgotten();
        self.tick_leaders();
        self.publish();
        self.tick_promotion();
        self.release_throttled();
        self.tick_upgrade();
        self.tick_repair();
        self.tick_removal();

        self.tick_stop();
        self.check_deadlines();
    }

    /// Ticks one group. With thousands of groups, the cost is that of the memory that this touches, so
    /// it skips whatever cannot be due. `wanted` is the result of `wanted_conf`.
    fn tick_group(&mut self, group: GroupId, ticks: u64, wanted: &ConfState) {
        for _ in 0..ticks {
            let replica = self.replica(group).filter(|replica| replica.leads_from().is_none());
            let waited = replica.and_then(|replica| replica.leader_silent_ticks());
            if waited.is_some_and(|ticks| ticks >= self.config.election_ticks - 1) {
                self.replace_leader(group);
                // This tick must not count towards the delay of the campaign.
                if self.replica(group).is_some_and(|replica| replica.leader().is_none()) {
                    break;
                }
            }
            self.host.tick_group(group);
        }
        let entry = &self.groups[&group];
        let is_on_all_members = group != GroupId::ROOT && !self.root.catalogue.has_placed;
        let may_reconfigure = entry.leads() && !(is_on_all_members && entry.conf == *wanted);
        let is_waiting = entry.has_pending_work() || entry.soft.leader.is_none();
        if is_waiting {
            self.time_out_transfers(group);
            self.time_out_reads(group);
            self.hurry_first_election(group);
            self.retry_parked(group);
            self.tick_fetch(group);
            self.report_leaderless(group);
        }
        self.compare_replicas(group);
        if may_reconfigure {
            self.lead_membership(group);
        }
        if group != GroupId::ROOT && !is_waiting && !(may_reconfigure && self.is_changing(group)) {
            let ticks = self.ticks_until_review(group).min(self.ticks_until_hashes(group));
            self.host.defer_ticks(group, ticks);
        }
    }

    /// Asserts that, after a tick, no read, request or membership change is past its deadline.
    fn check_deadlines(&self) {
        if !cfg!(debug_assertions) || self.requests.len() > REQUESTS_COUNTED_MAX {
            return;
        }
        let now = self.now_ms;
        for (group, entry) in self.groups.loaded() {
            assert!(!entry.reads.is_late(now), "group {group}: a read waits beyond its time");
        }
        self.membership.check_deadlines(now);
        assert!(!self.requests.is_late(now), "a request waits beyond its time");
    }
}
