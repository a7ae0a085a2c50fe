//! What a member keeps in memory for its migrations.

use crate::member::NodeHandle;
use quorate_engine::io::Mono;
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::{self, Dialer, Link};
use quorate_kv::types::migration::Migration;
use quorate_kv::types::{ApiError, GroupId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::{Notify, Semaphore};

/// The state of one member.
pub(crate) struct Migrations {
    pub dialer: Arc<dyn Dialer>,
    keyspaces: Mutex<BTreeMap<GroupId, Arc<SourceState>>>,
    /// Snapshots and hashes each read a whole keyspace on the source, so few run at once.
    pub snapshots: Semaphore,
    pub hashes: Semaphore,
}

impl Migrations {
    pub fn install(root: &NodeHandle, dialer: Arc<dyn Dialer>) -> Arc<Migrations> {
        let (snapshots, hashes) = (Semaphore::new(2), Semaphore::new(2));
        let service =
            Arc::new(Migrations { dialer, keyspaces: Mutex::default(), snapshots, hashes });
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
    report: Mutex<Report>,
    reported: Notify,
}

/// What the driver has found. It is empty on other members than the leader.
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
        let link = link::connect(node.clock(), &Migrations::of(node)?.dialer, migration).await?;
        Ok(current.insert(Arc::new(link)).clone())
    }
}
