//! The simulated network between processes: byte streams with TCP's guarantees and no others.
//!
//! A live stream delivers all bytes in order, but may stall. Data sent over a cut link is
//! retransmitted after the link heals. Unread data fills the window and then blocks the writer. A
//! dead peer is not always reported: a killed process's streams are closed if its machine is still
//! up, but after a power failure the peer notices nothing until it writes to the restarted machine.
//! A stream may also be reset, or be black-holed without either end noticing.
//!
//! ```text
//!   end 0 --pipe 0--> end 1      a pipe: chunks with their arrival times, and a window
//!   end 0 <--pipe 1-- end 1
//! ```

use super::process::SimProcess;
use super::run_state::Recorder;
use super::select::race;
use super::timer_wheel::Wheel;
use crate::isolation::lock;
use crate::plan::Plan;
use bytes::{Bytes, BytesMut};
use quorate_dst::faults::Fault;
use quorate_engine::io::{BoxFuture, BoxFutureRef, Connection, Listener, Net, ReadHalf, WriteHalf};
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

/// Interval between connection attempts to a machine that does not respond.
const SYN_RETRY_US: u64 = 700_000;
/// Bytes reserved for a read when the caller's buffer is full.
const READ_BYTES_MIN: usize = 16 << 10;
/// The first bytes that a member sends through a tunnel.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";
/// A fragile tunnel breaks at one in this many writes of its accepting end.
const TUNNEL_RESET_ONE_IN: u64 = 6;

#[derive(Clone, Copy, Default)]
struct Link {
    cut: Option<Fault>,
    slow: bool,
    /// The extra delay of the next message.
    held_us: u64,
}

#[derive(Default)]
struct Host {
    /// Whether the machine has power. A machine with power answers data for a dead process with a
    /// connection reset. One without power does not answer at all.
    up: bool,
    /// Whether the machine's processes have stopped reading from their streams.
    deaf: bool,
    /// Whether a firewall drops new connections to the machine.
    is_undialable: bool,
    listeners: BTreeMap<String, ListenSocket>,
}

/// A listening socket with its accept queue.
struct ListenSocket {
    pid: u64,
    waiting: VecDeque<u64>,
    on_connect: Arc<Notify>,
}

struct End {
    host: usize,
    pid: u64,
    reading: bool,
    writing: bool,
}

#[derive(Default)]
struct Pipe {
    /// Unread chunks in order, each with its arrival time in virtual nanoseconds.
    chunks: VecDeque<(u64, Bytes)>,
    /// Bytes sent and not yet acknowledged as read.
    in_flight: usize,
    /// Bytes that were read, but whose acknowledgement is held up by a cut reverse link.
    unacked: usize,
    last_at: u64,
    fin_at: Option<u64>,
    /// The time at which this pipe's reader and writer see a connection reset.
    reset_at: Option<u64>,
    readable: Arc<Notify>,
    writable: Arc<Notify>,
}

struct Stream {
    ends: [End; 2],
    pipes: [Pipe; 2],
    /// Whether the stream is black-holed: nothing arrives, and neither end is notified.
    lost: bool,
    /// If set, one bit of the next read is flipped. This random number selects the bit.
    garbled: Option<u64>,
    /// Whether the stream has become a tunnel. Like a client's own connection, a tunnel relies on the
    /// checksums of TCP or TLS, so it is never garbled.
    is_tunnel: bool,
}

impl Stream {
    /// Fails both ends, and discards the data in flight.
    fn reset(&mut self, now: u64) {
        for pipe in &mut self.pipes {
            pipe.chunks.clear();
            pipe.reset_at = Some(now);
            pipe.readable.notify_one();
            pipe.writable.notify_one();
        }
    }
}

struct State {
    hosts: Vec<Host>,
    links: Vec<Link>,
    streams: BTreeMap<u64, Stream>,
    next_stream: u64,
    rng: Prng,
    window: usize,
    is_fault_free: bool,
    has_fragile_tunnels: bool,
}

/// All links and streams of one cluster.
pub struct Fabric {
    plan: Plan,
    recorder: Arc<Recorder>,
    wheel: Arc<Wheel>,
    state: Mutex<State>,
}

pub fn address(host: usize) -> String {
    format!("10.0.0.{}:2380", host + 1)
}

fn host_of(addr: &str) -> Option<usize> {
    let last = addr.strip_prefix("10.0.0.")?.strip_suffix(":2380")?;
    last.parse::<usize>().ok()?.checked_sub(1)
}

fn error(kind: io::ErrorKind) -> io::Error {
    io::Error::from(kind)
}

impl State {
    fn at(&self, from: usize, to: usize) -> usize {
        from * self.hosts.len() + to
    }
    fn cut(&self, from: usize, to: usize) -> Option<Fault> {
        self.links[self.at(from, to)].cut
    }
    fn is_open(&self, from: usize, to: usize) -> bool {
        self.cut(from, to).is_none()
    }
    /// Returns a random stream that is open at both ends, if there is one. `draw` is the random
    /// number that selects it. There are few tunnels, so half of the draws prefer one.
    fn pick(&mut self, draw: u64) -> Option<&mut Stream> {
        let is_open = |s: &Stream| !s.lost && s.ends.iter().all(|e| e.reading && e.writing);
        let wants_tunnel =
            (draw >> 40) & 1 == 0 && self.streams.values().any(|s| s.is_tunnel && is_open(s));
        let used = |s: &Stream| is_open(s) && (s.is_tunnel || !wants_tunnel);
        let count = self.streams.values().filter(|s| used(s)).count() as u64;
        let nth = draw.checked_rem(count)?;
        self.streams.values_mut().filter(|s| used(s)).nth(nth as usize)
    }
}

impl Fabric {
    pub fn new(plan: &Plan, recorder: Arc<Recorder>) -> Arc<Fabric> {
        let mut shape = plan.stream("streams-shape");
        let window = [4 << 10, 64 << 10, 1 << 20][shape.below(3) as usize];

        // A small window limits the throughput of a distant link, which the bounds leave out.
        let window = if plan.is_timed { 1 << 20 } else { window };
        let hosts = plan.members;
        Arc::new(Fabric {
            plan: plan.clone(),
            wheel: recorder.wheel.clone(),
            recorder,
            state: Mutex::new(State {
                hosts: (0..hosts).map(|_| Host { up: true, ..Host::default() }).collect(),
                links: vec![Link::default(); hosts * hosts],
                streams: BTreeMap::new(),
                next_stream: 0,
                rng: plan.stream("streams"),
                window,
                is_fault_free: false,
                has_fragile_tunnels: false,
            }),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns a random one-way latency between two machines, in nanoseconds.
    fn delay(&self, state: &mut State, from: usize, to: usize) -> u64 {
        let delay = self.plan.delay;
        let mut us = delay.min_us + state.rng.below(2 * delay.mean_us);
        let tail = delay.tail_one_in > 0 && state.rng.chance(1, delay.tail_one_in);
        if tail && !state.is_fault_free {
            us += state.rng.below(delay.tail_us);
        }
        if state.links[state.at(from, to)].slow {
            self.recorder.mattered(Fault::SlowLink);
            us = us * 20 + 50_000;
        }
        let at = state.at(from, to);
        if state.links[at].held_us > 0 {
            self.recorder.mattered(Fault::HeldMessage);
            us += std::mem::take(&mut state.links[at].held_us);
        }
        (us + self.recorder.lasting_message_us((from, to), &mut state.rng)) * 1_000
    }

    /// Heals all links and disables tail latency. Streams that were already damaged stay damaged.
    pub fn heal_all(&self) {
        self.heal_all_but_cuts();
        let hosts = self.plan.members;
        for from in 0..hosts {
            (0..hosts).for_each(|to| self.heal_link(from, to));
        }
    }

    pub fn heal_all_but_cuts(&self) {
        self.state().is_fault_free = true;
        let hosts = self.plan.members;
        for from in 0..hosts {
            self.set_deaf(from, false);
            self.state().hosts[from].is_undialable = false;
            (0..hosts).for_each(|to| self.set_slow(from, to, false));
        }
    }

    /// Drops new connections to `host` until `heal_all`.
    pub fn make_undialable(&self, host: usize) {
        self.recorder.fired(Fault::Undialable);
        self.state().hosts[host].is_undialable = true;
    }

    pub fn hold(&self, from: usize, to: usize, for_us: u64) {
        self.recorder.fired(Fault::HeldMessage);
        let mut state = self.state();
        let at = state.at(from, to);
        state.links[at].held_us = for_us;
    }

    pub fn set_slow(&self, from: usize, to: usize, slow: bool) {
        let mut state = self.state();
        let at = state.at(from, to);
        state.links[at].slow = slow;
    }

    pub fn cut(&self, from: usize, to: usize, why: Fault) {
        let mut state = self.state();
        let at = state.at(from, to);
        state.links[at].cut = Some(why);
    }

    /// Returns whether the link between two machines is cut in neither direction.
    pub fn connects(&self, one: usize, other: usize) -> bool {
        let state = self.state();
        state.is_open(one, other) && state.is_open(other, one)
    }

    /// Returns whether the machine has power, so that clients can reach it.
    pub fn is_up(&self, host: usize) -> bool {
        self.state().hosts[host].up
    }

    pub fn heal_link(&self, from: usize, to: usize) {
        let now = self.wheel.now();
        let mut state = self.state();
        let at = state.at(from, to);
        if state.links[at].cut.take().is_none() {
            return;
        }
        let State { streams, rng, .. } = &mut *state;
        for stream in streams.values_mut() {
            for side in 0..2 {
                let (source, sink) = (stream.ends[side].host, stream.ends[1 - side].host);
                let pipe = &mut stream.pipes[side];
                if (source, sink) == (from, to) {
                    // Lost data is retransmitted after a random timeout.
                    let again = now + 1_000 * rng.between(1_000, 400_000);
                    for (at, _) in &mut pipe.chunks {
                        *at = (*at).max(again);
                    }
                    let later = |at: &mut Option<u64>| *at = at.map(|at| at.max(again));
                    later(&mut pipe.fin_at);
                    later(&mut pipe.reset_at);
                    pipe.last_at = pipe.last_at.max(again);
                    pipe.readable.notify_one();
                } else if (source, sink) == (to, from) {
                    pipe.in_flight -= std::mem::take(&mut pipe.unacked);
                    pipe.writable.notify_one();
                }
            }
        }
    }

    /// Stops or resumes all reads on `host`. While reads are stopped, the senders' windows fill.
    pub fn set_deaf(&self, host: usize, deaf: bool) {
        let mut state = self.state();
        state.hosts[host].deaf = deaf;
        for stream in state.streams.values() {
            for side in 0..2 {
                if stream.ends[1 - side].host == host {
                    stream.pipes[side].readable.notify_one();
                }
            }
        }
    }

    /// Closes a dead process's listeners and streams. The peers get a FIN, unless `power` is true,
    /// which means that the machine has lost power.
    pub fn process_gone(&self, host: usize, pid: u64, power: bool) {
        let now = self.wheel.now();
        let mut state = self.state();
        state.hosts[host].up = !power;
        state.hosts[host].listeners.retain(|_, socket| socket.pid != pid);
        let ids: Vec<u64> = state.streams.keys().copied().collect();
        for id in ids {
            for side in 0..2 {
                let end = &state.streams[&id].ends[side];
                if end.host != host || end.pid != pid || !(end.reading || end.writing) {
                    continue;
                }
                let to = state.streams[&id].ends[1 - side].host;
                let delay = self.delay(&mut state, host, to);
                let stream = state.streams.get_mut(&id).expect("the stream was just listed");
                stream.ends[side].reading = false;
                stream.ends[side].writing = false;
                if power {
                    // Data in flight still arrives, but no FIN follows.
                    continue;
                }
                let pipe = &mut stream.pipes[side];
                let at = pipe.last_at.max(now + delay);
                pipe.fin_at = pipe.fin_at.or(Some(at));
                pipe.readable.notify_one();
            }
        }
        let used = |stream: &Stream| stream.ends.iter().any(|end| end.reading || end.writing);
        state.streams.retain(|_, stream| used(stream));
    }

    pub fn power_on(&self, host: usize) {
        self.state().hosts[host].up = true;
    }

    /// Resets a random stream and discards its data in flight. Returns false if there is no open
    /// stream.
    pub fn reset(&self, draw: u64) -> bool {
        let now = self.wheel.now();
        let mut state = self.state();
        let Some(stream) = state.pick(draw) else { return false };
        stream.reset(now);
        true
    }

    /// Until `heal_all`, resets tunnels just as they carry a response. A tunnel is idle most of the time,
    /// and a reset would then change little.
    pub fn make_tunnels_fragile(&self) {
        self.state().has_fragile_tunnels = true;
    }

    /// Flips one bit in a random stream, like the rare corruption that network checksums miss.
    /// Returns false if there is no open stream.
    pub fn garble(&self, draw: u64) -> bool {
        let mut state = self.state();
        let Some(stream) = state.pick(draw) else { return false };
        stream.garbled = Some(draw >> 8);
        true
    }

    /// Makes a random stream silently drop all data, without notifying either end. Returns false if
    /// there is no open stream.
    pub fn black_hole(&self, draw: u64) -> bool {
        let mut state = self.state();
        let Some(stream) = state.pick(draw) else { return false };
        stream.lost = true;
        true
    }
}

/// The result of a non-blocking read or write.
enum Attempt<T> {
    Done(io::Result<T>),
    /// The operation would block. Retry it at this virtual time in nanoseconds, or earlier if the
    /// pipe's state changes.
    Wait(u64),
}

impl Fabric {
    fn try_read(&self, id: u64, side: usize, space: usize, buf: &mut BytesMut) -> Attempt<usize> {
        let now = self.wheel.now();
        let mut state = self.state();
        let Some(stream) = state.streams.get(&id) else {
            return Attempt::Done(Err(error(io::ErrorKind::NotConnected)));
        };
        let (source, sink) = (stream.ends[1 - side].host, stream.ends[side].host);
        if state.hosts[sink].deaf {
            self.recorder.mattered(Fault::DeafPeer);
            return Attempt::Wait(u64::MAX);
        }
        let held = state.cut(source, sink);
        if let Some(why) = held {
            if !stream.pipes[1 - side].chunks.is_empty() {
                self.recorder.mattered(why);
            }
            return Attempt::Wait(u64::MAX);
        }
        let lost = stream.lost;
        let back = state.is_open(sink, source);
        let split = state.rng.chance(1, 4).then(|| 1 + state.rng.below(64) as usize);
        let stream = state.streams.get_mut(&id).expect("checked above");
        let pipe = &mut stream.pipes[1 - side];
        if lost {
            if !pipe.chunks.is_empty() {
                self.recorder.mattered(Fault::HalfOpen);
            }
            return Attempt::Wait(u64::MAX);
        }
        if let Some(at) = pipe.reset_at
            && at <= now
        {
            return Attempt::Done(Err(error(io::ErrorKind::ConnectionReset)));
        }
        if let Some((at, chunk)) = pipe.chunks.front_mut() {
            if *at > now {
                return Attempt::Wait(*at);
            }
            // Like TCP, sometimes return a short read.
            let take = chunk.len().min(space).min(split.unwrap_or(usize::MAX));
            let mut bytes = chunk.split_to(take);
            if chunk.is_empty() {
                pipe.chunks.pop_front();
            }
            if let Some(draw) = stream.garbled.take().filter(|_| !stream.is_tunnel) {
                let mut changed = BytesMut::from(&bytes[..]);
                changed[(draw >> 3) as usize % take] ^= 1 << (draw & 7);
                bytes = changed.freeze();
                self.recorder.mattered(Fault::Garbled);
            }
            buf.extend_from_slice(&bytes);
            if back {
                pipe.in_flight -= take;
                pipe.writable.notify_one();
            } else {
                pipe.unacked += take;
            }
            self.recorder.event(0xa1, id << 1 | side as u64, &bytes);
            return Attempt::Done(Ok(take));
        }
        match pipe.fin_at {
            Some(at) if at <= now => Attempt::Done(Ok(0)),
            Some(at) => Attempt::Wait(at.min(pipe.reset_at.unwrap_or(u64::MAX))),
            None => Attempt::Wait(pipe.reset_at.unwrap_or(u64::MAX)),
        }
    }

    fn try_write(&self, id: u64, side: usize, bytes: &mut Bytes) -> Attempt<()> {
        let now = self.wheel.now();
        let mut state = self.state();
        let Some(stream) = state.streams.get(&id) else {
            return Attempt::Done(Err(error(io::ErrorKind::NotConnected)));
        };
        let (source, sink) = (stream.ends[side].host, stream.ends[1 - side].host);
        // If the peer no longer reads, its machine answers any data with a reset.
        let refused = !stream.ends[1 - side].reading
            && state.hosts[sink].up
            && state.is_open(source, sink)
            && state.is_open(sink, source)
            && !stream.lost;
        let round_trip =
            self.delay(&mut state, source, sink) + self.delay(&mut state, sink, source);
        let window = state.window;
        let is_fragile = state.has_fragile_tunnels && !state.is_fault_free;
        let breaks_tunnel = is_fragile && side == 1 && state.rng.chance(1, TUNNEL_RESET_ONE_IN);
        let delay = self.delay(&mut state, source, sink);
        let stream = state.streams.get_mut(&id).expect("checked above");
        stream.is_tunnel |= bytes.starts_with(HTTP2_PREFACE);
        if stream.is_tunnel && breaks_tunnel {
            stream.reset(now);
        }

        let pipe = &mut stream.pipes[side];
        if pipe.reset_at.is_some_and(|at| at <= now) {
            return Attempt::Done(Err(error(io::ErrorKind::ConnectionReset)));
        }
        if refused && pipe.reset_at.is_none() {
            let at = now + round_trip;
            pipe.reset_at = Some(at);
            stream.pipes[1 - side].reset_at = Some(at);
            stream.pipes[1 - side].readable.notify_one();
            stream.pipes[1 - side].writable.notify_one();
        }
        let pipe = &mut stream.pipes[side];
        let space = window.saturating_sub(pipe.in_flight).min(bytes.len());
        if space > 0 {
            let at = pipe.last_at.max(now + delay);
            pipe.last_at = at;
            pipe.in_flight += space;
            pipe.chunks.push_back((at, bytes.split_to(space)));
            pipe.readable.notify_one();
        }
        if bytes.is_empty() {
            Attempt::Done(Ok(()))
        } else {
            Attempt::Wait(pipe.reset_at.unwrap_or(u64::MAX))
        }
    }

    /// Closes the write half (if `writer`) or the read half of one end of a stream.
    fn close_half(&self, id: u64, side: usize, sim_process: &SimProcess, writer: bool) {
        if sim_process.is_dead() {
            // `process_gone` has already closed this process's streams.
            return;
        }
        let now = self.wheel.now();
        let mut state = self.state();
        let Some(stream) = state.streams.get(&id) else { return };
        let (host, to) = (stream.ends[side].host, stream.ends[1 - side].host);
        let delay = self.delay(&mut state, host, to);
        let stream = state.streams.get_mut(&id).expect("checked above");
        if writer {
            stream.ends[side].writing = false;
            let pipe = &mut stream.pipes[side];
            let at = pipe.last_at.max(now + delay);
            pipe.fin_at = pipe.fin_at.or(Some(at));
            pipe.readable.notify_one();
        } else {
            stream.ends[side].reading = false;
            // The peer may be blocked in a write because the send window is full. Wake it, so that
            // the write fails instead of waiting for a reader that is gone.
            stream.pipes[1 - side].writable.notify_one();
        }
        if stream.ends.iter().all(|end| !end.reading && !end.writing) {
            state.streams.remove(&id);
        }
    }

    fn notifiers(&self, id: u64, pipe: usize) -> (Arc<Notify>, Arc<Notify>) {
        let state = self.state();
        state.streams.get(&id).map_or_else(Default::default, |stream| {
            let pipe = &stream.pipes[pipe];
            (pipe.readable.clone(), pipe.writable.clone())
        })
    }
}

/// One process's interface to the network.
pub struct SimNet {
    fabric: Arc<Fabric>,
    sim_process: Arc<SimProcess>,
}

impl SimNet {
    pub fn new(fabric: Arc<Fabric>, sim_process: Arc<SimProcess>) -> SimNet {
        SimNet { fabric, sim_process }
    }
}

impl Net for SimNet {
    fn listen(&self, addr: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        let (fabric, sim_process) = (self.fabric.clone(), self.sim_process.clone());
        Box::pin(async move {
            let on_connect = Arc::new(Notify::new());
            let mut state = fabric.state();
            let sockets = &mut state.hosts[sim_process.host].listeners;
            if sim_process.is_dead() || sockets.contains_key(&addr) {
                return Err(error(io::ErrorKind::AddrInUse));
            }
            let socket = ListenSocket {
                pid: sim_process.number,
                waiting: VecDeque::new(),
                on_connect: on_connect.clone(),
            };
            sockets.insert(addr.clone(), socket);
            drop(state);
            Ok(Box::new(SimListener { fabric, sim_process, addr, on_connect }) as Box<dyn Listener>)
        })
    }

    fn dial(&self, addr: String) -> BoxFuture<io::Result<Connection>> {
        let (fabric, sim_process) = (self.fabric.clone(), self.sim_process.clone());
        Box::pin(async move { dial(fabric, sim_process, addr).await })
    }
}

async fn dial(
    fabric: Arc<Fabric>,
    sim_process: Arc<SimProcess>,
    addr: String,
) -> io::Result<Connection> {
    let from = sim_process.host;
    let Some(to) = host_of(&addr).filter(|host| *host < fabric.plan.members) else {
        return Err(error(io::ErrorKind::AddrNotAvailable));
    };
    loop {
        let there = { fabric.delay(&mut fabric.state(), from, to) };
        fabric.wheel.sleep_until(fabric.wheel.now() + there).await;
        let outcome = {
            let mut state = fabric.state();
            let reached = state.is_open(from, to) && state.is_open(to, from) && state.hosts[to].up;
            let back = fabric.delay(&mut state, to, from);
            match (reached, state.hosts[to].listeners.contains_key(&addr)) {
                (false, _) => None,
                _ if state.hosts[to].is_undialable => {
                    fabric.recorder.mattered(Fault::Undialable);
                    None
                }
                (true, false) => Some((back, None)),
                (true, true) => {
                    state.next_stream += 1;
                    let id = state.next_stream;
                    let socket = state.hosts[to].listeners.get_mut(&addr).expect("checked above");
                    socket.waiting.push_back(id);
                    socket.on_connect.notify_one();
                    let their_pid = socket.pid;
                    let end = |host, pid| End { host, pid, reading: true, writing: true };
                    let stream = Stream {
                        ends: [end(from, sim_process.number), end(to, their_pid)],
                        pipes: [Pipe::default(), Pipe::default()],
                        lost: false,
                        garbled: None,
                        is_tunnel: false,
                    };
                    state.streams.insert(id, stream);
                    Some((back, Some(id)))
                }
            }
        };
        match outcome {
            None => fabric.wheel.sleep_us(SYN_RETRY_US).await,
            Some((back, id)) => {
                // Create the connection before sleeping, so that it is closed if the dial is
                // cancelled.
                let connection =
                    id.map(|id| connection(&fabric, &sim_process, id, 0, addr.clone()));
                fabric.wheel.sleep_until(fabric.wheel.now() + back).await;
                return connection.ok_or_else(|| error(io::ErrorKind::ConnectionRefused));
            }
        }
    }
}

struct SimListener {
    fabric: Arc<Fabric>,
    sim_process: Arc<SimProcess>,
    addr: String,
    on_connect: Arc<Notify>,
}

impl Listener for SimListener {
    fn local_addr(&self) -> String {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFutureRef<'_, io::Result<Connection>> {
        Box::pin(async move {
            loop {
                let next = {
                    let mut state = self.fabric.state();
                    let socket = state.hosts[self.sim_process.host].listeners.get_mut(&self.addr);
                    socket
                        .filter(|socket| socket.pid == self.sim_process.number)
                        .and_then(|socket| socket.waiting.pop_front())
                };
                if let Some(id) = next {
                    let from = {
                        let state = self.fabric.state();
                        state.streams.get(&id).map(|stream| stream.ends[0].host)
                    };
                    // The stream was closed before it was accepted.
                    let Some(from) = from else { continue };
                    let peer = format!("10.0.0.{}:{}", from + 1, 40_000 + id % 20_000);
                    return Ok(connection(&self.fabric, &self.sim_process, id, 1, peer));
                }
                self.on_connect.notified().await;
            }
        })
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        if self.sim_process.is_dead() {
            return;
        }
        let socket = self.fabric.state().hosts[self.sim_process.host].listeners.remove(&self.addr);
        for id in socket.into_iter().flat_map(|socket| socket.waiting) {
            self.fabric.close_half(id, 1, &self.sim_process, true);
            self.fabric.close_half(id, 1, &self.sim_process, false);
        }
    }
}

fn connection(
    fabric: &Arc<Fabric>,
    sim_process: &Arc<SimProcess>,
    id: u64,
    side: usize,
    peer: String,
) -> Connection {
    let half = |pipe, writer| {
        let (readable, writable) = fabric.notifiers(id, pipe);
        let wake = if writer { writable } else { readable };
        Half { fabric: fabric.clone(), sim_process: sim_process.clone(), id, side, wake, writer }
    };
    Connection { peer, reader: Box::new(half(1 - side, false)), writer: Box::new(half(side, true)) }
}

/// The read half or write half of one end of a stream.
struct Half {
    fabric: Arc<Fabric>,
    sim_process: Arc<SimProcess>,
    id: u64,
    side: usize,
    wake: Arc<Notify>,
    writer: bool,
}

impl ReadHalf for Half {
    fn read<'a>(&'a mut self, buf: &'a mut BytesMut) -> BoxFutureRef<'a, io::Result<usize>> {
        Box::pin(async move {
            if buf.capacity() == buf.len() {
                buf.reserve(READ_BYTES_MIN);
            }
            loop {
                let space = buf.capacity() - buf.len();
                match self.fabric.try_read(self.id, self.side, space, buf) {
                    Attempt::Done(done) => return done,
                    Attempt::Wait(at) => wait(&self.fabric, &self.wake, at).await,
                }
            }
        })
    }
}

impl WriteHalf for Half {
    fn write_all(&mut self, mut bytes: Bytes) -> BoxFutureRef<'_, io::Result<()>> {
        Box::pin(async move {
            loop {
                match self.fabric.try_write(self.id, self.side, &mut bytes) {
                    Attempt::Done(done) => return done,
                    Attempt::Wait(at) => wait(&self.fabric, &self.wake, at).await,
                }
            }
        })
    }

    fn shutdown(&mut self) -> BoxFutureRef<'_, io::Result<()>> {
        self.fabric.close_half(self.id, self.side, &self.sim_process, true);
        Box::pin(async { Ok(()) })
    }
}

async fn wait(fabric: &Fabric, wake: &Notify, at: u64) {
    if at == u64::MAX {
        wake.notified().await;
    } else {
        race(wake.notified(), fabric.wheel.sleep_until(at)).await;
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        self.fabric.close_half(self.id, self.side, &self.sim_process, self.writer);
    }
}
