//! Starts and stops members, and runs their cores.

use super::event::Event;
use super::live_member::WAL_DIR;
use super::live_member::{Live, MemberSetup, Work};
use super::slot::{Condition, Gone};
use super::{World, clock};
use crate::coverage::unrecorded;
use crate::faults::Fault;
use crate::faults::crash_points::Moment;
use crate::kit::raft::{Checked, LogShape};
use crate::plan::MS;
use crate::timed::Device;
use crate::world::Application;
use crate::{broken, ensure};
use quorate_engine::boot::engine::Engine;
use quorate_engine::boot::{BootConfig, BootError};
use quorate_engine::core::action::{Action, StopReason};
use quorate_engine::io::MemDisk;
use quorate_engine::types::{ClusterId, GroupId, Incarnation, NodeId, StorageError};
use quorate_engine::witness::Step;
use quorate_engine::workers::apply::ApplyWorkerStep;
use quorate_engine::workers::store::StoreStep;
use quorate_engine::workers::wal::WalJob;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Interval between two calls of `Application::upkeep`.
pub const UPKEEP_US: u64 = 100 * MS;

/// Maximum duration of one apply step in a fault-free phase.
const FAULT_FREE_APPLY_US: u64 = 3_000;

type Logs = BTreeMap<GroupId, LogShape>;

impl<A: Application> World<A> {
    pub(crate) fn boot_config(
        &self,
        setup: &MemberSetup,
        incarnation: Incarnation,
        process: u64,
    ) -> BootConfig<A::Machine> {
        BootConfig {
            extension: self.app.extension(),
            ..Live::config(&self.plan, setup, incarnation, process)
        }
    }

    /// Starts a member on `disk` without adding it to the cluster. Also returns its durable logs.
    pub fn boot_apart(
        &self,
        setup: &MemberSetup,
        incarnation: Incarnation,
        disk: &MemDisk,
        process: u64,
    ) -> Result<(Live<A::Machine>, Logs), BootError> {
        let config = self.boot_config(setup, incarnation, process);
        let live = Live::start(&self.plan, setup, incarnation, disk, config)?;
        let logs = unrecorded(|| LogShape::read_all(Arc::new(disk.fork()), Path::new(WAL_DIR)))?;
        Ok((live, logs))
    }

    pub fn live(&mut self, m: usize) -> &mut Live<A::Machine> {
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
        (slot.install_stalled_until_us, slot.checkpoint_stalled_until_us) = (0, 0);
        slot.stall_us = None;
        slot.starved_until_us = 0;
        slot.parked.clear();
        self.net.clear_connection_faults(m);
        let slot = &mut self.slots[m];
        if slot.clock.drifts() {
            self.report.faults.fired(clock::drift_fault(&self.plan));
        }
        if self.plan.on(Fault::ClockOffset) {
            self.report.faults.fired(Fault::ClockOffset);
            self.report.faults.mattered(Fault::ClockOffset);
        }
        self.step(m, Moment::Boot);
        let slot = &self.slots[m];
        let mut config = self.boot_config(&slot.setup, slot.incarnation, process);
        self.app.configure(m, &mut config);
        let booted = Live::start(&self.plan, &slot.setup, slot.incarnation, &slot.disk, config);
        self.report.effects.drain(m, &slot.disk);
        let live = match booted {
            Ok(booted) => booted,
            Err(BootError::Storage(error)) => return self.storage_error(m, "boot", &error),
            Err(error) if slot.damaged.is_some() => return self.refuses_damage(m, &error),
            Err(error) => return broken!("boot", format!("member {m}: {error}")),
        };

        let slot = &mut self.slots[m];
        slot.live = Some(live);
        slot.condition = Condition::Up;
        self.permit_first_version(m);
        self.time_start(m);
        A::on_start(self, m);
        let clock = self.slots[m].clock;
        self.note(|| format!("{m} boots as process {process}, {}", clock.describe()));
        self.report.trace.word(process);
        self.show(m, Step::Started)?;

        self.after(1 + (process * 7_919) % self.plan.tick_us, Event::Tick { m, p: process });
        if self.app.needs_upkeep() {
            let work = Work::Upkeep;
            self.after(UPKEEP_US, Event::Work { m, p: process, work });
        }
        self.end_iteration(m)
    }

    /// Ends the member's process. The caller decides which writes survive on its disk.
    pub fn stop_process(&mut self, m: usize) {
        self.time_stop(m);
        let slot = &mut self.slots[m];
        slot.live = None;
        slot.condition = Condition::Down;
        slot.process = 0;
        slot.crash_in_effects = 0;
        slot.crash_at_pair = None;
        self.report.coverage.on_exit(m);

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
        A::on_stop(self, m);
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
    pub fn act(&mut self, m: usize, action: Action<A::Machine>) -> Checked {
        let turn_us = self.plan.turn_us;
        let now_ms = self.slots[m].now_ms(self.now_us);
        self.live(m).member.core.at(now_ms);
        self.show(m, |member| Step::Handling(&member.core, &action))?;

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
        self.trace_state(m);
        self.check_memory(m)?;
        self.note_if_settled(m);

        let news = self.show(m, |member| Step::Iterated(&member.core, &effects))?;
        for (group, status) in &news.leaders {
            self.app.check_leader(&self.checkers, self.now_us, &self.slots[m], *group, status)?;
        }
        for (group, entry) in &news.commits {
            self.on_commit(m, *group, entry)?;
        }
        self.perform(m, effects)
    }

    /// Records when a member has got the state of all its groups.
    fn note_if_settled(&mut self, m: usize) {
        let slot = &self.slots[m];
        let Some(live) = slot.live.as_ref().filter(|_| !slot.settled && !slot.wiped) else {
            return;
        };

        let hosted = live.group_ids();
        let is_filled = |group| live.status(group).is_none_or(|it| !it.conf.voters.is_empty());
        self.slots[m].settled = hosted.iter().copied().all(is_filled)
            && self.groups_on(m).iter().all(|group| hosted.contains(group));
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

    /// Draws the current latency of a sync or another operation on one of this member's disks.
    fn disk_us(&mut self, m: usize, device: Device, syncs: bool) -> u64 {
        let base_us = if syncs { self.plan.sync_us } else { self.plan.write_us };
        let lasting_us = if syncs { self.lasting_sync_us(m, device) } else { 0 };

        let slow = self.slots[m].slow_until_us > self.now_us;
        if slow {
            self.report.faults.mattered(Fault::SlowDisk);
        }
        let spread = 1 + self.decisions.latency_rng.below(base_us.max(1));
        lasting_us + if slow { spread * 30 + 20 * MS } else { spread }
    }

    /// Schedules the next step of every idle worker that has work.
    pub fn schedule_workers(&mut self, m: usize) {
        let p = self.slots[m].process;
        let now_ms = self.slots[m].now_ms(self.now_us);
        let Some(live) = self.slots[m].live.as_mut() else { return };

        // Each step is known by whether it syncs. Without damage, a repair job only reads.
        let Engine { log, state, store, .. } = &live.member;
        let log_step = match log.next() {
            Some(WalJob::Repair(_)) => Some(!self.plan.is_timed),
            Some(job) => Some(matches!(job, WalJob::Sync(_))),
            None => log.needs_upkeep().then_some(true),
        };
        let has_thread = !live.busy[1] && state.loans() < live.apply_threads;
        let step = if has_thread { state.next(now_ms) } else { None };
        let (state_is_due, is_change) =
            (step.is_some(), matches!(step, Some(ApplyWorkerStep::Job(_))));
        let store_step = store.next().map(|step| matches!(step, StoreStep::Checkpoint));

        let busy = live.busy;
        let begins = [log_step.is_some(), state_is_due, store_step.is_some()];
        for (is_busy, begins) in live.busy.iter_mut().zip(begins) {
            *is_busy |= begins;
        }
        if let Some(syncs) = log_step.filter(|_| !busy[0]) {
            let delay = self.disk_us(m, Device::Wal, syncs);
            self.after(delay, Event::Work { m, p, work: Work::Log });
            self.live(m).log_step_began_us = self.now_us;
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
        if let Some(syncs) = store_step.filter(|_| !busy[2]) {
            let delay = self.disk_us(m, Device::Store, syncs);
            self.after(delay, Event::Work { m, p, work: Work::Store });
            self.live(m).store_step_began_us = syncs.then_some(self.now_us);
        }
    }

    /// Stops a member after a storage error, and checks that an injected fault explains the error.
    pub fn storage_error(&mut self, m: usize, doing: &str, error: &StorageError) -> Checked {
        self.report.effects.drain(m, &self.slots[m].disk);
        if A::expects_stop(self, m, error) {
            self.note(|| format!("{m} stops during {doing}: {error}"));
            self.slots[m].disk.kill_process();
            self.stop_process(m);
            self.schedule_restart(m, self.now_us + MS);
            return Ok(());
        }
        self.report.coverage.reached("stopped-by-disk");
        // An I/O error can hide the intact copy of what is damaged. The next start must then succeed.
        let may_lack_copy = doing == "boot"
            && self.slots[m].must_restart
            && self.slots[m].armed_disk_fault == Some(Fault::IoError);
        if self.is_damage(m, error) && !may_lack_copy {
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
