//! Early elections and leadership transfers.

use super::Core;
use super::action::{AnswerOf, Token};
use super::succession::{Rank, TICKS_APART};
use crate::StateMachine;
use crate::multiraft::output::SoftState;
use crate::types::{Error, GroupId, NodeId};
use quorate_raft::{Input, PeerState, PeerStatus, Role, quorum};

impl<M: StateMachine> Core<M> {
    /// Expedites elections after a peer has connected. If a leaderless group now has a quorum, as
    /// at cluster startup or after an outage, it need not wait out an election timeout.
    pub(super) fn hurry_elections(&mut self) {
        for group in self.host.awake() {
            self.hurry_election(group, self.campaign_delay(group, NodeId::NONE));
        }
    }

    /// Staggers the campaigns after a split vote. They are at least as far apart as the lost one
    /// took, because with less than that the vote would split again every time.
    pub(super) fn repeat_split_vote(&mut self, group: GroupId) {
        let took_ms = self.now_ms - self.groups[&group].campaign_began_ms;
        let apart_ms = u64::from(TICKS_APART) * self.config.tick_ms;
        let stretch = u32::try_from(took_ms.div_ceil(apart_ms).max(1)).unwrap_or(u32::MAX);

        let stagger = self.campaign_delay(group, NodeId::NONE).saturating_mul(stretch);
        self.hurry_election(group, stagger.saturating_add(1));
    }

    /// Schedules a campaign after `ticks` if the group has no leader but a connected quorum.
    fn hurry_election(&mut self, group: GroupId, ticks: u32) {
        let (entry, node) = (&self.groups[&group], self.config.node);
        let is_up = |id| id == node || self.peers.connected_since(id).is_some();
        if !entry.soft.leader.is_none() || !quorum::holds(&entry.conf, is_up) {
            return;
        }
        self.host.step(group, Input::Hurry { ticks });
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
