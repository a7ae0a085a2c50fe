//! Waits for operations whose duration grows with the data. They continue on the cluster when a
//! request times out, so the default `--command-timeout` would report a failure where there is none.

use super::keyspaces::blockers::{Blockers, is_placed_on};
use super::{ClientChannel, Ctl, Failure};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::{Keyspace, SitesRequest};
use std::ffi::OsString;
use std::time::{Duration, Instant};
use tonic::Status;

/// How long to wait for a removal while none of the member's replicas is being moved. It grows with
/// `--command-timeout`.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for one replica to move. The client cannot see whether a move makes progress.
/// It grows with `--command-timeout`.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// The pause between an answer and the next poll.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns whether the user has chosen a `--command-timeout`.
pub fn has_timeout(args: &[OsString]) -> bool {
    args.iter().any(|arg| arg.as_encoded_bytes().starts_with(b"--command-timeout"))
        || std::env::var_os("ETCDCTL_COMMAND_TIMEOUT").is_some_and(|value| !value.is_empty())
}

impl Ctl {
    /// Connects to `endpoint`. If the command is a long one, requests have no timeout, and
    /// keepalive pings detect a member that has stopped responding.
    pub async fn channel(&self, endpoint: &str) -> Result<ClientChannel, Failure> {
        if self.is_long {
            self.connection.stream_channel(endpoint).await
        } else {
            self.connection.channel(endpoint).await
        }
    }

    /// Like `channel`, for any endpoint.
    pub async fn member(&self) -> Result<ClientChannel, Failure> {
        if self.is_long { self.connection.any_stream().await } else { self.connection.any().await }
    }

    /// Returns the number of placed replicas on member `id`, and whether any replica is being moved.
    async fn replicas_on(&self, id: u64) -> Result<(u64, bool), Failure> {
        let mut client = KeyspacesClient::new(self.member().await?);
        let reply = client.sites(SitesRequest::default()).await?.into_inner();
        let replicas = reply.sites.iter().find(|site| site.id == id).map_or(0, |site| site.copies);
        Ok((replicas, replicas > 0 && reply.moving > 0))
    }

    /// Returns whether member `id` has replicas that may be on their way to other members.
    pub async fn is_moving_from(&self, id: u64) -> bool {
        self.replicas_on(id).await.is_ok_and(|(_, is_moving)| is_moving)
    }

    /// Waits for the removal of member `id`, whose request has failed with `error`. A removal is
    /// complete only when every keyspace has left the member.
    pub async fn wait_for_removal(
        &self,
        id: u64,
        error: Status,
    ) -> Result<pb::MemberRemoveResponse, Failure> {
        // This fails on etcd and without a quorum, where there is nothing to wait for.
        let Ok((mut fewest, _)) = self.replicas_on(id).await else { return Err(error.into()) };
        eprintln!("Waiting for the keyspaces to leave member {id:x}");

        // `moving_at` is when a move was last seen in progress, and `moved_at` is when a replica
        // last left the member.
        let mut moving_at = Instant::now();
        let mut moved_at = moving_at;
        let mut blockers = Blockers::new(self);
        let must_leave = |it: &Keyspace| it.placement.is_none() || is_placed_on(it, id);

        while moving_at.elapsed() < self.connection.scaled(STALL_TIMEOUT)
            && moved_at.elapsed() < self.connection.scaled(MOVE_TIMEOUT)
        {
            // Connect each time, because one endpoint may be the member that is leaving.
            if let Ok(mut cluster) = self.cluster().await
                && let Ok(list) =
                    cluster.member_list(pb::MemberListRequest { linearizable: true }).await
                && let pb::MemberListResponse { header, members } = list.into_inner()
                && members.iter().all(|member| member.id != id)
            {
                return Ok(pb::MemberRemoveResponse { header, members });
            }

            let blocked = |why| {
                format!("the removal of member {id:x} may still complete, but not while {why}")
            };
            blockers.check(must_leave).await.map_err(blocked)?;

            if let Ok((replicas, true)) = self.replicas_on(id).await {
                moving_at = Instant::now();
                if replicas < fewest {
                    fewest = replicas;
                    moved_at = moving_at;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Err(format!(
            "{}: the removal of member {id:x} is not confirmed, but may still complete. `quorate \
             ctl diagnose` shows whether it is pending",
            super::text(error)
        )
        .into())
    }
}
