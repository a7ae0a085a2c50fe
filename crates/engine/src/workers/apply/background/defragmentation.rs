//! When the defragmentation gets its steps, and when an automatic one may begin.

use super::{Lent, LentStep};
use crate::StateMachine;
use crate::apply::defragmentation::{Position, Relocation};
use crate::apply::loan::Loan;
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::effects::events::Event;
use crate::types::StorageError;
use crate::workers::apply::ApplyWorker;

/// The longest that a defragmentation delays a checkpoint. Its turn also ends once it has dirtied its share
/// of the cache, which usually comes first. The time sets no deadline.
const TURN_MS_MAX: u64 = 1_000;
/// Nobody waits for an automatic defragmentation, so its turn is shorter by this factor.
const AUTOMATIC_TURN_DIVISOR: u64 = 4;
/// Delays automatic defragmentation of a store whose data has grown back since the last
/// defragmentation. The file's free space must then stay unused for this number multiplied by
/// `ApplyWorkerLimits::idle_ms`. By default that is 15 minutes, which is three times the interval
/// at which Kubernetes compacts.
const SHRINK_DELAY_IDLE_PERIODS: u64 = 900;

#[derive(Debug, Default)]
pub(super) struct State {
    /// The turn after the latest checkpoint has at least one step, and lasts until this time.
    is_step_owed: bool,
    turn_ends_ms: u64,
    /// No automatic defragmentation begins before this time.
    shrink_after_ms: u64,
    requested_ms: Option<u64>,
}

impl<M: StateMachine> ApplyWorker<M> {
    pub(in crate::workers::apply) fn has_defragment_step(&self) -> bool {
        !self.is_stopping && self.applier.has_defragment_step()
    }

    pub(in crate::workers::apply) fn request_defragmentation(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) {
        self.schedule.retry_now();
        if !self.applier.defragment() {
            return;
        }

        self.background.defragmentation.requested_ms = Some(now_ms);
        let store = self.applier.store();
        let path = store.path().to_path_buf();
        effects.push(Effect::Report(Event::DefragmentationStarted { path, sizes: store.sizes() }));
    }

    /// Postpones automatic defragmentation if the data has grown back since the last one.
    /// Otherwise, with periodic compactions, the store file would shrink after each compaction and
    /// then grow again.
    pub(in crate::workers::apply) fn review_shrinking(&mut self, now_ms: u64) {
        let facts = self.applier.facts();
        let state = &mut self.background.defragmentation;
        if self.applier.defragmentation.has_regrown(&facts) {
            let delay_ms = self.bounds.idle_ms.saturating_mul(SHRINK_DELAY_IDLE_PERIODS);
            state.shrink_after_ms = now_ms.saturating_add(delay_ms);
        }
        self.applier.defragmentation.defer(&facts, now_ms < state.shrink_after_ms);
    }

    pub(super) fn begin_defragmentations_turn(&mut self, now_ms: u64) {
        let mut turn_ms = self.schedule.age.work_ms().min(TURN_MS_MAX);
        if !self.applier.defragmentation.is_asked() {
            turn_ms /= AUTOMATIC_TURN_DIVISOR;
        }

        let state = &mut self.background.defragmentation;
        state.is_step_owed = true;
        state.turn_ends_ms = now_ms + turn_ms;
    }

    /// Returns whether a checkpoint that is due must wait for the defragmentation.
    pub(in crate::workers::apply) fn is_defragmentations_turn(&self, now_ms: u64) -> bool {
        let State { is_step_owed, turn_ends_ms, .. } = self.background.defragmentation;
        (is_step_owed || now_ms < turn_ends_ms) && self.has_defragment_step()
    }

    pub(super) fn defragment(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<Lent<M>, StorageError> {
        self.changes_first = self.changes.len();
        self.background.has_compacted_last = false;
        self.background.defragmentation.is_step_owed = false;
        self.background.note_busy(now_ms);

        if let Some(group) = self.applier.group_to_relocate() {
            let Some((loan, relocation)) = self.applier.lend_to_relocate(group)? else {
                return Ok(None);
            };
            return Ok(Some((loan, Box::new(Step { relocation, next: Ok(None) }))));
        }

        let Some(done) = self.applier.advance_defragmentation()? else { return Ok(None) };
        let took_ms =
            self.background.defragmentation.requested_ms.take().map_or(0, |began| now_ms - began);
        let path = self.applier.store().path().to_path_buf();
        effects.push(Effect::Report(Event::Defragmented { path, done, took_ms }));
        self.report_pressure(effects);
        if done.asked {
            effects.push(Effect::Core(Action::Defragmented));
        }
        Ok(None)
    }
}

#[derive(Debug)]
struct Step {
    relocation: Relocation,
    next: Result<Option<Position>, StorageError>,
}

impl<M: StateMachine> LentStep<M> for Step {
    fn run(&mut self, loan: &mut Loan<M>) {
        self.next = loan.relocate(&self.relocation);
    }

    fn end(
        self: Box<Self>,
        loan: Loan<M>,
        worker: &mut ApplyWorker<M>,
        _: u64,
        _: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        worker.applier.end_relocation(loan, self.next)
    }
}
