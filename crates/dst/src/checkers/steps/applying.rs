//! Checks the apply worker's batches, its checkpoints, and that its background work gets a turn.

use super::{Inspection, News};
use crate::checkers::invariants::is_corrupted;
use crate::ensure;
use crate::kit::raft::Checked;
use crate::timed::Task;
use quorate_engine::StateMachine;
use quorate_engine::apply::{AppliedBatch, Applier, UNKNOWN_HASH};
use quorate_engine::core::effect::Effect;
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep, Background};
use quorate_engine::workers::store::StoreJob;
use quorate_raft::probes::probe;
use std::cmp::Ordering;

/// No workload needs a larger store file. The limit ends a run before it exhausts the memory.
const STORE_BYTES_MAX: u64 = 256 << 20;
/// A defragmentation waits for the running checkpoint and two more, until freed pages can be reused.
const CHECKPOINTS_WITHOUT_STEP_MAX: u32 = 3;

impl Inspection<'_> {
    pub(super) fn before_apply_step<M: StateMachine>(
        &mut self,
        applier: &Applier<M>,
        step: &ApplyWorkerStep<'_>,
    ) -> Checked {
        let ends_checkpoint = matches!(step, ApplyWorkerStep::Job(ApplyWorkerJob::Saved(_)));
        self.monitors.saved_file_bytes =
            ends_checkpoint.then(|| applier.store().sizes().file_bytes);

        match step {
            // A request replaces an automatic defragmentation, and waits for checkpoints of its own.
            ApplyWorkerStep::Job(ApplyWorkerJob::Defragment) => {
                self.monitors.checkpoints_since_defragmenting = 0;
                ensure!(
                    !applier.is_asked_to_defragment(),
                    "defragments-twice",
                    "member {} was asked to defragment while a defragmentation was pending",
                    self.m
                );
            }
            ApplyWorkerStep::Background(Background::Defragmentation) => {
                self.monitors.checkpoints_since_defragmenting = 0;
            }
            &ApplyWorkerStep::Background(Background::Compaction(group))
                if applier.compaction(group).is_converting =>
            {
                probe("values-converted");
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn after_apply_step<M: StateMachine>(
        &mut self,
        applier: &Applier<M>,
        effects: &[Effect<M>],
        news: &mut News,
    ) -> Checked {
        self.time_memory(Task::Apply, || applier.is_overfull());
        if self.monitors.files.follow_checkpoints(applier.store()) {
            self.check_checkpoint(applier.store())?;
        }
        if let Some(saved_bytes) = self.monitors.saved_file_bytes.take() {
            self.check_shrinks(applier, saved_bytes)?;
            self.check_defragments(applier)?;
        }

        for effect in effects {
            match effect {
                Effect::Publish(batch) => self.check_batch(applier, batch, news)?,
                Effect::Store(StoreJob::Checkpoint(_)) => {
                    self.monitors.files.is_saving = true;
                    self.checkers
                        .time
                        .iter_mut()
                        .for_each(|it| it.on_checkpoint(self.now_us, self.m));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// A replica's state must equal that of every other replica at the same index.
    fn check_batch<M: StateMachine>(
        &mut self,
        applier: &Applier<M>,
        batch: &AppliedBatch<M>,
        news: &mut News,
    ) -> Checked {
        let (node, group) = (self.monitors.node, batch.group);
        if applier.has_unfinished_command(group) {
            probe("large-command-paused");
        }
        self.time_publication(group, batch.index)?;

        if let Some(snapshot) = &batch.replaced
            && snapshot.index > self.checkers.safety.committed_index(group)
        {
            ensure!(
                self.monitors.imports.remove(&group),
                "commit-gap",
                "group {group}: member {node} installs a snapshot at index {}, which no member has applied",
                snapshot.index
            );
            self.checkers.safety.adopt(group, snapshot.index, snapshot.conf.clone());
            self.checkers.unsaved_imports.insert((group, node));
        }

        // A replica does not decide again on the configuration changes that it had already applied.
        let applied = self.monitors.applied.entry(group).or_default();
        let before = std::mem::replace(applied, batch.index.max(*applied));
        for (index, change) in batch.confs.iter().filter(|(index, _)| *index > before) {
            let confs = &mut self.checkers.safety.confs;
            let leaving = confs.newest(group).learners_next.len();
            confs.on_verdict(node, group, *index, change.as_ref())?;
            match confs.newest(group).learners_next.len().cmp(&leaving) {
                Ordering::Greater => probe("demotion-begun"),
                Ordering::Less => probe("demotion-ended"),
                Ordering::Equal => {}
            }
            change.iter().try_for_each(|change| self.check_conf_change(group, *index, change))?;
        }

        if let Some((index, hash)) = applier.state_hash(group)
            && ![0, UNKNOWN_HASH].contains(&hash)
        {
            self.checkers.safety.on_state(node, group, index, hash)?;
        }
        if let Some(root) = &batch.root {
            self.check_root(batch.index, root, news)?;
        }
        if batch.root.is_some() || !batch.confs.is_empty() {
            self.check_holders()?;
        }
        Ok(())
    }

    /// Checks that the member shrinks an oversized store file without waiting to be idle. The checkpoint has
    /// left the file with `saved_bytes`. Pages that are spilled after it count towards the next one.
    fn check_shrinks<M: StateMachine>(&self, applier: &Applier<M>, saved_bytes: u64) -> Checked {
        let (m, sizes) = (self.m, applier.store().sizes());
        ensure!(
            sizes.file_bytes <= STORE_BYTES_MAX,
            "unbounded",
            "member {m}'s store file keeps growing: {sizes:?}"
        );
        ensure!(
            !applier.is_too_long()
                || sizes.file_bytes > saved_bytes
                || applier.is_defragmenting()
                || applier.is_checkpoint_postponed(),
            "restless",
            "member {m} does not shrink its store file after a checkpoint: {sizes:?}"
        );
        Ok(())
    }

    /// Checks that checkpoints which follow each other closely do not starve a defragmentation.
    fn check_defragments<M: StateMachine>(&mut self, applier: &Applier<M>) -> Checked {
        let has_large_command = applier.groups().any(|group| applier.has_unfinished_command(group));
        if has_large_command {
            probe("large-command-with-checkpoint");
        }

        // It may also be waiting for disk space, a repair or a compaction.
        let has_reason_to_wait = has_large_command
            || applier.is_checkpoint_postponed()
            || applier.is_frozen()
            || applier.groups().any(|group| applier.compaction(group).is_pending());
        let count = &mut self.monitors.checkpoints_since_defragmenting;
        *count = if applier.is_defragmenting() && !has_reason_to_wait { *count + 1 } else { 0 };

        ensure!(
            *count <= CHECKPOINTS_WITHOUT_STEP_MAX && !is_corrupted("work-starved"),
            "work-starved",
            "member {} has finished {count} checkpoints without a step of its defragmentation",
            self.m
        );
        Ok(())
    }
}
