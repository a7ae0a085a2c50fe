//! Lets idle threads work on the entries that wait for a held group (`ApplyHooks::prepare`).
//!
//! ```text
//! locked:    begin_preparation                    end_preparation
//! unlocked:                     Preparation::run
//! ```
//!
//! A group never waits for a preparation. If that ends too late, the group has done the work itself,
//! and the result is dropped.

use super::{ApplyWorker, ApplyWorkerJob};
use crate::StateMachine;
use crate::extension::{ApplyHooks, Prepared};
use crate::multiraft::output::ApplyJob;
use crate::types::{Entry, EntryKind, GroupId, LogIndex, Payload};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::marker::PhantomData;

/// Fewer bytes take less time to prepare than a thread takes to wake.
const BYTES_MIN: usize = 4 << 10;
/// A preparation ends with the entry that reaches this size, so that several threads share the work.
const BYTES_MAX: usize = 32 << 10;
/// Only this many bytes of a group's waiting entries are prepared, which bounds the results' memory.
const AHEAD_BYTES_MAX: usize = 1 << 20;
/// Only the jobs at the front of the queue are considered, which bounds the time under the lock.
const JOBS_MAX: usize = 64;

/// The results for entries that have not been lent yet, by group.
#[derive(Debug, Default)]
pub(super) struct PreparedEntries(BTreeMap<GroupId, OfGroup>);

#[derive(Debug, Default)]
struct OfGroup {
    /// The last entry whose preparation has begun.
    begun: LogIndex,
    results: BTreeMap<LogIndex, Prepared>,
}

impl PreparedEntries {
    /// Takes the results for the group's entries up to `last`.
    pub fn take(&mut self, group: GroupId, last: LogIndex) -> BTreeMap<LogIndex, Prepared> {
        let Some(of_group) = self.0.get_mut(&group) else { return BTreeMap::new() };
        let later = of_group.results.split_off(&last.next());
        let taken = std::mem::replace(&mut of_group.results, later);
        if of_group.begun <= last {
            self.0.remove(&group);
        }
        taken
    }
}

/// Entries for one thread to prepare.
#[doc(hidden)]
#[derive(Debug)]
pub struct Preparation<M> {
    job: ApplyJob,
    results: Vec<(LogIndex, Prepared)>,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> Preparation<M> {
    /// Prepares the entries. One that cannot be decoded is left to fail when it is applied.
    pub fn run(&mut self) {
        for entry in &self.job.entries {
            if let Ok(Payload::Machine(command)) =
                M::Extension::decode(&entry.data).map(|proposal| proposal.payload)
            {
                self.results.extend(M::Extension::prepare(&command).map(|it| (entry.index, it)));
            }
        }
    }
}

fn is_preparable<M: StateMachine>(entry: &Entry) -> bool {
    entry.kind == EntryKind::Command && entry.data.len() >= M::Extension::PREPARED_BYTES_MIN
}

/// Returns whether `entries` would have been worth a preparation.
pub(super) fn is_worth_preparing<M: StateMachine>(entries: &[Entry]) -> bool {
    let sizes = entries.iter().filter(|it| is_preparable::<M>(it)).map(|it| it.data.len());
    sizes.sum::<usize>() >= buggify::limit("preparation-min", BYTES_MIN, 1)
}

impl<M: StateMachine> ApplyWorker<M> {
    /// Returns work for a thread that has found no step.
    #[doc(hidden)]
    pub fn begin_preparation(&mut self) -> Option<Preparation<M>> {
        let job = self.held.groups().find_map(|group| self.entries_to_prepare(group))?;
        self.prepared.0.entry(job.group).or_default().begun = job.entries.last()?.index;
        Some(Preparation { job, results: Vec::new(), machine: PhantomData })
    }

    fn entries_to_prepare(&self, group: GroupId) -> Option<ApplyJob> {
        let begun = self.prepared.0.get(&group).map_or(LogIndex::ZERO, |it| it.begun);
        let waiting = self.changes.iter().take(JOBS_MAX).flat_map(|job| match job {
            ApplyWorkerJob::Apply(job) if job.group == group => &job.entries[..],
            _ => &[],
        });
        let (mut entries, mut bytes, mut ahead_bytes) = (Vec::new(), 0, 0);
        for entry in waiting.filter(|entry| is_preparable::<M>(entry)) {
            if bytes >= BYTES_MAX || ahead_bytes >= AHEAD_BYTES_MAX {
                break;
            }
            ahead_bytes += entry.data.len();
            if entry.index > begun {
                bytes += entry.data.len();
                entries.push(entry.clone());
            }
        }
        is_worth_preparing::<M>(&entries).then_some(ApplyJob { group, entries })
    }

    /// Keeps the results of a preparation that has run.
    #[doc(hidden)]
    pub fn end_preparation(&mut self, preparation: Preparation<M>) {
        match self.prepared.0.get_mut(&preparation.job.group) {
            Some(of_group) => of_group.results.extend(preparation.results),
            None => probe("apply/preparation-ends-too-late"),
        }
    }
}
