//! The health endpoints `/health`, `/livez` and `/readyz`, their query options, and the counters
//! that `/metrics` reports for them.
//!
//! Each check queries the node. This module only formats the result.

use crate::api::errors::row;
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use crate::migration::forward;
use quorate_engine::io::until;
use quorate_engine::types::health::Resource;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_kv::types::command::{AlarmKind, RangeRequest};
use quorate_kv::types::{ApiError, KeyRange};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use tonic::Status;

/// An HTTP status code and the response body.
pub type CheckResponse = (u16, String);

/// Health check counters, shared by all client threads.
#[derive(Debug, Default)]
pub struct Checks(Mutex<HealthCounts>);

#[derive(Clone, Debug, Default)]
pub struct HealthCounts {
    /// Number of successful `/health` responses.
    pub healthy: u64,
    pub unhealthy: u64,
    /// Results by endpoint and check name.
    pub checks: BTreeMap<(&'static str, &'static str), CheckCounts>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct CheckCounts {
    pub passed: u64,
    pub failed: u64,
    /// Whether this check passed the last time that it ran.
    pub is_good: bool,
}

impl Checks {
    fn change(&self, change: impl FnOnce(&mut HealthCounts)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
    pub fn found(&self) -> HealthCounts {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
    fn check(&self, page: &'static str, name: &'static str, is_good: bool) {
        self.change(|found| {
            let counts = found.checks.entry((page, name)).or_default();
            counts.is_good = is_good;
            match is_good {
                true => counts.passed += 1,
                false => counts.failed += 1,
            }
        });
    }
}

/// The query string of a request's URL.
#[derive(Clone, Copy)]
pub struct Query<'a>(pub &'a str);

impl<'a> Query<'a> {
    fn values(self, name: &'a str) -> impl Iterator<Item = Cow<'a, str>> {
        let pairs = form_urlencoded::parse(self.0.as_bytes());
        pairs.filter(move |(key, _)| key == name).map(|(_, value)| value)
    }
    fn has(self, name: &'a str) -> bool {
        self.values(name).next().is_some()
    }
}

/// The key that `endpoint health` reads.
pub(crate) const HEALTH_KEY: &[u8] = b"health";

/// Returns whether this is the request of `endpoint health`, which asks about the member that gets it.
pub(crate) fn is_health_probe(request: &pb::RangeRequest) -> bool {
    request.key == HEALTH_KEY && request.range_end.is_empty() && !request.serializable
}

/// Fails that request if the cluster cannot rely on this member. Clients that merely want the key then
/// try their other endpoints.
pub(crate) fn check_probe(node: &NodeHandle, request: &pb::RangeRequest) -> Result<(), Status> {
    if !is_health_probe(request) {
        return Ok(());
    }
    node.check_fitness().map_err(|why| Status::unavailable(format!("quorate: {why}")))
}

/// Runs a count-only read of one key, to test that reads work.
async fn probe(node: &NodeHandle, serializable: bool) -> Result<(), ApiError> {
    let request = RangeRequest {
        range: KeyRange::single(HEALTH_KEY),
        serializable,
        count_only: true,
        ..RangeRequest::default()
    };
    if !serializable {
        node.read_barrier().await?;
        Box::pin(forward::keys_view(node, node.view(), false)).await?;
    }

    // The page may be on a disk that hangs.
    let view = node.view();
    let read = node.read_short(move || view.range(&request).map(drop));
    let deadline = node.now() + node.request_timeout();
    until(&**node.clock(), deadline, read).await.unwrap_or(Err(ApiError::Timeout))
}

/// Returns the text of a failed read, and names a stalled disk, which is its likely cause.
fn explain(node: &NodeHandle, error: &ApiError) -> String {
    let text = row(error).1;
    let is_stalled = |file: &Resource| node.disk_stalled_for(*file).is_some();

    match [Resource::Wal, Resource::Store].into_iter().find(is_stalled) {
        Some(file) if *error == ApiError::Timeout => {
            format!("{text}, and the disk of this member's {} has stalled", file.label())
        }
        _ => text.to_string(),
    }
}

/// The alarms of a source count only for linearizable checks, because a restart would not clear them.
fn alarms(node: &NodeHandle, serializable: bool) -> Vec<AlarmKind> {
    let view = node.view();
    let forwards =
        !serializable && view.source().is_some_and(|migration| migration.stage.forwards());
    let of_source = forwards.then(|| SourceState::report_of(node).source_alarm).flatten();
    view.alarms(None).into_iter().map(|(_, kind)| kind).chain(of_source).collect()
}

/// Serves `/health`, which reports one overall result as JSON.
pub async fn health(node: &NodeHandle, query: Query<'_>, counts: &Checks) -> CheckResponse {
    let serializable = query.values("serializable").next().is_some_and(|value| value == "true");
    let alarm = alarms(node, serializable)
        .into_iter()
        .map(|kind| kind.name())
        .find(|name| !query.values("exclude").any(|excluded| excluded == *name));
    let reason = if let Some(alarm) = alarm {
        format!("ALARM {alarm}")
    } else if !serializable && !node.finds_leader().await {
        "RAFT NO LEADER".to_string()
    } else if !serializable && let Err(why) = node.check_fitness() {
        why
    } else if let Err(error) = probe(node, serializable).await {
        format!("RANGE ERROR:{}", explain(node, &error).replace('"', "'"))
    } else {
        counts.change(|found| found.healthy += 1);
        return (200, "{\"health\":\"true\",\"reason\":\"\"}".to_string());
    };
    counts.change(|found| found.unhealthy += 1);
    tracing::warn!(reason, "/health error");
    (503, format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n"))
}

/// The checks that a path selects: all checks of an endpoint, or a single one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelectedChecks {
    page: &'static str,
    checks: &'static [&'static str],
}

const READY: &[&str] =
    &["data_corruption", "linearizable_read", "non_learner", "serializable_read"];
const LIVE: &[&str] = &["serializable_read"];

/// Returns the checks that a path under `/livez` or `/readyz` selects.
pub fn asked(path: &str) -> Option<SelectedChecks> {
    for (page, checks) in [("readyz", READY), ("livez", LIVE)] {
        let Some(rest) = path.strip_prefix('/').and_then(|path| path.strip_prefix(page)) else {
            continue;
        };
        if rest.is_empty() {
            return Some(SelectedChecks { page, checks });
        }
        let one = rest.strip_prefix('/')?;
        let at = checks.iter().position(|name| *name == one)?;
        return Some(SelectedChecks { page, checks: &checks[at..=at] });
    }
    None
}

/// Runs the selected checks in order. The response lists the individual results if a check fails or
/// the query has `verbose`.
pub async fn run(
    node: &NodeHandle,
    asked: SelectedChecks,
    query: Query<'_>,
    counts: &Checks,
) -> CheckResponse {
    let mut lines = String::new();
    let mut is_good = true;
    for &name in asked.checks {
        // `exclude` is ignored when the path selects a single check.
        let is_excluded = query.values("exclude").any(|excluded| excluded == name);
        if is_excluded && asked.checks.len() == all_checks(asked.page).len() {
            continue;
        }
        let outcome = check(node, asked.page, name).await;
        counts.check(asked.page, name, outcome.is_ok());
        match outcome {
            Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
            Err(why) => {
                is_good = false;
                lines.push_str(&format!("[-]{name} failed: {why}\n"));
            }
        }
    }
    match (is_good, query.has("verbose")) {
        // The extra newline matches etcd's output.
        (false, _) => {
            tracing::error!(page = asked.page, reason = lines, "health check error");
            (503, format!("{lines}\n"))
        }
        (true, true) => (200, format!("{lines}ok\n")),
        (true, false) => (200, "ok\n".to_string()),
    }
}

fn all_checks(page: &str) -> &'static [&'static str] {
    if page == "readyz" { READY } else { LIVE }
}

async fn check(node: &NodeHandle, page: &str, name: &str) -> Result<(), String> {
    if name == "linearizable_read"
        && !node.has_leader()
        && let Some(conflict) = node.identity_conflict()
    {
        return Err(format!("no leader: {conflict}"));
    }
    // A member that is catching up fails readiness but not liveness, because restarting it would
    // only delay it further.
    if page == "readyz"
        && name.ends_with("_read")
        && let Some(why) = node.catching_up()
    {
        // This member is still catching up with the cluster. If it knows a leader, that usually
        // takes only milliseconds, so the `linearizable_read` check waits. Without a leader, or for
        // the `serializable_read` check, fail at once.
        if !why.has_leader || name == "serializable_read" {
            return Err(why.describe("keyspace"));
        }
        node.wait_current().await.map_err(|why| why.describe("keyspace"))?;
    }
    let read = |outcome: Result<(), ApiError>| outcome.map_err(|error| explain(node, &error));
    match name {
        "data_corruption" => match alarms(node, false).contains(&AlarmKind::Corrupt) {
            true => Err("alarm activated: CORRUPT".to_string()),
            false => Ok(()),
        },
        "linearizable_read" => {
            // A load balancer gives up on its probe long before the read would time out.
            if !node.finds_leader().await {
                return read(Err(ApiError::NoLeader));
            }
            node.check_fitness()?;
            read(probe(node, false).await)
        }
        "serializable_read" => read(probe(node, true).await),
        "non_learner" => match node.is_restricted_learner() {
            true => Err("not supported for learner".to_string()),
            false => Ok(()),
        },
        other => unreachable!("{other} is not a check"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_by_path() {
        assert_eq!(asked("/livez"), Some(SelectedChecks { page: "livez", checks: LIVE }));
        assert_eq!(asked("/readyz"), Some(SelectedChecks { page: "readyz", checks: READY }));
        let one = SelectedChecks { page: "readyz", checks: &["non_learner"] };
        assert_eq!(asked("/readyz/non_learner"), Some(one));
        for path in ["/livez/non_learner", "/livezz", "/", "", "/readyz/", "livez"] {
            assert_eq!(asked(path), None, "{path}");
        }
    }

    #[test]
    fn queries() {
        let query = Query("exclude=NOSPACE&verbose&exclude=C%4FRRUPT");
        assert_eq!(query.values("exclude").collect::<Vec<_>>(), ["NOSPACE", "CORRUPT"]);
        assert!(query.has("verbose") && !query.has("serializable"));
    }

    #[test]
    fn counts_remember_how_it_went_last() {
        let checks = Checks::default();
        checks.check("readyz", "non_learner", true);
        checks.check("readyz", "non_learner", false);
        let found = checks.found();
        let counts = found.checks[&("readyz", "non_learner")];
        assert_eq!((counts.passed, counts.failed, counts.is_good), (1, 1, false));
    }
}
