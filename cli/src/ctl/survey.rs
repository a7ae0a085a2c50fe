//! What all members say of themselves at one moment: the ground for `top` and `diagnose`. Nothing is written for it;
//! only signing in, where there are users, is an entry in the log.

use super::connect::Connection;
use super::{BAD_CONNECTION, Ctl, Failure, text};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::types::keyspace::DEFAULT_KEYSPACE;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::Code;

/// In front of why a member that is there was not asked.
pub const SIGNING_IN: &str = "cannot authenticate: ";
/// For each answer, unless `--dial-timeout` is longer.
const PATIENCE: Duration = Duration::from_secs(2);

pub struct Survey {
    pub at: Instant,
    /// As the first member that answers has them; empty if none does.
    pub members: Vec<pb::Member>,
    pub endpoints: Vec<Told>,
    /// The named keyspace that was asked, whose alarms and sizes the statuses hold.
    pub keyspace: Option<String>,
}

/// One endpoint.
pub struct Told {
    pub endpoint: String,
    pub status: Result<pb::StatusResponse, String>,
    /// How long a linearizable read has taken there, if it came. Learners are not asked.
    pub read: Option<Duration>,
    /// The page `/metrics`, empty where it cannot be had.
    pub metrics: String,
}

impl Told {
    async fn ask(connection: Connection, endpoint: String) -> Told {
        let asked = async {
            let why = |Failure { code, text }| match code {
                BAD_CONNECTION => format!("{SIGNING_IN}{text}"),
                _ => text,
            };
            let channel = connection.channel_now(&endpoint).await.map_err(why)?;
            let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
            let (status, began) = (status.map_err(text)?.into_inner(), Instant::now());
            let get =
                pb::RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
            // Rights are looked at once the cluster has answered.
            let reads = !status.is_learner
                && status.leader != 0
                && (KvClient::new(channel).range(get).await.err()).is_none_or(|refused| {
                    refused.code() == Code::PermissionDenied
                        || refused.message().ends_with("user name is empty")
                });
            let read = reads.then(|| began.elapsed());
            Ok((status, read, connection.page(&endpoint, "/metrics").await.unwrap_or_default()))
        };
        match asked.await {
            Ok((status, read, metrics)) => Told { endpoint, status: Ok(status), read, metrics },
            // A member that cannot authenticate anybody, or is still catching up, serves its metrics all the same.
            Err(why) => {
                let metrics = connection.page(&endpoint, "/metrics").await.unwrap_or_default();
                Told { endpoint, status: Err(why), read: None, metrics }
            }
        }
    }

    /// Whose and which, as a status tells them among its errors: `memberID:7 alarm:NOSPACE`.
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

    /// The sum of a metric over all its labels.
    pub fn sum(&self, name: &str) -> f64 {
        let of = |line: &str| {
            let rest = line.strip_prefix(name)?;
            rest.starts_with(['{', ' ']).then(|| line.rsplit(' ').next()?.parse::<f64>().ok())?
        };
        self.metrics.lines().filter_map(of).sum()
    }

    /// The bound below which 99 of 100 have stayed, in seconds, of what a histogram has counted
    /// since `before`.
    pub fn p99(&self, name: &str, before: Option<&Told>) -> Option<f64> {
        let buckets = |told: &Told| -> Vec<(f64, f64)> {
            let head = format!("{name}_bucket{{le=\"");
            let of = |line: &str| {
                let (bound, count) = line.strip_prefix(&head)?.split_once("\"} ")?;
                Some((bound.replace("+Inf", "inf").parse().ok()?, count.parse().ok()?))
            };
            told.metrics.lines().filter_map(of).collect()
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
    /// Asks the members that the cluster has, or where nobody can say those, the endpoints.
    pub async fn survey(&self) -> Survey {
        let named = self.connection.all().await.unwrap_or_default();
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
        // Through a tunnel a member has another address than it says.
        let is_said = |typed: &String| {
            all.iter().any(|url| url.ends_with(&format!("//{typed}")) || url == typed)
        };
        let others: Vec<String> =
            named.iter().map(|typed| without_user(typed)).filter(|typed| !is_said(typed)).collect();
        all.extend(others);
        let mut asked = JoinSet::new();
        // One that is silent does not hold the others up for long.
        let mut connection = self.connection.clone();
        connection.command_timeout =
            connection.command_timeout.min(connection.dial_timeout.max(PATIENCE));
        for (at, endpoint) in all.into_iter().enumerate() {
            let told = Told::ask(connection.clone(), endpoint);
            asked.spawn(async move { (at, told.await) });
        }
        let mut told = asked.join_all().await;
        told.sort_by_key(|(at, _)| *at);
        let mut endpoints: Vec<Told> = told.into_iter().map(|(_, told)| told).collect();
        let mut answered = BTreeSet::new();
        endpoints.retain(|told| told.status.is_err() || answered.insert(told.id()));
        let is_there = |told: &Told| {
            members
                .iter()
                .any(|one| one.client_ur_ls.contains(&told.endpoint) && answered.contains(&one.id))
        };
        endpoints.retain(|told| told.status.is_ok() || !is_there(told));
        let is_named = |name: &String| !["", DEFAULT_KEYSPACE].contains(&&name[..]);
        let keyspace = self.connection.keyspace.clone().filter(is_named);
        Survey { at: Instant::now(), members, endpoints, keyspace }
    }
}

/// No member takes a name and a password from its URL, and no report should have them.
fn without_user(endpoint: &str) -> String {
    let Some((before, place)) = endpoint.rsplit_once('@') else { return endpoint.to_string() };
    before.split_once("://").map_or(place.to_string(), |(scheme, _)| format!("{scheme}://{place}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_summed_and_compared() {
        let told = |counts: [u32; 3]| Told {
            endpoint: String::new(),
            status: Err(String::new()),
            read: None,
            metrics: format!(
                "# TYPE wait histogram\nwait_bucket{{le=\"0.001\"}} {}\nwait_bucket{{le=\"0.01\"}} {}\n\
                 wait_bucket{{le=\"+Inf\"}} {}\ndone{{a=\"1\"}} 2\ndone{{a=\"2\"}} 3\ndone_more 9\n",
                counts[0], counts[1], counts[2]
            ),
        };
        let (before, now) = (told([100, 100, 100]), told([150, 199, 200]));
        assert_eq!((now.sum("done"), now.sum("wait")), (5.0, 0.0));
        assert_eq!(now.p99("wait", None), Some(0.01));
        assert_eq!(now.p99("wait", Some(&before)), Some(0.01));
        assert_eq!(before.p99("wait", Some(&before)), None);
    }
}
