//! Keeps a reader that asks for a log index from seeing a part of a command batch.
//!
//! The state's own lock cannot do that, because each command takes and releases it.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

#[derive(Default)]
pub(super) struct EntryGate {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    is_closed: bool,
    /// They pass before the gate closes again, so that steady writes cannot starve them.
    waiting_readers: u32,
}

/// Opens the gate when it is dropped, which a failed batch does too.
pub(super) struct ClosedGate(Arc<EntryGate>);

impl EntryGate {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn close(self: &Arc<Self>) -> ClosedGate {
        let state = self.changed.wait_while(self.lock(), |state| state.waiting_readers > 0);
        state.unwrap_or_else(PoisonError::into_inner).is_closed = true;
        ClosedGate(self.clone())
    }

    /// Calls `enter` between two batches.
    pub fn pass<R>(&self, enter: impl FnOnce() -> R) -> R {
        let mut state = self.lock();
        if state.is_closed {
            state.waiting_readers += 1;
            let opened = self.changed.wait_while(state, |state| state.is_closed);
            state = opened.unwrap_or_else(PoisonError::into_inner);
            state.waiting_readers -= 1;
            self.changed.notify_all();
        }
        enter()
    }
}

impl Drop for ClosedGate {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_closed = false;
        if state.waiting_readers > 0 {
            self.0.changed.notify_all();
        }
    }
}
