//! Chooses the hosts of each placed group, that is, each group that has replicas on only some
//! members. The inputs are the root group's state and the set of unreachable members.
//!
//! A replica goes to a voter that is reachable, is not low on space, and has not been drained by
//! the operator. As a last resort, a drained member takes a group's only replica from a member that
//! is being removed. The planner prefers the zone with the fewest replicas of that group, and then
//! the member with the lowest load. A balancing move must even out either the zones or the loads,
//! so the moves eventually stop.

use crate::cluster::state::ClusterState;
use crate::types::placement::{Members, PlaceCommand, Placement, Reason};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, NodeId};
use quorate_raft::buggify;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;

/// Maximum number of groups moving at the same time.
const MOVES_MAX: usize = 16;

type Next = Option<(Members, Reason)>;

/// Plans the placement of new groups and the moves of existing ones.
pub struct Planner<'a> {
    root: &'a ClusterState,
    unreachable: &'a Members,
    /// Members that have been unreachable for so long that their replicas are replaced.
    lost: &'a Members,
    /// The load of each voter that is not being removed: the sum of `Placement::load` over the
    /// replicas that it will host once the current moves are complete.
    loads: BTreeMap<NodeId, usize>,
}

impl<'a> Planner<'a> {
    /// Creates a planner. `unreachable` lists the members that cannot be reached now. `lost` lists
    /// the members that have been unreachable for so long that their replicas should be replaced.
    pub fn new(root: &'a ClusterState, unreachable: &'a Members, lost: &'a Members) -> Planner<'a> {
        let loads = root.staying().into_iter().map(|id| (id, 0)).collect();
        let mut planner = Planner { root, unreachable, lost, loads };
        root.catalogue
            .placements()
            .for_each(|(_, placement)| planner.count(&placement.target, placement.load() as isize));
        planner
    }

    fn count(&mut self, members: &Members, change: isize) {
        for id in members {
            self.loads.entry(*id).and_modify(|load| *load = load.saturating_add_signed(change));
        }
    }

    /// Chooses the members that host a new group with `copies` replicas. Returns fewer than
    /// `copies` members if too few are eligible, and none if the eligible ones would not be a
    /// majority of `copies`.
    ///
    /// This function counts every existing replica as a load of 1, and ignores `Placement::weight`.
    /// The reason is that all members must compute the same result, and older releases do not know
    /// about weights.
    pub fn first_homes(mut self, copies: u64) -> Members {
        for (_, placement) in self.root.catalogue.placements() {
            self.count(&placement.target, 1 - placement.load() as isize);
        }
        let mut homes = Members::new();
        for _ in 0..copies {
            homes.extend(self.best(self.root.catalogue.newest, &Placement::default(), &homes));
        }
        if homes.len() as u64 > copies / 2 { homes } else { Members::new() }
    }

    /// Returns the replica moves to start now. Required moves, such as replacing a lost member's
    /// replica, take priority over moves that only improve the balance.
    pub fn moves(mut self) -> Vec<PlaceCommand> {
        let root = self.root;
        let unreachable = self.unreachable;
        let has_quorum = |of: &Members| of.difference(unreachable).count() > of.len() / 2;

        // Skip the groups that lack a reachable quorum. Their replicas cannot move, so they must
        // not count toward `MOVES_MAX`, the limit on concurrent moves.
        let with_quorum =
            || root.catalogue.placements().filter(|(_, placement)| has_quorum(&placement.homes));
        let can_progress = |placement: &Placement| {
            let coming = placement.holders.difference(&placement.homes);
            coming.chain(&placement.target).all(|id| !unreachable.contains(id))
        };

        let mut under_way = with_quorum()
            .filter(|(_, placement)| placement.is_moving() && can_progress(placement))
            .count();
        under_way += buggify::limit("concurrent-moves", 0, MOVES_MAX - 1);

        let mut commands = BTreeMap::new();
        for find_move in [Planner::required_move, Planner::balancing_move] {
            for (group, placement) in with_quorum() {
                let may_move = (under_way < MOVES_MAX || placement.is_moving())
                    && !commands.contains_key(&group);
                if may_move && let Some((target, reason)) = find_move(&self, group, placement) {
                    self.count(&placement.target, -(placement.load() as isize));
                    self.count(&target, placement.load() as isize);
                    under_way += usize::from(!placement.is_moving());
                    commands.insert(
                        group,
                        PlaceCommand::Move { group, moves: placement.moves, target, reason },
                    );
                }
            }
        }
        commands.into_values().collect()
    }

    fn required_move(&self, group: GroupId, placement: &Placement) -> Next {
        for &id in &placement.target {
            let Some(reason) = self.reason_to_leave(id) else { continue };
            let mut target = without(&placement.target, id);

            // Find a fallback in case no member is eligible to replace `id`. If a replica was still
            // moving to `id`, it can stay on the member that it was moving from.
            let former = placement
                .homes
                .difference(&placement.target)
                .find(|id| self.loads.contains_key(id));
            let former = former.copied().filter(|_| !placement.homes.contains(&id));

            // The removal of a member cannot be cancelled, and it waits until that member's last
            // replicas have moved. So if no other member can take such a replica, give it to a
            // member that the operator has drained.
            let is_stranded =
                reason == Reason::Departs && target.is_empty() && placement.homes.contains(&id);
            let drained = || {
                let mut members = self.loads.keys().copied();
                members.find(|id| is_stranded && self.can_host(placement, *id))
            };

            let best = self.best(group, placement, &target);
            // A drained member is a better host than an unreachable one. The move could not even
            // be undone, because the former host may have to catch up before it votes again.
            if reason == Reason::Drained
                && best.is_none()
                && former.is_some_and(|id| self.unreachable.contains(&id))
            {
                continue;
            }

            let replacement = best.or(former).or_else(drained);
            target.extend(replacement);
            if target.is_empty() && !placement.homes.contains(&id) {
                return Some((placement.homes.clone(), reason));
            }

            // The replica may arrive before this command is applied. Until cluster version 6, the
            // command would then drop it, so let the move finish.
            let may_arrive = reason == Reason::Drained
                && !self.unreachable.contains(&id)
                && self.root.version < ClusterVersion::V6;

            // Without a replacement, drop `id` from the target only if `id` is being removed from
            // the cluster or does not serve the group yet. Otherwise keep the replica on `id`,
            // because that member may come back.
            let is_no_loss =
                reason == Reason::Departs || !placement.homes.contains(&id) && !may_arrive;
            if replacement.is_some() || is_no_loss && !target.is_empty() {
                return Some((target, reason));
            }
        }

        // Pins on current replicas cancel a move, whose snapshot may never arrive.
        let cancels = placement.pins.is_subset(&placement.homes)
            && placement.pins.is_disjoint(self.unreachable);
        let holds_or_is_eligible = |id: &NodeId| {
            if placement.target.contains(id) {
                self.reason_to_leave(*id).is_none()
            } else {
                self.is_eligible(placement, *id)
            }
        };
        if !placement.pins.is_empty()
            && placement.pins != placement.target
            && (cancels || !placement.is_moving())
            && placement.pins.iter().all(holds_or_is_eligible)
        {
            return Some((placement.pins.clone(), Reason::Pinned));
        }

        if placement.is_moving() {
            return None;
        }
        let mut target = placement.target.clone();
        if (target.len() as u64) < placement.copies {
            target.insert(self.best(group, placement, &target)?);
        } else if target.len() as u64 > placement.copies {
            let worth_least = |id: &&NodeId| {
                let is_unfit =
                    self.unreachable.contains(id) || self.reason_to_leave(**id).is_some();
                (is_unfit, self.cost(placement, &without(&placement.target, **id), **id))
            };
            target.remove(placement.target.iter().max_by_key(worth_least)?);
        }
        (target != placement.target).then_some((target, Reason::Copies))
    }

    fn balancing_move(&self, group: GroupId, placement: &Placement) -> Next {
        if placement.is_moving()
            || !placement.pins.is_empty()
            || !placement.target.is_disjoint(self.unreachable)
        {
            return None;
        }
        placement.target.iter().find_map(|&id| {
            let mut target = without(&placement.target, id);
            let replacement = self.best(group, placement, &target)?;
            let (_, shared, load) = self.cost(placement, &target, id);
            let (_, would_share, would_load) = self.cost(placement, &target, replacement);
            target.insert(replacement);
            let reason = if would_share < shared { Reason::Zones } else { Reason::Balance };
            ((would_share, would_load + placement.load()) < (shared, load))
                .then_some((target, reason))
        })
    }

    fn reason_to_leave(&self, id: NodeId) -> Option<Reason> {
        if !self.loads.contains_key(&id) {
            Some(Reason::Departs)
        } else if self.lost.contains(&id) {
            Some(Reason::Lost)
        } else {
            self.root.catalogue.is_drained(id).then_some(Reason::Drained)
        }
    }

    /// Returns whether the member is eligible for a new replica of this group.
    fn is_eligible(&self, placement: &Placement, id: NodeId) -> bool {
        self.reason_to_leave(id).is_none() && self.can_host(placement, id)
    }

    /// Returns whether the member could take a new replica of this group, drained or not.
    fn can_host(&self, placement: &Placement, id: NodeId) -> bool {
        !self.unreachable.contains(&id)
            && !placement.is_left_by(id)
            && self.root.members[&id].incarnation.is_some()
            && self.root.catalogue.sites.get(&id).is_none_or(|site| !site.is_full)
    }

    /// Returns the best member for one more replica, in addition to those on `others`.
    fn best(&self, group: GroupId, placement: &Placement, others: &Members) -> Option<NodeId> {
        let free = self
            .loads
            .keys()
            .filter(|id| !others.contains(id) && self.is_eligible(placement, **id));
        // Break ties pseudo-randomly, so that different groups use different sets of members. A
        // lost member's replicas are then rebuilt from many sources.
        let tie_break = |id: NodeId| Prng::new(group.0.rotate_left(32) ^ id.0).next_u64();
        free.copied().min_by_key(|id| (self.cost(placement, others, *id), tie_break(*id)))
    }

    /// Returns the cost of putting a replica on member `id`; lower is better. `others` are the
    /// hosts of the group's other replicas. The tuple holds, in order of importance: whether `id`
    /// is missing from the hosts that the operator chose for the group (`Placement::pins`), how
    /// many of `others` are in the same zone as `id`, and the load on `id`.
    fn cost(&self, placement: &Placement, others: &Members, id: NodeId) -> (bool, usize, usize) {
        let zone = |id| self.root.catalogue.sites.get(&id).map_or("", |site| site.zone.as_str());
        let shared =
            others.iter().filter(|other| !zone(id).is_empty() && zone(**other) == zone(id));
        (!placement.pins.contains(&id), shared.count(), self.loads.get(&id).copied().unwrap_or(0))
    }
}

fn without(members: &Members, id: NodeId) -> Members {
    members.iter().copied().filter(|other| *other != id).collect()
}
