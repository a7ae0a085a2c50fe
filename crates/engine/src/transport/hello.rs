//! The `Hello` with which each side of a connection introduces itself, and its encoding.
//! `handshake` has the rules for accepting one.

use crate::codec::encoding::{Encoding, Fixed32, Fixed64, List, Nested, Number, Text};
use crate::codec::table::wire_table;
use crate::codec::{DecodeError, Reader};
use crate::types::{ClusterId, Incarnation, NodeId};
use bytes::BytesMut;
use sha1::{Digest, Sha1};
use std::fmt;

/// The purpose of a stream between two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    /// Raft messages, and all other messages between members except bulk data such as snapshots.
    Messages,
    /// Snapshots and other transfers that are not latency-sensitive.
    Bulk,
    /// Client requests that one member relays to another, and their responses. The bytes are not
    /// framed (see `tunnel`).
    Tunnel,
}

/// A one-way hash of an incarnation, the secret random ID of a data directory. It identifies the
/// directory without revealing that ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DirectoryMark(pub u64);

impl DirectoryMark {
    /// Hashes an incarnation, the secret ID of a data directory, into a value that is safe to send.
    pub fn of(incarnation: Incarnation) -> DirectoryMark {
        DirectoryMark(keyed(incarnation, &[]))
    }
}

impl fmt::Display for DirectoryMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A hash that identifies the initial state from which a member's Raft logs start.
///
/// It is sent as a suffix of the server version string (semver build metadata), as in
/// `0.1.0+state.0123456789abcdef`. Releases that do not know about fingerprints ignore that suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint(pub u64);

impl Fingerprint {
    const IN_VERSION: &str = "+state.";

    /// Parses the 16 hexadecimal digits that `Display` writes.
    pub fn parse(text: &str) -> Option<Fingerprint> {
        u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).map(Fingerprint)
    }

    /// Extracts the fingerprint from a peer's server version string. Returns `None` if the string
    /// has none.
    pub fn in_version(server_version: &str) -> Option<Fingerprint> {
        Fingerprint::parse(server_version.split_once(Fingerprint::IN_VERSION)?.1)
    }

    /// Returns the server version string `version` with this fingerprint appended.
    pub fn append_to(self, version: &str) -> String {
        format!("{version}{}{self}", Fingerprint::IN_VERSION)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A hello's proofs of identity. Each is a keyed hash which shows that the sender knows a data
/// directory's secret ID (its incarnation). A proof is valid for one stream only, and 0 means no
/// proof.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Proofs {
    /// Proves that the sender knows the secret ID of its own data directory.
    pub own: u64,
    /// Proves that the sender knows the secret ID of the receiver's data directory. That ID is
    /// published only in the root group's log, so this shows that the sender has read the cluster's
    /// log.
    pub yours: u64,
}

/// The message with which one side of a stream introduces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The newest cluster version that the sender supports.
    pub protocol_version: u32,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender's member ID.
    pub from: NodeId,
    /// The member that the sender expects at the other end.
    pub to: NodeId,
    /// The hash of the ID of the sender's data directory.
    pub directory: DirectoryMark,
    /// A random number that the sender chose for this stream. The other side must hash it into its
    /// proofs of identity, so that old proofs cannot be replayed.
    pub nonce: u64,
    /// The sender's proofs of identity. They are empty in the dialer's first hello.
    pub proofs: Proofs,
    /// The purpose of the stream.
    pub kind: StreamKind,
    /// The version number of the sender's release, optionally followed by a hash of the data that
    /// the sender started from (`Fingerprint`), and by `identity::tags`.
    pub server_version: String,
    /// The sender's peer URLs. A receiver that has not yet applied the sender's addition to the
    /// cluster uses them to dial the sender.
    pub peer_urls: Vec<String>,
}

/// Returns a keyed hash of the numbers in `about`. The key is `secret`, a data directory's ID. The
/// hash cannot be computed without that ID, and does not reveal it.
pub(crate) fn keyed(secret: Incarnation, about: &[u64]) -> u64 {
    let mut hash = Sha1::new();
    hash.update(secret.0.to_le_bytes());
    about.iter().for_each(|number| hash.update(number.to_le_bytes()));
    let head: [u8; 8] = hash.finalize()[..8].try_into().expect("SHA-1 has 20 bytes");
    u64::from_le_bytes(head)
}

wire_table! {
    struct Hello {
        protocol_version: Fixed32,
        cluster: Fixed64,
        from: Fixed64,
        to: Fixed64,
        directory: Fixed64,
        nonce: Fixed64,
        proofs: Nested,
        kind: Nested,
        server_version: Text,
        peer_urls: List<Text, 1>,
    }
}

wire_table! {
    struct Proofs { own: Fixed64, yours: Fixed64 }
}

wire_table! {
    enum StreamKind {
        0 => Messages;
        1 => Bulk;
        2 => Tunnel;
    }
}

impl Number<u64> for DirectoryMark {
    fn new(number: u64) -> DirectoryMark {
        DirectoryMark(number)
    }
    fn get(&self) -> u64 {
        self.0
    }
}

/// Appends a hello.
pub fn encode_hello(hello: &Hello, out: &mut BytesMut) {
    Nested::put(hello, out);
}

/// Decodes what `encode_hello` wrote.
pub fn decode_hello(r: &mut Reader<'_>) -> Result<Hello, DecodeError> {
    Nested::read(r, "hello")
}
