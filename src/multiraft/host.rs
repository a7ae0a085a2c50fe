//! All replicas of one node, stepped as one: effects of every group gather into one turn, and
//! everything that must be durable into one WAL batch.
//!
//! The rules the host keeps, so that no replica has to know of the others or of the disk:
//! - One batch is in flight. While it is, the next one forms; nothing waits for a timer.
//! - A message that promises something durable leaves only when the batch that holds it is
//!   persisted. A message to this node itself takes the same way and is then stepped.
//! - A change of `commit` alone promises nothing: it waits for the next batch with a reason.
//! - Committed entries are yielded for applying only once they are durable **here**. So a
//!   checkpoint can never cover an index that this node's own WAL might still lose.
//! - A change of configuration is yielded only once it is durable here that it is committed. Who
//!   has applied one may be the reason why a removed member has ended; if it then forgot with the
//!   power that the change is committed, it would ask the old configuration's quorum for ever.
//! - A message never creates a replica.
//! - A turn looks at the groups to which something has happened, however many there are.
//! - A group that rests gets no ticks, and is woken before it is given any work.

use super::folding::{Folding, Unfold};
use super::silence::Silence;
use super::trim::LogSizes;
use super::turn::{ApplyJob, BatchId, InstallWanted, LogRead, SoftState, Stepped, Turn, WalBatch};
use crate::raft::{Config, Effect, Effects, Folded, Input, Replica};
use crate::types::map::Map;
use crate::types::{
    ConfChange, Entry, EntryKind, GroupId, HardState, LogIndex, Message, MessageBody, NodeId, Term,
};
use crate::wal::{Batch, Record};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Ticks after which a batch that holds nothing urgent (commit hints, trims) is written anyway.
const LAZY_TICKS: u32 = 10;

/// How much of a log stays below what the store holds.
#[derive(Clone, Copy, Debug)]
pub struct TrimPolicy {
    /// Entries kept below the applied index for slow followers.
    pub keep_entries: u64,
    /// Entry bytes kept at most, even when that keeps fewer entries.
    pub keep_bytes: u64,
    /// A trim of fewer entries than this is not worth a record.
    pub step_entries: u64,
}

#[derive(Debug)]
struct Slot {
    replica: Replica,
    /// Committed entries not yet yielded, in log order, because they are not durable here.
    waiting: VecDeque<Entry>,
    /// Every entry up to here is in the WAL and synced. Falls when the suffix is replaced.
    durable: LogIndex,
    /// The disk knows that every entry up to here is committed.
    durable_commit: LogIndex,
    /// The lowest point the log was cut back to since the batch in flight was sealed.
    cut: Option<LogIndex>,
    /// Whether the forming batch holds something of this group that messages must wait for.
    forming: bool,
    /// The same of the batch in flight.
    in_flight: bool,
    /// Where in the forming batch the group's hard state and its newest append are.
    hard_at: Option<usize>,
    append_at: Option<usize>,
    /// The hard state last given to the WAL, to tell a commit hint from a vote.
    hard: HardState,
    sizes: LogSizes,
}

#[derive(Debug)]
struct FoldedSlot {
    config: Arc<Config>,
    replica: Folded,
    sizes: Option<Box<LogSizes>>,
}

impl Unfold for Slot {
    type Folded = FoldedSlot;
    fn unfold(group: GroupId, folded: &FoldedSlot) -> Slot {
        let replica = Replica::unfold(Config { group, ..*folded.config }, &folded.replica);
        Slot::new(
            replica.hard_state(),
            replica,
            folded.sizes.as_deref().cloned().unwrap_or_default(),
        )
    }
}

#[derive(Debug, Default)]
struct Forming {
    records: Vec<Record>,
    /// Something in it is waited for.
    urgent: bool,
    held: Vec<Message>,
    /// Whose slots know that something of theirs is in it.
    parts: BTreeMap<GroupId, Part>,
}

/// What a batch makes durable of one group.
#[derive(Clone, Copy, Debug, Default)]
struct Part {
    end: Option<End>,
    commit: LogIndex,
}

/// The last entry of a group's log as of a batch.
#[derive(Clone, Copy, Debug)]
struct End {
    term: Term,
    index: LogIndex,
    /// Whether the batch holds that entry, rather than only the log's new start.
    appended: bool,
}

#[derive(Debug)]
struct InFlight {
    id: BatchId,
    held: Vec<Message>,
    parts: BTreeMap<GroupId, Part>,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Host {
    node: NodeId,
    slots: Folding<Slot>,
    /// The groups that do not rest, and for how many ticks each has had no work.
    awake: Map<GroupId, u32>,
    pub silence: Silence,
    effects: Effects,
    forming: Forming,
    in_flight: Option<InFlight>,
    last_batch: BatchId,
    /// The newest batch that drops a log, until it is persisted.
    dropping: Option<BatchId>,
    /// Groups to which something has happened since somebody asked.
    stepped: BTreeMap<GroupId, Stepped>,
    /// Groups with entries that wait to be applied.
    waiting: BTreeSet<GroupId>,
    lazy_ticks: u32,
    turn: Turn,
    policy: TrimPolicy,
    /// Messages that were given out so far.
    messages_out: u64,
}

impl Host {
    pub fn new(node: NodeId, policy: TrimPolicy, election_ticks: u32) -> Host {
        Host {
            node,
            slots: Folding::default(),
            awake: Map::default(),
            silence: Silence::new(election_ticks),
            effects: Effects::default(),
            forming: Forming::default(),
            in_flight: None,
            last_batch: BatchId(0),
            dropping: None,
            stepped: BTreeMap::new(),
            waiting: BTreeSet::new(),
            lazy_ticks: 0,
            turn: Turn::default(),
            policy,
            messages_out: 0,
        }
    }

    /// Adds this node's replica of a group, as its log and its state machine were found.
    pub fn add(&mut self, config: Config, boot: crate::raft::Boot) {
        let group = config.group;
        let mut sizes = LogSizes::default();
        for entry in &boot.tail {
            sizes.append(entry.index, entry.cost() as u64);
        }
        self.awake.insert(group, 0);
        let slot = Slot::new(boot.hard, Replica::new(config, boot), sizes);
        self.stepped.insert(group, slot.stepped());
        self.slots.insert(group, slot);
    }

    /// Adds a replica that has just been created: the log has nothing of it yet. Whatever it
    /// promises leaves behind the batch that makes its start durable.
    pub fn create(&mut self, config: Config, boot: crate::raft::Boot) {
        let (group, hard, (index, term)) = (config.group, boot.hard, boot.start);
        self.add(config, boot);
        let slot = self.slots.get_mut(&group).expect("it was added a moment ago");
        slot.forming = true;
        slot.hard_at = Some(self.forming.records.len());
        self.forming.parts.entry(group).or_default();
        self.forming.records.push(Record::HardState { group, hard });
        self.forming.records.push(Record::LogStart { group, index, term });
        self.forming.urgent = true;
    }

    /// Ends a replica: nothing of it is stepped, sent or applied any more. Its log stays until
    /// `drop_log`.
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
            batch.parts.remove(&group);
        }
    }

    /// The log of a group that is in no checkpoint any more.
    pub fn drop_log(&mut self, group: GroupId) {
        assert!(!self.slots.contains_key(&group), "group {group} lives");
        self.forming.records.push(Record::DropGroup { group });
        self.forming.urgent = true;
        self.dropping = Some(BatchId(self.last_batch.0 + 1));
    }

    /// Whether a crash could bring back a log that was dropped.
    pub fn is_dropping(&self) -> bool {
        self.dropping.is_some()
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.slots.keys().copied()
    }

    pub fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.slots.get(&group).map(|slot| &slot.replica)
    }

    #[cfg(any(test, feature = "inside"))]
    pub fn messages_out(&self) -> u64 {
        self.messages_out
    }

    /// The groups that do not rest, ascending.
    pub fn awake(&self) -> Vec<GroupId> {
        let mut awake: Vec<GroupId> = self.awake.keys().copied().collect();
        awake.sort_unstable();
        awake
    }
    pub fn awake_count(&self) -> usize {
        self.awake.len()
    }
    pub fn is_awake(&self, group: GroupId) -> bool {
        self.awake.contains_key(&group)
    }
    /// For how long a group that is awake has had nothing to do but heartbeats.
    pub fn idle_ticks(&self, group: GroupId) -> u32 {
        self.awake[&group]
    }

    /// Whether nothing of the group is on its way to the disk, to the state, or to a peer that is present.
    pub fn is_quiet(&self, group: GroupId) -> bool {
        let slot = &self.slots[&group];
        !slot.forming && !slot.in_flight && slot.replica.is_quiet(|id| self.silence.is_present(id))
    }

    /// Stops the ticks of a quiet group.
    pub fn rest(&mut self, group: GroupId) {
        assert!(self.is_quiet(group), "group {group} rests with work under way");
        self.step(group, Input::Rest);
        self.slot(group).waiting.shrink_to_fit();
        self.awake.remove(&group);
    }

    /// Folds the replicas that rest, once the disk has all of them. They have `config` in common, save their seeds.
    pub fn fold(&mut self, config: Config) {
        let (config, mut voters) = (Arc::new(config), Arc::default());
        self.awake.shrink_to(2 * self.awake.len());
        self.slots.fold(|group, slot| {
            let last = slot.replica.last();
            if self.awake.contains_key(&group)
                || (slot.durable, slot.durable_commit) != (last, last)
            {
                return None;
            }
            let replica = slot.replica.fold(&mut voters)?;
            let sizes = (!slot.sizes.is_small()).then(|| Box::new(slot.sizes.clone()));
            Some(FoldedSlot { config: config.clone(), replica, sizes })
        });
    }

    /// The group has work, if this node has a replica of it.
    pub fn wake(&mut self, group: GroupId) {
        let Some(slot) = self.slots.get(&group) else { return };
        if self.awake.insert(group, 0).is_none() {
            let silent_ticks = self.silence.ticks(slot.replica.leader());
            self.step(group, Input::Wake { silent_ticks });
        }
    }

    /// One tick of a group that is awake.
    pub fn tick_group(&mut self, group: GroupId) {
        let idle_ticks = self.awake.get_mut(&group).expect("who rests gets no ticks");
        *idle_ticks = idle_ticks.saturating_add(1);
        self.step(group, Input::Tick);
    }

    /// One tick of the log, which all groups share.
    pub fn tick(&mut self) {
        if !self.forming.records.is_empty() && !self.forming.urgent {
            self.lazy_ticks += 1;
            self.forming.urgent = self.lazy_ticks >= LAZY_TICKS;
        }
    }

    /// A message from another node. The caller has checked who sent it.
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
        let may_be_routine = matches!(input, Input::Tick | Input::Message(_));
        let mut effects = std::mem::take(&mut self.effects);
        slot.replica.step(input, &mut effects);
        if !may_be_routine || effects.iter().any(|effect| !matches!(effect, Effect::Send(_))) {
            self.stepped.insert(group, slot.stepped());
        }
        for effect in effects.drain() {
            self.perform(group, effect);
        }
        self.effects = effects;
    }

    /// Groups that have been stepped since this was last asked, save by ticks and messages that change nothing.
    pub fn take_stepped(&mut self) -> BTreeMap<GroupId, Stepped> {
        std::mem::take(&mut self.stepped)
    }

    /// The batch is on disk: written and synced. Batches are reported in order.
    pub fn persisted(&mut self, id: BatchId) {
        let batch = self.in_flight.take().expect("a batch is reported persisted once");
        assert_eq!(batch.id, id, "batches are persisted in the order they were yielded");
        self.dropping.take_if(|dropping| *dropping == id);
        for (group, part) in batch.parts {
            let slot = self.slots.get_mut(&group).expect("who ends is forgotten here as well");
            slot.durable_commit = slot.durable_commit.max(part.commit);
            slot.in_flight = false;
            let cut = slot.cut.take();
            if let Some(end) = part.end {
                let kept = cut.map_or(end.index, |cut| cut.min(end.index));
                slot.durable = slot.durable.max(kept);
            }
            if let Some(End { term, index, appended: true }) = part.end {
                self.step(group, Input::Persisted { term, index });
            }
        }
        for message in batch.held {
            self.release(message);
        }
    }

    /// Entries up to `index` have been applied; `confs` are the verdicts on the configuration
    /// changes among them.
    pub fn applied(
        &mut self,
        group: GroupId,
        index: LogIndex,
        confs: Vec<(LogIndex, Option<ConfChange>)>,
    ) {
        for (index, change) in confs {
            self.step(group, Input::ConfApplied { index, change });
        }
        // A state that was installed meanwhile has overtaken entries that were on their way.
        let behind = self.replica(group).is_some_and(|replica| replica.applied() < index);
        if behind {
            self.step(group, Input::Applied { index });
        }
    }

    /// Frees the log up to `held`, what both valid checkpoints of the store hold, save what the
    /// policy keeps for slow followers.
    pub fn trim(&mut self, group: GroupId, held: LogIndex, is_short: bool) {
        let policy = match is_short {
            true => TrimPolicy { keep_entries: 0, keep_bytes: 0, step_entries: 1 },
            false => self.policy,
        };
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let applied = slot.replica.applied();
        let by_entries = LogIndex(applied.0.saturating_sub(policy.keep_entries));
        let by_bytes = slot.sizes.index_with_at_most(policy.keep_bytes);
        let index = held.min(by_entries.max(by_bytes)).min(applied);
        let first = slot.replica.log_start().0;
        if index.0 >= first.0.saturating_add(policy.step_entries.max(1)) {
            slot.sizes.trim(index);
            self.step(group, Input::Trim { index });
        }
    }

    /// Everything that can happen next save the batch: a caller that answers some of it with new
    /// inputs at once gets what they lead to into the same batch.
    pub fn drain(&mut self) -> Option<Turn> {
        let (turn, slots) = (&mut self.turn, &mut self.slots);
        self.waiting.retain(|&group| {
            let slot = slots.get_mut(&group).expect("who ends waits for nothing");
            let mut ready = slot.waiting.partition_point(|entry| entry.index <= slot.durable);
            let unsure = |entry: &Entry| {
                entry.kind == EntryKind::ConfChange && entry.index > slot.durable_commit
            };
            if let Some(at) = slot.waiting.iter().take(ready).position(unsure) {
                // What says so is in the forming batch, or in the one in flight.
                self.forming.urgent |= !self.forming.records.is_empty();
                ready = at;
            }
            if ready > 0 {
                turn.applies
                    .push(ApplyJob { group, entries: slot.waiting.drain(..ready).collect() });
            }
            !slot.waiting.is_empty()
        });
        self.messages_out += turn.messages.len() as u64;
        (!turn.is_empty()).then(|| std::mem::take(turn))
    }

    /// Closes the forming batch, if something in it is waited for and none is in flight.
    pub fn seal(&mut self) -> Option<WalBatch> {
        self.check();
        if self.in_flight.is_some() || !self.forming.urgent {
            return None;
        }
        let forming = std::mem::take(&mut self.forming);
        self.lazy_ticks = 0;
        self.last_batch = BatchId(self.last_batch.0 + 1);
        for group in forming.parts.keys() {
            let slot = self.slots.get_mut(group).expect("who ends is forgotten here as well");
            slot.in_flight = slot.forming;
            slot.forming = false;
            slot.cut = None;
            slot.hard_at = None;
            slot.append_at = None;
        }
        let id = self.last_batch;
        let Forming { records, held, parts, .. } = forming;
        self.in_flight = Some(InFlight { id, held, parts });
        Some(WalBatch { id, batch: Batch { records } })
    }

    /// What holds at the end of every turn. Only tests and the simulator look at groups to which nothing
    /// has happened.
    fn check(&self) {
        let due: &mut dyn Iterator<Item = &GroupId> = match cfg!(debug_assertions) {
            true => &mut self.slots.unfolded().map(|(group, _)| group),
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
                // Even what is no work may bring a newer term.
                self.awake.insert(group, 0);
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
        let promises = (hard.term, hard.vote) != (before.term, before.vote);
        slot.hard = hard;
        self.forming.parts.entry(group).or_default().commit = hard.commit;
        if promises {
            slot.forming = true;
            self.forming.urgent = true;
        }
        match slot.hard_at {
            // A batch is all or nothing, so only the newest hard state in it matters.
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
        let end = End { term: last.term, index: last.index, appended: true };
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
        slot.waiting.retain(|entry| entry.index > index);
        slot.sizes.restart();
        slot.append_at = None;
        slot.forming = true;
        self.forming.urgent = true;
        let end = End { term, index, appended: false };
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

    /// Nothing keeps the message any more.
    fn release(&mut self, message: Message) {
        if message.to == self.node {
            // Depth is bounded: a replica answers its own vote at most once per term.
            let group = message.group;
            self.step(group, Input::Message(message));
        } else {
            self.turn.messages.push(message);
        }
    }
}

/// Whether an input keeps a group awake. The answers to its last heartbeats do not.
fn is_work(input: &Input) -> bool {
    match input {
        Input::Tick | Input::Rest | Input::Wake { .. } => false,
        Input::Trim { .. } | Input::Unreachable(_) => false,
        Input::Message(message) => !matches!(message.body, MessageBody::HeartbeatReply { .. }),
        _ => true,
    }
}

impl Slot {
    /// Of a replica whose whole log is on the disk, and `hard` with it.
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
        }
    }

    fn stepped(&self) -> Stepped {
        Stepped { commit: self.replica.commit(), leads_alone: self.replica.leads_alone() }
    }

    /// The log was cut back to `index`: what lies after is not durable until written again.
    fn cut_back(&mut self, index: LogIndex) {
        self.durable = self.durable.min(index);
        self.cut = Some(self.cut.map_or(index, |cut| cut.min(index)));
        self.sizes.truncate(index);
    }
}
