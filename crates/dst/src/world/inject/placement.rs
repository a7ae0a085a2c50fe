//! Moves the replicas of keyspaces that live on only some members. A simulated operator chooses the
//! members for a keyspace (pins it), changes replica counts, moves all replicas off a member
//! (drains it), and assigns members to zones. Meanwhile, some members stay down long enough for the
//! cluster to consider them lost.
//!
//! No replica may be dropped while its group still relies on it. Once all faults are healed, every
//! keyspace must be on its intended members and have left no data on others. The replicas of a dead
//! member must be rebuilt elsewhere.

use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::plan::SECOND;
use crate::rule;
use crate::world::{Application, World};
use quorate_engine::types::placement::{Members, PlaceCommand, Placement};
use quorate_engine::types::{ClusterCommand, ConfState, GroupId, NodeId};
use quorate_raft::types::prng::Prng;

impl<A: Application> World<A> {
    pub(super) fn change_placement(&mut self, draw: u64) {
        let mut rng = Prng::new(draw);
        let root = self.chaos.roster.root.clone();
        let voters: Vec<_> = root.staying().into_iter().collect();
        let placed: Vec<GroupId> = root.catalogue.placements().map(|(group, _)| group).collect();
        let some: Members =
            (0..3).map(|_| voters[rng.below(voters.len() as u64) as usize]).collect();
        let member = voters[rng.below(voters.len() as u64) as usize];
        let copies = [1, 1, 2, 3, 3, 3][rng.below(6) as usize];
        let mark =
            |zone, is_drained| PlaceCommand::Mark { member, zone, is_drained, is_full: None };
        let group = placed.get(rng.below(placed.len().max(1) as u64) as usize);
        let mut command = match (group, rng.below(11)) {
            (None, _) | (_, 0) => creation(rng.below(3), copies),
            (_, 1 | 2) => mark(None, Some(!root.catalogue.is_drained(member) && rng.chance(1, 2))),
            (_, 3) => mark(Some(rng.below(2).to_string()), None),
            (Some(&group), 4) => PlaceCommand::Want { group, copies, pins: Members::new() },
            (Some(&group), 5 | 6) => PlaceCommand::Want { group, copies: 1, pins: [member].into() },
            // Set the keyspace's weight, the measure of its load that replica placement uses. In
            // production, a burst of writes would raise the weight. The keyspace's leader lowers it
            // again over time.
            (Some(&group), 10) => PlaceCommand::Weigh { group, weight: rng.below(5) as u16 },
            (Some(&group), _) => {
                PlaceCommand::Want { group, copies: some.len() as u64, pins: some }
            }
        };
        if self.plan.loses_member_in_moves() {
            match &mut command {
                // Like the API, name the members that must get no replica because they do not work.
                PlaceCommand::Create { copies, away, .. } => {
                    (*copies, *away) = (3, self.lost_voters())
                }
                PlaceCommand::Want { copies, pins, .. } => {
                    *copies = 3;
                    if !pins.is_empty() {
                        *pins = voters.iter().copied().filter(|id| *id != member).collect();
                    }
                }
                _ => {}
            }
        }
        self.propose_root_after(1, Fault::MoveGroup, ClusterCommand::Place(command));
    }

    /// Returns the configuration of a keyspace whose creation may be under way, if so many members are
    /// drained that it gets only two replicas.
    pub(super) fn conf_of_pending_creation(&self) -> Option<ConfState> {
        let roster = &self.chaos.roster;
        let mut voters = Vec::from_iter(roster.root.staying());
        voters.retain(|id| !roster.root.catalogue.is_drained(*id));

        let is_pending = self.plan.loses_member_in_moves() && !roster.proposals.is_empty();
        (is_pending && voters.len() == 2).then(|| ConfState { voters, ..ConfState::default() })
    }

    /// Creates the first keyspace that is replicated on only some members, before the faults begin.
    pub fn place_first(&mut self) {
        let command = ClusterCommand::Place(creation(0, 3));
        self.propose_root_after(2 * self.plan.election_us(), Fault::MoveGroup, command);
    }

    /// Returns the member to which the API on member `m` would forward a call for `group`.
    pub fn relayed(&self, m: usize, group: GroupId) -> usize {
        let slot = |id| self.index_of(self.cluster, id);
        let is_up =
            |id| slot(id).is_some_and(|to| self.slots[to].live.is_some() && self.net.open(m, to));
        let root = self.slots[m].live.as_ref().map(|live| live.member.core.root());
        let home = root.and_then(|root| root.catalogue.home_for(group, self.slots[m].node, is_up));
        home.and_then(slot).unwrap_or(m)
    }

    /// Returns the groups of which member `m` should have replicas.
    pub fn groups_on(&self, m: usize) -> Vec<GroupId> {
        let mut groups = self.groups();
        groups.retain(|group| self.chaos.roster.root.catalogue.is_on(*group, self.slots[m].node));
        groups
    }

    /// Waits until all keyspaces are placed correctly.
    pub fn wait_for_placement(&mut self) -> Checked {
        self.wait_until_placed_for(0, None)
    }

    /// Also waits until the move planner, which runs twice a second, has nothing more to do.
    pub fn wait_for_stable_placement(&mut self) -> Checked {
        self.wait_until_placed_for(SECOND + 2 * self.plan.election_us(), None)
    }

    /// `crashed` is a member that stays down. A creation that was requested before its crash may
    /// still choose it, and a group without a quorum cannot move.
    fn wait_until_placed_for(&mut self, stable_us: u64, crashed: Option<NodeId>) -> Checked {
        if self.chaos.roster.root.catalogue.placements().next().is_none() {
            return Ok(());
        }
        let (mut root, mut changed_us) = (self.chaos.roster.root.clone(), self.now_us);
        let (mut wrong, newest) = (None, self.groups().last().copied());
        let up: Members = root.members.keys().copied().filter(|id| Some(*id) != crashed).collect();
        let lacks_quorum = |group, it: &Placement| {
            crashed.is_some() && Some(group) > newest && !it.has_quorum(&up)
        };
        let waited = self.wait(None, &mut |w, progress| {
            if progress.is_new_round() {
                w.leave_joint();
            }
            if root != w.chaos.roster.root {
                (root, changed_us) = (w.chaos.roster.root.clone(), w.now_us);
            }
            let mut placements =
                root.catalogue.placements().filter(|(group, it)| !lacks_quorum(*group, it));
            wrong = placements.find(|(group, it)| !w.is_placed(*group, it)).map(|it| it.0);
            Ok(wrong.is_none() && w.now_us >= changed_us + stable_us)
        })?;
        let goal = wrong.map_or("the moves to end".to_owned(), |group| {
            let (placement, sites) = (root.catalogue.placement(group), &root.catalogue.sites);
            format!("the placement of group {group} ({placement:?} on {sites:?})")
        });
        waited.or_fail(rule!("misplaced"), &goal)
    }

    fn is_placed(&self, group: GroupId, it: &Placement) -> bool {
        let root = &self.chaos.roster.root;
        let live = |id| self.slots[self.index_of(self.cluster, id)?].live.as_ref();
        let mut fit = root.staying();
        fit.retain(|id| live(*id).is_some() && !root.catalogue.is_drained(*id));
        let conf = self.checkers.safety.confs.newest(group);
        let has_forgotten = |id| {
            live(id).is_none_or(|live| {
                !live.has_state(group) && !self.checkers.safety.has_log(id, group)
            })
        };
        // A member that fails after it has lost its vote cannot take the replica back. Without
        // another host, the group is safer with the voters that it has (docs/keyspaces/placement.md).
        let is_down = |id: &NodeId| live(*id).is_none();
        if it.target == it.homes
            && it.target.iter().any(|id| is_down(id) && conf.learners.contains(id))
            && fit.is_subset(&it.holders)
        {
            return conf.voters.len() >= it.target.len() && !conf.voters.iter().any(is_down);
        }
        !it.is_moving()
            && conf.voters.iter().eq(&it.homes)
            && conf.members() == conf.voters
            && it.homes.len() as u64 <= it.copies
            && it.homes.intersection(&fit).count() == fit.len().min(it.copies as usize)
            && (it.pins.is_empty() || !it.pins.is_subset(&fit) || it.pins == it.homes)
            && root.members.keys().all(|id| it.homes.contains(id) || has_forgotten(*id))
            && !is_corrupted("misplaced")
    }

    /// Cuts the power of a member that holds replicas, and restarts it only after other members
    /// have rebuilt them.
    pub fn crash_replica_holder(&mut self) -> Checked {
        if self.plan.loses_member_in_moves() && !self.lost_voters().is_empty() {
            return Ok(());
        }
        let catalogue = &self.chaos.roster.root.catalogue;
        let mut holders = catalogue.placements().flat_map(|(_, it)| &it.homes);
        let dies = holders.find(|id| self.has_quorum_without(&[**id].into())).copied();
        drop(holders);
        let Some(m) = dies.and_then(|id| self.index_of(self.cluster, id)) else { return Ok(()) };
        self.note(|| format!("{m} is lost with its replicas"));
        self.power_off(m);
        self.wait_until_placed_for(0, dies)?;
        self.schedule_restart(m, self.now_us + 1);
        self.run_until(self.now_us + 1)?;
        self.wait_for_placement()
    }
}

fn creation(number: u64, copies: u64) -> PlaceCommand {
    let name = format!("placed-{number}");
    PlaceCommand::Create { name, quota_bytes: 0, load: None, copies, away: Members::new() }
}
