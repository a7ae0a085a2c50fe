//! A test cluster of replicas with simulated disks, stores and network queues. Nothing happens by
//! itself: the test decides which message arrives, which write becomes durable and which entry is
//! applied.

use super::safety::{Event, Safety};
use crate::types::message::SnapshotMeta;
use crate::types::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, GroupId, HardState, LogIndex, Message,
    MessageBody, NodeId, Term,
};
use crate::{Boot, Config, Effect, Effects, Input, ReadFor, Replica, Role, conf_change};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

pub const GROUP: GroupId = GroupId(1);

/// Encodes a configuration change as text, such as `+3 ~4 -1 joint auto`.
pub fn encode_change(change: &ConfChange) -> Bytes {
    let mut words: Vec<String> = change
        .changes
        .iter()
        .map(|(kind, id)| match kind {
            ConfChangeKind::AddVoter => format!("+{id}"),
            ConfChangeKind::AddLearner => format!("~{id}"),
            ConfChangeKind::Remove => format!("-{id}"),
        })
        .collect();
    words.extend(change.joint.then(|| "joint".to_string()));
    words.extend(change.auto_leave.then(|| "auto".to_string()));
    Bytes::from(words.join(" "))
}

pub fn decode_change(text: &str) -> ConfChange {
    let mut change = ConfChange::default();
    for word in text.split_whitespace() {
        match word.split_at(1) {
            _ if word == "joint" => change.joint = true,
            _ if word == "auto" => change.auto_leave = true,
            (sign, id) => {
                let kind = match sign {
                    "+" => ConfChangeKind::AddVoter,
                    "~" => ConfChangeKind::AddLearner,
                    _ => ConfChangeKind::Remove,
                };
                change.changes.push((kind, NodeId(id.parse().expect("a node id"))));
            }
        }
    }
    change
}

/// A state machine that records every entry it has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Store {
    pub index: LogIndex,
    pub term: Term,
    pub conf: ConfState,
    pub applied: Vec<Bytes>,
}

/// The state of a node that survives a crash.
#[derive(Clone, Debug, Default, Hash)]
pub struct Disk {
    pub hard: HardState,
    pub start: (LogIndex, Term),
    pub log: Vec<Entry>,
    pub store: Store,
}

impl Disk {
    /// Returns the disk of an initial member. Its log begins after index 1 of term 1, which stands
    /// for the initial configuration. A member that joins later starts empty, so it needs a
    /// snapshot, from which it learns the initial members.
    pub fn initial_member(conf: ConfState) -> Disk {
        let (index, term) = (LogIndex(1), Term(1));
        Disk {
            hard: HardState { term, vote: NodeId::NONE, commit: index },
            start: (index, term),
            log: Vec::new(),
            store: Store { index, term, conf, applied: Vec::new() },
        }
    }

    pub fn last(&self) -> LogIndex {
        LogIndex(self.start.0.0 + self.log.len() as u64)
    }

    fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.start.0 {
            return Some(self.start.1);
        }
        let at = index.0.checked_sub(self.start.0.0 + 1)?;
        self.log.get(at as usize).map(|entry| entry.term)
    }

    /// Returns true if the entry is durable on this disk, in the log or in the store.
    fn holds(&self, index: LogIndex, term: Term) -> bool {
        index <= self.start.0 || index <= self.store.index || self.term(index) == Some(term)
    }

    fn write(&mut self, record: Effect) {
        match record {
            Effect::SaveHardState(hard) => self.hard = hard,
            Effect::Append(entries) => {
                let at = entries[0].index.0 - self.start.0.0 - 1;
                assert!(at as usize <= self.log.len(), "a gap on disk");
                self.log.truncate(at as usize);
                self.log.extend(entries);
            }
            Effect::LogStart { index, term } => {
                self.start = (index, term);
                self.log.clear();
            }
            Effect::Trim { index, term } => {
                assert_eq!(self.term(index), Some(term));
                self.log.drain(..(index.0 - self.start.0.0) as usize);
                self.start = (index, term);
            }
            other => unreachable!("{other:?} is not a record"),
        }
    }

    fn boot(&mut self, tail_max: usize) -> Boot {
        // The state machine is ahead of the log if a snapshot was installed and the crash then lost
        // the snapshot's `LogStart` record. In that case, empty the log and start it at the
        // snapshot.
        if self.term(self.store.index) != Some(self.store.term) {
            self.start = (self.store.index, self.store.term);
            self.log.clear();
        }
        let mut terms: Vec<(LogIndex, Term)> = Vec::new();
        for entry in &self.log {
            if terms.last().is_none_or(|run| run.1 != entry.term) {
                terms.push((entry.index, entry.term));
            }
        }
        Boot {
            hard: self.hard,
            conf: self.store.conf.clone(),
            applied: self.store.index,
            start: self.start,
            last: self.last(),
            terms,
            tail: self.log[self.log.len().saturating_sub(tail_max)..].to_vec(),
        }
    }
}

/// The WAL records of one step, and the messages that wait until they are durable.
#[derive(Clone, Debug, Default, Hash)]
struct Write {
    records: Vec<Effect>,
    held: Vec<Message>,
}

#[derive(Clone, Hash)]
pub struct Node {
    pub config: Config,
    pub replica: Option<Replica>,
    pub disk: Disk,
    writes: VecDeque<Write>,
    pub state: Store,
    pub applies: VecDeque<Entry>,
    pub log_reads: VecDeque<(ReadFor, LogIndex, LogIndex)>,
    pub snapshots_wanted: VecDeque<NodeId>,
    pub install: Option<(NodeId, SnapshotMeta)>,
    pub tail_max: usize,
}

impl Node {
    pub fn replica(&self) -> &Replica {
        self.replica.as_ref().expect("the node is up")
    }
    pub fn is_up(&self) -> bool {
        self.replica.is_some()
    }
    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Erases two details, so that equivalent nodes compare as equal. The random election timeout
    /// is irrelevant because the search never ticks a clock. Duplicates among the messages that
    /// wait for the disk are irrelevant because the network duplicates messages anyway.
    pub fn normalize(&mut self) {
        self.replica.as_mut().expect("the node is up").erase_randomness();
        let mut waiting = Vec::new();
        for write in &mut self.writes {
            write.held.retain(|message| {
                let is_first = !waiting.contains(message);
                waiting.push(message.clone());
                is_first
            });
        }
    }
}

/// An event recorded for the test to inspect.
#[derive(Debug)]
pub enum Seen {
    Effect(Effect),
    Applied(Entry),
}

/// An entry that a leader has committed, and the configuration under which it did.
#[derive(Clone, Debug)]
pub struct Commit {
    leader: NodeId,
    index: LogIndex,
    term: Term,
    conf: ConfState,
}

impl Commit {
    /// Asserts that the entry is really on the disks of a quorum, regardless of what the followers
    /// replied.
    pub fn check<'a>(&self, disk_of: impl Fn(NodeId) -> Option<&'a Disk>) {
        let Commit { leader, index, term, ref conf } = *self;
        // Count here instead of calling `quorum`, which is part of what is being tested.
        let holds = |peer: &&NodeId| disk_of(**peer).is_some_and(|disk| disk.holds(index, term));
        let has_majority = |half: &[NodeId]| 2 * half.iter().filter(holds).count() > half.len();
        assert!(
            has_majority(&conf.voters) && (!conf.is_joint() || has_majority(&conf.voters_outgoing)),
            "leader {leader} commits {index} of term {term} without a quorum of disks"
        );
    }
}

/// The input of the safety checks, collected for a caller that runs those checks itself.
#[derive(Default)]
pub struct Unchecked {
    pub events: Vec<Event>,
    pub commits: Vec<Commit>,
}

#[derive(Default)]
pub struct Cluster {
    pub nodes: BTreeMap<NodeId, Node>,
    pub net: VecDeque<Message>,
    /// The snapshots that leaders hold ready for followers to fetch, keyed by (leader, follower).
    pub pinned: BTreeMap<(NodeId, NodeId), (SnapshotMeta, Store)>,
    pub safety: Safety,
    /// If set, safety is not checked, and the input of the checks is collected here instead.
    pub unchecked: Option<Unchecked>,
    /// The events since the test last drained this list, in order.
    pub seen: Vec<(NodeId, Seen)>,
    pub notes: BTreeMap<&'static str, u64>,
    /// Whether to record events in `seen`. The scripts need them, and the random tests do not.
    pub watch: bool,
}

impl Cluster {
    /// Adds a node with this disk and starts it.
    pub fn add(&mut self, config: Config, disk: Disk) {
        let id = config.id;
        let before = disk.start.1;
        self.report(id, Event::Appended { before, entries: disk.log.clone() });
        let node = Node {
            config,
            replica: None,
            disk,
            writes: VecDeque::new(),
            state: Store::default(),
            applies: VecDeque::new(),
            log_reads: VecDeque::new(),
            snapshots_wanted: VecDeque::new(),
            install: None,
            tail_max: usize::MAX,
        };
        self.nodes.insert(id, node);
        self.restart(id);
    }

    fn report(&mut self, id: NodeId, event: Event) {
        match &mut self.unchecked {
            Some(unchecked) => unchecked.events.push(event),
            None => self.safety.check(id, event),
        }
    }

    pub fn node(&self, id: NodeId) -> &Node {
        &self.nodes[&id]
    }
    pub fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("a known node")
    }

    /// Crashes a node, which loses everything that is not on disk. The first `kept` outstanding
    /// writes reach the disk, but are never reported.
    pub fn crash(&mut self, id: NodeId, kept: usize) {
        let node = self.node_mut(id);
        node.replica = None;
        for write in std::mem::take(&mut node.writes).into_iter().take(kept) {
            for record in write.records {
                node.disk.write(record);
            }
        }
        node.applies.clear();
        node.log_reads.clear();
        node.snapshots_wanted.clear();
        node.install = None;
        self.pinned.retain(|(from, _), _| *from != id);
    }

    pub fn restart(&mut self, id: NodeId) {
        let node = self.node_mut(id);
        assert!(node.replica.is_none());
        let boot = node.disk.boot(node.tail_max);
        node.state = node.disk.store.clone();
        node.replica = Some(Replica::new(node.config, boot));
    }

    pub fn step(&mut self, id: NodeId, input: Input) {
        let mut fx = Effects::new();
        let node = self.nodes.get_mut(&id).expect("a known node");
        let replica = node.replica.as_mut().expect("the node is up");
        let (commit, role) = (replica.commit(), replica.role());
        let (term, last_term) = (replica.term(), replica.log_term(replica.last()));
        let mut events = Vec::new();
        if let Input::ReadIndex { context } = input {
            events.push(Event::ReadRequested { context });
        }
        replica.step(input, &mut fx);
        assert!(replica.term() >= term && replica.commit() >= commit);
        for index in commit.0 + 1..=replica.commit().0 {
            if let Some(term) = replica.log_term(LogIndex(index))
                && index > replica.log_start().0.0
            {
                events.push(Event::Committed {
                    index: LogIndex(index),
                    term,
                    in_term: replica.term(),
                });
            }
        }
        if replica.role() == Role::Leader && role != Role::Leader {
            let start = replica.log_start().0;
            let indexes = (start.0 + 1..=replica.last().0).map(LogIndex);
            let log = indexes.filter_map(|index| replica.log_term(index)).collect();
            events.push(Event::Elected { term: replica.term(), start, log });
        }
        let committed = (replica.role() == Role::Leader && replica.commit() > commit).then(|| {
            let index = replica.commit();
            let term = replica.log_term(index).expect("committed just now");
            Commit { leader: id, index, term, conf: replica.status().conf }
        });
        let mut write = Write::default();
        let mut before = last_term;
        for effect in fx.drain() {
            if self.watch {
                self.seen.push((id, Seen::Effect(effect.clone())));
            }
            match effect {
                Effect::Append(entries) => {
                    // The entry before the appended ones is unchanged even if they replace a
                    // suffix, so its term can be read from the current log.
                    let prev = entries[0].index.prev();
                    before = replica.log_term(prev).or(before);
                    let before = before.expect("a term before");
                    events.push(Event::Appended { before, entries: entries.clone() });
                    write.records.push(Effect::Append(entries));
                }
                Effect::SaveHardState(_) | Effect::LogStart { .. } | Effect::Trim { .. } => {
                    write.records.push(effect);
                }
                Effect::SendOncePersisted(message) => write.held.push(message),
                Effect::Send(message) => {
                    assert_ne!(message.to, id);
                    if let MessageBody::VoteReply { granted: true } = message.body {
                        events.push(Event::Voted { term: message.term, candidate: message.to });
                    }
                    self.net.push_back(message);
                }
                Effect::ReadEntries { purpose, from, to, .. } => {
                    assert!(from <= to && node.disk.start.0 < from, "a range of the log");
                    assert_eq!(node.disk.term(to), replica.log_term(to), "not yet on disk");
                    node.log_reads.push_back((purpose, from, to));
                }
                Effect::Apply(entries) => node.applies.extend(entries),
                Effect::ReadReady { context, index } => {
                    events.push(Event::ReadReady { context, index })
                }
                Effect::ReadDropped { context } => events.push(Event::ReadDropped { context }),
                Effect::MakeSnapshot { to } => node.snapshots_wanted.push_back(to),
                Effect::InstallSnapshot { from, meta } => {
                    assert!(node.install.is_none());
                    node.install = Some((from, meta));
                }
                Effect::Note(note) => *self.notes.entry(note.name()).or_default() += 1,
                Effect::ProposalsDropped { .. }
                | Effect::ConfChangeDropped { .. }
                | Effect::SoftState { .. }
                | Effect::Conf(_) => {}
            }
        }
        if write.records.is_empty()
            && let Some(newest) = node.writes.back_mut()
        {
            newest.held.append(&mut write.held);
        } else if !write.records.is_empty() || !write.held.is_empty() {
            node.writes.push_back(write);
        }
        for event in events {
            self.report(id, event);
        }
        match (committed, &mut self.unchecked) {
            (Some(commit), Some(unchecked)) => unchecked.commits.push(commit),
            (Some(commit), None) => commit.check(|id| self.nodes.get(&id).map(|node| &node.disk)),
            (None, _) => {}
        }
    }

    /// Makes the oldest `count` writes durable in one batch. Reports every append if `report_each`
    /// is set, and otherwise only the newest, as a host may do either.
    pub fn persist(&mut self, id: NodeId, count: usize, report_each: bool) {
        let node = self.node_mut(id);
        let count = count.min(node.writes.len());
        let mut reports = Vec::new();
        let mut held = Vec::new();
        for write in node.writes.drain(..count) {
            for record in write.records {
                if let Effect::Append(entries) = &record {
                    let last = entries.last().expect("never empty");
                    if !report_each {
                        reports.clear();
                    }
                    reports.push((last.term, last.index));
                }
                node.disk.write(record);
            }
            held.extend(write.held);
        }
        for (term, index) in reports {
            self.step(id, Input::Persisted { term, index });
        }
        for message in held {
            if let MessageBody::VoteReply { granted: true } = message.body {
                self.report(id, Event::Voted { term: message.term, candidate: message.to });
            }
            if message.to == id {
                self.step(id, Input::Message(message));
            } else {
                self.net.push_back(message);
            }
        }
    }

    /// Applies up to `count` entries to the node's state machine.
    pub fn apply(&mut self, id: NodeId, count: usize) {
        for _ in 0..count {
            let node = self.node_mut(id);
            let Some(entry) = node.applies.pop_front() else { return };
            let state = &mut node.state;
            assert_eq!(entry.index, state.index.next(), "entries are applied in order");
            (state.index, state.term) = (entry.index, entry.term);
            state.applied.push(entry.data.clone());
            let index = entry.index;
            let input = if entry.kind == EntryKind::ConfChange {
                let text = std::str::from_utf8(&entry.data).expect("text");
                let change = decode_change(text);
                let next = conf_change::changed(&state.conf, &change).ok();
                let verdict = next.is_some().then_some(change);
                if let Some(next) = next {
                    state.conf = next;
                }
                Input::ConfApplied { index, change: verdict }
            } else {
                Input::Applied { index }
            };
            self.report(id, Event::Applied(entry.clone()));
            if self.watch {
                self.seen.push((id, Seen::Applied(entry)));
            }
            self.step(id, input);
        }
    }

    /// Answers the oldest outstanding WAL read with at most `count` entries.
    pub fn read_log(&mut self, id: NodeId, count: usize) {
        let node = self.node_mut(id);
        let Some((purpose, from, to)) = node.log_reads.pop_front() else { return };
        let mut entries = Vec::new();
        if from > node.disk.start.0 {
            // Part or all of the range may have been truncated since the request.
            let range = node.disk.log.iter().filter(|e| from <= e.index && e.index <= to);
            entries.extend(range.take(count.max(1)).cloned());
        }
        self.step(id, Input::EntriesRead { purpose, from, entries });
    }

    /// Writes the applied state to the store, if its entries are durable in the log. Returns true
    /// if it did.
    pub fn checkpoint(&mut self, id: NodeId) -> bool {
        let node = self.node_mut(id);
        let due = node.state.index > node.disk.store.index
            && node.disk.term(node.state.index) == Some(node.state.term)
            && node.install.is_none();
        if due {
            node.disk.store = node.state.clone();
        }
        due
    }

    /// Answers the oldest snapshot request of node `id`, by pinning a snapshot if `works` is set
    /// and with a failure otherwise.
    pub fn pin(&mut self, id: NodeId, works: bool) {
        let node = self.node_mut(id);
        let Some(to) = node.snapshots_wanted.pop_front() else { return };
        if !works {
            return self.step(id, Input::SnapshotFailed { to });
        }
        let state = node.state.clone();
        let meta = SnapshotMeta { index: state.index, term: state.term, conf: state.conf.clone() };
        self.pinned.insert((id, to), (meta.clone(), state));
        self.step(id, Input::SnapshotReady { to, meta });
    }

    /// Fetches and installs the snapshot that the node is waiting for, or fails to if `works` is
    /// false.
    pub fn install(&mut self, id: NodeId, works: bool) {
        let Some((from, meta)) = self.node_mut(id).install.take() else { return };
        let pinned = self.pinned.get(&(from, id)).filter(|pinned| pinned.0 == meta);
        let state = pinned.map(|pinned| pinned.1.clone());
        self.finish_install(id, meta, state.filter(|_| works));
    }

    /// Installs the snapshot that the node is waiting for, as if it had been fetched at the moment
    /// of the offer. Only the snapshot's metadata is used, so the installed `Store` has an empty
    /// list of applied entries.
    pub fn install_fetched(&mut self, id: NodeId) {
        let Some((_, meta)) = self.node_mut(id).install.take() else { return };
        let SnapshotMeta { index, term, conf } = meta.clone();
        self.finish_install(id, meta, Some(Store { index, term, conf, applied: Vec::new() }));
    }

    fn finish_install(&mut self, id: NodeId, meta: SnapshotMeta, state: Option<Store>) {
        let node = self.node_mut(id);
        match state {
            Some(state) => {
                node.applies.clear();
                node.state = state.clone();
                node.disk.store = state;
                self.step(id, Input::SnapshotInstalled { meta });
            }
            None => self.step(id, Input::SnapshotRefused { index: meta.index }),
        }
    }

    pub fn deliver(&mut self, message: Message) {
        let to = message.to;
        if self.nodes.get(&to).is_some_and(Node::is_up) {
            self.step(to, Input::Message(message));
        }
    }
}
