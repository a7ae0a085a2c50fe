//! The guided search, which chooses each run from what the earlier runs have reached.
//!
//! A run is either a new plan, or repeats an earlier run up to a moment at which that reached
//! something rare, and continues with a fault, a delay or an operator's command (`plan::variation`). Often
//! a burst of requests or a second command races with that. Two rare probes that one request has met count
//! as something rare, and a branch often cancels that request or disturbs its member.
//!
//! Run number `n` depends only on the search's seed, its corpus, and the runs before `horizon(n)`.
//! The runs in between can execute in parallel, and the number of cores changes nothing.

mod archive;
mod parts;
pub mod simplify;

use crate::coverage::{Features, Kind, Mark};
use crate::faults::Fault::{self, *};
use crate::job::Outcome;
use crate::kit::trace::hash_bytes;
use crate::nemesis::log_uniform;
use crate::plan::variation::{AGAIN, BRIEF, Branch, SMALL, TIMED, WITH};
use crate::plan::{MEMBERS_MAX, MS, SECOND, Seed, pick};
use archive::Archive;
pub use parts::Part;
use parts::Parts;
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

/// The faults that interrupt what a member is doing.
const INTERRUPTIONS: &[Fault] = &[
    Crash,
    Crash,
    CrashBetween,
    CrashInWrite,
    CrashInWrite,
    PowerLoss,
    PowerLoss,
    IsolateLeader,
    Minority,
    Pause,
    SlowDisk,
    Transfer,
    IoError,
    NoSpace,
    ScatteredDamage,
    AimedDamage,
    AimedDamage,
    AimedDamage,
];
/// What a branch does instead of an interruption, to change the order of two events.
const DELAYS: &[Fault] = &[HeldMessage, HeldMessage, HeldWorker, HeldWorker, Burst];
/// What a branch does to a request that is pending at its member.
const DISRUPTIONS: &[Fault] =
    &[Cancel, Cancel, Reset, Reset, Crash, IsolateLeader, Transfer, Pause, HeldMessage, HeldWorker];
const COMMANDS: &[Fault] = &[
    OperatorStep,
    OperatorStep,
    OperatorStep,
    OperatorStep,
    Transfer,
    Transfer,
    AddMember,
    Promote,
    RemoveMember,
    Defragment,
    CreateGroup,
    GroupDestroy,
];
/// The shortest and the longest round trip of any plan, roughly.
const ROUND_TRIP_US: (u64, u64) = (200, 30 * MS);
/// The most suffixes of a seed, which must fit on a line.
const SUFFIXES_MAX: usize = 16;
/// One new plan in this many gets the next epilogue.
const EPILOGUE_INTERVAL: u64 = 4;
/// An epilogue reaches many rare probes, so its plan is repeated often. One repetition in this many
/// keeps the epilogue.
const EPILOGUE_REPEATED_ONE_IN: u64 = 4;
const CORPUS_SEEDS_MAX: usize = 1_000;
/// Starting a member takes about as long as this many events.
const EVENTS_PER_START: u64 = 300;

/// For this many runs, the search mostly makes new plans.
const YOUNG_RUNS: u64 = 32;

/// What the search may vary in a tier.
#[derive(Clone, Default)]
pub struct Space {
    /// The faults that it may add to a plan.
    pub faults: Vec<Fault>,
    /// The scripted scenarios at the end of a run, which some new plans get in turn.
    pub epilogues: Vec<Fault>,
    /// The faults that a branch may inject.
    pub aims: Vec<Fault>,
    /// The parts among which new plans are divided.
    pub parts: Vec<Part>,
    /// One new plan in this many is that of a timed run. With 0, none is.
    pub timed_one_in: u64,
}

impl Space {
    /// Returns the space of a tier that runs in `World`.
    pub fn of(faults: &[Fault]) -> Space {
        let epilogues = Fault::EPILOGUES.into_iter().filter(|it| faults.contains(it)).collect();
        let is_added = |it: &Fault| {
            !it.is_servers_only() && !it.is_lasting() && !Fault::EPILOGUES.contains(it)
        };
        let faults = Vec::from_iter(faults.iter().copied().filter(is_added));

        // These two change the plan, and thereby the run before the branch.
        let can_aim = |it: &Fault| it.is_act() && !matches!(it, MoveGroup | Restored);
        let aims = faults.iter().copied().filter(can_aim).collect();
        Space { faults, epilogues, aims, ..Space::default() }
    }

    pub fn with_timed_runs(self, one_in: u64) -> Space {
        Space { timed_one_in: one_in, ..self }
    }
}

/// The result of a run, as far as the search needs it.
struct Finished {
    seed: Seed,
    /// `None` if the run failed. Runs derived from it would mostly fail in the same way.
    features: Option<Features>,
    cost: u64,
    mattered: Vec<Fault>,
}

pub struct Search {
    seed: u64,
    space: Space,
    rng: Prng,
    archive: Archive,
    parts: Parts,
    /// The seeds of an earlier search that have not run yet.
    inherited: VecDeque<Seed>,
    failed: Vec<Seed>,
    /// The results beyond the horizon, by the number of their run.
    waiting: BTreeMap<u64, Finished>,
    /// For each fault, the plans that it was added to plus the runs in which it had an effect.
    uses: BTreeMap<Fault, u64>,
    started: u64,
    learned: u64,
    plans: u64,
    timed_plans: u64,
    novel: u64,
}

/// Returns how many results run number `n` depends on. A young search needs its feedback soon, and
/// an older one can keep many cores busy.
fn horizon(n: u64) -> u64 {
    n.saturating_sub((n / 8).clamp(4, 512))
}

fn is_epilogue((name, _): &(String, u64)) -> bool {
    Fault::EPILOGUES.iter().any(|epilogue| name.strip_prefix(WITH) == Some(epilogue.name()))
}

impl Search {
    pub fn new(seed: u64, space: Space, corpus: Vec<Seed>) -> Search {
        Search {
            // A search that continues another must not draw the same plans again.
            rng: Prng::stream(seed ^ hash_bytes(format!("{corpus:?}").as_bytes()), "search"),
            seed,
            parts: Parts::new(&space.parts),
            space,
            archive: Archive::default(),
            inherited: corpus.into(),
            failed: Vec::new(),
            waiting: BTreeMap::new(),
            uses: BTreeMap::new(),
            started: 0,
            learned: 0,
            plans: 0,
            timed_plans: 0,
            novel: 0,
        }
    }

    /// Returns the seed of the next run, or `None` if an earlier run must finish first.
    pub fn next_seed(&mut self) -> Option<Seed> {
        while self.learned < horizon(self.started) {
            self.learn_next()?;
        }
        self.started += 1;
        if self.started % 2 == 1
            && let Some(seed) = self.inherited.pop_front()
        {
            return Some(seed);
        }

        // At first, nearly every new plan reaches something new. That holds for each part of a tier.
        let parts = self.space.parts.len().max(1) as u64;
        let is_young = self.started < YOUNG_RUNS * parts;
        let is_new = self.rng.chance(if is_young { 9 } else { 4 }, 12);
        let derived = if is_new { None } else { self.derive() };
        Some(derived.unwrap_or_else(|| self.new_plan()))
    }

    /// Records the result of run number `n`, counted from 0.
    pub fn finish(&mut self, n: u64, seed: &Seed, outcome: &Outcome) {
        let mattered = outcome.faults.0.iter().filter(|it| it.1.mattered > 0).map(|it| *it.0);
        let finished = Finished {
            seed: seed.clone(),
            features: outcome.violation.is_none().then(|| outcome.features.clone()),
            cost: outcome.events + outcome.restarts * EVENTS_PER_START,
            mattered: mattered.collect(),
        };
        self.waiting.insert(n, finished);
    }

    /// Takes in the remaining results. No run may start afterward.
    pub fn end(&mut self) {
        while self.learn_next().is_some() {}
    }

    fn learn_next(&mut self) -> Option<()> {
        let Finished { seed, features, cost, mattered } = self.waiting.remove(&self.learned)?;
        self.learned += 1;
        self.parts.on_finished(&seed, cost);
        mattered.into_iter().for_each(|fault| *self.uses.entry(fault).or_default() += 1);
        match features {
            Some(features) => self.novel += u64::from(self.archive.add(seed, &features, cost)),
            None => self.failed.push(seed),
        }
        Some(())
    }

    fn new_plan(&mut self) -> Seed {
        let mut seed = Seed::new(self.rng.below(1_000_000_000));
        if self.space.timed_one_in > 0 && self.rng.chance(1, self.space.timed_one_in) {
            self.timed_plans += 1;
            seed.reseeded.extend([(BRIEF.to_owned(), 1), (TIMED.to_owned(), 1)]);
            return seed;
        }

        self.plans += 1;
        // Some bugs need the full load.
        if !self.plans.is_multiple_of(12) {
            seed.reseeded.push((BRIEF.to_owned(), 1));
        }
        if let Some(part) = self.parts.choose(&self.archive) {
            seed.reseeded.push(part);
        }
        if self.plans % EPILOGUE_INTERVAL == 1 && !self.space.epilogues.is_empty() {
            let turn = (self.plans / EPILOGUE_INTERVAL) as usize;
            let epilogue = self.space.epilogues[turn % self.space.epilogues.len()];
            seed.reseeded.push((format!("{WITH}{}", epilogue.name()), 1));
        }
        (0..3).for_each(|_| self.add_fault(&mut seed));
        if self.rng.chance(1, 2) {
            seed.reseeded.push((SMALL.to_owned(), self.rng.between(1, 2)));
        }
        for race in Fault::RACES.into_iter().filter(|race| self.space.faults.contains(race)) {
            let suffix = (format!("{WITH}{}", race.name()), 1);
            if self.rng.chance(1, 3) && !seed.reseeded.contains(&suffix) {
                seed.reseeded.push(suffix);
            }
        }
        seed
    }

    /// Adds a fault that has had little use so far.
    fn add_fault(&mut self, seed: &mut Seed) {
        let Search { rng, space, uses, .. } = self;
        let candidates = (0..space.faults.len().min(8)).map(|_| pick(rng, &space.faults));
        let Some(fault) = candidates.min_by_key(|it| uses.get(it).copied()) else { return };
        let suffix = (format!("{WITH}{}", fault.name()), 1);
        if !seed.reseeded.contains(&suffix) && seed.reseeded.len() < SUFFIXES_MAX / 2 {
            *uses.entry(fault).or_default() += 1;
            seed.reseeded.push(suffix);
        }
    }

    fn derive(&mut self) -> Option<Seed> {
        let kind = match self.archive.count(Kind::UserProbe) > 0 && self.rng.chance(3, 4) {
            true => Kind::UserProbe,
            false => pick(
                &mut self.rng,
                &[
                    Kind::Probe,
                    Kind::Probe,
                    Kind::Probe,
                    Kind::Pair,
                    Kind::Pair,
                    Kind::Order,
                    Kind::State,
                ],
            ),
        };
        let entry = self.archive.choose(kind, &mut self.rng)?;
        let (mut seed, mark) = (Seed::clone(&entry.seed), entry.mark);
        match mark.filter(|_| !self.space.aims.is_empty() && seed.reseeded.len() < SUFFIXES_MAX) {
            Some(mark) => {
                let branches = self.aim_at(mark);
                let is_earlier = |old: Branch| old.at_us <= branches[0].at_us;
                seed.reseeded.retain(|suffix| Branch::parse(suffix).is_none_or(is_earlier));
                seed.reseeded.extend(branches.iter().map(Branch::suffix));
                seed.reseeded
                    .sort_by_key(|suffix| Branch::parse(suffix).map(|branch| branch.at_us));
            }
            None => {
                seed.reseeded.retain(|it| it.0 != AGAIN && Branch::parse(it).is_none());
                if !self.rng.chance(1, EPILOGUE_REPEATED_ONE_IN) {
                    seed.reseeded.retain(|suffix| !is_epilogue(suffix));
                }
                self.add_fault(&mut seed);
                seed.reseeded.push((AGAIN.to_owned(), self.rng.between(1, 99_999)));
            }
        }
        Some(seed)
    }

    /// Returns a branch, and then those that race with it.
    fn aim_at(&mut self, mut mark: Mark) -> Vec<Branch> {
        let Search { rng, space, .. } = self;
        let mut family = pick(
            rng,
            &[INTERRUPTIONS, INTERRUPTIONS, INTERRUPTIONS, DELAYS, DELAYS, COMMANDS, &space.aims],
        );
        if mark.waiting.is_some() && rng.chance(1, 3) {
            (family, mark.member) = (DISRUPTIONS, mark.waiting);
        }

        let fault = Some(pick(rng, family)).filter(|fault| space.aims.contains(fault));
        let fault = fault.unwrap_or_else(|| pick(rng, &space.aims));
        let second_command = (family == COMMANDS && rng.chance(1, 2)).then(|| pick(rng, COMMANDS));
        let burst = (family == DELAYS || rng.chance(1, 2)).then_some(Burst);
        let first = self.branch(fault, mark);
        let mut branches = vec![first];
        for fault in second_command.into_iter().chain(burst) {
            // A request that begins early is in flight at the mark, but may also change the way there.
            let apart_us = log_uniform(self.rng.next_u64(), ROUND_TRIP_US.0, ROUND_TRIP_US.1);
            let times_us =
                [first.at_us.saturating_sub(apart_us), first.at_us + 1, first.at_us + apart_us];
            let at_us = pick(&mut self.rng, &times_us);
            if self.space.aims.contains(&fault) {
                branches.push(Branch { at_us, ..self.branch(fault, mark) });
            }
        }
        branches
    }

    fn branch(&mut self, fault: Fault, mark: Mark) -> Branch {
        let rng = &mut self.rng;
        // At the mark's own time, a fault comes just before the marked step. These then hit that step.
        let is_armed = matches!(
            fault,
            CrashBetween
                | CrashInWrite
                | IoError
                | DiskError
                | NoSpace
                | ScatteredDamage
                | AimedDamage
                | HeldMessage
                | HeldWorker
        );
        let delay_us = match rng.chance(2, 3) {
            true => u64::from(!is_armed),
            false => log_uniform(rng.next_u64(), MS, SECOND),
        };
        let member = mark.member.filter(|_| rng.chance(3, 4));
        let member = member.unwrap_or_else(|| rng.below(MEMBERS_MAX as u64) as usize);
        Branch { fault, member, at_us: mark.at_us + delay_us, word: rng.below(10_000) }
    }

    /// Returns the seeds with which a later search should begin, the failing ones first.
    pub fn corpus(&self) -> Vec<&Seed> {
        let mut seen = BTreeSet::new();
        let own = self.failed.iter().chain(self.archive.seeds()).filter(|it| seen.insert(*it));
        let own_max = CORPUS_SEEDS_MAX.saturating_sub(self.inherited.len()).max(self.failed.len());
        own.take(own_max).chain(&self.inherited).collect()
    }
}

impl fmt::Display for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Search { seed, started, plans, timed_plans, novel, archive, .. } = self;
        write!(
            f,
            "search QUORATE_SEARCH={seed} QUORATE_RUNS={started}: {plans} plans, {timed_plans} timed \
             plans, {novel} runs that reached something new, {} orders of faults and probes, {} pairs on one \
             request, {} protocol states",
            archive.count(Kind::Order),
            archive.count(Kind::Pair),
            archive.count(Kind::State)
        )
    }
}
