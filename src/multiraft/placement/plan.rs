//! Where copies should go: a function of what group 1 has agreed on, and of who is away.
//!
//! A copy goes to a voter that is there, has room and is not drained: in the zone that has the fewest of the
//! keyspace's copies, then to the member whose copies weigh least. Every move that nobody has forced makes one
//! of these two counts more even, so that moves come to an end.

use crate::multiraft::root::RootState;
use crate::types::placement::{Members, PlaceCommand, Placement, Reason};
use crate::types::prng::Prng;
use crate::types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// Keyspaces on their way at once.
const MOVES_MAX: usize = 16;

type Next = Option<(Members, Reason)>;

pub struct Planner<'a> {
    root: &'a RootState,
    away: &'a Members,
    /// Away for so long that their copies are made anew.
    lost: &'a Members,
    /// Of every voter that stays, what the targets weigh that it is in.
    loads: BTreeMap<NodeId, usize>,
}

impl<'a> Planner<'a> {
    pub fn new(root: &'a RootState, away: &'a Members, lost: &'a Members) -> Planner<'a> {
        let loads = root.staying().into_iter().map(|id| (id, 0)).collect();
        let mut planner = Planner { root, away, lost, loads };
        root.catalogue
            .placements()
            .for_each(|(_, it)| planner.count(&it.target, it.load() as isize));
        planner
    }

    fn count(&mut self, members: &Members, change: isize) {
        for id in members {
            self.loads.entry(*id).and_modify(|load| *load = load.saturating_add_signed(change));
        }
    }

    /// For a new keyspace. Fewer than it wants if no more can take it, and none unless those are most.
    /// Every member works this out, also one whose older version has passed weights over: so copies are only counted.
    pub fn first_homes(mut self, copies: u64) -> Members {
        for (_, it) in self.root.catalogue.placements() {
            self.count(&it.target, 1 - it.load() as isize);
        }
        let mut homes = Members::new();
        for _ in 0..copies {
            homes.extend(self.best(self.root.catalogue.newest, &Placement::default(), &homes));
        }
        if homes.len() as u64 > copies / 2 { homes } else { Members::new() }
    }

    /// The moves to begin now: first those that must be, then those that make things better.
    pub fn moves(mut self) -> Vec<PlaceCommand> {
        let (root, away) = (self.root, self.away);
        let has_quorum = |of: &Members| of.difference(away).count() > of.len() / 2;
        // A group without one cannot change, and must not keep the others waiting.
        let able = || root.catalogue.placements().filter(|(_, it)| has_quorum(&it.homes));
        let goes_on =
            |it: &Placement| it.holders.difference(&it.homes).all(|id| !away.contains(id));
        let mut under_way = able().filter(|(_, it)| it.is_moving() && goes_on(it)).count();
        let mut commands = BTreeMap::new();
        for next in [Planner::needed, Planner::better] {
            for (group, it) in able() {
                let may =
                    (under_way < MOVES_MAX || it.is_moving()) && !commands.contains_key(&group);
                if may && let Some((target, reason)) = next(&self, group, it) {
                    self.count(&it.target, -(it.load() as isize));
                    self.count(&target, it.load() as isize);
                    under_way += usize::from(!it.is_moving());
                    commands.insert(
                        group,
                        PlaceCommand::Move { group, moves: it.moves, target, reason },
                    );
                }
            }
        }
        commands.into_values().collect()
    }

    fn needed(&self, group: GroupId, it: &Placement) -> Next {
        for &id in &it.target {
            let Some(reason) = self.must_go(id) else { continue };
            let mut target = without(&it.target, id);
            // Rather than nobody, the one whose place it was to take.
            let former = it.homes.difference(&it.target).find(|id| self.loads.contains_key(id));
            let former = former.copied().filter(|_| !it.homes.contains(&id));
            let instead = self.best(group, it, &target).or(former);
            target.extend(instead);
            if target.is_empty() && !it.homes.contains(&id) {
                return Some((it.homes.clone(), reason));
            }
            // A copy that may come back is better than none.
            let is_no_loss = reason == Reason::Departs || !it.homes.contains(&id);
            if instead.is_some() || is_no_loss && !target.is_empty() {
                return Some((target, reason));
            }
        }
        if it.is_moving() {
            return None;
        }
        let has_or_takes = |id: &NodeId| match it.target.contains(id) {
            true => self.must_go(*id).is_none(),
            false => self.takes(it, *id),
        };
        if !it.pins.is_empty() && it.pins != it.target && it.pins.iter().all(has_or_takes) {
            return Some((it.pins.clone(), Reason::Pinned));
        }
        let mut target = it.target.clone();
        if (target.len() as u64) < it.copies {
            target.insert(self.best(group, it, &target)?);
        } else if target.len() as u64 > it.copies {
            let worth_least = |id: &&NodeId| {
                let is_unfit = self.away.contains(id) || self.must_go(**id).is_some();
                (is_unfit, self.cost(it, &without(&it.target, **id), **id))
            };
            target.remove(it.target.iter().max_by_key(worth_least)?);
        }
        (target != it.target).then_some((target, Reason::Copies))
    }

    fn better(&self, group: GroupId, it: &Placement) -> Next {
        if it.is_moving() || !it.pins.is_empty() || !it.target.is_disjoint(self.away) {
            return None;
        }
        it.target.iter().find_map(|&id| {
            let mut target = without(&it.target, id);
            let instead = self.best(group, it, &target)?;
            let (_, shared, load) = self.cost(it, &target, id);
            let (_, would_share, would_load) = self.cost(it, &target, instead);
            target.insert(instead);
            let reason = if would_share < shared { Reason::Zones } else { Reason::Balance };
            ((would_share, would_load + it.load()) < (shared, load)).then_some((target, reason))
        })
    }

    fn must_go(&self, id: NodeId) -> Option<Reason> {
        if !self.loads.contains_key(&id) {
            Some(Reason::Departs)
        } else if self.lost.contains(&id) {
            Some(Reason::Lost)
        } else {
            self.root.catalogue.is_drained(id).then_some(Reason::Drained)
        }
    }

    /// Whether the member can be given a copy of this keyspace.
    fn takes(&self, it: &Placement, id: NodeId) -> bool {
        self.must_go(id).is_none()
            && !self.away.contains(&id)
            && !it.is_left_by(id)
            && self.root.members[&id].incarnation.is_some()
            && self.root.catalogue.sites.get(&id).is_none_or(|site| !site.is_full)
    }

    /// The member for one more copy, beside those on `others`.
    fn best(&self, group: GroupId, it: &Placement, others: &Members) -> Option<NodeId> {
        let free = self.loads.keys().filter(|id| !others.contains(id) && self.takes(it, **id));
        // By lot among equals: the copies of a member that is lost are then made from many others.
        let lot = |id: NodeId| Prng::new(group.0.rotate_left(32) ^ id.0).next_u64();
        free.copied().min_by_key(|id| (self.cost(it, others, *id), lot(*id)))
    }

    /// Less is better: whether it is not asked for, how many `others` share its zone, its load.
    fn cost(&self, it: &Placement, others: &Members, id: NodeId) -> (bool, usize, usize) {
        let zone = |id| self.root.catalogue.sites.get(&id).map_or("", |site| site.zone.as_str());
        let shared =
            others.iter().filter(|other| !zone(id).is_empty() && zone(**other) == zone(id));
        (!it.pins.contains(&id), shared.count(), self.loads.get(&id).copied().unwrap_or(0))
    }
}

fn without(members: &Members, id: NodeId) -> Members {
    members.iter().copied().filter(|other| *other != id).collect()
}
