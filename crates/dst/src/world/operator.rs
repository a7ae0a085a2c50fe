//! The simulated operator, which changes the membership, the groups and their leaders under load,
//! and wipes disks.
//!
//! A disk wipe combined with a reconfiguration could leave a group permanently without a quorum.
//! The run would then fail through no fault of the engine. So a run either wipes one disk, or
//! changes the membership and the placement of replicas, but never does both.

use super::member::{Member, peer_urls};
use super::{Event, World};
use crate::kit::MS;
use crate::kit::disk::is_checkpointed;
use crate::kit::invariants::Checked;
use crate::plan::{MEMBERS_MAX, pick};
use crate::{Fault, Machine};
use quorate_engine::boot::Bootstrap;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::io::MemDisk;
use quorate_engine::types::placement::{Members, PlaceCommand};
use quorate_engine::types::{ClusterCommand, Incarnation, LogIndex};
use quorate_engine::{GroupId, NodeId};
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of members that a run asks to add. The network has links for all of them.
const ADDITIONS_MAX: usize = 4;
/// Maximum number of groups that each of `Fault::CreateGroup` and `Fault::MoveGroup` creates in one
/// run.
const CREATED_MAX: u64 = 2;

/// The simulated operator: what it knows about the cluster, and which changes it has requested.
#[derive(Default)]
pub struct Operator {
    /// The newest cluster state (the members and groups) that any member has applied. The field
    /// `index` below is the root group's log index of that state.
    pub root: Arc<ClusterState>,
    index: LogIndex,
    /// For each member, a log index of the root group at which the cluster state already contained
    /// the member's incarnation (the random ID of its data directory).
    incarnation_recorded_at: BTreeMap<NodeId, LogIndex>,
    additions: usize,
    /// The members whose removal was ever requested. A member stays in this set even if the request
    /// times out, because the request may still commit much later.
    removals: BTreeSet<NodeId>,
    has_reconfigured: bool,
    has_wiped: bool,
}

impl<M: Machine> World<'_, M> {
    /// Asks the running member `m` to perform the administrative operation `fault`. Returns false
    /// if the operation is not possible now.
    pub(super) fn operate(
        &mut self,
        fault: Fault,
        m: usize,
        group: GroupId,
        rng: &mut Prng,
    ) -> bool {
        let reconfigures =
            matches!(fault, Fault::AddMember | Fault::RemoveMember | Fault::MoveGroup);
        if self.members[m].is_wiped || reconfigures && self.operator.has_wiped {
            return false;
        }
        let token = Token(self.clients.unused_token());
        let membership = |change| Action::Membership { token, change };
        let cluster = |command| Action::ProposeCluster { token, command };
        let (to, action) = match fault {
            Fault::Wipe => return self.wipe(m, rng),
            Fault::Transfer => {
                let transfer = Action::Transfer { group, token, to: self.members[m].node };
                (self.leader_of(group).unwrap_or(m), Some(transfer))
            }
            Fault::AddMember => (m, self.operator.addition(rng).map(membership)),
            Fault::RemoveMember => (m, self.operator.removal(rng).map(membership)),
            Fault::CreateGroup => {
                let name = format!("created-{}", rng.below(CREATED_MAX));
                (m, Some(cluster(ClusterCommand::CreateGroup { name, quota_bytes: 0 })))
            }
            Fault::MoveGroup => {
                (m, Some(cluster(ClusterCommand::Place(self.operator.placement(rng)))))
            }
            _ => (m, None),
        };
        let Some(action) = action else { return false };
        self.operator.has_reconfigured |= reconfigures;
        self.note(|| format!("{to} receives the operator request {action:?}"));
        self.action_after(1, to, action);
        true
    }

    /// Replaces member `m`'s disk with an empty one if that is safe, and returns whether it did. It
    /// is safe only if the other members still form a quorum, and all have checkpointed the ID of
    /// `m`'s old data directory. With that ID, they refuse the wiped member even after they
    /// restart.
    fn wipe(&mut self, m: usize, rng: &mut Prng) -> bool {
        let Operator { has_reconfigured, has_wiped, incarnation_recorded_at, .. } = &self.operator;
        let Some(&incarnation_recorded_at) = incarnation_recorded_at.get(&self.members[m].node)
        else {
            return false;
        };
        let remembers = |member: &Member<M>| {
            let store = member.live.as_ref().map(|live| live.engine.state.applier.store());
            store
                .is_some_and(|store| is_checkpointed(store, GroupId::ROOT, incarnation_recorded_at))
        };
        let is_safe = self.members.len() >= 3 && self.members.iter().all(remembers);
        if *has_reconfigured || *has_wiped || !is_safe {
            return false;
        }
        self.operator.has_wiped = true;
        self.note(|| format!("{m} loses its disk"));
        self.stop(m);
        let member = &mut self.members[m];
        member.disk = MemDisk::new(rng.next_u64());
        member.incarnation = Incarnation(rng.next_u64() | 1);
        member.is_wiped = true;
        self.safety.on_wiped(member.node);
        self.after(50 * MS, Event::Start { m });
        true
    }

    /// Handles `root`, a cluster state that some member has applied at log index `index`. Sets up
    /// the checkers for each new group in that state, and schedules the start of each new member.
    pub(super) fn on_root(&mut self, index: LogIndex, root: &Arc<ClusterState>) -> Checked {
        if index <= self.operator.index {
            return Ok(());
        }
        (self.operator.index, self.operator.root) = (index, root.clone());
        for (&group, entry) in &root.catalogue.groups {
            if !self.references.contains_key(&group) {
                self.safety.found(group, entry.born.iter().copied().collect());
                self.add_reference(group)?;
            }
        }
        for (&node, row) in &root.members {
            if row.incarnation.is_some() {
                self.operator.incarnation_recorded_at.entry(node).or_insert(index);
            }
            if self.index_of(node).is_none() {
                let m = self.members.len();
                self.members.push(Member::new(&self.plan, node, Bootstrap::Join));
                self.note(|| format!("{m} is added as {node}"));
                let delay_us = self.noise.between(MS, self.plan.election_us());
                self.after(delay_us, Event::Start { m });
            }
        }
        Ok(())
    }
}

impl Operator {
    /// Returns the voters whose removal was never requested.
    fn staying_voters(&self) -> Vec<NodeId> {
        let voters = self.root.members.values().filter(|member| !member.is_learner);
        voters.map(|member| member.id).filter(|id| !self.removals.contains(id)).collect()
    }

    fn addition(&mut self, rng: &mut Prng) -> Option<MembershipChange> {
        if let Some(learner) = self.root.members.values().find(|member| member.is_learner) {
            return Some(MembershipChange::Promote { id: learner.id });
        }
        if self.additions == ADDITIONS_MAX {
            return None;
        }
        self.additions += 1;
        let peer_urls = peer_urls(MEMBERS_MAX + self.additions);
        Some(MembershipChange::Add { peer_urls, learner: rng.chance(1, 2), unix_seconds: 0 })
    }

    fn removal(&mut self, rng: &mut Prng) -> Option<MembershipChange> {
        let voters = self.staying_voters();
        let id = (voters.len() >= 3).then(|| pick(rng, &voters))?;
        self.removals.insert(id);
        Some(MembershipChange::Remove { id })
    }

    /// Returns a random placement command. It either creates a group with replicas on only some
    /// members, or moves such a group's replicas to other members.
    fn placement(&self, rng: &mut Prng) -> PlaceCommand {
        let voters = self.staying_voters();
        let pins: Members = (0..3).map(|_| pick(rng, &voters)).collect();
        let copies = pins.len() as u64;
        let placed: Vec<GroupId> = self.root.catalogue.placements().map(|it| it.0).collect();
        if placed.is_empty() || rng.chance(1, 5) {
            let name = format!("placed-{}", rng.below(CREATED_MAX));
            return PlaceCommand::Create {
                name,
                quota_bytes: 0,
                load: None,
                copies,
                away: Members::new(),
            };
        }
        PlaceCommand::Want { group: pick(rng, &placed), copies, pins }
    }
}
