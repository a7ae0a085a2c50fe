//! Collects the status and metrics of all members, for `top` and `diagnose`. A survey is read-only,
//! except that authenticating adds an entry to the Raft log if auth is enabled.

use super::connection::Connection;
use super::{BAD_CONNECTION, Ctl, Failure, text};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::Code;

/// Prefix of the error for a member that was reachable, but where authentication failed.
pub const AUTH_ERROR_PREFIX: &str = "cannot authenticate: ";
/// Timeout for each response, unless `--dial-timeout` is longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Survey {
    pub at: Instant,
    /// The member list from the first member that responded, or empty if none did.
    pub members: Vec<pb::Member>,
    pub endpoints: Vec<EndpointReport>,
    /// The named keyspace that the user selected, if any. If set, the alarms and sizes in each
    /// endpoint's Status response are those of this keyspace.
    pub keyspace: Option<String>,
}

/// The status, read latency and metrics of one endpoint.
pub struct EndpointReport {
    pub endpoint: String,
    pub status: Result<pb::StatusResponse, String>,
    /// Latency of a linearizable read, or `None` if the read failed. Learners are not probed.
    pub read: Option<Duration>,
    /// The content of `/metrics`, or empty if it could not be fetched.
    pub metrics: String,
}

impl EndpointReport {
    async fn probe(connection: Connection, endpoint: String) -> EndpointReport {
        let probing = async {
            let why = |Failure { code, text }| match code {
                BAD_CONNECTION => format!("{AUTH_ERROR_PREFIX}{text}"),
                _ => text,
            };
            let channel = connection.channel_without_retry(&endpoint).await.map_err(why)?;
            let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
            let (status, began) = (status.map_err(text)?.into_inner(), Instant::now());
            let get =
                pb::RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
            // Count an authorization error as a successful read, because the server checks
            // permissions only after a quorum has confirmed the read.
            let reads = !status.is_learner
                && status.leader != 0
                && (KvClient::new(channel).range(get).await.err()).is_none_or(|refused| {
                    refused.code() == Code::PermissionDenied
                        || refused.message().ends_with("user name is empty")
                });
            let read = reads.then(|| began.elapsed());
            Ok((status, read, connection.http_get(&endpoint, "/metrics").await.unwrap_or_default()))
        };
        match probing.await {
            Ok((status, read, metrics)) => {
                EndpointReport { endpoint, status: Ok(status), read, metrics }
            }
            // Fetch the metrics even though the probe failed. A member serves them even if it
            // cannot authenticate users or is still catching up.
            Err(why) => {
                let metrics = connection.http_get(&endpoint, "/metrics").await.unwrap_or_default();
                EndpointReport { endpoint, status: Err(why), read: None, metrics }
            }
        }
    }

    /// Returns the member ID and name of each alarm, parsed from status errors such as `memberID:7
    /// alarm:NOSPACE`.
    pub fn alarms(&self) -> impl Iterator<Item = (u64, &str)> {
        let errors = self.status.iter().flat_map(|status| &status.errors);
        errors.filter_map(|error| {
            let (member, alarm) = error.split_once("alarm:")?;
            let member = member.trim().strip_prefix("memberID:").and_then(|id| id.parse().ok());
            Some((member.unwrap_or(0), alarm.trim()))
        })
    }

    pub fn id(&self) -> u64 {
        let header = self.status.as_ref().ok().and_then(|status| status.header);
        header.map_or(0, |header| header.member_id)
    }

    /// Returns the sum of a metric over all its label values.
    pub fn sum(&self, name: &str) -> f64 {
        let of = |line: &str| {
            let rest = line.strip_prefix(name)?;
            rest.starts_with(['{', ' ']).then(|| line.rsplit(' ').next()?.parse::<f64>().ok())?
        };
        self.metrics.lines().filter_map(of).sum()
    }

    /// Returns the upper bound, in seconds, of the bucket that holds the 99th percentile of the
    /// histogram `name`. Only observations made since `before` are counted.
    pub fn p99(&self, name: &str, before: Option<&EndpointReport>) -> Option<f64> {
        let buckets = |report: &EndpointReport| -> Vec<(f64, f64)> {
            let head = format!("{name}_bucket{{le=\"");
            let of = |line: &str| {
                let (bound, count) = line.strip_prefix(&head)?.split_once("\"} ")?;
                Some((bound.replace("+Inf", "inf").parse().ok()?, count.parse().ok()?))
            };
            report.metrics.lines().filter_map(of).collect()
        };
        let mut now = buckets(self);
        for ((_, count), (_, past)) in now.iter_mut().zip(before.map(buckets).unwrap_or_default()) {
            *count -= past;
        }
        let all = now.last().map(|(_, all)| *all).filter(|all| *all > 0.0)?;
        now.iter().find(|(_, count)| *count >= all * 0.99).map(|(bound, _)| *bound)
    }
}

impl Ctl {
    /// Probes every member in the cluster's member list, and any configured endpoint that is not in
    /// that list.
    pub async fn survey(&self) -> Survey {
        let named = self.connection.resolve_endpoints().await.unwrap_or_default();
        let mut members = Vec::new();
        let known = async {
            let request = pb::MemberListRequest { linearizable: false };
            let mut client = ClusterClient::new(self.member().await.ok()?);
            client.member_list(request).await.ok().map(|reply| reply.into_inner().members)
        };
        if let Some(known) = known.await {
            members = known;
        }
        let mut all: Vec<String> =
            members.iter().filter_map(|member| member.client_ur_ls.first().cloned()).collect();
        // Also probe the endpoints that the user gave. They may be the only way to reach a member,
        // for example through a tunnel, when its advertised URL is unreachable.
        let is_advertised = |given: &String| {
            all.iter().any(|url| url.ends_with(&format!("//{given}")) || url == given)
        };
        let others: Vec<String> = named
            .iter()
            .map(|given| without_user(given))
            .filter(|given| !is_advertised(given))
            .collect();
        all.extend(others);
        let mut probing = JoinSet::new();
        // Shorten the timeout, so that an unresponsive member does not delay the survey for long.
        let mut connection = self.connection.clone();
        connection.command_timeout =
            connection.command_timeout.min(connection.dial_timeout.max(PROBE_TIMEOUT));
        for (at, endpoint) in all.into_iter().enumerate() {
            let report = EndpointReport::probe(connection.clone(), endpoint);
            probing.spawn(async move { (at, report.await) });
        }
        let mut reports = probing.join_all().await;
        reports.sort_by_key(|(at, _)| *at);
        let mut endpoints: Vec<EndpointReport> =
            reports.into_iter().map(|(_, report)| report).collect();
        let mut answered = BTreeSet::new();
        endpoints.retain(|report| report.status.is_err() || answered.insert(report.id()));
        let answered_elsewhere = |report: &EndpointReport| {
            members.iter().any(|one| {
                one.client_ur_ls.contains(&report.endpoint) && answered.contains(&one.id)
            })
        };
        endpoints.retain(|report| report.status.is_ok() || !answered_elsewhere(report));
        let is_named = |name: &String| !["", DEFAULT_KEYSPACE].contains(&&name[..]);
        let keyspace = self.connection.keyspace.clone().filter(is_named);
        Survey { at: Instant::now(), members, endpoints, keyspace }
    }
}

/// Removes the user name and password from an endpoint URL. Members ignore them, and they must not
/// appear in a report.
fn without_user(endpoint: &str) -> String {
    let Some((before, place)) = endpoint.rsplit_once('@') else { return endpoint.to_string() };
    before.split_once("://").map_or(place.to_string(), |(scheme, _)| format!("{scheme}://{place}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_summed_and_compared() {
        let report = |counts: [u32; 3]| EndpointReport {
            endpoint: String::new(),
            status: Err(String::new()),
            read: None,
            metrics: format!(
                "# TYPE wait histogram\nwait_bucket{{le=\"0.001\"}} {}\nwait_bucket{{le=\"0.01\"}} {}\n\
                 wait_bucket{{le=\"+Inf\"}} {}\ndone{{a=\"1\"}} 2\ndone{{a=\"2\"}} 3\ndone_more 9\n",
                counts[0], counts[1], counts[2]
            ),
        };
        let (before, now) = (report([100, 100, 100]), report([150, 199, 200]));
        assert_eq!((now.sum("done"), now.sum("wait")), (5.0, 0.0));
        assert_eq!(now.p99("wait", None), Some(0.01));
        assert_eq!(now.p99("wait", Some(&before)), Some(0.01));
        assert_eq!(before.p99("wait", Some(&before)), None);
    }
}
