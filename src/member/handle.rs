//! The interface through which `api` accesses one keyspace of a member.
//!
//! A `NodeHandle` is cheap to clone and never blocks the core. Proposals, read barriers, keepalives
//! and leadership transfers are queued and awaited. Reads use an immutable view on the caller's
//! thread. Status calls return the values that the member last published.
//!
//! `proposals` and `administration` have more of its methods. None of them knows about gRPC,
//! HTTP or client encodings.

use super::keyspace_limits::KeyspaceLimiter;
use super::logins::Login;
use super::metrics::write_long_reads;
use super::watches::WatchStream;
use super::{GroupStats, NodeHandle, Shared};
use crate::telemetry::logger::EventLogger;
use crate::telemetry::metrics::{Page, write_disk_stalls, write_outage, write_verdicts};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::core::action::Token;
use quorate_engine::io::{BoxFuture, Mono, TaskKind};
use quorate_engine::runtime::readiness::{CatchingUp, Cause};
use quorate_engine::runtime::shared::lock;
use quorate_engine::runtime::wake_queue;
use quorate_engine::transport::{Peers, Tunnel};
use quorate_engine::types::health::Resource;
use quorate_kv::auth::AuthState;
use quorate_kv::mvcc::watch::HubCounts;
use quorate_kv::mvcc::{KeyspaceView, ReadError};
use quorate_kv::types::{ApiError, ClusterId, GroupId, Member, NodeId, Phase};
use quorate_kv::{Action, Answer};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Configured limits on client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    /// How long a simple auth token stays valid after its last use.
    pub token_ttl_ms: u64,
}

/// A member's last published status. The Raft fields refer to the handle's group.
#[derive(Clone, Debug, Default)]
pub struct MemberStatus {
    pub member_id: NodeId,
    /// `NodeId::NONE` if there is no leader.
    pub leader: NodeId,
    pub raft_term: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub is_learner: bool,
    /// Size of the store in bytes, of which `db_bytes_in_use` hold data.
    pub db_bytes: u64,
    pub db_bytes_in_use: u64,
    /// The storage quota; 0 means unlimited.
    pub quota_bytes: u64,
    pub leader_changes: u64,
    pub proposals_pending: u64,
    pub proposals_failed: u64,
}

/// The result of etcd's LeaseTimeToLive, in seconds. `ttl` is -1 for an unknown lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseTtl {
    pub ttl: i64,
    pub granted: i64,
}

impl NodeHandle {
    /// Creates a handle to the default keyspace.
    pub(super) fn new(shared: Arc<Shared>) -> NodeHandle {
        let slot = shared.slot(GroupId::ROOT).expect("every member has the root group");
        NodeHandle { shared, slot, wake_queue: None, client: None }
    }

    /// Returns a handle with its own wake-up queue, so that one client thread's requests and watch
    /// streams are woken in batches. That thread must run `run_wake_queue`.
    pub fn with_wake_queue(&self) -> NodeHandle {
        NodeHandle { wake_queue: Some(Arc::default()), ..self.clone() }
    }

    /// Returns a handle to the default keyspace, which is never evicted. Whatever outlives a request
    /// keeps this one.
    pub(crate) fn of_default_keyspace(&self) -> NodeHandle {
        NodeHandle { wake_queue: self.wake_queue.clone(), ..NodeHandle::new(self.shared.clone()) }
    }

    /// Returns a handle to another keyspace, or `None` if that keyspace is evicted from memory or
    /// has no replica on this member.
    pub fn of_group(&self, group: GroupId) -> Option<NodeHandle> {
        Some(NodeHandle { slot: self.shared.slot(group)?, ..self.clone() })
    }

    /// Like `of_group`, but loads an evicted keyspace and waits for it. The keyspace is not evicted
    /// while the handle exists.
    pub async fn load(&self, group: GroupId) -> Option<NodeHandle> {
        Some(NodeHandle { slot: self.shared.load(group).await?, ..self.clone() })
    }

    /// Returns the idle time after which a keyspace is evicted from memory. Callers that cache
    /// handles should drop those unused for this long.
    pub fn eviction_delay(&self) -> Duration {
        Duration::from_millis(self.shared.frontend.eviction_delay_ms)
    }

    /// Returns the statistics of any keyspace with a replica on this member, without loading the
    /// keyspace into memory.
    pub fn stats(&self, group: GroupId) -> Option<GroupStats> {
        Some(GroupStats { leader: self.shared.leader(group)?, ..self.shared.summary(group)? })
    }

    /// Returns the number of keyspaces in memory, including the default one, and the number of
    /// times that an idle keyspace has been evicted from memory.
    pub fn eviction_counts(&self) -> (usize, u64) {
        (self.shared.slots().len(), self.shared.frontend.metrics.folds.load(Ordering::Relaxed))
    }

    pub(super) fn limiter(&self) -> Option<&KeyspaceLimiter> {
        self.slot.frontend.limiter.as_ref()
    }

    /// Returns the bytes of the store file that no keyspace uses.
    pub fn unused_file_bytes(&self) -> u64 {
        let pressure = *lock(&self.shared.pressure);
        pressure.file_bytes.saturating_sub(pressure.in_use_bytes)
    }

    /// Returns the Raft group of this handle's keyspace.
    pub fn group(&self) -> GroupId {
        self.slot.group
    }

    /// Returns whether this handle is for the default keyspace, through which the cluster is
    /// administered.
    pub fn is_default(&self) -> bool {
        self.slot.group == GroupId::ROOT
    }

    /// Returns the keyspace's unique ID, which is never reused, or `None` for the default keyspace.
    pub fn keyspace(&self) -> Option<ClusterId> {
        (!self.is_default()).then_some(self.slot.frontend.cluster)
    }

    /// Fails if the keyspace is suspended, deleted, not on this member, or still being loaded from
    /// a backup.
    pub fn check_served(&self) -> Result<(), ApiError> {
        if !self.slot.is_closed() && self.slot.frontend.is_loaded.load(Ordering::Acquire) {
            return Ok(());
        }

        let root = self.cluster_state();
        let listed =
            root.catalogue.groups.get(&self.slot.group).ok_or(ApiError::KeyspaceNotFound)?;
        listed.keyspace.phase.check_served::<ApiError>()?;
        if !self.has_state() {
            return Err(self.absence(self.group()));
        }
        if !self.view().is_fully_restored(listed.load.is_some()) {
            return Err(ApiError::KeyspaceLoading);
        }

        self.slot.frontend.is_loaded.store(true, Ordering::Release);
        Ok(())
    }

    /// Returns whether this member has stopped serving the keyspace and closed its streams.
    pub fn is_closed(&self) -> bool {
        self.slot.is_closed()
    }

    /// Returns whether this member has the keyspace's data. False until the replica has been copied
    /// here, and after it has moved to another member.
    pub fn has_state(&self) -> bool {
        self.slot.applied().0 > 0
    }

    /// Returns whether `member` is this member or a connected peer.
    pub fn reaches(&self, member: NodeId) -> bool {
        self.shared.reaches(member)
    }

    /// Returns the member to which this member should forward the group's client requests, if any.
    pub fn host_of(&self, group: GroupId) -> Option<NodeId> {
        self.shared.host_of(group)
    }

    /// Returns why this member has no replica of a named keyspace. Call it after finding the replica
    /// missing, because the keyspace can be removed from the cluster at any time.
    pub(crate) fn absence(&self, group: GroupId) -> ApiError {
        if self.cluster_state().catalogue.groups.contains_key(&group) {
            ApiError::KeyspaceElsewhere
        } else {
            ApiError::KeyspaceNotFound
        }
    }

    /// Returns whether the group exists, and is neither suspended nor being loaded or deleted.
    pub(crate) fn is_serving_phase(&self, group: GroupId) -> bool {
        let cluster = self.cluster_state();
        let listed = cluster.catalogue.groups.get(&group);
        group == GroupId::ROOT || listed.is_some_and(|it| it.keyspace.phase == Phase::Serving)
    }

    /// Returns whether `member` is reached, answers, and has no hung disk.
    pub(crate) fn works(&self, member: NodeId) -> bool {
        self.reaches(member) && self.shared.verdicts().works(member)
    }

    fn peers(&self) -> Option<&Peers> {
        self.shared.streams.get()?.peers()
    }

    /// Opens a tunnel for forwarding client requests to another member, and waits until that
    /// member has accepted the connection.
    pub(crate) async fn connect_tunnel(&self, member: NodeId) -> Option<Tunnel> {
        self.peers()?.connect_tunnel(member).await
    }

    /// Takes the receiver of inbound tunnels, the channels over which other members forward client
    /// requests to this one. Later calls return `None`.
    pub fn tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        self.peers()?.tunnels()
    }

    /// Runs forever, and delivers queued wake-ups to the requests and watch streams on this
    /// handle's thread. Panics unless the handle comes from `with_wake_queue`.
    pub async fn run_wake_queue(&self) {
        wake_queue::deliver_wakeups(
            self.wake_queue.as_ref().expect("the handle comes from `with_wake_queue`"),
        )
        .await;
    }

    /// Returns the configured limits on client requests.
    pub fn limits(&self) -> RequestLimits {
        self.shared.frontend.limits
    }

    /// Returns the member's event logger, for logging slow client requests.
    pub fn logger(&self) -> &EventLogger {
        &self.shared.frontend.logger
    }

    /// Returns the cluster ID that this keyspace's clients see.
    pub fn cluster_id(&self) -> ClusterId {
        self.slot.frontend.cluster
    }

    /// Returns this member's ID.
    pub fn member_id(&self) -> NodeId {
        self.shared.node
    }

    /// Returns the group's last published Raft term.
    pub fn raft_term(&self) -> u64 {
        self.slot.term().0
    }

    /// Returns how many iterations the member's main event loop (the core) has run. The number
    /// stops growing if that loop is stuck.
    pub fn core_iterations(&self) -> u64 {
        self.shared.iterations.load(Ordering::Relaxed)
    }

    /// Returns whether this member knows a leader of the group.
    pub fn has_leader(&self) -> bool {
        !self.slot.leader().is_none()
    }

    /// Returns a refused handshake which shows that some member was wiped, reverted or cloned.
    pub(crate) fn identity_conflict(&self) -> Option<String> {
        self.shared.streams.get()?.identity_conflict().map(|refusal| refusal.to_string())
    }

    /// Returns whether this member is a learner or is still joining the cluster.
    pub fn is_learner(&self) -> bool {
        let root = lock(&self.shared.root).clone();
        // A joining member does not find itself in the membership until it has applied the entry
        // that adds it. Treat it as a learner until then, because it cannot serve requests as a
        // voter does.
        let known = root.members.get(&self.shared.node);
        known.map_or(!root.removed.contains(&self.shared.node), |member| member.is_learner)
    }

    /// Returns the member's last published status for this keyspace.
    pub fn status(&self) -> MemberStatus {
        let pressure = *lock(&self.shared.pressure);
        let slot = &self.slot;
        let mut status = MemberStatus {
            member_id: self.shared.node,
            leader: slot.leader(),
            raft_term: slot.term().0,
            commit_index: slot.status.commit.load(Ordering::Relaxed),
            applied_index: slot.applied().0,
            is_learner: self.is_learner(),
            // `in_use_bytes` includes data that is not yet checkpointed, so it can exceed the
            // file's size. Report the larger value, because that data will end up in the file.
            db_bytes: pressure.file_bytes.max(pressure.in_use_bytes),
            db_bytes_in_use: pressure.in_use_bytes,
            quota_bytes: self.shared.frontend.quota_bytes,
            leader_changes: slot.status.leader_changes.load(Ordering::Relaxed),
            proposals_pending: self.shared.waiters.waiting(),
            proposals_failed: self.shared.frontend.metrics.proposals_failed.load(Ordering::Relaxed),
        };

        if let Some(listed) = lock(&self.shared.root).catalogue.groups.get(&slot.group) {
            // All keyspaces share the store file, so report only this keyspace's own data.
            let bytes = lock(&slot.view).bytes();
            status.db_bytes = bytes;
            status.db_bytes_in_use = bytes;
            if listed.keyspace.quota_bytes > 0 {
                status.quota_bytes = listed.keyspace.quota_bytes;
            }
        }
        status
    }

    /// Returns the state of this member's disks.
    pub fn disk_report(&self) -> quorate_engine::core::full_disk::DiskReport {
        self.shared.frontend.metrics.disk_report()
    }

    /// Returns for how long an operation on `disk` has been running, if it has stalled.
    pub(crate) fn disk_stalled_for(&self, disk: Resource) -> Option<Duration> {
        let since_ms = *self.shared.adverse_verdicts()?.stalled_since_ms.get(&disk)?;
        Some(self.now().since(Mono(since_ms * 1_000_000)))
    }

    /// Returns whether the WAL has been waiting for a disk for over a second.
    pub fn is_wal_stalled(&self) -> bool {
        self.disk_stalled_for(Resource::Wal).is_some()
    }

    /// Adds the member's metrics to `page`.
    pub fn metrics(&self, page: &mut Page) {
        let peers = self.shared.streams.get().map(|streams| streams.now()).unwrap_or_default();
        self.shared.frontend.metrics.write_to(page, self.shared.node, &peers);
        write_long_reads(page, &self.shared.frontend.long_reads);
        self.shared.frontend.metrics.file_age(page, self.shared.io.clock.now());

        write_disk_stalls(page, |file| self.disk_stalled_for(file));
        write_verdicts(page, &self.shared.verdicts());
        write_outage(page, self.own_outage().map(|outage| outage.label()));

        let mut recent = lock(&self.shared.frontend.metrics.recent);
        recent.write_to(page, self.now());
        recent
            .write_elections(page, self.now(), |group| self.shared.frontend.logger.keyspace(group));
        drop(recent);

        let refusals =
            self.shared.streams.get().map(|streams| streams.refusals()).unwrap_or_default();
        let called = self.shared.streams.get().and_then(|streams| streams.last_unknown_call());
        crate::telemetry::metrics::refusals::write(
            page,
            &refusals,
            called.map(|at| self.now().since(at)),
        );

        let duplicates = self.shared.streams.get().map(|streams| streams.duplicates(self.now()));
        crate::telemetry::metrics::refusals::write_duplicates(
            page,
            &duplicates.unwrap_or_default(),
        );
    }

    /// Queues `action` and waits for the response. Fails immediately if the queue is full.
    pub(super) async fn request(
        &self,
        action: impl FnOnce(Token) -> Action,
    ) -> Result<Answer, ApiError> {
        let _place = self.limiter().map(|it| it.request_permit(self.client())).transpose()?;
        self.shared.request(self.wake_queue.clone(), action).await
    }

    /// Queues `action`, and holds `permits` until it is answered, even if the caller gives up. Work
    /// that has gone to a leader cannot be withdrawn, so cancelling must not free its permit.
    pub(super) async fn request_holding(
        &self,
        permits: impl Send + 'static,
        action: impl FnOnce(Token) -> Action + Send + 'static,
    ) -> Result<Answer, ApiError> {
        struct FinishOnDrop<'a>(&'a NodeHandle, Option<BoxFuture<Result<Answer, ApiError>>>);
        impl Drop for FinishOnDrop<'_> {
            fn drop(&mut self) {
                if let Some(request) = self.1.take().filter(|_| self.0.has_leader()) {
                    self.0.spawn("abandoned-request", async move { drop(request.await) });
                }
            }
        }

        let shared = self.shared.clone();
        let wake_queue = self.wake_queue.clone();
        let request = async move {
            let _permits = permits;
            shared.request(wake_queue, action).await
        };

        let mut guard = FinishOnDrop(self, None);
        let answer = guard.1.insert(Box::pin(request)).await;
        guard.1 = None;
        answer
    }

    /// The barrier for a linearizable read. Returns once `view` includes every write that was
    /// acknowledged before this call.
    pub async fn read_barrier(&self) -> Result<(), ApiError> {
        let group = self.slot.group;
        if self.slot.status.alone.load(Ordering::Acquire) && !self.slot.is_closed() {
            return Ok(());
        }
        let clock = &self.shared.io.clock;
        let began = clock.now();
        let outcome = self.request(|token| Action::Read { group, token }).await.map(drop);
        self.shared.frontend.metrics.read_index(clock.now() - began, outcome.is_ok());
        outcome
    }

    /// Like `read_barrier`, but also works while the keyspace is not serving clients. For
    /// administrative operations.
    pub async fn read_barrier_in_any_phase(&self) -> Result<(), ApiError> {
        let group = self.slot.group;
        self.request(|token| Action::ReadInAnyPhase { group, token }).await.map(drop)
    }

    /// Returns a read-only snapshot of the keyspace's newest applied state.
    pub fn view(&self) -> KeyspaceView {
        self.slot.view()
    }

    /// Like `view`, but fails if the keyspace's replica has been removed from this member. `view`
    /// then looks like an empty keyspace, and must not be used to answer a client. Also fails while
    /// the keyspace has copied only a part of its source's data.
    pub fn hosted_view(&self) -> Result<KeyspaceView, ApiError> {
        // Take the view first, so that a removal just before it is detected.
        let view = self.view();
        let is_hosted = self.is_default() || self.has_state();
        if view.is_copying() {
            return Err(ApiError::Copying);
        }
        is_hosted.then_some(view).ok_or_else(|| self.absence(self.group()))
    }

    /// Returns whether auth is enabled. The answer may be stale. A stale `false` cannot let a
    /// request bypass auth, because permissions are checked again when a write is applied or a read
    /// is served.
    pub fn auth_enabled(&self) -> bool {
        self.slot.frontend.auth_enabled.load(Ordering::Acquire)
    }

    /// Returns the latest applied users and roles. To authorize a read, use `KeyspaceView::auth`
    /// instead, which matches the data being read.
    pub fn auth(&self) -> Arc<AuthState> {
        self.view().auth().clone()
    }

    /// Returns the login that a simple auth token stands for. The token contains the log index that
    /// created it; if this member has not applied that index yet, it catches up first.
    pub(crate) async fn token_login(&self, token: &str) -> Result<Login, ApiError> {
        let token = super::tokens::without_mark(token);
        let index = super::tokens::log_index(&token).ok_or(ApiError::InvalidAuthToken)?;
        if self.lacks_tokens_of(index) {
            self.read_barrier().await?;
        }
        self.known_token(&token).ok_or(ApiError::InvalidAuthToken)
    }

    /// Like `token_login`, but returns `None` instead of catching up.
    pub(crate) fn known_token_login(&self, token: &str) -> Option<Login> {
        self.known_token(&super::tokens::without_mark(token))
    }

    /// Returns whether `token_login` would have to catch up first.
    pub(crate) fn is_token_ahead(&self, token: &str) -> bool {
        let index = super::tokens::log_index(&super::tokens::without_mark(token));
        index.is_some_and(|index| self.lacks_tokens_of(index))
    }

    fn lacks_tokens_of(&self, index: u64) -> bool {
        let recorded_until = &self.slot.frontend.tokens_recorded_until;
        self.slot.applied().0 < index || recorded_until.load(Ordering::Acquire) < index
    }

    /// Runs CPU-heavy `work` on a dedicated thread, so that it does not block the client threads.
    pub async fn compute<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        /// The thread's permits. They outlive a caller that gives up, as the work does.
        struct Permits(NodeHandle);
        impl Drop for Permits {
            fn drop(&mut self) {
                self.0.shared.frontend.computing.add_permits(1);
                self.0.slot.frontend.computing.add_permits(1);
            }
        }

        let own = self.slot.frontend.computing.acquire().await.map_err(|_| ApiError::Stopped)?;
        self.shared.frontend.computing.acquire().await.map_err(|_| ApiError::Stopped)?.forget();
        own.forget();
        let permits = Permits(self.clone());

        let (sender, receiver) = oneshot::channel();
        let task = async move {
            let _permits = permits;
            // The caller may have gone away.
            let _ = sender.send(work());
        };
        self.shared.io.tasks.spawn(name, TaskKind::Dedicated, Box::pin(task));
        // The task is dropped if no thread can be started.
        receiver.await.map_err(|_| ApiError::TooManyRequests)
    }

    /// Returns random bytes from the member's entropy source.
    pub fn random_bytes<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        for chunk in bytes.chunks_mut(8) {
            let number = self.shared.io.entropy.u64().to_le_bytes();
            chunk.copy_from_slice(&number[..chunk.len()]);
        }
        bytes
    }

    /// Returns the current time on the member's monotonic clock.
    pub fn now(&self) -> Mono {
        self.shared.io.clock.now()
    }

    /// Resolves when the member's monotonic clock reaches `at`.
    pub fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        self.shared.io.clock.sleep_until(at)
    }

    /// Returns milliseconds since the Unix epoch. Use it for timestamps only, never to order
    /// events.
    pub fn wall_ms(&self) -> u64 {
        self.shared.io.clock.wall_ms()
    }

    /// Converts a read error into the error for the client. If the read hit a damaged page, this
    /// also starts a repair. After any other storage error, it stops the member.
    pub fn read_failed(&self, error: ReadError) -> ApiError {
        match error {
            ReadError::Api(error) => error,
            ReadError::Storage(error) => {
                if self.shared.read_failed(error) {
                    ApiError::Damaged
                } else {
                    ApiError::Stopped
                }
            }
        }
    }

    /// Returns the revision that this member has applied.
    pub(crate) fn revision(&self) -> i64 {
        self.view().revision()
    }

    /// Returns the root group's applied state: the membership and the list of keyspaces.
    pub fn cluster_state(&self) -> Arc<ClusterState> {
        lock(&self.shared.root).clone()
    }

    /// Returns the applied membership, ordered by ID.
    pub fn members(&self) -> Vec<Member> {
        lock(&self.shared.root).members.values().cloned().collect()
    }

    /// Returns the version that etcd's Downgrade RPC has recorded as its target, if any.
    pub fn downgrade_target(&self) -> Option<String> {
        let root = lock(&self.shared.root);
        (!root.downgrade.is_empty()).then(|| root.downgrade.clone())
    }

    /// Opens a watch stream on this keyspace.
    pub fn open_watch(&self) -> Result<WatchStream, ApiError> {
        if self.shared.is_stopping() {
            return Err(ApiError::Stopped);
        }
        let stream =
            WatchStream::open(self.shared.clone(), self.slot.clone(), self.wake_queue.clone());
        stream.set_client(self.client());
        Ok(stream)
    }

    /// Returns the watch statistics of this keyspace on this member.
    pub fn watch_counts(&self) -> HubCounts {
        lock(&self.slot.frontend.watches).counts()
    }

    /// Returns a positive random number, for IDs that the member assigns.
    pub fn random_id(&self) -> i64 {
        loop {
            let id = (self.shared.io.entropy.u64() >> 1) as i64;
            if id != 0 {
                return id;
            }
        }
    }

    /// Resolves when the member begins to stop.
    pub async fn stopping(&self) {
        self.shared.stopping().await;
    }

    /// Returns whether this member's replica of the keyspace has caught up enough to serve clients.
    /// The replica must be at least as new as any data that this member has ever served from the
    /// keyspace, including before a restart.
    pub fn is_current(&self) -> bool {
        self.shared.is_current(self.group())
    }

    /// Returns whether this member's replica of `group` has caught up enough to serve clients (see
    /// `is_current`). Does not load the group into memory.
    pub fn is_group_current(&self, group: GroupId) -> bool {
        self.shared.is_current(group)
    }

    /// Returns why this member does not serve the keyspace yet, or `None` once its replica has
    /// caught up.
    pub fn catching_up(&self) -> Option<CatchingUp> {
        self.shared.catching_up(self.group())
    }

    /// Returns the number of this member's replicas that are still catching up for the reason
    /// `cause`.
    pub fn replicas_catching_up(&self, cause: Cause) -> usize {
        self.shared.replicas_catching_up(cause)
    }

    /// Waits a few seconds at most for this member's replica of the keyspace to catch up.
    pub async fn wait_current(&self) -> Result<(), CatchingUp> {
        self.shared.wait_current(self.group()).await
    }
}
