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

pub use super::installer::{InstallOutcome, Installer};
use super::ranges::read_range;
use super::records::RecordStream;
pub use super::snapshot_steps::{ChunkInstalled, InstallReady, InstallStep, Pin, checksum};
use crate::extension::opener::TransferError;
use crate::multiraft::wire::{NodeMessage, SnapshotChunk, SnapshotFetch, SnapshotItem};
use crate::types::{GroupId, NodeId, StorageError};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// A pinned snapshot is released if no follower has requested a chunk of it for this long. A
/// follower that waits for a chunk repeats its request within three quarters of this time.
pub const PIN_IDLE_MS: u64 = 60_000;
/// Maximum time that a snapshot stays pinned. Pages freed in the meantime cannot be reused. A
/// transfer that needs longer starts over, which is a documented limit.
pub const PIN_AGE_MS: u64 = 3_600_000;
/// Maximum pinned snapshots per group, since several followers may need one at once. Beyond it, the
/// least recently used one is released.
pub const PINS_PER_GROUP_MAX: usize = 4;
/// A chunk of records stops growing once it takes this much longer than the fastest one. That one
/// includes the round trip, and a small chunk only makes the transfer slower.
const SLOW_CHUNK_MS: u64 = 250;

#[derive(Debug)]
struct Offered {
    pin: Pin,
    streamed: Option<Streamed>,
    since_ms: u64,
    used_ms: u64,
}

/// The records of a pinned snapshot. They can be read only once, so they serve one follower.
#[derive(Debug)]
struct Streamed {
    records: RecordStream,
    /// That follower and the last chunk that it was sent, which it may ask for again.
    sent: Option<(NodeId, SnapshotChunk)>,
    /// When the last chunk of records was begun, and the shortest time between two.
    begun_ms: Option<u64>,
    fastest_ms: u64,
}

impl Streamed {
    /// Starts with one record per chunk, and doubles that while it costs little time. A store that is slow
    /// to read or to restore records then leaves both store workers their turns for other groups.
    fn size_next_chunk(&mut self, now_ms: u64) {
        let Some(took_ms) = self.begun_ms.replace(now_ms).map(|begun_ms| now_ms - begun_ms) else {
            self.records.items_max = 1;
            return;
        };
        self.fastest_ms = self.fastest_ms.min(took_ms);
        if took_ms < self.fastest_ms + SLOW_CHUNK_MS {
            self.records.items_max = self.records.items_max.saturating_mul(2);
        }
    }
}

impl Offered {
    /// Returns whether the follower `to` can get the chunk that `fetch` asks for.
    fn serves(&self, to: NodeId, fetch: &SnapshotFetch) -> bool {
        let Pin { group, id, meta, .. } = &self.pin;
        let sent = self.streamed.as_ref().and_then(|streamed| streamed.sent.as_ref());
        let is_at_start = sent.is_none_or(|(peer, chunk)| *peer == to && chunk.after.is_none());
        (*group, meta.index) == (fetch.group, fetch.meta_index)
            && (*id == fetch.id || fetch.id == 0 && is_at_start)
    }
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
        self.offer_with(pin, None);
    }

    /// Like `offer`, for a snapshot that may end with `records`.
    pub(crate) fn offer_with(&mut self, pin: Pin, records: Option<RecordStream>) {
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
        let streamed = records.map(|records| Streamed {
            records,
            sent: None,
            begun_ms: None,
            fastest_ms: u64::MAX,
        });
        self.offered.insert(pin.id, Offered { pin, streamed, since_ms: now, used_ms: now });
    }

    /// Returns whether one of the group's snapshots ends with records.
    pub(crate) fn has_records(&self, group: GroupId) -> bool {
        self.offered.values().any(|it| it.pin.group == group && it.streamed.is_some())
    }

    /// Moves the group's snapshots to a server of their own, until `merge`.
    pub(crate) fn split_off(&mut self, group: GroupId) -> SnapshotServer {
        let offered = self.offered.extract_if(.., |_, it| it.pin.group == group).collect();
        SnapshotServer { offered, ..*self }
    }

    pub(crate) fn merge(&mut self, part: SnapshotServer) {
        self.offered.extend(part.offered);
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
        self.serve_at(NodeId::NONE, fetch, None)
    }

    /// Like `serve`, for the member `to`. With a `position`, the chunk starts after that many items
    /// (`read_range`).
    pub(crate) fn serve_at(
        &mut self,
        to: NodeId,
        fetch: &SnapshotFetch,
        position: Option<u64>,
    ) -> Result<NodeMessage, StorageError> {
        let &SnapshotFetch { group, id, meta_index, .. } = fetch;
        let now = self.now_ms;
        let found = self.offered.values_mut().rev().find(|offered| offered.serves(to, fetch));
        let Some(offered) = found else {
            return Ok(NodeMessage::SnapshotGone { group, id, meta_index });
        };
        offered.used_ms = now;

        // Repeat the last chunk. Either the follower has not received it, or the request is a late
        // duplicate and the follower ignores the reply.
        if let Some(Streamed { records, sent: Some((_, chunk)), .. }) = &offered.streamed
            && (chunk.after == fetch.cursor || !records.continues(fetch.cursor.as_ref()))
        {
            return Ok(NodeMessage::SnapshotChunk(chunk.clone()));
        }

        let read = match position {
            Some(position) => read_range(&offered.pin, position, self.chunk_bytes),
            None => read_chunk(&offered.pin, fetch.cursor.as_ref(), self.chunk_bytes),
        };
        let (mut items, mut last) = match read {
            // A page of the snapshot is damaged. Reply that the snapshot is gone, so that the peer
            // asks for a new snapshot. The page may have been repaired by then.
            Err(error) if error.is_damaged_page() => {
                probe("repair/snapshot-meets-damaged-page");
                return Ok(NodeMessage::SnapshotGone { group, id, meta_index });
            }
            read => read?,
        };

        // The recipient handles a chunk of nothing but records on a thread of its own.
        last &= offered.streamed.is_none() || items.is_empty();
        if let Some(streamed) = offered.streamed.as_mut().filter(|_| last) {
            streamed.size_next_chunk(now);
            let mut filled = streamed.records.fill(&mut items, self.chunk_bytes);
            if matches!(filled, Ok(true)) && buggify::sometimes("snapshot-fails", 8) {
                filled = Err(TransferError::wrap("an injected failure"));
            }
            match filled {
                Ok(is_last) => last = is_last,
                Err(error) => {
                    // Another request would continue behind the missing record.
                    let id = offered.pin.id;
                    self.offered.remove(&id);
                    return Err(error);
                }
            }
        }

        let id = offered.pin.id;
        let after = fetch.cursor.clone();
        let crc = checksum(&items);
        let chunk = SnapshotChunk { group, id, meta_index, after, crc, items, last };
        if let Some(streamed) = &mut offered.streamed {
            streamed.sent = Some((to, chunk.clone()));
        }
        Ok(NodeMessage::SnapshotChunk(chunk))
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
