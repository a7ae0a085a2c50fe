//! Lease IDs and revisions.

use std::fmt;

/// Identifies a lease. It is signed, as in etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// The absent lease.
    pub const NONE: LeaseId = LeaseId(0);
    /// Returns whether this is `NONE`.
    pub fn is_none(self) -> bool {
        self.0 == 0
    }
}

/// Formats the lease ID in lower-case hexadecimal, as etcdctl does. A negative ID appears in two's
/// complement.
impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// Identifies one change of one key within a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The revision that clients see. Each transaction that changes a key increments it.
    pub main: i64,
    /// The position of the change within its transaction.
    pub sub: i64,
}

impl Revision {
    /// Creates a revision from its two parts.
    pub const fn new(main: i64, sub: i64) -> Revision {
        Revision { main, sub }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.main, self.sub)
    }
}
