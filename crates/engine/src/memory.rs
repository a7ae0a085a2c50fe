//! State machines whose state fits in memory.

use crate::types::{GroupId, StorageError};
use crate::{ApplyContext, StateMachine};
use bytes::Bytes;
use quorate_storage::btree::Tree;
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::{self, Debug};
use std::sync::{Arc, PoisonError, RwLock};

/// The serialized state is split into chunks of this size, so that a checkpoint rewrites only the
/// chunks that have changed.
const CHUNK_BYTES: usize = 32 << 10;

/// Why saved bytes could not be loaded.
pub type LoadError = Box<dyn std::error::Error + Send + Sync>;

/// A replicated state that lives in memory. Run it as [`InMemory<T>`].
///
/// A new group starts with `Default::default()`. The engine calls [`save`](Self::save) about once
/// a second while commands arrive, so this suits states of up to a few megabytes. For larger ones,
/// implement [`StateMachine`] on the engine's B+trees.
pub trait MemoryMachine: Default + Send + Sync + 'static {
    /// A change to the state. It is stored in the log in the postcard format, which identifies
    /// fields and variants by position: add new variants only at the end.
    type Command: Serialize + DeserializeOwned + Debug + Send;
    /// The result of a command, for the client that proposed it.
    type Reply: Debug + Send;

    /// Applies one committed command. It must be deterministic: no clock, no random numbers, no
    /// I/O, and no dependence on the order of a hash map.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Serializes the whole state, for checkpoints and for snapshots sent to other members.
    fn save(&self) -> Vec<u8>;

    /// Restores the state from the output of `save`. An error stops the member.
    fn load(bytes: &[u8]) -> Result<Self, LoadError>;

    /// Returns whether `command` only removes data. When a member has reached its quota or its disk
    /// is nearly full, it accepts only such commands, and refuses all others with
    /// [`Error::NoSpace`](crate::Error::NoSpace). The default implementation returns false.
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }
}

/// Serializes a value in the postcard format, for [`MemoryMachine::save`].
///
/// # Panics
///
/// Panics if the value's `Serialize` implementation fails, or needs a self-describing format.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("the value can be serialized with postcard")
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
    tree: Tree,
    /// Whether a command was applied since the state was last written to the tree.
    is_dirty: bool,
}

/// Read access to the latest state of a [`MemoryMachine`].
pub struct MemoryView<T>(Arc<RwLock<T>>);

impl<T> MemoryView<T> {
    /// Calls `read` with the state. The member applies no commands until `read` returns.
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.0.read().unwrap_or_else(PoisonError::into_inner))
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
        f.debug_struct("InMemory").field("is_dirty", &self.is_dirty).finish_non_exhaustive()
    }
}

impl<T: MemoryMachine> StateMachine for InMemory<T> {
    type Command = T::Command;
    type Reply = T::Reply;
    type View = MemoryView<T>;
    type Extension = ();

    fn open(group: GroupId, mut trees: Vec<Tree>) -> Result<InMemory<T>, StorageError> {
        let tree = trees.pop().expect("`TREES` names one tree");
        let state = match read_chunks(&tree)? {
            None => T::default(),
            Some(bytes) => T::load(&bytes).map_err(|error| StorageError::Mismatch {
                path: "member/snap/db".into(),
                what: "saved state",
                expected: format!(
                    "a saved state of Raft group {group} that the application's `load` function \
                     can decode"
                ),
                found: error.to_string(),
            })?,
        };
        Ok(InMemory { state: MemoryView(Arc::new(RwLock::new(state))), tree, is_dirty: false })
    }

    fn apply(&mut self, command: T::Command, _: ApplyContext) -> Result<T::Reply, StorageError> {
        self.is_dirty = true;
        Ok(self.state.0.write().unwrap_or_else(PoisonError::into_inner).apply(command))
    }

    fn view(&self) -> MemoryView<T> {
        self.state.clone()
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        vec![&mut self.tree]
    }

    fn frees_space(command: &T::Command) -> bool {
        T::frees_space(command)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        if self.is_dirty {
            write_chunks(&mut self.tree, &self.state.read(T::save))?;
            self.is_dirty = false;
        }
        Ok(())
    }
}

/// Returns the saved state, or `None` if there is none.
fn read_chunks(tree: &Tree) -> Result<Option<Vec<u8>>, StorageError> {
    let mut bytes = Vec::new();
    let mut cursor = tree.view().cursor_once();
    cursor.seek_first()?;
    while let Some((_, chunk, _)) = cursor.next()? {
        bytes.extend_from_slice(&chunk);
    }
    Ok((!tree.is_empty()).then_some(bytes))
}

fn write_chunks(tree: &mut Tree, bytes: &[u8]) -> Result<(), StorageError> {
    // A state that serializes to no bytes gets one empty chunk, because an empty tree would be read
    // as a new group.
    let chunks: Vec<&[u8]> =
        if bytes.is_empty() { vec![bytes] } else { bytes.chunks(CHUNK_BYTES).collect() };
    for number in chunks.len() as u64..tree.len() {
        tree.remove(&number.to_be_bytes())?;
    }
    for (number, chunk) in (0_u64..).zip(chunks) {
        let key = number.to_be_bytes();
        if tree.get(&key)?.is_none_or(|stored| stored.value != chunk) {
            tree.put(&key, Bytes::copy_from_slice(chunk), true)?;
        }
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::types::{LogIndex, Term};
    use quorate_storage::btree::{Store, TreeKind};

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
            machine = open(machine.tree);
            assert!(machine.view().read(|blob| blob.0 == bytes), "{len} bytes");
        }
    }
}
