//! The backup process: connects to the cluster, runs one follower per keyspace, and writes the
//! followers' records to the object store.

mod writer;

use super::follower::{RETRY_INTERVAL, follow};
use super::format::{DEFAULT, State};
use super::history::{History, histories};
use super::journal::Journal;
use super::options::Backup;
use super::shared::{Inner, Shared, TICK};
use super::store::Location;
use super::{Error, TOLERANCE, format1};
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use quorate_engine::io::{biased_select, until};
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::connection::Client;
use quorate_etcd_api::follower::source::Source;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_raft::probes;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// How long the followers may take to catch up after the stop signal. That is enough for the
/// running poll and a last one, because a slower poll confirms nothing.
const CATCH_UP_TIMEOUT: Duration = TOLERANCE.saturating_mul(2);
/// How long the final write to the object store may take, plus a second for each MiB. It does not
/// wait for the cluster, and reports a failure before a supervisor's usual 30 s end the process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
/// After connecting, the backup checks that the named keyspaces have not diverged from their
/// backed-up data, and writes no segments meanwhile. This limits the pause while the default
/// keyspace catches up, and again during the check. A slower check continues, and the segments mark
/// its keyspaces as unmatched until it ends.
const CONTINUITY_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of attempts to follow a keyspace or write an object before giving up. Applies only with
/// `Options::once` and during shutdown.
const ATTEMPTS: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The keyspaces whose backup was not up to date when the process stopped, as (name, reason).
    pub unfollowed: Vec<(String, String)>,
}

/// Backs up the cluster until `stop` resolves or, with `Options::once`, until the backup has caught
/// up. Then writes the pending records. Without `once`, failures are logged and retried, and only
/// the final write can return an error.
pub async fn run(
    location: &Location,
    backup: Backup,
    stop: impl Future<Output = ()> + Send,
) -> Result<Outcome, Error> {
    let Backup { connector, clock, entropy, observer, options } = backup;
    let shared = Shared {
        location: location.clone(),
        inner: Mutex::new(Inner { is_finishing: options.once, ..Inner::default() }),
        salt: entropy.u64(),
        connector,
        clock,
        entropy,
        observer,
        options,
        snapshotted: Mutex::default(),
        hash_permits: Semaphore::new(16),
        upload_permits: Semaphore::new(4),
        finishing: Notify::new(),
        catalogue_changed: Notify::new(),
        prune_due: Notify::new(),
    };

    let followed = biased_select! {
        () = shared.finish(stop) => Ok(()),
        error = shared.keep_connected() => Err(error),
        error = shared.keep_writing() => Err(error),
        never = shared.keep_reporting() => match never {},
        never = shared.keep_pruning(), if !shared.options.once => match never {},
    };

    // The pending records are written even if following has failed.
    let outcome = shared.close();
    let bytes: usize =
        shared.with(|inner, _| inner.outbox.iter().map(|segment| segment.bytes).sum());
    let timeout = FLUSH_TIMEOUT + Duration::from_secs(bytes as u64 >> 20);
    let written = until(&*shared.clock, shared.clock.now() + timeout, shared.flush()).await;
    let written = written.unwrap_or_else(|| {
        Err(Error::Store(format!(
            "the backup may lack the latest changes: writing them timed out after {timeout:?}"
        )))
    });

    if shared.options.once && written.is_ok() && followed.is_ok() {
        shared.prune().await;
    }
    shared.report();
    followed.and(written).map(|()| outcome)
}

impl Shared {
    /// Waits until the backup process should write its last segment and exit. That is after `stop`
    /// resolves and a short time to catch up, or, with `Options::once`, when the backup has caught
    /// up.
    async fn finish(&self, stop: impl Future<Output = ()>) {
        let caught_up = |attempts: u32| async move {
            let is_done = |inner: &mut Inner, now| {
                let Some(journal) = &mut inner.journal else { return false };

                // This process may have been suspended for a while. Mark the keyspaces that were
                // not confirmed recently as stalled, so that they have to catch up again.
                journal.expire(now);

                // Give up on a named keyspace after `attempts` failures, but never on the default
                // keyspace. A failure in the default keyspace counts as a lost connection, and
                // `keep_connected` decides when to stop reconnecting.
                journal.liveness.get(&DEFAULT).is_some_and(|default| default.is_finished)
                    && journal
                        .liveness
                        .values()
                        .all(|follower| follower.is_finished || follower.failures >= attempts)
            };

            while !self.with(is_done) {
                self.sleep(TICK / 5).await;
            }
        };

        biased_select! {
            () = stop => {},
            () = caught_up(ATTEMPTS), if self.options.once => return,
        }

        let is_connected = self.with(|inner, _| {
            inner.is_finishing = true;
            inner.journal.is_some() && inner.disconnected.is_none()
        });
        self.finishing.notify_waiters();
        if is_connected {
            probes::probe("backup/catches-up-before-exit");
            until(&*self.clock, self.clock.now() + CATCH_UP_TIMEOUT, caught_up(1)).await;
        }
    }

    /// Queues the final segments for writing, and reports the keyspaces that are not up to date.
    fn close(&self) -> Outcome {
        self.with(|inner, now| {
            let Some(journal) = &mut inner.journal else {
                let why = inner.disconnected.as_deref().unwrap_or("the cluster has not responded");
                return Outcome {
                    unfollowed: vec![(DEFAULT_KEYSPACE.to_string(), why.to_string())],
                };
            };

            journal.stall(|liveness| !liveness.is_finished, now);
            journal.expire(now);
            let stalled = journal.state.keyspaces.values().filter_map(|keyspace| {
                Some((keyspace.settings.name.clone(), keyspace.stall.as_ref()?.reason.clone()))
            });
            let outcome = Outcome { unfollowed: stalled.collect() };

            // With no records pending, an empty segment extends the coverage to this moment.
            if journal.is_any_covered() && !journal.has_pending() {
                inner.outbox.push_back(Arc::new(journal.seal(now)));
            }

            // Queue up to two segments. The first takes the pending records. A second segment is
            // queued only if those records include a new base snapshot. It starts with a full
            // `State` that refers to the new snapshot, which allows older snapshots to be pruned.
            inner.seal_pending(now);
            inner.seal_pending(now);
            outcome
        })
    }

    /// Follows the cluster, and tries the next endpoint after each failure. Returns only with
    /// `Options::once`, when all endpoints have failed.
    async fn keep_connected(&self) -> Error {
        let mut failures = 0;
        let mut has_diverged = false;

        loop {
            let (stop, endpoints) = match self.connector.endpoints().await {
                Ok(all) if all.is_empty() => {
                    (Stop::Failed("no endpoint was specified".to_string()), 0)
                }
                Ok(all) => {
                    let endpoint = &all[failures % all.len()];
                    let Err(stop) = self.session(endpoint, &mut has_diverged).await;
                    match stop {
                        Stop::Failed(why) => {
                            (Stop::Failed(format!("{endpoint}: {why}")), all.len())
                        }
                        stop => (stop, all.len()),
                    }
                }
                Err(why) => (Stop::Failed(why), 0),
            };

            let why = match stop {
                Stop::Failed(why) => why,
                Stop::Compacted => unreachable!("followers begin a new chain by themselves"),
                Stop::Diverged(why) => {
                    self.abandon_history(&why);
                    has_diverged = true;
                    self.sleep(TICK).await;
                    continue;
                }
            };

            let is_new = self.with(|inner, now| {
                if let Some(journal) = &mut inner.journal {
                    journal.fail_all(&why);
                }
                inner.verifying_until = None;
                inner.seal_pending(now);
                inner.disconnected.replace(why.clone()).as_ref() != Some(&why)
            });

            probes::probe("backup/reconnects");
            failures += 1;
            if self.options.once && failures > endpoints {
                return Error::Cluster(why);
            }
            if is_new {
                self.log(&why);
            }
            self.sleep(if endpoints > 1 { RETRY_INTERVAL / 2 } else { RETRY_INTERVAL }).await;
        }
    }

    /// Stops recording in the current history, from which the cluster has diverged.
    fn abandon_history(&self, why: &str) {
        self.log(&format!("the cluster was re-created or restored: {why}"));

        self.with(|inner, now| {
            // Keep the pending records only if the check after connecting had shown that the server
            // matches the backup. If that check was still running, the records come from the
            // re-created cluster, and must not be added to the old cluster's backup.
            if inner.verifying_until.take().is_some() {
                probes::probe("backup/unverified-records-discarded");
            } else {
                inner.seal_pending(now);
            }
            inner.journal.iter_mut().for_each(Journal::discard);
        });
        probes::probe("backup/history-diverged");
    }

    /// Follows the cluster through `endpoint`, until the connection fails or the history diverges.
    async fn session(&self, endpoint: &str, has_diverged: &mut bool) -> Result<Infallible, Stop> {
        let client = Client::new(self.connector.clone(), self.clock.clone(), endpoint.to_string());
        let client = Arc::new(client);
        let (_, probe) = Source::open_default(&client, self.options.request_timeout).await?;

        let known = self.with(|inner, _| inner.journal.as_ref().map(|journal| journal.cluster_id));
        if *has_diverged || known != Some(probe.cluster_id) {
            let journal = self.open_journal(probe.cluster_id, *has_diverged).await?;
            self.with(|inner, now| {
                inner.seal_pending(now);
                inner.journal = Some(journal);
            });
            *has_diverged = false;
        }

        let connected = self.with(|inner, now| {
            inner.disconnected = None;
            inner.journal.iter_mut().for_each(|journal| journal.begin_connection(now));
            inner.verifying_until = Some(now.mono + CONTINUITY_CHECK_TIMEOUT);
            let all = inner.journal.iter_mut().flat_map(|journal| journal.liveness.values_mut());
            all.for_each(|liveness| liveness.failures = 0);
            now.mono
        });

        let mut followers = FuturesUnordered::new();
        let mut handles = BTreeMap::<_, AbortHandle>::new();
        let mut wanted = BTreeSet::from([DEFAULT]);
        let mut is_first = true;
        loop {
            handles.retain(|id, handle| {
                if !wanted.contains(id) {
                    handle.abort();
                }
                wanted.contains(id)
            });
            for id in &wanted {
                handles.entry(*id).or_insert_with(|| {
                    let (follower, handle) = abortable(follow(self, &client, *id));
                    followers.push(follower);
                    handle
                });
            }

            biased_select! {
                () = self.catalogue_changed.notified() => {},
                ended = followers.next() => match ended {
                    Some(Ok(stop)) => return Err(stop),
                    _ => continue,
                },
            }

            // The followers of named keyspaces start only once the backup has caught up with the
            // default keyspace.
            wanted = self.with(|inner, now| {
                let journal = inner.journal.as_mut().expect("opened above");
                if journal.liveness[&DEFAULT].probed < connected {
                    return BTreeSet::from([DEFAULT]);
                }

                if std::mem::take(&mut is_first) {
                    for (_, liveness) in journal.liveness.range_mut(DEFAULT + 1..) {
                        liveness.is_verifying = true;
                    }
                    inner.verifying_until = Some(now.mono + CONTINUITY_CHECK_TIMEOUT);
                }
                journal.liveness.keys().copied().collect()
            });
        }
    }

    /// Opens a journal that continues the cluster's newest history, or that starts a new history.
    async fn open_journal(&self, cluster_id: u64, has_diverged: bool) -> Result<Journal, Error> {
        let mut all = histories(&self.location).await?;
        all.retain(|history| history.cluster_id() == cluster_id && !history.name.contains('/'));
        let start_secs = all.last().map_or(0, History::start_secs);

        let mut stored = None;
        if let Some(mut history) = all.pop()
            && !has_diverged
            && !history.is_being_deleted()
        {
            match self.stored_state(&mut history).await {
                Ok(state) => stored = Some((history, state)),
                Err(Error::Damaged(why)) => self.log(&format!(
                    "warning: starting a new backup history, because the existing history is \
                     damaged: {why}"
                )),
                Err(error) => return Err(error),
            }
        }

        let run = self.entropy.u64();
        Ok(self.with(|inner, now| {
            let Some((history, state)) = stored else {
                probes::probe("backup/history-begun");

                // The new history's name contains a start time, and must sort after all earlier
                // names. The object store's listing can lag, and may lack the history that this
                // process has been writing until now. So compare with that history's name too.
                let previous = inner.journal.as_ref().map(|journal| journal.history.clone());
                let previous = History { name: previous.unwrap_or_default(), ..History::default() };
                let start_secs = start_secs.max(previous.start_secs());
                let name = format!("{cluster_id:x}-{:x}", (now.wall_ms / 1000).max(start_secs + 1));

                let mut journal =
                    Journal::new((name, cluster_id), Default::default(), (run, 1), now);
                journal.messages.push(format!("beginning history {}", journal.history));
                return journal;
            };

            probes::probe("backup/history-continued");
            let sequence = history.segments().last().map_or(0, |(name, _)| name.sequence) + 1;
            let until_ms = history.runs.last().map_or(history.until_ms(), |run| run.until_ms);
            Journal::new((history.name, cluster_id), (state, until_ms), (run, sequence), now)
        }))
    }

    async fn stored_state(&self, history: &mut History) -> Result<State, Error> {
        history.read_heartbeats(&self.location).await?;
        let Some(mut state) = history.latest(&self.location).await? else {
            return format1::state_to_continue(&self.location, &history.name, &history.format1)
                .await;
        };

        let sequences: BTreeSet<u64> =
            history.segments().iter().map(|segment| segment.0.sequence).collect();
        for (id, keyspace) in &mut state.keyspaces {
            let has_base =
                keyspace.base.is_none_or(|base| history.bases.contains_key(&(*id, base)));

            // Pruning deletes the expired segments in which the keyspace did not change, and another
            // process's segment may have the number of a lost one. Only the contents then tell.
            let is_complete = match keyspace.needed_segments() {
                None => true,
                Some(mut needed) => {
                    let is_ambiguous = history.has_concurrent_runs(*needed.start());
                    let is_listed = needed.all(|sequence| sequences.contains(&sequence));
                    if is_ambiguous || !is_listed && !history.horizons.is_empty() {
                        has_base && history.has_changes(&self.location, *id, keyspace).await?
                    } else {
                        is_listed
                    }
                }
            };

            if !has_base || !is_complete {
                probes::probe("backup/lost-objects-need-new-base");
                self.log(&format!(
                    "warning: some backup files of keyspace {} are missing; taking a new base \
                     snapshot of the keyspace",
                    keyspace.settings.name
                ));
                // Drop the stored HashKV result. The follower then cannot resume, and takes a new
                // base snapshot.
                keyspace.anchor = None;
            }
        }
        Ok(state)
    }
}
