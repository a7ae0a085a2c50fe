//! Reports the world's state to the trace: active faults, replica status, each worker's next step,
//! and the final state of the cluster. This code only reads the world, and most of it runs only
//! when tracing is on.

use super::inject::Phase;
use super::live_member::Work;
use super::slot::{Condition, Gone};
use super::{World, clock};
use crate::faults::Fault;
use crate::kit::difference::brief;
use crate::kit::trace::{ActiveFault, FinalState, RaftStatus};
use crate::world::Application;
use quorate_engine::boot::engine::Engine;
use quorate_engine::types::GroupId;
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep, Background};
use quorate_engine::workers::store::{StoreJob, StoreStep};
use quorate_engine::workers::wal::WalJob;

/// Used in place of a member index for a fault that affects the whole cluster.
const WHOLE_CLUSTER: usize = 255;

impl<A: Application> World<A> {
    /// Returns every fault whose effect is currently observable, such as a member that is down or
    /// paused. The timeline draws a bar for each, regardless of which fault action caused it.
    fn active_faults(&self) -> Vec<ActiveFault> {
        let mut out = Vec::new();
        let one = |name, m| ActiveFault { name, from: m, to: m };
        for (m, slot) in self.slots.iter().enumerate() {
            if slot.live.is_none() {
                out.push(one("down", m));
            } else if slot.paused_until_us > self.now_us && slot.paused_by != Fault::Starved {
                out.push(one(slot.paused_by.name(), m));
            }
            if slot.live.is_some() && slot.clock.drifts() {
                out.push(one(clock::drift_fault(&self.plan).name(), m));
            } else if slot.live.is_some() && self.plan.on(Fault::ClockOffset) {
                out.push(one(Fault::ClockOffset.name(), m));
            }
            for (until_us, fault) in [
                (slot.starved_until_us, Fault::TickStarvation),
                (slot.stalled_until_us, Fault::LeaderStall),
                (slot.log_stalled_until_us, Fault::LogStall),
                (slot.apply_stalled_until_us, Fault::ApplyStall),
                (slot.slow_until_us, Fault::SlowDisk),
            ] {
                if until_us > self.now_us {
                    out.push(one(fault.name(), m));
                }
            }
            if let Some(fault) = slot.armed_disk_fault {
                out.push(one(fault.name(), m));
            }
            if slot.wiped {
                out.push(one(Fault::Wipe.name(), m));
            }
        }
        for lasting in self.chaos.lasting.active(self.now_us) {
            let name = lasting.fault.name();
            match lasting.fault {
                // The network reports these.
                Fault::CutLink => {}
                Fault::LossyLink | Fault::DistantLink => {
                    out.extend(lasting.links.iter().map(|&(from, to)| ActiveFault {
                        name,
                        from,
                        to,
                    }));
                }
                _ => out.extend(lasting.members.iter().map(|m| one(name, *m))),
            }
        }
        for m in self.chaos.foreign.keys() {
            out.push(one(Fault::ForeignPeer.name(), *m));
        }
        for (from, to, fault) in
            self.net.active_faults().filter(|t| t.0.max(t.1) < self.slots.len())
        {
            out.push(ActiveFault { name: fault.name(), from, to });
        }
        if let Some(phase) = self.service.phase {
            let name = match phase {
                Phase::Edge => Fault::QuorumEdge.name(),
                Phase::Loss => Fault::QuorumLoss.name(),
                Phase::Resume => "resume",
            };
            out.push(one(name, WHOLE_CLUSTER));
        }
        out
    }

    pub(super) fn trace_active_faults(&mut self) {
        if self.report.trace.is_on() {
            let now = self.active_faults();
            self.report.trace.set_active_faults(self.now_us, &now);
        }
    }

    fn row(&self, m: usize, group: GroupId) -> Option<RaftStatus> {
        self.slots[m].live.as_ref()?.status(group).map(RaftStatus::from)
    }

    pub(super) fn trace_state(&mut self, m: usize) {
        if !self.report.trace.is_on() {
            return;
        }
        for group in self.groups() {
            if let Some(row) = self.row(m, group) {
                self.report.trace.state(self.now_us, m, group, row);
            }
        }
    }

    /// Describes a worker's next step. The text is empty if only the step's effects are of interest.
    pub fn describe_work(&self, m: usize, work: Work) -> String {
        let Some(live) = &self.slots[m].live else { return String::new() };
        let Engine { log, state, store, .. } = &live.member;
        match work {
            Work::Log => match log.next() {
                Some(WalJob::Write(batch)) => A::DESCRIBER.records(&batch.batch.records),
                Some(WalJob::Sync(id)) => format!("sync batch {}", id.0),
                Some(WalJob::Read(r)) => format!("read g{} {}..{}", r.group, r.from, r.to),
                Some(WalJob::Measure { .. }) => "measure free space".to_owned(),
                Some(WalJob::Repair(job)) => brief(job),
                Some(job) => brief(job),
                None if !log.needs_upkeep() => String::new(),
                None => "prepare or reclaim a segment".to_owned(),
            },
            Work::State => match state.next(self.slots[m].now_ms(self.now_us)) {
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Apply(job))) => {
                    let each: Vec<String> = job
                        .entries
                        .iter()
                        .take(4)
                        .map(|e| format!("{}@{} {}", e.index, e.term, A::DESCRIBER.entry(e)))
                        .collect();
                    format!("apply g{} {} ({})", job.group, each.join("; "), job.entries.len())
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Pin { group, to })) => {
                    format!("pin a snapshot of g{group} for {to:?}")
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Install(ready))) => {
                    format!("install g{} snapshot at {}", ready.group, ready.meta.index)
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Saved(_))) => {
                    "finish checkpoint".to_owned()
                }
                Some(ApplyWorkerStep::Save) => "begin checkpoint".to_owned(),
                Some(ApplyWorkerStep::Background(Background::Compaction(group))) => {
                    format!("compact g{group}")
                }
                Some(ApplyWorkerStep::Background(Background::Defragmentation)) => {
                    "defragment".to_owned()
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Unfold(group))) => {
                    format!("load g{group}")
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::PrepareVersion(it))) => {
                    format!("prepare {it:?}")
                }
                Some(ApplyWorkerStep::Job(ApplyWorkerJob::Repair(job))) => brief(job),
                _ => String::new(),
            },
            Work::Apply => "an apply job ends".to_owned(),
            Work::Store => match store.next() {
                Some(StoreStep::Checkpoint) => "checkpoint step".to_owned(),
                Some(StoreStep::Job(StoreJob::Serve { to, .. })) => {
                    format!("send a snapshot to {to:?}")
                }
                Some(StoreStep::Job(StoreJob::Install(_))) => "receive a snapshot chunk".to_owned(),
                Some(StoreStep::Job(StoreJob::Offer(_))) => "offer a snapshot".to_owned(),
                Some(StoreStep::Job(StoreJob::Repair(job))) => brief(job),
                _ => String::new(),
            },

            _ => String::new(),
        }
    }

    /// Returns the state of the cluster at the end of the run.
    pub(super) fn last(&self) -> FinalState {
        let mut last = FinalState {
            nodes: self.slots.iter().map(|s| s.node).collect(),
            clients: self.clients.len() + self.app.observers(),
            watchers: self.app.observers(),
            groups: self.groups().last().map_or(1, |group| group.0),
            election_us: self.plan.election_us(),
            ..FinalState::default()
        };
        for (m, slot) in self.slots.iter().enumerate() {
            for group in self.groups() {
                let condition = match (slot.condition, slot.paused_until_us > self.now_us) {
                    (Condition::Up, _) if slot.wiped => "wiped",
                    (Condition::Up, true) => "paused",
                    (Condition::Up, false) => "up",
                    (Condition::Down, _) => "down",
                    (Condition::Gone(Gone::Wiped), _) => "wiped, gone",
                    (Condition::Gone(Gone::Removed), _) => "removed",
                    (Condition::Gone(Gone::Damaged), _) => "damaged",
                };
                last.replicas.push(crate::kit::trace::FinalReplica {
                    m,
                    group,
                    condition,
                    row: self.row(m, group),
                    state: slot.live.as_ref().and_then(|l| l.state_hash(group)),
                    log: self.checkers.safety.log_on_disk(slot.node, group),
                });
            }
        }
        for group in self.groups() {
            last.committed.push((group, self.checkers.safety.log_committed(group)));
        }
        last
    }
}
