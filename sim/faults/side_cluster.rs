//! Separate small clusters with their own disks, for experiments that must not disturb the main
//! run. They test, for example, whether a restored cluster starts, or which members refuse each
//! other.
//!
//! The members use the product's real core, WAL and store. The network loses nothing and the disks
//! have no latency, so no event queue is needed. A cluster advances in *rounds*: every member ticks
//! once, and then all members run until they are idle.

use crate::plan::{MS, Plan};
use crate::world::live_member::{Live, MemberSetup, shake_hands};
use quorate::kv;
use quorate::kv::types::auth::{Caller, ROOT};
use quorate::kv::types::command::PutRequest;
use quorate::kv::types::{ApiError, Command, Entry, GroupId, Incarnation, NodeId, StorageError};
use quorate::kv::{Action, Answer, Effect};
use quorate_engine::boot::BootError;
use quorate_engine::core::action::{StopReason, Token};
use quorate_engine::core::effect::publish;
use quorate_engine::io::MemDisk;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::workers::apply::ApplyWorkerJob;
use std::collections::BTreeMap;

struct SideMember {
    live: Live,
    node: NodeId,
    incarnation: Incarnation,
}

/// A small cluster that runs separately from the main simulation. Its network loses no messages, so
/// no member falls behind or needs a Raft snapshot.
#[derive(Default)]
pub struct SideCluster {
    members: Vec<SideMember>,
    now_ms: u64,
    tick_ms: u64,
    election_ms: u64,
    next_token: u64,
    answers: BTreeMap<Token, Result<Answer, ApiError>>,
    wires: Vec<(NodeId, Incarnation, NodeId, NodeMessage)>,
    /// The members that asked to stop, with their reasons.
    pub stopped: BTreeMap<usize, StopReason>,
    /// The member, if any, that is made to diverge on purpose. When a put of `AGREED_VALUE`
    /// commits, this member stores `DIVERGED_VALUE` instead.
    pub diverging_member: Option<usize>,
    /// The Raft log entries that member 0 has applied, each with its group.
    pub applied: Vec<(GroupId, Entry)>,
}

/// The value to put when testing that diverged replicas are detected. The member named by
/// `SideCluster::diverging_member` stores `DIVERGED_VALUE` in its place.
pub const AGREED_VALUE: &[u8] = b"as it was agreed";
const DIVERGED_VALUE: &[u8] = b"something entire";

impl SideCluster {
    pub fn new(plan: &Plan) -> SideCluster {
        let (tick_ms, election_ms) = (plan.tick_us / MS, plan.election_us() / MS);
        SideCluster { tick_ms, election_ms, next_token: 1, ..SideCluster::default() }
    }

    /// Starts a member from `disk`. `process` identifies the new process.
    pub fn start(
        &mut self,
        plan: &Plan,
        setup: &MemberSetup,
        incarnation: Incarnation,
        disk: &MemDisk,
        process: u64,
    ) -> Result<(), BootError> {
        let (live, _) = Live::boot(plan, setup, incarnation, disk, process)?;
        self.members.push(SideMember { live, node: setup.node, incarnation });
        Ok(())
    }

    /// Replaces the process of member `m` with a new one that starts from `disk`.
    pub fn restart(
        &mut self,
        m: usize,
        plan: &Plan,
        setup: &MemberSetup,
        disk: &MemDisk,
        process: u64,
    ) -> Result<(), BootError> {
        let incarnation = self.members[m].incarnation;
        let (live, _) = Live::boot(plan, setup, incarnation, disk, process)?;
        self.members[m].live = live;
        Ok(())
    }

    /// Notifies every member that each of its peers has disconnected and connected again, and of
    /// the cluster version that each peer supports.
    pub fn reconnect(&mut self) {
        for (m, other) in
            (0..self.len()).flat_map(|m| (0..self.len()).map(move |o| (m, o))).collect::<Vec<_>>()
        {
            let (peer, version) = (self.members[other].node, self.live(other).supported());
            if m != other {
                self.handle(m, Action::PeerDown { peer });
                self.handle(m, Action::PeerSupports { peer, version });
                self.handle(m, Action::PeerUp { peer });
            }
        }
    }

    /// Runs until `is_done` returns true, for at most `elections` election timeouts. Returns
    /// whether it did.
    pub fn run(
        &mut self,
        elections: u64,
        is_done: impl Fn(&SideCluster) -> bool,
    ) -> Result<bool, StorageError> {
        let end = self.now_ms + elections * self.election_ms;
        while self.now_ms < end && !is_done(self) {
            self.round()?;
        }
        Ok(is_done(self))
    }

    /// Runs for `ms` milliseconds, rounded up to whole election timeouts.
    pub fn wait(&mut self, ms: u64) -> Result<(), StorageError> {
        self.run(ms.div_ceil(self.election_ms), |_| false).map(drop)
    }

    pub fn live(&self, m: usize) -> &Live {
        &self.members[m].live
    }
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Connects the members and runs until every group has a leader. Returns false if that takes
    /// more than ten election timeouts, and an error if two members refuse each other's handshake.
    pub fn settle(&mut self, groups: &[GroupId]) -> Result<bool, String> {
        for a in 0..self.members.len() {
            for b in a + 1..self.members.len() {
                let (left, right) = self.members.split_at_mut(b);
                let verdicts = shake_hands(&mut left[a].live, &mut right[0].live);
                if verdicts != (None, None) {
                    return Err(format!(
                        "the handshake between members {a} and {b} of a new cluster failed: \
                         {verdicts:?}"
                    ));
                }
            }
        }
        let ids: Vec<NodeId> = self.members.iter().map(|inmate| inmate.node).collect();
        for m in 0..self.members.len() {
            for &peer in ids.iter().filter(|id| **id != ids[m]) {
                self.handle(m, Action::PeerUp { peer });
            }
        }
        let led = |side_cluster: &SideCluster| {
            groups.iter().all(|group| side_cluster.leader(*group).is_some())
        };
        self.run(10, led).map_err(|error| error.to_string())
    }

    pub fn leader(&self, group: GroupId) -> Option<usize> {
        let leads = |m: &usize| {
            self.live(*m).raft_state(group).is_some_and(|raft_state| raft_state.is_leader)
        };
        (0..self.members.len()).find(leads)
    }

    /// Puts a key through member `m`, and waits for the response as long as a client would.
    pub fn put(
        &mut self,
        m: usize,
        group: GroupId,
        key: &'static [u8],
        value: &'static [u8],
    ) -> Result<Answer, String> {
        let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        let answer = self.write(m, group, Command::Put(request))?;
        answer.map_err(|error| format!("{error:?}"))
    }

    /// Proposes `command` through member `m`. The outer `Result` is an error if no response came,
    /// and the inner one is the response.
    pub fn write(
        &mut self,
        m: usize,
        group: GroupId,
        command: Command,
    ) -> Result<Result<Answer, ApiError>, String> {
        let token = Token(self.next_token);
        self.next_token += 1;
        // A restored state may have auth enabled, so act as root.
        let auth = self.members[m].live.auth(group).filter(|auth| auth.is_enabled());
        let caller =
            auth.map(|auth| Caller { user: ROOT.to_owned(), auth_revision: auth.revision() });
        self.handle(m, Action::Propose { group, token, command: kv::Request { caller, command } });
        self.run(10, |side_cluster| side_cluster.answers.contains_key(&token))
            .map_err(|error| error.to_string())?;
        self.answers.remove(&token).ok_or_else(|| "no answer".to_owned())
    }

    fn handle(&mut self, m: usize, action: Action) {
        self.members[m].live.handle(self.now_ms, action);
    }

    /// Ticks every member, then runs them until none has any message or work left.
    fn round(&mut self) -> Result<(), StorageError> {
        self.now_ms += self.tick_ms;
        for m in 0..self.members.len() {
            let now_ms = self.now_ms;
            self.handle(m, Action::Tick { now_ms });
        }
        // Messages that are sent in one pass of this loop are handled in the next. The limit of
        // 1,000 passes only keeps a bug from causing an endless loop.
        for _ in 0..1_000 {
            let mut busy = false;
            for m in 0..self.members.len() {
                busy |= self.run_iteration(m)?;
            }
            for (from, incarnation, to, message) in std::mem::take(&mut self.wires) {
                busy = true;
                if let Some(m) = self.members.iter().position(|inmate| inmate.node == to) {
                    self.handle(m, Action::Frame { from, incarnation, message });
                }
            }
            if !busy {
                break;
            }
        }
        Ok(())
    }

    /// Runs one iteration of a member's core and all resulting work of its workers. Returns whether
    /// there was any.
    fn run_iteration(&mut self, m: usize) -> Result<bool, StorageError> {
        let now_ms = self.now_ms;
        let SideMember { live, node, incarnation } = &mut self.members[m];
        let mut effects = live.end_iteration();
        let is_busy = !effects.is_empty();
        while !effects.is_empty() {
            for mut effect in std::mem::take(&mut effects) {
                if let Effect::State(ApplyWorkerJob::Apply(job)) = &mut effect {
                    if self.diverging_member == Some(m) {
                        job.entries.iter_mut().for_each(diverge);
                    }
                    if m == 0 {
                        let entries = job.entries.iter().cloned();
                        self.applied.extend(entries.map(|entry| (job.group, entry)));
                    }
                }
                match live.member.take(effect) {
                    Some(Effect::Publish(batch)) => effects.extend(publish(batch)),
                    Some(Effect::Send { to, message } | Effect::SendChunk { to, message }) => {
                        self.wires.push((*node, *incarnation, to, message));
                    }
                    Some(Effect::Answer { token, answer }) => {
                        self.answers.insert(token, answer);
                    }
                    Some(Effect::Root(root)) => live.follow_root(&root),
                    Some(Effect::Stop(reason)) => drop(self.stopped.insert(m, reason)),
                    _ => {}
                }
            }
            if effects.is_empty() {
                effects = live.member.step(now_ms)?;
            }
        }
        Ok(is_busy)
    }
}

fn diverge(entry: &mut Entry) {
    if let Some(at) = entry.data.windows(AGREED_VALUE.len()).position(|bytes| bytes == AGREED_VALUE)
    {
        let mut data = entry.data.to_vec();
        data[at..at + AGREED_VALUE.len()].copy_from_slice(DIVERGED_VALUE);
        entry.data = data.into();
    }
}
