//! All Raft replicas of one node, driven together. The effects of all groups are collected in one
//! `HostOutput`, and everything that must be durable in one WAL batch.
//!
//! The host enforces these rules, so that a replica need not know about other replicas or the disk:
//! - One batch is in flight at a time, while the next one forms. If anything is waiting for the
//!   next batch, it is *urgent*, and is written as soon as no batch is in flight.
//! - A message that depends on durable state is sent only once the batch with that state is
//!   persisted. A message to this node itself waits in the same way, and is then stepped.
//! - New commit indexes and log trims need not be durable at once. A batch that holds only those
//!   waits for a timer (`LAZY_TICKS`), unless it becomes urgent first.
//! - Committed entries are handed out for applying only once they are durable **on this node**. A
//!   checkpoint therefore never covers an entry that the local WAL might still lose.
//! - A configuration change is handed out only once a commit index that covers it is durable on
//!   this node, so that commit index does not wait for the timer. Applying the change may cause a
//!   removed member to shut down. If this node then lost the commit index in a power failure, it
//!   would wait forever for a quorum of the old configuration.
//! - A message never creates a replica.
//! - An iteration visits only the groups that had input, however many groups there are.
//! - A quiesced group gets no ticks, and is woken before it is given any work.

mod prefetch;

pub(crate) use prefetch::PREFETCH_GROUPS;

use super::evicting_map::{Evictable, EvictingMap};
use super::liveness::Liveness;
use super::output::{
    ApplyJob, BatchId, HostOutput, InstallWanted, LogRead, SoftState, Stepped, WalBatch,
};
use super::trim::LogSizes;
use crate::types::{
    ConfChange, Entry, EntryKind, GroupId, HardState, LogIndex, Message, MessageBody, NodeId, Term,
};
use quorate_raft::probes::probe;
use quorate_raft::{Config, Effect, Effects, EvictedReplica, Input, Replica};
use quorate_storage::types::map::{Map, Set};
use quorate_storage::wal::{Batch, Record};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Number of ticks after which a WAL batch is written even though nothing waits for it. Such a
/// batch holds only commit indexes and log trims.
const LAZY_TICKS: u32 = 10;

/// How much of a Raft log to keep after its entries are checkpointed.
#[derive(Clone, Copy, Debug)]
pub struct TrimPolicy {
    /// Entries kept below the applied index for slow followers.
    pub keep_entries: u64,
    /// Maximum total bytes of the entries that are kept for slow followers. This limit takes
    /// precedence over `keep_entries`.
    pub keep_bytes: u64,
    /// Minimum number of entries to trim at once. A smaller trim is not worth a WAL record.
    pub step_entries: u64,
}

#[derive(Debug)]
struct Slot {
    replica: Replica,
    /// Committed entries, in log order, that are not yet handed out for applying because they are
    /// not yet durable on this node.
    waiting: VecDeque<Entry>,
    /// All entries up to this index are synced in the WAL. It decreases when the log's suffix is
    /// replaced.
    durable: LogIndex,
    /// The commit index that is durable in the WAL.
    durable_commit: LogIndex,
    /// The lowest index after which the Raft log was written to since the last WAL batch was handed
    /// over for writing. If that batch has entries after this index, they have since been replaced,
    /// and must not count as durable when the batch is persisted.
    cut: Option<LogIndex>,
    /// Whether this group's messages must wait for the next WAL batch, the one that is still
    /// collecting records.
    forming: bool,
    /// Whether this group's messages must wait for the WAL batch that is being written.
    in_flight: bool,
    /// Position of the group's hard state record in `Forming::records`, the next WAL batch, if it
    /// has one. `append_at` is likewise the position of the group's latest append record.
    hard_at: Option<usize>,
    append_at: Option<usize>,
    /// The hard state last sent to the WAL, used to distinguish a new term or vote from a new
    /// commit index.
    hard: HardState,
    sizes: LogSizes,
    /// The number of ticks since the group last had work, or `None` while it is quiesced.
    idle_ticks: Option<u32>,
    /// The group's position in `Host::stepped`, unless that has another group there.
    stepped_at: usize,
}

#[derive(Debug)]
struct EvictedSlot {
    config: Arc<Config>,
    replica: EvictedReplica,
    sizes: Option<Box<LogSizes>>,
}

impl Evictable for Slot {
    type Evicted = EvictedSlot;
    fn load(group: GroupId, evicted: &EvictedSlot) -> Slot {
        let replica = Replica::load(Config { group, ..*evicted.config }, &evicted.replica);
        Slot::new(
            replica.hard_state(),
            replica,
            evicted.sizes.as_deref().cloned().unwrap_or_default(),
        )
    }
}

#[derive(Debug, Default)]
struct Forming {
    records: Vec<Record>,
    /// Whether anything is waiting for this batch, so that it must be written as soon as possible.
    urgent: bool,
    held: Vec<Message>,
    /// What this batch makes durable for each group. The `Slot` (per-replica state) of each of
    /// these groups is updated when the batch is sealed, and again when it is persisted.
    parts: Map<GroupId, GroupPart>,
}

/// One group's share of a WAL batch: the end of its Raft log and its commit index, which become
/// durable with the batch.
#[derive(Clone, Copy, Debug, Default)]
struct GroupPart {
    end: Option<LogEnd>,
    commit: LogIndex,
}

/// The last entry of a group's Raft log once a WAL batch is written.
#[derive(Clone, Copy, Debug)]
struct LogEnd {
    term: Term,
    index: LogIndex,
    /// True if the WAL batch appends this entry. False if it restarts the log after this entry, as
    /// when a Raft snapshot is installed.
    appended: bool,
}

#[derive(Debug)]
struct InFlight {
    id: BatchId,
    held: Vec<Message>,
    /// What the batch makes durable for each group. Sorted by group, so that the replicas are
    /// notified in a deterministic order.
    parts: Vec<(GroupId, GroupPart)>,
}

/// Drives all Raft replicas of one node, and batches their WAL writes. The module documentation
/// lists its rules.
#[derive(Debug)]
pub struct Host {
    node: NodeId,
    slots: EvictingMap<Slot>,
    /// The groups that are not quiesced.
    awake: Set<GroupId>,
    /// How long each peer has been silent.
    pub silence: Liveness,
    effects: Effects,
    forming: Forming,
    in_flight: Option<InFlight>,
    last_batch: BatchId,
    /// The latest WAL batch that contains a `drop_log` record. `None` once that batch is persisted.
    dropping: Option<BatchId>,
    /// The groups that were stepped since the last `take_stepped`.
    stepped: Vec<(GroupId, Stepped)>,
    /// The groups with committed entries that are not yet handed out for applying.
    waiting: BTreeSet<GroupId>,
    lazy_ticks: u32,
    turn: HostOutput,
    policy: TrimPolicy,
    /// Number of Raft messages that `drain` has returned for sending.
    messages_out: u64,
}

impl Host {
    /// Creates a host without replicas. A peer counts as absent after `election_ticks` of silence.
    pub fn new(node: NodeId, policy: TrimPolicy, election_ticks: u32) -> Host {
        Host {
            node,
            slots: EvictingMap::default(),
            awake: Set::default(),
            silence: Liveness::new(election_ticks),
            effects: Effects::default(),
            forming: Forming::default(),
            in_flight: None,
            last_batch: BatchId(0),
            dropping: None,
            stepped: Vec::new(),
            waiting: BTreeSet::new(),
            lazy_ticks: 0,
            turn: HostOutput::default(),
            policy,
            messages_out: 0,
        }
    }

    /// Adds this node's replica of an existing group, from its recovered log and state machine.
    pub fn add(&mut self, config: Config, boot: quorate_raft::Boot) {
        let group = config.group;
        let mut sizes = LogSizes::default();
        for entry in &boot.tail {
            sizes.append(entry.index, entry.cost() as u64);
        }
        self.awake.insert(group);
        let slot = Slot::new(boot.hard, Replica::new(config, boot), sizes);
        let mut slot = Slot { idle_ticks: Some(0), ..slot };
        slot.note_step(group, &mut self.stepped);
        self.slots.insert(group, slot);
    }

    /// Adds a newly created replica, and queues its initial state for the WAL. Until that is
    /// persisted, the host holds back the replica's messages that depend on durable state, such as
    /// votes.
    pub fn create(&mut self, config: Config, boot: quorate_raft::Boot) {
        let (group, hard, (index, term)) = (config.group, boot.hard, boot.start);
        self.add(config, boot);
        let slot = self.slots.get_mut(&group).expect("the group was just added");
        slot.forming = true;
        slot.hard_at = Some(self.forming.records.len());
        self.forming.parts.entry(group).or_default();
        self.forming.records.push(Record::HardState { group, hard });
        self.forming.records.push(Record::LogStart { group, index, term });
        self.forming.urgent = true;
    }

    /// Removes a replica, and discards its pending messages and apply jobs. Its log stays in the
    /// WAL until `drop_log`.
    pub fn remove(&mut self, group: GroupId) {
        if self.slots.remove(&group).is_none() {
            return;
        }
        self.turn.forget(group);
        self.awake.remove(&group);
        self.forming.held.retain(|message| message.group != group);
        self.forming.parts.remove(&group);
        self.waiting.remove(&group);
        if let Some(batch) = &mut self.in_flight {
            batch.held.retain(|message| message.group != group);
            batch.parts.retain(|(other, _)| *other != group);
        }
    }

    /// Drops the log of a removed group from the WAL. The group must no longer be in any
    /// checkpoint.
    pub fn drop_log(&mut self, group: GroupId) {
        probe("raft/log-dropped");
        assert!(!self.slots.contains_key(&group), "group {group} still has a replica");
        self.forming.records.push(Record::DropGroup { group });
        self.forming.urgent = true;
        self.dropping = Some(BatchId(self.last_batch.0 + 1));
    }

    /// Returns whether a `drop_log` is not yet durable, so that a crash could bring the log back.
    pub fn is_dropping(&self) -> bool {
        self.dropping.is_some()
    }

    /// Returns all groups with a replica on this node, in ascending order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.slots.keys().copied()
    }

    /// Returns this node's replica of the group, loading it if it is evicted.
    pub fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.slots.get(&group).map(|slot| &slot.replica)
    }

    /// Returns the number of Raft messages that `drain` has returned for sending.
    #[cfg(any(test, feature = "inside"))]
    pub fn messages_out(&self) -> u64 {
        self.messages_out
    }

    /// Returns the groups that are not quiesced, in ascending order.
    pub fn awake(&self) -> Vec<GroupId> {
        let mut awake: Vec<GroupId> = self.awake.iter().copied().collect();
        awake.sort_unstable();
        awake
    }
    /// Returns the number of groups that are not quiesced.
    pub fn awake_count(&self) -> usize {
        self.awake.len()
    }
    /// Returns whether the group has a replica on this node and is not quiesced.
    pub fn is_awake(&self, group: GroupId) -> bool {
        self.awake.contains(&group)
    }
    /// Returns for how many ticks a group has had no work except heartbeats. The group must be
    /// awake.
    pub fn idle_ticks(&self, group: GroupId) -> u32 {
        self.slots[&group].idle_ticks.expect("the group is awake")
    }

    /// Returns whether the group has nothing left to persist, to apply, or to send. Peers that have
    /// been silent for an election timeout are ignored.
    pub fn is_quiet(&self, group: GroupId) -> bool {
        let slot = &self.slots[&group];
        !slot.forming && !slot.in_flight && slot.replica.is_quiet(|id| self.silence.is_present(id))
    }

    /// Quiesces a group, which stops its ticks. Panics unless `is_quiet` is true.
    pub fn quiesce(&mut self, group: GroupId) {
        assert!(self.is_quiet(group), "group {group} quiesces with work in progress");
        self.step(group, Input::Rest);
        let slot = self.slot(group);
        slot.waiting.shrink_to_fit();
        slot.idle_ticks = None;
        self.awake.remove(&group);
    }

    /// Replaces each quiesced replica with a compact form, provided that its whole log and its
    /// commit index are durable. To save memory, the evicted replicas share one `config`, and keep
    /// only their own random seeds.
    pub fn evict(&mut self, config: Config) {
        let (config, mut voters) = (Arc::new(config), Arc::default());
        self.awake.shrink_to(2 * self.awake.len());
        self.stepped.shrink_to(2 * self.awake.len());
        self.slots.evict(|_, slot| {
            let last = slot.replica.last();
            if slot.idle_ticks.is_some() || (slot.durable, slot.durable_commit) != (last, last) {
                return None;
            }
            let replica = slot.replica.evict(&mut voters)?;
            let sizes = (!slot.sizes.is_small()).then(|| Box::new(slot.sizes.clone()));
            Some(EvictedSlot { config: config.clone(), replica, sizes })
        });
    }

    /// Wakes the group if it is quiesced, and resets its idle time. Does nothing without a local
    /// replica.
    pub fn wake(&mut self, group: GroupId) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        if slot.idle_ticks.replace(0).is_none() {
            self.awake.insert(group);
            let silent_ticks = self.silence.ticks(slot.replica.leader());
            self.step(group, Input::Wake { silent_ticks });
        }
    }

    /// Ticks one group, which must be awake.
    pub fn tick_group(&mut self, group: GroupId) {
        let idle_ticks = self.slots.get_mut(&group).and_then(|slot| slot.idle_ticks.as_mut());
        let idle_ticks = idle_ticks.expect("a quiesced group gets no ticks");
        *idle_ticks = idle_ticks.saturating_add(1);
        self.step(group, Input::Tick);
    }

    /// Ticks the timer that flushes non-urgent WAL records, which all groups share.
    pub fn tick(&mut self) {
        if !self.forming.records.is_empty() && !self.forming.urgent {
            self.lazy_ticks += 1;
            self.forming.urgent = self.lazy_ticks >= LAZY_TICKS;
        }
    }

    /// Steps a message from another node. The caller must have verified the sender.
    pub fn receive(&mut self, message: Message) {
        if message.to == self.node && message.from != self.node {
            self.step(message.group, Input::Message(message));
        }
    }

    /// Steps one group, if this node has a replica of it.
    pub fn step(&mut self, group: GroupId, input: Input) {
        if is_work(&input) {
            self.wake(group);
        }
        let Some(slot) = self.slots.get_mut(&group) else { return };
        if let Input::SnapshotInstalled { meta } = &input {
            slot.waiting.retain(|entry| entry.index > meta.index);
        }
        let may_be_routine = matches!(input, Input::Tick | Input::Message(_));
        let mut effects = std::mem::take(&mut self.effects);
        slot.replica.step(input, &mut effects);
        if !may_be_routine || effects.iter().any(|effect| !matches!(effect, Effect::Send(_))) {
            slot.note_step(group, &mut self.stepped);
        }
        for effect in effects.drain() {
            self.perform(group, effect);
        }
        self.effects = effects;
    }

    /// Wakes a group, runs `call` on its replica, and carries out the resulting effects. Use it for
    /// operations that have no `Input` variant, such as marking an entry as damaged. Panics if this
    /// node has no replica of the group.
    pub fn with_replica<R>(
        &mut self,
        group: GroupId,
        call: impl FnOnce(&mut Replica, &mut Effects) -> R,
    ) -> R {
        self.wake(group);
        let mut effects = Effects::new();
        let slot = self.slots.get_mut(&group).expect("this node has a replica of the group");
        let result = call(&mut slot.replica, &mut effects);
        slot.note_step(group, &mut self.stepped);
        effects.drain().for_each(|effect| self.perform(group, effect));
        result
    }

    /// Returns whether the batch that is still collecting records has entries or a vote of the
    /// group.
    pub fn has_unsealed_writes(&self, group: GroupId) -> bool {
        self.slots[&group].forming
    }

    /// Truncates the group's Raft log, starting with the damaged entry at `from`. The caller must
    /// truncate the log in the WAL too, before the next WAL batch is written. That batch must not
    /// yet contain any of the group's entries.
    pub fn discard_damaged(&mut self, group: GroupId, from: LogIndex) {
        assert!(!self.has_unsealed_writes(group), "group {group}: a write would follow the cut");
        self.slot(group).cut_back(from.prev());
        self.with_replica(group, |replica, effects| replica.discard_damaged(from, effects));
    }

    /// Takes the groups whose Raft state may have changed since the last call. A tick or an
    /// incoming message does not count as a change if its only effect was to send messages.
    pub fn take_stepped(&mut self) -> BTreeMap<GroupId, Stepped> {
        // A replica that was created or loaded again is listed twice, and its last state wins.
        self.stepped.drain(..).collect()
    }

    /// Reports that a batch is written and synced, and releases the messages that waited for it.
    /// Batches must be reported in order.
    pub fn persisted(&mut self, id: BatchId) {
        let batch = self.in_flight.take().expect("a batch is reported persisted once");
        assert_eq!(batch.id, id, "batches are persisted in the order they were yielded");
        self.dropping.take_if(|dropping| *dropping == id);
        for (at, &(group, part)) in batch.parts.iter().enumerate() {
            if at % PREFETCH_GROUPS == 0 {
                self.prefetch(batch.parts[at..].iter().map(|(group, _)| *group));
            }
            let slot = self.slots.get_mut(&group).expect("a removed group is in no batch");
            slot.durable_commit = slot.durable_commit.max(part.commit);
            slot.in_flight = false;
            let cut = slot.cut.take();
            if let Some(end) = part.end {
                let kept = cut.map_or(end.index, |cut| cut.min(end.index));
                slot.durable = slot.durable.max(kept);
            }
            if let Some(LogEnd { term, index, appended: true }) = part.end {
                self.step(group, Input::Persisted { term, index });
            }
        }
        for message in batch.held {
            self.release(message);
        }
    }

    /// Reports that the entries up to `index` are applied. `confs` has the outcome of each
    /// configuration change among them.
    pub fn applied(
        &mut self,
        group: GroupId,
        index: LogIndex,
        confs: Vec<(LogIndex, Option<ConfChange>)>,
    ) {
        for (index, change) in confs {
            self.step(group, Input::ConfApplied { index, change });
        }
        // Raft's applied index may already be past `index`, if a snapshot was installed while these
        // entries were being applied.
        let behind = self.replica(group).is_some_and(|replica| replica.applied() < index);
        if behind {
            self.step(group, Input::Applied { index });
        }
    }

    /// Trims the group's Raft log up to `held`, the highest index that both of the store's
    /// checkpoints cover. Recent entries are kept for slow followers, as `TrimPolicy` specifies,
    /// unless `is_short` is set (for example, because disk space is short).
    pub fn trim(&mut self, group: GroupId, held: LogIndex, is_short: bool) {
        let policy = match is_short {
            true => TrimPolicy { keep_entries: 0, keep_bytes: 0, step_entries: 1 },
            false => self.policy,
        };
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let applied = slot.replica.applied();
        let by_entries = LogIndex(applied.0.saturating_sub(policy.keep_entries));
        let by_bytes = slot.sizes.index_with_at_most(policy.keep_bytes);
        // A damaged entry cannot be sent to a follower, so trim it as soon as the store's
        // checkpoints allow, even if the trim policy would keep it.
        let damaged = slot.replica.damaged_from(LogIndex::ZERO).map(|damage| damage.index);
        let damaged = damaged.take_while(|index| *index <= held.min(applied)).last();
        if damaged.is_some() {
            probe("repair/damaged-entry-trimmed");
        }
        let index =
            held.min(by_entries.max(by_bytes)).min(applied).max(damaged.unwrap_or_default());
        let first = slot.replica.log_start().0;
        if damaged.is_some() || index.0 >= first.0.saturating_add(policy.step_entries.max(1)) {
            slot.sizes.trim(index);
            self.step(group, Input::Trim { index });
        }
    }

    /// Takes all pending output except the WAL batch, which `seal` returns. The caller may handle
    /// the output and step replicas again before it calls `seal`. The resulting WAL records then
    /// join the same batch.
    pub fn drain(&mut self) -> Option<HostOutput> {
        let (turn, slots) = (&mut self.turn, &mut self.slots);
        self.waiting.retain(|&group| {
            let slot = slots.get_mut(&group).expect("a removed group has no waiting entries");
            let mut ready = slot.waiting.partition_point(|entry| entry.index <= slot.durable);
            let unsure = |entry: &Entry| {
                entry.kind == EntryKind::ConfChange && entry.index > slot.durable_commit
            };
            if let Some(at) = slot.waiting.iter().take(ready).position(unsure) {
                probe("raft/conf-change-waits-for-durable-commit");
                // A configuration change may be applied only once a commit index that covers it is
                // durable. That commit index may be in the batch that is still forming, so mark the
                // batch as urgent instead of letting it wait for the timer.
                self.forming.urgent |= !self.forming.records.is_empty();
                ready = at;
            }
            if ready > 0 {
                debug_assert!(
                    slot.waiting
                        .range(..ready)
                        .all(|it| it.index <= slot.durable_commit
                            || it.kind != EntryKind::ConfChange),
                    "group {group}: a configuration change is applied before its commit is durable"
                );
                turn.applies
                    .push(ApplyJob { group, entries: slot.waiting.drain(..ready).collect() });
            }
            !slot.waiting.is_empty()
        });
        self.messages_out += turn.messages.len() as u64;
        (!turn.is_empty()).then(|| std::mem::take(turn))
    }

    /// Closes the WAL batch that is collecting records, and returns it for writing. Returns `None`
    /// if another batch is in flight, or if the batch is not urgent yet (see `LAZY_TICKS`).
    pub fn seal(&mut self) -> Option<WalBatch> {
        self.check();
        if self.in_flight.is_some() || !self.forming.urgent {
            return None;
        }
        let Forming { records, held, parts, .. } = std::mem::take(&mut self.forming);
        // The next batch is likely to be as large as this one.
        self.forming.parts.reserve(parts.len());
        let mut parts: Vec<_> = parts.into_iter().collect();
        parts.sort_unstable_by_key(|(group, _)| *group);
        self.lazy_ticks = 0;
        self.last_batch = BatchId(self.last_batch.0 + 1);
        for (group, _) in &parts {
            let slot = self.slots.get_mut(group).expect("a removed group is in no batch");
            slot.in_flight = slot.forming;
            slot.forming = false;
            slot.cut = None;
            slot.hard_at = None;
            slot.append_at = None;
        }
        let id = self.last_batch;
        self.in_flight = Some(InFlight { id, held, parts });
        Some(WalBatch { id, batch: Batch { records } })
    }

    /// Asserts the invariants that hold at the end of every iteration. Release builds check only
    /// the groups with pending WAL records or entries to apply. Debug builds check all loaded
    /// groups.
    fn check(&self) {
        let due: &mut dyn Iterator<Item = &GroupId> = match cfg!(debug_assertions) {
            true => &mut self.slots.loaded().map(|(group, _)| group),
            false => &mut self.forming.parts.keys().chain(&self.waiting),
        };
        for group in due {
            let slot = &self.slots[group];
            let replica = &slot.replica;
            assert!(slot.durable <= replica.last(), "group {group}: durable beyond the log's end");
            assert!(
                slot.durable_commit <= replica.commit(),
                "group {group}: a commit was forgotten"
            );
            assert!(
                !slot.in_flight || self.in_flight.is_some(),
                "group {group} waits for no batch"
            );
            assert!(!slot.forming || self.forming.urgent, "group {group} waits for a lazy batch");
            let (Some(first), Some(last)) = (slot.waiting.front(), slot.waiting.back()) else {
                continue;
            };
            assert!(first.index > replica.applied(), "group {group}: applied, and still waiting");
            let count = last.index.0 - first.index.0 + 1;
            assert_eq!(count, slot.waiting.len() as u64, "group {group}: a hole before apply");
            assert!(last.index <= replica.commit(), "group {group}: to be applied, not committed");
        }
    }

    fn perform(&mut self, group: GroupId, effect: Effect) {
        match effect {
            Effect::SaveHardState(hard) => self.save_hard_state(group, hard),
            Effect::Append(entries) => self.append(group, entries),
            Effect::LogStart { index, term } => self.start_log(group, index, term),
            Effect::Trim { index, term } => {
                self.forming.records.push(Record::Trim { group, index, term });
            }
            Effect::Send(message) => self.send(message),
            Effect::SendOncePersisted(message) => self.send_once_persisted(group, message),
            Effect::ReadEntries { purpose, from, to, bytes_max } => {
                self.turn.log_reads.push(LogRead { group, purpose, from, to, bytes_max });
            }
            Effect::Apply(entries) => {
                self.waiting.insert(group);
                self.slot(group).waiting.extend(entries);
            }
            Effect::ReadReady { context, index } => {
                self.turn.reads_ready.push((group, context, index));
            }
            Effect::ReadDropped { context } => self.turn.reads_dropped.push((group, context)),
            Effect::ProposalsDropped { data, reason } => {
                self.turn.dropped.push((group, data, reason));
            }
            Effect::ConfChangeDropped { change, reason } => {
                self.turn.conf_dropped.push((group, change, reason));
            }
            Effect::MakeSnapshot { to } => {
                self.turn.snapshots_wanted.push((group, to));
            }
            Effect::InstallSnapshot { from, meta } => {
                self.turn.installs_wanted.push(InstallWanted { group, from, meta });
            }
            Effect::SoftState { leader, role, term } => {
                // The leader, role or term changed, so mark the group as awake. It may still be
                // quiesced here, because a heartbeat reply does not wake a group but can carry a
                // newer term.
                self.slot(group).idle_ticks = Some(0);
                self.awake.insert(group);
                self.turn.soft.push(SoftState { group, leader, role, term });
            }
            Effect::Conf(conf) => self.turn.confs.push((group, conf)),
            Effect::Note(note) => self.turn.notes.push((group, note)),
        }
    }

    fn slot(&mut self, group: GroupId) -> &mut Slot {
        self.slots.get_mut(&group).expect("effects come from groups of this host")
    }

    fn save_hard_state(&mut self, group: GroupId, hard: HardState) {
        let slot = self.slots.get_mut(&group).expect("effects come from groups of this host");
        let before = slot.hard;
        assert!(hard.term >= before.term, "group {group}: the term falls");
        let must_be_durable = (hard.term, hard.vote) != (before.term, before.vote);
        slot.hard = hard;
        self.forming.parts.entry(group).or_default().commit = hard.commit;
        if must_be_durable {
            slot.forming = true;
            self.forming.urgent = true;
        }
        match slot.hard_at {
            // A batch is atomic, so only its latest hard state matters.
            Some(at) => self.forming.records[at] = Record::HardState { group, hard },
            None => {
                slot.hard_at = Some(self.forming.records.len());
                self.forming.records.push(Record::HardState { group, hard });
            }
        }
    }

    fn append(&mut self, group: GroupId, mut entries: Vec<Entry>) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        let end = LogEnd { term: last.term, index: last.index, appended: true };
        let first = first.index;
        let slot = self.slots.get_mut(&group).expect("effects come from groups of this host");
        slot.cut_back(first.prev());
        for entry in &entries {
            slot.sizes.append(entry.index, entry.cost() as u64);
        }
        slot.forming = true;
        self.forming.urgent = true;
        let before = self.forming.parts.entry(group).or_default().end.replace(end);
        let continues = before.is_some_and(|before| before.index.next() == first);
        if let (true, Some(at)) = (continues, slot.append_at)
            && let Record::Append { entries: before, .. } = &mut self.forming.records[at]
        {
            before.append(&mut entries);
            return;
        }
        slot.append_at = Some(self.forming.records.len());
        self.forming.records.push(Record::Append { group, entries });
    }

    fn start_log(&mut self, group: GroupId, index: LogIndex, term: Term) {
        let slot = self.slots.get_mut(&group).expect("effects come from groups of this host");
        slot.cut_back(index);
        slot.sizes.restart();
        slot.append_at = None;
        slot.forming = true;
        self.forming.urgent = true;
        let end = LogEnd { term, index, appended: false };
        self.forming.parts.entry(group).or_default().end = Some(end);
        self.forming.records.push(Record::LogStart { group, index, term });
    }

    fn send(&mut self, message: Message) {
        assert_ne!(message.to, self.node, "a message to this node must wait for its own disk");
        self.turn.messages.push(message);
    }

    fn send_once_persisted(&mut self, group: GroupId, message: Message) {
        let &mut Slot { forming, in_flight, .. } = self.slot(group);
        if forming {
            self.forming.held.push(message);
        } else if in_flight {
            let batch = self.in_flight.as_mut().expect("the group says a batch is in flight");
            batch.held.push(message);
        } else {
            self.release(message);
        }
    }

    /// Sends a message that no longer has to wait for the WAL.
    fn release(&mut self, message: Message) {
        if message.to == self.node {
            // A candidate votes for itself by a message, so that the vote counts only once it is
            // durable. That happens at most once per term, so this recursion through `step` is
            // bounded.
            let group = message.group;
            self.step(group, Input::Message(message));
        } else {
            self.turn.messages.push(message);
        }
    }
}

/// Returns whether an input counts as work, which wakes a quiesced group and resets its idle time.
/// Ticks, log trims and heartbeat replies, for example, do not count.
fn is_work(input: &Input) -> bool {
    match input {
        Input::Tick | Input::Rest | Input::Wake { .. } => false,
        Input::Trim { .. } | Input::Unreachable(_) => false,
        Input::Message(message) => !matches!(message.body, MessageBody::HeartbeatReply { .. }),
        _ => true,
    }
}

impl Slot {
    /// Creates the host's state for a replica whose hard state, `hard`, and whole log are durable.
    fn new(hard: HardState, replica: Replica, sizes: LogSizes) -> Slot {
        Slot {
            durable: replica.last(),
            replica,
            waiting: VecDeque::new(),
            durable_commit: hard.commit,
            cut: None,
            forming: false,
            in_flight: false,
            hard_at: None,
            append_at: None,
            hard,
            sizes,
            idle_ticks: None,
            stepped_at: usize::MAX,
        }
    }

    /// Records the replica's state in `stepped`, the list for `Host::take_stepped`.
    fn note_step(&mut self, group: GroupId, stepped: &mut Vec<(GroupId, Stepped)>) {
        let now =
            Stepped { commit: self.replica.commit(), leads_alone: self.replica.leads_alone() };
        match stepped.get_mut(self.stepped_at) {
            Some((listed, state)) if *listed == group => *state = now,
            _ => {
                self.stepped_at = stepped.len();
                stepped.push((group, now));
            }
        }
    }

    /// Records that the log was truncated after `index`. Later entries are not durable until they
    /// are written again.
    fn cut_back(&mut self, index: LogIndex) {
        self.durable = self.durable.min(index);
        self.cut = Some(self.cut.map_or(index, |cut| cut.min(index)));
        self.sizes.truncate(index);
    }
}

#[cfg(test)]
mod tests;
