//! Opens `Managed` machines with the application's context and directories.

use super::directories::Directories;
use super::header::Header;
use super::own_store::{self, LABEL_FILE};
use super::reply_log::REPLIES_FILE;
use super::{MachineType, Managed};
use crate::extension::opener::{InUse, Opener, RecordSink, Replica};
use crate::io::Disk;
use crate::machine::context::{Context, OpenContext, StoreDir};
use crate::types::{GroupId, LogIndex, StorageError};
use bytes::Bytes;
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

    fn has_own_stores(&self) -> bool {
        self.directories.is_some()
    }

    fn open(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<Managed, StorageError> {
        let context = OpenContext {
            name: replica.name.to_string(),
            member: replica.member.node,
            owner: own_store::owner(replica),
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
        let Some(directories) = &self.directories else { return Ok(None) };
        Ok(Some(Box::new(Receiver {
            settings: Settings::new(self.machine_type, self.values.clone()),
            dir: directories.stage(group, index)?,
            group,
            index,
            version: self.machine_type.oldest_version,
            sink: None,
        })))
    }

    fn discard(&self, group: GroupId, index: LogIndex) -> Result<(), StorageError> {
        self.directories.as_ref().map_or(Ok(()), |directories| directories.discard(group, index))
    }

    fn retain(&self, in_use: InUse<'_>) -> Result<(), StorageError> {
        self.directories.as_ref().map_or(Ok(()), |directories| directories.retain(in_use))
    }

    fn may_block(&self) -> bool {
        true
    }

    fn retire(&self, group: GroupId, machine: Managed) {
        if let Some(directories) = &self.directories {
            directories.retire(group, machine.into_application());
        }
    }

    fn needs_clean_up(&self) -> bool {
        self.directories.as_ref().is_some_and(Directories::needs_clean_up)
    }

    fn clean_up(&self) -> Result<(), StorageError> {
        self.directories.as_ref().map_or(Ok(()), Directories::clean_up)
    }
}

/// Begins to restore a store once the snapshot's trees have told its version.
struct Receiver {
    settings: Settings,
    dir: StoreDir,
    group: GroupId,
    index: LogIndex,
    version: u32,
    sink: Option<Box<dyn RecordSink>>,
}

impl Receiver {
    fn take_sink(&mut self) -> Result<Box<dyn RecordSink>, StorageError> {
        if let Some(sink) = self.sink.take() {
            return Ok(sink);
        }
        let machine_type = self.settings.machine_type();
        machine_type.check(self.group, self.version).map_err(StorageError::application)?;
        let restore = machine_type.restore.expect("the machine has a store");
        restore(&self.settings.values, self.dir.clone(), self.index, self.version)
    }
}

impl RecordSink for Receiver {
    fn inspect(&mut self, key: &[u8], value: &Bytes) -> Result<(), StorageError> {
        if let Some(header) = Header::of_row(key, value)? {
            self.version = header.state_version();
        }
        Ok(())
    }

    fn push(&mut self, record: &[u8]) -> Result<(), StorageError> {
        let sink = self.take_sink()?;
        self.sink.insert(sink).push(record)
    }

    fn finish(mut self: Box<Self>) -> Result<(), StorageError> {
        self.take_sink()?.finish()?;
        // A snapshot may consist of all files in the sender's directory.
        [LABEL_FILE, REPLIES_FILE].iter().try_for_each(|name| self.dir.remove_if_exists(name))?;
        self.dir.disk().sync_dir(self.dir.location())
    }
}
