//! How long a read waits for a leader that does not come.
//!
//! etcd confirms its reads in rounds, one at a time, and a round without a leader lasts a request timeout.
//! A read waits for the round that is running, and then for its own. Clients that make a fixed number of
//! attempts, as jetcd does, outlast an outage only because of that.

use quorate_engine::io::Mono;
use quorate_engine::runtime::lock;
use std::sync::Mutex;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct ReadRounds {
    /// When the latest round begins or has begun.
    latest: Mutex<Option<Mono>>,
}

impl ReadRounds {
    /// Returns when the round of a read that arrives `now` begins.
    pub fn join(&self, now: Mono, length: Duration) -> Mono {
        let mut latest = lock(&self.latest);
        let begins = match *latest {
            Some(begins) if now <= begins => begins,
            Some(began) => now.max(began + length),
            None => now,
        };
        *latest = Some(begins);
        begins
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_waits_only_for_the_round_that_is_running() {
        let rounds = ReadRounds::default();
        let at = |seconds| Mono(0) + Duration::from_secs(seconds);

        for (arrives, begins) in [(1, 1), (2, 8), (7, 8), (9, 15), (30, 30)] {
            assert_eq!(rounds.join(at(arrives), Duration::from_secs(7)), at(begins));
        }
    }
}
