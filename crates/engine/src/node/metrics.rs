//! A member's metrics in the Prometheus text format.

use super::{Node, Status};
use crate::StateMachine;
use crate::managed::{GroupStatus, RequestError};
use crate::metrics::{Page, Type};
use serde::{Serialize, de::DeserializeOwned};

/// Only this many failed replicas get a series, with this much of their cause.
const LABELLED_FAILURES_MAX: usize = 20;
const CAUSE_BYTES_MAX: usize = 200;

fn write_status(page: &mut Page, status: &Status, binary_version: u32) {
    let Status { groups, damage, .. } = status;
    let sum = |of: &dyn Fn(&GroupStatus) -> u64| groups.iter().map(of).sum::<u64>();
    let active = groups.first().map_or(1, |root| root.version);
    let led = sum(&|group_status| (group_status.leader == Some(status.id)).into());
    let failures = groups.iter().filter_map(|group| group.failure.as_ref());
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
            "groups_failed",
            "Replicas that this member has stopped.",
            failures.clone().count() as u64,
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

    let name = "quorate_engine_failed_replica_index";
    page.family(name, Type::Gauge, "The log index at which a replica has failed.");
    for failure in failures.take(LABELLED_FAILURES_MAX) {
        let cause = &failure.cause[..failure.cause.floor_char_boundary(CAUSE_BYTES_MAX)];
        page.value(name, &[("group", &failure.group), ("cause", cause)], failure.index.0);
    }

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
