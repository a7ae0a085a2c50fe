//! Why a leader hands over its group, and why it may put that off.

use super::health::Resource;

/// The reason for a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferReason {
    Requested,

    // The leader is unfit. `core/dispatch/leaders.rs` has the conditions.
    Stopping,
    Leaving,
    Diverged,
    Damaged,
    DiskFull,
    Slow(Resource),

    // The leader works, but another voter is preferred.
    Priority,
    Drained,
    Balance,
}

impl TransferReason {
    /// Returns whether the group would work just as well without the transfer.
    pub fn is_optional(self) -> bool {
        matches!(self, TransferReason::Priority | TransferReason::Drained | TransferReason::Balance)
    }

    /// Returns the reason as the leader logs it.
    pub fn description(self) -> &'static str {
        match self {
            TransferReason::Requested => "an operator has asked for it",
            TransferReason::Stopping => "this member is stopping",
            TransferReason::Leaving => "this member is about to lose its vote",
            TransferReason::Diverged => "this member's data differs from the majority's",
            TransferReason::Damaged => "this member's data is damaged",
            TransferReason::DiskFull => "this member's disk is full",
            TransferReason::Slow(Resource::Cpu) => "this member waits too long for the CPU",
            TransferReason::Slow(Resource::Links) => "the target has better links to the voters",
            TransferReason::Slow(Resource::Store) => "the disk of this member's store is slow",
            TransferReason::Slow(Resource::Wal) => "the disk of this member's WAL is slow",
            TransferReason::Priority => "the target has a higher priority",
            TransferReason::Drained => "this member is drained",
            TransferReason::Balance => "the leaders are being spread over the members",
        }
    }
}

/// The reason why a leader puts off an optional transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferDelay {
    Hold,
    RepeatedLosses,
    FailedAttempt,
}

impl TransferDelay {
    /// Returns the reason as the leader logs it.
    pub fn description(self) -> &'static str {
        match self {
            TransferDelay::Hold => "an operator has chosen this member to lead",
            TransferDelay::RepeatedLosses => "the target has lost the leadership repeatedly",
            TransferDelay::FailedAttempt => "an earlier transfer has failed",
        }
    }
}
