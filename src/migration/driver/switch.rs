//! The driver's part of a switch, from `Stage::Holding` to `Stage::Primary` or back.

use super::{Depth, Driver, LEASES_READ_AGAIN_MAX, state, unless_superseded};
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use crate::migration::forward::long_lease_seconds;
use crate::migration::{clients, is_upgraded, pause, report};
use futures_util::future::{try_join, try_join4};
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_engine::io::biased_select;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::fence::{has_last_fence, is_own_claim, last_claim};
use quorate_etcd_api::follower::revisions::Destination as _;
use quorate_etcd_api::follower::source::Protocol;
use quorate_etcd_api::follower::users::DIGEST_VERSION;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::LeaseId;
use quorate_kv::types::migration::{Migration, Step, Ttls};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::time::Duration;

/// For how long a switch reads the remaining TTLs of long leases, between fast clusters.
const REMAINING_READ_TIME: Duration = Duration::from_millis(250);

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

    fn has_few_leases(&self) -> bool {
        self.position(|position| position.leases.len() <= LEASES_READ_AGAIN_MAX)
    }

    /// Leaves few new leases for the pause, and keeps the next periodic listing out of it.
    pub(super) async fn refresh_leases(&self) -> Result<(), Stop> {
        if !self.has_few_leases() {
            self.synchronize(Depth::Details).await?;
        }
        Ok(())
    }

    /// Returns the seconds that etcd's longest leases have left, which an election there would not
    /// reset if it checkpoints them.
    async fn remaining_ttls(&self) -> Result<Ttls, Stop> {
        if self.source().protocol != Protocol::Etcd || !is_upgraded(self.node) {
            return Ok(Vec::new());
        }

        let leases = self.position(|position| position.leases.clone());
        let mut long =
            Vec::from_iter(leases.iter().filter(|(_, ttl)| **ttl > long_lease_seconds()));
        long.sort_by_key(|(_, ttl)| std::cmp::Reverse(**ttl));
        let ids = long.into_iter().map(|(id, _)| *id).collect();

        let deadline = self.node.now() + pause::read_limit(self.node, REMAINING_READ_TIME);
        let timer = self.node.sleep_until(deadline);
        let found: Vec<_> =
            self.source().times_to_live(ids).take_until(timer).try_collect().await?;

        let long = found.into_iter().filter(|lease| lease.granted_ttl > long_lease_seconds());
        // etcd rounds down.
        Ok(long
            .map(|lease| (LeaseId(lease.id), (lease.ttl + 1).clamp(1, lease.granted_ttl)))
            .collect())
    }

    /// Fences the source, copies its final state, and returns the step that takes over, or why there
    /// must be none.
    async fn fence_and_copy(&self, migration: &Migration) -> Result<Result<Step, String>, Stop> {
        let link = &self.link;
        let switch = migration.switches;
        let needs_claim = link.fence(migration).await?;

        let users = async {
            match self.source().protocol {
                Protocol::Native => Ok(None),
                _ => Ok(Some(self.synchronize_users().await?)),
            }
        };
        let keys =
            self.synchronize(if self.has_few_leases() { Depth::Ttls } else { Depth::Details });
        let clients =
            async { Ok(clients::check_again(self.node, self.following, migration).await) };
        let (agreed, user_steps, remaining, clients) =
            try_join4(keys, users, self.remaining_ttls(), clients).await?;

        // The fence must have stood while all that was read.
        let (alarms, is_effective) = try_join(link.alarms(), link.is_fence_effective()).await?;
        let other_claim = agreed.claims.iter().find(|claim| !is_own_claim(migration, **claim));
        let obstacle =
            report::obstacle(report::other_alarm(migration, &alarms), other_claim.copied());
        if let Some(why) = obstacle.or(clients.err()) {
            probe("migration/obstacle-after-fence");
            return Ok(Err(why));
        } else if !has_last_fence(migration, &alarms) || !is_effective {
            return Ok(Err("somebody has lifted its fence".into()));
        } else if needs_claim && !agreed.claims.contains(&last_claim(migration)) {
            return Ok(Err("the source still had an alarm when it began".into()));
        }

        let revision = agreed.revision;
        let lease_steps = agreed.lease_steps;
        let user_steps = user_steps.unwrap_or(agreed.user_steps);
        let step = if remaining.is_empty() {
            Step::Finish { switch, revision, lease_steps, user_steps }
        } else {
            Step::TakeOver { switch, revision, lease_steps, user_steps, remaining }
        };
        Ok(Ok(step))
    }

    pub(super) async fn finish_switch(&self, migration: &Migration) -> Result<(), Stop> {
        let switch = migration.switches;
        let is_running = |now: &Migration| now.stage.is_switching() && now.switches == switch;

        // After an abort, the fence must not stand until a snapshot has arrived.
        let aborted =
            self.node.wait_for_view(|view| view.source().filter(|now| !is_running(now)).map(drop));
        let decision = biased_select! {
            decision = Box::pin(self.fence_and_copy(migration)) => Some(decision),
            () = aborted => None,
        };

        let finish = match decision.transpose()? {
            None => return Ok(()),
            Some(Ok(finish)) => finish,
            Some(Err(why)) => {
                tracing::warn!(keyspace = report::name(self.node), why, "aborting a switch");
                self.following.update(|report| report.aborted = (switch, why));
                unless_superseded(self.propose(Step::Abort { switch }).await)?;
                return Ok(());
            }
        };

        let revision = self.node.revision();
        if unless_superseded(self.propose(finish).await)? {
            let keyspace = report::name(self.node);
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
        let began = node.now();
        let overdue = async {
            if is_early {
                let limit = Duration::from_millis(node.random_id() as u64 % 20);
                return node.sleep_until(began + limit).await;
            }

            // The round trip is not known before the step that began the switch has been answered.
            node.sleep_until(began + pause::HOLD_LIMIT_MIN).await;
            node.sleep_until(began + pause::hold_limit(node)).await;
        };
        let is_overdue = biased_select! {
            () = ended => false,
            () = overdue => true,
        };

        if is_overdue {
            let problem =
                following.read(|report| report.problem.clone().or(report.progress.clone()));
            let keyspace = report::name(node);
            let problem = problem.unwrap_or_default();
            tracing::warn!(
                keyspace,
                problem,
                "aborting a switch that has not finished in {:.0?}",
                node.now() - began
            );
            let _ = node.propose_step(id, Step::Abort { switch }).await;
        }
    }
}
