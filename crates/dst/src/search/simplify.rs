//! Shrinks a failing run of a tier that records no tapes, by changing the suffixes of its seed.

use super::Space;
use crate::job::Outcome;
use crate::plan::Seed;
use crate::plan::variation::{self, AGAIN, BRIEF, UNTIL, WITH};

/// Any change shifts the run's timing, so each is also tried with this many other decisions.
const RETRIES: u64 = 2;

/// Returns a seed with as few kinds of fault, and then as few events, as could be found. `fails`
/// returns the outcome of a seed if it fails like `seed`.
pub fn simplify(
    space: &Space,
    seed: &Seed,
    outcome: &Outcome,
    fails: &dyn Fn(&Seed) -> Option<Outcome>,
) -> Seed {
    let fired = |outcome: &Outcome| {
        let has_fired = |fault: &_| outcome.faults.0.get(fault).is_some_and(|it| it.fired > 0);
        Vec::from_iter(space.faults.iter().copied().filter(has_fired))
    };
    let mut parts = Vec::from_iter(space.parts.iter().map(|part| part.suffix));
    parts.retain(|it| variation::value(seed, it.0).is_none());
    let shorter = [(BRIEF, 1), (UNTIL, 8), (UNTIL, 4), (UNTIL, 2)];
    let settings =
        parts.into_iter().chain(shorter).map(|(name, value)| (name.to_owned(), Some(value)));
    let branches = seed.reseeded.iter().filter(|it| variation::Branch::parse(it).is_some());
    let changes = settings
        .chain(branches.map(|it| (it.0.clone(), None)))
        .chain(fired(outcome).into_iter().map(|it| (format!("{WITH}{}", it.name()), Some(0))));

    let size = |outcome: &Outcome| (fired(outcome).len(), outcome.events);
    let mut best = (seed.clone(), size(outcome));
    for (name, value) in changes {
        let changed = with_suffix(&best.0, &name, value);
        let retries = (1..=RETRIES).map(|n| with_suffix(&changed, AGAIN, Some(n)));
        let mut candidates = [changed.clone()].into_iter().chain(retries);
        if let Some(found) =
            candidates.find_map(|it| fails(&it).map(|outcome| (it, size(&outcome))))
            && found.1 < best.1
        {
            best = found;
        }
    }
    best.0
}

fn with_suffix(seed: &Seed, name: &str, value: Option<u64>) -> Seed {
    let mut seed = seed.clone();
    seed.reseeded.retain(|it| it.0 != name);
    seed.reseeded.extend(value.map(|it| (name.to_owned(), it)));
    seed
}
