//! A member's metrics in the Prometheus text format.

use super::{Node, Status};
use crate::StateMachine;
use crate::effects::events::Event;
use crate::managed::{GroupStatus, RequestError};
use crate::metrics::{Histogram, Page, Type};
use crate::runtime::Observation;
use serde::{Serialize, de::DeserializeOwned};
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

    fn write(&self, page: &mut Page) {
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

fn write_status(page: &mut Page, status: &Status, binary_version: u32) {
    let Status { groups, damage, .. } = status;
    let sum = |of: &dyn Fn(&GroupStatus) -> u64| groups.iter().map(of).sum::<u64>();
    let active = groups.first().map_or(1, |root| root.version);
    let led = sum(&|group_status| (group_status.leader == Some(status.id)).into());
    let unapplied = sum(&|status| status.committed.0.saturating_sub(status.applied.0));

    for (name, help, value) in [
        ("groups", "Groups with a replica on this member.", groups.len() as u64),
        ("groups_led", "Groups that this member leads.", led),
        (
            "groups_without_leader",
            "Groups with no known leader.",
            sum(&|status| status.leader.is_none().into()),
        ),
        (
            "groups_unmigrated",
            "Groups below the active version.",
            sum(&|status| (status.version < active).into()),
        ),
        (
            "groups_diverged",
            "Groups in which this member knows of a replica that differs.",
            sum(&|status| (!status.diverged.is_empty()).into()),
        ),
        (
            "own_store_bytes",
            "Size of the application's own stores.",
            sum(&|status| status.store_bytes),
        ),
        ("unapplied_entries", "Committed log entries that are not applied yet.", unapplied),
        ("store_file_bytes", "Size of the store file.", status.file_bytes),
        ("store_used_bytes", "Size of the data in the store file.", status.used_bytes),
        ("disk_free_bytes", "Disk space that is available to the store.", status.free_bytes),
        (
            "disk_full",
            "1 while commands are refused for lack of disk space.",
            status.is_disk_full.into(),
        ),
        ("damaged_entries", "Log entries that are damaged now.", damage.entries),
        ("damaged_pages", "Pages of the store that are damaged now.", damage.pages),
        ("active_version", "The active application version.", active.into()),
        ("binary_version", "The newest application version of this binary.", binary_version.into()),
        (
            "cluster_version",
            "The version of the engine's formats.",
            status.cluster_version.0.into(),
        ),
    ] {
        page.one(&format!("quorate_engine_{name}"), Type::Gauge, help, value);
    }
    page.one("quorate_engine_repairs_total", Type::Counter, "Completed repairs.", damage.repaired);

    let name = "quorate_engine_clock_offset_seconds";
    page.family(name, Type::Gauge, "How far the member's clock is ahead of the replicated time.");
    for (id, offset_ms) in &status.clock_offsets_ms {
        page.value(name, &[("member", &id.to_string())], *offset_ms as f64 / 1000.0);
    }

    let name = "quorate_engine_peer_connected";
    page.family(name, Type::Gauge, "1 while the peer is connected.");
    for (id, is_connected) in &status.peers {
        page.value(name, &[("peer", &id.to_string())], u8::from(*is_connected));
    }

    let name = "quorate_engine_peer_lag_entries";
    page.family(
        name,
        Type::Gauge,
        "Entries that the peer lacks, in the groups that this member leads.",
    );
    for id in status.peers.keys() {
        let lag = sum(&|status| {
            status.peers.iter().filter(|peer| peer.id == *id).map(|peer| peer.lag).sum()
        });
        page.value(name, &[("peer", &id.to_string())], lag);
    }
}

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Returns this member's metrics in the Prometheus text format, for the application to serve.
    /// Their number does not grow with the number of groups.
    pub async fn metrics(&self) -> Result<String, RequestError> {
        let mut page = Page::new();
        write_status(&mut page, &self.status().await?, M::VERSION);
        self.root.shared().frontend.counters.write(&mut page);
        Ok(page.finish())
    }
}
