//! Adds up the results of a tier's seeds, for the final report.

use super::failure::Class;
use crate::faults::crash_points::{Pair, PairCount};
use crate::faults::{Counters, crash_points};
use crate::job::{Job, Outcome};
use crate::kit::raft::Violation;
use crate::plan::Seed;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of seeds in each list of `Totals::pair_seeds`.
const PAIR_SEEDS_MAX: usize = 4;

/// The accumulated results of all seeds of one tier.
#[derive(Default)]
pub struct Totals {
    pub seeds: u64,
    pub took: Duration,
    /// CPU time of all threads, in seconds.
    pub cpu_s: f64,
    pub events: u64,
    pub virtual_us: u64,
    /// Number of events simulated. It includes the reruns that check determinism, because it is
    /// compared with the CPU time, which includes them too. `run_us` is the virtual time of the
    /// same runs.
    pub run_events: u64,
    pub run_us: u64,
    pub acked: u64,
    pub elections: u64,
    pub restarts: u64,
    pub snapshots: u64,
    pub counts: BTreeMap<&'static str, u64>,
    /// A hash of the runs' traces, whatever the order in which they ended.
    pub trace: u64,
    /// Trace hash and event count of the seeds that ran twice, for comparison with a child process.
    pub twice: BTreeMap<Seed, (u64, u64)>,
    pub faults: Counters,
    pub pairs: BTreeMap<Pair, PairCount>,
    /// For each pair of consecutive effects of a member (such as a disk write followed by a send),
    /// a few passing seeds in which that pair occurs. `crash_points::fill_coverage_gaps` reruns
    /// these seeds with a crash between the two effects.
    pub pair_seeds: BTreeMap<Pair, Vec<Seed>>,
    /// The wall-clock time of each run, and the slowest run.
    durations: Vec<Duration>,
    slowest: (Duration, Seed),
    pub probes: BTreeMap<&'static str, u64>,
    pub failures: Vec<(Seed, Class)>,
    /// Number of requested traces and tapes that could not be written.
    pub unwritten_files: usize,

    /// The plain seeds that passed.
    pub clean: Vec<u64>,
}

impl Totals {
    pub fn add(
        &mut self,
        job: &Job,
        outcome: &Outcome,
        violation: Option<&Violation>,
        twice: bool,
    ) {
        self.seeds += 1;

        self.events += outcome.events;
        self.virtual_us += outcome.virtual_us;
        let plays = 1 + u64::from(twice);
        self.run_events += outcome.events * plays;
        self.run_us += outcome.virtual_us * plays;
        self.acked += outcome.acked;
        self.elections += outcome.elections;
        self.restarts += outcome.restarts;
        self.snapshots += outcome.snapshots;
        self.trace = self.trace.wrapping_add(outcome.trace);
        outcome.counts.iter().for_each(|(what, n)| *self.counts.entry(what).or_default() += n);
        self.faults.merge(&outcome.faults);
        crash_points::merge(&mut self.pairs, &outcome.pairs);
        if violation.is_none() {
            for pair in outcome.pairs.iter().filter(|(_, count)| count.seen > 0).map(|p| *p.0) {
                let seeds = self.pair_seeds.entry(pair).or_default();
                if seeds.len() < PAIR_SEEDS_MAX {
                    seeds.push(job.seed.clone());
                }
            }
        }
        for (name, count) in &outcome.probes {
            *self.probes.entry(name).or_default() += count;
        }
        if twice && violation.is_none() {
            self.twice.insert(job.seed.clone(), (outcome.trace, outcome.events));
        }
        self.clean.extend((violation.is_none() && job.seed.is_plain()).then_some(job.seed.number));
        self.failures.extend(violation.map(|it| (job.seed.clone(), Class::of(it))));
    }

    pub fn add_duration(&mut self, seed: &Seed, took: Duration) {
        self.durations.push(took);
        if took > self.slowest.0 {
            self.slowest = (took, seed.clone());
        }
    }

    pub fn durations(&self) -> String {
        let mut sorted = self.durations.clone();
        sorted.sort_unstable();
        let (median, (took, seed)) =
            (sorted.get(sorted.len() / 2).copied().unwrap_or_default(), &self.slowest);
        format!("the median run took {median:.2?}, and the slowest {took:.2?} ({seed})")
    }
}
