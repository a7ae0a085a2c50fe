//! The apply worker's steps of background compaction. They run outside its lock (see `sharing`).

use super::lent_job::Work;
use super::{ApplyWorker, Compacted, LentJob};
use crate::StateMachine;
use crate::apply::compaction::CompactionStep;
use crate::apply::loan::Loan;
use crate::effects::action::Action;
use crate::effects::effect::{Effect, answer};
use crate::effects::events::Event;
use crate::types::{GroupId, StorageError};
use crate::workers::compaction::Running;

/// Maximum number of records that one compaction step examines while the disk is short of space. It
/// is low because removing one record may dirty two B+tree leaves, and the next checkpoint needs
/// disk space for every dirty leaf.
const SHORT_COMPACT_ENTRIES: usize = 64;

impl<M: StateMachine> ApplyWorker<M> {
    pub(super) fn group_to_compact(&self, now_ms: u64) -> Option<GroupId> {
        if self.is_compacting {
            return None;
        }
        let mut candidates =
            self.applier.compacting().filter(|group| !self.held.contains(*group)).peekable();
        candidates.peek()?;
        self.pacer.choose(candidates, self.is_compaction_urgent(), now_ms)
    }

    fn is_compaction_urgent(&self) -> bool {
        self.applier.is_short_of_space() || self.applier.is_asked_to_defragment()
    }

    pub(super) fn lend_to_compact(
        &mut self,
        group: GroupId,
        now_ms: u64,
    ) -> Result<Option<LentJob<M>>, StorageError> {
        let is_urgent = self.is_compaction_urgent();
        self.pacer.is_awaited = self.applier.is_compaction_awaited();
        let Some((loan, mut step)) = self.applier.lend_to_compact(group)? else { return Ok(None) };
        let part_max = self.bounds.compact_entries.max(1);
        let mut budget = self.pacer.begin_step(group, step.before, part_max, is_urgent, now_ms);
        if self.applier.is_short_of_space() {
            budget = budget.min(SHORT_COMPACT_ENTRIES);
        }
        step.avoids_disk = !is_urgent && self.pacer.avoids_disk(group, now_ms);
        self.is_compacting = true;
        self.has_compacted_last = true;
        Ok(Some(self.hold(Work::Compaction { loan, step, budget, part_max }, now_ms)))
    }

    pub(super) fn end_compaction_step(
        &mut self,
        loan: Loan<M>,
        step: CompactionStep,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        let group = loan.group();
        let before = step.before;
        self.pacer.count_stall(step.is_stalled, now_ms);
        self.is_compacting = false;
        self.changes_first = self.changes.len();

        let (_, mut answered) = self.applier.end_compaction_step(loan, step)?;
        self.publish_view(group, effects);
        self.report_size(group, effects);
        self.report_pressure(effects);

        if before.is_pending()
            && !self.applier.is_quarantined(group)
            && let Some(Running { target, removed, began_ms, .. }) =
                self.pacer.end_step(group, before, self.applier.compaction(group))
        {
            let took_ms = now_ms - began_ms;
            let done =
                Compacted { group, target, removed, took_ms, pressure: self.reported_pressure };
            effects.push(Effect::Report(Event::Compacted(done)));
        }

        if !answered.is_empty() {
            answer(&mut answered, effects);
            effects.push(Effect::Core(Action::Compacted { answered }));
        }
        Ok(())
    }
}
