//! What an application's operator does during a run, and the checks of those actions: upgrading and
//! rolling back binaries, activating a version, and following the applied commands.

use super::User;
use crate::faults::Fault;
use crate::kit::invariants::Checked;
use crate::plan::{MS, Plan, pick};
use crate::world::{Event, World};
use crate::{ensure, rule};
use quorate_engine::core::action::{Action, AnswerOf, RequestResult, Token};
use quorate_engine::managed::{Answer, Managed, Request, Settings};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::{GroupId, LogIndex, RequestError, StorageError, VersionError};
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet};

const RETENTION_MS: u64 = 1_000;
/// The first token of the operator's requests.
const TOKENS: u64 = 1 << 50;
/// The final check waits for the deadlines that are at most this far away.
const DEADLINE_HORIZON_MS: u64 = 10_000;

pub struct Operator {
    rng: Prng,
    /// The members that start the previous binary next.
    previous: BTreeSet<usize>,
    /// The members whose process runs the previous binary.
    running_previous: BTreeSet<usize>,
    /// The group and first index of each read of the log, by token.
    reads: BTreeMap<u64, (GroupId, LogIndex)>,
    retains_logs: bool,
    committed_us: BTreeMap<(GroupId, LogIndex), u64>,
    next_token: u64,
    are_deadlines_paused: bool,
}

impl Operator {
    pub fn new(plan: &Plan, has_previous: bool) -> Operator {
        Operator {
            rng: plan.stream("operator"),
            previous: (0..plan.members).filter(|_| has_previous).collect(),
            running_previous: BTreeSet::new(),
            retains_logs: plan.stream("retention").chance(1, 3),
            committed_us: BTreeMap::new(),
            reads: BTreeMap::new(),
            next_token: TOKENS,
            are_deadlines_paused: false,
        }
    }

    pub fn token(&mut self) -> Token {
        self.next_token += 1;
        Token(self.next_token)
    }

    pub fn runs_previous(&self, m: usize) -> bool {
        self.running_previous.contains(&m)
    }
}

impl User<'_> {
    pub(super) fn settings(&self, m: usize) -> Settings {
        self.spec
            .settings(self.spec.previous.as_ref().filter(|_| self.operator.previous.contains(&m)))
    }

    pub(super) fn active_version(&self) -> u32 {
        self.references[&GroupId::ROOT].version()
    }
}

impl World<User<'_>> {
    /// Completes the start of a member's process.
    pub(super) fn on_member_start(&mut self, m: usize) {
        let Operator { previous, running_previous, are_deadlines_paused, .. } =
            &mut self.app.operator;
        _ = if previous.contains(&m) {
            running_previous.insert(m)
        } else {
            running_previous.remove(&m)
        };
        let is_paused = *are_deadlines_paused;
        self.live(m).member.core.extension.pause_deadlines(is_paused);
        self.set_clock(m);
        if self.app.operator.retains_logs {
            self.live(m)
                .member
                .core
                .handle(Action::RetainLogs { ms: RETENTION_MS, bytes: u64::MAX });
        }
        let interval_ms =
            pick(&mut self.plan.stream("sync-interval"), &[None, None, Some(200), Some(700)]);
        if let Some(ms) = interval_ms.filter(|_| self.app.spec.has_own_store()) {
            self.live(m).member.state.set_sync_interval(ms);
        }
    }

    /// Brings a new cluster to the versions that `Node` waits for before its first request. The
    /// faults begin afterwards, because the cluster would refuse every command until then.
    pub(super) fn begin_operating(&mut self) -> Checked {
        if self.app.spec.needs_services() {
            self.net.set_fault_free(true);
            let waited = self.wait(Some(GroupId::ROOT), &mut |w, progress| {
                if progress.is_new_round() {
                    w.up().into_iter().try_for_each(|m| w.dial_all(m))?;
                    // A member that has lost power in its first start needs the operator.
                    if w.report.restarts > 0 {
                        w.leader_of(GroupId::ROOT).map_or(Ok(()), |m| w.ask_to_finalize(m))?;
                    }
                }
                Ok(w.chaos.roster.root.version >= ClusterVersion::V3)
            })?;
            waited.or_fail(rule!("not-finalized"), "a new cluster to reach cluster version 3")?;
            let previous = self.app.spec.previous.as_ref();
            self.activate_and_wait(
                previous.map_or(self.app.spec.machine_type.version, |previous| {
                    previous.machine_type.version
                }),
            )?;
            self.net.set_fault_free(false);
        }
        self.schedule_operator_step();
        Ok(())
    }

    fn schedule_operator_step(&mut self) {
        let gap_us = self.app.operator.rng.between(1, (self.plan.chaos_us / 8).max(1));
        self.after(gap_us, Event::Application { of: None, event: () });
    }

    pub(super) fn operator_step(&mut self) -> Checked {
        if !self.chaos.is_on {
            return Ok(());
        }
        self.schedule_operator_step();
        let rng = &mut self.app.operator.rng;
        let (what, draw, down_us) = (rng.below(10), rng.next_u64(), rng.between(1, 500 * MS));
        let up = self.up();
        let Some(&any) = up.get(draw as usize % up.len().max(1)) else { return Ok(()) };
        self.operate(any, what, draw, down_us)
    }

    /// Takes a step at the moment that the nemesis has chosen.
    pub(super) fn operate_on(&mut self, m: usize, draw: u64) -> Checked {
        if !self.up().contains(&m) {
            return Ok(());
        }
        self.report.faults.fired(Fault::OperatorStep);
        self.report.faults.mattered(Fault::OperatorStep);
        self.operate(m, Prng::new(draw).below(10), draw, self.plan.round_trips_us(draw))
    }

    fn operate(&mut self, any: usize, what: u64, draw: u64, down_us: u64) -> Checked {
        let up = self.up();
        self.read_log(any, draw >> 8)?;
        self.open_many_sessions(any);
        if self.plan.on(Fault::ClockOffset) && self.app.spec.needs_services() {
            self.disturb_clocks(any, what, draw);
        }
        let is_calm = self.service.phase.is_some() || self.chaos.frozen_until_us > self.now_us;
        if !is_calm && (draw >> 40).is_multiple_of(3) {
            self.arm_failure(any, draw >> 48);
        }
        if self.app.spec.previous.is_none() || is_calm {
            return Ok(());
        }
        let behind = up.iter().copied().find(|m| self.app.operator.runs_previous(*m));
        match (what, behind) {
            (0..=5, Some(m)) => self.swap_application(m, false, down_us),
            (6 | 7, _) => self.swap_application(any, true, down_us),
            _ => {
                self.ask_to_activate(any, self.app.spec.machine_type.version)?;
                // A rollback that races with the activation must end in a clear refusal.
                if what == 9 {
                    self.swap_application(up[(draw >> 32) as usize % up.len()], true, down_us);
                }
            }
        }
        Ok(())
    }

    fn swap_application(&mut self, m: usize, is_previous: bool, down_us: u64) {
        if !self.is_full_member(m) || self.slots[m].damaged.is_some() || self.slots[m].wiped {
            return;
        }
        let (previous, name) = (&mut self.app.operator.previous, ["current", "previous"]);
        _ = if is_previous { previous.insert(m) } else { previous.remove(&m) };
        self.note(|| format!("{m} is given the {} binary", name[usize::from(is_previous)]));
        self.report.count(if is_previous { "rollbacks" } else { "upgrades" }, 1);
        self.time_single_event();
        self.power_off(m);
        self.schedule_restart(m, self.now_us + down_us);
    }

    fn ask_to_activate(&mut self, m: usize, version: u32) -> Checked {
        self.dial_all(m)?;
        self.note(|| format!("{m} is asked to activate application version {version}"));
        let token = self.app.operator.token();
        self.deliver_after(
            1,
            m,
            Action::Extension(Request::Versions { token, activate: Some(version) }),
        );
        Ok(())
    }

    /// Checks that `version` can be activated, and that every group is then migrated.
    fn activate_and_wait(&mut self, version: u32) -> Checked {
        let waited = self.wait(None, &mut |w, progress| {
            if w.app.active_version() < version
                && progress.is_new_round()
                && let Some(m) = w.leader_of(GroupId::ROOT)
            {
                w.ask_to_activate(m, version)?;
            }
            let served = w.chaos.roster.served();
            Ok(served.iter().all(|group| w.app.references[group].version() >= version))
        })?;
        waited.or_fail(
            rule!("not-migrated"),
            &format!("every group to reach application version {version}"),
        )
    }

    /// Returns whether `error` is a previous binary's refusal of an activated version. The operator
    /// then installs the current binary.
    pub(super) fn is_too_old(&mut self, m: usize, error: &StorageError) -> bool {
        let is_too_old = matches!(
            VersionError::behind(error),
            Some(VersionError::BinaryTooOld { version, .. }) if version <= self.app.active_version()
        );
        let Operator { previous, running_previous, .. } = &mut self.app.operator;
        let is_expected = is_too_old && (previous.remove(&m) | running_previous.contains(&m));
        self.report.count("refused rollbacks", is_expected.into());
        is_expected
    }

    /// Upgrades the remaining members of the healed cluster, and activates the current version.
    pub(super) fn finish_upgrade(&mut self) -> Checked {
        self.app.operator.previous.clear();
        for m in self.up() {
            if self.app.operator.runs_previous(m) && !self.is_removed(m) {
                self.restart_idle_member(m)?;
            }
        }
        // A member that is lost for good holds the version back, until the operator removes it.
        let mut members = self.chaos.roster.root.members.keys();
        if members.all(|id| self.index_of(self.cluster, *id).is_some_and(|m| self.is_member(m))) {
            self.activate_and_wait(self.app.spec.machine_type.version)?;
        }
        self.settle()
    }

    /// Checks that the near deadlines of the idle cluster fire, and then stops those that follow, so
    /// that the cluster can become quiet.
    pub(super) fn check_deadlines(&mut self) -> Checked {
        for group in self.chaos.roster.served() {
            let due_ms = self.app.references[&group].due_ms();
            let Some(due_ms) = due_ms.filter(|it| *it <= self.wall_ms() + DEADLINE_HORIZON_MS)
            else {
                continue;
            };
            // A clock may be slow, or have stood still while its machine was suspended.
            self.app.clocks.skews_ms.clear();
            self.run_until(self.now_us + due_ms.saturating_sub(self.wall_ms()) * MS)?;
            self.up().into_iter().for_each(|m| self.set_clock(m));
            let goal = format!("an entry in group {group} after its deadline {due_ms}");
            self.wait_for(rule!("deadline-ignored"), &goal, |w| {
                let reference = &w.app.references[&group];
                reference.time_ms() >= due_ms
                    || reference.due_ms() != Some(due_ms)
                    || !w.chaos.roster.served().contains(&group)
            })?;
        }
        self.app.operator.are_deadlines_paused = true;
        self.up()
            .into_iter()
            .for_each(|m| self.live(m).member.core.extension.pause_deadlines(true));
        self.settle()
    }

    /// Asks a member for some of the applied entries of one of its groups.
    fn read_log(&mut self, m: usize, draw: u64) -> Checked {
        let groups = self.live(m).group_ids();
        let group = groups[draw as usize % groups.len()];
        let from = LogIndex(self.live(m).applied(group).0.saturating_sub((draw >> 8) % 12).max(1));
        let token = self.app.operator.token();
        self.app.operator.reads.insert(token.0, (group, from));
        self.deliver_after(1, m, Action::ReadApplied { token, group, from });
        self.check_retention(m, group)
    }

    pub(super) fn note_commit(&mut self, group: GroupId, index: LogIndex) {
        if self.app.operator.retains_logs {
            self.app.operator.committed_us.insert((group, index), self.now_us);
        }
    }

    /// Checks the age of the last trimmed entry. On this member, a snapshot, damage or a full disk ends the retention.
    fn check_retention(&mut self, m: usize, group: GroupId) -> Checked {
        let live = self.live(m);
        let installed = live.applier().meta(group).map(|meta| meta.installed.0);
        let trimmed = live.status(group).zip(installed).filter(|(raft, at)| raft.start > *at);
        let Some(index) = trimmed.map(|(raft, _)| raft.start) else { return Ok(()) };
        let Some(&at_us) = self.app.operator.committed_us.get(&(group, index)) else {
            return Ok(());
        };
        let was_short = self.checkers.short_of_space_until_us(m) >= Some(at_us);
        if was_short || self.slots[m].damaged.is_some() {
            return Ok(());
        }

        let age_us = self.now_us - at_us;
        ensure!(
            age_us + MS >= self.slots[m].clock.true_us(RETENTION_MS * MS),
            "log-retention",
            "member {m} group {group} has trimmed index {index}, which is only {age_us} us old"
        );
        Ok(())
    }

    /// Checks the answer to a request of the operator.
    pub(super) fn check_operator_answer(
        &mut self,
        m: usize,
        token: u64,
        answer: RequestResult<Managed>,
    ) -> Checked {
        if let Ok(AnswerOf::Extension(Answer::Status(_, offsets_ms))) = &answer {
            self.on_offsets(m, token, offsets_ms);
        }

        let read = self.app.operator.reads.remove(&token);
        let (Some((group, from)), Ok(AnswerOf::Entries { entries, .. })) = (read, answer) else {
            return Ok(());
        };
        let view = self.live(m).view(group);
        let (Some(view), Some(last)) = (view, entries.last()) else { return Ok(()) };
        // The replica has been created again, or is being repaired.
        if view.index() < last.index {
            return Ok(());
        }
        let found = match view.applied_commands(&entries) {
            Err(RequestError::LogTrimmed { .. }) => return Ok(()),
            found => found,
        };
        let expected = self.app.references[&group].applied_commands(from..=last.index);
        self.report.count("streamed commands", expected.len() as u64);
        ensure!(
            found.as_ref() == Ok(&expected),
            "command-stream",
            "member {m} group {group} streams {found:?} from index {from}, but applied {expected:?}"
        );
        Ok(())
    }
}
