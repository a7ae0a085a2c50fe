//! The counters and histograms among a member's metrics.

use crate::StateMachine;
use crate::effects::events::Event;
use crate::metrics::{Histogram, Page, Type};
use crate::runtime::Observation;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// What a member counts as it runs.
pub(super) struct Counters {
    wal_syncs: Histogram,
    applies: Histogram,
    store_syncs: Histogram,
    snapshots_failed: AtomicU64,
    wal_bytes: AtomicU64,
    applied_entries: AtomicU64,
    leader_changes: AtomicU64,
    snapshots_installed: AtomicU64,
    hash_mismatches: AtomicU64,
    pub failed_proposals: AtomicU64,
    is_disk_full: AtomicBool,
}

impl Counters {
    pub fn new() -> Counters {
        Counters {
            wal_syncs: Histogram::new(0.000_25, 16),
            applies: Histogram::new(0.000_25, 16),
            store_syncs: Histogram::new(0.000_25, 16),
            snapshots_failed: 0.into(),
            wal_bytes: 0.into(),
            applied_entries: 0.into(),
            leader_changes: 0.into(),
            snapshots_installed: 0.into(),
            hash_mismatches: 0.into(),
            failed_proposals: 0.into(),
            is_disk_full: false.into(),
        }
    }

    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Relaxed)
    }

    pub fn observe<M: StateMachine>(&self, observation: &Observation<'_, M>) {
        let add = |counter: &AtomicU64, amount| _ = counter.fetch_add(amount, Relaxed);
        match observation {
            Observation::WalSynced(took) => self.wal_syncs.observe(*took),
            Observation::StoreSynced(_, took) => self.store_syncs.observe(*took),
            Observation::WalWritten(_, bytes) => add(&self.wal_bytes, *bytes),
            Observation::Published(job, took) => {
                self.applies.observe(*took);
                add(&self.applied_entries, job.entries.len() as u64);
            }
            Observation::Event(event) => match event {
                Event::LeaderChanged { leader, .. } if !leader.is_none() => {
                    add(&self.leader_changes, 1)
                }
                Event::SnapshotInstalled { .. } => add(&self.snapshots_installed, 1),
                Event::TransferFailed(..) => add(&self.snapshots_failed, 1),
                Event::HashMismatch(..) => add(&self.hash_mismatches, 1),
                Event::DiskChanged(report) => self.is_disk_full.store(report.is_full(), Relaxed),
                _ => {}
            },
            _ => {}
        }
    }

    pub fn write(&self, page: &mut Page) {
        for (name, help, counter) in [
            ("applied_entries", "Log entries applied.", &self.applied_entries),
            ("failed_proposals", "Proposals that returned an error.", &self.failed_proposals),
            ("leader_changes", "New leaders seen, in all groups.", &self.leader_changes),
            ("snapshots_installed", "Snapshots received from leaders.", &self.snapshots_installed),
            (
                "hash_mismatches",
                "Times that replicas' state hashes differed.",
                &self.hash_mismatches,
            ),
            ("snapshots_failed", "Snapshots that a store has failed.", &self.snapshots_failed),
            ("wal_written_bytes", "Bytes written to the WAL.", &self.wal_bytes),
        ] {
            page.one(
                &format!("quorate_engine_{name}_total"),
                Type::Counter,
                help,
                counter.load(Relaxed),
            );
        }

        for (name, help, histogram) in [
            ("quorate_engine_wal_sync_seconds", "Duration of a sync of the WAL.", &self.wal_syncs),
            (
                "quorate_engine_own_store_sync_seconds",
                "Duration of a sync of a store of the application's own.",
                &self.store_syncs,
            ),
            (
                "quorate_engine_apply_seconds",
                "Time taken to apply a batch of entries.",
                &self.applies,
            ),
        ] {
            page.family(name, Type::Histogram, help);
            page.histogram(name, &[], histogram);
        }
    }
}
