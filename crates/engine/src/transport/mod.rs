//! The connections between the members of a cluster.
//!
//! ```text
//!   node A                                   node B
//!   send(B, frame) -> outbox -> dialed --Hello, twice-----> accepted
//!                               stream <-HelloReply-------- (each side checks the other first)
//!                                      --Raft, Node, Ping->  sink(Frame { from: A, .. })
//!                                      <-Pong-------------
//! ```
//! Each node dials each peer and sends on the stream that it dialed, so two nodes share two
//! streams, one per direction. Two more are dialed on demand for bulk data (snapshots), so that a
//! one-megabyte chunk never delays a heartbeat. A process that is not yet a member may only request
//! the member list (`roster`). A peer that cannot be dialed opens the connections of both
//! directions (`dial_back`).
//!
//! Guarantees:
//! - Frames of one stream and one priority arrive in order, or not at all.
//! - Nothing is delivered from another cluster, an unexpected data directory, a removed member or
//!   an unknown peer, or from a second process of a connected peer (`duplicates`).
//! - A refused peer leaves no state behind, and the transport never dials an address that an
//!   unknown peer supplied.
//! - `send` never blocks and its queues are bounded. A full queue drops messages and reports it.
//!
//! Delivery is not guaranteed. The transport knows nothing of Raft except which messages must not
//! wait behind entries.
//!
//! Start with `handshake` and `book` (which peers are accepted), `hello` and `frame` (the encoding)
//! and `peers` (the handle), and then read `state`, `outbox`, `dial` and `accept`.

mod accept;
pub mod announce;
pub mod book;
mod dial;
mod dial_back;
mod direct;
mod duplicates;
mod event;
pub mod first_contact;
pub mod frame;
pub mod handshake;
mod hello;
mod outbox;
pub mod peers;
pub mod rate_limit;
pub mod roster;
mod state;
#[cfg(test)]
mod tests;
mod timeouts;
mod tunnel;
pub(crate) mod wire;

pub use book::PeerBook;
pub use frame::PeerFrame;
pub use handshake::{
    DirectoryMark, Hello, LocalIdentity, Refusal, StreamKind, Verdict, check_hello,
};
pub(crate) use hello::keyed;
pub use peers::{PeerCounters, PeerEvent, Peers, RefusedBy, StartError};
pub use roster::Roster;
pub(crate) use state::UnknownCaller;
pub use state::{RefusalWitness, Tunnel};
pub use timeouts::Timeouts;
