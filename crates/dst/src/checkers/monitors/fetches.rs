//! Checks that a member gives up a Raft snapshot whose chunks do not arrive. Until then, its replica
//! accepts no entries and cannot campaign.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;

/// The time without progress after which a member aborts a fetch.
pub const IDLE_MS: u64 = 20_000;

#[derive(Default)]
pub struct Fetches {
    /// Whether any fetch began or installed a chunk in this iteration.
    pub has_advanced: bool,
    /// Whether this iteration requests a chunk.
    pub has_requested: bool,
    /// The time of this iteration's first tick. Only a tick repeats a request.
    pub tick_ms: Option<u64>,
    advanced_ms: u64,
}

impl Fetches {
    pub fn end_iteration(&mut self, m: usize, now_ms: u64) -> Checked {
        let advanced_ms = if self.has_advanced { now_ms } else { self.advanced_ms };
        let ended = std::mem::replace(self, Fetches { advanced_ms, ..Fetches::default() });
        let idle_ms = ended.tick_ms.unwrap_or(0).saturating_sub(advanced_ms);
        ensure!(
            !ended.has_requested || idle_ms < IDLE_MS,
            "no-service",
            "member {m} still requests a chunk, although no Raft snapshot has advanced for {idle_ms} ms"
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    control("no-service", |corrupt| {
        let mut monitor = Fetches { has_advanced: true, ..Fetches::default() };
        monitor.end_iteration(0, 1)?;
        let now_ms = IDLE_MS + u64::from(corrupt);
        Fetches { has_requested: true, tick_ms: Some(now_ms), ..monitor }.end_iteration(0, now_ms)
    });
}
