//! Turns a plan into that of a timed run.

use super::{Device, LastingFault, LastingFaults};
use crate::faults::Fault;
use crate::plan::{MS, Plan, SECOND, TICK_US_MAX, pick};

/// The faults of an ordinary run that cost no time.
const HARMLESS: [Fault; 2] = [Fault::Settings, Fault::ClockOffset];

/// Long enough for a request that begins after the last fault's beginning to reach its timeout.
const ELECTION_TIMEOUTS_PER_RUN: u64 = 24;

pub(super) const LARGE_VALUE_BYTES: usize = 16 << 10;

impl Plan {
    /// Replaces the plan's faults with lasting ones, unless it has some, and lightens its load.
    pub fn make_timed(&mut self) {
        let rng = &mut self.stream("timed-plan");
        self.is_timed = true;

        self.aimed.clear();
        self.faults
            .retain(|fault, is_on| *is_on && (fault.is_lasting() || HARMLESS.contains(fault)));
        if !self.faults.keys().any(|fault| fault.is_lasting()) {
            // Every write needs the WAL, so its delays meet the most code.
            let weighted = [&Fault::LASTING[..], &[Fault::SlowWal, Fault::StutteringWal]].concat();
            for _ in 0..pick(rng, &[0, 0, 1, 1, 1, 1, 2, 2, 3]) {
                self.faults.insert(pick(rng, &weighted), true);
            }
        }

        // Tiny limits add round trips, snapshots and waits for checkpoints, which the bounds leave out.
        self.append_bytes = 1 << 20;
        self.inflight_appends = quorate_raft::Bounds::default().inflight_appends_max;
        self.log_cache_bytes = 1 << 20;
        self.cache_bytes = self.cache_bytes.max(1 << 20);
        self.trim_keep_entries = 5_000;
        self.woken_per_tick = 512;
        self.segment_bytes = 256 << 10;
        self.quota_bytes = 0;

        // Without pre-vote, random timeouts decide an election, and no time is certain to be enough.
        self.pre_vote = true;
        self.delay.tail_one_in = 0;
        self.apply_us = self.apply_us.min(300);
        self.turn_us = 30;

        self.tick_us = self.advised_tick_us();
        self.chaos_us = ELECTION_TIMEOUTS_PER_RUN * self.election_us();
        self.branch_end_us = 0;

        // A store's disk delays nobody until the writes that it has not saved fill their memory.
        let is_store = |it: &LastingFault| it.device() == Some(Device::Store);
        let has_bad_store = LastingFaults::of(self).0.iter().any(is_store);
        let bytes = pick(rng, &[64, 1_000, 1_000, LARGE_VALUE_BYTES]);
        self.value_bytes_max = if has_bad_store { LARGE_VALUE_BYTES } else { bytes };
        self.wal_tail_bytes = 64 << 10;

        self.clients = self.clients.min(3);
        self.keepers = pick(rng, &[0, 3, 3, 3]);
        self.think_us = 3 * self.tick_us;
        self.has_own_deadlines = false;
        self.timeout_us = self.request_timeout_us() + 3 * self.election_us();
    }

    /// Returns the default heartbeat interval, or a longer one if the whole cluster is always slow. The
    /// manual advises an election timeout of five round trips.
    fn advised_tick_us(&self) -> u64 {
        let mut round_trip_us = 0;
        for lasting in LastingFaults::of(self).0 {
            let is_steady =
                matches!(lasting.fault, Fault::SlowWal | Fault::Starved | Fault::DistantLink);
            if is_steady && lasting.is_everywhere(self.members) {
                round_trip_us += 2 * lasting.delay_us;
            }
        }

        let tick_us = 5 * round_trip_us / u64::from(self.election_ticks);
        tick_us.next_multiple_of(MS).clamp(100 * MS, TICK_US_MAX)
    }

    /// Returns the time after which a member must end a request, as `docs/reference/limits.md` states.
    pub fn request_timeout_us(&self) -> u64 {
        5 * SECOND + 2 * self.election_us()
    }
}
