//! Finds out whether a source has clients other than the keyspace that follows it. A fence stops their
//! writes, but their reads and watches would go stale without an error.
//!
//! Each member is watched for a moment. A client that neither sends a request then nor has a watch or a
//! stream of keep-alives open is missed.

use super::{page, pause};
use crate::member::NodeHandle;
use crate::member::following::{ClientSample, Migrations, SourceState};
use crate::telemetry::series::Series;
use futures_util::future::join_all;
use quorate_engine::io::until;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::{FOLLOWER, Link};
use quorate_etcd_api::follower::source::{Protocol, etcd_release, rpc};
use quorate_etcd_api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_etcd_api::proto::etcdserverpb::{Member, MemberListRequest};
use quorate_etcd_api::proto::quorate::KeyspaceProbeRequest;
use quorate_etcd_api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate_kv::types::migration::{Access, Migration};
use std::sync::Arc;
use std::time::Duration;

const SAMPLES: u32 = 5;
/// For how long a switch watches each member. Slow samples lengthen it.
const WINDOW: Duration = Duration::from_secs(2);
/// How long writes wait for the samples after the fence, between fast clusters.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// What the source's members have shown during a window.
#[derive(Default)]
pub(super) struct Survey {
    /// The signs of other clients.
    pub evidence: Vec<String>,
    /// Why other clients cannot be ruled out.
    pub gaps: Vec<String>,
    /// Each member's last sample.
    pub last: Vec<ClientSample>,
}

fn has_clients(evidence: &[String]) -> String {
    format!(
        "the source has other clients: {}. After a switch, it would give them stale data. Move them \
         here first, or pass --ignore-other-clients",
        evidence.join("; ")
    )
}

/// Fails with the evidence of other clients, or with the reason why they cannot be ruled out.
pub(super) async fn check(node: &NodeHandle, link: &Link) -> Result<Vec<ClientSample>, String> {
    // With etcd's API, one of the watches is the driver's.
    let own_watches = u64::from(link.source.protocol != Protocol::Native);
    let found = survey(node, link, WINDOW, own_watches).await;
    if !found.evidence.is_empty() {
        Err(has_clients(&found.evidence))
    } else if !found.gaps.is_empty() {
        Err(format!(
            "cannot tell whether the source has other clients: {}. Or make sure that it has none, and \
             pass --ignore-other-clients",
            found.gaps.join("; ")
        ))
    } else {
        Ok(found.last)
    }
}

/// Fails if a client has come since the running switch has passed `check`.
pub(super) async fn check_again(
    node: &NodeHandle,
    following: &SourceState,
    migration: &Migration,
) -> Result<(), String> {
    let (switch, quiet) = following.read(|report| report.quiet_members.clone());
    if switch != migration.switches {
        return Ok(());
    }
    let deadline = node.now() + pause::read_limit(node, RECHECK_TIMEOUT);
    let again = |like| until(&**node.clock(), deadline, sample(node, &migration.source, like));
    for now in join_all(quiet.iter().map(again)).await.into_iter().flatten().flatten() {
        if quiet.iter().any(|before| before.member == now.member && has_requests(before, &now)) {
            return Err(has_clients(&[format!("{} receives requests", now.endpoint)]));
        }
    }
    Ok(())
}

fn has_requests(first: &ClientSample, last: &ClientSample) -> bool {
    first.requests != last.requests || last.idle.is_some_and(|idle| idle < last.at - first.at)
}

/// Returns the members that can have clients.
pub(super) async fn members(link: &Link) -> Result<Vec<Member>, Stop> {
    let request = MemberListRequest::default();
    let mut members =
        rpc!(link.source.admin, link.source.timeout, ClusterClient.member_list(request))
            .await?
            .members;
    // A member without a name has never started.
    members.retain(|member| !member.name.is_empty());
    Ok(members)
}

pub(super) async fn survey(
    node: &NodeHandle,
    link: &Link,
    window: Duration,
    mut own_watches: u64,
) -> Survey {
    let mut found = Survey::default();
    let members = members(link).await.unwrap_or_else(|why| {
        found.gaps.push(format!("its members cannot be listed: {why}"));
        Vec::new()
    });

    let mut samples = Vec::<ClientSample>::new();
    let mut failures = Vec::new();
    let of_member = |samples: &[ClientSample], member: &Member| {
        let mut own =
            Vec::from_iter(samples.iter().filter(|sample| sample.member == member.id).cloned());
        own.sort_by_key(|sample| sample.at);
        let first = own.first()?;
        let last = own.last()?;
        (last.idle.is_some() || last.at - first.at >= window / 2).then_some(own)
    };

    // A load balancer leads to a different member each time.
    let named = &link.access.endpoints;
    let mut endpoints = Vec::from_iter(named.iter().cycle().take(named.len().max(members.len())));
    for _ in 0..2 {
        let observed = endpoints.iter().map(|endpoint| observe(node, link, endpoint, window));
        for (endpoint, observed) in endpoints.iter().zip(join_all(observed).await) {
            match observed {
                Ok(observed) => samples.extend(observed),
                Err(why) => failures.push(format!("{endpoint}: {why}")),
            }
        }
        // A page needs no password, so it may come from an address that the operator has not named.
        let missing = members.iter().filter(|member| of_member(&samples, member).is_none());
        let advertised = missing.flat_map(|member| &member.client_ur_ls);
        endpoints = advertised.filter(|_| link.source.protocol != Protocol::Native).collect();
    }

    failures.sort();
    failures.dedup();
    for member in &members {
        let Some(own) = of_member(&samples, member) else {
            // Only a learner that serves clients answers, so the operator must name its endpoint.
            if member.is_learner && link.source.protocol == Protocol::Native {
                continue;
            }
            let tried =
                failures.drain(..).map(|failure| format!(" ({failure})")).collect::<String>();
            found.gaps.push(format!(
                "no endpoint shows the metrics of its member {:x} ({}){tried}. If that member runs, \
                 add a URL at which it serves /metrics to the endpoints of \"migrate start\"",
                member.id, member.name
            ));
            continue;
        };

        let first = &own[0];
        let last = &own[own.len() - 1];
        // A forwarded keep-alive has a stream too, but only for a moment.
        let keep_alives = own.iter().filter_map(|sample| sample.keep_alives).min();
        let watches = own.iter().map(|sample| sample.watches).min().unwrap_or(0);
        let others = watches.saturating_sub(own_watches);
        own_watches = own_watches.saturating_sub(watches);

        let streams = if last.link.is_some() { "watches or keep-alives" } else { "watches" };
        let signs = [
            has_requests(first, last).then(|| "receives requests".to_string()),
            (others > 0).then(|| format!("has open {streams} ({others})")),
            keep_alives
                .filter(|count| *count > 0)
                .map(|count| format!("renews leases on open streams ({count})")),
        ];
        let signs = Vec::from_iter(signs.into_iter().flatten()).join(" and ");
        let endpoint = &last.endpoint;
        if !signs.is_empty() {
            found.evidence.push(format!("{endpoint} (member {}) {signs}", member.name));
        }

        if keep_alives.is_none() && node.view().lease_count() > 0 {
            found.gaps.push(format!(
                "{endpoint} counts the keep-alives of only one of its listeners. Upgrade it to etcd 3.6.6"
            ));
        }
        found.last.push(last.clone());
    }
    found
}

async fn observe(
    node: &NodeHandle,
    link: &Link,
    endpoint: &str,
    window: Duration,
) -> Result<Vec<ClientSample>, Stop> {
    let mut like = ClientSample { endpoint: endpoint.to_string(), ..ClientSample::default() };
    if link.source.protocol == Protocol::Native {
        let dialer = &Migrations::of(node)?.dialer;
        let id = link.head.cluster_id;
        let link =
            Link::open(node.clock(), dialer, &link.access, endpoint, id, node.request_timeout())
                .await?;
        like.member = link.source.status().await?.header.unwrap_or_default().member_id;
        like.link = Some(Arc::new(link));
    }

    let mut samples = vec![sample(node, &link.access, &like).await?];
    let remaining = window.saturating_sub(samples[0].idle.unwrap_or_default());
    for number in (1..SAMPLES).filter(|_| !remaining.is_zero()) {
        node.sleep_until(samples[0].at + remaining * number / (SAMPLES - 1)).await;
        samples.push(sample(node, &link.access, &like).await?);
    }
    Ok(samples)
}

/// Takes a sample at the endpoint of `like`.
pub(super) async fn sample(
    node: &NodeHandle,
    access: &Access,
    like: &ClientSample,
) -> Result<ClientSample, Stop> {
    let Some(link) = &like.link else {
        let found = parse(&page(node, access, &like.endpoint, "/metrics").await?);
        return Ok(ClientSample { endpoint: like.endpoint.clone(), at: node.now(), ..found });
    };
    let at = node.now();
    let request = KeyspaceProbeRequest { clients: true, ..link.source.request() };
    let found =
        rpc!(link.source.admin, link.source.timeout, KeyspacesClient.probe(request)).await?;
    let idle = Some(Duration::from_millis(found.client_idle_ms()));
    Ok(ClientSample { at, idle, watches: found.watchers, keep_alives: Some(0), ..like.clone() })
}

fn parse(page: &str) -> ClientSample {
    let sum = |name, label, is_counted: fn(&str) -> bool| -> u64 {
        let counted = Series::named(page, name).filter(|series| is_counted(series.label(label)));
        counted.map(|series| series.value).sum::<f64>() as u64
    };
    let first = |name| Series::named(page, name).next();

    let requests = "etcd_server_client_requests_total";
    let started = "grpc_server_started_total";
    let keep_alives = |name| sum(name, "grpc_method", |method| method == "LeaseKeepAlive");
    let release = first("etcd_server_version")
        .and_then(|series| etcd_release(series.label("server_version")));
    let misses_streams = matches!(release, Some((6, ..=5)))
        && sum(requests, "type", |kind| kind == "stream")
            > sum(started, "grpc_type", |kind| kind != "unary");
    let v2_requests = sum("etcd_http_received_total", "", |_| true);

    ClientSample {
        member: first("etcd_server_id").map_or(u64::MAX, |series| series.id("server_id")),
        requests: sum(requests, "client_api_version", |version| version != FOLLOWER)
            .wrapping_add(v2_requests),
        watches: sum("etcd_debugging_mvcc_watch_stream_total", "", |_| true),
        keep_alives: (!misses_streams)
            .then(|| keep_alives(started).saturating_sub(keep_alives("grpc_server_handled_total"))),
        ..ClientSample::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(version: &str, own: u64, others: u64, started: u64) -> ClientSample {
        parse(&format!(
            "etcd_server_version{{server_version=\"{version}\"}} 1
etcd_server_client_requests_total{{client_api_version=\"{FOLLOWER}\",type=\"unary\"}} {own}
etcd_server_client_requests_total{{client_api_version=\"3.5\",type=\"stream\"}} {others}
grpc_server_started_total{{grpc_method=\"LeaseKeepAlive\",grpc_type=\"bidi_stream\"}} {started}
grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"LeaseKeepAlive\"}} 3
"
        ))
    }

    #[test]
    fn forwarded_requests_are_no_other_clients() {
        assert!(!has_requests(&sample("3.5.0", 1, 7, 3), &sample("3.5.0", 90, 7, 3)));
        assert!(has_requests(&sample("3.5.0", 1, 7, 3), &sample("3.5.0", 1, 8, 3)));
    }

    #[test]
    fn a_count_that_misses_a_listener_is_not_trusted() {
        assert_eq!(sample("3.6.5", 1, 5, 5).keep_alives, Some(2));
        assert_eq!(sample("3.6.5", 1, 4, 3).keep_alives, None);
        assert_eq!(sample("3.6.6", 1, 4, 3).keep_alives, Some(0));
    }
}
