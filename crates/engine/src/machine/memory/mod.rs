//! State machines whose state fits in memory.

mod hash;
mod image;

use crate::machine::backing::Backing;
use crate::machine::calls::EntryCalls;
use crate::machine::outbox::Sent;
use crate::types::{GroupId, LogIndex, StorageError};
use crate::{ApplyContext, OpenContext, Outbox, Routing, Sessions, StateMachine};
use image::{ADVANCE, APPLY, Image};
use quorate_storage::btree::Tree;
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::{self, Debug};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard, Weak};

/// Why saved bytes could not be loaded.
pub type LoadError = Box<dyn std::error::Error + Send + Sync>;

/// A replicated state that lives in memory. Run it as [`InMemory<T>`].
///
/// A new group starts with `Default::default()`. While commands arrive, the engine calls
/// [`save`](Self::save) about twice a second: for a checkpoint, and to compare the replicas. It does both
/// less often for a large state.
///
/// The items for versions, time and sessions are those of [`StateMachine`].
pub trait MemoryMachine: Default + Send + Sync + 'static {
    /// A change to the state. It is stored in the log in the postcard format, which identifies
    /// fields and variants by position: add new variants only at the end.
    type Command: Serialize + DeserializeOwned + Debug + Send;
    /// The result of a command, for the client that proposed it.
    type Reply: Debug + Send;

    /// See [`StateMachine::VERSION`].
    const VERSION: u32 = 1;
    /// See [`StateMachine::OLDEST_VERSION`].
    const OLDEST_VERSION: u32 = 1;
    /// See [`StateMachine::USES_TIME`].
    const USES_TIME: bool = false;
    /// See [`StateMachine::SESSIONS`].
    const SESSIONS: Sessions<Self::Reply> = Sessions::OFF;
    /// See [`StateMachine::ROUTING`].
    const ROUTING: Routing<Self::Reply, MemoryView<Self>> = Routing::OFF;
    /// See [`StateMachine::BATCHES`].
    const BATCHES: bool = false;

    /// Applies one committed command. It must be deterministic: no clock, no random numbers, no
    /// I/O, and no dependence on the order of a hash map.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Serializes the whole state, for checkpoints, snapshots and the comparison of the replicas. That
    /// comparison is most exact if this returns the result of one call of [`encode`].
    fn save(&self) -> Vec<u8>;

    /// Restores the state from the output of `save`. An error stops the replica, or the member if that is of
    /// the default group.
    fn load(bytes: &[u8]) -> Result<Self, LoadError>;

    /// Returns whether `command` only removes data. When a member has reached its quota or its disk
    /// is nearly full, it accepts only such commands, and refuses all others with
    /// [`Error::NoSpace`](crate::Error::NoSpace). The default implementation returns false.
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// Runs after the state is created or loaded, and before anything is applied to it. Use it to set
    /// the fields that `save` omits, such as handles from [`Config::context`](crate::Config::context).
    fn init(&mut self, _context: &OpenContext) -> Result<(), LoadError> {
        Ok(())
    }

    /// Serializes a state of the application version `version`, in a format that the releases of that
    /// version can load. Implement this if a version has changed the format.
    fn save_as(&self, _version: u32) -> Vec<u8> {
        self.save()
    }

    /// Restores the state from the output of [`save_as`](Self::save_as).
    fn load_as(bytes: &[u8], _version: u32) -> Result<Self, LoadError> {
        Self::load(bytes)
    }

    /// See [`StateMachine::command_version`].
    fn command_version(_command: &Self::Command) -> u32 {
        1
    }

    /// See [`StateMachine::migrate`].
    fn migrate(&mut self, _version: u32) {}

    /// See [`StateMachine::advance`].
    fn advance(&mut self, _now_ms: u64) {}

    /// See [`StateMachine::outbox`].
    fn outbox(&mut self) -> Option<&mut Outbox<Self::Command>> {
        None
    }

    /// See [`StateMachine::deadline`].
    fn deadline(&self) -> Option<u64> {
        None
    }

    /// See [`StateMachine::state_hash`]. By default, the engine hashes what `save` returns.
    fn state_hash(&self) -> u64 {
        0
    }
}

/// Serializes a value in the postcard format, for [`MemoryMachine::save`].
///
/// # Panics
///
/// Panics if the value's `Serialize` implementation fails, or needs a self-describing format.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    let bytes = postcard::to_allocvec(value).expect("the value can be serialized with postcard");
    hash::note_encoding(value, &bytes);
    bytes
}

/// Deserializes the output of [`encode`], for [`MemoryMachine::load`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, LoadError> {
    match postcard::take_from_bytes(bytes).map_err(|error| error.to_string())? {
        (value, []) => Ok(value),
        (_, rest) => Err(format!("{} bytes follow the value", rest.len()).into()),
    }
}

/// Runs a [`MemoryMachine`] as a [`StateMachine`], by storing its saved bytes in a tree.
pub struct InMemory<T> {
    state: MemoryView<T>,
    image: Image,
    version: u32,
    _attachment: Arc<()>,
}

/// Read access to the latest state of a [`MemoryMachine`], until it [is detached](Self::is_detached).
pub struct MemoryView<T>(Arc<Shared<T>>);

struct Shared<T> {
    state: RwLock<(T, LogIndex)>,
    attachment: Weak<()>,
}

impl<T> MemoryView<T> {
    /// Calls `read` with the state. The member applies no commands until `read` returns.
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        self.read_indexed(|state, _| read(state))
    }

    /// Like [`read`](Self::read), and also passes a log index. The state includes exactly the
    /// commands up to that index.
    pub fn read_indexed<R>(&self, read: impl FnOnce(&T, LogIndex) -> R) -> R {
        let (state, index) = &*self.0.state.read().unwrap_or_else(PoisonError::into_inner);
        read(state, *index)
    }

    /// Returns whether the state machine behind this view was closed, for example by an eviction or a
    /// snapshot. The view then sees no further commands, so get a new one.
    pub fn is_detached(&self) -> bool {
        self.0.attachment.strong_count() == 0
    }

    fn write(&self) -> RwLockWriteGuard<'_, (T, LogIndex)> {
        self.0.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Clone for MemoryView<T> {
    fn clone(&self) -> MemoryView<T> {
        MemoryView(self.0.clone())
    }
}

impl<T> Debug for MemoryView<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryView").finish_non_exhaustive()
    }
}

impl<T> Debug for InMemory<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemory").field("version", &self.version).finish_non_exhaustive()
    }
}

impl<T: MemoryMachine> StateMachine for InMemory<T> {
    type Command = T::Command;
    type Reply = T::Reply;
    type View = MemoryView<T>;
    type Extension = ();

    const VERSION: u32 = T::VERSION;
    const OLDEST_VERSION: u32 = T::OLDEST_VERSION;
    const USES_TIME: bool = T::USES_TIME;
    const SESSIONS: Sessions<T::Reply> = T::SESSIONS;
    const ROUTING: Routing<T::Reply, MemoryView<T>> = T::ROUTING;
    const BATCHES: bool = T::BATCHES;

    fn open(group: GroupId, trees: Vec<Tree>) -> Result<InMemory<T>, StorageError> {
        InMemory::open_with(&OpenContext::detached(group, T::VERSION), trees)
    }

    fn open_with(context: &OpenContext, mut trees: Vec<Tree>) -> Result<InMemory<T>, StorageError> {
        let (image, saved, journal) = Image::read(trees.pop().expect("`TREES` names one tree"))?;
        let OpenContext { group, version, applied, .. } = *context;
        let unreadable = |error: LoadError| StorageError::Mismatch {
            path: "member/snap/db".into(),
            what: "saved state",
            expected: format!(
                "a saved state of Raft group {group} that the application's `load` function can \
                 decode"
            ),
            found: format!(
                "{error}. The state has application version {version}. A release that changes the \
                 state's fields must raise `VERSION`, and implement `save_as` and `load_as`"
            ),
        };
        let loaded = saved.map(|bytes| T::load_as(&bytes, version)).transpose();
        let mut state = loaded.map_err(unreadable)?.unwrap_or_default();
        state.init(context).map_err(StorageError::application)?;
        replay(&mut state, &journal).map_err(unreadable)?;
        let (state, owner) = (RwLock::new((state, applied)), Arc::new(()));
        let shared = Shared { state, attachment: Arc::downgrade(&owner) };
        let state = MemoryView(Arc::new(shared));
        Ok(InMemory { state, image, version, _attachment: owner })
    }

    fn apply(&mut self, command: T::Command, at: ApplyContext) -> Result<T::Reply, StorageError> {
        Self::change_by_entry(self, |locked| locked.apply(command, at))
    }

    /// Holds the lock throughout, so that no reader sees a part of a command batch.
    fn change_by_entry<R>(
        InMemory { state, image, version, .. }: &mut Self,
        calls: impl FnOnce(&mut dyn EntryCalls<T::Command, T::Reply>) -> R,
    ) -> R {
        let (state, index) = &mut *state.write();
        calls(&mut Locked { state, index, image, version })
    }

    fn view(&self) -> MemoryView<T> {
        self.state.clone()
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        vec![&mut self.image.tree]
    }

    fn bytes_in_trees(machine: &mut Self) -> u64 {
        machine.image.tree.bytes()
    }

    fn frees_space(command: &T::Command) -> bool {
        T::frees_space(command)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.image.flush(|| self.state.read(|state| state.save_as(self.version)))
    }

    fn state_hash(&self) -> u64 {
        self.state.read(T::state_hash)
    }

    fn command_version(command: &T::Command) -> u32 {
        T::command_version(command)
    }

    fn migrate(&mut self, version: u32) -> Result<(), StorageError> {
        Self::change_by_entry(self, |locked| locked.migrate(version))
    }

    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        Self::change_by_entry(self, |locked| locked.advance(now_ms))
    }

    fn deadline(&self) -> Option<u64> {
        self.state.read(T::deadline)
    }

    fn take_sent(machine: &mut Self) -> Sent {
        Self::change_by_entry(machine, |locked| locked.take_sent())
    }

    fn backing(&mut self) -> Option<&mut dyn Backing> {
        Some(self)
    }
}

/// An `InMemory` whose readers are kept out.
struct Locked<'a, T> {
    state: &'a mut T,
    index: &'a mut LogIndex,
    image: &'a mut Image,
    version: &'a mut u32,
}

impl<T: MemoryMachine> EntryCalls<T::Command, T::Reply> for Locked<'_, T> {
    fn apply(&mut self, command: T::Command, at: ApplyContext) -> Result<T::Reply, StorageError> {
        self.image.record(APPLY, &command);
        *self.index = at.index;
        Ok(self.state.apply(command))
    }

    fn migrate(&mut self, version: u32) -> Result<(), StorageError> {
        *self.version = version;
        self.image.needs_save = true;
        self.state.migrate(version);
        Ok(())
    }

    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        self.image.record(ADVANCE, &now_ms);
        self.state.advance(now_ms);
        Ok(())
    }

    #[inline]
    fn take_sent(&mut self) -> Sent {
        self.state.outbox().map(Outbox::take).unwrap_or_default()
    }

    fn reclaim(&mut self) {
        self.image.needs_save = true;
    }
}

impl<T: MemoryMachine> Backing for InMemory<T> {
    fn commit(&mut self, index: LogIndex) -> Result<(), StorageError> {
        self.state.write().1 = index;
        Ok(())
    }

    fn has_constant_view(&self) -> bool {
        true
    }

    fn hash_saved(&self) -> Option<(u64, u64)> {
        Some(hash::of_saved(|| self.state.read(|state| state.save_as(self.version))))
    }

    fn allow_journal(&mut self) {
        self.image.may_journal = true;
    }

    fn has_journal(&self) -> bool {
        self.image.has_journal()
    }

    fn reclaim(&mut self) {
        Self::change_by_entry(self, |locked| locked.reclaim());
    }
}

/// Repeats the calls in a journal.
fn replay<T: MemoryMachine>(state: &mut T, mut journal: &[u8]) -> Result<(), LoadError> {
    let unreadable =
        |error: postcard::Error| format!("a stored command cannot be decoded: {error}");
    while let Some((&kind, rest)) = journal.split_first() {
        if kind == APPLY {
            let command;
            (command, journal) = postcard::take_from_bytes(rest).map_err(unreadable)?;
            state.apply(command);
        } else {
            let now_ms;
            (now_ms, journal) = postcard::take_from_bytes(rest).map_err(unreadable)?;
            state.advance(now_ms);
        }

        // The engine's tree has what the first call has sent.
        drop(state.outbox().map(Outbox::take));
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::types::Term;
    use image::CHUNK_BYTES;
    use quorate_storage::btree::{Store, TreeKind};
    use std::sync::atomic::{AtomicU64, Ordering};

    /// A state of bytes, which each command replaces.
    #[derive(Default)]
    pub struct Blob(Vec<u8>);

    impl MemoryMachine for Blob {
        type Command = Vec<u8>;
        type Reply = ();

        fn apply(&mut self, bytes: Vec<u8>) {
            self.0 = bytes;
        }
        fn save(&self) -> Vec<u8> {
            self.0.clone()
        }
        fn load(bytes: &[u8]) -> Result<Blob, LoadError> {
            Ok(Blob(bytes.to_vec()))
        }
    }

    #[test]
    fn a_flushed_state_is_restored_from_its_tree_after_growing_or_shrinking() {
        let open = |tree| InMemory::<Blob>::open(GroupId::ROOT, vec![tree]).expect("no disk");
        let mut machine = open(Store::in_memory().tree(GroupId::ROOT, TreeKind(1)));
        for (index, len) in (1..).zip([5, 2 * CHUNK_BYTES + 1, CHUNK_BYTES, 0]) {
            let bytes: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let at = ApplyContext { index: LogIndex(index), term: Term(1) };
            machine.apply(bytes.clone(), at).expect("no disk");
            machine.flush().expect("no disk");
            machine = open(machine.image.tree);
            assert!(machine.view().read(|blob| blob.0 == bytes), "{len} bytes");
        }
    }

    /// A list of bytes that counts how often it is saved.
    #[derive(Default)]
    struct List(Vec<u8>, Arc<AtomicU64>);

    impl MemoryMachine for List {
        type Command = Vec<u8>;
        type Reply = ();

        fn apply(&mut self, bytes: Vec<u8>) {
            self.0.extend(bytes);
        }
        fn save(&self) -> Vec<u8> {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0.clone()
        }
        fn load(bytes: &[u8]) -> Result<List, LoadError> {
            Ok(List(bytes.to_vec(), Arc::default()))
        }
    }

    #[test]
    fn a_large_state_is_saved_only_when_its_journal_is_long_or_space_is_short() {
        let open = |tree| InMemory::<List>::open(GroupId::ROOT, vec![tree]).expect("no disk");
        let mut machine = open(Store::in_memory().tree(GroupId::ROOT, TreeKind(1)));
        let (mut expected, at) = (Vec::new(), ApplyContext { index: LogIndex(1), term: Term(1) });
        // The bytes added, whether a journal is allowed, whether space is short, and the saves.
        let steps = [
            (1 << 20, true, false, 1),
            (9, false, false, 1),
            (9, true, false, 0),
            (200_000, true, false, 0),
            (100_000, true, false, 1),
            (9, true, false, 0),
            (9, true, true, 1),
        ];
        for (step, (len, may_journal, is_short, saves)) in (0..).zip(steps) {
            machine.image.may_journal = may_journal;
            expected.extend(vec![step; len]);
            machine.apply(vec![step; len], at).expect("no disk");
            if is_short {
                machine.reclaim();
            }
            machine.flush().expect("no disk");
            assert_eq!(
                machine.view().read(|list| list.1.load(Ordering::Relaxed)),
                saves,
                "step {step}"
            );
            machine = open(machine.image.tree);
            assert_eq!(machine.has_journal(), saves == 0, "step {step}");
            assert!(machine.view().read(|list| list.0 == expected), "step {step}");
        }
    }
}
