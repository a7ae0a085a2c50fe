//! Deferred range reads. When a command contains a range read, applying the command only captures
//! the state to read. The member that serves the client runs the read afterwards.

use super::range::TreeReader;
use super::range_read::{RangeRead, Source};
use crate::kv::types::ApiError;
use crate::kv::types::command::RangeRequest;

/// A range read that apply has deferred, with the state that it must see.
#[derive(Clone, Debug)]
pub struct DeferredRange {
    reads: TreeReader,
    request: RangeRequest,
}

impl DeferredRange {
    pub(super) fn new(reads: TreeReader, request: RangeRequest) -> DeferredRange {
        DeferredRange { reads, request }
    }

    /// Starts the read.
    pub fn read(self) -> Result<RangeRead, ApiError> {
        // This cannot fail, because `TreeReader::preflight` checked the revision before the read
        // was deferred.
        let at = self.reads.resolve(self.request.revision)?;
        Ok(RangeRead::new(Source::State(self.reads), self.request, at))
    }
}

/// Two deferred reads are equal if they have the same request and revision.
impl PartialEq for DeferredRange {
    fn eq(&self, other: &DeferredRange) -> bool {
        (self.reads.revision, &self.request) == (other.reads.revision, &other.request)
    }
}

impl Eq for DeferredRange {}
