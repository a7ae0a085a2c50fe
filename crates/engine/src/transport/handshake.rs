//! The peer handshake, which decides whether two members may exchange messages. This module does no
//! I/O, so the simulator can run it without the rest of the transport.
//!
//! The dialer sends `Hello`. The acceptor checks it and answers with `HelloReply`, which holds its
//! own identity and its verdict. The dialer then checks the acceptor by the same rules. Frames flow
//! only if both sides accept. A refusal contains both of the mismatched values, so that either
//! member's log output explains it.
//!
//! A member's ID is derived from its URLs, so a member whose disk was wiped returns with its old ID
//! and an empty log, and could vote twice in one term. Its *incarnation*, the random ID of its data
//! directory, reveals this.
//!
//! The incarnation also serves as a secret that only members know. It is published in the root
//! group's log, and never sent in a handshake. A member sends only its *mark* (a hash of the
//! incarnation) and *proofs* that it knows the incarnation. Each proof covers a fresh nonce from
//! both sides, so it cannot be replayed:
//!
//! ```text
//!   dialer                                        acceptor
//!   Hello(n) ------------------------------------>  wrong cluster: refused at once
//!            <---------------------------- Again(m)
//!   Hello(n, proofs over n and m) --------------->  checked
//!            <-- HelloReply(m, proofs, verdict) --
//! ```
//!
//! | the peer claims to be | it is accepted if |
//! |---|---|
//! | a member that has published its incarnation | it proves that it knows that incarnation |
//! | a member that has not published one | it has the directory that was seen when it was dialed at its peer URL (`accept::trusts_undialed` has the exceptions) |
//! | an unknown member | it proves that it knows *this* member's incarnation, so it has read the cluster's log and this member is lagging |
//!
//! The two sides also compare their histories, which reveals a copy of a data directory (`identity`).
//!
//! Any other peer is refused and leaves no state behind. In turn, this member concludes that it was
//! removed or wiped only if known members refuse it (`PeerBook::refused_by`). Only TLS protects
//! against an attacker who reads or alters streams, or who listens at the address of a member that
//! has never started.

pub use super::book::PeerBook;
use super::hello::keyed;
pub use super::hello::{
    DirectoryMark, Fingerprint, Hello, Proofs, StreamKind, decode_hello, encode_hello,
};
use crate::codec::encoding::{Encoding, NarrowVarint, Nested, Varint};
use crate::codec::table::{Tagged, Versioned, wire_table};
use crate::codec::{DecodeError, Reader};
use crate::identity::Conflict;
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, Incarnation, NodeId};
use bytes::{BufMut, BytesMut};
#[cfg(test)]
use proptest::prelude::{BoxedStrategy, Strategy};
use quorate_raft::probes::probe;

/// The newest cluster version that this build supports.
pub const PROTOCOL_VERSION: u32 = ClusterVersion::LATEST.0;
/// The oldest cluster version that this build can work with. A peer that supports only older ones
/// is refused.
pub const PROTOCOL_VERSION_MIN: u32 = 1;

/// The acceptor's reply to a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloReply {
    /// The acceptor's own introduction.
    pub hello: Hello,
    /// Whether the acceptor accepts the dialer.
    pub verdict: Verdict,
}

/// The identity that this member presents in handshakes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalIdentity {
    /// This member's cluster.
    pub cluster: ClusterId,
    /// This member's ID.
    pub node: NodeId,
    /// The random ID of this member's data directory.
    pub incarnation: Incarnation,
    /// This member's release, possibly followed by a hash of its initial state (`Fingerprint`).
    pub server_version: String,
    /// The URLs at which peers can dial this member.
    pub peer_urls: Vec<String>,
}

impl LocalIdentity {
    /// Creates this member's hello to the member `to`. `with_proofs` adds the proofs of identity.
    pub fn hello(&self, to: NodeId, kind: StreamKind, nonce: u64) -> Hello {
        Hello {
            protocol_version: PROTOCOL_VERSION,
            cluster: self.cluster,
            from: self.node,
            to,
            directory: DirectoryMark::of(self.incarnation),
            nonce,
            proofs: Proofs::default(),
            kind,
            server_version: self.server_version.clone(),
            peer_urls: self.peer_urls.clone(),
        }
    }

    /// Adds this member's proofs of identity to `hello`. `peer_nonce` is the nonce that the other
    /// side chose for this stream.
    pub fn with_proofs(&self, book: &PeerBook, side: Side, peer_nonce: u64, hello: Hello) -> Hello {
        let yours = book.published(hello.to);
        let proofs = Proofs {
            own: proof(self.incarnation, Known::Own, side, &hello, peer_nonce),
            yours: yours.map_or(0, |incarnation| {
                proof(incarnation, Known::Yours, side, &hello, peer_nonce)
            }),
        };
        Hello { proofs, ..hello }
    }
}

/// A side of the handshake. It is hashed into each proof of identity, so that one side's proof
/// cannot be replayed as the other's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The side that opened the connection.
    Dialer,
    /// The side that accepted the connection.
    Acceptor,
}

#[derive(Clone, Copy)]
enum Known {
    Own,
    Yours,
}

fn proof(secret: Incarnation, known: Known, side: Side, hello: &Hello, peer_nonce: u64) -> u64 {
    let Hello { cluster, from, to, nonce, .. } = hello;
    let about = [1 + known as u64, side as u64, cluster.0, from.0, to.0, *nonce, peer_nonce];
    keyed(secret, &about)
}

/// One side's decision about the other side of a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The peer is accepted.
    Accept,
    /// The peer is refused for this reason.
    Refuse(Refusal),
}

/// Why a stream is refused. "Local" means the side that refuses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The two sides belong to different clusters.
    #[error("cluster ID mismatch: local {local}, remote {remote}")]
    ClusterIdMismatch {
        /// The refusing side's cluster.
        local: ClusterId,
        /// The other side's cluster.
        remote: ClusterId,
    },
    /// The other side's release does not support the cluster version.
    #[error(
        "incompatible peer protocol: the cluster version is {local}, but the member whose \
         connection was refused supports only versions up to {remote}. Upgrade that member"
    )]
    Version {
        /// The cluster version that the refusing side requires.
        local: u32,
        /// The newest cluster version that the other side supports.
        remote: u32,
    },
    /// The stream was meant for another member.
    #[error(
        "the connection is meant for member {wanted}, but reached member {local}; check the peer \
         URLs"
    )]
    WrongMember {
        /// The member that the dialer meant to reach.
        wanted: NodeId,
        /// The member that the dialer actually reached.
        local: NodeId,
    },
    /// The other side claims the ID 0, or the local member's own ID.
    #[error(
        "the connecting peer claims the member ID {id}, which is not allowed: a peer's ID must not \
         be 0 or equal to the ID of the member that it connects to"
    )]
    OwnId {
        /// The claimed ID.
        id: NodeId,
    },
    /// The other side was removed from the cluster.
    #[error("the member {id} has been permanently removed from the cluster")]
    RemovedMember {
        /// The removed member.
        id: NodeId,
    },
    /// The other side is not a known member. It also did not prove that it knows this member's
    /// secret data directory ID, which a recently added member would know from the cluster's log.
    #[error("member {id} is not in the member list")]
    UnknownMember {
        /// The claimed ID.
        id: NodeId,
    },
    /// The other side has a member's ID but a different data directory: a wiped, restored or copied
    /// one.
    #[error(
        "member {id} has a different data directory than the one registered with the cluster \
         (found {found}, expected {expected}): remove the member and add it again. If the other \
         members have no quorum, see docs/recovery/copies.md"
    )]
    IncarnationMismatch {
        /// The claimed ID.
        id: NodeId,
        /// The hash of the data directory ID that is known for that member.
        expected: DirectoryMark,
        /// The hash that the other side sent for its data directory's ID.
        found: DirectoryMark,
    },
    /// The other side claims a member's ID, but did not prove that it knows the secret ID of that
    /// member's data directory.
    #[error(
        "peer claiming to be member {id} failed the identity check: it did not prove that it knows \
         the secret ID stored in that member's data directory"
    )]
    Unproven {
        /// The claimed ID.
        id: NodeId,
    },
    /// The other side is a new member that has not published its data directory's ID, so it cannot
    /// prove its identity. The refusing side accepts it only after dialing it at its peer URL.
    #[error(
        "member {id} is new and not yet verified. An existing member refuses connections from a \
         new member until it has reached the new member at its peer URL. If this persists, check \
         the new member's peer URL"
    )]
    NotMet {
        /// The new member.
        id: NodeId,
    },
    /// The two members have the same cluster ID, but did not start from the same data.
    #[error(
        "initial state mismatch: this member and member {id} started from different data (data \
         fingerprints {local} and {remote}). They were restored from different snapshots or with \
         different restore options, or one started empty. To fix this, restore every member \
         from the same file with the same options"
    )]
    InitialStateMismatch {
        /// The other side's member ID.
        id: NodeId,
        /// The hash of the data that the refusing side started from.
        local: Fingerprint,
        /// The hash of the data that the other side started from.
        remote: Fingerprint,
    },
    /// The refusing side is connected to another running process with the ID `id`.
    #[error(
        "two processes run as member {id}, probably because its machine was cloned. The one that \
         is already connected stays the member"
    )]
    Duplicate { id: NodeId },
    /// The refusing side, `id`, once had `acked` WAL batches, but was started with `last`.
    #[error(
        "member {id} is stopping, because its data directory is an older copy: it had made {acked} \
         WAL writes, but was started with {last}. See docs/recovery/copies.md"
    )]
    OlderCopy { id: NodeId, acked: u64, last: u64 },
    /// The two sides have worked with different copies of the member `id`.
    #[error(
        "two copies of member {id} have run, and each side of this connection may hold writes that \
         the other lacks. See docs/recovery/copies.md"
    )]
    Forked { id: NodeId },
    /// The refusing side, `id`, has committed entries that a leader has contradicted.
    #[error(
        "member {id} holds committed writes that its leader lacked, and refuses its peers in order \
         to keep them. See docs/recovery/copies.md"
    )]
    Diverged { id: NodeId },
}

impl Refusal {
    /// Returns the cluster version that the receiver's release must support.
    pub(crate) fn min_version(&self) -> ClusterVersion {
        self.since()
    }

    /// Returns whether the cause is that some member was started on a copy of its data directory.
    pub(crate) fn is_about_copies(&self) -> bool {
        use Refusal::{Diverged, Duplicate, Forked, OlderCopy};
        matches!(self, Duplicate { .. } | OlderCopy { .. } | Forked { .. } | Diverged { .. })
    }
}

/// Runs the checks on a hello that need no proofs of identity. The cluster ID is checked first,
/// because a wrong one explains any other mismatch, and "cluster ID mismatch" is the error that
/// operators search for.
pub fn precheck_hello(local: &LocalIdentity, hello: &Hello) -> Verdict {
    Verdict::Refuse(if hello.cluster != local.cluster {
        probe("startup/peer-refused-for-cluster");
        Refusal::ClusterIdMismatch { local: local.cluster, remote: hello.cluster }
    } else if hello.protocol_version < PROTOCOL_VERSION_MIN {
        Refusal::Version { local: PROTOCOL_VERSION_MIN, remote: hello.protocol_version }
    } else if hello.to != local.node {
        probe("startup/peer-refused-for-address");
        Refusal::WrongMember { wanted: hello.to, local: local.node }
    } else if hello.from == local.node || hello.from.is_none() {
        Refusal::OwnId { id: hello.from }
    } else {
        return Verdict::Accept;
    })
}

/// Decides whether to accept a dialer. `nonce` is the one that this member chose for the stream.
pub fn check_hello(local: &LocalIdentity, book: &PeerBook, hello: &Hello, nonce: u64) -> Verdict {
    check_peer(local, book, Side::Dialer, hello, nonce)
}

fn check_peer(
    local: &LocalIdentity,
    book: &PeerBook,
    side: Side,
    hello: &Hello,
    nonce: u64,
) -> Verdict {
    if let refused @ Verdict::Refuse(_) = precheck_hello(local, hello) {
        return refused;
    }

    let id = hello.from;
    let found = hello.directory;
    let proves = |secret, known, claimed| proof(secret, known, side, hello, nonce) == claimed;
    let knows_directory = proves(local.incarnation, Known::Yours, hello.proofs.yours);
    Verdict::Refuse(if book.is_removed(id) {
        probe("startup/peer-refused-as-removed");
        Refusal::RemovedMember { id }
    } else if hello.protocol_version < book.cluster_version().0 {
        probe("upgrade/older-peer-refused");
        Refusal::Version { local: book.cluster_version().0, remote: hello.protocol_version }
    } else if !book.is_known(id) {
        if book.admits_unknown() || knows_directory {
            probe("startup/unknown-peer-accepted");
            // A member without peers is a cluster of its own, which `runtime::probation` stops.
            if book.roster().len() == 1 {
                return Verdict::Accept;
            }
            return check_history(local, book, hello, knows_directory);
        }
        probe("startup/peer-refused-as-unknown");
        Refusal::UnknownMember { id }
    } else {
        match (book.expected(id), book.published(id)) {
            (Some(expected), _) if expected != found => {
                probe("startup/peer-refused-for-directory");
                Refusal::IncarnationMismatch { id, expected, found }
            }
            (_, Some(secret)) if !proves(secret, Known::Own, hello.proofs.own) => {
                probe("startup/peer-refused-as-unproven");
                Refusal::Unproven { id }
            }
            _ if let Some(mismatch) = initial_state_mismatch(local, hello) => mismatch,
            (None, _) if side == Side::Dialer => Refusal::NotMet { id },
            _ => return check_history(local, book, hello, knows_directory),
        }
    })
}

fn check_history(
    local: &LocalIdentity,
    book: &PeerBook,
    hello: &Hello,
    knows_directory: bool,
) -> Verdict {
    let id = local.node;
    Verdict::Refuse(
        match book.history.conflict(hello.from, &hello.server_version, knows_directory) {
            None => return Verdict::Accept,
            Some(Conflict::OlderCopy { acked, last }) => Refusal::OlderCopy { id, acked, last },
            Some(Conflict::Forked(id)) => Refusal::Forked { id },
            Some(Conflict::Diverged) => Refusal::Diverged { id },
        },
    )
}

/// Returns a refusal if the two sides started from different data, according to their fingerprints.
/// A member without a fingerprint matches every other.
fn initial_state_mismatch(local: &LocalIdentity, hello: &Hello) -> Option<Refusal> {
    let local = Fingerprint::in_version(&local.server_version)?;
    let remote = Fingerprint::in_version(&hello.server_version)?;
    if local != remote {
        probe("restore/other-initial-state-refused");
    }
    (local != remote).then_some(Refusal::InitialStateMismatch { id: hello.from, local, remote })
}

/// Decides whether the dialer accepts a reply. The reply must come from the dialed member, and its
/// proofs of identity must cover the dialer's `nonce`.
///
/// A member that has not yet published its data directory's ID has no proof that others can check.
/// It is accepted because it answered at its registered peer URL.
pub fn check_reply(
    local: &LocalIdentity,
    book: &PeerBook,
    dialed: NodeId,
    nonce: u64,
    reply: &HelloReply,
) -> Verdict {
    match check_peer(local, book, Side::Acceptor, &reply.hello, nonce) {
        Verdict::Accept if reply.hello.from != dialed => {
            Verdict::Refuse(Refusal::WrongMember { wanted: dialed, local: reply.hello.from })
        }
        verdict => verdict,
    }
}

wire_table! {
    struct HelloReply { hello: Nested, verdict: Nested }
}

wire_table! {
    enum Refusal {
        // 0 is `ACCEPT`.
        1 => ClusterIdMismatch { local: Varint, remote: Varint }, since ClusterVersion::V1;
        2 => Version { local: NarrowVarint, remote: NarrowVarint }, since ClusterVersion::V1;
        3 => WrongMember { wanted: Varint, local: Varint }, since ClusterVersion::V1;
        4 => OwnId { id: Varint }, since ClusterVersion::V1;
        5 => RemovedMember { id: Varint }, since ClusterVersion::V1;
        6 => UnknownMember { id: Varint }, since ClusterVersion::V1;
        7 => IncarnationMismatch {
            id: Varint,
            expected: Varint,
            found: Varint,
        }, since ClusterVersion::V1;
        8 => Unproven { id: Varint }, since ClusterVersion::V1;
        9 => NotMet { id: Varint }, since ClusterVersion::V1;
        10 => Duplicate { id: Varint }, since ClusterVersion::V4;
        11 => OlderCopy { id: Varint, acked: Varint, last: Varint }, since ClusterVersion::V4;
        12 => Forked { id: Varint }, since ClusterVersion::V4;
        13 => Diverged { id: Varint }, since ClusterVersion::V4;
        // The dialer still detects the mismatch: the reply contains the acceptor's `Fingerprint`,
        // which the dialer compares with its own.
        alias Refusal::InitialStateMismatch { id, .. } => Refusal::NotMet { id: *id };
    }
}

/// The tag of `Verdict::Accept`. Any other verdict is encoded as its refusal.
const ACCEPT: u8 = 0;

impl Encoding<Verdict> for Nested {
    fn put(verdict: &Verdict, out: &mut BytesMut) {
        match verdict {
            Verdict::Accept => out.put_u8(ACCEPT),
            Verdict::Refuse(refusal) => Nested::put(refusal, out),
        }
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Verdict, DecodeError> {
        let unknown = r.error("known verdict");
        match r.u8(what)? {
            ACCEPT => Ok(Verdict::Accept),
            tag => Refusal::read_fields(tag, r)?.map(Verdict::Refuse).ok_or(unknown),
        }
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Verdict> {
        let refusal = proptest::option::of(<Nested as Encoding<Refusal>>::arbitrary());
        refusal.prop_map(|refusal| refusal.map_or(Verdict::Accept, Verdict::Refuse)).boxed()
    }
}

impl Versioned for Verdict {
    fn since(&self) -> ClusterVersion {
        match self {
            Verdict::Accept => ClusterVersion::V1,
            Verdict::Refuse(refusal) => refusal.since(),
        }
    }
}

/// Appends a reply.
pub fn encode_hello_reply(reply: &HelloReply, out: &mut BytesMut) {
    Nested::put(reply, out);
}

/// Decodes what `encode_hello_reply` wrote.
pub fn decode_hello_reply(r: &mut Reader<'_>) -> Result<HelloReply, DecodeError> {
    Nested::read(r, "reply")
}

#[cfg(test)]
mod tests;
