//! Starts and stops members, runs their cores, and performs the resulting effects.

use super::event::Event;
use super::live_member::{Live, Work};
use super::slot::{Condition, Gone};
use super::{World, clock};
use crate::checkers::auto_compaction;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::raft::{Checked, RaftState, broken, ensure};
use crate::coverage::CoverageSample;
use crate::describe::DESCRIBER;
use crate::faults::Fault;
use crate::faults::crash_points::Moment;
use crate::plan::MS;
use quorate::kv::codec::command::decode_proposal;
use quorate::kv::compactor::Progress;
use quorate::kv::types::reply::Reply;
use quorate::kv::types::{
    AnyCommand, ApiError, ClusterId, Command, Entry, EntryKind, GroupId, NodeId, StorageError, Term,
};
use quorate::kv::{Action, Answer, Committed, Effect, Engine, KvEffect};
use quorate_engine::boot::BootError;
use quorate_engine::core::action::{StopReason, Token};
use quorate_engine::multiraft::ApplyJob;
use quorate_engine::multiraft::output::Stepped;
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep};
use quorate_engine::workers::store::StoreStep;
use quorate_engine::workers::wal::WalJob;
use quorate_raft::{Note, Role};
use quorate_storage::wal::Record;
use std::collections::BTreeMap;

/// Interval between two runs of a member's watch maintenance, the same as in production.
/// Maintenance serves the watchers that would otherwise wait for a new event to wake them.
pub const UPKEEP_US: u64 = 100 * MS;

/// Maximum duration of one apply step in a fault-free phase.
const FAULT_FREE_APPLY_US: u64 = 3_000;

impl World {
    pub fn live(&mut self, m: usize) -> &mut Live {
        self.slots[m].live.as_mut().expect("the member is up")
    }
    pub fn up(&self) -> Vec<usize> {
        (0..self.slots.len()).filter(|m| self.slots[*m].condition == Condition::Up).collect()
    }
    /// Returns the slot index of member `node` of `cluster`.
    pub fn index_of(&self, cluster: ClusterId, node: NodeId) -> Option<usize> {
        self.slots.iter().position(|s| s.node == node && s.setup.cluster == cluster)
    }

    /// Starts the member's process on whatever its disk holds.
    pub fn boot(&mut self, m: usize) -> Checked {
        self.check_binary(m)?;
        self.processes += 1;
        let process = self.processes;
        let slot = &mut self.slots[m];
        slot.process = process;
        slot.started_us = self.now_us;
        slot.paused_until_us = 0;
        (slot.clock_stopped_at_us, slot.clock_stopped_total_us) = (None, 0);
        slot.rolling = false;
        slot.stalled_until_us = 0;
        slot.log_stalled_until_us = 0;
        slot.apply_stalled_until_us = 0;
        slot.stall_us = None;
        slot.starved_until_us = 0;
        slot.parked.clear();
        self.net.clear_connection_faults(m);
        let slot = &mut self.slots[m];
        slot.reads.clear();
        slot.readings.clear();
        if slot.clock.drifts() {
            self.report.faults.fired(clock::drift_fault(&self.plan));
        }
        if self.plan.on(Fault::ClockOffset) {
            self.report.faults.fired(Fault::ClockOffset);
            self.report.faults.mattered(Fault::ClockOffset);
        }
        self.step(m, Moment::Boot);
        let slot = &mut self.slots[m];
        let booted = Live::boot(&self.plan, &slot.setup, slot.incarnation, &slot.disk, process);
        self.report.effects.drain(m, &slot.disk);
        let (live, found) = match booted {
            Ok(booted) => booted,
            Err(BootError::Storage(error)) => return self.storage_error(m, "boot", &error),
            Err(error) if slot.damaged.is_some() => return self.refuses_damage(m, &error),
            Err(error) => return broken!("boot", format!("member {m}: {error}")),
        };
        let (node, wiped) = (slot.node, slot.wiped);
        // `damaged` is true if disk damage was injected, even if the member has not read the
        // damaged bytes yet.
        let damaged = slot.damaged.is_some();
        slot.live = Some(live);
        slot.condition = Condition::Up;
        let clock = self.slots[m].clock;
        self.note(|| format!("{m} boots as process {process}, {}", clock.describe()));
        self.report.trace.word(process);
        let there = self.live(m).applier().store().checkpoint();
        let there = there + u64::from(is_corrupted("recovered-not-durable"));
        let durable = found.checkpoint;
        ensure!(
            durable == Ok(there) || damaged,
            "recovered-not-durable",
            "member {m} starts with checkpoint {there}, but a power failure would leave \
             {durable:?}"
        );
        ensure!(
            found.older.is_ok() || damaged,
            "older-checkpoint",
            "member {m} starts with an unusable older checkpoint: {:?}",
            found.older
        );
        let found = found.logs;
        for (group, log) in &found {
            let Some(raft_state) = self.live(m).raft_state(*group) else { continue };
            // The term and vote in memory must equal those on disk. The exception is a sole voter,
            // which starts an election at once and may not have synced its own vote yet.
            let alone = raft_state.conf.voters == [node] && !raft_state.conf.is_joint();
            let campaigns =
                alone && (raft_state.term, raft_state.vote) == (log.hard.term.next(), node);
            ensure!(
                raft_state.last == log.last()
                    && (campaigns
                        || (raft_state.term, raft_state.vote) == (log.hard.term, log.hard.vote)),
                "recovered-not-durable",
                "member {m} group {group} starts with {raft_state:?}, but a power failure would \
                 leave a Raft log that ends at {} and the hard state {:?}",
                log.last(),
                log.hard
            );
        }
        if !wiped {
            self.checkers.safety.on_recovered(node, found)?;
        }
        self.after(1 + (process * 7_919) % self.plan.tick_us, Event::Tick { m, p: process });
        if self.plan.watch.watchers > 0 {
            let work = Work::Upkeep;
            self.after(UPKEEP_US, Event::Work { m, p: process, work });
        }
        self.end_iteration(m)
    }

    /// Ends the member's process. The caller decides which writes survive on its disk.
    pub fn stop_process(&mut self, m: usize) {
        let slot = &mut self.slots[m];
        slot.live = None;
        slot.condition = Condition::Down;
        slot.process = 0;
        slot.reads.clear();
        slot.readings.clear();
        slot.crash_in_effects = 0;
        slot.crash_at_pair = None;
        let fault_bits = self.fault_bits();
        for group in self.groups() {
            let members = self.slots.len();
            self.report.coverage.step(group, m, members, CoverageSample::default(), fault_bits);
        }
        // Connected peers notice the closed connection, unless the link is cut.
        let node = self.slots[m].node;
        for other in 0..self.slots.len() {
            if other != m
                && self.slots[other].live.is_some()
                && self.net.open(m, other)
                && !self.net.vanished(self.now_us, m)
            {
                self.net.delay_redial(m, other, self.now_us + 500);
                self.deliver_after(500, other, Action::PeerDown { peer: node });
            }
        }
        self.break_streams(m, None);
        // Clients lose their connection.
        for c in 0..self.clients.len() {
            let lost: Vec<_> = self.clients[c].open.iter().filter(|(_, o)| o.member == m).collect();
            for call in lost.into_iter().map(|(call, _)| *call).collect::<Vec<_>>() {
                self.after(300, Event::GiveUp { c, call });
            }
        }
    }

    /// Passes one action to the core of member `m`. The resulting effects are performed when the
    /// core's loop iteration ends. The iteration ends at once if `Plan::turn_us` is 0. Otherwise it
    /// first collects further actions for that many microseconds.
    pub fn act(&mut self, m: usize, action: Action) -> Checked {
        self.record_read(m, &action);
        let turn_us = self.plan.turn_us;
        let now_ms = self.slots[m].now_ms(self.now_us);
        let live = self.live(m);
        live.handle(now_ms, action);
        if turn_us == 0 {
            return self.end_iteration(m);
        }
        if !live.is_iteration_end_due {
            live.is_iteration_end_due = true;
            let p = self.slots[m].process;
            self.after(turn_us, Event::Work { m, p, work: Work::Turn });
        }
        Ok(())
    }

    pub fn end_iteration(&mut self, m: usize) -> Checked {
        self.step(m, Moment::Turn);
        let effects = self.live(m).end_iteration();
        let stepped = match effects.first() {
            Some(Effect::Roles { stepped, .. }) => Some(stepped),
            _ => None,
        };
        self.inspect(m, stepped.filter(|_| self.slots[m].settled))?;
        self.perform(m, effects)
    }

    /// Checks the invariants of member `m` and of its replicas. `stepped` limits the check to the
    /// groups that the core has just stepped, and `None` checks all groups.
    fn inspect(&mut self, m: usize, stepped: Option<&BTreeMap<GroupId, Stepped>>) -> Checked {
        self.trace_state(m);
        let slot = &self.slots[m];
        let Some(live) = &slot.live else { return Ok(()) };
        ensure!(
            live.waiting() < 20_000,
            "unbounded",
            "member {m} has {} requests and jobs waiting",
            live.waiting()
        );
        self.check_memory(m)?;
        let slot = &self.slots[m];
        let Some(live) = &slot.live else { return Ok(()) };
        if slot.wiped {
            return Ok(());
        }
        let mut filled = true;
        for group in live.member.core.group_ids() {
            if stepped.is_none_or(|stepped| stepped.contains_key(&group))
                && let Some(status) = live.status(group)
            {
                self.checkers.check_replica(self.now_us, slot, live, group, &status)?;
                let sample = live.coverage_sample(group, &status);
                let raft_state = RaftState::from(status);
                filled &= !raft_state.conf.voters.is_empty();
                self.checkers.safety.on_status(slot.process, slot.node, group, &raft_state)?;
                if self.report.coverage.has_changed(group, m, sample) {
                    self.report.coverage.step(
                        group,
                        m,
                        self.slots.len(),
                        sample,
                        self.fault_bits(),
                    );
                }
            }
        }
        if !slot.settled {
            let there = live.group_ids();
            let all = self.groups_on(m).iter().all(|group| there.contains(group));
            self.slots[m].settled = filled && all;
        }
        Ok(())
    }

    /// Performs the effects of the core or a worker in order, then schedules the workers.
    pub fn perform(&mut self, m: usize, effects: Vec<Effect>) -> Checked {
        for effect in effects {
            if let Some(kind) = Moment::of(&effect)
                && self.crashes_before(m, kind)
            {
                return Ok(());
            }
            if let Effect::Stop(reason) = effect {
                self.schedule_workers(m);
                return self.stopped(m, reason);
            }
            self.perform_effect(m, effect)?;
            // Skip the remaining effects if this one has stopped the member. That happens when
            // reading the data for a response hits damage on the disk.
            if self.slots[m].live.is_none() {
                return Ok(());
            }
        }
        self.schedule_workers(m);
        let _ = self.crashes_at_end(m);
        Ok(())
    }

    fn perform_effect(&mut self, m: usize, effect: Effect) -> Checked {
        let node = self.slots[m].node;
        match &effect {
            Effect::Log(WalJob::Write(batch)) => {
                for record in &batch.batch.records {
                    if let Record::Append { group, entries } = record {
                        self.checkers.safety.on_append(node, *group, entries)?;
                        self.changes_proposed(m, *group, entries)?;
                    }
                }
            }
            Effect::State(ApplyWorkerJob::Apply(job)) => self.on_apply_job(m, job)?,
            Effect::State(ApplyWorkerJob::Defragment) => ensure!(
                !self.live(m).applier().is_asked_to_defragment(),
                "defragments-twice",
                "member {m} was asked to defragment while a defragmentation was pending"
            ),
            Effect::Core(Action::VersionPrepared { version }) => {
                self.check_prepared(m, *version)?
            }
            Effect::Core(Action::SnapshotFailed { .. }) => {
                self.report.coverage.reached("pin-refused")
            }
            Effect::Core(Action::SnapshotRefused { .. }) => {
                self.report.coverage.reached("snapshot-refused");
            }
            Effect::Core(Action::CheckpointDone { held, .. }) => {
                self.note(|| format!("{m} finishes a checkpoint: held {held:?}"));
            }
            _ => {}
        }
        let outside = match effect {
            // An effect addressed to the core reaches it as an action, after a short delay.
            Effect::Core(action) => {
                self.deliver(m, action);
                None
            }
            effect => self.live(m).member.take(effect),
        };
        match outside {
            None | Some(Effect::View { .. } | Effect::Pressure(_)) => {}
            Some(Effect::Send { to, message }) => self.send(m, to, message)?,
            Some(Effect::SendChunk { to, message }) => {
                let p = self.slots[m].process;
                self.report.coverage.reached("snapshot-chunk-served");
                self.after(0, Event::Bulk { m, p, to, message: Box::new(message) });
            }
            Some(Effect::Answer { token, answer }) => {
                self.check_not_too_early(m, token, &answer)?;
                self.check_read_barrier(m, token, &answer)?;
                self.answered(m, token, answer)?;
            }
            Some(Effect::Extension(KvEffect::Tokens { group, applied, changes })) => {
                let now_ms = self.slots[m].now_ms(self.now_us);
                self.live(m).follow_tokens(group, applied, changes, now_ms);
            }
            Some(Effect::Extension(KvEffect::Events { group, events, unreported })) => {
                if unreported.is_some() {
                    self.report.coverage.reached("events-unreported");
                }
                self.live(m).publish_to_watchers(group, events, unreported.as_ref());
            }
            Some(Effect::Extension(KvEffect::AutoCompaction(group, progress))) => {
                self.compacts(m, group, &progress)?
            }
            Some(Effect::Wake(group)) => self.pump_group(m, group)?,
            Some(Effect::Roles { roles, .. }) => {
                for soft in roles.iter().filter(|soft| soft.role == Role::Leader) {
                    self.replay_held_copies(m, soft.group);
                    if self.chaos.transfer == Some((soft.group, m)) {
                        self.chaos.transfer = None;
                        self.report.faults.mattered(Fault::Transfer);
                    }
                }
            }
            Some(Effect::Root(root)) => {
                self.live(m).follow_root(&root);
                for (group, _) in root.catalogue.left_by(node) {
                    self.live(m).forget(group);
                    self.break_streams(m, Some(group));
                }
                // Close all streams to removed members.
                for id in &root.removed {
                    self.disconnect(m, *id);
                }
            }
            Some(Effect::Refuse(peer, refusal)) => {
                self.note(|| format!("{m} refuses {peer}: {refusal:?}"));
                self.disconnect(m, peer);
            }
            Some(Effect::Report(event)) => self.on_log_event(m, &event)?,
            Some(other) => unreachable!("{other:?} is handled elsewhere"),
        }
        Ok(())
    }

    /// Checks that a member does not answer a write before the write's consequences are visible.
    /// The write's events must have been published to the watchers. If it changes an alarm or the
    /// root group's state, the core must have handled that change.
    fn check_not_too_early(
        &mut self,
        m: usize,
        token: Token,
        answer: &Result<Answer, ApiError>,
    ) -> Checked {
        if let Ok(Answer::Applied { response: Committed { revision, .. }, .. }) = answer
            && let Some(group) = self.group_of_call(token.0)
            && let Some(watch_hub) = self.live(m).watch_hub(group)
        {
            let published = watch_hub.revision();
            ensure!(
                published >= *revision,
                "told-too-early",
                "member {m} sent the response {answer:?}, but has published watch events only up \
                 to revision {published}"
            );
        }
        let (index, group) = match answer {
            Ok(Answer::Root { index, .. }) => (index, Some(GroupId::ROOT)),
            Ok(Answer::Applied {
                response: Committed { reply: Reply::Alarm(_), .. },
                index,
                ..
            }) => (index, self.group_of_call(token.0)),
            _ => return Ok(()),
        };
        let Some(group) = group else { return Ok(()) };
        let live = self.slots[m].live.as_ref();
        let followed = live.and_then(|live| live.member.core.applied_index(group));
        ensure!(
            followed.is_none_or(|followed| followed >= *index),
            "told-too-early",
            "member {m} sent the response {answer:?}, but its core has processed applied entries \
             only up to {followed:?}"
        );
        Ok(())
    }

    fn disconnect(&mut self, m: usize, peer: NodeId) {
        if let Some(other) = self.index_of(self.slots[m].setup.cluster, peer) {
            self.net.disconnect(m, other);
        }
    }

    /// Checks the committed entries of an apply job, and applies the new ones to the model.
    fn on_apply_job(&mut self, m: usize, job: &ApplyJob) -> Checked {
        let node = self.slots[m].node;
        if self.slots[m].wiped {
            return broken!("wiped-applies", format!("{node} was wiped, but applies entries"));
        }
        self.check_entries(m, job)?;
        // `on_apply` needs an upper bound on the term in which the entries were committed. Use the
        // replica's current term, or `u64::MAX` if the replica is being dropped and has no Raft
        // status.
        let raft_state = self.live(m).raft_state(job.group);
        let term = raft_state.map_or(Term(u64::MAX), |raft_state| raft_state.term);
        for entry in self.checkers.safety.on_apply(node, job.group, term, &job.entries)? {
            let proposal = match entry.kind {
                EntryKind::Command => decode_proposal(&entry.data).ok(),
                _ => None,
            };
            self.report.trace.word(entry.index.0);
            if let Some(AnyCommand::Keyspace(Command::Put(put))) =
                proposal.as_ref().map(|p| &p.command)
            {
                self.record_probe(job.group, &put.value, (true, false));
            }
            if let Some(AnyCommand::Root(command)) = proposal.as_ref().map(|p| &p.command) {
                self.on_cluster_command(entry.index, command)?;
            }
            let done = self.checkers.history.commit(self.now_us, job.group, entry, proposal);
            let at = (entry.index, entry.term);
            self.report.trace.commit(self.now_us, m, job.group, at, || {
                let revision = self.checkers.history.model(job.group).revision();
                (format!("{} (rev {revision})", DESCRIBER.entry(entry)), revision)
            });
            done?;
            let revision = self.checkers.history.model(job.group).revision();
            self.checkers.revision_times.committed(self.now_us, job.group, revision);
        }
        Ok(())
    }

    /// Checks that an automatic compaction removes no revision that is still within the retention
    /// period.
    pub fn compacts(&mut self, m: usize, group: GroupId, progress: &Progress) -> Checked {
        self.note(|| format!("{m} group {group}: {progress}"));
        // Check a compaction only when it starts, not when it finishes (which sets `took_ms`). The
        // check also applies to a member that has fetched a Raft snapshot or lost its disk. Such a
        // member must wait for a whole retention period before it compacts.
        if progress.took_ms.is_some() {
            return Ok(());
        }
        let roots = self.live(m).roots.clone();
        let kept =
            roots.iter().filter_map(|root| auto_compaction::kept_ms(&self.plan, root, group)).min();
        // Allow 1 ms less than the retention, because the member's clock rounds down to whole
        // milliseconds.
        let keep_us = kept.map_or(u64::MAX, |ms| self.slots[m].clock.true_us((ms - 1) * MS));
        self.checkers.revision_times.compacts(self.now_us, keep_us, group, progress.revision)
    }

    /// Records an event that a Raft replica logs, and fails if it reports a bad message.
    pub fn on_raft_event(&mut self, m: usize, group: GroupId, note: &Note) -> Checked {
        // A wiped member may legitimately reject a delayed duplicate of a message, because it has
        // lost the entries that the message refers to.
        let is_bad = matches!(note, Note::BadMessage { .. });
        if is_bad && !self.slots[m].wiped {
            return broken!("bad-message", format!("member {m} group {group}: {note}"));
        }
        if !is_bad {
            self.report.coverage.reached(note.name());
        }
        self.note(|| format!("{m} group {group}: {note}"));
        Ok(())
    }

    /// Calls `on_change_proposed` for each configuration change in `entries` that member `m` has
    /// just proposed as leader. That hook may crash or isolate the leader.
    fn changes_proposed(&mut self, m: usize, group: GroupId, entries: &[Entry]) -> Checked {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
            let raft_state = self.slots[m].live.as_ref().and_then(|live| live.raft_state(group));
            if raft_state
                .is_some_and(|raft_state| raft_state.is_leader && raft_state.term == entry.term)
            {
                self.check_proposed_change(m, group, entry)?;
                self.on_change_proposed(m, group, (entry.index, entry.term));
            }
        }
        Ok(())
    }

    /// Handles a member that stops by itself, and checks that it had a reason.
    pub(super) fn stopped(&mut self, m: usize, reason: StopReason) -> Checked {
        let wiped = self.slots[m].wiped;
        self.note(|| format!("{m} stops: {reason:?}"));
        if reason == StopReason::Removed && self.is_removed(m) {
            // The member stays down, unless the `removed-returns` fault restarts it.
            self.slots[m].disk.kill_process();
            self.stop_process(m);
            self.slots[m].condition = Condition::Gone(Gone::Removed);
            return Ok(());
        }
        if reason == StopReason::Asked && std::mem::take(&mut self.slots[m].rolling) {
            self.report.faults.mattered(Fault::RollingRestart);
            self.slots[m].disk.kill_process();
            self.stop_process(m);
            self.schedule_restart(m, self.now_us + self.plan.tick_us);
            return Ok(());
        }
        // A wiped member may stop for two reasons: its peers refused its handshake, or a delayed
        // heartbeat showed that it has lost entries that it had acknowledged.
        let was_refused =
            matches!(reason, StopReason::IncarnationRefused | StopReason::OlderCopy { .. });
        ensure!(
            wiped && was_refused,
            "unwanted-stop",
            "member {m} stopped unexpectedly: {reason:?}"
        );
        self.report.faults.mattered(Fault::Wipe);
        self.stop_process(m);
        self.slots[m].condition = Condition::Gone(Gone::Wiped);
        Ok(())
    }

    /// Draws the current latency of an operation on this member's disk.
    pub fn disk_us(&mut self, m: usize, base_us: u64) -> u64 {
        let slow = self.slots[m].slow_until_us > self.now_us;
        if slow {
            self.report.faults.mattered(Fault::SlowDisk);
        }
        let spread = 1 + self.decisions.latency_rng.below(base_us.max(1));
        if slow { spread * 30 + 20 * MS } else { spread }
    }

    /// Schedules the next step of every idle worker that has work.
    pub fn schedule_workers(&mut self, m: usize) {
        let p = self.slots[m].process;
        let now_ms = self.slots[m].now_ms(self.now_us);
        let (write_us, sync_us) = (self.plan.write_us, self.plan.sync_us);
        let Some(live) = self.slots[m].live.as_mut() else { return };
        let Engine { log, state, store, .. } = &live.member;
        let log_us = match log.next() {
            Some(WalJob::Write(_) | WalJob::Read(_) | WalJob::Measure { .. }) => Some(write_us),
            Some(WalJob::Sync(_) | WalJob::Repair(_)) => Some(sync_us),
            None => log.needs_upkeep().then_some(sync_us),
        };
        let step = if live.busy[1] { None } else { state.next(now_ms) };
        let (state_is_due, is_change) =
            (step.is_some(), matches!(step, Some(ApplyWorkerStep::Job(_))));
        let store_us = match store.next() {
            Some(StoreStep::Job(_)) => Some(write_us),
            Some(StoreStep::Checkpoint) => Some(sync_us),
            None => None,
        };
        let busy = live.busy;
        let begins = [log_us.is_some(), state_is_due, store_us.is_some()];
        for (is_busy, begins) in live.busy.iter_mut().zip(begins) {
            *is_busy |= begins;
        }
        if let Some(base_us) = log_us.filter(|_| !busy[0]) {
            let delay = self.disk_us(m, base_us);
            self.after(delay, Event::Work { m, p, work: Work::Log });
        }
        if state_is_due {
            if is_change {
                self.stall_apply(m);
            }
            // Cap the apply latency in a fault-free phase, so that the member can keep up with the
            // load.
            let most_us = if self.net.is_fault_free() { FAULT_FREE_APPLY_US } else { u64::MAX };
            let delay = 1 + self.decisions.latency_rng.below(self.plan.apply_us.min(most_us));
            self.after(delay, Event::Work { m, p, work: Work::State });
        }
        if let Some(base_us) = store_us.filter(|_| !busy[2]) {
            let delay = self.disk_us(m, base_us);
            self.after(delay, Event::Work { m, p, work: Work::Store });
        }
    }

    /// Stops a member after a storage error, and checks that an injected fault explains the error.
    pub fn storage_error(&mut self, m: usize, doing: &str, error: &StorageError) -> Checked {
        self.report.effects.drain(m, &self.slots[m].disk);
        self.report.coverage.reached("stopped-by-disk");
        if self.is_damage(m, error) {
            return self.damage_found(m, doing, error);
        }
        if self.is_full(m, error) {
            return self.stop_for_space(m, doing, error);
        }
        let at_point = self.is_cut_at_point(m);
        let slot = &mut self.slots[m];
        let Some(fault) = slot.armed_disk_fault.take() else {
            return broken!(
                "storage-error",
                format!("member {m} failed during {doing} without an injected fault: {error}")
            );
        };
        self.report.faults.mattered(fault);
        self.note(|| format!("{m} stops during {doing}: {error}"));
        self.slots[m].disk.clear_faults();
        // Either the machine goes down too, or only the process ends. If only the process ends, the
        // page cache survives, with whatever a failed sync left in it.
        match (fault, self.chaos.details.chance(1, 2)) {
            _ if at_point => self.crash_at_point(m),
            (Fault::DiskError | Fault::IoError, true) => self.slots[m].disk.kill_process(),
            _ => self.crash_disk(m),
        }
        if doing == "boot" && fault == Fault::CrashInWrite && !at_point {
            self.maybe_crash_next_start(m);
        }
        self.stop_process(m);
        let at = self.slots[m].restart_at_us.max(self.now_us + MS);
        self.schedule_restart(m, at);
        Ok(())
    }
}
