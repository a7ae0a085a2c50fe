//! The actions that inject faults.

use super::Fault;
use crate::kit::debug_parser::{Field, field, parts};
use std::fmt::Debug;

/// Only the indexes of members have the type `usize`.
fn wrap(field: &mut dyn std::any::Any, members: usize) {
    if let Some(Some(m)) = field.downcast_mut::<Option<usize>>() {
        *m %= members;
    } else if let Some(m) = field.downcast_mut::<usize>() {
        *m %= members;
    }
}

/// Defines the `Act` enum, and a parser that reads an `Act` back from a recorded run (a tape). The
/// type of each field of each variant must implement `Field`.
macro_rules! acts {
    ($(#[$meta:meta])* pub enum Act {
        $($(#[$about:meta])* $variant:ident $({ $($field:ident: $type:ty),* $(,)? })?,)*
    }) => {
        $(#[$meta])*
        pub enum Act { $($(#[$about])* $variant $({ $($field: $type),* })?,)* }
        impl Act {
            /// Returns the name of the variant, or of its fault if it can inject several.
            pub fn kind(&self) -> &'static str {
                match self {
                    Act::Members { fault, .. }
                    | Act::PrepareDamage { fault, .. }
                    | Act::Server { fault, .. } if fault.is_act() => fault.name(),
                    $(Act::$variant { .. } => stringify!($variant),)*
                }
            }

            /// Takes each member's index modulo `members`, because a shrunk tape may have fewer.
            pub fn among(mut self, members: usize) -> Act {
                match &mut self {
                    $(Act::$variant $({ $($field),* })? => { $($(wrap($field, members);)*)? })*
                }
                self
            }
        }

        impl Field for Act {
            fn read(text: &str) -> Option<Act> {
                let (name, _fields) = parts(text)?;
                match name {
                    $(stringify!($variant) => Some(Act::$variant $({
                        $($field: field(&_fields, stringify!($field))?),*
                    })?),)*
                    _ => None,
                }
            }
        }
    };
}

acts! {
/// One action of the nemesis. The world ignores an act that does not apply, such as a crash of a
/// member that is already down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    Partition { side: u64 },
    OneWay { from: usize, to: usize },
    IsolateLeader,
    SlowLink { from: usize, to: usize },
    Minority { draw: u64 },
    Bridge { middle: usize, side: u64 },
    Ring,
    GroupPartition { draw: u64, side: u64 },
    /// Repeatedly cuts and restores all links of `member`, or only its link to `other`.
    Flap { member: usize, other: Option<usize>, period_us: u64, turns: u64 },
    Swizzle { draw: u64 },
    /// Delays all messages to and from `member` for `for_us`. `Act::Swizzle` does this to several
    /// members in turn.
    Clog { member: usize, for_us: u64 },
    Reset { a: usize, b: usize },
    OneSideClosed { from: usize, to: usize },
    HalfOpen { member: usize, down_us: u64 },
    DeafPeer { member: usize, for_us: u64 },
    /// The peers of `member` time out waiting for it and close their streams.
    Silence { member: usize },
    LongPause { member: usize, for_us: u64 },
    FreezeAll { for_us: u64 },
    StarveTicks { member: usize, for_us: u64 },
    LeaderStall { for_us: u64 },
    IoError { member: usize, draw: u64, down_us: u64 },
    NoSpace { member: usize, slack: u64, for_us: u64 },
    SpaceBack { member: usize },
    /// Prepares to corrupt the disk of `member`. Takes a copy of the disk, from which stale pages
    /// can later be taken, and schedules `Act::Damage` for `wait_us` later.
    PrepareDamage { member: usize, fault: Fault, draw: u64, wait_us: u64 },
    Damage { member: usize, fault: Fault, draw: u64 },
    Heal,
    PowerLoss { down_us: u64 },
    /// The one action in the tapes of release 0.2.
    Act { fault: Fault, member: usize, for_us: u64 },
    Crash { member: usize, down_us: u64 },
    CrashInWrite { member: usize, after_ops: u64, down_us: u64 },
    /// Crashes `member` just before its `after`-th effect from now, such as a send or a response.
    CrashBetween { member: usize, after: u64, down_us: u64 },
    /// Crashes `member` between two effects that have rarely followed each other in this run (see
    /// `crash_points`).
    CrashRare { member: usize, draw: u64, down_us: u64 },
    Pause { member: usize, for_us: u64 },
    QuorumEdge { down_us: u64 },
    QuorumLoss { down_us: u64 },
    Transfer { to: usize },
    Defragment { member: usize },
    SlowDisk { member: usize, for_us: u64 },
    DiskError { member: usize, down_us: u64 },
    Wipe { member: usize },
    ForeignPeer { member: usize, for_us: u64 },
    MidStream { member: usize, for_us: u64 },
    OldId { member: usize },
    OtherClusterDir { member: usize },
    OtherMemberDir { member: usize, of: usize },
    OlderStore { member: usize },
    Restored { survivor: usize, draw: u64 },
    Waves { first: usize, down_us: u64 },
    /// Crashes enough members that one half of a joint configuration loses its quorum. If the
    /// configuration is not joint yet, retries up to `tries` times.
    JointLoss { draw: u64, tries: u64, down_us: u64 },
    /// Repairs the cluster as an operator would: removes a member whose disk is permanently lost,
    /// and adds a new member in its place.
    ReplaceLost { draw: u64, tries: u64 },
    /// Crashes one member. `Act::Waves` schedules this for each member in turn.
    Wave { member: usize, down_us: u64 },
    /// Changes the cluster's members or its groups, for example by adding one
    /// (`World::change_members`).
    Members { fault: Fault, draw: u64 },
    /// Sends `calls` conflicting calls, many of them through `member`.
    Burst { member: usize, draw: u64, calls: u64 },
    Cancel { member: usize },
    HoldMessage { from: usize, to: usize, draw: u64 },
    HoldWorker { member: usize, draw: u64 },
    /// The application decides which command its operator gives.
    Operate { member: usize, draw: u64 },
    /// A fault that needs a whole server, with its connections and signals.
    Server { fault: Fault, member: usize, for_us: u64 },
}
}
