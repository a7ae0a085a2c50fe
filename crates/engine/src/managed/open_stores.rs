//! Limits how many of the application's own stores are open, so that thousands fit in a few file descriptors.
//!
//! Opening one more store closes the one that has been idle for longest. A closed store is opened again by
//! the next batch or reader that needs it. The rest of the engine does not notice either.

use super::containment::OpenError;
use super::machine_type::{AnyCalls, AnyMachine, AnyView, Called, Change, MachineType, with_calls};
use super::patience::Patience;
use crate::ApplyContext;
use crate::extension::opener::{RecordSource, TransferError};
use crate::machine::backing::Backing;
use crate::machine::context::OpenContext;
use crate::machine::outbox::Sent;
use crate::runtime::lock;
use crate::types::failure::catch_panic;
use crate::types::{LogIndex, StorageError};
use quorate_storage::btree::Tree;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// How long a group waits for another's idle store to close. It then continues while that store closes, so
/// that it does not count as hung itself.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct OpenStores {
    limit: usize,
    patience: Patience,
    open: Mutex<Vec<Weak<Slot>>>,
    /// Counts the uses of all stores, which orders them.
    uses: AtomicU64,
}

/// One store, as its batches, its readers and the other stores share it.
#[derive(Debug)]
pub(crate) struct Slot {
    stores: Arc<OpenStores>,
    machine_type: &'static MachineType,
    state: Mutex<State>,
    /// It has its own lock, so that readers of an open store wait for nothing.
    view: Mutex<Option<OpenView>>,
    last_use: AtomicU64,
}

/// The view of an open store, and a reference that ends when that store is closed.
pub(crate) type OpenView = (AnyView, Weak<()>);

#[derive(Debug)]
struct State {
    context: OpenContext,
    place: Place,
    committed: LogIndex,
    is_synced: bool,
}

impl State {
    fn is_idle(&self) -> bool {
        matches!(&self.place, Place::Idle(open) if Arc::strong_count(&open.users) == 1)
    }
}

#[derive(Debug)]
enum Place {
    Idle(Open),
    /// A batch has taken the store.
    InUse,
    Closed,
    /// The sync before closing has failed, for this reason.
    Failed(String),
    /// The replica's state has been replaced or removed.
    Retired,
}

#[derive(Debug)]
struct Open {
    machine: Box<dyn AnyMachine>,
    /// Each running snapshot has a clone, because it may keep the store locked.
    users: Arc<()>,
}

impl OpenStores {
    pub fn new(limit: usize, patience: Patience) -> Arc<OpenStores> {
        Arc::new(OpenStores { limit, patience, open: Mutex::default(), uses: 0.into() })
    }

    /// Closes idle stores until another one may be opened.
    pub fn make_room(&self) {
        self.close_down_to(self.limit - 1);
    }

    fn close_down_to(&self, count: usize) {
        if lock(&self.open).len() <= count {
            return;
        }

        let mut slots = Vec::from_iter(lock(&self.open).iter().filter_map(Weak::upgrade));
        slots.sort_by_cached_key(|slot| slot.last_use.load(Relaxed));

        for slot in slots {
            if lock(&self.open).len() <= count {
                return;
            }
            if slot.state.try_lock().is_ok_and(|state| state.is_idle()) {
                self.patience.run(CLOSE_WAIT, move || slot.close_if_idle());
            }
        }
    }

    fn remove(&self, slot: &Slot) {
        lock(&self.open).retain(|other| !std::ptr::eq(other.as_ptr(), slot));
    }

    /// Takes over a store that has just been opened in `context`.
    pub fn adopt(
        self: &Arc<Self>,
        mut machine: Box<dyn AnyMachine>,
        context: OpenContext,
        machine_type: &'static MachineType,
    ) -> Box<dyn AnyMachine> {
        let backing = machine.backing().expect("the machine has a store");
        let (committed, is_synced) = (backing.stored_index(), !backing.needs_sync());
        let (hash, deadline) = (machine.state_hash(), machine.deadline());

        let slot = Arc::new(Slot {
            stores: self.clone(),
            machine_type,
            state: Mutex::new(State { context, place: Place::InUse, committed, is_synced }),
            view: Mutex::default(),
            last_use: 0.into(),
        });
        lock(&self.open).push(Arc::downgrade(&slot));

        let open = Open { machine, users: Arc::default() };
        slot.show(&open);
        lock(&slot.state).place = Place::Idle(open);
        Box::new(Closable { slot, taken: None, hash, deadline, committed, is_synced })
    }
}

impl Slot {
    fn touch(&self) {
        self.last_use.store(self.stores.uses.fetch_add(1, Relaxed), Relaxed);
    }

    fn show(&self, open: &Open) {
        self.touch();
        let view = (open.machine.view(), Arc::downgrade(&open.users));
        let _old = lock(&self.view).replace(view);
    }

    /// Returns the view of the store, unless that is closed.
    pub fn view(&self) -> Option<OpenView> {
        self.touch();
        lock(&self.view).clone()
    }

    /// Like `view`, but opens a closed store, which may take long. Returns `None` if that is retired.
    pub fn open_view(self: &Arc<Self>) -> Result<Option<OpenView>, StorageError> {
        let mut state = lock(&self.state);
        self.reopen(&mut state)?;
        Ok(self.view())
    }

    fn reopen(self: &Arc<Self>, state: &mut State) -> Result<(), StorageError> {
        match &state.place {
            Place::Closed => {}
            Place::Failed(cause) => return Err(StorageError::application(cause.clone())),
            _ => return Ok(()),
        }

        self.stores.make_room();
        let machine = self.open_machine(state).or_else(|_| {
            // The process may be out of descriptors, although the stores are within their limit.
            self.stores.close_down_to(self.stores.limit / 2);
            self.open_machine(state)
        });

        let open = Open { machine: machine.map_err(OpenError::mark)?, users: Arc::default() };
        lock(&self.stores.open).push(Arc::downgrade(self));
        self.show(&open);
        state.place = Place::Idle(open);
        Ok(())
    }

    fn open_machine(&self, state: &State) -> Result<Box<dyn AnyMachine>, StorageError> {
        let opened = catch_panic(|| (self.machine_type.open)(&state.context, Vec::new()));
        let mut machine = opened.map_err(StorageError::application)??;

        let found = machine.backing().map_or(LogIndex::ZERO, |backing| backing.stored_index());
        if found != state.committed {
            return Err(StorageError::application(format!(
                "the store reports index {found}, but was closed at index {}",
                state.committed
            )));
        }
        Ok(machine)
    }

    fn close_if_idle(&self) {
        let Ok(mut state) = self.state.try_lock() else { return };
        if !state.is_idle() {
            return;
        }
        let Place::Idle(mut open) = std::mem::replace(&mut state.place, Place::Closed) else {
            unreachable!("it was just checked")
        };

        let view = lock(&self.view).take();
        let is_synced = std::mem::replace(&mut state.is_synced, true);
        let closed = catch_panic(move || {
            drop(view);
            if is_synced { Ok(()) } else { open.machine.flush().map_err(|it| it.to_string()) }
        });

        if let Err(cause) = closed.flatten() {
            state.place = Place::Failed(cause);
        }
        self.stores.remove(self);
    }
}

/// A store that may be closed between two batches. It remembers what the engine asks between them.
#[derive(Debug)]
struct Closable {
    slot: Arc<Slot>,
    /// The store, from the first change of a batch until its commit.
    taken: Option<Open>,
    hash: u64,
    deadline: Option<u64>,
    committed: LogIndex,
    is_synced: bool,
}

impl Closable {
    fn take(&mut self) -> Result<&mut Open, StorageError> {
        if self.taken.is_none() {
            let mut state = lock(&self.slot.state);
            self.slot.reopen(&mut state)?;
            let Place::Idle(open) = std::mem::replace(&mut state.place, Place::InUse) else {
                unreachable!("only this machine takes or retires its store")
            };
            self.taken = Some(open);
        }
        Ok(self.taken.as_mut().expect("it was just taken"))
    }

    fn put_back(&mut self) {
        let mut state = lock(&self.slot.state);
        state.place = Place::Idle(self.taken.take().expect("the store was taken"));
    }
}

impl Drop for Closable {
    fn drop(&mut self) {
        let _store = std::mem::replace(&mut lock(&self.slot.state).place, Place::Retired);
        self.slot.stores.remove(&self.slot);
    }
}

/// Each call opens the store itself, so that an entry which makes none leaves it closed.
impl AnyCalls for Closable {
    fn apply(
        &mut self,
        command: &[u8],
        at: ApplyContext,
        needs_reply: bool,
    ) -> Result<Called, StorageError> {
        with_calls(&mut *self.take()?.machine, |store| store.apply(command, at, needs_reply))
    }

    fn migrate(&mut self, version: u32) -> Result<(), StorageError> {
        with_calls(&mut *self.take()?.machine, |store| store.migrate(version))?;
        lock(&self.slot.state).context.version = version;
        Ok(())
    }

    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        with_calls(&mut *self.take()?.machine, |store| store.advance(now_ms))
    }

    fn reclaim(&mut self) {}

    fn take_sent(&mut self) -> Sent {
        let take =
            |open: &mut Open| with_calls(&mut *open.machine, |store| Ok(store.take_sent())).ok();
        self.taken.as_mut().and_then(take).unwrap_or_default()
    }
}

impl AnyMachine for Closable {
    fn change_by_entry(&mut self, change: Change<'_>) -> Result<(), StorageError> {
        change(self)
    }

    fn view(&self) -> AnyView {
        self.slot.clone()
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        Vec::new()
    }

    fn used_bytes(&mut self) -> u64 {
        0
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let state = &mut *lock(&self.slot.state);
        match &mut state.place {
            Place::Idle(open) if !state.is_synced => open.machine.flush()?,
            Place::Failed(cause) => return Err(StorageError::application(cause.clone())),
            Place::InUse => unreachable!("a batch is committed before a sync"),
            _ => {}
        }

        state.is_synced = true;
        self.is_synced = true;
        Ok(())
    }

    fn state_hash(&self) -> u64 {
        self.taken.as_ref().map_or(self.hash, |open| open.machine.state_hash())
    }

    fn deadline(&self) -> Option<u64> {
        self.taken.as_ref().map_or(self.deadline, |open| open.machine.deadline())
    }

    fn backing(&mut self) -> Option<&mut dyn Backing> {
        Some(self)
    }
}

impl Backing for Closable {
    fn commit(&mut self, index: LogIndex) -> Result<(), StorageError> {
        let Some(open) = &mut self.taken else { return Ok(()) };
        open.machine.backing().map_or(Ok(()), |backing| backing.commit(index))?;
        self.slot.show(open);

        self.hash = open.machine.state_hash();
        self.deadline = open.machine.deadline();
        self.committed = index;
        self.is_synced = false;

        let mut state = lock(&self.slot.state);
        state.committed = index;
        state.is_synced = false;
        drop(state);

        self.put_back();
        Ok(())
    }

    fn stored_index(&self) -> LogIndex {
        self.committed
    }

    fn needs_sync(&self) -> bool {
        !self.is_synced
    }

    fn records(&mut self) -> Result<Option<RecordSource>, StorageError> {
        let open = self.take().map_err(TransferError::wrap)?;
        let user = open.users.clone();
        let source = open.machine.backing().map_or(Ok(None), |backing| backing.records());
        self.put_back();

        let keep_open = move |_: &_| _ = &user;
        Ok(source?.map(|records| Box::new(records.inspect(keep_open)) as RecordSource))
    }
}
