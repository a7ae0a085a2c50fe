//! Starts and stops members, and runs each member's core (the engine's synchronous event handler).
//! Performs the effects that the core requests, such as sending a message or writing to the WAL.

use super::messages::Frame;
use super::{CLUSTER, Event, Input, World};
use crate::kit::MS;
use crate::kit::handshake::Endpoint;
use crate::kit::invariants::{Checked, Violation, ensure};
use crate::kit::raft::LogShape;
use crate::plan::Plan;
use crate::{Fault, Machine};
use quorate_engine::boot::damage::discard_damaged_entries;
use quorate_engine::boot::engine::Engine;
use quorate_engine::boot::{BootConfig, BootError, Bootstrap, boot};
use quorate_engine::core::action::{Action, StopReason};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::core::effect::{Effect, publish};
use quorate_engine::core::events::Event as EngineEvent;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::repair::RepairEvent;
use quorate_engine::transport::LocalIdentity;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{self, ClusterId, Incarnation};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::wal::WalJob;
use quorate_engine::{GroupId, NodeId, StorageError};
use quorate_raft::{Note, Role};
use quorate_storage::wal::Record;
use std::sync::Arc;

/// Time for a worker's result to reach the core's thread. It is constant, so that results arrive in
/// order.
pub const HAND_OVER_US: u64 = 20;

/// One member: its disk, its current process, and the faults that affect it.
pub struct Member<M: Machine> {
    pub node: NodeId,
    pub bootstrap: Bootstrap,
    pub disk: MemDisk,
    pub incarnation: Incarnation,
    /// The ID of the member's latest process, or 0 before its first start. Each start gets a new
    /// ID.
    pub process: u64,
    pub live: Option<Live<M>>,
    /// Whether the member has stopped permanently, because it was removed or its peers refused it.
    pub is_gone: bool,
    /// Whether to discard the damaged Raft log entries before the member's next start, as an
    /// operator would.
    pub discards_damage: bool,
    pub is_wiped: bool,
    /// Set while this member is down and a member of another cluster is listening at its address.
    pub foreign: Option<Endpoint>,
    pub slow_until_us: u64,
    /// Duplicate messages that the `turn-replay` fault holds back until this member next becomes
    /// leader. Each is paired with the time in microseconds from that moment to its arrival.
    pub held: Vec<(u64, Frame)>,
}

/// A crash or disk error that has been set up but has not happened yet. It happens a random number
/// of disk operations or engine `Effect`s later.
#[derive(Clone, Copy)]
pub struct Armed {
    pub fault: Fault,
    /// For `Fault::CrashBetween`, the number of engine `Effect`s, such as message sends and WAL
    /// jobs, that the member still performs before it crashes.
    pub effects_left: u64,
    pub down_us: u64,
}

/// The in-memory state of a member's running process.
pub struct Live<M: Machine> {
    pub engine: Engine<M>,
    pub endpoint: Endpoint,
    started_us: u64,
    /// For each worker (WAL, apply and store), whether its next step is already in the event queue.
    pub is_busy: [bool; 3],
    is_iteration_end_due: bool,
    /// `Some` while the process is paused. Holds the events that the process will handle when it
    /// resumes.
    pub parked: Option<Vec<Event<M>>>,
    pub armed: Option<Armed>,
}

pub fn peer_urls(number: usize) -> Vec<String> {
    vec![format!("http://member-{number}:2380")]
}

impl<M: Machine> Member<M> {
    /// Creates initial member `m` of the cluster.
    pub fn initial(plan: &Plan, m: usize) -> Member<M> {
        let id = |m: usize| NodeId(0x100 + m as u64);
        let row = |m| types::Member { id: id(m), peer_urls: peer_urls(m), ..Default::default() };
        let members = (0..plan.members).map(row).collect();
        let groups = (1..=plan.groups).map(GroupId).collect();
        Member::new(plan, id(m), Bootstrap::New { members, groups })
    }

    pub fn new(plan: &Plan, node: NodeId, bootstrap: Bootstrap) -> Member<M> {
        let mut rng = plan.name.stream(&format!("member-{node}"));
        Member {
            node,
            bootstrap,
            disk: MemDisk::new(rng.next_u64()),
            incarnation: Incarnation(rng.next_u64() | 1),
            process: 0,
            live: None,
            is_gone: false,
            discards_damage: false,
            is_wiped: false,
            foreign: None,
            slow_until_us: 0,
            held: Vec::new(),
        }
    }

    pub fn is_running(&self, process: u64) -> bool {
        self.live.is_some() && self.process == process
    }

    /// Returns a handshake endpoint that has this member's ID and data directory ID (incarnation),
    /// and claims to belong to `cluster`.
    pub fn endpoint(&self, cluster: ClusterId) -> Endpoint {
        let identity = LocalIdentity {
            cluster,
            node: self.node,
            incarnation: self.incarnation,
            server_version: "simulated".to_owned(),
            peer_urls: Vec::new(),
        };
        Endpoint::new(identity, ClusterVersion::LATEST)
    }
}

impl<M: Machine> World<'_, M> {
    pub(super) fn live(&mut self, m: usize) -> &mut Live<M> {
        self.members[m].live.as_mut().expect("the member is running")
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|m| self.members[*m].live.is_some()).collect()
    }

    pub(super) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.members.iter().position(|member| member.node == node)
    }

    /// Returns the reading of member `m`'s monotonic clock, which starts with its process.
    pub(super) fn clock_ms(&mut self, m: usize) -> u64 {
        (self.now_us - self.live(m).started_us) / MS
    }

    /// Starts a process on whatever the member's disk holds, unless one is running.
    pub(super) fn start(&mut self, m: usize) -> Checked {
        let member = &mut self.members[m];
        if member.live.is_some() || member.is_gone {
            return Ok(());
        }
        self.summary.restarts += u64::from(member.process > 0);
        self.processes += 1;
        (member.process, member.foreign) = (self.processes, None);
        let origin = self.plan.name.key(&format!("process-{}", self.processes));
        let core = CoreConfig::new(CLUSTER, member.node, member.incarnation, origin);
        let mut config = BootConfig::new("/data", core, member.bootstrap.clone());
        let bounds = self.plan.set_limits(&mut config);
        let wal_path = config.wal_path();
        let failed = |error: BootError| Violation {
            rule: "boot",
            detail: format!("member {m} does not start: {error}"),
        };
        let disk: Arc<dyn Disk> = Arc::new(member.disk.clone());
        if std::mem::take(&mut member.discards_damage) {
            for it in discard_damaged_entries(&disk, &config, false).map_err(failed)? {
                self.safety.on_discard(member.node, it.first.group, it.first.index)?;
            }
        }
        let mut engine = boot::<M>(disk, config).map_err(failed)?;
        engine.state.bounds = bounds;
        let groups: Vec<GroupId> = engine.state.applier.groups().collect();
        let mut endpoint = member.endpoint(CLUSTER);
        endpoint.follow_root(engine.core.root());
        member.live = Some(Live {
            engine,
            endpoint,
            started_us: self.now_us,
            is_busy: [false; 3],
            is_iteration_end_due: false,
            parked: None,
            armed: None,
        });
        if !member.is_wiped {
            // Check that the WAL still has everything that the member synced before it stopped.
            // Read the WAL from a copy of the disk without unsynced writes, because the member must
            // not rely on data that is not durable.
            let logs = LogShape::read_all(Arc::new(member.disk.fork()), &wal_path);
            let logs = logs.map_err(|error| failed(error.into()))?;
            self.safety.on_recovered(member.node, logs)?;
        }
        self.note(|| format!("{m} starts"));
        groups.into_iter().try_for_each(|group| self.check_replica(m, group))?;
        self.input_after(1 + origin % self.plan.tick_us, m, Input::Tick);
        self.end_iteration(m)
    }

    /// Handles member `m`'s report that it cannot repair a damaged Raft log entry. `silent` lists
    /// the voters that have not answered its request for that entry. If all of them are wiped or
    /// permanently down, this does what an operator would: it restarts `m` with its damaged entries
    /// discarded.
    fn on_entry_missing(&mut self, m: usize, silent: &[NodeId]) {
        let is_lost = |id: &NodeId| {
            self.members.iter().any(|it| it.node == *id && (it.is_wiped || it.is_gone))
        };
        if !silent.is_empty() && silent.iter().all(is_lost) {
            self.members[m].discards_damage = true;
            self.stop(m);
            self.after(MS, Event::Start { m });
        }
    }

    /// Cuts the power of member `m` if it is running, and starts it again after `down_us`.
    pub(super) fn crash(&mut self, m: usize, down_us: u64) {
        if self.members[m].live.is_some() {
            self.note(|| format!("{m} loses power"));
            self.members[m].disk.reseed(self.noise.next_u64());
            self.members[m].disk.crash();
            self.stop(m);
            self.after(down_us, Event::Start { m });
        }
    }

    /// Kills the member's process without a power loss, so its disk and page cache keep their
    /// contents.
    pub(super) fn stop(&mut self, m: usize) {
        let member = &mut self.members[m];
        member.disk.kill_process();
        member.disk.clear_faults();
        member.disk.clear_crash_after();
        member.live = None;
        // Peers notice the closed connection, unless the link is cut.
        let peer = member.node;
        for other in self.running() {
            if self.net.open(m, other) {
                self.net.delay_redial(m, other, self.now_us + 500);
                self.action_after(500, other, Action::PeerDown { peer });
            }
        }
    }

    /// Stops a member after a storage error, and checks that an injected fault explains the error.
    pub(super) fn storage_error(&mut self, m: usize, error: &StorageError) -> Checked {
        let Some(armed) = self.live(m).armed.filter(|it| it.fault != Fault::CrashBetween) else {
            let detail = format!("member {m} stops without an injected fault: {error}");
            return Err(Violation { rule: "storage-error", detail });
        };
        self.note(|| format!("{m} stops: {error}"));
        if self.members[m].disk.is_off() || self.noise.chance(1, 2) {
            self.crash(m, armed.down_us);
        } else {
            // Kill the process without cutting the power. The page cache survives, including any
            // data that the failed write or sync left there.
            self.stop(m);
            self.after(armed.down_us, Event::Start { m });
        }
        Ok(())
    }

    pub(super) fn tick(&mut self, m: usize) -> Checked {
        self.input_after(self.plan.tick_us, m, Input::Tick);
        let now_ms = self.clock_ms(m);
        let engine = &mut self.live(m).engine;
        engine.store.server.tick(now_ms);
        let applier = &mut engine.state.applier;
        let loaded = applier.groups().count();
        applier.evict(now_ms, |_| true);
        let evicted = loaded - applier.groups().count();
        self.summary.evictions += evicted as u64;
        // Dial every peer, even without a message to send, as the real transport does.
        for other in self.running().into_iter().filter(|other| *other != m) {
            if self.members[m].live.is_some() {
                self.connect(m, other)?;
            }
        }
        if self.members[m].live.is_none() {
            return Ok(());
        }
        self.act(m, Action::Tick { now_ms })
    }

    /// Passes one action to member `m`'s core. The resulting effects are performed later, when
    /// `end_iteration` ends this iteration of the core's loop.
    pub(super) fn act(&mut self, m: usize, action: Action<M>) -> Checked {
        let (now_ms, turn_us) = (self.clock_ms(m), self.plan.turn_us);
        let live = self.live(m);
        live.engine.core.at(now_ms);
        live.engine.core.handle(action);
        if turn_us == 0 {
            return self.end_iteration(m);
        }
        if !std::mem::replace(&mut live.is_iteration_end_due, true) {
            self.input_after(turn_us, m, Input::EndIteration);
        }
        Ok(())
    }

    pub(super) fn end_iteration(&mut self, m: usize) -> Checked {
        let Member { node, process, is_wiped, .. } = self.members[m];
        let live = self.members[m].live.as_mut().expect("the member is running");
        live.is_iteration_end_due = false;
        let effects = live.engine.core.end_iteration();
        if let Some(Effect::Roles { stepped, .. }) = effects.first().filter(|_| !is_wiped) {
            for &group in stepped.keys() {
                let Some(status) = live.engine.core.status(group) else { continue };
                if self.trace.is_on() {
                    self.trace.state(self.now_us, m, group, status.clone().into());
                }
                self.safety.on_status(process, node, group, &status.into())?;
            }
        }
        self.perform(m, effects)
    }

    /// Performs, in order, the effects that member `m`'s core or one of its workers has requested.
    /// Then schedules the next step of each idle worker.
    pub(super) fn perform(&mut self, m: usize, effects: Vec<Effect<M>>) -> Checked {
        for effect in effects {
            let Some(live) = &mut self.members[m].live else { return Ok(()) };
            if let Some(armed) = live.armed.as_mut().filter(|it| it.fault == Fault::CrashBetween) {
                if armed.effects_left == 0 {
                    let down_us = armed.down_us;
                    self.crash(m, down_us);
                    return Ok(());
                }
                armed.effects_left -= 1;
            }
            self.perform_effect(m, effect)?;
        }
        self.schedule_workers(m);
        Ok(())
    }

    fn perform_effect(&mut self, m: usize, effect: Effect<M>) -> Checked {
        match effect {
            Effect::Core(action) => self.action_after(HAND_OVER_US, m, action),
            Effect::Log(job) => {
                if let WalJob::Write(batch) = &job
                    && !self.members[m].is_wiped
                {
                    for record in &batch.batch.records {
                        if let Record::Append { group, entries } = record {
                            self.safety.on_append(self.members[m].node, *group, entries)?;
                        }
                    }
                }
                self.live(m).engine.log.add(job);
            }
            Effect::State(job) => {
                if let ApplyWorkerJob::Apply(job) = &job {
                    self.on_apply_job(m, job)?;
                }
                self.live(m).engine.state.add(job);
            }
            Effect::Store(job) => self.live(m).engine.store.add(job),
            Effect::Publish(batch) => self.perform(m, publish(batch))?,
            Effect::Send { to, message } | Effect::SendChunk { to, message } => {
                self.send(m, to, message)?;
            }
            Effect::Answer { token, answer } => self.answered(m, token.0, answer)?,
            Effect::Roles { roles, .. } => {
                for soft in roles.iter().filter(|soft| soft.role == Role::Leader) {
                    self.release_held(m, soft.group);
                }
            }
            Effect::Root(root) => {
                self.live(m).endpoint.follow_root(&root);
                root.removed.iter().for_each(|peer| self.disconnect(m, *peer));
            }
            Effect::Refuse(peer, _) => self.disconnect(m, peer),
            Effect::Report(EngineEvent::Repair(RepairEvent::EntryMissing { silent, .. })) => {
                self.on_entry_missing(m, &silent);
            }
            Effect::Report(event) => self.on_log_event(m, &event)?,
            Effect::Stop(reason) => self.stops_itself(m, reason)?,
            // The simulator ignores these effects. `Effect::View` carries a read-only view of a
            // state machine, which is not needed because simulated reads get their views directly
            // from the applier.
            Effect::View { .. } | Effect::Pressure(_) | Effect::Wake(_) => {}
            Effect::Extension(never) => match never {},
        }
        Ok(())
    }

    fn on_log_event(&mut self, m: usize, event: &EngineEvent) -> Checked {
        match event {
            EngineEvent::Raft(group, note) => {
                let is_bad = matches!(note, Note::BadMessage { .. });
                ensure!(!is_bad, "bad-message", "member {m} group {group}: {note}");
                self.note(|| format!("{m} group {group}: {note}"));
            }
            EngineEvent::SnapshotInstalled { group, meta } => {
                self.summary.snapshots += 1;
                self.note(|| format!("{m} group {group}: installs a snapshot at {}", meta.index));
            }
            EngineEvent::Checkpointed(_) => self.summary.checkpoints += 1,
            _ => {}
        }
        Ok(())
    }

    /// Handles a member that stops by itself, which is allowed only if it was removed or its disk
    /// was wiped.
    pub(super) fn stops_itself(&mut self, m: usize, reason: StopReason) -> Checked {
        let member = &self.members[m];
        let is_removed = self.operator.root.removed.contains(&member.node);
        ensure!(is_removed || member.is_wiped, "unwanted-stop", "member {m} stops: {reason:?}");
        self.note(|| format!("{m} stops permanently: {reason:?}"));
        self.stop(m);
        self.members[m].is_gone = true;
        Ok(())
    }
}
