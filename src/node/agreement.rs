//! Whether the replicas of a group hold the same: every member tells the leader the running hash of
//! its state with each heartbeat interval, and the leader compares.
//!
//! ```text
//!   follower: ... (64, h1) (128, h2) | newest (139, h3)  ──►  leader: the same of its own
//!                                                             equal index, other hash: they differ
//! ```
//!
//! Members apply at their own pace, so only hashes of equal indexes are compared: of each span of
//! the log (`Keyspace::sampled_hashes`), and of the newest entry, which is the same one wherever
//! nobody writes. The hash is a chain: who differs once differs from then on.
//!
//! Promises: a difference is judged by a majority of the replicas, which names who is wrong; where
//! there can be none (two members) or none that answers, it is told after a while without a name.
//! The leader then raises CORRUPT, for that member or for none (etcd's 0), until it is raised, and
//! again when somebody has cleared it and nothing else has changed. Bounded: a trail per member.

use super::core::Core;
use super::effect::{Effect, Told};
use super::requests::RequestKind;
use crate::multiraft::wire::NodeMessage;
use crate::types::command::{AlarmAction, AlarmKind, AlarmRequest};
use crate::types::{Command, GroupId, LogIndex, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Samples remembered per replica.
const TRAIL_MAX: usize = 64;
/// Samples told at once: more than a span passes between two heartbeats only under load, and then
/// the next ones will do.
const TOLD_MAX: usize = 16;
/// How long those that have not spoken may make up a majority.
const PATIENCE_MS: u64 = 3_000;
/// What is not news is told again: the message may have been lost.
const TELL_AGAIN_MS: u64 = 1_000;
/// An alarm that was proposed and is not raised may have been lost with its leader.
const ALARM_AGAIN_MS: u64 = 1_000;

/// Hashes of one replica at some indexes, ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trail {
    sampled: VecDeque<(LogIndex, u64)>,
    newest: (LogIndex, u64),
}

impl Trail {
    /// What the replica has applied since: samples, and at the end its newest, which need not be one.
    pub fn extend(&mut self, mut hashes: Vec<(LogIndex, u64)>) {
        let Some(newest) = hashes.pop() else { return };
        self.newest = newest;
        for pair in hashes {
            if self.sampled.back().is_none_or(|last| last.0 < pair.0) {
                self.sampled.push_back(pair);
            }
            if self.sampled.len() > TRAIL_MAX {
                self.sampled.pop_front();
            }
        }
    }

    /// For another member, as `extend` takes it.
    pub fn told(&self) -> Vec<(LogIndex, u64)> {
        let skipped = self.sampled.len().saturating_sub(TOLD_MAX);
        self.sampled.iter().skip(skipped).copied().chain([self.newest]).collect()
    }

    fn at(&self, index: LogIndex) -> Option<u64> {
        if self.newest.0 == index {
            return Some(self.newest.1);
        }
        let at = self.sampled.binary_search_by_key(&index, |pair| pair.0).ok()?;
        Some(self.sampled[at].1)
    }

    /// The newest index that both know, and whether they agree there.
    fn compare(&self, other: &Trail) -> Option<(LogIndex, bool)> {
        let newest_first = [self.newest].into_iter().chain(self.sampled.iter().rev().copied());
        newest_first
            .filter(|(index, _)| *index > LogIndex::ZERO)
            .find_map(|(index, hash)| Some((index, other.at(index)? == hash)))
    }
}

/// Replicas of one group differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Where they were compared.
    pub index: LogIndex,
    pub hashes: Vec<(NodeId, u64)>,
    /// Whom a majority contradicts; nobody when there is no majority.
    pub wrong: BTreeSet<NodeId>,
}

/// What a leader knows of the other replicas.
#[derive(Debug, Default)]
pub struct Agreement {
    others: BTreeMap<NodeId, Trail>,
    unclear_since_ms: Option<u64>,
}

impl Agreement {
    /// Whether the member has applied as much as this one, and holds the same.
    pub fn is_level(&self, member: NodeId, own: &Trail) -> bool {
        self.others.get(&member).is_some_and(|other| other.newest == own.newest)
    }

    pub fn told(&mut self, from: NodeId, hashes: Vec<(LogIndex, u64)>) {
        self.others.entry(from).or_default().extend(hashes);
    }

    /// Compares `own`, of member `me`, with the others of `members`. A difference comes back as long
    /// as there is one.
    pub fn judge(
        &mut self,
        me: NodeId,
        own: &Trail,
        members: &[NodeId],
        now_ms: u64,
    ) -> Option<Difference> {
        self.others.retain(|id, _| members.contains(id));
        let compared = self.others.values().filter_map(|other| own.compare(other));
        let places: BTreeSet<LogIndex> =
            compared.filter(|(_, equal)| !equal).map(|(index, _)| index).collect();
        let most = members.len() / 2 + 1;
        let mut unclear = None;
        for index in places.into_iter().rev() {
            let theirs = self.others.iter().filter_map(|(id, trail)| Some((*id, trail.at(index)?)));
            let mut hashes: Vec<(NodeId, u64)> =
                own.at(index).map(|hash| (me, hash)).into_iter().collect();
            hashes.extend(theirs);
            let count = |hash: u64| hashes.iter().filter(|(_, other)| *other == hash).count();
            let right = hashes.iter().map(|(_, hash)| *hash).find(|hash| count(*hash) >= most);
            if let Some(right) = right {
                let wrong = hashes.iter().filter(|(_, hash)| *hash != right).map(|(id, _)| *id);
                let wrong = wrong.collect();
                self.unclear_since_ms = None;
                return Some(Difference { index, hashes, wrong });
            }
            unclear.get_or_insert(Difference { index, hashes, wrong: BTreeSet::new() });
        }
        let Some(difference) = unclear else {
            self.unclear_since_ms = None;
            return None;
        };
        let since = *self.unclear_since_ms.get_or_insert(now_ms);
        // Of two no third can tell.
        (members.len() <= 2 || now_ms >= since + PATIENCE_MS).then_some(difference)
    }
}

impl Core {
    /// Tells the leader of the group what this replica holds, or compares what the others have told.
    pub(super) fn compare_replicas(&mut self, group: GroupId) {
        let (now, me) = (self.now_ms, self.config.node);
        let Some(entry) = self.groups.get_mut(&group) else { return };
        if !entry.leads() {
            let (told, at) = entry.trail_told;
            // There may be thousands of further groups: each tells as often as it could come to rest.
            let gap_ticks = if group == GroupId::ROOT { 0 } else { self.config.rests.after_ticks };
            let is_due = now >= at + u64::from(gap_ticks) * self.config.tick_ms;
            let news = entry.applied > told && is_due || now >= at + TELL_AGAIN_MS;
            let leader = entry.soft.leader;
            if news && !leader.is_none() && entry.fetch.is_none() {
                entry.trail_told = (entry.applied, now);
                let hashes = entry.trail.told();
                self.send(leader, NodeMessage::StateHashes { group, hashes });
            }
            return;
        }
        let members = entry.conf.members();
        let found = entry.agreement.judge(me, &entry.trail, &members, now);
        let Some(difference) = found else { return };
        let wrong = match difference.wrong.is_empty() {
            true => vec![NodeId::NONE],
            false => difference.wrong.iter().copied().collect(),
        };
        let raised = |id: &NodeId| entry.alarms.contains(&(*id, AlarmKind::Corrupt));
        let news: Vec<NodeId> = wrong.into_iter().filter(|id| !raised(id)).collect();
        if news.is_empty() || entry.corrupt_told_ms.is_some_and(|at| now < at + ALARM_AGAIN_MS) {
            return;
        }
        entry.corrupt_told_ms = Some(now);
        for member in news {
            let (action, kind) = (AlarmAction::Activate, Some(AlarmKind::Corrupt));
            let alarm = Command::Alarm(AlarmRequest { action, member, kind });
            self.propose_inside(group, alarm, RequestKind::Proposal);
        }
        // What it holds is not what was agreed: somebody else should answer for it.
        if difference.wrong.contains(&me) {
            self.hand_over_to(group, |id| !difference.wrong.contains(&id));
        }
        self.out.push(Effect::Tell(Told::Difference(group, difference)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);

    fn trail(pairs: &[(u64, u64)]) -> Trail {
        let mut trail = Trail::default();
        pairs.iter().for_each(|(index, hash)| trail.extend(vec![(LogIndex(*index), *hash)]));
        trail
    }

    fn members(count: u64) -> Vec<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    fn wrong(difference: Option<Difference>) -> Option<Vec<u64>> {
        difference.map(|it| it.wrong.iter().map(|id| id.0).collect())
    }

    #[test]
    fn only_equal_indexes_are_compared() {
        let mut trail = Trail::default();
        trail.extend(vec![(LogIndex(64), 1), (LogIndex(70), 2)]);
        trail.extend(vec![(LogIndex(80), 3)]);
        assert_eq!(trail.told(), [(LogIndex(64), 1), (LogIndex(80), 3)], "70 was only the newest");
        let mut behind = Trail::default();
        behind.extend(vec![(LogIndex(64), 1), (LogIndex(75), 9)]);
        assert_eq!(trail.compare(&behind), Some((LogIndex(64), true)));
        behind.extend(vec![(LogIndex(80), 9)]);
        assert_eq!(trail.compare(&behind), Some((LogIndex(80), false)));
        for span in 2..500 {
            trail.extend(vec![(LogIndex(64 * span), span), (LogIndex(64 * span), span)]);
        }
        assert_eq!((trail.sampled.len(), trail.told().len()), (TRAIL_MAX, TOLD_MAX + 1));
    }

    #[test]
    fn a_majority_names_who_is_wrong() {
        let own = trail(&[(7, 5)]);
        let mut agreement = Agreement::default();
        let mut judge = |theirs: &[(u64, u64)], count, now_ms| {
            for (id, hash) in theirs {
                agreement.told(NodeId(*id), vec![(LogIndex(7), *hash)]);
            }
            wrong(agreement.judge(ME, &own, &members(count), now_ms))
        };
        assert_eq!(judge(&[(2, 5), (3, 5)], 3, 0), None);
        assert_eq!(judge(&[(2, 5), (3, 6)], 3, 0), Some(vec![3]));
        assert_eq!(judge(&[(2, 6), (3, 6)], 3, 0), Some(vec![1]), "the leader itself");
        assert_eq!(judge(&[(2, 6), (3, 7)], 3, 0), None, "all three differ");
        assert_eq!(judge(&[], 3, PATIENCE_MS), Some(vec![]), "and nobody can tell");
        assert_eq!(judge(&[(2, 6)], 2, 0), Some(vec![]), "one of two, at once");
    }

    #[test]
    fn who_has_not_spoken_is_waited_for() {
        let own = trail(&[(7, 5)]);
        let mut agreement = Agreement::default();
        agreement.told(NodeId(2), vec![(LogIndex(7), 6)]);
        assert_eq!(agreement.judge(ME, &own, &members(3), 10), None);
        agreement.told(NodeId(3), vec![(LogIndex(7), 5)]);
        assert_eq!(wrong(agreement.judge(ME, &own, &members(3), 20)), Some(vec![2]));
        assert_eq!(agreement.judge(ME, &own, &members(1), 20), None, "it has been removed");
    }
}
