//! Carries out a timed run: injects its faults, and tells its `TimeChecker` what happens.

use super::client::{CallId, Open};
use super::event::Event;
use super::{Application, Stage, World};
use crate::faults::{Act, Fault};
use crate::kit::raft::Checked;
use crate::plan::Plan;
use crate::timed::{
    Absence, Demand, Device, Disturbance, LastingFaults, NEVER_US, Request, RequestEnd, Target,
    TimeChecker, Timing, script,
};
use quorate_engine::core::action::Action;
use quorate_engine::types::{GroupId, LogIndex, NodeId};
use std::collections::{BTreeMap, VecDeque};

/// The vacancies, the entries and the timers are checked this often per tick.
const CHECKS_PER_TICK: u64 = 10;

pub struct TimedRun {
    pub checker: TimeChecker,
    /// When each open call has passed each point on its way.
    stages: BTreeMap<CallId, Vec<(&'static str, u64)>>,
    /// The committed entries that each member has yet to apply, with the times of their commits.
    unapplied: BTreeMap<(usize, GroupId), VecDeque<(LogIndex, u64)>>,
    /// When each frozen member resumes.
    thaws: Vec<(u64, usize)>,
}

impl TimedRun {
    pub fn of<A: Application>(plan: &Plan) -> Option<TimedRun> {
        if !plan.is_timed {
            return None;
        }

        let mut checker = TimeChecker::new(Timing::of(plan), LastingFaults::of(plan));
        checker.is_masking_checked = A::IS_MASKING_CHECKED;
        Some(TimedRun {
            checker,
            stages: BTreeMap::new(),
            unapplied: BTreeMap::new(),
            thaws: Vec::new(),
        })
    }
}

impl<A: Application> World<A> {
    fn timed_run(&mut self) -> &mut TimedRun {
        self.timed.as_mut().expect("the run is timed")
    }

    pub fn is_checking_time(&self) -> bool {
        self.timed.is_some()
    }

    pub fn time_checker(&mut self) -> &mut TimeChecker {
        &mut self.timed_run().checker
    }

    pub(super) fn run_timed(&mut self) -> Checked {
        let faults = self.time_checker().faults.clone();
        let mut script = VecDeque::from(script(&self.plan, &faults));
        let mut waiting = faults.0;
        self.net.set_fault_free(true);
        self.chaos.is_on = true;

        let end_us = self.plan.faults_end_us();
        while self.now_us < end_us {
            let next_check_us = self.now_us + self.plan.tick_us / CHECKS_PER_TICK;
            let next_event_us = script.front().map_or(end_us, |it| it.at_us);
            self.run_until(next_check_us.min(next_event_us).min(end_us))?;

            let now_us = self.now_us;
            for lasting in waiting.extract_if(.., |it| it.from_us <= now_us) {
                self.note(|| format!("a lasting fault begins: {lasting}"));
                self.report.faults.fired(lasting.fault);
                if lasting.fault == Fault::CutLink {
                    lasting.links.iter().for_each(|it| self.net.cut(it.0, it.1, Fault::CutLink));
                }
            }
            while let Some(disturbance) = script.pop_front_if(|it| it.at_us <= now_us) {
                self.disturb(disturbance)?;
            }
            self.check_timed_run()?;
        }

        self.end_timed_run()
    }

    fn disturb(&mut self, Disturbance { fault, target, for_us, .. }: Disturbance) -> Checked {
        let leader = self.leader_of(GroupId::ROOT);
        let member = match target {
            Target::Leader => leader.unwrap_or(0),
            Target::Member(member) => member,
        };

        // A member that is already away stays as it is, except that its crash loop continues.
        let (now_us, is_up) = (self.now_us, self.slots[member].live.is_some());
        if !is_up
            || fault != Fault::CrashLoop && !self.time_checker().was_present(member, now_us, now_us)
        {
            return Ok(());
        }
        self.note(|| format!("{member} gets the fault {} for {for_us} us", fault.name()));
        if fault != Fault::CrashLoop {
            self.time_single_event();
        }

        match fault {
            Fault::HalfOpen => self.continue_act(Act::HalfOpen { member, down_us: for_us })?,
            Fault::Pause => {
                self.time_checker().on_absence(now_us, member, Absence::Silent);
                self.timed_run().thaws.push((now_us + for_us, member));
                self.continue_act(Act::Pause { member, for_us })?;
            }
            Fault::RollingRestart => {
                self.report.faults.fired(fault);
                self.time_checker().on_absence(now_us, member, Absence::Stopping);
                self.slots[member].rolling = true;
                self.deliver_after(1, member, Action::Stop);
            }
            Fault::Transfer => {
                if let Some(leader) = leader.filter(|it| *it != member) {
                    self.ask_transfer(GroupId::ROOT, leader, member);
                }
            }
            _ => self.crash(member, for_us, fault),
        }
        Ok(())
    }

    fn check_timed_run(&mut self) -> Checked {
        let (now_us, run) = (self.now_us, self.timed.as_mut().expect("the run is timed"));
        for (_, member) in run.thaws.extract_if(.., |(at_us, _)| *at_us <= now_us) {
            if self.slots[member].live.is_some() {
                run.checker.on_thaw(now_us, member);
            }
        }

        for group in self.groups() {
            self.time_leader(group)?;
        }
        self.time_checker().check_vacancies(now_us)?;

        let unapplied = self.timed_run().unapplied.iter();
        let oldest = Vec::from_iter(unapplied.filter_map(|(key, all)| Some((*key, *all.front()?))));
        for ((m, group), entry) in oldest {
            self.time_checker().check_request(&event(
                m,
                group,
                entry,
                now_us,
                RequestEnd::Unanswered,
            ))?;
        }
        A::at(self, Stage::TimeChecked)
    }

    /// Checks the calls that are still open, ends the faults, and compares the replicas.
    fn end_timed_run(&mut self) -> Checked {
        for c in 0..self.clients.len() {
            for (call, open) in
                self.clients[c].open.iter().map(|(id, it)| (*id, it.share())).collect::<Vec<_>>()
            {
                self.time_call(call, &open, None)?;
            }
        }

        let run = self.timed.take().expect("the run is timed");
        self.chaos.is_on = false;
        self.calls.are_stopped = true;

        // Only a reboot ends a sync that never returns.
        for lasting in run.checker.faults.0.iter().filter(|it| it.device().is_some()) {
            lasting.members.iter().for_each(|m| self.power_off(*m));
        }
        self.heal_all()?;
        self.settle()?;
        self.compare_with_model()
    }

    /// Returns by how much the lasting faults delay a sync that begins now.
    pub(super) fn lasting_sync_us(&mut self, m: usize, device: Device) -> u64 {
        let Some(run) = &mut self.timed else { return 0 };
        let mut total_us = 0;
        for (fault, delay_us) in run.checker.faults.sync_delays(m, device, self.now_us) {
            self.report.faults.mattered(fault);
            total_us += delay_us;
        }

        match device {
            Device::Wal if total_us >= NEVER_US => {
                run.checker.on_absence(self.now_us, m, Absence::Hung)
            }
            Device::Store if total_us > 0 => run.checker.on_store_delayed(self.now_us, m),
            Device::Wal | Device::Store => {}
        }
        total_us
    }

    /// Returns by how much the lasting faults delay a message that is sent now.
    pub(super) fn lasting_message_us(&mut self, from: usize, to: usize) -> u64 {
        let Some(run) = &self.timed else { return 0 };
        let draw = self.decisions.latency_rng.next_u64();
        let mut total_us = 0;
        for (fault, delay_us) in run.checker.faults.message_delays((from, to), self.now_us, draw) {
            self.report.faults.mattered(fault);
            total_us += delay_us;
        }
        total_us
    }

    /// Returns how long member `m` has to wait for the CPU if it needs it at `at_us`.
    pub(super) fn cpu_wait_us(&self, m: usize, at_us: u64) -> u64 {
        self.timed.as_ref().map_or(0, |run| run.checker.faults.cpu_wait_us(m, at_us))
    }

    /// Pauses member `m` if it is starved, and has to wait for the CPU now.
    pub(super) fn starve(&mut self, m: usize) {
        let until_us = self.now_us + self.cpu_wait_us(m, self.now_us);
        let slot = &mut self.slots[m];
        if until_us > slot.paused_until_us.max(self.now_us) {
            (slot.paused_until_us, slot.paused_by) = (until_us, Fault::Starved);
            self.at(until_us, Event::Wake { m });
        }
    }

    pub(super) fn time_start(&mut self, m: usize) {
        let Some(run) = &mut self.timed else { return };
        run.checker.on_return(self.now_us, m);
        if let Some(live) = &self.slots[m].live {
            run.checker.on_priority(m, self.plan.member_priority(live.member.core.config()));
        }
    }

    pub fn time_single_event(&mut self) {
        self.timed.iter_mut().for_each(|run| run.checker.on_single_event(self.now_us));
    }

    pub(super) fn time_stop(&mut self, m: usize) {
        let how = if self.net.vanished(self.now_us, m) { Absence::Silent } else { Absence::Closed };
        self.timed.iter_mut().for_each(|run| run.checker.on_absence(self.now_us, m, how));
    }

    pub(super) fn time_leader(&mut self, group: GroupId) -> Checked {
        if !self.is_checking_time() {
            return Ok(());
        }

        let with_term =
            |m: usize| Some((self.slots[m].live.as_ref()?.raft_state(group)?.term.0, m));
        let (now_us, leader) = (self.now_us, self.leader_of(group).and_then(with_term));
        self.time_checker().on_leader(now_us, group, leader)
    }

    pub(super) fn time_transfer(&mut self, group: GroupId, to: NodeId) {
        if let (Some(to), Some(run)) = (self.index_of(self.cluster, to), &mut self.timed) {
            run.checker.on_transfer(self.now_us, group, to);
        }
    }

    pub(super) fn time_snapshot_offer(&mut self, group: GroupId, to: NodeId) {
        if let (Some(to), Some(run)) = (self.index_of(self.cluster, to), &mut self.timed) {
            run.checker.on_snapshot_offered(self.now_us, group, to);
        }
    }

    pub(super) fn time_durable_snapshot(&mut self, m: usize, group: GroupId) {
        if let Some(run) = &mut self.timed {
            run.checker.on_snapshot_durable(self.now_us, group, m);
        }
    }

    pub(super) fn time_snapshot(&mut self, m: usize, group: GroupId) {
        if let Some(run) = &mut self.timed {
            run.checker.on_snapshot_installed(self.now_us, group, m);
        }
    }

    /// Records that a call has passed a point on its way.
    pub(super) fn time_stage(&mut self, call: CallId, stage: &'static str) {
        if let Some(run) = &mut self.timed {
            run.stages.entry(call).or_default().push((stage, self.now_us));
        }
    }

    pub(super) fn time_commit(&mut self, group: GroupId, index: LogIndex) {
        let Some(run) = &mut self.timed else { return };
        for m in 0..self.slots.len() {
            run.unapplied.entry((m, group)).or_default().push_back((index, self.now_us));
        }
    }

    /// Checks how long the entries up to `index` have taken to become visible on member `m`.
    pub(super) fn time_applied(&mut self, m: usize, group: GroupId, index: LogIndex) -> Checked {
        let Some(run) = &mut self.timed else { return Ok(()) };
        let unapplied = run.unapplied.entry((m, group)).or_default();
        while let Some(entry) = unapplied.pop_front_if(|(oldest, _)| *oldest <= index) {
            run.checker.check_request(&event(m, group, entry, self.now_us, RequestEnd::Served))?;
        }
        Ok(())
    }

    /// Checks a call that has got `answer`, or has been given up.
    pub(super) fn time_call(
        &mut self,
        call: CallId,
        open: &Open<A::Call>,
        answer: Option<&A::Answer>,
    ) -> Checked {
        if !self.is_checking_time() {
            return Ok(());
        }

        let demands = A::demands(self, &open.call, answer);
        let end = match answer {
            None => RequestEnd::Unanswered,
            Some(answer) if A::is_unserved(answer) => {
                RequestEnd::Failed(A::describe_answer(answer).text)
            }
            Some(_) => RequestEnd::Served,
        };
        let request = Request {
            what: format!("call {call} `{}`", A::describe_call(&open.call).text),
            group: open.group,
            member: open.member,
            demands,
            began_us: open.began_us,
            ended_us: self.now_us,
            end,
            stages: self.timed_run().stages.remove(&call).unwrap_or_default(),
        };
        if request.demands.is_empty() {
            Ok(())
        } else {
            self.time_checker().check_request(&request)
        }
    }
}

fn event(
    member: usize,
    group: GroupId,
    (index, began_us): (LogIndex, u64),
    ended_us: u64,
    end: RequestEnd,
) -> Request {
    let what = format!("the publication of index {index}");
    let demands = vec![Demand::Event];
    Request { what, group, member, demands, began_us, ended_us, end, stages: Vec::new() }
}
