//! Giving the store file's free space back to the disk, in small steps between two apply jobs.
//!
//! ```text
//! compacting   what compactions have already given up is removed first: it is what will be free
//! settling     two checkpoints: what the first one frees may be used once the second is durable
//! moving       the nodes in the file's tail are made dirty, a few pages at a time; checkpoints put
//!              them on the lowest free pages and cut the empty tail off; then settle again
//! ```
//!
//! It promises an end, however busy the writers are: so many rounds, in each of which every node is
//! looked at once. It never stops anybody for longer than one step takes. A crash in the middle
//! leaves a store like any other. What a reader still looks at stays where it is; the next time is
//! soon enough for that.
//!
//! A file that is far longer than what it holds is shortened by itself, in the same way.

use super::apply::Applier;
use crate::btree::Sizes;
use crate::types::{GroupId, StorageError};
use std::collections::BTreeMap;

/// Pages moved in one step: a few milliseconds, even when they have to be read from the disk. With a
/// small cache fewer, since they wait in it.
const STEP_PAGES_MAX: u64 = 128;
/// Where nobody has asked for it, a step is no longer than a few puts.
const UNASKED_STEP_PAGES_MAX: u64 = 8;
/// Rounds at most. The first one moves nearly all; another follows only while it pays.
const ROUNDS_MAX: u32 = 4;
/// A round pays when it has shortened the file by one part in so many, and a file is packed when
/// no more than one part in so many of it is free.
const WORTH: u64 = 16;

/// What a defragmentation has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defragmented {
    pub before: Sizes,
    pub after: Sizes,
    /// Whether somebody had asked for it.
    pub asked: bool,
}

/// One that is under way.
#[derive(Debug)]
pub(super) struct Defragmentation {
    asked: bool,
    before: Sizes,
    /// Length of the file when the round began.
    round_bytes: u64,
    rounds: u32,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// Until each group has removed what it had given up when this began.
    Compacting(BTreeMap<GroupId, i64>),
    /// Until so many checkpoints are finished.
    Settling(u64),
    Moving {
        offset: u64,
        group: GroupId,
        from: (usize, Vec<u8>),
    },
}

impl Applier {
    /// Begins to defragment, or makes one that goes on by itself somebody's. `false` when that is
    /// somebody's already.
    pub fn defragment(&mut self) -> bool {
        match &self.defragmentation {
            Some(running) if running.asked => return false,
            _ => self.begin_defragmentation(true),
        }
        true
    }

    pub fn is_asked_to_defragment(&self) -> bool {
        self.defragmentation.as_ref().is_some_and(|running| running.asked)
    }

    fn begin_defragmentation(&mut self, asked: bool) {
        let targets =
            self.groups.iter().map(|(&group, it)| (group, it.keyspace.compact_revision()));
        let before = self.store.sizes();
        self.defragmentation = Some(Defragmentation {
            asked,
            before,
            round_bytes: before.file_bytes,
            rounds: 0,
            phase: Phase::Compacting(targets.collect()),
        });
    }

    /// Begins by itself when the file is a quarter longer than what it holds and some, and longer than
    /// the last time has left it.
    pub fn defragment_if_worth_it(&mut self) {
        if self.defragmentation.is_none() && self.is_too_long() && !self.is_held_back() {
            self.begin_defragmentation(false);
        }
    }

    /// Whether the file is so much longer than what it holds.
    pub fn is_too_long(&self) -> bool {
        let sizes = self.store.sizes();
        let needed = sizes.in_use_bytes.saturating_add(sizes.in_use_bytes / 4);
        let wasted = sizes.file_bytes.saturating_sub(needed);
        let grown = sizes.file_bytes > self.packed_bytes.saturating_add(self.packed_bytes / 4);
        wasted > self.policy.slack_bytes && grown
    }

    /// Whether `defragment_step` has something to do now. It waits for checkpoints and compactions
    /// in between, which the driver runs anyway.
    pub fn has_defragment_step(&self) -> bool {
        let Some(running) = &self.defragmentation else { return false };
        if self.is_held_back() {
            // The step gives up, once compactions have had their chance to make room.
            return self.compacting().next().is_none();
        }
        match &running.phase {
            Phase::Compacting(targets) => targets.iter().all(|(group, target)| {
                let state = self.groups.get(group);
                state.is_none_or(|state| state.keyspace.compacted_revision() >= *target)
            }),
            Phase::Settling(until) => {
                self.checkpoints >= *until || (self.running.is_none() && !self.wanted)
            }
            Phase::Moving { .. } => self.running.is_none() && !self.wanted,
        }
    }

    /// One small step; what it has all come to with the last one.
    pub fn defragment_step(&mut self) -> Result<Option<Defragmented>, StorageError> {
        if !self.has_defragment_step() {
            return Ok(None);
        }
        let Some(mut running) = self.defragmentation.take() else { return Ok(None) };
        if self.is_held_back() {
            self.store.pack(None);
            let Defragmentation { before, asked, .. } = running;
            return Ok(Some(Defragmented { before, after: self.store.sizes(), asked }));
        }
        running.phase = match running.phase {
            Phase::Compacting(_) => self.settle(),
            Phase::Settling(until) if self.checkpoints < until => {
                self.wanted = true;
                Phase::Settling(until)
            }
            Phase::Settling(_) => {
                let sizes = self.store.sizes();
                let free = sizes.file_bytes.saturating_sub(sizes.in_use_bytes);
                let gained = running.round_bytes.saturating_sub(sizes.file_bytes);
                let pays = running.rounds == 0 || gained > running.round_bytes / WORTH;
                if free <= sizes.file_bytes / WORTH || !pays || running.rounds == ROUNDS_MAX {
                    self.store.pack(None);
                    self.packed_bytes = sizes.file_bytes;
                    let Defragmentation { before, asked, .. } = running;
                    return Ok(Some(Defragmented { before, after: sizes, asked }));
                }
                running.rounds += 1;
                running.round_bytes = sizes.file_bytes;
                // Some room for the paths to what is moved, which are written anew as well.
                let offset = sizes.in_use_bytes.saturating_add(sizes.in_use_bytes / WORTH);
                self.store.pack(Some(offset));
                Phase::Moving { offset, group: GroupId::default(), from: (0, Vec::new()) }
            }
            Phase::Moving { offset, group, from } => {
                let pages_max = if running.asked { STEP_PAGES_MAX } else { UNASKED_STEP_PAGES_MAX };
                self.move_tail(offset, group, from, pages_max)?
            }
        };
        self.defragmentation = Some(running);
        Ok(None)
    }

    /// What is free by now can be used, and cut off, when two checkpoints that begin after this are
    /// durable.
    fn settle(&mut self) -> Phase {
        self.wanted = true;
        Phase::Settling(self.checkpoints + 2 + u64::from(self.running.is_some()))
    }

    fn move_tail(
        &mut self,
        offset: u64,
        group: GroupId,
        from: (usize, Vec<u8>),
        pages_max: u64,
    ) -> Result<Phase, StorageError> {
        let dirty = self.store.sizes().dirty_bytes;
        let step_pages = (self.cache_bytes_max >> 16).clamp(1, pages_max) as usize;
        if let Some(&folded) = self.unused.folded.range(group..).next()
            && self.groups.range(group..folded).next().is_none()
        {
            self.unfold(folded)?;
        }
        let next = match self.groups.range_mut(group..).next() {
            Some((&found, state)) => {
                // The group that was at its turn may have been destroyed meanwhile.
                let from = if found == group { from } else { (0, Vec::new()) };
                let from = state.keyspace.relocate(offset, from, step_pages)?;
                from.map_or((GroupId(found.0 + 1), (0, Vec::new())), |from| (found, from))
            }
            // The membership's tree comes last.
            None => {
                self.root_tree.relocate(offset, b"", usize::MAX)?;
                self.count_upkeep(1, dirty, |by| &mut by.defragmentation);
                return Ok(self.settle());
            }
        };
        self.count_upkeep(1, dirty, |by| &mut by.defragmentation);
        let (group, from) = next;
        Ok(Phase::Moving { offset, group, from })
    }
}
