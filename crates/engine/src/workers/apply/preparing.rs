//! Lets idle threads work on the entries of a held group (`ApplyHooks::prepare`).
//!
//! ```text
//! the lent job                       the jobs that wait for the group
//! applying ──►      ◄── preparing    preparing ──►
//! ```
//!
//! The group never waits for a preparation. If one ends too late, the group has done the work itself.
//! Starting at the end of the lent job makes that rare.

use super::{ApplyWorker, ApplyWorkerJob};
use crate::StateMachine;
use crate::apply::prepared::PreparedEntries;
use crate::extension::ApplyHooks;
use crate::types::{Entry, EntryKind, GroupId, LogIndex, Payload};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

/// The bytes that a thread takes at once. Fewer are prepared sooner than another thread wakes.
const SHARE_BYTES: usize = 8 << 10;
/// Only this many bytes of a group's waiting entries are prepared, which bounds the results' memory.
/// The same limit applies to its lent job.
const AHEAD_BYTES_MAX: usize = 4 << 20;
/// Only the jobs at the front of the queue are considered, which bounds the time under the lock.
const JOBS_MAX: usize = 64;

fn share_bytes() -> usize {
    buggify::limit("preparation-share", SHARE_BYTES, 1)
}

/// The groups that have entries to prepare, or results.
#[derive(Debug, Default)]
pub(super) struct Preparations(BTreeMap<GroupId, OfGroup>);

#[derive(Debug, Default)]
struct OfGroup {
    /// The entries of the lent job that no thread has taken.
    lent: Vec<Entry>,
    /// The last waiting entry that a thread has taken.
    taken: LogIndex,
    results: Arc<PreparedEntries>,
}

/// Returns those of `entries` that are large enough, up to `AHEAD_BYTES_MAX`.
fn preparable<'a, M: StateMachine>(
    entries: impl Iterator<Item = &'a Entry>,
) -> impl Iterator<Item = &'a Entry> {
    let is_large = |entry: &&Entry| entry.data.len() >= M::Extension::PREPARED_BYTES_MIN;
    let mut bytes = 0;
    entries.filter(is_large).filter(|entry| entry.kind == EntryKind::Command).take_while(
        move |it| {
            bytes += it.data.len();
            bytes <= AHEAD_BYTES_MAX
        },
    )
}

/// Returns the first of `entries` that make up a thread's share, and whether that is complete.
fn share_of<E: std::borrow::Borrow<Entry>>(entries: impl Iterator<Item = E>) -> (Vec<Entry>, bool) {
    let (mut share, mut bytes) = (Vec::new(), 0);
    for entry in entries {
        bytes += entry.borrow().data.len();
        share.push(entry.borrow().clone());
        if bytes >= share_bytes() {
            return (share, true);
        }
    }
    (share, false)
}

impl Preparations {
    /// Offers the entries that are about to be lent. Returns where the loan finds results, if any.
    pub fn offer<M: StateMachine>(
        &mut self,
        group: GroupId,
        entries: &[Entry],
    ) -> Option<Arc<PreparedEntries>> {
        let taken = self.0.get(&group).map_or(LogIndex::ZERO, |it| it.taken);
        // The group begins with the first entry at once.
        let open = || preparable::<M>(entries.iter().skip(1).filter(|entry| entry.index > taken));
        if open().map(|entry| entry.data.len()).sum::<usize>() >= share_bytes() {
            self.0.entry(group).or_default().lent = open().cloned().collect();
        }
        self.0.get(&group).map(|it| it.results.clone())
    }

    /// Ends the offer of a group that has applied its entries up to `applied`.
    pub fn withdraw(&mut self, group: GroupId, applied: LogIndex) {
        match self.0.get_mut(&group) {
            Some(of_group) if of_group.taken > applied => of_group.lent.clear(),
            Some(_) => drop(self.0.remove(&group)),
            None => {}
        }
    }
}

/// Entries for one thread to prepare, without the worker's lock.
#[doc(hidden)]
#[derive(Debug)]
pub struct Preparation<M> {
    entries: Vec<Entry>,
    results: Arc<PreparedEntries>,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> Preparation<M> {
    /// Prepares the entries. One that cannot be decoded is left to fail when it is applied.
    pub fn run(self) {
        for entry in &self.entries {
            if entry.index <= self.results.reached() {
                probe("apply/preparation-comes-too-late");
            } else if let Ok(Payload::Machine(command)) =
                M::Extension::decode(&entry.data).map(|proposal| proposal.payload)
                && let Some(prepared) = M::Extension::prepare(&command)
            {
                self.results.insert(entry.index, prepared);
            }
        }
    }
}

impl<M: StateMachine> ApplyWorker<M> {
    /// Returns whether a lent job has entries for another thread to prepare.
    pub(crate) fn has_lent_entries_to_prepare(&self) -> bool {
        let has_entries = |it: &OfGroup| !it.lent.is_empty();
        self.held.groups().any(|group| self.preparations.0.get(&group).is_some_and(has_entries))
    }

    /// Returns work for a thread that has found no step.
    #[doc(hidden)]
    pub fn take_preparation(&mut self) -> Option<Preparation<M>> {
        let (held, groups) = (&self.held, &mut self.preparations.0);
        let (entries, results) = held.groups().find_map(|group| {
            if let Some(OfGroup { lent, results, .. }) = groups.get_mut(&group) {
                let reached = results.reached();
                let last_first = std::iter::from_fn(|| lent.pop());
                let (share, _) = share_of(last_first.filter(|entry| entry.index > reached));
                if !share.is_empty() {
                    return Some((share, results.clone()));
                }
            }
            let taken = groups.get(&group).map_or(LogIndex::ZERO, |it| it.taken);
            let waiting = self.changes.iter().take(JOBS_MAX).flat_map(|job| match job {
                ApplyWorkerJob::Apply(job) if job.group == group => &job.entries[..],
                _ => &[],
            });
            let (share, is_complete) =
                share_of(preparable::<M>(waiting).filter(|entry| entry.index > taken));
            let last = share.last().filter(|_| is_complete)?.index;
            let of_group = groups.entry(group).or_default();
            of_group.taken = last;
            Some((share, of_group.results.clone()))
        })?;
        Some(Preparation { entries, results, machine: PhantomData })
    }
}
