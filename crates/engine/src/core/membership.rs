//! Membership changes, and the publication of this member's name, URLs and incarnation (the random
//! ID of its data directory).
//!
//! The root group's leader validates each change. A follower forwards the request to it.

use super::Core;
use super::action::{StopReason, Token};
use super::requests::RequestKind;
use crate::StateMachine;
use crate::cluster::change::{RootChange, decode_context, encode_context};
use crate::cluster::membership::{
    Health, MembershipChange, check_change, check_learners, decode_change, encode_change,
};
use crate::multiraft::wire::NodeMessage;
use crate::types::{ClusterCommand, ConfChange, Error, GroupId, LogIndex, NodeId, RequestId, Term};
use bytes::Bytes;
use quorate_raft::{Dropped, Input};
use std::collections::{BTreeSet, VecDeque};

/// A validated membership change that is waiting for another one to be applied, with its request ID
/// and deadline.
type WaitingConf = (RequestId, RootChange, u64);

/// Maximum number of waiting membership changes. More would only time out.
const WAITING_CONFS_MAX: usize = 64;

/// The member that waits for a change, its request, and the stamp of this attempt.
#[derive(Clone, Copy, Debug)]
struct Requester {
    from: NodeId,
    id: RequestId,
    stamp: Term,
}

/// A request that is validated again once `index` is applied, or at `until_ms`.
#[derive(Debug)]
struct Doubtful {
    requester: Requester,
    change: MembershipChange,
    index: LogIndex,
    until_ms: u64,
}

/// The membership requests that this member is working on.
#[derive(Debug, Default)]
pub(super) struct Membership {
    /// Validated membership changes that are waiting for another change to finish.
    confs_waiting: VecDeque<WaitingConf>,
    /// Changes that look invalid, but may not be once this leader has applied its log.
    doubtful: Vec<Doubtful>,
    /// The sequence number of the pending request that publishes this member's name, URLs and data
    /// directory ID.
    publishing: Option<u64>,
    /// Whether this process has seen a proposal to create a group.
    has_seen_creation: bool,
    /// When this learner next asks to be promoted, if it is to be promoted automatically.
    promotion_at_ms: Option<u64>,
}

impl Membership {
    /// Makes this learner ask for its promotion once it has caught up.
    pub fn seek_promotion(&mut self) {
        self.promotion_at_ms = Some(0);
    }

    /// Records a cluster command that may be appended to the root group's log.
    pub fn note_proposal(&mut self, command: &ClusterCommand) {
        self.has_seen_creation |= command.creates_group();
    }

    /// If `seq` is the pending `PublishMember` request, forgets it so that another can be proposed.
    pub fn publication_ended(&mut self, seq: u64) {
        self.publishing.take_if(|publishing| *publishing == seq);
    }

    /// Asserts that no change is waiting beyond its deadline.
    pub fn check_deadlines(&self, now_ms: u64) {
        let is_late = |(_, _, until): &WaitingConf| now_ms >= *until;
        assert!(!self.confs_waiting.iter().any(is_late), "a change waits beyond its deadline");
    }
}

impl<M: StateMachine> Core<M> {
    pub(super) fn change_membership(&mut self, token: Token, change: MembershipChange) {
        if let Err(error) = self.check_open(GroupId::ROOT) {
            return self.reply(token, Err(error));
        }
        self.begin_change(Some(token), &change);
    }

    fn begin_change(&mut self, token: Option<Token>, change: &MembershipChange) {
        let data = Some(encode_change(change));
        let seq = self.begin(token, GroupId::ROOT, RequestKind::Membership, data);
        self.dispatch(seq);
    }

    /// Asks the leader to promote this learner, if that is wanted and it has caught up. The learner
    /// decides, because only it knows the state of all its groups.
    pub(super) fn tick_promotion(&mut self) {
        let (id, now) = (self.config.node, self.now_ms);
        let Some(at_ms) = self.membership.promotion_at_ms else { return };
        let Some(member) = self.root.members.get(&id).filter(|_| now >= at_ms) else { return };
        self.membership.promotion_at_ms =
            member.is_learner.then(|| now + self.config.election_ms());
        let has_state = |group: GroupId| self.applied_index(group) > Some(LogIndex::ZERO);
        if member.is_learner
            && member.incarnation.is_some()
            && !self.is_leaving()
            && self.group_ids().all(has_state)
        {
            self.begin_change(None, &MembershipChange::Promote { id });
        }
    }

    /// Validates and proposes a membership change on the leader. On a follower, forwards it to the
    /// leader.
    pub(super) fn dispatch_membership(&mut self, seq: u64, stamp: Term, change: Bytes) {
        let request = NodeMessage::MembershipRequest { id: self.request_id(seq), change };
        self.send_membership_message(self.groups[&GroupId::ROOT].soft.leader, stamp, request);
    }

    fn send_membership_message(&mut self, to: NodeId, term: Term, message: NodeMessage) {
        match term {
            _ if to == self.config.node => self.on_membership_message(to, term, message),
            Term::ZERO => self.send(to, message),
            // Only a cluster of version 4 has stamps, even if this member has yet to apply that.
            _ => self.outbox.other(to, NodeMessage::InTerm { term, message: Box::new(message) }),
        }
    }

    pub(super) fn on_membership_message(
        &mut self,
        from: NodeId,
        stamp: Term,
        message: NodeMessage,
    ) {
        match message {
            NodeMessage::MembershipRequest { id, change } => {
                let requester = Requester { from, id, stamp };
                match decode_change(&change) {
                    Some(change) => self.handle_change(requester, change, true),
                    None => self.refuse_change(requester, Error::BadMemberUrls),
                }
            }
            // The refusal of an earlier attempt says nothing about the latest.
            NodeMessage::MembershipRefused { id, error }
                if id.origin == self.config.origin
                    && self.requests.is_membership(id.seq, stamp) =>
            {
                self.finish(id.seq, Err(error))
            }
            _ => {}
        }
    }

    /// Proposes or refuses a change.
    ///
    /// A follower may have applied and acknowledged a change that this leader has yet to apply, such
    /// as the removal that frees a URL. With `may_wait`, a refusal therefore waits for that.
    fn handle_change(&mut self, requester: Requester, change: MembershipChange, may_wait: bool) {
        let (root, Requester { id, stamp, .. }) = (&self.groups[&GroupId::ROOT], requester);
        if stamp != Term::ZERO && !(root.leads() && root.soft.term == stamp) {
            // The requester resends it to the next leader.
            return;
        } else if !root.leads() {
            return self.refuse_change(requester, Error::NotLeader);
        }
        let (applied, index) = (root.applied, self.logged(GroupId::ROOT).unwrap_or_default().1);
        let Err(error) = self.propose_change(id, change.clone()) else { return };
        if may_wait && applied < index && self.membership.doubtful.len() < WAITING_CONFS_MAX {
            let until_ms = self.now_ms + self.config.election_ms();
            self.membership.doubtful.push(Doubtful { requester, change, index, until_ms });
        } else {
            self.refuse_change(requester, error);
        }
    }

    fn refuse_change(&mut self, Requester { from, id, stamp }: Requester, error: Error) {
        self.send_membership_message(from, stamp, NodeMessage::MembershipRefused { id, error });
    }

    /// Forgets the waiting changes when a leadership ends. None may enter the log in a later term.
    pub(super) fn drop_waiting_changes(&mut self) {
        self.membership.confs_waiting.clear();
    }

    fn propose_change(&mut self, id: RequestId, change: MembershipChange) -> Result<(), Error> {
        let health = self.health();
        let change = check_change(&self.root, change, &health)?;
        let removed = change.removes();
        let must_depart = self.must_depart(&change);
        if must_depart && health.strict {
            // In non-root groups, the removed members leave before any replacement joins. So a
            // majority of the voters that stay must be healthy, or those groups would lose their
            // quorum.
            let voters = self.root.voters().map(|member| member.id);
            let stay: Vec<NodeId> = voters.filter(|id| !removed.contains(id)).collect();
            let active = stay.iter().filter(|id| health.connected.contains(id)).count();
            let is_stuck = self
                .root
                .catalogue
                .placements()
                .any(|(_, it)| it.blocks_removal(&removed, &health.up));
            if active <= stay.len() / 2 || is_stuck {
                return Err(Error::Unhealthy);
            }
        }
        let change = if must_depart { RootChange::Depart(Box::new(change)) } else { change };
        // Check that the change can be decoded. A committed entry that exceeds the decoder's limits
        // would stop every member.
        if decode_context(&encode_context(id, &change)).is_none() {
            return Err(Error::BadMemberUrls);
        }
        self.propose_conf(id, change);
        Ok(())
    }

    /// Returns whether `change` removes members that must first leave the non-root groups.
    ///
    /// A non-root group counts as soon as its creation is proposed. Otherwise the new group could
    /// depend on a member that is removed right after the creation is applied. This leader has seen
    /// every creation proposed in its own term (`has_seen_creation`). Creations from earlier terms
    /// are applied before Raft accepts any configuration change.
    fn must_depart(&self, change: &RootChange) -> bool {
        let may_have_groups =
            !self.root.catalogue.groups.is_empty() || self.membership.has_seen_creation;
        may_have_groups && !matches!(change, RootChange::Depart(_)) && !change.removes().is_empty()
    }

    fn propose_conf(&mut self, id: RequestId, change: RootChange) {
        // Check `must_depart` again, because the first non-root group may have been created while
        // this change was waiting to be proposed.
        let change =
            if self.must_depart(&change) { RootChange::Depart(Box::new(change)) } else { change };
        let joint = self.groups.get(&GroupId::ROOT).is_some_and(|entry| entry.conf.is_joint());
        if joint != (change == RootChange::LeaveJoint) {
            if joint {
                return self.wait_to_propose(id, change);
            }
            // The request is to leave a joint configuration, but the group is not in one.
            return self.refuse_conf(id, Error::NotEnoughStarted);
        }
        if matches!(change, RootChange::Depart(_)) && self.root.departing.is_some() {
            return self.wait_to_propose(id, change);
        }
        let conf = change.conf_change(id, &*self.root);
        self.host.step(GroupId::ROOT, Input::ProposeConfChange(conf));
    }

    /// Queues a membership change until the one in progress is applied. If the queue is full, the
    /// change is dropped and its request times out.
    fn wait_to_propose(&mut self, id: RequestId, change: RootChange) {
        if self.membership.confs_waiting.len() < WAITING_CONFS_MAX {
            let until = self.now_ms + self.config.request_ms();
            self.membership.confs_waiting.push_back((id, change, until));
        }
    }

    fn refuse_conf(&mut self, id: RequestId, error: Error) {
        if id.origin == self.config.origin {
            self.finish(id.seq, Err(error));
        }
    }

    /// Handles a configuration change that Raft dropped. If the cause is temporary, this member
    /// retries for as long as it leads.
    pub(super) fn conf_dropped(&mut self, group: GroupId, change: &ConfChange, reason: Dropped) {
        let Some((id, meaning)) = decode_context(&change.context) else { return };
        let retry = matches!(reason, Dropped::ConfPending | Dropped::Transferring);
        // Do not retry the change that completes a member's removal: `finish_departure` proposes it
        // again on every tick until it is applied.
        let departs = self.root.departing.as_ref().is_some_and(|(_, change)| *change == meaning);
        if group != GroupId::ROOT || departs {
        } else if retry {
            self.wait_to_propose(id, meaning);
        } else if reason == Dropped::ConfInvalid {
            self.refuse_conf(id, Error::MemberNotFound);
        }
    }

    pub(super) fn retry_confs(&mut self) {
        let (now, applied) = (self.now_ms, self.applied_index(GroupId::ROOT));
        let is_due =
            |doubtful: &mut Doubtful| applied >= Some(doubtful.index) || now >= doubtful.until_ms;
        for it in self.membership.doubtful.extract_if(.., is_due).collect::<Vec<_>>() {
            self.handle_change(it.requester, it.change, false);
        }
        self.membership.confs_waiting.retain(|(_, _, until)| now < *until);
        if let Some((id, change, _)) = self.membership.confs_waiting.pop_front() {
            // Validate this change again. Another change was applied while it waited, and may have
            // made it invalid.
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
            if let Some(since) = self.peers.connected_since(peer) {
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

    /// Proposes a `PublishMember` command with this member's name, client URLs and data directory
    /// ID, unless the membership already contains them.
    ///
    /// The command is retried after two election timeouts, which is sooner than the request
    /// timeout, because client writes wait for it. Retrying is safe, because it is idempotent.
    pub(super) fn publish(&mut self) {
        if let Some(seq) = self.membership.publishing {
            let lost = self
                .requests
                .start_ms(seq)
                .is_none_or(|start_ms| self.now_ms >= start_ms + 2 * self.config.election_ms());
            if lost {
                self.forget(seq);
                self.membership.publishing = None;
            }
        }
        let config = &self.config;
        let Some(member) = self.root.members.get(&config.node) else { return };
        let known = member.incarnation == Some(config.incarnation)
            && member.name == config.name
            && member.client_urls == config.client_urls;
        let refused = member.incarnation.is_some_and(|bound| bound != config.incarnation);
        let led = self.groups.get(&GroupId::ROOT).is_some_and(|entry| !entry.soft.leader.is_none());
        if known
            || refused
            || !led
            || self.membership.publishing.is_some()
            || self.shutdown.is_requested()
        {
            return;
        }
        let command = ClusterCommand::PublishMember {
            id: config.node,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
            incarnation: config.incarnation,
        };
        self.membership.publishing = Some(self.propose_own_cluster(&command, RequestKind::Publish));
    }

    /// Repeats this member's `PublishMember` proposal if `peer`, which has just connected, is the
    /// root leader. Messages from the leader can arrive before the connection to it is up, so an
    /// earlier proposal may have been sent too soon and lost.
    pub(super) fn publish_again(&mut self, peer: NodeId) {
        let leader = self.groups.get(&GroupId::ROOT).map(|entry| entry.soft.leader);
        if leader == Some(peer) {
            if let Some(lost) = self.membership.publishing.take() {
                self.forget(lost);
            }
            self.publish();
        }
    }

    /// Handles the result of this member's `PublishMember` command. The cluster refuses that
    /// command only if this member was removed, or if its member ID is registered with another data
    /// directory. In the second case, this member stops.
    pub(super) fn published(&mut self, is_accepted: bool) {
        self.membership.publishing = None;
        if !is_accepted && self.root.members.contains_key(&self.config.node) {
            self.shutdown.stop_now(StopReason::IncarnationRefused);
        }
    }
}
