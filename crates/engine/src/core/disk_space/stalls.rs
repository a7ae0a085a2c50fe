//! Lets a leader tell the voters that are behind when the group cannot commit without them. They may be
//! refusing entries for lack of disk space.

use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::multiraft::wire::NodeMessage;
use crate::types::{GroupId, LogIndex};
use quorate_raft::quorum;
use std::collections::BTreeMap;

/// For each group that this member leads and that has uncommitted entries: its commit index, and since
/// when that has not moved.
#[derive(Debug, Default)]
pub struct Stalls(BTreeMap<GroupId, (LogIndex, u64)>);

impl Stalls {
    /// Notifies the voters that the `awake` groups have needed for an election timeout.
    pub fn notify_needed_voters<'a>(
        &mut self,
        facts: &Facts,
        awake: impl Iterator<Item = &'a GroupState>,
        out: &mut Decisions,
    ) {
        let now_ms = facts.now_ms;
        let mut down = facts.peers.down_since(now_ms.saturating_sub(facts.election_ms()));
        down.retain(|id| facts.cluster.members.contains_key(id));

        let before = std::mem::take(&mut self.0);
        for group in awake {
            let replica = facts.replica(group.id());
            if replica.leads_from().is_none() {
                continue;
            }

            let commit = replica.commit();
            let mut is_stalled = false;
            if commit < replica.last() {
                let stall = before.get(&group.id()).filter(|(index, _)| *index == commit);
                let since_ms = stall.map_or(now_ms, |(_, since_ms)| *since_ms);
                self.0.insert(group.id(), (commit, since_ms));
                is_stalled = now_ms >= since_ms + facts.election_ms();
            }
            if !is_stalled && down.is_empty() {
                continue;
            }

            for peer in replica.status().progress {
                let others_suffice =
                    quorum::holds(&group.conf, |id| id != peer.id && !down.contains(&id));
                let is_behind = !peer.learner && peer.matched < commit && !down.contains(&peer.id);
                let message = NodeMessage::Needed { group: group.id() };
                if (is_stalled || !others_suffice) && is_behind && facts.may_send(peer.id, &message)
                {
                    out.send(peer.id, message);
                }
            }
        }
    }
}
