//! Shows the steps of this tier's members to the checkers that all tiers share.
//!
//! Those follow one Raft history. Some scenarios begin another on the same machines, with a restore or
//! `--force-new-cluster`, or start a member that has broken Raft's promises. `Lineage` tells these cases
//! apart by what each member has recovered.

use super::lineage::Lineage;
use super::world::{Machine, Role, World};
use crate::checkers::views::Publication;
use crate::isolation::lock;
use quorate::kv::mvcc::Keyspace;
use quorate_dst::broken;
use quorate_dst::checkers::Checkers;
use quorate_dst::checkers::monitors::Monitors;
use quorate_dst::checkers::steps::Inspection;
use quorate_dst::kit::raft::{Checked, Safety};
use quorate_engine::StateMachine;
use quorate_engine::core::Core;
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::managed::Managed;
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::repair::RepairEvent;
use quorate_engine::transport::{Refusal, RefusalWitness};
use quorate_engine::types::GroupId;
use quorate_engine::witness::{Step, StepWitness};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::store::StoreJob;
use std::any::Any;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};

pub type Witnesses = Vec<Box<dyn Any + Send + Sync>>;

impl World {
    /// Stops checking the present history, because a member returns with less than it has promised.
    pub fn abandon_history(&self) {
        let mut lineage = lock(&self.lineage);
        lineage.number += 1;
        lineage.is_abandoned = true;
    }

    /// Returns the number of the history of a member that has just started, if that is checked.
    fn join_history<M: StateMachine>(&self, host: usize, core: &Core<M>) -> Option<u64> {
        if self.with(host, |machine| machine.is_outsider) {
            return None;
        }

        let config = core.config();
        let is_alone = self.hosts().all(|it| it == host || !self.with(it, |it| it.has_started()));
        let is_forced = self.with(host, |it| it.flags.contains_key("force-new-cluster"));
        let has_other_disk = self.with(host, |it| std::mem::take(&mut it.has_other_disk));
        let is_new = core.status(GroupId::ROOT).is_none_or(|it| it.last <= BOOT_INDEX);

        let mut lineage = lock(&self.lineage);
        let is_same_cluster = *lineage.cluster.get_or_insert(config.cluster) == config.cluster;
        let continues = match lineage.directories.get(&config.node) {
            Some(known) => {
                *known == config.incarnation && !has_other_disk && !(is_forced && is_alone)
            }
            None => is_new,
        };

        if lineage.is_abandoned || !is_same_cluster || !continues {
            // The logs of its peers would be unknown, although they have counted for earlier commits.
            if !is_alone || !is_new && core.root().members.len() > 1 {
                drop(lineage);
                self.recorder.note(|| format!("{host} is in no history that can be checked"));
                is_same_cluster.then(|| self.abandon_history());
                return None;
            }
            self.recorder.note(|| format!("{host} begins a new history"));
            let (number, cluster) = (lineage.number + 1, Some(config.cluster));
            *lineage = Lineage { number, cluster, ..Lineage::default() };
            *lock(&self.checkers) = Checkers::new(Safety::default(), self.plan.drift_ppm());
        }

        lineage.directories.insert(config.node, config.incarnation);
        Some(lineage.number)
    }
}

/// Watches one process.
struct Witness {
    world: Weak<World>,
    host: usize,
    process: u64,
    role: Role,
    /// The number of its history, while that is checked.
    monitors: Mutex<Option<(u64, Monitors)>>,
}

/// Returns the witnesses of a process, whether that runs the server or an application.
pub fn witnesses(world: &Arc<World>, host: usize, process: u64, role: Role) -> Witnesses {
    let world = Arc::downgrade(world);
    let witness = Arc::new(Witness { world, host, process, role, monitors: Mutex::default() });
    let (of_server, of_application) = (witness.clone(), witness.clone());

    let server: StepWitness<Keyspace> = Box::new(move |step| {
        of_server.report(|world| {
            of_server.follow_keyspaces(world, &step)?;
            of_server.inspect(world, step)
        })
    });
    let application: StepWitness<Managed> =
        Box::new(move |step| of_application.report(|world| of_application.inspect(world, step)));
    let refusals: RefusalWitness = Box::new(move |refusal| {
        if let (Some(world), Refusal::ClusterIdMismatch { .. }) = (witness.world.upgrade(), refusal)
        {
            world.with(host, |machine| machine.cluster_id_mismatches += 1);
        }
    });
    vec![Box::new(server), Box::new(application), Box::new(refusals)]
}

impl Witness {
    /// Runs `check`, unless the process is dead. Its task may run on after a power failure.
    fn report(&self, check: impl FnOnce(&World) -> Checked) {
        let is_alive = |machine: &mut Machine| {
            let process = machine.process.as_ref().map(|it| &it.sim_process);
            process.is_some_and(|it| it.number == self.process && !it.is_dead())
        };
        if let Some(world) = self.world.upgrade()
            && world.with(self.host, is_alive)
            && !world.recorder.is_broken()
        {
            world.recorder.check(check(&world));
        }
    }

    fn inspect<M: StateMachine>(&self, world: &World, step: Step<'_, M>) -> Checked {
        let mut monitors = lock(&self.monitors);
        match step {
            Step::Started(engine) if self.role.is_member() => {
                world.with(self.host, |it| {
                    it.process.iter_mut().for_each(|it| it.has_started = true)
                });
                let history = world.join_history(self.host, &engine.core);
                *monitors = history.map(|number| (number, Monitors::default()));
                if world.with(self.host, |machine| machine.may_lose_wal_tail) {
                    lock(&world.checkers).safety.on_tail_lost(engine.core.config().node);
                }
            }
            Step::Executing(effect) => self.follow_effect(world, effect),
            _ => {}
        }

        let current = lock(&world.lineage).number;
        let Some((_, monitors)) = monitors.as_mut().filter(|it| it.0 == current) else {
            return Ok(());
        };
        let (disk, damage) = world.with(self.host, |it| (it.disk.clone(), it.damage));
        let (mut checkers, mut coverage) = (lock(&world.checkers), lock(&world.recorder.coverage));
        let now_us = world.recorder.now_us();

        let mut inspection = Inspection {
            checkers: &mut checkers,
            monitors,
            coverage: &mut coverage,
            now_us,
            m: self.host,
            process: self.process,
            disk: &disk,
            damage,
            is_wiped: false,
        };
        let checked = inspection.check(step).map(drop);
        coverage.collect_at(now_us, self.host);

        if let until_us @ Some(_) = checkers.full_disk_until_us() {
            lock(&world.checker).history.full_disk_until_us = until_us;
        }
        checked
    }

    /// Records what the scenarios wait for or react to.
    fn follow_effect<M: StateMachine>(&self, world: &World, effect: &Effect<M>) {
        match effect {
            Effect::View { .. } => {
                world.on_publication.get().into_iter().for_each(|it| it.notify_one())
            }
            Effect::Report(Event::SnapshotInstalled { .. }) => {
                world.recorder.snapshots.fetch_add(1, Relaxed);
            }
            Effect::Report(Event::Repair(RepairEvent::EntryMissing { silent, .. })) => {
                world.with(self.host, |machine| machine.awaits_answers_of = silent.clone());
            }
            _ => {}
        }
    }

    /// Keeps the workload's model up to date, and compares the member's views with it.
    fn follow_keyspaces(&self, world: &World, step: &Step<'_, Keyspace>) -> Checked {
        match *step {
            Step::Iterated(core, effects) => {
                effects.iter().try_for_each(|effect| self.follow_job(world, core, effect))
            }
            Step::Executing(&Effect::View { group, applied, ref view }) => {
                let is_intact = world.with(self.host, |it| it.damage.is_none());
                let publication = Publication { m: self.host, group, index: applied, view };
                match self.role == Role::Member && is_intact {
                    true => lock(&world.checker).check_publication(&publication),
                    false => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn follow_job(
        &self,
        world: &World,
        core: &Core<Keyspace>,
        effect: &Effect<Keyspace>,
    ) -> Checked {
        let (host, role, now_us) = (self.host, self.role, world.recorder.now_us());
        match effect {
            Effect::Store(StoreJob::Install(step)) => {
                lock(&world.liveness.transfers).record(host, step);
            }
            Effect::State(ApplyWorkerJob::Apply(job)) if role == Role::Member => {
                for entry in &job.entries {
                    let described = lock(&world.checker).on_commit(now_us, job.group, entry)?;
                    if let Some(text) = described {
                        world.recorder.note(|| format!("{host} group {}: {text}", job.group));
                    }
                }
            }
            // Such a member is a cluster of its own until a peer reaches it, which `lost_disk` checks.
            Effect::State(ApplyWorkerJob::Apply(_))
                if role == Role::Wiped && core.root().members.len() == 1 => {}
            Effect::State(ApplyWorkerJob::Apply(job)) if !role.is_member() => {
                let detail = format!("machine {host} with role {role:?} applies {:?}", job.entries);
                return match role {
                    Role::Wiped => broken!("wiped-applies", detail),
                    _ => broken!("foreign-heard", detail),
                };
            }
            _ => {}
        }
        Ok(())
    }
}
