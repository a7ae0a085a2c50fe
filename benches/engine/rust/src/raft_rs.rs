//! A member on raft-rs. One thread steps all groups and applies their entries, and the WAL is written
//! asynchronously, as in TiKV.

use crate::batches::{Batches, Proposal};
use crate::clients::{self, Arguments, Member};
use crate::links::Links;
use crate::log::{Cache, Entries, Wal};
use crate::{ELECTION_TICKS, HEARTBEAT_TICKS, Result, TICK_MS, index_of, node_id};
use bytes::{Buf, BufMut, Bytes};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Message, Snapshot};
use raft::{GetEntriesContext, RaftState, RawNode, StateRole, Storage, StorageError};
use raft_engine::LogBatch;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(TICK_MS);
/// An iteration takes at most this many inputs, so that a steady stream cannot delay its output.
const INPUTS_MAX: usize = 4_096;

enum Input {
    Propose(Proposal),
    Messages(Vec<(usize, Message)>),
    Durable(Vec<Vec<Written>>),
}

/// A `Ready` that waits for the WAL.
struct Written {
    group: usize,
    number: u64,
    messages: Vec<Message>,
}

struct Log {
    group: u64,
    cache: Cache<Entry>,
    wal: Arc<Wal<Vec<Written>>>,
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let voters = (0..3).map(node_id);
        Ok(RaftState::new(HardState::default(), ConfState::from((voters, []))))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let mut entries = self.cache.range(low..high, |old| self.wal.read(self.group, old));
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.cache.get(index) {
            Some(entry) => Ok(entry.term),
            None if index == 0 => Ok(0),
            None if index >= self.cache.end() => Err(StorageError::Unavailable.into()),
            None => Ok(self.wal.read(self.group, index..index + 1)[0].term),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.cache.end() - 1)
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        unreachable!("no log is compacted")
    }
}

struct Group {
    node: RawNode<Log>,
    counter: u64,
    /// The number of `Ready`s that wait for the WAL.
    unwritten: usize,
    is_stepped: bool,
}

struct Core {
    groups: Vec<Group>,
    stepped: Vec<usize>,
    proposals: Vec<Proposal>,
    batches: Batches,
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
        let Group { node, counter, unwritten, .. } = &mut self.groups[group];
        let mut ready = node.ready();
        if let Some(soft) = ready.ss() {
            self.leads[group].store(soft.raft_state == StateRole::Leader, Ordering::Relaxed);
        }
        send(&mut self.links, group, ready.take_messages());

        let committed = ready.take_committed_entries();
        for entry in committed.iter().filter(|entry| !entry.data.is_empty()) {
            self.batches.apply(&entry.data, counter);
        }

        // A new commit index alone need not be written.
        let must_sync = ready.must_sync();
        if must_sync {
            let hard = node.raft.hard_state();
            records.add_entries::<Entries>(group as u64, ready.entries()).expect("it has room");
            records.put_message(group as u64, b"h".to_vec(), &hard).expect("it has room");
        }
        if let Some(first) = ready.entries().first().map(|entry| entry.index) {
            node.mut_store().cache.replace(first, ready.take_entries());
        }

        let (number, messages) = (ready.number(), ready.take_persisted_messages());
        node.advance_append_async(ready);
        if let Some(last) = committed.last() {
            node.advance_apply_to(last.index);
            node.mut_store().cache.evict(last.index);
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
}

impl Member for Handle {
    async fn propose(&self, group: usize, command: String) -> Option<u64> {
        Proposal::ask(group, command, |it| _ = self.inputs.send(Input::Propose(it))).await
    }

    fn leads(&self, group: usize) -> bool {
        self.leads[group].load(Ordering::Relaxed)
    }
}

/// TiKV's settings, with the engine's timers.
fn config(index: usize) -> raft::Config {
    raft::Config {
        id: node_id(index),
        election_tick: ELECTION_TICKS as usize,
        heartbeat_tick: HEARTBEAT_TICKS as usize,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 256,
        check_quorum: true,
        pre_vote: true,
        batch_append: true,
        ..raft::Config::default()
    }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let (inputs, queue) = mpsc::channel();
    let (from_wal, from_peers) = (inputs.clone(), inputs.clone());
    let wal = Arc::new(Wal::open(&arguments.dir, move |it| _ = from_wal.send(Input::Durable(it)))?);
    let links = Links::open(arguments, move |it| _ = from_peers.send(Input::Messages(decode(it))))?;

    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut groups = Vec::new();
    for group in 0..arguments.groups as u64 {
        let log = Log { group, cache: Cache::starting_at(1), wal: wal.clone() };
        let node = RawNode::new(&config(arguments.index), log, &logger)?;
        groups.push(Group { node, counter: 0, unwritten: 0, is_stepped: false });
    }

    let leads: Arc<[_]> = groups.iter().map(|_| AtomicBool::new(false)).collect();
    let mut core = Core {
        groups,
        stepped: Vec::new(),
        proposals: Vec::new(),
        batches: Batches::new(arguments),
        links,
        wal,
        leads: leads.clone(),
    };
    for group in (arguments.index..arguments.groups).step_by(3) {
        core.node(group).campaign()?;
    }

    std::thread::spawn(move || core.run(queue));
    clients::serve(&clients::runtime()?, Handle { inputs, leads }, arguments)
}
