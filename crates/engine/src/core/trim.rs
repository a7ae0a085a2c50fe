//! Trims the Raft logs after checkpoints.

use super::Core;
use crate::StateMachine;
use crate::apply::snapshots::PIN_AGE_MS;
use crate::types::{GroupId, LogIndex};
use quorate_raft::probes::probe;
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
    pub(super) fn trim(&mut self, held: Vec<(GroupId, LogIndex)>) {
        for (group, held) in held {
            if self.groups.get_mut(&group).is_none() || self.host.replica(group).is_none() {
                continue;
            }
            let index = self.limit_for_snapshot_recipients(group, held);
            // When disk space is short, keep no extra entries: slow followers can be sent a
            // snapshot instead.
            let is_short = !self.has_spare_disk();
            let for_readers = self.limit_for_readers(group, held);
            let index = if is_short { index } else { index.min(for_readers) };
            let keeps_nothing = is_short || self.is_quiesced_everywhere(group);
            let keeps_all = !is_short && self.keeps_log_for_repair(group);
            if keeps_all {
                probe("repair/log-kept-for-peers");
            }
            if !keeps_all {
                self.host.trim(group, index, keeps_nothing);
            }
            if keeps_nothing
                && !keeps_all
                && index == held
                && self.groups[&group].sending.is_empty()
            {
                self.untrimmed.0.remove(&group);
            } else if group != GroupId::ROOT {
                self.untrimmed.0.insert(group, held);
            }
        }
    }

    /// Returns how far the retention lets the log be trimmed. It keeps no damaged entry, which the peers
    /// may be unable to supply.
    fn limit_for_readers(&mut self, group: GroupId, held: LogIndex) -> LogIndex {
        let replica = self.host.replica(group).expect("every group has a replica");
        let damaged = replica.damaged_from(LogIndex::ZERO).map(|damage| damage.index);
        let by_size = self.host.index_with_at_most(group, self.retention.bytes);
        let limit = self.retention.expired(group, held, self.now_ms).max(by_size);
        damaged.take_while(|index| *index <= held).fold(limit, LogIndex::max)
    }

    /// Returns whether the log must stay because this replica is too damaged to send a snapshot.
    ///
    /// A peer accepts no entries while it repairs itself. If it could not catch up from the log
    /// afterwards, the only good copy would stay too old to repair the others. No repair takes
    /// longer than a snapshot stays pinned, which bounds the log if the damage cannot be repaired.
    fn keeps_log_for_repair(&self, group: GroupId) -> bool {
        let since_ms = self.repair.store.damaged_since_ms(group);
        since_ms.is_some_and(|since_ms| self.now_ms < since_ms + PIN_AGE_MS)
            && !self.other_replicas(group).is_empty()
    }

    /// Lowers the trim index `held` to keep the entries that recipients of a snapshot still need,
    /// and forgets the recipients that need none.
    ///
    /// Installing the snapshot does not end that need, because the follower then lacks all entries
    /// written during the transfer. If they were trimmed, it would need another snapshot, and under
    /// steady writes it would never catch up.
    fn limit_for_snapshot_recipients(&mut self, group: GroupId, held: LogIndex) -> LogIndex {
        let mut limit = held;
        let mut recipients = std::mem::take(&mut self.group_mut(group).sending);
        recipients.retain(|peer, (snapshot, until)| {
            let replica = self.host.replica(group).expect("every group has a replica");
            let status = replica.status();
            let Some(progress) = status.progress.iter().find(|status| status.id == *peer) else {
                return false;
            };
            let is_fetching = progress.matched < *snapshot;
            // A damaged entry cannot be sent, so only another snapshot gets the follower past it.
            let is_blocked =
                replica.damaged_from(progress.matched.next()).any(|damage| damage.index <= held);
            let is_catching_up = progress.matched < held
                && !is_blocked
                && self.is_present(*peer)
                && self.has_spare_disk();
            if is_blocked {
                probe("repair/damaged-entry-blocks-recipient");
            }
            let is_needed = self.now_ms < *until && (is_fetching || is_catching_up);
            if is_needed {
                probe("raft/log-kept-for-recipient");
                limit = limit.min(progress.matched.max(*snapshot));
            }
            is_needed
        });
        self.group_mut(group).sending = recipients;
        limit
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
