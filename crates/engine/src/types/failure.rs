//! A failure of the application's code, which stops one replica instead of its member.

use super::{LogIndex, StorageError};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Why a member has stopped its replica of one group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("the replica of group {group:?} has failed at log index {index}: {cause}")]
pub struct ReplicaFailure {
    /// The group's name.
    pub group: String,
    /// The entry that was being applied, or else the last one that had been.
    pub index: LogIndex,
    /// The state machine's error or panic message, or what else has happened.
    pub cause: String,
    pub(crate) kind: FailureKind,
}

/// What ends a failure, besides a restart or a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// Nothing. A write or a sync may have failed, and those are never repeated.
    Error,
    /// Opening the state again.
    Open,
    /// The same, once the store's slow `open` or `drop` has returned.
    Opening,
    /// The return of the call that hangs.
    Hang,
    /// Nothing, but the member asks its peers for a snapshot.
    Discarded,
    /// Nothing. The group has no quorum, because a new cluster was forced without it (`boot::left_out`).
    LeftOut,
}

impl FailureKind {
    /// Returns whether the replica can resume while its member runs, without a further call.
    pub fn may_end(self) -> bool {
        !matches!(self, FailureKind::Error | FailureKind::LeftOut)
    }

    pub fn is_reopened(self) -> bool {
        matches!(self, FailureKind::Open | FailureKind::Opening)
    }
}

impl ReplicaFailure {
    /// Returns the failure that `error` reports, if it reports one.
    pub(crate) fn behind(error: &StorageError) -> Option<&ReplicaFailure> {
        let StorageError::Application(cause) = error else { return None };
        cause.downcast_ref()
    }
}

/// Runs code of the application, and returns the message of its panic as an error.
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let formatted = panic.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or(panic.downcast_ref::<&str>().copied());
        format!("the state machine panicked: {}", message.unwrap_or("no message"))
    })
}
