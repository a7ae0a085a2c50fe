//! The state that all tasks of a backup process share: the followers (one per keyspace), and the
//! loops that connect, write and prune.

use super::journal::{Journal, Now, SealedSegment};
use super::lock;
use super::options::{Observer, Options};
use super::store::Location;
use quorate_engine::io::{Clock, Entropy, Mono};
use quorate_etcd_api::follower::connection::Connector;
use quorate_raft::buggify;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// Backpressure limit: followers stop reading while this many bytes are waiting to be written.
const BUFFER_BYTES_MAX: usize = 32 << 20;

/// How often local state is checked. It limits no request.
pub(super) const TICK: Duration = Duration::from_millis(50);

pub(super) struct Shared {
    pub location: Location,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    pub options: Options,
    /// A random value that differs for each backup process. It makes a new process take a base
    /// snapshot of an etcd 3.4 cluster that has users, because a password may have changed
    /// undetected (see `UsersPoller`).
    pub salt: u64,
    /// IDs of the keyspaces for which this process has taken a base snapshot.
    pub snapshotted: Mutex<BTreeSet<u64>>,
    /// Limits how many keyspaces may run HashKV, or compare their revisions with the backup, at the
    /// same time. The field `upload_permits` below does the same for taking snapshots.
    pub hash_permits: Semaphore,
    pub upload_permits: Semaphore,
    pub finishing: Notify,
    pub catalogue_changed: Notify,
    pub prune_due: Notify,
    pub connector: Arc<dyn Connector>,
    pub observer: Arc<dyn Observer>,
    pub inner: Mutex<Inner>,
}

#[derive(Default)]
pub(super) struct Inner {
    /// `None` until the first response from a cluster.
    pub journal: Option<Journal>,
    /// Completed segments, which are written strictly in order.
    pub outbox: VecDeque<Arc<SealedSegment>>,
    pub is_finishing: bool,
    /// The last connection error, or `None` while connected.
    pub disconnected: Option<String>,
    /// Set after connecting, while the backup checks that the server's keyspaces match the
    /// backed-up data. The value is the deadline for that check. Meanwhile no new records are
    /// written, because the check may show that they come from a re-created cluster.
    pub verifying_until: Option<Mono>,
    pub written_revisions: BTreeMap<u64, i64>,
    pub covered_ms: u64,
    pub prune_failures: u64,
    /// The expired histories of which pruning has kept only the newest state.
    pub kept_histories: BTreeSet<String>,
}

impl Inner {
    /// Returns whether the followers must wait until some of their records have been written.
    pub fn is_buffer_full(&self) -> bool {
        let pending = self.journal.as_ref().map_or(0, |journal| journal.pending_bytes);
        let sealed: usize = self.outbox.iter().map(|sealed| sealed.bytes).sum();
        pending + sealed >= buggify::limit("backup-buffer", BUFFER_BYTES_MAX, 64 << 10)
    }

    pub fn is_verifying(&mut self, now: Now) -> bool {
        let is_running = self.journal.as_ref().is_some_and(|journal| {
            // The check begins once the default keyspace has caught up, which a full buffer prevents.
            let is_blocked = || {
                journal.pending_bytes >= buggify::limit("backup-buffer", BUFFER_BYTES_MAX, 64 << 10)
                    && !journal.is_any_covered()
            };
            journal.liveness.values().any(|follower| follower.is_verifying) && !is_blocked()
        });

        self.verifying_until.take_if(|until| !is_running || now.mono >= *until);
        self.verifying_until.is_some()
    }

    pub fn seal_pending(&mut self, now: Now) {
        if let Some(journal) = self.journal.as_mut().filter(|journal| journal.has_pending()) {
            self.outbox.push_back(Arc::new(journal.seal(now)));
        }
    }
}

impl Shared {
    pub fn with<T>(&self, act: impl FnOnce(&mut Inner, Now) -> T) -> T {
        let now = Now { mono: self.clock.now(), wall_ms: self.clock.wall_ms() };
        let mut inner = lock(&self.inner);
        let result = act(&mut inner, now);

        // The observer is called without the lock.
        let messages = inner.journal.as_mut().map(|journal| std::mem::take(&mut journal.messages));
        drop(inner);
        messages.iter().flatten().for_each(|message| self.log(message));
        result
    }

    pub fn journal<T>(&self, act: impl FnOnce(&mut Journal, Now) -> T) -> T {
        self.with(|inner, now| {
            act(inner.journal.as_mut().expect("opened with the connection"), now)
        })
    }

    pub fn log(&self, message: &str) {
        self.observer.log(message);
    }

    pub async fn sleep(&self, duration: Duration) {
        self.clock.sleep_until(self.clock.now() + duration).await;
    }

    pub fn is_finishing(&self) -> bool {
        lock(&self.inner).is_finishing
    }

    pub async fn wait_for_buffer_space(&self) {
        while self.with(|inner, _| inner.is_buffer_full()) {
            self.sleep(TICK).await;
        }
    }
}
