//! Expensive checks that run only on a sample: replicas against the model during the run, HashKV
//! between members at the same revision, lease expiry, and the black-box check of the client
//! history.

use super::World;
use crate::checkers::auto_compaction;
use crate::checkers::model::Model;
use crate::checkers::raft::{Checked, Violation, broken, ensure};
use crate::plan::{MS, SECOND};
use quorate::kv::types::command::AlarmKind;
use quorate::kv::types::{GroupId, LogIndex};
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// A replica is compared with the reference model once per this many applied log entries.
const REPLICA_ONE_IN: u64 = 32;
/// The replicas' HashKV results are compared once per this many applied log entries. The interval
/// is long because HashKV reads all data.
const HASH_KV_ONE_IN: u64 = 192;
/// One seed in this many waits for its leases to expire.
const LEASE_EXPIRY_ONE_IN: u64 = 4;
/// Maximum TTL, in seconds, of the leases whose expiry a run waits for.
const LEASE_EXPIRY_TTL_MAX: i64 = 30;

/// HashKV by (group, revision, compact revision), with the member that first reported it.
pub type HashKvs = BTreeMap<(GroupId, i64, i64), (u32, usize)>;

impl World {
    /// Compares a replica's leases, alarms, revisions and users with the reference model. Does so
    /// only for a sample of log indexes, and only if the replica has applied everything committed.
    pub fn compare_replica(&mut self, m: usize, group: GroupId, index: LogIndex) -> Checked {
        // Make no extra reads from a disk that is damaged or about to fail.
        let slot = &self.slots[m];
        if slot.damaged.is_some() || slot.armed_disk_fault.is_some() {
            return Ok(());
        }
        let spread = index.0.wrapping_add(group.0 * 7);
        if spread.is_multiple_of(HASH_KV_ONE_IN) {
            self.compare_hash_kv(m, group)?;
        }
        if !spread.is_multiple_of(REPLICA_ONE_IN)
            || index != self.checkers.safety.committed_index(group)
        {
            return Ok(());
        }
        self.checkers.sampled.replicas += 1;
        let live = self.slots[m].live.as_ref().expect("a member that has just applied is running");
        let model = self.checkers.history.model(group);
        let leases = live.leases(group);
        ensure!(
            leases == model.leases(),
            "replica-leases",
            "member {m} group {group} at {index}: leases {leases:?}, expected {:?}",
            model.leases()
        );
        let numbers = live.revisions_and_alarms(group);
        let expected = (model.revision(), model.compacted(), model.alarms());
        ensure!(
            numbers == expected,
            "replica-content",
            "member {m} group {group} at {index}: (revision, compacted, alarms) {numbers:?}, \
             expected {expected:?}"
        );
        let (users, expected) = (live.users(group), model.users().rows());
        ensure!(
            users == expected,
            "replica-content",
            "member {m} group {group} at {index}: users and roles {users:?}, expected {expected:?}"
        );
        Ok(())
    }

    pub(super) fn compare_hash_kv(&mut self, m: usize, group: GroupId) -> Checked {
        let live = self.slots[m].live.as_ref().expect("a member that has just applied is running");
        let (revision, _, _) = live.revisions_and_alarms(group);
        let (hash, compacted) = live.hash_kv(group);
        self.checkers.sampled.hash_kvs += 1;
        let key = (group, revision, compacted);
        let (there, who) = *self.checkers.hash_kvs.entry(key).or_insert((hash, m));
        self.checkers.sampled.hash_pairs += u64::from(who != m);
        ensure!(
            hash == there,
            "hash-kv",
            "group {group} revision {revision}, compacted at {compacted}: HashKV is {hash:08x} on \
             member {m}, but {there:08x} on member {who}"
        );
        Ok(())
    }

    /// Checks that every lease expires shortly after its TTL, now that the cluster is healthy and
    /// no client renews it.
    pub fn check_lease_expiry(&mut self) -> Checked {
        if !self.plan.seed.is_multiple_of(LEASE_EXPIRY_ONE_IN) {
            return Ok(());
        }
        self.wait_for_lease_expiry()?;
        self.run_until(self.now_us + SECOND)?;
        self.settle()?;
        self.compare_with_model()?;
        self.watchers_catch_up(self.bound_us())
    }

    pub(super) fn wait_for_lease_expiry(&mut self) -> Checked {
        let due = |model: &Model| {
            // A leader expires no leases while a CORRUPT alarm is raised.
            if model.has_alarm(AlarmKind::Corrupt) {
                return 0;
            }
            model.lease_ttls().filter(|(_, ttl)| *ttl <= LEASE_EXPIRY_TTL_MAX).count() as u64
        };
        let groups = self.groups();
        let left = |world: &World| -> u64 {
            groups.iter().map(|group| due(world.checkers.history.model(*group))).sum()
        };
        let had = left(self);
        let ttl_us = LEASE_EXPIRY_TTL_MAX as u64 * SECOND;
        let drift_us = ttl_us / 1_000_000 * self.plan.drift_ppm();
        // At this BUGGIFY point, a leader revokes only two leases every half second.
        let leases = groups.iter().flat_map(|it| self.checkers.history.model(*it).lease_ttls());
        let backlog_us = buggify::limit("lease-revocations", 0, leases.count() as u64 * SECOND / 3);
        let wait_us = ttl_us + drift_us + backlog_us + self.bound_us();
        let (mut end, mut restarts) = (self.now_us + wait_us, self.report.restarts);
        while left(self) > 0 {
            // Start the wait over if a member has restarted, because a new leader resets the
            // leases' TTLs. A member may still crash at this stage, at the crash point requested
            // for this run.
            if std::mem::replace(&mut restarts, self.report.restarts) != restarts {
                end = self.now_us + wait_us;
            }
            if self.now_us >= end {
                let leases: Vec<_> = groups
                    .iter()
                    .map(|group| self.checkers.history.model(*group).leases())
                    .collect();
                return broken!(
                    "lease-late",
                    format!("leases still exist long after their TTL elapsed: {leases:?}")
                );
            }
            self.run_until((self.now_us + SECOND / 2).min(end))?;
        }
        self.checkers.sampled.leases_run_out += had;
        Ok(())
    }

    /// Checks that a healthy cluster compacts the history that is older than the retention, if one
    /// is set.
    pub fn check_history_compacted(&mut self) -> Checked {
        let kept = |group| {
            Some((group, auto_compaction::kept_ms(&self.plan, self.chaos.roster.root(), group)?))
        };
        let kept: Vec<(GroupId, u64)> = self.groups().into_iter().filter_map(kept).collect();
        let Some(keep_ms) = kept.iter().map(|(_, ms)| *ms).max() else { return Ok(()) };
        let then_us = self.now_us;
        let keep_us = keep_ms * MS;
        self.run_until(
            then_us + 3 * keep_us + keep_us / 1_000_000 * self.plan.drift_ppm() + SECOND,
        )?;
        let left = self.groups();
        for (group, _) in kept.into_iter().filter(|(group, _)| left.contains(group)) {
            let model = self.checkers.history.model(group);
            // No compaction runs while a CORRUPT alarm is raised.
            if !model.has_alarm(AlarmKind::Corrupt) {
                self.checkers.revision_times.check_compacted(then_us, group, model.compacted())?;
            }
        }
        Ok(())
    }

    /// Runs the black-box linearizability check, which uses only the client history and not the
    /// log.
    pub fn check_black_box(&mut self) -> Checked {
        let verdict = self.checkers.history.black_box()?;
        self.checkers.sampled.black_box_keys = verdict.keys;
        self.checkers.sampled.black_box_calls = verdict.calls;
        self.checkers.sampled.undecided = verdict.undecided;
        self.checkers.sampled.updates = self.checkers.promises.updated;
        self.checkers.sampled.locks = self.checkers.promises.locked;
        Ok(())
    }

    /// Adds a second opinion to the report of a linearizability violation. It comes from the
    /// black-box checker, which uses only the clients' history and not the Raft log.
    pub fn add_black_box_verdict(&self, violation: &mut Violation) {
        const BLACK_BOX_RULES: [&str; 4] =
            ["linearizable-read", "wrong-read", "wrong-reply", "real-time-order"];
        if BLACK_BOX_RULES.contains(&violation.rule) {
            let opinion = match self.checkers.history.black_box() {
                Ok(verdict) if verdict.keys == 0 => return,
                Ok(verdict) => format!("finds no violation ({verdict:?})"),
                Err(other) => format!("also finds a violation: {}", other.detail),
            };
            violation
                .detail
                .push_str("\n  the black-box check, which uses only the clients' history, ");
            violation.detail.push_str(&opinion);
        }
    }
}
