//! Keeps a request from blocking its client thread, by computing or by waiting for the disk.

use super::NodeHandle;
use quorate_engine::io::{Mono, yield_now};
use quorate_kv::mvcc::ReadError;
use quorate_kv::types::ApiError;
use quorate_storage::btree::without_disk_waits;
use std::time::Duration;

/// How long a connection or a request runs before it lets the others of its thread run. It
/// then continues, so this limits no wait.
pub(crate) const TIME_SLICE: Duration = Duration::from_micros(500);

/// The time slice of a loop whose input may always be ready.
pub(crate) struct TimeSlice {
    ends: Mono,
}

impl TimeSlice {
    pub fn begin(node: &NodeHandle) -> TimeSlice {
        TimeSlice { ends: node.now() + TIME_SLICE }
    }

    /// Yields and begins a new slice if this one is over. Returns whether it was.
    pub async fn yield_if_over(&mut self, node: &NodeHandle) -> bool {
        let is_over = node.now() >= self.ends;
        if is_over {
            yield_now().await;
            *self = TimeSlice::begin(node);
        }
        is_over
    }
}

impl NodeHandle {
    /// Runs a short read on this thread. If it needs the disk, runs it again on the long-read worker.
    pub(crate) async fn read_short<T: Send + 'static, E: Into<ReadError> + Send + 'static>(
        &self,
        read: impl Fn() -> Result<T, E> + Send + 'static,
    ) -> Result<T, ApiError> {
        let result = match without_disk_waits(&read) {
            Some(result) => result,
            None => self.run_in_slices(move || Some(read())).await?,
        };
        result.map_err(|error| self.read_failed(error.into()))
    }
}
