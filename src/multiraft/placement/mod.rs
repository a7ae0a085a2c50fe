//! Keyspaces that live on some members only, and how group 1 moves them. `plan` chooses where to; `node::moves`
//! does it. A copy goes from A to D so:
//!
//! | in group 1 | said by | what follows |
//! |---|---|---|
//! | `Move` | its leader | D begins a replica that has nothing |
//! | `Taken` | the group's leader | D is added as a learner and filled; a joint change makes it a voter, and A a learner |
//! | `Arrived` | the group's leader | clients are served by D; A answers those that it has, and is removed |
//! | `Cleared` | the group's leader | A ends its replica; its trees and its log go |
//! | `Forgotten` | A | it can be chosen again |
//!
//! Promised: whoever is in the group's configuration is a holder. A new target may come at any time, and a
//! leader of the group may know an old one. So it changes nothing before it has seen its own term accepted here
//! (it then knows all that its predecessors knew), and reports of other terms and other targets count for nothing.

pub mod plan;

use super::catalogue::{Catalogue, Verdict};
use super::root::RootState;
use crate::btree::Tree;
use crate::types::placement::{COPIES_MAX, Members, PlaceCommand, Placement, Stage};
use crate::types::prng::Prng;
use crate::types::reply::RootReply;
use crate::types::{ApiError, GroupId, LogIndex, NodeId, StorageError, Term};
use plan::Planner;
use std::sync::Arc;

const ZONE_BYTES_MAX: usize = 63;

impl Catalogue {
    /// `None` for a group that is on every member.
    pub fn placement(&self, group: GroupId) -> Option<&Placement> {
        // Asked for every message.
        if !self.has_placed {
            return None;
        }
        self.groups.get(&group)?.placement.as_deref()
    }

    pub fn placements(&self) -> impl Iterator<Item = (GroupId, &Placement)> {
        self.groups
            .iter()
            .filter_map(|(group, listed)| Some((*group, listed.placement.as_deref()?)))
    }

    /// Whether the member is to have a replica of the group.
    pub fn is_on(&self, group: GroupId, member: NodeId) -> bool {
        group == GroupId::ROOT || self.groups.get(&group).is_some_and(|listed| listed.is_on(member))
    }

    /// The groups that the member has yet to forget, and since which entry of group 1.
    pub fn left_by(&self, member: NodeId) -> impl Iterator<Item = (GroupId, LogIndex)> {
        self.placements().filter_map(move |(group, it)| Some((group, *it.left.get(&member)?)))
    }

    pub fn is_drained(&self, member: NodeId) -> bool {
        self.sites.get(&member).is_some_and(|site| site.is_drained)
    }

    /// Whose turn it is to lead a further group, of these voters: so each leads about as many.
    pub fn leader_among(&self, group: GroupId, voters: &[NodeId]) -> Option<NodeId> {
        let turn = match self.placement(group) {
            None => group.0,
            // Its voters were chosen in turn as well.
            Some(_) => Prng::stream(group.0, "leader").next_u64(),
        };
        let from_there = voters.iter().cycle().skip((turn % voters.len().max(1) as u64) as usize);
        from_there.take(voters.len()).copied().find(|id| !self.is_drained(*id))
    }

    /// To whom `member` passes the group's clients on. `None` if it serves them itself.
    pub fn home_for(
        &self,
        group: GroupId,
        member: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let placement = self.placement(group).filter(|it| !it.homes.contains(&member))?;
        let up: Vec<NodeId> = placement.homes.iter().copied().filter(|id| is_up(*id)).collect();
        self.leader_among(group, &up).or(up.first().or(placement.homes.first()).copied())
    }
}

impl RootState {
    /// Carries out the command of the entry at `at`.
    pub(super) fn place(
        &mut self,
        tree: &mut Tree,
        at: LogIndex,
        command: PlaceCommand,
    ) -> Verdict<RootReply> {
        let staying = self.staying();
        let is_possible = |copies| (1..=COPIES_MAX.min(staying.len() as u64)).contains(&copies);
        match command {
            PlaceCommand::Create { copies, .. } | PlaceCommand::Want { copies, .. }
                if !is_possible(copies) =>
            {
                Ok(Err(ApiError::BadCopies))
            }
            PlaceCommand::Create { name, quota_bytes, load, copies, away } => {
                let homes = Planner::new(self, &away, &Members::new()).first_homes(copies);
                let placement = Placement { copies, natives: homes.clone(), ..at_home(homes) };
                let made = self.create_keyspace(tree, name, quota_bytes, load, Some(placement))?;
                Ok(made.map(RootReply::Keyspace))
            }
            PlaceCommand::Want { group, copies, pins } => {
                if !pins.is_subset(&staying) {
                    return Ok(Err(ApiError::MemberNotFound));
                }
                if !pins.is_empty() && pins.len() as u64 != copies {
                    return Ok(Err(ApiError::BadCopies));
                }
                self.change_placement(tree, group, |it| (it.copies, it.pins) = (copies, pins))
            }
            PlaceCommand::Mark { member, zone, is_drained, is_full } => {
                if !self.members.contains_key(&member) {
                    return Ok(Err(ApiError::MemberNotFound));
                }
                if zone.as_ref().is_some_and(|zone| zone.len() > ZONE_BYTES_MAX) {
                    return Ok(Err(ApiError::RequestTooLarge));
                }
                let site = self.catalogue.sites.entry(member).or_default();
                site.zone = zone.unwrap_or(std::mem::take(&mut site.zone));
                site.is_drained = is_drained.unwrap_or(site.is_drained);
                site.is_full = is_full.unwrap_or(site.is_full);
                self.catalogue.store_site(tree, member).map(|()| Ok(RootReply::Done))
            }
            PlaceCommand::Move { group, moves, target, reason } => {
                self.change_placement(tree, group, |it| {
                    let is_known = |id| staying.contains(id) || it.holders.contains(id);
                    let all_may = target.iter().all(|id| is_known(id) && !it.is_left_by(*id));
                    if it.moves == moves && !target.is_empty() && all_may {
                        it.holders.extend(&target);
                        (it.target, it.reason, it.moves) = (target, reason, moves + 1);
                    }
                })
            }
            PlaceCommand::Report { group, moves, term, index, stage } => {
                self.change_placement(tree, group, |it| match stage {
                    Stage::Taken => it.mover = it.mover.max(term),
                    _ if (it.moves, it.mover) != (moves, term) => {}
                    Stage::Arrived => it.homes = it.target.clone(),
                    Stage::Cleared => clear(it, at, (index, term)),
                })
            }
            PlaceCommand::Weigh { group, weight } => {
                self.change_placement(tree, group, |it| it.weight = weight)
            }
            PlaceCommand::Forgotten { group, member, at } => {
                self.change_placement(tree, group, |it| {
                    it.left.retain(|id, since| (*id, *since) != (member, at))
                })
            }
        }
    }

    fn change_placement(
        &mut self,
        tree: &mut Tree,
        group: GroupId,
        change: impl FnOnce(&mut Placement),
    ) -> Verdict<RootReply> {
        let Some(listed) = self.catalogue.groups.get_mut(&group) else {
            return Ok(Err(ApiError::KeyspaceNotFound));
        };
        let Some(it) = &mut Arc::make_mut(listed).placement else {
            return Ok(Err(ApiError::KeyspaceEverywhere));
        };
        change(it);
        assert!(
            it.homes.union(&it.target).all(|id| it.holders.contains(id)),
            "a home without a replica"
        );
        assert!(it.left.keys().all(|id| !it.holders.contains(id)), "a holder that is to forget");
        self.catalogue.store(tree, group).map(|()| Ok(RootReply::Done))
    }

    /// For a member that goes on alone: what it `has` lives on it, and the rest is lost with the others.
    pub(super) fn gather_on(
        &mut self,
        tree: &mut Tree,
        member: NodeId,
        has: impl Fn(GroupId) -> bool,
    ) -> Result<(), StorageError> {
        let placed: Vec<GroupId> = self.catalogue.placements().map(|(group, _)| group).collect();
        for group in placed {
            let alone = |it: &mut Placement| {
                *it = Placement { copies: it.copies, ..at_home(Members::from([member])) };
            };
            let done = match has(group) {
                true => self.change_placement(tree, group, alone)?.map(drop),
                false => self.destroy_keyspace(tree, group, None)?,
            };
            done.expect("it is listed, and placed");
        }
        Ok(())
    }
}

fn at_home(homes: Members) -> Placement {
    Placement { target: homes.clone(), holders: homes.clone(), homes, ..Placement::default() }
}

fn clear(it: &mut Placement, at: LogIndex, cleared: (LogIndex, Term)) {
    it.left.extend(it.holders.difference(&it.target).map(|id| (*id, at)));
    it.natives.retain(|id| it.target.contains(id));
    (it.homes, it.holders) = (it.target.clone(), it.target.clone());
    it.cleared = it.cleared.max(cleared);
}

#[cfg(test)]
mod tests;
