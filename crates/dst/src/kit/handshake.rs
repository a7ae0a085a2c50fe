//! Stands in for the transport's connection setup, using the engine's own handshake checks.

use bytes::BytesMut;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::codec::Reader;
use quorate_engine::transport::handshake::{Side, decode_hello, encode_hello};
use quorate_engine::transport::{
    DirectoryMark, Hello, LocalIdentity, PeerBook, Refusal, StreamKind, Verdict, check_hello,
};
use quorate_engine::types::version::ClusterVersion;

/// What one process knows when it dials or accepts a peer.
pub struct Endpoint {
    /// How the process introduces itself.
    pub identity: LocalIdentity,
    /// What the process knows about its peers.
    pub book: PeerBook,
    /// The newest cluster version that the process supports.
    pub supported: ClusterVersion,
}

impl Endpoint {
    /// Creates an endpoint that knows no peers.
    pub fn new(identity: LocalIdentity, supported: ClusterVersion) -> Endpoint {
        Endpoint { identity, book: PeerBook::new(), supported }
    }

    /// Updates the known peers from `root`, the cluster state that this member has applied.
    pub fn follow_root(&mut self, root: &ClusterState) {
        self.book.set_cluster_version(root.version);
        for (id, member) in &root.members {
            self.book.add(*id, member.incarnation);
        }
        for id in &root.removed {
            self.book.remove(*id);
        }
        let own = root.members.get(&self.identity.node);
        if own.is_some_and(|member| member.incarnation.is_some()) {
            self.book.retain(|id| root.members.contains_key(&id));
        }
    }

    /// Adds the members that `root` lists to the known peers, except for members that are known to
    /// be removed. `root` is a peer's copy of the cluster state. `transport::roster` does the same
    /// in production.
    pub fn learn_members(&mut self, root: &ClusterState) {
        for id in root.members.keys() {
            if !self.book.is_known(*id) && !self.book.is_removed(*id) {
                self.book.add(*id, None);
            }
        }
    }

    /// Returns this endpoint's second `Hello` message in a handshake, which proves its identity to
    /// the peer `to`. The proof is computed over `drawn`, the nonce that the peer chose. `nonce` is
    /// this endpoint's own nonce.
    fn proven_hello(&self, to: &Endpoint, nonce: u64, drawn: u64) -> Hello {
        let hello = self.identity.hello(to.identity.node, StreamKind::Messages, nonce);
        let hello = Hello { protocol_version: self.supported.0, ..hello };
        let hello = self.identity.with_proofs(&self.book, Side::Dialer, drawn, hello);
        round_trip_hello(&hello).expect("a hello arrives as it was sent")
    }
}

/// Performs the handshake in both directions. Returns `a`'s reason for refusing `b`, and `b`'s
/// reason for refusing `a`. `None` means that the peer was accepted.
pub fn shake_hands(a: &mut Endpoint, b: &mut Endpoint) -> (Option<Refusal>, Option<Refusal>) {
    // Each member remembers the ID of the other's data directory, so that later connections must
    // present the same ID. A member remembers the ID even if it goes on to refuse this handshake.
    a.book.pin(b.identity.node, DirectoryMark::of(b.identity.incarnation));
    b.book.pin(a.identity.node, DirectoryMark::of(a.identity.incarnation));
    let (nonce_a, nonce_b) = (a.identity.incarnation.0 ^ 5, b.identity.incarnation.0 ^ 9);
    let refusal = |verdict| match verdict {
        Verdict::Accept => None,
        Verdict::Refuse(refusal) => Some(refusal),
    };
    let by_a =
        refusal(check_hello(&a.identity, &a.book, &b.proven_hello(a, nonce_b, nonce_a), nonce_a));
    let by_b =
        refusal(check_hello(&b.identity, &b.book, &a.proven_hello(b, nonce_a, nonce_b), nonce_b));
    if by_b.is_none() {
        a.book.accepted_by(b.identity.node);
    }
    if by_a.is_none() {
        b.book.accepted_by(a.identity.node);
    }
    (by_a, by_b)
}

/// Encodes and decodes a hello, and checks that it is unchanged.
pub fn round_trip_hello(hello: &Hello) -> Result<Hello, String> {
    let mut bytes = BytesMut::new();
    encode_hello(hello, &mut bytes);
    match decode_hello(&mut Reader::new(&bytes.freeze())) {
        Ok(there) if there == *hello => Ok(there),
        other => Err(format!("{hello:?} arrives as {other:?}")),
    }
}
