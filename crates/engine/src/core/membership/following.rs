//! How the non-root groups follow the membership, and when a member has left them all.

use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::core::target_conf::wanted_conf;
use crate::types::{ConfChange, ConfChangeKind, ConfState, GroupId, LogIndex, NodeId};
use std::collections::BTreeSet;

/// The root leader's next step in a member's removal.
#[derive(Debug)]
pub enum Departure {
    /// This leader is itself being removed. It stops hearing from each group that it leaves, so a member
    /// that stays must confirm that it has left them all.
    HandOver { leaving: BTreeSet<NodeId> },
    /// The members have left all other groups.
    Complete(ConfChange),
}

/// Returns the root leader's next step in the pending removal, if there is one to take. `any_group`
/// returns whether the configuration of any non-root group that is on all members passes a test, or
/// is about to change.
pub fn departure(
    facts: &Facts,
    root: &GroupState,
    any_group: impl FnOnce(&dyn Fn(&ConfState) -> bool) -> bool,
) -> Option<Departure> {
    let (request, change) = facts.cluster.departing.as_ref().filter(|_| !root.conf.is_joint())?;
    let leaving = change.removes();
    if leaving.contains(&facts.node()) {
        return Some(Departure::HandOver { leaving });
    }

    let mut placements = facts.cluster.catalogue.placements();
    if placements.any(|(_, placement)| !placement.holders.is_disjoint(&leaving)) {
        return None;
    }

    // These configurations are committed, so a member that is missing from one has left that group
    // permanently. One that this member does not know yet may still include the departing members.
    let may_include = |conf: &ConfState| {
        conf.voters.is_empty() || conf.members().iter().any(|id| leaving.contains(id))
    };
    if any_group(&may_include) {
        return None;
    }
    Some(Departure::Complete(change.conf_change(*request, &*facts.cluster)))
}

/// If the group's pending change would demote or remove this leader, returns the up-to-date voters
/// that stay.
///
/// One of them should take over first. Otherwise the group would be leaderless for an election timeout,
/// and proposals forwarded in that time would time out.
pub fn staying_voters(facts: &Facts, group: GroupId) -> Option<BTreeSet<NodeId>> {
    let staying = wanted_conf(&facts.cluster).voters;
    if staying.contains(&facts.node()) {
        return None;
    }

    let status = facts.status(group)?;
    let caught_up = status.progress.iter().filter(|peer| peer.matched >= status.commit);
    let successors = caught_up.map(|peer| peer.id).filter(|id| facts.is_present(*id));
    Some(successors.filter(|id| staying.contains(id)).collect())
}

/// Returns whether `change` only promotes learners, of which one still waits for its first snapshot. As a
/// voter, that one would count toward the quorum without acknowledging anything.
pub fn promotes_empty_learner(facts: &Facts, group: GroupId, change: &ConfChange) -> bool {
    let Some(status) = facts.status(group) else { return false };
    let is_promotion = |(kind, id): &(ConfChangeKind, NodeId)| {
        *kind == ConfChangeKind::AddVoter && status.conf.learners.contains(id)
    };
    let is_empty =
        |id| status.progress.iter().any(|it| it.id == id && it.matched == LogIndex::ZERO);

    change.changes.iter().all(is_promotion)
        && change.changes.iter().any(|(_, id)| facts.works(*id) && is_empty(*id))
}

/// Returns whether `voter` votes in a group, as far as the replica on `node` can tell from `conf`.
pub fn votes_in(conf: &ConfState, voter: NodeId, node: NodeId) -> bool {
    if conf.is_joint() {
        return conf.voters_outgoing.contains(&voter);
    }
    // A replica without a snapshot knows nothing of the others.
    conf.voters.contains(&voter) || conf.voters.is_empty() && voter != node
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::change::RootChange;
    use crate::core::testing::{
        GROUP, ME, MEMBERS, acknowledge, add_leader, cluster_mut, facts, ids, place, root_led_by,
    };
    use crate::types::placement::Placement;
    use crate::types::{ConfChangeKind, RequestId};

    fn facts_without(leaving: NodeId) -> Facts {
        let mut facts = facts();
        cluster_mut(&mut facts).departing =
            Some((RequestId::default(), RootChange::Remove(leaving)));
        facts
    }

    /// Returns the next step, if there is one group on all members and it has `voters`.
    fn next_step(facts: &Facts, voters: &[u64]) -> Option<Departure> {
        departure(facts, &root_led_by(ME), |test| test(&ConfState::of_voters(ids(voters))))
    }

    #[test]
    fn a_removal_completes_only_when_every_group_is_known_to_lack_the_member() {
        let facts = facts_without(MEMBERS[2]);
        assert!(next_step(&facts, &[1, 2, 3]).is_none());
        assert!(next_step(&facts, &[]).is_none(), "the configuration is not known yet");

        let Some(Departure::Complete(conf)) = next_step(&facts, &[1, 2]) else { panic!() };
        assert_eq!(conf.changes, [(ConfChangeKind::Remove, MEMBERS[2])]);
    }

    #[test]
    fn a_removal_waits_while_the_member_holds_a_placed_replica() {
        let mut facts = facts_without(MEMBERS[2]);
        place(&mut facts, Placement { holders: ids(&[2, 3]), ..Placement::default() });
        assert!(next_step(&facts, &[1, 2]).is_none());

        place(&mut facts, Placement { holders: ids(&[2]), ..Placement::default() });
        assert!(matches!(next_step(&facts, &[1, 2]), Some(Departure::Complete(_))));
    }

    #[test]
    fn a_leader_never_completes_its_own_removal() {
        let step = next_step(&facts_without(ME), &[2, 3]);
        assert!(matches!(step, Some(Departure::HandOver { leaving }) if leaving == ids(&[1])));
    }

    #[test]
    fn a_departing_leader_is_succeeded_only_by_a_voter_that_has_caught_up() {
        let mut facts = facts_without(ME);
        add_leader(&mut facts, GROUP, 5);
        acknowledge(&mut facts, GROUP, MEMBERS[1], 6);
        acknowledge(&mut facts, GROUP, MEMBERS[2], 5);
        assert_eq!(staying_voters(&facts, GROUP), Some(ids(&[2])));

        facts.host.silence.lose(MEMBERS[1]);
        assert_eq!(staying_voters(&facts, GROUP), Some(ids(&[])));

        cluster_mut(&mut facts).departing = None;
        assert_eq!(staying_voters(&facts, GROUP), None, "this leader stays");
    }

    #[test]
    fn a_new_voter_counts_only_after_the_joint_configuration() {
        let after = ConfState::of_voters(ids(&[1, 2]));
        let joint = ConfState { voters_outgoing: ids(&[1, 3]), ..after.clone() };
        assert_eq!(MEMBERS.map(|voter| votes_in(&joint, voter, ME)), [true, false, true]);
        assert_eq!(MEMBERS.map(|voter| votes_in(&after, voter, ME)), [true, true, false]);
    }

    #[test]
    fn an_empty_replica_assumes_that_the_others_vote_and_that_it_does_not() {
        let unknown = ConfState::default();
        assert_eq!(MEMBERS.map(|voter| votes_in(&unknown, voter, ME)), [false, true, true]);
    }
}
