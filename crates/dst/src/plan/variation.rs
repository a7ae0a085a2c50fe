//! The ways in which the search varies a seed. Each is a suffix of the seed's name, so the name is
//! enough to replay a run.
//!
//! | suffix | meaning |
//! |---|---|
//! | `/brief:1` | less load and more faults, so that the run is cheap |
//! | `/small:1` | a *small world*, whose keys, lengths and times have two or three values; with `:2`, every step and batch limit is tiny too |
//! | `/large:3` | one kind of object is large, which the tier chooses by the number |
//! | `/with.no-space:1` | the plan has this fault too; with `:0`, it does not |
//! | `/timed:1` | a *timed run*, with lasting faults and a bound for each request |
//! | `/until:4` | the random faults end after 4 s at the latest |
//! | `/again:7` | the same plan, with other decisions from the start |
//! | `/crash.1.4500123:77` | a `Branch` at 4.500123 s, which crashes member 1; 77 seeds its details |

use super::scenario::MOVES;
use super::{MS, Plan, SECOND, Seed, pick};
use crate::faults::Fault;
use quorate_raft::types::prng::Prng;

pub const BRIEF: &str = "brief";
pub const SMALL: &str = "small";
pub const TIMED: &str = "timed";
pub const LARGE: &str = "large";
pub const AGAIN: &str = "again";
pub const UNTIL: &str = "until";
pub const WITH: &str = "with.";
/// The search branches during faults, which last minutes at most.
const BRANCH_US_MAX: u64 = 7_200 * SECOND;

/// The moment at which a run leaves the run that it was derived from, by injecting another fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Branch {
    pub fault: Fault,
    pub member: usize,
    pub at_us: u64,
    /// Seeds the fault's details, and the faults that follow.
    pub word: u64,
}

fn fault_named(name: &str) -> Option<Fault> {
    Fault::LISTED.iter().copied().find(|fault| fault.name() == name)
}

impl Branch {
    pub fn parse((name, word): &(String, u64)) -> Option<Branch> {
        let [fault, member, at_us] = name.split('.').collect::<Vec<_>>()[..] else { return None };
        let at_us = at_us.parse().ok().filter(|it| *it <= BRANCH_US_MAX)?;
        Some(Branch {
            fault: fault_named(fault)?,
            member: member.parse().ok()?,
            at_us,
            word: *word,
        })
    }

    pub fn suffix(&self) -> (String, u64) {
        (format!("{}.{}.{}", self.fault.name(), self.member, self.at_us), self.word)
    }

    /// Returns whether no random fault follows, so that the cluster can begin to recover.
    pub fn is_alone(&self) -> bool {
        self.word.is_multiple_of(2)
    }
}

/// Returns the number of the suffix `name`.
pub fn value(seed: &Seed, name: &str) -> Option<u64> {
    seed.reseeded.iter().find(|it| it.0 == name).map(|it| it.1)
}

fn added_fault((name, _): &(String, u64)) -> Option<Fault> {
    fault_named(name.strip_prefix(WITH)?)
}

/// Only a timed run has lasting faults, so adding one asks for such a run too.
fn asks_for_timed_run(seed: &Seed) -> bool {
    let adds_lasting =
        |it: &(String, u64)| it.1 > 0 && added_fault(it).is_some_and(Fault::is_lasting);
    value(seed, TIMED).is_some_and(|it| it > 0) || seed.reseeded.iter().any(adds_lasting)
}

/// Parses a seed. A mistyped suffix is an error, because it would replay another run.
pub fn parse(text: &str) -> Result<Seed, String> {
    let seed: Seed = text.parse()?;
    let is_wrong = |it: &&(String, u64)| {
        it.0.contains('.') && added_fault(it).is_none() && Branch::parse(it).is_none()
    };
    match seed.reseeded.iter().find(is_wrong) {
        Some((name, _)) => Err(format!(
            "{text:?} is not a seed: {name} is neither with.FAULT nor FAULT.MEMBER.TIME with a \
             known fault"
        )),
        None => Ok(seed),
    }
}

impl Plan {
    /// Returns the seed's branches, apart from those whose fault the plan does not allow.
    pub fn branches(&self) -> impl Iterator<Item = Branch> {
        let all = self.name.reseeded.iter().filter_map(Branch::parse);
        all.filter(|it| self.on(it.fault) || self.aimed.contains_key(&it.fault))
    }

    /// Returns whether the nemesis draws `fault` at random.
    pub fn draws(&self, fault: Fault) -> bool {
        self.on(fault) && !self.aimed.contains_key(&fault)
    }

    /// Returns the time at which the faults end.
    pub fn faults_end_us(&self) -> u64 {
        if self.branch_end_us > 0 { self.branch_end_us } else { self.chaos_us }
    }

    /// Returns whether `fault` can be added to the plan. `Scenario::Moves` says why some cannot.
    pub fn allows(&self, fault: Fault) -> bool {
        match fault {
            Fault::MoveGroup => self.on(fault),
            _ if !self.on(Fault::MoveGroup) || Fault::RACES.contains(&fault) => true,
            Fault::ScatteredDamage => true,
            Fault::CoreOnly | Fault::StandAlone => false,
            _ if fault.changes_members() && self.loses_member_in_moves() => false,
            _ => !fault.is_act() || MOVES.contains(&fault),
        }
    }

    /// Applies the suffixes of the seed's name, with the faults that the tier `allows`.
    pub fn vary(&mut self, allows: &dyn Fn(&Plan, Fault) -> bool) {
        let seed = self.name.clone();
        self.is_timed |= asks_for_timed_run(&seed);

        if value(&seed, BRIEF).is_some() {
            self.shorten(&mut seed.stream("plan-brief"));
        }
        if self.has_tiny_limits() {
            self.shrink_limits();
        }
        if let Some(seconds) = value(&seed, UNTIL) {
            self.chaos_us = self.chaos_us.min(seconds.saturating_mul(SECOND));
        }
        for (fault, is_on) in
            seed.reseeded.iter().filter_map(|it| Some((added_fault(it)?, it.1 > 0)))
        {
            if allows(self, fault) {
                self.faults.insert(fault, is_on);
            }
        }
        self.aimed.clear();
        for Branch { fault, at_us, word, .. } in seed.reseeded.iter().filter_map(Branch::parse) {
            // Long enough for the recovery to begin, so that the next branch can aim at it.
            self.branch_end_us = at_us + (3 + word % 3) * self.election_us();
            // A branch would only repeat its parent's epilogues.
            self.faults.extend(Fault::EPILOGUES.map(|it| (it, false)));
            if !self.on(fault) && allows(self, fault) {
                self.aimed.insert(fault, true);
                // Checks must know of the fault. This one would also change how the run begins.
                self.faults.insert(fault, fault != Fault::CrashInWrite);
            }
        }
        if self.is_timed {
            self.make_timed();
        }
    }

    /// Returns whether the run draws from so few values that two of them are often equal.
    pub fn is_small(&self) -> bool {
        !self.is_timed && value(&self.name, SMALL).is_some()
    }

    pub(super) fn has_tiny_limits(&self) -> bool {
        self.is_small() && value(&self.name, SMALL) == Some(2)
    }

    fn shrink_limits(&mut self) {
        self.append_bytes = 64;
        self.log_cache_bytes = 256;
        self.snapshot_chunk_bytes = 512;
        self.tail_entries = 5;
        self.trim_keep_entries = 2;
        self.woken_per_tick = 1;
    }

    /// Most of a run's cost is in ticks and in calls that meet no fault. With few but slow calls,
    /// a fault still finds one in progress.
    fn shorten(&mut self, rng: &mut Prng) {
        if !self.on(Fault::MoveGroup) {
            self.tick_us = 100 * MS;
        }
        self.chaos_us = rng.between(9, 18) * self.election_us();
        self.fault_gap_us = rng.between(2, 10) * self.tick_us;
        self.clients = self.clients.min(3);
        self.keepers = self.keepers.min(2);
        self.think_us = self.think_us.max(pick(rng, &[1, 2, 4]) * self.tick_us);
        if rng.chance(3, 4) {
            (self.sync_us, self.delay.mean_us) = (8 * MS, 5 * MS);
            self.tail_entries = self.tail_entries.min(50);
            self.trim_keep_entries = self.trim_keep_entries.min(pick(rng, &[2, 10, 100]));
        }
    }
}
