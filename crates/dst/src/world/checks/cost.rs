//! Counts the messages and syncs of a lone write and a lone read, at the end of a timed run.

use crate::kit::raft::Checked;
use crate::timed::Demand;
use crate::timed::cost::{self, ATTEMPTS, Cost, PAUSE_US, SYNC_US};
use crate::world::{Application, Probe, World};
use quorate_engine::types::GroupId;
use std::rc::Rc;

impl<A: Application> World<A> {
    pub(crate) fn check_costs(&mut self) -> Checked {
        if !self.app.accepts_probes() {
            return Ok(());
        }
        self.chaos.lasting = cost::set_prices(Rc::make_mut(&mut self.plan));
        self.net.set_delay(self.plan.delay);

        // A message that is still on a slow way would hold up those behind it.
        self.run_until(self.net.busy_until_us())?;

        let groups = self.groups();
        let group = groups[self.plan.seed as usize % groups.len()];
        let Some(leader) = self.leader_of(group) else { return Ok(()) };
        for m in [leader, (leader + 1) % self.slots.len()] {
            self.check_cost(m, group, Probe::Write("cost"), Demand::Write)?;
            self.check_cost(m, group, Probe::Read, Demand::Read)?;
        }
        Ok(())
    }

    fn check_cost(&mut self, m: usize, group: GroupId, probe: Probe, demand: Demand) -> Checked {
        // A request that may have queued behind another batch proves nothing, unless that always happens.
        let mut doubtful = 0;
        for _ in 0..3 * ATTEMPTS {
            let own_uses = self.checkers.wal_uses + u64::from(demand == Demand::Write);
            self.run_until(self.now_us + PAUSE_US)?;

            let call = A::probe(self, group, probe);
            if A::demands(self, &call, None).first() != Some(&demand) {
                return Ok(());
            }
            let role = if self.leader_of(group) == Some(m) { "the leader" } else { "a follower" };
            let what =
                format!("group {group}: `{}` at member {m}, {role},", A::describe_call(&call).text);
            let (began_us, acked) = (self.now_us, self.calls.acked);
            let repeated_syncs = self.checkers.repeated_syncs;
            self.clients[0].member = m;
            self.call_and_wait(group, call)?;

            if self.checkers.wal_uses == own_uses && self.calls.acked > acked {
                self.report.count("exact costs", 1);
                let needed =
                    Cost::needed(demand, self.slots.len(), self.leader_of(group) == Some(m));

                // The event queue prices a step of the WAL, however often that syncs.
                let hidden_us =
                    if self.checkers.repeated_syncs > repeated_syncs { SYNC_US } else { 0 };
                let checked = needed.check(&what, self.now_us - began_us + hidden_us);
                let is_doubtful = cost::may_have_queued(self.checkers.bare_batch_us, began_us);
                doubtful += 1;
                if checked.is_ok() || !is_doubtful || doubtful == ATTEMPTS {
                    return checked;
                }
            }
        }
        Ok(())
    }
}
