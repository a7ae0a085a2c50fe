//! What all members say of themselves at one moment: the ground for `top` and `diagnose`.

use super::{Ctl, text};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use std::collections::BTreeSet;
use std::time::Instant;
use tokio::task::JoinSet;

pub struct Survey {
    pub at: Instant,
    /// As the first member that answers has them; empty if none does.
    pub members: Vec<pb::Member>,
    pub endpoints: Vec<Told>,
}

/// One endpoint.
pub struct Told {
    pub endpoint: String,
    pub status: Result<pb::StatusResponse, String>,
    pub alarms: Vec<pb::AlarmMember>,
    /// The page `/metrics`, empty where it cannot be had.
    pub metrics: String,
}

impl Told {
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
        all.extend(named);
        let mut asked = JoinSet::new();
        for (at, endpoint) in all.into_iter().enumerate() {
            let connection = self.connection.clone();
            asked.spawn(async move {
                let status = async {
                    let channel = connection.channel(&endpoint).await.map_err(|why| why.text)?;
                    let mut member = MaintenanceClient::new(channel);
                    let alarms = member.alarm(pb::AlarmRequest::default()).await;
                    let alarms = alarms.map_or(Vec::new(), |reply| reply.into_inner().alarms);
                    let status = member.status(pb::StatusRequest {}).await.map_err(text)?;
                    Ok((status.into_inner(), alarms))
                };
                let (status, alarms) = match status.await {
                    Ok((status, alarms)) => (Ok(status), alarms),
                    Err(why) => (Err(why), Vec::new()),
                };
                let metrics = match &status {
                    Ok(_) => connection.page(&endpoint, "/metrics").await.unwrap_or_default(),
                    Err(_) => String::new(),
                };
                (at, Told { endpoint, status, alarms, metrics })
            });
        }
        let mut told = asked.join_all().await;
        told.sort_by_key(|(at, _)| *at);
        let mut endpoints: Vec<Told> = told.into_iter().map(|(_, told)| told).collect();
        let mut answered = BTreeSet::new();
        endpoints.retain(|told| told.status.is_err() || answered.insert(told.id()));
        let is_there = |told: &Told| {
            let has = |one: &&pb::Member| one.client_ur_ls.contains(&told.endpoint);
            match members.iter().find(has) {
                Some(member) => answered.contains(&member.id),
                // What was typed, and is no member's.
                None => !answered.is_empty(),
            }
        };
        endpoints.retain(|told| told.status.is_ok() || !is_there(told));
        Survey { at: Instant::now(), members, endpoints }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_summed_and_compared() {
        let told = |counts: [u32; 3]| Told {
            endpoint: String::new(),
            status: Err(String::new()),
            alarms: Vec::new(),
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
