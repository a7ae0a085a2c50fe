//! Connections to a peer that can dial this member but cannot be dialed, because a firewall blocks
//! one direction or the peer's name has no address yet.
//!
//! ```text
//!   A (cannot dial B)                                   B
//!   --- DialBack(token), on the stream that B dialed -->
//!   <-- DialedBack(token), on a new connection ---------
//!   --- Hello, as if A had dialed that connection ----->
//! ```
//!
//! The usual handshake follows, so the token only pairs a connection with its request. B dials only
//! the addresses that it already has for A.

use super::timeouts::Timeouts;
use super::wire::Stream;
use crate::io::{Io, until};
use crate::types::{NodeId, limits};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::{mpsc, oneshot};

/// This member's requests to be dialed.
#[derive(Default)]
pub(super) struct DialBacks(Mutex<State>);

#[derive(Default)]
struct State {
    /// The channel to the task that serves each peer's inbound message stream.
    inbound: BTreeMap<NodeId, mpsc::Sender<u64>>,
    waiting: BTreeMap<u64, oneshot::Sender<Stream>>,
}

impl DialBacks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers an inbound message stream from `peer`, and returns the tokens to send on it.
    pub fn tokens_for(&self, peer: NodeId) -> mpsc::Receiver<u64> {
        let (sender, tokens) = mpsc::channel(limits::PEER_INBOUND_MAX);
        let mut state = self.state();
        state.inbound.retain(|_, sender| !sender.is_closed());
        state.inbound.insert(peer, sender);
        tokens
    }

    /// Asks `peer` for a connection. Returns `None` at once if it has no stream to this member.
    pub async fn request(&self, io: &Io, peer: NodeId, timeouts: Timeouts) -> Option<Stream> {
        let (sender, stream) = oneshot::channel();
        {
            let mut state = self.state();
            let token = io.entropy.u64();
            state.inbound.get(&peer)?.try_send(token).ok()?;
            state.waiting.retain(|_, sender| !sender.is_closed());
            state.waiting.insert(token, sender);
        }
        until(&*io.clock, io.clock.now() + timeouts.dial_back(), stream).await?.ok()
    }

    /// Passes a connection to the request that has `token`, or closes it if there is none.
    pub fn deliver(&self, token: u64, stream: Stream) {
        if let Some(sender) = self.state().waiting.remove(&token) {
            drop(sender.send(stream));
        }
    }
}
