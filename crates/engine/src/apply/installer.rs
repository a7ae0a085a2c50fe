//! Builds a group's state from the chunks of a Raft snapshot. `snapshots` describes the procedure.

use super::known_trees::SERVICES_TREE;
use super::records::{RECORD_BYTES_MAX, RECORDS, oversized};
use super::snapshot_steps::{ChunkInstalled, InstallReady, InstallStep, checksum};
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::extension::opener::{FromTrees, Opener, RecordSink, TransferError};
use crate::multiraft::wire::{SnapshotChunk, SnapshotItem};
use crate::types::{GroupId, LogIndex, StorageError};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{BulkLoader, Store, Tree, TreeKind};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::{self, Debug};
use std::sync::{Arc, Mutex, PoisonError};

/// The result of an `InstallStep`.
#[derive(Debug)]
pub enum InstallOutcome {
    /// There is nothing to report.
    Nothing,
    /// A chunk was processed. Report it to the core with `Action::ChunkInstalled`.
    Taken(ChunkInstalled),
    /// The snapshot is complete. Pass it to `Applier::install`, and then report `Action::Applied`
    /// or `Action::SnapshotRefused`.
    Ready(Box<InstallReady>),
}

/// The part of an `Opener` that does not depend on its state machine.
trait Receiver: Debug + Send + Sync {
    fn begin(&self, group: GroupId, meta: SnapshotMeta) -> Result<Loading, StorageError>;
    fn abandon(&self, group: GroupId, index: LogIndex) -> Result<(), StorageError>;
    fn clean_up(&self) -> Result<(), StorageError>;
}

impl<M: StateMachine> Receiver for Arc<dyn Opener<M>> {
    fn begin(&self, group: GroupId, meta: SnapshotMeta) -> Result<Loading, StorageError> {
        Loading::new(&**self, group, meta)
    }
    fn abandon(&self, group: GroupId, index: LogIndex) -> Result<(), StorageError> {
        self.discard(group, index)
    }
    fn clean_up(&self) -> Result<(), StorageError> {
        Opener::clean_up(&**self)
    }
}

/// One group's partly loaded state.
pub(crate) struct Loading {
    meta: SnapshotMeta,
    trees: BTreeMap<TreeKind, Tree>,
    open: Option<(TreeKind, BulkLoader)>,
    /// The mutex only makes the type `Sync`.
    sink: Mutex<Option<Box<dyn RecordSink>>>,
    /// The parts so far of a record that was split.
    record: Vec<u8>,
    cursor: Option<(u8, Bytes)>,
}

impl Debug for Loading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loading").field("meta", &self.meta).finish_non_exhaustive()
    }
}

/// Builds new B+trees from the chunks of fetched Raft snapshots. Checkpoints ignore these trees
/// until `Applier::install` makes them the group's state.
#[derive(Debug)]
pub struct Installer {
    store: Store,
    receiver: Arc<dyn Receiver>,
    /// The kinds of all of the state machine's trees. `local_trees` lists those that are local to
    /// each replica, and so must not appear in a Raft snapshot.
    trees: &'static [TreeKind],
    local_trees: &'static [TreeKind],
    loading: BTreeMap<GroupId, Loading>,
    /// The number of other installers that share the store with this one (`split_off`).
    others: usize,
}

impl Installer {
    /// Creates an installer that loads into `store`.
    pub fn new<M: StateMachine>(store: Store) -> Installer {
        Installer::with_opener::<M>(store, Arc::new(FromTrees))
    }

    /// Like `new`, with the `opener` that receives the state outside the trees.
    pub(crate) fn with_opener<M: StateMachine>(
        store: Store,
        opener: Arc<dyn Opener<M>>,
    ) -> Installer {
        Installer {
            store,
            trees: opener.trees(),
            receiver: Arc::new(opener),
            local_trees: M::Extension::LOCAL_TREES,
            loading: BTreeMap::new(),
            others: 0,
        }
    }

    /// Returns the store that snapshots are loaded into.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Reserves disk space for a chunk, and returns how many more bytes the disk would need. Pass
    /// the chunk to `step` only if the result is 0.
    pub fn reserve(&self, chunk: &SnapshotChunk) -> Result<u64, StorageError> {
        if !self.loading.contains_key(&chunk.group) {
            return Ok(0);
        }
        let is_stored = |kind| kind != RECORDS || self.trees.contains(&TreeKind(kind));
        let items = chunk.items.iter().filter(|item| is_stored(item.kind));
        self.store.reserve_load(items.map(|item| (item.key.len(), item.value.len())))
    }

    /// Returns the index of the snapshot that is being loaded for the group.
    pub(crate) fn index_of(&self, group: GroupId) -> LogIndex {
        self.loading.get(&group).map_or(LogIndex::ZERO, |loading| loading.meta.index)
    }

    pub(crate) fn clean_up(&self) -> Result<(), StorageError> {
        self.receiver.clean_up()
    }

    /// Returns whether `step` has work for the application, and none for the store before that.
    pub(crate) fn only_calls_sink(&mut self, step: &InstallStep) -> bool {
        let has_sink = self.loading.get_mut(&step.group()).is_some_and(|it| it.sink().is_some());
        match step {
            InstallStep::Chunk(chunk) => {
                has_sink && chunk.items.iter().all(|it| it.kind == RECORDS)
            }
            InstallStep::Finish { .. } => has_sink,
            InstallStep::Begin { .. } | InstallStep::Abort { .. } => false,
        }
    }

    /// Moves the group's snapshot to an installer of its own, until `merge`.
    pub(crate) fn split_off(&mut self, group: GroupId) -> Installer {
        self.others += 1;
        Installer {
            store: self.store.clone(),
            receiver: self.receiver.clone(),
            loading: self.loading.remove_entry(&group).into_iter().collect(),
            others: 1,
            ..*self
        }
    }

    pub(crate) fn merge(&mut self, part: Installer) {
        self.others -= 1;
        self.loading.extend(part.loading);
    }

    /// Does the application's part of `InstallStep::Finish`.
    pub(crate) fn finish_records(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.loading.get_mut(&group).map_or(Ok(()), Loading::finish_records)
    }

    /// Runs one step of loading a snapshot.
    pub fn step(&mut self, step: InstallStep) -> Result<InstallOutcome, StorageError> {
        let outcome = self.run(step);
        if self.loading.is_empty() && self.others == 0 {
            self.store.end_load();
        }
        outcome
    }

    fn run(&mut self, step: InstallStep) -> Result<InstallOutcome, StorageError> {
        match step {
            InstallStep::Begin { group, meta } => {
                self.abort(group)?;
                self.loading.insert(group, self.receiver.begin(group, meta)?);
                Ok(InstallOutcome::Nothing)
            }
            InstallStep::Abort { group } => self.abort(group).map(|()| InstallOutcome::Nothing),
            InstallStep::Chunk(chunk) => self.chunk(chunk).map(InstallOutcome::Taken),
            InstallStep::Finish { group } => self.finish(group),
        }
    }

    fn abort(&mut self, group: GroupId) -> Result<(), StorageError> {
        let index = self.loading.remove(&group).map(|loading| loading.meta.index);
        index.map_or(Ok(()), |index| self.receiver.abandon(group, index))
    }

    fn chunk(&mut self, chunk: SnapshotChunk) -> Result<ChunkInstalled, StorageError> {
        let SnapshotChunk { group, id, last, .. } = chunk;
        let refused = ChunkInstalled { group, id, ok: false, cursor: None, last };
        let Some(loading) = self.loading.get_mut(&group) else {
            return Ok(refused);
        };

        let in_place = chunk.meta_index == loading.meta.index && chunk.after == loading.cursor;
        let has_local_tree =
            chunk.items.iter().any(|item| self.local_trees.contains(&TreeKind(item.kind)));
        if !in_place
            || has_local_tree
            || checksum(&chunk.items) != chunk.crc
            || !is_ascending(&chunk)
            // Only the first chunk, so that a snapshot of many chunks is as likely to be installed.
            || (chunk.after.is_none() && buggify::sometimes("refuse-chunk", 8))
        {
            return Ok(refused);
        }

        for item in chunk.items {
            loading.push(&self.store, group, item)?;
        }
        let cursor = loading.cursor.clone();
        Ok(ChunkInstalled { group, id, ok: true, cursor, last })
    }

    fn finish(&mut self, group: GroupId) -> Result<InstallOutcome, StorageError> {
        let Some(loading) = self.loading.get_mut(&group) else {
            return Ok(InstallOutcome::Nothing);
        };
        if loading.sink().is_some() && buggify::sometimes("restore-fails", 8) {
            return Err(TransferError::wrap("an injected failure"));
        }
        // If this fails, `Abort` must still find what to delete.
        loading.finish_records()?;
        let loading = self.loading.remove(&group).expect("it was just looked up");
        let root_tree =
            (group == GroupId::ROOT).then_some(TreeKind(crate::cluster::state::ROOT_TREE));
        let kinds = self.trees.iter().copied().chain(root_tree);
        Ok(InstallOutcome::Ready(Box::new(loading.finish(&self.store, group, kinds)?)))
    }
}

impl Loading {
    pub fn new<M>(
        opener: &dyn Opener<M>,
        group: GroupId,
        meta: SnapshotMeta,
    ) -> Result<Loading, StorageError> {
        let sink = Mutex::new(opener.receive(group, meta.index)?);
        Ok(Loading {
            meta,
            trees: BTreeMap::new(),
            open: None,
            sink,
            record: Vec::new(),
            cursor: None,
        })
    }

    fn sink(&mut self) -> &mut Option<Box<dyn RecordSink>> {
        self.sink.get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    fn finish_records(&mut self) -> Result<(), StorageError> {
        self.sink().take().map_or(Ok(()), RecordSink::finish)
    }

    /// Completes the state, which must have the trees `kinds`.
    pub fn finish(
        mut self,
        store: &Store,
        group: GroupId,
        kinds: impl Iterator<Item = TreeKind>,
    ) -> Result<InstallReady, StorageError> {
        self.close()?;
        self.finish_records()?;
        // A tree that is empty on the sender contributes no items to the snapshot, so it does not
        // exist here yet. Create each missing tree as an empty tree.
        for kind in kinds {
            if let Entry::Vacant(missing) = self.trees.entry(kind) {
                missing.insert(store.bulk_loader(group, kind).finish()?);
            }
        }
        Ok(InstallReady { group, meta: self.meta, trees: self.trees })
    }

    /// Adds the next item.
    pub fn push(
        &mut self,
        store: &Store,
        group: GroupId,
        item: SnapshotItem,
    ) -> Result<(), StorageError> {
        match self.sink.get_mut().unwrap_or_else(PoisonError::into_inner) {
            Some(sink) if item.kind == RECORDS => {
                self.record.extend_from_slice(&item.value);
                if self.record.len() > RECORD_BYTES_MAX {
                    return Err(oversized(self.record.len()));
                }
                if item.live {
                    sink.push(&std::mem::take(&mut self.record))?;
                }
                self.cursor = Some((item.kind, item.key));
                return Ok(());
            }
            Some(sink) if item.kind == SERVICES_TREE.0 => sink.inspect(&item.key, &item.value)?,
            _ => {}
        }

        let kind = TreeKind(item.kind);
        if self.open.as_ref().is_none_or(|(open, _)| *open != kind) {
            self.close()?;
            self.open = Some((kind, store.bulk_loader(group, kind)));
        }
        let (_, loader) = self.open.as_mut().expect("it was opened above");
        loader.push(&item.key, &item.value, item.live)?;
        self.cursor = Some((item.kind, item.key));
        Ok(())
    }

    fn close(&mut self) -> Result<(), StorageError> {
        if let Some((kind, loader)) = self.open.take() {
            self.trees.insert(kind, loader.finish()?);
        }
        Ok(())
    }
}

/// Returns whether the chunk's items are in strictly ascending order, and all come after
/// `chunk.after`, the last item of the previous chunk.
fn is_ascending(chunk: &SnapshotChunk) -> bool {
    let mut before = chunk.after.as_ref().map(|(kind, key)| (*kind, key));
    chunk.items.iter().all(|item| {
        let this = (item.kind, &item.key);
        let ascending = before.is_none_or(|before| before < this);
        before = Some(this);
        ascending
    })
}
