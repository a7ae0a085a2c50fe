//! The results of `ApplyHooks::prepare` on their way from other threads to the one that applies a group.

use crate::extension::Prepared;
use crate::types::LogIndex;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The results for one group's entries that have not been reached yet.
#[derive(Debug, Default)]
pub(crate) struct PreparedEntries(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    reached: LogIndex,
    results: BTreeMap<LogIndex, Prepared>,
}

impl PreparedEntries {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last entry that the group has begun to apply.
    pub fn reached(&self) -> LogIndex {
        self.state().reached
    }

    /// Keeps a result, unless the group has already done that work itself.
    pub fn insert(&self, index: LogIndex, prepared: Prepared) {
        let mut state = self.state();
        if index > state.reached {
            state.results.insert(index, prepared);
        }
    }

    /// Notes that the group begins to apply the entry `index`, and returns its result if there is one.
    pub fn reach(&self, index: LogIndex) -> Option<Prepared> {
        let mut state = self.state();
        state.reached = index;
        state.results.remove(&index).inspect(|_| probe("apply/prepared-entry-applied"))
    }
}
