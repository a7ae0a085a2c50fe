//! A migration's status and metrics.

use crate::member::NodeHandle;
use crate::member::following::{Inspection, Report, SourceState, with_unapplied_switches};
use crate::telemetry::metrics::{Page, Type};
use quorate_engine::io::Mono;
use quorate_etcd_api::follower::connection::refuses_login;
use quorate_etcd_api::follower::fence::is_fence;
use quorate_etcd_api::proto::etcdserverpb::{AlarmMember, AlarmType};
use quorate_etcd_api::proto::quorate::{MigrationPhase, MigrationStatus};
use quorate_kv::types::NodeId;
use quorate_kv::types::command::AlarmKind;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::migration::{Migration, Stage};

/// Maximum number of keyspaces that get their own metric series. Those in trouble come first.
const SERIES_MAX: usize = 100;

pub(super) const MAY_BE_FENCED: &str = "the source may still have the CORRUPT alarm of the aborted \
    switch, and refuse writes. `migrate abort` lifts it once the source can be reached. `alarm disarm` \
    in the source is safe too, unless another follower has taken over";

pub(super) const NOT_COMPARED: &str =
    "the data was equal before the switch, but has not been compared again after it";

pub(super) fn written(last_revision: i64, revision: i64) -> String {
    format!(
        "the old source has reached revision {revision}, and the keyspace lacks its writes after \
         revision {last_revision}. Keep the source's data"
    )
}

pub(super) fn differs(revision: i64) -> String {
    format!("the old source has other data at revision {revision}. Keep it, and compare the keys")
}

/// Returns the gravest of the source's alarms that the migration has not raised.
pub(super) fn other_alarm(migration: &Migration, alarms: &[AlarmMember]) -> Option<AlarmKind> {
    gravest(alarms.iter().filter(|alarm| !is_fence(migration, alarm)))
}

pub(super) fn gravest<'a>(alarms: impl Iterator<Item = &'a AlarmMember>) -> Option<AlarmKind> {
    kind_of(alarms.map(AlarmMember::alarm).max()?)
}

fn kind_of(alarm: AlarmType) -> Option<AlarmKind> {
    match alarm {
        AlarmType::None => None,
        AlarmType::Nospace => Some(AlarmKind::NoSpace),
        AlarmType::Corrupt => Some(AlarmKind::Corrupt),
    }
}

/// Returns the source's alarms without the migration's own fences.
pub(super) fn other_alarms(
    migration: &Migration,
    alarms: &[AlarmMember],
) -> Vec<(NodeId, AlarmKind)> {
    let migration = with_unapplied_switches(migration);
    let others = alarms.iter().filter(|alarm| !is_fence(&migration, alarm));
    others.filter_map(|alarm| Some((NodeId(alarm.member_id), kind_of(alarm.alarm())?))).collect()
}

pub(super) fn note_alarms(node: &NodeHandle, following: &SourceState, alarms: &[AlarmMember]) {
    let Some(migration) = node.view().source().cloned() else { return };

    following.update(|report| {
        report.source_alarm = other_alarm(&with_unapplied_switches(&migration), alarms);
        report.source_alarms = other_alarms(&migration, alarms);
    });
}

/// Describes an alarm or a claim that is not the keyspace's own.
pub(super) fn obstacle(alarm: Option<AlarmKind>, claim: Option<i64>) -> Option<String> {
    Some(match (alarm, claim) {
        (Some(AlarmKind::Corrupt), _) => {
            "the source has a CORRUPT alarm, and refuses writes. That may \
            be the fence of another follower which has taken over: check that before you disarm it"
                .into()
        }
        (_, Some(claim)) => format!(
            "another follower has taken over from the source, or has begun to. Only if it has not, \
             and never will, revoke its lease {claim:016x} in the source"
        ),
        (Some(_), None) => {
            "the source has a NOSPACE alarm, and refuses puts. Free space there, and disarm it"
                .into()
        }
        (None, None) => return None,
    })
}

/// Returns what is known about the source: the label of `quorate_migration_source`, and a description.
/// The gravest comes first.
fn findings(
    node: &NodeHandle,
    migration: &Migration,
    report: &Report,
) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    let Some(last_revision) = migration.stage.last_revision() else {
        let is_full =
            report.source_alarm == Some(AlarmKind::NoSpace) && report.other_claim.is_none();
        let label = if is_full { "nospace" } else { "taken" };
        let obstacle =
            obstacle(report.source_alarm, report.other_claim).filter(|_| migration.is_active());
        found.extend(obstacle.map(|text| (label, text)));
        if migration.stage.is_fenced() && !migration.stage.is_switching() {
            found.push(("left-fenced", MAY_BE_FENCED.to_string()));
        }
        return found;
    };

    let ago = |at: Mono| format!("{:.1} s ago", node.now().since(at).as_secs_f64());
    if migration.written_revision > 0 {
        found.push(("written", written(last_revision, migration.written_revision)));
    } else if migration.was_equal == Some(false) {
        found.push(("differs", differs(last_revision)));
    }

    if let Some((Ok(evidence), at)) = &report.clients {
        found.push((
            "clients",
            format!("the old source still had clients {}: {evidence}", ago(*at)),
        ));
    }

    found.extend(report.inspection.as_ref().map(|(inspection, at)| {
        let ago = ago(*at);
        match inspection {
            Inspection::Fenced => {
                ("fenced", format!("the old source ran and refused writes {ago}"))
            }
            Inspection::Unreachable => {
                ("unreachable", format!("the old source did not answer {ago}"))
            }
            Inspection::Writable(why) => {
                ("writable", format!("the old source accepted writes {ago}: {why}"))
            }
            Inspection::Unknown(why) => (
                "unchecked",
                format!("the old source may be running, and could not be checked {ago}: {why}"),
            ),
            Inspection::Unchecked(why) => (
                "unchecked",
                format!("the old source answered {ago}, but its fence cannot be checked: {why}"),
            ),
        }
    }));
    if let Some(at) = report.fence_restored_at {
        found.push(("refenced", format!("the old source had no fence, and got one {}", ago(at))));
    }
    found
}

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
    let Some(migration) = view.migration() else {
        return MigrationStatus { next_step: next_step(&status).into(), ..status };
    };

    let report = if migration.is_over() { Report::default() } else { SourceState::report_of(node) };
    let found = findings(node, migration, &report);
    status.set_phase(phase(migration));
    status.endpoints = migration.source.endpoints.clone();
    status.source_keyspace = migration.source.keyspace.clone();
    status.source_cluster_id = migration.source_id;
    status.all_keyspaces = migration.has_all_keyspaces;
    status.source_revision = view.revision();
    status.fenced = migration.stage.is_fenced();

    if let Some(last_revision) = migration.stage.last_revision() {
        status.source_revision = last_revision;
        status.verified_revision =
            if migration.was_equal == Some(true) { last_revision } else { 0 };
        if status.fenced && migration.was_equal.is_none() {
            status.notes.push(NOT_COMPARED.into());
        }
        if migration.is_over() {
            status
                .notes
                .push("the old source is not checked, and its credentials are erased".into());
        } else if report.inspection.is_none() {
            status.notes.push("the keyspace's leader has not checked the old source yet".into());
        } else if let Some((Err(why), at)) = &report.clients {
            let age = node.now().since(*at).as_secs();
            status
                .notes
                .push(format!("the old source's clients could not be seen {age} s ago: {why}"));
        }
    } else if migration.is_active() {
        status.source_revision = report.source_revision.max(view.revision());
        status.lag_ms = report.behind_since.map_or(0, |at| node.now().since(at).as_millis() as u64);
        status.verified_revision = report.verified_revision;
        status.caught_up = report.is_connected && (report.has_catalogue || !status.all_keyspaces);
        status.progress = report.progress.unwrap_or_default();
        status.problem = report.problem.unwrap_or_default();
        status.notes = report.notes;
        let failed = |why| format!("the data cannot be compared, or passwords not copied: {why}");
        status.notes.extend(report.snapshot_problem.map(failed));
        if !node.leads() {
            status.problem = "the keyspace's leader cannot be reached".into();
        }
    } else {
        status.problem = migration.stage.reason().into();
    }

    status.next_step = match found.first() {
        _ if migration.is_over() => "make sure that the old source never runs again",
        Some(("unreachable", _)) => {
            "once the old source is permanently stopped, run `migrate finish`"
        }
        _ if status.fenced && !node.leads() => {
            "bring this cluster's members back. Do not disarm the source's alarm meanwhile"
        }
        Some(("taken", _)) => {
            "if another follower has taken over, move the clients there and run `migrate stop`"
        }
        Some(("nospace", _)) => "free space in the source",
        Some(("left-fenced", _)) => "run `migrate abort`",
        _ => next_step(&status),
    }
    .into();

    for (label, text) in found {
        let is_harmless = ["fenced", "refenced", "unreachable", "left-fenced"].contains(&label);
        if status.problem.is_empty() && !is_harmless {
            status.problem = text
        } else {
            status.notes.push(text)
        }
    }
    status
}

fn next_step(status: &MigrationStatus) -> &'static str {
    match status.phase() {
        MigrationPhase::NoSource if status.revision > 1 => {
            "to follow another cluster, run `migrate start` with --keyspace and a new name"
        }
        MigrationPhase::NoSource => "to follow another cluster, run `migrate start`",
        MigrationPhase::Primary if status.fenced => {
            "stop the source's members, and do not disarm its CORRUPT alarm. Then run `migrate finish`"
        }
        MigrationPhase::Primary => {
            "make sure that the old source never starts again. Then run `migrate finish`"
        }
        MigrationPhase::Stopped => {
            "to follow again, run `migrate start`. To discard the copy, delete the keyspace"
        }
        MigrationPhase::Diverged => {
            "find out which side has the right data. To keep this copy, stop the source and run \
             `migrate promote --source-lost`. Otherwise delete the keyspace, and \
             follow the source from an empty one"
        }
        MigrationPhase::Switching => "wait, or run `migrate abort`",
        _ if status.problem.contains("HTTPS_PROXY") => {
            "check the proxy, and the members' HTTPS_PROXY. The source itself may be running"
        }
        _ if refuses_login(&status.problem)
            || ["certificate", "closed", "tls"]
                .iter()
                .any(|word| status.problem.contains(word)) =>
        {
            "run `migrate check`. If the source refuses the password or a certificate, run `migrate start` \
             with new ones"
        }
        _ if !status.problem.is_empty() => {
            "remove the problem; the keyspace retries by itself. To change the endpoints or \
             credentials, run `migrate start` again. If the source is permanently lost, run `migrate \
             promote --source-lost`"
        }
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
    let groups = Vec::from_iter(groups);
    let mut sources = Vec::new();
    for node in groups.iter().filter(|node| node.leads()) {
        if let Some(migration) = node.view().migration().filter(|migration| !migration.is_over()) {
            let found = findings(node, migration, &SourceState::report_of(node));
            sources.extend(found.into_iter().map(|(state, _)| (self::name(node), state)));
        }
    }
    sources.sort_by_key(|(_, state)| ["fenced", "unreachable"].contains(state));

    let name = "quorate_migration_source";
    let help = format!(
        "1 for each finding about a keyspace's source, up to {SERIES_MAX}. Only its leader reports \
         this. Before a takeover, the state is nospace, taken or left-fenced. Afterwards it is \
         fenced, refenced, unreachable, clients, unchecked, writable, written or differs."
    );
    page.family(name, Type::Gauge, &help);
    for (keyspace, state) in sources.iter().take(SERIES_MAX) {
        page.value(name, &[("keyspace", keyspace), ("state", state)], 1);
    }

    let mut all: Vec<_> = groups
        .into_iter()
        .filter(NodeHandle::has_source)
        .map(|node| (node.leads(), status(&node)))
        .collect();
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
    for (_, status) in &all {
        let phase = status.phase().as_str_name().to_ascii_lowercase();
        page.value(name, &[("keyspace", &status.keyspace), ("phase", &phase)], 1);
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
            "1 if the keyspace's last attempt to follow its source failed, or the source has an alarm, \
             otherwise 0. Only its leader reports this.",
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
