//! The shrinker, which removes decisions from a failing tape (a run's recorded decisions) as long
//! as the run still fails in the same way.
//!
//! It uses delta debugging, and tries these steps from coarse to fine:
//!
//! 1. Drop everything after the failure.
//! 2. Drop whole kinds of decisions, whole clients and whole links.
//! 3. Make the cluster smaller.
//! 4. Drop halves, quarters and so on of the decisions, down to single ones.
//! 5. Shorten faults and delays.
//! 6. Drop parts of the tape while reseeding the random delays, which a tape does not record.
//! 7. Drop pairs of decisions.
//!
//! Candidate tapes run on all cores. The first failing candidate in list order is accepted, so the
//! result does not depend on the number of cores.

#![allow(clippy::disallowed_methods, reason = "candidates run on threads, against a real deadline")]

use super::debug_parser::parts;
use super::seed::Seed;
use super::tape::{Decision, MessageFault, Tape};
use std::time::Instant;

/// Number of candidate tapes that `drop_pairs` builds at a time.
const PAIRS_AT_ONCE: usize = 16;

/// `drop_under_other_noise` drops one part of a recorded run, and replays the rest with different
/// seeds for the random delays. This is the number of seeds that it tries per part. A part is a
/// half, a quarter and so on, down to `1 / PARTS_MAX` of the run.
const NOISES_PER_PART: u64 = 12;
const PARTS_MAX: usize = 16;

/// A function that replays a recorded run. It returns the virtual time of the failure, in
/// microseconds, if the run fails in the same way as the original.
pub type RunTape<'a> = &'a (dyn Fn(&Tape) -> Option<u64> + Sync);

/// A function that suggests simpler values for the run parameter `field`, whose current value is
/// `value`. [`simpler`] is an example.
pub type Simplify = fn(field: &str, value: &str, end_us: u64) -> Vec<String>;

/// The search for a smaller recorded run (`Tape`) that fails in the same way as a given one.
pub struct Shrinker<'a> {
    run_tape: RunTape<'a>,
    simplify: Simplify,
    /// The smallest failing run found so far.
    pub best: Tape,
    /// Virtual time at which the run in `best` fails.
    pub end_us: u64,
    deadline: Instant,
    workers: usize,
    /// Number of candidate runs so far.
    pub runs: u64,
    /// How many seeds `drop_under_other_noise` has tried. Each of those seeds gives a run different
    /// random delays.
    noises: u64,
}

impl<'a> Shrinker<'a> {
    /// Prepares to shrink `tape`, which fails at `end_us`. No candidate starts after `deadline`.
    pub fn new(
        tape: Tape,
        end_us: u64,
        run_tape: RunTape<'a>,
        simplify: Simplify,
        deadline: Instant,
    ) -> Shrinker<'a> {
        let workers = std::thread::available_parallelism().map_or(2, usize::from);
        Shrinker { run_tape, simplify, best: tape, end_us, deadline, workers, runs: 0, noises: 0 }
    }

    fn is_past_deadline(&self) -> bool {
        Instant::now() > self.deadline
    }

    /// Runs the candidates. The first one that fails like the original run becomes `self.best`, and
    /// its index in `candidates` is returned.
    fn accept_first_failing(&mut self, candidates: Vec<Tape>) -> Option<usize> {
        for (batch, tapes) in candidates.chunks(self.workers).enumerate() {
            if self.is_past_deadline() {
                return None;
            }
            self.runs += tapes.len() as u64;
            let run_tape = self.run_tape;
            let outcomes: Vec<Option<u64>> = std::thread::scope(|scope| {
                let threads: Vec<_> =
                    tapes.iter().map(|tape| scope.spawn(move || run_tape(tape))).collect();
                threads.into_iter().map(|t| t.join().expect("panics are caught inside")).collect()
            });
            let failure = outcomes.into_iter().enumerate().find_map(|(at, end)| Some((at, end?)));
            if let Some((hit, end_us)) = failure {
                self.end_us = end_us;
                self.best = tapes[hit].clone();
                return Some(batch * self.workers + hit);
            }
        }
        None
    }

    /// Shrinks the run until no smaller candidate fails or the deadline passes. Calls `progress`
    /// after each pass over the shrinking steps.
    pub fn run(&mut self, mut progress: impl FnMut(&Shrinker<'_>)) {
        self.drop_after_failure();
        loop {
            let before = (self.best.clone(), self.end_us);
            self.drop_kinds();
            self.smaller_plan();
            self.drop_chunks(|d| matches!(d, Decision::Message { .. }));
            self.drop_chunks(|d| matches!(d, Decision::Act { .. }));
            self.drop_chunks(|d| matches!(d, Decision::Call(_)));
            self.shorter_times();
            self.drop_after_failure();
            progress(self);
            if self.is_past_deadline() {
                return;
            }
            let stuck = before == (self.best.clone(), self.end_us);
            if stuck && !self.drop_under_other_noise() && !self.drop_pairs() {
                return;
            }
        }
    }

    /// Tries to drop a part of the run's decisions, and to replay the rest with different random
    /// delays. Returns whether the run got smaller.
    ///
    /// This helps when a failure needs a chain of elections. Each election depends on the previous
    /// one, so dropping any one of them makes the failure disappear. With different delays, a
    /// shorter chain often leads to the same failure.
    fn drop_under_other_noise(&mut self) -> bool {
        let events = self.best.events();
        let mut parts = 2;
        while parts <= PARTS_MAX.min(events) && !self.is_past_deadline() {
            let size = events.div_ceil(parts);
            for first in (0..events).step_by(size) {
                let gone: Vec<usize> = (first..events.min(first + size)).collect();
                let less = self.without_events(&gone);
                let noises = self.noises + 1..=self.noises + NOISES_PER_PART;
                self.noises += NOISES_PER_PART;
                if self
                    .accept_first_failing(noises.map(|n| with_noise(&less, n)).collect())
                    .is_some()
                {
                    return true;
                }
            }
            parts *= 2;
        }
        false
    }

    /// Tries to drop two decisions at once, because some can be dropped only together. Pairs that
    /// are close in time are tried first. Returns whether any pair was dropped.
    fn drop_pairs(&mut self) -> bool {
        let mut any = false;
        let mut apart = 1;
        while apart < self.best.events() {
            let mut first = 0;
            while first + apart < self.best.events() && !self.is_past_deadline() {
                let last = self.best.events() - apart;
                let tapes: Vec<Tape> = (first..last)
                    .take(PAIRS_AT_ONCE)
                    .map(|first| self.without_events(&[first, first + apart]))
                    .collect();
                let tried = tapes.len();
                match self.accept_first_failing(tapes) {
                    Some(hit) => {
                        any = true;
                        first += hit;
                    }
                    None => first += tried,
                }
            }
            apart += 1;
        }
        any
    }

    /// Returns `self.best` without some of its events (faults and calls). `gone` has the positions
    /// of the events to drop, counted in time order.
    fn without_events(&self, gone: &[usize]) -> Tape {
        let events = self.best.0.iter().enumerate().filter(|(_, d)| time_of(d).is_some());
        let mut in_time: Vec<(Option<u64>, usize)> =
            events.map(|(place, d)| (time_of(d), place)).collect();
        in_time.sort_unstable();
        let gone: Vec<usize> = gone.iter().map(|event| in_time[*event].1).collect();
        let kept = self.best.0.iter().enumerate().filter(|(place, _)| !gone.contains(place));
        Tape(kept.map(|(_, d)| d.clone()).collect())
    }

    fn without(&self, mut gone: impl FnMut(&Decision) -> bool) -> Tape {
        Tape(self.best.0.iter().filter(|d| !gone(d)).cloned().collect())
    }

    /// Returns a copy of `self.best` with `decision` at index `at`.
    fn with(&self, at: usize, decision: Decision) -> Tape {
        let mut tape = self.best.clone();
        tape.0[at] = decision;
        tape
    }

    /// Drops the decisions after the failure, which cannot affect it.
    fn drop_after_failure(&mut self) {
        let end = self.end_us;
        let cut = self.without(|d| time_of(d).is_some_and(|at| at > end));
        if cut != self.best {
            self.accept_first_failing(vec![cut]);
        }
    }

    /// Tries to drop whole categories of decisions, such as all message losses, all calls of one
    /// client, or all faults of one kind.
    fn drop_kinds(&mut self) {
        let mut kinds: Vec<String> = self.best.0.iter().flat_map(kinds_of).collect();
        kinds.sort();
        kinds.dedup();
        for kind in kinds {
            let less = self.without(|d| kinds_of(d).contains(&kind));
            if less != self.best {
                self.accept_first_failing(vec![less]);
            }
        }
    }

    /// Tries simpler parameters for the run: fewer members, groups, clients and faults, shorter
    /// latencies, and an earlier end.
    fn smaller_plan(&mut self) {
        let end_us = self.end_us;
        let fields: Vec<(usize, String, String)> = self
            .best
            .0
            .iter()
            .enumerate()
            .filter_map(|(at, d)| match d {
                Decision::Plan { field, value } => Some((at, field.clone(), value.clone())),
                _ => None,
            })
            .collect();
        for (at, field, value) in fields {
            let candidates = (self.simplify)(&field, &value, end_us)
                .into_iter()
                .filter(|simple| *simple != value)
                .map(|value| self.with(at, Decision::Plan { field: field.clone(), value }))
                .collect();
            self.accept_first_failing(candidates);
        }
    }

    /// Tries to drop ever smaller chunks of the decisions that `kind` selects (delta debugging).
    fn drop_chunks(&mut self, kind: fn(&Decision) -> bool) {
        let count = |tape: &Tape| tape.0.iter().filter(|d| kind(d)).count();
        let mut size = count(&self.best);
        while size > 0 {
            let mut from = 0;
            while from < count(&self.best) && !self.is_past_deadline() {
                // Build one candidate per core. Each drops one of the next consecutive chunks.
                let starts: Vec<usize> = (0..self.workers)
                    .map(|w| from + w * size)
                    .filter(|start| *start < count(&self.best))
                    .collect();
                let tapes = starts.iter().map(|start| {
                    let mut nth = 0;
                    self.without(|d| {
                        if !kind(d) {
                            return false;
                        }
                        nth += 1;
                        (*start..*start + size).contains(&(nth - 1))
                    })
                });
                let tapes = tapes.collect();
                match self.accept_first_failing(tapes) {
                    // One chunk was dropped, so continue at its position, to which the later chunks
                    // have moved. The earlier chunks were tried and could not be dropped.
                    Some(hit) => from = starts[hit],
                    None => from += size * self.workers,
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }

    /// Shortens each pause, outage and delay as far as possible.
    fn shorter_times(&mut self) {
        let mut at = 0;
        while at < self.best.0.len() {
            let candidates: Vec<Tape> = shorter(&self.best.0[at])
                .into_iter()
                .map(|decision| self.with(at, decision))
                .collect();
            if self.is_past_deadline()
                || candidates.is_empty()
                || self.accept_first_failing(candidates).is_none()
            {
                at += 1;
            }
        }
    }
}

/// Returns a copy of the recorded run `tape` that replays with different random delays. Each
/// `number` gives different delays.
fn with_noise(tape: &Tape, number: u64) -> Tape {
    let renamed = |decision: &Decision| match decision {
        Decision::Plan { field, value } if field == "name" => {
            let mut name: Seed = value.parse().expect("a tape's plan has the name of a seed");
            name.reseeded.retain(|(part, _)| part != "noise");
            name.reseeded.push(("noise".to_owned(), number));
            Decision::Plan { field: field.clone(), value: name.to_string() }
        }
        other => other.clone(),
    };
    Tape(tape.0.iter().map(renamed).collect())
}

fn time_of(d: &Decision) -> Option<u64> {
    match d {
        Decision::Plan { .. } => None,
        Decision::Act { at_us, .. } => Some(*at_us),
        Decision::Call(call) => Some(call.at_us),
        Decision::Message { at, .. } => Some(at.0),
    }
}

/// Returns the names of the categories that a decision belongs to, such as "1 calls" and "3 client
/// 2". The leading digit makes broader categories sort first, so that `drop_kinds` tries them
/// first.
fn kinds_of(d: &Decision) -> Vec<String> {
    match d {
        Decision::Plan { .. } => Vec::new(),
        Decision::Act { text, .. } => {
            let name = parts(text).map_or("", |p| p.0);
            vec!["1 acts".to_owned(), format!("2 act {name}")]
        }
        Decision::Call(call) => {
            vec![
                "1 calls".to_owned(),
                format!("3 client {}", call.client),
                format!("4 group {}", call.group),
            ]
        }
        Decision::Message { link, fate, .. } => {
            let fate = fate.to_string();
            vec![
                "0 messages".to_owned(),
                format!("2 {}", fate.split(' ').next().unwrap_or_default()),
                format!("3 link {}>{}", link.0, link.1),
            ]
        }
    }
}

/// Returns simpler values to try for the run parameter `field`, simplest first. `end_us` is the
/// time at which the run fails.
pub fn simpler(field: &str, value: &str, end_us: u64) -> Vec<String> {
    let texts = |list: &[u64]| {
        let now: u64 = value.parse().unwrap_or(0);
        list.iter().filter(|n| **n < now).map(|n| n.to_string()).collect()
    };
    match field {
        "members" => texts(&[1, 2, 3, 5]),
        _ if field.ends_with("stem_bytes") => texts(&[0]),
        "groups" => texts(&[1, 2]),
        "clients" => texts(&[1, 2, 3]),
        "turn_us" | "sync_us" | "apply_us" | "write_us" => texts(&[1]),
        // `chaos_us` is the time at which fault injection ends and the final checks begin. The
        // fixed values shorten a run that fails in the final checks. The last value is for a run
        // that fails earlier: it ends fault injection just after the failure.
        "chaos_us" | "branch_end_us" => {
            texts(&[1_000_000, 2_000_000, 4_000_000, end_us.saturating_add(1)])
        }
        "faults" => {
            let on = value.match_indices(": true");
            on.map(|(at, _)| {
                let (before, after) = value.split_at(at);
                format!("{before}: false{}", &after[": true".len()..])
            })
            .collect()
        }
        _ => Vec::new(),
    }
}

/// Returns variants of a decision with shorter durations.
fn shorter(d: &Decision) -> Vec<Decision> {
    const LEAST_US: u64 = 2_000;
    let less = |us: u64| [us / 8, us / 2].into_iter().filter(|us| *us >= LEAST_US);
    match d {
        Decision::Act { at_us, word, text } => {
            let Some((_, fields)) = parts(text) else { return Vec::new() };
            let times = fields.iter().filter(|(name, _)| name.ends_with("_us"));
            times
                .flat_map(|(name, value)| {
                    let us = value.parse().unwrap_or(0);
                    less(us).map(move |us| {
                        text.replace(&format!("{name}: {value}"), &format!("{name}: {us}"))
                    })
                })
                .map(|text| Decision::Act { at_us: *at_us, word: *word, text })
                .collect()
        }
        Decision::Message { at, link, fate } => {
            let fates: Vec<MessageFault> = match fate {
                MessageFault::Late(us) => less(*us).map(MessageFault::Late).collect(),
                MessageFault::Replay(us) => less(*us).map(MessageFault::Replay).collect(),
                MessageFault::LeaderReplay(us) => {
                    less(*us).map(MessageFault::LeaderReplay).collect()
                }
                _ => Vec::new(),
            };
            fates.into_iter().map(|fate| Decision::Message { at: *at, link: *link, fate }).collect()
        }
        _ => Vec::new(),
    }
}
