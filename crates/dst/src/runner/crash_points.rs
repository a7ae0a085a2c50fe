//! The crash-point enumerator, which reruns one seed many times and crashes a member at a different
//! point each time.
//!
//! A *crash point* lies between two consecutive effects of a member, such as a disk write and a
//! send. A first run lists all crash points. Each point is then run four times, with the disk
//! keeping all unsynced writes, none, only the latest, or a random subset. Unless all points are
//! requested, only a few are run for each combination of two kinds of effect.

use super::failure::Class;
use super::scheduler::Scheduler;
use super::{Tier, failure};
use crate::faults::crash_points;
use crate::faults::crash_points::{CrashPosition, Pair, PairCount, Point};
use crate::job::Job;
use crate::plan::Seed;
use crate::runner::lock;
use quorate_raft::types::prng::Prng;
use quorate_storage::io::mem_disk::CrashMode;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const MODES: [CrashMode; 4] =
    [CrashMode::All, CrashMode::None, CrashMode::Random, CrashMode::Reverse];
/// Number of crash points sampled for each pair of consecutive effects (such as a disk write and a
/// send), unless all points are requested.
const PLACES_PER_PAIR: usize = 6;

/// Calls `act` on each item, in parallel on all cores.
fn for_each_parallel<T: Sync>(items: &[T], act: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    let workers = std::thread::available_parallelism().map_or(2, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    act(item);
                }
            });
        }
    });
}

pub fn enumerate(tier: &Tier, first: &Job, all: bool) -> ExitCode {
    let started = Instant::now();
    let outcome = (tier.run)(&Job { places: true, ..first.clone() });
    if let Some(violation) = &outcome.violation {
        failure::print(tier, first, &outcome, violation);
        return ExitCode::FAILURE;
    }
    let chosen = choose(&outcome.places, all);
    println!(
        "seed {}: {} crash positions and {} distinct pairs of effects; testing {} positions with \
         {} crash modes each",
        first.seed,
        outcome.places.len(),
        outcome.pairs.len(),
        chosen.len(),
        MODES.len()
    );
    let points: Vec<Point> = chosen
        .into_iter()
        .flat_map(|place| MODES.into_iter().map(move |mode| Point { place, mode }))
        .collect();
    let sums = Mutex::new((BTreeMap::<Pair, PairCount>::new(), 0_usize, 0_usize));
    for_each_parallel(&points, |point| {
        let seed = Seed { point: Some(*point), ..first.seed.clone() };
        let job = Job { seed, ..first.clone() };
        let outcome = (tier.run)(&job);
        let mut sums = lock(&sums);
        sums.1 += usize::from(outcome.point_reached);
        let pair = sums.0.entry(point.place.pair).or_default();
        pair.seen += 1;
        pair.crashed += u64::from(outcome.point_reached);
        if let Some(violation) = &outcome.violation {
            sums.2 += 1;
            if sums.2 <= 3 {
                failure::print(tier, &job, &outcome, violation);
            }
        }
    });
    let (pairs, reached, failed) = sums.into_inner().unwrap_or_default();
    for ((a, b), count) in &pairs {
        println!("  {a} | {b}: {} crashes in {} occurrences", count.crashed, count.seen);
    }
    println!("{}", crash_points::report(&pairs));
    println!(
        "{} runs in {:.0}s, of which {reached} reached their crash point",
        points.len(),
        started.elapsed().as_secs_f64()
    );
    println!("{} passed, {failed} failed", points.len() - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// `fill_coverage_gaps` first reruns the seeds that are known to contain an untested kind of crash
/// point. It then tries up to this many other passing seeds.
const OTHERS_MAX: usize = 20;

/// Fills the gaps in crash coverage. A gap is a pair of consecutive effects between which no member
/// has crashed in any run. Reruns passing seeds with a crash at such a pair, until no gap is left
/// or `budget` is used up. Seeds known to contain such a pair are tried first.
pub fn fill_coverage_gaps(scheduler: &Scheduler, budget: Duration) {
    let started = Instant::now();
    let seeds: Vec<Seed> = {
        let totals = lock(&scheduler.totals);
        let missed = totals.pairs.iter().filter(|(_, count)| count.crashed == 0).map(|p| p.0);
        let known = missed.filter_map(|pair| totals.pair_seeds.get(pair)).flatten().cloned();
        let others = totals.clean.iter().map(|number| Seed::new(*number)).take(OTHERS_MAX);
        let mut listed = std::collections::BTreeSet::new();
        known.chain(others).filter(|seed| listed.insert(seed.clone())).collect()
    };
    let runs = AtomicUsize::new(0);
    for_each_parallel(&seeds, |seed| {
        let missing = lock(&scheduler.totals).pairs.values().any(|c| c.crashed == 0);
        if !missing || started.elapsed() > budget {
            return;
        }
        let job = Job { places: true, ..Job::new(seed.clone()) };
        let places = (scheduler.tier.run)(&job).places;
        let mut rng = Prng::stream(seed.number, "fill");
        for (pair, places) in by_pair(&places) {
            let hit = lock(&scheduler.totals).pairs.get(&pair).is_some_and(|c| c.crashed > 0);
            if hit || started.elapsed() > budget {
                continue;
            }
            let place = places[rng.below(places.len() as u64) as usize];
            let mode = MODES[rng.below(MODES.len() as u64) as usize];
            let job = Job::new(Seed { point: Some(Point { place, mode }), ..seed.clone() });
            let mut outcome = (scheduler.tier.run)(&job);
            runs.fetch_add(1, Ordering::Relaxed);
            crash_points::merge(&mut lock(&scheduler.totals).pairs, &outcome.pairs);
            if let Some(violation) = outcome.violation.take() {
                lock(&scheduler.totals).failures.push((job.seed.clone(), Class::of(&violation)));
                failure::print(scheduler.tier, &job, &outcome, &violation);
            }
        }
    });
    println!(
        "{} extra runs crashed between pairs of effects that no seed had hit",
        runs.into_inner()
    );
}

fn by_pair(places: &[CrashPosition]) -> BTreeMap<Pair, Vec<CrashPosition>> {
    let mut by_pair: BTreeMap<Pair, Vec<CrashPosition>> = BTreeMap::new();
    for place in places {
        by_pair.entry(place.pair).or_default().push(*place);
    }
    by_pair
}

/// Chooses the crash points to test, out of all those in `places`. If `all` is set, it chooses
/// every one. Otherwise it groups them by the kinds of effect before and after the crash, such as a
/// disk write and a send. From each group it chooses a few, spread over the whole run.
fn choose(places: &[CrashPosition], all: bool) -> Vec<CrashPosition> {
    if all {
        return places.to_vec();
    }
    by_pair(places)
        .into_values()
        .flat_map(|places| {
            let step = places.len().div_ceil(PLACES_PER_PAIR);
            places.into_iter().step_by(step)
        })
        .collect()
}
