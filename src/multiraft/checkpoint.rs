//! When a checkpoint is due, what it covers, and what follows from its end.
//!
//! A checkpoint is begun by the applier between two jobs (it freezes every tree of every group
//! that is not folded, and the groups' metas of that moment), stepped elsewhere, and finished by the applier again.
//! It covers only entries the applier has run, and the host gives the applier only entries that
//! are durable in this node's WAL: so no store is ever ahead of its log, save by an installed
//! snapshot (see `snapshots`).
//!
//! The log may be freed up to the *older* of the store's two valid metas: if the newest one turns
//! out damaged, the older one and the log after it still make the whole state.

use super::apply::{Applier, GroupState, Pressure};
use super::meta::GroupMeta;
use super::root::ROOT_TREE;
use crate::btree::{CheckpointDone, CheckpointJob, TreeKind, View};
use crate::types::message::SnapshotMeta;
use crate::types::version::ClusterVersion;
use crate::types::{ConfState, GroupId, LogIndex, NodeId, StorageError, Term, limits};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// When a checkpoint is due.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointPolicy {
    /// Entry bytes applied since the last one began (the WAL's tail beyond the store).
    pub tail_bytes: u64,
    /// Entries applied since the last one began; small in tests and simulations.
    pub tail_entries: u64,
    /// A file that is a quarter longer than what it holds, and so many bytes more, is shortened.
    pub slack_bytes: u64,
    /// A keyspace that is saved, and not used for so long, is folded.
    pub fold_ms: u64,
    /// What overwritten keys of a large keyspace may take while they wait (`btree::Buffered`).
    pub buffer_bytes: u64,
}

impl Default for CheckpointPolicy {
    fn default() -> CheckpointPolicy {
        CheckpointPolicy {
            tail_bytes: limits::WAL_TAIL_BYTES,
            tail_entries: limits::WAL_TAIL_ENTRIES,
            slack_bytes: limits::STORE_SLACK_BYTES,
            fold_ms: 5_000,
            buffer_bytes: limits::buffer_bytes(limits::CACHE_BYTES_DEFAULT),
        }
    }
}

/// So little that it does not matter how often it is written.
const CHEAP_BYTES: u64 = 1 << 20;
/// Takes the place of `CheckpointPolicy::tail_bytes` while the disk is short of space.
const SHORT_TAIL_BYTES: u64 = 4 << 20;

/// Bytes of the store, by what has changed their pages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Causes {
    pub requests: u64,
    pub compaction: u64,
    pub defragmentation: u64,
}

impl Causes {
    pub(super) fn upkeep(&self) -> u64 {
        self.compaction + self.defragmentation
    }

    /// `bytes` in the same proportions.
    fn share(&self, bytes: u64) -> Causes {
        let all = u128::from(self.requests + self.upkeep()).max(1);
        let part = |of| (u128::from(bytes) * u128::from(of) / all) as u64;
        let (compaction, defragmentation) = (part(self.compaction), part(self.defragmentation));
        Causes { requests: bytes - compaction - defragmentation, compaction, defragmentation }
    }
}

/// A checkpoint under way.
#[derive(Debug, Default)]
pub(super) struct Running {
    /// What the unsaved counters were when it began.
    bytes: u64,
    entries: u64,
    removals: u64,
    dirty: Causes,
    /// How many of the owed snapshots it covers.
    owed: usize,
    /// `Unused::left` when it began.
    left: BTreeSet<GroupId>,
}

/// What a finished checkpoint means for the core.
#[derive(Debug, Default)]
pub struct CheckpointOutcome {
    /// Per group that either of the two valid metas knows, what both hold:
    /// `Action::CheckpointDone`. A folded one is among them only once.
    pub held: Vec<(GroupId, LogIndex)>,
    /// Installed snapshots that are durable now: `Action::SnapshotDurable` each, before `held`.
    pub durable: Vec<(GroupId, SnapshotMeta)>,
    pub written: Causes,
}

/// Group 1's part of `CheckpointOutcome::held`.
pub fn root_held(held: &[(GroupId, LogIndex)]) -> LogIndex {
    held.iter().find(|(group, _)| *group == GroupId::ROOT).map_or(LogIndex::ZERO, |root| root.1)
}

impl Applier {
    pub fn pressure(&self) -> Pressure {
        let sizes = self.store.sizes();
        Pressure {
            unsaved_bytes: self.unsaved_bytes,
            file_bytes: sizes.file_bytes,
            in_use_bytes: sizes.in_use_bytes,
            dirty_bytes: sizes.dirty_bytes,
            cache_bytes: sizes.cache_bytes,
            free_bytes: self.free_bytes,
        }
    }

    /// Asks the disk how much it has left. The applier does so itself as it applies and saves; a
    /// driver does when nothing happens, because others write to the same disk. One that does not
    /// answer refuses nothing: a write that fails will say so itself.
    pub fn look_at_disk(&mut self) {
        self.asked_at_bytes = self.applied_bytes;
        let reusable = self.store.reusable();
        let own = reusable.free_bytes + reusable.releasable_bytes + self.space.reserve_file_bytes;
        self.free_bytes = self.store.free_bytes().unwrap_or(u64::MAX).saturating_add(own);
    }

    /// Asks for a checkpoint at the next opportunity (idle, SIGTERM, the operator).
    pub fn request_checkpoint(&mut self) {
        self.wanted |= self.has_unsaved() || !self.owed.is_empty();
    }

    /// Whether one should begin now.
    pub fn is_checkpoint_due(&self) -> bool {
        if self.running.is_some() {
            return false;
        }
        self.wanted
            || self.unsaved_bytes >= self.policy.tail_bytes
            || self.unsaved_entries >= self.policy.tail_entries
            || (self.space.policy.is_short && self.unsaved_bytes >= SHORT_TAIL_BYTES)
            || (self.has_unsaved() && self.store.sizes().dirty_bytes >= self.cache_bytes_max / 2)
    }

    /// Whether one would write little more than the log has since the last. Then it may as well come
    /// early: a start has less to repeat. Changes all over a large store are better saved together,
    /// because each costs a page.
    pub fn is_checkpoint_cheap(&self) -> bool {
        self.store.sizes().dirty_bytes <= 2 * self.unsaved_bytes + CHEAP_BYTES
    }

    /// Whether a checkpoint would save anything. Nodes that only old views hold are dirty as well,
    /// and another checkpoint would not clean them.
    fn has_unsaved(&self) -> bool {
        self.unsaved_entries > 0 || self.unsaved_removals > 0
    }

    /// Entries applied since the newest checkpoint began.
    pub fn unsaved_entries(&self) -> u64 {
        self.unsaved_entries
    }

    /// Whether apply jobs should wait until the running checkpoint is finished, as compaction does
    /// by itself: what it has not written stays in memory, and new changes come on top. A driver
    /// that waits makes raft stop handing out entries here, and a leader that refuses proposals;
    /// nothing grows.
    pub fn is_overfull(&self) -> bool {
        let is_full = || self.store.sizes().dirty_bytes >= self.cache_bytes_max;
        self.is_far_ahead() || self.running.is_some() && is_full()
    }

    /// The half of it that nobody else changes: the checkpoint's thread uses memory as well.
    pub(super) fn is_far_ahead(&self) -> bool {
        self.running.is_some() && self.unsaved_bytes >= self.policy.tail_bytes.saturating_mul(4)
    }

    /// Whether the one that runs should take all that the disk gives: somebody waits, room is short, or
    /// writes would soon be refused, which they are at twice the tail.
    pub fn is_checkpoint_urgent(&self) -> bool {
        self.running.is_some()
            && (!self.owed.is_empty()
                || self.is_asked_to_defragment()
                || self.is_short_of_space()
                || self.unsaved_bytes >= (self.policy.tail_bytes / 4).saturating_mul(5)
                || self.free_bytes < self.policy.tail_bytes.saturating_mul(16)
                || self.is_compaction_awaited()
                || self.store.sizes().dirty_bytes >= self.cache_bytes_max / 4 * 3)
    }

    /// How many bytes of freed pages may stay unused for the sake of copies of the file. The limit is below what
    /// starts a defragmentation.
    pub fn copy_window_bytes(&self) -> u64 {
        if self.defragmentation.is_some() || self.is_short_of_space() {
            return 0;
        }
        let bytes = self.store.sizes().in_use_bytes / 8 + self.policy.slack_bytes / 4 * 3;
        bytes.min(self.free_bytes / 16)
    }

    pub fn is_checkpoint_running(&self) -> bool {
        self.running.is_some()
    }

    /// Freezes the state of this moment. The job is stepped to its end on any thread. Unlike
    /// `try_begin_checkpoint` it reserves no space.
    pub fn begin_checkpoint(&mut self) -> Result<CheckpointJob, StorageError> {
        let trees = self.checkpoint_trees()?;
        Ok(self.begin_checkpoint_with(trees))
    }

    /// Raises the store format, so that a binary without `version` refuses the data directory. The next
    /// checkpoints are empty ones, until both meta pages have the format (`Store::raise_format`).
    pub fn prepare_version(&mut self, version: ClusterVersion) {
        self.store.raise_format(version.store_format());
    }

    /// The version that the data directory durably requires.
    pub fn prepared_version(&self) -> ClusterVersion {
        ClusterVersion::of_store_format(self.store.durable_format())
    }

    /// Begins a checkpoint that saves nothing: see `Store::begin_empty_checkpoint`.
    pub fn begin_release(&mut self) -> CheckpointJob {
        assert!(self.running.is_none(), "one checkpoint runs at a time");
        self.running = Some(Running::default());
        self.space.wants_release = false;
        self.store.begin_empty_checkpoint()
    }

    /// The trees of all groups that are not folded, as of this moment.
    pub(super) fn checkpoint_trees(
        &mut self,
    ) -> Result<Vec<(GroupId, TreeKind, View)>, StorageError> {
        assert!(self.running.is_none(), "one checkpoint runs at a time");
        let mut trees = Vec::new();
        for (&group, state) in &mut self.groups {
            for (kind, view) in state.keyspace.trees()? {
                trees.push((group, kind, view));
            }
        }
        trees.push((GroupId::ROOT, TreeKind(ROOT_TREE), self.root_tree.view()));
        Ok(trees)
    }

    pub(super) fn begin_checkpoint_with(
        &mut self,
        trees: Vec<(GroupId, TreeKind, View)>,
    ) -> CheckpointJob {
        let metas: BTreeMap<_, _> =
            self.groups.iter().map(|(&group, state)| (group, state.meta.encode())).collect();
        let left = std::mem::take(&mut self.unused.left);
        let ended = left.iter().copied().filter(|group| !self.is_folded(*group));
        let part = self.groups().chain(ended).collect();
        let mut dirty = std::mem::take(&mut self.dirtied);
        dirty.requests = self.store.sizes().dirty_bytes.saturating_sub(dirty.upkeep());
        self.running = Some(Running {
            dirty,
            left,
            bytes: self.unsaved_bytes,
            entries: self.unsaved_entries,
            removals: self.unsaved_removals,
            owed: self.owed.len(),
        });
        self.wanted = false;
        self.unused.rounds = 0;
        self.store.begin_checkpoint_of(part, trees, metas)
    }

    /// The job has reached its end: the state it froze is durable.
    pub fn finish_checkpoint(
        &mut self,
        done: &CheckpointDone,
    ) -> Result<CheckpointOutcome, StorageError> {
        let running = self.running.take().expect("a checkpoint is finished once");
        for state in self.groups.values_mut() {
            state.keyspace.adopt(done);
        }
        self.root_tree.adopt(done);
        self.unsaved_bytes -= running.bytes;
        self.unsaved_entries -= running.entries;
        self.unsaved_removals -= running.removals;
        self.checkpoints += 1;
        let durable = self.owed.drain(..running.owed).collect();
        // What came in while it ran needs one of its own.
        self.wanted |= !self.owed.is_empty();
        self.look_at_disk();
        self.defragment_if_worth_it();
        let mut held = Vec::new();
        let mut told = running.left;
        told.extend(self.groups.keys().chain(&self.unused.left));
        for group in told {
            match self.store.metas_of(group) {
                (_, Some(older)) => {
                    held.push((group, GroupMeta::decode(&older, &self.path)?.applied))
                }
                // It may be destroyed by now.
                (Some(_), None) => held.push((group, LogIndex::ZERO)),
                (None, None) => {}
            }
        }
        self.root_saved = root_held(&held);
        self.save_to_forget();
        Ok(CheckpointOutcome { held, durable, written: running.dirty.share(done.written_bytes) })
    }

    /// A keyspace that has moved away is forgotten when neither checkpoint knows it here.
    pub(super) fn save_to_forget(&mut self) {
        let mut left = self.root.catalogue.left_by(self.store.identity().node);
        self.wanted |= left.any(|(_, at)| at > self.root_saved);
    }

    /// A checkpoint no longer owes anything to the group's fetched state.
    pub(super) fn forget_owed(&mut self, group: GroupId) {
        if let Some(at) = self.owed.iter().position(|(other, _)| *other == group) {
            self.owed.remove(at);
            if let Some(running) = &mut self.running
                && at < running.owed
            {
                running.owed -= 1;
            }
        }
    }

    /// Makes `node` the only member and the only voter of every group. What this returns, per
    /// group the entry that its log must begin after, is to be written into the log after a
    /// checkpoint; until then `GroupMeta::installed` says so to boot.
    pub fn stand_alone(
        &mut self,
        node: NodeId,
    ) -> Result<Vec<(GroupId, LogIndex, Term)>, StorageError> {
        assert!(self.root.members.contains_key(&node), "a member stands alone");
        assert!(self.unused.folded.is_empty(), "only a member that runs folds keyspaces");
        Arc::make_mut(&mut self.root).keep_only(&mut self.root_tree, node)?;
        let has = |group| self.groups.get(&group).is_some_and(|state| !state.meta.is_empty());
        Arc::make_mut(&mut self.root).gather_on(&mut self.root_tree, node, has)?;
        self.follow_catalogue()?;
        self.unsaved_entries += 1;
        let alone = |(&group, state): (&GroupId, &mut Box<GroupState>)| {
            let meta = &mut state.meta;
            meta.conf = ConfState::of_voters(vec![node]);
            meta.installed = (meta.applied, meta.term);
            (group, meta.applied, meta.term)
        };
        Ok(self.groups.iter_mut().map(alone).collect())
    }
}
