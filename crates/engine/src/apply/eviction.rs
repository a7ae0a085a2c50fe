//! Decides which unused groups to evict from memory, so that they exist only in the store.
//!
//! The applier periodically examines all loaded groups; one such pass is an eviction round. It
//! evicts a group that is fully checkpointed, has no readers, and has applied nothing since the
//! previous round. The root group is never evicted.
//!
//! Any operation that needs an evicted group loads it first, which reads a few pages. Readers get a
//! view of the loaded state before they see that operation's effects.

use crate::types::GroupId;
use quorate_raft::buggify;

/// Groups examined for eviction between two apply jobs. This takes a fraction of a millisecond.
const GROUPS_PER_STEP: usize = 32;
/// An unused group cannot be evicted from memory until its changes are checkpointed. So eviction
/// requests a checkpoint if none has begun during this many passes over the loaded groups.
const ROUNDS_WITHOUT_CHECKPOINT_MAX: u32 = 12;

#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// The groups that the current round has yet to examine.
    round: Vec<GroupId>,
    /// When the next round begins.
    due_ms: u64,
    /// The number of rounds since the last checkpoint began.
    rounds: u32,
}

/// What to do with a group that has not been used for a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Evict,
    /// Leave it for a checkpoint that comes anyway.
    Wait,
    Checkpoint,
}

impl Eviction {
    /// `loaded` counts the root group too.
    pub fn is_due(&self, loaded: usize, now_ms: u64) -> bool {
        loaded > 1 && now_ms >= self.due_ms || self.is_in_round()
    }

    pub fn is_in_round(&self) -> bool {
        !self.round.is_empty()
    }

    pub fn begin_round(&mut self, loaded: impl Iterator<Item = GroupId>, next_ms: u64) {
        self.round = loaded.filter(|group| *group != GroupId::ROOT).collect();
        self.due_ms = next_ms;
        self.rounds = self.rounds.saturating_add(1);
    }

    /// Returns the next few groups of the round.
    pub fn groups_to_examine(&mut self) -> Vec<GroupId> {
        let count = buggify::limit("eviction-step", GROUPS_PER_STEP, 1);
        let rest = self.round.len().saturating_sub(count);

        let groups = self.round.split_off(rest);
        self.round.shrink_to(2 * rest);
        groups
    }

    pub fn judge_unused(&self, is_checkpointed: bool) -> Verdict {
        if is_checkpointed {
            Verdict::Evict
        } else if self.rounds > ROUNDS_WITHOUT_CHECKPOINT_MAX {
            Verdict::Checkpoint
        } else {
            Verdict::Wait
        }
    }

    pub fn checkpoint_began(&mut self) {
        self.rounds = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_examines_each_named_group_once_in_small_steps() {
        let mut eviction = Eviction::default();
        assert!(!eviction.is_due(1, 0) && eviction.is_due(2, 0));
        eviction.begin_round((1..=70).map(GroupId), 5_000);

        let mut examined = Vec::new();
        while eviction.is_due(70, 4_999) {
            let step = eviction.groups_to_examine();
            assert!(step.len() <= GROUPS_PER_STEP);
            examined.extend(step);
        }

        examined.sort();
        assert_eq!(examined, Vec::from_iter((2..=70).map(GroupId)));
        assert!(eviction.is_due(70, 5_000));
    }

    #[test]
    fn an_unsaved_group_gets_a_checkpoint_only_if_none_comes_by_itself() {
        let mut eviction = Eviction::default();
        for _ in 0..=ROUNDS_WITHOUT_CHECKPOINT_MAX {
            assert_eq!(eviction.judge_unused(false), Verdict::Wait);
            eviction.begin_round(std::iter::empty(), 0);
        }
        assert_eq!(eviction.judge_unused(false), Verdict::Checkpoint);
        assert_eq!(eviction.judge_unused(true), Verdict::Evict);

        eviction.checkpoint_began();
        assert_eq!(eviction.judge_unused(false), Verdict::Wait);
    }
}
