//! Settings that differ between members and change at every restart (`Fault::Settings`). A process
//! then opens files that were written with other settings, and its peers have others again.

use super::{Plan, pick};
use crate::faults::Fault;
use quorate_engine::types::limits::LEADER_PRIORITY_DEFAULT;
use quorate_raft::types::prng::Prng;
use std::borrow::Cow;

impl Plan {
    /// Returns the stream from which one process draws its own value of a setting, or `None` if all
    /// processes of this run have the same settings.
    pub fn setting_of(&self, process: u64, setting: &str) -> Option<Prng> {
        self.on(Fault::Settings).then(|| self.stream(&format!("settings-{setting}-{process}")))
    }

    /// Returns one process's priority for leadership.
    pub fn leader_priority(&self, process: u64) -> u8 {
        let usual = LEADER_PRIORITY_DEFAULT;
        self.setting_of(process, "priority")
            .map_or(usual, |mut rng| pick(&mut rng, &[0, usual, usual, 100]))
    }

    /// Returns the plan with the limits of one process. About half of them keep the run's value, so
    /// that a scenario still gets what it needs.
    pub fn of_process(&self, process: u64) -> Cow<'_, Plan> {
        let Some(mut rng) = self.setting_of(process, "limits").filter(|_| !self.is_timed) else {
            return Cow::Borrowed(self);
        };
        let mut vary = |usual: u64, others: &[u64]| {
            let other = pick(&mut rng, others);
            if rng.chance(1, 2) { usual } else { other }
        };
        // From 32 KiB on, a segment survives the loss of a block, and the injected damage relies on it.
        let smallest_segment = self.segment_bytes.min(32 << 10);
        Cow::Owned(Plan {
            segment_bytes: vary(self.segment_bytes, &[smallest_segment, 48 << 10, 256 << 10]),
            cache_bytes: vary(self.cache_bytes as u64, &[64 << 10, 256 << 10, 4 << 20]) as usize,
            wal_tail_bytes: vary(self.wal_tail_bytes, &[8 << 10, 64 << 10, 512 << 10]),
            tail_entries: vary(self.tail_entries, &[20, 1_000, u64::MAX]),
            trim_keep_entries: vary(self.trim_keep_entries, &[2, 10, 100, 5_000]),
            log_cache_bytes: vary(self.log_cache_bytes as u64, &[256, 1 << 20]) as usize,
            snapshot_chunk_bytes: vary(self.snapshot_chunk_bytes as u64, &[4 << 10, 64 << 10])
                as usize,
            // A plan with pre-vote promises that no member disrupts a leader.
            pre_vote: self.pre_vote || vary(0, &[1]) == 1,
            buffer_bytes_max: vary(u64::MAX, &[0, 8 << 10]),
            ..self.clone()
        })
    }
}
