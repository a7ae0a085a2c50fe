//! Turns the errors and panics of the application's code into failures of one replica.

use super::VersionError;
use super::machine_type::{AnyMachine, AnyView, Change};
use super::patience::STORE_WAIT;
use crate::machine::backing::Backing;
use crate::types::failure::{FailureKind, ReplicaFailure, catch_panic};
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_storage::btree::Tree;
use std::sync::Arc;

/// The cause of a failure that a simulator has injected.
pub const INJECTED_FAILURE: &str = "a failure that the simulator has injected";

/// Says that a state could not be opened, and so has changed nothing.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct OpenError(pub String);

/// Says that a store cannot be used yet, because an earlier call has not returned.
#[derive(Debug, thiserror::Error)]
#[error("the store has been {0} for over {seconds} s", seconds = STORE_WAIT.as_secs())]
pub(super) struct StillBusy(pub &'static str);

impl OpenError {
    /// Marks `error` as one of opening, if it is the application's.
    pub fn mark(error: StorageError) -> StorageError {
        if is_of_application(&error) {
            StorageError::application(OpenError(error.to_string()))
        } else {
            error
        }
    }
}

/// A wrong binary and an error of the disk concern all groups.
fn is_of_application(error: &StorageError) -> bool {
    match error {
        StorageError::Application(cause) => !cause.is::<VersionError>(),
        StorageError::UnknownEntry { .. } | StorageError::Mismatch { .. } => true,
        _ => lacks_descriptors(error),
    }
}

fn lacks_descriptors(error: &StorageError) -> bool {
    use rustix::io::Errno;
    let StorageError::Io { source, .. } = error else { return false };
    matches!(Errno::from_io_error(source), Some(Errno::MFILE | Errno::NFILE))
}

/// Released programs match the variant of the error that stops a member.
fn must_keep_variant(error: &StorageError, group: GroupId) -> bool {
    group == GroupId::ROOT && !matches!(error, StorageError::Application(_))
}

/// Runs `call`. A panic becomes an error, except in the root group, where it aborts the process.
#[inline]
pub(super) fn contain<T>(
    group: GroupId,
    call: impl FnOnce() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    if group == GroupId::ROOT {
        return call();
    }
    catch_panic(call).unwrap_or_else(|message| Err(StorageError::application(message)))
}

/// Adds the group and the index to an error of the application.
#[cold]
pub(super) fn locate(
    error: StorageError,
    (group, name): (GroupId, &str),
    index: LogIndex,
) -> StorageError {
    let kind = match &error {
        StorageError::Application(cause) if cause.is::<ReplicaFailure>() => return error,
        StorageError::Application(cause) if cause.is::<OpenError>() => FailureKind::Open,
        StorageError::Application(cause) if cause.is::<StillBusy>() => FailureKind::Opening,
        _ if must_keep_variant(&error, group) => return error,
        _ if lacks_descriptors(&error) => FailureKind::Open,
        _ if is_of_application(&error) => FailureKind::Error,
        _ => return error,
    };

    let cause = error.to_string();
    StorageError::application(ReplicaFailure { group: name.to_string(), index, cause, kind })
}

/// Like `locate`, for an error of opening a state.
pub(super) fn locate_opening(
    error: StorageError,
    (group, name): (GroupId, &str),
    index: LogIndex,
) -> StorageError {
    let is_busy = matches!(&error, StorageError::Application(cause) if cause.is::<StillBusy>());
    let is_marked = is_busy || must_keep_variant(&error, group);
    locate(if is_marked { error } else { OpenError::mark(error) }, (group, name), index)
}

/// Stands in for a state machine that could not be opened. It is never given an entry.
#[derive(Debug)]
pub(super) struct Absent(pub Vec<Tree>);

/// The view of an `Absent` machine.
struct NoView;

impl AnyMachine for Absent {
    fn change_by_entry(&mut self, _: Change<'_>) -> Result<(), StorageError> {
        Err(StorageError::application("the state machine could not be opened"))
    }
    fn view(&self) -> AnyView {
        Arc::new(NoView)
    }
    fn trees(&mut self) -> Vec<&mut Tree> {
        self.0.iter_mut().collect()
    }
    fn used_bytes(&mut self) -> u64 {
        0
    }
    fn flush(&mut self) -> Result<(), StorageError> {
        Ok(())
    }
    fn state_hash(&self) -> u64 {
        0
    }
    fn deadline(&self) -> Option<u64> {
        None
    }
    fn backing(&mut self) -> Option<&mut dyn Backing> {
        None
    }
}
