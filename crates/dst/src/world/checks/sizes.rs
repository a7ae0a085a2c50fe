//! Checks that the core learns the results of background work.

use crate::checkers::invariants::is_corrupted;
use crate::kit::raft::Checked;
use crate::rule;
use crate::world::{Application, World};

impl<A: Application> World<A> {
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

            // A snapshot flushes a state in memory to its trees. The next checkpoint reports that growth.
            let awaits_checkpoint = known < actual && applier.unsaved_entries() > 0;
            (known != actual && !awaits_checkpoint).then(|| {
                format!("member {m} to learn that group {group} uses {actual} bytes, not {known}")
            })
        })
    }
}
