//! Summarises the recent waits for one resource.

use crate::core::facts::Facts;
use crate::multiraft::wire::Delays;
use crate::types::health::DELAY_MS_MIN;
use std::collections::VecDeque;

/// The window has this many periods, of half an election timeout each.
const PERIODS: u64 = 16;
/// A wait counts as repeated if this many periods have had one that long. A single stall can touch two.
const REPETITIONS: usize = 3;
/// One of them must be among this many latest periods, so that a fault which has ended moves no leader.
const LATEST_PERIODS: u64 = 3;

#[derive(Debug, Default)]
pub struct Window {
    /// The number and the longest wait of each period that has had a wait, oldest first.
    periods: VecDeque<(u64, u64)>,
}

fn period(facts: &Facts) -> u64 {
    facts.now_ms / (facts.election_ms() / 2).max(1)
}

impl Window {
    pub fn record(&mut self, facts: &Facts, waited_ms: u64) {
        if waited_ms < DELAY_MS_MIN {
            return;
        }

        let now = period(facts);
        while self.periods.pop_front_if(|(number, _)| *number + PERIODS <= now).is_some() {}
        match self.periods.back_mut() {
            Some((number, longest_ms)) if *number == now => {
                *longest_ms = waited_ms.max(*longest_ms)
            }
            _ => self.periods.push_back((now, waited_ms)),
        }
    }

    pub fn delays(&self, facts: &Facts) -> Delays {
        let now = period(facts);
        let waits_ms = |periods: u64| {
            let within = self.periods.iter().filter(move |(number, _)| now < number + periods);
            within.map(|(_, longest_ms)| *longest_ms)
        };

        let mut all_ms = Vec::from_iter(waits_ms(PERIODS));
        all_ms.sort_unstable_by(|a, b| b.cmp(a));
        let repeated_ms = all_ms.get(REPETITIONS - 1).copied().unwrap_or(0);
        let latest_ms = waits_ms(LATEST_PERIODS).max().unwrap_or(0);

        Delays {
            repeated_ms: repeated_ms.min(latest_ms),
            worst_ms: all_ms.first().copied().unwrap_or(0),
        }
    }
}
