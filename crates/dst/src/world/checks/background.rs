//! Checks that background work gets its turn between checkpoints, and that the core learns its results.

use crate::checkers::invariants::is_corrupted;
use crate::kit::raft::Checked;
use crate::world::{Application, World};
use crate::{ensure, rule};
use quorate_engine::StateMachine;
use quorate_engine::apply::Applier;

/// A defragmentation waits for the running checkpoint and two more, until freed pages can be reused.
const CHECKPOINTS_WITHOUT_STEP_MAX: u32 = 3;

impl<A: Application> World<A> {
    /// Called when member `m` has just finished a checkpoint. Checks that checkpoints which follow each
    /// other closely do not keep its defragmentation from running.
    pub fn check_defragments(&mut self, m: usize) -> Checked {
        let live = self.live(m);
        let is_waiting = live.applier().is_defragmenting()
            && !live.has_unfinished_command()
            && !has_reason_to_wait(live.applier());
        let count = &mut live.checkpoints_since_defragmenting;
        *count = if is_waiting { *count + 1 } else { 0 };

        ensure!(
            *count <= CHECKPOINTS_WITHOUT_STEP_MAX && !is_corrupted("work-starved"),
            "work-starved",
            "member {m} has finished {count} checkpoints without a step of its defragmentation"
        );
        Ok(())
    }

    /// Checks that each core learns the sizes of its groups, although no entry follows what has changed
    /// them. Quotas, alarms and placement depend on those sizes.
    pub fn check_sizes_are_known(&mut self) -> Checked {
        let mut outdated = None;
        let waited = self.wait(None, &mut |world, progress| {
            let members = Vec::from_iter(0..world.slots.len());
            outdated = members.iter().find_map(|m| world.outdated_size(*m));
            if outdated.is_some() {
                world.observe_compaction(&members, progress);
            }
            Ok(outdated.is_none())
        })?;
        waited.or_fail(rule!("size-forgotten"), &outdated.unwrap_or_default())
    }

    /// Describes a loaded group whose size member `m`'s core does not know, if there is one.
    fn outdated_size(&mut self, m: usize) -> Option<String> {
        let member = &mut self.slots[m].live.as_mut()?.member;
        let applier = &mut member.state.applier;

        Vec::from_iter(applier.groups()).into_iter().find_map(|group| {
            let known =
                member.core.used_bytes_of(group)? + u64::from(is_corrupted("size-forgotten"));
            let actual = applier.bytes_in_trees(group)?;
            (known != actual).then(|| {
                format!("member {m} to learn that group {group} uses {actual} bytes, not {known}")
            })
        })
    }
}

/// Returns whether a defragmentation may be waiting for a compaction, for disk space or for a repair.
fn has_reason_to_wait<M: StateMachine>(applier: &Applier<M>) -> bool {
    applier.is_checkpoint_postponed()
        || applier.is_frozen()
        || applier.groups().any(|group| applier.compaction(group).is_pending())
}
