//! The `lease` commands: `grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use super::connection::RETRY_DELAY;
use super::output::{Printer, Renderings, json_text, list, object};
use super::{BAD_CONNECTION, ClientChannel, CommandResult, Ctl, Failure, number};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Subcommand;
use quorate::api::grpc::client::held_open;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use std::time::{Duration, Instant};
use tokio_stream::StreamExt as _;

#[derive(Subcommand)]
pub enum Lease {
    /// Create a lease
    Grant {
        /// Time to live, in seconds
        #[arg(value_name = "TTL")]
        args: Vec<String>,
    },
    /// Revoke a lease and delete the keys attached to it
    Revoke {
        /// Lease ID, in hexadecimal
        #[arg(value_name = "LEASE")]
        args: Vec<String>,
    },
    /// Print a lease's remaining time to live
    Timetolive {
        /// Lease ID, in hexadecimal
        #[arg(value_name = "LEASE")]
        args: Vec<String>,
        /// Also print the keys attached to the lease
        #[arg(long)]
        keys: bool,
    },
    /// List all active leases
    List,
    /// Renew a lease until interrupted
    KeepAlive {
        /// Lease ID, in hexadecimal
        #[arg(value_name = "LEASE")]
        args: Vec<String>,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
}

fn id(args: &[String], command: &str) -> Result<i64, Failure> {
    let [id] = args else {
        return Err(Failure::usage(format!("lease {command}")));
    };
    super::lease_id(id)
        .map_err(|error| Failure::usage(format!("bad lease ID arg ({error}), expecting ID in Hex")))
}

fn unreachable(status: tonic::Status) -> Failure {
    Failure { code: BAD_CONNECTION, ..status.into() }
}

/// Formats a lease response as JSON. As in etcd's client, the response header's fields appear at
/// the top level of the object. `more` holds the remaining fields, which are printed even if they
/// are zero.
fn json(header: &Option<pb::ResponseHeader>, more: &[(&str, String)]) -> String {
    let header = header.unwrap_or_default();
    let numbers = [
        ("cluster_id", header.cluster_id),
        ("member_id", header.member_id),
        ("revision", header.revision.unsigned_abs()),
        ("raft_term", header.raft_term),
    ];

    let mut all: Vec<(&str, String)> = numbers
        .iter()
        .filter(|(_, number)| *number != 0)
        .map(|(name, number)| (*name, number.to_string()))
        .collect();
    all.extend_from_slice(more);
    object(&all)
}

impl Lease {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        match self {
            Lease::Grant { args } => grant(ctl, args).await,
            Lease::Revoke { args } => {
                let id = id(args, "revoke command needs 1 argument")?;
                let reply = ctl.leases().await?.lease_revoke(pb::LeaseRevokeRequest { id }).await;
                let failed = |status| {
                    Failure::new(1, format!("failed to revoke lease ({})", super::text(status)))
                };
                let reply = reply.map_err(failed)?.into_inner();
                ctl.print_ack(&reply, format_args!("lease {id:016x} revoked"))
            }
            Lease::Timetolive { args, keys } => {
                time_to_live(ctl, id(args, "timetolive command needs lease ID as argument")?, *keys)
                    .await
            }
            Lease::List => list_leases(ctl).await,
            Lease::KeepAlive { args, once } => {
                keep_alive(ctl, id(args, "keep-alive command needs lease ID as argument")?, *once)
                    .await
            }
        }
    }
}

async fn list_leases(ctl: &Ctl) -> CommandResult {
    let reply = ctl.leases().await?.lease_leases(pb::LeaseLeasesRequest {}).await;
    let reply = reply.map_err(unreachable)?.into_inner();

    let ids = list(reply.leases.iter().map(|lease| object(&[("id", lease.id.to_string())])));
    ctl.print(&Renderings {
        simple: &|out| {
            out.line(format_args!("found {} leases", reply.leases.len()));
            for lease in &reply.leases {
                out.line(format_args!("{:016x}", lease.id));
            }
        },
        fields: Some(&|out| {
            out.header(&reply.header);
            reply.leases.iter().for_each(|lease| out.lease("ID", lease.id));
        }),
        json: Some(json(&reply.header, &[("leases", ids)])),
        ..Default::default()
    })
}

async fn grant(ctl: &Ctl, args: &[String]) -> CommandResult {
    let [ttl] = args else { return Err(Failure::usage("lease grant command needs TTL argument")) };
    let ttl = number(ttl).map_err(|error| Failure::usage(format!("bad TTL ({error})")))?;

    let reply = ctl.leases().await?.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await;
    let failed =
        |status| Failure::new(1, format!("failed to grant lease ({})", super::text(status)));
    let reply = reply.map_err(failed)?.into_inner();

    let (id, ttl) = (reply.id, reply.ttl);
    ctl.print(&Renderings {
        simple: &|out| out.line(format_args!("lease {id:016x} granted with TTL({ttl}s)")),
        fields: Some(&|out| id_fields(out, &reply.header, id, ttl)),
        json: Some(json(
            &reply.header,
            &[("ID", id.to_string()), ("TTL", ttl.to_string()), ("Error", "\"\"".to_string())],
        )),
        ..Default::default()
    })
}

fn id_fields(out: &mut Printer, header: &Option<pb::ResponseHeader>, id: i64, ttl: i64) {
    out.header(header);
    out.lease("ID", id);
    out.field("TTL", ttl);
}

async fn time_to_live(ctl: &Ctl, id: i64, keys: bool) -> CommandResult {
    let request = pb::LeaseTimeToLiveRequest { id, keys };
    let reply = ctl.leases().await?.lease_time_to_live(request).await;
    let reply = reply.map_err(unreachable)?.into_inner();
    let (ttl, granted) = (reply.ttl, reply.granted_ttl);

    let keys_text = if keys {
        let names: Vec<_> = reply.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
        format!(", attached keys([{}])", names.join(" "))
    } else {
        String::new()
    };
    let keys_json = if reply.keys.is_empty() {
        "null".to_string()
    } else {
        list(reply.keys.iter().map(|key| json_text(&BASE64_STANDARD.encode(key))))
    };

    ctl.print(&Renderings {
        simple: &|out| {
            if granted == 0 && ttl == -1 {
                return out.line(format_args!("lease {id:016x} already expired"));
            }
            out.line(format_args!(
                "lease {id:016x} granted with TTL({granted}s), remaining({ttl}s){keys_text}"
            ));
        },
        fields: Some(&|out| {
            id_fields(out, &reply.header, id, ttl);
            out.field("GrantedTTL", granted);
            reply.keys.iter().for_each(|key| out.quoted("Key", key));
        }),
        json: Some(json(
            &reply.header,
            &[
                ("id", id.to_string()),
                ("ttl", ttl.to_string()),
                ("granted-ttl", granted.to_string()),
                ("keys", keys_json),
            ],
        )),
        ..Default::default()
    })
}

async fn keep_alive(ctl: &Ctl, id: i64, once: bool) -> CommandResult {
    let mut until = Instant::now();
    loop {
        let sent_at = Instant::now();
        let reply = match ctl.renew(id).await {
            // Retry until the TTL runs out, because the lease survives an election or a member's
            // restart.
            Err(failure)
                if Instant::now() < until && !failure.text.contains("permission denied") =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            reply => reply?,
        };

        let ttl = reply.ttl;
        until = sent_at + Duration::from_secs(ttl.unsigned_abs());
        if ttl <= 0 && once {
            return Err(Failure::new(BAD_CONNECTION, "etcdserver: requested lease not found"));
        }
        if ttl <= 0 {
            if ctl.write_out == "simple" {
                say!("lease {id:016x} expired or revoked.");
            }
            return Ok(());
        }

        ctl.print(&Renderings {
            simple: &|out| out.line(format_args!("lease {id:016x} keepalived with TTL({ttl})")),
            fields: Some(&|out| id_fields(out, &reply.header, id, ttl)),
            json: Some(json(&reply.header, &[("ID", id.to_string()), ("TTL", ttl.to_string())])),
            ..Default::default()
        })?;
        if once {
            return Ok(());
        }

        // The TTL has been running while a slow answer was on its way.
        let due = sent_at + Duration::from_secs(ttl.unsigned_abs()) / 3;
        tokio::time::sleep_until(due.into()).await;
    }
}

impl Ctl {
    /// Renews the lease once. A TTL of 0 in the response means that the lease no longer exists.
    pub async fn renew(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Failure> {
        let (requests, _open) = held_open(vec![pb::LeaseKeepAliveRequest { id }]);
        let response =
            self.leases().await?.lease_keep_alive(requests).await.map_err(unreachable)?;

        let mut response = response.into_inner();
        let reply = tokio::time::timeout(self.connection.command_timeout, response.next());
        let reply = reply.await.map_err(|_| "context deadline exceeded".to_string())?;
        Ok(reply.transpose().map_err(unreachable)?.unwrap_or_default())
    }

    pub async fn leases(&self) -> Result<LeaseClient<ClientChannel>, Failure> {
        Ok(LeaseClient::new(self.member().await?))
    }
}
