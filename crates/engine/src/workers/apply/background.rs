//! The work that no job asks for. Each kind has a file below this one, with its step and any state. Eviction
//! is no step of its own, because the driver calls it between two steps.
//!
//! To add a kind, write that file with `compaction` as the model, and give it a variant of `Background` and a
//! field of `BackgroundWork`. The compiler then names each match. It cannot decide these for you:
//!
//! - Its place in `next_background` is its priority. If it becomes due with time, add it to `background_at_ms`.
//! - A step that lends a group puts off the housekeeping, and lets the queued writes go next. Any other step
//!   must set `changes_first` itself if it can stay due, or it starves the writes.
//! - Keep its decisions in a type that does not know the worker, as `CompactionPacer` does, and test that type.
//!
//! On a slow disk or under heavy writes, the next checkpoint is already due when one ends. The work that
//! cannot run beside one would never find a gap, so it gets a turn after each:
//!
//! | work | its turn |
//! |---|---|
//! | moving pages for a defragmentation | one step, and more for a share of the time that the checkpoint took |
//! | eviction | a limited number of steps |
//! | spilling large commands, and housekeeping | a part of the step that ends the checkpoint |
//!
//! Compaction needs no turn, because it continues during checkpoints.

mod compaction;
mod defragmentation;
mod eviction;
mod housekeeping;

use super::ApplyWorker;
use crate::StateMachine;
use crate::apply::loan::Loan;
use crate::effects::effect::Effect;
use crate::types::{GroupId, StorageError};
use std::fmt::Debug;

/// A step of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Background {
    /// Removes a batch of records that a compaction has made obsolete.
    Compaction(GroupId),
    /// Moves some pages, or advances the defragmentation to its next phase.
    Defragmentation,
    /// Runs after a period without activity.
    Housekeeping,
}

impl Background {
    /// Returns whether the step may begin only while no group is lent.
    pub(super) fn is_exclusive(self) -> bool {
        match self {
            Background::Compaction(_) => false,
            Background::Defragmentation | Background::Housekeeping => true,
        }
    }
}

/// The part of a step that works on one group, without the worker's lock.
pub(super) trait LentStep<M: StateMachine>: Debug + Send {
    fn run(&mut self, loan: &mut Loan<M>);

    /// Gives the loan back to the applier, under the lock.
    fn end(
        self: Box<Self>,
        loan: Loan<M>,
        worker: &mut ApplyWorker<M>,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError>;
}

/// What remains of a step that has begun, if anything.
type Lent<M> = Option<(Loan<M>, Box<dyn LentStep<M>>)>;

#[derive(Debug, Default)]
pub(super) struct BackgroundWork {
    compaction: compaction::State,
    defragmentation: defragmentation::State,
    /// Whether a compaction has had a step since the defragmentation's last one. The two alternate.
    has_compacted_last: bool,
    /// When the worker last changed the store or did its housekeeping. Steps that only serve readers do not
    /// count, or they could put off the housekeeping for ever.
    busy_ms: u64,
}

impl BackgroundWork {
    pub fn note_busy(&mut self, now_ms: u64) {
        self.busy_ms = now_ms;
    }

    /// Records that entries were applied.
    pub fn applied(&mut self, now_ms: u64) {
        self.compaction.applied(now_ms);
    }

    /// Runs before each step of the worker.
    pub fn tick(&mut self, now_ms: u64) {
        self.compaction.tick(now_ms);
    }
}

impl<M: StateMachine> ApplyWorker<M> {
    /// Chooses a step that is due. If it `has_change` to apply, that comes next.
    pub(super) fn next_background(&self, has_change: bool, now_ms: u64) -> Option<Background> {
        if self.is_stopping {
            return None;
        }
        let is_alone = self.loans.is_empty();

        let may_defragment = is_alone && self.has_defragment_step();
        let may_compact = !(may_defragment && self.background.has_compacted_last);
        if may_compact && let Some(group) = self.group_to_compact(now_ms) {
            return Some(Background::Compaction(group));
        }
        if may_defragment {
            return Some(Background::Defragmentation);
        }

        let is_idle = is_alone && !has_change && now_ms >= self.idle_at_ms();
        is_idle.then_some(Background::Housekeeping)
    }

    /// Returns when a step becomes due by the passing of time.
    pub(super) fn background_at_ms(&self) -> u64 {
        self.compact_at_ms().into_iter().fold(self.idle_at_ms(), u64::min)
    }

    /// Returns the group that the step works on, which is loaded first if it is evicted.
    pub(super) fn group_of(&self, kind: Background) -> Option<GroupId> {
        match kind {
            Background::Compaction(group) => Some(group),
            Background::Defragmentation => self.applier.group_to_relocate(),
            Background::Housekeeping => None,
        }
    }

    pub(super) fn begin_background(
        &mut self,
        kind: Background,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<Lent<M>, StorageError> {
        match kind {
            Background::Compaction(group) => self.compact(group, now_ms),
            Background::Defragmentation => self.defragment(now_ms, effects),
            Background::Housekeeping => self.do_housekeeping(now_ms, effects).map(|()| None),
        }
    }

    /// Runs when a checkpoint has ended.
    pub(super) fn begin_turns(&mut self, now_ms: u64) {
        self.begin_defragmentations_turn(now_ms);
        if self.applier.unfinished_commands().next().is_some() {
            self.spill_retry_ms = Some(now_ms);
        }
        self.changes.shrink_to(2 * self.changes.len().max(self.bounds.turn_entries));
    }
}
