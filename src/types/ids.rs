//! Identifiers and counters. Each has its own type, so that the compiler catches mix-ups.

use std::fmt;

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// The initial value.
            pub const ZERO: $name = $name(0);
            /// Returns the next value. Panics on overflow, which no real log can reach.
            #[must_use]
            pub fn next(self) -> $name {
                $name(self.0.checked_add(1).expect(concat!(stringify!($name), " overflows u64")))
            }
            /// Returns the previous value, saturating at zero.
            #[must_use]
            pub fn prev(self) -> $name {
                $name(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// The absent ID. No real ID is zero.
            pub const NONE: $name = $name(0);
            /// Returns whether this is `NONE`.
            pub fn is_none(self) -> bool {
                self.0 == 0
            }
        }

        /// Lower-case hexadecimal without padding, as etcd prints it.
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:x}", self.0)
            }
        }
    };
}

hex_id! {
    /// Identifies a member of the cluster. This is the 64-bit member ID of etcd's API.
    NodeId
}
hex_id! {
    /// Identifies a cluster. It is fixed at bootstrap, and only a restore changes it.
    ClusterId
}
hex_id! {
    /// The random ID of a data directory, chosen when the directory is created. A member that
    /// returns with its old member ID but another incarnation has lost its disk and must not vote.
    Incarnation
}
counter! {
    /// A Raft term (Raft paper, section 5.1).
    Term
}
counter! {
    /// A position in one group's log. The first entry has index 1; 0 is "before the log".
    LogIndex
}

/// Identifies a Raft group: one log and its state machine. IDs are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

impl GroupId {
    /// The root group. It holds the default keyspace, the membership and the catalogue of named
    /// keyspaces.
    pub const ROOT: GroupId = GroupId(1);
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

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

/// Lower-case hexadecimal of the two's complement, as etcdctl prints it.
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

/// Identifies one proposal. The applier returns results only for its own process's requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// A random number that the proposing process chose at startup.
    pub origin: u64,
    /// The request's sequence number within that process.
    pub seq: u64,
}
