//! Per-RPC latency histograms for `--metrics=extensive`, matching those of grpc-prometheus.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Prometheus' default bucket bounds, in microseconds.
const BOUNDS_US: [u64; 11] = [
    5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000,
    10_000_000,
];

/// One client thread's histograms, indexed like `RPCS`.
#[derive(Debug)]
pub struct Timing(Vec<Histogram>);

#[derive(Debug, Default)]
struct Histogram {
    buckets: [AtomicU64; BOUNDS_US.len()],
    count: AtomicU64,
    sum_us: AtomicU64,
}

/// One RPC's histogram, summed over all threads.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sum {
    /// Each bucket's upper bound in seconds, and its cumulative count.
    pub buckets: [(f64, u64); BOUNDS_US.len()],
    pub count: u64,
    pub seconds: f64,
}

impl Timing {
    /// Creates an empty histogram for each of `rpcs` RPCs.
    pub fn new(rpcs: usize) -> Timing {
        Timing((0..rpcs).map(|_| Histogram::default()).collect())
    }

    pub fn took(&self, rpc: usize, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let histogram = &self.0[rpc];
        if let Some(bucket) = BOUNDS_US.iter().position(|bound| us <= *bound) {
            histogram.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        }
        histogram.count.fetch_add(1, Ordering::Relaxed);
        histogram.sum_us.fetch_add(us, Ordering::Relaxed);
    }
}

pub fn sum<'a>(threads: impl Iterator<Item = &'a Timing>, rpc: usize) -> Sum {
    let mut sum = Sum::default();
    let mut sum_us = 0;
    for Timing(rpcs) in threads {
        let histogram = &rpcs[rpc];
        sum.count += histogram.count.load(Ordering::Relaxed);
        sum_us += histogram.sum_us.load(Ordering::Relaxed);
        for ((_, below), bucket) in sum.buckets.iter_mut().zip(&histogram.buckets) {
            *below += bucket.load(Ordering::Relaxed);
        }
    }
    sum.seconds = sum_us as f64 / 1e6;
    let mut below = 0;
    for ((bound, count), us) in sum.buckets.iter_mut().zip(BOUNDS_US) {
        below += *count;
        (*bound, *count) = (us as f64 / 1e6, below);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_add_up_over_threads() {
        let threads = [Timing::new(4), Timing::new(4)];
        for (thread, millis) in [(0, 5), (0, 6), (1, 240), (1, 20_000)] {
            threads[thread].took(3, Duration::from_millis(millis));
        }
        let sum = sum(threads.iter(), 3);
        let below: Vec<u64> = sum.buckets.iter().map(|(_, below)| *below).collect();
        assert_eq!(below, [1, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3]);
        assert_eq!((sum.buckets[0].0, sum.count, sum.seconds), (0.005, 4, 20.251));
        assert_eq!(super::sum(threads.iter(), 0).count, 0);
    }
}
