//! `endpoint`: what each member says of itself.

use super::page::{Answer as _, Forms, Table, json_text, list, object};
use super::{Asker, Ctl, Done, Failure};
use crate::print::human_bytes;
use clap::{Args, Subcommand};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use std::time::Instant;
use tokio::task::JoinSet;
use tonic::{Code, Status};

#[derive(Args)]
pub struct Endpoint {
    /// Use the endpoints of all members in the member list instead of --endpoints
    #[arg(long, global = true)]
    cluster: bool,
    #[command(subcommand)]
    what: What,
}

#[derive(Clone, Copy, Subcommand)]
enum What {
    /// Check that each endpoint can serve a linearizable read and has no active alarm
    Health,
    /// Print each endpoint's version, store size, leadership, and Raft term and index
    Status,
    /// Print a hash of each endpoint's key history, for comparing members
    Hashkv {
        /// Hash the history up to this revision; 0 means the latest
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
}

impl Endpoint {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        let endpoints = ctl.endpoints(self.cluster).await?;
        match self.what {
            What::Health => health(ctl, endpoints).await,
            What::Status => {
                let ask = async |mut member: MaintenanceClient<Asker>| {
                    member.status(pb::StatusRequest {}).await
                };
                status(ctl, ctl.ask_each(&endpoints, "status", ask).await)
            }
            What::Hashkv { rev: revision } => {
                let ask = async |mut member: MaintenanceClient<Asker>| {
                    member.hash_kv(pb::HashKvRequest { revision }).await
                };
                hashes(ctl, ctl.ask_each(&endpoints, "hash", ask).await)
            }
        }
    }
}

struct Health {
    endpoint: String,
    took: String,
    error: String,
}

async fn health(ctl: &Ctl, endpoints: Vec<String>) -> Done {
    // All at once: those that are gone take their time.
    let mut asked = JoinSet::new();
    for (at, endpoint) in endpoints.into_iter().enumerate() {
        let connection = ctl.connection.clone();
        asked.spawn(async move {
            let begun = Instant::now();
            let answer = async {
                let member = connection.channel(&endpoint).await.map_err(|failure| failure.text)?;
                // A key that need not exist: what counts is that a quorum answers.
                let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
                match KvClient::new(member.clone()).range(request).await {
                    Err(status) if status.code() != Code::PermissionDenied => {
                        return Err(super::text(status));
                    }
                    _ => {}
                }
                let alarms =
                    MaintenanceClient::new(member).alarm(pb::AlarmRequest::default()).await;
                let alarms = alarms.map_err(|_| "Unable to fetch the alarm list")?.into_inner();
                let names = alarms.alarms.iter().map(|one| alarm_name(one.alarm) + " ");
                let names: String = names.collect();
                match names.is_empty() {
                    true => Ok(()),
                    false => Err(format!("Active Alarm(s): {names}")),
                }
            };
            let error = answer.await.err().unwrap_or_default();
            (at, Health { took: format!("{:?}", begun.elapsed()), endpoint, error })
        });
    }
    let mut told = asked.join_all().await;
    told.sort_by_key(|(at, _)| *at);
    let told: Vec<Health> = told.into_iter().map(|(_, health)| health).collect();
    let row = |one: &Health| {
        let is_healthy = one.error.is_empty().to_string();
        vec![one.endpoint.clone(), is_healthy, one.took.clone(), one.error.clone()]
    };
    let json = |one: &Health| {
        let mut all = vec![
            ("endpoint", json_text(&one.endpoint)),
            ("health", one.error.is_empty().to_string()),
            ("took", json_text(&one.took)),
        ];
        all.extend((!one.error.is_empty()).then(|| ("error", json_text(&one.error))));
        object(&all)
    };
    let names = ["ENDPOINT", "HEALTH", "TOOK", "ERROR"];
    ctl.print(&Forms {
        simple: &|page| {
            for Health { endpoint, took, error } in &told {
                match error.is_empty() {
                    true => page.line(format_args!(
                        "{endpoint} is healthy: successfully committed proposal: took = {took}"
                    )),
                    false => {
                        eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}")
                    }
                }
            }
        },
        fields: Some(&|page| {
            for Health { endpoint, took, error } in &told {
                page.quoted("Endpoint", endpoint);
                page.field("Health", error.is_empty());
                page.field("Took", took);
                page.field("Error", error);
                page.line(format_args!(""));
            }
        }),
        json: Some(list(told.iter().map(json))),
        table: Some(&(&names, told.iter().map(row).collect())),
        ..Default::default()
    })?;
    match told.iter().all(|one| one.error.is_empty()) {
        true => Ok(()),
        false => Err(Failure::new(1, "unhealthy cluster")),
    }
}

pub fn alarm_name(alarm: i32) -> String {
    pb::AlarmType::try_from(alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name()).to_string()
}

fn status(ctl: &Ctl, (told, failed): (Vec<(String, pb::StatusResponse)>, Option<Failure>)) -> Done {
    let row = |(endpoint, status): &(String, pb::StatusResponse)| {
        let id = status.header.unwrap_or_default().member_id;
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        let size = |bytes: i64| human_bytes(bytes.unsigned_abs());
        let unused = 100 - status.db_size_in_use * 100 / status.db_size.max(1);
        vec![
            endpoint.clone(),
            format!("{id:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            size(status.db_size),
            size(status.db_size_in_use),
            format!("{unused}%"),
            size(status.db_size_quota),
            (status.leader == id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]
    };
    let names = [
        "ENDPOINT",
        "ID",
        "VERSION",
        "STORAGE VERSION",
        "DB SIZE",
        "IN USE",
        "PERCENTAGE NOT IN USE",
        "QUOTA",
        "IS LEADER",
        "IS LEARNER",
        "RAFT TERM",
        "RAFT INDEX",
        "RAFT APPLIED INDEX",
        "ERRORS",
        "DOWNGRADE TARGET VERSION",
        "DOWNGRADE ENABLED",
    ];
    let table: Table<'_> = (&names, told.iter().map(row).collect());
    let json = |(endpoint, status): &(String, pb::StatusResponse)| {
        object(&[("Endpoint", json_text(endpoint)), ("Status", status.json())])
    };
    ctl.print(&Forms {
        simple: &|page| page.rows(&table),
        fields: Some(&|page| {
            for (endpoint, status) in &told {
                let downgrade = status.downgrade_info.clone().unwrap_or_default();
                page.header(&status.header);
                page.quoted("Version", &status.version);
                page.quoted("StorageVersion", &status.storage_version);
                page.field("DBSize", status.db_size);
                page.field("DBSizeInUse", status.db_size_in_use);
                page.field("DBSizeQuota", status.db_size_quota);
                page.field("Leader", status.leader);
                page.field("IsLearner", status.is_learner);
                page.field("RaftIndex", status.raft_index);
                page.field("RaftTerm", status.raft_term);
                page.field("RaftAppliedIndex", status.raft_applied_index);
                page.field("Errors", format_args!("[{}]", status.errors.join(" ")));
                page.quoted("Endpoint", endpoint);
                page.quoted("DowngradeTargetVersion", downgrade.target_version);
                page.field("DowngradeEnabled", downgrade.enabled);
                page.line(format_args!(""));
            }
        }),
        json: Some(list(told.iter().map(json))),
        table: Some(&table),
        ..Default::default()
    })?;
    failed.map_or(Ok(()), |failure| Err(Failure::silent(failure.code)))
}

fn hashes(ctl: &Ctl, (told, failed): (Vec<(String, pb::HashKvResponse)>, Option<Failure>)) -> Done {
    let row = |(endpoint, reply): &(String, pb::HashKvResponse)| {
        vec![endpoint.clone(), reply.hash.to_string(), reply.hash_revision.to_string()]
    };
    let table: Table<'_> = (&["ENDPOINT", "HASH", "HASH REVISION"], told.iter().map(row).collect());
    let json = |(endpoint, reply): &(String, pb::HashKvResponse)| {
        object(&[("Endpoint", json_text(endpoint)), ("HashKV", reply.json())])
    };
    ctl.print(&Forms {
        simple: &|page| page.rows(&table),
        fields: Some(&|page| {
            for (endpoint, reply) in &told {
                page.header(&reply.header);
                page.quoted("Endpoint", endpoint);
                page.field("Hash", reply.hash);
                page.field("HashRevision", reply.hash_revision);
                page.line(format_args!(""));
            }
        }),
        json: Some(list(told.iter().map(json))),
        table: Some(&table),
        ..Default::default()
    })?;
    failed.map_or(Ok(()), Err)
}

impl Ctl {
    /// Those that were named, or all that the cluster has.
    pub async fn endpoints(&self, all: bool) -> Result<Vec<String>, Failure> {
        if !all {
            return self.connection.all().await;
        }
        let request = pb::MemberListRequest { linearizable: true };
        let members = self.cluster().await?.member_list(request).await.map_err(|status| {
            let why = super::text(status);
            format!("failed to fetch endpoints from etcd cluster member list: {why}")
        })?;
        Ok(members
            .into_inner()
            .members
            .into_iter()
            .flat_map(|member| member.client_ur_ls)
            .collect())
    }

    /// Asks one after the other, says who does not answer, and keeps the last reason.
    pub async fn ask_each<T>(
        &self,
        endpoints: &[String],
        what: &str,
        ask: impl AsyncFn(MaintenanceClient<Asker>) -> Result<tonic::Response<T>, Status>,
    ) -> (Vec<(String, T)>, Option<Failure>) {
        let (mut told, mut failed) = (Vec::new(), None);
        for endpoint in endpoints {
            let answer = match self.connection.channel(endpoint).await {
                Ok(member) => ask(MaintenanceClient::new(member)).await.map_err(Failure::from),
                Err(failure) => Err(failure),
            };
            match answer {
                Ok(answer) => told.push((endpoint.clone(), answer.into_inner())),
                Err(failure) => {
                    eprintln!("Failed to get the {what} of endpoint {endpoint} ({})", failure.text);
                    failed = Some(failure);
                }
            }
        }
        (told, failed)
    }
}
