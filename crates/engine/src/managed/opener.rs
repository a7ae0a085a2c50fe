//! Opens `Managed` machines with the application's context and directories.

use super::containment::{StillBusy, locate_opening};
use super::directories::Directories;
use super::header::Header;
use super::open_stores::OpenStores;
use super::own_store::{self, LABEL_FILE};
use super::patience::Patience;
use super::reply_log::REPLIES_FILE;
use super::slow_opens::SlowOpens;
use super::{MachineType, Managed};
use crate::extension::opener::{
    Borrowing, InUse, Opener, RecordSink, Replica, Source, TransferError,
};
use crate::io::Disk;
use crate::machine::context::{Context, OpenContext, StoreDir};
use crate::types::{GroupId, LogIndex, ReplicaFailure, StorageError};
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
    /// How many stores of named groups may be open, or 0 for all.
    pub open_stores_max: usize,
    pub patience: Patience,
}

impl Settings {
    pub fn new(machine_type: &'static MachineType, values: Context) -> Settings {
        Settings { values, machine_type: Some(machine_type), ..Settings::default() }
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
    open_stores: Option<Arc<OpenStores>>,
    patience: Patience,
    slow_opens: SlowOpens,
}

impl ManagedOpener {
    pub fn new(
        settings: &Settings,
        disk: &Arc<dyn Disk>,
        data_dir: &Path,
    ) -> Result<ManagedOpener, StorageError> {
        let patience = settings.patience;
        let list = |_| Directories::list(disk.clone(), data_dir, patience);
        let directories = settings.machine_type().restore.map(list);
        Ok(ManagedOpener {
            values: settings.values.clone(),
            machine_type: settings.machine_type(),
            directories: directories.transpose()?,
            open_stores: (settings.open_stores_max > 0)
                .then(|| OpenStores::new(settings.open_stores_max, patience)),
            patience,
            slow_opens: SlowOpens::default(),
        })
    }

    fn context(&self, replica: Replica<'_>, dir: Option<StoreDir>) -> OpenContext {
        OpenContext {
            name: replica.name.to_string(),
            member: replica.member.node,
            owner: own_store::owner(replica),
            values: self.values.clone(),
            cluster: replica.member.cluster,
            applied: replica.applied,
            dir,
            ..OpenContext::detached(replica.group, 1)
        }
    }
}

impl Opener<Managed> for ManagedOpener {
    fn trees(&self) -> &'static [TreeKind] {
        self.machine_type.trees
    }

    fn open_all(&self, calls: Vec<Borrowing<'_>>) {
        let patience = if self.has_own_stores() { self.patience } else { Patience::default() };
        (patience.run_all)(calls);
    }

    fn has_own_stores(&self) -> bool {
        self.directories.is_some()
    }

    fn open(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<Managed, StorageError> {
        let Replica { group, name, applied, source, .. } = replica;
        let dir = self.directories.as_ref().map(|it| it.open(replica)).transpose();
        let located = |error| locate_opening(error, (group, name), applied);
        let opened = dir.map_err(located).map(Option::unzip);
        let (dir, is_new) = match opened {
            Ok(opened) => opened,
            Err(error) if source == Source::Snapshot => return Err(unusable_copy(name, error)),
            Err(error) => return Err(error),
        };

        let is_named = group != GroupId::ROOT;
        let stores = self.open_stores.clone().filter(|_| is_named);
        let (context, machine_type) = (self.context(replica, dir), self.machine_type);
        let open =
            move || Managed::open_replica(context, machine_type, (source, stores.as_ref()), trees);

        if source == Source::Snapshot {
            let opened = open();
            if let Some(directories) = &self.directories
                && opened.as_ref().is_err_and(|it| ReplicaFailure::behind(it).is_some())
                && is_new == Some(true)
            {
                directories.reject(replica)?;
            }
            return opened.map_err(|error| unusable_copy(name, error));
        }
        if !is_named || !self.has_own_stores() {
            return open();
        }

        let opened = self.slow_opens.open(self.patience, replica, open);
        opened.unwrap_or_else(|| Err(located(StorageError::application(StillBusy("opening")))))
    }

    fn placeholder(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<Managed, StorageError> {
        Ok(Managed::absent(&self.context(replica, None), self.machine_type, trees))
    }

    fn on_failure(&self, group: GroupId) {
        if let Some(directories) = &self.directories {
            directories.on_failure(group);
        }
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
        self.slow_opens.retain(in_use);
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

/// Turns a failure to open a snapshot into one of its transfer. The replica keeps its old state.
fn unusable_copy(name: &str, error: StorageError) -> StorageError {
    let Some(ReplicaFailure { cause, .. }) = ReplicaFailure::behind(&error) else { return error };
    TransferError::wrap(format!("the copy of group {name:?} is unusable: {cause}"))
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
