//! Expensive checks that run only on a sample: replicas against the model during the run, HashKV
//! between members at the same revision, lease expiry, and the black-box check of the client
//! history.

use super::World;
use crate::checkers::auto_compaction;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::model::Model;
use crate::checkers::views::Publication;
use crate::plan::{MS, SECOND, everything};
use crate::world::methods::*;
use quorate::kv::compactor::{Progress, Retention};
use quorate::kv::types::command::AlarmKind;
use quorate::kv::types::{GroupId, LogIndex};
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::progress::Work;
use quorate_dst::kit::raft::Checked;
use quorate_dst::{ensure, rule};
use std::collections::BTreeMap;

/// The replicas' HashKV results are compared once per this many applied log entries. The interval
/// is long because HashKV reads all data.
const HASH_KV_ONE_IN: u64 = 192;
/// One seed in this many waits for its leases to expire.
const LEASE_EXPIRY_ONE_IN: u64 = 4;
/// Maximum TTL, in seconds, of the leases whose expiry a run waits for.
const LEASE_EXPIRY_TTL_MAX: i64 = 30;

/// HashKV by (group, revision, compact revision), with the member that first reported it.
pub type HashKvs = BTreeMap<(GroupId, i64, i64), (u32, usize)>;

#[easy_ext::ext(SampledChecksExt)]
pub(crate) impl World {
    /// Returns whether a check may read from member `m`'s disk, which is neither damaged nor about to fail.
    fn is_readable(&self, m: usize) -> bool {
        self.slots[m].damaged.is_none() && self.slots[m].armed_disk_fault.is_none()
    }

    fn check_publication(&self, publication: &Publication<'_>) -> Checked {
        let Publication { m, group, .. } = *publication;
        let committed = self.checkers.safety.committed_index(group);
        match self.is_readable(m) && committed > LogIndex::ZERO {
            true => publication.check(self.app.history.model(group), committed),
            false => Ok(()),
        }
    }

    /// Compares the replica's HashKV with the other members', for a sample of log indexes.
    fn sample_hash_kv(&mut self, m: usize, group: GroupId, index: LogIndex) -> Checked {
        let is_sampled = index.0.wrapping_add(group.0 * 7).is_multiple_of(HASH_KV_ONE_IN);
        if is_sampled && self.is_readable(m) { self.compare_hash_kv(m, group) } else { Ok(()) }
    }

    fn compare_hash_kv(&mut self, m: usize, group: GroupId) -> Checked {
        let live = self.slots[m].live.as_ref().expect("a member that has just applied is running");
        let (revision, _, _) = live.revisions_and_alarms(group);
        let (hash, compacted) = live.hash_kv(group);
        self.report.count("HashKVs", 1);
        let key = (group, revision, compacted);
        let (there, who) = *self.app.hash_kvs.entry(key).or_insert((hash, m));
        self.report.count("HashKVs against another member's", u64::from(who != m));
        ensure!(
            hash == there,
            "hash-kv",
            "group {group} revision {revision}, compacted at {compacted}: HashKV is {hash:08x} on \
             member {m}, but {there:08x} on member {who}"
        );
        Ok(())
    }

    /// Checks that an automatic compaction removes no revision that is still within the retention.
    fn compacts(&mut self, m: usize, group: GroupId, progress: &Progress) -> Checked {
        self.note(|| format!("{m} group {group}: {progress}"));
        // Check a compaction only when it starts, not when it finishes (which sets `took_ms`). The
        // check also applies to a member that has fetched a Raft snapshot or lost its disk. Such a
        // member must wait for a whole retention period before it compacts.
        if progress.took_ms.is_some() {
            return Ok(());
        }

        // The keyspace's limits may have changed during the core's iteration.
        let [before, after] = self.live(m).roots.clone().map(|root| {
            let default = self.default_retention(m);
            self.check_kept(m, group, auto_compaction::kept(default, &root, group), progress)
        });
        before.or(after)
    }

    fn default_retention(&self, m: usize) -> Option<Retention> {
        let live = self.slots[m].live.as_ref()?;
        auto_compaction::retention_of(&self.app.plan, live.member.core.config())
    }

    fn check_kept(
        &self,
        m: usize,
        group: GroupId,
        kept: Option<Retention>,
        progress: &Progress,
    ) -> Checked {
        let times = &self.app.revision_times;
        let keep_us = match kept {
            Some(Retention::Revisions(count)) => {
                return times.keeps_count(count, group, progress.revision);
            }
            // Allow 1 ms less, because the member's clock rounds down to whole milliseconds.
            Some(Retention::Time { ms }) => self.slots[m].clock.true_us((ms - 1) * MS),
            None => u64::MAX,
        };
        times.compacts(self.now_us, keep_us, group, progress.revision)
    }

    /// Compares the full content of a replica with the model, reading the store directly.
    fn compare_content(&mut self, m: usize, group: GroupId) -> Checked {
        let (everything, live) =
            (everything(), self.slots[m].live.as_ref().expect("the member is up"));
        let model = self.app.history.model(group);
        let found = match live.contents(group, &everything) {
            Ok(_) if is_corrupted("replica-content") => Default::default(),
            Ok(found) => found,
            Err(error) => return self.storage_error(m, "final read", &error),
        };
        let expected = model.range_at(&everything, model.revision());
        ensure!(
            found.1 == model.revision() && found.0 == expected,
            "replica-content",
            "member {m} group {group} is at revision {}, and the committed revision is {}{}",
            found.1,
            model.revision(),
            contrast(("found", &found.0), ("expected", &expected))
        );
        let leases = live.leases(group);
        ensure!(
            leases == model.leases(),
            "replica-leases",
            "member {m} group {group} has the wrong leases{}",
            contrast(("found", &leases), ("expected", &model.leases()))
        );
        let (found, compacted) =
            (live.view(group).map(|it| it.compact_revision()), model.compacted());
        ensure!(
            found == Some(compacted),
            "replica-content",
            "member {m} group {group} is compacted at {found:?}, not {compacted}"
        );
        self.compare_hash_kv(m, group)
    }

    /// Checks that every lease expires shortly after its TTL, now that the cluster is healthy and
    /// no client renews it.
    fn check_lease_expiry(&mut self) -> Checked {
        if !self.plan.seed.is_multiple_of(LEASE_EXPIRY_ONE_IN) {
            return Ok(());
        }
        self.wait_for_lease_expiry()?;
        self.run_until(self.now_us + SECOND)?;
        self.settle()?;
        self.compare_with_model()?;
        self.watchers_catch_up()
    }

    fn wait_for_lease_expiry(&mut self) -> Checked {
        let due = |model: &Model| {
            // A leader expires no leases while a CORRUPT alarm is raised.
            if model.has_alarm(AlarmKind::Corrupt) {
                return 0;
            }
            model.lease_ttls().filter(|(_, ttl)| *ttl <= LEASE_EXPIRY_TTL_MAX).count() as u64
        };
        let groups = self.groups();
        let left = |world: &World| -> u64 {
            groups.iter().map(|group| due(world.app.history.model(*group))).sum()
        };
        let had = left(self);
        let ttl_us = LEASE_EXPIRY_TTL_MAX as u64 * SECOND;
        let drift_us = ttl_us / 1_000_000 * self.plan.drift_ppm();
        let mut restarts = None;
        let waited = self.wait(None, &mut |world, progress| {
            // A new leader resets the leases' TTLs. A member may still crash at this stage, at the
            // crash point requested for this run.
            if restarts.replace(world.report.restarts) != Some(world.report.restarts) {
                progress.await_timer(world.now_us + ttl_us + drift_us);
            }
            progress.remaining(Work("leases to expire", None, None), left(world));
            Ok(left(world) == 0)
        })?;
        let leases: Vec<_> = groups.iter().map(|it| self.app.history.model(*it).leases()).collect();
        waited.or_fail(rule!("lease-late"), &format!("the expiry of the leases {leases:?}"))?;
        self.report.count("expired leases", had);
        Ok(())
    }

    /// Checks that a healthy cluster compacts the history that is older than the retention, if one
    /// is set.
    fn check_history_compacted(&mut self) -> Checked {
        // The leader's retention decides.
        let retention = |world: &World, group| {
            let default = world.default_retention(world.leader_of(group)?);
            auto_compaction::kept(default, world.chaos.roster.root(), group)
        };
        let kept = self.groups().into_iter().filter_map(|it| Some((it, retention(self, it)?)));
        let kept = Vec::from_iter(kept.filter(|it| auto_compaction::interval_ms(it.1).is_some()));
        let intervals_ms = kept.iter().filter_map(|it| auto_compaction::interval_ms(it.1));
        let Some(interval_ms) = intervals_ms.max() else { return Ok(()) };

        let then_us = self.now_us;
        let drift_us = interval_ms * MS / 1_000_000 * self.plan.drift_ppm();
        self.run_until(then_us + 3 * interval_ms * MS + drift_us + SECOND)?;

        let left = self.groups();
        for (group, kept) in kept {
            // A CORRUPT alarm stops compaction, and a new leader may have another retention.
            let model = self.app.history.model(group);
            if !left.contains(&group)
                || model.has_alarm(AlarmKind::Corrupt)
                || retention(self, group) != Some(kept)
            {
                continue;
            }

            let count = if let Retention::Revisions(count) = kept { count } else { 0 };
            self.app.revision_times.check_compacted(then_us, count, group, model.compacted())?;
        }
        Ok(())
    }

    /// Runs the black-box linearizability check, which uses only the client history and not the
    /// log.
    fn check_black_box(&mut self) -> Checked {
        let verdict = self.app.history.black_box()?;
        self.report.count("keys as a black box", verdict.keys);
        self.report.count("calls as a black box", verdict.calls);
        self.report.count("undecided keys", verdict.undecided);
        self.report.count("updates", self.app.promises.updated);
        self.report.count("locks", self.app.promises.locked);
        Ok(())
    }
}
