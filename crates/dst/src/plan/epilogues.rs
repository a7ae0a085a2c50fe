//! Decides which runs have an *epilogue*: a scripted scenario that follows the final checks, on the
//! healed cluster or on a separate one.
//!
//! An epilogue can cost more than the rest of its run, and depends little on what came before it. So
//! few seeds draw one, and the search adds them in turn instead of with the other faults.

use super::{Seed, variation};
use crate::faults::Fault;
use std::collections::BTreeMap;

/// Of the seeds that draw an epilogue's fault, one in this many keeps it.
const KEPT_ONE_IN: u64 = 6;

/// Removes most epilogues from the faults that a seed has drawn.
pub fn sample(seed: &Seed, faults: &mut BTreeMap<Fault, bool>) {
    // The search repeats a plan with `AGAIN`, and must not repeat its epilogue each time.
    let again = variation::value(seed, variation::AGAIN).unwrap_or(0);
    let mut rng = seed.stream(&format!("epilogues-{again}"));
    for epilogue in Fault::EPILOGUES {
        if !rng.chance(1, KEPT_ONE_IN) {
            faults.insert(epilogue, false);
        }
    }
}
