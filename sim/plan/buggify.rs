//! Turns the product's BUGGIFY points (`quorate_raft::buggify`) on for a run.

use super::Plan;
use crate::faults::{Counters, Fault};
use quorate_raft::buggify;

impl Plan {
    /// Activates this plan's points on the current thread. Call it before the run creates a member.
    pub fn enable_buggify(&self) {
        buggify::enable(self.on(Fault::Buggify).then(|| self.stream("buggify-points").next_u64()));
    }

    /// Adds the run's use of the points to `faults`, and deactivates them.
    pub fn finish_buggify(&self, faults: &mut Counters) {
        if self.on(Fault::Buggify) {
            faults.fired(Fault::Buggify);
        }
        if buggify::uses() > 0 {
            faults.mattered(Fault::Buggify);
        }
        buggify::enable(None);
    }
}
