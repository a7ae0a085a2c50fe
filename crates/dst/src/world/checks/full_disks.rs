//! Checks, at the end of a run, that members survive disks which another program has filled.

use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::plan::SECOND;
use crate::rule;
use crate::world::{Application, Probe, Stage, World};
use quorate_engine::types::GroupId;
use quorate_engine::types::version::ClusterVersion;

/// The WAL space that a batch with one small entry can take, padding included.
const SMALL_BATCH_BYTES: u64 = 1024;

impl<A: Application> World<A> {
    /// Checks that members survive full disks. Fills one disk and then all disks, while a client
    /// writes and frees space. These requests may be refused, but no member may stop
    /// (`stop_for_space`). Once space is free again, writes must succeed.
    pub fn survives_full_disks(&mut self) -> Checked {
        if !self.plan.on(Fault::NoSpace) || !self.app.accepts_probes() {
            return Ok(());
        }
        // A member may be unable to start on a full disk.
        let stopped_us = self.chaos.last_stop_us + 2 * self.plan.election_us();
        if self.now_us < stopped_us {
            self.run_until(stopped_us)?;
            self.settle()?;
        }
        self.commits_with_a_full_member()?;

        // The disks stay full until `heal_all`.
        let for_us = u64::MAX / 2;
        let first = self.plan.seed as usize % self.slots.len();
        self.start_without_space(first)?;
        self.fill_disk(first, 0, for_us);
        self.probe_and_wait(GroupId::ROOT, Probe::Write("full"))?;
        self.run_until(self.now_us + 3 * self.plan.election_us())?;
        for m in 0..self.slots.len() {
            self.fill_disk(m, 0, for_us);
        }
        A::at(self, Stage::DisksFull)?;
        // A member measures its free space once a second.
        self.run_until(self.now_us + SECOND + 3 * self.plan.election_us())?;
        self.heal_all()?;
        self.run_until(self.now_us + SECOND)?;
        self.settle()?;
        // Expect writes to succeed only in runs without a quota. With one, the store may still be
        // at its quota although the disk has space again.
        if self.plan.quota_bytes == 0 {
            A::at(self, Stage::SpaceFreed)?;
        }
        self.settle()
    }

    /// Lets a follower with a full disk fall behind, and then stops voters until the quorum needs it.
    /// The root group must commit again, provided that the follower's WAL can hold what it lacks.
    fn commits_with_a_full_member(&mut self) -> Checked {
        let group = GroupId::ROOT;
        let voters = self.checkers.safety.confs.newest(group).voters.clone();
        let mut up = self.up();
        up.retain(|m| voters.contains(&self.slots[*m].node));
        let quorum = voters.len() / 2 + 1;
        let Some(leader) = self.leader_of(group).filter(|_| up.len() > quorum) else {
            return Ok(());
        };
        let first = (self.plan.seed / 2) as usize % up.len();
        up.rotate_left(first);
        let full = up.remove(usize::from(up[0] == leader));
        let (healthy, stopped) = up.split_at(quorum - 1);
        let for_us = SECOND + self.plan.election_us();
        let disk = self.slots[full].disk.clone();
        disk.set_capacity(Some(disk.used_bytes()));
        self.slots[full].full_until_us = u64::MAX / 2;
        self.chaos.has_filled_disk = true;
        self.run_until(self.now_us + for_us)?;
        for _ in 0..1 + self.plan.seed % 7 {
            self.clients[0].member = leader;
            self.probe_and_wait(group, Probe::Write("missed"))?;
        }
        self.run_until(self.now_us + for_us)?;
        stopped.iter().for_each(|m| self.power_off(*m));
        let before = self.checkers.safety.committed_index(group);
        let commits = |w: &World<A>| w.checkers.safety.committed_index(group) > before;
        let mut send_at_us = 0;
        let waited = self.wait(Some(group), &mut |w, _| {
            if !commits(w) && w.now_us >= send_at_us {
                w.clients[0].member = healthy[0];
                w.probe_and_wait(group, Probe::Free)?;
                send_at_us = w.now_us + for_us;
            }
            Ok(commits(w))
        })?;
        // Releases before cluster version 3 cannot tell a member that it is needed.
        let is_old = |m: &usize| self.runs(*m).is_some_and(|it| it < ClusterVersion::V3);
        let has_old_release = healthy.iter().chain([&full]).any(is_old);
        // Only the leader sends entries, whatever the others still have.
        let sender = self.leader_of(group).unwrap_or(healthy[0]);
        // A change of membership that its operator had given up on may have taken effect meanwhile.
        let has_same_voters = self.checkers.safety.confs.newest(group).voters == voters;
        // After a crash point, it may lack the space to start.
        let is_running = self.slots[full].live.is_some();
        let must_commit = has_same_voters && !has_old_release && is_running;
        if !waited.is_reached() && must_commit && self.can_store_backlog(full, sender) {
            let goal =
                format!("a commit with member {full}, whose disk is full but whose WAL has space");
            waited.or_fail(rule!("no-service"), &goal)?;
        }
        disk.set_capacity(None);
        self.slots[full].full_until_us = 0;
        if !is_running {
            self.schedule_restart(full, self.now_us + 1);
        }
        stopped.iter().for_each(|m| self.schedule_restart(*m, self.now_us + 1));
        self.settle()
    }

    /// Returns whether `from` still has the root group's entries that `m` lacks, and they fit into the
    /// WAL of `m`.
    fn can_store_backlog(&mut self, m: usize, from: usize) -> bool {
        let logged = |w: &mut World<A>, m| w.live(m).status(GroupId::ROOT).expect("it is a voter");
        let (own, source) = (logged(self, m), logged(self, from));
        let member = &self.live(m).member;
        let kept_for_votes = member.core.config().disk_reserve_bytes / 256;
        let backlog = source.last.0.saturating_sub(own.last.0) * SMALL_BATCH_BYTES;
        source.start <= own.last
            && member.log.wal.space().writable_bytes >= backlog + kept_for_votes
    }
}
