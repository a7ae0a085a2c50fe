//! The end of a run: heal all faults, require service, cut all power, and read everything back.

use super::{Phase, World};
use crate::Machine;
use crate::kit::invariants::{Checked, Violation, ensure};
use crate::kit::linearizability::SearchResult;
use crate::kit::{MS, SECOND};
use quorate_engine::GroupId;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::types::LogIndex;

/// Virtual time within which the cluster must serve requests again once the faults have ended.
const LIVENESS_US: u64 = 60 * SECOND;

impl<M: Machine> World<'_, M> {
    pub(super) fn final_checks(&mut self) -> Checked {
        self.heal()?;
        self.require_service()?;
        self.note(|| "final check: all members lose power".to_owned());
        (0..self.members.len()).for_each(|m| self.crash(m, MS));
        self.read_everything_back()?;
        // Apply all committed commands again, on new state machines. Some real time has passed
        // since they were first applied, so an `apply` that reads the real clock may now give
        // different results.
        self.references.values().try_for_each(|reference| reference.replay())?;
        self.groups().into_iter().try_for_each(|group| self.check_linearizability(group))
    }

    fn heal(&mut self) -> Checked {
        self.note(|| "all faults end".to_owned());
        self.phase = Phase::Service;
        self.net.set_fault_free(true);
        for m in 0..self.members.len() {
            let member = &mut self.members[m];
            member.slow_until_us = 0;
            member.disk.clear_faults();
            member.disk.clear_crash_after();
            if let Some(live) = &mut member.live {
                live.armed = None;
            }
        }
        for m in 0..self.members.len() {
            self.resume(m)?;
            self.start(m)?;
        }
        Ok(())
    }

    /// Waits until every group has acknowledged a command, and every open call has ended.
    fn require_service(&mut self) -> Checked {
        let end_us = self.now_us + LIVENESS_US;
        let is_served = |world: &Self| world.clients.served.len() == world.references.len();
        while !is_served(self) {
            ensure!(
                self.now_us < end_us,
                "liveness",
                "{} s after the faults ended, only the groups {:?} of {:?} have applied a command",
                LIVENESS_US / SECOND,
                self.clients.served,
                self.groups()
            );
            self.wake_clients();
            self.run_until(self.now_us + self.plan.election_us(), is_served)?;
        }
        self.phase = Phase::ReadBack;
        let are_idle = self.run_until(end_us, |world| world.clients.are_idle())?;
        ensure!(are_idle, "liveness", "a client's retries keep failing after the faults ended");
        Ok(())
    }

    /// Returns the replicas, as (member, group), that should exist and have not yet served a read
    /// since the final power failure.
    fn unread_replicas(&self) -> Vec<(usize, GroupId)> {
        let root = &self.operator.root;
        let departing = root.departing();
        let mut unread = Vec::new();
        for (m, member) in self.members.iter().enumerate() {
            let node = member.node;
            if member.is_wiped || !root.members.contains_key(&node) || departing.contains(&node) {
                continue;
            }
            let is_host = |group: &GroupId| {
                root.catalogue.placement(*group).is_none_or(|it| it.homes.contains(&node))
            };
            unread.extend(self.groups().into_iter().filter(is_host).map(|group| (m, group)));
        }
        unread.retain(|replica| !self.read_back.contains(replica));
        unread
    }

    fn read_everything_back(&mut self) -> Checked {
        let end_us = self.now_us + LIVENESS_US;
        loop {
            self.run_until(self.now_us + 3 * self.plan.tick_us, |_| false)?;
            let unread = self.unread_replicas();
            if unread.is_empty() {
                return Ok(());
            }
            ensure!(
                self.now_us < end_us,
                "liveness",
                "after a power failure, these (member, group) pairs serve no read: {unread:?}"
            );
            for (m, group) in unread {
                let token = self.clients.unused_token();
                self.clients.final_reads.insert(token, group);
                self.action_after(1, m, Action::Read { group, token: Token(token) });
            }
        }
    }

    /// Checks that member `m`'s replica of `group` has all acknowledged writes and the expected
    /// state. A run ends with a power failure on all members. This is called when the restarted
    /// replica has completed a linearizable read barrier.
    pub(super) fn read_back(&mut self, m: usize, group: GroupId) -> Checked {
        let Some((applied, _)) = self.view(m, group)? else { return Ok(()) };
        let acknowledged = self.clients.acknowledged.get(&group).map_or(LogIndex::ZERO, |it| it.0);
        ensure!(
            applied >= acknowledged,
            "lost-write",
            "group {group}: member {m} serves index {applied}, but {acknowledged} was acknowledged"
        );
        self.read_back.insert((m, group));
        self.check_replica(m, group)
    }

    fn check_linearizability(&mut self, group: GroupId) -> Checked {
        let Some(model) = &self.spec.model else { return Ok(()) };
        let calls: Vec<_> = self.clients.calls.iter().filter(|call| call.group == group).collect();
        match model(&calls) {
            SearchResult::Order => {}
            SearchResult::Undecided => self.summary.undecided += 1,
            SearchResult::None { longest, stuck } => {
                let detail = format!(
                    "group {group}: no order of the calls explains their responses in the model. \
                     {longest} calls fit, and then none of these can be next:{stuck}"
                );
                return Err(Violation { rule: "not-linearizable", detail });
            }
        }
        Ok(())
    }
}
