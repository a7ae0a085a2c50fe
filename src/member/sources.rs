//! What a member offers to `crate::migration`: which of its keyspaces follow another cluster, a way to
//! wait for their progress, and a way to propose their steps.

use super::NodeHandle;
use super::following::Migrations;
use super::logins::{Login, Voucher};
use quorate_engine::core::action::Token;
use quorate_engine::io::{Clock, Mono, TaskKind, biased_select};
use quorate_engine::runtime::shared::lock;
use quorate_engine::types::limits::request_timeout_ms;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::command::AlarmRequest;
use quorate_kv::types::migration::{MigrationCommand, Step};
use quorate_kv::types::{ApiError, Command, GroupId};
use quorate_kv::{Action, Answer, KvAction, Response};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

/// Bounds a wait that no new view ends, as when the replica leaves this member. The wait then
/// checks again, and does not fail.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The keyspaces on this member that have a source.
#[derive(Default)]
pub(crate) struct Sources {
    /// Whether there has ever been one. Until then, requests skip all checks for a source.
    has_any: AtomicBool,
    /// For each, a signal that it has a new view.
    followed: Mutex<BTreeMap<GroupId, Arc<Notify>>>,
    added: Notify,
    /// Set by `migration::start`.
    pub migrations: OnceLock<Arc<Migrations>>,
    /// Those of the default keyspace.
    clients: Clients,
}

/// The signs of a keyspace's clients, for which a standby asks before it takes over.
#[derive(Debug, Default)]
pub(super) struct Clients {
    last_request_ms: AtomicU64,
    /// Each open keep-alive stream holds a clone.
    keep_alives: Arc<()>,
}

impl Sources {
    /// Notes that `group` has a source, or has just lost it, and wakes those who wait for it.
    pub fn note(&self, group: GroupId) {
        self.has_any.store(true, Ordering::Release);
        let add = || {
            self.added.notify_one();
            Arc::default()
        };
        let changed = lock(&self.followed).entry(group).or_insert_with(add).clone();
        changed.notify_waiters();
    }

    /// Returns the keyspaces that have a source, and some that had one recently.
    pub fn groups(&self) -> Vec<GroupId> {
        lock(&self.followed).keys().copied().collect()
    }

    /// Waits until `groups` may have grown.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    /// Removes a keyspace that has no source any more. The caller must then check that again.
    pub fn forget(&self, group: GroupId) {
        if let Some(changed) = &lock(&self.followed).remove(&group) {
            changed.notify_waiters();
        }
    }
}

impl NodeHandle {
    pub(crate) fn sources(&self) -> &Sources {
        &self.shared.frontend.sources
    }

    /// Returns whether the keyspace follows another cluster, as far as this member knows.
    pub(crate) fn has_source(&self) -> bool {
        self.sources().has_any.load(Ordering::Acquire) && lock(&self.slot.view).source().is_some()
    }

    /// Like `has_source`, but stays true after a takeover.
    pub(crate) fn has_migration(&self) -> bool {
        self.sources().has_any.load(Ordering::Acquire)
            && lock(&self.slot.view).migration().is_some()
    }

    /// Waits until `check` returns a value for the view of a keyspace that has or had a source.
    pub(crate) async fn wait_for_view<T>(&self, check: impl Fn(&KeyspaceView) -> Option<T>) -> T {
        loop {
            let changed = lock(&self.sources().followed).get(&self.group()).cloned();
            let changed = changed.unwrap_or_default();
            let changed = changed.notified();
            if let Some(value) = check(&self.view()) {
                return value;
            }
            biased_select! {
                () = changed => {},
                () = self.sleep_until(self.now() + RECHECK_INTERVAL) => {},
            }
        }
    }

    /// Proposes a step of the migration `id`.
    pub(crate) async fn propose_step(&self, id: u64, step: Step) -> Result<(), ApiError> {
        let command = Command::Migration(Box::new(MigrationCommand { id, step }));
        let action =
            |token| Action::Propose { group: self.group(), token, command: command.into() };
        self.propose_administrative(action).await.map(drop)
    }

    /// Proposes an alarm on behalf of a standby of this keyspace.
    pub(crate) async fn propose_fence(&self, alarm: AlarmRequest) -> Result<Response, ApiError> {
        let action =
            |token| Action::Extension(KvAction::Fence { group: self.group(), token, alarm });
        self.propose_administrative(action).await
    }

    /// Like `propose`, but the keyspace's limits for clients do not apply.
    async fn propose_administrative(
        &self,
        action: impl FnOnce(Token) -> Action,
    ) -> Result<Response, ApiError> {
        match self.shared.request(self.wake_queue.clone(), action).await? {
            Answer::Applied { response, .. } => Ok(response),
            other => unreachable!("a proposal was answered with {other:?}"),
        }
    }

    /// Returns whether this member leads the keyspace.
    pub(crate) fn leads(&self) -> bool {
        self.slot.leader() == self.shared.node
    }

    /// Returns the time after which a client's request fails.
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_millis(request_timeout_ms(self.shared.election_ms.load(Ordering::Relaxed)))
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.shared.io.clock
    }

    /// Runs a task until it ends or the member stops. It must not block its thread.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let node = self.clone();
        let task = async move {
            biased_select! {
                () = node.stopping() => {},
                () = task => {},
            }
        };
        self.shared.io.tasks.spawn(name, TaskKind::Shared, Box::pin(task));
    }

    fn clients(&self) -> &Clients {
        self.limiter().map_or(&self.sources().clients, |limiter| &limiter.clients)
    }

    /// Counts a client's keep-alive stream until the result is dropped.
    pub(crate) fn note_keep_alives(&self) -> Arc<()> {
        self.clients().keep_alives.clone()
    }

    /// Returns the size of the largest response of a source that this member accepts.
    pub(crate) fn source_response_bytes_max(&self) -> usize {
        self.shared.frontend.watch_bytes_max.load(Ordering::Relaxed).min(128 << 20)
    }

    /// Returns the login of a token that this member knows.
    pub(crate) fn known_token(&self, token: &str) -> Option<Login> {
        let (user, password) =
            lock(&self.slot.frontend.tokens).login(token, self.now().0 / 1_000_000)?;

        // A new password is visible for a moment before the old one's tokens are removed.
        Voucher { user, password }.redeem(&self.auth())
    }

    /// Records a request of a client other than a keyspace that follows this one.
    pub(crate) fn note_client(&self, now: Mono) {
        // Rounded, so that the client threads seldom write to the shared cache line.
        let now_ms = (now.0 / 1_000_000 / 100 + 1) * 100;
        if self.clients().last_request_ms.load(Ordering::Relaxed) != now_ms {
            self.clients().last_request_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Returns the time since the last `note_client`, and the number of the clients' watchers and
    /// keep-alive streams.
    pub(crate) fn client_activity(&self) -> (Duration, u64) {
        let idle = match self.clients().last_request_ms.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            at_ms => Duration::from_millis((self.now().0 / 1_000_000).saturating_sub(at_ms)),
        };
        let watchers = lock(&self.slot.frontend.watches).limited_watcher_count();
        (idle, (watchers + Arc::strong_count(&self.clients().keep_alives) - 1) as u64)
    }
}
