//! Decides when a checkpoint is due, and records what it covers.
//!
//! A checkpoint begins between two apply jobs, by freezing the trees and metadata of the changed groups
//! (`scope`). The store worker writes it, and then it is finished. It covers only applied entries, and is
//! written only once those are durable in this node's WAL (`syncs`). The store is therefore never ahead of the
//! WAL, except after installing a Raft snapshot (see `snapshots`).
//!
//! The store keeps its last two checkpoints, and the WAL may be trimmed only up to the *older* one.
//! If the newer one turns out to be damaged, the older one and the WAL still yield the whole state.

mod scope;
mod syncs;
#[cfg(test)]
mod tests;

pub(crate) use syncs::Saving;
pub use syncs::WalNews;

use super::facts::Facts;
use super::reports::Causes;
use crate::types::{GroupId, LogIndex};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use scope::Scope;
use std::collections::BTreeSet;
use syncs::Syncs;

/// A checkpoint counts as cheap if it writes at most this many bytes plus twice the size of the
/// entries that it covers (`is_cheap`).
const CHEAP_BYTES: u64 = 1 << 20;
/// What flushing a changed group is assumed to cost, in time if not in bytes: one page.
const FLUSH_BYTES: u64 = 4 << 10;
/// While the disk is short of space, a checkpoint is due once this many entry bytes are applied but
/// not yet checkpointed. The usual threshold is `CheckpointPolicy::tail_bytes`.
const SHORT_TAIL_BYTES: u64 = 4 << 20;

/// An amount of changes that are not checkpointed.
#[derive(Clone, Copy, Debug, Default)]
struct Unsaved {
    bytes: u64,
    entries: u64,
    /// These change trees without applying an entry.
    background_steps: u64,
}

/// What the running checkpoint covers.
#[derive(Debug, Default)]
struct Running {
    unsaved: Unsaved,
    /// The size of its dirty pages.
    dirty: Causes,
    /// How many of the first `Checkpoints::snapshots` it makes durable.
    snapshots: usize,
    groups: BTreeSet<GroupId>,
    has_catalogue: bool,
}

/// What a checkpoint has made durable.
#[derive(Debug)]
pub(super) struct Finished {
    pub groups: BTreeSet<GroupId>,
    pub snapshots: Vec<(GroupId, SnapshotMeta)>,
    pub dirty: Causes,
}

#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    pub scope: Scope,
    pub syncs: Syncs,
    running: Option<Running>,
    /// Whether a checkpoint is due however little is unsaved.
    is_wanted: bool,
    /// This includes what the running checkpoint covers.
    unsaved: Unsaved,
    /// What background work has dirtied since the last checkpoint began.
    dirtied: Causes,
    /// Whether a group was created or dropped since then.
    has_unsaved_catalogue: bool,
    /// The installed Raft snapshots that are not durable yet, oldest first.
    snapshots: Vec<(GroupId, SnapshotMeta)>,
    /// The number of checkpoints that this process has finished.
    finished: u64,
    /// The root group's applied index in the older checkpoint. It is zero until one has finished.
    root_trim_index: LogIndex,
}

/// Returns the root group's index in `CheckpointOutcome::trim_to`.
pub fn root_trim_index(trim_to: &[(GroupId, LogIndex)]) -> LogIndex {
    trim_to.iter().find(|(group, _)| *group == GroupId::ROOT).map_or(LogIndex::ZERO, |root| root.1)
}

// What has changed.
impl Checkpoints {
    pub(super) fn count_entries(&mut self, entries: u64, bytes: u64) {
        self.unsaved.entries += entries;
        self.unsaved.bytes += bytes;
    }

    /// Counts a change that is no entry as if it were one, so that it is checkpointed as soon.
    pub(super) fn count_change(&mut self) {
        self.count_entries(1, 0);
    }

    /// Counts the creation or removal of a replica.
    pub(super) fn count_catalogue_change(&mut self) {
        self.has_unsaved_catalogue = true;
        self.count_change();
    }

    pub(super) fn count_background_steps(&mut self, steps: u64) {
        self.unsaved.background_steps += steps;
    }

    /// Counts what background work has dirtied, and wants a checkpoint once that is enough.
    ///
    /// Frequent checkpoints let later steps reuse the pages that earlier steps freed. With a single
    /// checkpoint at the end, the file would grow by the size of all changed pages. The extra
    /// checkpoints write no more data in total, because this work changes each page only once.
    pub(super) fn count_dirtied(&mut self, facts: &Facts, dirtied: Causes) {
        self.dirtied.compaction += dirtied.compaction;
        self.dirtied.defragmentation += dirtied.defragmentation;
        self.is_wanted |= self.is_background_work_ahead(facts);
    }

    /// Records an installed Raft snapshot. It replaces an earlier one of the group.
    pub(super) fn add_snapshot(&mut self, group: GroupId, meta: SnapshotMeta) {
        self.count_change();
        self.forget_snapshot(group);
        self.snapshots.push((group, meta));
        self.want();
    }

    /// Removes and returns the group's snapshot, unless a checkpoint has begun to write it.
    pub(super) fn take_unsaved_snapshot(&mut self, group: GroupId) -> Option<SnapshotMeta> {
        let begun = self.running.as_ref().map_or(0, |running| running.snapshots);
        let at = self.snapshots.iter().position(|(other, _)| *other == group)?;
        (at >= begun).then(|| self.snapshots.remove(at).1)
    }

    pub(super) fn forget_snapshot(&mut self, group: GroupId) {
        let Some(at) = self.snapshots.iter().position(|(other, _)| *other == group) else { return };
        probe("raft/unsaved-snapshot-forgotten");
        self.snapshots.remove(at);

        if let Some(running) = &mut self.running
            && at < running.snapshots
        {
            running.snapshots -= 1;
        }
    }

    /// Makes a checkpoint due, even if nothing has changed.
    pub(super) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Makes a checkpoint due, unless there is nothing to write.
    pub(super) fn request(&mut self) {
        self.is_wanted |= self.has_changes() || !self.snapshots.is_empty();
    }

    /// Wants checkpoints until both of the store's two have the root group's entry at `index`.
    pub(super) fn want_both_to_reach(&mut self, index: LogIndex) {
        self.is_wanted |= index > self.root_trim_index;
    }
}

// When a checkpoint should run, and what must wait for one.
impl Checkpoints {
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    pub(super) fn finished(&self) -> u64 {
        self.finished
    }

    pub fn unsaved_entries(&self) -> u64 {
        self.unsaved.entries
    }

    pub(super) fn unsaved_bytes(&self) -> u64 {
        self.unsaved.bytes
    }

    pub(super) fn dirtied(&self) -> Causes {
        self.dirtied
    }

    pub(super) fn has_unsaved_catalogue(&self) -> bool {
        self.has_unsaved_catalogue
    }

    /// The store's dirty bytes cannot tell this, because they include obsolete tree nodes that readers
    /// still hold and that no checkpoint would write.
    fn has_changes(&self) -> bool {
        self.unsaved.entries > 0 || self.unsaved.background_steps > 0
    }

    /// `is_disk_short` is the core's verdict, which a postponed checkpoint does not affect.
    pub(super) fn is_due(&self, facts: &Facts, is_disk_short: bool) -> bool {
        let Unsaved { bytes, entries, .. } = self.unsaved;
        let is_tail_long = bytes >= facts.policy.tail_bytes
            || entries >= facts.policy.tail_entries
            || is_disk_short && bytes >= SHORT_TAIL_BYTES;
        let fills_cache =
            self.has_changes() && facts.sizes.dirty_bytes >= facts.cache_bytes_max / 2;

        !self.is_running() && (self.is_wanted || is_tail_long || fills_cache)
    }

    /// Returns whether a checkpoint would be cheap, that is, write at most about twice the size of
    /// the entries that it covers. A cheap checkpoint may run early, which shortens the replay at
    /// startup.
    ///
    /// Small changes scattered over a large store are not cheap, because each rewrites a whole
    /// page. Waiting lets several of them share one page write. The same goes for changes scattered
    /// over many groups.
    pub fn is_cheap(&self, facts: &Facts) -> bool {
        let bytes = facts.sizes.dirty_bytes + self.scope.changed().len() as u64 * FLUSH_BYTES;
        bytes <= 2 * self.unsaved.bytes + CHEAP_BYTES
    }

    /// Returns whether so much is not checkpointed that no more may be applied before a checkpoint has
    /// begun.
    pub fn is_overdue(&self, facts: &Facts) -> bool {
        self.is_tail_too_long(facts) || facts.sizes.dirty_bytes >= facts.cache_bytes_max
    }

    /// Returns whether apply jobs and compaction should pause until the running checkpoint ends.
    /// The checkpoint's unwritten pages stay in memory, and new changes would add to them. During
    /// the pause, Raft stops handing out entries and a leader refuses proposals, so memory stays
    /// bounded.
    pub fn is_overfull(&self, facts: &Facts) -> bool {
        self.is_running() && self.is_overdue(facts)
    }

    /// The part of `is_overdue` that does not depend on the thread that writes the checkpoint.
    pub(super) fn is_tail_too_long(&self, facts: &Facts) -> bool {
        self.unsaved.bytes >= facts.policy.tail_bytes.saturating_mul(4)
    }

    pub(super) fn is_background_work_ahead(&self, facts: &Facts) -> bool {
        self.dirtied.background_bytes() >= facts.background_bytes_max().max(1)
    }

    /// Returns whether the running checkpoint should write at full speed, because an installed snapshot
    /// waits for it, or disk space or memory is short.
    pub(super) fn is_urgent(&self, facts: &Facts) -> bool {
        // Client writes have to wait at twice `tail_bytes`.
        let tail_bytes = facts.policy.tail_bytes;
        let is_tail_long = self.unsaved.bytes >= (tail_bytes / 4).saturating_mul(5);
        let lacks_space =
            facts.is_short_of_space || facts.free_bytes < tail_bytes.saturating_mul(16);
        let lacks_memory = facts.sizes.dirty_bytes >= facts.cache_bytes_max / 4 * 3;

        !self.snapshots.is_empty() || is_tail_long || lacks_space || lacks_memory
    }
}

// The course of a checkpoint.
impl Checkpoints {
    /// Begins a checkpoint that writes only a meta page, and so covers nothing.
    pub(super) fn begin_empty(&mut self) {
        assert!(!self.is_running(), "one checkpoint runs at a time");
        self.running = Some(Running::default());
    }

    /// Begins a checkpoint of the changed groups.
    pub(super) fn begin(&mut self, facts: &Facts) {
        assert!(!self.is_running(), "one checkpoint runs at a time");
        let mut dirty = std::mem::take(&mut self.dirtied);
        dirty.requests = facts.sizes.dirty_bytes.saturating_sub(dirty.background_bytes());

        self.running = Some(Running {
            unsaved: self.unsaved,
            dirty,
            snapshots: self.snapshots.len(),
            groups: self.scope.take_changed(),
            has_catalogue: std::mem::take(&mut self.has_unsaved_catalogue),
        });
        self.is_wanted = false;
        self.syncs.forget_unflushed();
    }

    /// Turns a checkpoint that still waits for syncs into an empty one, and wants another. A machine that has
    /// failed in the middle of a batch can no longer be synced.
    pub(super) fn cancel_if_unsynced(&mut self) {
        if !self.syncs.cancel() {
            return;
        }
        probe("managed/checkpoint-cancelled");

        let cancelled =
            self.running.replace(Running::default()).expect("the job has its checkpoint");
        self.scope.extend(cancelled.groups);
        self.has_unsaved_catalogue |= cancelled.has_catalogue;
        self.want();
    }

    pub(super) fn finish(&mut self) -> Finished {
        assert!(self.syncs.unsynced().next().is_none(), "a checkpoint is ahead of a store");
        let running = self.running.take().expect("a checkpoint is finished once");
        self.unsaved.bytes -= running.unsaved.bytes;
        self.unsaved.entries -= running.unsaved.entries;
        self.unsaved.background_steps -= running.unsaved.background_steps;
        self.finished += 1;

        let snapshots = self.snapshots.drain(..running.snapshots).collect();
        if !self.snapshots.is_empty() {
            probe("raft/snapshot-waits-for-next-checkpoint");
            self.want();
        }

        Finished { groups: running.groups, snapshots, dirty: running.dirty }
    }

    /// Records how far the logs may be trimmed after the checkpoint that has just finished.
    pub(super) fn allow_trimming(&mut self, trim_to: &[(GroupId, LogIndex)]) {
        self.root_trim_index = root_trim_index(trim_to);
    }
}
