//! Runs a member's workers as events, one step at a time. In production they run on threads.

use super::live_member::{Applying, Live, Publishing, Work};
use crate::checkers::early::publications;
use crate::faults::Fault;
use crate::faults::crash_points::Moment;
use crate::kit::raft::{Checked, Violation};
use crate::plan::MS;
use crate::world::{Application, Event, UPKEEP_US, World};
use crate::{broken, ensure};
use quorate_engine::apply::{AppliedBatch, UNKNOWN_HASH};
use quorate_engine::core::action::Action;
use quorate_engine::core::effect::{Effect, publish};
use quorate_engine::core::events::Event as EngineEvent;
use quorate_engine::repair::{RepairAction, WalRepairJob};
use quorate_engine::types::health::Resource;
use quorate_engine::types::{GroupId, LogIndex, StorageError};
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep, Background, LentJob};
use quorate_engine::workers::store::{StoreJob, StoreStep};
use quorate_engine::workers::wal::{Maintenance, WalJob};
use quorate_storage::wal::Record;
use std::cmp::Ordering;

/// Time for a worker's result to reach another thread.
const HAND_OVER_US: u64 = 20;
/// The longest that a job on one of several threads takes, normally and if it is slow.
const APPLY_US: u64 = 300;
const SLOW_APPLY_US: u64 = 100 * MS;
/// The longest that an application's job hangs. The member goes on without it after 5 s.
const HUNG_APPLY_US: u64 = 8_000 * MS;
/// Interval at which a stalled step checks whether the stall has ended.
const STALL_SLICE_US: u64 = 10 * MS;

/// The result of one step of a worker. The outer error is a violated invariant, and the inner one a
/// storage error. On success, the `bool` is true if the step has already performed its own effects.
type Done = Result<Result<bool, StorageError>, Violation>;

impl<A: Application> World<A> {
    pub fn work(&mut self, m: usize, work: Work) -> Checked {
        let kind = self.kind_of_step(m, work);
        let stall = match kind {
            Moment::LogSync => Some((Fault::LogStall, self.slots[m].log_stalled_until_us)),
            Moment::Apply => Some((Fault::ApplyStall, self.slots[m].apply_stalled_until_us)),
            Moment::Install => Some((Fault::GroupDestroy, self.slots[m].install_stalled_until_us)),
            Moment::Checkpoint => {
                Some((Fault::SlowDisk, self.slots[m].checkpoint_stalled_until_us))
            }
            _ => None,
        };
        if let Some((fault, until_us)) = stall
            && until_us > self.now_us
        {
            // Check again after a short time instead of waiting for `until_us`, because the start
            // of a fault-free phase cancels the stall.
            let rest = until_us - self.now_us;
            self.report.faults.mattered(fault);
            let p = self.slots[m].process;
            self.after(rest.min(STALL_SLICE_US), Event::Work { m, p, work });
            return Ok(());
        }
        if let Some(for_us) = self.take_hold_us(m, work) {
            self.after(for_us, Event::Work { m, p: self.slots[m].process, work });
            return Ok(());
        }
        self.report.trace.word(m as u64);
        if self.report.trace.is_on() && work != Work::Turn {
            let text = self.describe_work(m, work);
            self.report.trace.work_ends(self.now_us, m, work.name(), text);
        }
        self.step(m, kind);
        let done = match work {
            Work::Turn => return self.end_iteration(m),
            Work::Log => self.log_step(m)?,
            Work::State => self.state_step(m)?,
            Work::Apply => {
                let applying = &mut self.live(m).applying;
                let first = (0..applying.len()).min_by_key(|at| applying[*at].ends_us);
                self.end_apply(m, first.expect("each event has its job"), Vec::new())?
            }
            Work::Store => self.store_step(m)?,
            Work::Publish => return self.publish_next(m),
            Work::Release => return self.resume_publication(m),
            Work::Upkeep => {
                let p = self.slots[m].process;
                self.after(UPKEEP_US, Event::Work { m, p, work });
                A::upkeep(self, m)?;
                match self.set_aside_hung(m)? {
                    Ok(_) => self.evict(m)?,
                    failed => failed,
                }
            }
        };
        match done {
            Ok(false) if !self.crashes_at_end(m) => self.schedule_workers(m),
            Ok(_) => {}
            Err(error) => return self.storage_error(m, kind.name(), &error),
        }
        Ok(())
    }

    /// Classifies the step that `work` is about to run.
    fn kind_of_step(&self, m: usize, work: Work) -> Moment {
        let Some(live) = &self.slots[m].live else { return Moment::Turn };
        let now_ms = self.slots[m].now_ms(self.now_us);
        match work {
            Work::Log => match live.member.log.next() {
                Some(WalJob::Write(_)) => Moment::LogWrite,
                Some(WalJob::Sync(_)) => Moment::LogSync,
                Some(WalJob::Read(_) | WalJob::ReadApplied { .. }) => Moment::LogRead,
                Some(WalJob::Measure { .. } | WalJob::Repair(_)) | None => Moment::LogUpkeep,
            },
            Work::State => match live.member.state.next(now_ms) {
                Some(ApplyWorkerStep::Job(_)) => Moment::Apply,
                _ => Moment::StateUpkeep,
            },
            Work::Store => match live.member.store.next() {
                Some(StoreStep::Job(StoreJob::Serve { .. })) => Moment::Serve,
                Some(StoreStep::Job(StoreJob::Install(_))) => Moment::Install,
                _ => Moment::Checkpoint,
            },
            Work::Apply => Moment::Apply,
            Work::Turn => Moment::Turn,
            Work::Publish | Work::Release => Moment::Publish,
            Work::Upkeep => Moment::Upkeep,
        }
    }

    /// Sends `action` to the core after a fixed delay, which preserves the order of actions.
    pub fn deliver(&mut self, m: usize, action: Action<A::Machine>) {
        self.deliver_after(HAND_OVER_US, m, action);
    }

    fn log_step(&mut self, m: usize) -> Done {
        let (node, wiped) = (self.slots[m].node, self.slots[m].wiped);
        let live = self.live(m);
        live.busy[0] = false;
        let mut enters_term = None;
        let mut written = None;
        match live.member.log.next() {
            None => {
                if !live.member.log.needs_upkeep() {
                    return Ok(Ok(false));
                }
                let tidied = live.member.log.maintain();
                if let Ok(Maintenance::Done) = &tidied {
                    self.check_log_length(m)?;
                }
                return Ok(tidied.map(|_| false));
            }
            Some(WalJob::Write(batch)) => {
                let records = batch.batch.records.clone();
                let mut enters = false;
                for record in &records {
                    if let Record::HardState { group, hard } = record {
                        enters |= live.terms.insert(*group, hard.term) != Some(hard.term);
                    }
                }
                enters_term = Some(enters);
                self.check_discarded_log(m, &records)?;
                if !wiped {
                    self.checkers.safety.on_write(node, &records);
                }
                self.check_installed_snapshots(m, &records)?;
                written = Some(records);
            }
            Some(&WalJob::Repair(WalRepairJob::Discard(group, from))) => {
                self.checkers.safety.on_discard(node, group, from)?;
            }
            Some(
                WalJob::Sync(_)
                | WalJob::Read(_)
                | WalJob::ReadApplied { .. }
                | WalJob::Measure { .. }
                | WalJob::Repair(_),
            ) => {}
        }
        let unsynced_before = self.slots[m].disk.unsynced_bytes();
        let outcome = match self.live(m).member.log.step() {
            Ok(outcome) => outcome,
            Err(error) => return Ok(Err(error)),
        };
        let unsynced = self.slots[m].disk.unsynced_bytes();
        if let Some(records) = written {
            self.live(m).latest_batch.on_write(&records, unsynced.saturating_sub(unsynced_before));
        }
        if let Some(enters_term) = enters_term {
            if let Some(for_us) = self.slots[m].stall_us.take() {
                self.stall(m, for_us);
            }
            self.stall_log(m, enters_term);
        }
        let Some(action) = outcome else { return Ok(Ok(false)) };
        if let Action::Repair(RepairAction::EntriesReplaced(group, entries)) = &action {
            self.checkers.safety.on_repaired(node, *group, entries);
        }
        if let Action::Repair(RepairAction::BatchesCounted(Some(batches))) = action {
            self.check_wal_length(m, batches)?;
        }
        if self.crashes_before(m, Moment::Tell) {
            return Ok(Ok(true));
        }
        if !matches!(action, Action::Persisted { .. }) {
            self.deliver(m, action);
            return Ok(Ok(false));
        }
        if !wiped {
            self.checkers.safety.on_synced(node);
            self.check_sync(m, unsynced_before.saturating_sub(unsynced))?;
        }
        // In production, the thread that has synced goes on to step the core.
        let began_us = self.live(m).log_step_began_us;
        self.report_delay(m, Resource::Wal, began_us);
        self.act(m, action)?;
        self.schedule_workers(m);
        Ok(Ok(true))
    }

    fn may_quarantine(&self, m: usize) -> bool {
        self.slots[m].damaged.is_some() || A::MAY_FAIL && self.plan.on(Fault::Buggify)
    }

    /// Lets the member go on without the jobs that seem to hang.
    fn set_aside_hung(&mut self, m: usize) -> Done {
        let now_ms = self.slots[m].now_ms(self.now_us);
        let live = self.live(m);
        let is_locked = live.busy[1] || !live.publishing.is_empty();
        if !A::MAY_FAIL || live.applying.is_empty() || is_locked {
            return Ok(Ok(false));
        }

        live.keep_views();
        let effects = live.member.state.set_aside_hung(now_ms);
        live.drop_views();
        match effects {
            Ok(effects) => self.hand_over(m, effects, (LogIndex::ZERO, false), None),
            Err(error) => Ok(Err(error)),
        }
    }

    /// Evicts unused keyspaces, and checks that the store holds the state that was evicted.
    fn evict(&mut self, m: usize) -> Done {
        let now_ms = self.slots[m].now_ms(self.now_us);
        if self.slots[m].live.as_ref().is_none_or(|it| !it.applier().is_eviction_due(now_ms)) {
            return Ok(Ok(false));
        }
        if self.may_quarantine(m) {
            self.slots[m].live.iter_mut().for_each(Live::keep_views);
        }
        let evicted = self.slots[m].live.as_mut().map(|live| live.evict(now_ms)).transpose();
        self.slots[m].live.iter_mut().for_each(Live::drop_views);
        let evicted = match evicted {
            Ok(evicted) => evicted.unwrap_or_default(),
            Err(error) => return Ok(Err(error)),
        };
        for (group, before) in evicted {
            self.report.coverage.reached("keyspace-folded");
            self.note(|| format!("{m} evicts group {group}"));
            let stored = self.live(m).state_hash(group);
            ensure!(
                stored == Some(before),
                "state-equality",
                "member {m} evicts group {group} at {before:?}, but its store has {stored:?}"
            );
        }
        Ok(Ok(false))
    }

    fn state_step(&mut self, m: usize) -> Done {
        if let Err(error) = self.evict(m)? {
            return Ok(Err(error));
        }
        let now_ms = self.slots[m].now_ms(self.now_us);
        let may_quarantine = self.may_quarantine(m);
        self.live(m).member.state.update_pacing(now_ms);
        let step = self.live(m).member.state.next(now_ms);
        let compacted = match step {
            Some(ApplyWorkerStep::Background(Background::Compaction(group))) => Some(group),
            _ => None,
        };
        let ends_checkpoint = matches!(step, Some(ApplyWorkerStep::Job(ApplyWorkerJob::Saved(_))));
        // A request replaces an automatic defragmentation, and waits for checkpoints of its own.
        if matches!(
            step,
            Some(
                ApplyWorkerStep::Background(Background::Defragmentation)
                    | ApplyWorkerStep::Job(ApplyWorkerJob::Defragment)
            )
        ) {
            self.live(m).checkpoints_since_defragmenting = 0;
        }
        if let Some(group) = compacted {
            self.check_compaction_waits(m)?;
            if self.live(m).applier().compaction(group).is_converting {
                self.report.coverage.reached("values-converted");
            }
        }
        let live = self.slots[m].live.as_mut().expect("the member is up");
        let was_running = live.applier().is_checkpoint_running();
        let (mut before, mut took_steps) = (LogIndex::ZERO, false);
        if let Some(ApplyWorkerStep::Job(ApplyWorkerJob::Apply(job))) =
            live.member.state.next(now_ms)
        {
            let group = job.group;
            before = live.applied(group);
            took_steps = live.applier().has_unfinished_command(group);
            if let Some(machine) = live.member.state.applier.machine_mut(group) {
                self.app.before_apply(m, group, machine);
            }
        }
        if may_quarantine {
            live.keep_views();
        }
        let begun = live.member.state.begin_step(now_ms);
        live.drop_views();
        let effects = match begun {
            Ok((effects, Some(job))) => return self.begin_apply(m, job, took_steps, effects),
            Ok((effects, None)) => effects,
            Err(error) => return Ok(Err(error)),
        };
        if !was_running && live.applier().is_checkpoint_running() {
            live.dirtied_by_compaction = 0;
        }
        if ends_checkpoint {
            if self.live(m).has_unfinished_command() {
                self.report.coverage.reached("large-command-with-checkpoint");
            }
            self.check_shrinks(m)?;
            self.check_defragments(m)?;
        }
        self.hand_over(m, effects, (before, took_steps), None)
    }

    /// Lets a thread run a job. With several threads, other steps can run before it ends.
    fn begin_apply(
        &mut self,
        m: usize,
        job: LentJob<A::Machine>,
        took_steps: bool,
        effects: Vec<Effect<A::Machine>>,
    ) -> Done {
        let is_calm = self.net.is_fault_free() || !self.plan.on(Fault::ApplyStall);
        let may_hang = A::MAY_FAIL && self.plan.on(Fault::Buggify) && job.group() != GroupId::ROOT;

        let rng = &mut self.decisions.latency_rng;
        let most_us = if is_calm || !rng.chance(1, 16) {
            APPLY_US
        } else if may_hang && rng.chance(1, 8) {
            HUNG_APPLY_US
        } else {
            SLOW_APPLY_US
        };
        let ends_us = self.now_us + HAND_OVER_US + 1 + rng.below(most_us);
        let live = self.live(m);
        publications::check_is_free(m, "lends", job.group(), &live.unpublished())?;
        live.applying.push(Applying { job, ends_us, took_steps });
        if live.apply_threads == 1 {
            live.busy[1] = false;
            return self.end_apply(m, 0, effects);
        }
        let p = self.slots[m].process;
        self.at(ends_us, Event::Work { m, p, work: Work::Apply });
        self.hand_over(m, effects, (LogIndex::ZERO, false), None)
    }

    /// Runs the job at position `at`. `effects` are those that precede its own.
    fn end_apply(&mut self, m: usize, at: usize, mut effects: Vec<Effect<A::Machine>>) -> Done {
        let (now_ms, may_quarantine) = (self.slots[m].now_ms(self.now_us), self.may_quarantine(m));
        let live = self.live(m);
        if may_quarantine {
            live.keep_views();
        }
        let Applying { mut job, took_steps, .. } = live.applying.remove(at);
        let (group, before) = (job.group(), job.applied());
        let dirty_before = live.applier().store().sizes().dirty_bytes;
        job.run();
        let dirtied = live.applier().store().sizes().dirty_bytes.saturating_sub(dirty_before);
        let is_compaction = matches!(job.background(), Some(Background::Compaction(_)));
        let ended = match live.member.state.end_step(job, now_ms) {
            Ok(ended) => ended,
            Err(error) => {
                live.drop_views();
                return Ok(Err(error));
            }
        };
        effects.extend(ended.effects);
        if ended.obsolete.is_some() {
            live.drop_views();
            return self.perform(m, effects).map(|()| Ok(false));
        }

        // A quarantine drops what the step has dirtied.
        if is_compaction && !live.applier().is_quarantined(group) {
            live.dirtied_by_compaction += dirtied;
        }
        live.drop_views();
        self.hand_over(m, effects, (before, took_steps), Some(group))
    }

    /// Checks a step's batch, which began after the index `before`, and schedules its effects. Until
    /// they have run, the `held` group has no other step. If there is none, the worker has none.
    fn hand_over(
        &mut self,
        m: usize,
        effects: Vec<Effect<A::Machine>>,
        (before, took_steps): (LogIndex, bool),
        held: Option<GroupId>,
    ) -> Done {
        if held.is_some_and(|group| self.live(m).applier().has_unfinished_command(group)) {
            self.report.coverage.reached("large-command-paused");
        }
        let mut next = Vec::new();
        let mut unlocked = 0;
        let taken = self.live(m).unpublished();
        for effect in effects {
            unlocked = 0;
            match effect {
                Effect::Publish(batch) => {
                    A::on_applied(self, m, &batch, took_steps)?;
                    self.applied(m, &batch, before)?;
                    publications::check_is_free(m, "publishes a batch of", batch.group, &taken)?;
                    let published = publish(batch);
                    publications::check_view_is_first(m, &published)?;
                    unlocked = published.len();
                    next.extend(published);
                }
                Effect::View { group, .. } => {
                    publications::check_is_free(m, "publishes a view of", group, &taken)?;
                    next.push(effect);
                }
                other => next.push(other),
            }
        }
        let live = self.live(m);
        if held.is_none() {
            live.busy[1] = !next.is_empty();
        }
        if held.is_some() || live.busy[1] {
            live.publishing.push_back(Publishing { effects: next, unlocked, held });
            let p = self.slots[m].process;
            self.after(HAND_OVER_US, Event::Work { m, p, work: Work::Publish });
        }
        Ok(Ok(false))
    }

    /// Checks a replica after it has applied a batch. Its state must equal that of every other
    /// replica at this index.
    fn applied(&mut self, m: usize, batch: &AppliedBatch<A::Machine>, before: LogIndex) -> Checked {
        let node = self.slots[m].node;
        let group = batch.group;
        self.time_applied(m, group, batch.index)?;
        self.exempt_compactions(m, batch);

        // Skip configuration changes that the replica had already applied (up to index `before`).
        // It does not decide again whether to accept those, so there is no decision to check.
        for (index, change) in batch.confs.iter().filter(|c| c.0 > before) {
            let leaving = self.checkers.safety.confs.newest(group).learners_next.len();
            self.checkers.safety.confs.on_verdict(node, group, *index, change.as_ref())?;
            change.iter().try_for_each(|change| self.on_conf_change(group, *index, change))?;
            match self.checkers.safety.confs.newest(group).learners_next.len().cmp(&leaving) {
                Ordering::Greater => self.report.coverage.reached("demotion-begun"),
                Ordering::Less => self.report.coverage.reached("demotion-ended"),
                Ordering::Equal => {}
            }
        }
        let Some((index, hash)) = self.live(m).state_hash(group) else {
            return broken!("state-equality", format!("{node} has no state for group {group}"));
        };
        self.report.trace.word(hash);
        if hash != UNKNOWN_HASH && hash != 0 {
            self.checkers.safety.on_state(node, group, index, hash)?;
        }
        if let Some(root) = &batch.root {
            self.on_root(m, batch.index, root)?;
        }
        if batch.root.is_some() || !batch.confs.is_empty() {
            self.check_holders()?;
        }
        Ok(())
    }

    fn store_step(&mut self, m: usize) -> Done {
        let live = self.live(m);
        live.busy[2] = false;
        live.store_step_began_us = None;
        let effects = match live.member.store.step() {
            Ok(effects) => effects,
            Err(error) => return Ok(Err(error)),
        };
        if self.live(m).member.store.is_saving() {
            self.check_older_checkpoint(m)?;
        }
        if effects.iter().any(|it| matches!(it, Effect::State(ApplyWorkerJob::Saved(_)))) {
            self.check_wal_is_ahead(m)?;
        }
        self.perform(m, effects)?;
        Ok(Ok(true))
    }

    /// Handles an event that member `m` writes to its log output. Fails if the event reveals a
    /// violation, and records the event for coverage.
    pub(crate) fn on_log_event(&mut self, m: usize, event: &EngineEvent) -> Checked {
        match event {
            EngineEvent::SnapshotOffered { group, to, meta } => {
                self.time_snapshot_offer(*group, *to);
                let pinned = &mut self.live(m).pinned;
                pinned.insert(*group, meta.index);
                if pinned.iter().any(|(g, at)| g != group && *at == meta.index) {
                    self.report.coverage.reached("pins-at-one-index");
                }
            }
            EngineEvent::SnapshotInstalled { group, meta } => {
                self.report.snapshots += 1;
                self.time_snapshot(m, *group);
                self.report.coverage.reached("snapshot-installed");
                self.note(|| format!("{m} group {group}: installs a snapshot at {}", meta.index));
            }
            EngineEvent::Checkpointed(_) => self.report.coverage.reached("checkpoint-finished"),
            EngineEvent::Defragmented { done, .. } => {
                self.report.coverage.reached("defragmented");
                self.note(|| format!("{m} is defragmented: {done:?}"));
                if done.asked {
                    self.report.faults.mattered(Fault::Defragment);
                }
            }
            EngineEvent::SpaceRecovered(group) => {
                self.report.coverage.reached("room-again");
                self.note(|| format!("{m} has free space again for group {group}"));
            }
            EngineEvent::DiskChanged(report) => self.disk_reported(m, report),
            EngineEvent::SnapshotTooLarge(group) => {
                self.note(|| format!("{m} has no free space for group {group}"))
            }
            EngineEvent::TransferFailed(group, cause) => {
                self.report.coverage.reached("managed/transfer-failed");
                self.note(|| format!("{m} group {group}: a snapshot fails: {cause}"));
            }
            EngineEvent::Repair(event) => self.on_repair_event(m, event)?,
            EngineEvent::Raft(group, note) => self.on_raft_event(m, *group, note)?,

            EngineEvent::HashMismatch(..)
            | EngineEvent::Compacted(_)
            | EngineEvent::DefragmentationStarted { .. } => {}
            news => {
                if let EngineEvent::LeaderTransferBegun { group, to, .. } = *news {
                    self.time_transfer(group, to);
                }
                self.report.coverage.reached(news.name());
                self.note(|| format!("{m} reports {news:?}"));
            }
        }
        Ok(())
    }
}
