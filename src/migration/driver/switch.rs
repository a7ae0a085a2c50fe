//! The driver's part of a switch, from `Stage::Holding` to `Stage::Primary` or back.

use super::{Depth, Driver, state, unless_superseded};
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use crate::migration::report;
use futures_util::future::try_join3;
use quorate_engine::io::until;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::revisions::Destination as _;
use quorate_etcd_api::follower::source::Protocol;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::migration::{Migration, Step};
use quorate_raft::buggify;
use std::time::Duration;

/// A leader aborts a switch that it has not finished in this time, before held writes time out.
const HOLD_MAX: Duration = Duration::from_secs(4);
/// With at most this many leases, their TTLs are read again while writes wait. With more, only before.
const LEASES_READ_AGAIN_MAX: usize = 200;
/// Set in the version of the users of etcd 3.4, whose passwords can change unnoticed.
const DIGEST_VERSION: u64 = 1 << 63;

impl Driver<'_> {
    /// Does what would otherwise lengthen the pause.
    pub(super) async fn prepare_switch(&self) -> Result<(), Stop> {
        if self.source().protocol != Protocol::Native {
            if state(self.node)?
                .users_version
                .is_some_and(|users_version| users_version & DIGEST_VERSION != 0)
                && self.node.auth().users().next().is_some()
            {
                self.propose(Step::UsersChanged).await?;
            }
            self.synchronize_users().await?;
        }
        self.synchronize(Depth::Ttls).await.map(drop)
    }

    /// Fences the source, copies its final state, and proposes that the keyspace takes over.
    pub(super) async fn finish_switch(&self, migration: &Migration) -> Result<(), Stop> {
        self.link.fence(migration).await?;
        let has_few_leases =
            self.position(|position| position.leases.len() <= LEASES_READ_AGAIN_MAX);
        let keys = self.synchronize(if has_few_leases { Depth::Ttls } else { Depth::Details });
        let users = async {
            match self.source().protocol {
                Protocol::Native => Ok(None),
                _ => Ok(Some(self.synchronize_users().await?.0)),
            }
        };
        let (agreed, user_steps, ()) =
            try_join3(keys, users, self.link.confirm_fence(migration)).await?;
        let finish = Step::Finish {
            switch: migration.switches,
            revision: agreed.revision,
            lease_steps: agreed.lease_steps,
            user_steps: user_steps.unwrap_or(agreed.user_steps),
        };
        if unless_superseded(self.propose(finish).await)? {
            let (keyspace, revision) = (report::name(self.node), agreed.revision);
            tracing::info!(keyspace, revision, "took over from the source, which stays fenced");
            // Nothing may lift a fence now. The task ends when it sees the new stage.
            return std::future::pending().await;
        }
        Ok(())
    }

    /// Lifts the fences of aborted switches. `migration` must not be holding.
    pub(super) async fn lift_fences(&self, migration: &Migration) -> Result<(), Stop> {
        assert!(!migration.stage.is_switching(), "only an aborted switch loses its fence");
        self.link.unfence(migration).await?;
        if migration.stage.is_fenced() {
            unless_superseded(self.propose(Step::Unfenced { switch: migration.switches }).await)?;
        }
        Ok(())
    }
}

/// Aborts each switch that takes too long, whatever the rest of the driver is waiting for.
pub(super) async fn abort_if_slow(node: &NodeHandle, following: &SourceState) {
    let holding = |view: &KeyspaceView| {
        view.source()
            .filter(|migration| migration.stage.is_switching())
            .map(|migration| (migration.id, migration.switches))
    };
    loop {
        let (id, switch) = node.wait_for_view(holding).await;
        let ended = node.wait_for_view(|view| (holding(view) != Some((id, switch))).then_some(()));
        let is_early = buggify::sometimes("migration-early-abort", 3);
        let limit =
            if is_early { Duration::from_millis(node.random_id() as u64 % 20) } else { HOLD_MAX };
        if until(&**node.clock(), node.now() + limit, ended).await.is_none() {
            let problem =
                following.read(|report| report.problem.clone().or(report.progress.clone()));
            let (keyspace, problem) = (report::name(node), problem.unwrap_or_default());
            tracing::warn!(
                keyspace,
                problem,
                "aborting a switch that has not finished in {HOLD_MAX:?}"
            );
            let _ = node.propose_step(id, Step::Abort { switch }).await;
        }
    }
}
