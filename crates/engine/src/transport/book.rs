//! The peers that this member accepts, and the peers that have refused it. This module does no I/O,
//! so the simulator can run it without the rest of the transport.
//!
//! `PeerBook` records only members of the cluster, so an unknown peer cannot add anything to it.
//! It holds no addresses to dial. `handshake` consults it to decide whether to accept a peer.

use super::hello::{DirectoryMark, Hello};
use crate::cluster::membership::cluster_id;
use crate::identity::{History, tags};
use crate::types::version::{ClusterVersion, QUORATE_VERSION};
use crate::types::{ClusterId, Incarnation, Member, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// What this member knows about one peer's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Known {
    /// The random ID of the peer's data directory, if the peer has published it in the root group.
    published: Option<Incarnation>,
    /// The hash of the peer's data directory ID, as the peer sent it when this member first dialed
    /// it. The hash identifies the peer until the peer publishes the ID itself in the root group.
    pinned: Option<DirectoryMark>,
}

/// The build that a peer runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Release {
    /// The release's version number, for example `0.2.0`.
    pub name: String,
    /// The newest cluster version that the release supports.
    pub supported: ClusterVersion,
}

impl Release {
    /// Returns the release that this member runs.
    pub fn own() -> Release {
        Release { name: QUORATE_VERSION.to_string(), supported: ClusterVersion::LATEST }
    }
}

/// Maximum length of a peer's release name, which appears in metrics and on terminals. Real version
/// numbers are far shorter.
const RELEASE_NAME_MAX: usize = 32;

/// What the handshake needs to know about the cluster's members. The runtime updates it as
/// membership changes are applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerBook {
    known: BTreeMap<NodeId, Known>,
    removed: BTreeSet<NodeId>,
    admits_unknown: bool,
    /// The member list to send to members that are about to join.
    roster: Vec<Member>,
    /// Peers that have refused this member because it was removed or its disk was wiped, and that
    /// have not accepted it since.
    refused_by: BTreeSet<NodeId>,
    cluster_version: ClusterVersion,
    /// The release of each member, as of the last handshake in which this member dialed it.
    releases: BTreeMap<NodeId, Release>,
    pub(crate) history: History,
    /// See `identity::replaceable_members`.
    pub(crate) replaceable: Vec<NodeId>,
}

impl PeerBook {
    /// Creates a `PeerBook` that knows no peers.
    pub fn new() -> PeerBook {
        PeerBook::default()
    }

    /// Adds or updates a member, and clears any record that it was removed. `published` is the ID
    /// of the member's data directory, if the member has published it. From then on, that ID
    /// identifies the member, instead of the hash that `pin` recorded.
    pub fn add(&mut self, id: NodeId, published: Option<Incarnation>) {
        self.removed.remove(&id);
        let known = self.known.entry(id).or_default();
        known.published = published;
        if published.is_some() {
            known.pinned = None;
        }
    }

    /// Marks a member as removed. Its connections are then refused with `Refusal::RemovedMember`.
    pub fn remove(&mut self, id: NodeId) {
        self.known.remove(&id);
        self.refused_by.remove(&id);
        self.releases.remove(&id);
        self.history.forget(id);
        self.removed.insert(id);
    }

    /// Forgets all peers for which `is_member` is false. A joining member starts with a member list
    /// fetched from a peer, and calls this once it has a newer membership.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.known.retain(|id, _| is_member(*id));
        self.refused_by.retain(|id| is_member(*id));
        self.releases.retain(|id, _| is_member(*id));
    }

    /// Sets the cluster version. Peers whose release does not support it are refused.
    pub fn set_cluster_version(&mut self, version: ClusterVersion) {
        self.cluster_version = version;
    }
    /// Returns the cluster version that peers must support.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    /// Records which release a member runs. `hello` must be the member's reply to being dialed at
    /// its peer URL.
    pub fn note_release(&mut self, hello: &Hello) {
        let is_of_name = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        let name = hello.server_version.chars().take_while(is_of_name).take(RELEASE_NAME_MAX);
        let supported = ClusterVersion(hello.protocol_version);
        self.releases.insert(hello.from, Release { name: name.collect(), supported });
    }
    /// Returns the release that a member last reported, if any.
    pub fn release(&self, id: NodeId) -> Option<&Release> {
        self.releases.get(&id)
    }

    /// Returns a cluster version that the member is known to support.
    pub(super) fn supported_by(&self, id: NodeId) -> ClusterVersion {
        self.release(id)
            .map(|release| release.supported)
            .unwrap_or_default()
            .max(self.cluster_version)
    }

    /// Adds this member's history to a hello, if its recipient `supports` that.
    pub(super) fn with_history(&self, mut hello: Hello, supports: ClusterVersion) -> Hello {
        if supports >= tags::SINCE {
            self.history.introduce(&mut hello.server_version);
            self.history.report_runs(hello.to, &mut hello.server_version);
        }
        hello
    }

    /// Sets whether to accept unknown peers without proof of identity. Removed members are still
    /// refused. A joining member needs this if it could not fetch the member list.
    pub fn admit_unknown(&mut self, admit: bool) {
        self.admits_unknown = admit;
    }
    /// Returns whether peers that are not known members are accepted without proof of identity.
    pub fn admits_unknown(&self) -> bool {
        self.admits_unknown
    }

    /// Sets the member list to send to joining members. The members' secret incarnations are
    /// stripped from it.
    pub fn set_roster<'a>(&mut self, members: impl IntoIterator<Item = &'a Member>) {
        let row = |member: &Member| Member { incarnation: None, ..member.clone() };
        self.roster = members.into_iter().map(row).collect();
    }

    /// Returns the member list for joining members, without incarnations.
    pub fn roster(&self) -> &[Member] {
        &self.roster
    }

    pub(super) fn is_new_learner(&self, id: NodeId) -> bool {
        self.published(id).is_none()
            && self.roster().iter().any(|member| member.id == id && member.is_learner)
    }

    /// Returns whether `cluster` had one initial member. Its ID is a hash of those members' IDs.
    pub(super) fn began_with_one_member(&self, cluster: ClusterId) -> bool {
        self.known.keys().chain(&self.removed).any(|id| cluster_id([*id]) == cluster)
    }

    /// Returns whether `id` is a current member.
    pub fn is_known(&self, id: NodeId) -> bool {
        self.known.contains_key(&id)
    }

    /// Returns whether `id` was removed from the cluster.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the incarnation that a member has published. It is a secret that only members know.
    pub fn published(&self, id: NodeId) -> Option<Incarnation> {
        self.known.get(&id)?.published
    }

    /// Returns the hash of the data directory ID that the peer must present, or `None` if the peer
    /// has neither published its ID nor been dialed yet.
    pub fn expected(&self, id: NodeId) -> Option<DirectoryMark> {
        let known = self.known.get(&id)?;
        known.published.map(DirectoryMark::of).or(known.pinned)
    }

    /// Records the data directory that a member presented when it was dialed at its peer URL. Later
    /// connections from that member must present the same directory. Does nothing if the member's
    /// directory is already known.
    pub fn pin(&mut self, id: NodeId, directory: DirectoryMark) {
        if let Some(known) = self.known.get_mut(&id)
            && known.published.is_none()
        {
            known.pinned.get_or_insert(directory);
        }
    }

    /// Records that `peer` has refused this member (`me`) as a member that was removed or whose
    /// disk was wiped. Returns true once a majority of the other members have refused this member.
    /// A single peer may be mistaken or an impostor, but a majority shows that the cluster has
    /// agreed.
    pub fn refused_by(&mut self, me: NodeId, peer: NodeId) -> bool {
        if self.is_known(peer) {
            self.refused_by.insert(peer);
        }
        let others = self.known.keys().filter(|id| **id != me).count();
        self.refused_by.len() > others / 2
    }

    /// Records that `peer` has accepted this member, which cancels its earlier refusal.
    pub fn accepted_by(&mut self, peer: NodeId) {
        self.refused_by.remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn book(ids: impl IntoIterator<Item = u64>) -> PeerBook {
        let mut book = PeerBook::new();
        ids.into_iter().for_each(|id| book.add(NodeId(id), None));
        book
    }

    #[test]
    fn a_directory_is_held_to_until_the_log_says_otherwise() {
        let (peer, [first, second]) = (NodeId(2), [Incarnation(5), Incarnation(6)]);
        let mut book = book([2]);
        book.pin(peer, DirectoryMark::of(first));
        book.pin(peer, DirectoryMark::of(second));
        assert_eq!(book.expected(peer), Some(DirectoryMark::of(first)), "the first word counts");
        book.add(peer, None);
        assert_eq!(
            book.expected(peer),
            Some(DirectoryMark::of(first)),
            "told again that it is a member"
        );
        book.add(peer, Some(second));
        book.pin(peer, DirectoryMark::of(first));
        assert_eq!(book.expected(peer), Some(DirectoryMark::of(second)));
        book.remove(peer);
        assert!(book.is_removed(peer));
        book.add(peer, None);
        assert_eq!((book.expected(peer), book.is_removed(peer)), (None, false), "added again");
    }

    #[test]
    fn the_history_is_sent_only_to_a_peer_that_is_known_to_support_it() {
        let (mut book, peer) = (book([2]), NodeId(2));
        book.history = History::new(crate::identity::Run::from_numbers([1, 7, 0, 0]), Vec::new());
        let local = crate::transport::LocalIdentity {
            cluster: ClusterId(1),
            node: peer,
            incarnation: Incarnation(1),
            server_version: "0.4.0".into(),
            peer_urls: Vec::new(),
        };
        let hello = local.hello(peer, crate::transport::StreamKind::Messages, 1);
        let sent = |book: &PeerBook| {
            book.with_history(hello.clone(), book.supported_by(peer)).server_version
        };
        assert_eq!(sent(&book), "0.4.0");
        book.note_release(&hello);
        assert_eq!(sent(&book), "0.4.0+process.7.0");
        book.note_release(&Hello { protocol_version: 3, ..hello.clone() });
        assert_eq!(sent(&book), "0.4.0");
        book.set_cluster_version(ClusterVersion::V4);
        assert_eq!(sent(&book), "0.4.0+process.7.0");
    }

    #[test]
    fn the_refusal_of_a_former_member_no_longer_counts() {
        let (me, former) = (NodeId(1), NodeId(2));
        let ways: [fn(&mut PeerBook, NodeId); 2] =
            [PeerBook::remove, |book, gone| book.retain(|id| id != gone)];
        for leave in ways {
            let mut book = book(1..=4);
            assert!(!book.refused_by(me, former));
            leave(&mut book, former);
            assert!(!book.refused_by(me, NodeId(3)), "one of two is no majority");
            assert!(book.refused_by(me, NodeId(4)));
        }
    }

    #[test]
    fn a_refusal_counts_when_most_of_the_others_agree() {
        let me = NodeId(1);
        for (others, needed) in [(1, 1), (2, 2), (3, 2), (4, 3), (6, 4)] {
            let mut book = book(1..=1 + others);
            for _ in 0..9 {
                assert!(!book.refused_by(me, NodeId(99)), "a stranger does not count");
            }
            for peer in 2..2 + needed {
                assert_eq!(book.refused_by(me, NodeId(peer)), peer == 1 + needed, "{others}");
            }
            book.accepted_by(NodeId(2));
            assert!(!book.refused_by(me, NodeId(3)), "one has changed its mind");
        }
    }
}
