//! The interface between the runner and the tiers: which seed to run, and the result.

use crate::coverage::Features;
use crate::faults::Counters;
use crate::faults::crash_points::{CrashPosition, Pair, PairCount};
use crate::kit::raft::Violation;
use crate::kit::tape::Tape;
use crate::kit::trace::Renderings;
use crate::plan::Seed;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

/// One run of a seed, and what to record about it.
#[derive(Clone, Debug, Default)]
pub struct Job {
    pub seed: Seed,
    /// Whether to record the event log.
    pub verbose: bool,
    /// Whether to record every random decision in `Outcome::tape`.
    pub record: bool,
    /// Whether to list every possible crash point in `Outcome::places`.
    pub places: bool,
    /// Recorded decisions to replay instead of the random ones.
    pub tape: Option<Arc<Tape>>,
}

impl Job {
    /// Parses a tape into the job that replays it.
    pub fn of_tape(text: &str) -> Result<Job, String> {
        let tape = Tape::parse(text)?;
        Ok(Job { seed: tape.seed()?, tape: Some(Arc::new(tape)), verbose: true, ..Job::default() })
    }

    pub fn new(seed: Seed) -> Job {
        Job { seed, ..Job::default() }
    }
}

/// The result of running one seed.
#[derive(Debug, Default)]
pub struct Outcome {
    pub trace: u64,
    pub events: u64,
    pub virtual_us: u64,
    pub acked: u64,
    pub elections: u64,
    pub restarts: u64,
    pub snapshots: u64,
    /// The application's own counts.
    pub counts: BTreeMap<&'static str, u64>,
    pub faults: Counters,
    pub violation: Option<Violation>,
    /// The event log as text, if it was recorded.
    pub lines: Vec<String>,
    /// The most important events and the timeline data, if the event log was recorded.
    pub renderings: Renderings,
    pub tape: Option<Tape>,
    pub pairs: BTreeMap<Pair, PairCount>,
    pub places: Vec<CrashPosition>,
    /// Whether the run reached the requested crash point and crashed there.
    pub point_reached: bool,
    pub features: Features,
    pub probes: BTreeMap<&'static str, u64>,
}
