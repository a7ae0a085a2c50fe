//! Runs a member's workers as events, one step at a time, and checks what they apply. In production
//! they run on threads.

use super::member::HAND_OVER_US;
use super::{Input, World};
use crate::Machine;
use crate::kit::MS;
use crate::kit::invariants::{Checked, ensure};
use quorate_engine::GroupId;
use quorate_engine::apply::AppliedBatch;
use quorate_engine::core::action::Action;
use quorate_engine::core::effect::Effect;
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::repair::{RepairAction, WalRepairJob};
use quorate_engine::types::{LogIndex, Term};
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep};
use quorate_engine::workers::store::StoreStep;
use quorate_engine::workers::wal::WalJob;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Worker {
    Wal,
    Apply,
    Store,
}

impl Worker {
    pub fn name(self) -> &'static str {
        match self {
            Worker::Wal => "log",
            Worker::Apply => "state",
            Worker::Store => "store",
        }
    }
}

impl<M: Machine> World<'_, M> {
    /// Schedules the next step of every idle worker that has work.
    pub(super) fn schedule_workers(&mut self, m: usize) {
        if self.members[m].live.is_none() {
            return;
        }
        let now_ms = self.clock_ms(m);
        let (write_us, sync_us) = (self.plan.write_us, self.plan.sync_us);
        let apply_us = self.plan.apply_us;
        let engine = &self.live(m).engine;
        let wal_us = match engine.log.next() {
            Some(WalJob::Sync(_)) => Some(sync_us),
            Some(_) => Some(write_us),
            None => engine.log.needs_upkeep().then_some(sync_us),
        };
        let apply_us = engine.state.next(now_ms).map(|_| apply_us);
        let store_us = engine.store.next().map(|step| match step {
            StoreStep::Job(_) => write_us,
            StoreStep::Checkpoint => sync_us,
        });
        for (worker, most_us) in
            [(Worker::Wal, wal_us), (Worker::Apply, apply_us), (Worker::Store, store_us)]
        {
            let Some(most_us) = most_us else { continue };
            if std::mem::replace(&mut self.live(m).is_busy[worker as usize], true) {
                continue;
            }
            let mut delay_us = 1 + self.noise.below(most_us.max(1));
            if worker != Worker::Apply && self.members[m].slow_until_us > self.now_us {
                delay_us = delay_us * 30 + 20 * MS;
            }
            self.trace.work_begins(self.now_us, m, worker.name());
            self.input_after(delay_us, m, Input::Work(worker));
        }
    }

    pub(super) fn work(&mut self, m: usize, worker: Worker) -> Checked {
        self.trace_work(m, worker);
        self.live(m).is_busy[worker as usize] = false;
        match worker {
            Worker::Wal => self.wal_step(m)?,
            Worker::Apply => self.apply_step(m)?,
            Worker::Store => match self.live(m).engine.store.step() {
                Ok(effects) => self.perform(m, effects)?,
                Err(error) => self.storage_error(m, &error)?,
            },
        }
        // An injected power failure normally shows up as a storage error, and `storage_error` then
        // crashes the member. But the engine ignores the errors of some disk operations. If the
        // power failed during such an operation, crash the member here.
        if self.members[m].disk.is_off() {
            let down_us = self.live(m).armed.map_or(MS, |armed| armed.down_us);
            self.crash(m, down_us);
        }
        self.schedule_workers(m);
        Ok(())
    }

    fn wal_step(&mut self, m: usize) -> Checked {
        let member = &mut self.members[m];
        let (node, is_checked) = (member.node, !member.is_wiped);
        let wal = &mut member.live.as_mut().expect("the member is running").engine.log;
        let result = match wal.next() {
            None if wal.needs_upkeep() => wal.maintain().map(|_| None),
            Some(WalJob::Write(batch)) if is_checked => {
                self.safety.on_write(node, &batch.batch.records);
                wal.step()
            }
            Some(&WalJob::Repair(WalRepairJob::Discard(group, from))) => {
                self.safety.on_discard(node, group, from)?;
                wal.step()
            }
            _ => wal.step(),
        };
        if let Ok(Some(Action::Repair(RepairAction::EntriesReplaced(group, entries)))) = &result {
            self.safety.on_repaired(node, *group, entries);
        }
        match result {
            Ok(Some(action @ Action::Persisted { .. })) => {
                if is_checked {
                    self.safety.on_synced(node);
                }
                // In production the core and the WAL worker share a thread, so report the sync to
                // the core without a delay.
                self.act(m, action)?;
            }
            Ok(Some(action)) => self.action_after(HAND_OVER_US, m, action),
            Ok(None) => {}
            Err(error) => self.storage_error(m, &error)?,
        }
        Ok(())
    }

    fn apply_step(&mut self, m: usize) -> Checked {
        let now_ms = self.clock_ms(m);
        let worker = &mut self.live(m).engine.state;
        let before = match worker.next(now_ms) {
            Some(ApplyWorkerStep::Job(ApplyWorkerJob::Apply(job))) => {
                worker.applier.meta(job.group)
            }
            _ => None,
        };
        let before = before.map_or(LogIndex::ZERO, |meta| meta.applied);
        let effects = match worker.step(now_ms) {
            Ok(effects) => effects,
            Err(error) => return self.storage_error(m, &error),
        };
        if self.members[m].disk.is_off() {
            return Ok(());
        }
        for effect in &effects {
            if let Effect::Publish(batch) = effect {
                self.on_applied(m, batch, before)?;
            }
        }
        self.perform(m, effects)
    }

    /// Checks the committed entries that member `m` is about to apply. If no member has applied an
    /// entry before, also passes it to the group's `Reference`, which computes the expected reply
    /// and state.
    pub(super) fn on_apply_job(&mut self, m: usize, job: &ApplyJob) -> Checked {
        ensure!(!self.members[m].is_wiped, "wiped-applies", "member {m} was wiped and applies");
        // `on_apply` needs an upper bound on the term in which the entries were committed. Use the
        // replica's current term, or `u64::MAX` if the replica is being dropped and has no current
        // term.
        let soft = self.live(m).engine.core.soft(job.group);
        let term = soft.map_or(Term(u64::MAX), |soft| soft.term);
        for entry in self.safety.on_apply(self.members[m].node, job.group, term, &job.entries)? {
            self.trace_commit(m, job.group, entry);
            self.on_commit(job.group, entry)?;
        }
        Ok(())
    }

    /// Checks a replica that has applied a batch. `before` is its applied index before the batch.
    fn on_applied(&mut self, m: usize, batch: &AppliedBatch<M>, before: LogIndex) -> Checked {
        let node = self.members[m].node;
        // Check that the members agree on which configuration changes are accepted. Leave out the
        // changes that this replica had applied before this batch. The applier skips those, so the
        // batch does not show whether they were accepted.
        for (index, change) in batch.confs.iter().filter(|(index, _)| *index > before) {
            self.safety.confs.on_verdict(node, batch.group, *index, change.as_ref())?;
        }
        if let Some(root) = &batch.root {
            self.on_root(batch.index, root)?;
        }
        self.check_replica(m, batch.group)
    }

    /// Checks that a replica has the expected state for its applied index, and the same state hash
    /// as the other replicas.
    pub(super) fn check_replica(&mut self, m: usize, group: GroupId) -> Checked {
        let member = &self.members[m];
        let applier = &member.live.as_ref().expect("the member is running").engine.state.applier;
        let (Some(view), Some((index, hash))) = (applier.view(group), applier.state_hash(group))
        else {
            return Ok(());
        };
        self.references[&group].check_state(&format!("member {m}"), index, &view)?;
        self.safety.on_state(member.node, group, index, hash)
    }
}
