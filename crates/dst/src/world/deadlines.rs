//! Gives each call its own deadline, and checks that a member ends the calls that outlast its own.

use super::{Application, Process, World};
use crate::ensure;
use crate::kit::raft::Checked;
use crate::kit::seed;
use crate::nemesis::log_uniform;
use crate::plan::{MS, SECOND};
use crate::world::client::CallId;
use quorate_engine::apply::{AppliedBatch, Outcome};
use quorate_engine::core::config::SCAN_MS;
use quorate_engine::types::limits::request_timeout_ms;
use quorate_raft::types::prng::Prng;

/// A call that a member's core has to answer.
pub(super) struct Admission {
    m: usize,
    process: Process,
    /// The number of ticks that the process had handled by then.
    ticks: u64,
}

impl<A: Application> World<A> {
    /// Draws the time after which client `c` cancels the call that it begins now.
    pub(super) fn draw_time_limit_us(&self, c: usize) -> u64 {
        // The liveness checks must know when a call has failed.
        let plan = &self.plan;
        if !plan.has_own_deadlines || !self.chaos.is_on || self.service.phase.is_some() {
            return plan.timeout_us;
        }

        // A replay starts the same calls at the same times.
        let key = seed::at(self.decisions.latency_key, self.now_us);
        let mut rng = Prng::stream(key ^ c as u64, "deadline");
        let draw = rng.next_u64();
        match rng.below(16) {
            // Anywhere between the call's arrival, its commit and its response.
            0 | 1 => 1 + rng.below(MS + plan.round_trips_us(draw)),
            2 | 3 => log_uniform(draw, MS, plan.timeout_us.max(MS)),
            // Half of the clients never wait for long, so that the load continues during an outage.
            4..10 if c % 2 == 1 => {
                request_timeout_ms(plan.election_us() / MS) * MS + rng.below(3 * SECOND)
            }
            _ => plan.timeout_us,
        }
    }

    pub(super) fn record_admission(&mut self, m: usize, call: CallId) {
        let admission = Admission { m, process: self.slots[m].process, ticks: self.live(m).ticks };
        self.calls.admissions.insert(call, admission);
    }

    /// Once a physical compaction has been applied, its call waits for the removal without a timeout.
    pub(super) fn exempt_compactions(&mut self, m: usize, batch: &AppliedBatch<A::Machine>) {
        for entry in &batch.results {
            let is_own = entry.id == self.live(m).member.core.request_id(entry.id.seq);
            if is_own && matches!(entry.result, Ok(Outcome::Compacting)) {
                self.calls.admissions.remove(&entry.id.seq);
            }
        }
    }

    /// Checks a call that its client gives up. The member's time is counted in ticks, because a
    /// paused or starved core cannot answer.
    pub(super) fn check_not_overdue(&mut self, call: CallId) -> Checked {
        let Some(Admission { m, process, ticks }) = self.calls.admissions.remove(&call) else {
            return Ok(());
        };
        let slot = &self.slots[m];
        let Some(live) = slot.live.as_ref().filter(|_| slot.process == process) else {
            return Ok(());
        };

        let config = live.member.core.config();
        let waited_ms = (live.ticks - ticks) * config.tick_ms;
        ensure!(
            waited_ms <= config.request_ms() + 2 * SCAN_MS,
            "request-overdue",
            "member {m} has not answered call {call} for {waited_ms} ms, but its request timeout \
             is {} ms",
            config.request_ms()
        );
        Ok(())
    }
}
