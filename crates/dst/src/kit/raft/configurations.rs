//! Derives each group's configuration from its committed log.
//!
//! This module has its own implementation of configuration changes and quorums, because the
//! engine's implementation is under test. The module does not decide whether a committed change is
//! accepted or rejected. It follows the members' decision, and checks that all members decide
//! alike.

use super::{Checked, ensure};
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::types::{ConfChange, ConfChangeKind, ConfState, GroupId, LogIndex, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Returns whether the members for which `is` returns true form a quorum. A joint configuration
/// needs a majority of both halves.
pub fn is_quorum(conf: &ConfState, is: impl Fn(NodeId) -> bool) -> bool {
    let most = |half: &[NodeId]| half.iter().filter(|id| is(**id)).count() * 2 > half.len();
    !conf.voters.is_empty()
        && most(&conf.voters)
        && (conf.voters_outgoing.is_empty() || most(&conf.voters_outgoing))
}

/// Returns the configuration that results from applying `change` to `conf`.
pub fn changed(conf: &ConfState, change: &ConfChange) -> ConfState {
    let set = |list: &[NodeId]| list.iter().copied().collect::<BTreeSet<_>>();
    let (mut voters, mut learners) = (set(&conf.voters), set(&conf.learners));
    let (mut outgoing, mut later) = (set(&conf.voters_outgoing), set(&conf.learners_next));
    let mut auto_leave = conf.auto_leave;
    if change.changes.is_empty() {
        outgoing.clear();
        learners.append(&mut later);
        auto_leave = false;
    } else if change.joint || change.changes.len() > 1 {
        outgoing.clone_from(&voters);
        auto_leave = change.auto_leave;
    }
    for (kind, id) in &change.changes {
        for list in [&mut voters, &mut learners, &mut later] {
            list.remove(id);
        }
        match kind {
            ConfChangeKind::AddVoter => voters.insert(*id),
            ConfChangeKind::AddLearner if outgoing.contains(id) => later.insert(*id),
            ConfChangeKind::AddLearner => learners.insert(*id),
            ConfChangeKind::Remove => true,
        };
    }
    let list = |set: BTreeSet<NodeId>| set.into_iter().collect();
    ConfState {
        voters: list(voters),
        learners: list(learners),
        voters_outgoing: list(outgoing),
        learners_next: list(later),
        auto_leave,
    }
}

#[derive(Debug, Default)]
struct Track {
    /// Each configuration with the index of the entry that produced it, in ascending order.
    history: Vec<(LogIndex, ConfState)>,
    /// Whether each committed change was accepted, and the first member that reported this.
    verdicts: BTreeMap<LogIndex, (bool, NodeId)>,
    /// Changes that are in some member's log and that no member has applied yet.
    pending: BTreeMap<LogIndex, Vec<ConfChange>>,
}

/// The configuration history of every group.
#[derive(Debug, Default)]
pub struct Confs {
    groups: BTreeMap<GroupId, Track>,
}

impl Confs {
    /// Creates the initial groups, each with the initial members as its voters.
    pub fn new(groups: u64, initial_voters: &[NodeId]) -> Confs {
        let mut confs = Confs::default();
        for g in 1..=groups {
            confs.begin(GroupId(g), BOOT_INDEX, initial_voters.to_vec());
        }
        confs
    }

    /// Returns whether the group has been registered.
    pub fn is_known(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group)
    }

    /// Starts a new configuration history for the group, with `voters` as its configuration at
    /// `index`. Any earlier history is discarded.
    pub fn begin(&mut self, group: GroupId, index: LogIndex, voters: Vec<NodeId>) {
        self.begin_with(group, index, ConfState::of_voters(voters));
    }

    pub(super) fn begin_with(&mut self, group: GroupId, index: LogIndex, conf: ConfState) {
        self.groups.insert(group, Track { history: vec![(index, conf)], ..Track::default() });
    }

    /// Returns the configuration after the latest applied entry.
    pub fn newest(&self, group: GroupId) -> &ConfState {
        &self.groups[&group].history.last().expect("every group has an initial configuration").1
    }

    /// The configuration after the entry at `index`.
    pub fn at(&self, group: GroupId, index: LogIndex) -> Option<&ConfState> {
        let history = &self.groups.get(&group)?.history;
        history.iter().rev().find(|(at, _)| *at <= index).map(|(_, conf)| conf)
    }

    /// Returns whether member `id` once belonged to the group, but had left it before the entry at
    /// `index`.
    pub fn dropped(&self, group: GroupId, index: LogIndex, id: NodeId) -> bool {
        let history = self.groups.get(&group).map_or(&[][..], |track| &track.history);
        let before = history.iter().rev().filter(|(at, _)| *at < index);
        let mut had = before.map(|(_, conf)| conf.members().contains(&id));
        had.next() == Some(false) && had.any(|had| had)
    }

    /// Returns whether the group has no pending configuration change.
    pub fn is_settled(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|track| track.pending.is_empty())
    }

    /// Returns the configuration that `group` had just before it most recently changed to `conf`.
    pub fn before(&self, group: GroupId, conf: &ConfState) -> Option<&ConfState> {
        let history = &self.groups.get(&group)?.history;
        let at = history.iter().rposition(|(_, there)| there == conf)?;
        Some(&history[at.checked_sub(1)?].1)
    }

    /// Returns the two newest configurations of the group before the entry at `index`. The leader
    /// that committed that entry used one of them: the newest, or the previous one if it had not
    /// applied the newest yet. It cannot have used an older one, because a leader proposes a
    /// configuration change only after it has applied the previous change.
    pub fn deciding(&self, group: GroupId, index: LogIndex) -> impl Iterator<Item = &ConfState> {
        let history = self.groups.get(&group).map_or(&[][..], |track| &track.history);
        let behind = history.partition_point(|(at, _)| *at < index);
        history[behind.saturating_sub(2)..behind].iter().map(|(_, conf)| conf)
    }

    /// Returns every configuration that some member may use now, or once a pending change commits.
    pub fn active(&self, group: GroupId) -> Vec<ConfState> {
        let track = &self.groups[&group];
        let newest = self.newest(group);
        let mut all: Vec<ConfState> =
            track.history.iter().rev().take(2).map(|(_, conf)| conf.clone()).collect();
        all.extend(track.pending.values().flatten().map(|change| changed(newest, change)));
        all
    }

    /// Records a change that a member is appending to its log.
    pub fn on_append(&mut self, group: GroupId, index: LogIndex, change: ConfChange) {
        let track = self.groups.entry(group).or_default();
        let changes = track.pending.entry(index).or_default();
        if !changes.contains(&change) {
            changes.push(change);
        }
    }

    /// Records that some member has applied the entry at `index`. A configuration change that is
    /// still pending at an earlier index can no longer commit, so it is forgotten.
    pub fn on_commit(&mut self, group: GroupId, index: LogIndex) {
        if let Some(track) = self.groups.get_mut(&group)
            && track.pending.first_key_value().is_some_and(|(first, _)| *first < index)
        {
            track.pending = track.pending.split_off(&index);
        }
    }

    /// Records whether member `node` accepted the committed configuration change at `index`, and
    /// checks that all members agree. `change` is `None` if the member rejected the change.
    pub fn on_verdict(
        &mut self,
        node: NodeId,
        group: GroupId,
        index: LogIndex,
        change: Option<&ConfChange>,
    ) -> Checked {
        let track = self.groups.entry(group).or_default();
        let counts = change.is_some();
        if let Some((old, who)) = track.verdicts.get(&index) {
            ensure!(
                *old == counts,
                "conf-verdict",
                "group {group} index {index}: members disagree on whether the configuration \
                 change is accepted (member {who}: {old}, member {node}: {counts})"
            );
            return Ok(());
        }
        track.verdicts.insert(index, (counts, node));
        track.pending = track.pending.split_off(&index.next());
        if let Some(change) = change
            && let Some((_, newest)) = track.history.last()
        {
            let next = changed(newest, change);
            track.history.push((index, next));
        }
        Ok(())
    }
}
