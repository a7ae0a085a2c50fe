//! Connects the core to the peer transport. It converts between messages and frames, and keeps the
//! transport's addresses and identities in line with the membership.
//!
//! A message that cannot be sent is dropped, the core is notified that the peer is unreachable, and
//! Raft retransmits. Incoming frames are dropped too while the core has `INBOX_MAX` actions queued:
//! a core that far behind is limited by its disk, so buffering more would not help.
//!
//! The applied membership determines which peers are trusted. A new member is a special case until
//! its incarnation (the random ID of its data directory) is registered in the membership. It may
//! not know the members that were added after it, and it cannot prove its identity to them. So
//! until then, it requests the member list from its peers once a second (`poll_member_list`).

mod copies;

use super::{ExitReason, Shared, lock};
use crate::cluster::state::ClusterState;
use crate::effects::action::{Action, NotAdmitted};
use crate::identity;
use crate::io::{Io, LogLimiter, Mono, TaskKind, biased_select};
use crate::multiraft::wire::NodeMessage;
use crate::runtime::history_file::HistoryFiles;
use crate::runtime::{Frontend, Observation};
use crate::transport::book::Release;
use crate::transport::{
    LocalIdentity, PeerBook, PeerCounters, PeerEvent, PeerFrame, Peers, Refusal, RefusedBy,
    StartError, Timeouts, roster,
};
use crate::types::url::address_of;
use crate::types::{ClusterId, Incarnation, Member, NodeId};
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

/// Incoming peer frames are dropped while the core has this many actions queued.
const INBOX_MAX: usize = 65_536;
/// Maximum number of extra peers to dial. These are peers that have completed a handshake, but are
/// not yet in the membership that this member has applied.
const AHEAD_MAX: usize = 16;
/// The pause between two requests for the member list. It begins once the earlier one has ended.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// The addresses of each peer.
type Known = BTreeMap<NodeId, Vec<String>>;
/// Maximum number of addresses that a peer may advertise in addition to those in the membership.
const ADVERTISED_MAX: usize = 4;

/// A member's connections to its peers.
pub struct Streams<F: Frontend> {
    node: NodeId,
    book: Arc<Mutex<PeerBook>>,
    peers: OnceLock<Peers>,
    known: Mutex<Known>,
    /// The addresses that each peer advertised in its handshake. With them, a peer whose address
    /// has changed can be dialed before the membership has its new URLs. That matters when updating
    /// the membership needs that peer for a quorum.
    advertised: Mutex<Known>,
    shared: OnceLock<Weak<Shared<F>>>,
    /// Rate limit for warnings about peers that reject this member.
    refusal_log_limit: LogLimiter,
    /// The latest refusal by either side, for each known peer that has not connected since. It
    /// outlasts the peer's process, because a refused member usually exits.
    refusals: Mutex<BTreeMap<(NodeId, RefusedBy), Refusal>>,
    /// When this member last refused a caller that is neither a peer nor a removed member.
    unknown_call: Mutex<Option<Mono>>,
    /// When a second process last called under each peer's ID.
    duplicates: Mutex<BTreeMap<NodeId, Mono>>,
    /// Whether each peer has announced that it is about to stop.
    stopping: Mutex<BTreeMap<NodeId, bool>>,
    history_files: OnceLock<HistoryFiles>,
    /// The ID of this member's data directory; set by `start`.
    directory: OnceLock<Incarnation>,
}

impl<F: Frontend> Streams<F> {
    /// Creates the connection state of member `node`. Nothing is dialed or accepted before `start`.
    pub fn new(node: NodeId) -> Arc<Streams<F>> {
        Arc::new(Streams {
            node,
            book: Arc::default(),
            peers: OnceLock::new(),
            known: Mutex::default(),
            advertised: Mutex::default(),
            shared: OnceLock::new(),
            refusal_log_limit: LogLimiter::new(),
            refusals: Mutex::default(),
            unknown_call: Mutex::default(),
            duplicates: Mutex::default(),
            stopping: Mutex::default(),
            history_files: OnceLock::new(),
            directory: OnceLock::new(),
        })
    }

    /// Listens for peers and dials the known members. `ask` lists addresses (`host:port`) from
    /// which to request the member list.
    pub async fn start(
        self: &Arc<Self>,
        io: Io,
        local: LocalIdentity,
        listen: Vec<String>,
        ask: Vec<String>,
        shared: &Arc<Shared<F>>,
    ) -> Result<(), StartError> {
        let _ = self.shared.set(Arc::downgrade(shared));
        let _ = self.directory.set(local.incarnation);
        let root = lock(&shared.root).clone();
        self.fill_book(&root);
        // A member that is joining has no membership yet. If it also has no address from which to
        // request the member list, it cannot learn who its peers are, so it must accept unknown
        // ones.
        lock(&self.book).admit_unknown(root.members.is_empty() && ask.is_empty());
        let this = Arc::downgrade(self);
        let sink = Arc::new(move |event: PeerEvent| {
            if let Some(this) = this.upgrade() {
                this.event(event);
            }
        });
        let cluster = local.cluster;
        let timeouts = Timeouts::new(shared.election_ms.load(Ordering::Relaxed));
        let book = self.book.clone();
        let peers = Peers::start(io.clone(), local, book, listen, sink, timeouts).await?;
        let _ = self.peers.set(peers);
        self.membership(&root);
        if !self.is_registered(&root) {
            let task = poll_member_list(Arc::downgrade(self), io.clone(), cluster, ask, timeouts);
            io.tasks.spawn("peer-roster", TaskKind::Shared, Box::pin(task));
        }
        Ok(())
    }

    fn fill_book(&self, root: &ClusterState) {
        let mut book = lock(&self.book);
        for member in root.members.values() {
            book.add(member.id, member.incarnation);
        }
        if !root.members.is_empty() {
            book.admit_unknown(false);
        }
        if self.is_registered(root) {
            book.retain(|id| root.members.contains_key(&id));
        }
        for removed in &root.removed {
            book.remove(*removed);
        }
        book.set_cluster_version(root.version);
        book.set_roster(root.members.values());
        book.replaceable = identity::replaceable_members(root);
    }

    /// Applies a new membership: dials members that are new or have moved, and disconnects removed
    /// ones.
    pub fn membership(&self, root: &ClusterState) {
        self.fill_book(root);
        let Some(peers) = self.peers.get() else { return };
        peers.recheck_inbound();
        let mut known = lock(&self.known);
        for member in root.members.values() {
            self.reach(peers, &mut known, member.id, &member.peer_urls);
        }
        // A known peer that is missing from the applied membership is not necessarily gone. It may
        // have been added recently, and this member may know it only from another member's list. So
        // drop such a peer only if it is marked as removed, or if the applied membership is recent
        // enough to trust. The membership is recent enough once it contains this member's own data
        // directory ID.
        let is_gone = |id: &&NodeId| {
            !root.members.contains_key(id)
                && (self.is_registered(root) || root.removed.contains(id))
        };
        let gone: Vec<NodeId> = known.keys().filter(is_gone).copied().collect();
        for id in gone {
            peers.remove_peer(id);
            known.remove(&id);
            lock(&self.advertised).remove(&id);
            lock(&self.refusals).retain(|(peer, _), _| *peer != id);
            if let Some(shared) = self.shared.get().and_then(Weak::upgrade) {
                F::observe(&shared, Observation::PeerRemoved(id));
            }
        }
    }

    fn reach(&self, peers: &Peers, known: &mut Known, id: NodeId, urls: &[String]) {
        let mut addrs: Vec<String> = urls.iter().map(|url| address_of(url)).collect();
        for advertised in lock(&self.advertised).get(&id).into_iter().flatten() {
            if !addrs.contains(advertised) {
                addrs.push(advertised.clone());
            }
        }
        if id != self.node && known.get(&id) != Some(&addrs) {
            peers.set_peer(id, addrs.clone());
            known.insert(id, addrs);
        }
    }

    /// Takes `members`, a member list received from a peer, and adds those members that this member
    /// does not know yet. Members that are already known, or known to be removed, are left
    /// unchanged.
    fn add_unknown_members(&self, members: &[Member]) {
        let Some(peers) = self.peers.get() else { return };
        let mut known = lock(&self.known);
        for member in members {
            let mut book = lock(&self.book);
            if !book.is_known(member.id) && !book.is_removed(member.id) {
                book.add(member.id, None);
                drop(book);
                self.reach(peers, &mut known, member.id, &member.peer_urls);
            }
        }
    }

    /// Returns whether the cluster has registered this member's data directory, that is, whether
    /// the applied membership contains its incarnation.
    fn is_registered(&self, root: &ClusterState) -> bool {
        root.members.get(&self.node).is_some_and(|member| member.incarnation.is_some())
    }

    /// Returns whether this member may hold acknowledged writes, and so cannot be outvoted.
    fn has_acknowledged(&self, shared: &Shared<F>) -> bool {
        let directory = self.directory.get().copied().unwrap_or_default();
        identity::has_acknowledged(&lock(&shared.root), self.node, directory)
    }

    /// Sends a message to a peer without blocking. The message may be dropped.
    pub fn send(&self, to: NodeId, message: NodeMessage) {
        self.send_all(to, [message]);
    }

    /// Like `send`, for messages that should leave in one write.
    pub(crate) fn send_all(&self, to: NodeId, messages: impl IntoIterator<Item = NodeMessage>) {
        let Some(peers) = self.peers.get() else { return };
        let frames = messages.into_iter().map(|message| {
            self.note_sent(&message);
            match message {
                NodeMessage::Raft(messages) => PeerFrame::Raft(messages),
                other => PeerFrame::Node(encode(&other)),
            }
        });

        peers.send_all(to, frames);
    }

    /// Sends a message that is not latency-sensitive, such as a snapshot chunk.
    pub fn send_bulk(&self, to: NodeId, message: NodeMessage) {
        if let Some(peers) = self.peers.get() {
            peers.send_bulk(to, PeerFrame::Node(encode(&message)));
        }
    }

    /// Closes the connections to a peer whose messages the core has rejected. The next handshake
    /// gives the peer the reason.
    pub fn refuse(&self, peer: NodeId, refusal: NotAdmitted) {
        tracing::warn!(
            "remote-peer-id" = %peer,
            refusal = ?refusal,
            "rejected messages from a peer that was removed from the cluster or whose data \
             directory was replaced"
        );
        if let Some(peers) = self.peers.get() {
            peers.remove_peer(peer);
            let addrs = lock(&self.known).get(&peer).cloned();
            if let Some(addrs) = addrs {
                peers.set_peer(peer, addrs);
            }
        }
    }

    /// Returns the release that a peer reported in its last handshake.
    pub fn release(&self, peer: NodeId) -> Option<Release> {
        lock(&self.book).release(peer).cloned()
    }

    pub fn is_stopping(&self, peer: NodeId) -> bool {
        lock(&self.stopping).get(&peer) == Some(&true)
    }

    /// Returns the transport, or `None` before `start`.
    pub fn peers(&self) -> Option<&Peers> {
        self.peers.get()
    }
    /// Returns the connection state and counters of every peer.
    pub fn now(&self) -> BTreeMap<NodeId, PeerStatus> {
        let Some(peers) = self.peers.get() else { return BTreeMap::new() };
        let counters = peers.counters().into_iter();
        counters
            .map(|(id, counters)| (id, PeerStatus { counters, is_up: peers.is_up(id) }))
            .collect()
    }
    /// Returns the latest refusal by either side, for each peer that has not connected since.
    pub fn refusals(&self) -> BTreeMap<(NodeId, RefusedBy), Refusal> {
        lock(&self.refusals).clone()
    }
    /// Returns when this member last refused a caller that is neither a peer nor a removed member.
    pub fn last_unknown_call(&self) -> Option<Mono> {
        *lock(&self.unknown_call)
    }
    /// Any caller can claim an ID, so a refusal counts only for a known peer that is not connected.
    fn note_refusal(&self, peer: NodeId, by: RefusedBy, refusal: &Refusal, now: Mono) {
        let known = lock(&self.known);
        let mut refusals = lock(&self.refusals);
        if known.contains_key(&peer) && self.peers.get().is_some_and(|peers| !peers.is_up(peer)) {
            refusals.insert((peer, by), refusal.clone());
            // A peer that knows itself to be the old copy has settled which side is wrong.
            if let Some(Refusal::OlderCopy { .. }) = refusals.get(&(peer, RefusedBy::Peer)) {
                refusals.remove(&(peer, RefusedBy::Us));
            }
        } else if !known.contains_key(&peer) && !matches!(refusal, Refusal::RemovedMember { .. }) {
            *lock(&self.unknown_call) = Some(now);
        }
    }
    /// Stops the transport and closes all peer connections.
    pub fn stop(&self) {
        if let Some(peers) = self.peers.get() {
            peers.stop();
        }
    }

    /// Returns the ID of the peer's data directory from the membership, or `Incarnation::default()`
    /// if the peer has not published one yet. The handshake rejects a connection that claims to be
    /// the peer but has another ID.
    fn incarnation(&self, peer: NodeId) -> Incarnation {
        lock(&self.book).published(peer).unwrap_or_default()
    }

    /// Handles a transport event. Called from the transport's tasks.
    fn event(&self, event: PeerEvent) {
        let Some(shared) = self.shared.get().and_then(Weak::upgrade) else { return };
        if let PeerEvent::Refused { peer, by, refusal, .. } = &event {
            self.note_refusal(*peer, *by, refusal, shared.io.clock.now());
            self.act_on_copies(&shared, *by, refusal);
        }
        match event {
            PeerEvent::Frame { from, frame } => {
                let message = match frame {
                    PeerFrame::Raft(messages) => NodeMessage::Raft(messages),
                    PeerFrame::Node(bytes) => match NodeMessage::decode(&bytes) {
                        Ok(message) => message,
                        Err(error) => {
                            tracing::warn!(
                                "remote-peer-id" = %from,
                                %error,
                                "dropped a peer message that cannot be decoded"
                            );
                            return;
                        }
                    },
                    PeerFrame::Ping(_) | PeerFrame::Pong { .. } | PeerFrame::DialBack(_) => return,
                };
                self.note_received(&message);
                if let NodeMessage::Candidacy(candidacy) = &message {
                    lock(&self.stopping).insert(from, candidacy.is_stopping);
                }
                let incarnation = self.incarnation(from);
                let action = Action::Frame { from, incarnation, message };
                let _ = shared.core.try_send(action, INBOX_MAX);
            }
            PeerEvent::Up { peer } => {
                tracing::info!("remote-peer-id" = %peer, "peer became active");
                lock(&self.book).accepted_by(peer);
                lock(&self.stopping).remove(&peer);
                lock(&self.refusals).retain(|(id, _), _| *id != peer);
                if let Some(release) = self.release(peer) {
                    shared.core.send(Action::PeerSupports { peer, version: release.supported });
                }
                shared.core.send(Action::PeerUp { peer });
            }
            PeerEvent::Down { peer } => {
                tracing::warn!("remote-peer-id" = %peer, "peer became inactive");
                F::observe(&shared, Observation::PeerDown(peer));
                shared.core.send(Action::PeerDown { peer });
            }
            PeerEvent::Unreachable { peer } | PeerEvent::BulkLost { peer } => {
                shared.core.send(Action::Unreachable { peer });
            }
            PeerEvent::RoundTrip { peer, took, clock_apart } => {
                F::observe(&shared, Observation::RoundTrip(peer, took, clock_apart));
            }
            PeerEvent::Met { peer, peer_urls } => {
                if let Some(peers) = self.peers.get() {
                    let root = lock(&shared.root).clone();
                    let mut known = lock(&self.known);
                    if let Some(member) = root.members.get(&peer) {
                        let advertised =
                            peer_urls.iter().take(ADVERTISED_MAX).map(|url| address_of(url));
                        lock(&self.advertised).insert(peer, advertised.collect());
                        self.reach(peers, &mut known, peer, &member.peer_urls);
                    } else if known.len() < root.members.len() + AHEAD_MAX {
                        self.reach(peers, &mut known, peer, &peer_urls);
                    }
                }
            }
            PeerEvent::Refused { by: RefusedBy::Peer, refusal, peer, .. } => match refusal {
                Refusal::IncarnationMismatch { id, .. }
                    if id == self.node
                        && !self.has_acknowledged(&shared)
                        && self.majority_refuses(peer, &refusal, shared.io.clock.now()) =>
                {
                    F::observe(&shared, Observation::DirectoryRefused(peer));
                    shared.end(ExitReason::IncarnationRefused);
                }
                Refusal::RemovedMember { id } if id == self.node => {
                    let agreed = self.majority_refuses(peer, &refusal, shared.io.clock.now());
                    if agreed {
                        tracing::error!(
                            "remote-peer-id" = %peer,
                            "local-member-id" = %self.node,
                            "the member has been permanently removed from the cluster"
                        );
                    }
                    // Do not stop here, but let the core decide when. Other members may not know
                    // yet that the removal is committed, and the core keeps this member running
                    // while they need it.
                    shared.core.send(Action::RemovalReported { by: peer, agreed });
                }
                _ => {}
            },
            PeerEvent::Refused { .. } => {}
        }
    }

    /// Records that `peer` rejected this member's identity, and returns whether a majority of the
    /// other members have done so. A single peer may be wrong.
    fn majority_refuses(&self, peer: NodeId, refusal: &Refusal, now: Mono) -> bool {
        let majority = lock(&self.book).refused_by(self.node, peer);
        if !majority && let Some(left_out) = self.refusal_log_limit.due_at(&peer.to_string(), now) {
            tracing::warn!(
                "remote-peer-id" = %peer,
                "local-member-id" = %self.node,
                error = %refusal,
                "left-out" = left_out,
                "a peer rejected this member, reporting that this member was removed from the \
                 cluster or that its data directory was replaced. This member will stop if most of \
                 the other members also reject it"
            );
        }
        majority
    }
}

/// Requests the member list from other members once a second, to learn of peers that this member
/// does not know yet. Ends once the applied membership contains this member's data directory ID.
async fn poll_member_list<F: Frontend>(
    this: Weak<Streams<F>>,
    io: Io,
    cluster: ClusterId,
    ask: Vec<String>,
    timeouts: Timeouts,
) {
    loop {
        let Some(streams) = this.upgrade() else { return };
        let Some(shared) = streams.shared.get().and_then(Weak::upgrade) else { return };
        if streams.is_registered(&lock(&shared.root)) {
            return;
        }
        let known: Vec<String> = lock(&streams.known).values().flatten().cloned().collect();
        for addr in ask.iter().chain(&known) {
            if let Ok(list) = roster::ask(&io, addr, timeouts).await
                && list.cluster == cluster
                && !list.members.is_empty()
            {
                streams.add_unknown_members(&list.members);
                break;
            }
        }
        drop(streams);
        biased_select! {
            () = shared.stopping() => return,
            () = io.clock.sleep_until(io.clock.now() + ASK_EVERY) => {},
        }
    }
}

fn encode(message: &NodeMessage) -> Bytes {
    let mut out = BytesMut::new();
    message.encode(&mut out);
    out.freeze()
}

/// The connection state and transport counters of one peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerStatus {
    /// The traffic to and from the peer.
    pub counters: PeerCounters,
    /// Whether the connection is up.
    pub is_up: bool,
}

#[cfg(test)]
mod tests;
