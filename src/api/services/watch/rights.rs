//! The rights that one watch stream depends on: its login, and the key range of each watcher.
//!
//! If one of them ends, the whole stream does. etcd's Go client would take the cancellation of a single
//! watcher for an orderly end, and report no error.

use crate::api::admission::stream_rights::{check_reader, right_ended};
use crate::member::NodeHandle;
use crate::member::logins::{AuthFollower, Login};
use crate::member::watches::WatchOutput;
use quorate_kv::mvcc::watch::WatchOut;
use quorate_kv::types::{ApiError, KeyRange};
use std::collections::{BTreeMap, VecDeque};
use tonic::Status;

pub(super) struct WatchRights {
    changes: AuthFollower,
    /// `None` if every watcher was created while auth was disabled.
    login: Option<Login>,
    /// The ranges of the create requests that the hub has not answered yet, in order.
    requested: VecDeque<KeyRange>,
    /// The range of each watcher, until its last message has been taken. The hub forgets a cancelled
    /// watcher earlier, while its events may still be buffered.
    watched: BTreeMap<i64, KeyRange>,
    /// Why the stream must end.
    cause: Option<ApiError>,
}

impl WatchRights {
    pub fn new(node: &NodeHandle) -> WatchRights {
        WatchRights {
            changes: AuthFollower::new(node),
            login: None,
            requested: VecDeque::new(),
            watched: BTreeMap::new(),
            cause: None,
        }
    }

    pub fn log_in(&mut self, login: Option<Login>) {
        self.login = login.map(Login::lasting);
    }

    pub fn login(&self) -> Option<Login> {
        self.login.clone()
    }

    /// Records a create request that is passed to the hub.
    pub fn add(&mut self, range: KeyRange) {
        self.requested.push_back(range);
    }

    /// Resolves when `check` should be called. Cancel-safe.
    pub async fn changed(&mut self) {
        self.changes.changed().await;
    }

    /// Fails from the moment that a right has ended.
    pub fn check(&mut self) -> Result<(), Status> {
        if self.cause.is_none()
            && let Some(auth) = self.changes.take_change()
        {
            let ranges = self.watched.values().chain(&self.requested);
            self.cause = check_reader(&auth, self.login.as_ref(), ranges).err();
        }

        let Some(cause) = &self.cause else { return Ok(()) };
        Err(right_ended(cause.clone()))
    }

    /// Returns whether `out`, which was just taken from the hub, may be sent.
    pub fn admit(&mut self, out: &WatchOutput) -> bool {
        if self.check().is_err() {
            return false;
        }

        let WatchOutput::Messages(messages) = out else { return true };
        for message in messages {
            match message {
                WatchOut::Created { watch_id, .. } => {
                    self.watched.extend(self.requested.pop_front().map(|range| (*watch_id, range)));
                }
                WatchOut::Refused { .. } => drop(self.requested.pop_front()),
                WatchOut::Canceled { watch_id, .. } => drop(self.watched.remove(watch_id)),
                WatchOut::Events { .. } | WatchOut::Progress { .. } => {}
            }
        }
        true
    }
}
