//! Raises the process's file descriptor limit and divides it between client and peer connections.
//!
//! Connections get only what is left after a reserve, so that the WAL and the store can always open
//! their files. Peers have their own share, so that clients cannot keep members from reaching each
//! other.

use super::net::Origin;
use super::{LogLimiter, platform};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Number of file descriptors reserved for files, outbound connections and waking threads. etcd
/// reserves the same number.
const RESERVE: usize = 150;
/// The limit on inbound peer connections is the file descriptor limit minus `RESERVE`, divided by
/// this number. It is capped at `PEERS_MAX`.
const PEERS_SHARE: usize = 8;
const PEERS_MAX: usize = 2048;

/// The limit on accepted client connections. It is global because descriptors belong to the
/// process.
pub static CLIENTS: ConnectionLimit = ConnectionLimit::new("client");
/// The limit on accepted peer connections.
pub static PEERS: ConnectionLimit = ConnectionLimit::new("peer");

/// Returns how many descriptors the process may have open.
pub(crate) fn limit() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Raises the soft descriptor limit to the hard limit and divides it between `CLIENTS` and `PEERS`.
/// Returns the descriptor limit. On systems other than Linux, it is raised to at most 10,240.
pub fn raise_limit() -> usize {
    let old = getrlimit(Resource::Nofile);
    let highest = platform::highest_descriptor_limit(old);
    if old.current != highest {
        // If raising the limit is not permitted, keep the old one.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: highest, ..old });
    }
    let limit = limit();
    let (clients, peers) = shares(limit);
    CLIENTS.max.store(clients, Relaxed);
    PEERS.max.store(peers, Relaxed);
    if limit < 4 * RESERVE {
        tracing::warn!(
            limit,
            clients,
            peers,
            "file descriptor limit is low, so few clients can connect; raise it with ulimit -n or \
             LimitNOFILE"
        );
    }
    limit
}

fn shares(limit: usize) -> (usize, usize) {
    // Set `RESERVE` descriptors aside, but never more than half of the limit. Connections get the
    // rest.
    let left = limit - RESERVE.min(limit / 2);
    let peers = (left / PEERS_SHARE).clamp(1, PEERS_MAX);
    (left - peers, peers)
}

/// A limit on the number of open inbound connections.
#[derive(Debug)]
pub struct ConnectionLimit {
    of: &'static str,
    max: AtomicUsize,
    open: AtomicUsize,
    refused: AtomicU64,
    lines: LogLimiter,
}

impl ConnectionLimit {
    const fn new(of: &'static str) -> ConnectionLimit {
        ConnectionLimit {
            of,
            max: AtomicUsize::new(usize::MAX),
            open: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            lines: LogLimiter::new(),
        }
    }

    /// Returns a permit for one more connection, or `None` if the limit is reached. After `None`,
    /// the caller must close the connection. Refusals are logged with a rate limit.
    pub fn try_acquire(&'static self, from: Origin) -> Option<ConnectionPermit> {
        let permit = ConnectionPermit(self);
        let max = self.max.load(Relaxed);
        if self.open.fetch_add(1, Relaxed) < max {
            return Some(permit);
        }
        self.refused.fetch_add(1, Relaxed);
        if let Some(left_out) = self.lines.due("") {
            tracing::warn!(
                "remote-addr" = %from, max, "left-out" = left_out,
                "too many open {} connections: closed a new one to keep file descriptors free. \
                 Raise the file descriptor limit with ulimit -n or systemd's LimitNOFILE", self.of
            );
        }
        None
    }

    /// Returns the number of open connections.
    pub fn open(&self) -> usize {
        self.open.load(Relaxed)
    }
    /// Returns the number of connections refused since the process started.
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }
}

/// A permit for one connection, which counts as open until the permit is dropped.
#[derive(Debug)]
pub struct ConnectionPermit(&'static ConnectionLimit);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_stays_whatever_the_limit() {
        for limit in [16, 64, 256, 1024, 4096, 1 << 20] {
            let (clients, peers) = shares(limit);
            assert!(clients + peers + RESERVE.min(limit / 2) == limit, "{limit}");
            assert!(clients >= peers && peers > 0, "{limit}");
        }
        assert_eq!(shares(1024), (765, 109));
    }

    #[test]
    fn dropping_a_permit_frees_its_slot() {
        static LIMIT: ConnectionLimit = ConnectionLimit::new("test");
        LIMIT.max.store(2, Relaxed);
        let (first, second) = (LIMIT.try_acquire(Origin::Unix), LIMIT.try_acquire(Origin::Unix));
        assert!(first.is_some() && second.is_some() && LIMIT.try_acquire(Origin::Unix).is_none());
        assert_eq!((LIMIT.open(), LIMIT.refused()), (2, 1));
        drop(first);
        assert!(LIMIT.try_acquire(Origin::Unix).is_some());
        assert_eq!(LIMIT.open(), 1);
    }
}
