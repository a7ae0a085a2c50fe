//! The `member replace` command: removes a lost member and adds a new one in its place.
//!
//! Each step is chosen from the current member list, so the command can continue after an
//! interruption at any point. Removing comes first, because the lost member counts towards the
//! quorum size until then.

use super::{print_added, urls};
use crate::client::is_timeout;
use crate::ctl::{CommandResult, Ctl, Failure};
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::quorate::UpgradeStatusRequest;
use quorate::api::proto::quorate::upgrade_client::UpgradeClient;
use quorate_engine::types::url::Url;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tonic::Code;

/// How long to retry a membership change that fails with one of the errors in `TEMPORARY`. It grows
/// with `--command-timeout`.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the member to disconnect. `kill` returns before the process has exited. It
/// grows with `--command-timeout`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Errors of a membership change that go away on a retry. "unhealthy cluster" is returned for five
/// seconds after any member has connected. "member not found" is returned if the new member would
/// get the ID of a member that was just removed. That can happen because the ID is derived in part
/// from the current time in whole seconds. The peer URLs exist if an attempt that timed out has
/// added the member after all.
const TEMPORARY: [&str; 3] = [
    "etcdserver: unhealthy cluster",
    "etcdserver: member not found",
    "etcdserver: Peer URLs already exists",
];
/// The pause between an answer and the next attempt.
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Args)]
pub struct Replace {
    /// Name of the member to replace. The new member gets the same name
    name: String,
    /// Peer URLs of the new member, comma-separated; you can reuse the URLs of the member that it
    /// replaces
    #[arg(long, required = true)]
    peer_urls: String,
    /// Add the new member as a learner. This flag is required when you replace a learner, and not
    /// allowed when you replace a voting member
    #[arg(long)]
    learner: bool,
    /// Finish an interrupted `member replace` that has already removed the old member
    #[arg(long)]
    resume: bool,
}

impl Replace {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let name = &self.name;
        let peer_urls = urls(&self.peer_urls)?;
        let wanted = normalized(&peer_urls).map_err(Failure::usage)?;

        let mut cluster = ctl.cluster().await?;
        let mut deadline = Instant::now() + ctl.connection.scaled(TIMEOUT);
        let mut may_add = self.resume;

        loop {
            let request = pb::MemberListRequest { linearizable: true };
            let list = match cluster.member_list(request).await {
                Err(status) if may_add => return Err(resumable(status.into())),
                list => list?.into_inner(),
            };
            let (lost, added) = self.find(&list.members, &wanted)?;

            let step = match (lost, added) {
                (Some(lost), _) => {
                    check_disconnected(ctl, lost).await?;
                    let removed =
                        cluster.member_remove(pb::MemberRemoveRequest { id: lost.id }).await;
                    may_add = true;

                    let removed = match removed {
                        // The leader refuses the request if an earlier run's removal is pending.
                        Err(status)
                            if is_timeout(&status)
                                || (self.resume
                                    && status.message() == TEMPORARY[0]
                                    && ctl.is_moving_from(lost.id).await) =>
                        {
                            ctl.wait_for_removal(lost.id, status).await.map_err(resumable)?;
                            // The auth token may have expired in the meantime.
                            cluster = ctl.cluster().await.map_err(resumable)?;
                            Ok(())
                        }
                        removed => removed.map(drop),
                    };

                    removed.inspect(|()| {
                        deadline = Instant::now() + ctl.connection.scaled(TIMEOUT);
                        eprintln!("Removed member {:x} ({name})", lost.id);
                    })
                }
                (None, Some(added)) => {
                    let member = Some(added.clone());
                    let reply = pb::MemberAddResponse {
                        header: list.header,
                        member,
                        members: list.members,
                    };
                    print_added(ctl, name, &self.peer_urls, &reply)?;

                    eprintln!("Start {name} with these settings and an empty data directory.");
                    eprintln!(
                        "If it has served clients by itself, keep a copy of its old directory."
                    );
                    return Ok(());
                }
                // No member has this name. Fail instead of adding a member, because the name may be
                // mistyped.
                (None, None) if !may_add => {
                    let names: Vec<&str> =
                        list.members.iter().map(|member| member.name.as_str()).collect();
                    return Err(format!(
                        "no member is named {name}; the members are {names:?}. If an interrupted \
                         `member replace` has already removed that member, run the command again \
                         with --resume"
                    )
                    .into());
                }
                (None, None) => {
                    let request = pb::MemberAddRequest {
                        peer_ur_ls: peer_urls.clone(),
                        is_learner: self.learner,
                    };
                    cluster.member_add(request).await.map(|_| ())
                }
            };

            match step {
                Ok(()) => {}
                Err(status)
                    if (TEMPORARY.contains(&status.message()) || is_timeout(&status))
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(status) => return Err(resumable(status.into())),
            }
        }
    }

    /// Looks up the member to replace and its replacement in `members`; either may be absent. Also
    /// validates the arguments now, so that the command does not fail after it has removed the old
    /// member.
    fn find<'a>(
        &self,
        members: &'a [pb::Member],
        wanted: &BTreeSet<String>,
    ) -> Result<(Option<&'a pb::Member>, Option<&'a pb::Member>), Failure> {
        let name = &self.name;
        if name.is_empty() {
            return Err(Failure::usage("member name not provided"));
        }

        let mut lost = None;
        let mut added = None;
        for member in members {
            let urls = normalized(&member.peer_ur_ls).unwrap_or_default();
            if member.name == *name {
                if lost.replace(member).is_some() {
                    return Err(format!(
                        "several members are named {name}; run `member remove` with the ID of the \
                         member to replace, and then `member add`"
                    )
                    .into());
                }
                if member.is_learner && !self.learner {
                    return Err(Failure::usage(format!("{name} is a learner; add --learner")));
                }
                if self.learner && !member.is_learner {
                    return Err(Failure::usage(format!(
                        "{name} is a voter, so its replacement must also be a voter: omit \
                         --learner. To replace it with a learner, run `member remove` and then \
                         `member add --learner`"
                    )));
                }
            } else if member.name.is_empty() && urls == *wanted {
                // A member has no name until it has started.
                added = Some(member);
            } else if let Some(url) = urls.intersection(wanted).next() {
                let other = format!("{:x} ({})", member.id, member.name.escape_debug());
                return Err(format!(
                    "the peer URL {url} belongs to member {other}, which is not the member being \
                     replaced; check the NAME argument and --peer-urls"
                )
                .into());
            }
        }

        Ok((lost, added))
    }
}

fn resumable(Failure { text, .. }: Failure) -> Failure {
    format!("{text}. To complete the replacement, run the command again with --resume").into()
}

fn normalized(urls: &[String]) -> Result<BTreeSet<String>, String> {
    let parse = |url: &String| {
        Url::parse(url)
            .map(|url| url.to_string())
            .map_err(|error| format!("invalid peer URL {url:?}: {error}"))
    };
    urls.iter().map(parse).collect()
}

/// Fails if the member to replace is running. A running member with that name may be the
/// replacement that an earlier `member replace` added.
async fn check_disconnected(ctl: &Ctl, lost: &pb::Member) -> CommandResult {
    let deadline = Instant::now() + ctl.connection.scaled(EXIT_TIMEOUT);
    while is_connected(ctl, lost).await? {
        if Instant::now() >= deadline {
            let name = lost.name.escape_debug();
            return Err(format!(
                "member {:x} ({name}) is running; stop it before you replace it",
                lost.id
            )
            .into());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

async fn is_connected(ctl: &Ctl, member: &pb::Member) -> Result<bool, Failure> {
    let status = match UpgradeClient::new(ctl.member().await?).status(UpgradeStatusRequest {}).await
    {
        Err(status) if status.code() == Code::Unimplemented => {
            let why = "etcd does not support this command; use `member remove` and `member add`";
            return Err(Failure::new(1, why));
        }
        status => status?.into_inner(),
    };

    Ok(status.members.iter().any(|listed| listed.id == member.id && listed.connected))
}
