//! What a client has learned from one endpoint.

use crate::telemetry::series::Series;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::quorate::{KeyspaceStatusResponse, UpgradeStatusResponse};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Prefix of the error for a member that was reachable, but where authentication failed.
pub const AUTH_ERROR_PREFIX: &str = "cannot authenticate: ";
/// Maximum number of series of one metric that are read, and of members in one list. A member
/// exports series for at most 500 keyspaces.
const SERIES_MAX: usize = 512;

pub struct EndpointReport {
    pub endpoint: String,
    pub status: Result<pb::StatusResponse, String>,
    /// Latency of a linearizable read, or `None` if the read failed.
    pub read: Option<Duration>,
    /// The content of `/metrics`, or empty if it could not be fetched.
    pub metrics: String,
    /// The result of MemberList, or empty if that request failed.
    pub member_list: Vec<pb::Member>,
    pub upgrade: Option<UpgradeStatusResponse>,
    /// Needed only if `metrics` is empty or names an unhealthy keyspace.
    pub keyspaces: Option<KeyspaceStatusResponse>,
}

impl EndpointReport {
    /// Returns the report of an endpoint that answered no request.
    pub fn failed(endpoint: &str, why: &str) -> EndpointReport {
        EndpointReport {
            endpoint: endpoint.to_string(),
            status: Err(why.to_string()),
            read: None,
            metrics: String::new(),
            member_list: Vec::new(),
            upgrade: None,
            keyspaces: None,
        }
    }

    /// Returns whether the endpoint has said anything about its state.
    pub fn responds(&self) -> bool {
        self.status.is_ok() || !self.metrics.is_empty()
    }

    pub(super) fn header(&self) -> Option<pb::ResponseHeader> {
        self.status.as_ref().ok()?.header
    }

    /// Returns the member's ID, or 0 if it is unknown. The metric comes first, because another
    /// member may answer the Status request for a placed keyspace.
    pub fn id(&self) -> u64 {
        let exported = self.series("etcd_server_id").next().map(|series| series.id("server_id"));
        exported.or(self.header().map(|header| header.member_id)).unwrap_or(0)
    }

    /// Returns the member's own member list. If MemberList failed, the list comes from the metrics.
    /// It then lacks the peer URLs, and possibly the names and client URLs.
    pub fn members(&self) -> Vec<pb::Member> {
        if !self.member_list.is_empty() {
            return self.member_list.iter().take(SERIES_MAX).cloned().collect();
        }
        let mut details: BTreeMap<u64, Series> = self
            .series("quorate_member_info")
            .map(|series| (series.id("Remote"), series))
            .collect();
        let member = |series: Series| {
            let id = series.id("Remote");
            let details = details.remove(&id);
            let label = |name| details.as_ref().map_or("", |series| series.label(name));
            pb::Member {
                id,
                name: label("name").to_string(),
                client_ur_ls: label("client_urls").split_terminator(',').map(Into::into).collect(),
                is_learner: series.value > 0.0,
                ..Default::default()
            }
        };
        self.series("quorate_member_is_learner").map(member).collect()
    }

    /// Returns the member ID and name of each alarm, parsed from status errors such as `memberID:7
    /// alarm:NOSPACE`.
    pub fn alarms(&self) -> impl Iterator<Item = (u64, &str)> {
        let errors = self.status.iter().flat_map(|status| &status.errors);
        errors.take(SERIES_MAX).filter_map(|error| {
            let (member, alarm) = error.split_once("alarm:")?;
            let member = member.trim().strip_prefix("memberID:").and_then(|id| id.parse().ok());
            Some((member.unwrap_or(0), alarm.trim()))
        })
    }

    fn all_series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = Series> {
        Series::named(&self.metrics, name)
    }

    pub(crate) fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = Series> {
        self.all_series(name).take(SERIES_MAX)
    }

    /// Returns the value of a metric without labels, if the member exports it.
    pub(super) fn gauge(&self, name: &str) -> Option<f64> {
        self.series(name).next().map(|series| series.value)
    }

    /// Returns the sum of a metric over all its label values.
    pub fn sum(&self, name: &str) -> f64 {
        self.all_series(name).map(|series| series.value).sum()
    }

    /// Returns the upper bound, in seconds, of the bucket that holds the 99th percentile of the
    /// histogram `name`. Only observations made since `before` are counted.
    pub fn p99(&self, name: &str, before: Option<&EndpointReport>) -> Option<f64> {
        let name = format!("{name}_bucket");
        let buckets = |report: &EndpointReport| -> Vec<(f64, f64)> {
            let bucket = |series: Series| Some((series.label("le").parse().ok()?, series.value));
            report.series(&name).filter_map(bucket).collect()
        };

        let mut now = buckets(self);
        for ((_, count), (_, past)) in now.iter_mut().zip(before.map(buckets).unwrap_or_default()) {
            *count -= past;
        }
        let all = now.last().map(|(_, all)| *all).filter(|all| *all > 0.0)?;
        now.iter().find(|(_, count)| *count >= all * 0.99).map(|(bound, _)| *bound)
    }
}

/// Keeps one report for each process, in the order of the member IDs. A member can have several
/// addresses, of which only one may work from here, for example through a tunnel.
pub fn merge(mut reports: Vec<EndpointReport>) -> Vec<EndpointReport> {
    let members = reports.iter().flat_map(EndpointReport::members);
    let advertised: BTreeMap<String, u64> = members
        .flat_map(|member| member.client_ur_ls.into_iter().map(move |url| (url, member.id)))
        .collect();
    for report in &mut reports {
        if let Some(url) = advertised.keys().find(|url| is_same_endpoint(url, &report.endpoint)) {
            report.endpoint = url.clone();
        }
    }
    let id = |report: &EndpointReport| match report.id() {
        0 => advertised.get(&report.endpoint).copied().unwrap_or(0),
        id => id,
    };
    reports.sort_by_cached_key(|report| {
        (
            id(report),
            report.status.is_err(),
            report.metrics.is_empty(),
            !advertised.contains_key(&report.endpoint),
        )
    });
    // The ID alone does not identify a process: two that share an ID are a problem to report.
    let mut processes: Vec<(u64, [Option<u64>; 2])> = Vec::new();
    let mut endpoints = BTreeSet::new();
    reports.retain(|report| {
        let started = report.gauge("process_start_time_seconds").map(f64::to_bits);
        let (id, marks) = (id(report), [report.header().map(|header| header.cluster_id), started]);
        let is_known = processes.iter().any(|(other, others)| {
            *other == id && marks.iter().zip(others).all(|(a, b)| a.or(*b) == b.or(*a))
        });
        let is_new = (id == 0 || !is_known) && endpoints.insert(report.endpoint.clone());
        processes.extend(is_new.then_some((id, marks)));
        is_new
    });
    reports
}

/// Returns whether `given`, which may lack a scheme, is the advertised `url`.
pub fn is_same_endpoint(url: &str, given: &str) -> bool {
    url.strip_suffix(given).is_some_and(|scheme| scheme.is_empty() || scheme.ends_with("://"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_summed_and_compared() {
        let report = |counts: [u32; 3]| EndpointReport {
            metrics: format!(
                "# TYPE wait histogram\nwait_bucket{{le=\"0.001\"}} {}\nwait_bucket{{le=\"0.01\"}} {}\n\
                 wait_bucket{{le=\"+Inf\"}} {}\ndone{{a=\"1\"}} 2\ndone{{a=\"2\"}} 3\ndone_more 9\n",
                counts[0], counts[1], counts[2]
            ),
            ..EndpointReport::failed("", "")
        };
        let (before, now) = (report([100, 100, 100]), report([150, 199, 200]));
        assert_eq!((now.sum("done"), now.sum("wait")), (5.0, 0.0));
        assert_eq!(now.p99("wait", None), Some(0.01));
        assert_eq!(now.p99("wait", Some(&before)), Some(0.01));
        assert_eq!(before.p99("wait", Some(&before)), None);
    }
}
