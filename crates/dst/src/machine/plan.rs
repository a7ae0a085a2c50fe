//! The plan of a run of a `Simulation`. Its load is light, because users run it in every `cargo test`.

use crate::faults::Fault;
use crate::job::Job;
use crate::plan::{MS, SECOND, Seed, pick};
use Fault::*;
use std::fmt::Debug;

/// Seeds take turns to have these faults, so that even five seeds meet each family.
const FAMILIES: [&[Fault]; 5] =
    [&[LostReply, Crash], &[BitRot, IdleDamage], &[NoSpace], &[ClockDrift, Partition], &[Upgrade]];
/// A family has its epilogue in one of this many rounds of turns, beginning with the first.
const EPILOGUE_ROUNDS: u64 = 6;

/// With `Shape::checks_time`, one seed in this many is timed.
const TIMED_ONE_IN: u64 = 3;

/// The cluster size, number of groups and allowed faults that the user has chosen for all runs.
/// `None` lets each run draw the value from its seed.
#[derive(Clone, Debug)]
pub struct Shape {
    pub members: Option<usize>,
    pub groups: Option<u64>,
    pub faults: Vec<Fault>,
    /// The faults that no run has, even if they are in `faults`.
    pub excluded: Vec<Fault>,
    /// Whether some runs are timed.
    pub checks_time: bool,
}

impl Default for Shape {
    fn default() -> Shape {
        Shape {
            members: None,
            groups: None,
            faults: Fault::ALL.to_vec(),
            excluded: Vec::new(),
            checks_time: false,
        }
    }
}

crate::plan! {
    #[derive(Clone, Debug)]
    pub struct Plan {
        pub read_percent: u64,
        ..cluster: crate::plan::Plan
    }
}

impl Plan {
    pub fn of(seed: &Seed, shape: &Shape) -> Plan {
        let rng = &mut seed.stream("plan");
        let mut plan =
            crate::plan::Plan::of(seed, |plan| plan.clients = rng.between(2, 5) as usize);
        plan.members = shape.members.unwrap_or(pick(rng, &[3, 3, 3, 3, 3, 5, 5, 1]));
        plan.groups = shape.groups.unwrap_or(plan.groups.min(3));
        (plan.think_us, plan.tick_us) = (pick(rng, &[20, 50, 150]) * MS, 50 * MS);
        (plan.chaos_us, plan.fault_gap_us) =
            (rng.between(5, 9) * SECOND, pick(rng, &[6, 15, 30]) * plan.tick_us);
        (plan.tail_entries, plan.trim_keep_entries) =
            (pick(rng, &[5, 20, 1_000]), pick(rng, &[2, 2, 10, 5_000]));
        plan.faults.retain(|fault, is_on| *is_on && shape.faults.contains(fault));
        let mut certain = FAMILIES[seed.number as usize % FAMILIES.len()].to_vec();
        certain.retain(|fault| shape.faults.contains(fault));
        if !(seed.number / FAMILIES.len() as u64).is_multiple_of(EPILOGUE_ROUNDS) {
            certain.retain(|fault| !Fault::EPILOGUES.contains(fault));
        }
        if shape.faults != Fault::ALL && !shape.faults.is_empty() {
            certain.push(pick(rng, &shape.faults));
            // These say what a crash does to unsynced writes, and inject nothing by themselves.
            certain.extend([LostWrites, TornWrites]);
        }
        plan.faults.extend(certain.into_iter().map(|fault| (fault, true)));
        // These pairs are of little use alone.
        for (fault, other) in
            [(AddMember, AddLearner), (AddLearner, Promote), (RemovedReturns, RemoveMember)]
        {
            if plan.on(fault) {
                plan.faults.insert(other, true);
            }
        }
        let drawn = plan.clone();
        plan.faults.retain(|fault, _| drawn.allows(*fault) && !shape.excluded.contains(fault));
        let is_chosen = |fault| shape.faults.contains(&fault) && !shape.excluded.contains(&fault);
        plan.is_timed = shape.checks_time && seed.number % TIMED_ONE_IN == 1;
        plan.vary(&|plan, fault| (is_chosen(fault) || fault.is_lasting()) && plan.allows(fault));
        Plan { cluster: plan, read_percent: pick(rng, &[10, 30, 60]) }
    }

    pub fn of_job(job: &Job, shape: &Shape) -> Result<Plan, String> {
        let plan = Plan::of(&job.seed, shape);
        let Some(tape) = &job.tape else { return Ok(plan) };
        let plan = plan.with_fields_of(tape)?;
        plan.validate(tape).map(|()| plan)
    }
}
