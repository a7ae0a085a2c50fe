//! The `lock` and `elect` commands. The lock or leadership is tied to a lease, which is kept alive
//! while it is held. The commands fail as soon as they may have lost it.

mod descendants;
mod session;
pub mod supervisor;

use super::connection::{RETRY_DELAY, why_closed};
use super::output::Renderings;
use super::{ClientChannel, CommandResult, Ctl, Failure, interrupted};
use crate::signals::signal;
use bytes::Bytes;
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::v3electionpb::election_client::ElectionClient;
use quorate::api::proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use quorate::api::proto::v3lockpb::LockRequest;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate::kv::types::ApiError;
use quorate_engine::io::biased_select;
use session::{Ownership, Session};
use std::cell::Cell;
use std::future::Future;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind};
use tonic::Status;

/// TTL of an election's lease, in seconds.
const ELECTION_TTL: i64 = 60;

#[derive(Args)]
pub struct Lock {
    /// Lock name, and an optional command to run while the lock is held. If the lock is lost or this
    /// tool is killed, the command and its descendants are stopped
    #[arg(value_name = "NAME [COMMAND]")]
    args: Vec<String>,
    /// TTL of the lock's lease, in seconds. If the lock holder dies, the lock is released when the
    /// TTL expires
    #[arg(long, default_value_t = 10)]
    ttl: i64,
}

#[derive(Args)]
pub struct Elect {
    /// Election name, and the value to publish when elected
    #[arg(value_name = "NAME [PROPOSAL]")]
    args: Vec<String>,
    /// Observe the election and print each leader, without campaigning
    #[arg(short, long)]
    listen: bool,
}

/// Makes a call without a timeout, and again at any member whenever its member goes away.
async fn across_restarts<T>(
    ctl: &Ctl,
    mut call: impl AsyncFnMut(ClientChannel) -> Result<T, Status>,
) -> Result<T, Failure> {
    let stopped = Status::from(ApiError::Stopped);
    let mut failed_since = None;
    loop {
        let member = ctl.connection.any_stream().await?;
        let begun = Instant::now();
        let status = match call(member).await {
            Err(status)
                if status.message() == stopped.message() || why_closed(&status).is_some() =>
            {
                status
            }
            result => return Ok(result?),
        };

        // A member that closes each connection at once is refusing this client. Over a slow link
        // that looks like a restart, which only makes this keep trying.
        if begun.elapsed() > Duration::from_secs(1) {
            failed_since = None;
        }
        if failed_since.get_or_insert(Instant::now()).elapsed() > ctl.connection.command_timeout {
            return Err(status.into());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the result of an interrupted `lock` or `elect` command: success if it held the lock or
/// leadership, and an error if it was still waiting.
fn after_interrupt(has_won: bool) -> CommandResult {
    if has_won { Ok(()) } else { Err(Failure::new(1, "context canceled")) }
}

/// Prints the owner's key, and returns once it is deleted.
async fn announce(ctl: &Ctl, session: &Session, owned: &Ownership) -> CommandResult {
    let reply = owned.read(ctl).await?;
    if !owned.is_in(&reply) {
        return Err(Failure::new(1, "lock lost on init"));
    }

    print(ctl, &reply)?;
    Err(session.until_deleted(ctl, owned).await)
}

fn print(ctl: &Ctl, reply: &pb::RangeResponse) -> CommandResult {
    ctl.print(&Renderings {
        fields: Some(&|out| out.range_fields(reply)),
        ..Renderings::of(reply, &|out| out.range(reply))
    })
}

impl Lock {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let [name, exec @ ..] = &self.args[..] else {
            return Err(Failure::usage(
                "lock takes a lock name argument and an optional command to execute",
            ));
        };

        let interrupted = interrupted()?;
        // Install the SIGTERM handler before requesting the lock. A SIGTERM that arrives just as
        // the lock is acquired is then still forwarded to the child process.
        let sigterm = signal(SignalKind::terminate())?;

        let session = Session::begin(ctl, self.ttl).await?;
        let has_won = Cell::new(false);

        let stop = async {
            interrupted.await;
            if has_won.get() && !exec.is_empty() {
                // This process was told to stop, but it keeps the lock until the child process
                // exits. The child decides whether to exit, because it gets the same signal: SIGINT
                // directly from the terminal, or SIGTERM forwarded by this process.
                std::future::pending().await
            }
        };
        let done = biased_select! {
            done = hold(ctl, &session, &has_won, name, exec, sigterm) => done,
            () = stop => after_interrupt(has_won.get()),
        };

        session.end(ctl).await;
        done
    }
}

/// Acquires the lock, and holds it while `exec` runs, or without a command until it is lost.
async fn hold(
    ctl: &Ctl,
    session: &Session,
    has_won: &Cell<bool>,
    name: &str,
    exec: &[String],
    sigterm: Signal,
) -> CommandResult {
    let request = LockRequest { name: name.to_string().into(), lease: session.lease };
    let lock = async |member| LockClient::new(member).lock(request.clone()).await;

    // One future for all phases, so that acquiring the lock discards no renewal.
    let mut expired = std::pin::pin!(session.keep_alive_until_lost(ctl));
    let locked = biased_select! {
        failure = expired.as_mut() => return Err(failure),
        locked = across_restarts(ctl, lock) => locked?.into_inner(),
    };
    has_won.set(true);
    let owned = Ownership { key: locked.key, revision: locked.header.unwrap_or_default().revision };

    if exec.is_empty() {
        return biased_select! {
            failure = expired => Err(failure),
            done = announce(ctl, session, &owned) => done,
        };
    }

    let variables = [
        ("ETCD_LOCK_KEY", String::from_utf8_lossy(&owned.key).into_owned()),
        ("ETCD_LOCK_REV", owned.revision.to_string()),
    ];
    let lost = async {
        biased_select! {
            failure = expired => failure,
            failure = session.until_deleted(ctl, &owned) => failure,
        }
    };
    supervisor::run(exec, variables, session, sigterm, lost).await?;

    // The command may have ended before the news of a deletion arrived.
    if owned.is_lost(ctl).await { Err(session::deleted()) } else { Ok(()) }
}

impl Elect {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let interrupted = interrupted()?;
        match (&self.args[..], self.listen) {
            ([name], true) => {
                let observing = observe(ctl, name);
                biased_select! {
                    done = observing => done,
                    () = interrupted => Ok(()),
                }
            }
            ([name, proposal], false) => campaign(ctl, name, proposal, interrupted).await,
            ([_], false) => Err(Failure::usage("no proposal argument but -l not set")),
            ([_, _], true) => Err(Failure::usage("proposal given but -l is set")),
            _ => Err(Failure::usage(
                "elect takes one election name argument and an optional proposal argument",
            )),
        }
    }
}

async fn observe(ctl: &Ctl, name: &str) -> CommandResult {
    let mut printed = None;
    let observe = async |member| {
        let request = LeaderRequest { name: name.to_string().into() };
        let mut leaders = ElectionClient::new(member).observe(request).await?.into_inner();
        while let Some(LeaderResponse { header, kv }) = leaders.message().await? {
            // A new stream begins with the current leader.
            if std::mem::replace(&mut printed, kv.clone()) == kv {
                continue;
            }

            let kvs = Vec::from_iter(kv);
            let reply = pb::RangeResponse { header, count: kvs.len() as i64, kvs, more: false };
            if let Err(failure) = print(ctl, &reply) {
                return Ok(failure);
            }
        }
        Ok(Failure::new(1, "elect: observer lost"))
    };

    Err(across_restarts(ctl, observe).await?)
}

async fn campaign(
    ctl: &Ctl,
    name: &str,
    proposal: &str,
    interrupted: impl Future<Output = ()>,
) -> CommandResult {
    let session = Session::begin(ctl, ELECTION_TTL).await?;
    let has_won = Cell::new(false);

    let leading = async {
        let [name, value] = [name, proposal].map(|text| Bytes::from(text.to_string()));
        let request = CampaignRequest { name, lease: session.lease, value };
        let campaign = async |member| ElectionClient::new(member).campaign(request.clone()).await;
        let won = across_restarts(ctl, campaign).await?.into_inner().leader.unwrap_or_default();
        has_won.set(true);
        announce(ctl, &session, &Ownership { key: won.key, revision: won.rev }).await
    };
    let done = biased_select! {
        failure = session.keep_alive_until_lost(ctl) => Err(failure),
        done = leading => done,
        () = interrupted => after_interrupt(has_won.get()),
    };

    // Revoking the lease deletes the key, so the next candidate becomes leader at once.
    session.end(ctl).await;
    done
}
