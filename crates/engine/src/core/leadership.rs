//! Early elections and leadership transfers.

use super::Core;
use super::action::{AnswerOf, Token};
use super::succession::Rank;
use crate::StateMachine;
use crate::multiraft::output::SoftState;
use crate::types::{Error, GroupId, NodeId};
use quorate_raft::{Input, PeerState, PeerStatus, Role, quorum};

impl<M: StateMachine> Core<M> {
    /// Expedites elections after a peer has connected. If a leaderless group now has a quorum, as
    /// at cluster startup or after an outage, it need not wait out an election timeout.
    pub(super) fn hurry_elections(&mut self) {
        for group in self.host.awake() {
            self.hurry_election(group, 0);
        }
    }

    /// Schedules an early campaign if the group has no leader but a connected quorum. The first
    /// voter campaigns after `ticks`.
    pub(super) fn hurry_election(&mut self, group: GroupId, ticks: u32) {
        let (entry, node) = (&self.groups[&group], self.config.node);
        let is_up = |id| id == node || self.peers.connected_since(id).is_some();
        if !entry.soft.leader.is_none() || !quorum::holds(&entry.conf, is_up) {
            return;
        }
        let stagger = self.campaign_delay(group, NodeId::NONE);
        self.host.step(group, Input::Hurry { ticks: ticks.saturating_add(stagger) });
    }

    pub(super) fn transfer(&mut self, group: GroupId, token: Token, to: NodeId) {
        if let Err(error) = self.check_open(group) {
            return self.reply(token, Err(error));
        }
        let until = self.now_ms + self.config.request_ms();
        let node = self.config.node;
        let entry = self.group_mut(group);
        if !entry.leads() {
            return self.reply(token, Err(Error::NotLeader));
        }
        if to == node {
            return self.reply(token, Ok(AnswerOf::Transferred));
        }
        if !entry.conf.voters.contains(&to) {
            return self.reply(token, Err(Error::BadLeaderTransferee));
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
            let reached = (soft.leader == to).then_some(AnswerOf::Transferred);
            self.reply(token, reached.ok_or(Error::TimeoutLeaderTransfer));
        }
    }

    /// Transfers leadership to the best active voter that `may` accepts. Does nothing
    /// unless this member leads and no transfer to a running member is in progress.
    pub(super) fn transfer_to_best(&mut self, group: GroupId, may: impl Fn(NodeId) -> bool) {
        let Some(status) = self.host.replica(group).map(|replica| replica.status()) else { return };
        let is_under_way =
            !status.transferee.is_none() && self.may_succeed(group, status.transferee);
        if status.role != Role::Leader || is_under_way {
            return;
        }
        let fit = status
            .progress
            .iter()
            .filter(|p| p.active && !p.learner && may(p.id))
            .filter(|p| self.may_succeed(group, p.id));
        // Writes pause until the target has the whole log, so that counts more than its rank.
        let rank = |p: &PeerStatus| {
            (p.state == PeerState::Replicate && p.next > status.commit)
                .then(|| self.rank(group, p.id))
        };
        if let Some(best) = fit.max_by_key(|p| (rank(p), p.matched, p.id)) {
            self.host.step(group, Input::Transfer(best.id));
        }
    }

    /// Gives the transfers to `peer`, which is about to stop, another target.
    pub(super) fn redirect_transfers(&mut self, peer: NodeId) {
        for group in self.host.awake() {
            let replica = self.host.replica(group).filter(|it| it.is_transferring_leadership());
            if replica.is_some_and(|replica| replica.status().transferee == peer) {
                self.transfer_to_best(group, |_| true);
            }
        }
    }

    pub(super) fn may_succeed(&self, group: GroupId, member: NodeId) -> bool {
        !self.peers.is_down(member) && self.rank(group, member) != Rank::Stopping
    }

    pub(super) fn time_out_transfers(&mut self, group: GroupId) {
        let now = self.now_ms;
        let over = |&mut (_, _, until): &mut (Token, NodeId, u64)| now >= until;
        let late: Vec<_> = self.group_mut(group).transfers.extract_if(.., over).collect();
        for (token, ..) in late {
            self.reply(token, Err(Error::TimeoutLeaderTransfer));
        }
    }
}
