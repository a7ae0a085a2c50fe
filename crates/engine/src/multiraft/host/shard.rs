//! The replicas of a fixed share of the groups, with their queued inputs and their output. A shard
//! has no state in common with the others, so each can run on another thread.

mod batch;

use super::PREFETCH_GROUPS;
use super::slot::Slot;
use crate::multiraft::evicting_map::EvictingMap;
use crate::multiraft::output::{ApplyJob, HostOutput, InstallWanted, LogRead, SoftState, Stepped};
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::{Entry, EntryKind, GroupId, LogIndex, MessageBody, NodeId};
use batch::{Forming, InFlight};
use quorate_raft::probes::probe;
use quorate_raft::{Effect, Effects, Input, Replica};
use quorate_storage::types::map::Set;
use quorate_storage::wal::Record;
use std::collections::BTreeSet;

/// Work that waits for `Shard::run`.
#[derive(Debug)]
pub(super) enum Queued {
    Input(GroupId, Input),
    /// The group's entries up to this index are applied.
    Applied(GroupId, LogIndex),
    /// The forming batch has become the batch in flight.
    Sealed,
    /// The batch in flight is durable.
    Persisted,
}

impl Queued {
    fn group(&self) -> Option<GroupId> {
        match self {
            Queued::Input(group, _) | Queued::Applied(group, _) => Some(*group),
            Queued::Sealed | Queued::Persisted => None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Shard {
    pub node: NodeId,
    pub slots: EvictingMap<Slot>,
    /// The groups that are not quiesced.
    pub awake: Set<GroupId>,
    pub queue: Vec<Queued>,
    effects: Effects,
    pub forming: Forming,
    /// `None` also if the batch in flight makes nothing durable for these groups.
    pub in_flight: Option<InFlight>,
    /// The groups that were stepped since the last `Host::take_stepped`.
    pub stepped: Vec<(GroupId, Stepped)>,
    /// The groups with committed entries that are not yet handed out for applying.
    waiting: BTreeSet<GroupId>,
    pub turn: HostOutput,
    /// Whether a replica may have changed since the last `finish`.
    pub has_changed: bool,
}

impl Shard {
    pub fn new(node: NodeId) -> Shard {
        Shard { node, ..Shard::default() }
    }

    pub fn remove(&mut self, group: GroupId) {
        if self.slots.remove(&group).is_some() {
            self.turn.forget(group);
            self.awake.remove(&group);
            self.waiting.remove(&group);
            self.forget_batches(group);
        }
    }

    /// Returns the approximate number of replica steps that `run` would take.
    pub fn queued_steps(&self) -> usize {
        // `Queued::Persisted` is one item, but steps each group of the batch.
        self.queue.len() + self.in_flight.as_ref().map_or(0, InFlight::groups)
    }

    /// Does the queued work, in order.
    #[inline]
    pub fn run(&mut self) {
        if !self.queue.is_empty() {
            self.run_queue();
        }
    }

    fn run_queue(&mut self) {
        self.has_changed = true;
        let mut queue = std::mem::take(&mut self.queue);
        let mut rest = queue.drain(..);
        while !rest.as_slice().is_empty() {
            self.prefetch(rest.as_slice().iter().take(PREFETCH_GROUPS).filter_map(Queued::group));
            for queued in rest.by_ref().take(PREFETCH_GROUPS) {
                match queued {
                    Queued::Input(group, input) => self.step(group, input),
                    Queued::Applied(group, index) if self.is_behind(group, index) => {
                        self.step(group, Input::Applied { index });
                    }
                    Queued::Applied(..) => {}
                    Queued::Sealed => self.on_sealed(),
                    Queued::Persisted => self.on_persisted(),
                }
            }
        }
        drop(rest);
        queue.shrink_to(QUEUE_CAPACITY_KEPT);
        self.queue = queue;
    }

    /// Returns whether Raft has yet to learn that the entries up to `index` are applied. Its applied
    /// index may already be past `index`, if a snapshot was installed while they were being applied.
    pub fn is_behind(&self, group: GroupId, index: LogIndex) -> bool {
        self.slots.get(&group).is_some_and(|slot| slot.replica.applied() < index)
    }

    /// Steps one group, if it has a replica here. The group must be awake if the input is work.
    pub fn step(&mut self, group: GroupId, input: Input) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        if is_work(&input) {
            debug_assert!(slot.idle_ticks.is_some(), "group {group} has work while it is quiesced");
            slot.idle_ticks = slot.idle_ticks.and(Some(0));
        }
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

    pub fn with_replica<R>(
        &mut self,
        group: GroupId,
        call: impl FnOnce(&mut Replica, &mut Effects) -> R,
    ) -> R {
        let mut effects = Effects::new();
        let slot = self.slots.get_mut(&group).expect("this node has a replica of the group");
        let result = call(&mut slot.replica, &mut effects);
        slot.note_step(group, &mut self.stepped);
        effects.drain().for_each(|effect| self.perform(group, effect));
        result
    }

    /// Does the queued work, and hands out the committed entries that may now be applied.
    pub fn finish(&mut self) {
        self.run();
        if !std::mem::take(&mut self.has_changed) {
            return;
        }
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
        self.check();
    }

    /// Asserts the invariants that hold whenever the queue is empty. Release builds check only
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

    pub fn slot(&mut self, group: GroupId) -> &mut Slot {
        self.slots.get_mut(&group).expect("effects come from groups of this host")
    }
}

/// Returns whether an input counts as work, which wakes a quiesced group and resets its idle time.
/// Ticks, log trims and heartbeat replies, for example, do not count.
pub(super) fn is_work(input: &Input) -> bool {
    match input {
        Input::Tick | Input::Rest | Input::Wake { .. } => false,
        Input::Trim { .. } | Input::Unreachable(_) => false,
        Input::Message(message) => !matches!(message.body, MessageBody::HeartbeatReply { .. }),
        _ => true,
    }
}
