//! State machines that keep their state in a store of their own, such as SQLite.

use super::backing::{Backing, Restore};
use super::context::{Context, OpenContext, StoreDir};
use super::failed_sync;
use crate::extension::opener::{RecordSink, RecordSource, TransferError};
use crate::types::failure::catch_panic;
use crate::types::{LogIndex, StorageError};
use crate::{ApplyContext, Outbox, Routing, Sessions, StateMachine};
use quorate_storage::btree::{Tree, TreeKind};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::{self, Debug};

/// Why a store has failed. It stops the replica, or the member if that is of the default group. An error
/// during the transfer of a snapshot ends only that transfer.
pub type StoreError = Box<dyn std::error::Error + Send + Sync>;

/// A snapshot of a store: a sequence of records of up to 1 GiB each, in any format.
pub type Records = Box<dyn Iterator<Item = Result<Vec<u8>, StoreError>> + Send>;

/// A replicated state in the application's own store. Run it as [`InStore<T>`].
///
/// The store must change atomically from one [`commit`](Self::commit) to the next. After a crash it
/// may be at any commit since the last [`sync`](Self::sync), and the engine applies the entries that
/// follow that commit.
///
/// The items for versions, time and sessions are those of [`StateMachine`].
pub trait StoreMachine: Sized + Send + 'static {
    /// A change to the state.
    type Command: Serialize + DeserializeOwned + Debug + Send;
    /// The result of a command, for the client that proposed it.
    type Reply: Debug + Send;
    /// A handle with which other threads read the committed state. It must be cheap to clone.
    type View: Clone + Debug + Send + Sync;

    /// See [`StateMachine::VERSION`].
    const VERSION: u32 = 1;
    /// See [`StateMachine::OLDEST_VERSION`].
    const OLDEST_VERSION: u32 = 1;
    /// See [`StateMachine::USES_TIME`].
    const USES_TIME: bool = false;
    /// See [`StateMachine::SESSIONS`].
    const SESSIONS: Sessions<Self::Reply> = Sessions::OFF;
    /// See [`StateMachine::ROUTING`].
    const ROUTING: Routing<Self::Reply, Self::View> = Routing::OFF;
    /// See [`StateMachine::BATCHES`].
    const BATCHES: bool = false;

    /// Opens the store in `dir`, which is empty for a new group. Returns it with the index of its
    /// last commit, or `LogIndex::ZERO` if it has none.
    ///
    /// After a crash during the commit of a migration, the engine tries the old
    /// [`version`](OpenContext::version) first. If that fails or the index shows the commit, it opens
    /// the store again with the new one. So do not change an existing store here to fit the version.
    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Self, LogIndex), StoreError>;

    /// Applies one committed command. It must be deterministic. To refuse a command, return a reply
    /// that says so. Implement either this method or [`apply_with`](Self::apply_with).
    fn apply(&mut self, _command: Self::Command) -> Result<Self::Reply, StoreError> {
        Err("the state machine implements no `apply` or `apply_with`".into())
    }

    /// Like [`apply`](Self::apply), with the command's position in the log.
    fn apply_with(
        &mut self,
        command: Self::Command,
        _at: ApplyContext,
    ) -> Result<Self::Reply, StoreError> {
        self.apply(command)
    }

    /// Stores the changes since the last commit together with `index`, atomically, and shows them
    /// to readers. They need not be durable yet.
    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError>;

    /// Makes every commit durable, including those that `open` found. The engine calls this every
    /// [`Config::sync_interval`](crate::Config::sync_interval) while commands arrive, and then trims its log.
    fn sync(&mut self) -> Result<(), StoreError>;

    /// Returns a view of the committed state.
    fn view(&self) -> Self::View;

    /// Returns the state as of the last commit. This call must be quick. Another thread reads the
    /// records while later commands are applied, and must not see their changes.
    fn snapshot(&mut self) -> Result<Records, StoreError>;

    /// Starts building a store from a snapshot's records, in the empty directory `dir`. The engine
    /// later opens that store with [`open`](Self::open).
    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError>;

    /// See [`StateMachine::command_version`].
    fn command_version(_command: &Self::Command) -> u32 {
        1
    }

    /// See [`StateMachine::migrate`].
    fn migrate(&mut self, _version: u32) -> Result<(), StoreError> {
        Ok(())
    }

    /// See [`StateMachine::advance`].
    fn advance(&mut self, _now_ms: u64) -> Result<(), StoreError> {
        Ok(())
    }

    /// See [`StateMachine::outbox`].
    fn outbox(&mut self) -> Option<&mut Outbox<Self::Command>> {
        None
    }

    /// See [`StateMachine::deadline`].
    fn deadline(&self) -> Option<u64> {
        None
    }

    /// See [`StateMachine::frees_space`].
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// Returns a hash of the data, with every applied command, committed or not. It is called after each
    /// batch, so keep a running hash. A [`Restorer`] must compute it from the records that it gets.
    ///
    /// The engine cannot read the store, so this is its only way to find a replica that
    /// [differs](StateMachine::state_hash), or a snapshot or backup that omits data. Return 0 only to do
    /// without those checks, and never for an empty store.
    fn state_hash(&self) -> u64;
}

/// Builds a store from the records of [`StoreMachine::snapshot`].
pub trait Restorer: Send {
    /// Runs first, with the application version of the store that the records come from.
    fn begin(&mut self, _version: u32) -> Result<(), StoreError> {
        Ok(())
    }

    /// Adds the next record.
    fn push(&mut self, record: &[u8]) -> Result<(), StoreError>;

    /// Records `index` as the store's last commit, makes the store durable, and closes it.
    fn finish(self: Box<Self>, index: LogIndex) -> Result<(), StoreError>;
}

/// Runs a [`StoreMachine`] as a [`StateMachine`].
pub struct InStore<T> {
    store: T,
    dir: StoreDir,
    committed: LogIndex,
    has_uncommitted: bool,
    is_synced: bool,
}

impl<T> Debug for InStore<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InStore").field("committed", &self.committed).finish_non_exhaustive()
    }
}

/// Returns a function that adds the name of the method that has failed to its error.
fn failed(method: &'static str) -> impl Fn(StoreError) -> StorageError {
    move |error| match error.downcast::<StorageError>() {
        Ok(error) => *error,
        Err(error) => StorageError::application(format!("the store's `{method}` failed: {error}")),
    }
}

/// Calls a method whose error or panic ends only the transfer of a snapshot.
fn transfer<T>(
    method: &'static str,
    call: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StorageError> {
    let result = catch_panic(call).unwrap_or_else(|message| Err(message.into()));
    result.map_err(|error| match failed(method)(error) {
        StorageError::Application(cause) => TransferError::wrap(cause),
        error => error,
    })
}

impl<T: StoreMachine> InStore<T> {
    fn change(&mut self) -> &mut T {
        self.has_uncommitted = true;
        &mut self.store
    }
}

impl<T: StoreMachine> StateMachine for InStore<T> {
    type Command = T::Command;
    type Reply = T::Reply;
    type View = T::View;
    type Extension = ();

    const TREES: &'static [TreeKind] = &[];
    const VERSION: u32 = T::VERSION;
    const OLDEST_VERSION: u32 = T::OLDEST_VERSION;
    const USES_TIME: bool = T::USES_TIME;
    const SESSIONS: Sessions<T::Reply> = T::SESSIONS;
    const ROUTING: Routing<T::Reply, T::View> = T::ROUTING;
    const BATCHES: bool = T::BATCHES;
    const RESTORE: Option<Restore> = Some(|values, dir, index, version| {
        let dir = dir.for_machine(values)?;
        let mut restorer = transfer("restore", || T::restore(values, &dir))?;
        transfer("begin", || restorer.begin(version))?;
        Ok(Box::new(Sink { restorer, dir, index }))
    });

    fn open_with(context: &OpenContext, _: Vec<Tree>) -> Result<InStore<T>, StorageError> {
        let dir =
            context.dir.clone().expect("a member gives a directory to a machine with a store");
        failed_sync::rewrite_if_marked(&dir)?;
        let dir = dir.for_machine(&context.values)?;

        // A store may sync while it recovers.
        let opened = T::open(context, &dir).map_err(failed("open"));
        if matches!(opened, Err(StorageError::Io { .. })) {
            failed_sync::mark(&dir);
        }
        let (store, committed) = opened?;

        // After a process was killed, its last commits may be only in the operating system's cache.
        let is_synced = committed == LogIndex::ZERO;
        Ok(InStore { store, dir, committed, has_uncommitted: false, is_synced })
    }

    fn apply(&mut self, command: T::Command, at: ApplyContext) -> Result<T::Reply, StorageError> {
        self.change().apply_with(command, at).map_err(failed("apply"))
    }

    fn view(&self) -> T::View {
        self.store.view()
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        Vec::new()
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        assert!(!self.has_uncommitted, "a batch is committed before a checkpoint");
        if !self.is_synced {
            let synced = self.store.sync().map_err(failed("sync")).and_then(|()| self.dir.synced());
            synced.inspect_err(|_| failed_sync::mark(&self.dir))?;
            self.is_synced = true;
        }
        Ok(())
    }

    fn state_hash(&self) -> u64 {
        self.store.state_hash()
    }

    fn frees_space(command: &T::Command) -> bool {
        T::frees_space(command)
    }

    fn command_version(command: &T::Command) -> u32 {
        T::command_version(command)
    }

    fn migrate(&mut self, version: u32) -> Result<(), StorageError> {
        self.change().migrate(version).map_err(failed("migrate"))
    }

    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        self.change().advance(now_ms).map_err(failed("advance"))
    }

    fn deadline(&self) -> Option<u64> {
        self.store.deadline()
    }

    fn outbox(&mut self) -> Option<&mut Outbox<T::Command>> {
        self.store.outbox()
    }

    fn backing(&mut self) -> Option<&mut dyn Backing> {
        Some(self)
    }
}

impl<T: StoreMachine> Backing for InStore<T> {
    fn commit(&mut self, index: LogIndex) -> Result<(), StorageError> {
        if std::mem::take(&mut self.has_uncommitted) {
            self.store.commit(index).map_err(failed("commit"))?;
            self.dir.committed()?;
            self.committed = index;
            self.is_synced = false;
        }
        Ok(())
    }

    fn stored_index(&self) -> LogIndex {
        self.committed
    }

    fn needs_sync(&self) -> bool {
        !self.is_synced
    }

    fn records(&mut self) -> Result<Option<RecordSource>, StorageError> {
        let mut records = transfer("snapshot", || self.store.snapshot())?;
        let next = move || transfer("snapshot", || records.next().transpose()).transpose();
        Ok(Some(Box::new(std::iter::from_fn(next))))
    }
}

struct Sink {
    restorer: Box<dyn Restorer>,
    dir: StoreDir,
    index: LogIndex,
}

impl RecordSink for Sink {
    fn push(&mut self, record: &[u8]) -> Result<(), StorageError> {
        transfer("push", || self.restorer.push(record))
    }

    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        let Sink { restorer, dir, index } = *self;
        transfer("finish", || restorer.finish(index))?;
        dir.synced()
    }
}
