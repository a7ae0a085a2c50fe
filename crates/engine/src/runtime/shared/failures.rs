//! Publishes the replicas whose state machines have failed.

use super::lock;
use crate::types::GroupId;
use crate::types::failure::{FailureKind, ReplicaFailure};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct FailedReplicas {
    state: Mutex<State>,
    /// Saves each request the lock.
    has_any: AtomicBool,
    began: Notify,
}

#[derive(Default)]
struct State {
    current: BTreeMap<GroupId, ReplicaFailure>,
    /// How often each group's replica has been discarded.
    discards: BTreeMap<GroupId, u64>,
}

impl FailedReplicas {
    pub fn get(&self, group: GroupId) -> Option<ReplicaFailure> {
        if !self.has_any.load(Ordering::Acquire) {
            return None;
        }
        lock(&self.state).current.get(&group).cloned()
    }

    pub fn discards(&self, group: GroupId) -> u64 {
        lock(&self.state).discards.get(&group).copied().unwrap_or(0)
    }

    pub(super) fn begin(&self, group: GroupId, failure: ReplicaFailure) {
        let mut state = lock(&self.state);
        if failure.kind == FailureKind::Discarded {
            *state.discards.entry(group).or_default() += 1;
        }
        state.current.insert(group, failure);
        self.has_any.store(true, Ordering::Release);
        drop(state);

        self.began.notify_waiters();
    }

    pub(super) fn end(&self, group: GroupId) {
        let mut state = lock(&self.state);
        state.current.remove(&group);
        self.has_any.store(!state.current.is_empty(), Ordering::Release);
    }

    /// Waits until a state machine has returned an error or panicked.
    pub async fn first_error(&self) -> ReplicaFailure {
        let is_error =
            |it: &&ReplicaFailure| matches!(it.kind, FailureKind::Error | FailureKind::Open);
        loop {
            let began = self.began.notified();
            if let Some(failure) = lock(&self.state).current.values().find(is_error) {
                return failure.clone();
            }
            began.await;
        }
    }
}
