//! Tracks the membership that the members have applied. `membership` requests the changes.

use super::Phase as QuorumPhase;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::plan::releases::first_binary;
use crate::plan::{MS, Plan};
use crate::world::live_member::{MemberSetup, Origin};
use crate::world::{Application, SLOTS_MAX, Slot, World};
use quorate_engine::cluster::catalogue::CatalogueEntry;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::core::action::Token;
use quorate_engine::types::{
    ClusterCommand, ConfChange, ConfState, GroupId, LogIndex, NodeId, Phase,
};
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

/// First request ID (`Token`) of the requests that fault injection sends. Clients use far smaller
/// IDs.
const TOKENS: u64 = 1 << 40;

/// A membership change that the nemesis has requested.
#[derive(Debug)]
pub(super) struct RequestedChange {
    pub(super) fault: Fault,
    pub(super) tokens: Vec<Token>,
    /// The change's effect on a Raft configuration.
    pub(super) change: ConfChange,
    /// Whether any of the requests for this change succeeded. `unsure` is set if any ended with an
    /// unknown outcome.
    pub(super) done: bool,
    pub(super) unsure: bool,
    pub(super) until_us: u64,
}

/// The simulator's view of the membership, and the change in progress.
pub struct Roster {
    pub rng: Prng,
    /// The newest membership that any member has applied.
    pub root: Arc<ClusterState>,
    pub index: LogIndex,
    pub(super) asked: Option<RequestedChange>,
    /// New members whose addition was requested. Each counts toward `SLOTS_MAX`, because its
    /// addition may still commit minutes after the request timed out.
    pub(super) expected: BTreeSet<NodeId>,
    /// The unanswered cluster commands, each with the member and the process that it was sent to.
    pub(super) proposals: BTreeMap<u64, (usize, u64)>,
    /// The learners whose automatic promotion has been committed.
    pub(super) promotions: BTreeSet<NodeId>,
    pub(super) tokens: u64,
    pub(super) urls: u64,
    pub(super) created: u64,
}

impl Roster {
    pub fn new(plan: &Plan) -> Roster {
        Roster {
            rng: plan.stream("membership"),
            root: Arc::default(),
            index: LogIndex::ZERO,
            asked: None,
            expected: BTreeSet::new(),
            proposals: BTreeMap::new(),
            promotions: BTreeSet::new(),
            tokens: TOKENS,
            urls: 100,
            created: 0,
        }
    }

    /// Overwrites the tracked membership with `root`, as of log index `index`. This is for
    /// `--force-new-cluster`, which changes the membership without a log entry.
    pub fn reset_to(&mut self, index: LogIndex, root: Arc<ClusterState>) {
        (self.index, self.root, self.asked) = (index, root, None);
    }

    /// Returns the root group and all other groups that exist in the newest cluster state.
    pub fn groups(&self) -> Vec<GroupId> {
        std::iter::once(GroupId::ROOT).chain(self.root.catalogue.groups.keys().copied()).collect()
    }

    /// Returns the groups that are serving, which excludes suspended ones.
    pub fn served(&self) -> Vec<GroupId> {
        let is_served = |group: &GroupId| self.root.catalogue.phase(*group) == Phase::Serving;
        self.groups().into_iter().filter(is_served).collect()
    }

    /// Returns the latest committed root state.
    pub fn root(&self) -> &ClusterState {
        &self.root
    }

    /// Records a command of the root group that has been committed.
    pub fn on_command(&mut self, command: &ClusterCommand) {
        if let ClusterCommand::PromoteWhenReady { id } = command {
            self.promotions.insert(*id);
        }
    }

    /// Returns the configuration that every group will converge to, given the current membership.
    pub(super) fn wanted(&self) -> ConfState {
        let departing = self.root.departing();
        let mut conf = ConfState::default();
        for member in self.root.members.values().filter(|m| !departing.contains(&m.id)) {
            let list = if member.is_learner { &mut conf.learners } else { &mut conf.voters };
            list.push(member.id);
        }
        conf
    }
}

impl<A: Application> World<A> {
    /// Follows `root`, the root group's state on member `m` after log index `index`. Gives each new
    /// member a machine.
    pub fn on_root(&mut self, m: usize, index: LogIndex, root: &Arc<ClusterState>) -> Checked {
        self.check_version(m, root)?;
        if index <= self.chaos.roster.index {
            return Ok(());
        }
        self.chaos.roster.index = index;
        let before = std::mem::replace(&mut self.chaos.roster.root, root.clone());
        for group in before.catalogue.groups.keys() {
            if !root.catalogue.groups.contains_key(group) {
                self.report.faults.mattered(Fault::GroupDestroy);
            }
        }
        for (&group, listed) in &root.catalogue.groups {
            let CatalogueEntry { keyspace, placement, .. } = &**listed;
            if placement.as_ref().is_some_and(|it| !it.left.is_empty()) {
                self.report.faults.mattered(Fault::MoveGroup);
            }
            let was = before.catalogue.groups.get(&group).map(|it| &it.keyspace.limits);
            if was.is_some_and(|was| *was != keyspace.limits) {
                self.report.faults.mattered(Fault::GroupHistory);
            }
            if keyspace.phase != Phase::Serving {
                self.report.faults.mattered(Fault::GroupSuspend);
                self.service.groups.retain(|serving| *serving != group);
            }
        }
        for (id, member) in &root.members {
            if self.index_of(self.cluster, *id).is_some() {
                continue;
            }
            self.chaos.roster.expected.remove(id);
            let m = self.slots.len();
            assert!(m < SLOTS_MAX, "no slot is left for {id}");
            let setup = MemberSetup {
                cluster: self.cluster,
                node: *id,
                peer_urls: member.peer_urls.clone(),
                origin: Origin::Join,
                binary: first_binary(&self.plan, m),
            };
            self.slots.push(Slot::new(&self.plan, m, setup));
            if self.chaos.is_on && self.service.phase.is_none() {
                self.maybe_crash_at_creation(m);
            }
            // Choose when the new member starts: almost immediately, after a while, or not until
            // all faults are healed. The last choice is possible only while faults are still being
            // injected.
            let mut rng = self.plan.stream(&format!("join-{m}"));
            let delay = match rng.below(4) {
                0 if self.chaos.is_on => self.plan.chaos_us * 2,
                1 => rng.between(MS, self.plan.election_us() * 8),
                _ => rng.between(MS, 200 * MS),
            };
            let at = match self.service.phase {
                // A quorum fault overrides that choice. The new member must stay down while the
                // quorum is lost, and must start once it returns, because the quorum may need it.
                Some(QuorumPhase::Loss) => self.service.ends_us + 1,
                Some(QuorumPhase::Resume) => self.now_us + MS,
                Some(QuorumPhase::Edge) | None => self.now_us + delay,
            };
            self.note(|| format!("{m} will join"));
            self.schedule_restart(m, at);
        }
        Ok(())
    }
}
