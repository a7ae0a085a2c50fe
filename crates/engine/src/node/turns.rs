//! Makes the commands of `propose_in_order` leave this member in the order of their sequence numbers.

use crate::runtime::lock;
use crate::{GroupId, SessionId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

type Key = (GroupId, SessionId, u64);

/// The commands in order that this member's callers wait for.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<Key, Turn>>);

#[derive(Default)]
struct Turn {
    /// Whether it is on its way, behind all its predecessors.
    is_sent: bool,
    /// Wakes its successor.
    changed: Arc<Notify>,
}

/// Keeps one command listed.
pub(super) struct Place<'a>(&'a Turns, Key);

impl<'a> Place<'a> {
    pub fn take(turns: &'a Turns, key: Key) -> Place<'a> {
        lock(&turns.0).entry(key).or_default();
        Place(turns, key)
    }

    /// Waits while the previous command is here, and has yet to be sent.
    pub async fn wait_for_turn(&self) {
        let (group, session, sequence) = self.1;
        let previous = (group, session, sequence.wrapping_sub(1));
        let awaited = || {
            let turns = lock(&self.0.0);
            turns.get(&previous).filter(|turn| !turn.is_sent).map(|turn| turn.changed.clone())
        };

        while let Some(changed) = awaited() {
            let notified = changed.notified();
            if awaited().is_some_and(|same| Arc::ptr_eq(&same, &changed)) {
                notified.await;
            }
        }
    }

    pub fn on_sent(&self) {
        if let Some(turn) = lock(&self.0.0).get_mut(&self.1) {
            turn.is_sent = true;
            turn.changed.notify_waiters();
        }
    }

    /// The commands that have followed this one will be refused too, so new ones must not follow them.
    pub fn on_refused(&self) {
        let (group, session, _) = self.1;
        let mut turns = lock(&self.0.0);
        for (_, turn) in turns.range_mut(self.1..=(group, session, u64::MAX)) {
            turn.is_sent = false;
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        if let Some(turn) = lock(&self.0.0).remove(&self.1) {
            turn.changed.notify_waiters();
        }
    }
}
