//! Trims the Raft logs after checkpoints.

use super::Core;
use crate::StateMachine;
use crate::types::{GroupId, LogIndex};
use std::collections::BTreeMap;
/// Non-root groups whose Raft logs were not fully trimmed, because entries were kept for slow
/// followers. Each maps to its checkpointed index, up to which the log can be trimmed once those
/// entries are no longer needed.
#[derive(Debug, Default)]
pub(super) struct Untrimmed(BTreeMap<GroupId, LogIndex>);

impl Untrimmed {
    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }
}

impl<M: StateMachine> Core<M> {
    /// Trims each group's Raft log up to its index in `held`, the highest index that both of the
    /// store's checkpoints cover.
    ///
    /// While a follower is fetching a snapshot, the entries after the snapshot's index are kept.
    /// Without them, the follower would need another snapshot as soon as it had installed this one.
    pub(super) fn trim(&mut self, held: Vec<(GroupId, LogIndex)>) {
        for (group, held) in held {
            let mut index = held;
            let (Some(entry), Some(replica)) =
                (self.groups.get_mut(&group), self.host.replica(group))
            else {
                continue;
            };
            let now = self.now_ms;
            entry.sending.retain(|peer, (from, until)| {
                let progress =
                    replica.status().progress.into_iter().find(|progress| progress.id == *peer);
                now < *until && progress.is_some_and(|p| p.matched < *from)
            });
            for (from, _) in entry.sending.values() {
                index = index.min(*from);
            }
            // When disk space is short, keep no extra entries: slow followers can be sent a
            // snapshot instead.
            let is_short = !self.has_spare_disk();
            let keeps_nothing = is_short || self.is_quiesced_everywhere(group);
            self.host.trim(group, index, keeps_nothing);
            if keeps_nothing && self.groups[&group].sending.is_empty() {
                self.untrimmed.0.remove(&group);
            } else if group != GroupId::ROOT {
                self.untrimmed.0.insert(group, held);
            }
        }
    }

    /// Retries trimming the Raft logs in `untrimmed`, which kept entries for slow followers.
    /// Waiting for the next checkpoint would not do, because checkpoints skip evicted groups, whose
    /// logs would then never be trimmed.
    pub(super) fn trim_again(&mut self) {
        let held = std::mem::take(&mut self.untrimmed.0);
        self.trim(held.into_iter().collect());
    }

    /// Retries trimming the group's Raft log, if an earlier trim kept entries for slow followers.
    pub(super) fn trim_group_again(&mut self, group: GroupId) {
        if let Some(held) = self.untrimmed.0.remove(&group) {
            self.trim(vec![(group, held)]);
        }
    }
}
