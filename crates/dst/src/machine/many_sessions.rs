//! In a few runs, opens so many sessions at once that their expiry takes several entries.

use super::User;
use crate::plan::{Plan, variation};
use crate::world::World;
use quorate_engine::GroupId;

/// More than the 1,024 sessions that expire with one entry.
const SESSIONS: usize = 1_100;
const RUNS_ONE_IN: u64 = 100;

/// Returns whether the run opens them. The suffix `/large:1` says so for any seed.
pub fn is_drawn(plan: &Plan) -> bool {
    match variation::value(&plan.name, variation::LARGE) {
        Some(position) => position > 0 && !plan.is_timed,
        None => plan.stream("many-sessions").chance(1, RUNS_ONE_IN),
    }
}

impl World<User<'_>> {
    /// Opens the sessions through member `m`, if that is still to be done and can succeed now.
    pub(super) fn open_many_sessions(&mut self, m: usize) {
        let can_open = self.app.uses_sessions()
            && self.service.phase.is_none()
            && self.is_full_member(m)
            && self.leader_of(GroupId::ROOT).is_some();
        if !can_open || !std::mem::take(&mut self.app.awaits_many_sessions) {
            return;
        }

        for _ in 0..SESSIONS {
            let attempt = self.app.open_session(GroupId::ROOT);
            self.start_extra_call(0, m, GroupId::ROOT, attempt);
        }
    }
}
