//! Measures how much CPU time independent seeds and the search need to detect each bug of
//! a list such as `blind.txt`. Both divide their time among the tiers as a long search does.
//!
//! A run that never reaches a mutant is the same with and without it. Such runs are made only once,
//! with no mutant active, and their time counts for every mutant. A run that fails with no mutant
//! active detects nothing. The measurement goes on without it, and the command fails at the end.

use crate::list::{self, Mutant};
use crate::process::{self, Simulated, TIERS, Violation};
use crate::tree::{self, Program};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// More runs than any budget allows.
const RUNS: &str = "1000000000";

struct Args {
    list: &'static str,
    /// The CPU time for one mutant and one method.
    budget: Duration,
    /// Skips the build, and uses this simulator, which must contain the mutants.
    simulator: Option<String>,
    seeds: bool,
    search: bool,
    /// The mutants to run; all of them if empty.
    names: Vec<String>,
}

fn args(given: &[String]) -> Result<Args, String> {
    let budget = Duration::from_secs(120);
    let mut args = Args {
        list: list::BLIND,
        budget,
        simulator: None,
        seeds: true,
        search: true,
        names: Vec::new(),
    };
    let mut given = given.iter();
    while let Some(word) = given.next() {
        match word.as_str() {
            "--list" => {
                let name = given.next().map(|it| format!("{it}.txt"));
                let list = list::COMPARED.into_iter().find(|it| Some(*it) == name.as_deref());
                args.list = list.ok_or(
                    "--list takes blind, races, service, conjunctions, costs or regressions",
                )?;
            }
            "--seconds" => {
                let seconds = given.next().and_then(|it| it.parse().ok()).filter(|it| *it > 0);
                args.budget =
                    Duration::from_secs(seconds.ok_or("--seconds takes a number above 0")?);
            }
            "--simulator" => {
                args.simulator = Some(given.next().ok_or("--simulator takes a path")?.clone());
            }
            "--only" => match given.next().map(String::as_str) {
                Some("seeds") => (args.seeds, args.search) = (true, false),
                Some("search") => (args.seeds, args.search) = (false, true),
                _ => return Err("--only takes `seeds` or `search`".to_owned()),
            },
            name if !name.starts_with('-') => args.names.push(name.to_owned()),
            other => return Err(format!("unknown option {other}")),
        }
    }
    Ok(args)
}

/// Returns the tier's part of the time.
fn share(tier: &str) -> f64 {
    let (_, own) = TIERS.into_iter().find(|(name, _)| *name == tier).expect("the tier is listed");
    f64::from(own) / f64::from(TIERS.iter().map(|(_, share)| share).sum::<u32>())
}

/// Runs of one tier with no mutant active.
struct Control {
    tier: &'static str,
    /// `None` for the whole search.
    seed: Option<u64>,
    /// The CPU time that the tier had used when these runs ended.
    ended: Duration,
    reached: BTreeSet<u64>,
}

struct Detection {
    tier: &'static str,
    violation: Violation,
    /// The CPU time of all tiers until then.
    cpu: Duration,
}

struct Bench<'a> {
    simulator: &'a Program,
    work: &'a Path,
    budget: Duration,
    /// The runs that have failed with no mutant active.
    failures: Mutex<BTreeSet<String>>,
}

pub fn run(root: &Path, given: &[String]) -> Result<(), String> {
    let args = args(given)?;
    let mut mutants = list::read(root, args.list)?;
    list::check_names(&mutants, &args.names)?;
    let work = root.join("target/mutants/blind");
    std::fs::create_dir_all(&work).map_err(|error| format!("{}: {error}", work.display()))?;
    let simulator = match &args.simulator {
        Some(path) => tree::existing_simulator(root, path)?,
        None => tree::build_simulator(root, &work, &mutants)?,
    };
    mutants.retain(|it| args.names.is_empty() || args.names.contains(&it.name));
    let bench = Bench {
        simulator: &simulator,
        work: &work,
        budget: args.budget,
        failures: Mutex::default(),
    };
    let mut times = Vec::new();
    if args.seeds {
        let controls = bench.controls(Bench::control_seeds)?;
        times.push(report("seeds", &mutants, |it| bench.try_seeds(&controls, it))?);
    }
    if args.search {
        let controls = bench.controls(Bench::control_search)?;
        times.push(report("search", &mutants, |it| bench.try_search(&controls, it))?);
    }
    if let [seeds, search] = &times[..]
        && let Some(ratio) = median_ratio(seeds, search, args.budget)
    {
        println!("at the median, the search is {ratio:.1} times as fast as independent seeds");
    }
    let failures = Vec::from_iter(bench.failures.into_inner().expect("no holder panics"));
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Prints each mutant's result, and returns the times until detection.
fn report(
    method: &str,
    mutants: &[Mutant],
    try_mutant: impl Fn(&Mutant) -> Result<Option<Detection>, String>,
) -> Result<Vec<Option<Duration>>, String> {
    let mut times = Vec::new();
    for mutant in mutants {
        let (Mutant { area, name, .. }, detection) = (mutant, try_mutant(mutant)?);
        match &detection {
            Some(Detection { tier, violation: Violation { seed, rule }, cpu }) => {
                println!("{method}: {area} {name}: {cpu:.1?}, [{rule}] in {tier} seed {seed}");
            }
            None => println!("{method}: {area} {name}: not detected"),
        }
        times.push(detection.map(|it| it.cpu));
    }
    println!("{method}: {} of {} detected", times.iter().flatten().count(), times.len());
    Ok(times)
}

/// Returns the median of the mutants' ratios of times. A method that missed a mutant is charged its
/// `budget`, and a mutant that both missed is left out.
fn median_ratio(
    seeds: &[Option<Duration>],
    search: &[Option<Duration>],
    budget: Duration,
) -> Option<f64> {
    let seconds = |time: &Option<Duration>| time.unwrap_or(budget).as_secs_f64().max(0.01);
    let detected = seeds.iter().zip(search).filter(|(a, b)| a.is_some() || b.is_some());
    let mut ratios: Vec<f64> = detected.map(|(a, b)| seconds(a) / seconds(b)).collect();
    ratios.sort_by(f64::total_cmp);
    Some((ratios.get(ratios.len() / 2)? + ratios[(ratios.len() - 1) / 2]) / 2.0)
}

impl Bench<'_> {
    /// Runs one seed, or the search.
    fn command(&self, mutant: &str, tier: &str, seed: Option<&str>) -> Command {
        let mut command = process::in_tier(process::command(self.simulator, mutant, None), tier);
        match seed {
            Some(seed) => command.env("QUORATE_SEEDS", seed),
            None => command.env("QUORATE_RUNS", RUNS),
        };
        command
    }

    /// Runs `command` until a run fails that passes with no mutant active.
    fn simulate(
        &self,
        tier: &str,
        command: Command,
        stop: &AtomicBool,
    ) -> Result<Simulated, String> {
        process::simulate_within(command, self.budget.mul_f64(share(tier)), stop, |violation| {
            let control = self.command("", tier, Some(&violation.seed));
            let Some(it) = process::simulate(control)?.violation else { return Ok(true) };
            self.failures.lock().expect("no holder panics").insert(it.without_mutant(tier));
            Ok(false)
        })
    }

    /// Returns the control runs of all tiers, in the order in which they would end.
    fn controls(
        &self,
        of_tier: impl Fn(&Self, &'static str) -> Result<Vec<Control>, String> + Sync,
    ) -> Result<Vec<Control>, String> {
        let mut all = Vec::new();
        for controls in
            crate::checks::in_parallel(TIERS.into_iter(), |(tier, _)| of_tier(self, tier))
        {
            all.extend(controls?);
        }
        all.sort_by_key(|control| control.ended.div_f64(share(control.tier)));
        Ok(all)
    }

    fn control(&self, tier: &'static str, seed: Option<u64>) -> Result<Control, String> {
        let command = self.command("", tier, seed.map(|it| it.to_string()).as_deref());
        let simulate = |it| self.simulate(tier, it, &AtomicBool::new(false));
        let (run, reached) = process::with_reached(command, self.work, simulate)?;
        match run.violation {
            Some(it) => Err(it.without_mutant(tier)),
            None => Ok(Control { tier, seed, ended: run.cpu, reached }),
        }
    }

    fn control_search(&self, tier: &'static str) -> Result<Vec<Control>, String> {
        Ok(vec![self.control(tier, None)?])
    }

    fn control_seeds(&self, tier: &'static str) -> Result<Vec<Control>, String> {
        let (mut controls, mut used) = (Vec::new(), Duration::ZERO);
        for seed in 1.. {
            let control = self.control(tier, Some(seed))?;
            used += control.ended;
            if used > self.budget.mul_f64(share(tier)) {
                break;
            }
            controls.push(Control { ended: used, ..control });
        }
        println!("{} {tier} seeds fit into the time", controls.len());
        Ok(controls)
    }

    fn try_seeds(
        &self,
        controls: &[Control],
        mutant: &Mutant,
    ) -> Result<Option<Detection>, String> {
        for control in controls.iter().filter(|it| it.reached.contains(&mutant.id())) {
            let (tier, seed) = (control.tier, control.seed.map(|it| it.to_string()));
            let command = self.command(&mutant.name, tier, seed.as_deref());
            let run = self.simulate(tier, command, &AtomicBool::new(false))?;
            if let Some(violation) = run.violation {
                return Ok(Some(Detection {
                    tier,
                    violation,
                    cpu: control.ended.div_f64(share(tier)),
                }));
            }
        }
        Ok(None)
    }

    fn try_search(
        &self,
        controls: &[Control],
        mutant: &Mutant,
    ) -> Result<Option<Detection>, String> {
        let is_found = AtomicBool::new(false);
        let reaching = controls.iter().filter(|it| it.reached.contains(&mutant.id()));
        let results = crate::checks::in_parallel(reaching, |&Control { tier, .. }| {
            let command = self.command(&mutant.name, tier, None);
            let run = self.simulate(tier, command, &is_found)?;
            is_found.fetch_or(run.violation.is_some(), Ordering::Relaxed);
            Ok(run.violation.map(|violation| Detection {
                tier,
                violation,
                cpu: run.cpu.div_f64(share(tier)),
            }))
        });
        let detections = results.into_iter().collect::<Result<Vec<_>, String>>()?;
        Ok(detections.into_iter().flatten().min_by_key(|it| it.cpu))
    }
}

pub fn self_test() -> Result<(), String> {
    let times = |seconds: [u64; 5]| seconds.map(|it| (it > 0).then(|| Duration::from_secs(it)));
    // The ratios are 1, 2, 10 and 0.5.
    let (seeds, search) = (times([5, 8, 0, 50, 0]), times([5, 4, 10, 0, 0]));
    match median_ratio(&seeds, &search, Duration::from_secs(100)) {
        Some(1.5) => Ok(()),
        other => Err(format!("the median ratio is {other:?} instead of 1.5")),
    }
}
