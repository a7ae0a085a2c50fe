//! Faults that last about a round trip: a burst of conflicting calls, and one late message or step.
//!
//! None is a failure, so every invariant must hold. They put a request into the short time in which a
//! wrong order can do harm.

use crate::faults::{Act, Fault};
use crate::kit::raft::Checked;
use crate::kit::seed;
use crate::plan::pick;
use crate::world::client::Open;
use crate::world::live_member::Work;
use crate::world::{Application, CallKind, Event, Probe, World};
use quorate_engine::codec::command_batch::COMMANDS_MAX;
use quorate_engine::types::GroupId;
use quorate_raft::types::prng::Prng;

/// Longer than a call takes to reach its member.
const FLOOD_US: u64 = 1_000;
const HELD_WORK: &[Work] =
    &[Work::Log, Work::State, Work::Store, Work::Apply, Work::Publish, Work::Release];

impl<A: Application> World<A> {
    /// Sends one call of a burst, and schedules the others.
    pub(super) fn burst(&mut self, member: usize, draw: u64, calls: u64) {
        self.report.faults.fired(Fault::Burst);
        let (mut shared, mut own) = (Prng::new(draw), Prng::new(seed::at(draw, calls)));
        let Some(c) = shared.next_u64().checked_rem(self.clients.len() as u64) else { return };
        // Most calls conflict in one group. The others keep a second apply thread busy.
        let group = pick(if own.chance(3, 4) { &mut shared } else { &mut own }, &self.groups());
        let through = if own.chance(1, 3) { member } else { self.any_member(&mut own) };
        let kind = pick(&mut own, &[CallKind::Write, CallKind::Write, CallKind::Read]);
        let gap_us = own.below(1 + self.plan.round_trips_us(draw) / 2);
        self.start_racing_call(c as usize, through, group, kind, own);
        if calls > 1 {
            self.after(gap_us, Event::Act { act: Act::Burst { member, draw, calls: calls - 1 } });
        } else if shared.chance(1, 4) && self.is_member(member) {
            self.flood(c as usize, member, group, shared);
        }
    }

    /// Sends writes that one iteration of the core receives together, to get command batches of any size.
    fn flood(&mut self, c: usize, m: usize, group: GroupId, mut rng: Prng) {
        let paused_until_us = &mut self.slots[m].paused_until_us;
        *paused_until_us = (self.now_us + FLOOD_US).max(*paused_until_us);
        self.after(FLOOD_US, Event::Wake { m });

        let full = COMMANDS_MAX as u64;
        let sizes = [(2, 4), (2, 4), (2, 8), (2, 8), (2, 32), (32, full), (full, full + 8)];
        let (least, most) = pick(&mut rng, &sizes);
        // A write that needs its own entry would end the batch.
        let are_mixed = rng.chance(1, 2) && least < full;
        for _ in 0..rng.between(least, most) {
            let call = match are_mixed {
                true => A::racing_call(self, c, group, CallKind::Write, Prng::new(rng.next_u64())),
                false => A::probe(self, group, Probe::Write("service")),
            };
            self.start_extra_call(c, m, group, call);
        }
    }

    /// Reads through any member as soon as a burst's write is acknowledged.
    pub(in crate::world) fn read_after(&mut self, c: usize, write: &Open<A::Call>) {
        self.report.faults.mattered(Fault::Burst);
        if self.chaos.is_on && self.service.phase.is_none() && self.groups().contains(&write.group)
        {
            let mut rng = Prng::new(self.decisions.latency_rng.next_u64());
            let through = self.any_member(&mut rng);
            self.start_racing_call(c, through, write.group, CallKind::Read, rng);
        }
    }

    fn any_member(&self, rng: &mut Prng) -> usize {
        rng.below(self.slots.len() as u64) as usize
    }

    fn start_racing_call(&mut self, c: usize, m: usize, group: GroupId, kind: CallKind, rng: Prng) {
        if self.is_member(m) {
            let call = A::racing_call(self, c, group, kind, rng);
            self.start_extra_call(c, m, group, call);
        }
    }

    pub(super) fn cancel_calls(&mut self, member: usize) -> Checked {
        self.report.faults.fired(Fault::Cancel);
        for c in 0..self.clients.len() {
            let at_member = self.clients[c].open.iter().filter(|(_, open)| open.member == member);
            for call in Vec::from_iter(at_member.map(|(call, _)| *call)) {
                self.report.faults.mattered(Fault::Cancel);
                self.give_up(c, call)?;
            }
        }
        Ok(())
    }

    /// A connection keeps its order, so the messages behind the held one wait too.
    pub(super) fn hold_message(&mut self, from: usize, to: usize, draw: u64) {
        self.report.faults.fired(Fault::HeldMessage);
        let until_us = self.now_us + self.plan.round_trips_us(draw);
        self.net.clog(self.now_us, from, to, until_us, Fault::HeldMessage);
    }

    pub(super) fn hold_worker(&mut self, member: usize, draw: u64) {
        let Some(live) = &mut self.slots[member].live else { return };
        self.report.faults.fired(Fault::HeldWorker);
        live.held_work =
            Some((pick(&mut Prng::new(draw), HELD_WORK), self.plan.round_trips_us(draw)));
    }

    /// Returns for how long this step of the member is held back, if it is.
    pub(in crate::world) fn take_hold_us(&mut self, m: usize, work: Work) -> Option<u64> {
        let (_, for_us) = self.live(m).held_work.take_if(|(held, _)| *held == work)?;
        self.report.faults.mattered(Fault::HeldWorker);
        Some(for_us)
    }
}
