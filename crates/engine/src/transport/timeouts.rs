//! How long the transport waits for a peer.
//!
//! Raft needs an election timeout of several round trips, so each limit grows with that timeout.
//! None shrinks below its default, because a short election timeout does not speed up a name
//! lookup or TCP's retransmissions.

use super::hello::StreamKind;
use crate::types::limits::{ELECTION_MS_DEFAULT, scaled_timeout_ms};
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    election_ms: u64,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts::new(ELECTION_MS_DEFAULT)
    }
}

impl Timeouts {
    pub fn new(election_ms: u64) -> Timeouts {
        Timeouts { election_ms }
    }

    fn scaled(self, default_ms: u64) -> Duration {
        Duration::from_millis(scaled_timeout_ms(default_ms, self.election_ms))
    }

    /// Returns the time for connecting, including TLS: as in etcd, 1 s plus an election timeout. A
    /// host that is powered off may never answer.
    pub fn dial(self) -> Duration {
        Duration::from_secs(1) + self.scaled(1_000)
    }

    /// Returns the time in which a peer must connect after it was asked to (`dial_back`).
    pub fn dial_back(self) -> Duration {
        self.scaled(2_000)
    }

    /// Returns the time for the whole handshake, or for the reply with the member list.
    pub fn handshake(self) -> Duration {
        self.scaled(5_000)
    }

    /// Returns the time for asking who runs at a peer's URL (`duplicates`). That happens during a
    /// handshake, so it must be well below the caller's limit for that.
    pub fn inquiry(self) -> Duration {
        self.handshake() / 5
    }

    /// Returns how long a stream may be silent before it counts as dead.
    pub fn silence(self, kind: StreamKind) -> Duration {
        match kind {
            // A closed connection deposes a leader, so it must outlast the election timeout.
            StreamKind::Messages => self.scaled(2_000).max(Duration::from_secs(5)),
            // Large data may wait in the buffers of a slow link for a long time.
            StreamKind::Bulk | StreamKind::Tunnel => self.scaled(30_000),
        }
    }
}
