//! Placed groups, which have replicas on only some members, and the root group's protocol for
//! moving them. `plan` chooses the targets, and `core::placement` performs the moves. A replica
//! moves from member A to member D in these steps:
//!
//! | root group entry | proposed by | effect |
//! |---|---|---|
//! | `Move` | the root group's leader | D creates an empty replica |
//! | `Taken` | the group's leader | D is added as a learner and catches up; a joint change makes it a voter, and A a learner |
//! | `Arrived` | the group's leader | D serves clients; A finishes its pending requests, and is removed |
//! | `Cleared` | the group's leader | A destroys its replica, including its trees and its log |
//! | `Forgotten` | A | A can be chosen as a target again |
//!
//! Invariant: every member of the group's Raft configuration is in `Placement::holders`, the set of
//! members that have a replica.
//!
//! The target (the members that the group should move to) may change at any time, and the group's
//! leader may know only an old target. So a leader first proposes a `Taken` report, which records
//! its term in the root group. The leader changes no configuration until its own member has applied
//! that report. By then it has also applied all earlier root group entries, so it knows every
//! target that earlier leaders knew. `Arrived` and `Cleared` reports for another term or another
//! target are ignored.

pub mod plan;

use super::catalogue::{Catalogue, Verdict};
use super::state::ClusterState;
use crate::types::ClusterReply;
use crate::types::placement::{Members, PlaceCommand, Placement, REPLICAS_MAX, Reason, Stage};
use crate::types::version::ClusterVersion;
use crate::types::{Error, GroupId, LogIndex, NodeId, Phase, StorageError, Term};
use plan::Planner;
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::Tree;
use std::sync::Arc;

const ZONE_BYTES_MAX: usize = 63;

impl Catalogue {
    /// Returns the group's placement, or `None` if the group is on every member.
    pub fn placement(&self, group: GroupId) -> Option<&Placement> {
        // Fast path, because this is called for every message.
        if !self.has_placed {
            return None;
        }
        self.groups.get(&group)?.placement.as_deref()
    }

    /// Returns each group that has replicas on only some members, together with its `Placement`.
    pub fn placements(&self) -> impl Iterator<Item = (GroupId, &Placement)> {
        self.groups
            .iter()
            .filter_map(|(group, listed)| Some((*group, listed.placement.as_deref()?)))
    }

    /// Returns whether `member` should have a replica of the group.
    pub fn is_on(&self, group: GroupId, member: NodeId) -> bool {
        group == GroupId::ROOT || self.groups.get(&group).is_some_and(|listed| listed.is_on(member))
    }

    /// Returns the groups that have moved away from `member`, but whose replicas `member` has yet
    /// to delete. Each comes with the index of the root group's log entry that removed the replica.
    pub fn left_by(&self, member: NodeId) -> impl Iterator<Item = (GroupId, LogIndex)> {
        self.placements().filter_map(move |(group, it)| Some((group, *it.left.get(&member)?)))
    }

    /// Returns whether the operator has drained `member`.
    pub fn is_drained(&self, member: NodeId) -> bool {
        self.sites.get(&member).is_some_and(|site| site.is_drained)
    }

    /// Returns the preferred leader of a non-root group among `voters`, skipping drained members.
    /// Each voter is preferred for about the same number of groups.
    pub fn leader_among(&self, group: GroupId, voters: &[NodeId]) -> Option<NodeId> {
        let rotation = match self.placement(group) {
            None => group.0,
            // For a group that is on only some members, pick by a hash of the group ID, not by the
            // ID modulo the number of voters. Groups with consecutive IDs already get their voters
            // in rotation. If their leaders rotated by ID too, the two rotations could line up and
            // keep choosing the same members.
            Some(_) => Prng::stream(group.0, "leader").next_u64(),
        };
        let from_there =
            voters.iter().cycle().skip((rotation % voters.len().max(1) as u64) as usize);
        from_there.take(voters.len()).copied().find(|id| !self.is_drained(*id))
    }

    /// Returns the member to which `member` should relay client requests for the group, or `None`
    /// if `member` serves the group itself.
    pub fn home_for(
        &self,
        group: GroupId,
        member: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let placement =
            self.placement(group).filter(|placement| !placement.homes.contains(&member))?;
        let up: Vec<NodeId> = placement.homes.iter().copied().filter(|id| is_up(*id)).collect();
        self.leader_among(group, &up).or(up.first().or(placement.homes.first()).copied())
    }
}

impl ClusterState {
    /// Applies a placement command. `at` is the index of the command's entry in the root group's
    /// log.
    pub(super) fn place(
        &mut self,
        tree: &mut Tree,
        at: LogIndex,
        command: PlaceCommand,
    ) -> Verdict<ClusterReply> {
        let staying = self.staying();
        let is_possible = |copies| (1..=REPLICAS_MAX.min(staying.len() as u64)).contains(&copies);

        match command {
            PlaceCommand::Want { group, copies: 0, .. } if self.may_spread(group) => {
                self.spread(tree, group)
            }
            PlaceCommand::Create { copies, .. } | PlaceCommand::Want { copies, .. }
                if !is_possible(copies) =>
            {
                Ok(Err(Error::BadReplicaCount))
            }
            PlaceCommand::Create { name, quota_bytes, load, copies, away } => {
                let placement = self.first_placement(copies, &away);
                let made = self.create_group(tree, name, quota_bytes, load, Some(placement))?;
                Ok(made.map(ClusterReply::Group))
            }
            PlaceCommand::CreateReplacement { old, load, away } => {
                let made =
                    self.create_replacement(tree, old, load, self.first_placement(1, &away))?;
                Ok(made.map(ClusterReply::Group))
            }
            PlaceCommand::Replace { old, new } => self.replace_group(tree, old, new),
            PlaceCommand::Want { group, copies, pins } => {
                if !pins.is_subset(&staying) {
                    return Ok(Err(Error::MemberNotFound));
                }
                if !pins.is_empty() && pins.len() as u64 != copies {
                    return Ok(Err(Error::BadReplicaCount));
                }
                self.change_placement(tree, group, |placement| {
                    placement.copies = copies;
                    placement.pins = pins;
                })
            }
            PlaceCommand::Mark { member, zone, is_drained, is_full } => {
                if !self.members.contains_key(&member) {
                    return Ok(Err(Error::MemberNotFound));
                }
                if zone.as_ref().is_some_and(|zone| zone.len() > ZONE_BYTES_MAX) {
                    return Ok(Err(Error::RequestTooLarge));
                }

                let site = self.catalogue.sites.entry(member).or_default();
                site.zone = zone.unwrap_or(std::mem::take(&mut site.zone));
                site.is_drained = is_drained.unwrap_or(site.is_drained);
                site.is_full = is_full.unwrap_or(site.is_full);
                self.catalogue.store_site(tree, member).map(|()| Ok(ClusterReply::Done))
            }
            PlaceCommand::Move { group, moves, target, reason } => {
                let checks_arrival = self.version >= ClusterVersion::V6;
                self.change_placement(tree, group, |placement| {
                    let is_known = |id| staying.contains(id) || placement.holders.contains(id);
                    let are_all_eligible =
                        target.iter().all(|id| is_known(id) && !placement.is_left_by(*id));
                    let is_current = placement.moves == moves
                        && !(checks_arrival && cancels_too_late(placement, &target, reason));

                    if is_current && !target.is_empty() && are_all_eligible {
                        placement.holders.extend(&target);
                        placement.target = target;
                        placement.reason = reason;
                        placement.moves = moves + 1;
                    }
                })
            }
            PlaceCommand::Report { group, moves, term, index, stage } => {
                self.change_placement(tree, group, |placement| match stage {
                    Stage::Taken => placement.mover = placement.mover.max(term),
                    _ if (placement.moves, placement.mover) != (moves, term) => {}
                    Stage::Arrived => placement.homes = placement.target.clone(),
                    Stage::Cleared => clear(placement, at, (index, term)),
                })
            }
            PlaceCommand::Weigh { group, weight } => {
                self.change_placement(tree, group, |placement| placement.weight = weight)
            }
            PlaceCommand::Forgotten { group, member, at } => {
                self.change_placement(tree, group, |placement| {
                    placement.left.retain(|id, since| (*id, *since) != (member, at))
                })
            }
        }
    }

    fn first_placement(&self, copies: u64, away: &Members) -> Placement {
        let homes = Planner::new(self, away, &Members::new()).first_homes(copies);
        Placement { copies, natives: homes.clone(), ..settled_on(homes) }
    }

    /// Returns whether the group is being imported, and has only ever had the replica that began that.
    fn may_spread(&self, group: GroupId) -> bool {
        let is_unmoved = |it: &Placement| it.moves == 0 && it.holders.len() == 1;
        self.version >= ClusterVersion::V5
            && self.catalogue.phase(group) == Phase::Loading
            && self.catalogue.placement(group).is_some_and(is_unmoved)
    }

    /// Puts the group on every member. The others are not among its initial voters, so they start empty.
    fn spread(&mut self, tree: &mut Tree, group: GroupId) -> Verdict<ClusterReply> {
        let listed = self.catalogue.groups.get_mut(&group).expect("the group is placed");
        Arc::make_mut(listed).placement = None;

        let has_placed = self.catalogue.placements().next().is_some();
        self.catalogue.has_placed = has_placed;
        self.catalogue.store(tree, group).map(|()| Ok(ClusterReply::Done))
    }

    fn change_placement(
        &mut self,
        tree: &mut Tree,
        group: GroupId,
        change: impl FnOnce(&mut Placement),
    ) -> Verdict<ClusterReply> {
        let Some(listed) = self.catalogue.groups.get_mut(&group) else {
            return Ok(Err(Error::GroupNotFound));
        };
        let Some(placement) = &mut Arc::make_mut(listed).placement else {
            return Ok(Err(Error::GroupEverywhere));
        };

        change(placement);
        assert!(
            placement.homes.union(&placement.target).all(|id| placement.holders.contains(id)),
            "a serving or target member is not a holder"
        );
        assert!(
            placement.left.keys().all(|id| !placement.holders.contains(id)),
            "a former holder is still a holder"
        );

        self.catalogue.store(tree, group).map(|()| Ok(ClusterReply::Done))
    }

    /// Reassigns the placed groups (those on only some members) after all members except `member`
    /// are lost. `has` says whether `member` has a replica of a group. If so, `member` becomes the
    /// group's only host, and otherwise the group is destroyed.
    pub(crate) fn keep_only_on(
        &mut self,
        tree: &mut Tree,
        member: NodeId,
        has: impl Fn(GroupId) -> bool,
    ) -> Result<(), StorageError> {
        let placed: Vec<GroupId> = self.catalogue.placements().map(|(group, _)| group).collect();
        for group in placed {
            let alone = |placement: &mut Placement| {
                let only = Members::from([member]);
                // A replica that has failed may be in no checkpoint yet, and still starts as it was born.
                let natives = &placement.natives & &only;
                *placement = Placement { copies: placement.copies, natives, ..settled_on(only) };
            };
            let done = if has(group) {
                self.change_placement(tree, group, alone)?.map(drop)
            } else {
                self.destroy_group(tree, group, None)?
            };
            done.expect("it is listed, and placed");
        }
        Ok(())
    }
}

fn settled_on(homes: Members) -> Placement {
    Placement { target: homes.clone(), holders: homes.clone(), homes, ..Placement::default() }
}

/// Returns whether `target` was planned to cancel a move to a drained or lost member, and that move has
/// arrived since. The member may come back, so it keeps its replica until another one takes it.
fn cancels_too_late(placement: &Placement, target: &Members, reason: Reason) -> bool {
    let mut dropped = placement.target.difference(target);

    matches!(reason, Reason::Drained | Reason::Lost)
        && target.len() < placement.target.len().min(placement.copies as usize)
        && dropped.any(|member| placement.homes.contains(member))
}

fn clear(it: &mut Placement, at: LogIndex, cleared: (LogIndex, Term)) {
    it.left.extend(it.holders.difference(&it.target).map(|id| (*id, at)));
    it.natives.retain(|id| it.target.contains(id));
    it.homes = it.target.clone();
    it.holders = it.target.clone();
    it.cleared = it.cleared.max(cleared);
}

#[cfg(test)]
mod tests;
