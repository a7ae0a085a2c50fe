//! Follows one keyspace: verifies that the server's revisions continue those in the backup, then
//! records the keyspace's changes.
//!
//! Four loops run concurrently, so that a slow loop does not delay the others:
//!
//! - `revisions::read` records each revision as the watch delivers it.
//! - `probe` polls the newest revision, leases and users. Once `read` has reached that revision,
//!   `probe` marks the backup of the keyspace as up to date.
//! - `take_bases` uploads base snapshots (full copies of the keyspace). The watch continues during
//!   an upload, so no revision is missed.
//! - `anchor` keeps a recent HashKV result in the backup. After a reconnect, that hash is used to
//!   verify the server's revisions again.
//!
//! All four loops end when the watch ends. After that, a response could come from a cluster that
//! has been re-created or restored in the meantime.

mod continuity;

use super::format::{
    Anchor, Base, Change, DEFAULT, Entry, KeyspaceState, Leases, Members, Name, NewBase, Settings,
    Users,
};
use super::journal::{Journal, Now};
use super::shared::Shared;
use super::{Error, TOLERANCE, base, lock, millis};
use crate::snapshot::KeyspaceMeta;
use quorate_engine::io::{Mono, biased_select, yield_now};
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::connection::Client;
use quorate_etcd_api::follower::pacing::{self, DETAILS_INTERVAL, POLL_INTERVAL};
use quorate_etcd_api::follower::revisions::{self, Destination, Position};
use quorate_etcd_api::follower::snapshot::SnapshotFile;
use quorate_etcd_api::follower::source::{Known, Probe, Protocol, Source};
use quorate_etcd_api::follower::users::UsersPoller;
use quorate_etcd_api::follower::watch::Changes;
use quorate_etcd_api::proto::mvccpb::{Event, KeyValue};
use quorate_etcd_api::proto::quorate::Keyspace;
use quorate_kv::types::GroupId;
use quorate_raft::buggify;
use quorate_raft::probes;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

pub const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const BASE_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(120);
/// After this many polls in a row that took longer than `TOLERANCE`, the cluster is reported as slow.
const SLOW_POLLS_MAX: u32 = 3;
/// If the cluster has at most this many keyspaces, the backup keeps a watch open on all of them. If
/// it has more, the backup does not watch or wake idle named keyspaces, so that the servers can
/// evict those keyspaces from memory. It then also polls the revisions only every `DETAILS_INTERVAL`.
const ALWAYS_WATCHED_MAX: usize = 64;

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error.to_string())
    }
}

/// Follows keyspace `id` until its history diverges from the backup. After any other failure, the
/// follower of a named keyspace retries, while the follower of the default keyspace returns so that
/// the caller can reconnect.
pub async fn follow(shared: &Shared, client: &Arc<Client>, id: u64) -> Stop {
    let mut resumes = true;
    loop {
        let Err(stop) = attempt(shared, client, id, resumes).await;

        // After a compaction, the next attempt must begin a new chain.
        resumes = !matches!(stop, Stop::Compacted);
        if !resumes {
            probes::probe("backup/next-revision-compacted");
        }

        match stop {
            Stop::Failed(problem) if id != DEFAULT => {
                probes::probe("backup/keyspace-retried");
                let failures = shared.journal(|journal, _| {
                    journal.fail(id, &problem);
                    journal.liveness.get(&id).map_or(1, |liveness| liveness.failures)
                });
                shared.sleep(RETRY_INTERVAL * failures.min(4)).await;
            }
            Stop::Compacted => shared.sleep(POLL_INTERVAL).await,
            stop => return stop,
        }
    }
}

async fn attempt(
    shared: &Shared,
    client: &Arc<Client>,
    id: u64,
    resumes: bool,
) -> Result<Infallible, Stop> {
    let stored = shared.journal(|journal, _| journal.state.keyspaces.get(&id).cloned());
    let stored = stored.ok_or_else(|| Stop::Failed("the keyspace has been deleted".to_string()))?;

    let timeout = shared.options.request_timeout;
    let (source, mut head) = Source::open(client, timeout, id, &stored.settings.name).await?;
    head.revision = source.confirm_revision(head.revision, stored.revision).await?;

    let position = Position::new(head.revision);
    let follower = Follower {
        shared,
        id,
        name: stored.settings.name.clone(),
        source,
        progress: Mutex::new(Progress { position, ..Progress::default() }),
        changed: Notify::new(),
        probe_now: Notify::new(),
    };

    follower.check_identity(&head)?;
    if head.revision < stored.revision {
        probes::probe("backup/cluster-behind-backup");
        let evidence = format!(
            "the keyspace is at revision {} in the cluster, but at a later revision in the backup",
            head.revision
        );
        return Err(follower.diverged(&evidence, &stored));
    }

    let permit = shared.hash_permits.acquire().await;
    follower.check_not_skipped(&stored, head.revision).await?;
    let resumed = if resumes { follower.resume(&stored).await? } else { None };
    let watch = match resumed {
        Some(watch) => watch,
        None => follower.begin_chain(&stored, head.revision).await?,
    };
    drop(permit);
    follower.liveness(|liveness| liveness.is_verifying = false);

    biased_select! {
        stop = revisions::read(&follower, watch) => stop,
        stop = follower.probe() => stop,
        stop = follower.take_bases() => stop,
        stop = follower.anchor() => stop,
    }
}

struct Follower<'a> {
    shared: &'a Shared,
    id: u64,
    name: String,
    source: Source,
    progress: Mutex<Progress>,
    /// Notified whenever `progress` has changed.
    changed: Notify,
    /// Wakes the probe loop before its interval has elapsed.
    probe_now: Notify,
}

#[derive(Default)]
struct Progress {
    chain: u64,
    /// `position.revision` is the newest revision in the journal.
    position: Position,
    /// The sum of `Change::digest` over all changes in the journal since the backup's last gap.
    digest: u64,
    /// The newest base snapshot in the journal. `None` if the backup has had a gap in its revisions
    /// and no snapshot has been recorded since.
    base: Option<Base>,
    /// A base snapshot that is uploaded but not yet in the journal. The `probe` loop adds it to the
    /// journal after its next poll of the server.
    uploaded: Option<Uploaded>,
    is_taking_base: bool,
    /// A number that changes whenever the server's users or roles change, or `None` before the
    /// server is first polled. The field `base_users_version` holds this number as of the last base
    /// snapshot. If the two differ and the backup uses etcd's API, a new snapshot is due, because
    /// that API offers no other way to back up users.
    users_version: Option<u64>,
    base_users_version: u64,
    anchor: Option<Anchor>,
    is_anchor_due: bool,
    /// The server's compact revision at the time when the backup last obtained a HashKV result.
    compact_revision: i64,
}

struct Uploaded {
    base: Base,
    meta: KeyspaceMeta,
    witness: Option<KeyValue>,
    users_version: u64,
}

impl Destination for Follower<'_> {
    fn source(&self) -> &Source {
        &self.source
    }

    fn position<T>(&self, act: impl FnOnce(&mut Position) -> T) -> T {
        act(&mut lock(&self.progress).position)
    }

    /// A larger revision could exhaust the memory, or make a segment too large to restore.
    fn fits(&self, changes: &Changes) -> bool {
        changes.bytes + changes.count() * size_of::<Event>() <= 128 << 20
    }

    fn keeps_origins(&self) -> bool {
        true
    }

    fn accept(&self, mut changes: Changes, leases: BTreeMap<i64, i64>) {
        let revision = changes.revision;
        let origin = changes.origin.take().map(Box::new);
        let events = changes.into_events().collect();

        self.update(|progress| {
            let change = Change { chain: progress.chain, revision, events, leases, origin };
            progress.digest = progress.digest.wrapping_add(change.digest());
            let entry = Entry::Change(change);
            self.shared.journal(|journal, now| journal.record(self.id, entry, now));
        });
    }

    async fn wait_for_space(&self) {
        self.shared.wait_for_buffer_space().await;
    }

    fn idle(&self) -> Option<impl Future<Output = ()> + Send> {
        self.may_go_idle().then(|| self.wait(|progress| progress.position.is_behind()))
    }
}

impl Follower<'_> {
    fn update<T>(&self, change: impl FnOnce(&mut Progress) -> T) -> T {
        let result = change(&mut lock(&self.progress));
        self.changed.notify_waiters();
        result
    }

    fn get<T>(&self, read: impl FnOnce(&Progress) -> T) -> T {
        read(&lock(&self.progress))
    }

    async fn wait(&self, condition: impl Fn(&Progress) -> bool) {
        loop {
            let changed = self.changed.notified();
            if self.get(&condition) {
                return;
            }
            changed.await;
        }
    }

    fn liveness(&self, change: impl FnOnce(&mut super::journal::FollowerStatus)) {
        self.shared.journal(|journal, _| journal.liveness.get_mut(&self.id).map(change));
    }

    fn has_many_keyspaces(&self) -> bool {
        if buggify::limit("backup-many-keyspaces", false, true) {
            return true;
        }
        self.shared.journal(|journal, _| journal.liveness.len() > ALWAYS_WATCHED_MAX)
    }

    fn may_go_idle(&self) -> bool {
        self.id != DEFAULT && self.has_many_keyspaces()
    }

    async fn probe(&self) -> Result<Infallible, Stop> {
        let shared = self.shared;
        let clock = &*shared.clock;
        let mut known = Known::default();
        let mut details_due = Mono::default();
        let mut poller = UsersPoller::new(shared.salt);
        let mut users_due = Mono::default();
        let mut has_catalogue = self.id == DEFAULT;
        let mut slow_polls = 0;

        loop {
            shared.wait_for_buffer_space().await;
            let finishing = shared.finishing.notified();

            // Take any uploaded snapshot out of `progress` before polling the server, not after, so
            // that the poll is later than the snapshot. The poll checks that the keyspace still has
            // the same ID. That proves that the snapshot is of this keyspace, and not of a new
            // keyspace with the same name.
            let uploaded = lock(&self.progress).uploaded.take();
            let began = clock.now();
            let is_last = shared.is_finishing();
            let may_go_idle = self.may_go_idle();

            known.details = is_last || may_go_idle || uploaded.is_some() || began >= details_due;
            if is_last || !may_go_idle || uploaded.is_some() {
                known.applied_index = 0;
            }
            self.get(|progress| {
                known.compact_revision = progress.compact_revision;
                known.leases = progress.position.leases.clone();
            });

            let newest_event = shared.journal(|journal, _| {
                journal.state.keyspaces.get(&self.id).map_or(0, KeyspaceState::newest_event)
            });
            known.event = Some(newest_event);

            let mut probe = self.source.probe(&known).await?;
            self.check_identity(&probe)?;
            if known.details {
                probe.events.extend(self.source.unprobed_events(newest_event).await?);
            }

            let catalogue = if has_catalogue { self.source.catalogue().await? } else { None };
            let settings = |keyspace: &Keyspace| (keyspace.cluster_id, Settings::of(keyspace));
            let catalogue = catalogue.map(|all| all.iter().map(settings).collect());
            has_catalogue = catalogue.is_some();

            if known.details {
                details_due = began + DETAILS_INTERVAL;
                if self.source.protocol == Protocol::Etcd {
                    details_due = details_due + pacing::leases_pause(known.leases.len());
                }
                if self.source.protocol == Protocol::Etcd && (is_last || began >= users_due) {
                    let entries = poller.poll(&self.source).await?;
                    users_due = began + pacing::users_interval(entries);
                }
                self.update(|progress| progress.users_version = Some(poller.version));
            }
            let took = clock.now() - began;

            let server_revision = self.update(|progress| {
                // The anchor may have been replaced during the poll, which then says nothing about it.
                let is_of_anchor = progress.anchor.is_some()
                    && progress.compact_revision == known.compact_revision;
                progress.is_anchor_due |= probe.is_compacted && is_of_anchor;
                progress.position.note_server_revision(probe.revision)
            });
            self.wait(|progress| progress.position.revision >= server_revision).await;

            // Until the chain has a base snapshot, nothing can be restored, so the poll is not
            // recorded.
            if uploaded.is_some() || self.get(|progress| progress.base.is_some()) {
                // More events may follow, although the keyspace does not change.
                known.applied_index = if probe.events.is_empty() { probe.applied_index } else { 0 };
                known.users_version =
                    probe.users.as_ref().map_or(known.users_version, |users| users.version);
                known.leases_digest = probe.leases_digest().unwrap_or(known.leases_digest);

                let results = ProbeResults { began, is_last, probe, catalogue, uploaded };
                self.update(|progress| {
                    shared.journal(|journal, now| self.commit(results, progress, journal, now));
                });
                if self.id == DEFAULT {
                    shared.catalogue_changed.notify_one();
                }
            }

            // A download can slow the polls down, and must not be given up for that.
            let is_slow = took > TOLERANCE && !self.get(|progress| progress.is_taking_base);
            slow_polls = if is_slow { slow_polls + 1 } else { 0 };
            if slow_polls == SLOW_POLLS_MAX {
                self.report_slow_polls(took)?;
            }

            let interval = if self.has_many_keyspaces() { DETAILS_INTERVAL } else { POLL_INTERVAL };
            biased_select! {
                () = finishing => {},
                () = self.probe_now.notified() => {},
                () = clock.sleep_until(began + interval) => {},
            }
        }
    }

    /// Says why the keyspace is not covered. With `Options::once`, which waits for that, it fails.
    fn report_slow_polls(&self, took: Duration) -> Result<(), Stop> {
        let why = format!(
            "a poll of the cluster takes {took:.1?}, and only one within {TOLERANCE:?} confirms that \
             the backup is up to date. `snapshot save` has no such limit"
        );
        if self.shared.options.once {
            return Err(Stop::Failed(why));
        }

        self.shared.log(&format!("warning: keyspace {}: {why}", self.name));
        Ok(())
    }

    /// Records the results of one poll of the server in the journal. All the records get the
    /// timestamp `now`.
    fn commit(
        &self,
        results: ProbeResults,
        progress: &mut Progress,
        journal: &mut Journal,
        now: Now,
    ) {
        let ProbeResults { began, is_last, mut probe, catalogue, uploaded } = results;
        debug_assert!(
            progress.position.revision >= probe.revision,
            "a write is covered before it is recorded"
        );

        let id = self.id;
        let Some(stored) = journal.state.keyspaces.get(&id) else { return };
        let mut entries = Vec::new();
        let mut stored_anchor = stored.anchor;

        if let Some(Uploaded { base, meta, witness, users_version }) = uploaded {
            probes::probe("backup/base-recorded");
            debug_assert!(
                base.revision <= progress.position.revision,
                "a base is ahead of its chain"
            );

            let (revision, digest) = (progress.position.revision, progress.digest);
            let new =
                NewBase { base, revision, digest, witness, previous_revision: stored.revision };
            entries.push(Entry::Base(Box::new(new)));

            // etcd's API reveals no passwords, so the users come from the snapshot.
            if self.source.protocol != Protocol::Native {
                probe.users = Some(Users::new(users_version, &meta.users));
            }

            // The first base snapshot of a chain clears the stored anchor.
            if progress.base.is_none() {
                stored_anchor = None;
            }
            progress.base = Some(base);
            progress.base_users_version = users_version;
            progress.is_taking_base = false;

            let name =
                if id == DEFAULT { String::new() } else { format!("keyspace {}: ", self.name) };
            journal.messages.push(format!("{name}snapshot of revision {}", base.revision));
        }

        entries.extend(
            progress.anchor.filter(|anchor| Some(*anchor) != stored_anchor).map(Entry::Anchor),
        );
        entries.extend(probe.users.take().filter(|users| *users != stored.users).map(Entry::Users));
        if probe.leases.is_some() || probe.has_details && progress.position.has_new_leases() {
            let live = progress.position.refresh_leases(&mut probe);
            entries.extend(lease_changes(stored, live));
        }
        entries.extend(probe.events.drain(..).map(|event| Entry::Event(event.into())));
        if !probe.members.is_empty() && probe.members != journal.state.members {
            entries.push(Entry::Members(Members { fingerprints: probe.members }));
        }

        // If this poll is late, the gap in the coverage must be recorded before its results.
        journal.expire_one(id, now);
        entries.into_iter().for_each(|entry| journal.record(id, entry, now));
        if id == DEFAULT {
            journal.set_catalogue(catalogue.unwrap_or_default(), began, now);
        }

        debug_assert!(progress.base.is_some(), "a chain without a base counts as covered");
        journal.confirm(id, began, now);

        let has_work =
            progress.is_taking_base || progress.is_anchor_due || self.is_base_due(progress);
        if let Some(liveness) = journal.liveness.get_mut(&id) {
            let is_current = liveness.probed == began;
            liveness.is_finished = is_last && is_current && !(self.shared.options.once && has_work);
        }
    }

    fn is_base_due(&self, progress: &Progress) -> bool {
        let Some(users_version) = progress.users_version else { return false };
        let Some(base) = progress.base else { return true };

        let options = &self.shared.options;
        let age = self.shared.clock.wall_ms().abs_diff(base.time_ms);
        let is_own = lock(&self.shared.snapshotted).contains(&self.id);
        let is_old = match (is_own, options.once) {
            (true, true) => false,
            (true, false) => age >= millis(options.snapshot_every).max(1_000),
            (false, _) => age >= millis(options.snapshot_every),
        };

        let lacks_users =
            self.source.protocol == Protocol::Etcd && users_version != progress.base_users_version;
        is_old || lacks_users
    }

    async fn take_bases(&self) -> Result<Infallible, Stop> {
        let mut delay = RETRY_INTERVAL;
        loop {
            self.wait(|progress| !progress.is_taking_base && self.is_base_due(progress)).await;
            self.update(|progress| progress.is_taking_base = true);

            match self.take_base().await {
                Ok(uploaded) => {
                    lock(&self.shared.snapshotted).insert(self.id);
                    self.update(|progress| progress.uploaded = Some(uploaded));
                    self.probe_now.notify_one();
                    delay = RETRY_INTERVAL;
                }
                // Retry with backoff. The other loops keep recording changes in the meantime.
                Err(Stop::Failed(why)) if !self.shared.options.once => {
                    probes::probe("backup/base-retried");
                    if self.get(|progress| progress.base.is_some()) {
                        let name = &self.name;
                        self.shared.log(&format!(
                            "warning: keyspace {name}: failed to take a new base snapshot: {why}"
                        ));
                    } else {
                        self.shared.journal(|journal, _| journal.fail(self.id, &why));
                    }

                    self.shared.sleep(delay).await;
                    delay = (delay * 2).min(BASE_RETRY_INTERVAL_MAX);
                    self.update(|progress| progress.is_taking_base = false);
                }
                Err(stop) => return Err(stop),
            }
        }
    }

    async fn take_base(&self) -> Result<Uploaded, Stop> {
        let shared = self.shared;
        let _permit = shared.upload_permits.acquire().await;

        let (chain, recorded, users_version) = self
            .get(|progress| (progress.chain, progress.position.revision, progress.users_version));
        let (history, sequence) =
            shared.journal(|journal, _| (journal.history.clone(), journal.sequence));
        self.liveness(|liveness| liveness.uploading_from = Some(sequence));
        let time_ms = shared.clock.wall_ms();

        let file = shared.location.scratch_file(&format!("base-{:x}", self.id));
        probes::probe("backup/base-begun");
        let mut download = self.source.snapshot().await?;
        let mut received = SnapshotFile::new(file.create()?);
        while let Some(chunk) = download.next().await? {
            received.append(&chunk.blob).map_err(Error::from)?;
            yield_now().await;
        }
        received.verify()?;

        let (meta, witness) = base::open(&file)
            .and_then(|snapshot| {
                Ok((snapshot.keyspace_meta(GroupId::ROOT)?, base::newest_put(&snapshot)?))
            })
            .map_err(Error::from)?;
        if meta.revision < recorded {
            probes::probe("backup/outdated-base-refused");
            return Err(Stop::Failed(
                "the member that is being backed up sent an outdated snapshot: the backup already \
                 contains a newer revision"
                    .to_string(),
            ));
        }

        let base = Base { sequence, revision: meta.revision, time_ms, chain };
        let name = Name::Base { keyspace: self.id, base }.object_name(&history);
        shared.location.upload_base(&name, &file).await?;

        self.update(|progress| progress.position.note_server_revision(base.revision));
        Ok(Uploaded { base, meta, witness, users_version: users_version.unwrap_or(0) })
    }
}

/// The results of one iteration of the probe loop.
struct ProbeResults {
    began: Mono,
    /// Whether this poll of the server started after the backup process was asked to stop.
    is_last: bool,
    probe: Probe,
    catalogue: Option<BTreeMap<u64, Settings>>,
    uploaded: Option<Uploaded>,
}

/// Returns the journal entry that turns the leases in `stored` into `live`, or `None` if they are equal.
fn lease_changes(stored: &KeyspaceState, live: BTreeMap<i64, i64>) -> Option<Entry> {
    let ended: Vec<i64> =
        stored.leases.keys().filter(|id| !live.contains_key(id)).copied().collect();

    let mut granted = live;
    granted.retain(|id, ttl| stored.leases.get(id) != Some(ttl));

    let has_changed = !ended.is_empty() || !granted.is_empty();
    has_changed.then_some(Entry::Leases(Leases { granted, ended }))
}
