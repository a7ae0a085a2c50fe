//! Chooses which faults a seed enables, how many, and how often they are injected.
//!
//! If each fault were enabled in half of the seeds, every run would have dozens of faults. All runs
//! would then consist of constant elections, and would miss the rare interleavings. So a seed first
//! draws *how many* kinds of fault actions it enables, from none to many. It then draws which ones,
//! and how often they occur.
//!
//! Each fault uses its own random stream for this, so adding a fault does not change the draws of
//! the others.

use super::epilogues;
use super::scenario::{Scenario, is_short_of_space};
use crate::faults::Fault;
use crate::plan::Seed;
use std::collections::BTreeMap;

/// How many kinds of fault actions a run enables, as a weighted list. An entry `(n, w)` means that
/// `w` out of 16 runs enable `n` kinds. An `n` of `usize::MAX` means about half of all kinds.
const DENSITIES: [(usize, u64); 6] = [(0, 1), (1, 3), (2, 4), (4, 4), (8, 2), (usize::MAX, 2)];

pub struct Swarm {
    pub faults: BTreeMap<Fault, bool>,
    /// The mean time between two fault actions, in ticks.
    pub gap_ticks: u64,
    /// Whether the run has few, slow clients and no faults. This shows how fast virtual time passes
    /// when little happens, and whether an idle cluster stays quiescent.
    pub idle: bool,
    is_fault_free: bool,
    pub scenario: Scenario,
}

impl Swarm {
    pub fn new(seed: &Seed) -> Swarm {
        // Only `Scenario::Moves` enables `MoveGroup`.
        let is_drawn = |fault: &Fault| {
            !fault.is_servers_only() && !fault.is_lasting() && *fault != Fault::MoveGroup
        };
        let drawn = Vec::from_iter(Fault::LISTED.iter().copied().filter(is_drawn));
        let mut swarm = Swarm::among(seed, &drawn, Fault::is_act);
        swarm.faults.insert(Fault::MoveGroup, false);
        if !swarm.is_fault_free {
            swarm.scenario = Scenario::new(seed);
            swarm.scenario.choose(seed, &mut swarm.faults, &mut swarm.gap_ticks);
        }
        epilogues::sample(seed, &mut swarm.faults);
        swarm
    }

    /// Chooses among a tier's faults, of which its nemesis injects those that `is_act` names.
    pub fn among(seed: &Seed, listed: &[Fault], is_act: fn(Fault) -> bool) -> Swarm {
        let mut rng = seed.stream("swarm");
        // Some runs have no faults, so that a bug that needs no fault shows up in a simple run.
        let is_fault_free = rng.chance(1, 24);
        let idle = rng.chance(1, 3) && is_fault_free;
        let mut density = rng.below(DENSITIES.iter().map(|d| d.1).sum());
        let acts = DENSITIES
            .iter()
            .find(|d| {
                let here = density < d.1;
                density = density.saturating_sub(d.1);
                here
            })
            .map_or(0, |d| d.0);
        // The gaps range from one isolated fault at a time to faults in quick succession.
        let gap_ticks = match rng.below(4) {
            0 => rng.between(30, 120),
            1 => rng.between(1, 6),
            _ => rng.between(4, 30),
        };
        let many = acts == usize::MAX;
        let mut ranked: Vec<(u64, Fault)> = Vec::new();
        let mut faults = BTreeMap::new();
        for fault in listed.iter().copied().filter(|fault| !Fault::RACES.contains(fault)) {
            let draw = seed.stream(fault.stream()).next_u64();
            if is_act(fault) {
                ranked.push((draw, fault));
            } else {
                let one_in = if fault.is_rare() { 8 } else { 3 };
                faults.insert(fault, draw.is_multiple_of(one_in) && !is_fault_free);
            }
        }
        ranked.sort_unstable();
        for (rank, (draw, fault)) in ranked.into_iter().enumerate() {
            let on = if many { draw.is_multiple_of(2) } else { rank < acts };
            faults.insert(fault, on && !is_fault_free);
        }
        if is_short_of_space(seed) && !is_fault_free {
            faults.insert(Fault::NoSpace, true);
        }
        Swarm { faults, gap_ticks, idle, is_fault_free, scenario: Scenario::None }
    }
}
