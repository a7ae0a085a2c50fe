//! Collects the status and metrics of all members, for `top` and `diagnose`. A survey is read-only,
//! except that authenticating adds an entry to the Raft log if auth is enabled.

use super::connection::{ClientChannel, Connection, RETRY_DELAY};
use super::{BAD_CONNECTION, Ctl, Failure, text};
use futures_util::future::join;
use quorate::api::diagnosis::keyspaces::labelled;
pub use quorate::api::diagnosis::report::EndpointReport;
use quorate::api::diagnosis::report::{AUTH_ERROR_PREFIX, is_same_endpoint, merge};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::upgrade_client::UpgradeClient;
use quorate::api::proto::quorate::{KeyspaceStatusRequest, UpgradeStatusRequest};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Response};

/// A member that sends neither its metrics nor its status in this time is unreachable, unless
/// `--dial-timeout` is longer. It grows with `--command-timeout`. A login and a read need a quorum,
/// and get all of that timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Survey {
    pub at: Instant,
    /// Every member that is in any endpoint's member list.
    pub members: Vec<pb::Member>,
    pub endpoints: Vec<EndpointReport>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// The status, the member list, the metrics and a read.
    Members,
    /// Also the state of an upgrade and of unhealthy keyspaces.
    Full,
}

async fn probe(connection: &Connection, endpoint: &str, detail: Detail) -> EndpointReport {
    // A member serves its metrics even if it cannot authenticate users or is still catching up.
    let limit = connection.dial_timeout.max(connection.scaled(PROBE_TIMEOUT));
    let metrics = async {
        let page = timeout(limit, connection.http_get(endpoint, "/metrics")).await;
        let page = page.ok().and_then(Result::ok).unwrap_or_default();
        match detail {
            Detail::Members => page,
            Detail::Full => connection.complete_metrics(endpoint, page).await,
        }
    };

    let status = async {
        let why = |Failure { code, text }| match code {
            BAD_CONNECTION => format!("{AUTH_ERROR_PREFIX}{text}"),
            _ => text,
        };
        let channel = connection.channel_without_retry(endpoint).await.map_err(why)?;
        let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
        Ok::<_, String>((channel, status.map_err(text)?.into_inner()))
    };

    // A member that has sent its metrics is reachable, so its status may take longer than `limit`.
    let mut status = std::pin::pin!(status);
    let (in_time, metrics) = join(timeout(limit, status.as_mut()), metrics).await;
    let status = match in_time {
        Ok(status) => status,
        Err(_) if metrics.is_empty() => Err("context deadline exceeded".to_string()),
        Err(_) => status.await,
    };

    let began = Instant::now();
    let (channel, status) = match status {
        Ok(answered) => answered,
        Err(why) => {
            let report = EndpointReport { metrics, ..EndpointReport::failed(endpoint, &why) };
            let reads = detail == Detail::Full
                && report.sum("etcd_server_has_leader") > 0.0
                && connection.http_get(endpoint, "/readyz/linearizable_read").await.is_ok();
            return EndpointReport { read: reads.then(|| began.elapsed()), ..report };
        }
    };

    let reads = !status.is_learner && status.leader != 0 && can_read(channel.clone()).await;
    let read = reads.then(|| began.elapsed());

    let request = pb::MemberListRequest { linearizable: false };
    let list = ClusterClient::new(channel.clone()).member_list(request).await;
    let member_list = list.map(|response| response.into_inner().members).unwrap_or_default();

    let mut upgrade = None;
    let mut keyspaces = None;
    if detail == Detail::Full {
        let reply = UpgradeClient::new(channel.clone()).status(UpgradeStatusRequest {}).await;
        upgrade = reply.ok().map(Response::into_inner);

        // The status lists all keyspaces, so it is skipped if the metrics name no unhealthy one.
        let is_needed = metrics.is_empty() || labelled(&metrics).next().is_some();
        if is_needed {
            let request = KeyspaceStatusRequest { name: String::new(), serializable: true };
            let reply = KeyspacesClient::new(channel).status(request).await;
            keyspaces = reply.ok().map(Response::into_inner);
        }
    }

    let endpoint = endpoint.to_string();
    EndpointReport { endpoint, status: Ok(status), read, metrics, member_list, upgrade, keyspaces }
}

/// Returns whether the member serves a linearizable read.
async fn can_read(channel: ClientChannel) -> bool {
    let get = pb::RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
    let Err(refused) = KvClient::new(channel).range(get).await else { return true };

    // Count an authorization error as a successful read, because the server checks permissions only
    // after a quorum has confirmed the read.
    refused.code() == Code::PermissionDenied || refused.message().ends_with("user name is empty")
}

/// Probes one member's URLs in turn, until one responds.
async fn probe_urls(
    connection: Connection,
    urls: Vec<String>,
    detail: Detail,
) -> Vec<EndpointReport> {
    let mut reports = Vec::new();
    for url in urls {
        if !reports.iter().any(EndpointReport::responds) {
            reports.push(probe(&connection, &url, detail).await);
        }
    }
    reports
}

impl Ctl {
    /// Probes the configured endpoints, and every member that any probed member lists. No single
    /// member's list is trusted, because that member may be the faulty one.
    pub async fn survey(&self, detail: Detail) -> Result<Survey, Failure> {
        let given = self.connection.resolve_endpoints().await?;
        let given: Vec<String> = given.iter().map(|url| without_user(url)).collect();
        if given.is_empty() {
            return Err("no endpoint is given".to_string().into());
        }

        let deadline = Instant::now() + self.connection.command_timeout;
        let mut endpoints = self.probe_from(given.clone(), detail).await;
        // A member that has just started needs a moment before it listens.
        while !endpoints.iter().any(EndpointReport::responds) && Instant::now() < deadline {
            tokio::time::sleep(RETRY_DELAY).await;
            endpoints = self.probe_from(given.clone(), detail).await;
        }

        // Of several descriptions of one member, keep the most complete.
        let mut members: Vec<_> = endpoints.iter().flat_map(EndpointReport::members).collect();
        members.sort_by_key(|member| {
            (member.id, member.name.is_empty(), member.peer_ur_ls.is_empty())
        });
        members.dedup_by_key(|member| member.id);
        Ok(Survey { at: Instant::now(), members, endpoints })
    }

    async fn probe_from(&self, mut known: Vec<String>, detail: Detail) -> Vec<EndpointReport> {
        let start = |urls| probe_urls(self.connection.clone(), urls, detail);
        let mut probing: JoinSet<_> = known.iter().map(|url| start(vec![url.clone()])).collect();
        let mut reports = Vec::new();

        while let Some(done) = probing.join_next().await {
            let done = done.expect("a probe neither panics nor is cancelled");
            for member in done.iter().flat_map(EndpointReport::members) {
                let urls = member.client_ur_ls;
                let is_known =
                    |url: &String| known.iter().any(|endpoint| is_same_endpoint(url, endpoint));
                if !urls.iter().any(is_known) {
                    known.extend(urls.clone());
                    probing.spawn(start(urls));
                }
            }
            reports.extend(done);
        }

        merge(reports)
    }
}

/// Removes the user name and password from an endpoint URL. Members ignore them, and they must not
/// appear in a report.
fn without_user(endpoint: &str) -> String {
    let Some((before, place)) = endpoint.rsplit_once('@') else { return endpoint.to_string() };
    before.split_once("://").map_or(place.to_string(), |(scheme, _)| format!("{scheme}://{place}"))
}
