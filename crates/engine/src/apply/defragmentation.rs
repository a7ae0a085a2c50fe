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

#[cfg(test)]
mod tests;

use super::facts::Facts;
use super::reports::Defragmented;
use crate::types::GroupId;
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

/// The index of one of a group's trees, and a key in it.
pub(crate) type Position = (usize, Vec<u8>);
/// For each group, the point that its compaction must reach first (`Compaction::target`).
pub(super) type Targets = BTreeMap<GroupId, i64>;

#[derive(Debug, Default)]
pub(crate) struct Defragmentation {
    running: Option<Running>,
    /// Length of the store file after the last defragmentation, or 0 if this process has finished none.
    packed_bytes: u64,
    /// Whether the data is expected to grow again, and to reuse the file's free pages.
    is_deferred: bool,
}

#[derive(Debug)]
struct Running {
    asked: bool,
    before: Sizes,
    /// Length of the store file when the current pass over the trees began.
    round_bytes: u64,
    rounds: u32,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Compacting(Targets),
    /// Waiting until this many checkpoints have finished, which makes the freed pages reusable.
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

/// What a defragmentation needs to know of the checkpoints.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Checkpointing {
    pub finished: u64,
    pub is_running: bool,
    pub is_wanted: bool,
    /// What the defragmentation has dirtied since the last one began.
    pub moved_bytes: u64,
}

impl Checkpointing {
    /// Returns the phase that lasts for two new checkpoints.
    fn settling(self) -> Phase {
        Phase::Settling(self.finished + 2 + u64::from(self.is_running))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Checkpoint,
    /// Let checkpoints write only below this offset.
    Pack(u64),
    /// Move the pages of the cluster's state below this offset, and checkpoint.
    MoveClusterState(u64),
    End(Defragmented),
}

/// A step that moves up to `pages` of a group's pages below `offset`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Relocation {
    pub offset: u64,
    pub from: Position,
    pub pages: usize,
}

fn plus_a_quarter(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

// When to begin.
impl Defragmentation {
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn is_asked(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.asked)
    }

    /// Returns whether the file is much longer than its contents, and than it was after the last
    /// defragmentation.
    pub(super) fn is_too_long(&self, facts: &Facts) -> bool {
        let has_grown = facts.sizes.file_bytes > plus_a_quarter(self.packed_bytes);
        has_much_free_space(facts) && has_grown && !self.is_deferred
    }

    pub(super) fn is_worth_beginning(&self, facts: &Facts) -> bool {
        !self.is_running() && self.is_too_long(facts) && !facts.is_checkpoint_postponed
    }

    /// Returns whether the data has grown back since the last defragmentation, and fills the file.
    pub fn has_regrown(&self, facts: &Facts) -> bool {
        let regrown = plus_a_quarter(self.packed_bytes).saturating_add(facts.policy.slack_bytes);
        self.packed_bytes > 0 && facts.sizes.in_use_bytes > regrown && !has_much_free_space(facts)
    }

    /// Postpones or allows automatic defragmentation. A short disk always allows it.
    pub fn defer(&mut self, facts: &Facts, is_deferred: bool) {
        self.is_deferred = is_deferred && !facts.is_short_of_space;
    }

    /// Replaces any defragmentation that is running.
    pub(super) fn begin(&mut self, facts: &Facts, asked: bool, targets: Targets) {
        self.running = Some(Running {
            asked,
            before: facts.sizes,
            round_bytes: facts.sizes.file_bytes,
            rounds: 0,
            phase: Phase::Compacting(targets),
        });
    }
}

fn has_much_free_space(facts: &Facts) -> bool {
    let needed = plus_a_quarter(facts.sizes.in_use_bytes);
    facts.sizes.file_bytes.saturating_sub(needed) > facts.policy.slack_bytes
}

// The phases.
impl Defragmentation {
    /// Returns whether the phase waits for nothing. `has_reached` says that of a group's compaction.
    pub(super) fn has_step(
        &self,
        facts: &Facts,
        checkpoints: Checkpointing,
        has_reached: impl Fn(GroupId, i64) -> bool,
    ) -> bool {
        let Some(running) = &self.running else { return false };
        match &running.phase {
            Phase::Compacting(targets) => {
                targets.iter().all(|(group, target)| has_reached(*group, *target))
            }
            Phase::Settling(until) => {
                checkpoints.finished >= *until || !checkpoints.is_running && !checkpoints.is_wanted
            }
            // Others may want a checkpoint all the time, so only its own dirty pages make it wait for one.
            Phase::Moving { .. } => {
                let has_room = checkpoints.moved_bytes < facts.background_bytes_max();
                !checkpoints.is_running && (has_room || !checkpoints.is_wanted)
            }
            Phase::Lent { .. } => false,
        }
    }

    /// Takes a step that moves no group's pages.
    pub(super) fn advance(&mut self, facts: &Facts, checkpoints: Checkpointing) -> Decision {
        if facts.is_checkpoint_postponed {
            return self.end(facts);
        }

        let running = self.running.as_mut().expect("there is a step");
        match running.phase {
            Phase::Compacting(_) => {
                running.phase = checkpoints.settling();
                Decision::Checkpoint
            }
            Phase::Settling(until) if checkpoints.finished < until => Decision::Checkpoint,
            Phase::Settling(_) if running.is_round_worthwhile(facts.sizes) => {
                Decision::Pack(running.begin_round(facts.sizes))
            }
            Phase::Settling(_) => {
                self.packed_bytes = facts.sizes.file_bytes;
                self.end(facts)
            }
            Phase::Moving { offset, .. } => {
                running.phase = checkpoints.settling();
                Decision::MoveClusterState(offset)
            }
            Phase::Lent { .. } => unreachable!("nothing is lent"),
        }
    }

    fn end(&mut self, facts: &Facts) -> Decision {
        let Running { before, asked, .. } = self.running.take().expect("there is a step");
        Decision::End(Defragmented { before, after: facts.sizes, asked })
    }

    /// While pages are moved, returns the lowest ID of a group that may still have some.
    pub(super) fn next_group(&self) -> Option<GroupId> {
        match self.running.as_ref()?.phase {
            Phase::Moving { group, .. } => Some(group),
            _ => None,
        }
    }

    /// Begins a step in `group`, which is the first from `next_group` on.
    pub(super) fn begin_relocation(&mut self, facts: &Facts, group: GroupId) -> Relocation {
        let running = self.running.as_mut().expect("there is a group to relocate");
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
        Relocation {
            offset,
            from,
            pages: (facts.cache_bytes_max >> 16).clamp(1, pages_max) as usize,
        }
    }

    /// Ends the wait for a step in `group`, and goes on at `next` or with the following group. Nothing
    /// waits for a step that was set aside as hung.
    pub(super) fn end_relocation(&mut self, group: GroupId, next: Option<Position>) {
        let Some(running) = &mut self.running else { return };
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

impl Running {
    fn is_round_worthwhile(&self, sizes: Sizes) -> bool {
        let free = sizes.file_bytes.saturating_sub(sizes.in_use_bytes);
        let gained = self.round_bytes.saturating_sub(sizes.file_bytes);
        let has_gained = self.rounds == 0 || gained > self.round_bytes / GAIN_DIVISOR;

        free > sizes.file_bytes / GAIN_DIVISOR && has_gained && self.rounds < ROUNDS_MAX
    }

    /// Returns the length to shrink the file to.
    fn begin_round(&mut self, sizes: Sizes) -> u64 {
        self.rounds += 1;
        self.round_bytes = sizes.file_bytes;

        // Moving a node also rewrites its ancestors, which need free pages too.
        let offset = sizes.in_use_bytes.saturating_add(sizes.in_use_bytes / GAIN_DIVISOR);
        self.phase = Phase::Moving { offset, group: GroupId::default(), from: Position::default() };
        offset
    }
}
