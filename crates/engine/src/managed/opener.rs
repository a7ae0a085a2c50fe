//! Opens `Managed` machines with the application's context and directories.

use super::directories::Directories;
use super::{Managed, VersionError};
use crate::StateMachine;
use crate::context::{Context, OpenContext};
use crate::extension::opener::{InUse, Opener, RecordSink, Replica};
use crate::io::Disk;
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_storage::btree::Tree;
use std::path::Path;
use std::sync::Arc;

/// What a binary of the application supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    pub oldest: u32,
    pub newest: u32,
    pub uses_time: bool,
}

impl Release {
    pub const fn of<M: StateMachine>() -> Release {
        Release { oldest: M::OLDEST_VERSION, newest: M::VERSION, uses_time: M::USES_TIME }
    }

    /// Checks that this binary can run `group` at `version`.
    pub(super) fn check(self, group: GroupId, version: u32) -> Result<(), VersionError> {
        if version > self.newest {
            return Err(VersionError::BinaryTooOld { group, version, newest: self.newest });
        }
        if version < self.oldest {
            return Err(VersionError::BinaryTooNew { group, version, oldest: self.oldest });
        }
        Ok(())
    }
}

/// The settings of a member's services.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The application's values.
    pub values: Context,
    /// Replaces the state machine's constants, so that the simulator can run an older binary.
    pub release: Option<Release>,
    /// The wall clock minus the core's clock.
    pub clock_offset_ms: i64,
}

#[derive(Debug)]
pub(super) struct ManagedOpener {
    values: Context,
    release: Release,
    /// `None` unless the machine has a store of its own.
    directories: Option<Directories>,
}

impl ManagedOpener {
    pub fn new<M: StateMachine>(
        settings: &Settings,
        disk: &Arc<dyn Disk>,
        data_dir: &Path,
    ) -> Result<ManagedOpener, StorageError> {
        let directories = M::RESTORE.map(|_| Directories::list(disk.clone(), data_dir));
        Ok(ManagedOpener {
            values: settings.values.clone(),
            release: settings.release.unwrap_or(Release::of::<M>()),
            directories: directories.transpose()?,
        })
    }
}

impl<M: StateMachine> Opener<Managed<M>> for ManagedOpener {
    fn open(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<Managed<M>, StorageError> {
        let context = OpenContext {
            name: replica.name.to_string(),
            member: replica.member,
            values: self.values.clone(),
            applied: replica.applied,
            dir: self
                .directories
                .as_ref()
                .map(|directories| directories.open(replica))
                .transpose()?,
            ..OpenContext::detached(replica.group, 1)
        };
        Managed::open_replica(context, self.release, replica.source, trees)
    }

    fn receive(
        &self,
        group: GroupId,
        index: LogIndex,
    ) -> Result<Option<Box<dyn RecordSink>>, StorageError> {
        let (Some(directories), Some(restore)) = (&self.directories, M::RESTORE) else {
            return Ok(None);
        };
        restore(&self.values, directories.stage(group, index)?, index).map(Some)
    }

    fn discard(&self, group: GroupId, index: LogIndex) -> Result<(), StorageError> {
        self.directories.as_ref().map_or(Ok(()), |directories| directories.discard(group, index))
    }

    fn retain(&self, in_use: InUse<'_>) -> Result<(), StorageError> {
        self.directories.as_ref().map_or(Ok(()), |directories| directories.retain(in_use))
    }
}
