//! What a state machine is given when it is opened.

use crate::io::{Disk, File, OpenMode};
use crate::types::{ClusterId, GroupId, LogIndex, NodeId, StorageError};
use std::any::{Any, type_name};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Values of the application, at most one of each type, for its state machines. See
/// [`Config::context`](crate::Config::context).
#[derive(Clone, Default)]
pub struct Context(Vec<Arc<dyn Any + Send + Sync>>);

impl Context {
    /// Adds `value`, and replaces any other value of its type.
    pub fn insert<T: Any + Send + Sync>(&mut self, value: T) {
        self.0.retain(|other| !other.is::<T>());
        self.0.push(Arc::new(value));
    }

    /// Returns the value of type `T`, or an error that names the type.
    pub fn get<T: Any>(&self) -> Result<&T, StorageError> {
        self.0.iter().find_map(|value| value.downcast_ref()).ok_or_else(|| {
            StorageError::application(format!(
                "the state machine needs a value of type `{}`; add one with \
                 `Config::context.insert`, or with `Simulation::context` in the simulator",
                type_name::<T>()
            ))
        })
    }
}

// The engine only reads the list, and drops a state machine that has panicked.
impl std::panic::UnwindSafe for Context {}
impl std::panic::RefUnwindSafe for Context {}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}

/// Describes the replica that a state machine is opened for.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OpenContext {
    /// The group's ID.
    pub group: GroupId,
    /// The group's name.
    pub name: String,
    /// This member's ID. The replicated state must not depend on it.
    pub member: NodeId,
    /// The application version of the stored state.
    pub version: u32,
    /// The application's own values.
    pub values: Context,
    pub(crate) cluster: ClusterId,
    pub(crate) applied: LogIndex,
    /// The replica's name in the label of its store.
    pub(crate) owner: String,
    pub(crate) dir: Option<StoreDir>,
}

impl OpenContext {
    /// Returns the context for a state machine that is opened outside a member.
    pub(crate) fn detached(group: GroupId, version: u32) -> OpenContext {
        let (name, member, values) = (String::new(), NodeId::NONE, Context::default());
        let (cluster, applied, owner) = (ClusterId(0), LogIndex::ZERO, String::new());
        OpenContext { group, name, member, version, values, cluster, applied, owner, dir: None }
    }
}

/// A copy of a simulated directory on the real file system.
pub trait WorkingCopy: Send + Sync {
    /// Returns the copy's path, and creates the copy at the first call.
    fn path(&self) -> &Path;
    /// Writes the copy's changes to the simulated directory, without a sync.
    fn commit(&self) -> Result<(), StorageError>;
    /// Durably replaces the simulated directory's content with the copy's.
    fn save(&self) -> Result<(), StorageError>;
}

/// Creates working copies. The simulator puts one of these into the `Context`.
pub struct WorkingCopies(pub CreateCopy);

type CreateCopy = fn(Arc<dyn Disk>, &Path) -> Result<Arc<dyn WorkingCopy>, StorageError>;

/// The directory in which one replica of a [`StoreMachine`](crate::StoreMachine) keeps its files.
/// The engine creates it, and deletes it once the replica no longer needs it. Files whose names begin
/// with `.quorate` belong to the engine.
///
/// Use either [`path`](Self::path) or the other methods. The simulator can tear a commit
/// only in files that were opened with [`open`](Self::open).
#[derive(Clone)]
pub struct StoreDir {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    copy: Option<Arc<dyn WorkingCopy>>,
}

impl StoreDir {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> StoreDir {
        StoreDir { disk, path, copy: None }
    }

    /// Returns this directory, with a working copy if `values` asks for one.
    pub(crate) fn for_machine(mut self, values: &Context) -> Result<StoreDir, StorageError> {
        if let Ok(WorkingCopies(create)) = values.get() {
            self.copy = Some(create(self.disk.clone(), &self.path)?);
        }
        Ok(self)
    }

    /// Returns the directory's path on the member's disk.
    pub(crate) fn location(&self) -> &Path {
        &self.path
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    pub(crate) fn remove_if_exists(&self, name: &str) -> Result<(), StorageError> {
        if self.disk.exists(&self.path.join(name))? { self.remove(name) } else { Ok(()) }
    }

    /// Called when the application has synced its files.
    pub(crate) fn synced(&self) -> Result<(), StorageError> {
        self.copy.as_ref().map_or(Ok(()), |copy| copy.save())?;
        self.disk.sync_dir(&self.path)
    }

    /// Notes that the store has committed a batch, which a crash may now keep.
    pub(crate) fn committed(&self) -> Result<(), StorageError> {
        self.copy.as_ref().map_or(Ok(()), |copy| copy.commit())
    }

    /// Returns the directory's path, for a library that opens its own files. Do not store the path:
    /// the directory is renamed after a restore.
    pub fn path(&self) -> &Path {
        self.copy.as_ref().map_or(&self.path, |copy| copy.path())
    }

    /// Opens the file `name` for reading and writing, and creates it if it does not exist. Writes are
    /// durable after `sync_data`.
    pub fn open(&self, name: &str) -> Result<Arc<dyn File>, StorageError> {
        let path = self.path.join(name);
        let exists = self.disk.exists(&path)?;
        self.disk.open(&path, if exists { OpenMode::ReadWrite } else { OpenMode::CreateNew })
    }

    /// Renames a file atomically and durably, and replaces `to` if it exists.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), StorageError> {
        self.disk.rename(&self.path.join(from), &self.path.join(to))?;
        self.disk.sync_dir(&self.path)
    }

    /// Removes a file.
    pub fn remove(&self, name: &str) -> Result<(), StorageError> {
        self.disk.unlink(&self.path.join(name))
    }
}

impl fmt::Debug for StoreDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StoreDir").field(&self.path).finish()
    }
}
