//! The state that the worker threads share: the remaining seeds, the running seeds and the totals.

use super::args::Args;
use super::failure::Class;
use super::source::Source;
use super::totals::Totals;
use super::{Tier, failure};
use crate::checkers::invariants::control::control;
use crate::faults::crash_points;
use crate::job::{Job, Outcome};
use crate::kit::raft::{Checked, Violation};
use crate::kit::tape::Tape;
use crate::plan::Seed;
use crate::runner::lock;
use crate::{ensure, rule};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A seed is considered hung once the whole process has used this many CPU seconds since the seed
/// began. Unlike wall-clock time, CPU time is unaffected by a busy machine. A blocked thread uses
/// no CPU time, so `SEED_WALL_MAX` catches that case.
const SEED_CPU_S_MAX: f64 = 400.0;
const SEED_WALL_MAX: Duration = Duration::from_secs(900);
/// One in this many seeds is rerun to check determinism, in addition to the first `TWICE_FIRST` and
/// those with a crash point.
const TWICE_ONE_IN: u64 = 20;
const TWICE_FIRST: u64 = 5;

pub struct Scheduler<'a> {
    pub tier: &'a Tier<'a>,
    pub verbose: bool,
    /// Output file for the event log.
    trace: Option<String>,
    tape: Option<Arc<Tape>>,
    child: bool,
    started: Instant,
    cpu_s_before: f64,
    pub source: Source,
    pub totals: Mutex<Totals>,
    /// The start of each running seed, in wall-clock time and in `cpu_seconds`.
    running: Mutex<BTreeMap<Seed, (Instant, f64)>>,
}

impl<'a> Scheduler<'a> {
    pub fn new(tier: &'a Tier<'a>, args: &Args) -> Result<Self, String> {
        Ok(Scheduler {
            tier,
            verbose: args.verbose,
            trace: args.trace.clone(),
            tape: args.tape.clone(),
            child: args.child,
            started: Instant::now(),
            cpu_s_before: cpu_seconds(),
            source: Source::new(tier, args)?,
            totals: Mutex::new(Totals::default()),
            running: Mutex::new(BTreeMap::new()),
        })
    }

    /// Runs all requested seeds, on all cores.
    pub fn run(&self) {
        let workers = std::thread::available_parallelism().map_or(2, usize::from);
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..workers).map(|_| scope.spawn(|| self.work())).collect();
            for turn in (0_u64..).take_while(|_| !workers.iter().all(|w| w.is_finished())) {
                std::thread::sleep(Duration::from_millis(20));
                if turn.is_multiple_of(50) {
                    self.watch();
                }
            }
        });
        let mut totals = lock(&self.totals);
        totals.took = self.started.elapsed();
        totals.cpu_s = cpu_seconds() - self.cpu_s_before;
    }

    fn watch(&self) {
        let now = cpu_seconds();
        let stuck = lock(&self.running)
            .iter()
            .find(|(_, (since, cpu_s))| {
                now - cpu_s > SEED_CPU_S_MAX || since.elapsed() > SEED_WALL_MAX
            })
            .map(|(seed, (since, cpu_s))| (seed.clone(), since.elapsed(), now - cpu_s));
        if let Some((seed, wall, cpu_s)) = stuck {
            let detail =
                format!("the seed is still running after {wall:?} and {cpu_s:.0} s of CPU time");
            let violation = Violation { rule: rule!("hang"), detail };
            lock(&self.totals).failures.push((seed.clone(), Class::of(&violation)));
            // Save the results so far before exiting.

            failure::print(self.tier, &Job::new(seed), &Outcome::default(), &violation);
            println!("0 passed, 1 failed");
            std::process::exit(1);
        }
    }

    fn work(&self) {
        while let Some((nth, seed)) = self.source.take() {
            lock(&self.running).insert(seed.clone(), (Instant::now(), cpu_seconds()));
            let tape = self.tape.clone();
            let first = nth < TWICE_FIRST;
            let twice = first || self.verbose || nth.is_multiple_of(TWICE_ONE_IN);
            let twice = (twice || seed.point.is_some()) && !self.child;
            let record = twice && tape.is_none();
            let job = Job { verbose: self.verbose, record, tape, ..Job::new(seed.clone()) };
            let began = Instant::now();
            let mut outcome = (self.tier.run)(&job);
            lock(&self.totals).add_duration(&seed, began.elapsed());
            let twice = twice && outcome.violation.is_none();
            if twice {
                // The second run replays the first run's recorded decisions, which also checks that
                // the recording is complete.
                let tape = job.tape.clone().or_else(|| outcome.tape.clone().map(Arc::new));
                let again = (self.tier.run)(&Job { tape, ..Job::new(seed.clone()) });
                let differs = check_same_trace(&outcome, again.trace, again.events).err();
                outcome.violation = differs.map(|mut violation| {
                    if let Some(cause) = again.violation {
                        violation.detail += &format!(", which ended with: {}", cause.detail);
                    }
                    violation
                });
            }
            lock(&self.running).remove(&seed);
            self.source.finish(nth, &seed, &outcome);
            self.report(&job, outcome, twice);
        }
    }

    pub fn report(&self, job: &Job, mut outcome: Outcome, twice: bool) {
        let mut violation = outcome.violation.take();
        let failed = violation.is_some();
        let failures_before = {
            let mut totals = lock(&self.totals);
            let failures_before = totals.failures.len();
            totals.add(job, &outcome, violation.as_ref(), twice);
            failures_before
        };
        println!(
            "seed {} trace {:016x} events {} virtual {:.1}s acked {} elections {} restarts {} \
             snapshots {} faults {}{}",
            job.seed,
            outcome.trace,
            outcome.events,
            outcome.virtual_us as f64 / 1e6,
            outcome.acked,
            outcome.elections,
            outcome.restarts,
            outcome.snapshots,
            outcome.faults.total(),
            if failed { " FAILED" } else { "" }
        );
        if job.verbose && job.seed.point.is_some() && !outcome.point_reached && !failed {
            println!("warning: the run did not reach its crash point");
        }
        if let (Some(tape), Ok(path)) = (&outcome.tape, std::env::var("QUORATE_RECORD")) {
            self.check_written(&path, std::fs::write(&path, tape.to_string()));
        }
        if failed && outcome.lines.is_empty() && !job.verbose && failures_before < 3 {
            // Rerun the seed to record its event log. The run is deterministic, so it fails in the
            // same way.
            let again = (self.tier.run)(&Job { verbose: true, ..job.clone() });
            (outcome.lines, outcome.renderings) = (again.lines, again.renderings);
            // Only a traced run lists the calls that are not linearizable.
            let rule = violation.as_ref().map(|it| it.rule);
            violation = again.violation.filter(|it| Some(it.rule) == rule).or(violation);
        }
        // In a run of many seeds, write the event log of the first failure only.
        if let Some(path) = &self.trace
            && (job.verbose || failed && failures_before == 0)
        {
            let written = failure::write_trace(path, self.tier, job, &outcome, violation.as_ref());
            self.check_written(path, written);
        }
        let Some(violation) = violation else { return };
        failure::print(self.tier, job, &outcome, &violation);
    }

    /// Counts a requested file that could not be written as a failure.
    fn check_written(&self, path: &str, result: std::io::Result<()>) {
        if let Err(error) = result {
            println!("cannot write {path}: {error}");
            lock(&self.totals).unwritten_files += 1;
        }
    }

    /// Returns whether this is a bulk run: at least 200 seeds, not verbose, and not in a child
    /// process.
    pub fn is_bulk_run(&self) -> bool {
        !self.verbose && !self.child && lock(&self.totals).seeds >= 200
    }
    pub fn replays_tape(&self) -> bool {
        self.tape.is_some()
    }
    pub fn failed(&self) -> usize {
        let totals = lock(&self.totals);
        totals.failures.len() + totals.unwritten_files
    }
    pub fn passed(&self) -> usize {
        let totals = lock(&self.totals);
        totals.seeds as usize - totals.failures.len().min(totals.seeds as usize)
    }

    pub fn summary(&self) {
        let totals = lock(&self.totals);
        let virtual_s = totals.virtual_us as f64 / 1e6;
        let wall_s = totals.took.as_secs_f64().max(1e-3);
        println!(
            "tier {}: {} seeds in {wall_s:.1}s: {} events, {virtual_s:.0} virtual seconds ({:.0} \
             per second, {:.1} seeds/s, {:.0} events/s), {} calls answered, {} elections, {} \
             restarts, {} snapshots installed, {} seeds run twice",
            self.tier.name,
            totals.seeds,
            totals.events,
            virtual_s / wall_s,
            totals.seeds as f64 / wall_s,
            totals.events as f64 / wall_s,
            totals.acked,
            totals.elections,
            totals.restarts,
            totals.snapshots,
            totals.twice.len()
        );
        println!(
            "{:.0} virtual seconds per CPU second, {:.0} events per CPU second",
            totals.run_us as f64 / 1e6 / totals.cpu_s.max(1e-3),
            totals.run_events as f64 / totals.cpu_s.max(1e-3)
        );
        println!("{}", totals.durations());
        if self.source.is_out_of_time() && !self.source.is_search() {
            println!("the time budget ran out before all requested seeds had run");
        }
        println!("{}", crate::report::fault_counts(&totals.faults));
        if !totals.counts.is_empty() {
            let counts: Vec<String> =
                totals.counts.iter().map(|(what, n)| format!("{n} {what}")).collect();
            println!("checked: {}", counts.join(", "));
        }
        if !totals.pairs.is_empty() {
            println!("{}", crash_points::report(&totals.pairs));
        }
        let mut classes: BTreeMap<&Class, Vec<String>> = BTreeMap::new();
        for (seed, class) in &totals.failures {
            classes.entry(class).or_default().push(seed.to_string());
        }
        for (class, seeds) in classes {
            println!("violated [{class}] in {} seeds: {}", seeds.len(), seeds.join(" "));
        }
    }
}

/// Returns the CPU time of this process in seconds, which other load on the machine does not
/// affect.
fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Checks that a rerun produced the same trace hash and event count as `outcome`.
pub fn check_same_trace(outcome: &Outcome, trace: u64, events: u64) -> Checked {
    ensure!(
        (outcome.trace, outcome.events) == (trace, events),
        "determinism",
        "two runs of the seed differ: trace {:016x} with {} events, then trace {trace:016x} with \
         {events} events",
        outcome.trace,
        outcome.events
    );
    Ok(())
}

/// Checker self-test for the `determinism` invariant.
pub fn self_check() {
    control("determinism", |corrupt| {
        check_same_trace(&Outcome { trace: 7, ..Outcome::default() }, 7 + u64::from(corrupt), 0)
    });
}
