//! The Storage service and its metrics, which report damage and repairs and start the scrubber. The
//! repair logic is in `quorate_engine::repair`.

use super::access::KeyspaceAccess;
use super::common::header;
use crate::member::NodeHandle;
use crate::telemetry::metrics::{Page, Type};
use quorate_engine::repair::RepairStatus;
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::storage_server::Storage;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

pub struct StorageService {
    pub node: KeyspaceAccess,
}

#[async_trait]
impl Storage for StorageService {
    async fn status(
        &self,
        _: Request<pb::StorageStatusRequest>,
    ) -> Result<Response<pb::StorageStatusResponse>, Status> {
        let status = self.node.repair_status();
        let root = self.node.cluster_state();
        let name = |group| {
            root.catalogue
                .groups
                .get(group)
                .map_or(DEFAULT_KEYSPACE, |entry| &entry.keyspace.name)
                .into()
        };

        Ok(Response::new(pb::StorageStatusResponse {
            header: Some(header(&self.node, self.node.revision())),
            damaged_entries: status.damaged_entries,
            damaged_pages: status.damaged_pages,
            damaged_keyspaces: status.damaged_groups.iter().map(name).collect(),
            repairs: repairs(&status).iter().map(|(_, count)| count).sum(),
            scrubbing: status.scrub.is_running,
            scrubbed_bytes: status.scrub.pass_bytes,
            completed_ticket: status.scrub.request_done,
        }))
    }

    async fn scrub(
        &self,
        _: Request<pb::ScrubRequest>,
    ) -> Result<Response<pb::ScrubResponse>, Status> {
        let header = Some(header(&self.node, self.node.revision()));
        Ok(Response::new(pb::ScrubResponse { header, ticket: self.node.start_scrub() }))
    }
}

fn repairs(status: &RepairStatus) -> [(&'static str, u64); 4] {
    [
        ("entry", status.entries_repaired),
        ("page", status.pages_repaired),
        ("structure", status.structures_rebuilt),
        ("snapshot", status.snapshots_installed),
    ]
}

pub fn metrics(page: &mut Page, node: &NodeHandle) {
    let status = node.repair_status();

    let name = "quorate_storage_damaged";
    let help = "Number of damaged items that this member has not repaired yet. The kind label says \
                what is counted: Raft log entries (entry), pages of the store file (page) or \
                keyspace replicas (replica).";
    page.family(name, Type::Gauge, help);
    page.value(name, &[("kind", "entry")], status.damaged_entries);
    page.value(name, &[("kind", "page")], status.damaged_pages);
    page.value(name, &[("kind", "replica")], status.damaged_groups.len());

    let name = "quorate_storage_repairs_total";
    let help = "Number of repairs of damaged data. The kind label says what was repaired: a Raft \
                log entry (entry), a page of the store file (page), a WAL segment or store \
                metadata (structure), or a whole replica (snapshot).";
    page.family(name, Type::Counter, help);
    for (kind, count) in repairs(&status) {
        page.value(name, &[("kind", kind)], count);
    }

    page.one(
        "quorate_storage_discarded_entries_total",
        Type::Counter,
        "Number of unreadable Raft log entries that were discarded because they had never been \
         committed. A power failure can leave such entries.",
        status.entries_discarded,
    );

    let scrub = status.scrub;
    let help = "Number of completed scrubs. A scrub checks the store file and the WAL for damage.";
    page.one("quorate_scrub_passes_total", Type::Counter, help, scrub.passes);
    let help = "Bytes read by scrubs (checks of the stored data for damage).";
    page.one("quorate_scrub_read_bytes_total", Type::Counter, help, scrub.total_bytes);
    let help = "1 while a scrub (a check of the stored data for damage) is running, otherwise 0.";
    page.one("quorate_scrub_running", Type::Gauge, help, u8::from(scrub.is_running));

    let help = "Progress of the running scrub (a check of the stored data for damage), from 0 to \
                1. Stays at 1 after the scrub has finished.";
    let fraction = if scrub.is_running {
        (scrub.pass_bytes as f64 / scrub.store_bytes.max(1) as f64).min(1.0)
    } else {
        f64::from(scrub.passes > 0)
    };
    page.one("quorate_scrub_progress_ratio", Type::Gauge, help, fraction);
}
