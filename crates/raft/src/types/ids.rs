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
            #[inline]
            pub fn next(self) -> $name {
                $name(self.0.checked_add(1).expect(concat!(stringify!($name), " overflows u64")))
            }
            /// Returns the previous value, saturating at zero.
            #[must_use]
            #[inline]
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
    /// The root group. Besides its own state machine, it holds the cluster's membership and the
    /// catalogue (the list of named groups).
    pub const ROOT: GroupId = GroupId(1);
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
