//! Detects replicas whose data has diverged. Followers send the running hash of their state to the
//! leader, up to once per heartbeat interval, and the leader compares the hashes.
//!
//! ```text
//!   follower: ... (64, h1) (128, h2) | newest (139, h3)  ──►  leader: compares with its own;
//!                                                             same index, other hash: diverged
//! ```
//!
//! Members apply at different speeds, and only hashes at equal indexes can be compared. So each
//! replica samples its hash at fixed log intervals (`AppliedBatch::sampled_hashes`). It also
//! reports its newest hash, because in an idle group all replicas are at the same index. Each hash
//! depends on the previous one, so a replica that has diverged stays different.
//!
//! A majority of the replicas determines which ones are corrupt. If there can be no majority (two
//! members), or none forms in time, the mismatch is reported without naming a member. The leader
//! proposes a CORRUPT alarm for the corrupt member or, if none is named, for member ID 0 as etcd
//! does. It retries until the alarm is raised, and raises it again if it is disarmed while the
//! mismatch persists. Memory is limited to one short hash history per member.

use super::Core;
use super::effect::Effect;
use super::events::Event;
use super::events::HashMismatch;
use crate::StateMachine;
use crate::extension::CoreHooks;
use crate::multiraft::wire::NodeMessage;
use crate::types::{AlarmKind, GroupId, LogIndex, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of sampled hashes kept per replica.
const SAMPLES_KEPT_MAX: usize = 64;
/// Maximum number of sampled hashes per message; older ones are left out. That loses nothing,
/// because a replica that has diverged also differs in all later hashes.
const SAMPLES_SENT_MAX: usize = 16;
/// How long to wait for more replicas to form a majority before reporting a mismatch without naming
/// a member, at the default election timeout.
const MAJORITY_WAIT_MS: u64 = 3_000;
/// Interval for resending unchanged hashes, in case the message was lost. Every copy counts.
const RESEND_MS: u64 = 1_000;
/// Interval for proposing an alarm again, in case the proposal was lost in a leader change. The
/// earlier proposal stays valid, and raising an alarm twice changes nothing.
const ALARM_RETRY_MS: u64 = 1_000;

/// One replica's state hashes at sampled log indexes, in ascending order, and its newest hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HashHistory {
    sampled: VecDeque<(LogIndex, u64)>,
    newest: (LogIndex, u64),
}

impl HashHistory {
    /// Appends `hashes` to the history. The last element of `hashes` must be the replica's newest
    /// hash, and the others must be hashes at sampled log indexes.
    pub fn extend(&mut self, mut hashes: Vec<(LogIndex, u64)>) {
        let Some(newest) = hashes.pop() else { return };
        self.add(hashes, newest);
    }

    pub(super) fn add(&mut self, sampled: Vec<(LogIndex, u64)>, newest: (LogIndex, u64)) {
        self.newest = newest;
        for pair in sampled {
            if self.sampled.back().is_none_or(|last| last.0 < pair.0) {
                self.sampled.push_back(pair);
            }
            if self.sampled.len() > SAMPLES_KEPT_MAX {
                self.sampled.pop_front();
            }
        }
    }

    /// Returns the recent hashes to send to the leader, in the format that `extend` takes.
    pub fn recent(&self) -> Vec<(LogIndex, u64)> {
        let skipped = self.sampled.len().saturating_sub(SAMPLES_SENT_MAX);
        self.sampled.iter().skip(skipped).copied().chain([self.newest]).collect()
    }

    fn at(&self, index: LogIndex) -> Option<u64> {
        if self.newest.0 == index {
            return Some(self.newest.1);
        }
        let at = self.sampled.binary_search_by_key(&index, |pair| pair.0).ok()?;
        Some(self.sampled[at].1)
    }

    /// Returns whether the histories match at `since` or later. An earlier match does not refute a difference.
    fn matches_since(&self, other: &HashHistory, since: LogIndex) -> bool {
        self.compare(other).is_some_and(|(index, is_equal)| is_equal && index >= since)
    }

    /// Returns the newest index in both histories, and whether their hashes match there.
    fn compare(&self, other: &HashHistory) -> Option<(LogIndex, bool)> {
        let newest_first = [self.newest].into_iter().chain(self.sampled.iter().rev().copied());
        newest_first
            .filter(|(index, _)| *index > LogIndex::ZERO)
            .find_map(|(index, hash)| Some((index, other.at(index)? == hash)))
    }
}

/// The hashes that a leader has received from the other replicas.
#[derive(Debug, Default)]
pub struct PeerHashes {
    others: BTreeMap<NodeId, HashHistory>,
    undecided_since_ms: Option<u64>,
    /// Whether all of `others` have been found to match, so that only a new report can differ.
    are_matched: bool,
    /// The replicas that differ from the majority, or all that were compared if there is none.
    pub(super) diverged: Box<[NodeId]>,
    diverged_at: LogIndex,
}

impl PeerHashes {
    /// Returns whether `member` has reported the same applied index and hash as `own`.
    pub fn is_in_sync(&self, member: NodeId, own: &HashHistory) -> bool {
        self.others.get(&member).is_some_and(|other| other.newest == own.newest)
    }

    /// Records the hashes that a follower has sent.
    pub fn record(&mut self, from: NodeId, hashes: Vec<(LogIndex, u64)>) {
        self.others.entry(from).or_default().extend(hashes);
        self.are_matched = false;
    }

    /// Compares `own`, the hashes of member `me`, with those of the other `members`. Returns the
    /// mismatch on every call for as long as it persists. One that no majority decides is returned
    /// only after `wait_ms`.
    pub fn find_mismatch(
        &mut self,
        me: NodeId,
        own: &HashHistory,
        members: &[NodeId],
        now_ms: u64,
        wait_ms: u64,
    ) -> Option<HashMismatch> {
        self.others.retain(|id, _| members.contains(id));
        let compared = self.others.values().filter_map(|other| own.compare(other));
        let indexes: BTreeSet<LogIndex> =
            compared.filter(|(_, equal)| !equal).map(|(index, _)| index).collect();
        let majority = members.len() / 2 + 1;
        let mut unclear = None;
        for index in indexes.into_iter().rev() {
            let theirs =
                self.others.iter().filter_map(|(id, history)| Some((*id, history.at(index)?)));
            let mut hashes: Vec<(NodeId, u64)> =
                own.at(index).map(|hash| (me, hash)).into_iter().collect();
            hashes.extend(theirs);
            // Zero is the hash of a binary that computes none, as during the upgrade that adds one.
            hashes.retain(|(_, hash)| *hash != 0);
            if hashes.iter().all(|(_, hash)| *hash == hashes[0].1) {
                continue;
            }
            let count = |hash: u64| hashes.iter().filter(|(_, other)| *other == hash).count();
            let right = hashes.iter().map(|(_, hash)| *hash).find(|hash| count(*hash) >= majority);
            if let Some(right) = right {
                let wrong = hashes.iter().filter(|(_, hash)| *hash != right).map(|(id, _)| *id);
                let wrong = wrong.collect();
                self.undecided_since_ms = None;
                return Some(HashMismatch { index, hashes, wrong });
            }
            unclear.get_or_insert(HashMismatch { index, hashes, wrong: BTreeSet::new() });
        }
        let Some(difference) = unclear else {
            self.undecided_since_ms = None;
            // The hash of a replica that is ahead cannot be compared yet.
            self.are_matched = self.others.values().all(|other| other.newest.0 <= own.newest.0);
            return None;
        };
        let since = *self.undecided_since_ms.get_or_insert(now_ms);
        // With two members there can be no majority, so do not wait for one.
        (members.len() <= 2 || now_ms >= since + wait_ms).then_some(difference)
    }
}

impl<M: StateMachine> Core<M> {
    /// Returns for how many ticks a non-root group's follower is sure to send no hashes.
    pub(super) fn ticks_until_hashes(&self, group: GroupId) -> u32 {
        let (entry, tick_ms) = (&self.groups[&group], self.config.tick_ms);
        let gap_ms = RESEND_MS.min(u64::from(self.config.quiescence.after_ticks) * tick_ms);
        let left_ms = (entry.hashes_sent.1 + gap_ms).saturating_sub(self.now_ms + 1);
        if entry.leads() { u32::MAX } else { (left_ms / tick_ms) as u32 }
    }

    /// Returns whether this member leads the group, and has seen `member` match a majority of the voters at
    /// `since` or later.
    pub(crate) fn matches_majority(&self, group: GroupId, member: NodeId, since: LogIndex) -> bool {
        let Some(entry) = self.groups.get(&group).filter(|entry| entry.leads()) else {
            return false;
        };
        let matches = |id: NodeId| {
            let other = entry.peer_hashes.others.get(&id);
            id == self.config.node
                || other.is_some_and(|it| entry.hash_history.matches_since(it, since))
        };
        let voters = &entry.conf.voters;
        matches(member)
            && !entry.diverged().contains(&member)
            && 2 * voters.iter().filter(|id| matches(**id)).count() > voters.len()
    }

    /// Returns whether this leader's state may be the wrong one of two. A copy of it would then outvote
    /// the right one. A new leader first waits for the hashes.
    pub(crate) fn is_in_doubt(&self, group: GroupId) -> bool {
        let Some(entry) = self.groups.get(&group).filter(|entry| entry.leads()) else {
            return false;
        };
        let me = self.config.node;
        let wait_ms = self.config.scaled_ms(MAJORITY_WAIT_MS);
        let is_new = entry.state_hash.1 != 0 && self.now_ms < entry.led_since_ms + wait_ms;
        entry.diverged().contains(&me)
            || entry.peer_hashes.undecided_since_ms.is_some()
            || is_new && !self.matches_majority(group, me, LogIndex::ZERO)
    }

    /// On a follower, sends the replica's hashes to the leader. On the leader, compares the hashes
    /// and raises CORRUPT on a mismatch.
    pub(super) fn compare_replicas(&mut self, group: GroupId) {
        let (now, me) = (self.now_ms, self.config.node);
        let Some(entry) = self.groups.get_mut(&group) else { return };
        if !entry.leads() {
            let (sent_index, at) = entry.hashes_sent;
            // There may be thousands of non-root groups, so limit how often they send hashes. A
            // leader needs its followers' current hashes to quiesce a group, but it first waits for
            // `after_ticks` idle ticks. Sending once per `after_ticks` is therefore enough.
            let gap_ticks =
                if group == GroupId::ROOT { 0 } else { self.config.quiescence.after_ticks };
            let is_due = now >= at + u64::from(gap_ticks) * self.config.tick_ms;
            let should_send = entry.applied > sent_index && is_due || now >= at + RESEND_MS;
            let leader = entry.soft.leader;
            if should_send && !leader.is_none() && entry.fetch.is_none() {
                entry.hashes_sent = (entry.applied, now);
                let hashes = entry.hash_history.recent();
                self.send(leader, NodeMessage::StateHashes { group, hashes });
            }
            return;
        }
        if entry.peer_hashes.are_matched {
            return;
        }
        // A learner without any state must not keep a majority from forming.
        let has_state = |id: &NodeId| {
            entry.peer_hashes.others.get(id).is_some_and(|it| it.newest.0 > LogIndex::ZERO)
        };
        let mut members = entry.conf.members();
        members.retain(|id| !entry.conf.learners.contains(id) || has_state(id));
        let wait_ms = self.config.scaled_ms(MAJORITY_WAIT_MS);
        let found =
            entry.peer_hashes.find_mismatch(me, &entry.hash_history, &members, now, wait_ms);
        let Some(difference) = found else {
            let PeerHashes { others, diverged, diverged_at, .. } = &mut entry.peer_hashes;
            let agrees = |other| entry.hash_history.matches_since(other, *diverged_at);
            let is_cleared = |id: &NodeId| match *id == me {
                true => others.values().all(agrees),
                false => others.get(id).is_none_or(agrees),
            };
            *diverged = diverged.iter().copied().filter(|id| !is_cleared(id)).collect();
            return;
        };
        let is_suspect = |id: &NodeId| difference.wrong.is_empty() || difference.wrong.contains(id);
        entry.peer_hashes.diverged_at = difference.index;
        entry.peer_hashes.diverged =
            difference.hashes.iter().map(|(id, _)| *id).filter(is_suspect).collect();
        let wrong = match difference.wrong.is_empty() {
            true => vec![NodeId::NONE],
            false => difference.wrong.iter().copied().collect(),
        };
        let raised = |id: &NodeId| entry.alarms.contains(&(*id, AlarmKind::Corrupt));
        let unalarmed: Vec<NodeId> = wrong.into_iter().filter(|id| !raised(id)).collect();
        if unalarmed.is_empty()
            || entry.divergence_reported_ms.is_some_and(|at| now < at + ALARM_RETRY_MS)
        {
            return;
        }
        entry.divergence_reported_ms = Some(now);
        for member in unalarmed {
            self.propose_alarm(group, member, AlarmKind::Corrupt, true);
        }
        for id in &difference.wrong {
            M::Extension::on_diverged(self, group, *id, difference.index);
        }
        // This member's own data is corrupt, so let a healthy member lead.
        if difference.wrong.contains(&me) || self.extension.is_diverged(group) {
            self.transfer_to_best(group, |id| !difference.wrong.contains(&id));
        }
        self.out.push(Effect::Report(Event::HashMismatch(group, difference)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);

    fn history(pairs: &[(u64, u64)]) -> HashHistory {
        let mut history = HashHistory::default();
        pairs.iter().for_each(|(index, hash)| history.extend(vec![(LogIndex(*index), *hash)]));
        history
    }

    fn members(count: u64) -> Vec<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    fn wrong(difference: Option<HashMismatch>) -> Option<Vec<u64>> {
        difference.map(|it| it.wrong.iter().map(|id| id.0).collect())
    }

    #[test]
    fn only_equal_indexes_are_compared() {
        let mut history = HashHistory::default();
        history.extend(vec![(LogIndex(64), 1), (LogIndex(70), 2)]);
        history.extend(vec![(LogIndex(80), 3)]);
        assert_eq!(
            history.recent(),
            [(LogIndex(64), 1), (LogIndex(80), 3)],
            "70 was only the newest"
        );
        let mut behind = HashHistory::default();
        behind.extend(vec![(LogIndex(64), 1), (LogIndex(75), 9)]);
        assert_eq!(history.compare(&behind), Some((LogIndex(64), true)));
        assert!(history.matches_since(&behind, LogIndex(64)));
        assert!(!history.matches_since(&behind, LogIndex(70)));
        behind.extend(vec![(LogIndex(80), 9)]);
        assert_eq!(history.compare(&behind), Some((LogIndex(80), false)));
        for span in 2..500 {
            history.extend(vec![(LogIndex(64 * span), span), (LogIndex(64 * span), span)]);
        }
        assert_eq!(
            (history.sampled.len(), history.recent().len()),
            (SAMPLES_KEPT_MAX, SAMPLES_SENT_MAX + 1)
        );
    }

    #[test]
    fn a_majority_names_who_is_wrong() {
        let own = history(&[(7, 5)]);
        let mut peer_hashes = PeerHashes::default();
        let mut find_mismatch = |theirs: &[(u64, u64)], count, now_ms| {
            for (id, hash) in theirs {
                peer_hashes.record(NodeId(*id), vec![(LogIndex(7), *hash)]);
            }
            wrong(peer_hashes.find_mismatch(ME, &own, &members(count), now_ms, MAJORITY_WAIT_MS))
        };
        assert_eq!(find_mismatch(&[(2, 5), (3, 5)], 3, 0), None);
        assert_eq!(find_mismatch(&[(2, 0), (3, 0)], 3, 0), None, "the others have no hash");
        assert_eq!(find_mismatch(&[(2, 5), (3, 0)], 3, 0), None);
        assert_eq!(find_mismatch(&[(2, 5), (3, 6)], 3, 0), Some(vec![3]));
        assert_eq!(find_mismatch(&[(2, 6), (3, 6)], 3, 0), Some(vec![1]), "the leader itself");
        assert_eq!(find_mismatch(&[(2, 6), (3, 7)], 3, 0), None, "all three differ");
        assert_eq!(find_mismatch(&[], 3, MAJORITY_WAIT_MS), Some(vec![]), "and nobody can tell");
        assert_eq!(find_mismatch(&[(2, 6)], 2, 0), Some(vec![]), "one of two, at once");
    }

    #[test]
    fn a_mismatch_waits_for_replicas_that_have_not_reported() {
        let own = history(&[(7, 5)]);
        let mut peer_hashes = PeerHashes::default();
        peer_hashes.record(NodeId(2), vec![(LogIndex(7), 6)]);
        assert_eq!(peer_hashes.find_mismatch(ME, &own, &members(3), 10, MAJORITY_WAIT_MS), None);
        peer_hashes.record(NodeId(3), vec![(LogIndex(7), 5)]);
        assert_eq!(
            wrong(peer_hashes.find_mismatch(ME, &own, &members(3), 20, MAJORITY_WAIT_MS)),
            Some(vec![2])
        );
        assert_eq!(
            peer_hashes.find_mismatch(ME, &own, &members(1), 20, MAJORITY_WAIT_MS),
            None,
            "it has been removed"
        );
    }
}
