//! A view together with its position in the log.

use super::header::Skipped;
use super::open_stores::{OpenView, Slot};
use super::{AnyView, Command, Operation, RequestError, command};
use crate::codec::command_batch;
use crate::types::{Entry, EntryKind, Error, LogIndex, Payload, StorageError};
use bytes::Bytes;
use std::ops::Deref;
use std::sync::{Arc, Weak};

/// A state machine's view, which it dereferences to, and the position of that view in the log.
///
/// The view of a [`MemoryMachine`](crate::MemoryMachine) or a [`StoreMachine`](crate::StoreMachine)
/// shows the latest state, which may be newer than this position.
#[derive(Clone, Debug)]
pub struct Indexed<V> {
    pub(super) view: V,
    pub(super) index: LogIndex,
    /// No command after this index has changed the state.
    pub(crate) changed_at: LogIndex,
    pub(super) time_ms: u64,
    pub(super) version: u32,
    pub(crate) is_unused: bool,
    pub(super) skipped: Option<Arc<Skipped>>,
    pub(super) attachment: Weak<()>,
}

impl<V> Indexed<V> {
    /// Returns the index of the last log entry that the view includes.
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// Returns the group's time at that entry, in milliseconds since the Unix epoch. It is 0 if the
    /// group has never used time.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Returns the application version to which the group has been migrated.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns whether the state machine behind this view was closed, for example by a snapshot. The
    /// view then sees no further commands, so get a new one.
    pub fn is_detached(&self) -> bool {
        self.attachment.strong_count() == 0
    }

    /// Returns the state machine's view.
    pub fn into_inner(self) -> V {
        self.view
    }

    /// Returns the commands that the state machine has applied in `entries`, which this view must
    /// include.
    #[doc(hidden)]
    pub fn applied_commands(
        &self,
        entries: &[Entry],
    ) -> Result<Vec<(LogIndex, Bytes)>, RequestError> {
        let mut commands = Vec::new();
        let none = Skipped::default();
        let skipped = self.skipped.as_deref().unwrap_or(&none);
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Command) {
            assert!(
                entry.index <= self.index,
                "the view does not say whether an entry was skipped"
            );
            if entry.index <= skipped.forgotten {
                return Err(RequestError::LogTrimmed { up_to: skipped.forgotten });
            }

            for (position, data) in (0..).zip(command_batch::proposals(&entry.data)) {
                let proposal = Command::decode(&data);
                if let Payload::Machine(logged) =
                    proposal.map_err(|_| Error::UndecodableCommand)?.payload
                    && skipped.commands.binary_search(&(entry.index, position)).is_err()
                {
                    let applied = match logged.operation {
                        Operation::ApplyMany(all) => {
                            command::split(&all).map(|it| all.slice_ref(it)).collect()
                        }
                        other => Vec::from_iter(other.command().cloned()),
                    };
                    commands.extend(applied.into_iter().map(|command| (entry.index, command)));
                }
            }
        }
        Ok(commands)
    }
}

impl Indexed<AnyView> {
    /// Returns `None` if the replica's store is closed, or its state could not be opened.
    pub(crate) fn typed<V: Clone + 'static>(self) -> Option<Indexed<V>> {
        match self.view.downcast_ref::<Slot>() {
            Some(store) => self.with_view(store.view()?),
            None => self.with_view((self.view.clone(), self.attachment.clone())),
        }
    }

    /// Returns whether the view is that of a store which is closed while it is idle.
    pub(crate) fn is_closable(&self) -> bool {
        self.view.is::<Slot>()
    }

    /// Like `typed`, but opens a store that `is_closable`, which may take long.
    pub(crate) fn open<V: Clone + 'static>(self) -> Result<Option<Indexed<V>>, StorageError> {
        let store = self.view.clone().downcast::<Slot>().expect("the store is closable");
        Ok(store.open_view()?.and_then(|view| self.with_view(view)))
    }

    fn with_view<V: Clone + 'static>(&self, (view, attachment): OpenView) -> Option<Indexed<V>> {
        let &Indexed { index, changed_at, time_ms, version, is_unused, .. } = self;
        let view = view.downcast_ref::<V>()?.clone();
        let skipped = self.skipped.clone();
        Some(Indexed { view, index, changed_at, time_ms, version, is_unused, skipped, attachment })
    }
}

impl<V> Deref for Indexed<V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.view
    }
}
