//! The member's peers: from what the core wants sent to the transport's frames and back, and from
//! the membership to the addresses and identities the transport knows.
//!
//! A message that cannot be sent is dropped and the core is told that the peer is unreachable;
//! raft sends again. Frames for the core beyond `INBOX_MAX` are dropped too: a core that is that
//! far behind has its disk to thank for it, and more memory would not help.
//!
//! Whom to believe follows from the membership as applied here. A member that the cluster's log has
//! not bound to its data directory yet cannot know of those that came after it, nor prove who it is
//! to them; until it is bound it asks, once a second, who is in the cluster (`ask_around`).

use super::action::{Action, NotAdmitted};
use super::metrics::PeerNow;
use super::shared::{Ended, Shared, lock};
use crate::io::{Io, Mono, TaskKind, biased_select};
use crate::multiraft::root::RootState;
use crate::multiraft::wire::NodeMessage;
use crate::transport::allowance::Allowance;
use crate::transport::book::Release;
use crate::transport::{
    LocalIdentity, PeerBook, PeerEvent, PeerFrame, Peers, Refusal, RefusedBy, StartError, roster,
};
use crate::types::url::address_of;
use crate::types::{ClusterId, Incarnation, Member, NodeId};
use bytes::{Bytes, BytesMut};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

/// Actions that wait for the core while frames are still taken.
const INBOX_MAX: usize = 65_536;
/// Members that are dialed although the membership does not name them yet.
const AHEAD_MAX: usize = 16;
const ASK_EVERY: Duration = Duration::from_secs(1);

/// The addresses last given to the transport.
type Known = BTreeMap<NodeId, Vec<String>>;
/// Addresses that a member names beside those of the membership.
const TOLD_MAX: usize = 4;

/// See the module's documentation.
pub struct Streams {
    node: NodeId,
    book: Arc<Mutex<PeerBook>>,
    peers: OnceLock<Peers>,
    known: Mutex<Known>,
    /// Where members say that they are, as long as the membership says something else: one that was
    /// moved can be dialed before anybody has updated it, and two of three are a quorum again.
    told: Mutex<Known>,
    shared: OnceLock<Weak<Shared>>,
    /// Lines in the log about peers that refuse this member.
    refusals_told: Allowance,
    /// Peers refused for having another initial state, until a connection to them succeeds.
    mismatched: Mutex<BTreeSet<NodeId>>,
}

impl Streams {
    pub fn new(node: NodeId) -> Arc<Streams> {
        Arc::new(Streams {
            node,
            book: Arc::default(),
            peers: OnceLock::new(),
            known: Mutex::default(),
            told: Mutex::default(),
            shared: OnceLock::new(),
            refusals_told: Allowance::new(10 * ASK_EVERY, 10, 1),
            mismatched: Mutex::default(),
        })
    }

    /// Listens for peers and dials those of the membership. `ask` are addresses (`host:port`) where
    /// the operator expects other members.
    pub async fn start(
        self: &Arc<Self>,
        io: Io,
        local: LocalIdentity,
        listen: Vec<String>,
        ask: Vec<String>,
        shared: &Arc<Shared>,
    ) -> Result<(), StartError> {
        let _ = self.shared.set(Arc::downgrade(shared));
        let root = lock(&shared.root).clone();
        self.fill_book(&root);
        // About to join, and nobody to ask: whoever comes first is believed.
        lock(&self.book).admit_unknown(root.members.is_empty() && ask.is_empty());
        let this = Arc::downgrade(self);
        let sink = Arc::new(move |event: PeerEvent| {
            if let Some(this) = this.upgrade() {
                this.event(event);
            }
        });
        let cluster = local.cluster;
        let peers = Peers::start(io.clone(), local, self.book.clone(), listen, sink).await?;
        let _ = self.peers.set(peers);
        self.membership(&root);
        if !self.is_bound(&root) {
            let task = ask_around(Arc::downgrade(self), io.clone(), cluster, ask);
            io.tasks.spawn("peer-roster", TaskKind::Shared, Box::pin(task));
        }
        Ok(())
    }

    fn fill_book(&self, root: &RootState) {
        let mut book = lock(&self.book);
        for member in root.members.values() {
            book.add(member.id, member.incarnation);
        }
        if !root.members.is_empty() {
            book.admit_unknown(false);
        }
        if self.is_bound(root) {
            book.retain(|id| root.members.contains_key(&id));
        }
        for removed in &root.removed {
            book.remove(*removed);
        }
        book.set_cluster_version(root.version);
        book.set_roster(root.members.values());
    }

    /// The membership has changed: dial who is new or has moved, let go of who was removed.
    pub fn membership(&self, root: &RootState) {
        self.fill_book(root);
        let Some(peers) = self.peers.get() else { return };
        peers.look_again();
        let mut known = lock(&self.known);
        for member in root.members.values() {
            self.reach(peers, &mut known, member.id, &member.peer_urls);
        }
        // What was only heard of counts for as long as nothing better is known.
        let is_gone = |id: &&NodeId| {
            !root.members.contains_key(id) && (self.is_bound(root) || root.removed.contains(id))
        };
        let gone: Vec<NodeId> = known.keys().filter(is_gone).copied().collect();
        for id in gone {
            peers.remove_peer(id);
            known.remove(&id);
            lock(&self.told).remove(&id);
            if let Some(shared) = self.shared.get().and_then(Weak::upgrade) {
                shared.metrics.forget(id);
            }
        }
    }

    fn reach(&self, peers: &Peers, known: &mut Known, id: NodeId, urls: &[String]) {
        let mut addrs: Vec<String> = urls.iter().map(|url| address_of(url)).collect();
        for told in lock(&self.told).get(&id).into_iter().flatten() {
            if !addrs.contains(told) {
                addrs.push(told.clone());
            }
        }
        if id != self.node && known.get(&id) != Some(&addrs) {
            peers.set_peer(id, addrs.clone());
            known.insert(id, addrs);
        }
    }

    /// Another member has said who is in the cluster. What this one has applied counts for more.
    fn heard_of(&self, members: &[Member]) {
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

    /// Whether the cluster's log, as applied here, has bound this member to its data directory.
    fn is_bound(&self, root: &RootState) -> bool {
        root.members.get(&self.node).is_some_and(|member| member.incarnation.is_some())
    }

    pub fn send(&self, to: NodeId, message: NodeMessage) {
        let Some(peers) = self.peers.get() else { return };
        let frame = match message {
            NodeMessage::Raft(messages) => PeerFrame::Raft(messages),
            other => PeerFrame::Node(encode(&other)),
        };
        peers.send(to, frame);
    }

    /// For what may take its time: chunks of a raft snapshot.
    pub fn send_bulk(&self, to: NodeId, message: NodeMessage) {
        if let Some(peers) = self.peers.get() {
            peers.send_bulk(to, PeerFrame::Node(encode(&message)));
        }
    }

    /// The core takes no frames of this peer: its streams end, and the handshake tells it why.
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

    /// The release of a peer, as of the last time that it answered.
    pub fn release(&self, peer: NodeId) -> Option<Release> {
        lock(&self.book).release(peer).cloned()
    }

    pub fn peers(&self) -> Option<&Peers> {
        self.peers.get()
    }
    /// Every peer as the transport sees it.
    pub fn now(&self) -> BTreeMap<NodeId, PeerNow> {
        let Some(peers) = self.peers.get() else { return BTreeMap::new() };
        let counters = peers.counters().into_iter();
        counters.map(|(id, counters)| (id, PeerNow { counters, is_up: peers.is_up(id) })).collect()
    }
    /// The current members whose initial state differs from this member's.
    pub(super) fn mismatched_peers(&self) -> Vec<NodeId> {
        let mismatched = lock(&self.mismatched).clone();
        let known = lock(&self.known);
        mismatched.into_iter().filter(|id| known.contains_key(id)).collect()
    }
    pub fn stop(&self) {
        if let Some(peers) = self.peers.get() {
            peers.stop();
        }
    }

    /// As agreed, for nobody else speaks on the peer's streams; none while that is open.
    fn incarnation(&self, peer: NodeId) -> Incarnation {
        lock(&self.book).published(peer).unwrap_or_default()
    }

    /// Called from the transport's tasks.
    fn event(&self, event: PeerEvent) {
        let Some(shared) = self.shared.get().and_then(Weak::upgrade) else { return };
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
                    PeerFrame::Ping(_) | PeerFrame::Pong { .. } => return,
                };
                let incarnation = self.incarnation(from);
                let action = Action::Frame { from, incarnation, message };
                let _ = shared.core.try_send(action, INBOX_MAX);
            }
            PeerEvent::Up { peer } => {
                tracing::info!("remote-peer-id" = %peer, "peer became active");
                lock(&self.book).accepted_by(peer);
                lock(&self.mismatched).remove(&peer);
                if let Some(release) = self.release(peer) {
                    shared.core.send(Action::PeerSupports { peer, version: release.supported });
                }
                shared.core.send(Action::PeerUp { peer });
            }
            PeerEvent::Down { peer } => {
                tracing::warn!("remote-peer-id" = %peer, "peer became inactive");
                shared.metrics.disconnected(peer);
                shared.core.send(Action::PeerDown { peer });
            }
            PeerEvent::Unreachable { peer } | PeerEvent::BulkLost { peer } => {
                shared.core.send(Action::Unreachable { peer });
            }
            PeerEvent::RoundTrip { peer, took, clock_apart } => {
                shared.metrics.round_trip(peer, took);
                shared.telling.round_trip(peer, took, clock_apart);
            }
            PeerEvent::Met { peer, peer_urls } => {
                if let Some(peers) = self.peers.get() {
                    let root = lock(&shared.root).clone();
                    let mut known = lock(&self.known);
                    if let Some(member) = root.members.get(&peer) {
                        let told = peer_urls.iter().take(TOLD_MAX).map(|url| address_of(url));
                        lock(&self.told).insert(peer, told.collect());
                        self.reach(peers, &mut known, peer, &member.peer_urls);
                    } else if known.len() < root.members.len() + AHEAD_MAX {
                        self.reach(peers, &mut known, peer, &peer_urls);
                    }
                }
            }
            PeerEvent::Refused { by: RefusedBy::Peer, refusal, peer, .. } => match refusal {
                Refusal::IncarnationMismatch { id, .. }
                    if id == self.node
                        && self.most_refuse(peer, &refusal, shared.io.clock.now()) =>
                {
                    tracing::error!(
                        "remote-peer-id" = %peer,
                        "local-member-id" = %self.node,
                        "this member's data directory is not the one registered with the cluster, \
                         so its disk was wiped or replaced. Remove the member, add it again, and \
                         start it with an empty data directory and --initial-cluster-state \
                         existing"
                    );
                    shared.end(Ended::IncarnationRefused);
                }
                Refusal::RemovedMember { id } if id == self.node => {
                    let agreed = self.most_refuse(peer, &refusal, shared.io.clock.now());
                    if agreed {
                        tracing::error!(
                            "remote-peer-id" = %peer,
                            "local-member-id" = %self.node,
                            "the member has been permanently removed from the cluster"
                        );
                    }
                    // It goes once nobody depends on what it alone knows.
                    shared.core.send(Action::ToldRemoved { by: peer, agreed });
                }
                _ => {}
            },
            PeerEvent::Refused { refusal: Refusal::InitialStateMismatch { id, .. }, .. } => {
                lock(&self.mismatched).insert(id);
            }
            PeerEvent::Refused { .. } => {}
        }
    }

    /// Whether most of the other members refuse this one for what it is. One alone may be mistaken.
    fn most_refuse(&self, peer: NodeId, refusal: &Refusal, now: Mono) -> bool {
        let most = lock(&self.book).refused_by(self.node, peer);
        if !most && self.refusals_told.take(now, &peer.to_string()).is_some() {
            tracing::warn!(
                "remote-peer-id" = %peer,
                "local-member-id" = %self.node,
                error = %refusal,
                "a peer rejected this member, reporting that this member was removed or that its \
                 data directory was replaced. This member will stop if most of the other members \
                 also reject it"
            );
        }
        most
    }
}

/// See the module's documentation. Ends once the cluster has bound this member.
async fn ask_around(this: Weak<Streams>, io: Io, cluster: ClusterId, ask: Vec<String>) {
    loop {
        let Some(streams) = this.upgrade() else { return };
        let Some(shared) = streams.shared.get().and_then(Weak::upgrade) else { return };
        if streams.is_bound(&lock(&shared.root)) {
            return;
        }
        let known: Vec<String> = lock(&streams.known).values().flatten().cloned().collect();
        for addr in ask.iter().chain(&known) {
            if let Ok(told) = roster::ask(&io, addr).await
                && told.cluster == cluster
                && !told.members.is_empty()
            {
                streams.heard_of(&told.members);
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
