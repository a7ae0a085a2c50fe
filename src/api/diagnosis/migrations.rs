//! Reports the keyspaces that follow another cluster.

use super::facts::Cluster;
use super::{Diagnosis, list, printable};
use std::collections::BTreeMap;

/// A keyspace that has been behind its source for this long has a problem.
const LAG_SECONDS_MAX: f64 = 5.0;
const STATUS: &str = "`quorate ctl migrate status --all-keyspaces` shows the cause and the next step. \
                      See docs/migration.md";

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    // The best-connected member comes last, so that its values stand.
    let mut members: Vec<_> = cluster.responding.iter().collect();
    members.sort_by_key(|member| member.rank());
    let series = |name| members.iter().flat_map(move |member| member.report.series(name));
    let values = |name| {
        BTreeMap::from_iter(series(name).map(|series| (series.label("keyspace"), series.value)))
    };
    let phases = series("quorate_migration_phase")
        .map(|series| (series.label("keyspace"), series.label("phase")));
    let (lags, failing) =
        (values("quorate_migration_lag_seconds"), values("quorate_migration_failing"));

    let (mut diverged, mut behind, mut by_phase) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (keyspace, phase) in BTreeMap::from_iter(phases) {
        let (name, lag) = (printable(keyspace), lags.get(keyspace).copied());
        let shown = lag.map_or(name.clone(), |lag| format!("{name} (lag {lag:.1} s)"));
        let is_late = lag.is_some_and(|lag| lag > LAG_SECONDS_MAX);
        match phase {
            "diverged" => diverged.push(name),
            _ if is_late && (phase != "copying" || failing.get(keyspace) == Some(&1.0)) => {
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
        let (phase, names) = (printable(phase), list(names));
        found.notes.push(format!(
            "In the phase {phase} of a migration, or as a standby: keyspace {names}."
        ));
    }
}
