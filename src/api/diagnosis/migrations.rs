//! Reports the keyspaces that follow another cluster.

use super::facts::Cluster;
use super::{Diagnosis, list, printable};
use crate::telemetry::series::Series;
use std::collections::{BTreeMap, BTreeSet};

/// A keyspace that has been behind its source for this long has a problem. That holds for a slow
/// source too, because linearizable reads wait as long.
const LAG_SECONDS_MAX: f64 = 5.0;
const STATUS: &str = "`quorate ctl migrate status --all-keyspaces` shows the cause and the next step. \
                      See docs/from-etcd/migration.md";

/// For each state of `quorate_migration_source`, the kind of problem, if it is one, and its description.
const SOURCE_STATES: &[(&str, Option<&str>, &str)] = &[
    ("written", Some("migration-two-writers"), "has writes that the keyspace lacks"),
    (
        "writable",
        Some("migration-two-writers"),
        "accepts writes, although the keyspace has taken over",
    ),
    ("differs", Some("migration-diverged"), "had other data at the switch"),
    (
        "taken",
        Some("migration-source-alarm"),
        "has a CORRUPT alarm, or another follower has taken over",
    ),
    ("nospace", Some("migration-source-alarm"), "has a NOSPACE alarm"),
    (
        "left-fenced",
        Some("migration-source-alarm"),
        "may still have the fence of an aborted switch",
    ),
    ("clients", Some("migration-source-running"), "still has clients, who get stale data"),
    (
        "unchecked",
        Some("migration-source-running"),
        "may still be running, and its fence cannot be checked",
    ),
    ("refenced", None, "had no fence, and has got one"),
    ("fenced", None, "is fenced. Stop it, and run `quorate ctl migrate finish`"),
    ("unreachable", None, "does not answer. If it is gone, run `quorate ctl migrate finish`"),
];

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    // The best-connected member comes last, so that its values stand.
    let mut members: Vec<_> = cluster.responding.iter().collect();
    members.sort_by_key(|member| member.rank());
    let series = |name| members.iter().flat_map(move |member| member.report.series(name));
    let keyspace_of = |series: &Series| printable(series.label("keyspace"));
    let values =
        |name| BTreeMap::from_iter(series(name).map(|series| (keyspace_of(&series), series.value)));
    let phases = series("quorate_migration_phase")
        .map(|series| (keyspace_of(&series), printable(series.label("phase"))));
    let (lags, failing) =
        (values("quorate_migration_lag_seconds"), values("quorate_migration_failing"));

    let (mut diverged, mut behind, mut by_phase) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (name, phase) in BTreeMap::from_iter(phases) {
        let lag = lags.get(&name).copied();
        let shown = lag.map_or(name.clone(), |lag| format!("{name} (lag {lag:.1} s)"));
        let is_late = lag.is_some_and(|lag| lag > LAG_SECONDS_MAX);
        match phase.as_str() {
            "diverged" => diverged.push(name),
            _ if is_late && (phase != "copying" || failing.get(&name) == Some(&1.0)) => {
                behind.push(shown)
            }
            _ => by_phase.entry(phase).or_insert_with(Vec::new).push(shown),
        }
    }
    if !diverged.is_empty() {
        let problem = format!(
            "keyspace {} has stopped following its source, which was restored, replaced or deleted, or has \
             other data",
            list(diverged)
        );
        found.add("migration-diverged", problem, STATUS);
    }
    if !behind.is_empty() {
        found.add(
            "migration-behind",
            format!("keyspace {} is behind its source", list(behind)),
            STATUS,
        );
    }
    for (state, kind, what) in SOURCE_STATES {
        let affected =
            series("quorate_migration_source").filter(|series| series.label("state") == *state);
        let names = BTreeSet::from_iter(affected.map(|series| keyspace_of(&series)));
        if !names.is_empty() {
            let text = format!("source of keyspace {} {what}", list(Vec::from_iter(names)));
            match kind {
                Some(kind) => found.add(kind, format!("the {text}"), STATUS),
                None => found.notes.push(format!("The {text}.")),
            }
        }
    }
    let unfollowed = series("quorate_migration_unfollowed_keyspaces")
        .map(|series| series.value)
        .fold(0.0, f64::max);
    if unfollowed > 0.0 {
        let problem = format!(
            "this standby does not follow all of its source's keyspaces (missing: {unfollowed})"
        );
        found.add("migration-incomplete", problem, STATUS);
    }
    for (phase, names) in by_phase {
        let names = list(names);
        if phase == "switching" {
            found.notes.push(format!(
                "The source of keyspace {names} may be fenced until its switch ends, which needs this \
                 cluster's quorum. Do not disarm the source's alarm."
            ));
        }
        found.notes.push(format!(
            "In the phase {phase} of a migration, or as a standby: keyspace {names}."
        ));
    }
}
