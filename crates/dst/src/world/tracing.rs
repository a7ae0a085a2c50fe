//! Reports the simulated cluster's state to the event log, from which the timeline and the text
//! trace are built. This code changes nothing in the simulation, and runs only when the event log
//! is recorded.

use super::World;
use super::workers::Worker;
use crate::kit::trace::{ActiveFault, Describer, FinalReplica, FinalState};
use crate::value::brief;
use crate::{Fault, Machine};
use quorate_engine::GroupId;
use quorate_engine::codec::proposal::decode_serde_proposal;
use quorate_engine::types::{Entry, Payload};
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep};
use quorate_engine::workers::store::StoreStep;
use quorate_engine::workers::wal::WalJob;

pub fn describer<M: Machine>() -> Describer {
    Describer {
        proposal: |data| match decode_serde_proposal::<M::Command>(data).map(|it| it.payload) {
            Ok(Payload::Machine(command)) => brief(&command),
            Ok(Payload::Cluster(command)) => brief(&command),
            Err(_) => format!("{} bytes", data.len()),
        },
        extension: |data| format!("{} bytes", data.len()),
    }
}

impl<M: Machine> World<'_, M> {
    /// Records which lasting faults, such as partitions and pauses, are active now. The HTML
    /// timeline draws each as a bar.
    pub(super) fn trace_faults(&mut self) {
        if !self.trace.is_on() {
            return;
        }
        let link = |(from, to, fault): (_, _, Fault)| ActiveFault { name: fault.name(), from, to };
        let mut active: Vec<ActiveFault> = self.net.active_faults().map(link).collect();
        for (m, member) in self.members.iter().enumerate() {
            let is_paused = member.live.as_ref().is_some_and(|live| live.parked.is_some());
            let faults = [
                (member.live.is_none(), "down"),
                (is_paused, Fault::Pause.name()),
                (member.slow_until_us > self.now_us, Fault::SlowDisk.name()),
                (member.is_wiped, Fault::Wipe.name()),
                (member.foreign.is_some(), Fault::ForeignPeer.name()),
            ];
            let names =
                faults.into_iter().filter_map(|(is_active, name)| is_active.then_some(name));
            active.extend(names.map(|name| ActiveFault { name, from: m, to: m }));
        }
        self.trace.set_active_faults(self.now_us, &active);
    }

    /// Records the step that a worker is about to run.
    pub(super) fn trace_work(&mut self, m: usize, worker: Worker) {
        if !self.trace.is_on() {
            return;
        }
        let now_ms = self.clock_ms(m);
        let engine = &self.live(m).engine;
        let text = match worker {
            Worker::Wal => match engine.log.next() {
                Some(WalJob::Write(batch)) => describer::<M>().records(&batch.batch.records),
                Some(WalJob::Sync(batch)) => format!("sync batch {}", batch.0),
                Some(WalJob::Read(it)) => format!("read g{} {}..{}", it.group, it.from, it.to),
                _ => "maintenance".to_owned(),
            },
            Worker::Apply => match engine.state.next(now_ms) {
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Apply(job))) => {
                    format!("apply g{} {}", job.group, describer::<M>().entries(&job.entries))
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Install(_))) => {
                    "install a snapshot".to_owned()
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Saved(_))) => {
                    "finish a checkpoint".to_owned()
                }
                Some(ApplyWorkerStep::Save) => "begin a checkpoint".to_owned(),
                _ => "maintenance".to_owned(),
            },
            Worker::Store => match engine.store.next() {
                Some(StoreStep::Checkpoint) => "checkpoint step".to_owned(),
                _ => "snapshot transfer".to_owned(),
            },
        };
        self.trace.work_ends(self.now_us, m, worker.name(), text);
    }

    pub(super) fn trace_commit(&mut self, m: usize, group: GroupId, entry: &Entry) {
        let describe = || (describer::<M>().entry(entry), entry.index.0 as i64);
        self.trace.commit(self.now_us, m, group, (entry.index, entry.term), describe);
    }

    /// Returns the state of the cluster at the end of the run.
    pub(super) fn final_state(&self) -> FinalState {
        let groups = self.groups();
        let mut replicas = Vec::new();
        for (m, member) in self.members.iter().enumerate() {
            let engine = member.live.as_ref().map(|live| &live.engine);
            replicas.extend(groups.iter().map(|&group| FinalReplica {
                m,
                group,
                condition: match engine {
                    _ if member.is_wiped => "wiped",
                    _ if member.is_gone => "removed",
                    Some(_) => "up",
                    None => "down",
                },
                row: engine.and_then(|engine| engine.core.status(group)).map(Into::into),
                state: engine.and_then(|engine| engine.state.applier.state_hash(group)),
                log: self.safety.log_on_disk(member.node, group),
            }));
        }
        FinalState {
            nodes: self.members.iter().map(|member| member.node).collect(),
            clients: self.plan.clients,
            watchers: 0,
            groups: groups.last().map_or(1, |group| group.0),
            election_us: self.plan.election_us(),
            replicas,
            committed: groups.iter().map(|&it| (it, self.safety.log_committed(it))).collect(),
        }
    }
}
