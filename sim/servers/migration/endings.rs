//! The ways in which a migration ends, and the checks of the final state.

use super::history::{check_diverged, check_equal, check_fenced};
use super::workload::{all_keys, put};
use super::{FOLLOWER, IDLE_LEASE, SOURCE, Scenario};
use crate::checkers::call::Call;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::checker::Response;
use crate::servers::select::{First, race};
use quorate::api::proto::quorate::{self as pb, MigrationPhase, MigrationStatus};
use quorate::kv::types::command::{CompactRequest, RangeRequest};
use quorate::kv::types::{Command, KeyRange, LeaseId};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use tonic::Status;

const BUMP_REVISION: i64 = 1_000_000;

impl Scenario {
    pub(super) async fn switch(&self) -> Checked {
        let ignore_other_clients = self.draw(2) == 0;
        self.have_readers_moved.store(true, Relaxed);
        self.have_writers_moved.store(!ignore_other_clients, Relaxed);
        self.is_switching.store(true, Relaxed);
        let (keyspace, attempts) = (self.request().keyspace, AtomicU64::new(0));
        let request = pb::MigrationSwitchRequest { keyspace, ignore_other_clients };
        let switch = async |host| {
            if attempts.fetch_add(1, Relaxed) == 6 {
                self.heal().await;
            }
            let abort = async {
                if self.is_healed.load(Relaxed) || self.draw(4) > 0 {
                    return;
                }
                let until_us = self.recorder().now_us() + self.draw(4 * SECOND);
                while self.states().iter().all(|it| !it.stage.is_switching())
                    && self.recorder().now_us() < until_us
                {
                    self.sleep_us(MS).await;
                }
                let _ = self.admin(self.clients[FOLLOWER].any_host()).abort(self.request()).await;
            };
            let abort = async {
                abort.await;
                std::future::pending::<std::convert::Infallible>().await
            };
            let First::A(switched) = race(self.admin(host).switch(request.clone()), abort).await;
            if let Some(status) =
                switched.as_ref().err().filter(|it| it.code() == tonic::Code::DataLoss)
            {
                self.recorder().check(check_equal(
                    "the hash at the switch",
                    "equal",
                    status.message(),
                ));
            }
            // A switch that began is progress, even if it was aborted.
            if switched.as_ref().is_err_and(|it| it.message().contains("was aborted")) {
                self.clients[FOLLOWER].world.liveness.step_done();
            }
            switched
        };
        self.retry(FOLLOWER, "switch", switch).await;
        self.is_switching.store(false, Relaxed);
        Ok(())
    }

    pub(super) async fn lose_source(&self) -> Checked {
        // A source that is lost during a copy leaves nothing to promote.
        let is_whole = |it: &MigrationStatus| {
            it.caught_up && it.lag_ms == 0 && it.phase() != MigrationPhase::Copying
        };
        self.status("catch up", is_whole).await;
        self.is_source_lost.store(true, Relaxed);
        self.bridge.source.hosts().for_each(|host| self.bridge.source.kill(host, true));
        self.have_readers_moved.store(true, Relaxed);
        self.have_writers_moved.store(true, Relaxed);
        self.heal().await;
        let acknowledged = {
            let mut history = lock(&self.history);
            std::mem::take(&mut history.record).check_linearizable()?;
            self.epoch.fetch_add(1, Relaxed);
            history.acknowledged_by_follower
        };
        let promote = async |host| {
            let status = self.admin(host).status(self.request()).await?.into_inner();
            if status.phase() == MigrationPhase::Primary {
                return Ok(Some(status.source_revision));
            }
            let (keyspace, last_revision) = (status.keyspace, status.revision);
            self.skipped_to.store(last_revision + BUMP_REVISION, Relaxed);
            lock(&self.history).lost = last_revision + 1..last_revision + BUMP_REVISION;
            lock(&self.history).compacted = last_revision + BUMP_REVISION;
            let request = pb::MigrationPromoteRequest {
                keyspace,
                last_revision,
                bump_revision: BUMP_REVISION,
            };
            match self.admin(host).promote(request).await {
                Err(status) if status.message().contains("only a part") => Ok(None),
                promoted => Ok(Some(promoted?.into_inner().source_revision)),
            }
        };
        let last_revision = self.retry(FOLLOWER, "promote", promote).await;
        check_equal(
            "acknowledged writes",
            true,
            last_revision.is_none_or(|last| acknowledged <= last),
        )
    }

    pub(super) fn copy_source_disks(&self) -> Vec<MemDisk> {
        self.bridge
            .source
            .hosts()
            .map(|host| self.bridge.source.with(host, |it| it.disk.fork()))
            .collect()
    }

    /// Puts the source back on older disks, or replaces it with a new cluster, and lets it write another
    /// history. That may be longer, compacted, or end in the same write.
    pub(super) async fn restore_source(&self, disks: Vec<MemDisk>) -> Checked {
        let call = async |command| {
            self.call(SOURCE, Call::Write(command)).await.header().map_or(0, |it| it.revision)
        };
        let write = |key: &str, value: &str| {
            call(Command::Put(put(key.to_string().into(), value.into(), LeaseId::NONE)))
        };
        write("marker", "before").await;
        let revision = write("last", "").await;
        self.status("catch up", |it| {
            it.caught_up && it.revision >= revision && it.phase() != MigrationPhase::Copying
        })
        .await;
        let (source, follower) = (&self.bridge.source, &self.clients[FOLLOWER].world);
        let cuts = follower.hosts().flat_map(|from| source.hosts().map(move |to| (from, to)));
        lock(&self.bridge.state).cuts.extend(cuts);
        let is_replaced = self.draw(4) == 0;
        for (host, disk) in source.hosts().zip(disks) {
            source.kill(host, true);
            disk.crash();
            source.with(host, |it| it.disk = disk);
            if is_replaced {
                let disk = MemDisk::new(self.draw(u64::MAX));
                source.with(host, |it| {
                    it.disk = disk;
                    it.served.clear();
                    it.flags.insert("initial-cluster-token", "replacement".into())
                });
            }
        }
        lock(&source.tokens).clear();
        self.start_machines(SOURCE);
        if is_replaced {
            source.needs_login.store(false, Relaxed);
            self.prepare_source().await;
        }
        // A compaction removes all evidence, except for a key that the follower should have had.
        let mut newest = write("early", "").await;
        let (may_compact, ending) = (newest <= revision, self.draw(3));
        let until = if ending == 0 { revision - 1 } else { revision - 3 + self.draw(30) as i64 };
        while newest < until {
            newest = write("marker", "after").await;
        }
        if ending == 0 {
            write("last", "").await;
        } else if ending == 1 && may_compact {
            let compact = Command::Compact(CompactRequest { revision: newest, physical: false });
            let _ = self.send(SOURCE, Call::Write(compact)).await;
        }
        lock(&self.bridge.state).cuts.clear();
        let status = self.status("diverge", |it| it.phase() == MigrationPhase::Diverged).await;
        self.recorder().mattered(Fault::Migration);
        let marker =
            RangeRequest { range: KeyRange::single("marker"), revision, ..Default::default() };
        let kept = self
            .views(FOLLOWER)
            .iter()
            .filter_map(|view| view.range(&marker).ok())
            .any(|it| it.kvs.iter().all(|kv| kv.value == "before"));
        check_diverged(kept, true, &status.problem)
    }

    /// Checks the keyspace after it has taken over, and its source after all late requests have arrived.
    pub(super) async fn check_primary(&self) -> Checked {
        let status = self.status("primary", |_| true).await;
        if status.phase() != MigrationPhase::Primary {
            return check_equal(
                "a promotion is refused only during a copy",
                true,
                self.states().iter().any(|it| it.stage.copy().is_some()),
            );
        }
        // The leases of the workload expire, and their deletions reach the watchers.
        let is_gone = async |_| match self.send(FOLLOWER, Call::Range(all_keys())).await? {
            Response::Range(all) if all.kvs.iter().all(|it| it.lease == 0) => {
                Ok(all.header.unwrap_or_default().revision)
            }
            _ => Err(Status::unknown("a lease has not expired")),
        };
        let newest = self.retry(FOLLOWER, "expire", is_gone).await;
        let have_all = async |_| match self.watched.iter().all(|next| next.load(Relaxed) > newest) {
            true => Ok(()),
            false => {
                Err(Status::unknown(format!("watchers are at {:?} of {newest}", self.watched)))
            }
        };
        self.retry(FOLLOWER, "watch", have_all).await;
        let Response::LeaseTtl(idle) = self.call(FOLLOWER, Call::LeaseTtl(IDLE_LEASE.0)).await
        else {
            unreachable!()
        };
        if self.is_source_lost.load(Relaxed) {
            return check_equal("the TTL of a lease that a promotion ends", 0, idle.granted_ttl);
        }
        check_equal("the TTL of a lease without keys", IDLE_LEASE.1, idle.granted_ttl)?;
        self.clients[FOLLOWER].world.pause_us(8 * SECOND).await;
        let _ = self
            .send(
                SOURCE,
                Call::Write(Command::Put(put("late".into(), String::new(), LeaseId::NONE))),
            )
            .await;
        let Response::Range(theirs) = self.call(SOURCE, Call::Range(all_keys())).await else {
            unreachable!()
        };
        check_fenced(theirs.header.unwrap_or_default().revision, status.source_revision)?;
        let at_switch = RangeRequest { revision: status.source_revision, ..all_keys() };
        if let Ok(Response::Range(own)) = self.send(FOLLOWER, Call::Range(at_switch)).await {
            check_equal("the keys at the switch", theirs.kvs, own.kvs)?;
        }
        let users = |side| {
            self.views(side).iter().map(|view| view.auth().clone()).max_by_key(|it| it.revision())
        };
        check_equal("the users and roles", users(SOURCE), users(FOLLOWER))
    }
}
