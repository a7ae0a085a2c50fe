//! Online defragmentation, which returns the store file's free space to the file system in small
//! steps between apply jobs. It has three phases:
//!
//! ```text
//! compacting   finish the pending compactions first, because they free the space
//! settling     run two checkpoints: pages freed by the first are reusable once the second is durable
//! moving       mark the nodes in the file's tail dirty, a few pages at a time; checkpoints write
//!              them to the lowest free pages and truncate the empty tail; then settle again
//! ```
//!
//! Defragmentation always terminates, however heavy the writes are, because it makes a limited
//! number of passes over the trees, and each pass visits every tree node once. It never blocks
//! other work for longer than one step. A crash in the middle leaves a valid store that needs no
//! repair. Pages that a reader still uses stay in place until the next defragmentation.
//!
//! A file that is much larger than its contents is defragmented automatically. If it grows back
//! afterwards, as it does between periodic compactions, the apply worker defers the next one.

use super::Applier;
use super::loan::Loan;
pub use super::reports::Defragmented;
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::types::{GroupId, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::Sizes;
use std::collections::BTreeMap;

/// Maximum number of pages that one defragmentation step moves. Moving this many takes a few
/// milliseconds, even if they must be read from disk. A step moves fewer if the cache is small,
/// because moved pages stay in the cache until they are checkpointed.
const STEP_PAGES_MAX: u64 = 128;
/// Maximum pages per step of an automatic defragmentation, so that a step takes no longer than a
/// few puts.
const AUTOMATIC_STEP_PAGES_MAX: u64 = 8;
/// Maximum number of passes over the trees in one defragmentation. The first pass does nearly all
/// of the work. Another pass follows only if the previous one shrank the file by more than
/// 1/`GAIN_DIVISOR`.
const ROUNDS_MAX: u32 = 4;
/// Defragmentation ends once a pass over the trees shrinks the file by at most 1/`GAIN_DIVISOR`, or
/// once at most 1/`GAIN_DIVISOR` of the file is free.
const GAIN_DIVISOR: u64 = 16;

/// The state of the defragmentation in progress.
#[derive(Debug)]
pub(super) struct Defragmentation {
    asked: bool,
    before: Sizes,
    /// Length of the store file when the current pass over the trees began.
    round_bytes: u64,
    rounds: u32,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for the compactions that were pending when the defragmentation began. Each group
    /// maps to the point that its compaction must reach (`Compaction::target`).
    Compacting(BTreeMap<GroupId, i64>),
    /// Waiting for checkpoints to make the freed pages reusable. The wait ends when
    /// `Applier::checkpoints` reaches this count.
    Settling(u64),
    Moving {
        offset: u64,
        group: GroupId,
        from: Position,
    },
    /// A `Relocation` is running.
    Lent {
        offset: u64,
        group: GroupId,
    },
}

/// The index of one of a group's trees, and a key in it.
type Position = (usize, Vec<u8>);

/// A step that moves some of a lent group's pages. It often waits for the disk.
#[derive(Debug)]
pub(crate) struct Relocation {
    offset: u64,
    pages: usize,
    dirty_before: u64,
    /// Where to continue, or `None` after the group's last tree.
    next: Result<Option<Position>, StorageError>,
}

impl Relocation {
    pub fn run<M: StateMachine>(&mut self, loan: &mut Loan<M>) {
        if let Ok(Some(from)) = &mut self.next {
            let from = std::mem::take(from);
            self.next = relocate(&mut loan.state.machine, self.offset, from, self.pages);
        }
    }
}

impl<M: StateMachine> Applier<M> {
    /// Begins a requested defragmentation, replacing any automatic one. Returns false if a
    /// requested one is already running.
    pub fn defragment(&mut self) -> bool {
        match &self.defragmentation {
            Some(running) if running.asked => return false,
            _ => self.begin_defragmentation(true),
        }
        true
    }

    /// Returns whether a requested defragmentation is running.
    pub fn is_asked_to_defragment(&self) -> bool {
        self.defragmentation.as_ref().is_some_and(|running| running.asked)
    }

    fn begin_defragmentation(&mut self, asked: bool) {
        let targets = self
            .groups
            .iter()
            .map(|(&group, it)| (group, M::Extension::compaction(&it.machine).target));
        let before = self.store.sizes();
        self.defragmentation = Some(Defragmentation {
            asked,
            before,
            round_bytes: before.file_bytes,
            rounds: 0,
            phase: Phase::Compacting(targets.collect()),
        });
    }

    /// Begins an automatic defragmentation if the file is much larger than its contents
    /// (`is_too_long`) and no checkpoint is waiting for disk space.
    pub fn defragment_if_worth_it(&mut self) {
        if self.defragmentation.is_none() && self.is_too_long() && !self.is_checkpoint_postponed() {
            self.begin_defragmentation(false);
        }
    }

    /// Returns whether the store file needs defragmenting. All of these must hold:
    ///
    /// - The file is longer than 1.25 times its contents plus `slack_bytes`.
    /// - The file has grown by a quarter since the last defragmentation.
    /// - Automatic defragmentation is not postponed (`defer_shrinking`).
    pub fn is_too_long(&self) -> bool {
        let file_bytes = self.store.sizes().file_bytes;
        let grown = file_bytes > self.packed_bytes.saturating_add(self.packed_bytes / 4);
        self.has_much_free_space() && grown && !self.is_shrink_deferred
    }

    /// Returns whether the store file is longer than 1.25 times its contents plus `slack_bytes`.
    pub(crate) fn has_much_free_space(&self) -> bool {
        let sizes = self.store.sizes();
        let needed = sizes.in_use_bytes.saturating_add(sizes.in_use_bytes / 4);
        sizes.file_bytes.saturating_sub(needed) > self.policy.slack_bytes
    }

    /// Returns whether the store's data has grown again since the last defragmentation. That is the
    /// case once the data exceeds 1.25 times the defragmented file's length plus `slack_bytes`.
    pub(crate) fn has_regrown(&self) -> bool {
        let sizes = self.store.sizes();
        let packed = self.packed_bytes;
        let regrown = packed.saturating_add(packed / 4).saturating_add(self.policy.slack_bytes);
        packed > 0 && sizes.in_use_bytes > regrown
    }

    /// Postpones automatic defragmentation if `is_deferred` is true, and allows it otherwise. It is
    /// never postponed while the disk is short of space.
    pub(crate) fn defer_shrinking(&mut self, is_deferred: bool) {
        self.is_shrink_deferred = is_deferred && !self.is_short_of_space();
    }

    /// Returns whether a defragmentation has begun and not yet ended.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_defragmenting(&self) -> bool {
        self.defragmentation.is_some()
    }

    /// Returns whether `defragment_step` has work to do now. It has none while the defragmentation
    /// is waiting for a checkpoint, a compaction or a large command, which the apply worker runs as separate
    /// steps.
    pub fn has_defragment_step(&self) -> bool {
        let Some(running) = &self.defragmentation else { return false };
        // In the middle of a large command, checkpoints write the group's trees from before it.
        let is_amid_command = |group| self.has_unfinished_command(group);
        if self.is_frozen() || self.group_to_relocate().is_some_and(is_amid_command) {
            return false;
        }

        if self.is_checkpoint_postponed() {
            // A checkpoint is waiting for disk space. In this state, the next defragmentation step
            // would abandon the defragmentation. Delay that step while compactions are running,
            // because they may free enough space for the checkpoint.
            return self.compacting().next().is_none();
        }
        match &running.phase {
            Phase::Compacting(targets) => targets.iter().all(|(group, target)| {
                let state = self.groups.get(group);
                state
                    .is_none_or(|state| M::Extension::compaction(&state.machine).reached >= *target)
            }),
            Phase::Settling(until) => {
                self.checkpoints >= *until || (self.running.is_none() && !self.checkpoint_wanted)
            }
            // Others may want a checkpoint all the time, so only its own dirty pages make it wait for one.
            Phase::Moving { .. } => {
                let has_room = self.dirtied.defragmentation < self.background_bytes_max();
                self.running.is_none() && (has_room || !self.checkpoint_wanted)
            }
            Phase::Lent { .. } => false,
        }
    }

    /// Runs one small step of the defragmentation. The last step returns the result.
    pub fn defragment_step(&mut self) -> Result<Option<Defragmented>, StorageError> {
        if !self.has_defragment_step() {
            return Ok(None);
        }

        self.assert_nothing_is_lent();
        if let Some(group) = self.group_to_relocate() {
            if let Some((mut loan, mut step)) = self.lend_to_relocate(group)? {
                step.run(&mut loan);
                self.end_relocation(loan, step)?;
            }
            return Ok(None);
        }

        let Some(mut running) = self.defragmentation.take() else { return Ok(None) };
        if self.is_checkpoint_postponed() {
            self.store.pack(None);
            let Defragmentation { before, asked, .. } = running;
            return Ok(Some(Defragmented { before, after: self.store.sizes(), asked }));
        }

        running.phase = match running.phase {
            Phase::Compacting(_) => self.settle(),
            Phase::Settling(until) if self.checkpoints < until => {
                self.checkpoint_wanted = true;
                Phase::Settling(until)
            }
            Phase::Settling(_) => {
                let sizes = self.store.sizes();
                let free = sizes.file_bytes.saturating_sub(sizes.in_use_bytes);
                let gained = running.round_bytes.saturating_sub(sizes.file_bytes);
                let is_worthwhile =
                    running.rounds == 0 || gained > running.round_bytes / GAIN_DIVISOR;
                if free <= sizes.file_bytes / GAIN_DIVISOR
                    || !is_worthwhile
                    || running.rounds == ROUNDS_MAX
                {
                    self.store.pack(None);
                    self.packed_bytes = sizes.file_bytes;
                    let Defragmentation { before, asked, .. } = running;
                    return Ok(Some(Defragmented { before, after: sizes, asked }));
                }

                running.rounds += 1;
                running.round_bytes = sizes.file_bytes;
                // Choose the file length to shrink to: tree nodes beyond `offset` will be moved
                // below it. It is the size of the live data plus a margin, because moving a node
                // also rewrites its ancestors, which need free pages too.
                let offset = sizes.in_use_bytes.saturating_add(sizes.in_use_bytes / GAIN_DIVISOR);
                self.store.pack(Some(offset));
                Phase::Moving { offset, group: GroupId::default(), from: (0, Vec::new()) }
            }
            // All groups' trees have been moved, which leaves that of the cluster's state.
            Phase::Moving { offset, .. } => {
                let dirty = self.store.sizes().dirty_bytes;
                if !self.is_quarantined(GroupId::ROOT) {
                    let moved = self.root_tree.relocate(offset, b"", usize::MAX);
                    self.unless_damaged(moved)?;
                }
                self.count_background_step(1, dirty, |by| &mut by.defragmentation);
                self.settle()
            }
            Phase::Lent { .. } => unreachable!("nothing is lent"),
        };

        self.defragmentation = Some(running);
        Ok(None)
    }

    /// Requests a checkpoint, and returns the `Settling` phase. In that phase, the defragmentation
    /// waits until the pages that were freed so far can be reused. The wait lasts for two new
    /// checkpoints, in addition to any checkpoint that is already running.
    fn settle(&mut self) -> Phase {
        self.checkpoint_wanted = true;
        Phase::Settling(self.checkpoints + 2 + u64::from(self.running.is_some()))
    }

    /// Returns the group whose pages the next step moves, if it moves any.
    pub(crate) fn group_to_relocate(&self) -> Option<GroupId> {
        let Phase::Moving { group, .. } = self.defragmentation.as_ref()?.phase else { return None };
        let loaded = self.groups.iter_from(group).next().map(|(loaded, _)| loaded);
        let evicted = self.eviction.evicted.range(group..).next();
        loaded.into_iter().chain(evicted).min().copied().filter(|_| !self.is_checkpoint_postponed())
    }

    /// Begins a step in the `group_to_relocate`. Returns `None` if that turns out to be damaged.
    pub(crate) fn lend_to_relocate(
        &mut self,
        group: GroupId,
    ) -> Result<Option<(Loan<M>, Relocation)>, StorageError> {
        let Some(loan) = self.take_out(group, None)? else { return Ok(None) };
        let running = self.defragmentation.as_mut().expect("there is a group to relocate");
        let Phase::Moving { offset, group: last, ref mut from } = running.phase else {
            unreachable!("there is a group to relocate")
        };
        let from = if group == last { std::mem::take(from) } else { Position::default() };
        running.phase = Phase::Lent { offset, group };

        let pages_max = if running.asked {
            buggify::limit("defragment-step", STEP_PAGES_MAX, 4)
        } else {
            AUTOMATIC_STEP_PAGES_MAX
        };
        let step = Relocation {
            offset,
            pages: (self.cache_bytes_max >> 16).clamp(1, pages_max) as usize,
            dirty_before: self.store.sizes().dirty_bytes,
            next: Ok(Some(from)),
        };
        Ok(Some((loan, step)))
    }

    pub(crate) fn end_relocation(
        &mut self,
        Loan { state, .. }: Loan<M>,
        Relocation { dirty_before, next, .. }: Relocation,
    ) -> Result<(), StorageError> {
        let group = state.group;
        self.put_back(state);
        // A damaged page leaves the tree usable, so only the rest of the group's pages are skipped.
        let next = self.unless_damaged(next)?.flatten();
        self.continue_moving(group, next);
        self.count_background_step(1, dirty_before, |by| &mut by.defragmentation);
        Ok(())
    }

    /// Ends the wait for a step in `group`, and goes on at `next` or with the following group. Nothing
    /// waits for a step that was set aside as hung.
    pub(super) fn continue_moving(&mut self, group: GroupId, next: Option<Position>) {
        let Some(running) = &mut self.defragmentation else { return };
        let Phase::Lent { offset, group: lent } = running.phase else { return };
        if lent != group {
            return;
        }

        running.phase = match next {
            Some(from) => Phase::Moving { offset, group, from },
            None => {
                Phase::Moving { offset, group: GroupId(group.0 + 1), from: Position::default() }
            }
        };
    }
}

/// Moves a state machine's pages that lie beyond the file offset `offset` towards the start of the
/// store file, at most `budget` pages per call.
///
/// The walk starts at `key` in the tree with index `at` in `StateMachine::trees`. Returns the tree
/// index and key for the next call, or `None` after the last tree.
pub fn relocate<M: StateMachine>(
    machine: &mut M,
    offset: u64,
    (at, key): (usize, Vec<u8>),
    budget: usize,
) -> Result<Option<(usize, Vec<u8>)>, StorageError> {
    // Drop the read-only tree views that the state machine has cached. They would keep the pages at
    // the old locations in use.
    M::Extension::release_views(machine);
    let Some(tree) = machine.trees().into_iter().nth(at) else { return Ok(None) };
    let next = tree.relocate(offset, &key, budget)?;
    Ok(Some(next.map_or((at + 1, Vec::new()), |key| (at, key))))
}
