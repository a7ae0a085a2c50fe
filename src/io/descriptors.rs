//! The process's file descriptors: as many as the system gives, and who may have how many.
//!
//! Connections get what is left above a reserve, so that however many come, the log and the store
//! can open their files. Peers have a share of their own: clients cannot keep members from
//! reaching each other.

use super::Lines;
use super::sockets::Origin;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// For files, this member's own connections and its threads' wake-ups (etcd keeps as many).
const RESERVE: usize = 150;
/// Of what the reserve leaves, one in so many is for those who call at the peers' ports.
const PEERS_SHARE: usize = 8;
const PEERS_MAX: usize = 2048;

/// Who was accepted at the clients' ports, and at the peers'. Descriptors belong to the process,
/// and so do these.
pub static CLIENTS: Room = Room::new("client");
pub static PEERS: Room = Room::new("peer");

/// Raises the soft limit to the hard one and shares it out. Returns the limit.
pub fn claim() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum {
        // Without permission the old limit stands.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    }
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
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
    // Below twice the reserve everybody gets too little.
    let left = limit - RESERVE.min(limit / 2);
    let peers = (left / PEERS_SHARE).clamp(1, PEERS_MAX);
    (left - peers, peers)
}

/// How many accepted connections may be open at once.
#[derive(Debug)]
pub struct Room {
    of: &'static str,
    max: AtomicUsize,
    open: AtomicUsize,
    refused: AtomicU64,
    lines: Lines,
}

impl Room {
    const fn new(of: &'static str) -> Room {
        Room {
            of,
            max: AtomicUsize::new(usize::MAX),
            open: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            lines: Lines::new(),
        }
    }

    /// Room for one more. Without it the caller closes the connection; the log hears of it once in
    /// a while.
    pub fn enter(&'static self, from: Origin) -> Option<Stay> {
        let stay = Stay(self);
        let max = self.max.load(Relaxed);
        if self.open.fetch_add(1, Relaxed) < max {
            return Some(stay);
        }
        self.refused.fetch_add(1, Relaxed);
        if let Some(left_out) = self.lines.due("") {
            tracing::warn!(
                "remote-addr" = %from, max, "left-out" = left_out,
                "too many open {} connections: closed a new one to keep file descriptors free for \
                 the WAL and the store; raise the limit with ulimit -n or LimitNOFILE", self.of
            );
        }
        None
    }

    pub fn open(&self) -> usize {
        self.open.load(Relaxed)
    }
    /// Since the start.
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }
}

/// One connection that counts as open until this is dropped.
#[derive(Debug)]
pub struct Stay(&'static Room);

impl Drop for Stay {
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
    fn who_leaves_makes_room() {
        static ROOM: Room = Room::new("test");
        ROOM.max.store(2, Relaxed);
        let (first, second) = (ROOM.enter(Origin::Unix), ROOM.enter(Origin::Unix));
        assert!(first.is_some() && second.is_some() && ROOM.enter(Origin::Unix).is_none());
        assert_eq!((ROOM.open(), ROOM.refused()), (2, 1));
        drop(first);
        assert!(ROOM.enter(Origin::Unix).is_some());
        assert_eq!(ROOM.open(), 1);
    }
}
