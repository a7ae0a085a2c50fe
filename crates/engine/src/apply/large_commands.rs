//! Limits the memory of a large command, such as the deletion of millions of keys, which is applied in steps.
//!
//! Other groups run between the steps, and the changed leaves are spilled to the store file, so the
//! command needs no more memory than the cache. It is still atomic: until its last step, readers
//! and checkpoints get the state from before it. After a crash it is applied again from its start.
//! A command batch that would fill the cache is applied in the same way, one command per step.
//!
//! If the disk has no space for the changed leaves and they outgrow the cache, the command waits.

use super::facts::Facts;
use crate::types::GroupId;
use std::collections::BTreeMap;

/// Limits the memory of a large command that is applied in steps. Whenever the command has dirtied
/// 1/`SPILL_DIVISOR` of the cache, its changed B+tree leaves are written (spilled) to the store
/// file.
const SPILL_DIVISOR: u64 = 32;
/// Bytes by which a large command that cannot spill may exceed the cache before it waits. A deletion
/// that is meant to free a full disk can then finish even with a small cache.
const UNSPILLED_BYTES_MAX: u64 = 16 << 20;
/// What one command has dirtied since its leaves were last spilled.
#[derive(Debug, Default)]
pub(super) struct Unspilled {
    bytes: u64,
    /// Whether the command must not continue until they are.
    awaits_space: bool,
}

impl Unspilled {
    fn bytes_max(facts: &Facts) -> u64 {
        facts.cache_bytes_max.saturating_add(UNSPILLED_BYTES_MAX)
    }

    pub fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    pub fn is_spill_due(&self, facts: &Facts) -> bool {
        // On a nearly full disk, leave the space to checkpoints for as long as memory allows.
        if facts.is_short_of_space {
            return self.bytes >= Unspilled::bytes_max(facts);
        }
        self.bytes >= facts.cache_bytes_max / SPILL_DIVISOR
    }

    pub fn tried_to_spill(&mut self, facts: &Facts, had_space: bool) {
        if had_space {
            self.bytes = 0;
        }
        self.awaits_space = self.bytes >= Unspilled::bytes_max(facts);
    }
}

/// The commands that have begun, and not ended. A group's state may have been replaced since.
#[derive(Debug, Default)]
pub(super) struct LargeCommands(BTreeMap<GroupId, Unspilled>);

impl LargeCommands {
    pub fn begin(&mut self, group: GroupId) {
        self.0.insert(group, Unspilled::default());
    }

    pub fn end(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.0.keys().copied()
    }

    pub fn unspilled(&mut self, group: GroupId) -> &mut Unspilled {
        self.0.entry(group).or_default()
    }

    pub fn awaits_space(&self, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|unspilled| unspilled.awaits_space)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(2);

    #[test]
    fn a_short_disk_delays_the_spill_until_memory_is_full() {
        let mut facts = Facts::for_tests();
        let mut unspilled = Unspilled::default();
        unspilled.add(facts.cache_bytes_max / SPILL_DIVISOR);
        assert!(unspilled.is_spill_due(&facts));

        facts.is_short_of_space = true;
        assert!(!unspilled.is_spill_due(&facts));
        unspilled.add(Unspilled::bytes_max(&facts));
        assert!(unspilled.is_spill_due(&facts));
    }

    #[test]
    fn a_command_waits_only_while_it_can_neither_spill_nor_grow() {
        let (facts, mut commands) = (Facts::for_tests(), LargeCommands::default());
        commands.begin(GROUP);
        let mut awaits_after = |bytes, had_space| {
            commands.unspilled(GROUP).add(bytes);
            commands.unspilled(GROUP).tried_to_spill(&facts, had_space);
            commands.awaits_space(GROUP)
        };

        assert!(!awaits_after(facts.cache_bytes_max, false));
        assert!(awaits_after(UNSPILLED_BYTES_MAX, false));
        assert!(!awaits_after(0, true));
    }
}
