//! Runs a member's workers as events, one step at a time. In production they run on threads.

use super::live_member::{Applying, Live, Publishing, Work};
use crate::checkers::early::publications;
use crate::ensure;
use crate::faults::Fault;
use crate::faults::crash_points::Moment;
use crate::kit::raft::{Checked, Violation};
use crate::plan::MS;
use crate::world::{Application, Event, UPKEEP_US, World};
use quorate_engine::apply::AppliedBatch;
use quorate_engine::core::action::Action;
use quorate_engine::core::effect::{Effect, publish};
use quorate_engine::core::events::Event as EngineEvent;
use quorate_engine::types::health::Resource;
use quorate_engine::types::{GroupId, StorageError};
use quorate_engine::witness::Step;
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep, Background, LentJob};
use quorate_engine::workers::store::{StoreJob, StoreStep};
use quorate_engine::workers::wal::WalJob;
use quorate_storage::wal::Record;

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
        let live = self.live(m);
        live.busy[0] = false;
        let enters_term = match live.member.log.next() {
            None => return self.maintain_wal(m),
            Some(WalJob::Write(batch)) => {
                let mut enters_term = false;
                for record in &batch.batch.records {
                    if let Record::HardState { group, hard } = record {
                        enters_term |= live.terms.insert(*group, hard.term) != Some(hard.term);
                    }
                }
                Some(enters_term)
            }
            Some(_) => None,
        };

        self.show(m, |member| Step::WalJobBegins(&member.log))?;
        let outcome = match self.live(m).member.log.step() {
            Ok(outcome) => outcome,
            Err(error) => return Ok(Err(error)),
        };
        self.show(m, |member| Step::WalJobEnded(&member.log, outcome.as_ref()))?;

        if let Some(enters_term) = enters_term {
            if let Some(for_us) = self.slots[m].stall_us.take() {
                self.stall(m, for_us);
            }
            self.stall_log(m, enters_term);
        }
        let Some(action) = outcome else { return Ok(Ok(false)) };
        if self.crashes_before(m, Moment::Tell) {
            return Ok(Ok(true));
        }
        if !matches!(action, Action::Persisted { .. }) {
            self.deliver(m, action);
            return Ok(Ok(false));
        }

        // In production, the thread that has synced goes on to step the core.
        let began_us = self.live(m).log_step_began_us;
        self.report_delay(m, Resource::Wal, began_us);
        self.act(m, action)?;
        self.schedule_workers(m);
        Ok(Ok(true))
    }

    fn maintain_wal(&mut self, m: usize) -> Done {
        let worker = &mut self.live(m).member.log;
        if worker.needs_upkeep() {
            match worker.maintain() {
                Ok(done) => self.show(m, |member| Step::WalMaintained(&member.log, &done))?,
                Err(error) => return Ok(Err(error)),
            };
        }
        Ok(Ok(false))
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
            Ok(effects) => self.hand_over(m, effects, false, None),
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
        let (mut inspection, member) = self.inspection(m);
        if let Some(step) = member.state.next(now_ms) {
            let compacts = matches!(step, ApplyWorkerStep::Background(Background::Compaction(_)));
            inspection.check(Step::ApplyBegins(&member.state, step))?;
            if compacts {
                self.check_compaction_waits(m)?;
            }
        }

        let live = self.slots[m].live.as_mut().expect("the member is up");
        let was_running = live.applier().is_checkpoint_running();
        let mut took_steps = false;
        if let Some(ApplyWorkerStep::Job(ApplyWorkerJob::Apply(job))) =
            live.member.state.next(now_ms)
        {
            let group = job.group;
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
        self.hand_over(m, effects, took_steps, None)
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
        self.hand_over(m, effects, false, None)
    }

    /// Runs the job at position `at`. `effects` are those that precede its own.
    fn end_apply(&mut self, m: usize, at: usize, mut effects: Vec<Effect<A::Machine>>) -> Done {
        let (now_ms, may_quarantine) = (self.slots[m].now_ms(self.now_us), self.may_quarantine(m));
        let live = self.live(m);
        if may_quarantine {
            live.keep_views();
        }
        let Applying { mut job, took_steps, .. } = live.applying.remove(at);
        let group = job.group();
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
        self.hand_over(m, effects, took_steps, Some(group))
    }

    /// Checks a step, and schedules its effects. Until they have run, the `held` group has no other
    /// step. If there is none, the worker has none.
    fn hand_over(
        &mut self,
        m: usize,
        effects: Vec<Effect<A::Machine>>,
        took_steps: bool,
        held: Option<GroupId>,
    ) -> Done {
        let news = self.show(m, |member| Step::Applied(&member.state, &effects))?;
        for group in news.new_groups {
            self.app.add_group(group)?;
            self.report.faults.mattered(Fault::CreateGroup);
        }

        let mut next = Vec::new();
        let mut unlocked = 0;
        let taken = self.live(m).unpublished();
        for effect in effects {
            unlocked = 0;
            match effect {
                Effect::Publish(batch) => {
                    A::on_applied(self, m, &batch, took_steps)?;
                    self.applied(m, &batch)?;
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

    /// Follows a batch that a replica has applied.
    fn applied(&mut self, m: usize, batch: &AppliedBatch<A::Machine>) -> Checked {
        self.exempt_compactions(m, batch);
        self.report.trace.word(batch.state_hash);
        batch.root.as_ref().map_or(Ok(()), |root| self.on_root(m, batch.index, root))
    }

    fn store_step(&mut self, m: usize) -> Done {
        let live = self.live(m);
        live.busy[2] = false;
        live.store_step_began_us = None;
        let effects = match live.member.store.step() {
            Ok(effects) => effects,
            Err(error) => return Ok(Err(error)),
        };
        self.show(m, |_| Step::Stored(&effects))?;
        self.perform(m, effects)?;
        Ok(Ok(true))
    }

    /// Follows an event that member `m` writes to its log output.
    pub(crate) fn on_log_event(&mut self, m: usize, event: &EngineEvent) -> Checked {
        match event {
            EngineEvent::SnapshotInstalled { group, meta } => {
                self.report.snapshots += 1;
                self.note(|| format!("{m} group {group}: installs a snapshot at {}", meta.index));
            }
            EngineEvent::Defragmented { done, .. } => {
                self.note(|| format!("{m} is defragmented: {done:?}"));
                if done.asked {
                    self.report.faults.mattered(Fault::Defragment);
                }
            }
            EngineEvent::DiskChanged(report) => self.disk_reported(m, report),
            EngineEvent::Repair(event) => self.on_repair_event(m, event)?,
            EngineEvent::Raft(group, note) => self.note(|| format!("{m} group {group}: {note}")),
            EngineEvent::Checkpointed(_)
            | EngineEvent::Compacted(_)
            | EngineEvent::DefragmentationStarted { .. } => {}
            news => self.note(|| format!("{m} reports {news:?}")),
        }
        Ok(())
    }
}
