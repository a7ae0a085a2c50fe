//! Adds and removes members and groups under load.
//!
//! Only one change is in progress at a time, although it may be sent to two members. Losing a
//! quorum through two different concurrent changes would be an operator error, not a product bug.
//! No change is started that would leave the cluster without a quorum of recoverable members. Any
//! other change may be requested during any fault.

use super::roster::RequestedChange;
use crate::faults::{Act, Fault};
use crate::kit::raft::Checked;
use crate::kit::raft::configurations::{changed, is_quorum};
use crate::plan::SECOND;
use crate::rule;
use crate::world::{Application, Condition, Event, Gone, Probe, SLOTS_MAX, World};
use quorate_engine::Error;
use quorate_engine::cluster::membership::{MembershipChange, member_id};
use quorate_engine::core::action::{Action, RequestResult, Token};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{
    ClusterCommand, ConfChange, ConfChangeKind, ConfState, GroupId, NodeId, Phase,
};
use quorate_raft::types::prng::Prng;

/// Maximum number of voters. A larger cluster would only make the run slower.
const VOTERS_MAX: usize = 7;
/// No more additions are requested once a run has had this many members. The hard limit,
/// `SLOTS_MAX`, is higher, to allow for requested additions that commit late.
const MEMBERS_MAX: usize = 8;
/// Maximum number of groups created in one run.
const CREATED_MAX: u64 = 3;

impl<A: Application> World<A> {
    pub fn groups(&self) -> Vec<GroupId> {
        self.chaos.roster.groups()
    }

    /// Picks a random existing group.
    pub(super) fn random_group(&mut self) -> GroupId {
        let draw = self.chaos.details.next_u64();
        self.group_by(draw)
    }
    pub(super) fn group_by(&self, draw: u64) -> GroupId {
        let groups = self.groups();
        groups[(draw % groups.len() as u64) as usize]
    }

    /// Returns whether no requested membership change is in progress.
    pub fn is_membership_quiet(&self) -> bool {
        self.asked().is_none()
    }

    /// Asks the cluster to leave a joint configuration that it would not leave automatically.
    pub fn leave_joint(&mut self) {
        let conf = self.checkers.safety.confs.newest(GroupId::ROOT);
        if conf.is_joint() && !conf.auto_leave {
            let change = MembershipChange::LeaveJoint;
            self.request_change(Fault::JointChange, change, ConfChange::default());
        }
    }

    /// Makes member `m` dial all running members, as the real transport does even with nothing to
    /// send. A removed member sends no messages, so this is how it learns that its peers refuse it.
    pub fn dial_all(&mut self, m: usize) -> Checked {
        for other in 0..self.slots.len() {
            if other != m && self.slots[m].live.is_some() && self.slots[other].live.is_some() {
                self.connect(m, other)?;
            }
        }
        Ok(())
    }

    /// Returns whether `m` is a current member that has the state of all its groups.
    pub fn is_full_member(&self, m: usize) -> bool {
        self.is_member(m) && self.slots[m].settled
    }

    /// Returns whether the members and groups are still those that the run began with.
    pub(super) fn has_initial_membership(&self) -> bool {
        let root = &self.chaos.roster.root;
        self.slots.len() == self.plan.members
            && root.removed.is_empty()
            && root.departing.is_none()
            && self.groups().len() as u64 == self.plan.groups
            && root.catalogue.newest.0 <= self.plan.groups
            && self.asked().is_none()
    }

    /// Returns whether `m` is a current member of the cluster, and is not permanently down.
    pub fn is_member(&self, m: usize) -> bool {
        let slot = &self.slots[m];
        slot.setup.cluster == self.cluster
            && !slot.is_gone()
            && self.chaos.roster.root.members.contains_key(&slot.node)
    }

    /// Whether the cluster has removed the member.
    pub fn is_removed(&self, m: usize) -> bool {
        self.chaos.roster.root.removed.contains(&self.slots[m].node)
    }

    /// Returns every configuration that some group uses now, or will use if the requested change
    /// commits.
    pub fn active_confs(&self) -> Vec<ConfState> {
        let mut all: Vec<ConfState> =
            self.groups().into_iter().flat_map(|g| self.checkers.safety.confs.active(g)).collect();
        let mut targets = vec![self.chaos.roster.wanted()];
        if let Some(asked) = self.asked() {
            let more: Vec<ConfState> =
                all.iter().map(|conf| changed(conf, &asked.change)).collect();
            targets.push(changed(&targets[0], &asked.change));
            // A non-root group follows a membership change in two steps: it first removes the old
            // members, and then adds the new ones. Also include the configuration between those
            // steps.
            targets.push(without(&targets[0], &asked.change));
            targets.extend(more);
        }
        all.extend(targets);
        all.extend(self.conf_of_pending_creation());
        all
    }

    /// Returns the requested change, if it may still commit. Even after the request has timed out,
    /// the change can stay in a log for as long as there is no quorum to commit it.
    fn asked(&self) -> Option<&RequestedChange> {
        let asked = self.chaos.roster.asked.as_ref()?;
        (self.now_us < asked.until_us || self.change_is_in_a_log()).then_some(asked)
    }

    fn change_is_in_a_log(&self) -> bool {
        let lives = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        let applied = lives.map(|live| live.applied(GroupId::ROOT)).max().unwrap_or_default();
        let counts = |node| {
            self.index_of(self.cluster, node).is_some_and(|m| {
                let slot = &self.slots[m];
                !slot.is_gone() && !slot.wiped
            })
        };
        self.checkers.safety.changes.is_open(GroupId::ROOT, applied, counts)
    }

    /// Returns whether every configuration that `change` passes through has a quorum of recoverable
    /// members.
    fn keeps_quorum(&self, change: &ConfChange) -> bool {
        let able = |id: NodeId| {
            self.chaos.roster.root.members.get(&id).is_none_or(|_| {
                self.index_of(self.cluster, id).is_none_or(|m| {
                    let slot = &self.slots[m];
                    // A member hit by one of these faults still counts toward a quorum,
                    // because that damage is always repaired or undone.
                    let will_serve = slot.damaged.is_none_or(|it| {
                        matches!(it, Fault::ScatteredDamage | Fault::UnreplicatedDamage)
                    });
                    !slot.wiped && !slot.is_gone() && will_serve
                })
            })
        };
        let conf = changed(&self.chaos.roster.wanted(), change);
        let alone = ConfState { voters_outgoing: Vec::new(), ..conf.clone() };
        let meanwhile = without(&self.chaos.roster.wanted(), change);
        is_quorum(&conf, able) && is_quorum(&alone, able) && is_quorum(&meanwhile, able)
    }

    /// Sends a membership change to the leader or a random member, and sometimes sends it twice.
    fn request_change(&mut self, fault: Fault, change: MembershipChange, conf: ConfChange) {
        if !self.keeps_quorum(&conf) {
            return;
        }
        let up = self.up();
        if up.is_empty() {
            return;
        }
        let draw = self.chaos.roster.rng.next_u64();
        let any = up[(draw % up.len() as u64) as usize];
        let first = match self.leader_of(GroupId::ROOT) {
            Some(leader) if draw >> 32 & 1 == 0 => leader,
            _ => any,
        };
        let mut asked = vec![first];
        if self.plan.on(Fault::AskedTwice) && draw >> 33 & 1 == 0 {
            // Send the request twice. The duplicate may go to the same member or to another.
            asked.push(any);
            self.report.faults.fired(Fault::AskedTwice);
        }
        self.report.faults.fired(fault);
        self.note(|| format!("{asked:?} are asked to change the membership: {change:?}"));
        let mut tokens = Vec::new();
        for (nth, m) in asked.into_iter().enumerate() {
            // Sometimes delay the duplicate request, so that it can arrive after a change of
            // leader.
            let delay = match nth {
                0 => 1,
                _ => {
                    1 + self.chaos.roster.rng.below(2)
                        * self.chaos.roster.rng.below(2 * self.plan.election_us())
                }
            };
            self.chaos.roster.tokens += 1;
            let token = Token(self.chaos.roster.tokens);
            tokens.push(token);
            self.deliver_after(delay, m, Action::Membership { token, change: change.clone() });
        }
        let until_us = self.now_us + 6 * SECOND + 5 * self.plan.election_us();
        let unknown = |id: &NodeId| self.index_of(self.cluster, *id).is_none();
        let new: Vec<NodeId> = conf.changes.iter().map(|step| step.1).filter(unknown).collect();
        self.chaos.roster.expected.extend(new);
        let (done, unsure) = (false, false);
        let change = conf;
        self.chaos.roster.asked =
            Some(RequestedChange { fault, tokens, change, done, unsure, until_us });
    }

    /// Handles the response to one of the nemesis' membership requests or cluster commands.
    pub fn on_change_response(&mut self, token: Token, result: &RequestResult<A::Machine>) {
        self.chaos.roster.proposals.remove(&token.0);
        let Some(asked) = self.chaos.roster.asked.as_mut() else { return };
        let Some(at) = asked.tokens.iter().position(|t| *t == token) else { return };
        asked.tokens.remove(at);
        let fault = asked.fault;
        match result {
            Ok(_) => self.report.faults.mattered(fault),
            // With `Fault::AskedTwice`, the same request may have been sent twice. An error then
            // suggests that the duplicate had an effect: one request was refused, or found the
            // change already made.
            Err(_) if self.plan.on(Fault::AskedTwice) => {
                self.report.faults.mattered(Fault::AskedTwice)
            }
            Err(_) => {}
        }
        asked.done |= result.is_ok();
        asked.unsure |=
            result.as_ref().is_err_and(|it| UNKNOWN_OUTCOMES.map(Into::into).contains(it));
        // If any request had an unknown outcome, the change may still commit.
        if asked.tokens.is_empty() && (asked.done || !asked.unsure) {
            if !asked.done {
                let refused: Vec<NodeId> = asked.change.changes.iter().map(|s| s.1).collect();
                self.chaos.roster.expected.retain(|id| !refused.contains(id));
            }
            self.chaos.roster.asked = None;
        }
    }

    /// In half of the runs that add learners, adds one before the other faults begin. It then meets
    /// all of them, unless the run promotes or removes members.
    pub(crate) fn add_early_learner(&mut self) {
        let mut rng = self.plan.stream("early-learner");
        if self.plan.draws(Fault::AddLearner) && rng.chance(1, 2) {
            let act = Act::Members { fault: Fault::AddLearner, draw: rng.next_u64() };
            self.after(self.plan.election_us() * 11 / 4, Event::Act { act });
        }
    }

    /// Injects `fault`, which is a change to the members or groups (`Act::Members`).
    pub(super) fn change_members(&mut self, fault: Fault, draw: u64) -> Checked {
        self.chaos.roster.rng = Prng::new(draw);
        match fault {
            Fault::MoveGroup => self.change_placement(draw),
            _ if self.asked().is_some() => {}
            Fault::AddMember => self.add(fault, false),
            Fault::AddLearner => self.add(fault, true),
            Fault::Promote => self.promote(),
            Fault::RemoveMember => {
                if let Some(id) = self.random_member() {
                    let conf = one(ConfChangeKind::Remove, id);
                    self.request_change(fault, MembershipChange::Remove { id }, conf);
                }
            }
            Fault::Replace | Fault::JointChange => self.joint(fault),
            Fault::MoveUrl => self.move_url(),
            Fault::CreateGroup => {
                if self.chaos.roster.created < CREATED_MAX {
                    self.chaos.roster.created += 1;
                    let name = format!("young-{}", self.chaos.roster.created);
                    let command = ClusterCommand::CreateGroup { name, quota_bytes: 0 };
                    self.propose_root_after(1, fault, command);
                }
            }
            Fault::GroupDestroy => {
                let mut groups: Vec<GroupId> = self.groups().split_off(1);
                let lives = || self.slots.iter().filter_map(|slot| slot.live.as_ref());
                let mut moving = groups.clone();
                moving.retain(|group| lives().any(|live| live.is_transferring_snapshot(*group)));
                // Prefer groups whose snapshot is being transferred.
                if !moving.is_empty() && self.chaos.roster.rng.chance(2, 3) {
                    groups = moving;
                }
                if !groups.is_empty() {
                    let at = self.chaos.roster.rng.below(groups.len() as u64) as usize;
                    let group = groups[at];
                    let delay = 1 + self.maybe_crash_follower(group);
                    // Destroy the keyspace immediately, or delete it so that it is destroyed after
                    // the grace period.
                    let command = match self.chaos.roster.rng.chance(1, 2) {
                        true => ClusterCommand::DestroyGroup { group, only_in: None },
                        false => in_phase(group, Phase::Deleted),
                    };
                    self.propose_root_after(delay, fault, command);
                }
            }
            Fault::GroupSuspend => {
                let groups = self.groups().split_off(1);
                if !groups.is_empty() {
                    let rng = &mut self.chaos.roster.rng;
                    let group = groups[rng.below(groups.len() as u64) as usize];
                    let away = rng.between(self.plan.tick_us, 8 * self.plan.election_us());
                    self.propose_root_after(1, fault, in_phase(group, Phase::Suspended));
                    self.propose_root_after(away, fault, in_phase(group, Phase::Serving));
                }
            }
            Fault::GroupHistory => return A::inject(self, Act::Members { fault, draw }),
            Fault::RollingRestart => self.rolling_restart(),
            Fault::RemovedReturns => self.removed_returns(),
            other => unreachable!("{} is not a membership fault", other.name()),
        }
        Ok(())
    }

    /// Requests a joint configuration that the cluster does not leave automatically.
    pub(super) fn enter_joint(&mut self, draw: u64) {
        self.chaos.roster.rng = Prng::new(draw);
        let Some(old) = self.random_member() else { return };
        let Some((peer_urls, unix_seconds, id)) = self.newcomer() else { return };
        let changes = vec![
            MembershipChange::Add { peer_urls, learner: false, unix_seconds },
            MembershipChange::Remove { id: old },
        ];
        let steps = vec![(ConfChangeKind::AddVoter, id), (ConfChangeKind::Remove, old)];
        let change = MembershipChange::Joint { changes, auto_leave: false };
        let conf = ConfChange { changes: steps, joint: true, ..ConfChange::default() };
        self.request_change(Fault::JointLoss, change, conf);
    }

    pub(super) fn request_single_change(
        &mut self,
        fault: Fault,
        draw: u64,
        change: MembershipChange,
        kind: ConfChangeKind,
        id: NodeId,
    ) {
        self.chaos.roster.rng = Prng::new(draw);
        self.request_change(fault, change, one(kind, id));
    }

    pub(super) fn add_newcomer(&mut self, fault: Fault, draw: u64) {
        self.chaos.roster.rng = Prng::new(draw);
        self.add(fault, false);
    }

    /// Picks a random member, preferring one that is gone.
    fn random_member(&mut self) -> Option<NodeId> {
        let ids: Vec<NodeId> = self.chaos.roster.root.members.keys().copied().collect();
        let draw = self.chaos.roster.rng.next_u64();
        let dead = |id: &&NodeId| {
            self.index_of(self.cluster, **id).is_some_and(|m| self.slots[m].is_gone())
        };
        let first_dead = ids.iter().find(dead).copied().filter(|_| draw >> 40 & 1 == 0);
        first_dead.or_else(|| ids.get((draw % ids.len().max(1) as u64) as usize).copied())
    }

    /// Generates the identity of a member to add, as (peer URLs, timestamp in seconds, member ID).
    /// As in etcd, the ID is derived from the other two. Returns `None` if the run may have no more
    /// members.
    fn newcomer(&mut self) -> Option<(Vec<String>, u64, NodeId)> {
        let slots = self.slots.len();
        let all_taken =
            slots >= MEMBERS_MAX || slots + self.chaos.roster.expected.len() >= SLOTS_MAX;
        if all_taken || self.chaos.roster.wanted().voters.len() >= VOTERS_MAX {
            return None;
        }
        self.chaos.roster.urls += 1;
        let urls = vec![format!("http://sim-{}:2380", self.chaos.roster.urls)];
        let seconds = self.now_us / SECOND;
        let id = member_id(&urls, "", Some(seconds));
        Some((urls, seconds, id))
    }

    fn add(&mut self, fault: Fault, learner: bool) {
        let Some((peer_urls, unix_seconds, id)) = self.newcomer() else { return };
        let kind = if learner { ConfChangeKind::AddLearner } else { ConfChangeKind::AddVoter };
        let change = MembershipChange::Add { peer_urls, learner, unix_seconds };
        self.request_change(fault, change, one(kind, id));
    }

    fn promote(&mut self) {
        let learner = self.chaos.roster.root.members.values().find(|member| member.is_learner);
        if let Some(id) = learner.map(|member| member.id) {
            let change = MembershipChange::Promote { id };
            self.request_change(Fault::Promote, change, one(ConfChangeKind::AddVoter, id));
        }
    }

    /// Asks for a learner of the healed cluster to be promoted once it is ready, and restarts a member.
    /// The request must survive that.
    pub fn promote_automatically(&mut self) -> Checked {
        let (root, mut rng) = (self.chaos.roster.root.clone(), self.plan.stream("auto-promotion"));
        let learner = root.members.values().find(|member| member.is_learner);
        let is_up =
            |id| self.index_of(self.cluster, id).is_some_and(|m| self.slots[m].live.is_some());
        let is_sound = root.members.keys().copied().all(is_up)
            && self.slots.iter().all(|slot| slot.damaged.is_none());
        let Some(id) =
            learner.map(|it| it.id).filter(|_| is_sound && root.version >= ClusterVersion::V3)
        else {
            return Ok(());
        };
        let waited = self.wait(Some(GroupId::ROOT), &mut |w, progress| {
            if progress.is_new_round() && !w.chaos.roster.promotions.contains(&id) {
                w.propose_root_after(1, Fault::Promote, ClusterCommand::PromoteWhenReady { id });
            }
            Ok(w.chaos.roster.promotions.contains(&id))
        })?;
        waited.or_fail(rule!("no-service"), "the request to promote a learner to commit")?;
        let up = self.up();
        self.restart_idle_member(up[rng.below(up.len() as u64) as usize])?;
        let is_voter =
            |w: &World<A>| w.chaos.roster.root.members.get(&id).is_none_or(|it| !it.is_learner);
        let goal = format!("the learner {id} to be promoted automatically");
        self.wait_for(rule!("not-converged"), &goal, is_voter)?;
        self.report.faults.mattered(Fault::Promote);
        self.wait_for_stable_placement()?;
        self.settle()
    }

    /// Requests a joint change, which replaces one member or combines random changes.
    fn joint(&mut self, fault: Fault) {
        // Leave any current joint configuration first.
        if self.checkers.safety.confs.newest(GroupId::ROOT).is_joint() {
            let change = MembershipChange::LeaveJoint;
            return self.request_change(fault, change, ConfChange::default());
        }
        let (mut changes, mut steps) = (Vec::new(), Vec::new());
        let draw = self.chaos.roster.rng.next_u64();
        let Some(old) = self.random_member() else { return };
        if fault == Fault::Replace || draw & 3 != 0 {
            let Some((peer_urls, unix_seconds, id)) = self.newcomer() else { return };
            changes.push(MembershipChange::Add { peer_urls, learner: false, unix_seconds });
            steps.push((ConfChangeKind::AddVoter, id));
        }
        let is_learner = self.chaos.roster.root.members[&old].is_learner;
        if fault == Fault::JointChange && draw & 4 != 0 && !is_learner {
            changes.push(MembershipChange::Demote { id: old });
            steps.push((ConfChangeKind::AddLearner, old));
        } else {
            changes.push(MembershipChange::Remove { id: old });
            steps.push((ConfChangeKind::Remove, old));
        }
        let mut members = self.chaos.roster.root.members.values();
        let learner = members.find(|m| m.is_learner && m.id != old).map(|m| m.id);
        if let Some(id) = learner.filter(|_| fault == Fault::JointChange) {
            changes.push(MembershipChange::Promote { id });
            steps.push((ConfChangeKind::AddVoter, id));
        }
        let auto_leave = fault == Fault::Replace || draw & 8 != 0;
        let change = MembershipChange::Joint { changes, auto_leave };
        let conf = ConfChange { changes: steps, joint: true, auto_leave, ..ConfChange::default() };
        self.request_change(fault, change, conf);
    }

    fn move_url(&mut self) {
        if let Some(id) = self.random_member() {
            self.chaos.roster.urls += 1;
            let peer_urls = vec![format!("http://sim-{}:2380", self.chaos.roster.urls)];
            let change = MembershipChange::UpdatePeerUrls { id, peer_urls };
            let learner = self.chaos.roster.root.members[&id].is_learner;
            let kind = if learner { ConfChangeKind::AddLearner } else { ConfChangeKind::AddVoter };
            self.request_change(Fault::MoveUrl, change, one(kind, id));
        }
    }

    /// In runs with crashes, sometimes crashes a follower of the group, so that it needs a Raft
    /// snapshot when it restarts. Returns the approximate time until the restart, or 0.
    fn maybe_crash_follower(&mut self, group: GroupId) -> u64 {
        let draw = self.chaos.roster.rng.next_u64();
        let others: Vec<usize> =
            self.up().into_iter().filter(|m| self.leader_of(group) != Some(*m)).collect();
        if !self.plan.on(Fault::Crash) || others.is_empty() || draw & 1 == 0 {
            return 0;
        }
        let m = others[(draw >> 32) as usize % others.len()];
        let away = self.chaos.roster.rng.between(4, 20) * self.plan.tick_us;
        self.crash(m, away, Fault::Crash);
        away + self.chaos.roster.rng.below(4 * self.plan.tick_us)
    }

    /// Resumes all suspended keyspaces once the faults are healed, and waits until each keyspace is
    /// serving. A keyspace may end up destroyed instead, because an earlier request to destroy it
    /// can still commit.
    pub fn resume_keyspaces(&mut self) -> Checked {
        let fired = &self.report.faults.0;
        if ![Fault::GroupSuspend, Fault::GroupDestroy].iter().any(|fault| fired.contains_key(fault))
        {
            return Ok(());
        }
        self.await_cluster_commands()?;
        let mut away = Vec::new();
        let waited = self.wait(None, &mut |w, progress| {
            let listed = &w.chaos.roster.root.catalogue.groups;
            let phases = listed.iter().map(|(group, listed)| (*group, listed.keyspace.phase));
            away = phases.filter(|(_, phase)| *phase != Phase::Serving).collect();
            for &(group, phase) in &away {
                if phase == Phase::Suspended && progress.is_new_round() {
                    w.propose_root_after(1, Fault::GroupSuspend, in_phase(group, Phase::Serving));
                }
            }
            Ok(away.is_empty())
        })?;
        waited.or_fail(rule!("no-service"), &format!("the keyspaces {away:?} to serve again"))
    }

    /// Waits until each of the nemesis' cluster commands is applied, or can no longer commit.
    fn await_cluster_commands(&mut self) -> Checked {
        self.wait_for(rule!("no-service"), "the responses to the cluster commands", |w| {
            let mut receivers = w.chaos.roster.proposals.values();
            receivers.all(|&(m, p)| {
                let slot = &w.slots[m];
                // `core-only` pauses a member until its check ends. The next check waits for it.
                slot.live.is_none() || slot.process != p || slot.paused_until_us == u64::MAX
            })
        })?;
        // A command that has timed out may be on its way to the leader, or in a log. Once it has
        // arrived, a later write either commits or replaces it.
        self.run_until(self.net.busy_until_us().max(self.now_us))?;
        self.check_serves(GroupId::ROOT, Probe::Write("service"), None)?;
        self.check_serves(GroupId::ROOT, Probe::Read, None)
    }

    pub fn propose_root_after(&mut self, delay: u64, fault: Fault, command: ClusterCommand) {
        let up = self.up();
        if up.is_empty() {
            return;
        }
        self.report.faults.fired(fault);
        let m = up[self.chaos.roster.rng.below(up.len() as u64) as usize];
        self.chaos.roster.tokens += 1;
        let token = Token(self.chaos.roster.tokens);
        self.note(|| format!("{m} is asked to propose {command:?}"));
        self.chaos.roster.proposals.insert(token.0, (m, self.slots[m].process));
        self.deliver_after(delay, m, Action::ProposeCluster { token, command });
    }

    /// Gracefully stops and restarts every member, one after the other.
    fn rolling_restart(&mut self) {
        self.report.faults.fired(Fault::RollingRestart);
        let gap = self.plan.election_us() * 2;
        for (i, m) in self.up().into_iter().enumerate() {
            self.slots[m].rolling = true;
            self.deliver_after(1 + gap * i as u64, m, Action::Stop);
            self.chaos.last_stop_us = self.chaos.last_stop_us.max(self.now_us + 1 + gap * i as u64);
        }
    }

    /// Restarts a removed member on its old disk.
    fn removed_returns(&mut self) {
        let gone = |m: &usize| self.slots[*m].condition == Condition::Gone(Gone::Removed);
        let Some(m) = (0..self.slots.len()).find(gone) else { return };
        self.report.faults.fired(Fault::RemovedReturns);
        self.note(|| format!("{m} is restarted after its removal"));
        self.slots[m].condition = Condition::Down;
        self.schedule_restart(m, self.now_us);
    }
}

/// Returns the voters of `conf` without the members that `change` removes.
fn without(conf: &ConfState, change: &ConfChange) -> ConfState {
    let goes = |id: &NodeId| change.changes.contains(&(ConfChangeKind::Remove, *id));
    let mut voters = conf.voters.clone();
    voters.retain(|id| !goes(id));
    ConfState::of_voters(voters)
}

fn in_phase(group: GroupId, phase: Phase) -> ClusterCommand {
    ClusterCommand::ChangeGroup { group, quota_bytes: None, phase: Some(phase) }
}

fn one(kind: ConfChangeKind, id: NodeId) -> ConfChange {
    ConfChange { changes: vec![(kind, id)], ..ConfChange::default() }
}

/// The errors after which a change may still commit.
const UNKNOWN_OUTCOMES: [Error; 7] = {
    use Error::*;
    [Timeout, TimeoutLeaderFail, TimeoutConnectionLost, Stopped, NoLeader, NotLeader, LeaderChanged]
};
