//! The members' wall clocks, and the checks of the replicated time.

use super::User;
use crate::kit::invariants::Checked;
use crate::plan::{MS, Plan, SECOND};
use crate::world::World;
use crate::{ensure, rule};
use quorate_engine::core::action::Action;
use quorate_engine::managed::{Request, Stamp};
use quorate_engine::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The true time at which a run begins, in milliseconds since the Unix epoch. It is far from the real
/// time, so that a machine that mixes the two behaves oddly.
const EPOCH_MS: u64 = 1_000_000_000_000;
/// The most that a sound wall clock is ahead or behind.
const SKEW_MS: u64 = 2_000;
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

#[derive(Default)]
pub struct Clocks {
    /// How far each member's wall clock is ahead.
    pub skews_ms: BTreeMap<usize, i64>,
    /// The only member whose clock is ever far off by itself.
    wrong: Option<usize>,
    pub had_one_voter: bool,
    /// Whether all clocks, or only that of `wrong`, have been far off since they were last set.
    have_all_jumped: bool,
    has_one_jumped: bool,
    /// The highest epoch of any committed command. Each reset of the time begins a new epoch.
    newest_epoch: u64,
    /// The last epoch in which most clocks were wrong before they were set.
    spoiled_epoch: Option<u64>,
    /// The epoch that the operator's latest reset begins, unless it fails.
    requested_epoch: u64,
    /// The operator's open requests for the clocks' offsets, by token.
    offset_requests: BTreeSet<u64>,
    /// The members that have found a majority of the clocks right since the clocks were last set.
    informed: BTreeSet<usize>,
    /// Whether such a member still had the wrong reading of a peer, which may be down.
    has_stale_reading: bool,
}

impl Clocks {
    pub fn new(plan: &Plan) -> Clocks {
        Clocks { had_one_voter: plan.members == 1, ..Clocks::default() }
    }

    fn is_majority_wrong(&self) -> bool {
        self.have_all_jumped
            || self.has_one_jumped && (self.had_one_voter || self.has_stale_reading)
    }

    fn was_majority_wrong(&self) -> bool {
        self.is_majority_wrong() || self.spoiled_epoch.is_some()
    }

    /// Sets all clocks to the true time. No later epoch may then be ahead.
    fn set_all(&mut self) {
        if self.is_majority_wrong() {
            self.spoiled_epoch = Some(self.newest_epoch.max(self.requested_epoch));
        }
        if self.have_all_jumped || self.has_one_jumped {
            self.offset_requests.clear();
            self.informed.clear();
        }
        self.skews_ms.clear();
        self.have_all_jumped = false;
        self.has_one_jumped = false;
    }
}

impl World<User<'_>> {
    /// Returns the true time, in milliseconds since the Unix epoch.
    pub(super) fn wall_ms(&self) -> u64 {
        EPOCH_MS + self.now_us / MS
    }

    pub(super) fn set_clock(&mut self, m: usize) {
        let skew_ms = self.app.clocks.skews_ms.get(&m).copied().unwrap_or(0);
        let core_ms = self.slots[m].now_ms(self.now_us);
        let offset_ms = self.wall_ms() as i64 + skew_ms - core_ms as i64;
        self.live(m).member.core.handle(Action::Extension(Request::SetClock(offset_ms)));
    }

    fn skew(&mut self, m: usize, skew_ms: i64) {
        self.note(|| format!("{m}'s wall clock is set to the true time {skew_ms:+} ms"));
        self.app.clocks.skews_ms.insert(m, skew_ms);
        self.set_clock(m);
    }

    /// Takes step `what` of the operator on member `m`, if that concerns the clocks.
    pub(super) fn disturb_clocks(&mut self, m: usize, what: u64, draw: u64) {
        let (clocks, draw) = (&mut self.app.clocks, draw >> 16);
        match what {
            0..3 => self.skew(m, (draw % (2 * SKEW_MS)) as i64 - SKEW_MS as i64),
            3 | 4 if !clocks.had_one_voter && *clocks.wrong.get_or_insert(m) == m => {
                clocks.has_one_jumped = true;
                self.skew(m, if what == 3 { YEAR_MS } else { -YEAR_MS })
            }
            5 if self.app.spec.has_time_jumps && draw.is_multiple_of(4) => {
                clocks.have_all_jumped = true;
                self.up().into_iter().for_each(|m| self.skew(m, YEAR_MS));
            }
            6..9 if self.app.spec.has_time_jumps && clocks.was_majority_wrong() => {
                self.reset_time(m)
            }
            _ => {}
        }
    }

    /// Takes the next step of the documented procedure: sets the clocks, waits until the offsets are
    /// about equal, and resets the time. An earlier reset could agree on the clocks' old readings.
    fn reset_time(&mut self, m: usize) {
        if !self.app.clocks.skews_ms.is_empty() {
            self.app.clocks.set_all();
        }
        // Even a right clock needs a new reading if its machine has been suspended.
        self.up().into_iter().for_each(|m| self.set_clock(m));

        let mut uninformed = self.up();
        uninformed.retain(|m| self.is_member(*m) && !self.app.clocks.informed.contains(m));
        for &m in &uninformed {
            let token = self.app.operator.token();
            self.app.clocks.offset_requests.insert(token.0);
            // A member reads its peers' clocks once per election timeout.
            let delay_us = self.plan.election_us() * 5 / 4;
            self.deliver_after(delay_us, m, Action::Extension(Request::Status { token }));
        }
        if !uninformed.is_empty() {
            return self
                .note(|| format!("all wall clocks are set, but {uninformed:?} may not know"));
        }

        self.note(|| format!("{m} is asked to reset the time"));
        self.app.clocks.requested_epoch = self.app.clocks.newest_epoch + 1;
        let token = self.app.operator.token();
        self.deliver_after(1, m, Action::Extension(Request::ResetTime { token }));
    }

    /// Handles member `m`'s answer to a request for the offsets of the clocks.
    pub(super) fn on_offsets(&mut self, m: usize, token: u64, offsets_ms: &BTreeMap<NodeId, i64>) {
        let own_ms = offsets_ms.get(&self.slots[m].node);
        let Some(own_ms) = own_ms.filter(|_| self.app.clocks.offset_requests.remove(&token)) else {
            return;
        };
        let is_right = |offset_ms: &i64| (offset_ms - own_ms).abs() < YEAR_MS / 2;

        let root = self.live(m).root();
        let right = root.voters().filter(|voter| offsets_ms.get(&voter.id).is_some_and(is_right));
        if 2 * right.count() > root.voters().count() {
            self.app.clocks.informed.insert(m);
            self.app.clocks.has_stale_reading |= !offsets_ms.values().all(is_right);
        }
    }

    /// Returns the latest time that a sound clock can show.
    fn latest_time_ms(&self) -> u64 {
        // A clock that has followed a fast one keeps running, and may drift by this much more.
        let drift_ms = self.now_us / MS * self.plan.drift_ppm() / 1_000_000;
        self.wall_ms() + SKEW_MS + drift_ms + self.now_us / SECOND + 100
    }

    pub(super) fn check_time(&mut self, group: GroupId, stamp: Stamp) -> Checked {
        let Stamp { epoch, time_ms, .. } = stamp;
        let limit_ms = self.latest_time_ms();
        let clocks = &mut self.app.clocks;
        clocks.newest_epoch = clocks.newest_epoch.max(epoch);

        let is_excused = clocks.is_majority_wrong() || Some(epoch) <= clocks.spoiled_epoch;
        ensure!(
            time_ms <= limit_ms || is_excused,
            "time-runs-ahead",
            "group {group} is at time {time_ms} in epoch {epoch}, but at most one member's clock \
             has been beyond {limit_ms} in that epoch"
        );
        Ok(())
    }

    /// Checks that the time of the root group, and of every group with a deadline, can be set back.
    pub(super) fn check_reset(&mut self) -> Checked {
        if !self.app.spec.has_time_jumps || !self.app.clocks.was_majority_wrong() {
            return Ok(());
        }
        let waited = self.wait(None, &mut |w, progress| {
            let is_ahead = |group: &GroupId| {
                let reference = &w.app.references[group];
                reference.time_ms() > w.latest_time_ms()
                    && (*group == GroupId::ROOT || reference.due_ms().is_some())
            };
            let is_done = !w.chaos.roster.served().iter().any(is_ahead);
            if let Some(m) =
                w.leader_of(GroupId::ROOT).filter(|_| !is_done && progress.is_new_round())
            {
                w.reset_time(m);
            }
            Ok(is_done)
        })?;
        waited.or_fail(rule!("time-runs-ahead"), "the time to be reset")
    }
}
