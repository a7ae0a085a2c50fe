//! DeleteRange: writes a tombstone for each live key of a range, in key order.

use super::record::{NewRecord, Record, ValueForm};
use super::write::Write;
use crate::types::command::{DeleteRangeRequest, RangeRequest};
use crate::types::reply::DeleteRangeReply;
use crate::types::{KeyRange, LeaseId, Revision, StorageError};

/// Returns whether the previous key-value pairs of a deletion are left to a `DeferredRange`.
pub(super) fn defers_prev_kvs(request: &DeleteRangeRequest, reply: &DeleteRangeReply) -> bool {
    request.prev_kv && reply.deleted > 0 && reply.prev_kvs.is_empty()
}

impl Write<'_> {
    /// Deletes the live keys of a range. Returns `None` if the step's budget has run out.
    pub(super) fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<Option<DeleteRangeReply>, StorageError> {
        if request.range.is_single() {
            return self.delete_key(request).map(Some);
        }
        let (mut rest, mut deleted) =
            self.state.position.range.take().unwrap_or_else(|| (request.range.clone(), 0));
        while let limit @ 1.. = self.chunk_keys() {
            let (live_keys, is_last) =
                self.keyspace.reads(self.visible_revision()).live(&rest, limit)?;
            if deleted == 0 && request.prev_kv && !live_keys.is_empty() {
                self.defer(RangeRequest { range: rest.clone(), ..RangeRequest::default() });
            }
            live_keys.iter().try_for_each(|latest| self.delete(latest))?;
            deleted += live_keys.len() as i64;
            let Some(last) = live_keys.last().filter(|_| !is_last) else {
                return Ok(Some(DeleteRangeReply { deleted, prev_kvs: Vec::new() }));
            };
            rest = KeyRange::new([last.key(), &[0][..]].concat(), rest.end);
        }
        self.state.position.range = Some((rest, deleted));
        Ok(None)
    }

    fn delete_key(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeReply, StorageError> {
        let mut reply = DeleteRangeReply { deleted: 0, prev_kvs: Vec::new() };
        if let Some(latest) =
            self.keyspace.latest_version(&request.range.key)?.filter(Record::is_live)
        {
            if request.prev_kv {
                reply
                    .prev_kvs
                    .extend(Some(self.previous(&latest)?).filter(|kv| !kv.is_placeholder()));
            }
            self.delete(&latest)?;
            reply.deleted = 1;
        }
        Ok(reply)
    }

    /// Writes a tombstone over the latest version of a live key.
    pub(super) fn delete(&mut self, latest: &Record) -> Result<(), StorageError> {
        if latest.tombstone() {
            let found = "a tombstone that the key index marks as live";
            return Err(StorageError::corrupt("keyspace", 0, "a live key", found));
        }
        let new = NewRecord {
            revision: Revision::new(self.state.main, self.state.sub),
            create: 0,
            version: 0,
            lease: LeaseId::NONE,
            key: latest.key(),
            value: None,
        };
        self.store(Some(latest), &new, ValueForm::Plain)?;
        self.detach(latest.lease, latest.key())
    }
}
