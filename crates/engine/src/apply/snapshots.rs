//! Raft snapshot transfer, in which a follower pulls the state of one group in chunks.
//!
//! ```text
//!  leader                                        follower
//!  MakeSnapshot ─► Applier::pin ─► SnapshotServer
//!  SnapshotReady{meta} ── MsgSnapshot{meta} ──►  InstallSnapshot{meta}
//!                   ◄── SnapshotFetch{cursor} ──  Installer: bulk-loads into new trees
//!  SnapshotServer::serve ── SnapshotChunk ──►     ... until `last`
//!                                                 Applier::install   (in memory)
//!                                                 checkpoint         (store durable)
//!                                                 SnapshotDurable ─► raft ─► LogStart in the WAL
//!                   ◄── AppendReply{index} ─────  once that is durable
//! ```
//!
//! `LogStart` is the WAL record that discards the Raft log's entries and restarts it at the
//! snapshot's index. The snapshot must be checkpointed first. Otherwise a crash would leave a gap
//! between the store's state and the start of the log. With the checkpoint first, a crash at any
//! point is safe:
//! - While fetching: the partly loaded trees belong to no checkpoint, so their pages are free
//!   again.
//! - After `install` but before the checkpoint: likewise, and the old state and log are intact.
//! - After the checkpoint but before `LogStart`: the store is ahead of the log. Its metadata says
//!   so (`GroupMeta::installed`), and startup writes the missing `LogStart`.
//! - After `LogStart`: the install is complete. If the reply was lost, the leader probes the
//!   follower.
//!
//! The follower sets the pace. Only one chunk is in flight, so a slow follower costs the leader a
//! pinned snapshot but no memory. The leader releases the snapshot after `PIN_IDLE_MS` without a
//! fetch, and always after `PIN_AGE_MS`. A later fetch gets `SnapshotGone`, the follower refuses
//! the snapshot, and the leader starts over. Each chunk carries a checksum, which the leader
//! computes as it reads the chunk from its store. Each pinned snapshot has a unique ID, so chunks
//! of two snapshots never mix.

use super::ranges::read_range;
pub use super::snapshot_steps::{ChunkInstalled, InstallReady, InstallStep, Pin};
use crate::StateMachine;
use crate::codec::checksum::crc32;
use crate::codec::varint::{put_bytes, put_varint};
use crate::extension::ApplyHooks;
use crate::multiraft::wire::{NodeMessage, SnapshotChunk, SnapshotFetch, SnapshotItem};
use crate::types::{GroupId, StorageError};
use bytes::{Bytes, BytesMut};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{BulkLoader, Store, Tree, TreeKind};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A pinned snapshot is released if no follower has requested a chunk of it for this long. This
/// exceeds the total time for which a follower retries an unanswered request.
pub const PIN_IDLE_MS: u64 = 60_000;
/// Maximum time that a snapshot stays pinned. Pages freed in the meantime cannot be reused.
pub const PIN_AGE_MS: u64 = 3_600_000;
/// Maximum pinned snapshots per group, since several followers may need one at once. Beyond it, the
/// least recently used one is released.
pub const PINS_PER_GROUP_MAX: usize = 4;

#[derive(Debug)]
struct Offered {
    pin: Pin,
    since_ms: u64,
    used_ms: u64,
}

/// Serves chunks of pinned Raft snapshots. It reads the store, so it runs outside the core.
#[derive(Debug)]
pub struct SnapshotServer {
    offered: BTreeMap<u64, Offered>,
    now_ms: u64,
    chunk_bytes: usize,
}

impl SnapshotServer {
    /// Creates a server that sends chunks of about `chunk_bytes`.
    pub fn new(chunk_bytes: usize) -> SnapshotServer {
        SnapshotServer { offered: BTreeMap::new(), now_ms: 0, chunk_bytes }
    }

    /// Makes a snapshot available for fetching. If the group already has `PINS_PER_GROUP_MAX`
    /// pinned snapshots, the least recently used one is released.
    pub fn offer(&mut self, pin: Pin) {
        let of_group: Vec<(u64, u64)> = self
            .offered
            .iter()
            .filter(|(_, offered)| offered.pin.group == pin.group)
            .map(|(&id, offered)| (offered.used_ms, id))
            .collect();
        if of_group.len() >= PINS_PER_GROUP_MAX
            && let Some((_, id)) = of_group.iter().min()
        {
            probe("raft/oldest-pin-released");
            self.offered.remove(id);
        }
        let now = self.now_ms;
        self.offered.insert(pin.id, Offered { pin, since_ms: now, used_ms: now });
    }

    /// Advances the clock and releases expired snapshots.
    pub fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let now = self.now_ms;
        self.offered.retain(|_, offered| {
            now - offered.used_ms < PIN_IDLE_MS && now - offered.since_ms < PIN_AGE_MS
        });
    }

    /// Answers a fetch with the next chunk, or with `SnapshotGone` if the snapshot is not pinned.
    pub fn serve(&mut self, fetch: &SnapshotFetch) -> Result<NodeMessage, StorageError> {
        self.serve_at(fetch, None)
    }

    /// Like `serve`. With a `position`, the chunk starts after that many items (`read_range`).
    pub(crate) fn serve_at(
        &mut self,
        fetch: &SnapshotFetch,
        position: Option<u64>,
    ) -> Result<NodeMessage, StorageError> {
        let &SnapshotFetch { group, id, meta_index, .. } = fetch;
        let now = self.now_ms;
        let found = self.offered.values_mut().rev().find(|offered| {
            let pin = &offered.pin;
            pin.group == group && pin.meta.index == meta_index && (id == 0 || pin.id == id)
        });
        let Some(offered) = found else {
            return Ok(NodeMessage::SnapshotGone { group, id, meta_index });
        };
        offered.used_ms = now;
        let read = match position {
            Some(position) => read_range(&offered.pin, position, self.chunk_bytes),
            None => read_chunk(&offered.pin, fetch.cursor.as_ref(), self.chunk_bytes),
        };
        let (items, last) = match read {
            // A page of the snapshot is damaged. Reply that the snapshot is gone, so that the peer
            // asks for a new snapshot. The page may have been repaired by then.
            Err(error) if error.is_damaged_page() => {
                probe("repair/snapshot-meets-damaged-page");
                return Ok(NodeMessage::SnapshotGone { group, id, meta_index });
            }
            read => read?,
        };
        Ok(NodeMessage::SnapshotChunk(SnapshotChunk {
            group,
            id: offered.pin.id,
            meta_index,
            after: fetch.cursor.clone(),
            crc: checksum(&items),
            items,
            last,
        }))
    }
}

/// Reads about `bytes_max` of items after `cursor`, and at least one if any remain. Also returns
/// whether they are the last.
pub fn read_chunk(
    pin: &Pin,
    cursor: Option<&(u8, Bytes)>,
    bytes_max: usize,
) -> Result<(Vec<SnapshotItem>, bool), StorageError> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for (kind, view) in &pin.trees {
        if cursor.is_some_and(|(at, _)| *at > kind.0) {
            continue;
        }
        let mut walk = view.cursor_once();
        match cursor {
            Some((at, key)) if *at == kind.0 => walk.seek(key)?,
            _ => walk.seek_first()?,
        }
        while let Some((key, value, live)) = walk.next()? {
            if cursor.is_some_and(|(at, after)| *at == kind.0 && *after == key) {
                continue;
            }
            if bytes >= bytes_max {
                return Ok((items, false));
            }
            let item = SnapshotItem { kind: kind.0, key, value, live };
            bytes += item.cost();
            items.push(item);
        }
    }
    Ok((items, true))
}

/// Returns the checksum of a chunk's items, with which the receiver verifies them end to end.
pub fn checksum(items: &[SnapshotItem]) -> u32 {
    let mut out = BytesMut::new();
    let mut crc = 0;
    for item in items {
        out.clear();
        put_varint(&mut out, u64::from(crc));
        put_varint(&mut out, u64::from(item.kind) << 1 | u64::from(item.live));
        put_bytes(&mut out, &item.key);
        put_bytes(&mut out, &item.value);
        crc = crc32(&out);
    }
    crc
}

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

#[derive(Debug)]
struct Loading {
    meta: SnapshotMeta,
    trees: BTreeMap<TreeKind, Tree>,
    open: Option<(TreeKind, BulkLoader)>,
    cursor: Option<(u8, Bytes)>,
}

/// Builds new B+trees from the chunks of fetched Raft snapshots. Checkpoints ignore these trees
/// until `Applier::install` makes them the group's state.
#[derive(Debug)]
pub struct Installer {
    store: Store,
    /// The kinds of all of the state machine's trees. `local_trees` lists those that are local to
    /// each replica, and so must not appear in a Raft snapshot.
    trees: &'static [TreeKind],
    local_trees: &'static [TreeKind],
    loading: BTreeMap<GroupId, Loading>,
}

impl Installer {
    /// Creates an installer that loads into `store`.
    pub fn new<M: StateMachine>(store: Store) -> Installer {
        Installer {
            store,
            trees: M::TREES,
            local_trees: M::Extension::LOCAL_TREES,
            loading: BTreeMap::new(),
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
        self.store.reserve_load(chunk.items.iter().map(|item| (item.key.len(), item.value.len())))
    }

    /// Runs one step of loading a snapshot.
    pub fn step(&mut self, step: InstallStep) -> Result<InstallOutcome, StorageError> {
        let outcome = self.run(step);
        if self.loading.is_empty() {
            self.store.end_load();
        }
        outcome
    }

    fn run(&mut self, step: InstallStep) -> Result<InstallOutcome, StorageError> {
        match step {
            InstallStep::Begin { group, meta } => {
                let loading = Loading { meta, trees: BTreeMap::new(), open: None, cursor: None };
                self.loading.insert(group, loading);
                Ok(InstallOutcome::Nothing)
            }
            InstallStep::Abort { group } => {
                self.loading.remove(&group);
                Ok(InstallOutcome::Nothing)
            }
            InstallStep::Chunk(chunk) => self.chunk(chunk).map(InstallOutcome::Taken),
            InstallStep::Finish { group } => self.finish(group),
        }
    }

    fn chunk(&mut self, chunk: SnapshotChunk) -> Result<ChunkInstalled, StorageError> {
        let (group, id, last) = (chunk.group, chunk.id, chunk.last);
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
        let Some(mut loading) = self.loading.remove(&group) else {
            return Ok(InstallOutcome::Nothing);
        };
        loading.close()?;
        // A tree that is empty on the sender contributes no items to the snapshot, so it does not
        // exist here yet. Create each missing tree as an empty tree.
        let kinds =
            self.trees.iter().copied().chain(
                (group == GroupId::ROOT).then_some(TreeKind(crate::cluster::state::ROOT_TREE)),
            );
        for kind in kinds {
            if let Entry::Vacant(missing) = loading.trees.entry(kind) {
                missing.insert(self.store.bulk_loader(group, kind).finish()?);
            }
        }
        let Loading { meta, trees, .. } = loading;
        Ok(InstallOutcome::Ready(Box::new(InstallReady { group, meta, trees })))
    }
}

impl Loading {
    fn push(
        &mut self,
        store: &Store,
        group: GroupId,
        item: SnapshotItem,
    ) -> Result<(), StorageError> {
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
