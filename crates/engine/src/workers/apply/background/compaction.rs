//! The steps of background compaction, which `CompactionPacer` paces.

use super::{Lent, LentStep};
use crate::StateMachine;
use crate::apply::loan::{CompactionStep, Loan};
use crate::apply::reports::Compacted;
use crate::effects::action::Action;
use crate::effects::effect::{Effect, answer};
use crate::effects::events::Event;
use crate::types::{GroupId, StorageError};
use crate::workers::apply::ApplyWorker;
use crate::workers::compaction::{CompactionPacer, Running};

/// Maximum number of records that one compaction step examines while the disk is short of space. It
/// is low because removing one record may dirty two B+tree leaves, and the next checkpoint needs
/// disk space for every dirty leaf.
const SHORT_COMPACT_ENTRIES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct State {
    pacer: CompactionPacer,
    /// One step at a time leaves the other threads to the writes.
    is_lent: bool,
}

impl State {
    pub fn applied(&mut self, now_ms: u64) {
        self.pacer.applied(now_ms);
    }

    pub fn tick(&mut self, now_ms: u64) {
        if !self.is_lent {
            self.pacer.tick(now_ms);
        }
    }
}

impl<M: StateMachine> ApplyWorker<M> {
    pub(super) fn group_to_compact(&self, now_ms: u64) -> Option<GroupId> {
        if self.background.compaction.is_lent {
            return None;
        }

        let mut candidates =
            self.applier.compacting().filter(|group| !self.loans.contains(*group)).peekable();
        candidates.peek()?;
        self.background.compaction.pacer.choose(candidates, self.is_compaction_urgent(), now_ms)
    }

    fn is_compaction_urgent(&self) -> bool {
        self.applier.facts().is_short_of_space || self.applier.defragmentation.is_asked()
    }

    pub(super) fn compact_at_ms(&self) -> Option<u64> {
        self.applier.compacting().next().map(|_| self.background.compaction.pacer.resume_at_ms())
    }

    pub(super) fn compact(&mut self, group: GroupId, now_ms: u64) -> Result<Lent<M>, StorageError> {
        let is_urgent = self.is_compaction_urgent();
        let pacer = &mut self.background.compaction.pacer;
        pacer.is_awaited = self.applier.is_compaction_awaited();
        let Some((loan, mut step)) = self.applier.lend_to_compact(group)? else { return Ok(None) };

        let part_max = self.bounds.compact_entries.max(1);
        let mut budget = pacer.begin_step(group, step.before, part_max, is_urgent, now_ms);
        if self.applier.facts().is_short_of_space {
            budget = budget.min(SHORT_COMPACT_ENTRIES);
        }
        step.avoids_disk = !is_urgent && pacer.avoids_disk(group, now_ms);

        self.background.compaction.is_lent = true;
        self.background.has_compacted_last = true;
        Ok(Some((loan, Box::new(Step { step, budget, part_max }))))
    }
}

#[derive(Debug)]
struct Step {
    step: CompactionStep,
    budget: usize,
    part_max: usize,
}

impl<M: StateMachine> LentStep<M> for Step {
    fn run(&mut self, loan: &mut Loan<M>) {
        self.step.run(loan, self.budget, self.part_max);
    }

    fn end(
        self: Box<Self>,
        loan: Loan<M>,
        worker: &mut ApplyWorker<M>,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        let step = self.step;
        let group = loan.group();
        let before = step.before;
        worker.background.compaction.pacer.count_stall(step.is_stalled, now_ms);
        worker.background.compaction.is_lent = false;

        let (_, mut answered) = worker.applier.end_compaction_step(loan, step)?;
        worker.publish_view(group, effects);
        worker.report_size(group, effects);
        worker.report_pressure(effects);

        if before.is_pending()
            && !worker.applier.is_quarantined(group)
            && let Some(Running { target, removed, began_ms, .. }) = worker
                .background
                .compaction
                .pacer
                .end_step(group, before, worker.applier.compaction(group))
        {
            let took_ms = now_ms - began_ms;
            let done =
                Compacted { group, target, removed, took_ms, pressure: worker.reported.pressure };
            effects.push(Effect::Report(Event::Compacted(done)));
        }

        if !answered.is_empty() {
            answer(&mut answered, effects);
            effects.push(Effect::Core(Action::Compacted { answered }));
        }
        Ok(())
    }
}
