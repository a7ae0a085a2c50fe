//! The `endpoint` commands, which report each member's health, status or hash.

use super::output::{Printable as _, Renderings, Table, json_text, list, object};
use super::{ClientChannel, CommandResult, Ctl, Failure};
use crate::common::format::human_bytes;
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
    pub fn is_hash(&self) -> bool {
        matches!(self.what, What::Hashkv { .. })
    }

    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let endpoints = ctl.endpoints(self.cluster).await?;
        match self.what {
            What::Health => health(ctl, endpoints).await,
            What::Status => {
                let call = async |mut member: MaintenanceClient<ClientChannel>| {
                    member.status(pb::StatusRequest {}).await
                };
                status(ctl, ctl.call_each(&endpoints, "status", call).await)
            }
            What::Hashkv { rev: revision } => {
                let call = async |mut member: MaintenanceClient<ClientChannel>| {
                    member.hash_kv(pb::HashKvRequest { revision }).await
                };
                hashes(ctl, ctl.call_each(&endpoints, "hash", call).await)
            }
        }
    }
}

struct Health {
    endpoint: String,
    took: String,
    error: String,
}

/// Returns why the member is unhealthy, if it is.
async fn check_health(member: ClientChannel) -> Result<(), String> {
    // The key need not exist. The linearizable read only proves that a quorum responds.
    let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
    if let Err(status) = KvClient::new(member.clone()).range(request).await
        && status.code() != Code::PermissionDenied
    {
        return Err(super::text(status));
    }

    let reply = MaintenanceClient::new(member).alarm(pb::AlarmRequest::default()).await;
    let alarms = reply.map_err(|_| "Unable to fetch the alarm list")?.into_inner().alarms;
    if alarms.is_empty() {
        return Ok(());
    }

    let names: String = alarms.iter().map(|one| alarm_name(one.alarm) + " ").collect();
    Err(format!("Active Alarm(s): {names}"))
}

async fn health(ctl: &Ctl, endpoints: Vec<String>) -> CommandResult {
    // Check the endpoints concurrently, because each unreachable one takes a full timeout.
    let mut checks = JoinSet::new();
    for (at, endpoint) in endpoints.into_iter().enumerate() {
        let connection = ctl.connection.clone();
        checks.spawn(async move {
            let mut begun = Instant::now();
            let check = async {
                // Hashing the password takes far longer than the check, and says nothing about the member.
                let member = connection.channel(&endpoint).await?;
                begun = Instant::now();
                check_health(member).await
            };
            let error = check.await.err().unwrap_or_default();
            (at, Health { took: format!("{:?}", begun.elapsed()), endpoint, error })
        });
    }

    let mut results = checks.join_all().await;
    results.sort_by_key(|(at, _)| *at);
    let results: Vec<Health> = results.into_iter().map(|(_, health)| health).collect();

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
        if !one.error.is_empty() {
            all.push(("error", json_text(&one.error)));
        }
        object(&all)
    };

    let names = ["ENDPOINT", "HEALTH", "TOOK", "ERROR"];
    ctl.print(&Renderings {
        simple: &|out| {
            for Health { endpoint, took, error } in &results {
                if error.is_empty() {
                    out.line(format_args!(
                        "{endpoint} is healthy: successfully committed proposal: took = {took}"
                    ));
                } else {
                    eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
                }
            }
        },
        fields: Some(&|out| {
            for Health { endpoint, took, error } in &results {
                out.quoted("Endpoint", endpoint);
                out.field("Health", error.is_empty());
                out.field("Took", took);
                out.field("Error", error);
                out.line(format_args!(""));
            }
        }),
        json: Some(list(results.iter().map(json))),
        table: Some(&(&names, results.iter().map(row).collect())),
        ..Default::default()
    })?;

    if results.iter().any(|one| !one.error.is_empty()) {
        return Err(Failure::new(1, "unhealthy cluster"));
    }
    Ok(())
}

pub fn alarm_name(alarm: i32) -> String {
    pb::AlarmType::try_from(alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name()).to_string()
}

fn status(
    ctl: &Ctl,
    (results, failed): (Vec<(String, pb::StatusResponse)>, Option<Failure>),
) -> CommandResult {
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
    let table: Table<'_> = (&names, results.iter().map(row).collect());

    let json = |(endpoint, status): &(String, pb::StatusResponse)| {
        object(&[("Endpoint", json_text(endpoint)), ("Status", status.json())])
    };
    ctl.print(&Renderings {
        simple: &|out| out.rows(&table),
        fields: Some(&|out| {
            for (endpoint, status) in &results {
                let downgrade = status.downgrade_info.clone().unwrap_or_default();
                out.header(&status.header);
                out.quoted("Version", &status.version);
                out.quoted("StorageVersion", &status.storage_version);
                out.field("DBSize", status.db_size);
                out.field("DBSizeInUse", status.db_size_in_use);
                out.field("DBSizeQuota", status.db_size_quota);
                out.field("Leader", status.leader);
                out.field("IsLearner", status.is_learner);
                out.field("RaftIndex", status.raft_index);
                out.field("RaftTerm", status.raft_term);
                out.field("RaftAppliedIndex", status.raft_applied_index);
                out.field("Errors", format_args!("[{}]", status.errors.join(" ")));
                out.quoted("Endpoint", endpoint);
                out.quoted("DowngradeTargetVersion", downgrade.target_version);
                out.field("DowngradeEnabled", downgrade.enabled);
                out.line(format_args!(""));
            }
        }),
        json: Some(list(results.iter().map(json))),
        table: Some(&table),
        ..Default::default()
    })?;

    failed.map_or(Ok(()), |failure| Err(Failure::silent(failure.code)))
}

fn hashes(
    ctl: &Ctl,
    (results, failed): (Vec<(String, pb::HashKvResponse)>, Option<Failure>),
) -> CommandResult {
    let row = |(endpoint, reply): &(String, pb::HashKvResponse)| {
        vec![endpoint.clone(), reply.hash.to_string(), reply.hash_revision.to_string()]
    };
    let table: Table<'_> =
        (&["ENDPOINT", "HASH", "HASH REVISION"], results.iter().map(row).collect());

    let json = |(endpoint, reply): &(String, pb::HashKvResponse)| {
        object(&[("Endpoint", json_text(endpoint)), ("HashKV", reply.json())])
    };
    ctl.print(&Renderings {
        simple: &|out| out.rows(&table),
        fields: Some(&|out| {
            for (endpoint, reply) in &results {
                out.header(&reply.header);
                out.quoted("Endpoint", endpoint);
                out.field("Hash", reply.hash);
                out.field("HashRevision", reply.hash_revision);
                out.line(format_args!(""));
            }
        }),
        json: Some(list(results.iter().map(json))),
        table: Some(&table),
        ..Default::default()
    })?;

    failed.map_or(Ok(()), Err)
}

impl Ctl {
    /// Returns the configured endpoints, or with `all` the client URLs of every cluster member.
    pub async fn endpoints(&self, all: bool) -> Result<Vec<String>, Failure> {
        if !all {
            return self.connection.resolve_endpoints().await;
        }

        let request = pb::MemberListRequest { linearizable: true };
        let members = self.cluster().await?.member_list(request).await.map_err(|status| {
            let why = super::text(status);
            format!("failed to fetch endpoints from etcd cluster member list: {why}")
        })?;

        let members = members.into_inner().members;
        Ok(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
    }

    /// Calls each endpoint in turn and prints every failure. Returns the responses and the last
    /// failure.
    pub async fn call_each<T>(
        &self,
        endpoints: &[String],
        what: &str,
        call: impl AsyncFn(MaintenanceClient<ClientChannel>) -> Result<tonic::Response<T>, Status>,
    ) -> (Vec<(String, T)>, Option<Failure>) {
        let mut results = Vec::new();
        let mut failed = None;

        for endpoint in endpoints {
            let answer = match self.channel(endpoint).await {
                Ok(member) => call(MaintenanceClient::new(member)).await.map_err(Failure::from),
                Err(failure) => Err(failure),
            };
            match answer {
                Ok(answer) => results.push((endpoint.clone(), answer.into_inner())),
                Err(failure) => {
                    eprintln!("Failed to get the {what} of endpoint {endpoint} ({})", failure.text);
                    failed = Some(failure);
                }
            }
        }

        (results, failed)
    }
}
