//! Carries out a timed run: injects its faults, and tells its `TimeChecker` what happens.

use super::client::{CallId, Open};
use super::{Application, Stage, World};
use crate::faults::{Act, Fault};
use crate::kit::raft::Checked;
use crate::plan::Plan;
use crate::timed::{
    Absence, Disturbance, LastingFault, LastingFaults, Request, RequestEnd, Target, TimeChecker,
    Timing, script,
};
use quorate_engine::core::action::Action;
use quorate_engine::types::GroupId;
use std::collections::{BTreeMap, VecDeque};

/// The vacancies, the entries and the timers are checked this often per tick.
const CHECKS_PER_TICK: u64 = 10;

#[derive(Default)]
pub struct TimedRun {
    /// When each open call has passed each point on its way.
    stages: BTreeMap<CallId, Vec<(&'static str, u64)>>,
    /// When each frozen member resumes.
    thaws: Vec<(u64, usize)>,
}

impl TimedRun {
    pub fn checker<A: Application>(plan: &Plan) -> Option<TimeChecker> {
        let mut checker =
            plan.is_timed.then(|| TimeChecker::new(Timing::of(plan), LastingFaults::of(plan)))?;
        checker.is_masking_checked = A::IS_MASKING_CHECKED;
        Some(checker)
    }
}

impl<A: Application> World<A> {
    pub fn is_checking_time(&self) -> bool {
        self.checkers.time.is_some()
    }

    pub fn time_checker(&mut self) -> &mut TimeChecker {
        self.checkers.time.as_mut().expect("the run is timed")
    }

    pub(super) fn run_timed(&mut self) -> Checked {
        let faults = self.time_checker().faults.clone();
        let mut script = VecDeque::from(script(&self.plan, &faults));
        self.net.set_fault_free(true);
        self.chaos.is_on = true;

        let end_us = self.plan.faults_end_us();
        while self.now_us < end_us {
            let next_check_us = self.now_us + self.plan.tick_us / CHECKS_PER_TICK;
            let next_event_us = script.front().map_or(end_us, |it| it.at_us);
            let before_us = self.now_us;
            self.run_until(next_check_us.min(next_event_us).min(end_us))?;

            let now_us = self.now_us;
            for (lasting, begins) in faults.changes(before_us, now_us) {
                self.change_fault(&lasting, begins);
            }
            while let Some(disturbance) = script.pop_front_if(|it| it.at_us <= now_us) {
                self.disturb(disturbance)?;
            }
            self.check_timed_run()?;
        }

        self.end_timed_run()
    }

    fn change_fault(&mut self, lasting: &LastingFault, begins: bool) {
        let now_us = self.now_us;
        self.time_checker().on_fault(now_us, lasting, begins);
        self.note(|| format!("{lasting} {}", if begins { "begins" } else { "ends" }));
        if begins {
            self.report.faults.fired(lasting.fault);
        }

        for &(from, to) in lasting.links.iter().filter(|_| lasting.fault == Fault::CutLink) {
            match begins {
                true => self.net.cut(from, to, Fault::CutLink),
                false => self.net.restore_link(from, to, Fault::CutLink),
            }
        }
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
                self.time_checker().on_absence(now_us, member, Absence::Frozen);
                self.timed.thaws.push((now_us + for_us, member));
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
        let (now_us, time) = (self.now_us, self.checkers.time.as_mut().expect("the run is timed"));
        for (_, member) in self.timed.thaws.extract_if(.., |(at_us, _)| *at_us <= now_us) {
            if self.slots[member].live.is_some() {
                time.on_return(now_us, member);
            }
        }

        time.check_overdue(now_us)?;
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

        let time = self.checkers.time.take().expect("the run is timed");
        self.chaos.is_on = false;
        self.calls.are_stopped = true;

        time.counts().into_iter().for_each(|(what, count)| self.report.count(what, count));

        // Only a reboot ends a sync that is to take for ever.
        for lasting in time.faults.active(self.now_us).filter(|it| it.device().is_some()) {
            lasting.members.iter().for_each(|m| self.power_off(*m));
        }
        self.heal_all()?;
        self.settle()?;
        self.compare_with_model()?;
        self.check_costs()
    }

    pub(super) fn time_start(&mut self, m: usize) {
        let Some(time) = &mut self.checkers.time else { return };
        time.on_return(self.now_us, m);
        if let Some(live) = &self.slots[m].live {
            time.on_priority(m, self.plan.member_priority(live.member.core.config()));
        }
    }

    pub fn time_single_event(&mut self) {
        self.checkers.time.iter_mut().for_each(|time| time.on_single_event(self.now_us));
    }

    pub(super) fn time_stop(&mut self, m: usize) {
        let how = if self.net.vanished(self.now_us, m) { Absence::Silent } else { Absence::Closed };
        if let Some(time) = &mut self.checkers.time {
            time.on_absence(self.now_us, m, how);
            time.on_exit(m);
        }
    }

    /// Records that a call has passed a point on its way.
    pub(super) fn time_stage(&mut self, call: CallId, stage: &'static str) {
        if self.is_checking_time() {
            self.timed.stages.entry(call).or_default().push((stage, self.now_us));
        }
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
            stages: self.timed.stages.remove(&call).unwrap_or_default(),
        };
        if request.demands.is_empty() {
            Ok(())
        } else {
            self.time_checker().check_request(&request)
        }
    }
}
