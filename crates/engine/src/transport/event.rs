//! The events that the transport reports to its owner.

use super::frame::PeerFrame;
use super::handshake::Refusal;
use crate::types::{ClusterId, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// The callback that receives the transport's events. The transport's tasks call it, so it must not
/// block.
pub type Sink = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// An event that the transport reports to its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// A frame has arrived from a peer.
    Frame {
        /// The authenticated sender.
        from: NodeId,
        /// Either Raft messages that `from` addressed to this member, or a non-Raft message
        /// (`PeerFrame::Node`). It is never a ping or a pong.
        frame: PeerFrame,
    },
    /// The outbound message stream to a peer is connected, and both sides have accepted each other.
    Up {
        /// The connected peer.
        peer: NodeId,
    },
    /// The outbound message stream to a peer has ended.
    Down {
        /// The disconnected peer.
        peer: NodeId,
    },
    /// A handshake ended in a refusal.
    Refused {
        /// The other side's member ID. On an inbound connection, this is only the ID that the
        /// dialer claimed.
        peer: NodeId,
        /// The cluster ID that the other side sent.
        remote_cluster: ClusterId,
        /// The side that refused.
        by: RefusedBy,
        /// The reason for the refusal.
        refusal: Refusal,
    },
    /// A ping was answered. This happens about once a second while a stream is up.
    RoundTrip {
        /// The peer that answered.
        peer: NodeId,
        /// The round-trip time.
        took: Duration,
        /// The difference between the two wall clocks, accurate to half a round trip.
        clock_apart: Duration,
    },
    /// Messages to a peer were dropped, because there is no stream or the queue is full. It is
    /// reported once per burst.
    Unreachable {
        /// The intended recipient.
        peer: NodeId,
    },
    /// Data passed to `send_bulk` was dropped after it had been queued.
    BulkLost {
        /// The intended recipient.
        peer: NodeId,
    },
    /// A member has connected to this one, but there is no outbound stream to that member. Call
    /// `set_peer` with `peer_urls` before replying to it.
    ///
    /// Either the member has moved from its registered address, or it has never been passed to
    /// `set_peer` but has proved that it belongs to the cluster.
    Met {
        /// The member that connected.
        peer: NodeId,
        /// The URLs at which the member says it can be dialed.
        peer_urls: Vec<String>,
    },
}

/// The side that refused a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusedBy {
    /// This member refused the peer.
    Us,
    /// The peer refused this member.
    Peer,
}
