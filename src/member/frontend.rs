//! The hooks through which the engine's runtime creates and updates the etcd server's state, both
//! for the whole member and for each keyspace.

use super::clients::ClientRates;
use super::handle::RequestLimits;
use super::initial_state::EMPTY;
use super::keyspace_limits::KeyspaceLimiter;
use super::logins::AuthChanges;
use super::long_reads::LongReadQueue;
use super::tokens::Tokens;
use super::{
    GroupSlot, GroupStats, KeyspaceSlot, KvFrontend, Shared, WatchRegistry, growth, long_commands,
    long_reads, lost_writes, watches,
};
use crate::member::observer;
use crate::telemetry::logger::EventLogger;
use crate::telemetry::metrics::Metrics;
use quorate_engine::apply::policy::CheckpointPolicy;
use quorate_engine::io::{Mono, TaskHandle, TaskKind};
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::repair::RepairEvent;
use quorate_engine::runtime::shared::lock;
use quorate_engine::runtime::{Frontend, Observation};
use quorate_engine::transport::Roster;
use quorate_engine::transport::handshake::Fingerprint;
use quorate_kv::codec::command::decode_proposal;
use quorate_kv::mvcc::is_simple_write;
use quorate_kv::mvcc::{Keyspace, KeyspaceView};
use quorate_kv::types::keyspace::keyspace_id;
use quorate_kv::types::{AnyCommand, EntryKind, GroupId, KeyspaceInfo, limits};
use quorate_kv::{Action, Applier, Counting, KvAction, KvEffect, Request};
use quorate_raft::buggify;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::{Notify, Semaphore};

/// Compressing a value of this size takes about as long as waking a thread.
const QUICK_BYTES_MAX: usize = 16 << 10;

/// Maximum number of threads for long reads. A smaller machine gives them half of its cores.
const READ_THREADS_MAX: usize = 8;

/// Returns the maximum number of concurrent CPU-heavy computations. Password checks are slow by
/// design, and a flood of them must not starve other requests.
pub(super) fn computing_max(cores: usize) -> usize {
    cores.max(4)
}

/// Returns one keyspace's share of `computing_max`. It is never all of that, so that a flood of
/// wrong passwords in one keyspace does not block authentication in the others.
fn computing_in_keyspace_max(cores: usize) -> usize {
    (cores * 3 / 4).max(2)
}

impl KvFrontend {
    /// Creates the etcd server's state for a member. Three settings get their default values: the
    /// idle time before a keyspace is evicted from memory, and the limits on watch buffers and on
    /// concurrent computations.
    pub fn new(
        limits: RequestLimits,
        quota_bytes: u64,
        progress_interval_ms: u64,
        logger: EventLogger,
    ) -> KvFrontend {
        KvFrontend {
            limits,
            quota_bytes,
            progress_interval_ms,
            watch_bytes_max: limits::WATCH_BUFFERS_BYTES_MAX.into(),
            growths: growth::Growths::default(),
            connections: Default::default(),
            wall_offset_ms: AtomicU64::new(0),
            last_refusal: Default::default(),
            version_wait_end: Default::default(),
            cluster_changed: Default::default(),
            recorded_accesses: Default::default(),
            default_permits: Default::default(),
            long_commands: Default::default(),
            sources: Default::default(),
            failover: Default::default(),
            shared: Default::default(),
            eviction_delay_ms: CheckpointPolicy::default().fold_ms,
            initial_state: None,
            lost_writes: Mutex::default(),
            long_reads: LongReadQueue::default(),
            upkeep: Notify::new(),
            watched: Mutex::default(),
            computing: Semaphore::new(computing_max(1)),
            metrics: Metrics::default(),
            logger,
        }
    }
}

impl Frontend for KvFrontend {
    type Machine = Keyspace;
    type Slot = KeyspaceSlot;
    type Summary = GroupStats;

    fn was_restored(shared: &Shared) -> bool {
        shared.frontend.initial_state.is_some_and(|state| state != EMPTY)
    }

    fn missed_restore(shared: &Shared, roster: &Roster) -> bool {
        shared.frontend.initial_state == Some(EMPTY)
            && Fingerprint::in_version(&roster.server_version).is_some_and(|state| state != EMPTY)
    }

    fn authenticates_clients(shared: &Shared) -> Option<bool> {
        Some(shared.slot(GroupId::ROOT).is_none_or(|root| root.view().auth().is_enabled()))
    }

    fn command_before_serving(shared: &Shared, group: GroupId) -> Option<Request> {
        lost_writes::due_skip(shared, group)
    }

    fn on_command_before_serving(shared: &Shared, group: GroupId) {
        lost_writes::skipped(shared, group);
    }

    fn advice(event: &RepairEvent) -> &'static str {
        match event {
            RepairEvent::PeerOutdated(_) => {
                " with `quorate ctl member replace`. If the other members have no quorum, see \
                 docs/recovery/copies.md"
            }
            _ => "",
        }
    }

    fn open_slot(
        shared: &Shared,
        group: GroupId,
        view: &KeyspaceView,
        evicted: Option<&GroupStats>,
    ) -> KeyspaceSlot {
        let KvFrontend { limits, progress_interval_ms, .. } = shared.frontend;
        let mut watches = WatchRegistry::new(view.revision(), progress_interval_ms);
        watches.set_total_bytes_max(shared.frontend.watch_bytes_max.load(Ordering::Relaxed));
        watches.defer_large_revisions();

        if view.migration().is_some_and(|migration| !migration.is_over()) {
            shared.frontend.sources.note(group);
        }

        let client_rates = ClientRates::default();
        client_rates.set(view.audit().client_limits());

        let refused = evicted.map_or(0, |stats| stats.refused);
        KeyspaceSlot {
            cluster: keyspace_id(shared.cluster, group),
            is_loaded: AtomicBool::new(group == GroupId::ROOT),
            watches: Mutex::new(watches),
            tokens: Mutex::new(Tokens::new(limits.token_ttl_ms)),
            tokens_recorded_until: AtomicU64::new(u64::MAX),
            computing: Semaphore::new(computing_in_keyspace_max(shared.io.tasks.cores())),
            limiter: (group != GroupId::ROOT)
                .then(|| KeyspaceLimiter::new(refused, growth::open(shared, group, view))),
            client_rates,
            auth_enabled: AtomicBool::new(view.auth().is_enabled()),
            auth_changes: AuthChanges::new(view.auth()),
            relayed: Default::default(),
            is_catching_up: AtomicBool::new(false),
        }
    }

    fn summarize(slot: &GroupSlot) -> GroupStats {
        let view = slot.view();
        GroupStats {
            applied: slot.applied(),
            bytes: view.bytes(),
            keys: view.live_keys(),
            revision: view.revision(),
            watchers: lock(&slot.frontend.watches).watcher_count() as u64,
            alarms: view.alarms(None).len() as u64,
            refused: slot.frontend.limiter.as_ref().map_or(0, KeyspaceLimiter::refused),
            leader: slot.leader(),
        }
    }

    fn observe(shared: &Shared, observation: Observation<'_, Keyspace>) {
        match observation {
            Observation::Published(job, _) => shared.frontend.long_commands.end(job),
            Observation::GroupChanged(None) => shared.frontend.cluster_changed.notify_waiters(),
            _ => {}
        }
        observer::observe(shared, observation);
    }

    /// Allows evicting the keyspace from memory only if it has no unexpired auth tokens and its
    /// rate limiters are not delaying requests, because eviction would discard that state.
    fn may_evict(slot: &KeyspaceSlot, now: Mono) -> bool {
        !lock(&slot.tokens).holds_any(now.0 / 1_000_000)
            && slot.limiter.as_ref().is_some_and(|limiter| limiter.has_no_debt(now))
    }

    fn is_behind_its_clients(slot: &GroupSlot) -> bool {
        super::service::is_behind_relayed(slot)
    }

    fn on_view(slot: &KeyspaceSlot, view: &KeyspaceView) {
        slot.auth_enabled.store(view.auth().is_enabled(), Ordering::Release);
        slot.auth_changes.publish(view.auth());
        slot.client_rates.set(view.audit().client_limits());
        if let Some(limiter) = &slot.limiter {
            limiter.growth.set_size(view);
        }
    }

    fn on_settings(slot: &KeyspaceSlot, settings: &KeyspaceInfo) {
        if let Some(limiter) = &slot.limiter {
            limiter.set_limits(&settings.limits);
            limiter.growth.set_quota(settings.quota_bytes);
        }
    }

    fn interrupt(slot: &KeyspaceSlot) {
        lock(&slot.watches).wake_all();
    }

    fn release_view(view: &mut KeyspaceView) {
        *view = view.emptied();
    }

    /// One keyspace's watchers or cold pages must not hold up the others, so there must be none.
    fn is_quick(shared: &Shared, job: &ApplyJob) -> bool {
        let [entry] = &job.entries[..] else { return false };
        let is_simple =
            |command| matches!(command, AnyCommand::Keyspace(it) if is_simple_write(&it));
        let is_only_keyspace = lock(&shared.root).catalogue.groups.is_empty();
        (is_only_keyspace || buggify::sometimes("apply-on-core", 1))
            && entry.kind == EntryKind::Command
            && entry.data.len() <= QUICK_BYTES_MAX
            && decode_proposal(&entry.data).is_ok_and(|proposal| is_simple(proposal.command))
            && shared.slot(job.group).is_some_and(|slot| slot.frontend.watches.try_lock().is_ok())
    }

    fn inspect(shared: &Shared, job: &ApplyJob) {
        shared.frontend.long_commands.begin_step(job);
    }

    /// Tells the keyspace which values its events need, because a previous value costs a lookup, and
    /// a compressed one its decompression.
    fn before_apply(shared: &Shared, applier: &mut Applier, group: GroupId) {
        if applier.has_unfinished_command(group) {
            long_commands::continues(shared, group);
        }
        let Some((slot, keyspace)) = shared.slot(group).zip(applier.machine_mut(group)) else {
            return;
        };
        slot.frontend.tokens_recorded_until.store(slot.applied().0, Ordering::Release);

        // All keyspaces would wait for this lock. An outdated answer is safe, because a watcher reads
        // missing values from the history.
        match slot.frontend.watches.try_lock() {
            Ok(watches) => {
                keyspace.want_prev_kv(watches.wants_prev_kv());
                keyspace.set_watched(watches.has_watchers());
            }
            Err(_) => keyspace.set_watched(true),
        }
    }

    fn execute(shared: &Shared, effect: KvEffect) {
        match effect {
            KvEffect::Tokens { group, applied: _, changes } => {
                let Some(slot) = shared.slot(group) else { return };
                if !changes.is_empty() {
                    let now_ms = shared.io.clock.now().0 / 1_000_000;
                    let mut tokens = lock(&slot.frontend.tokens);
                    changes.into_iter().for_each(|change| tokens.changed(change, now_ms));
                }
                slot.frontend.tokens_recorded_until.store(u64::MAX, Ordering::Release);
            }
            KvEffect::Events { group, events, unreported } => {
                if let Some(slot) = shared.slot(group) {
                    lock(&slot.frontend.watches).publish(events, unreported.as_ref());
                }
            }
            KvEffect::Count(group, counting) => count_deletion(shared, group, counting),
            KvEffect::Followed(group) => shared.frontend.sources.note(group),
            KvEffect::AutoCompaction(group, progress) => {
                shared.frontend.logger.auto_compaction(group, progress)
            }
        }
    }

    fn after_publish(shared: &Shared, group: GroupId) {
        if let Some(slot) = shared.slot(group) {
            // Wake the watch streams only after releasing the `watches` lock, because each woken
            // stream takes that lock at once.
            let mut woken = lock(&slot.frontend.watches).ready();
            woken.wake();
        }
    }

    fn spawn_tasks(shared: &Arc<Shared>) -> Vec<TaskHandle> {
        shared.frontend.shared.get_or_init(|| Arc::downgrade(shared));
        let tasks = &shared.io.tasks;
        let reader = |_| {
            tasks.spawn("reads", TaskKind::Dedicated, Box::pin(long_reads::run(shared.clone())))
        };
        let mut spawned: Vec<_> =
            (0..(tasks.cores() / 2).clamp(1, READ_THREADS_MAX)).map(reader).collect();
        let upkeep = Box::pin(watches::watch_upkeep(shared.clone()));
        spawned.push(tasks.spawn("watch-upkeep", TaskKind::Shared, upkeep));
        spawned
    }
}

/// Counts a deletion's keys on the long-read worker, and returns the count to the core.
fn count_deletion(shared: &Shared, group: GroupId, counting: Box<Counting>) {
    let member = shared.frontend.shared.get().expect("the tasks have been spawned").clone();
    let mut unfinished = Some(counting);
    let job = move || {
        let Some((shared, mut counting)) = member.upgrade().zip(unfinished.take()) else {
            return true;
        };
        match counting.advance() {
            Ok(true) => shared.core.send(Action::Extension(KvAction::DeletionCounted(counting))),
            Ok(false) => unfinished = Some(counting),
            Err(error) => _ = shared.read_failed(error),
        }
        unfinished.is_none()
    };
    shared.frontend.long_reads.add(group, Box::new(job));
}
