//! Changes the memory budgets of a running member. Nothing that is already buffered is dropped: a
//! buffer that exceeds its new budget only stops growing.

use super::NodeHandle;
use quorate_engine::core::action::Action;
use quorate_engine::runtime::shared::lock;
use quorate_engine::workers::apply::ApplyWorkerJob;
use std::sync::atomic::Ordering;

impl NodeHandle {
    /// Sets the size of the store's cache.
    pub fn resize_cache(&self, bytes: usize) {
        self.shared.state.send(ApplyWorkerJob::ResizeCache(bytes));
    }

    /// Sets the budgets for waiting writes, and for each keyspace's watch events.
    pub fn resize_buffers(&self, waiting_bytes: usize, watch_bytes: usize) {
        self.shared.core.send(Action::LimitWaitingWrites(waiting_bytes));
        self.shared.frontend.watch_bytes_max.store(watch_bytes, Ordering::Relaxed);
        for slot in self.shared.slots() {
            lock(&slot.frontend.watches).set_total_bytes_max(watch_bytes);
        }
    }
}
