//! Splits one keyspace of a snapshot into the chunks that restore it into a running cluster
//! (`mvcc::load`). Alarms are not restored, because they refer to the old cluster's members.

use super::reader::{Snapshot, damaged};
use super::rows::bucket_of;
use crate::bbolt;
use crate::restore::RestoreError;
use quorate_kv::types::load::{End, LoadChunk, Version};
use quorate_kv::types::{GroupId, LeaseId};
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// Target size of a chunk: large enough to amortize the WAL sync, and small enough that applying it
/// barely delays other keyspaces. A key version above this size gets a chunk of its own.
const CHUNK_BYTES: usize = 128 << 10;
const CHUNK_LEASES: usize = 2_000;
/// TTL for a lease that is missing from the snapshot although restored keys are attached to it.
/// That happens when a restore goes back to an earlier revision, and the lease ended between that
/// revision and the snapshot.
const ENDED_LEASE_SECONDS: i64 = 60;

pub struct LoadChunks<'a> {
    snapshot: &'a Snapshot,
    bucket: String,
    cursor: bbolt::Cursor,
    /// The last revision to include, or `None` for all.
    until: Option<i64>,
    newest: i64,
    /// The next key version to emit. After the last version, `leases` and then `end` are emitted.
    version: Option<Version>,
    leases: BTreeMap<LeaseId, i64>,
    end: Option<End>,
    number: u64,
}

impl Snapshot {
    /// Returns the chunks for restoring the keyspace `group` to revision `until`, or to its newest
    /// revision if `until` is `None`. Leases and users have no history, so they are restored as
    /// they were when the snapshot was taken.
    pub fn chunks(
        &self,
        group: GroupId,
        until: Option<i64>,
        skip_revisions: i64,
    ) -> Result<LoadChunks<'_>, RestoreError> {
        let (compact_revision, _) = self.compaction(group)?;
        if let Some(until) = until.filter(|until| *until < compact_revision) {
            let why = format!(
                "revision {until} has been compacted: the oldest available revision is \
                 {compact_revision}"
            );
            return Err(RestoreError::NoSource(why));
        }

        let bucket = bucket_of(group, "key");
        let mut chunks = LoadChunks {
            snapshot: self,
            cursor: self.reader.bucket(bucket.as_bytes()).map_err(damaged)?,
            bucket,
            until,
            newest: 1,
            version: None,
            leases: BTreeMap::new(),
            end: Some(End { compact_revision, skip_revisions, users: self.users(group)?.rows() }),
            number: 0,
        };
        chunks.leases.extend(self.leases(group)?.iter().map(|lease| (lease.id, lease.ttl_seconds)));
        chunks.read_version()?;
        Ok(chunks)
    }
}

impl LoadChunks<'_> {
    /// Returns the next chunk, or `None` after the final chunk.
    pub fn next_chunk(&mut self) -> Result<Option<LoadChunk>, RestoreError> {
        if self.end.is_none() {
            return Ok(None);
        }

        let mut chunk = LoadChunk { number: self.number, ..LoadChunk::default() };
        self.number += 1;

        let mut bytes = 0;
        while let Some(version) =
            self.version.take_if(|next| bytes == 0 || bytes + next.cost_bytes() <= CHUNK_BYTES)
        {
            bytes += version.cost_bytes();
            bytes += buggify::limit("restore-chunk", 0, CHUNK_BYTES / 16);
            chunk.versions.push(version);
            self.read_version()?;
        }

        if chunk.versions.is_empty() {
            chunk.leases.extend(std::iter::from_fn(|| self.leases.pop_first()).take(CHUNK_LEASES));
            if chunk.leases.is_empty() {
                chunk.end = self.end.take();
            }
        }
        Ok(Some(chunk))
    }

    fn read_version(&mut self) -> Result<(), RestoreError> {
        let Some((key, value)) = self.cursor.next_entry().map_err(damaged)? else {
            let Some(until) = self.until.filter(|until| *until > self.newest) else {
                return Ok(());
            };
            let why = format!(
                "revision {until} is a future revision: the newest available revision is {}",
                self.newest
            );
            return Err(RestoreError::NoSource(why));
        };

        let version = self.snapshot.version(&self.bucket, &key, value)?;
        let previous = std::mem::replace(&mut self.newest, version.revision.main);
        if let Some(until) = self.until.filter(|until| self.newest > *until) {
            if version.key.is_empty() && previous < until {
                return Err(RestoreError::NoSource(format!(
                    "revision {until} was skipped by a recovery: the nearest available revisions are \
                     {previous} and {}",
                    self.newest
                )));
            }
            return Ok(());
        }

        if self.until.is_some() && !version.lease.is_none() {
            self.leases.entry(version.lease).or_insert(ENDED_LEASE_SECONDS);
        }
        self.version = Some(version);
        Ok(())
    }
}
