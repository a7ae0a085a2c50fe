//! Membership changes at the worst moments: one half of a joint configuration loses its quorum, a
//! leader fails with an uncommitted change, or an operator replaces a member whose disk is
//! permanently lost.

use super::Phase;
use crate::faults::{Act, Fault};
use crate::kit::raft::configurations::is_quorum;
use crate::world::{Application, Event, World};
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::types::{ConfChangeKind, ConfState, GroupId, LogIndex, NodeId, Term};
use quorate_raft::types::prng::Prng;
use std::collections::BTreeSet;

impl<A: Application> World<A> {
    /// Tests that a joint configuration needs a majority of both its old and its new voters. Takes
    /// down just enough members for one of these halves to lose its majority, and spares the other
    /// half where possible.
    ///
    /// No call may be answered meanwhile. When the members return, service must resume, and the
    /// cluster must be able to leave the joint configuration.
    pub(super) fn quorum_loss_in_joint(&mut self, draw: u64, tries: u64, down_us: u64) {
        let again =
            Act::JointLoss { draw: draw.rotate_left(7), tries: tries.saturating_sub(1), down_us };
        let conf = self.checkers.safety.confs.newest(GroupId::ROOT).clone();
        if !conf.is_joint() || conf.auto_leave {
            if tries > 0 {
                if !conf.is_joint() && self.is_membership_quiet() {
                    self.enter_joint(draw);
                }
                self.after(self.plan.election_us(), Event::Act { act: again });
            }
            return;
        }
        let lost = self.lost_voters();
        if !self.all_have_applied(&conf)
            || !self.is_membership_quiet()
            || !self.has_quorum_without(&lost)
        {
            if tries > 0 {
                self.after(self.plan.tick_us * 2, Event::Act { act: again });
            }
            return;
        }
        let mut rng = Prng::new(draw);
        let (half, other) = if rng.chance(1, 2) {
            (&conf.voters, &conf.voters_outgoing)
        } else {
            (&conf.voters_outgoing, &conf.voters)
        };
        // Take down members of one voter set (`half`) of the joint configuration until that set
        // loses its majority. Begin with the members that are not also in the other voter set, so
        // that the other set keeps its majority if possible.
        let mut order: Vec<(bool, u64, NodeId)> =
            half.iter().map(|id| (other.contains(id), rng.next_u64(), *id)).collect();
        order.sort_unstable();
        let alone = ConfState::of_voters(half.clone());
        let mut down = lost;
        for (_, _, id) in order {
            if is_quorum(&alone, |id| !down.contains(&id)) {
                down.insert(id);
            }
        }
        let rest = ConfState::of_voters(other.clone());
        self.report.faults.fired(Fault::JointLoss);
        if is_quorum(&rest, |id| !down.contains(&id)) {
            self.report.faults.mattered(Fault::JointLoss);
        }
        // The root group loses its quorum. Each non-root group has a configuration of its own, so
        // find out which of them lose theirs too.
        let decides = |conf: &ConfState| is_quorum(conf, |id| !down.contains(&id));
        let groups = self.groups();
        let (root, non_root) = groups.split_first().expect("the root group always exists");
        let mut groups_without_quorum: BTreeSet<GroupId> = BTreeSet::from([*root]);
        let wanted = self.chaos.roster.wanted();
        groups_without_quorum.extend(non_root.iter().filter(|group| {
            !decides(&wanted) && !self.checkers.safety.confs.active(**group).iter().any(decides)
        }));
        self.note(|| {
            format!("{down:?} go down while the root group is in a joint configuration: {conf:?}")
        });
        self.begin_phase(Phase::Loss, &down, down_us);
        self.service.only_lost_in = Some(groups_without_quorum);
    }

    /// Returns whether every voter has applied `conf` and no other change is pending.
    fn all_have_applied(&self, conf: &ConfState) -> bool {
        let there = |id: &NodeId| {
            self.index_of(self.cluster, *id).is_some_and(|m| {
                let slot = &self.slots[m];
                slot.is_gone()
                    || slot
                        .live
                        .as_ref()
                        .and_then(|live| live.raft_state(GroupId::ROOT))
                        .is_some_and(|raft_state| raft_state.conf == *conf)
            })
        };
        self.checkers.safety.confs.is_settled(GroupId::ROOT)
            && conf.voters.iter().chain(&conf.voters_outgoing).all(there)
    }

    /// Sometimes crashes or isolates a leader that has just appended a configuration change, before
    /// the change's outcome is known.
    pub fn on_change_proposed(&mut self, m: usize, group: GroupId, at: (LogIndex, Term)) {
        if !self.plan.on(Fault::LostInChange) || !self.chaos.is_on || self.service.phase.is_some() {
            return;
        }
        let purpose = format!("lost-in-change-{group}-{}-{}", at.0, at.1);
        let mut rng = self.plan.stream(&purpose);
        if !rng.chance(1, 3) {
            return;
        }
        self.report.faults.fired(Fault::LostInChange);
        self.report.faults.mattered(Fault::LostInChange);
        let delay = 1 + rng.below(2 * self.plan.sync_us + 4 * self.plan.delay.mean_us);
        let act = if rng.chance(1, 2) {
            Act::Crash { member: m, down_us: rng.between(1, self.plan.election_us() * 3) }
        } else {
            Act::IsolateLeader
        };
        self.after(delay, Event::Act { act });
    }

    /// Removes a member whose disk is damaged or wiped, and adds a new member with an empty
    /// directory in its place.
    pub(super) fn replace_lost(&mut self, draw: u64, tries: u64) {
        if tries == 0 {
            return;
        }
        let root = &self.chaos.roster.root;
        let is_lost = |m: &usize| {
            let slot = &self.slots[*m];
            slot.setup.cluster == self.cluster
                && slot.is_gone()
                && root.members.contains_key(&slot.node)
        };
        let lost = (0..self.slots.len()).find(is_lost).map(|m| self.slots[m].node);
        let fewer = root.members.len() < self.plan.members;
        if self.is_membership_quiet() {
            match lost {
                Some(id) => {
                    let change = MembershipChange::Remove { id };
                    self.request_single_change(
                        Fault::ReplaceLost,
                        draw,
                        change,
                        ConfChangeKind::Remove,
                        id,
                    );
                }
                None if fewer => self.add_newcomer(Fault::ReplaceLost, draw),
                None => return,
            }
        }
        let act = Act::ReplaceLost { draw: draw.rotate_left(9), tries: tries - 1 };
        self.after(self.plan.election_us() * 2, Event::Act { act });
    }
}
