//! The `member` and `move-leader` commands.

mod replace;

use super::kv::is_serializable;
use super::output::{Printable, Printer, Renderings, Table};
use super::{ClientChannel, CommandResult, Ctl, Failure, member_id};
use crate::client::is_timeout;
use clap::{Args, Subcommand};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::PromoteWhenReadyRequest;
use quorate::api::proto::quorate::members_client::MembersClient;
use quorate::shell;
use tonic::{Code, Status};

#[derive(Subcommand)]
pub enum Member {
    /// List the members
    List {
        /// Read consistency: `l` (linearizable) or `s` (serializable). A serializable read works without a quorum
        #[arg(long, default_value = "l")]
        consistency: String,
    },
    /// Add a member, and print the settings to start it with
    Add {
        /// Name of the new member
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Peer URLs of the member, comma-separated
        #[arg(long, default_value = "", hide_default_value = true)]
        peer_urls: String,
        /// Add the member as a learner, which does not vote until it is promoted
        #[arg(long)]
        learner: bool,
        /// Add the member as a learner, and promote it automatically once it has caught up
        #[arg(long)]
        auto_promote: bool,
    },
    /// Remove a member permanently; its ID cannot be used again
    // Without these aliases, the abbreviations `r` and `re` would also match `replace`.
    #[command(aliases = ["r", "re"])]
    Remove {
        /// The member's name, or its ID in hexadecimal
        #[arg(value_name = "ID")]
        args: Vec<String>,
    },
    /// Replace a member that has lost its disk, and print the startup settings for the new member.
    /// If the command is interrupted, run it again with --resume
    Replace(replace::Replace),
    /// Change a member's peer URLs
    Update {
        /// The member's name, or its ID in hexadecimal
        #[arg(value_name = "ID")]
        args: Vec<String>,
        /// Peer URLs of the member, comma-separated
        #[arg(long, default_value = "", hide_default_value = true)]
        peer_urls: String,
    },
    /// Promote a learner to a voting member
    Promote {
        /// The member's name, or its ID in hexadecimal
        #[arg(value_name = "ID")]
        args: Vec<String>,
    },
}

#[derive(Args)]
pub struct MoveLeader {
    /// The new leader's name, or its ID in hexadecimal
    #[arg(value_name = "ID")]
    args: Vec<String>,
}

/// A hexadecimal argument with more digits than this is no name.
const SHORT_ID_DIGITS: usize = 12;

async fn id(ctl: &Ctl, args: &[String]) -> Result<u64, Failure> {
    let [member] = args else { return Err(Failure::usage("member ID is not provided")) };
    id_or_name(ctl, member).await.map_err(|error| {
        Failure::usage(format!("bad member ID arg ({error}), expecting ID in Hex"))
    })
}

/// Returns the ID of the member that has `text` as its ID, or else as its name.
async fn id_or_name(ctl: &Ctl, text: &str) -> Result<u64, String> {
    let parsed = member_id(text);
    if text.is_empty() || (parsed.is_ok() && text.len() > SHORT_ID_DIGITS) {
        return parsed;
    }

    let mut members = match ctl.local_members().await {
        Ok(members) => members,
        Err(failure) => return parsed.map_err(|error| format!("{error}; {}", failure.text)),
    };
    let is_id = members.iter().any(|member| Ok(member.id) == parsed);
    members.retain(|member| member.name == text && !is_id);
    match &members[..] {
        [] => parsed,
        [member] => Ok(member.id),
        _ => Err(format!("several members are named {text}")),
    }
}

pub(super) fn urls(list: &str) -> Result<Vec<String>, Failure> {
    match list {
        "" => Err(Failure::usage("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_string).collect()),
    }
}

impl Member {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        match self {
            Member::List { consistency } => list_members(ctl, is_serializable(consistency)?).await,
            Member::Add { args, peer_urls, learner, auto_promote } => {
                add(ctl, args, peer_urls, *learner || *auto_promote, *auto_promote).await
            }
            Member::Remove { args } => {
                let id = id(ctl, args).await?;
                let request = pb::MemberRemoveRequest { id };
                let reply = match ctl.cluster().await?.member_remove(request).await {
                    Err(status) if is_timeout(&status) => ctl.wait_for_removal(id, status).await?,
                    reply => reply?.into_inner(),
                };
                changed(ctl, id, "removed from", &reply)
            }
            Member::Replace(replace) => replace.run(ctl).await,
            Member::Update { args, peer_urls } => {
                let id = id(ctl, args).await?;
                let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls(peer_urls)? };
                let reply = ctl.cluster().await?.member_update(request).await?.into_inner();
                changed(ctl, id, "updated in", &reply)
            }
            Member::Promote { args } => {
                let id = id(ctl, args).await?;
                let request = pb::MemberPromoteRequest { id };
                let reply = ctl.cluster().await?.member_promote(request).await?.into_inner();
                changed(ctl, id, "promoted in", &reply)
            }
        }
    }
}

fn changed(ctl: &Ctl, id: u64, how: &str, reply: &dyn Printable) -> CommandResult {
    let cluster = reply.header().unwrap_or_default().cluster_id;
    ctl.print(&Renderings {
        json: in_hex(ctl, reply),
        ..Renderings::of(reply, &|out| {
            out.line(format_args!("Member {id:16x} {how} cluster {cluster:16x}"));
        })
    })
}

async fn add(
    ctl: &Ctl,
    args: &[String],
    peer_urls: &str,
    is_learner: bool,
    auto_promote: bool,
) -> CommandResult {
    let name = match args {
        [] => return Err(Failure::usage("member name not provided")),
        [name] => name,
        more => {
            let urls = more.iter().filter(|arg| arg.to_lowercase().starts_with("http"));
            let hint = |url: &String| format!(", did you mean --peer-urls={}", shell::word(url));
            let hints: String = urls.map(hint).collect();
            return Err(Failure::usage(format!("too many arguments{hints}")));
        }
    };

    let request = pb::MemberAddRequest { peer_ur_ls: urls(peer_urls)?, is_learner };
    if auto_promote {
        check_auto_promote(ctl).await?;
    }

    let reply = ctl.cluster().await?.member_add(request).await?.into_inner();
    print_added(ctl, name, peer_urls, &reply)?;

    if !auto_promote {
        return Ok(());
    }
    let Some(pb::Member { id, .. }) = reply.member else { return Ok(()) };
    promote_when_ready(ctl, id).await?.map_err(|status| {
        Failure::from(format!(
            "the learner was added, but may not be promoted automatically: {}. Run `member promote \
             {id:x}` once it has caught up",
            status.message()
        ))
    })
}

async fn promote_when_ready(ctl: &Ctl, id: u64) -> Result<Result<(), Status>, Failure> {
    let mut client = MembersClient::new(ctl.member().await?);
    Ok(client.promote_when_ready(PromoteWhenReadyRequest { id }).await.map(drop))
}

/// Fails if the cluster cannot promote a learner automatically, before one is added. It asks for the
/// promotion of an ID that no member has.
async fn check_auto_promote(ctl: &Ctl) -> CommandResult {
    match promote_when_ready(ctl, 0).await? {
        Err(status) if status.code() == Code::Unimplemented => {
            Err(Failure::new(1, "etcd does not support --auto-promote; nothing was changed"))
        }
        Err(status) if status.code() != Code::NotFound => Err(status.into()),
        _ => Ok(()),
    }
}

/// Prints a new member's ID and the settings to start it with.
pub(super) fn print_added(
    ctl: &Ctl,
    name: &str,
    peer_urls: &str,
    reply: &pb::MemberAddResponse,
) -> CommandResult {
    let new = reply.member.clone().unwrap_or_default();
    let simple = |out: &mut Printer| {
        let how = if new.is_learner { "as learner to" } else { "to" };
        let cluster = reply.header.unwrap_or_default().cluster_id;
        out.line(format_args!("Member {:16x} added {how} cluster {cluster:16x}", new.id));
        out.line(format_args!(""));

        let entry = |member: &pb::Member| {
            let name = if member.id == new.id { name } else { &member.name };
            member.peer_ur_ls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>()
        };
        let all: Vec<String> = reply.members.iter().flat_map(entry).collect();

        out.line(format_args!("ETCD_NAME={}", shell::quoted(name)));
        out.line(format_args!("ETCD_INITIAL_CLUSTER={}", shell::quoted(&all.join(","))));
        out.line(format_args!("ETCD_INITIAL_ADVERTISE_PEER_URLS={}", shell::quoted(peer_urls)));
        out.line(format_args!("ETCD_INITIAL_CLUSTER_STATE=\"existing\""));
    };

    ctl.print(&Renderings { json: in_hex(ctl, reply), ..Renderings::of(reply, &simple) })
}

async fn list_members(ctl: &Ctl, is_serializable: bool) -> CommandResult {
    let request = pb::MemberListRequest { linearizable: !is_serializable };
    let reply = ctl.cluster().await?.member_list(request).await?.into_inner();

    let row = |member: &pb::Member| {
        vec![
            format!("{:x}", member.id),
            if member.name.is_empty() { "unstarted" } else { "started" }.to_string(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    let names = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
    let table: Table<'_> = (&names, reply.members.iter().map(row).collect());

    ctl.print(&Renderings {
        fields: Some(&|out| {
            out.header(&reply.header);
            for member in &reply.members {
                out.id("ID", member.id);
                out.quoted("Name", &member.name);
                member.peer_ur_ls.iter().for_each(|url| out.quoted("PeerURL", url));
                member.client_ur_ls.iter().for_each(|url| out.quoted("ClientURL", url));
                out.field("IsLearner", member.is_learner);
                out.line(format_args!(""));
            }
        }),
        json: in_hex(ctl, &reply),
        table: Some(&table),
        ..Renderings::of(&reply, &|out| out.rows(&table))
    })
}

/// With `--hex` and `-w json`, returns the reply as JSON with its IDs as hexadecimal strings.
fn in_hex(ctl: &Ctl, reply: &dyn Printable) -> Option<String> {
    if !ctl.hex || ctl.write_out != "json" {
        return None;
    }

    // The text is edited, because a parsed JSON object would not keep the order of its fields. Each
    // part begins with the value of the field whose name ends the previous part.
    let mut out = String::new();
    for part in reply.json().split_inclusive(':') {
        let digits = part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len());
        let (number, rest) = part.split_at(digits);
        let is_id =
            ["\"ID\":", "\"cluster_id\":", "\"member_id\":"].iter().any(|name| out.ends_with(name));

        match number.parse::<u64>() {
            Ok(id) if is_id => out.push_str(&format!("\"{id:x}\"{rest}")),
            _ => out.push_str(part),
        }
    }
    Some(out)
}

impl MoveLeader {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let [target] = &self.args[..] else {
            return Err(Failure::usage("move-leader command needs 1 argument"));
        };
        let target_id = id_or_name(ctl, target).await.map_err(Failure::usage)?;

        // Only the leader accepts the request, so it must be among the endpoints.
        let endpoints = ctl.connection.resolve_endpoints().await?;
        for endpoint in &endpoints {
            let mut member = MaintenanceClient::new(ctl.connection.channel(endpoint).await?);
            let status = member.status(pb::StatusRequest {}).await?.into_inner();
            let leader = status.leader;
            if status.header.unwrap_or_default().member_id != leader {
                continue;
            }

            let reply = member.move_leader(pb::MoveLeaderRequest { target_id }).await?.into_inner();
            return ctl.print(&Renderings::of(&reply, &|out| {
                out.line(format_args!("Leadership transferred from {leader:x} to {target_id:x}"));
            }));
        }

        Err(Failure::usage(format!("no leader endpoint given at [{}]", endpoints.join(" "))))
    }
}

impl Ctl {
    pub async fn cluster(&self) -> Result<ClusterClient<ClientChannel>, Failure> {
        Ok(ClusterClient::new(self.member().await?))
    }

    /// Returns the members as any one of them knows them, which needs no quorum.
    pub async fn local_members(&self) -> Result<Vec<pb::Member>, Failure> {
        let request = pb::MemberListRequest { linearizable: false };
        Ok(self.cluster().await?.member_list(request).await?.into_inner().members)
    }
}
