//! Trims the Raft logs after checkpoints.

use super::Core;
use crate::StateMachine;
use crate::types::{GroupId, LogIndex};
use std::collections::BTreeMap;
/// Non-root groups whose Raft logs still keep checkpointed entries for slow followers. Each maps to
/// the index up to which its log may be trimmed later.
#[derive(Debug, Default)]
pub(super) struct Untrimmed(BTreeMap<GroupId, LogIndex>);

impl Untrimmed {
    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }
}

impl<M: StateMachine> Core<M> {
    /// Trims each group's Raft log up to its index in `held`, which both of the store's checkpoints
    /// cover. If a follower is still fetching a snapshot, the entries after that snapshot are kept.
    /// Otherwise the follower would need another snapshot immediately.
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

    /// Trims again the Raft logs that kept entries for slow followers. This cannot be left to the
    /// next checkpoint, because a checkpoint triggers no trim for groups that are evicted.
    pub(super) fn trim_again(&mut self) {
        let held = std::mem::take(&mut self.untrimmed.0);
        self.trim(held.into_iter().collect());
    }

    /// Like `trim_again`, for one group.
    pub(super) fn trim_group_again(&mut self, group: GroupId) {
        if let Some(held) = self.untrimmed.0.remove(&group) {
            self.trim(vec![(group, held)]);
        }
    }
}
