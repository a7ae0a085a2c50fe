//! What the runtime and the state machine's extension may ask the core. None of it changes anything.

use crate::StateMachine;
use crate::apply::Pressure;
use crate::cluster::state::ClusterState;
use crate::core::action::{NotAdmitted, UpgradeStatus};
use crate::core::config::CoreConfig;
use crate::core::group_state::GroupState;
use crate::core::membership::votes_in;
use crate::core::target_conf::wanted_conf;
use crate::core::{Core, Group, reads};
use crate::extension::CoreHooks;
use crate::multiraft::output::SoftState;
use crate::repair::{RepairStatus, ScrubConfig};
use crate::types::{AlarmKind, GroupId, HardState, Incarnation, LogIndex, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

impl<M: StateMachine> Core<M> {
    /// Returns the core's configuration.
    pub fn config(&self) -> &CoreConfig {
        &self.facts.config
    }

    /// Returns the core's clock, in milliseconds since an arbitrary start.
    pub fn now_ms(&self) -> u64 {
        self.facts.now_ms
    }

    /// Returns the cluster state that this member has applied in the root group: the membership and
    /// the catalogue (list) of groups.
    pub fn root(&self) -> &Arc<ClusterState> {
        &self.facts.cluster
    }

    /// Returns the counters and the number of Raft messages sent.
    #[cfg(any(test, feature = "inside"))]
    pub fn counters(&self) -> (crate::core::CoreCounters, u64) {
        (self.counters, self.facts.host.messages_out())
    }

    /// Returns whether this member leads a group that it hosts, without loading an evicted one.
    pub(crate) fn leads(&self, group: GroupId) -> Option<bool> {
        self.groups.peek(group, |entry| entry.leads())
    }

    /// Returns whether `member` is heard, and can store what it is sent.
    pub(crate) fn works(&self, member: NodeId) -> bool {
        self.facts.works(member)
    }

    /// Returns whether writes must wait for a checkpoint, or for the WAL.
    pub(crate) fn is_disk_behind(&self) -> bool {
        self.facts.is_disk_behind()
    }

    /// Returns the number of unanswered requests, excluding reads.
    pub fn pending(&self) -> usize {
        self.proposals.len()
    }

    /// Returns whether the request `seq` has not ended yet.
    pub fn is_pending(&self, seq: u64) -> bool {
        self.proposals.is_pending(seq)
    }

    /// Returns whether the member is about to stop, and therefore refuses new requests.
    pub(crate) fn is_leaving(&self) -> bool {
        self.shutdown.is_leaving()
    }

    /// Checks whether to accept messages from `from`, whose data directory has the ID
    /// `incarnation`. It rejects a removed member, and a member that is registered with another
    /// data directory.
    ///
    /// It accepts a peer whose `incarnation` is unset. The handshake has checked that such a peer
    /// still uses the data directory that it first connected with.
    ///
    /// It also accepts a peer that is not in the membership, because the entry that adds the peer
    /// may not be applied here yet. The handshake has checked that the peer belongs to this
    /// cluster.
    pub fn admit(&self, from: NodeId, incarnation: Incarnation) -> Result<(), NotAdmitted> {
        self.facts.admit(from, incarnation)
    }

    /// Returns the cluster version and each member's upgrade state.
    pub fn upgrade_status(&self) -> UpgradeStatus {
        self.upgrade.status(&self.facts)
    }

    /// Returns the store's disk and memory usage, as last reported.
    pub fn pressure(&self) -> Pressure {
        self.facts.pressure
    }

    /// Returns the bytes that the store will have left after checkpointing its dirty pages.
    pub fn store_free_bytes(&self) -> u64 {
        self.disk.store_free_bytes(&self.facts)
    }

    /// Returns whether more than a quarter of the member's quota is free, and its disks have ample
    /// space.
    pub(crate) fn is_roomy(&self) -> bool {
        self.disk.is_roomy(&self.facts, self.proposals.pending_bytes())
    }

    /// Returns the damage that this member knows of, and what it has repaired.
    pub fn repair_status(&self) -> RepairStatus {
        self.repair.status(&self.facts)
    }

    /// Returns the scrubber's settings, or `None` if it has ended because the member is stopping.
    pub fn scrub_config(&self) -> Option<ScrubConfig> {
        (!self.is_leaving()).then_some(self.repair.scrubber.config())
    }

    /// Returns the number of batches that the WAL had when this process started.
    pub(crate) fn recovered_batches(&self) -> u64 {
        self.positions.recovered()
    }

    /// Returns the groups that this member has a replica of.
    pub fn group_ids(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    /// Returns the number of groups that are not quiesced, including the root group.
    pub fn awake_groups(&self) -> usize {
        self.facts.host.awake_count()
    }

    /// Returns the number of groups that are not evicted.
    pub fn loaded_groups(&self) -> usize {
        self.groups.loaded().count()
    }

    /// Returns the state of a group that this member hosts. Panics for any other group.
    pub fn group_mut(&mut self, group: GroupId) -> &mut Group<M> {
        self.groups.get_mut(&group).expect("this member hosts the group")
    }

    /// Returns the state of a group, if this member hosts it.
    pub fn group(&self, group: GroupId) -> Option<&Group<M>> {
        self.groups.get(&group)
    }

    /// Returns what the parts may know of a group that this member hosts. Panics for any other group.
    pub(super) fn state(&self, group: GroupId) -> &GroupState {
        &self.groups[&group].state
    }

    /// Returns whether this member hosts the group and `holds` for it. An evicted group stays evicted.
    pub(super) fn peek(&self, group: GroupId, holds: impl FnOnce(&GroupState) -> bool) -> bool {
        self.groups.peek(group, |entry| holds(&entry.state)) == Some(true)
    }

    /// Returns this member's Raft replica of a group.
    pub fn replica(&self, group: GroupId) -> Option<&quorate_raft::Replica> {
        self.facts.host.replica(group)
    }

    /// Returns the Raft status of the group, or `None` if this member has no replica.
    pub fn status(&self, group: GroupId) -> Option<quorate_raft::Status> {
        self.facts.status(group)
    }

    /// Returns the group's leader and term and this member's role, or `None` if it has no replica.
    pub fn soft(&self, group: GroupId) -> Option<SoftState> {
        self.group(group).map(Group::soft)
    }

    /// Returns the group's applied index, or `None` if this member has no replica.
    pub fn applied_index(&self, group: GroupId) -> Option<LogIndex> {
        self.group(group).map(Group::applied)
    }

    /// Returns the group's commit index, or `None` if this member has no replica.
    pub fn commit_index(&self, group: GroupId) -> Option<LogIndex> {
        self.replica(group).map(|replica| replica.commit())
    }

    /// Returns the group's hard state and last log index. This also works for a group that has a
    /// Raft log but no replica yet, because the entry that creates it has not been replayed.
    pub fn logged(&self, group: GroupId) -> Option<(HardState, LogIndex)> {
        let replica = self.status(group).map(|raft| {
            (HardState { term: raft.term, vote: raft.vote, commit: raft.commit }, raft.last)
        });
        replica.or_else(|| self.lifecycle.orphan(group).map(|log| (log.hard, log.last)))
    }

    /// Returns whether this member leads the group and has followers that expect its heartbeats.
    pub fn leads_others(&self, group: GroupId) -> bool {
        self.group(group).is_some_and(|entry| entry.leads() && entry.state.conf.members().len() > 1)
    }

    /// Returns whether any member has an active alarm of this kind in the group.
    pub fn has_alarm(&self, group: GroupId, kind: AlarmKind) -> bool {
        self.state(group).has_alarm(kind)
    }

    /// Returns whether this member is fetching a Raft snapshot of the group.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_fetching(&self, group: GroupId) -> bool {
        self.fetches.contains(group)
    }

    /// Returns whether this member may hand the group over, once it is that group's turn and a voter is ready.
    #[cfg(any(test, feature = "inside"))]
    pub fn awaits_successor(&self, group: GroupId) -> bool {
        self.leadership.transfers.is_waiting(group)
    }

    #[cfg(any(test, feature = "inside"))]
    pub fn is_impaired(&self) -> bool {
        self.health.impairment().is_some()
    }

    /// Returns how near its disks are to keeping this member from taking more entries, which they do at 100.
    #[cfg(any(test, feature = "inside"))]
    pub fn disk_backlog_percent(&self) -> u64 {
        self.facts.disk_backlog_percent()
    }

    /// Returns whether this member's replica of the group is quiesced.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_quiesced(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group) && !self.facts.host.is_awake(group)
    }

    /// Returns whether linearizable reads can skip the read-index round. They can if this member is
    /// the group's leader and only replica, because every acknowledged write is then visible here.
    /// No other member can join without this member's involvement, so the result cannot go stale
    /// unnoticed.
    pub fn reads_alone(&self, group: GroupId) -> bool {
        self.group(group).is_some_and(|entry| reads::needs_no_round(&self.facts, &entry.state))
    }

    /// Returns whether this member leads the group, and has seen `member` match a majority of the voters at
    /// `since` or later.
    pub(crate) fn matches_majority(&self, group: GroupId, member: NodeId, since: LogIndex) -> bool {
        self.group(group).is_some_and(|entry| {
            entry.hashes.matches_majority(&self.facts, &entry.state, member, since)
        })
    }

    /// Returns whether this leader's state may be the wrong one of two.
    pub(crate) fn is_in_doubt(&self, group: GroupId) -> bool {
        self.group(group).is_some_and(|entry| entry.hashes.is_in_doubt(&self.facts, &entry.state))
    }

    /// Returns the non-root groups that follow the membership, because they have no placement.
    pub(super) fn groups_on_all_members(&self) -> impl Iterator<Item = GroupId> + '_ {
        let catalogue = &self.facts.cluster.catalogue;
        self.group_ids()
            .filter(|group| *group != GroupId::ROOT && catalogue.placement(*group).is_none())
    }

    /// Returns the started voters that do not vote in every group yet, each with one such group.
    pub(crate) fn unfinished_promotions(&self) -> BTreeMap<NodeId, GroupId> {
        let mut voters = wanted_conf(&self.facts.cluster).voters;
        voters.retain(|id| self.facts.incarnation_of(*id).is_some());

        let mut unfinished = BTreeMap::new();
        for group in self.groups_on_all_members().filter(|it| !self.extension.is_left_out(*it)) {
            let conf =
                self.groups.peek(group, |entry| entry.state.conf.clone()).unwrap_or_default();
            let missing = voters.extract_if(.., |id| !votes_in(&conf, *id, self.facts.node()));
            unfinished.extend(missing.map(|id| (id, group)));
        }
        unfinished
    }
}
