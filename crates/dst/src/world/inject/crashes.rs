//! Process faults: crashes, restarts and leadership transfers.

use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::world::{Application, Event, World};
use quorate_engine::core::action::{Action, Token};
use quorate_engine::types::GroupId;

impl<A: Application> World<A> {
    pub(super) fn transfer_to(&mut self, to: usize) {
        let group = self.random_group();
        if let Some(leader) = self.leader_of(group)
            && leader != to
        {
            self.ask_transfer(group, leader, to);
        }
    }

    pub(in crate::world) fn ask_transfer(&mut self, group: GroupId, leader: usize, to: usize) {
        self.report.faults.fired(Fault::Transfer);
        self.note(|| {
            format!("{leader} is asked to transfer the leadership of group {group} to {to}")
        });
        self.chaos.transfer = Some((group, to));
        let to = self.slots[to].node;
        self.deliver_after(1, leader, Action::Transfer { group, token: Token(0), to });
    }

    /// Sets the time at which member `m` restarts, replacing any earlier or later time.
    pub fn schedule_restart(&mut self, m: usize, at_us: u64) {
        let slot = &mut self.slots[m];
        slot.restart_at_us = at_us;
        // An event that comes too early needs no replacement, because `restart` postpones it.
        if slot.restart_event_us.is_none_or(|event_us| at_us < event_us) {
            slot.restart_event_us = Some(at_us);
            self.at(at_us, Event::Restart { m });
        }
    }

    pub(in crate::world) fn crash(&mut self, m: usize, down_us: u64, fault: Fault) {
        if self.slots[m].live.is_none() {
            return;
        }
        self.report.faults.fired(fault);
        self.report.faults.mattered(fault);
        self.power_off(m);
        self.schedule_restart(m, self.now_us + down_us);
        self.note(|| format!("{m} crashes"));
    }

    /// Arms a crash of member `m`. The member's effects, such as sends and responses, are counted
    /// from now on, and it crashes just before effect number `after` (see `World::crashes_before`).
    pub(super) fn crash_between(&mut self, m: usize, after: u64, down_us: u64) {
        let restart_at_us = self.now_us + down_us;
        let slot = &mut self.slots[m];
        if slot.live.is_some() && slot.armed_disk_fault.is_none() && !slot.wiped {
            slot.crash_in_effects = after;
            slot.restart_at_us = restart_at_us;
            self.report.faults.fired(Fault::CrashBetween);
        }
    }

    /// Arms a power failure between two effects of member `m` (such as a disk write and a send)
    /// that rarely follow each other. This complements `crash_between`, which crashes after a
    /// random number of effects and so nearly always hits a common pair.
    pub(super) fn crash_rare(&mut self, m: usize, draw: u64, down_us: u64) {
        let restart_at_us = self.now_us + down_us;
        let Some(pair) = self.report.effects.rare_pair(draw) else { return };
        let nth = 1 + (draw >> 32) % 3;
        let slot = &mut self.slots[m];
        if slot.live.is_none() || slot.armed_disk_fault.is_some() || slot.wiped {
            return;
        }
        self.report.faults.fired(Fault::CrashRare);
        // Half of the time, inject the same kind of crash again after the restart. Recovering from
        // an unusual crash point may run unusual code too.
        slot.rare_again = (draw >> 40).is_multiple_of(2).then_some(draw >> 1);
        slot.restart_at_us = restart_at_us;
        slot.crash_at_pair = None;
        match pair.1.operation() {
            Some(second) => {
                slot.armed_disk_fault = Some(Fault::CrashRare);
                slot.disk.set_crash_at(pair.0.operation(), second, nth);
            }
            None => slot.crash_at_pair = Some((pair, nth)),
        }
        self.note(|| format!("{m} will crash between {} and {}", pair.0, pair.1));
    }

    /// Called when fault injection ends. Arms one more crash on every running member, between two
    /// effects that rarely follow each other (see `crash_rare`). Does nothing in runs without crash
    /// faults.
    pub fn crash_rarely_at_the_end(&mut self) {
        const CRASHES: [Fault; 4] =
            [Fault::Crash, Fault::CrashInWrite, Fault::CrashBetween, Fault::CrashRare];
        if CRASHES.iter().any(|fault| self.plan.on(*fault)) {
            self.chaos.details = self.plan.stream("crashes-rare");
            for m in self.up() {
                let draw = self.chaos.details.next_u64();
                self.crash_rare(m, draw, self.plan.tick_us);
            }
        }
    }

    pub fn restart(&mut self, m: usize) -> Checked {
        self.slots[m].restart_event_us = None;
        let slot = &self.slots[m];
        if slot.live.is_some() || slot.is_gone() {
            return Ok(());
        }
        let not_before_us = slot.restart_at_us.max(self.chaos.frozen_until_us);
        if not_before_us > self.now_us {
            self.schedule_restart(m, not_before_us);
            return Ok(());
        }
        self.chaos.foreign.remove(&m);
        self.report.restarts += 1;
        if self.plan.on(Fault::Settings) {
            self.report.faults.fired(Fault::Settings);
            self.report.faults.mattered(Fault::Settings);
        }
        self.report.trace.word(m as u64);
        self.boot(m)?;
        if let Some(draw) = self.slots[m].rare_again.take()
            && self.chaos.is_on
        {
            self.crash_rare(m, draw, self.plan.tick_us);
        }
        Ok(())
    }
}
