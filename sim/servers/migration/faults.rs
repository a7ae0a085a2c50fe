//! Directs each action of the nemesis to one of the clusters, or to the bridge between them.

use super::{FOLLOWER, SOURCE, Scenario};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::nemesis;
use crate::servers::world::Role;
use quorate_dst::faults::Act;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The longest detour of a request about alarms.
pub const ALARM_DELAY_US: u64 = 8 * SECOND;

impl Scenario {
    pub(super) fn inject(self: &Arc<Scenario>, act: Act, number: u64) {
        match act {
            Act::Burst { draw, calls, .. } => {
                // A reset at a random time rarely interrupts a forwarded write.
                if (number >> 32).is_multiple_of(4) && !self.is_healed.load(Relaxed) {
                    lock(&self.bridge.state).loses_reply = true;
                }
                self.burst(draw, calls)
            }
            Act::Operate { draw, .. } => self.operate(draw, 2),
            Act::Heal => {
                self.bridge.heal();
                self.clients.iter().for_each(|side| nemesis::carry_out(&side.world, act, number));
            }
            _ if (number >> 32).is_multiple_of(2) && self.inject_between(act) => {}
            _ => {
                let side = [SOURCE, FOLLOWER][(number >> 33) as usize % 2];
                let world = &self.clients[side].world;
                self.recorder().note(|| format!("that is on side {side}"));
                nemesis::carry_out(world, act.among(world.plan.members), number);
            }
        }
    }

    /// Returns false if `act` does not concern links.
    fn inject_between(&self, act: Act) -> bool {
        match act {
            Act::Partition { .. } => self.bridge.cut(|_, _| true),
            Act::OneWay { from, .. } => self.bridge.cut(|follower, _| follower == from),
            Act::IsolateLeader => {
                let leader = self.bridge.source.leader();
                self.bridge.cut(|_, source| Some(source) == leader);
            }
            Act::Reset { .. } => lock(&self.bridge.state).resets += 1,
            Act::SlowLink { .. } => lock(&self.bridge.state).alarm_delay_us = ALARM_DELAY_US,
            Act::HoldMessage { draw, .. } => {
                let for_us = self.bridge.source.round_trips_us(draw);
                self.bridge.hold.set(draw % 8, for_us);
            }
            _ => return false,
        }
        self.recorder().note(|| "that is between the clusters".into());
        true
    }

    /// Lets requests, a command or a fault race with a change of stage, as a branch of the search does.
    pub(super) fn race_with_change(self: &Arc<Scenario>) {
        let world = &self.clients[FOLLOWER].world;
        let draw = self.draw(u64::MAX);
        let burst = (self.draw(4) > 0).then_some(Act::Burst { member: 0, draw, calls: 8 });
        let other = match self.draw(4) {
            0 => Some(Act::Operate { member: 0, draw }),
            1 | 2 => nemesis::any_act(world, draw),
            _ => None,
        };
        for act in burst.into_iter().chain(other) {
            let (scenario, delay_us) = (self.clone(), self.draw(2) * self.draw(12 * MS));
            self.spawn(async move {
                scenario.sleep_us(delay_us).await;
                if !scenario.is_healed.load(Relaxed) || matches!(act, Act::Burst { .. }) {
                    scenario.recorder().note(|| format!("nemesis: {act:?}"));
                    scenario.inject(act, draw);
                }
                Ok(())
            });
        }
    }

    /// Starts the side's machines, except those that run or that a fault will restart.
    pub(super) fn start_machines(&self, side: usize) {
        let world = &self.clients[side].world;
        for host in world.hosts().filter(|_| !world.is_lost.load(Relaxed)) {
            if world.with(host, |machine| machine.process.is_none() && !machine.busy) {
                world.start(host, Role::Operated);
            }
        }
    }

    /// Ends all faults, and waits for the operators' commands.
    pub(super) async fn heal(&self) {
        self.is_healed.store(true, Relaxed);
        self.bridge.heal();
        for (side, client) in self.clients.iter().enumerate() {
            nemesis::heal(&client.world).await;
            self.start_machines(side);
        }
        self.clients[FOLLOWER].world.join_racers().await;
    }
}
