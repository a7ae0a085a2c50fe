//! Keyspaces that nobody uses leave the applier's memory: they are *folded*, and the store alone has them.
//!
//! A keyspace is folded when the newest checkpoint has all of it, nothing was applied in it from one round to the
//! next, and the driver has no reader of it. Checkpoints then pass it over. Whatever needs it unfolds it first,
//! which reads a few pages; readers are shown it as it was before anything comes of that. Group 1 is never folded.

use super::apply::{Applier, GroupState};
use super::meta::GroupMeta;
use crate::mvcc::Keyspace;
use crate::types::{GroupId, StorageError};
use std::collections::BTreeSet;

/// Looked at between two jobs: a fraction of a millisecond.
const GROUPS_PER_STEP: usize = 32;
/// After so many rounds without a checkpoint, a keyspace that only waits for one asks for it.
const ROUNDS_UNSAVED_MAX: u32 = 12;

#[derive(Debug, Default)]
pub(super) struct Unused {
    pub folded: BTreeSet<GroupId>,
    /// Folded or ended since a checkpoint last began. The next one frees their logs, or their trees.
    pub left: BTreeSet<GroupId>,
    /// Whom the present round has yet to look at, and when the next one is due.
    round: Vec<GroupId>,
    due_ms: u64,
    /// Since a checkpoint last began.
    pub rounds: u32,
}

impl Applier {
    pub fn is_folded(&self, group: GroupId) -> bool {
        self.unused.folded.contains(&group)
    }

    /// Whether `fold` has something to look at.
    pub fn is_fold_due(&self, now_ms: u64) -> bool {
        let is_round_due = self.groups.len() > 1 && now_ms >= self.unused.due_ms;
        self.running.is_none() && (is_round_due || !self.unused.round.is_empty())
    }

    /// Folds a few unused keyspaces. `let_go` refuses one that has readers, and else drops its own view of it.
    pub fn fold(&mut self, now_ms: u64, mut let_go: impl FnMut(GroupId) -> bool) {
        if !self.is_fold_due(now_ms) {
            return;
        }
        if self.unused.round.is_empty() {
            self.unused.round = self.groups().filter(|group| *group != GroupId::ROOT).collect();
            self.unused.due_ms = now_ms.saturating_add(self.policy.fold_ms);
            self.unused.rounds = self.unused.rounds.saturating_add(1);
        }
        let rest = self.unused.round.len().saturating_sub(GROUPS_PER_STEP);
        let step = self.unused.round.split_off(rest);
        self.unused.round.shrink_to(2 * rest);
        for group in step {
            let Some(state) = self.groups.get_mut(&group) else { continue };
            if std::mem::take(&mut state.is_used) || self.compacting.contains(&group) {
                continue;
            }
            let (newest, older) = self.store.metas_of(group);
            let is_stored = newest == Some(state.meta.encode()) && state.keyspace.is_stored();
            self.wanted |= !is_stored && self.unused.rounds > ROUNDS_UNSAVED_MAX;
            if is_stored && state.keyspace.opens_quickly() && let_go(group) {
                state.keyspace.leave_cache();
                self.groups.remove(&group);
                self.unused.folded.insert(group);
                self.unused.left.insert(group);
                // Its log is needed until both checkpoints have everything.
                self.unsaved_removals += u64::from(newest != older);
            }
        }
    }

    /// Brings the keyspace back into memory if it is folded.
    pub fn unfold(&mut self, group: GroupId) -> Result<(), StorageError> {
        if !self.groups.contains_key(&group) && self.unused.folded.remove(&group) {
            let meta = self.store.metas_of(group).0.expect("the store has what is folded");
            self.begin(group, GroupMeta::decode(&meta, &self.path)?)?;
        }
        Ok(())
    }

    /// Opens a keyspace as the store has it, for readers too.
    pub(super) fn begin(&mut self, group: GroupId, meta: GroupMeta) -> Result<(), StorageError> {
        let keyspace = Keyspace::open(group, &self.store)?;
        self.begun.push((group, meta.applied, keyspace.view()));
        self.groups.insert(group, GroupState::new(keyspace, meta));
        Ok(())
    }
}
