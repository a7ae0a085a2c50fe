//! A Prometheus histogram with exponential buckets.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A histogram of durations, with upper bounds of `start`, 2 × `start`, 4 × `start`, … seconds.
#[derive(Debug)]
pub struct Histogram {
    start: f64,
    buckets: Vec<AtomicU64>,
    count: AtomicU64,
    sum_ns: AtomicU64,
}

impl Histogram {
    /// Creates a histogram with `buckets` buckets, the first of which ends at `start` seconds.
    pub fn new(start: f64, buckets: usize) -> Histogram {
        Histogram {
            start,
            buckets: (0..buckets).map(|_| AtomicU64::new(0)).collect(),
            count: AtomicU64::new(0),
            sum_ns: AtomicU64::new(0),
        }
    }
    /// Records one duration.
    pub fn observe(&self, took: Duration) {
        self.observe_times(took, 1);
    }
    /// Records the same duration `times` times.
    pub fn observe_times(&self, took: Duration, times: u64) {
        let seconds = took.as_secs_f64();
        let mut bound = self.start;
        for bucket in &self.buckets {
            if seconds <= bound {
                bucket.fetch_add(times, Ordering::Relaxed);
                break;
            }
            bound *= 2.0;
        }
        self.count.fetch_add(times, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).saturating_mul(times);
        self.sum_ns.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns each bucket's upper bound in seconds with its cumulative count, the sum in seconds,
    /// and the total count.
    pub fn now(&self) -> (Vec<(f64, u64)>, f64, u64) {
        let (mut bound, mut below) = (self.start, 0);
        let up_to = |bucket: &AtomicU64| {
            below += bucket.load(Ordering::Relaxed);
            bound *= 2.0;
            (bound / 2.0, below)
        };
        let buckets = self.buckets.iter().map(up_to).collect();
        let seconds = self.sum_ns.load(Ordering::Relaxed) as f64 / 1e9;
        (buckets, seconds, self.count.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Page, Type};
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_doubling() {
        let histogram = Histogram::new(0.001, 3);
        for millis in [1, 2, 3, 100] {
            histogram.observe(Duration::from_millis(millis));
        }
        let text_of = |labels: &[(&str, &str)]| {
            let mut page = Page::new();
            page.family("x", Type::Histogram, "Durations.");
            page.histogram("x", labels, &histogram);
            page.finish()
        };
        let text = text_of(&[]);
        assert!(text.contains("x_bucket{le=\"0.001\"} 1\n"), "{text}");
        assert!(text.contains("x_bucket{le=\"0.002\"} 2\n"), "{text}");
        assert!(text.contains("x_bucket{le=\"0.004\"} 3\n"), "{text}");
        assert!(text.contains("x_bucket{le=\"+Inf\"} 4\nx_sum 0.106\nx_count 4\n"), "{text}");
        histogram.observe_times(Duration::from_millis(2), 3);
        let text = text_of(&[("To", "1")]);
        assert!(text.contains("x_bucket{To=\"1\",le=\"0.002\"} 5\n"), "{text}");
        assert!(text.ends_with("x_sum{To=\"1\"} 0.112\nx_count{To=\"1\"} 7\n"), "{text}");
    }
}
