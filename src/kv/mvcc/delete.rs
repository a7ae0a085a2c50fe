//! DeleteRange: writes a tombstone for each live key of a range, in key order.

use super::deferred_range::DeferredRange;
use super::range::Versions;
use super::record::{NewRecord, Record};
use super::write::Write;
use crate::kv::types::command::{DeleteRangeRequest, RangeRequest};
use crate::kv::types::reply::DeleteRangeReply;
use crate::kv::types::{LeaseId, Revision, StorageError};

impl Write<'_> {
    /// Deletes the live keys of a range. Unless the range is a single key, reading the previous
    /// key-value pairs is deferred to a `DeferredRange`.
    pub(super) fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeReply, StorageError> {
        let reads = self.keyspace.reads(self.visible_revision());
        let live_keys = reads.live(&request.range)?;
        let mut prev_kvs = Vec::new();
        if request.prev_kv && !request.range.is_single() && !live_keys.is_empty() {
            let range = request.range.clone();
            let request = RangeRequest { range, ..RangeRequest::default() };
            self.late.push(DeferredRange::new(reads, request));
        } else {
            // Drop the read view first: while it is held, writes must copy the B+tree nodes that it
            // shares.
            drop(reads);
            if request.prev_kv {
                for latest in &live_keys {
                    prev_kvs.push(self.keyspace.key_value(latest)?);
                }
            }
        }
        for latest in &live_keys {
            self.delete(latest)?;
        }
        Ok(DeleteRangeReply { deleted: live_keys.len() as i64, prev_kvs })
    }

    /// Writes a tombstone over the latest version of a live key.
    pub(super) fn delete(&mut self, latest: &Record) -> Result<(), StorageError> {
        assert!(!latest.tombstone(), "only a live key is deleted");
        let new = NewRecord {
            revision: Revision::new(self.main, self.sub),
            create: 0,
            version: 0,
            lease: LeaseId::NONE,
            key: latest.key(),
            value: None,
        };
        self.store(Some(latest), &new)?;
        self.detach(latest.lease, latest.key())
    }
}
