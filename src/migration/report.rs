//! A migration's status and metrics.

use crate::member::NodeHandle;
use crate::member::following::{Report, SourceState};
use crate::telemetry::metrics::{Page, Type};
use quorate_etcd_api::proto::quorate::{MigrationPhase, MigrationStatus};
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::migration::{Migration, Stage};

/// Maximum number of keyspaces that get their own metric series. Those in trouble come first.
const SERIES_MAX: usize = 100;

/// Returns the keyspace's name.
pub(super) fn name(node: &NodeHandle) -> String {
    let state = node.cluster_state();
    let listed = state.catalogue.groups.get(&node.group());
    listed.map_or(DEFAULT_KEYSPACE, |entry| &entry.keyspace.name).to_string()
}

fn phase(migration: &Migration) -> MigrationPhase {
    match migration.stage {
        Stage::Following { copy: Some(_), .. } => MigrationPhase::Copying,
        Stage::Following { .. } => MigrationPhase::Following,
        Stage::Forwarding { .. } => MigrationPhase::Forwarding,
        Stage::Holding { .. } => MigrationPhase::Switching,
        Stage::Stopped { .. } => MigrationPhase::Stopped,
        Stage::Diverged { .. } => MigrationPhase::Diverged,
        Stage::Primary { .. } => MigrationPhase::Primary,
    }
}

/// Returns the status as this member knows it. Only the leader knows the lag and the problem.
pub(crate) fn status(node: &NodeHandle) -> MigrationStatus {
    let view = node.view();
    let mut status =
        MigrationStatus { keyspace: name(node), revision: view.revision(), ..Default::default() };
    if let Some(it) = view.migration() {
        let report = if it.is_active() { SourceState::report_of(node) } else { Report::default() };
        status = MigrationStatus {
            phase: phase(it) as i32,
            endpoints: it.source.endpoints.clone(),
            source_keyspace: it.source.keyspace.clone(),
            source_cluster_id: it.source_id,
            all_keyspaces: it.has_all_keyspaces,
            source_revision: it
                .stage
                .last_revision()
                .unwrap_or(report.source_revision.max(view.revision())),
            lag_ms: report.behind_since.map_or(0, |at| node.now().since(at).as_millis() as u64),
            verified_revision: report.verified_revision,
            fenced: it.stage.is_fenced(),
            caught_up: report.is_connected && (report.has_catalogue || !it.has_all_keyspaces),
            progress: report.progress.unwrap_or_default(),
            problem: report.problem.unwrap_or_else(|| it.stage.reason().to_string()),
            notes: report.notes,
            ..status
        };
        if it.stage.has_taken_over() {
            status.problem.clear();
        } else if it.is_active() && !node.leads() {
            status.problem = "the keyspace's leader cannot be reached".into();
        }
    }
    MigrationStatus { next_step: next_step(&status).into(), ..status }
}

fn next_step(status: &MigrationStatus) -> &'static str {
    match status.phase() {
        MigrationPhase::NoSource if status.revision > 1 => {
            "to follow another cluster, run `migrate start` with --keyspace and a new name"
        }
        MigrationPhase::NoSource => "to follow another cluster, run `migrate start`",
        MigrationPhase::Primary if status.fenced => {
            "stop the source's members, and do not disarm its CORRUPT alarm"
        }
        MigrationPhase::Primary => "make sure that the old source never starts again",
        MigrationPhase::Stopped => {
            "to follow again, run `migrate start`. To discard the copy, delete the keyspace"
        }
        MigrationPhase::Diverged => {
            "find out which side has the right data. To keep this copy, run `migrate promote \
             --source-lost`. Otherwise delete the keyspace, and follow the source from an empty one"
        }
        MigrationPhase::Switching => "wait, or run `migrate abort`",
        _ if !status.problem.is_empty() => {
            "remove the problem; the keyspace retries by itself. To change the endpoints or \
             credentials, run `migrate start` again. If the source is permanently lost, run `migrate \
             promote --source-lost`"
        }
        _ if status.fenced => "wait until the aborted switch has lifted its fence",
        MigrationPhase::Copying => "wait until the keyspace has caught up: `migrate status --wait`",
        MigrationPhase::Following => {
            "to serve clients here, run `migrate forward`. To take over as a standby, run `migrate \
             promote`"
        }
        MigrationPhase::Forwarding => "move the clients here, then run `migrate switch`",
    }
}

/// Writes the metrics of the keyspaces on this member that have a source.
pub(crate) fn metrics(page: &mut Page, root: &NodeHandle) {
    let groups = root.sources().groups().into_iter().filter_map(|group| root.of_group(group));
    let mut all: Vec<_> =
        groups.filter(NodeHandle::has_source).map(|node| (node.leads(), status(&node))).collect();
    all.sort_by_key(|(leads, status)| {
        let has_diverged = status.phase() == MigrationPhase::Diverged;
        std::cmp::Reverse((has_diverged, *leads, status.lag_ms / 1000))
    });
    all.truncate(SERIES_MAX);

    let name = "quorate_migration_phase";
    let help = format!(
        "1 for each keyspace that has a source, up to {SERIES_MAX}. The phase is copying, following, \
         forwarding, switching, stopped or diverged."
    );
    page.family(name, Type::Gauge, &help);
    for (_, it) in &all {
        let phase = it.phase().as_str_name().to_ascii_lowercase();
        page.value(name, &[("keyspace", &it.keyspace), ("phase", &phase)], 1);
    }

    let is_active = |status: &MigrationStatus| {
        use MigrationPhase::*;
        match status.phase() {
            Copying | Following | Forwarding | Switching => true,
            NoSource | Stopped | Diverged | Primary => false,
        }
    };
    all.retain(|(leads, status)| *leads && is_active(status));
    type Value = fn(&MigrationStatus) -> f64;
    let gauges: [(&str, &str, Value); 3] = [
        (
            "quorate_migration_lag_seconds",
            "For how long the keyspace has not been known to have all of its source's revisions. \
             Only its leader reports this.",
            |status| status.lag_ms as f64 / 1000.0,
        ),
        (
            "quorate_migration_lag_revisions",
            "Number of the source's known revisions that the keyspace lacks. Only its leader \
             reports this.",
            |status| (status.source_revision - status.revision) as f64,
        ),
        (
            "quorate_migration_failing",
            "1 if the keyspace's last attempt to follow its source failed, otherwise 0. Only its \
             leader reports this.",
            |status| f64::from(!status.problem.is_empty()),
        ),
    ];
    for (name, help, value) in gauges {
        page.family(name, Type::Gauge, help);
        all.iter().for_each(|(_, status)| {
            page.value(name, &[("keyspace", &status.keyspace)], value(status))
        });
    }
    let help = "Number of the source's named keyspaces that a standby should follow and cannot. Only \
                the default keyspace's leader reports more than 0.";
    let unfollowed = SourceState::report_of(root).unfollowed;
    page.one("quorate_migration_unfollowed_keyspaces", Type::Gauge, help, unfollowed);
}
