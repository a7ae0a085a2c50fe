//! A member on raft-rs. One thread steps all groups, and the WAL is written asynchronously, as in TiKV.
//! That thread also applies the entries of counters. Those of the key-value store go to `rocks`.

use crate::batches::{Batches, Proposal};
use crate::clients::{self, Arguments, Member};
use crate::links::Links;
use crate::log::{Entries, Wal};
use crate::raft_log::{HARD_STATE, Log, Written};
use crate::rocks::{Job, Rocks};
use crate::{ELECTION_TICKS, HEARTBEAT_TICKS, Result, TICK_MS, index_of, node_id};
use bytes::{Buf, BufMut, Bytes};
use protobuf::Message as _;
use raft::eraftpb::Message;
use raft::{RawNode, ReadOnlyOption, StateRole};
use raft_engine::{Engine, LogBatch};
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const TICK: Duration = Duration::from_millis(TICK_MS);
/// An iteration takes at most this many inputs, so that a steady stream cannot delay its output.
const INPUTS_MAX: usize = 4_096;
/// TiKV's `raft-log-gc-tick-interval`.
const TRIM_INTERVAL: Duration = Duration::from_secs(3);
/// A read that a change of leader has lost fails after this time.
const READ_TIMEOUT: Duration = Duration::from_secs(7);

type Readers = Vec<oneshot::Sender<()>>;

enum Input {
    Propose(Proposal),
    Read(usize, oneshot::Sender<()>),
    /// Each group's index up to which the store is durable.
    Trim(Vec<u64>),
    Messages(Vec<(usize, Message)>),
    Durable(Vec<Vec<Written>>),
}

struct Group {
    node: RawNode<Log>,
    counter: u64,
    /// The number of `Ready`s that wait for the WAL.
    unwritten: usize,
    is_stepped: bool,
    /// The readers that wait for an index to be applied.
    confirmed: Vec<(u64, Readers)>,
}

struct Core {
    groups: Vec<Group>,
    stepped: Vec<usize>,
    proposals: Vec<Proposal>,
    batches: Arc<Batches>,
    store: Option<mpsc::Sender<Job>>,
    /// This iteration's readers, by group.
    readers: BTreeMap<usize, Readers>,
    /// The readers that wait for a read index, by its context.
    asking: HashMap<Vec<u8>, (Instant, Readers)>,
    last_read: u64,
    links: Links,
    wal: Arc<Wal<Vec<Written>>>,
    leads: Arc<[AtomicBool]>,
}

impl Core {
    fn run(mut self, inputs: mpsc::Receiver<Input>) {
        let mut tick_at = Instant::now();
        loop {
            let first = inputs.recv_timeout(tick_at.saturating_duration_since(Instant::now()));
            for input in first.into_iter().chain(inputs.try_iter().take(INPUTS_MAX)) {
                self.handle(input);
            }

            if Instant::now() >= tick_at {
                tick_at = Instant::now() + TICK;
                self.tick();
            }
            self.propose();
            self.ask_read_indexes();
            self.finish_iteration();
        }
    }

    fn node(&mut self, group: usize) -> &mut RawNode<Log> {
        if !std::mem::replace(&mut self.groups[group].is_stepped, true) {
            self.stepped.push(group);
        }
        &mut self.groups[group].node
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Propose(proposal) => self.proposals.push(proposal),
            Input::Read(group, reader) => self.readers.entry(group).or_default().push(reader),
            Input::Trim(indexes) => {
                let mut records = LogBatch::default();
                for (group, index) in self.groups.iter_mut().zip(indexes) {
                    group.node.mut_store().trim(index, &mut records);
                }
                self.wal.write(records, Vec::new());
            }
            Input::Messages(messages) => {
                for (group, message) in messages {
                    // A forwarded proposal that is dropped times out at its origin.
                    let _ = self.node(group).step(message);
                }
            }
            Input::Durable(written) => {
                for Written { group, number, messages } in written.into_iter().flatten() {
                    self.groups[group].unwritten -= 1;
                    self.node(group).on_persist_ready(number);
                    send(&mut self.links, group, messages);
                }
            }
        }
    }

    fn tick(&mut self) {
        self.batches.time_out();
        self.asking.retain(|_, (since, _)| since.elapsed() < READ_TIMEOUT);
        for group in 0..self.groups.len() {
            if self.groups[group].node.tick() {
                self.node(group);
            }
        }
    }

    fn propose(&mut self) {
        for (group, id, data) in self.batches.join(&mut self.proposals) {
            if self.node(group).propose(Vec::new(), data.into()).is_err() {
                self.batches.fail(id);
            }
        }
    }

    fn ask_read_indexes(&mut self) {
        for (group, readers) in std::mem::take(&mut self.readers) {
            self.last_read += 1;
            let context = self.last_read.to_le_bytes().to_vec();
            self.asking.insert(context.clone(), (Instant::now(), readers));
            self.node(group).read_index(context);
        }
    }

    fn finish_iteration(&mut self) {
        let (mut records, mut written) = (LogBatch::default(), Vec::new());
        for group in std::mem::take(&mut self.stepped) {
            self.groups[group].is_stepped = false;
            if self.groups[group].node.has_ready() {
                written.extend(self.handle_ready(group, &mut records));
            }
        }

        self.links.flush();
        if !written.is_empty() {
            self.wal.write(records, written);
        }
    }

    /// Returns what must wait for the WAL, if anything.
    fn handle_ready(&mut self, group: usize, records: &mut LogBatch) -> Option<Written> {
        let Group { node, counter, unwritten, confirmed, .. } = &mut self.groups[group];
        let mut ready = node.ready();
        if let Some(soft) = ready.ss() {
            self.leads[group].store(soft.raft_state == StateRole::Leader, Ordering::Relaxed);
        }
        send(&mut self.links, group, ready.take_messages());

        let committed = ready.take_committed_entries();
        let last = committed.last().map(|entry| entry.index);
        if let Some(store) = &self.store {
            if last.is_some() {
                _ = store.send(Job::Apply(group, committed));
            }

            for read in ready.take_read_states() {
                let readers = self.asking.remove(&read.request_ctx);
                confirmed.extend(readers.map(|(_, readers)| (read.index, readers)));
            }
            let applied = last.unwrap_or(node.raft.raft_log.applied);
            for (_, readers) in confirmed.extract_if(.., |(index, _)| *index <= applied) {
                _ = store.send(Job::Wake(readers));
            }
        } else {
            for entry in committed.iter().filter(|entry| !entry.data.is_empty()) {
                self.batches.count(&entry.data, counter);
            }
        }

        // A new commit index alone need not be written.
        let must_sync = ready.must_sync();
        if must_sync {
            let hard = node.raft.hard_state();
            records
                .add_entries::<Entries>(group as u64, ready.entries())
                .expect("the batch is not full");
            records
                .put_message(group as u64, HARD_STATE.to_vec(), &hard)
                .expect("the batch is not full");
        }
        if let Some(first) = ready.entries().first().map(|entry| entry.index) {
            node.mut_store().cache.replace(first, ready.take_entries());
        }

        let (number, messages) = (ready.number(), ready.take_persisted_messages());
        node.advance_append_async(ready);
        if let Some(last) = last {
            node.advance_apply_to(last);
            node.mut_store().cache.evict(last);
        }

        if must_sync || *unwritten > 0 && !messages.is_empty() {
            *unwritten += 1;
            return Some(Written { group, number, messages });
        }
        if *unwritten == 0 {
            node.on_persist_ready(number);
        }
        send(&mut self.links, group, messages);
        None
    }
}

fn send(links: &mut Links, group: usize, messages: Vec<Message>) {
    for message in messages {
        let frame = links.frame(index_of(message.to));
        frame.put_u32_le(group as u32);
        frame.put_u32_le(message.compute_size());

        // A stream on a slice needs no buffer of its own.
        let start = frame.len();
        frame.resize(start + message.get_cached_size() as usize, 0);
        let mut output = protobuf::CodedOutputStream::bytes(&mut frame[start..]);
        message.write_to_with_cached_sizes(&mut output).expect("it encodes");
    }
}

fn decode(mut frame: Bytes) -> Vec<(usize, Message)> {
    let mut messages = Vec::new();
    while frame.has_remaining() {
        let (group, length) = (frame.get_u32_le() as usize, frame.get_u32_le() as usize);
        let message = Message::parse_from_carllerche_bytes(&frame.split_to(length));
        messages.push((group, message.expect("a peer sends Raft messages")));
    }
    messages
}

struct Handle {
    inputs: mpsc::Sender<Input>,
    leads: Arc<[AtomicBool]>,
    rocks: Option<Rocks>,
}

impl Member for Handle {
    async fn propose(&self, group: usize, command: String) -> Option<u64> {
        Proposal::ask(group, command, |it| _ = self.inputs.send(Input::Propose(it))).await
    }

    async fn read(&self, group: usize, key: &str) -> Option<usize> {
        let (reader, confirmed) = oneshot::channel();
        self.inputs.send(Input::Read(group, reader)).ok()?;
        confirmed.await.ok()?;
        self.rocks.as_ref()?.value_bytes(group, key)
    }

    fn leads(&self, group: usize) -> bool {
        self.leads[group].load(Ordering::Relaxed)
    }
}

/// TiKV's settings, with the engine's timers.
fn config(index: usize, applied: u64) -> raft::Config {
    raft::Config {
        id: node_id(index),
        election_tick: ELECTION_TICKS as usize,
        heartbeat_tick: HEARTBEAT_TICKS as usize,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 256,
        check_quorum: true,
        pre_vote: true,
        batch_append: true,
        read_only_option: ReadOnlyOption::LeaseBased,
        applied,
        ..raft::Config::default()
    }
}

/// Syncs the store, and has the logs trimmed. Each keeps one interval of entries for its followers.
fn keep_trimming(rocks: &Rocks, groups: usize, engine: &Engine, inputs: &mpsc::Sender<Input>) {
    loop {
        let applied = (0..groups).map(|group| rocks.progress(group).0).collect();
        std::thread::sleep(TRIM_INTERVAL);

        rocks.sync();
        _ = inputs.send(Input::Trim(applied));
        engine.purge_expired_files().expect("the disk works");
    }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let (inputs, queue) = mpsc::channel();
    let (from_wal, from_peers) = (inputs.clone(), inputs.clone());
    let wal = Arc::new(Wal::open(&arguments.dir, move |it| _ = from_wal.send(Input::Durable(it)))?);
    let links = Links::open(arguments, move |it| _ = from_peers.send(Input::Messages(decode(it))))?;

    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let rocks = arguments.is_store.then(|| Rocks::open(&arguments.dir)).transpose()?;
    let mut groups = Vec::new();
    for group in 0..arguments.groups {
        let applied = rocks.as_ref().map_or(0, |rocks| rocks.progress(group).0);
        let log = Log::open(wal.clone(), group as u64, applied)?;
        let node = RawNode::new(&config(arguments.index, applied), log, &logger)?;
        let confirmed = Vec::new();
        groups.push(Group { node, counter: 0, unwritten: 0, is_stepped: false, confirmed });
    }

    let batches = Arc::new(Batches::new(arguments));
    let store = rocks.as_ref().map(|rocks| rocks.spawn(arguments.groups, batches.clone()));
    if let Some(rocks) = rocks.clone() {
        let (groups, engine, inputs) = (arguments.groups, wal.engine.clone(), inputs.clone());
        std::thread::spawn(move || keep_trimming(&rocks, groups, &engine, &inputs));
    }

    let leads: Arc<[_]> = groups.iter().map(|_| AtomicBool::new(false)).collect();
    let mut core = Core {
        groups,
        stepped: Vec::new(),
        proposals: Vec::new(),
        batches,
        store,
        readers: BTreeMap::new(),
        asking: HashMap::new(),
        last_read: 0,
        links,
        wal,
        leads: leads.clone(),
    };
    for group in (arguments.index..arguments.groups).step_by(3) {
        core.node(group).campaign()?;
    }

    std::thread::spawn(move || core.run(queue));
    clients::serve(&clients::runtime()?, Handle { inputs, leads, rocks }, arguments)
}
