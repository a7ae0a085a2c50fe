//! Divides a tier's time among its parts, by how many of their probes are still rare.

use super::archive::Archive;
use crate::plan::Seed;

/// A part that has no rare probes left gets as much time as this many would give it.
const RARE_PROBES_MIN: u64 = 8;

/// A scenario that a suffix of the seed selects.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    pub suffix: (&'static str, u64),
    /// Its share of the time, if all parts have equally many rare probes.
    pub weight: u64,
}

struct Account {
    part: Part,
    plans: u64,
    /// The runs that have finished, including derived ones, and their total cost.
    runs: u64,
    cost: u64,
}

impl Account {
    fn has(&self, seed: &Seed) -> bool {
        seed.reseeded.iter().any(|(name, value)| (name.as_str(), *value) == self.part.suffix)
    }
}

pub struct Parts(Vec<Account>);

impl Parts {
    pub fn new(parts: &[Part]) -> Parts {
        Parts(parts.iter().map(|&part| Account { part, plans: 0, runs: 0, cost: 0 }).collect())
    }

    pub fn on_finished(&mut self, seed: &Seed, cost: u64) {
        if let Some(account) = self.0.iter_mut().find(|it| it.has(seed)) {
            account.runs += 1;
            account.cost += cost;
        }
    }

    /// Returns the suffix of the part that is furthest behind its share. The first plans go to each in turn.
    pub fn choose(&mut self, archive: &Archive) -> Option<(String, u64)> {
        let dearest =
            self.0.iter().filter_map(|it| it.cost.checked_div(it.runs)).max().unwrap_or(1);
        let account = self.0.iter_mut().min_by_key(|account| {
            let spent = account.plans * account.cost.checked_div(account.runs).unwrap_or(dearest);
            let rare =
                archive.seeds_of_rare_probes().filter(|seed| account.has(seed)).count() as u64;
            (spent << 16) / (account.part.weight * (RARE_PROBES_MIN + rare))
        })?;

        account.plans += 1;
        let (name, value) = account.part.suffix;
        Some((name.to_owned(), value))
    }
}
