//! The etcd-specific extension of the engine's core: its state, and the hooks that the core calls.

use super::action::{KvAction, KvAnswer};
use super::compactor::Compactor;
use super::deletions::Deletions;
use super::leases::{GroupLeases, LeaseQuery, LeaseReader};
use super::mvcc::{Codec, Compressor, Deletion, Keyspace, is_simple_write, is_worth_trying};
use super::request::Unproposed;
use super::retention::Retention;
use super::types::command::{AlarmAction, AlarmRequest};
use super::types::skipped::SkippedRevisions;
use super::types::{Command, GroupId, LogIndex, NodeId};
use super::{Changes, Core, Effect, KvEffect, Request, admission, compactor, deletions, leases};
use crate::types::limits;
use bytes::Bytes;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::extension::{ApplyHooks, CoreHooks};
use quorate_engine::types::AlarmKind;
use quorate_engine::types::{Payload, RequestId};
use quorate_raft::types::prng::Prng;

/// The settings of the core's etcd-specific extension.
#[derive(Clone, Debug)]
pub struct KvConfig {
    /// Interval between checkpoints of long leases' remaining TTLs in the Raft log. `None` disables
    /// them (etcd's default).
    pub lease_checkpoint_ms: Option<u64>,
    /// How much history automatic compaction keeps. `None` disables it.
    pub auto_compaction: Option<Retention>,
    /// Maximum total bytes of events queued in the watch streams of one keyspace.
    pub watch_bytes_max: usize,
}

impl Default for KvConfig {
    fn default() -> KvConfig {
        KvConfig {
            lease_checkpoint_ms: None,
            auto_compaction: None,
            watch_bytes_max: limits::WATCH_BUFFERS_BYTES_MAX,
        }
    }
}

/// The etcd-specific extension of the engine. Each core has one, which holds the state that is not
/// per keyspace.
#[derive(Debug)]
pub struct KvExtension {
    pub config: KvConfig,
    pub(super) lease_ids: Prng,
    pub(super) deletions: Deletions,
    /// Whether the driver executes `KvEffect::Count`. Otherwise the apply worker counts.
    pub has_reader: bool,
    /// See `KvAction::SetWallOffset`.
    pub(super) wall_offset_ms: u64,
}

/// The core's state for one keyspace.
#[derive(Debug)]
pub struct KvGroup {
    pub(super) leases: GroupLeases,
    /// The keyspace's latest revision. Its uncompacted history runs from `compacted` to this
    /// revision.
    pub(super) revision: i64,
    pub(super) compacted: i64,
    pub(super) skipped: SkippedRevisions,
    pub(super) compactor: Option<Compactor>,
}

impl Default for KvGroup {
    fn default() -> KvGroup {
        KvGroup {
            leases: GroupLeases::default(),
            revision: 0,
            compacted: -1,
            skipped: SkippedRevisions::default(),
            compactor: None,
        }
    }
}

/// The part of a `KvGroup` that stays in memory while its idle keyspace is evicted. A keyspace is
/// evicted only if it has no leases.
#[derive(Debug)]
pub struct EvictedKvGroup {
    timers_start_at: Option<LogIndex>,
    revision: i64,
    compacted: i64,
    skipped: SkippedRevisions,
    compactor: Option<Box<Compactor>>,
}

/// A put with more bytes than this is not kept beside its encoding.
const SMALL_PUT_BYTES: usize = 1 << 10;

impl Request {
    /// Returns the size of this request, if it has values that a `Compressor` should try. The cluster
    /// must have version 5. A request that exceeds `request_bytes_max` is left as it is, so that the core
    /// refuses it.
    pub fn compressible_bytes(&self, request_bytes_max: usize) -> Option<usize> {
        let bytes_max = request_bytes_max.min(limits::COMPRESSED_COMMAND_BYTES_MAX);
        let has_nothing_to_try = self.command.all_values(|value| !is_worth_trying(value));
        if has_nothing_to_try || self.command.value_bytes() > bytes_max {
            return None;
        }

        let longest_id = RequestId { origin: 0, seq: u64::MAX };
        Some(KvExtension::encode(longest_id, self).len()).filter(|bytes| *bytes <= bytes_max)
    }

    /// Compresses the values of a put or a txn at once, if that pays.
    pub fn compress(&mut self, codec: Codec, request_bytes_max: usize) {
        if self.compressible_bytes(request_bytes_max).is_some() {
            Compressor::new(codec).finish(&mut self.command);
        }
    }

    /// Returns the action that proposes this request. The usual writes are encoded here, to spare the
    /// core's thread, which all keyspaces share.
    pub fn into_action(mut self, group: GroupId, id: RequestId) -> Action<Keyspace> {
        let token = Token(id.seq);
        if !self.command.is_key_write() {
            return Action::Propose { group, token, command: self };
        }
        let data = KvExtension::encode(id, &self);
        if !matches!(self.command, Command::Put(_)) || data.len() > SMALL_PUT_BYTES {
            match KvExtension::decode(&data).map(|proposal| proposal.payload) {
                // Its keys and values are slices of `data`.
                Ok(Payload::Machine(request)) => self = request,
                // The core refuses it, with its errors in their usual order.
                _ => return Action::Propose { group, token, command: self },
            }
        }
        let unproposed = Unproposed { group, token, request: self, encoded: Some(data) };
        Action::Extension(KvAction::Propose(unproposed))
    }
}

fn submit(core: &mut Core, mut unproposed: Unproposed) {
    let command = &mut unproposed.request.command;
    if let Err(error) = admission::prepare_proposal(core, unproposed.group, command) {
        return core.respond(unproposed.token, Err(error));
    }
    match Deletion::of(command) {
        None => admission::propose(core, unproposed),
        Some(deletion) => deletions::propose_within_space(core, unproposed, deletion),
    }
}

impl CoreHooks<Keyspace> for KvExtension {
    type Config = KvConfig;
    type Action = KvAction;
    type Query = LeaseQuery;
    type Answer = KvAnswer;
    type Reader = LeaseReader;
    type Group = KvGroup;
    type EvictedGroup = EvictedKvGroup;

    fn new(config: KvConfig, core: &CoreConfig) -> KvExtension {
        KvExtension {
            config,
            lease_ids: Prng::stream(core.seed, "leases"),
            deletions: Deletions::default(),
            has_reader: false,
            wall_offset_ms: 0,
        }
    }

    fn evict_group(group: &KvGroup) -> Option<EvictedKvGroup> {
        (group.leases.is_empty() && !group.leases.has_source).then(|| EvictedKvGroup {
            timers_start_at: group.leases.timers_start_at(),
            revision: group.revision,
            compacted: group.compacted,
            skipped: group.skipped.clone(),
            compactor: group.compactor.clone().map(Box::new),
        })
    }

    fn load_group(evicted: &EvictedKvGroup, is_leader: bool) -> KvGroup {
        KvGroup {
            leases: GroupLeases::empty(evicted.timers_start_at, is_leader),
            revision: evicted.revision,
            compacted: evicted.compacted,
            skipped: evicted.skipped.clone(),
            compactor: evicted.compactor.as_deref().cloned(),
        }
    }

    fn submit(core: &mut Core, group: GroupId, token: Token, request: Request) {
        submit(core, Unproposed { group, token, request, encoded: None });
    }

    fn checked_growth(&self, request: &Request) -> Option<u64> {
        request.command.has_valid_frames().then(|| Self::growth(request))
    }

    fn may_batch(&self, request: &Request) -> bool {
        is_simple_write(&request.command)
    }

    fn on_action(core: &mut Core, action: KvAction) {
        match action {
            KvAction::Lease { group, token, lease, renew } => {
                core.begin_query(group, token, LeaseQuery::new([lease].into(), renew))
            }
            KvAction::Renew { group, token, leases } => {
                core.begin_query(group, token, LeaseQuery::new(leases, true))
            }
            KvAction::Propose(unproposed) => submit(core, unproposed),
            KvAction::Fence { group, token, alarm } => admission::fence(core, group, token, alarm),
            KvAction::DeletionCounted(counting) => deletions::counted(core, *counting),
            KvAction::SetWallOffset(offset_ms) => core.extension.wall_offset_ms = offset_ms,
        }
    }

    fn on_message(core: &mut Core, from: NodeId, message: &Bytes) {
        leases::message_received(core, from, message);
    }

    fn dispatch_query(core: &mut Core, seq: u64) {
        leases::dispatch(core, seq);
    }

    fn on_read(core: &mut Core, group: GroupId, reader: LeaseReader, is_confirmed: bool) {
        match is_confirmed {
            true => leases::confirmed(core, group, reader),
            false => leases::read_failed(core, group, reader),
        }
    }

    fn on_request_ended(&mut self, seq: u64) {
        self.deletions.forget(seq);
    }

    fn on_tick(core: &mut Core) {
        leases::retry(core);
    }

    fn on_scan(core: &mut Core, group: GroupId) {
        leases::forget_outdated_times(core, group);
        leases::expire(core, group);
        leases::checkpoint(core, group);
        compactor::compact_history(core, group);
    }

    fn has_timers(group: &KvGroup, is_leader: bool) -> bool {
        let has_history =
            |compactor: &Compactor| compactor.has_work(group.revision, group.compacted);
        is_leader && !group.leases.is_empty() || group.compactor.as_ref().is_some_and(has_history)
    }

    fn on_leadership(core: &mut Core, group: GroupId, is_leader: bool) {
        leases::leadership_changed(core, group, is_leader);
    }

    fn on_transfer(core: &mut Core, group: GroupId, to: Option<NodeId>) {
        leases::transfer_changed(core, group, to);
    }

    fn on_changes(core: &mut Core, group: GroupId, changes: Changes, is_snapshot: bool) {
        let now = core.now_ms();
        let entry = core.group_mut(group);
        let applied = entry.applied();
        let state = &mut entry.extension;
        (state.revision, state.compacted) = (changes.revision, changes.compact_revision);
        state.skipped = changes.skipped;
        let has_lease_changes = !changes.lease_changes.is_empty();
        state.leases.apply(changes.lease_changes, applied, is_snapshot, now);
        if let Some(done) =
            state.compactor.as_mut().and_then(|compactor| compactor.compacted(now, state.compacted))
        {
            core.emit(Effect::Extension(KvEffect::AutoCompaction(group, done)));
        }
        if has_lease_changes {
            leases::unblock(core, group);
        }
    }

    fn on_progress(core: &mut Core, group: GroupId) {
        leases::start_timers(core, group);
        leases::retry_in_new_term(core, group);
        leases::continue_expiry(core, group);
    }

    fn alarm_command(member: NodeId, kind: AlarmKind, is_raised: bool) -> Option<Request> {
        let action = if is_raised { AlarmAction::Activate } else { AlarmAction::Deactivate };
        Some(Command::Alarm(AlarmRequest { action, member, kind: Some(kind) }).into())
    }
}

#[cfg(any(test, feature = "inside"))]
impl KvGroup {
    /// Returns the keyspace's lease timers, for the simulator to check.
    pub fn lessor(&self) -> &crate::lessor::Lessor {
        &self.leases.lessor
    }
}
