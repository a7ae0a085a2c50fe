//! Membership changes, leadership transfers, the member's publication of its attributes, and
//! graceful shutdown.

use super::action::{Answer, StopReason, Token};
use super::core::Core;
use super::membership::{
    Health, MembershipChange, check_change, check_learners, decode_change, encode_change,
};
use super::requests::RequestKind;
use crate::multiraft::change::{RootChange, decode_context, encode_context};
use crate::multiraft::turn::SoftState;
use crate::multiraft::wire::NodeMessage;
use crate::raft::{Dropped, Input, Role, quorum};
use crate::types::{ApiError, ConfChange, GroupId, NodeId, RequestId, RootCommand};
use bytes::Bytes;
use std::collections::BTreeSet;

/// A validated membership change that is waiting for another one to be applied, with its request ID
/// and deadline.
pub(super) type WaitingConf = (RequestId, RootChange, u64);

/// Maximum time that a removed member waits for confirmation if the others do not need it. They may
/// all be gone too.
const LINGER_MS: u64 = 60_000;

/// The state of this member after the cluster has removed it.
#[derive(Debug, Default)]
pub(super) struct Removal {
    since_ms: Option<u64>,
    /// The peers that have rejected this member as removed, and so have applied the removal.
    rejected_by: BTreeSet<NodeId>,
    /// Whether the remaining voters lack a quorum of the old configuration. If so, they cannot make
    /// progress until they learn from this member that the removal is committed.
    is_needed: bool,
}

/// Ticks between the staggered campaigns of two voters in an expedited election.
const HURRY_TICKS_APART: u32 = 2;

/// Maximum number of waiting membership changes. More would only time out.
const WAITING_CONFS_MAX: usize = 64;

impl Core {
    pub(super) fn change_membership(&mut self, token: Token, change: MembershipChange) {
        if let Err(error) = self.check_open(GroupId::ROOT) {
            return self.reply(token, Err(error));
        }
        let kind = RequestKind::Membership { change: Some(change) };
        let seq = self.begin(Some(token), GroupId::ROOT, kind, None);
        self.dispatch(seq);
    }

    /// Validates and proposes a membership change on the leader. On a follower, forwards it to the
    /// leader, once.
    pub(super) fn dispatch_membership(&mut self, seq: u64) {
        let id = RequestId { origin: self.config.origin, seq };
        let entry = &self.groups[&GroupId::ROOT];
        let (leads, leader) = (entry.leads(), entry.soft.leader);
        let Some(request) = self.requests.get_mut(&seq) else { return };
        let RequestKind::Membership { change } = &mut request.kind else { return };
        let Some(change) = change.take() else { return };
        if leads {
            if let Err(error) = self.propose_change(id, change) {
                self.finish(seq, Err(error));
            }
        } else {
            let change = encode_change(&change);
            self.send(leader, NodeMessage::MembershipRequest { id, change });
        }
    }

    pub(super) fn membership_request_received(
        &mut self,
        from: NodeId,
        id: RequestId,
        change: &Bytes,
    ) {
        let leads = self.groups.get(&GroupId::ROOT).is_some_and(|entry| entry.leads());
        let result = match decode_change(change) {
            Some(_) if !leads => Err(ApiError::NotLeader),
            Some(change) => self.propose_change(id, change),
            None => Err(ApiError::BadMemberUrls),
        };
        if let Err(error) = result {
            self.send(from, NodeMessage::MembershipRefused { id, error });
        }
    }

    fn propose_change(&mut self, id: RequestId, change: MembershipChange) -> Result<(), ApiError> {
        let health = self.health();
        let change = check_change(&self.root, change, &health)?;
        let removed = change.removes();
        let must_depart = !self.root.catalogue.groups.is_empty() && !removed.is_empty();
        if must_depart && health.strict {
            // Non-root groups drop the removed members before any replacement is added, so the
            // remaining voters must have a healthy majority.
            let voters = self.root.voters().map(|member| member.id);
            let stay: Vec<NodeId> = voters.filter(|id| !removed.contains(id)).collect();
            let active = stay.iter().filter(|id| health.connected.contains(id)).count();
            let is_stuck = self
                .root
                .catalogue
                .placements()
                .any(|(_, it)| it.blocks_removal(&removed, &health.up));
            if active <= stay.len() / 2 || is_stuck {
                return Err(ApiError::Unhealthy);
            }
        }
        let change = if must_depart { RootChange::Depart(Box::new(change)) } else { change };
        // An entry beyond the decoder's limits would stop every member.
        if decode_context(&encode_context(id, &change)).is_none() {
            return Err(ApiError::BadMemberUrls);
        }
        self.propose_conf(id, change);
        Ok(())
    }

    fn propose_conf(&mut self, id: RequestId, change: RootChange) {
        let joint = self.groups.get(&GroupId::ROOT).is_some_and(|entry| entry.conf.is_joint());
        if joint != (change == RootChange::LeaveJoint) {
            if joint {
                return self.wait_to_propose(id, change);
            }
            // `LeaveJoint` was requested, but the configuration is not joint.
            return self.refuse_conf(id, ApiError::NotEnoughStarted);
        }
        if matches!(change, RootChange::Depart(_)) && self.root.departing.is_some() {
            return self.wait_to_propose(id, change);
        }
        let conf = change.conf_change(id, &self.root);
        self.host.step(GroupId::ROOT, Input::ProposeConfChange(conf));
    }

    /// Queues a change until the pending one is applied. If the queue is full, the change is
    /// dropped and its request times out.
    fn wait_to_propose(&mut self, id: RequestId, change: RootChange) {
        if self.confs_waiting.len() < WAITING_CONFS_MAX {
            let until = self.now_ms + self.config.request_ms();
            self.confs_waiting.push_back((id, change, until));
        }
    }

    fn refuse_conf(&mut self, id: RequestId, error: ApiError) {
        if id.origin == self.config.origin {
            self.finish(id.seq, Err(error));
        }
    }

    /// Handles a configuration change that Raft dropped. If the cause is temporary, this member
    /// retries for as long as it leads.
    pub(super) fn conf_dropped(&mut self, group: GroupId, change: &ConfChange, reason: Dropped) {
        let Some((id, meaning)) = decode_context(&change.context) else { return };
        let retry = matches!(reason, Dropped::ConfPending | Dropped::Transferring);
        // A departure's final change needs no retry here, because every tick proposes it until it
        // is applied.
        let departs = self.root.departing.as_ref().is_some_and(|(_, change)| *change == meaning);
        if group != GroupId::ROOT || departs {
        } else if retry {
            self.wait_to_propose(id, meaning);
        } else if reason == Dropped::ConfInvalid {
            self.refuse_conf(id, ApiError::MemberNotFound);
        }
    }

    pub(super) fn retry_confs(&mut self) {
        let leads = self.groups.get(&GroupId::ROOT).is_some_and(|entry| entry.leads());
        let now = self.now_ms;
        self.confs_waiting.retain(|(_, _, until)| leads && now < *until);
        if let Some((id, change, _)) = self.confs_waiting.pop_front() {
            // Validate again, because the change that went first may have invalidated this one.
            let learners_max = self.config.learners_max;
            let checked = self.root.check(&change);
            match checked.and_then(|()| check_learners(&self.root, &change, learners_max)) {
                Ok(()) => self.propose_conf(id, change),
                Err(error) => self.refuse_conf(id, error),
            }
        }
    }

    fn health(&self) -> Health {
        let (now, node) = (self.now_ms, self.config.node);
        let long = |since: u64| now >= since + self.config.healthy_ms;
        let (mut up, mut connected) = (BTreeSet::from([node]), BTreeSet::from([node]));
        for &peer in self.root.members.keys() {
            if let Some(since) = self.connected_since(peer) {
                up.insert(peer);
                if long(since) {
                    connected.insert(peer);
                }
            }
        }
        let status = self.host.replica(GroupId::ROOT).map(|replica| replica.status());
        let status = status.unwrap_or_default();
        Health {
            strict: self.config.strict_reconfig,
            learners_max: self.config.learners_max,
            connected,
            up,
            matched: status.progress.iter().map(|peer| (peer.id, peer.matched.0)).collect(),
            leader_matched: status.last.0,
        }
    }

    /// Expedites elections after a peer has connected. If a leaderless group now has a quorum, as
    /// at cluster startup or after an outage, it need not wait out an election timeout.
    pub(super) fn hurry_elections(&mut self) {
        for group in self.host.awake() {
            self.hurry_election(group, 0);
        }
    }

    /// Schedules an early campaign in a leaderless group with a connected quorum. The voter with
    /// the lowest ID campaigns after `ticks`, and each other voter a little later. The gap lets a
    /// vote reach a slow disk, so that votes are not split.
    pub(super) fn hurry_election(&mut self, group: GroupId, ticks: u32) {
        let (entry, node) = (&self.groups[&group], self.config.node);
        let is_up = |id| id == node || self.connected_since(id).is_some();
        if !entry.soft.leader.is_none() || !quorum::holds(&entry.conf, is_up) {
            return;
        }
        let before = entry.conf.voters.iter().filter(|&&id| id < node).count();
        let turn = u32::try_from(before).unwrap_or(u32::MAX).saturating_mul(HURRY_TICKS_APART);
        self.host.step(group, Input::Hurry { ticks: ticks.saturating_add(turn) });
    }

    pub(super) fn transfer(&mut self, group: GroupId, token: Token, to: NodeId) {
        if let Err(error) = self.check_open(group) {
            return self.reply(token, Err(error));
        }
        let until = self.now_ms + self.config.request_ms();
        let node = self.config.node;
        let entry = self.group_mut(group);
        if !entry.leads() {
            return self.reply(token, Err(ApiError::NotLeader));
        }
        if to == node {
            return self.reply(token, Ok(Answer::Transferred));
        }
        if !entry.conf.voters.contains(&to) {
            return self.reply(token, Err(ApiError::BadLeaderTransferee));
        }
        entry.transfers.push((token, to, until));
        self.host.step(group, Input::Transfer(to));
    }

    /// Answers the pending leadership transfers once another member has become leader.
    pub(super) fn transfers_seen(&mut self, soft: SoftState) {
        let node = self.config.node;
        if soft.leader.is_none() || soft.leader == node {
            return;
        }
        let ended = std::mem::take(&mut self.group_mut(soft.group).transfers);
        for (token, to, _) in ended {
            let reached = (soft.leader == to).then_some(Answer::Transferred);
            self.reply(token, reached.ok_or(ApiError::TimeoutLeaderTransfer));
        }
    }

    /// Proposes this member's name, client URLs and incarnation until the membership contains them.
    ///
    /// Client writes wait for this, and it is idempotent, so it is retried after two election
    /// timeouts instead of the full request timeout.
    pub(super) fn publish(&mut self) {
        if let Some(seq) = self.publishing {
            let lost = self.requests.get(&seq).is_none_or(|request| {
                self.now_ms >= request.start_ms + 2 * self.config.election_ms()
            });
            if lost {
                self.remove(seq);
                self.publishing = None;
            }
        }
        let config = &self.config;
        let Some(member) = self.root.members.get(&config.node) else { return };
        let known = member.incarnation == Some(config.incarnation)
            && member.name == config.name
            && member.client_urls == config.client_urls;
        let refused = member.incarnation.is_some_and(|bound| bound != config.incarnation);
        let led = self.groups.get(&GroupId::ROOT).is_some_and(|entry| !entry.soft.leader.is_none());
        if known || refused || !led || self.publishing.is_some() || self.stopping_since_ms.is_some()
        {
            return;
        }
        let command = RootCommand::PublishMember {
            id: config.node,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
            incarnation: config.incarnation,
        };
        self.publishing = Some(self.propose_internal(GroupId::ROOT, command, RequestKind::Publish));
    }

    /// Publishes again if the newly connected `peer` is the leader. This member may have heard from
    /// the leader before it could send to it, in which case the earlier proposal was lost.
    pub(super) fn publish_again(&mut self, peer: NodeId) {
        let leader = self.groups.get(&GroupId::ROOT).map(|entry| entry.soft.leader);
        if leader == Some(peer) {
            if let Some(lost) = self.publishing.take() {
                self.remove(lost);
            }
            self.publish();
        }
    }

    pub(super) fn published(&mut self, result: &Result<(), ApiError>) {
        if *result == Err(ApiError::MemberIdExists) {
            self.stop_reason = Some(StopReason::IncarnationRefused);
        }
    }

    /// Returns whether the member is about to stop, and therefore refuses new requests.
    pub(super) fn is_leaving(&self) -> bool {
        self.stopping_since_ms.is_some()
            || self.removal.is_some()
            || self.outdated_copy_stop.is_some()
    }

    /// Starts the shutdown of this member if the applied membership says that it was removed.
    ///
    /// The member does not stop immediately, because it may be the only one that knows. Suppose
    /// that the voters are 1 and 3, and leader 3 removes itself. If 3 stopped before 1 learned that
    /// the removal is committed, 1 would request its vote forever. So a removed member keeps
    /// responding, as a non-voter, until a quorum of the remaining members has rejected it, which
    /// shows that they have applied the removal.
    pub(super) fn check_removal(&mut self) {
        if self.removal.is_none() && self.root.removed.contains(&self.config.node) {
            // This is still the old configuration, because Raft has not been given the change yet.
            let before = &self.groups[&GroupId::ROOT].conf;
            let is_needed = !quorum::holds(before, |id| !self.root.removed.contains(&id));
            let (since_ms, rejected_by) = (Some(self.now_ms), BTreeSet::new());
            self.removal = Some(Removal { since_ms, rejected_by, is_needed });
            self.fail_requests(&ApiError::Stopped);
        }
        self.tick_removal();
    }

    /// Handles a peer's report that this member was removed, which means that the peer has applied
    /// the removal. If this member has not applied it too, it stops only when a majority has
    /// `agreed`.
    pub(super) fn peer_reported_removal(&mut self, by: NodeId, agreed: bool) {
        match &mut self.removal {
            Some(removal) => {
                removal.rejected_by.insert(by);
                self.tick_removal();
            }
            // This member has not applied the removal, so no other member depends on learning of it
            // from here.
            None if agreed => self.stop_reason = Some(StopReason::Removed),
            None => {}
        }
    }

    pub(super) fn tick_removal(&mut self) {
        let now = self.now_ms;
        let Some(removal) = &mut self.removal else { return };
        let since = *removal.since_ms.get_or_insert(now);
        let conf = self.groups.get(&GroupId::ROOT).map(|entry| entry.conf.clone());
        let known =
            conf.is_some_and(|conf| quorum::holds(&conf, |id| removal.rejected_by.contains(&id)));
        if known || !removal.is_needed && now >= since + LINGER_MS {
            self.stop_reason = Some(StopReason::Removed);
        }
    }

    /// Starts a graceful shutdown: fails all pending requests, and transfers each group that this
    /// member leads to its most up-to-date follower.
    pub(super) fn stop(&mut self) {
        if self.stopping_since_ms.is_some() {
            return;
        }
        self.stopping_since_ms = Some(self.now_ms);
        self.fail_requests(&ApiError::Stopped);
        for group in self.group_ids().collect::<Vec<_>>() {
            for waiting in self.group_mut(group).reads.take_all() {
                self.fail_read(group, waiting, ApiError::Stopped);
            }
            for (token, ..) in std::mem::take(&mut self.group_mut(group).transfers) {
                self.reply(token, Err(ApiError::Stopped));
            }
            if self.groups[&group].leads() {
                self.host.wake(group);
            }
            self.transfer_to_best(group, |_| true);
        }
    }

    /// Transfers leadership to the most up-to-date active voter that `may` accepts. Does nothing
    /// unless this member leads and no transfer is in progress.
    pub(super) fn transfer_to_best(&mut self, group: GroupId, may: impl Fn(NodeId) -> bool) {
        let Some(status) = self.host.replica(group).map(|replica| replica.status()) else { return };
        if status.role != Role::Leader || !status.transferee.is_none() {
            return;
        }
        let fit = status
            .progress
            .iter()
            .filter(|p| p.active && !p.learner && may(p.id))
            .filter(|p| self.peers.get(&p.id).is_none_or(|peer| peer.up));
        if let Some(best) = fit.max_by_key(|p| (p.matched, p.id)) {
            self.host.step(group, Input::Transfer(best.id));
        }
    }

    pub(super) fn tick_stop(&mut self) {
        if self.stopping_since_ms.is_some() {
            for group in self.host.awake() {
                self.transfer_to_best(group, |_| true);
            }
        }
    }

    /// Completes a graceful shutdown once this member leads no group that another member could take
    /// over, or after two election timeouts.
    pub(super) fn finish_stop(&mut self) {
        let Some(since) = self.stopping_since_ms else { return };
        let may_lead = |voter: &NodeId| {
            *voter != self.config.node && self.peers.get(voter).is_none_or(|peer| peer.up)
        };
        let others =
            |entry: &super::group::Group| entry.leads() && entry.conf.voters.iter().any(may_lead);
        let leads = self.group_ids().any(|group| others(&self.groups[&group]));
        if !leads || self.now_ms >= since + 2 * self.config.election_ms() {
            self.stop_reason.get_or_insert(StopReason::Asked);
        }
    }
}
