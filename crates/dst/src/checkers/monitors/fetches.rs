//! Checks that a member gives up a Raft snapshot whose chunks do not arrive. Until then, its replica
//! accepts no entries and cannot campaign.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;

/// The time without progress after which a member aborts a fetch, at the default election timeout.
pub const IDLE_MS: u64 = 20_000;
/// That time grows to this many election timeouts.
const IDLE_ELECTIONS: u64 = 20;
/// The time that a member may allow once a chunk has arrived twice, which shows a narrow link.
const NARROW_IDLE_MS: u64 = 60_000;

#[derive(Default)]
pub struct Fetches {
    /// Whether any fetch began, or received or installed a chunk, in this iteration.
    pub has_advanced: bool,
    /// Whether this iteration requests a chunk.
    pub has_requested: bool,
    /// The time of this iteration's first tick. Only a tick repeats a request.
    pub tick_ms: Option<u64>,
    advanced_ms: u64,
    /// The number of chunks that have arrived and were not installed.
    surplus: u64,
}

impl Fetches {
    pub fn on_chunk_arrived(&mut self) {
        self.has_advanced = true;
        self.surplus += 1;
    }

    pub fn on_chunk_installed(&mut self) {
        self.has_advanced = true;
        self.surplus = self.surplus.saturating_sub(1);
    }

    pub fn end_iteration(&mut self, m: usize, now_ms: u64, election_ms: u64) -> Checked {
        let advanced_ms = if self.has_advanced { now_ms } else { self.advanced_ms };
        let next = Fetches { advanced_ms, surplus: self.surplus, ..Fetches::default() };
        let ended = std::mem::replace(self, next);

        let idle_ms = ended.tick_ms.unwrap_or(0).saturating_sub(advanced_ms);
        let floor_ms = if ended.surplus > 0 { NARROW_IDLE_MS } else { IDLE_MS };
        ensure!(
            !ended.has_requested || idle_ms < floor_ms.max(IDLE_ELECTIONS * election_ms),
            "no-service",
            "member {m} still requests a chunk, although no Raft snapshot has advanced for {idle_ms} ms"
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    for (election_ms, surplus, limit_ms) in
        [(200, 0, 20_000), (5_000, 0, 100_000), (200, 1, 60_000)]
    {
        control("no-service", |corrupt| {
            let mut monitor = Fetches { has_advanced: true, surplus, ..Fetches::default() };
            monitor.end_iteration(0, 1, election_ms)?;
            let now_ms = limit_ms + u64::from(corrupt);
            let mut monitor = Fetches { has_requested: true, tick_ms: Some(now_ms), ..monitor };
            monitor.end_iteration(0, now_ms, election_ms)
        });
    }
}
