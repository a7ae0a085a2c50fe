//! The work of a following keyspace's leader. After it has checked that the source continues the
//! keyspace's history, these loops run concurrently until one fails:
//!
//! - `revisions::read` queues the source's revisions, and `Queue::commit` proposes them.
//! - `poll` measures the lag, reads the alarms, and carries out a switch.
//! - `poll_details` copies leases and compactions.
//! - `poll_users` and `copy_passwords` copy users and roles.
//! - `verify` compares the data of both sides.
//! - `detect_stall` gives up a member that has stopped answering.

mod continuity;
mod switch;
mod users;

use super::queue::Queue;
use super::stall::SUSPECT_AFTER;
use super::{connect, copy, is_upgraded, report, standby, unless_superseded, verify};
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use quorate_engine::io::{Mono, biased_select, until};
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::connection::refuses_login;
use quorate_etcd_api::follower::fence::{CLAIM_SECONDS, is_fence, is_own_claim};
use quorate_etcd_api::follower::link::Link;
use quorate_etcd_api::follower::pacing::{self, DETAILS_INTERVAL, POLL_INTERVAL};
use quorate_etcd_api::follower::revisions::{self, Destination, Position};
use quorate_etcd_api::follower::source::{Known, Probe, Protocol, Source, Users};
use quorate_etcd_api::follower::watch::Changes;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::{Guard, Migration, Step};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const ALARMS_INTERVAL: Duration = Duration::from_secs(1);
/// How often the position of the source's Raft log is recorded, while it has new revisions.
const POSITION_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of the driver's requests. One large revision can stall all of etcd for many seconds, and
/// a new watch would make it read that revision again. A longer request timeout replaces it.
const TIMEOUT: Duration = Duration::from_secs(120);
/// With at most this many leases, their TTLs are read again after a reconnect, and while writes wait.
const LEASES_READ_AGAIN_MAX: usize = 128;
/// Minimum interval between comparisons of the data.
const VERIFY_INTERVAL: Duration = Duration::from_secs(300);
/// The longest comparison that a switch repeats. After a longer one, it relies on the last result.
const REPEATED_MAX: Duration = Duration::from_secs(10);
/// The speed at which even a slow machine compares a keyspace: 10 MB/s.
const COMPARED_BYTES_PER_US_MIN: u64 = 10;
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
    let keyspace = report::name(node);
    let mut needs_snapshot = false;
    let mut delay = RETRY_INTERVAL;
    loop {
        let began = node.now();
        following.update(|report| *report.behind_since.get_or_insert(began));
        let Err(stop) = attempt(node, following, id, &mut needs_snapshot).await;

        let (was_connected, was_copying) = following.update(|report| {
            report.source_alarm = None;
            report.other_claim = None;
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
            let has_users = |migration: Arc<Migration>| {
                migration.users_version.is_some() && migration.source.keyspace.is_empty()
            };
            // The source has enabled authentication. See `forward::may_lack_auth`.
            if refuses_login(&problem) && !node.auth_enabled() && state(node).is_ok_and(has_users) {
                let _ = node.propose_step(id, Step::UsersChanged).await;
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
    let migration = state(node)?;
    let revision = node.view().revision();
    if migration.guard == Guard::Absent && is_upgraded(node) {
        node.propose_step(id, Step::Guard(Guard::WithCredentials)).await?;
    }

    let mut link = connect(node, &migration).await?;
    link.source.timeout = TIMEOUT.max(node.request_timeout());
    let position = Position::new(link.head.revision);
    let driver = Driver {
        node,
        following,
        id,
        link,
        position: Mutex::new(position),
        queue: Queue::default(),
        details: Default::default(),
        users: Default::default(),
    };

    let is_copying = || following.read(|report| report.progress.is_some());
    let (mut watch, spool) = biased_select! {
        resumed = Box::pin(driver.resume(&migration, revision, needs_snapshot)) => resumed,
        stop = Box::pin(driver.detect_stall(is_copying)) => Err(stop),
    }?;
    driver.recall_leases().await?;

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
        stop = Box::pin(driver.poll_details()) => stop,
        stop = Box::pin(driver.poll_users()) => stop,
        stop = Box::pin(driver.copy_passwords()) => stop,
        stop = Box::pin(driver.detect_stall(|| false)) => Err(stop),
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
    /// The lock orders the calls of `synchronize`.
    details: tokio::sync::Mutex<Details>,
    users: tokio::sync::Mutex<users::State>,
}

#[derive(Default)]
struct Details {
    leases_digest: u64,
    due: Mono,
}

impl Destination for Driver<'_> {
    fn source(&self) -> &Source {
        &self.link.source
    }

    fn position<T>(&self, act: impl FnOnce(&mut Position) -> T) -> T {
        act(&mut lock(&self.position))
    }

    fn accept(&self, changes: Changes, _: BTreeMap<i64, i64>) {
        // Also name the listed leases, because the list may not be stored before the source is lost.
        let ttls = |position: &mut Position| {
            changes.leases.iter().filter_map(|id| Some((*id, position.ttl(*id)?))).collect()
        };
        let leases = self.position(ttls);
        self.queue.push(changes, leases);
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
    /// The list of leases, the compact revision, and a Quorate source's users.
    Details,
    /// Also the TTLs of known leases, whose IDs may have been granted again.
    Ttls,
}

/// The state in which the keyspace was found equal to the source.
struct Agreed {
    revision: i64,
    lease_steps: u64,
    user_steps: u64,
    /// The source's claims, which are not copied.
    claims: Vec<i64>,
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

    /// Returns once the link's member does not answer, although the source does.
    async fn detect_stall(&self, is_exempt: impl Fn() -> bool) -> Stop {
        let node = self.node;
        let known = Known::default();
        let stalled = async || loop {
            node.sleep_until(node.now() + SUSPECT_AFTER).await;
            let problem = format!("{}: no answer in {SUSPECT_AFTER:?}", self.link.endpoint);
            let Some(migration) = state(node).ok().filter(|_| !is_exempt()) else { continue };
            self.following.update(|report| report.problem = Some(problem.clone()));
            if !matches!(connect(node, &migration).await, Err(Stop::Failed(_))) {
                node.sleep_until(node.now() + POLL_INTERVAL).await;
                return Stop::Failed(problem);
            }
        };

        loop {
            node.sleep_until(node.now() + POLL_INTERVAL * 2).await;
            let stop = biased_select! {
                _ = self.source().probe(&known) => None,
                stop = stalled() => Some(stop),
            };
            if let Some(stop) = stop {
                return stop;
            }
        }
    }

    /// Avoids asking etcd for the TTL of each lease that the keyspace has already.
    async fn recall_leases(&self) -> Result<(), Stop> {
        let view = self.node.view();
        if view.lease_count() > LEASES_READ_AGAIN_MAX as u64 {
            let (stored, _) =
                self.node.leases_of(view, |lease| (lease.id.0, lease.ttl_seconds)).await?;
            // A TTL of 1 stands for a lease that had ended.
            let leases = stored.into_iter().filter(|(_, ttl)| *ttl > 1).collect();
            self.position(|position| position.leases = Arc::new(leases));
        }
        Ok(())
    }

    async fn poll(&self) -> Result<Infallible, Stop> {
        let node = self.node;
        let following = self.following;
        let mut alarms_due = Mono::default();
        let mut recorded = node.revision();
        let mut position_due = node.now() + POSITION_INTERVAL;
        loop {
            let began = node.now();
            let migration = state(node)?;
            if migration.stage.is_switching() {
                self.finish_switch(&migration).await?;
                continue;
            }

            following.update(|report| *report.behind_since.get_or_insert(began));
            if migration.stage.is_fenced() {
                self.lift_fences(&migration).await?;
            }

            let probe = self.catch_up(&Known::default()).await?;
            following.update(|report| {
                if report.problem.take().is_some() {
                    tracing::info!(keyspace = report::name(node), "following the source again");
                }
                report.behind_since = None;
            });

            if began >= alarms_due {
                let alarms = self.link.poll_alarms().await?;
                report::note_alarms(node, following, &alarms);
                // The fence of an aborted switch can arrive late.
                if alarms.iter().any(|alarm| is_fence(&migration, alarm)) {
                    self.lift_fences(&migration).await?;
                }
                alarms_due = began + ALARMS_INTERVAL;
            }

            if probe.revision > recorded && began >= position_due {
                self.record_position().await?;
                recorded = probe.revision;
                position_due = began + POSITION_INTERVAL;
            }

            self.sleep_unless(began + POLL_INTERVAL, |migration| migration.stage.is_fenced()).await;
        }
    }

    async fn poll_details(&self) -> Result<Infallible, Stop> {
        let has_users = self.source().protocol == Protocol::Native;
        let lacks_users = |migration: &Migration| has_users && migration.users_version.is_none();
        self.record_position().await?;
        loop {
            let due = self.details.lock().await.due;
            let migration = state(self.node)?;
            if self.node.now() >= due || lacks_users(&migration) {
                self.synchronize(Depth::Details).await?;
            }
            self.following.update(|report| report.is_connected = true);
            self.sleep_unless(due, lacks_users).await;
        }
    }

    /// Probes the source, and waits until the keyspace has its revision.
    async fn catch_up(&self, known: &Known) -> Result<Probe, Stop> {
        let own = self.node.revision();
        state(self.node)?;
        let probe = self.source().probe(known).await?;
        self.check_revision(probe.revision, own).await?;
        let revision = probe.revision;
        self.position(|position| position.note_server_revision(revision));
        self.following.update(|report| report.source_revision = revision);
        let has_it =
            |view: &KeyspaceView| (!view.is_copying() && view.revision() >= revision).then_some(());
        self.node.wait_for_view(has_it).await;
        Ok(probe)
    }

    /// Reads what the source does not announce, and returns once the keyspace has it.
    async fn synchronize(&self, depth: Depth) -> Result<Agreed, Stop> {
        let node = self.node;
        let mut details = self.details.lock().await;
        let before = state(node)?;
        let compacted = node.view().compact_revision();
        let known = Known {
            details: true,
            event: None,
            applied_index: 0,
            compact_revision: compacted,
            users_version: before.users_version.unwrap_or(0),
            leases_digest: details.leases_digest,
            leases: self.position(|position| {
                if depth == Depth::Ttls { Arc::default() } else { position.leases.clone() }
            }),
        };
        let mut probe = self.catch_up(&known).await?;

        if probe.is_compacted {
            let revision = self.source().compact_revision(&probe, compacted).await?;
            unless_superseded(self.propose(Step::Compact { revision }).await)?;
        }

        let mut user_steps = before.user_steps;
        if let Some(Users { version, rows }) = probe.users.take() {
            let rows = rows.into_iter().map(|row| (row.key, row.value)).collect();
            let step = Step::Users { number: user_steps, version, rows };
            user_steps += u64::from(unless_superseded(self.propose(step).await)?);
        }

        let revision = probe.revision;
        details.leases_digest = probe.leases_digest().unwrap_or(details.leases_digest);
        let live = self.position(|position| position.refresh_leases(&mut probe));
        details.due = node.now() + DETAILS_INTERVAL + pacing::leases_pause(live.len());

        let claims = live.iter().filter(|(_, ttl)| **ttl == CLAIM_SECONDS).map(|(id, _)| *id);
        let claims = Vec::from_iter(claims);
        self.note_claims(&claims).await?;
        let lease_steps = copy::store_leases(node, self.id, before.lease_steps, live).await?;
        Ok(Agreed { revision, lease_steps, user_steps, claims })
    }

    /// Reports another follower's claim, and removes those that aborted switches have left.
    async fn note_claims(&self, claims: &[i64]) -> Result<(), Stop> {
        let migration = state(self.node)?;
        let is_own = |claim: &i64| is_own_claim(&migration, *claim);
        let source_alarm = self.following.update(|report| {
            report.other_claim = claims.iter().copied().find(|claim| !is_own(claim));
            report.source_alarm
        });
        if !migration.stage.is_fenced() && source_alarm.is_none() && claims.iter().any(is_own) {
            self.lift_fences(&migration).await?;
        }
        Ok(())
    }

    /// Records the outcome of work with a snapshot, without which the keyspace can still follow.
    async fn tolerate<T>(&self, work: impl Future<Output = Result<T, Stop>>) -> Option<T> {
        let node = self.node;
        let began = self.node.now();
        let outcome = Box::pin(work).await;
        self.following.update(|report| {
            report.progress = None;
            report.snapshot_problem = outcome.as_ref().err().map(Stop::to_string);
        });
        if outcome.is_err() {
            let pause = RETRY_INTERVAL_MAX + self.cost(began) * 5;
            node.sleep_until(node.now() + pause).await;
        }
        outcome.ok()
    }

    /// Returns how long it took to read the keyspace. A stall on either side does not count.
    fn cost(&self, began: Mono) -> Duration {
        let longest = Duration::from_micros(self.node.view().bytes() / COMPARED_BYTES_PER_US_MIN);
        longest.min(self.node.now() - began)
    }

    async fn verify(&self) -> Result<Infallible, Stop> {
        let node = self.node;
        let following = self.following;
        let mut has_differed = false;
        let mut due = following.read(|report| report.verify_after);
        let mut is_reusable = false;
        loop {
            let requested = following.wait(|report| report.preparations.0 > report.preparations.1);
            until(&**node.clock(), due, requested).await;
            let (request, done) = following.read(|report| report.preparations);
            if request > done {
                self.prepare_switch().await?;
                if is_reusable {
                    self.refresh_leases().await?;
                    following.update(|report| report.preparations.1 = request);
                    continue;
                }
            }

            let compacted = node.view().compact_revision();
            let revision = self.synchronize(Depth::Details).await?.revision;
            let began = node.now();
            let compared = verify::compare(node, following, &self.link, revision, compacted);
            let is_equal = self.tolerate(compared).await.flatten();
            let now = node.now();
            let took = self.cost(began);
            if request > done {
                self.refresh_leases().await?;
            }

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
