//! Opens `Managed` machines with the application's context and directories.

use super::directories::Directories;
use super::{MachineType, Managed};
use crate::context::{Context, OpenContext};
use crate::extension::opener::{InUse, Opener, RecordSink, Replica};
use crate::io::Disk;
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_storage::btree::{Tree, TreeKind};
use std::path::Path;
use std::sync::Arc;

/// The settings of a member's services.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The application's values.
    pub values: Context,
    /// It is missing only from the default, with which no member starts.
    pub machine_type: Option<&'static MachineType>,
    /// The wall clock minus the core's clock.
    pub clock_offset_ms: i64,
}

impl Settings {
    pub fn new(machine_type: &'static MachineType, values: Context) -> Settings {
        Settings { values, machine_type: Some(machine_type), clock_offset_ms: 0 }
    }

    pub(super) fn machine_type(&self) -> &'static MachineType {
        self.machine_type.expect("the settings name a state machine")
    }
}

#[derive(Debug)]
pub(super) struct ManagedOpener {
    values: Context,
    machine_type: &'static MachineType,
    /// `None` unless the machine has a store of its own.
    directories: Option<Directories>,
}

impl ManagedOpener {
    pub fn new(
        settings: &Settings,
        disk: &Arc<dyn Disk>,
        data_dir: &Path,
    ) -> Result<ManagedOpener, StorageError> {
        let directories =
            settings.machine_type().restore.map(|_| Directories::list(disk.clone(), data_dir));
        Ok(ManagedOpener {
            values: settings.values.clone(),
            machine_type: settings.machine_type(),
            directories: directories.transpose()?,
        })
    }
}

impl Opener<Managed> for ManagedOpener {
    fn trees(&self) -> &'static [TreeKind] {
        self.machine_type.trees
    }

    fn open(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<Managed, StorageError> {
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
        Managed::open_replica(context, self.machine_type, replica.source, trees)
    }

    fn receive(
        &self,
        group: GroupId,
        index: LogIndex,
    ) -> Result<Option<Box<dyn RecordSink>>, StorageError> {
        let (Some(directories), Some(restore)) = (&self.directories, self.machine_type.restore)
        else {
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
