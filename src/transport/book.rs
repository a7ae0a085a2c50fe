//! Whom this member would talk to, and what others have said of this member itself. Pure: the
//! simulator's first tier runs it too.
//!
//! Promises: it knows whom the membership names, and nobody else; what a stranger says leaves
//! nothing here. It does not judge (`handshake` does), nor does it know addresses.

use super::handshake::{Hello, Mark};
use crate::types::version::{ClusterVersion, QUORATE_VERSION};
use crate::types::{Incarnation, Member, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// What is known of one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Known {
    /// As the cluster has agreed on it.
    published: Option<Incarnation>,
    /// As it was met at its own address, while nothing was published.
    pinned: Option<Mark>,
}

/// The build that a peer runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Release {
    /// For example `0.2.0`.
    pub name: String,
    /// The newest cluster version that it supports.
    pub supported: ClusterVersion,
}

impl Release {
    /// This build.
    pub fn own() -> Release {
        Release { name: QUORATE_VERSION.to_string(), supported: ClusterVersion::LATEST }
    }
}

/// Far more than a version number needs. The name ends up in metrics and on terminals.
const RELEASE_NAME_MAX: usize = 32;

/// See the module's documentation. The node keeps it up to date as membership is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerBook {
    known: BTreeMap<NodeId, Known>,
    removed: BTreeSet<NodeId>,
    admits_unknown: bool,
    /// For those who ask before they belong here.
    roster: Vec<Member>,
    /// Who refuses this member for what it is, and has not taken it since.
    refused_by: BTreeSet<NodeId>,
    cluster_version: ClusterVersion,
    /// As of the last time that each member answered at its own address.
    releases: BTreeMap<NodeId, Release>,
}

impl PeerBook {
    pub fn new() -> PeerBook {
        PeerBook::default()
    }

    /// A member, with its incarnation once that is published. Takes back a removal (a re-added
    /// id). A published incarnation replaces a pinned directory.
    pub fn add(&mut self, id: NodeId, published: Option<Incarnation>) {
        self.removed.remove(&id);
        let known = self.known.entry(id).or_default();
        known.published = published;
        if published.is_some() {
            known.pinned = None;
        }
    }

    /// No member any more: it is refused, and told why.
    pub fn remove(&mut self, id: NodeId) {
        self.known.remove(&id);
        self.refused_by.remove(&id);
        self.releases.remove(&id);
        self.removed.insert(id);
    }

    /// Lets go of everybody that is not in the membership, as of one that is newer than what was
    /// only heard of.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.known.retain(|id, _| is_member(*id));
        self.refused_by.retain(|id| is_member(*id));
        self.releases.retain(|id, _| is_member(*id));
    }

    /// Peers whose release does not support it are refused.
    pub fn set_cluster_version(&mut self, version: ClusterVersion) {
        self.cluster_version = version;
    }
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    /// Remembers the release of a member that has answered at its own address.
    pub fn note_release(&mut self, hello: &Hello) {
        let is_of_name = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        let name = hello.server_version.chars().take_while(is_of_name).take(RELEASE_NAME_MAX);
        let supported = ClusterVersion(hello.protocol_version);
        self.releases.insert(hello.from, Release { name: name.collect(), supported });
    }
    pub fn release(&self, id: NodeId) -> Option<&Release> {
        self.releases.get(&id)
    }

    /// Whether an id that is neither a member nor removed may talk without a proof. For a member
    /// that is about to join and has nobody to ask who is in the cluster.
    pub fn admit_unknown(&mut self, admit: bool) {
        self.admits_unknown = admit;
    }
    pub fn admits_unknown(&self) -> bool {
        self.admits_unknown
    }

    /// The membership as those are told who are about to join: without incarnations.
    pub fn set_roster<'a>(&mut self, members: impl IntoIterator<Item = &'a Member>) {
        let row = |member: &Member| Member { incarnation: None, ..member.clone() };
        self.roster = members.into_iter().map(row).collect();
    }

    pub fn roster(&self) -> &[Member] {
        &self.roster
    }

    pub fn is_known(&self, id: NodeId) -> bool {
        self.known.contains_key(&id)
    }

    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    /// The incarnation that the cluster has agreed on: known to members, and to nobody else.
    pub fn published(&self, id: NodeId) -> Option<Incarnation> {
        self.known.get(&id)?.published
    }

    /// The directory that the peer must have, if any is fixed.
    pub fn expected(&self, id: NodeId) -> Option<Mark> {
        let known = self.known.get(&id)?;
        known.published.map(Mark::of).or(known.pinned)
    }

    /// A member was met at its own address: if nothing is known of its directory, this is it from
    /// now on.
    pub fn pin(&mut self, id: NodeId, directory: Mark) {
        if let Some(known) = self.known.get_mut(&id)
            && known.published.is_none()
        {
            known.pinned.get_or_insert(directory);
        }
    }

    /// `peer` says that member `me`, which this is, was removed or has lost its disk. True when most
    /// of the other members say so: they cannot have agreed on it without knowing it, and one alone
    /// may be mistaken, or be somebody else.
    pub fn refused_by(&mut self, me: NodeId, peer: NodeId) -> bool {
        if self.is_known(peer) {
            self.refused_by.insert(peer);
        }
        let others = self.known.keys().filter(|id| **id != me).count();
        self.refused_by.len() > others / 2
    }

    /// `peer` has taken this member for what it is.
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
        book.pin(peer, Mark::of(first));
        book.pin(peer, Mark::of(second));
        assert_eq!(book.expected(peer), Some(Mark::of(first)), "the first word counts");
        book.add(peer, None);
        assert_eq!(book.expected(peer), Some(Mark::of(first)), "told again that it is a member");
        book.add(peer, Some(second));
        book.pin(peer, Mark::of(first));
        assert_eq!(book.expected(peer), Some(Mark::of(second)));
        book.remove(peer);
        assert!(book.is_removed(peer));
        book.add(peer, None);
        assert_eq!((book.expected(peer), book.is_removed(peer)), (None, false), "added again");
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
