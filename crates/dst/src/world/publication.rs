//! Executes the effects of the apply worker's steps, in every order that its threads allow.
//!
//! What a thread executes under the worker's lock stays in the order of the steps. It publishes a held
//! group's batch without the lock, so it can be preempted before any of those effects, or before it
//! releases the group.

use super::live_member::{Live, Publishing, Work};
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::world::{Application, Event, World};
use quorate_engine::StateMachine;
use quorate_engine::types::GroupId;

/// In a plan that holds workers back, a thread is preempted in one of this many publications.
const PREEMPTED_ONE_IN: u64 = 4;

impl<M: StateMachine> Live<M> {
    /// Returns the groups that a thread has applied, and has not yet published and released.
    pub(super) fn unpublished(&self) -> Vec<GroupId> {
        let preempted = self.preempted.iter().map(|(_, rest)| rest);
        self.publishing.iter().chain(preempted).filter_map(|step| step.held).collect()
    }
}

impl<A: Application> World<A> {
    pub(super) fn publish_next(&mut self, m: usize) -> Checked {
        let step = self.live(m).publishing.pop_front().expect("each event has its effects");
        self.publish(m, step)
    }

    /// Continues the thread whose preemption ends first.
    pub(super) fn resume_publication(&mut self, m: usize) -> Checked {
        let preempted = &mut self.live(m).preempted;
        let first = (0..preempted.len()).min_by_key(|at| preempted[*at].0);
        let (_, rest) = preempted.remove(first.expect("each event has its effects"));
        self.publish(m, rest)
    }

    fn publish(&mut self, m: usize, step: Publishing<A::Machine>) -> Checked {
        let Publishing { mut effects, unlocked, held } = step;
        let Some(group) = held else {
            self.live(m).busy[1] = false;
            return self.perform(m, effects);
        };
        if let Some(for_us) = self.draw_preemption_us(m) {
            let unlocked = self.decisions.latency_rng.between(0, unlocked as u64) as usize;
            let rest =
                Publishing { effects: effects.split_off(effects.len() - unlocked), unlocked, held };
            let (at_us, p) = (self.now_us + for_us, self.slots[m].process);
            self.live(m).preempted.push((at_us, rest));
            self.at(at_us, Event::Work { m, p, work: Work::Release });
        } else {
            let now_ms = self.slots[m].now_ms(self.now_us);
            self.live(m).member.state.release(group, now_ms);
        }
        self.perform(m, effects)
    }

    fn draw_preemption_us(&mut self, m: usize) -> Option<u64> {
        let (is_calm, rng) = (self.net.is_fault_free(), &mut self.decisions.latency_rng);
        if self.plan.draws(Fault::HeldWorker) && !is_calm && rng.chance(1, PREEMPTED_ONE_IN) {
            return Some(1 + self.plan.round_trips_us(rng.next_u64()) / 8);
        }
        self.take_hold_us(m, Work::Release)
    }
}
