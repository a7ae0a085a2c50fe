//! Everything that the search has reached, each with a cheap run that reaches it.

use crate::coverage::{Features, Kind, Mark};
use crate::plan::Seed;
use quorate_raft::types::prng::Prng;
use quorate_storage::types::map::Map;
use std::sync::Arc;

/// The most features of one kind. A new one then replaces an old one.
const ENTRIES_MAX: usize = 1 << 18;
/// The most entries that one choice considers. There are fewer probes than this.
const CANDIDATES_MAX: usize = 1_024;

pub struct Entry {
    hash: u64,
    pub seed: Arc<Seed>,
    pub mark: Option<Mark>,
    cost: u64,
    /// The number of runs that reached the feature.
    runs: u64,
    /// The number of runs that were derived from it.
    tries: u64,
}

impl Entry {
    /// Rare features come first, until they have been tried often. Dividing by the cost gives equally
    /// rare features equal time.
    fn weight(&self) -> u64 {
        let visits = self.runs + self.tries;
        (1 << 52) / visits.saturating_mul(visits).saturating_mul(self.cost) + 1
    }
}

#[derive(Default)]
pub struct Archive {
    entries: [Vec<Entry>; 5],
    positions: Map<(Kind, u64), usize>,
}

impl Archive {
    /// Adds a run that passed. Returns whether it reached something new.
    pub fn add(&mut self, seed: Seed, features: &Features, cost: u64) -> bool {
        let (seed, cost, mut is_new) = (Arc::new(seed), cost.max(1), false);
        // Sorted, because the order of a hash map depends on the processor.
        let mut features = Vec::from_iter(features);
        features.sort_unstable_by_key(|it| it.0);
        for (&(kind, hash), &mark) in features {
            let entries = &mut self.entries[kind as usize];
            let new = Entry { hash, seed: seed.clone(), mark, cost, runs: 1, tries: 0 };
            if let Some(&at) = self.positions.get(&(kind, hash)) {
                let old = &mut entries[at];
                old.runs += 1;
                if (mark.is_none(), cost) < (old.mark.is_none(), old.cost) {
                    *old = Entry { runs: old.runs, tries: old.tries, ..new };
                }
                continue;
            }
            is_new = true;
            let mut at = entries.len();
            if at < ENTRIES_MAX {
                entries.push(new);
            } else {
                at = (hash % ENTRIES_MAX as u64) as usize;
                self.positions.remove(&(kind, std::mem::replace(&mut entries[at], new).hash));
            }
            self.positions.insert((kind, hash), at);
        }
        is_new
    }

    /// Chooses a feature from which to continue.
    pub fn choose(&mut self, kind: Kind, rng: &mut Prng) -> Option<&Entry> {
        let entries = &mut self.entries[kind as usize];
        let stride = entries.len().div_ceil(CANDIDATES_MAX).max(1);
        let (mut sum, mut chosen) = (0, None);
        for entry in entries.iter_mut().skip(rng.below(stride as u64) as usize).step_by(stride) {
            sum += entry.weight();
            if rng.below(sum) < entry.weight() {
                chosen = Some(entry);
            }
        }
        let entry = chosen?;
        entry.tries += 1;
        // Otherwise the cheapest run would stay for ever, and the plans would grow alike.
        entry.cost = entry.cost.saturating_add(entry.cost / 8);
        Some(entry)
    }

    /// Returns a run for each probe that at most two runs have reached.
    pub fn seeds_of_rare_probes(&self) -> impl Iterator<Item = &Seed> {
        self.entries[Kind::Probe as usize].iter().filter(|it| it.runs <= 2).map(|it| &*it.seed)
    }

    pub fn count(&self, kind: Kind) -> usize {
        self.entries[kind as usize].len()
    }

    /// Returns the run of each feature, beginning with those of the rarest probes.
    pub fn seeds(&self) -> impl Iterator<Item = &Seed> {
        self.entries.iter().flat_map(|entries| {
            let mut entries = Vec::from_iter(entries);
            entries.sort_by_key(|it| it.runs);
            entries.into_iter().map(|it| &*it.seed)
        })
    }
}
