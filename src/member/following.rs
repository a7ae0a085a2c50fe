//! What a member keeps in memory for its migrations.

use crate::member::NodeHandle;
use quorate_engine::io::Mono;
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::fence::{CLAIM_SECONDS, is_own_claim};
use quorate_etcd_api::follower::link::{self, Dialer, Link};
use quorate_kv::types::command::AlarmKind;
use quorate_kv::types::migration::Migration;
use quorate_kv::types::{ApiError, GroupId, LeaseId, NodeId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// How many leases are looked up before other reads can run.
const LEASES_PER_SLICE: usize = 256;
/// More switches than a member can be behind its leader.
const UNAPPLIED_SWITCHES_MAX: u64 = 1 << 16;

/// Returns `migration` as if it included the switches that this member has not applied yet. The
/// source may show their fences and claims already.
pub(crate) fn with_unapplied_switches(migration: &Migration) -> Migration {
    Migration { switches: migration.switches + UNAPPLIED_SWITCHES_MAX, ..migration.clone() }
}

/// The state of one member.
pub(crate) struct Migrations {
    pub dialer: Arc<dyn Dialer>,
    keyspaces: Mutex<BTreeMap<GroupId, Arc<SourceState>>>,
    /// Snapshots and hashes each read a whole keyspace on the source, so few run at once.
    pub snapshots: Semaphore,
    pub hashes: Semaphore,
    /// Bytes of the sources' responses that are in memory, and of those that wait for memory.
    pub response_bytes: Arc<AtomicUsize>,
    pub waiting_bytes: Arc<AtomicUsize>,
}

impl Migrations {
    pub fn install(root: &NodeHandle, dialer: Arc<dyn Dialer>) -> Arc<Migrations> {
        let snapshots = Semaphore::new(2);
        let hashes = Semaphore::new(2);
        let service = Arc::new(Migrations {
            dialer,
            keyspaces: Mutex::default(),
            snapshots,
            hashes,
            response_bytes: Arc::default(),
            waiting_bytes: Arc::default(),
        });
        assert!(root.sources().migrations.set(service.clone()).is_ok(), "migrations start once");
        service
    }

    /// Fails in a member for which `migration::start` has not been called.
    pub fn of(node: &NodeHandle) -> Result<Arc<Migrations>, ApiError> {
        node.sources().migrations.get().cloned().ok_or(ApiError::SourceUnavailable)
    }

    fn following(self: &Arc<Migrations>, group: GroupId) -> Arc<SourceState> {
        let new =
            || Arc::new(SourceState { service: Arc::downgrade(self), ..SourceState::default() });
        lock(&self.keyspaces).entry(group).or_insert_with(new).clone()
    }

    /// Returns the keyspace's state, unless it has a task already.
    pub fn claim(self: &Arc<Migrations>, group: GroupId) -> Option<Arc<SourceState>> {
        Some(self.following(group)).filter(|state| !state.has_task.swap(true, Ordering::AcqRel))
    }
}

/// The state of one keyspace that has a source.
#[derive(Default)]
pub(crate) struct SourceState {
    service: Weak<Migrations>,
    has_task: AtomicBool,
    /// The connection for clients' requests. The driver has its own, so that they wait for no snapshot.
    link: tokio::sync::Mutex<Option<Arc<Link>>>,
    /// The number of requests for the source's revision that have begun.
    pub rounds: AtomicU64,
    /// The number of the last such request that succeeded, and the revision.
    pub last_round: tokio::sync::Mutex<(u64, i64)>,
    /// Whether the last attempt to open `link` has failed.
    pub is_unreachable: AtomicBool,
    /// Whether `look_for_claims` has last found the claim of another follower.
    has_found_claim: AtomicBool,
    /// Held while a request tests whether the member of `link` has stalled.
    pub stall_test: tokio::sync::Mutex<()>,
    pub logins: Turns,
    pub identifications: Turns,
    /// The users whose tokens were identified last, the latest first.
    pub recent_users: Mutex<Vec<String>>,
    report: Mutex<Report>,
    reported: Notify,
}

/// Limits the work that clients without an account can cause in the source.
pub(crate) struct Turns(pub Arc<Semaphore>);

impl Default for Turns {
    fn default() -> Turns {
        Turns(Arc::new(Semaphore::new(4)))
    }
}

/// The signs of other clients at one of the source's members.
#[derive(Clone, Default)]
pub(crate) struct ClientSample {
    pub endpoint: String,
    /// Set if the member is asked through Quorate's API instead of `/metrics`.
    pub link: Option<Arc<Link>>,
    pub member: u64,
    pub at: Mono,
    /// Either a counter of requests, or the time since the last one.
    pub requests: u64,
    pub idle: Option<Duration>,
    pub watches: u64,
    /// `None` if the member's count is incomplete.
    pub keep_alives: Option<u64>,
}

/// The state of a source after a takeover.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Inspection {
    Fenced,
    Unreachable,
    /// These come with the reason.
    Writable(String),
    Unchecked(String),
    /// It is not even known whether the source runs.
    Unknown(String),
}

/// What the leader has found. Other members only know the source's alarms, and only while they forward.
#[derive(Clone, Default)]
pub(crate) struct Report {
    /// Why the last attempt to follow failed, until the keyspace has caught up again.
    pub problem: Option<String>,
    pub progress: Option<String>,
    /// The number of the source's named keyspaces that should be followed and are not, and some of
    /// the reasons.
    pub unfollowed: usize,
    pub notes: Vec<String>,
    /// The start of the oldest poll whose revision the keyspace is not known to have.
    pub behind_since: Option<Mono>,
    /// Whether the keyspace has caught up since the driver last connected.
    pub is_connected: bool,
    /// Whether each of the source's named keyspaces exists here and has its source, if it can.
    pub has_catalogue: bool,
    pub source_revision: i64,
    pub verified_revision: i64,
    /// No background comparison of hashes begins before this time.
    pub verify_after: Mono,
    /// The number of times that a switch has asked the driver to prepare it, and the last of those
    /// requests that the driver has fulfilled.
    pub preparations: (u64, u64),
    /// Why the last snapshot for passwords or for a comparison has failed.
    pub snapshot_problem: Option<String>,
    /// The source's gravest alarm and a claim, other than those of this keyspace.
    pub source_alarm: Option<AlarmKind>,
    pub other_claim: Option<i64>,
    /// All the alarms of which `source_alarm` is the gravest.
    pub source_alarms: Vec<(NodeId, AlarmKind)>,
    /// How long one write in the source and one here took together, when the last switch began.
    pub round_trip: Duration,
    /// The number of a switch, and what its search for other clients has seen last.
    pub quiet_members: (u64, Vec<ClientSample>),
    /// The number of a switch that the driver has aborted, and the reason.
    pub aborted: (u64, String),
    /// After a takeover: the last check of the source, and its time.
    pub inspection: Option<(Inspection, Mono)>,
    pub fence_restored_at: Option<Mono>,
    /// The evidence that the source still has clients, or why that is unknown.
    pub clients: Option<(Result<String, String>, Mono)>,
}

impl SourceState {
    pub fn of(node: &NodeHandle) -> Result<Arc<SourceState>, ApiError> {
        Ok(Migrations::of(node)?.following(node.group()))
    }

    /// Returns the driver's report, without creating any state.
    pub fn report_of(node: &NodeHandle) -> Report {
        let following =
            |migrations: Arc<Migrations>| lock(&migrations.keyspaces).get(&node.group()).cloned();
        Migrations::of(node)
            .ok()
            .and_then(following)
            .map(|state| state.read(Report::clone))
            .unwrap_or_default()
    }

    pub fn release(&self, group: GroupId) {
        self.service
            .upgrade()
            .iter()
            .for_each(|migrations| drop(lock(&migrations.keyspaces).remove(&group)));
    }

    pub async fn reset(&self) {
        self.update(|report| {
            *report = Report { preparations: report.preparations, ..Report::default() }
        });
        *self.link.lock().await = None;
    }

    pub fn read<T>(&self, read: impl FnOnce(&Report) -> T) -> T {
        read(&lock(&self.report))
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut Report) -> T) -> T {
        let result = change(&mut lock(&self.report));
        self.reported.notify_waiters();
        result
    }

    pub async fn wait(&self, condition: impl Fn(&Report) -> bool) {
        loop {
            let reported = self.reported.notified();
            if self.read(&condition) {
                return;
            }
            reported.await;
        }
    }

    /// Returns the connection for clients' requests, and opens it if necessary.
    pub async fn link(&self, node: &NodeHandle, migration: &Migration) -> Result<Arc<Link>, Stop> {
        let mut current = self.link.lock().await;
        if let Some(link) = current.as_ref().filter(|link| link.is_usable(&migration.source)) {
            return Ok(link.clone());
        }

        let link = Box::pin(self.open_link(node, migration)).await;
        self.is_unreachable.store(link.is_err(), Ordering::Relaxed);
        Ok(current.insert(Arc::new(link?)).clone())
    }

    async fn open_link(&self, node: &NodeHandle, migration: &Migration) -> Result<Link, Stop> {
        let dialer = &Migrations::of(node)?.dialer;
        let link = link::connect(node.clock(), dialer, migration, node.request_timeout()).await?;

        // Another follower may have taken over while this member had no connection.
        if migration.stage.forwards() {
            self.look_for_claims(node, migration, &link).await?;
        }
        Ok(link)
    }

    /// Returns whether another follower has taken over from the source, or has begun to.
    pub fn is_claimed(&self) -> bool {
        self.has_found_claim.load(Ordering::Relaxed)
            || self.read(|report| report.other_claim.is_some())
    }

    /// Asks the source for the claim of another follower, and updates `is_claimed`.
    pub async fn look_for_claims(
        &self,
        node: &NodeHandle,
        migration: &Migration,
        link: &Link,
    ) -> Result<Option<i64>, Stop> {
        let migration = with_unapplied_switches(migration);
        let mut listed = link.lease_ids().await?;
        listed.retain(|id| !is_own_claim(&migration, *id));

        // etcd needs a call for each TTL. Claims are not copied, which rules most leases out.
        let view = node.view();
        let mut candidates = Vec::new();
        let slice = move || {
            for id in listed.drain(listed.len().saturating_sub(LEASES_PER_SLICE)..) {
                if !matches!(view.lease(LeaseId(id), false), Ok(Some(_))) {
                    candidates.push(id);
                }
            }
            listed.is_empty().then(|| std::mem::take(&mut candidates))
        };
        let candidates = node.run_in_slices(slice).await?;

        let mut claim = None;
        for ids in candidates.chunks(10_000) {
            let ttls = link.source.lease_ttls(ids.to_vec()).await?;
            let found = ttls.into_iter().find(|(_, ttl)| *ttl == CLAIM_SECONDS);
            claim = claim.or(found.map(|(id, _)| id));
        }

        self.has_found_claim.store(claim.is_some(), Ordering::Relaxed);
        Ok(claim)
    }
}
