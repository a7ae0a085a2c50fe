//! The groups that are lent to threads (see `step`).

use super::ApplyWorkerJob;
use super::lent_job::Work;
use crate::StateMachine;
use crate::apply::checkpoints::Saving;
use crate::multiraft::output::ApplyJob;
use crate::types::{GroupId, LogIndex};
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// A group that is lent for this long is slow. That only affects scheduling, and ends no work.
const SLOW_MS: u64 = 5;

/// One lent job.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoanRecord {
    pub group: GroupId,
    pub since_ms: u64,
    /// The group's applied index before the job.
    pub applied: LogIndex,
    /// The entry that the job begins with, and what it does, for a report.
    pub index: LogIndex,
    pub activity: &'static str,
    is_sync: bool,
    ticket: u64,
}

#[derive(Debug, Default)]
pub(super) struct Loans {
    /// Oldest first.
    groups: Vec<LoanRecord>,
    /// The groups that were slow since the last exclusive step, each with its longest job in ms.
    slow: BTreeMap<GroupId, u64>,
    /// If the root group's next job needs the cluster's state: its last index, and the groups that it may
    /// remove.
    pub cluster_job: Option<(LogIndex, Vec<GroupId>)>,
    /// Those groups, while that job runs. They count as lent.
    pub reserved: Vec<GroupId>,
    tickets: u64,
    /// For each group, the ticket of the job that was last set aside.
    set_aside: BTreeMap<GroupId, u64>,
    /// The number of jobs that have been set aside, and have not returned.
    pub hung: usize,
}

impl Loans {
    /// Records the loan of the work's group, and returns the job's ticket.
    pub fn add<M: StateMachine>(&mut self, work: &Work<M>, now_ms: u64) -> u64 {
        let applied = work.applied();
        let (index, activity) = match work {
            Work::Entries { .. } => (applied.next(), "applying this or a later entry"),
            Work::Save { saving: Saving::Flush, .. } => (applied, "saving its state"),
            Work::Save { saving: Saving::Sync, .. } => (applied, "syncing"),
            Work::Pin { .. } => (applied, "beginning a snapshot"),
            Work::Load(_) => (applied, "opening"),
            Work::Background { .. } => (applied, "reading its pages"),
        };

        self.tickets += 1;
        let ticket = self.tickets;
        let is_sync = work.is_sync();
        let group = work.group();
        self.groups.push(LoanRecord {
            group,
            since_ms: now_ms,
            applied,
            index,
            activity,
            is_sync,
            ticket,
        });
        ticket
    }

    fn remove(&mut self, group: GroupId) -> LoanRecord {
        let at = self.groups.iter().position(|loan| loan.group == group);
        self.groups.remove(at.expect("a group is released once"))
    }

    pub fn release(&mut self, group: GroupId, now_ms: u64) {
        let since_ms = self.remove(group).since_ms;
        if now_ms >= since_ms + slow_ms() {
            let longest_ms = self.slow.entry(group).or_default();
            *longest_ms = (now_ms - since_ms).max(*longest_ms);
        }
    }

    pub fn has_ticket(&self, ticket: u64) -> bool {
        self.groups.iter().any(|loan| loan.ticket == ticket)
    }

    pub fn older_than(&self, now_ms: u64, age_ms: u64) -> Vec<LoanRecord> {
        self.groups.iter().copied().filter(|loan| now_ms >= loan.since_ms + age_ms).collect()
    }

    pub fn set_aside(&mut self, group: GroupId) {
        let ticket = self.remove(group).ticket;
        self.set_aside.insert(group, ticket);
        self.hung += 1;
    }

    /// Notes that a job which was set aside has returned. Returns whether it was its group's latest.
    pub fn end_hang(&mut self, group: GroupId, ticket: u64) -> bool {
        self.hung -= 1;
        let is_latest = self.set_aside.get(&group) == Some(&ticket);
        is_latest && self.set_aside.remove(&group).is_some()
    }

    /// Returns the number of groups that are lent for a sync.
    pub fn syncs(&self) -> usize {
        self.groups.iter().filter(|loan| loan.is_sync).count()
    }

    pub fn len(&self) -> usize {
        self.groups.len()
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.groups.iter().any(|loan| loan.group == group) || self.reserved.contains(&group)
    }

    /// Returns the groups that `job` may remove, if it needs the cluster's state.
    pub fn removable_by(&self, job: &ApplyJob) -> Option<&[GroupId]> {
        let (last, groups) = self.cluster_job.as_ref()?;
        (job.group == GroupId::ROOT && job.entries.last()?.index == *last).then_some(groups)
    }

    /// Returns the time before which a group that was slow must not postpone an exclusive step, as two
    /// such groups could take turns at that for ever. It may continue once a lent group has taken twice
    /// as long, because any group can be slow once on a busy machine.
    pub fn waits_until_ms(&self, group: GroupId) -> Option<u64> {
        Some(self.slow_at_ms()? + 2 * self.slow.get(&group)? + 1)
    }

    /// Returns the time from which a lent group counts as slow.
    pub fn slow_at_ms(&self) -> Option<u64> {
        self.groups.first().map(|loan| loan.since_ms + slow_ms())
    }

    /// Notes that an exclusive step runs.
    pub fn exclude(&mut self) {
        assert!(self.is_empty(), "an exclusive step runs while a group is lent");
        self.slow.clear();
    }

    /// Returns whether `job` may run only while no group is lent.
    pub fn is_exclusive(&self, job: &ApplyWorkerJob) -> bool {
        match job {
            ApplyWorkerJob::Apply(job) => {
                self.removable_by(job).unwrap_or_default().iter().any(|group| self.contains(*group))
            }
            ApplyWorkerJob::Install(ready) => ready.group == GroupId::ROOT,
            ApplyWorkerJob::Saved(_)
            | ApplyWorkerJob::Defragment
            | ApplyWorkerJob::Extension(_)
            | ApplyWorkerJob::Repair(_) => true,
            ApplyWorkerJob::Pin { .. }
            | ApplyWorkerJob::PinForBackup(..)
            | ApplyWorkerJob::Unfold(_)
            | ApplyWorkerJob::SpacePolicy(_)
            | ApplyWorkerJob::ResizeCache(_)
            | ApplyWorkerJob::PrepareVersion(_)
            | ApplyWorkerJob::FollowWal(_)
            | ApplyWorkerJob::Stop
            | ApplyWorkerJob::Abandon => false,
        }
    }

    /// Returns whether `job` concerns a group that is lent.
    pub fn has_group_of(&self, job: &ApplyWorkerJob) -> bool {
        job.group().is_some_and(|group| self.contains(group))
    }
}

fn slow_ms() -> u64 {
    buggify::limit("slow-apply", SLOW_MS, 0)
}
