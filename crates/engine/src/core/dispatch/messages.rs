//! The messages to and from other members, and the changes of the connections to them.

use crate::StateMachine;
use crate::cluster::membership::decode_change;
use crate::codec::proposal::decode_header;
use crate::codec::{Reader, command_batch};
use crate::core::Core;
use crate::core::effect::Effect;
use crate::core::events::Event;
use crate::core::proposals::Sending;
use crate::extension::{ApplyHooks, CoreHooks};
use crate::multiraft::wire::{EXTENSION_TAGS, HashReport, NodeMessage};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, Incarnation, LogIndex, Message, MessageBody, NodeId, Payload, Term};
use bytes::Bytes;
use quorate_raft::Input;
use quorate_raft::probes::probe;

impl<M: StateMachine> Core<M> {
    pub(super) fn on_frame(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        message: NodeMessage,
    ) {
        if let Err(refusal) = self.admit(from, incarnation) {
            self.counters.frames_refused += 1;
            return self.emit(Effect::Refuse(from, refusal));
        }
        if !self.positions.admit_message() {
            return probe("startup/outdated-copy-ignores-peer");
        }

        // These messages are too rare to keep a peer present, or not sent at every cluster version.
        let is_lost = self.leadership.candidacies.is_lost(from);
        let is_occasional = matches!(
            message,
            NodeMessage::Candidacy(_)
                | NodeMessage::Extension(_)
                | NodeMessage::Health(_)
                | NodeMessage::Shortfall(_)
        );
        if !is_lost && !is_occasional {
            self.heard_from(from);
        }

        match message {
            NodeMessage::Raft(messages) => {
                for message in messages {
                    // The last messages of a lost leader must not make it the leader again.
                    if !(is_lost && asserts_leadership(&message)) {
                        self.on_raft_message(from, message, Sending::First);
                    }
                }
            }
            NodeMessage::ResentProposal { group, stamp, data } => {
                let body = MessageBody::Propose { data: vec![data] };
                let message = Message { group, from, to: self.facts.node(), term: stamp, body };
                self.on_raft_message(from, message, Sending::Repeated);
            }
            NodeMessage::Extension(message) => M::Extension::on_message(self, from, &message),

            // Leadership and quiescence.
            NodeMessage::Candidacy(candidacy) => self.on_candidacy(from, candidacy),
            NodeMessage::Health(report) => self.on_health_report(from, *report),
            NodeMessage::Shortfall(shortfall) => self.health.on_shortfall(from, *shortfall),
            NodeMessage::LeaderChosen { group, member } => self.on_leader_chosen(group, member),
            NodeMessage::NodeHeartbeat(heartbeat) => self.on_node_heartbeat(from, heartbeat),

            // The replicas' data.
            NodeMessage::SnapshotFetch(fetch) => self.on_chunk_requested(from, fetch),
            NodeMessage::SnapshotChunk(_) | NodeMessage::SnapshotGone { .. } => {
                self.on_chunk_reply(from, message)
            }
            NodeMessage::StateHashes { group, hashes } => self.on_hashes(from, (group, hashes)),
            NodeMessage::HashReports(reports) => {
                reports.into_iter().for_each(|report| self.on_hashes(from, report))
            }
            NodeMessage::ReplicaDiffers { member } => {
                self.membership.note_differing(&self.facts, member)
            }
            NodeMessage::Repair(message) => self.on_repair_message(from, *message),
            NodeMessage::Needed { group } => {
                if let Some(entry) = self.groups.get(&group) {
                    self.disk.on_needed(&self.facts, &entry.state, from);
                }
            }

            // Upgrades and the membership.
            NodeMessage::VersionReport(report) => {
                self.upgrade.on_report(&self.facts, from, report, &mut self.decisions);
                self.propose_version();
            }
            NodeMessage::PrepareVersion { version, is_automatic } => {
                self.upgrade.prepare(&self.facts, version, is_automatic, &mut self.decisions);
            }
            NodeMessage::InTerm { term, message } => {
                self.on_stamped_membership(from, (term, Sending::First), *message);
            }
            NodeMessage::ResentChange { id, stamp, change } => {
                let request = NodeMessage::MembershipRequest { id, change };
                self.on_stamped_membership(from, (stamp, Sending::Repeated), request);
            }
            NodeMessage::MembershipRequest { .. } | NodeMessage::MembershipRefused { .. } => {
                self.on_membership_message(from, Term::ZERO, message);
            }
        }
    }

    fn on_hashes(&mut self, from: NodeId, (group, hashes): HashReport) {
        if let Some(entry) = self.groups.get_mut(&group).filter(|entry| entry.leads()) {
            entry.hashes.on_report(from, hashes);
        }
    }

    /// Records that `peer` is alive. Any message counts.
    fn heard_from(&mut self, peer: NodeId) {
        let has_returned = self.facts.host.silence.heard(peer);
        if has_returned {
            self.facts.peers.on_return(peer, self.facts.now_ms);
            // It may have missed entries, which the groups that this member leads must send.
            self.queue_wakes(|_, group| group.leads());
        }
    }

    #[inline]
    fn on_raft_message(&mut self, from: NodeId, mut message: Message, sending: Sending) {
        if message.from != from {
            self.counters.frames_refused += 1;
            return;
        }

        let is_admitted = self.moves.is_for_current_replica(&self.facts, &message)
            && self.drop_duplicates(&mut message, sending)
            && self.admits_forwarded(&mut message)
            && self.disk_admits(&mut message);
        if let Some(commit) = commit_out_of_reach(&message, is_admitted)
            && self.groups.contains_key(&message.group)
        {
            self.health.progress.on_commit_announced(message.group, commit);
        }
        if !is_admitted {
            return;
        }

        let Message { group, term, .. } = message;
        match message.body {
            MessageBody::Propose { data }
                if self.proposals.must_hold_forwarded(
                    &self.facts,
                    group,
                    term,
                    self.disk.is_full(),
                ) =>
            {
                for data in data {
                    self.proposals.hold_forwarded(&self.facts, group, term, data);
                }
                self.release_forwarded(group);
            }
            // They then share one append, and one round of replies, with this member's own.
            MessageBody::Propose { data } if self.leads_in(group, term) => {
                for data in data {
                    self.proposals.queue_forwarded(group, term, data);
                }
            }
            // The leader picks another target when it learns that this member stops.
            MessageBody::TimeoutNow if self.shutdown.hands_over() => {}
            MessageBody::TimeoutNow => {
                self.health.on_takeover(&self.facts, from);
                self.follow_transfer(term, message);
            }
            // The vote could not follow, so the candidate would only raise its term again and again.
            MessageBody::PreVote { .. } if self.is_wal_hung() => {}
            MessageBody::Vote { forced: true, .. } => self.follow_transfer(term.prev(), message),
            _ => self.facts.host.receive(message),
        }
    }

    /// Passes on a message which shows that the leader of `term` is handing its group over.
    fn follow_transfer(&mut self, term: Term, message: Message) {
        if self.groups.contains_key(&message.group) {
            self.leadership.history.on_transfer(message.group, term);
        }
        self.facts.host.receive(message);
    }

    fn leads_in(&self, group: GroupId, term: Term) -> bool {
        self.replica(group).is_some_and(|it| it.leads_from().is_some() && it.term() == term)
    }

    /// Drops the proposals in `message` that may have arrived before. Returns false if none is left.
    fn drop_duplicates(&mut self, message: &mut Message, sending: Sending) -> bool {
        let MessageBody::Propose { data } = &mut message.body else { return true };
        let attempt = (message.term, sending);

        data.retain(|data| self.proposals.admit_data(&self.facts, message.from, attempt, data));
        !data.is_empty()
    }

    /// Drops the proposals in `message` that cannot be decoded or that need a newer cluster version,
    /// because a committed entry that cannot be applied would stop every member. Returns false if none
    /// is left.
    fn admits_forwarded(&mut self, message: &mut Message) -> bool {
        let MessageBody::Propose { data } = &mut message.body else { return true };
        let is_batch = |data: &Bytes| command_batch::count(data) > 1;

        if data.iter().all(|data| !is_batch(data) || self.admits_batch(data)) {
            data.retain(|data| is_batch(data) || self.admits_proposal(message.from, data));
        } else {
            // One bad command must not take the others with it.
            let proposals = data.iter().flat_map(command_batch::proposals);
            *data = proposals.filter(|data| self.admits_proposal(message.from, data)).collect();
        }
        !data.is_empty()
    }

    fn admits_batch(&self, data: &Bytes) -> bool {
        let version_max = self.upgrade.forwarded_version_max(&self.facts);
        let is_admitted = |proposal| {
            let checked = self.extension.check_command(proposal);
            checked.is_some_and(|command| command.may_batch && command.min_version <= version_max)
        };

        command_batch::MIN_VERSION <= version_max && command_batch::readers(data).all(is_admitted)
    }

    fn admits_proposal(&mut self, from: NodeId, data: &Bytes) -> bool {
        let version = if let Some(command) = self.extension.check_command(Reader::new(data)) {
            Some(command.min_version)
        } else if let Ok(Payload::Cluster(command)) =
            M::Extension::decode(data).map(|it| it.payload)
        {
            self.membership.note_proposal(&command);
            Some(command.min_version())
        } else {
            if let Ok((_, id)) = decode_header(&mut Reader::new(data)) {
                M::Extension::on_undecodable(self, from, id);
            }
            None
        };

        let version_max = self.upgrade.forwarded_version_max(&self.facts);
        if version.is_some_and(|version| version <= version_max) {
            return true;
        }

        self.counters.frames_refused += 1;
        if self.proposals.take_refusal_report(&self.facts) {
            self.emit(Effect::Report(Event::ProposalDropped { from }));
        }
        false
    }

    fn on_stamped_membership(
        &mut self,
        from: NodeId,
        attempt @ (stamp, _): (Term, Sending),
        message: NodeMessage,
    ) {
        if let NodeMessage::MembershipRequest { id, .. } = message
            && !self.proposals.admit_request(&self.facts, from, attempt, id)
        {
            return;
        }
        self.on_membership_message(from, stamp, message);
    }

    fn on_membership_message(&mut self, from: NodeId, stamp: Term, message: NodeMessage) {
        match message {
            NodeMessage::MembershipRequest { id, change } => {
                let root = &self.groups[&GroupId::ROOT].state;
                let change = decode_change(&change);
                self.membership.on_request(
                    &self.facts,
                    root,
                    (from, id, stamp),
                    change,
                    &mut self.decisions,
                );
                self.carry_out();
            }
            // The refusal of an earlier attempt says nothing about the latest.
            NodeMessage::MembershipRefused { id, error }
                if id == self.request_id(id.seq) && self.proposals.is_membership(id.seq, stamp) =>
            {
                self.finish(id.seq, Err(error));
            }
            _ => {}
        }
    }

    /// Records the version that a peer reported in its handshake.
    pub(super) fn on_handshake(&mut self, peer: NodeId, supported: ClusterVersion) {
        self.facts.peers.set_supported_version(peer, supported);
        self.upgrade.on_handshake(&self.facts, peer, supported, &mut self.decisions);
        self.propose_version();
    }

    pub(super) fn on_peer_up(&mut self, peer: NodeId) {
        if !self.facts.peers.set_connected(peer, true, self.facts.now_ms) {
            return;
        }

        // Tell the peer what it may have missed.
        let own = self.candidacy();
        let candidacies = &mut self.leadership.candidacies;
        self.positions.send(peer, &mut self.decisions);
        self.proposals.on_connected(peer);
        candidacies.on_connected(&self.facts, peer, own, &mut self.decisions);

        // With this peer, a group that has no leader may have a quorum again.
        for group in self.facts.host.awake() {
            candidacies.hurry_election(
                &self.facts,
                &self.groups[&group].state,
                &mut self.decisions,
            );
        }
        self.carry_out();

        // The leader's messages can arrive before the connection to it is up, so this member's
        // publication may have been sent too soon and lost.
        if self.state(GroupId::ROOT).leader() == peer {
            if let Some(lost) = self.publication.take_request() {
                self.forget(lost);
            }
            self.publish();
        }
    }

    pub(super) fn on_peer_down(&mut self, peer: NodeId) {
        if self.facts.is_connected(peer) {
            self.health.on_closed(&self.facts, peer);
        }

        let has_closed = self.facts.peers.set_connected(peer, false, self.facts.now_ms);
        if has_closed && self.leadership.candidacies.on_closed(&self.facts, peer) {
            self.replace_lost_leaders();
        }
        self.on_unreachable(peer);
    }

    pub(super) fn on_unreachable(&mut self, peer: NodeId) {
        for group in self.facts.host.awake() {
            let state = self.state(group);
            if state.leads() && state.conf.members().contains(&peer) {
                self.facts.host.step(group, Input::Unreachable(peer));
            }
        }
    }

    pub(super) fn send(&mut self, to: NodeId, message: NodeMessage) {
        assert!(
            self.facts.may_send(to, &message),
            "member {to} may not know the message {message:?}"
        );
        self.outbox.other(to, message);
    }

    pub(super) fn send_membership(&mut self, to: NodeId, stamp: Term, message: NodeMessage) {
        if to == self.facts.node() {
            self.on_membership_message(to, stamp, message);
        } else if stamp == Term::ZERO {
            self.send(to, message);
        } else {
            // Only a cluster of version 4 has stamps, even if this member has yet to apply that.
            self.outbox.other(to, NodeMessage::InTerm { term: stamp, message: Box::new(message) });
        }
    }

    /// Sends `message` to the state machine's extension on member `to`. The message's first byte
    /// must be one of `EXTENSION_TAGS`. Delivery is not guaranteed.
    pub fn send_extension(&mut self, to: NodeId, message: Bytes) {
        assert!(
            message.first().is_some_and(|tag| EXTENSION_TAGS.contains(tag)),
            "the tag belongs to the engine"
        );
        self.send(to, NodeMessage::Extension(message));
    }
}

fn asserts_leadership(message: &Message) -> bool {
    use MessageBody::{Append, Heartbeat, Snapshot};
    matches!(message.body, Append { .. } | Heartbeat { .. } | Snapshot { .. })
}

/// Returns the leader's commit index in `message`, if the receiver's own cannot reach it by that message.
fn commit_out_of_reach(message: &Message, is_admitted: bool) -> Option<LogIndex> {
    match &message.body {
        MessageBody::Append { prev_index, commit, entries, .. } => {
            let last = entries.last().map_or(*prev_index, |entry| entry.index);
            (*commit > last || !is_admitted).then_some(*commit)
        }
        MessageBody::Snapshot { meta } => Some(meta.index),
        _ => None,
    }
}
