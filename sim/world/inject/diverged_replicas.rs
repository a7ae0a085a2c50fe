//! Tests two kinds of diverged replicas in a restored side cluster (`SideCluster`).
//!
//! If a member's state machine applies an entry differently, an alarm must name that member within
//! one election timeout. If a member's data directory is replaced by a copy that lacks entries it
//! had acknowledged, the member must stop with that reason within three election timeouts, and the
//! others continue without it.

use crate::checkers::invariants::is_corrupted;
use crate::checkers::raft::{Checked, broken, ensure};
use crate::faults::side_cluster::{AGREED_VALUE, SideCluster};
use crate::world::World;
use crate::world::live_member::MemberSetup;
use quorate::kv::types::command::AlarmKind;
use quorate::kv::types::{GroupId, Incarnation};
use quorate_engine::core::action::StopReason;
use quorate_engine::io::MemDisk;

const ROOT: GroupId = GroupId::ROOT;

impl World {
    pub(super) fn check_diverged_replicas(
        &mut self,
        side_cluster: &mut SideCluster,
        setups: &[(MemberSetup, Incarnation)],
        disks: &[MemDisk],
    ) -> Checked {
        let Some(leader) = side_cluster.leader(ROOT) else { return Ok(()) };
        // Two members cannot tell which of them has diverged, and cannot write if one of them
        // stops.
        if side_cluster.len() < 3 {
            return Ok(());
        }
        let m = (leader + 1) % side_cluster.len();
        let (setup, _) = &setups[m];
        let put = |side_cluster: &mut SideCluster, value| {
            side_cluster.put(leader, ROOT, b"differ", value).map(drop)
        };
        let failed = |error: &dyn std::fmt::Display| broken!("older-copy", error.to_string());

        let copy = disks[m].fork();
        let older = if is_corrupted("older-copy") { disks[m].clone() } else { copy };
        if let Err(error) = put(side_cluster, b"since the copy") {
            return failed(&error);
        }
        // `ended` tells whether member `m` has stopped because its data directory is outdated.
        // Before giving it that directory, run for one election timeout, so that the leader learns
        // that every member has the new entry.
        let ended = |side_cluster: &SideCluster| {
            matches!(side_cluster.stopped.get(&m), Some(StopReason::OlderCopy { .. }))
        };
        if let Err(error) = side_cluster.run(1, |_| false) {
            return failed(&error);
        }
        if side_cluster.leader(ROOT) != Some(leader) {
            return Ok(());
        }
        let process = self.processes + 1;
        let disk = older.fork();
        if let Err(error) = side_cluster.restart(m, &self.plan, setup, &disk, process) {
            return failed(&error);
        }
        let has_stopped = side_cluster.run(3, ended);
        ensure!(
            matches!(has_stopped, Ok(true)),
            "older-copy",
            "member {m} keeps running on an older copy of its disk: {has_stopped:?}, {:?}",
            side_cluster.stopped
        );
        // Next, test a replica that applies an entry differently. First put the member back on its
        // up-to-date data directory.
        if let Err(error) = side_cluster.restart(m, &self.plan, setup, &disks[m].fork(), process) {
            return failed(&error);
        }
        side_cluster.stopped.clear();
        side_cluster.diverging_member = (!is_corrupted("differs-unnoticed")).then_some(m);
        if let Err(error) = put(side_cluster, AGREED_VALUE) {
            return broken!("differs-unnoticed", error);
        }
        let node = setup.node;
        let named = |side_cluster: &SideCluster| {
            let (_, _, alarms) = side_cluster.live(leader).revisions_and_alarms(ROOT);
            alarms.contains(&(node, AlarmKind::Corrupt))
        };
        let is_named = side_cluster.run(1, named);
        ensure!(
            matches!(is_named, Ok(true)),
            "differs-unnoticed",
            "member {m} has diverged, but no member reports it: {is_named:?}"
        );
        Ok(())
    }
}
