//! The `alarm`, `defrag` and `downgrade` commands.

use super::endpoints::alarm_name;
use super::output::Renderings;
use super::{ClientChannel, CommandResult, Ctl, Failure};
use crate::common::progress::Progress;
use clap::{Args, Subcommand};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::alarm_request::AlarmAction;
use quorate::api::proto::etcdserverpb::downgrade_request::DowngradeAction;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use std::path::PathBuf;
use std::time::Instant;

#[derive(Clone, Copy, Subcommand)]
pub enum Alarm {
    /// List the active alarms
    List,
    /// Clear all alarms
    Disarm,
}

#[derive(Args)]
pub struct Defrag {
    /// Use the endpoints of all members in the member list instead of --endpoints
    #[arg(long)]
    cluster: bool,
    /// Defragment a stopped member's data directory directly, without connecting to an endpoint.
    /// Same as `quorate utl defrag`
    #[arg(long)]
    pub data_dir: Option<PathBuf>,
}

#[derive(Subcommand)]
pub enum Downgrade {
    /// Check whether the cluster can be downgraded to an etcd version
    Validate {
        /// Target etcd version, such as 3.5
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Start a downgrade to an older etcd version. A Quorate cluster only records the request: its
    /// members keep running the same release
    Enable {
        /// Target etcd version, such as 3.5
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Cancel the downgrade job
    Cancel,
}

impl Alarm {
    pub async fn run(self, ctl: &Ctl) -> CommandResult {
        let mut member = ctl.maintenance().await?;
        let reply = member.alarm(pb::AlarmRequest::default()).await?.into_inner();

        let reply = match self {
            Alarm::List => reply,
            Alarm::Disarm => {
                let mut gone = pb::AlarmResponse { alarms: Vec::new(), ..reply };
                for pb::AlarmMember { member_id, alarm } in reply.alarms {
                    let action = AlarmAction::Deactivate as i32;
                    let request = pb::AlarmRequest { action, member_id, alarm };
                    gone.alarms.extend(member.alarm(request).await?.into_inner().alarms);
                }
                gone
            }
        };

        ctl.print(&Renderings {
            fields: Some(&|out| {
                out.header(&reply.header);
                for alarm in &reply.alarms {
                    out.id("MemberID", alarm.member_id);
                    out.field("AlarmType", alarm_name(alarm.alarm));
                    out.line(format_args!(""));
                }
            }),
            ..Renderings::of(&reply, &|out| {
                for pb::AlarmMember { member_id, alarm } in &reply.alarms {
                    out.line(format_args!("memberID:{member_id} alarm:{} ", alarm_name(*alarm)));
                }
            })
        })
    }
}

impl Defrag {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut has_failed = false;
        for endpoint in ctl.endpoints(self.cluster).await? {
            let begun = Instant::now();
            let progress = Progress::of_steps("defrag", 0);
            let done = match ctl.channel(&endpoint).await {
                Ok(member) => MaintenanceClient::new(member)
                    .defragment(pb::DefragmentRequest {})
                    .await
                    .map_err(Failure::from),
                Err(failure) => Err(failure),
            };
            let took = begun.elapsed();
            drop(progress);

            match done {
                Ok(_) => say!("Finished defragmenting etcd member[{endpoint}]. took {took:?}"),
                Err(Failure { text, .. }) => {
                    eprintln!(
                        "Failed to defragment etcd member[{endpoint}]. took {took:?}. ({text})"
                    );
                    has_failed = true;
                }
            }
        }

        if has_failed { Err(Failure::silent(1)) } else { Ok(()) }
    }
}

impl Downgrade {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let version = |args: &[String]| match args {
            [] => Err(Failure::usage("TARGET_VERSION not provided")),
            [version] if version.is_empty() => Err(Failure::usage("target version not provided")),
            [version] => Ok(version.clone()),
            _ => Err(Failure::usage("too many arguments")),
        };
        let (action, version, what) = match self {
            Downgrade::Validate { args } => (DowngradeAction::Validate, version(args)?, "validate"),
            Downgrade::Enable { args } => (DowngradeAction::Enable, version(args)?, "enable"),
            Downgrade::Cancel => (DowngradeAction::Cancel, String::new(), "cancel"),
        };

        let request = pb::DowngradeRequest { action: action as i32, version };
        let reply = ctl.maintenance().await?.downgrade(request).await?.into_inner();
        ctl.print(&Renderings::of(&reply, &|out| {
            let version = &reply.version;
            out.line(format_args!("Downgrade {what} success, cluster version {version}"));
        }))
    }
}

impl Ctl {
    pub async fn maintenance(&self) -> Result<MaintenanceClient<ClientChannel>, Failure> {
        Ok(MaintenanceClient::new(self.member().await?))
    }
}
