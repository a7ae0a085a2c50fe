//! Operators who give any command at any time, without waiting for each other or for an answer.

use super::history::check_equal;
use super::{FOLLOWER, RIVAL, SOURCE, Scenario};
use crate::isolation::lock;
use crate::plan::{MS, SECOND, pick};
use crate::servers::select::{First, race};
use quorate::api::proto::etcdserverpb::alarm_request::AlarmAction;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::etcdserverpb::{AlarmRequest, AuthRoleAddRequest, AuthRoleListRequest};
use quorate::api::proto::quorate::{self as pb, MigrationPhase};
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::migration::FORCE_HEADER;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;
use quorate_raft::types::prng::Prng;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tonic::{Request, Status};

const BUMP_REVISION: i64 = 1_000_000;
/// A switch watches the source's clients, compares hashes and may hold for seconds.
pub const COMMAND_US: u64 = 30 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Command {
    Start,
    Stop,
    Forward,
    Switch,
    Abort,
    Promote,
    Finish,
    AddRole,
    ChangePassword,
    ShareToken,
    Disarm,
    BackUpSource,
    RestoreSource,
    LoseSource,
}

/// Draws the commands of a run. A frequent one is listed several times.
pub fn deck(rng: &mut Prng) -> Vec<Command> {
    use Command::*;
    let mut deck = vec![Start, Switch, Switch, AddRole, Promote];
    for (commands, in_eight) in [
        (&[Forward, Forward, Forward, Forward][..], 7),
        (&[Abort, Abort], 5),
        (&[Stop, Start], 2),
        (&[BackUpSource], 4),
        (&[ChangePassword, Start], 2),
        (&[ShareToken, ShareToken], 4),
        (&[Finish], 2),
    ] {
        if rng.chance(in_eight, 8) {
            deck.extend(commands);
        }
    }
    deck
}

/// Draws what may happen to the source. It is lost or restored at most once.
pub fn accident(rng: &mut Prng) -> Option<Command> {
    pick(
        rng,
        &[
            None,
            None,
            Some(Command::Disarm),
            Some(Command::LoseSource),
            Some(Command::RestoreSource),
        ],
    )
}

impl Scenario {
    pub(super) async fn run_operators(self: Arc<Scenario>) -> Checked {
        loop {
            self.sleep_us(self.draw(2 * SECOND)).await;
            if self.is_healed.load(Relaxed) {
                return Ok(());
            }
            self.operate(self.draw(u64::MAX), 24);
        }
    }

    /// Gives one command, through one or two members of any follower. In one of `accident_one_in`
    /// calls, it is the run's accident.
    pub(super) fn operate(self: &Arc<Scenario>, draw: u64, accident_one_in: u64) {
        let mut rng = Prng::new(draw);
        let accident = self.accident.filter(|_| rng.chance(1, accident_one_in));
        let drawn = accident.unwrap_or_else(|| pick(&mut rng, &self.deck));
        for _ in 0..rng.between(1, 2) {
            let side = rng.between(FOLLOWER as u64, self.clients.len() as u64 - 1) as usize;
            let command =
                if self.stage(side).is_none() && rng.chance(7, 8) { Command::Start } else { drawn };
            let (scenario, delay_us) = (self.clone(), rng.below(2) * rng.below(10 * MS));
            self.recorder().fired(Fault::OperatorStep);
            self.spawn_racer(async move {
                scenario.sleep_us(delay_us).await;
                let given = scenario.give(command, side, scenario.clients[side].any_host());
                if let First::A(Ok(())) = race(given, scenario.sleep_us(COMMAND_US)).await {
                    scenario.recorder().mattered(Fault::OperatorStep);
                }
                Ok(())
            });
        }
    }

    pub(super) async fn give(
        &self,
        command: Command,
        side: usize,
        host: usize,
    ) -> Result<(), Status> {
        self.recorder().note(|| format!("operator: {command:?} at side {side}, machine {host}"));
        let (mut admin, request) = (self.admin(side, host), self.request());
        // The checks know of one accident, which comes before a takeover.
        let is_source_needed =
            self.stage(FOLLOWER).is_some() && self.primary().is_none() && self.is_source_intact();
        let mut outcome = Ok(());
        match command {
            Command::Start => outcome = self.start(side, host).await,
            Command::Stop => outcome = admin.stop(request).await.map(drop),
            Command::Forward => outcome = admin.forward(request).await.map(drop),
            Command::Switch => outcome = self.switch(side, host).await,
            Command::Abort => outcome = admin.abort(request).await.map(drop),
            Command::Finish => {
                outcome = admin.finish(self.sometimes_forced(request)).await.map(drop)
            }
            Command::ChangePassword => outcome = self.set_password(side, self.draw(2)).await,
            Command::ShareToken => outcome = self.share_token().await,
            Command::Disarm => outcome = self.disarm().await,
            Command::AddRole if self.primary().is_none() => outcome = self.add_role().await,
            // With this command, the operator vouches that no other cluster is writable.
            Command::Promote if side == FOLLOWER && self.is_source_lost() => {
                outcome = self.promote(host).await
            }
            Command::BackUpSource => self.back_up_source(),
            Command::RestoreSource if is_source_needed => self.restore_source(false),
            Command::LoseSource if is_source_needed => self.lose_source(),
            Command::AddRole | Command::Promote | Command::RestoreSource | Command::LoseSource => {}
        }
        self.recorder().note(|| {
            format!("operator: {command:?}: {:?}", outcome.as_ref().map_err(Status::message))
        });
        outcome
    }

    fn sometimes_forced<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if self.draw(2) == 0 {
            request.metadata_mut().insert(FORCE_HEADER, "true".parse().expect("a valid value"));
        }
        request
    }

    async fn start(&self, side: usize, host: usize) -> Result<(), Status> {
        let all_keyspaces = self.has_all_keyspaces && self.stage(side).is_none();
        let [theirs, own] = if all_keyspaces { [DEFAULT_KEYSPACE; 2] } else { self.keyspaces };
        let (user, password) = self.login(side).unwrap_or_default();
        let request = pb::MigrationStartRequest {
            keyspace: own.into(),
            endpoints: self.bridge.source.hosts().map(|host| host.to_string()).collect(),
            source_keyspace: theirs.into(),
            all_keyspaces,
            user,
            password,
            ..Default::default()
        };
        self.admin(side, host).start(request).await.map(drop)
    }

    async fn switch(&self, side: usize, host: usize) -> Result<(), Status> {
        let ignore_other_clients = self.do_writers_stay || side == RIVAL;
        self.have_readers_moved.store(true, Relaxed);
        self.have_writers_moved.fetch_or(!ignore_other_clients, Relaxed);
        let request =
            pb::MigrationSwitchRequest { keyspace: self.request().keyspace, ignore_other_clients };
        let mut answer = self.admin(side, host).switch(request.clone()).await;
        // The rival's watch counts as a client, which the operator knows to be harmless.
        if answer.as_ref().is_err_and(|status| status.message().contains("has other clients"))
            && self.stage(RIVAL).is_some()
        {
            let request = pb::MigrationSwitchRequest { ignore_other_clients: true, ..request };
            answer = self.admin(side, host).switch(request).await;
        }
        let Err(status) = answer else { return Ok(()) };
        if status.code() == tonic::Code::DataLoss && !self.is_source_lost() {
            self.check_agreement(check_equal("the hash at the switch", "equal", status.message()));
        }
        // A switch that began is progress, even if it was aborted.
        if status.message().contains("was aborted") {
            self.clients[FOLLOWER].world.liveness.step_done();
        }
        Err(status)
    }

    pub(super) async fn disarm(&self) -> Result<(), Status> {
        let mut source =
            MaintenanceClient::new(self.channel(SOURCE, self.clients[SOURCE].any_host()));
        for alarm in source.alarm(AlarmRequest::default()).await?.into_inner().alarms {
            if !self.is_disarmed.swap(true, Relaxed) {
                self.end_epoch();
                let revision = lock(&self.newest)[SOURCE].revision;
                lock(&self.history).split_after(revision);
            }
            let action = AlarmAction::Deactivate as i32;
            source
                .alarm(AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm })
                .await?;
        }
        Ok(())
    }

    async fn promote(&self, host: usize) -> Result<(), Status> {
        let mut admin = self.admin(FOLLOWER, host);
        let status = admin.status(self.request()).await?.into_inner();
        if status.phase() == MigrationPhase::Primary {
            return Ok(());
        }
        let (keyspace, last_revision) = (status.keyspace, status.revision);
        lock(&self.history).promotions.push(last_revision + 1..last_revision + BUMP_REVISION);
        admin
            .promote(pb::MigrationPromoteRequest {
                keyspace,
                last_revision,
                bump_revision: BUMP_REVISION,
            })
            .await
            .map(drop)
    }

    /// Records the revisions that a promotion has skipped.
    pub(super) fn note_promotion(&self, last_revision: i64) {
        let mut history = lock(&self.history);
        history.lost = last_revision + 1..last_revision + BUMP_REVISION;
        history.compacted = history.lost.end;
    }

    /// Adds a role, which the follower must have by the time it takes over.
    pub(super) async fn add_role(&self) -> Result<(), Status> {
        let (side, name) = (self.reading_side(), format!("role-{}", self.draw(u64::MAX)));
        lock(&self.history).roles.insert(name.clone(), false);
        let channel = self.channel(side, self.clients[side].any_host());
        let mut auth = AuthClient::new(channel);
        auth.role_add(AuthRoleAddRequest { name: name.clone() }).await?;
        // A fence does not stop the changes of users that bypass the follower.
        let is_promised = side == FOLLOWER || !self.have_readers_moved.load(Relaxed);
        lock(&self.history).roles.insert(name.clone(), is_promised);
        let roles = auth.role_list(AuthRoleListRequest {}).await?.into_inner().roles;
        self.check_agreement(check_equal(
            "a role that was just added",
            true,
            roles.contains(&name),
        ));
        Ok(())
    }

    pub(super) fn back_up_source(&self) {
        let source = &self.bridge.source;
        let disks = source.hosts().map(|host| source.with(host, |machine| machine.disk.fork()));
        *lock(&self.backup) = (disks.collect(), lock(&self.history).newest);
    }

    /// Puts the source back on its backup, or replaces it with a new cluster. The clients' history ends.
    pub(super) fn restore_source(&self, is_replaced: bool) {
        self.end_epoch();
        self.is_source_restored.store(true, Relaxed);
        self.clients[FOLLOWER].world.quiet.store(true, Relaxed);

        let (disks, revision) = std::mem::take(&mut *lock(&self.backup));
        lock(&self.history).split_after(if is_replaced { 0 } else { revision });

        let source = &self.bridge.source;
        for (host, disk) in source.hosts().zip(disks) {
            source.kill(host, true);
            disk.crash();
            source.with(host, |machine| {
                machine.exchange_disk(disk);
                if is_replaced {
                    machine.disk = MemDisk::new(self.draw(u64::MAX));
                    machine.flags.insert("initial-cluster-token", "replacement".into());
                }
            });
        }
        lock(&source.tokens).clear();
        self.start_machines(SOURCE);
    }

    fn lose_source(&self) {
        self.end_epoch();
        let source = &self.bridge.source;
        source.is_lost.store(true, Relaxed);
        source.hosts().for_each(|host| source.kill(host, true));
        self.have_readers_moved.store(true, Relaxed);
        self.have_writers_moved.store(true, Relaxed);
    }

    fn end_epoch(&self) {
        let record = std::mem::take(&mut lock(&self.history).record);
        self.recorder().check(record.check_linearizable().map(drop));
        self.epoch.fetch_add(1, Relaxed);
    }
}
