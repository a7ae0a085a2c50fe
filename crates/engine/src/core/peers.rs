//! The messages that arrive from other members, and the state of the connections to them.

use super::Core;
use super::action::NotAdmitted;
use super::effect::Effect;
use crate::StateMachine;
use crate::extension::CoreHooks;
use crate::multiraft::wire::{EXTENSION_TAGS, NodeMessage};
use crate::types::{GroupId, Incarnation, Message, MessageBody, NodeId, Term};
use bytes::Bytes;
use quorate_raft::Input;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
#[derive(Clone, Copy, Debug)]
struct Peer {
    /// Whether the connection to the peer is up. `since_ms` is when it last went up or down.
    up: bool,
    since_ms: u64,
}

/// The connections to other members, as far as the transport has reported them.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

impl Peers {
    /// Returns whether the connection is known to be broken. Returns false if the transport has not
    /// reported on it yet.
    pub fn is_down(&self, peer: NodeId) -> bool {
        self.0.get(&peer).is_some_and(|peer| !peer.up)
    }

    /// Returns the peers whose connection has been broken since `since_ms` or longer.
    pub fn down_since(&self, since_ms: u64) -> Vec<NodeId> {
        let down = self.0.iter().filter(|(_, peer)| !peer.up && peer.since_ms <= since_ms);
        down.map(|(id, _)| *id).collect()
    }

    /// Returns since when the connection has been up without interruption.
    pub fn connected_since(&self, peer: NodeId) -> Option<u64> {
        self.0.get(&peer).filter(|peer| peer.up).map(|peer| peer.since_ms)
    }
}

impl<M: StateMachine> Core<M> {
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
        if self.root.removed.contains(&from) {
            return Err(NotAdmitted::RemovedMember);
        }
        match self.root.members.get(&from).and_then(|member| member.incarnation) {
            Some(bound) if !incarnation.is_none() && bound != incarnation => {
                Err(NotAdmitted::IncarnationMismatch)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn frame(&mut self, from: NodeId, incarnation: Incarnation, message: NodeMessage) {
        if let Err(refusal) = self.admit(from, incarnation) {
            self.counters.frames_refused += 1;
            self.out.push(Effect::Refuse(from, refusal));
            return;
        }
        if !self.positions.admit_message() {
            probe("startup/outdated-copy-ignores-peer");
            return;
        }
        let is_lost = self.succession.is_lost(from);
        // These messages are too rare to keep a peer present.
        if !is_lost && !matches!(message, NodeMessage::Candidacy(_) | NodeMessage::Extension(_)) {
            self.heard_from(from);
        }
        match message {
            NodeMessage::Candidacy(candidacy) => self.on_candidacy(from, candidacy),
            NodeMessage::NodeHeartbeat(heartbeat) => self.on_node_heartbeat(from, heartbeat),
            NodeMessage::Raft(messages) => {
                for message in messages {
                    // The last messages of a lost leader must not make it the leader again.
                    if !(is_lost && asserts_leadership(&message)) {
                        self.raft_message(from, message);
                    }
                }
            }
            NodeMessage::SnapshotFetch(fetch) => self.chunk_requested(from, fetch),
            NodeMessage::SnapshotChunk(chunk) => self.route_chunk(from, chunk),
            NodeMessage::SnapshotGone { group, id, meta_index } => {
                self.chunk_refused(from, group, id, meta_index);
            }
            NodeMessage::Extension(message) => M::Extension::on_message(self, from, &message),
            NodeMessage::StateHashes { group, hashes } => {
                if let Some(entry) = self.groups.get_mut(&group).filter(|entry| entry.leads()) {
                    entry.peer_hashes.record(from, hashes);
                }
            }
            NodeMessage::Repair(message) => self.on_repair_message(from, *message),
            NodeMessage::Needed { group } => self.on_needed(from, group),
            NodeMessage::VersionReport(report) => self.version_reported(from, report),
            NodeMessage::PrepareVersion { version, is_automatic } => {
                self.prepare_version(version, is_automatic);
            }
            NodeMessage::InTerm { term, message } => {
                self.on_membership_message(from, term, *message)
            }
            NodeMessage::MembershipRequest { .. } | NodeMessage::MembershipRefused { .. } => {
                self.on_membership_message(from, Term::ZERO, message)
            }
        }
    }

    #[inline]
    fn raft_message(&mut self, from: NodeId, mut message: Message) {
        if message.from != from {
            self.counters.frames_refused += 1;
        } else if self.is_for_current_replica(&message)
            && self.admits_forwarded(&mut message)
            && self.disk_admits(&mut message)
        {
            match message.body {
                MessageBody::Propose { data }
                    if self.must_queue_forwarded(message.group, message.term) =>
                {
                    for data in data {
                        self.throttle_forwarded(message.group, message.term, data);
                    }
                    self.release_forwarded(message.group);
                }
                // They then share one append, and one round of replies, with this member's own.
                MessageBody::Propose { data } if self.leads_in(message.group, message.term) => {
                    for data in data {
                        self.queue_forwarded(message.group, message.term, data);
                    }
                }
                // The leader picks another target when it learns that this member stops.
                MessageBody::TimeoutNow if self.shutdown.hands_over() => {}
                _ => self.host.receive(message),
            }
        }
    }

    fn leads_in(&self, group: GroupId, term: Term) -> bool {
        self.host.replica(group).is_some_and(|it| it.leads_from().is_some() && it.term() == term)
    }

    pub(super) fn peer(&mut self, peer: NodeId, up: bool) {
        let now = self.now_ms;
        let entry = self.peers.0.entry(peer).or_insert(Peer { up: !up, since_ms: now });
        if entry.up != up {
            *entry = Peer { up, since_ms: now };
            if up {
                self.send_wal_positions(peer);
                self.on_connected(peer);
                self.hurry_elections();
                self.publish_again(peer);
            } else {
                self.on_closed(peer);
            }
        }
    }

    pub(super) fn unreachable(&mut self, peer: NodeId) {
        for group in self.host.awake() {
            let entry = &self.groups[&group];
            if entry.leads() && entry.conf.members().contains(&peer) {
                self.host.step(group, Input::Unreachable(peer));
            }
        }
    }

    pub(super) fn send(&mut self, to: NodeId, message: NodeMessage) {
        assert!(self.may_send(to, &message), "member {to} may not know the message {message:?}");
        self.outbox.other(to, message);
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
