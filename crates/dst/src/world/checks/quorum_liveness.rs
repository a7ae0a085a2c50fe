//! A liveness check in which only a quorum, the *core*, is healed. (This is unrelated to
//! `node::Core`.)
//!
//! Some seeds run this phase after the fault phase and before the final healing. A random quorum of
//! the members is healed and connected. Each other member keeps one fault for the whole phase: it
//! is down, paused, isolated, unable to send, unable to receive, or connected to just one core
//! member. Healing everything first, as the final checks do, would hide a cluster that livelocks
//! because of one bad link.
//!
//! While the clients run, every group must answer and every core member must apply the committed
//! entries. The other members only have to keep the safety invariants.

use crate::faults::Fault;
use crate::kit::raft::{Checked, Violation};
use crate::world::{Application, Event, World};

/// The `kind` of lasting fault in which a member can talk to only one peer, which belongs to the
/// healed quorum.
///
/// The faulty member may remain leader if it and that peer form a majority. The other healed
/// members cannot reach this leader, so they start elections. These elections fail, because the
/// peer still hears from the leader and refuses to vote. Service continues, which is all that Raft
/// promises in this case.
const ONE_PEER: u64 = 4;
/// A wait for service lasts for at least this many elections that such a member has spoilt.
const STOLEN_VOTES_MIN: u64 = 5;

impl<A: Application> World<A> {
    pub fn check_quorum_liveness(&mut self) -> Checked {
        if !self.plan.on(Fault::CoreOnly) {
            return Ok(());
        }
        self.undo_damage();
        if !self.wait_for_membership_changes()? {
            return Ok(());
        }
        let mut rng = self.plan.stream("core-mode");
        let mut away = self.lost_voters();
        let mut order: Vec<(u64, usize)> = (0..self.slots.len())
            .filter(|m| !away.contains(&self.slots[*m].node))
            .map(|m| (rng.next_u64(), m))
            .collect();
        order.sort_unstable();
        let (mut core, mut rest) = (Vec::new(), Vec::new());
        for (_, m) in order {
            let node = self.slots[m].node;
            away.insert(node);
            if self.has_quorum_without(&away) {
                rest.push(m);
            } else {
                away.remove(&node);
                core.push(m);
            }
        }
        if rest.is_empty() || core.is_empty() {
            return Ok(());
        }
        let (core, rest) = (&core, &rest);
        self.note(|| {
            format!("the quorum {core:?} is healed, and {rest:?} stay faulty permanently")
        });
        self.heal_all()?;
        // Let the members repair their torn log entries first, while all of them can still be
        // reached. A member with a torn entry may have to hear from every voter before it knows
        // whether the entry was ever synced, and the healed quorum alone could not give it that
        // answer.
        self.wait_for_torn_entries()?;
        let mut rivals = Vec::new();
        for m in rest {
            self.report.faults.fired(Fault::CoreOnly);
            let kind = rng.below(6);
            rivals.extend((kind == ONE_PEER).then_some(self.slots[*m].node));
            self.break_permanently(*m, kind, core[0]);
        }
        let lost = rest.iter().map(|m| self.slots[*m].node).collect();
        self.transfer_to_lost(&lost);
        let stolen_votes = |world: &World<A>| -> u64 {
            let peer = world.slots[core[0]].node;
            rivals.iter().filter_map(|rival| world.checkers.votes.get(&(peer, *rival))).sum()
        };
        let stolen_before = stolen_votes(self);
        if let Err(violation) = self.check_service() {
            // Without pre-vote, the faulty member can take its peer's vote in one term after another.
            let is_outrun =
                !self.plan.pre_vote && stolen_votes(self) >= stolen_before + STOLEN_VOTES_MIN;
            if !is_outrun || violation.rule != "no-service" {
                return Err(violation);
            }
        }
        if rivals.is_empty() {
            self.wait_for_replicas(core)?;
        }
        for m in rest {
            self.slots[*m].paused_until_us = self.slots[*m].paused_until_us.min(self.now_us);
            self.wake(*m);
        }
        Ok(())
    }

    pub fn resume_clients(&mut self) {
        self.calls.are_stopped = false;
        for c in 0..self.clients.len() {
            let think = A::pause_us(self, c, self.now_us);
            self.after(think, Event::Ask { c });
        }
    }

    /// Waits until no membership change is in flight, and returns false if one has stalled.
    ///
    /// Call this before choosing which members to heal. Otherwise a pending change might remove one
    /// of the healed members, and leave too few for a quorum. That would be the simulator's fault,
    /// because the product cannot know that the other members will stay broken.
    fn wait_for_membership_changes(&mut self) -> Result<bool, Violation> {
        if !Fault::ALL.iter().any(|fault| fault.changes_members() && self.plan.on(*fault)) {
            return Ok(true);
        }
        self.heal_all()?;
        self.calls.are_stopped = true;
        let no_change_pending = |w: &World<A>| {
            let groups = w.groups();
            w.chaos.roster.root.departing.is_none()
                && w.is_membership_quiet()
                && groups.iter().all(|group| {
                    let conf = w.checkers.safety.confs.newest(*group);
                    !(conf.is_joint() && conf.auto_leave)
                })
                && w.slots.iter().filter_map(|slot| slot.live.as_ref()).all(|live| {
                    live.group_ids().into_iter().all(|group| {
                        live.raft_state(group).is_none_or(|raft_state| {
                            raft_state.commit == raft_state.last
                                && live.applied(group) == raft_state.commit
                        })
                    })
                })
        };
        let is_quiet = self.wait(None, &mut |w, _| Ok(no_change_pending(w)))?.is_reached();
        self.resume_clients();
        Ok(is_quiet)
    }

    fn break_permanently(&mut self, m: usize, kind: u64, only_peer: usize) {
        // Without pre-vote, a member that can send but not receive (kind 2) forces new elections
        // forever. That is a known limit of Raft, so isolate the member completely (kind 1)
        // instead.
        let kind = if kind == 2 && !self.plan.pre_vote { 1 } else { kind };
        self.note(|| format!("{m} stays faulty: kind {kind}"));
        match kind {
            0 => return self.power_off(m),
            5 => {
                self.slots[m].paused_until_us = u64::MAX;
                self.slots[m].paused_by = Fault::CoreOnly;
                return;
            }
            _ => {}
        }
        for other in (0..self.slots.len()).filter(|o| *o != m) {
            let (hears, heard) = match kind {
                1 => (false, false),
                2 => (false, true),
                3 => (true, false),
                _ => (other == only_peer, other == only_peer),
            };
            if !hears {
                self.net.cut(other, m, Fault::CoreOnly);
            }
            if !heard {
                self.net.cut(m, other, Fault::CoreOnly);
            }
        }
    }
}
