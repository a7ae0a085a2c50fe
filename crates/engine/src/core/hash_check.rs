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

use super::events::HashMismatch;
use super::facts::Facts;
use super::group_state::{GroupState, Standing};
use crate::apply::UNKNOWN_HASH;
use crate::types::{AlarmKind, LogIndex, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of sampled hashes kept per replica.
const SAMPLES_KEPT_MAX: usize = 64;
/// Maximum number of sampled hashes per message; older ones are left out. That loses nothing,
/// because a replica that has diverged also differs in all later hashes.
const SAMPLES_SENT_MAX: usize = 16;
/// Number of batches whose hashes a leader keeps besides the samples. A move or a snapshot would otherwise wait
/// for the next sample, which takes long under a light and steady load.
const BATCHES_KEPT_MAX: usize = 64;
/// How long to wait for more replicas to form a majority before reporting a mismatch without naming
/// a member, at the default election timeout.
const MAJORITY_WAIT_MS: u64 = 3_000;
/// Interval for resending unchanged hashes, in case the message was lost. Every copy counts.
pub(super) const RESEND_MS: u64 = 1_000;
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
        if newest.0 == LogIndex::ZERO {
            self.sampled.clear();
        }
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

    /// Returns whether the replica has nothing to compare, because it is new or has failed.
    fn is_empty(&self) -> bool {
        self.newest.0 == LogIndex::ZERO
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
    /// Whether a majority has decided on `diverged`.
    is_decided: bool,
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

/// The comparison of one group's replicas.
#[derive(Debug)]
pub struct HashCheck {
    /// The applied index, and the state's hash there.
    current: (LogIndex, u64),
    history: HashHistory,
    /// The hashes after the latest batches, but for the newest. Only a leader with followers keeps them.
    batches: VecDeque<(LogIndex, u64)>,
    /// The applied index and the time at which this replica last sent its hashes to the leader.
    sent_index: LogIndex,
    sent_ms: u64,
    peers: PeerHashes,
    reported_ms: Option<u64>,
    /// When `take_wrong` next returns any replica.
    announce_at_ms: u64,
}

/// A mismatch that the leader is to report.
#[derive(Debug)]
pub struct Finding {
    pub mismatch: HashMismatch,
    /// The members for which a CORRUPT alarm is to be raised.
    pub unalarmed: Vec<NodeId>,
}

impl HashCheck {
    pub fn new(applied: LogIndex) -> HashCheck {
        HashCheck {
            current: (applied, 0),
            history: HashHistory::default(),
            batches: VecDeque::new(),
            sent_index: LogIndex::ZERO,
            sent_ms: 0,
            peers: PeerHashes::default(),
            reported_ms: None,
            announce_at_ms: 0,
        }
    }

    pub fn current(&self) -> (LogIndex, u64) {
        self.current
    }

    pub fn on_applied(&mut self, index: LogIndex, hash: u64, sampled: Vec<(LogIndex, u64)>) {
        self.current = (index, hash);
        if hash == UNKNOWN_HASH {
            return;
        }

        if hash != 0 && !self.peers.others.is_empty() {
            if self.batches.len() == BATCHES_KEPT_MAX {
                self.batches.pop_front();
            }
            self.batches.push_back(self.history.newest);
        }
        self.history.add(sampled, self.current);
    }

    /// Discards the hashes of a state that a snapshot has replaced.
    pub fn forget_own(&mut self) {
        self.history = HashHistory::default();
        self.batches = VecDeque::new();
    }

    pub fn on_report(&mut self, from: NodeId, hashes: Vec<(LogIndex, u64)>) {
        self.peers.record(from, hashes);
    }

    /// Discards the hashes exchanged with other replicas, which may be stale.
    pub fn reset(&mut self) {
        self.peers = PeerHashes::default();
        self.batches = VecDeque::new();
        self.sent_index = LogIndex::ZERO;
        self.sent_ms = 0;
    }

    /// Returns the replicas whose hash this leader has found to differ.
    pub fn diverged(&self, group: &GroupState) -> &[NodeId] {
        if group.leads() { &self.peers.diverged } else { &[] }
    }

    /// Returns the replicas whose hash differs from that of a majority.
    pub fn outvoted(&self, group: &GroupState) -> &[NodeId] {
        if self.peers.is_decided { self.diverged(group) } else { &[] }
    }

    /// Returns the outvoted replicas and the learners that differ, once in each `RESEND_MS`.
    pub fn take_wrong(&mut self, facts: &Facts, group: &GroupState) -> Vec<NodeId> {
        if self.diverged(group).is_empty() || facts.now_ms < self.announce_at_ms {
            return Vec::new();
        }
        self.announce_at_ms = facts.now_ms + RESEND_MS;

        let is_wrong = |id: &NodeId| self.peers.is_decided || group.conf.learners.contains(id);
        self.diverged(group).iter().copied().filter(is_wrong).collect()
    }

    /// Returns the voters that have not reported to this leader yet, or whose hash differs from its own.
    pub fn unchecked_voters(&self, facts: &Facts, group: &GroupState) -> Vec<NodeId> {
        // A group quiesces only if its replicas match, and then exchanges no hashes.
        if !facts.host.is_awake(group.id()) {
            return Vec::new();
        }

        let differs = |other: &HashHistory| {
            let both_have_hashes = self.history.newest.1 != 0 && other.newest.1 != 0;
            both_have_hashes && self.history.compare(other).is_some_and(|(_, is_equal)| !is_equal)
        };
        let followers = group.conf.voters.iter().copied().filter(|id| *id != facts.node());
        followers
            .filter(|id| self.peers.others.get(id).is_none_or(|it| it.is_empty() || differs(it)))
            .collect()
    }

    /// Returns whether `member` has reported a state at `index` or later to this leader.
    pub fn has_applied(&self, member: NodeId, index: LogIndex) -> bool {
        self.peers.others.get(&member).is_some_and(|it| !it.is_empty() && it.newest.0 >= index)
    }

    /// Like `HashHistory::compare`, but a follower may be some batches behind.
    fn compare_with(&self, other: &HashHistory) -> Option<(LogIndex, bool)> {
        let (index, others_hash) = other.newest;
        let batch = self.batches.iter().rfind(|(at, _)| *at == index && !other.is_empty());
        batch.map(|(_, hash)| (index, *hash == others_hash)).or_else(|| self.history.compare(other))
    }

    /// Compares `member`'s replica with this leader's, at `since` or later.
    pub fn standing(&self, facts: &Facts, member: NodeId, since: LogIndex) -> Standing {
        if member == facts.node() || self.current.1 == 0 {
            return Standing::Matches;
        }
        let Some(other) = self.peers.others.get(&member) else { return Standing::Unknown };

        match self.compare_with(other) {
            _ if other.is_empty() => Standing::Empty,
            // A state can have no hash at first, and one later.
            _ if other.newest.1 == 0 && other.newest.0 >= since => Standing::Matches,
            _ if other.newest.1 == 0 => Standing::Unknown,
            Some((_, false)) => Standing::Differs,
            Some((index, true)) if index >= since => Standing::Matches,
            _ => Standing::Unknown,
        }
    }

    /// Compares this leader's replica with those of the voters that work, at `since` or later, before it is
    /// copied to `recipient`. It matches if a majority agrees, or no voter is left to say otherwise.
    pub fn own_standing(
        &self,
        facts: &Facts,
        group: &GroupState,
        recipient: NodeId,
        since: LogIndex,
    ) -> Standing {
        let voters = &group.conf.voters;
        let is_witness = |id: &NodeId| {
            let is_heard = *id == facts.node() || facts.works(*id);
            is_heard && *id != recipient && !self.outvoted(group).contains(id)
        };
        let witnesses = voters.iter().copied().filter(is_witness);
        let standings = Vec::from_iter(witnesses.map(|id| self.standing(facts, id, since)));

        let matching = standings.iter().filter(|it| **it == Standing::Matches).count();
        if 2 * matching > voters.len() {
            Standing::Matches
        } else if standings.contains(&Standing::Differs) {
            Standing::Differs
        } else if standings.contains(&Standing::Unknown) {
            Standing::Unknown
        } else {
            Standing::Matches
        }
    }

    /// Returns whether every present follower has reported this leader's applied index and hash.
    pub fn are_present_in_sync(&self, facts: &Facts, group: &GroupState) -> bool {
        let agrees = |id: &NodeId| {
            !facts.host.silence.is_present(*id) || self.peers.is_in_sync(*id, &self.history)
        };
        group.conf.members().iter().all(agrees)
    }

    /// Returns for how many ticks a non-root group's replica is sure to send no hashes.
    pub fn ticks_until_report(&self, facts: &Facts, group: &GroupState) -> u32 {
        if group.leads() {
            return u32::MAX;
        }
        let gap_ms = RESEND_MS.min(report_gap_ms(facts));
        let left_ms = (self.sent_ms + gap_ms).saturating_sub(facts.now_ms + 1);

        let has_news = group.applied > self.sent_index;
        let idle_ticks = if has_news { facts.host.idle_ticks(group.id()) } else { 0 };
        let until_idle = facts.config.quiescence.after_ticks.saturating_sub(idle_ticks + 1);
        until_idle.min((left_ms / facts.config.tick_ms) as u32)
    }

    /// Returns whether this member leads the group, and has seen `member` match a majority of the
    /// voters at `since` or later.
    pub fn matches_majority(
        &self,
        facts: &Facts,
        group: &GroupState,
        member: NodeId,
        since: LogIndex,
    ) -> bool {
        let matches = |id: NodeId| {
            let compared = self.peers.others.get(&id).and_then(|other| self.compare_with(other));
            id == facts.node()
                || compared.is_some_and(|(index, is_equal)| is_equal && index >= since)
        };
        let voters = &group.conf.voters;

        group.leads()
            && matches(member)
            && !self.peers.diverged.contains(&member)
            && 2 * voters.iter().filter(|id| matches(**id)).count() > voters.len()
    }

    /// Returns whether this leader's state may be the wrong one of two. A copy of it would then outvote
    /// the right one. A new leader first waits for the hashes.
    pub fn is_in_doubt(&self, facts: &Facts, group: &GroupState) -> bool {
        if !group.leads() {
            return false;
        }

        let wait_ms = majority_wait_ms(facts);
        let is_new = self.current.1 != 0 && facts.now_ms < group.led_since_ms + wait_ms;
        self.peers.diverged.contains(&facts.node())
            || self.peers.undecided_since_ms.is_some()
            || is_new && !self.matches_majority(facts, group, facts.node(), LogIndex::ZERO)
    }

    /// Returns the hashes that this follower is to send to its leader now, if any. A replica that
    /// `has_failed` reports that it has no state.
    pub fn take_report(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        has_failed: bool,
    ) -> Option<Vec<(LogIndex, u64)>> {
        // The leader of an idle group needs current hashes to quiesce it.
        let is_urgent = group.is_root()
            || facts.host.idle_ticks(group.id()) >= facts.config.quiescence.after_ticks;
        let gap_ms = if is_urgent { 0 } else { report_gap_ms(facts) };
        let has_news = group.applied > self.sent_index && facts.now_ms >= self.sent_ms + gap_ms;
        let is_due = has_news || facts.now_ms >= self.sent_ms + RESEND_MS;
        if !is_due || !group.has_leader() {
            return None;
        }

        self.sent_index = group.applied;
        self.sent_ms = facts.now_ms;
        Some(if has_failed { HashHistory::default().recent() } else { self.history.recent() })
    }

    /// Compares this leader's hashes with its followers', and returns a mismatch that needs an alarm.
    pub fn compare(&mut self, facts: &Facts, group: &GroupState) -> Option<Finding> {
        if self.peers.are_matched {
            return None;
        }
        let Some(mismatch) = self.find_mismatch(facts, group) else {
            self.clear_matching(facts.node());
            return None;
        };

        // Without a majority, every replica is a suspect, and the alarm names none.
        let is_suspect = |id: &NodeId| mismatch.wrong.is_empty() || mismatch.wrong.contains(id);
        self.peers.diverged_at = mismatch.index;
        self.peers.is_decided = !mismatch.wrong.is_empty();
        self.peers.diverged =
            mismatch.hashes.iter().map(|(id, _)| *id).filter(is_suspect).collect();

        let mut unalarmed = Vec::from_iter(mismatch.wrong.iter().copied());
        if unalarmed.is_empty() {
            unalarmed.push(NodeId::NONE);
        }
        unalarmed.retain(|id| !group.has_alarm_for(*id, AlarmKind::Corrupt));

        let is_too_soon =
            self.reported_ms.is_some_and(|at_ms| facts.now_ms < at_ms + ALARM_RETRY_MS);
        if unalarmed.is_empty() || is_too_soon {
            return None;
        }
        self.reported_ms = Some(facts.now_ms);
        Some(Finding { mismatch, unalarmed })
    }

    fn find_mismatch(&mut self, facts: &Facts, group: &GroupState) -> Option<HashMismatch> {
        // A learner without any state must not keep a majority from forming.
        let has_state = |id: &NodeId| self.peers.others.get(id).is_some_and(|it| !it.is_empty());
        let mut members = group.conf.members();
        members.retain(|id| !group.conf.learners.contains(id) || has_state(id));

        let wait_ms = majority_wait_ms(facts);
        self.peers.find_mismatch(facts.node(), &self.history, &members, facts.now_ms, wait_ms)
    }

    /// Forgets the diverged replicas that have matched since.
    fn clear_matching(&mut self, node: NodeId) {
        let PeerHashes { others, diverged, diverged_at, .. } = &mut self.peers;
        let agrees = |other: &HashHistory| {
            other.is_empty() || self.history.matches_since(other, *diverged_at)
        };
        let is_cleared = |id: &NodeId| {
            if *id == node {
                others.values().all(agrees)
            } else {
                others.get(id).is_none_or(agrees)
            }
        };
        *diverged = diverged.iter().copied().filter(|id| !is_cleared(id)).collect();
    }
}

pub fn majority_wait_ms(facts: &Facts) -> u64 {
    facts.config.scaled_ms(MAJORITY_WAIT_MS)
}

/// Returns the shortest time between two reports of a busy non-root group, of which there may be thousands.
fn report_gap_ms(facts: &Facts) -> u64 {
    5 * facts.config.tick_ms
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{MEMBERS, facts, root_led_by};

    const ME: NodeId = NodeId(1);

    #[test]
    fn a_new_leader_that_has_matched_is_not_in_doubt_again_after_a_write() {
        let (facts, group) = (facts(), root_led_by(MEMBERS[0]));
        let mut check = HashCheck::new(LogIndex::ZERO);
        check.on_applied(LogIndex(24), 7, Vec::new());
        assert!(check.is_in_doubt(&facts, &group));

        check.on_report(MEMBERS[1], vec![(LogIndex(24), 7)]);
        check.on_applied(LogIndex(25), 8, Vec::new());
        assert!(!check.is_in_doubt(&facts, &group));
    }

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
