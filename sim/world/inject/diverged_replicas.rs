//! Tests two kinds of diverged replicas in a restored side cluster (`SideCluster`).
//!
//! If a member's data directory is replaced by a copy that lacks entries it had acknowledged, the
//! member must stop with that reason within three election timeouts, and the others continue without
//! it. If a member's state machine applies an entry differently, an alarm must name that member
//! within one election timeout, and must return if it is disarmed.

use crate::checkers::invariants::control::control;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::raft::{Checked, broken, ensure};
use crate::faults::side_cluster::{AGREED_VALUE, SideCluster};
use crate::plan::SECOND;
use crate::world::World;
use crate::world::live_member::MemberSetup;
use quorate::kv::types::command::{AlarmAction, AlarmKind, AlarmRequest};
use quorate::kv::types::{Command, GroupId, Incarnation, StorageError};
use quorate_engine::core::SCAN_MS;
use quorate_engine::core::action::StopReason;
use quorate_engine::io::MemDisk;
use std::error::Error;

const ROOT: GroupId = GroupId::ROOT;
/// Time for a disarmed alarm to return, apart from Raft's delays. A follower resends its hashes
/// within one second, and a leader repeats an alarm at most once a second.
const ALARM_RETURN_US: u64 = 2 * SECOND;

impl World {
    pub(super) fn check_diverged_replicas(
        &mut self,
        side_cluster: &mut SideCluster,
        setups: &[(MemberSetup, Incarnation)],
        disks: &[MemDisk],
    ) -> Checked {
        let Some(leader) = side_cluster.leader(ROOT) else { return Ok(()) };
        // Both tests need three members. With only two, the members cannot tell which of them has
        // diverged, and lose their quorum if one stops.
        if side_cluster.len() < 3 {
            return Ok(());
        }
        // Skip both tests if the restored cluster has inherited a NOSPACE alarm, because it would
        // refuse their puts.
        let (_, _, alarms) = side_cluster.live(leader).revisions_and_alarms(ROOT);
        if alarms.iter().any(|(_, kind)| *kind == AlarmKind::NoSpace) {
            return Ok(());
        }
        let m = (leader + 1) % side_cluster.len();
        if let Err(error) = self.start_on_older_copy(side_cluster, m, setups, disks) {
            return broken!("older-copy", format!("member {m}: {error}"));
        }
        let Some(leader) = side_cluster.leader(ROOT).filter(|it| *it != m) else { return Ok(()) };
        side_cluster.diverging_member = (!is_corrupted("differs-unnoticed")).then_some(m);
        if let Err(error) = side_cluster.put(leader, ROOT, b"differ", AGREED_VALUE) {
            return broken!("differs-unnoticed", error);
        }
        let node = setups[m].0.node;
        let named = |side_cluster: &SideCluster| {
            let (_, _, alarms) = side_cluster.live(leader).revisions_and_alarms(ROOT);
            alarms.contains(&(node, AlarmKind::Corrupt))
        };
        check_named(m, "has diverged", &side_cluster.run(1, named))?;
        let (action, kind) = (AlarmAction::Deactivate, Some(AlarmKind::Corrupt));
        let disarm = Command::Alarm(AlarmRequest { action, member: node, kind });
        let disarmed = side_cluster.write(leader, ROOT, disarm);
        ensure!(
            matches!(disarmed, Ok(Ok(_))),
            "restore-no-service",
            "the CORRUPT alarm of member {m} cannot be disarmed: {disarmed:?}"
        );
        let elections = 3 + ALARM_RETURN_US.div_ceil(self.plan.election_us());
        check_named(m, "still differs after a disarm", &side_cluster.run(elections, named))
    }

    /// Starts member `m` on an old copy of its disk, and checks that it stops. Then restarts it on
    /// its current disk.
    ///
    /// The old copy can be detected in two ways, and half of the seeds test each. In the first
    /// half, the cluster version stays at 1, at which only the leader can notice that `m` lacks
    /// entries that it had acknowledged. In the second half, all other members restart in turn, so
    /// that no leader remembers that. The copy is then revealed only by the members' reports to
    /// each other of how far each member's WAL had got.
    fn start_on_older_copy(
        &mut self,
        cluster: &mut SideCluster,
        m: usize,
        setups: &[(MemberSetup, Incarnation)],
        disks: &[MemDisk],
    ) -> Result<(), Box<dyn Error>> {
        let others_restart = self.plan.seed.is_multiple_of(2);
        let mut process = self.processes + 1;
        let mut restart = |cluster: &mut SideCluster, m: usize, disk: &MemDisk| {
            process += 1;
            cluster.restart(m, &self.plan, &setups[m].0, &disk.fork(), process)?;
            if others_restart {
                cluster.reconnect();
            }
            Ok::<(), Box<dyn Error>>(())
        };
        if others_restart {
            cluster.reconnect();
            if !cluster.run(10, |it| it.live(m).member.log.wal.has_mirrors())? {
                return Ok(());
            }
        }
        let Some(leader) = cluster.leader(ROOT).filter(|it| *it != m) else { return Ok(()) };
        let older = if is_corrupted("older-copy") { disks[m].clone() } else { disks[m].fork() };
        cluster.put(leader, ROOT, b"differ", b"since the copy")?;
        // Give the members time to learn that `m` has the new entry.
        cluster.wait(if others_restart { 3 * SCAN_MS } else { 1 })?;
        if others_restart {
            for other in (0..cluster.len()).filter(|it| *it != m) {
                restart(cluster, other, &disks[other])?;
                cluster.wait(1)?;
            }
        } else if cluster.leader(ROOT) != Some(leader) {
            return Ok(());
        }
        restart(cluster, m, &older)?;
        cluster.run(3, |it| !it.stopped.is_empty())?;
        let stopped: Vec<_> = std::mem::take(&mut cluster.stopped).into_iter().collect();
        if !matches!(stopped[..], [(it, StopReason::OlderCopy { .. })] if it == m) {
            return Err(format!("it keeps running on an older copy; stopped: {stopped:?}").into());
        }
        restart(cluster, m, &disks[m])?;
        if others_restart {
            self.report.coverage.reached("peer-outdated");
            cluster.run(10, |it| it.leader(ROOT).is_some())?;
            cluster.wait(1)?;
            if !cluster.stopped.is_empty() {
                return Err(
                    format!("on its current disk, these stop: {:?}", cluster.stopped).into()
                );
            }
        }
        Ok(())
    }
}

fn check_named(m: usize, state: &str, is_named: &Result<bool, StorageError>) -> Checked {
    ensure!(
        matches!(is_named, Ok(true)),
        "differs-unnoticed",
        "member {m} {state}, but no member reports it: {is_named:?}"
    );
    Ok(())
}

pub fn self_check() {
    control("differs-unnoticed", |corrupt| check_named(0, "still differs", &Ok(!corrupt)));
}
