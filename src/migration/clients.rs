//! Finds out whether a source has clients other than the keyspace that follows it. A fence stops their
//! writes, but their reads and watches would go stale without an error.
//!
//! Each member is watched for a moment. A client that neither sends a request then nor has a watch or a
//! stream of keep-alives open is missed.

use super::check::missing_members;
use crate::member::NodeHandle;
use crate::member::following::Migrations;
use crate::telemetry::series::Series;
use futures_util::future::join_all;
use quorate_engine::io::until;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::{FOLLOWER, Link, TIMEOUT};
use quorate_etcd_api::follower::source::{Protocol, rpc};
use quorate_etcd_api::proto::etcdserverpb::StatusRequest;
use quorate_etcd_api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_etcd_api::proto::quorate::KeyspaceProbeRequest;
use quorate_etcd_api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate_kv::types::migration::Migration;
use std::time::Duration;

const WINDOW: Duration = Duration::from_secs(2);
/// The member's metrics are read this often during the window.
const SAMPLES: u32 = 5;

/// What one member's clients did during the window.
#[derive(Debug, Default, PartialEq, Eq)]
struct Activity {
    has_requests: bool,
    watches: u64,
    keep_alives: u64,
}

/// Fails with the evidence of other clients, or with the reason why they cannot be ruled out.
pub(super) async fn check(
    node: &NodeHandle,
    migration: &Migration,
    link: &Link,
) -> Result<(), String> {
    let unknown = |why: String, remedy: &str| {
        Err(format!(
            "cannot tell whether the source has other clients: {why}. {remedy}, or make sure that \
             it has none and pass --ignore-other-clients"
        ))
    };
    let endpoints = &migration.source.endpoints;
    let observed =
        join_all(endpoints.iter().map(|endpoint| observe(node, migration, endpoint))).await;
    let (mut members, mut found) = (Vec::new(), Vec::new());
    // With etcd's API, one of the watches is the driver's.
    let mut own_watches = u64::from(link.source.protocol != Protocol::Native);
    for (endpoint, observed) in endpoints.iter().zip(observed) {
        let (member, Activity { has_requests, watches, keep_alives }) = match observed {
            Ok((member, _)) if members.contains(&member) => continue,
            Ok(observed) => observed,
            Err(why) => {
                return unknown(format!("{endpoint}: {why}"), "Start that member if it is down");
            }
        };
        members.push(member);
        let own = own_watches.min(watches);
        own_watches -= own;
        let signs = [
            has_requests.then(|| "receives requests".to_string()),
            (watches > own).then(|| format!("has open watches ({})", watches - own)),
            (keep_alives > 0).then(|| format!("renews leases on open streams ({keep_alives})")),
        ];
        let signs = signs.into_iter().flatten().collect::<Vec<_>>().join(" and ");
        found.extend((!signs.is_empty()).then(|| format!("{endpoint} {signs}")));
    }
    if !found.is_empty() {
        return Err(format!(
            "the source has other clients: {}. After a switch, it would give them stale data. Move \
             them here first, or pass --ignore-other-clients",
            found.join("; ")
        ));
    }
    match missing_members(link, &members).await {
        Ok(missing) if missing.is_empty() => Ok(()),
        Ok(missing) => unknown(
            format!("no endpoint leads to its member {missing}"),
            "Run \"migrate start\" with all endpoints",
        ),
        Err(status) => Err(format!("cannot list the source's members: {}", status.message())),
    }
}

/// Returns the ID of the member at `endpoint`, and its clients' activity.
async fn observe(
    node: &NodeHandle,
    migration: &Migration,
    endpoint: &str,
) -> Result<(u64, Activity), Stop> {
    let (dialer, access) = (&Migrations::of(node)?.dialer, &migration.source);
    let link = Link::open(node.clock(), dialer, access, endpoint, migration.source_id).await?;
    let (source, began) = (&link.source, node.now());
    let status = rpc!(source.admin, TIMEOUT, MaintenanceClient.status(StatusRequest {})).await?;
    let member = status.header.unwrap_or_default().member_id;
    let request = KeyspaceProbeRequest { clients: true, ..source.request() };
    let ask = || rpc!(source.admin, TIMEOUT, KeyspacesClient.probe(request.clone()));
    if source.protocol == Protocol::Native {
        let old = || Stop::Failed("it runs release 0.2, which does not report its clients".into());
        let idle_ms = ask().await?.client_idle_ms.ok_or_else(old)?;
        node.sleep_until(began + WINDOW.saturating_sub(Duration::from_millis(idle_ms))).await;
        let (waited, found) = (node.now() - began, ask().await?);
        let has_requests = Duration::from_millis(found.client_idle_ms()) < waited;
        return Ok((member, Activity { has_requests, watches: found.watchers, keep_alives: 0 }));
    }
    let mut pages = Vec::new();
    for sample in 0..SAMPLES {
        node.sleep_until(began + WINDOW * sample / (SAMPLES - 1)).await;
        let page =
            until(&**node.clock(), node.now() + TIMEOUT, dialer.metrics(access, endpoint)).await;
        pages.push(
            page.unwrap_or_else(|| Err("/metrics does not answer".into())).map_err(Stop::Failed)?,
        );
    }
    let activity =
        activity(pages).ok_or_else(|| Stop::Failed("/metrics counts no requests".into()))?;
    Ok((member, activity))
}

/// Reads the activity from successive `/metrics` pages of one member.
fn activity(pages: Vec<String>) -> Option<Activity> {
    let mut samples = Vec::new();
    for page in pages {
        let sum = |name, label, is_counted: fn(&str) -> bool| -> f64 {
            Series::named(&page, name)
                .filter(|series| is_counted(series.label(label)))
                .map(|series| series.value)
                .sum()
        };
        let requests = "etcd_server_client_requests_total";
        Series::named(&page, requests).next()?;
        let keep_alives = |name| sum(name, "grpc_method", |method| method == "LeaseKeepAlive");
        samples.push([
            sum(requests, "client_api_version", |version| version != FOLLOWER) as u64,
            sum("etcd_debugging_mvcc_watch_stream_total", "", |_| true) as u64,
            (keep_alives("grpc_server_started_total") - keep_alives("grpc_server_handled_total"))
                as u64,
        ]);
    }
    // A forwarded keep-alive has a stream too, but only for a moment.
    let least = |at: usize| samples.iter().map(|sample| sample[at]).min();
    let has_requests = samples.first()?[0] != samples.last()?[0];
    Some(Activity { has_requests, watches: least(1)?, keep_alives: least(2)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(own: u64, others: u64, started: u64) -> String {
        format!(
            "etcd_server_client_requests_total{{client_api_version=\"{FOLLOWER}\",type=\"unary\"}} {own}
etcd_server_client_requests_total{{client_api_version=\"3.5\",type=\"unary\"}} {others}
etcd_debugging_mvcc_watch_stream_total 1
grpc_server_started_total{{grpc_method=\"LeaseKeepAlive\"}} {started}
grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"LeaseKeepAlive\"}} 3
"
        )
    }

    #[test]
    fn forwarded_requests_are_no_other_clients() {
        let quiet = Activity { has_requests: false, watches: 1, keep_alives: 0 };
        assert_eq!(activity(vec![page(1, 7, 4), page(90, 7, 3)]), Some(quiet));
        let busy = Activity { has_requests: true, watches: 1, keep_alives: 2 };
        assert_eq!(activity(vec![page(1, 7, 5), page(1, 8, 6)]), Some(busy));
        assert_eq!(activity(vec![String::new()]), None);
    }
}
