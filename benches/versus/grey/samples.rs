//! Reads and summarises the output of `clients/grey`.

use super::LEAD_IN;
use crate::figures::Figures;
use crate::plot::Points;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// A plot has one point for each period of this length.
const PERIOD_SECONDS: f64 = 0.25;

struct Sample {
    /// The position of the client's only endpoint, or `None` if it has all.
    member: Option<usize>,
    operation: String,
    /// The seconds from the beginning of the fault to that of the operation.
    began: f64,
    took_ms: f64,
    is_ok: bool,
}

pub struct Samples(Vec<Sample>);

/// Returns the time on the client's clock.
pub fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set")
}

impl Samples {
    pub fn read(file: &Path, fault_began: Duration) -> Samples {
        let parse = |line: &str| {
            let fields = Vec::from_iter(line.split(' '));
            let [client, operation, began_us, took_us, is_ok] = fields[..] else { return None };
            Some(Sample {
                member: client.parse().ok(),
                operation: operation.to_owned(),
                began: began_us.parse::<f64>().ok()? / 1e6 - fault_began.as_secs_f64(),
                took_ms: took_us.parse::<f64>().ok()? / 1e3,
                is_ok: is_ok == "true",
            })
        };

        let text = std::fs::read_to_string(file).expect("the client's output");
        Samples(text.lines().map(|line| parse(line).expect("a sample")).collect())
    }

    fn of<'a>(&'a self, operation: &'a str) -> impl Iterator<Item = &'a Sample> + Clone {
        self.0.iter().filter(move |sample| sample.operation == operation)
    }

    /// Adds the figures of the time from `allowance` after the fault's beginning.
    pub fn summarise(&self, victim: usize, allowance: Duration, figures: &mut Figures) {
        let from = allowance.as_secs_f64();
        let normal = -LEAD_IN.as_secs_f64() / 2.0..-1.0;

        for clients in ["the victim", "the others", "all endpoints"] {
            let is_meant = |sample: &&Sample| match sample.member {
                Some(member) if member == victim => clients == "the victim",
                Some(_) => clients == "the others",
                None => clients == "all endpoints",
            };

            let mut failures = 0;
            for operation in ["put", "get"] {
                let samples = self.of(operation).filter(is_meant);
                let before = samples.clone().filter(|it| normal.contains(&it.began));
                let during = samples.filter(|it| it.began >= from);

                let label = |figure| format!("{clients}: {operation}, {figure}, ms");
                figures.add(&label("normal median"), percentile(before, 50));
                figures.add(&label("median"), percentile(during.clone(), 50));
                figures.add(&label("p99"), percentile(during.clone(), 99));
                failures += during.filter(|it| !it.is_ok).count();
            }
            figures.add(&format!("{clients}: failed requests"), failures as f64);
        }

        let silence = |wait: &Sample| wait.began + wait.took_ms / 1e3 - wait.began.max(from);
        let longest_silence = self.of("watch").map(silence).fold(0.0, f64::max);
        figures.add("longest silence of a watch, s", longest_silence);
        figures.add("ended watches", self.of("watch").filter(|it| !it.is_ok).count() as f64);
        figures.add("lost leases", self.of("lease").filter(|it| !it.is_ok).count() as f64);
    }

    /// Returns the slowest put of any client that has begun in each period.
    pub fn put_latencies(&self) -> Points {
        let mut slowest_ms = BTreeMap::new();
        for put in self.of("put").filter(|it| it.began >= 1.0 - LEAD_IN.as_secs_f64()) {
            let period = (put.began / PERIOD_SECONDS).floor() as i64;
            let ms = slowest_ms.entry(period).or_insert(0.0);
            *ms = put.took_ms.max(*ms);
        }
        slowest_ms.into_iter().map(|(period, ms)| (period as f64 * PERIOD_SECONDS, ms)).collect()
    }
}

/// A failed request counts with the time that it has taken.
fn percentile<'a>(samples: impl Iterator<Item = &'a Sample>, percent: usize) -> f64 {
    let mut all_ms = Vec::from_iter(samples.map(|sample| sample.took_ms));
    all_ms.sort_by(f64::total_cmp);
    all_ms.get(all_ms.len() * percent / 100).copied().unwrap_or(f64::NAN)
}
