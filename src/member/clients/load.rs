//! Counts a client's requests and bytes, in total and recently.

use quorate_engine::io::Mono;
use quorate_etcd_api::proto::quorate as pb;
use std::time::Duration;

/// The rates cover the current period of this length and the previous one.
const PERIOD: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    requests: u64,
    bytes: u64,
}

#[derive(Debug)]
pub(super) struct Load {
    total: Counts,
    /// The start of the previous period and of the current one, each with `total` at that time.
    periods: [(Mono, Counts); 2],
}

impl Load {
    pub fn new(since: Mono) -> Load {
        Load { total: Counts::default(), periods: [(since, Counts::default()); 2] }
    }

    pub fn requests(&self) -> u64 {
        self.total.requests
    }

    pub fn add(&mut self, now: Mono, requests: u64, bytes: u64) {
        let [_, (began, _)] = self.periods;
        if now.since(began) >= 2 * PERIOD {
            let empty = Mono(now.0 - PERIOD.as_nanos() as u64);
            self.periods = [(empty, self.total), (now, self.total)];
        } else if now.since(began) >= PERIOD {
            self.periods = [self.periods[1], (began + PERIOD, self.total)];
        }

        self.total.requests += requests;
        self.total.bytes += bytes;
    }

    pub fn describe(&mut self, now: Mono) -> pb::Client {
        self.add(now, 0, 0);
        let [(since, before), _] = self.periods;

        // One request of a new connection is no high rate.
        let seconds = now.since(since).as_secs_f64().max(1.0);
        pb::Client {
            requests: self.total.requests,
            bytes: self.total.bytes,
            requests_per_second: (self.total.requests - before.requests) as f64 / seconds,
            bytes_per_second: (self.total.bytes - before.bytes) as f64 / seconds,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_last_seconds_and_the_total_stays() {
        let at = |seconds: u64| Mono(seconds * 1_000_000_000);
        let mut load = Load::new(at(100));
        (100..130).for_each(|second| load.add(at(second), 10, 0));

        assert_eq!(load.describe(at(130)).requests_per_second, 10.0);
        let later = load.describe(at(141));
        assert_eq!((later.requests_per_second, later.requests), (0.0, 300));
    }
}
