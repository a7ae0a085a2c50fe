//! Makes the state machines of named groups fail, and checks the failures that members report.
//!
//! An injected failure ends when the member opens the replica again, which the other checks see to.

use super::User;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::invariants::Checked;
use crate::world::World;
use quorate_engine::managed::{INJECTED_FAILURE, Managed};
use quorate_engine::repair::RepairEvent;
use quorate_engine::{GroupId, ReplicaFailure};

impl User<'_> {
    pub(super) fn inject_failure(&mut self, m: usize, group: GroupId, machine: &mut Managed) {
        if self.failing.remove(&(m, group)) {
            machine.inject_failure();
        }
    }
}

impl World<User<'_>> {
    /// Chooses a replica of member `m` whose next batch fails.
    pub(super) fn arm_failure(&mut self, m: usize, draw: u64) {
        let mut groups = self.live(m).group_ids();
        groups.retain(|group| *group != GroupId::ROOT);
        if self.plan.on(Fault::Buggify) && !groups.is_empty() {
            self.app.failing.insert((m, groups[draw as usize % groups.len()]));
        }
    }

    pub(super) fn on_failure_event(&mut self, m: usize, event: &RepairEvent) -> Checked {
        match event {
            RepairEvent::ReplicaFailed(group, failure) => self.on_failure(m, *group, failure)?,
            RepairEvent::FailureEnded(group) if self.is_checking_time() => {
                let now_us = self.now_us;
                self.time_checker().on_failure_ended(now_us, *group, m);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_failure(&mut self, m: usize, group: GroupId, failure: &ReplicaFailure) -> Checked {
        let is_slow_job = failure.cause.starts_with("the state machine has been");
        ensure!(
            failure.cause == INJECTED_FAILURE || is_slow_job,
            "storage-error",
            "on member {m}, without an injected fault, {failure}"
        );
        self.report.count("failed replicas", 1);

        if self.is_checking_time() {
            let now_us = self.now_us;
            self.time_checker().on_replica_failed(now_us, group, m);
        }
        Ok(())
    }
}
