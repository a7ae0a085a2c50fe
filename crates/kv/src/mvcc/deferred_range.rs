//! Deferred range reads. When a command contains a range read, applying the command only captures
//! the state to read. The member that serves the client runs the read afterwards.
//!
//! At most two states are captured, from before and after the command's changes. A range between
//! two changes reads the later state and skips the versions that came after it. A view of each
//! state in between would keep a copy of every changed B+tree node in memory.

use super::feed::detached;
use super::range::{TreeReader, Versions};
use super::range_read::{RangeRead, Source};
use super::record::Record;
use super::write::{DeferredReads, Write};
use crate::types::command::RangeRequest;
use crate::types::reply::KeyValue;
use crate::types::{ApiError, KeyRange, Revision, StorageError};
use quorate_raft::buggify;
use std::sync::Arc;

/// Once a reply holds this many bytes of previous key-value pairs, the other pairs are deferred.
const PREVIOUS_BYTES_MAX: usize = 256 << 10;

/// A range read that apply has deferred, with the state that it must see.
#[derive(Clone, Debug)]
pub struct DeferredRange {
    /// Shared, because one txn can have very many ranges.
    reads: Arc<TreeReader>,
    hidden_from: Option<Revision>,
    request: RangeRequest,
}

impl DeferredRange {
    /// Starts the read.
    pub fn read(self) -> Result<RangeRead, ApiError> {
        // This cannot fail, because `TreeReader::preflight` checked the revision before the read
        // was deferred.
        let at = self.reads.resolve(self.request.revision)?;
        let reads =
            TreeReader { hidden_from: self.hidden_from, ..Arc::unwrap_or_clone(self.reads) };
        Ok(RangeRead::new(Source::State(reads), self.request, at))
    }
}

/// Two deferred reads are equal if they have the same request and revision.
impl PartialEq for DeferredRange {
    fn eq(&self, other: &DeferredRange) -> bool {
        (self.reads.revision, &self.request) == (other.reads.revision, &other.request)
    }
}

impl Eq for DeferredRange {}

impl Write<'_> {
    /// Defers a read of the state at this point of the command.
    pub(super) fn defer(&mut self, request: RangeRequest) {
        if self.state.sub == 0 && self.state.late.before.is_none() {
            self.state.late.before = Some(Arc::new(self.keyspace.reads(self.visible_revision())));
        }
        self.state.late.requests.push((self.state.sub, request));
    }

    /// Returns a key's latest version as the `prev_kv` of a reply. If the reply is large already,
    /// defers the read and returns a placeholder, which has only the fields that the state hash covers.
    pub(super) fn previous(&mut self, latest: &Record) -> Result<KeyValue, StorageError> {
        if self.state.late.previous_bytes
            >= buggify::limit("previous-values", PREVIOUS_BYTES_MAX, 1)
        {
            let range = KeyRange::single(latest.key().clone());
            self.defer(RangeRequest { range, ..RangeRequest::default() });
            let mod_revision = latest.revision.main;
            let version = latest.version;
            return Ok(KeyValue { mod_revision, version, ..KeyValue::default() });
        }
        let kv = detached(self.keyspace.key_value(latest)?);
        self.state.late.previous_bytes += kv.key.len() + kv.value.len();
        Ok(kv)
    }

    /// Returns the deferred reads, in order. Call it after the command's last change.
    pub(super) fn deferred_ranges(&mut self) -> Vec<DeferredRange> {
        let DeferredReads { before, requests, .. } = std::mem::take(&mut self.state.late);
        let main = self.state.main;
        let changes = self.state.sub;
        let mut after = None;
        let range = |(sub, request)| {
            let (reads, hidden_from) = match &before {
                Some(before) if sub == 0 => (before.clone(), None),
                _ => (
                    after.get_or_insert_with(|| Arc::new(self.keyspace.reads(main))).clone(),
                    (sub < changes).then_some(Revision::new(main, sub)),
                ),
            };
            DeferredRange { reads, hidden_from, request }
        };
        requests.into_iter().map(range).collect()
    }
}
