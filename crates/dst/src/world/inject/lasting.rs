//! Delays syncs, messages and steps by the run's lasting faults.

use crate::faults::Fault;
use crate::timed::Device;
use crate::world::{Application, Event, World};

impl<A: Application> World<A> {
    /// A phase that demands service suspends the episodes of a run that is not timed.
    fn has_lasting_faults(&self) -> bool {
        !self.chaos.lasting.0.is_empty() && (self.plan.is_timed || !self.net.is_fault_free())
    }

    fn count_delays(&mut self, delays: Vec<(Fault, u64)>) -> u64 {
        let counted = |fault| if self.plan.is_timed { fault } else { Fault::Episodes };
        delays.iter().for_each(|(fault, _)| self.report.faults.mattered(counted(*fault)));
        delays.iter().map(|(_, delay_us)| delay_us).sum()
    }

    /// Returns by how much a sync that begins now is delayed.
    pub(in crate::world) fn lasting_sync_us(&mut self, m: usize, device: Device) -> u64 {
        if !self.has_lasting_faults() {
            return 0;
        }
        self.count_delays(self.chaos.lasting.sync_delays(m, device, self.now_us).collect())
    }

    /// Returns by how much a message that is sent now is delayed.
    pub(in crate::world) fn lasting_message_us(&mut self, from: usize, to: usize) -> u64 {
        if !self.has_lasting_faults() {
            return 0;
        }
        let draw = self.decisions.latency_rng.next_u64();
        self.count_delays(
            self.chaos.lasting.message_delays((from, to), self.now_us, draw).collect(),
        )
    }

    /// Returns how long member `m` has to wait for the CPU if it needs it at `at_us`.
    pub(in crate::world) fn cpu_wait_us(&self, m: usize, at_us: u64) -> u64 {
        if self.has_lasting_faults() { self.chaos.lasting.cpu_wait_us(m, at_us) } else { 0 }
    }

    /// Pauses member `m` if it is starved, and has to wait for the CPU now.
    pub(in crate::world) fn starve(&mut self, m: usize) {
        let until_us = self.now_us + self.cpu_wait_us(m, self.now_us);
        let slot = &mut self.slots[m];
        if until_us > slot.paused_until_us.max(self.now_us) {
            (slot.paused_until_us, slot.paused_by) = (until_us, Fault::Starved);
            self.at(until_us, Event::Wake { m });
        }
    }
}
