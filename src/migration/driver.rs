//! The work of a following keyspace's leader. After it has checked that the source continues the
//! keyspace's history, these loops run concurrently until one fails:
//!
//! - `revisions::read` queues the source's revisions, and `Queue::commit` proposes them.
//! - `poll` measures the lag, copies leases and compactions, and carries out a switch.
//! - `poll_users` copies users and roles.
//! - `verify` compares the data of both sides.

mod continuity;
mod switch;

use super::queue::Queue;
use super::{copy, standby, verify};
use crate::member::NodeHandle;
use crate::member::following::{Migrations, SourceState};
use quorate_engine::io::{Mono, biased_select, until};
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::{self, Link};
use quorate_etcd_api::follower::revisions::{self, Destination, Position, leases_of};
use quorate_etcd_api::follower::source::{Known, Protocol, Source, Users, UsersPoller};
use quorate_etcd_api::proto::mvccpb::Event;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::{Migration, Step};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between reads of leases, users and the compact revision.
const DETAILS_INTERVAL: Duration = Duration::from_millis(750);
/// How often a source is checked for a late fence of an aborted switch.
const FENCE_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between comparisons of the data.
const VERIFY_INTERVAL: Duration = Duration::from_secs(300);
/// The longest comparison that a switch repeats.
const REPEATED_MAX: Duration = Duration::from_secs(10);
/// The speed at which even a slow machine compares a keyspace: 10 MB/s.
const COMPARED_BYTES_PER_US_MIN: u64 = 10;
/// How often the passwords of etcd 3.4 are copied, which reports no change of them.
const PASSWORDS_INTERVAL_MS: u64 = 3_600_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Follows the source of the migration `id`. Never returns.
pub(super) async fn drive(node: &NodeHandle, following: &SourceState, id: u64) {
    biased_select! {
        () = follow(node, following, id) => {},
        () = switch::abort_if_slow(node, following) => {},
    }
}

async fn follow(node: &NodeHandle, following: &SourceState, id: u64) {
    let keyspace = super::report::name(node);
    let (mut needs_snapshot, mut delay) = (false, RETRY_INTERVAL);
    loop {
        let began = node.now();
        following.update(|report| *report.behind_since.get_or_insert(began));
        let Err(stop) = attempt(node, following, id, &mut needs_snapshot).await;
        let (was_connected, was_copying) = following.update(|report| {
            (std::mem::take(&mut report.is_connected), report.progress.take().is_some())
        });
        delay = if was_connected { RETRY_INTERVAL } else { RETRY_INTERVAL_MAX.min(delay * 2) };
        if let Stop::Compacted = stop {
            probe("migration/overtaken-by-compaction");
            tracing::warn!(
                keyspace,
                "the source's next revision is compacted or too large; copying a snapshot"
            );
            needs_snapshot = true;
        } else {
            let problem = stop.to_string();
            if following.update(|report| report.problem.replace(problem.clone())).as_ref()
                != Some(&problem)
            {
                tracing::warn!(keyspace, problem, "cannot follow the source");
            }
        }
        if let Stop::Diverged(reason) = stop
            && node.propose_step(id, Step::Diverge { reason }).await.is_ok()
        {
            tracing::error!(keyspace, "stopped following, because the source has other data");
        }
        // A copy that fails again and again must not keep the source busy with snapshots.
        let pause = if was_copying { delay.max((node.now() - began) / 2) } else { delay };
        let switches = node.view().source().map(|migration| migration.switches);
        let switch = node.wait_for_view(|view| {
            (view.source().map(|migration| migration.switches) != switches).then_some(())
        });
        until(&**node.clock(), node.now() + pause, switch).await;
    }
}

async fn attempt(
    node: &NodeHandle,
    following: &SourceState,
    id: u64,
    needs_snapshot: &mut bool,
) -> Result<Infallible, Stop> {
    node.read_barrier_in_any_phase().await?;
    let (migration, revision) = (state(node)?, node.view().revision());
    let link = link::connect(node.clock(), &Migrations::of(node)?.dialer, &migration).await?;
    let position = Position { server_revision: link.head.revision, ..Position::default() };
    let driver = Driver {
        node,
        following,
        id,
        link,
        position: Mutex::new(position),
        queue: Queue::default(),
        leases_digest: Default::default(),
        users: tokio::sync::Mutex::new(UsersPoller::new(0)),
    };
    let (mut watch, spool) = Box::pin(driver.resume(&migration, revision, needs_snapshot)).await?;
    let has_all = migration.has_all_keyspaces;
    let read = async {
        if let Some(spool) = spool {
            Box::pin(spool.drain(&driver, &mut watch)).await?;
        }
        revisions::read(&driver, watch).await
    };
    biased_select! {
        stop = driver.queue.commit(node, id) => stop,
        stop = read => stop,
        stop = Box::pin(driver.poll()) => stop,
        stop = Box::pin(driver.poll_users()) => stop,
        stop = Box::pin(driver.verify()) => stop,
        stop = Box::pin(standby::copy_catalogue(node, following, &driver.link, id, has_all)) => stop,
    }
}

fn state(node: &NodeHandle) -> Result<Arc<Migration>, ApiError> {
    node.view().source().cloned().ok_or(ApiError::Superseded)
}

/// One connection's worth of following.
struct Driver<'a> {
    node: &'a NodeHandle,
    following: &'a SourceState,
    id: u64,
    link: Link,
    position: Mutex<Position>,
    queue: Queue,
    /// See `Known::leases_digest`. The lock orders the calls of `synchronize`.
    leases_digest: tokio::sync::Mutex<u64>,
    users: tokio::sync::Mutex<UsersPoller>,
}

impl Destination for Driver<'_> {
    fn source(&self) -> &Source {
        &self.link.source
    }

    fn position<T>(&self, act: impl FnOnce(&mut Position) -> T) -> T {
        act(&mut lock(&self.position))
    }

    fn accept(&self, revision: i64, events: Vec<Event>, _: BTreeMap<i64, i64>) {
        // Also name the listed leases, because the list may not be stored before the source is lost.
        let ttls = |position: &mut Position| {
            leases_of(&events).filter_map(|id| Some((id, position.ttl(id)?))).collect()
        };
        let leases = self.position(ttls);
        self.queue.push(revision, events, leases);
    }

    async fn wait_for_space(&self) {
        self.queue.wait_for_space().await;
    }

    fn idle(&self) -> Option<impl Future<Output = ()> + Send> {
        None::<std::future::Ready<()>>
    }
}

/// How much `Driver::synchronize` reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Revision,
    /// Also the list of leases, the compact revision, and a Quorate source's users.
    Details,
    /// Also the TTLs of known leases, whose IDs may have been granted again.
    Ttls,
}

/// The state in which the keyspace was found equal to the source.
struct Agreed {
    revision: i64,
    lease_steps: u64,
    user_steps: u64,
}

impl Driver<'_> {
    async fn propose(&self, step: Step) -> Result<(), ApiError> {
        self.node.propose_step(self.id, step).await
    }

    /// Sleeps until `at`, or until the migration's state satisfies `is_due`.
    async fn sleep_unless(&self, at: Mono, is_due: impl Fn(&Migration) -> bool) {
        let due = self
            .node
            .wait_for_view(|view| view.source().filter(|migration| is_due(migration)).map(drop));
        until(&**self.node.clock(), at, due).await;
    }

    async fn poll(&self) -> Result<Infallible, Stop> {
        let (mut details_due, mut fence_due) = (Mono::default(), Mono::default());
        let has_users = self.source().protocol == Protocol::Native;
        loop {
            let (began, migration) = (self.node.now(), state(self.node)?);
            if migration.stage.is_switching() {
                self.finish_switch(&migration).await?;
                continue;
            }
            if migration.stage.is_fenced() || migration.switches > 0 && began >= fence_due {
                self.lift_fences(&migration).await?;
                fence_due = began + FENCE_INTERVAL;
            }
            let lacks_users =
                |migration: &Migration| has_users && migration.users_version.is_none();
            if began >= details_due || lacks_users(&migration) {
                self.synchronize(Depth::Details).await?;
                details_due = began + DETAILS_INTERVAL;
            } else {
                self.synchronize(Depth::Revision).await?;
            }
            let is_due =
                |migration: &Migration| migration.stage.is_fenced() || lacks_users(migration);
            self.sleep_unless(began + POLL_INTERVAL, is_due).await;
        }
    }

    /// Polls the source, and returns once the keyspace has what was read.
    async fn synchronize(&self, depth: Depth) -> Result<Agreed, Stop> {
        let (node, mut leases_digest) = (self.node, self.leases_digest.lock().await);
        let (began, before, own) = (node.now(), state(node)?, node.view());
        let (own_revision, compacted) = (own.revision(), own.compact_revision());
        drop(own);
        self.following.update(|report| *report.behind_since.get_or_insert(began));
        let known = Known {
            details: depth != Depth::Revision,
            applied_index: 0,
            compact_revision: compacted,
            users_version: before.users_version.unwrap_or(0),
            leases_digest: *leases_digest,
            leases: self.position(|position| {
                if depth == Depth::Ttls { Arc::default() } else { position.leases.clone() }
            }),
        };
        let mut probe = self.source().probe(&known).await?;
        self.check_revision(probe.revision, own_revision)?;
        let revision = probe.revision;
        self.position(|position| position.server_revision = position.server_revision.max(revision));
        self.following.update(|report| report.source_revision = revision);
        let has_it =
            |view: &KeyspaceView| (!view.is_copying() && view.revision() >= revision).then_some(());
        node.wait_for_view(has_it).await;
        self.following.update(|report| {
            if report.problem.take().is_some() {
                tracing::info!(keyspace = super::report::name(node), "following the source again");
            }
            report.behind_since = None;
            report.is_connected = true;
        });

        let (lease_steps, user_steps) = (before.lease_steps, before.user_steps);
        let mut agreed = Agreed { revision, lease_steps, user_steps };
        if probe.is_compacted {
            let revision = self.source().compact_revision(&probe, compacted).await?;
            unless_superseded(self.propose(Step::Compact { revision }).await)?;
        }
        if let Some(Users { version, rows }) = probe.users.take() {
            let rows = rows.into_iter().map(|row| (row.key, row.value)).collect();
            let step = Step::Users { number: user_steps, version, rows };
            agreed.user_steps += u64::from(unless_superseded(self.propose(step).await)?);
        }
        if known.details {
            let listed = probe.leases_revision.unwrap_or(revision);
            let live = self.position(|position| {
                if let Some((digest, leases)) = probe.leases {
                    (*leases_digest, position.leases) = (digest, Arc::new(leases));
                }
                position.live_leases(listed)
            });
            agreed.lease_steps = copy::store_leases(node, self.id, lease_steps, live).await?;
        }
        Ok(agreed)
    }

    /// Copies the users of a source with etcd's API.
    async fn poll_users(&self) -> Result<Infallible, Stop> {
        if self.source().protocol == Protocol::Native {
            return std::future::pending().await;
        }
        loop {
            let began = self.node.now();
            let (_, entries) = self.synchronize_users().await?;
            let interval = DETAILS_INTERVAL * entries.clamp(1, 60) as u32;
            self.sleep_unless(began + interval, |migration| migration.users_version.is_none())
                .await;
        }
    }

    /// Returns the version of the users of a source with etcd's API, and the number of log entries
    /// that reading it has added there.
    async fn users_version(&self, poller: &mut UsersPoller) -> Result<(u64, u64), Stop> {
        // A switch must not wait for a snapshot merely because an hour has begun.
        if !state(self.node)?.stage.is_switching() {
            poller.set_salt(self.node.wall_ms() / PASSWORDS_INTERVAL_MS);
        }
        let entries = poller.poll(self.source()).await?;
        Ok((poller.version, entries))
    }

    /// Returns `Migration::user_steps` for the users that the source had during this call, and the
    /// number of log entries that the call has added there.
    async fn synchronize_users(&self) -> Result<(u64, u64), Stop> {
        let mut poller = self.users.lock().await;
        let before = state(self.node)?;
        // The poller and the snapshot read the member's own state, which must be current.
        self.source().probe(&Known::default()).await?;
        let (version, entries) = self.users_version(&mut poller).await?;
        let mut number = before.user_steps;
        if before.users_version != Some(version) {
            probe("migration/users-copied-from-snapshot");
            let (_, meta) = Box::pin(copy::download(self.node, self.following, &self.link)).await?;
            let step = Step::Users { number, version, rows: meta.users.rows() };
            number += u64::from(unless_superseded(self.propose(step).await)?);
        }
        Ok((number, entries))
    }

    async fn verify(&self) -> Result<Infallible, Stop> {
        let (node, following, mut has_differed) = (self.node, self.following, false);
        let (mut due, mut is_reusable) = (following.read(|report| report.verify_after), false);
        loop {
            let requested = following.wait(|report| report.preparations.0 > report.preparations.1);
            until(&**node.clock(), due, requested).await;
            let (request, done) = following.read(|report| report.preparations);
            if request > done {
                self.prepare_switch().await?;
                if is_reusable {
                    following.update(|report| report.preparations.1 = request);
                    continue;
                }
            }
            let compacted = node.view().compact_revision();
            let revision = self.synchronize(Depth::Details).await?.revision;
            let began = node.now();
            let is_equal = verify::compare(node, &self.link, revision, compacted).await?;
            // A stall on either side is no cost of the comparison, and must not delay the next one.
            let longest = Duration::from_micros(node.view().bytes() / COMPARED_BYTES_PER_US_MIN);
            let (now, took) = (node.now(), longest.min(node.now() - began));
            // Each comparison reads the whole keyspace on both sides.
            following.update(|report| report.verify_after = now + took * 20);
            due = now + DETAILS_INTERVAL + took * 20;
            // A switch does not repeat a long comparison. The source is the same while this connection lasts.
            is_reusable = is_equal == Some(true) && took > REPEATED_MAX;
            match is_equal {
                Some(true) => {
                    has_differed = false;
                    following.update(|report| {
                        report.verified_revision = revision;
                        report.preparations.1 = request;
                    });
                    let interval =
                        buggify::limit("migration-verify", VERIFY_INTERVAL, DETAILS_INTERVAL);
                    due = now + interval.max(took * 100);
                }
                // Stopping ends the service for all clients, so confirm the difference first.
                Some(false) if std::mem::replace(&mut has_differed, true) => {
                    probe("migration/data-differs");
                    return Err(Stop::Diverged(format!(
                        "the source and the keyspace have different data at or after revision {revision}"
                    )));
                }
                Some(false) => due = now,
                None => node.sleep_until(now + POLL_INTERVAL).await,
            }
        }
    }
}

/// Returns whether a step was applied, or whether another has overtaken it.
pub(super) fn unless_superseded(outcome: Result<(), ApiError>) -> Result<bool, ApiError> {
    match outcome {
        Err(ApiError::Superseded) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}
