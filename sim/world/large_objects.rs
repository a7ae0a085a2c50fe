//! Sends the calls for a run's large object, beside those of the first client.

use super::{EtcdEvent, World};
use crate::checkers::call::Call;
use crate::plan::{MS, pick};
use crate::workload::large_objects::Step;
use quorate::kv::types::Command;
use quorate::kv::types::command::CompactRequest;
use quorate_dst::world::Event;

/// Interval at which a step checks whether it can begin.
const POLL_US: u64 = 10 * MS;

#[easy_ext::ext(LargeObjectsExt)]
pub(crate) impl World {
    fn schedule_object_step(&mut self, delay_us: u64) {
        if !self.app.object_steps.is_empty() {
            self.after(delay_us, Event::Application { of: None, event: EtcdEvent::ObjectStep });
        }
    }

    fn take_object_step(&mut self) {
        // An object that is left over stays for the final checks.
        if !self.chaos.is_on {
            return;
        }

        // Prefer the group of a watcher, so that the object's events are checked too.
        let groups = self.groups();
        let watched = self.app.watching.watchers.first().map(|watcher| watcher.group);
        let group = watched.filter(|group| groups.contains(group)).unwrap_or(groups[0]);

        let is_busy = self.clients[0].open.len() > self.plan.pipeline;
        let members = Vec::from_iter(self.up().into_iter().filter(|m| self.is_full_member(*m)));
        if is_busy
            || members.is_empty()
            || self.service.phase.is_some()
            || self.leader_of(group).is_none()
        {
            return self.schedule_object_step(POLL_US);
        }

        let calls = match self.app.object_steps.pop_front().expect("a step is scheduled") {
            Step::Send(calls) => calls,
            Step::Pause(for_us) => return self.schedule_object_step(for_us),
            Step::Compact => {
                let revision = self.app.history.model(group).revision();
                vec![Call::Write(Command::Compact(CompactRequest { revision, physical: true }))]
            }
        };
        let m = pick(&mut self.decisions.latency_rng, &members);
        for call in calls {
            self.start_extra_call(0, m, group, call);
        }
        self.schedule_object_step(POLL_US);
    }
}
