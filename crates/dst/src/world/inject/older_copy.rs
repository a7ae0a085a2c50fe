//! Starts a member of a separate cluster on a copy of its data directory that lacks entries which it had
//! acknowledged. It must stop with that reason within three election timeouts, and must run again on
//! its current directory.
//!
//! The copy can be detected in two ways, and half of the seeds test each. At cluster version 1, only the
//! leader can notice it. Otherwise all other members restart in turn, so that only their reports of
//! each member's WAL position can reveal it.

use crate::checkers::invariants::is_corrupted;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::plan::{MS, Plan};
use crate::world::cluster::Cluster;
use crate::world::{Application, Slot, World};
use quorate_engine::core::SCAN_MS;
use quorate_engine::core::action::{Action, StopReason};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{ClusterCommand, GroupId};
use std::collections::BTreeMap;

impl<A: Application> World<A> {
    pub fn start_on_older_copy(&mut self) -> Checked {
        self.report.faults.fired(Fault::OlderCopy);
        let (others_restart, election_us) =
            (self.plan.seed.is_multiple_of(2), self.plan.election_us());
        let mut plan = Plan::clone(&self.plan);
        (plan.members, plan.groups, plan.faults) = (3, 1, BTreeMap::new());
        let members = (0..3).map(|m| {
            let Slot::<A> { mut setup, incarnation, disk, .. } = Slot::of_initial_member(&plan, m);
            if !others_restart {
                setup.binary.supported = ClusterVersion::V1;
            }
            (setup, incarnation, disk)
        });
        let mut cluster =
            Cluster::<A::Machine>::beside(&plan, self.app.extension(), members, |_| {})?;
        cluster.elect_leaders()?;
        cluster.pass(3 * election_us + 3 * SCAN_MS * MS)?;
        let Some(leader) = cluster.world.leader_of(GroupId::ROOT) else { return Ok(()) };
        let m = (leader + 1) % 3;
        let current = cluster.world.slots[m].disk.clone();
        let older = if is_corrupted("older-copy") { current.clone() } else { current.fork() };
        let command = ClusterCommand::CreateGroup { name: "since-the-copy".into(), quota_bytes: 0 };
        drop(cluster.request(leader, |token| Action::ProposeCluster { token, command })?);
        cluster.pass(election_us + 3 * SCAN_MS * MS)?;
        for other in (0..3).filter(|it| *it != m && others_restart) {
            cluster.restart_on(other, &cluster.world.slots[other].disk.clone())?;
            cluster.pass(election_us)?;
        }
        cluster.is_checked = false;
        for (disk, must_stop) in [(older, true), (current, false)] {
            cluster.restart_on(m, &disk)?;
            cluster.pass(3 * election_us)?;
            let stopped = Vec::from_iter(std::mem::take(&mut cluster.world.app.stopped));
            let is_right = match stopped[..] {
                [(it, StopReason::OlderCopy { .. })] => must_stop && it == m,
                _ => !must_stop && stopped.is_empty(),
            };
            ensure!(
                is_right,
                "older-copy",
                "member {m} on an older copy: {must_stop}; stopped: {stopped:?}"
            );
        }
        self.report.faults.mattered(Fault::OlderCopy);

        Ok(())
    }
}
