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
//!
//! The groups are divided among `SHARDS` shards. Frequent inputs wait in their shard's queue until the
//! iteration ends, so that the driver can run the shards on several threads (`Host::lend`). Any other
//! change first runs its shard's queue, so each group gets its inputs in the order of the calls. The
//! number of shards is fixed, and the output is therefore the same with any number of threads.

mod prefetch;
mod shard;
mod slot;

pub(crate) use prefetch::PREFETCH_GROUPS;

use super::liveness::Liveness;
use super::output::{BatchId, HostOutput, Stepped, WalBatch};
use super::trim::LogSizes;
use crate::types::limits::RAFT_THREADS_MAX;
use crate::types::{ConfChange, GroupId, LogIndex, Message, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::{Config, Effects, Input, Replica};
use quorate_storage::wal::{Batch, Record};
use shard::{Queued, Shard, is_work};
use slot::{EvictedSlot, Slot};
use std::collections::BTreeMap;
use std::sync::Arc;

const SHARDS: usize = RAFT_THREADS_MAX;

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

/// The replicas of some groups with their queued inputs, borrowed from the host.
#[doc(hidden)]
#[derive(Debug)]
pub struct LentShard {
    number: usize,
    shard: Box<Shard>,
}

impl LentShard {
    /// Steps the replicas. Their output stays in the shard until the host has it back.
    pub fn run(&mut self) {
        self.shard.finish();
    }
}

/// Drives all Raft replicas of one node, and batches their WAL writes. The module documentation
/// lists its rules.
#[derive(Debug)]
pub struct Host {
    node: NodeId,
    /// `None` while the shard is lent.
    shards: [Option<Box<Shard>>; SHARDS],
    /// How long each peer has been silent.
    pub silence: Liveness,
    in_flight: Option<BatchId>,
    last_batch: BatchId,
    /// The latest WAL batch that contains a `drop_log` record. `None` once that batch is persisted.
    dropping: Option<BatchId>,
    lazy_ticks: u32,
    policy: TrimPolicy,
    /// Number of Raft messages that `drain` has returned for sending.
    messages_out: u64,
}

/// Group IDs are consecutive, so this spreads the groups evenly.
fn shard_number(group: GroupId) -> usize {
    group.0 as usize % SHARDS
}

const IS_LENT: &str = "the host is not used while a shard is lent";

impl Host {
    /// Creates a host without replicas. A peer counts as absent after `election_ticks` of silence.
    pub fn new(node: NodeId, policy: TrimPolicy, election_ticks: u32) -> Host {
        Host {
            node,
            shards: std::array::from_fn(|_| Some(Box::new(Shard::new(node)))),
            silence: Liveness::new(election_ticks),
            in_flight: None,
            last_batch: BatchId(0),
            dropping: None,
            lazy_ticks: 0,
            policy,
            messages_out: 0,
        }
    }

    fn shards(&self) -> impl Iterator<Item = &Shard> + Clone {
        self.shards.iter().map(|shard| shard.as_deref().expect(IS_LENT))
    }

    fn shards_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.shards.iter_mut().map(|shard| shard.as_deref_mut().expect(IS_LENT))
    }

    #[inline]
    fn shard(&self, group: GroupId) -> &Shard {
        self.shards[shard_number(group)].as_deref().expect(IS_LENT)
    }

    /// Returns the group's shard for a change that must follow the queued inputs.
    #[inline]
    fn shard_mut(&mut self, group: GroupId) -> &mut Shard {
        let shard = self.shards[shard_number(group)].as_deref_mut().expect(IS_LENT);
        shard.run();
        shard.has_changed = true;
        shard
    }

    #[inline]
    fn push(&mut self, group: GroupId, queued: Queued) {
        self.shards[shard_number(group)].as_deref_mut().expect(IS_LENT).queue.push(queued);
    }

    /// Adds this node's replica of an existing group, from its recovered log and state machine.
    pub fn add(&mut self, config: Config, boot: quorate_raft::Boot) {
        let group = config.group;
        let mut sizes = LogSizes::default();
        for entry in &boot.tail {
            sizes.append(entry.index, entry.cost() as u64);
        }
        let shard = self.shard_mut(group);
        shard.awake.insert(group);
        let slot = Slot::new(boot.hard, Replica::new(config, boot), sizes);
        let mut slot = Slot { idle_ticks: Some(0), ..slot };
        slot.note_step(group, &mut shard.stepped);
        shard.slots.insert(group, slot);
    }

    /// Adds a newly created replica, and queues its initial state for the WAL. Until that is
    /// persisted, the host holds back the replica's messages that depend on durable state, such as
    /// votes.
    pub fn create(&mut self, config: Config, boot: quorate_raft::Boot) {
        let (group, hard, start) = (config.group, boot.hard, boot.start);
        self.add(config, boot);
        self.shard_mut(group).log_creation(group, hard, start);
    }

    /// Removes a replica, and discards its pending messages and apply jobs. Its log stays in the
    /// WAL until `drop_log`.
    pub fn remove(&mut self, group: GroupId) {
        self.shard_mut(group).remove(group);
    }

    /// Drops the log of a removed group from the WAL. The group must no longer be in any
    /// checkpoint.
    pub fn drop_log(&mut self, group: GroupId) {
        probe("raft/log-dropped");
        let shard = self.shard_mut(group);
        assert!(!shard.slots.contains_key(&group), "group {group} still has a replica");
        shard.forming.records.push(Record::DropGroup { group });
        shard.forming.urgent = true;
        self.dropping = Some(BatchId(self.last_batch.0 + 1));
    }

    /// Returns whether a `drop_log` is not yet durable, so that a crash could bring the log back.
    pub fn is_dropping(&self) -> bool {
        self.dropping.is_some()
    }

    /// Returns all groups with a replica on this node, in ascending order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        sorted(self.shards().flat_map(|shard| shard.slots.keys())).into_iter()
    }

    /// Returns this node's replica of the group, loading it if it is evicted. It does not yet
    /// reflect queued inputs.
    pub fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.shard(group).slots.get(&group).map(|slot| &slot.replica)
    }

    /// Returns the number of Raft messages that `drain` has returned for sending.
    #[cfg(any(test, feature = "inside"))]
    pub fn messages_out(&self) -> u64 {
        self.messages_out
    }

    /// Returns the groups that are not quiesced, in ascending order.
    pub fn awake(&self) -> Vec<GroupId> {
        sorted(self.shards().flat_map(|shard| &shard.awake))
    }

    /// Returns the number of groups that are not quiesced.
    pub fn awake_count(&self) -> usize {
        self.shards().map(|shard| shard.awake.len()).sum()
    }

    /// Returns whether the group has a replica on this node and is not quiesced.
    pub fn is_awake(&self, group: GroupId) -> bool {
        self.shard(group).awake.contains(&group)
    }

    /// Returns for how many ticks a group has had no work except heartbeats. The group must be
    /// awake.
    pub fn idle_ticks(&self, group: GroupId) -> u32 {
        self.shard(group).slots[&group].idle_ticks.expect("the group is awake")
    }

    /// Returns whether the group has nothing left to persist, to apply, or to send. Peers that have
    /// been silent for an election timeout are ignored.
    pub fn is_quiet(&self, group: GroupId) -> bool {
        let slot = &self.shard(group).slots[&group];
        !slot.forming && !slot.in_flight && slot.replica.is_quiet(|id| self.silence.is_present(id))
    }

    /// Quiesces a group, which stops its ticks. Panics unless `is_quiet` is true.
    pub fn quiesce(&mut self, group: GroupId) {
        self.shard_mut(group).run();
        assert!(self.is_quiet(group), "group {group} quiesces with work in progress");
        self.step(group, Input::Rest);
        let shard = self.shard_mut(group);
        let slot = shard.slot(group);
        slot.waiting.shrink_to_fit();
        slot.idle_ticks = None;
        shard.awake.remove(&group);
    }

    /// Replaces each quiesced replica with a compact form, provided that its whole log and its
    /// commit index are durable. To save memory, the evicted replicas share one `config`, and keep
    /// only their own random seeds.
    pub fn evict(&mut self, config: Config) {
        let (config, mut voters) = (Arc::new(config), Arc::default());
        for shard in self.shards_mut() {
            shard.run();
            shard.awake.shrink_to(2 * shard.awake.len());
            shard.stepped.shrink_to(2 * shard.awake.len());
            shard.slots.evict(|_, slot| {
                let last = slot.replica.last();
                if slot.idle_ticks.is_some() || (slot.durable, slot.durable_commit) != (last, last)
                {
                    return None;
                }
                let replica = slot.replica.evict(&mut voters)?;
                let sizes = (!slot.sizes.is_small()).then(|| Box::new(slot.sizes.clone()));
                Some(EvictedSlot { config: config.clone(), replica, sizes })
            });
        }
    }

    /// Wakes the group if it is quiesced, and resets its idle time. Does nothing without a local
    /// replica.
    pub fn wake(&mut self, group: GroupId) {
        self.unquiesce(group);
        // This need not follow the queued inputs, which never raise the idle time.
        let shard = self.shards[shard_number(group)].as_deref_mut().expect(IS_LENT);
        if let Some(slot) = shard.slots.get_mut(&group) {
            slot.idle_ticks = Some(0);
        }
    }

    /// Like `wake`, but does not touch a replica that is awake.
    #[inline]
    pub(crate) fn unquiesce(&mut self, group: GroupId) {
        if self.is_awake(group) {
            return;
        }
        let shard = self.shard_mut(group);
        let Some(slot) = shard.slots.get_mut(&group) else { return };
        let leader = slot.replica.leader();
        if slot.idle_ticks.replace(0).is_none() {
            shard.awake.insert(group);
            let silent_ticks = self.silence.ticks(leader);
            self.shard_mut(group).step(group, Input::Wake { silent_ticks });
        }
    }

    /// Ticks one group, which must be awake.
    pub fn tick_group(&mut self, group: GroupId) {
        let shard = self.shard_mut(group);
        let idle_ticks = shard.slots.get_mut(&group).and_then(|slot| slot.idle_ticks.as_mut());
        let idle_ticks = idle_ticks.expect("a quiesced group gets no ticks");
        *idle_ticks = idle_ticks.saturating_add(1);
        shard.step(group, Input::Tick);
    }

    /// Ticks the timer that flushes non-urgent WAL records, which all groups share.
    pub fn tick(&mut self) {
        self.run_queued();
        let has_records = self.shards().any(|shard| !shard.forming.records.is_empty());
        self.lazy_ticks = self.lazy_ticks.saturating_add(has_records.into());
    }

    /// Steps a message from another node. The caller must have verified the sender.
    pub fn receive(&mut self, message: Message) {
        let group = message.group;
        self.queue_message(message);
        self.shard_mut(group).run();
    }

    /// Steps one group, if this node has a replica of it.
    pub fn step(&mut self, group: GroupId, input: Input) {
        if is_work(&input) {
            self.unquiesce(group);
        }
        self.shard_mut(group).step(group, input);
    }

    /// Like `receive`, but only queues the step.
    #[inline]
    pub(crate) fn queue_message(&mut self, message: Message) {
        if message.to == self.node && message.from != self.node {
            self.queue(message.group, Input::Message(message));
        }
    }

    /// Like `step`, but only queues the step.
    #[inline]
    pub(crate) fn queue(&mut self, group: GroupId, input: Input) {
        if is_work(&input) {
            self.unquiesce(group);
        }
        self.push(group, Queued::Input(group, input));
    }

    /// Runs the queued steps on this thread, so that the replicas reflect all inputs so far.
    pub(crate) fn run_queued(&mut self) {
        self.shards_mut().for_each(Shard::run);
    }

    /// Lends the shards that thread `thread` of `threads` should run, if together they have at least
    /// `steps_min` queued steps. A shard always goes to the same thread, whose cache holds its
    /// replicas. Give all shards back before any other use of the host, and then call `drain`.
    pub(crate) fn lend(
        &mut self,
        thread: usize,
        threads: usize,
        steps_min: usize,
    ) -> Vec<LentShard> {
        let numbers = (thread..SHARDS).step_by(threads);
        let steps = |number: usize| self.shards[number].as_ref().map_or(0, |it| it.queued_steps());
        if numbers.clone().map(steps).sum::<usize>() < steps_min {
            return Vec::new();
        }
        let lend = |number: usize| {
            let shard = self.shards[number].take_if(|shard| !shard.queue.is_empty())?;
            Some(LentShard { number, shard })
        };
        numbers.filter_map(lend).collect()
    }

    /// Returns the number of queued steps outside the busiest shard.
    pub(crate) fn divisible_steps(&self) -> usize {
        let steps = self.shards().map(Shard::queued_steps);
        let (sum, max) = steps.fold((0, 0), |(sum, max), it| (sum + it, max.max(it)));
        sum - max
    }

    pub(crate) fn give_back(&mut self, LentShard { number, shard }: LentShard) {
        assert!(self.shards[number].replace(shard).is_none(), "shard {number} was not lent");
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
        self.shard_mut(group).with_replica(group, call)
    }

    /// Returns whether the batch that is still collecting records has entries or a vote of the
    /// group.
    pub fn has_unsealed_writes(&self, group: GroupId) -> bool {
        let shard = self.shard(group);
        // The replica's flag stays set after `seal`, until its shard runs.
        shard.slots[&group].forming && shard.forming.parts.contains_key(&group)
    }

    /// Truncates the group's Raft log, starting with the damaged entry at `from`. The caller must
    /// truncate the log in the WAL too, before the next WAL batch is written. That batch must not
    /// yet contain any of the group's entries.
    pub fn discard_damaged(&mut self, group: GroupId, from: LogIndex) {
        self.shard_mut(group).run();
        assert!(!self.has_unsealed_writes(group), "group {group}: a write would follow the cut");
        self.shard_mut(group).slot(group).cut_back(from.prev());
        self.with_replica(group, |replica, effects| replica.discard_damaged(from, effects));
    }

    /// Takes the groups whose Raft state may have changed since the last call. A tick or an
    /// incoming message does not count as a change if its only effect was to send messages.
    pub fn take_stepped(&mut self) -> BTreeMap<GroupId, Stepped> {
        // A replica that was created or loaded again is listed twice, and its last state wins.
        self.shards_mut().flat_map(|shard| shard.stepped.drain(..)).collect()
    }

    /// Reports that a batch is written and synced, and releases the messages that waited for it.
    /// Batches must be reported in order.
    pub fn persisted(&mut self, id: BatchId) {
        self.queue_persisted(id);
        self.run_queued();
    }

    /// Like `persisted`, but only queues the steps.
    pub(crate) fn queue_persisted(&mut self, id: BatchId) {
        let in_flight = self.in_flight.take().expect("a batch is reported persisted once");
        assert_eq!(in_flight, id, "batches are persisted in the order they were yielded");
        self.dropping.take_if(|dropping| *dropping == id);
        for shard in self.shards_mut().filter(|shard| shard.in_flight.is_some()) {
            shard.queue.push(Queued::Persisted);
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
        if self.shard_mut(group).is_behind(group, index) {
            self.step(group, Input::Applied { index });
        }
    }

    /// Like `applied` for entries without a configuration change, but only queues the step.
    #[inline]
    pub(crate) fn queue_applied(&mut self, group: GroupId, index: LogIndex) {
        match self.is_awake(group) {
            true => self.push(group, Queued::Applied(group, index)),
            false => self.applied(group, index, Vec::new()),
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
        let Some(slot) = self.shard_mut(group).slots.get_mut(&group) else { return };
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
        let mut output = HostOutput::default();
        for shard in self.shards_mut() {
            shard.finish();
            output.append(&mut shard.turn);
        }
        self.messages_out += output.messages.len() as u64;
        (!output.is_empty()).then_some(output)
    }

    /// Closes the WAL batch that is collecting records, and returns it for writing. Returns `None`
    /// if another batch is in flight, or if the batch is not urgent yet (see `LAZY_TICKS`).
    pub fn seal(&mut self) -> Option<WalBatch> {
        self.run_queued();
        let is_due = self.lazy_ticks >= LAZY_TICKS || self.shards().any(|it| it.forming.urgent);
        if self.in_flight.is_some() || !is_due {
            return None;
        }
        let mut records = Vec::new();
        self.shards_mut().for_each(|shard| shard.seal(&mut records));
        self.lazy_ticks = 0;
        self.last_batch = BatchId(self.last_batch.0 + 1);
        self.in_flight = Some(self.last_batch);
        Some(WalBatch { id: self.last_batch, batch: Batch { records } })
    }
}

fn sorted<'a>(groups: impl Iterator<Item = &'a GroupId>) -> Vec<GroupId> {
    let mut groups: Vec<GroupId> = groups.copied().collect();
    groups.sort_unstable();
    groups
}

#[cfg(test)]
mod tests;
