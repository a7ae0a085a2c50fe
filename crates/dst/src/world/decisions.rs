//! Makes a run's decisions (fault actions and client calls), either randomly from the seed or by
//! replaying a *tape*, which is a recording of them. Also records a tape on request.

use super::World;
use super::event::Event;
use crate::faults::Act;
use crate::faults::crash_points::Point;
use crate::kit::seed;
use crate::kit::tape::{CallDecision, Decision, Script, Tape};
use crate::plan::MS;
use crate::world::Application;
use crate::world::event::NEMESIS_CODE;
use quorate_engine::types::GroupId;
use quorate_raft::types::prng::Prng;

/// Maximum number of characters of a call's description in a recording of the run (a tape).
const DESCRIPTION_CHARS_MAX: usize = 160;

pub struct Decisions {
    /// The recorded decisions that are being replayed, if any.
    pub(super) script: Option<Script<Act>>,
    /// The decisions made so far, if the run is being recorded.
    pub(super) kept: Option<Vec<Decision>>,
    /// The point at which this run is to crash a member, if one was requested and is not yet
    /// reached.
    pub(super) point: Option<Point>,
    /// Random generator for client and disk latencies. It is reseeded at each event from the
    /// event's time.
    pub latency_rng: Prng,
    pub(super) latency_key: u64,
}

impl<A: Application> World<A> {
    /// Schedules the next fault action for `at_us`, or at its recorded time in a replay.
    pub(super) fn schedule_act(&mut self, at_us: u64) {
        match &self.decisions.script {
            None => self.at(at_us, Event::Nemesis),
            Some(script) => {
                if let Some((at, ..)) = script.acts.front() {
                    let at = *at;
                    self.at(at, Event::Nemesis);
                }
            }
        }
    }

    /// Returns the nemesis' next fault action, as (random seed, action). The seed determines the
    /// action's details, such as which links are cut.
    pub fn next_act(&mut self) -> Option<(u64, Act)> {
        if let Some(script) = &mut self.decisions.script {
            let act =
                script.acts.pop_front().map(|(_, word, act)| (word, act.among(self.slots.len())));
            self.schedule_act(0);
            return act;
        }
        let turn = self.chaos.nemesis.turn(&self.plan, self.slots.len(), self.now_us);
        self.schedule_act(turn.next_us);
        turn.act.map(|act| (turn.word, act))
    }

    /// Records a fault action that is being carried out. `word` seeds `Chaos::details`, the
    /// generator for the action's random details.
    pub fn decide_act(&mut self, word: u64, act: &Act) {
        self.report.trace.event(self.now_us, NEMESIS_CODE);
        self.chaos.details = Prng::new(seed::at(word, 1));
        if let Some(decided) = &mut self.decisions.kept {
            let text = format!("{act:?}");
            decided.push(Decision::Act { at_us: self.now_us, word, text });
        }
    }

    /// Schedules client `c`'s next call after `think_us`, or at its recorded time in a replay. A
    /// client with no recorded calls left waits until fault injection ends.
    pub(super) fn schedule_call(&mut self, c: usize, think_us: u64) {
        // Once fault injection has ended, cap the pause between calls. Otherwise slow clients could
        // leave a group without calls until the liveness check times out.
        let after_healing = !self.chaos.is_on && self.now_us > 0;
        let drawn = self.now_us + if after_healing { think_us.min(50 * MS) } else { think_us };
        let at = match &self.decisions.script {
            Some(script) if self.chaos.is_on || self.now_us == 0 => {
                let next = script.calls.get(&c).and_then(|calls| calls.front());
                match next {
                    Some(call) => call.at_us.max(self.now_us),
                    // A requested crash may end fault injection before the planned time.
                    None if drawn > self.plan.faults_end_us() || self.plan.name.point.is_some() => {
                        drawn
                    }
                    None => self.plan.faults_end_us() + 1 + c as u64,
                }
            }
            _ => drawn,
        };
        self.at(at, Event::Ask { c });
    }

    /// Returns the call that client `c` makes now, if any.
    pub(super) fn next_call(&mut self, c: usize) -> Option<(GroupId, A::Call)> {
        let plan = self.plan.clone();
        let mut groups = self.groups();
        if let Some(idle_period_us) =
            plan.idle_period_us().filter(|_| self.chaos.is_on && self.service.phase.is_none())
        {
            // In each period, send calls to only half of the non-root groups: those with even IDs
            // in one period, and those with odd IDs in the next. The idle half quiesces, so that
            // faults also hit quiescent groups.
            let turn = self.now_us / idle_period_us;
            groups.retain(|group| *group == GroupId::ROOT || (group.0 + turn).is_multiple_of(2));
        }
        if self.chaos.is_on
            && let Some(script) = &mut self.decisions.script
        {
            let Some(scripted) = script.calls.get_mut(&c).and_then(|calls| calls.pop_front())
            else {
                // The client has no recorded calls left, but fault injection is lasting longer than
                // planned. Try again later.
                self.schedule_call(c, MS);
                return None;
            };
            let client = &mut self.clients[c];
            client.reseed_for_next(Some((scripted.nth, scripted.word)), true);
            client.member = scripted.to % self.slots.len();
            return Some(A::next_call(self, c, &groups, Some(GroupId(scripted.group))));
        }
        let acting = self.chaos.is_on;
        let client = &mut self.clients[c];
        let (nth, word) = client.reseed_for_next(None, acting);
        let (to, (group, call)) = (client.member, A::next_call(self, c, &groups, None));
        if acting && let Some(decided) = &mut self.decisions.kept {
            let description: String = format!("{call:?}")
                .replace('\n', " ")
                .chars()
                .take(DESCRIPTION_CHARS_MAX)
                .collect();
            decided.push(Decision::Call(CallDecision {
                at_us: self.now_us,
                client: c,
                to,
                nth,
                group: group.0,
                word,
                description,
            }));
        }
        Some((group, call))
    }

    /// Returns the run's recorded decisions, or `None` if it was not recorded.
    pub(super) fn take_tape(&mut self) -> Option<Tape> {
        let mut decisions = self.app.plan_fields();
        decisions.append(self.decisions.kept.as_mut()?);
        decisions.append(&mut self.net.take_message_faults());
        Some(Tape(decisions))
    }
}
