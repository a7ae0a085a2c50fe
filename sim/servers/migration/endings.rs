//! The ways in which a migration ends, and the checks of the final state.

use super::commands::Command::{Abort, ChangePassword, Finish, Forward, Promote, Start, Switch};
use super::faults::ALARM_DELAY_US;
use super::history::{check_aborted, check_diverged, check_equal, check_fenced, check_guarded};
use super::workload::{all_keys, put};
use super::{FOLLOWER, IDLE_LEASE, RIVAL, SOURCE, Scenario, commands};
use crate::checkers::call::Call;
use crate::isolation::lock;
use crate::plan::SECOND;
use crate::servers::checker::Response;
use crate::servers::select::{First, race};
use madsim::task::JoinHandle;
use quorate::api::proto::etcdserverpb::AlarmRequest;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::{MigrationPhase, MigrationPromoteRequest};
use quorate::kv::auth::AuthState;
use quorate::kv::types::command::{CompactRequest, RangeRequest};
use quorate::kv::types::{Command, KeyRange, LeaseId};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::rule;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use tonic::Status;

impl Scenario {
    /// Takes the migration to its end, from wherever the operators and the faults have left it.
    pub(super) async fn conclude(&self, writers: Vec<JoinHandle<()>>) -> Checked {
        if self.is_source_lost() {
            let promote = async |host| match self.give(Promote, FOLLOWER, host).await {
                Err(status) if status.message().contains("only a part") => Ok(()),
                promoted => promoted,
            };
            self.retry(FOLLOWER, "promote", promote).await;
        } else {
            self.check_not_lost().await?;
            if self.deck.contains(&ChangePassword) {
                self.restore_passwords().await;
            }
            for side in self.followers() {
                self.abort(side).await?;
            }
            if self.is_source_restored.load(Relaxed) || self.primary() == Some(RIVAL) {
                self.stop_clients(writers).await?;
                return self.check_second_follower().await;
            }
            self.repeat(Start, FOLLOWER).await;
            if self.primary().is_none() && !self.is_disarmed.load(Relaxed) && self.draw(2) == 0 {
                self.back_up_source();
                self.sleep_us(self.draw(3 * SECOND)).await;
                self.stop_clients(writers).await?;
                return self.check_divergence().await;
            }
            self.repeat(Switch, FOLLOWER).await;
        }
        self.recorder().mattered(Fault::Migration);
        self.sleep_us(self.draw(2 * SECOND)).await;
        self.stop_clients(writers).await?;
        match self.is_disarmed.load(Relaxed) {
            true => self.check_guard().await?,
            false => self.check_primary().await?,
        }
        if !self.has_taken_over(FOLLOWER) {
            return Ok(());
        }
        self.check_finish_refused().await?;
        self.retry(FOLLOWER, "finish", |host| self.give(Finish, FOLLOWER, host)).await;
        let migration = lock(&self.newest)[FOLLOWER].migration.clone().expect("it has taken over");
        check_equal("the password after the finish", "", &migration.source.password)
    }

    /// Checks that a source which runs is not taken for lost, whatever the follower's stage, password and proxy.
    async fn check_not_lost(&self) -> Checked {
        self.call(SOURCE, Call::Range(all_keys())).await;
        // The wrong revision is the last reason for a refusal.
        let request =
            MigrationPromoteRequest { keyspace: self.request().keyspace, ..Default::default() };
        let client = &self.clients[FOLLOWER];
        let proxy_refuses = self.draw(2) == 0;
        lock(&self.bridge.state).proxy_refuses = proxy_refuses;
        let answer = client.attempt(self.admin(FOLLOWER, client.any_host()).promote(request)).await;
        self.bridge.heal();

        let is_lost = answer.is_err_and(|status| status.message().contains("--last-revision"));
        check_equal("a running source counts as lost", false, is_lost)
    }

    /// Checks that only `--force` ends the checks of a source that runs.
    async fn check_finish_refused(&self) -> Checked {
        // An operator's forced finish may have come first.
        if !self.is_source_intact() || self.deck.contains(&Finish) {
            return Ok(());
        }

        let client = &self.clients[FOLLOWER];
        let mut admin = self.admin(FOLLOWER, client.any_host());
        let answer = client.attempt(admin.finish(self.request())).await;
        check_equal("a finish beside a running source succeeds", false, answer.is_ok())
    }

    /// Checks that a follower shows the rival's fence, and forwards no write once that is disarmed.
    async fn check_second_follower(&self) -> Checked {
        // A keyspace that has never followed takes its own writes.
        if !self.is_source_intact() || self.stage(FOLLOWER).is_none() {
            return Ok(());
        }

        let migration = lock(&self.newest)[FOLLOWER].migration.clone();
        let forwards = migration.is_some_and(|it| it.is_active() && it.stage.forwards());
        if forwards && !self.is_disarmed.load(Relaxed) {
            let list = async |host| {
                MaintenanceClient::new(self.channel(FOLLOWER, host))
                    .alarm(AlarmRequest::default())
                    .await
            };
            let listed = self.retry(FOLLOWER, "list the alarms", list).await.into_inner().alarms;
            check_equal("the rival's fence is hidden", false, listed.is_empty())?;
        }

        self.retry(RIVAL, "finish", |host| self.give(Finish, RIVAL, host)).await;
        self.retry(SOURCE, "disarm", |_| self.disarm()).await;
        self.clients[FOLLOWER].world.pause_us(ALARM_DELAY_US).await;

        // The write must fail, whether or not the follower forwards already.
        let client = &self.clients[FOLLOWER];
        let _ = client.attempt(self.give(Forward, FOLLOWER, client.any_host())).await;
        let write = Command::Put(put("second".into(), String::new(), LeaseId::NONE));
        let answer = self.send(FOLLOWER, Call::Write(write)).await;
        check_equal("a write to the rival's old source succeeds", false, answer.is_ok())
    }

    /// Checks that a disarmed source gets its fence back, and that its writes are reported.
    async fn check_guard(&self) -> Checked {
        let migration = lock(&self.newest)[FOLLOWER].migration.clone().expect("it has taken over");
        if migration.is_over() {
            return Ok(());
        }
        self.clients[FOLLOWER].world.pause_us(ALARM_DELAY_US).await;
        self.status("fence", |status| {
            status.notes.iter().any(|note| note.contains("refused writes"))
        })
        .await;
        check_guarded(
            lock(&self.newest)[SOURCE].fences.contains(&migration.fence(migration.switches)),
        )?;
        let theirs = self.call(SOURCE, Call::Range(all_keys())).await;
        let is_written =
            theirs.header().map(|header| header.revision) > migration.stage.last_revision();
        self.status("writes", |status| status.problem.contains("lacks its writes") == is_written)
            .await;
        Ok(())
    }

    /// Gives a command until it succeeds, or the side has taken over.
    async fn repeat(&self, command: commands::Command, side: usize) {
        let give = async |host| match self.has_taken_over(side) {
            true => Ok(()),
            false => self.give(command, side, host).await,
        };
        self.retry(side, "a command", give).await;
    }

    /// Aborts any switch, and checks that the source then loses this side's fences.
    async fn abort(&self, side: usize) -> Checked {
        if self.stage(side).is_none() {
            return Ok(());
        }
        self.repeat(Abort, side).await;
        let migration = lock(&self.newest)[side].migration.clone().expect("the side follows");
        if migration.stage.has_taken_over() {
            return Ok(());
        }
        check_aborted(&migration.stage)?;
        let is_standing =
            |switch| lock(&self.newest)[SOURCE].fences.contains(&migration.fence(switch));
        // A backup brings its own alarms back.
        let is_lifted = || !self.is_source_intact() || !(1..=migration.switches).any(is_standing);
        let goal = format!("the end of a fence in stage {:?}", migration.stage);
        let (world, follower) = (&self.clients[side].world, &self.clients[FOLLOWER].world);
        match race(
            world.wait_for(rule!("fence-abandoned"), &goal, is_lifted),
            follower.pause_us(u64::MAX),
        )
        .await
        {
            First::A(checked) => checked,
            First::B(()) => unreachable!("the pause only leaves the verdict to the other wait"),
        }
    }

    async fn stop_clients(&self, writers: Vec<JoinHandle<()>>) -> Checked {
        let world = &self.clients[FOLLOWER].world;
        world.quiet.store(true, Relaxed);
        for writer in writers {
            writer.await.expect("a client does not panic");
            world.liveness.step_done();
        }
        world.join_racers().await;

        // `end_epoch` has checked the calls before an accident.
        self.check_agreement(lock(&self.history).record.check_linearizable().map(drop));
        Ok(())
    }

    /// Puts the source back on older disks, or replaces it with a new cluster, and lets it write another
    /// history. That may be longer, compacted, or end in the same write.
    async fn check_divergence(&self) -> Checked {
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
        self.bridge.cut(|_, _| true);
        let is_replaced = self.draw(4) == 0;
        self.restore_source(is_replaced);
        if is_replaced {
            self.bridge.source.needs_login.store(false, Relaxed);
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
        self.bridge.heal();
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
                self.stage(FOLLOWER).is_some_and(|stage| stage.copy().is_some()),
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
        if self.stage(FOLLOWER).is_some_and(|stage| !stage.is_fenced()) {
            return check_equal("the TTL of a lease that a promotion ends", 0, idle.granted_ttl);
        }
        check_equal("the TTL of a lease without keys", IDLE_LEASE.1, idle.granted_ttl)?;
        if self.is_source_lost() {
            return Ok(());
        }
        self.clients[FOLLOWER].world.pause_us(ALARM_DELAY_US).await;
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
        self.check_users()
    }

    fn check_users(&self) -> Checked {
        let [theirs, own] = [SOURCE, FOLLOWER].map(|side| {
            let all = self.views(side).into_iter().map(|view| view.auth().clone());
            all.max_by_key(|users| users.revision()).expect("a replica has just served a read")
        });
        let requested = &lock(&self.history).roles;
        for (role, _) in requested.iter().filter(|(_, is_promised)| **is_promised) {
            check_equal("a role", Some(role), own.roles().find(|name| *name == role))?;
        }

        // A request that raced with the switch may have changed only one side.
        let has_role = |state: &AuthState, role: &String| state.roles().any(|name| name == role);
        let raced = requested.keys().filter(|role| has_role(&theirs, role) != has_role(&own, role));
        let raced: BTreeSet<&String> = raced.collect();
        let changed_users = lock(&self.changed_users);
        if raced.is_empty() && changed_users.is_empty() {
            return check_equal("the users and roles", theirs, own);
        }

        // Leave out those roles and passwords, and the auth revision, which counts their changes.
        let [theirs, own] = [theirs, own].map(|state| {
            let users = Vec::from_iter(state.users().map(|(name, user)| {
                let hash = user.password_hash.clone().filter(|_| !changed_users.contains(name));
                (name.clone(), hash, user.roles.clone())
            }));
            let roles = state.roles().filter(|role| !raced.contains(role));
            let roles = Vec::from_iter(roles.map(|role| (role.clone(), state.permissions(role))));
            (state.is_enabled(), users, roles)
        });
        check_equal("the other users and roles", theirs, own)
    }
}
