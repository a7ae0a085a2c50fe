//! Passes each step of a member to the checkers. Nothing here knows what drives the member.

mod applying;
mod cluster;
mod decisions;
mod durability;
mod events;
mod proposals;
mod replicas;
mod start;
mod wal;

pub use durability::check_locked;
pub use events::reveals_damage;
pub use replicas::check_core_knows;

use super::Checkers;
use super::monitors::Monitors;
use crate::coverage::Coverage;
use crate::faults::Fault;
use crate::kit::raft::{Checked, Violation};
use crate::timed::Task;
use quorate_engine::StateMachine;
use quorate_engine::core::Core;
use quorate_engine::core::action::Action;
use quorate_engine::core::effect::Effect;
use quorate_engine::io::MemDisk;
use quorate_engine::types::{Entry, GroupId};
use quorate_engine::witness::Step;
use quorate_raft::Status;

/// No deletion of a workload needs more free space than this.
const NEARLY_FULL_BYTES: u64 = 8 << 20;

/// A process whose step is being checked, with all that its tier knows of it.
pub struct Inspection<'a> {
    pub checkers: &'a mut Checkers,
    pub monitors: &'a mut Monitors,
    pub coverage: &'a mut Coverage,
    pub now_us: u64,
    /// The machine's position in the cluster.
    pub m: usize,
    pub process: u64,
    pub disk: &'a MemDisk,
    /// The fault that has changed synced data on the disk, if any has.
    pub damage: Option<Fault>,
    /// Whether the member has lost its disk, and thereby its right to take part.
    pub is_wiped: bool,
}

/// What a step has revealed, for the checkers of the application.
#[derive(Default)]
pub struct News {
    /// The committed entries that no member had handed to its apply worker before.
    pub commits: Vec<(GroupId, Entry)>,
    /// The groups that no member had created before.
    pub new_groups: Vec<GroupId>,
    /// The replicas that have changed, and lead their groups.
    pub leaders: Vec<(GroupId, Status)>,
}

impl Inspection<'_> {
    pub fn check<M: StateMachine>(&mut self, step: Step<'_, M>) -> Result<News, Violation> {
        let mut news = News::default();
        match step {
            Step::Started(engine) => self.on_start(engine)?,
            Step::Handling(core, action) => self.on_action(core, action),
            Step::Iterated(core, effects) => self.on_iteration(core, effects, &mut news)?,
            Step::WalJobBegins(worker) => self.before_wal_job(worker)?,
            Step::WalJobEnded(worker, result) => self.after_wal_job(worker, result)?,
            Step::WalMaintained(worker, maintenance) => self.after_upkeep(worker, maintenance)?,
            Step::ApplyBegins(worker, step) => self.before_apply_step(&worker.applier, &step)?,
            Step::Applied(worker, effects) => {
                self.after_apply_step(&worker.applier, effects, &mut news)?
            }
            Step::Stored(effects) => self.after_store_step(effects)?,
            Step::Executing(effect) => self.on_effect(effect)?,
        }
        Ok(news)
    }

    fn on_action<M: StateMachine>(&mut self, core: &Core<M>, action: &Action<M>) {
        self.follow_requests(action);
        self.follow_replicas(core, action);
        self.follow_proposals(core, action);
        self.follow_transfers(core, action);
        self.follow_decisions(core, action);
    }

    fn on_iteration<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        effects: &[Effect<M>],
        news: &mut News,
    ) -> Checked {
        // The leader's window for a follower can be full before the follower has all that is in it.
        self.time_memory(Task::Core, || core.disk_backlog_percent() >= 50);
        if core.store_free_bytes() < NEARLY_FULL_BYTES {
            self.checkers.nearly_full_us = Some(self.now_us);
        }

        self.monitors.followed_root = core.applied_index(GroupId::ROOT);
        self.check_replicas(core, effects, news)?;

        let began_ms = std::mem::replace(&mut self.monitors.iteration_began_ms, core.now_ms());
        self.check_forwarding(core, effects)?;
        self.check_proposals(core, effects)?;
        self.check_transfers(core, effects, began_ms)?;
        self.check_decisions(core, effects, began_ms)?;

        effects.iter().try_for_each(|effect| self.check_output(core, effect, news))
    }
}
