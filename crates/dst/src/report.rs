//! The results of a simulation.

use crate::Fault;
use crate::coverage;
use crate::kit::faults::Counters;
use std::fmt;
use std::fmt::Debug;

/// What the runs of a simulation did, if all passed. Use it to see that a test is not vacuous.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Summary {
    /// The number of runs.
    pub runs: u64,
    /// A hash of every event of every run. It is equal exactly when the runs were the same.
    pub trace_hash: u64,
    /// The virtual time that passed, in milliseconds.
    pub virtual_ms: u64,
    /// The number of commands whose clients got a reply.
    pub commands: u64,
    /// The number of reads whose clients got an answer.
    pub reads: u64,
    /// The number of times that a command was committed again because its client had retried it.
    pub duplicates: u64,
    /// The number of elected leaders.
    pub elections: u64,
    /// The number of times that a member started again.
    pub restarts: u64,
    /// The number of completed checkpoints.
    pub checkpoints: u64,
    /// The number of Raft snapshots that members installed.
    pub snapshots: u64,
    /// The number of times that a member evicted an idle group from memory.
    pub evictions: u64,
    /// The number of linearizability checks (one per group and run) that hit their step limit
    /// without a result.
    pub undecided: u64,
    pub(crate) faults: Counters<Fault>,
    /// How often a member was given the application's current binary, and its previous one.
    pub(crate) swaps: (u64, u64),
    pub(crate) probes: std::collections::BTreeMap<&'static str, u64>,
}

impl Summary {
    /// Returns how often `fault` was injected.
    pub fn injected(&self, fault: Fault) -> u64 {
        self.faults.0.get(&fault).map_or(0, |count| count.fired)
    }

    /// Returns how often the [probe](quorate_engine::probe) `name` was reached.
    pub fn reached(&self, name: &str) -> u64 {
        self.probes.get(name).copied().unwrap_or(0)
    }

    /// Lists how often each of the application's own probes was reached, if any was.
    pub(crate) fn own_probes(&self) -> Option<String> {
        let own = self.probes.iter().filter(|it| !coverage::is_built_in(it.0));
        let own = Vec::from_iter(own.map(|(name, count)| format!("{name:?} {count}")));
        (!own.is_empty()).then(|| format!("probes reached: {}", own.join(", ")))
    }
}

/// Lists how often each fault had an effect, and how often it was injected.
pub(crate) fn fault_counts(faults: &Counters<Fault>) -> String {
    let each =
        faults.0.iter().map(|(fault, it)| format!("{} {}/{}", fault.name(), it.mattered, it.fired));
    format!("faults (mattered/fired): {}", Vec::from_iter(each).join(", "))
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { runs, commands, reads, duplicates, elections, restarts, .. } = self;
        let Summary { checkpoints, snapshots, evictions, undecided, .. } = self;
        write!(
            f,
            "{runs} runs passed in {} s of virtual time: {commands} commands, {reads} reads, \
             {duplicates} duplicates, {} faults, {elections} elections, {restarts} restarts, \
             {checkpoints} checkpoints, {snapshots} snapshots, {evictions} evictions, \
             {undecided} undecided histories",
            self.virtual_ms / 1000,
            self.faults.total()
        )?;
        match self.swaps {
            (0, 0) => Ok(()),
            (up, back) => write!(f, ", {up} upgrades and {back} rollbacks of the application"),
        }
    }
}

/// A run that violated an invariant.
#[derive(Clone)]
#[non_exhaustive]
pub struct Failure {
    /// The seed that failed. In a search, it is the seed from which the run was derived.
    pub seed: u64,
    /// The seed with the suffixes that replay the run.
    pub(crate) name: String,
    /// The name of the violated invariant, such as `stale-read`.
    pub invariant: &'static str,
    /// What happened, and its likely cause.
    pub message: String,
    /// The shrunk run, with one decision per line, for [`Simulation::replay`](crate::Simulation::replay).
    pub tape: String,
    /// The number of injected faults and client requests in the failing run before it was shrunk.
    pub original_decisions: usize,
    /// The number of injected faults and client requests that remain after shrinking.
    pub decisions: usize,
    /// The events that touched the entries and members that `message` names, and the last important
    /// events before the violation, such as commits and role changes, as text.
    pub last_events: String,
    /// An interactive timeline of the run, as one self-contained HTML page.
    pub timeline: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { name, invariant, message, original_decisions, decisions, .. } = self;
        write!(f, "seed {name} violates [{invariant}]: {message}")?;
        if decisions < original_decisions {
            write!(f, "\n\nshrunk from {original_decisions} to {decisions} faults and requests")?;
        }
        if !self.last_events.is_empty() {
            write!(f, "\n\n{}", self.last_events)?;
        }
        Ok(())
    }
}

/// Prints the same report as `Display`. A derived `Debug` would put the very long tape and timeline
/// into `unwrap`'s message.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
