//! Shows the steps of this world's members to the checkers that all tiers share.

use super::live_member::Live;
use super::{Application, World};
use crate::checkers::steps::{Inspection, News};
use crate::kit::raft::Violation;
use quorate_engine::boot::engine::Engine;
use quorate_engine::witness::Step;

impl<A: Application> World<A> {
    /// Returns the checkers' view of member `m`, which must be running, and the member itself.
    pub fn inspection(&mut self, m: usize) -> (Inspection<'_>, &Engine<A::Machine>) {
        let slot = &mut self.slots[m];
        let Live { member, monitors, .. } = slot.live.as_mut().expect("the member is up");
        let inspection = Inspection {
            checkers: &mut self.checkers,
            monitors,
            coverage: &mut self.report.coverage,
            now_us: self.now_us,
            m,
            process: slot.process,
            disk: &slot.disk,
            damage: slot.damaged,
            is_wiped: slot.wiped,
        };
        (inspection, member)
    }

    pub(super) fn show<'a>(
        &'a mut self,
        m: usize,
        step: impl FnOnce(&'a Engine<A::Machine>) -> Step<'a, A::Machine>,
    ) -> Result<News, Violation> {
        let (mut inspection, member) = self.inspection(m);
        inspection.check(step(member))
    }
}
