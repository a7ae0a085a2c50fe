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
//! - Committed entries are handed out for applying once they are durable **on this node**, or
//!   *early* if the caller allows that. It must then keep its checkpoints behind the WAL.
//! - A configuration change is handed out only once a commit index that covers it is durable on
//!   this node, so that commit index does not wait for the timer. Applying the change may cause a
//!   removed member to shut down. If this node then lost the commit index in a power failure, it
//!   would wait forever for a quorum of the old configuration.
//! - A message never creates a replica.
//! - An iteration visits only the groups that had input, however many groups there are.
//! - A quiesced group gets no ticks, and is woken before it is given any work.

mod batch;
mod slot;
mod step;
mod ticks;

use super::evicting_map::EvictingMap;
use super::liveness::Liveness;
use super::output::{BatchId, HostOutput, Stepped};
use super::trim::LogSizes;
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::{ConfChange, GroupId, LogIndex, Message, NodeId};
use batch::{Forming, InFlight};
use quorate_raft::probes::probe;
use quorate_raft::{Config, Effects, Input, Replica};
use quorate_storage::types::map::Map;
use quorate_storage::wal::Record;
use slot::{EvictedSlot, Slot};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How much of a Raft log to keep after its entries are checkpointed.
#[derive(Clone, Copy, Debug)]
pub struct TrimPolicy {
    /// Entries kept below the applied index for slow followers.
    pub keep_entries: u64,
    /// Maximum total bytes of those entries, which the awake groups share equally. This limit takes
    /// precedence over `keep_entries`.
    pub keep_bytes: u64,
    /// Minimum number of entries to trim at once, while the log is within `keep_bytes`. A smaller trim is
    /// not worth a WAL record.
    pub step_entries: u64,
    /// What all logs together may keep beyond that (`core::trim::budget`).
    pub budget_bytes: u64,
    pub catch_up: CatchUp,
}

/// For how long a log keeps more than `TrimPolicy::keep_entries` for a follower that needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    Never,
    /// Beyond that, a snapshot is cheaper.
    WhileSmallerThanState,
    /// For states whose size the engine does not know.
    WithinBudget,
}

/// Drives all Raft replicas of one node, and batches their WAL writes. The module documentation
/// lists its rules.
#[derive(Debug)]
pub struct Host {
    node: NodeId,
    slots: EvictingMap<Slot>,
    /// The groups that are not quiesced, each with the number of the next tick that must visit it.
    awake: Map<GroupId, u64>,
    /// The number of the latest tick.
    ticks: u64,
    /// The groups for the next `take_stepped`.
    stepped: Vec<(GroupId, Stepped)>,
    /// Whether that also has the groups whose `Stepped` is the same as before.
    pub(crate) lists_every_step: bool,
    /// The groups with committed entries that are not yet handed out for applying.
    waiting: Vec<GroupId>,
    /// Empty between steps, and kept for its capacity.
    effects: Effects,
    output: HostOutput,
    /// How long each peer has been silent.
    pub silence: Liveness,
    forming: Forming,
    in_flight: Option<InFlight>,
    last_batch: BatchId,
    /// The latest WAL batch that contains a `drop_log` record. `None` once that batch is persisted.
    dropping: Option<BatchId>,
    lazy_ticks: u32,
    election_ticks: u32,
    /// Whether committed entries are handed out before this node has synced them.
    pub(crate) applies_early: bool,
    /// The latest WAL batch that has an entry which was handed out early.
    applied_batch: BatchId,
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
            awake: Map::default(),
            ticks: 0,
            stepped: Vec::new(),
            lists_every_step: false,
            waiting: Vec::new(),
            effects: Effects::new(),
            output: HostOutput::default(),
            forming: Forming::default(),
            silence: Liveness::new(election_ticks),
            in_flight: None,
            last_batch: BatchId(0),
            dropping: None,
            lazy_ticks: 0,
            election_ticks,
            applies_early: false,
            applied_batch: BatchId(0),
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
        self.awake.insert(group, 0);
        let slot = Slot::new(boot.hard, Replica::new(config, boot), sizes);
        let mut slot = Slot { idle_ticks: Some(0), ..slot };
        slot.note_step(group, &mut self.stepped, true);
        self.slots.insert(group, slot);
    }

    /// Adds a newly created replica, and queues its initial state for the WAL. Until that is
    /// persisted, the host holds back the replica's messages that depend on durable state, such as
    /// votes.
    pub fn create(&mut self, config: Config, boot: quorate_raft::Boot) {
        let group = config.group;
        let hard = boot.hard;
        let start = boot.start;
        self.add(config, boot);
        self.log_creation(group, hard, start);
    }

    /// Removes a replica, and discards its pending messages and apply jobs. Its log stays in the
    /// WAL until `drop_log`.
    pub fn remove(&mut self, group: GroupId) {
        if self.slots.remove(&group).is_some() {
            self.output.forget(group);
            self.awake.remove(&group);
            self.waiting.retain(|other| *other != group);
            self.forget_batches(group);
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
        sorted(self.slots.keys()).into_iter()
    }

    /// Returns this node's replica of the group, loading it if it is evicted.
    #[inline]
    pub fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.slots.get(&group).map(|slot| &slot.replica)
    }

    /// Returns whether this node has a replica of the group that passes a test. An evicted one stays
    /// evicted.
    pub fn peek(&self, group: GroupId, holds: impl FnOnce(&Replica) -> bool) -> bool {
        self.slots.peek(group, |slot| holds(&slot.replica)) == Some(true)
    }

    /// Returns the number of Raft messages that `drain` has returned for sending.
    #[cfg(any(test, feature = "inside"))]
    pub fn messages_out(&self) -> u64 {
        self.messages_out
    }

    /// Returns the groups that are not quiesced, in ascending order.
    pub fn awake(&self) -> Vec<GroupId> {
        sorted(self.awake.keys())
    }

    /// Returns the number of groups that are not quiesced.
    pub fn awake_count(&self) -> usize {
        self.awake.len()
    }

    /// Returns whether the group has a replica on this node and is not quiesced.
    pub fn is_awake(&self, group: GroupId) -> bool {
        self.awake.contains_key(&group)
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
        slot.deferred_ticks = 0..0;
        slot.idle_ticks = None;
        self.awake.remove(&group);
    }

    /// Replaces each quiesced replica with a compact form, provided that its whole log and its
    /// commit index are durable. To save memory, the evicted replicas share one `config`, and keep
    /// only their own random seeds.
    pub fn evict(&mut self, config: Config) {
        let config = Arc::new(config);
        let mut voters = Arc::default();
        self.awake.shrink_to(2 * self.awake.len());
        self.stepped.shrink_to(2 * self.awake.len());
        self.slots.evict(|_, slot| {
            let last = slot.replica.last();
            let is_durable = (slot.durable, slot.durable_commit) == (last, last);
            if slot.idle_ticks.is_some() || !is_durable || slot.part.is_some() {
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
        self.wake_for(group, false);
    }

    /// Like `wake`. See `Input::Wake` for `is_proposing`.
    pub(crate) fn wake_for(&mut self, group: GroupId, is_proposing: bool) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        slot.catch_up(self.ticks);
        if slot.idle_ticks.replace(0).is_none() {
            let silent_ticks = self.silence.ticks(slot.replica.leader());
            slot.is_leader_quiesced = true;
            self.awake.insert(group, 0);
            self.step(group, Input::Wake { silent_ticks, is_proposing });
        }
    }

    /// Steps a message from another node. The caller must have verified the sender.
    pub fn receive(&mut self, message: Message) {
        if message.to == self.node && message.from != self.node {
            let group = message.group;
            self.step(group, Input::Message(message));
            self.set_leader_quiesced(group, false);
        }
    }

    /// Records whether the leader of an awake group is known to be quiesced.
    pub(crate) fn set_leader_quiesced(&mut self, group: GroupId, is_quiesced: bool) {
        if let Some(slot) = self.slots.get_mut(&group) {
            slot.is_leader_quiesced = is_quiesced;
        }
    }

    /// Restarts a follower's election timer from the last message of its leader's node, if that leader
    /// is quiesced. Returns whether it did, which it does only once, because the replica may be gone.
    pub(crate) fn await_quiesced_leader(&mut self, group: GroupId) -> bool {
        let slot = self.slot(group);
        let was_quiesced = std::mem::take(&mut slot.is_leader_quiesced);
        let (leader, replica_ticks) = (slot.replica.leader(), slot.replica.leader_silent_ticks());

        let silent_ticks = self.silence.ticks(leader);
        let waits = was_quiesced && replica_ticks.is_some_and(|ticks| silent_ticks < ticks);
        if waits {
            self.step(group, Input::Wake { silent_ticks, is_proposing: false });
        }
        waits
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

    /// Takes the groups whose `Stepped` has changed since the last call. One that this node leads alone
    /// is listed after any step, except for a tick or a message whose only effect was to send messages.
    pub fn take_stepped(&mut self) -> BTreeMap<GroupId, Stepped> {
        // A replica that was created or loaded again is listed twice, and its last state wins.
        self.stepped.drain(..).collect()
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
        // Raft is already past `index` if a snapshot was installed while the entries were applied.
        if self.replica(group).is_some_and(|replica| replica.applied() < index) {
            self.step(group, Input::Applied { index });
            // There may be thousands of the other groups.
            if group != GroupId::ROOT {
                self.slot(group).replica.evict_applied_entries();
            }
        }
    }

    /// See `LogSizes::index_with_at_most`.
    pub(crate) fn index_with_at_most(&self, group: GroupId, bytes: u64) -> LogIndex {
        self.slots[&group].sizes.index_with_at_most(bytes)
    }

    /// See `LogSizes::bytes_after`.
    pub(crate) fn bytes_after(&self, group: GroupId, index: LogIndex) -> u64 {
        self.slots[&group].sizes.bytes_after(index)
    }

    /// Trims the group's Raft log up to `held`, the highest index that both of the store's
    /// checkpoints cover. Recent entries are kept for slow followers, as `TrimPolicy` specifies,
    /// unless `is_short` is set (for example, because disk space is short).
    pub fn trim(&mut self, group: GroupId, held: LogIndex, is_short: bool) {
        let policy = if is_short {
            TrimPolicy { keep_entries: 0, keep_bytes: 0, step_entries: 1, ..self.policy }
        } else {
            let keep_bytes = self.policy.keep_bytes / self.awake.len().max(1) as u64;
            TrimPolicy { keep_bytes, ..self.policy }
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
        let is_too_large = by_bytes > first;
        let step = if is_too_large { 1 } else { policy.step_entries.max(1) };
        if damaged.is_some() || index.0 >= first.0.saturating_add(step) {
            slot.sizes.trim(index);
            self.step(group, Input::Trim { index });
        }
    }

    /// Takes all pending output except the WAL batch, which `seal` returns. The caller may handle
    /// the output and step replicas again before it calls `seal`. The resulting WAL records then
    /// join the same batch.
    pub fn drain(&mut self) -> Option<HostOutput> {
        self.hand_out_committed();
        self.check();
        self.messages_out += self.output.messages.len() as u64;
        (!self.output.is_empty()).then(|| std::mem::take(&mut self.output))
    }

    /// Takes back the emptied list of messages from `drain`, before any further step.
    pub(crate) fn reuse(&mut self, mut messages: Vec<Message>) {
        debug_assert!(messages.is_empty() && self.output.messages.is_empty());
        messages.shrink_to(QUEUE_CAPACITY_KEPT + 2 * self.awake.len());
        self.output.messages = messages;
    }
}

fn sorted<'a>(groups: impl Iterator<Item = &'a GroupId>) -> Vec<GroupId> {
    let mut groups: Vec<GroupId> = groups.copied().collect();
    groups.sort_unstable();
    groups
}

#[cfg(test)]
mod tests;
