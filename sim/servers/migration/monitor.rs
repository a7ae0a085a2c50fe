//! Follows the newest applied state of each cluster, and checks a takeover at the moment when it is applied.

use super::history::{
    check_diverged, check_equal, check_fenced, check_one_primary, check_takeover,
};
use super::{FOLLOWER, IDLE_LEASE, SOURCE, Scenario};
use crate::isolation::lock;
use quorate::kv::mvcc::KeyspaceView;
use quorate::kv::types::command::AlarmKind;
use quorate::kv::types::migration::{Migration, Stage};
use quorate::kv::types::{LeaseId, LogIndex};
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Notify;

/// The newest state that any replica of one side has had.
#[derive(Clone, Debug, Default)]
pub struct Newest {
    applied: LogIndex,
    pub revision: i64,
    pub migration: Option<Arc<Migration>>,
    /// The IDs of the CORRUPT alarms.
    pub fences: Vec<u64>,
    /// Without the claims of switches.
    leases: BTreeSet<LeaseId>,
}

impl Newest {
    fn of(applied: LogIndex, view: &KeyspaceView) -> Newest {
        Newest {
            applied,
            revision: view.revision(),
            migration: view.migration().cloned(),
            fences: view.alarms(Some(AlarmKind::Corrupt)).iter().map(|(id, _)| id.0).collect(),
            leases: view
                .leases()
                .into_iter()
                .flatten()
                .filter(|lease| lease.ttl_seconds <= IDLE_LEASE.1)
                .map(|lease| lease.id)
                .collect(),
        }
    }
}

impl Scenario {
    pub(super) fn stage(&self, side: usize) -> Option<Stage> {
        Some(lock(&self.newest)[side].migration.as_ref()?.stage.clone())
    }

    pub(super) fn has_taken_over(&self, side: usize) -> bool {
        self.stage(side).is_some_and(|stage| stage.has_taken_over())
    }

    /// Returns the side that has taken over.
    pub(super) fn primary(&self) -> Option<usize> {
        self.followers().find(|side| self.has_taken_over(*side))
    }

    /// Runs after each publication, before any response arrives.
    pub(super) async fn run_monitor(self: Arc<Scenario>, applied: Arc<Notify>) -> Checked {
        loop {
            applied.notified().await;
            let fences = lock(&self.newest)[SOURCE].fences.clone();
            for side in 0..self.clients.len() {
                let before = self.stage(side);
                self.refresh(side);
                if let Some(stage) = self.stage(side)
                    && before.as_ref().map(discriminant) != Some(discriminant(&stage))
                {
                    self.recorder().note(|| format!("side {side} is in stage {stage:?}"));
                    self.recorder().check(self.check_change(side, &stage));
                    self.race_with_change();
                }
            }
            self.check_agreement(self.check_fences(&fences));
            // This holds even if an operator disarms the fences.
            let has_switched = |side: &usize| {
                matches!(self.stage(*side), Some(Stage::Primary { is_fenced: true, .. }))
            };
            if !self.is_source_restored.load(Relaxed) {
                self.recorder()
                    .check(check_one_primary(self.followers().filter(has_switched).count()));
            }
        }
    }

    fn refresh(&self, side: usize) {
        for replica in self.clients[side].world.hosts().filter_map(|host| self.replica(side, host))
        {
            let applied =
                replica.stats(replica.group()).map_or(LogIndex::ZERO, |stats| stats.applied);
            if applied > lock(&self.newest)[side].applied {
                let newest = Newest::of(applied, &replica.view());
                lock(&self.newest)[side] = newest;
            }
        }
    }

    fn check_change(&self, side: usize, stage: &Stage) -> Checked {
        match *stage {
            Stage::Diverged { .. } => {
                check_diverged(true, self.is_source_restored.load(Relaxed), stage.reason())
            }
            Stage::Primary { is_fenced: true, .. } if !self.has_one_history() => Ok(()),
            Stage::Primary { is_fenced: true, last_revision, .. } => {
                let newest = lock(&self.newest);
                check_takeover("revision", newest[SOURCE].revision, last_revision)?;
                let missing =
                    Vec::from_iter(newest[SOURCE].leases.difference(&newest[side].leases));
                check_takeover("missing leases", Vec::new(), missing)
            }
            Stage::Primary { last_revision, .. } if side == FOLLOWER => {
                self.note_promotion(last_revision);
                let acknowledged = lock(&self.history).acknowledged_by_follower;
                check_equal("the last revision", last_revision.max(acknowledged), last_revision)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the source is fenced from a switch on, whether or not a client tries to write there.
    /// Of the fences that it had `before`, it must keep one whose switch can still finish.
    fn check_fences(&self, before: &[u64]) -> Checked {
        let newest = lock(&self.newest);
        for migration in newest.iter().filter_map(|side| side.migration.as_ref()) {
            let fence = migration.fence(migration.switches);
            let has_fence = newest[SOURCE].fences.contains(&fence);
            if migration.stage.is_switching() && before.contains(&fence) {
                check_takeover("fence during the switch", true, has_fence)?;
            }
            if let Stage::Primary { is_fenced: true, last_revision, .. } = migration.stage {
                check_takeover("fence in the source", true, has_fence)?;
                check_fenced(newest[SOURCE].revision, last_revision)?;
            }
        }
        Ok(())
    }
}
