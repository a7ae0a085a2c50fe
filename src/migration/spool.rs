//! Keeps the source's revisions in a file while a snapshot is copied.
//!
//! A watch that began only after a long copy could find its revisions compacted, again after each copy.
//! And etcd serves past revisions in batches of 1,000, for each of which it reads all that remain and
//! blocks its writes. Under load, such a watch may never catch up.

use super::download::{blocking, create_file};
use crate::member::NodeHandle;
use bytes::Bytes;
use prost::Message as _;
use quorate_engine::io::{File, biased_select, yield_now};
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::revisions::{Destination, record};
use quorate_etcd_api::follower::source::{Known, Source};
use quorate_etcd_api::follower::watch::{Changes, RawResponse, Watch};
use quorate_kv::types::limits::DISK_RESERVE_BYTES;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Arc, Mutex};

/// Bytes of revisions that are written at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Whole revisions, encoded as one `RawResponse`.
enum Chunk {
    Memory(Bytes),
    File { offset: u64, bytes: usize, checksum: u32 },
}

pub(super) struct Spool {
    node: NodeHandle,
    file: Arc<dyn File>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    chunks: VecDeque<Chunk>,
    /// The revisions after those in `chunks`.
    tail: Vec<u8>,
    file_bytes: u64,
    newest: i64,
}

fn failed(error: impl Display) -> Stop {
    Stop::Failed(format!("cannot keep the source's revisions in a file: {error}"))
}

impl Spool {
    /// Runs `copy`, and returns a watch from before it with what that has delivered, unless it has failed.
    pub async fn during(
        node: &NodeHandle,
        source: &Source,
        mut copy: impl Future<Output = Result<(), Stop>> + Unpin,
    ) -> Result<Option<(Watch, Spool)>, Stop> {
        let file = create_file(node, "revisions", 0).await?;
        let newest = source.probe(&Known::default()).await?.revision;
        let mut watch = source.watch(newest + 1).await?;
        let state = Mutex::new(State { newest, ..State::default() });
        let spool = Spool { node: node.clone(), file, state };

        let copied = biased_select! {
            _ = spool.fill(&mut watch) => None,
            copied = &mut copy => Some(copied),
        };
        if let Some(copied) = copied {
            return copied.map(|()| Some((watch, spool)));
        }

        probe("migration/spool-abandoned");
        drop((watch, spool));
        copy.await.map(|()| None)
    }

    /// Returns the revision after which the watch continues.
    pub fn newest(&self) -> i64 {
        lock(&self.state).newest
    }

    /// Appends what the watch delivers, until that fails or the disk is short of space. Cancel-safe.
    async fn fill(&self, watch: &mut Watch) -> Stop {
        loop {
            let revisions = match watch.next().await {
                Ok(Some(revisions)) => revisions,
                Ok(None) => return Stop::Compacted,
                Err(status) => return status.into(),
            };
            if let Some((offset, chunk)) = self.append(revisions)
                && let Err(stop) = self.write(offset, chunk).await
            {
                return stop;
            }
            yield_now().await;
        }
    }

    /// Returns a chunk that is complete, and its place in the file.
    fn append(&self, revisions: Vec<Changes>) -> Option<(u64, Bytes)> {
        let mut state = lock(&self.state);
        for changes in revisions {
            state.newest = changes.revision;
            changes.into_response().encode(&mut state.tail).expect("a vector grows");
        }
        if state.tail.len() < buggify::limit("migration-spool", CHUNK_BYTES, 1) {
            return None;
        }
        let offset = state.file_bytes;
        let chunk = Bytes::from(std::mem::take(&mut state.tail));
        state.file_bytes += chunk.len() as u64;
        state.chunks.push_back(Chunk::Memory(chunk.clone()));
        Some((offset, chunk))
    }

    /// Moves the last chunk to the file, unless it is taken meanwhile.
    async fn write(&self, offset: u64, chunk: Bytes) -> Result<(), Stop> {
        let file = self.file.clone();
        let disk = self.node.disk();
        let path = self.node.view().store_path().to_path_buf();
        let written = blocking(&self.node, move || {
            // The file takes at most half of the space that the copy leaves.
            let free = disk.free_bytes(path.parent().expect("a directory")).map_err(failed)?;
            if free < DISK_RESERVE_BYTES + offset + chunk.len() as u64 {
                return Err(failed("the disk is nearly full"));
            }
            file.write_at(&[&chunk], offset).map_err(failed)?;
            Ok(Chunk::File { offset, bytes: chunk.len(), checksum: crc32fast::hash(&chunk) })
        });

        let written = written.await?;
        if let Some(last) = lock(&self.state).chunks.back_mut() {
            *last = written;
        }
        Ok(())
    }

    fn take_chunk(&self) -> Option<Chunk> {
        lock(&self.state).chunks.pop_front()
    }

    async fn read(&self, chunk: Chunk) -> Result<Vec<Bytes>, Stop> {
        let file = self.file.clone();
        let read = move || match chunk {
            Chunk::Memory(bytes) => Ok(bytes),
            Chunk::File { offset, bytes, checksum } => {
                probe("migration/spool-read-from-file");
                let mut buffer = vec![0; bytes];
                file.read_exact_at(&mut buffer, offset).map_err(failed)?;
                let is_intact = crc32fast::hash(&buffer) == checksum;
                is_intact.then(|| buffer.into()).ok_or_else(|| failed("a checksum does not match"))
            }
        };
        let bytes: Bytes = blocking(&self.node, read).await?;
        Ok(RawResponse::decode(bytes).map_err(failed)?.events)
    }

    /// Passes the revisions that `to` lacks to it, and keeps reading the watch meanwhile.
    pub async fn drain(self, to: &impl Destination, watch: &mut Watch) -> Result<(), Stop> {
        // Under steady writes the spool would never become empty, so the watch waits for the last part.
        let pass_chunks = async {
            while let Some(chunk) = self.take_chunk() {
                self.pass(chunk, to).await?;
            }
            Ok(())
        };
        biased_select! {
            passed = pass_chunks => passed,
            stop = self.fill(watch) => Err(stop),
        }?;
        let tail = std::mem::take(&mut lock(&self.state).tail);
        self.pass(Chunk::Memory(tail.into()), to).await
    }

    async fn pass(&self, chunk: Chunk, to: &impl Destination) -> Result<(), Stop> {
        to.wait_for_space().await;
        let mut revisions = Vec::new();
        Changes::extend(&mut revisions, self.read(chunk).await?)?;
        let stored = to.position(|position| position.revision);
        revisions.retain(|changes| changes.revision > stored);
        record(to, revisions).await
    }
}
