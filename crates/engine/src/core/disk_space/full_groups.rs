//! What a member with a full disk accepts for each group, and whether the group can commit without it.

use super::DiskSpace;
use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::{AlarmKind, Entry, GroupId, LogIndex, NodeId};
use quorate_raft::quorum;

/// A follower that is almost out of disk space refuses entries that add data. If the group cannot
/// commit without this follower, the follower accepts such entries again for this many
/// milliseconds. That usually suffices to commit and apply the follower's NOSPACE alarm. If not,
/// the group stalls again, which renews the time.
const NEEDED_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub struct FullGroup {
    /// Whether this member still leads despite its full disk, because it has no follower left to
    /// offer leadership to.
    is_stuck_leading: bool,
    /// The leader's commit index, and since when this member has been refusing entries beyond it. If
    /// that lasts an election timeout, it concludes that the group cannot commit without it.
    refuses_since: Option<(LogIndex, u64)>,
    needed_until_ms: u64,
    pub is_left_behind: bool,
}

impl FullGroup {
    pub fn is_needed(&self, now_ms: u64) -> bool {
        now_ms < self.needed_until_ms
    }
}

impl DiskSpace {
    /// Handles the leader's report that the group cannot commit without this member.
    pub fn on_needed(&mut self, facts: &Facts, group: &GroupState, from: NodeId) {
        let lacks_space = self.is_exhausted(facts) || self.fetch_pause.has_failed();
        if self.is_full && lacks_space && group.leader() == from && facts.host.is_awake(group.id())
        {
            self.groups.entry(group.id()).or_default().needed_until_ms = facts.now_ms + NEEDED_MS;
        }
    }

    /// Records whether this member has to go on leading the group, although its disk is full.
    pub fn set_stuck_leading(&mut self, group: GroupId, is_stuck: bool) {
        if is_stuck || self.groups.contains_key(&group) {
            self.groups.entry(group).or_default().is_stuck_leading = is_stuck;
        }
    }

    /// Returns whether this member's disk is full and the group cannot commit without this member.
    pub fn blocks(&self, facts: &Facts, group: &GroupState) -> bool {
        if !self.is_full {
            return false;
        }

        let is_voter = group.conf.voters.contains(&facts.node());
        let others_suffice = quorum::holds(&group.conf, |id| id != facts.node());
        let full = self.groups.get(&group.id());
        is_voter && !others_suffice
            || full.is_some_and(|full| full.is_stuck_leading || full.is_needed(facts.now_ms))
    }

    /// Returns whether this member is refusing committed entries for lack of disk space. It then
    /// applies nothing new, so it could not answer a client write that it proposed.
    pub fn is_left_behind(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|full| full.is_left_behind)
    }

    /// Returns whether to drop the forwarded proposals that add data. While a follower might still take
    /// over the leadership, they are kept for it.
    pub fn drops_forwarded_writes(&self, facts: &Facts, group: &GroupState) -> bool {
        self.groups.get(&group.id()).is_some_and(|full| full.is_stuck_leading)
            && self.is_exhausted(facts)
            && !group.has_alarm(AlarmKind::NoSpace)
    }

    pub fn stop_refusing(&mut self, group: GroupId) {
        if let Some(full) = self.groups.get_mut(&group) {
            full.refuses_since = None;
            full.is_left_behind = false;
        }
    }

    /// Decides whether a member whose disk is exhausted takes the leader's `entries`. `adds_data` says
    /// whether any of the new ones does, and `commit` is the leader's commit index.
    pub fn admit_entries(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        (entries, commit): (&[Entry], LogIndex),
        adds_data: bool,
        out: &mut Decisions,
    ) -> Verdict {
        let last = facts.replica(group.id()).last();
        let bytes = entries.iter().map(|entry| entry.cost() as u64).sum();

        // While NOSPACE is active, the state machine refuses the commands that would add data.
        let is_harmless = group.has_alarm(AlarmKind::NoSpace) || !adds_data;
        if (is_harmless || self.blocks(facts, group)) && self.reserve_wal_space(facts, bytes, out) {
            // Raft rejects entries that would leave a gap after the end of the log.
            if entries[0].index <= last.next() {
                self.stop_refusing(group.id());
            }
            return Verdict::Admitted;
        }

        let full = self.groups.entry(group.id()).or_default();
        full.is_left_behind |= commit > last;
        full.refuses_since.take_if(|(index, _)| *index != commit);
        if entries.last().is_some_and(|entry| entry.index > commit) {
            full.refuses_since.get_or_insert((commit, facts.now_ms));
        }

        let is_stalled = full
            .refuses_since
            .is_some_and(|(_, since_ms)| facts.now_ms >= since_ms + facts.election_ms());
        if !is_stalled {
            return Verdict::Refused;
        }
        full.needed_until_ms = facts.now_ms + NEEDED_MS;
        Verdict::RefusedButNeeded
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Admitted,
    Refused,
    /// The group has not committed anything without this member, so NOSPACE is due.
    RefusedButNeeded,
}
