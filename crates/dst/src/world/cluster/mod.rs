//! A world without clients or a nemesis, whose caller says what happens next.

pub mod applier;
mod fixtures;
mod members;
mod requests;
mod script;
mod second_copy;

pub use members::KeyValue;
pub use members::{STEP_MS, TestCluster, Tune, dyn_disk, group_ids, new_config, url};
pub use script::{Intercepted, Node, Script, carries};
pub use second_copy::erase_second_copy;

use crate::job::Job;
use crate::kit::invariants::{EVERY_RULE, with_rule_disabled};
use crate::kit::net::Delay;
use crate::kit::raft::{Checked, Safety, Violation};
use crate::plan::Plan;
use crate::world::live_member::{Live, MemberSetup};
use crate::world::{Slot, World};
use crate::{ensure, rule};
use quorate_engine::StateMachine;
use quorate_engine::boot::BootConfig;
use quorate_engine::core::action::{Action, RequestResult, Token};
use quorate_engine::extension::ConfigOf;
use quorate_engine::io::MemDisk;
use quorate_engine::types::{Incarnation, NodeId};

pub struct Cluster<M: StateMachine> {
    pub world: World<Script<M>>,
    /// Whether the invariants apply. Clear it before breaking one on purpose.
    pub is_checked: bool,
    tokens: u64,
}

impl<M: StateMachine> Cluster<M> {
    /// Starts a separate cluster with the limits of a run's `plan`, on fast disks and a fast network.
    pub fn beside(
        plan: &Plan,
        extension: ConfigOf<M>,
        members: impl IntoIterator<Item = (MemberSetup, Incarnation, MemDisk)>,
        tune: impl Fn(&mut BootConfig<M>) + 'static,
    ) -> Result<Self, Violation> {
        Cluster::start(quiet(plan), members, Script { extension, ..Script::new(tune) })
    }

    fn start(
        mut plan: Plan,
        members: impl IntoIterator<Item = (MemberSetup, Incarnation, MemDisk)>,
        script: Script<M>,
    ) -> Result<Self, Violation> {
        let mut slots = Vec::new();
        for (setup, incarnation, disk) in members {
            slots.push(Slot { incarnation, disk, ..Slot::new(&plan, slots.len(), setup) });
        }
        plan.members = slots.len();
        let mut world = World::new(script, Vec::new(), plan, &Job::default());
        let mut nodes: Vec<NodeId> = slots.iter().map(|it| it.node).collect();
        nodes.sort_unstable();
        world.checkers.safety = Safety::new(world.plan.groups, &nodes);
        (world.cluster, world.slots) = (slots[0].setup.cluster, slots);
        world.begin()?;
        (0..nodes.len()).try_for_each(|m| world.dial_all(m))?;
        Ok(Cluster { world, is_checked: true, tokens: 0 })
    }

    /// Calls `step` on the world, without the invariants unless `is_checked` is set.
    pub fn with<T>(&mut self, step: impl FnOnce(&mut World<Script<M>>) -> T) -> T {
        match self.is_checked {
            true => step(&mut self.world),
            false => with_rule_disabled(EVERY_RULE, || step(&mut self.world)),
        }
    }

    pub fn pass(&mut self, us: u64) -> Checked {
        self.with(|world| world.run_until(world.now_us + us))
    }

    /// Runs until `is_done` holds, for at most this many election timeouts. Returns whether it does.
    pub fn within(
        &mut self,
        elections: u64,
        is_done: impl Fn(&World<Script<M>>) -> bool,
    ) -> Result<bool, Violation> {
        self.with(|world| {
            world.run_to(world.now_us + elections * world.plan.election_us(), is_done)
        })
    }

    pub fn elect_leaders(&mut self) -> Checked {
        let is_led =
            self.within(10, |it| it.groups().iter().all(|group| it.leader_of(*group).is_some()))?;
        ensure!(is_led, "no-service", "a separate cluster elected no leader");
        self.pass(self.world.plan.tick_us)
    }

    fn next_token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }

    /// Sends a request to the core of member `m`, and waits for the answer as long as a client would.
    pub fn request(
        &mut self,
        m: usize,
        action: impl FnOnce(Token) -> Action<M>,
    ) -> Result<RequestResult<M>, Violation> {
        let token = self.next_token();
        self.world.deliver(m, action(token));
        self.within(10, |it| it.app.answers.contains_key(&token))?;
        let silent = || Violation {
            rule: rule!("no-service"),
            detail: "a separate cluster gave no answer".into(),
        };
        self.world.app.answers.remove(&token).ok_or_else(silent)
    }

    /// Ends the process of member `m`, and starts another on `disk`.
    pub fn restart_on(&mut self, m: usize, disk: &MemDisk) -> Checked {
        self.with(|world| {
            world.power_off(m);
            world.run_until(world.now_us + world.plan.tick_us)?;
            world.slots[m].disk = disk.clone();
            world.boot(m)?;
            world.dial_all(m)
        })
    }

    pub fn live(&self, m: usize) -> &Live<M> {
        self.world.slots[m].live.as_ref().expect("the member is up")
    }
}

/// Returns `plan` without faults, on fast disks and a fast network.
fn quiet(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    plan.faults.clear();
    plan.is_timed = false;
    (plan.write_us, plan.sync_us, plan.apply_us, plan.turn_us) = (20, 100, 20, 0);
    plan.delay = Delay { min_us: 50, mean_us: 100, tail_one_in: 0, tail_us: 1 };
    plan
}
