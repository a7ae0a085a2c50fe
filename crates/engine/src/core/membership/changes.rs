//! Validates and proposes membership changes on the root group's leader. A follower forwards its
//! requests there.

use crate::cluster::change::{RootChange, decode_context, encode_context};
use crate::cluster::membership::{Health, MembershipChange, check_change, check_learners};
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::core::hash_check::RESEND_MS;
use crate::multiraft::wire::NodeMessage;
use crate::types::{ClusterCommand, ConfChange, Error, GroupId, LogIndex, NodeId, RequestId, Term};
use quorate_raft::probes::probe;
use quorate_raft::{Dropped, Input};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of waiting membership changes. More would only time out.
const WAITING_CONFS_MAX: usize = 64;

/// A validated change that is waiting for another one to be applied.
#[derive(Debug)]
struct WaitingConf {
    id: RequestId,
    change: RootChange,
    until_ms: u64,
}

/// The member that waits for a change, its request, and the stamp of this attempt.
#[derive(Clone, Copy, Debug)]
struct Requester {
    from: NodeId,
    id: RequestId,
    stamp: Term,
}

/// A request that is validated again once `index` is applied, or at `until_ms`.
#[derive(Debug)]
struct Doubtful {
    requester: Requester,
    change: MembershipChange,
    index: LogIndex,
    until_ms: u64,
}

/// The state of this member's latest linearizable read of the membership.
#[derive(Clone, Copy, Debug, Default)]
enum MembershipRead {
    #[default]
    None,
    UnderWay,
    /// A read that began at this time has completed. This member has therefore applied every
    /// membership change that was committed before then.
    AsOf(u64),
}

/// The membership requests that this member is working on.
#[derive(Debug, Default)]
pub struct Membership {
    confs_waiting: VecDeque<WaitingConf>,
    /// Changes that look invalid, but may not be once this leader has applied its log.
    doubtful: Vec<Doubtful>,
    /// The requests that were valid when they arrived, and until when they may still be refused.
    admitted: VecDeque<(Requester, u64)>,
    /// Whether this process has seen a proposal to create a group.
    has_seen_creation: bool,
    read: MembershipRead,
    /// Until when each member counts as having a replica that differs from the others.
    differs_until_ms: BTreeMap<NodeId, u64>,
}

impl Membership {
    /// Records a cluster command that may be appended to the root group's log.
    pub fn note_proposal(&mut self, command: &ClusterCommand) {
        self.has_seen_creation |= command.creates_group();
    }

    pub fn note_differing(&mut self, facts: &Facts, member: NodeId) {
        self.differs_until_ms.retain(|_, until_ms| facts.now_ms < *until_ms);
        if facts.cluster.members.contains_key(&member) {
            self.differs_until_ms.insert(member, facts.now_ms + 3 * RESEND_MS);
        }
    }

    /// Asserts that no change is waiting beyond its deadline.
    pub fn check_deadlines(&self, now_ms: u64) {
        let is_late = |waiting: &WaitingConf| now_ms >= waiting.until_ms;
        assert!(!self.confs_waiting.iter().any(is_late), "a change waits beyond its deadline");
    }

    /// Returns whether this member's copy of the membership is known to be at least as new as the
    /// copies that the group's previous leaders used.
    ///
    /// A member can lead a non-root group while it lags in the root group. With its stale
    /// membership it would undo the previous leaders' configuration changes, and could hand the
    /// group to voters that no longer exist.
    pub fn is_current_for(&self, group: &GroupState) -> bool {
        matches!(self.read, MembershipRead::AsOf(at_ms) if at_ms > group.led_since_ms)
    }

    /// Returns whether a linearizable read of the membership is to begin, because none is under way.
    pub fn begin_read(&mut self) -> bool {
        if let MembershipRead::UnderWay = self.read {
            return false;
        }
        probe("raft/conf-change-waits-for-membership");
        self.read = MembershipRead::UnderWay;
        true
    }

    /// Records the end of that read. `start_ms` is when it began, or `None` if it failed.
    pub fn on_read_ended(&mut self, start_ms: Option<u64>) {
        self.read = start_ms.map_or(MembershipRead::None, MembershipRead::AsOf);
    }

    /// Handles the request `id` of member `from`. `change` is `None` if it could not be decoded.
    pub fn on_request(
        &mut self,
        facts: &Facts,
        root: &GroupState,
        (from, id, stamp): (NodeId, RequestId, Term),
        change: Option<MembershipChange>,
        out: &mut Decisions,
    ) {
        let requester = Requester { from, id, stamp };
        match change {
            Some(change) => self.handle(facts, root, requester, change, true, out),
            None => requester.refuse(Error::BadMemberUrls, out),
        }
    }

    /// Proposes or refuses a change.
    ///
    /// A follower may have applied and acknowledged a change that this leader has yet to apply, such
    /// as the removal that frees a URL. With `may_wait`, a refusal therefore waits for that.
    fn handle(
        &mut self,
        facts: &Facts,
        root: &GroupState,
        requester: Requester,
        change: MembershipChange,
        may_wait: bool,
        out: &mut Decisions,
    ) {
        let leads_in_term = root.leads() && root.soft.term == requester.stamp;
        if requester.stamp != Term::ZERO && !leads_in_term {
            // The requester resends it to the next leader.
            return;
        }
        if !root.leads() {
            return requester.refuse(Error::NotLeader, out);
        }

        let error = match self.validate(facts, requester.id, change.clone()) {
            Ok(valid) => {
                self.admit(facts, requester);
                return self.propose(facts, root, requester.id, valid, out);
            }
            Err(error) => error,
        };

        let index = facts.replica(GroupId::ROOT).last();
        if may_wait && root.applied < index && self.doubtful.len() < WAITING_CONFS_MAX {
            let until_ms = facts.now_ms + facts.election_ms();
            self.doubtful.push(Doubtful { requester, change, index, until_ms });
        } else {
            requester.refuse(error, out);
        }
    }

    fn admit(&mut self, facts: &Facts, requester: Requester) {
        if self.admitted.len() > WAITING_CONFS_MAX {
            self.admitted.pop_front();
        }
        self.admitted.push_back((requester, facts.now_ms + facts.config.request_ms()));
    }

    /// Refuses a change that has become invalid before it could be appended.
    fn refuse_admitted(&self, facts: &Facts, id: RequestId, error: Error, out: &mut Decisions) {
        if id.origin == facts.config.origin {
            return out.push(Decision::FailRequest { seq: id.seq, error });
        }

        if let Some((requester, _)) = self.admitted.iter().rfind(|(it, _)| it.id == id) {
            requester.refuse(error, out);
        }
    }

    /// Forgets the waiting changes when a leadership ends. None may enter the log in a later term.
    pub fn on_deposed(&mut self) {
        self.confs_waiting.clear();
        self.admitted.clear();
    }

    fn validate(
        &self,
        facts: &Facts,
        id: RequestId,
        change: MembershipChange,
    ) -> Result<RootChange, Error> {
        let health = health(facts, &change);
        let mut change = check_change(&facts.cluster, change, &health)?;
        if health.strict {
            self.check_replicas(facts, &change, &health)?;
        }

        if self.must_depart(facts, &change) {
            if health.strict && !groups_survive(facts, &change.removes(), &health) {
                return Err(Error::Unhealthy);
            }
            change = RootChange::Depart(Box::new(change));
        }

        // A committed entry that exceeds the decoder's limits would stop every member.
        if decode_context(&encode_context(id, &change)).is_none() {
            return Err(Error::BadMemberUrls);
        }
        Ok(change)
    }

    /// Refuses to give a vote to a wrong or unsynced replica, or to take the majority from the right ones.
    fn check_replicas(
        &self,
        facts: &Facts,
        change: &RootChange,
        health: &Health,
    ) -> Result<(), Error> {
        let differs =
            |id: &NodeId| self.differs_until_ms.get(id).is_some_and(|at_ms| facts.now_ms < *at_ms);
        let is_unsynced = |id: &NodeId| facts.verdicts.unsynced.contains(id);
        if matches!(change, RootChange::Promote(id) if differs(id) || is_unsynced(id)) {
            return Err(Error::LearnerNotReady);
        }

        let removed = change.removes();
        let voters = facts.cluster.voters().map(|member| member.id);
        let (leaving, staying): (Vec<_>, Vec<_>) = voters.partition(|id| removed.contains(id));
        let drops_right = leaving.iter().any(|id| health.up.contains(id) && !differs(id));
        let wrong = staying.iter().filter(|id| differs(id)).count();
        if drops_right && wrong > 0 && 2 * wrong >= staying.len() {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    /// Returns whether `change` removes members that must first leave the non-root groups.
    ///
    /// A non-root group counts as soon as its creation is proposed. Otherwise the new group could
    /// depend on a member that is removed right after the creation is applied. This leader has seen
    /// every creation proposed in its own term (`has_seen_creation`). Creations from earlier terms
    /// are applied before Raft accepts any configuration change.
    fn must_depart(&self, facts: &Facts, change: &RootChange) -> bool {
        let may_have_groups = !facts.cluster.catalogue.groups.is_empty() || self.has_seen_creation;
        may_have_groups && !matches!(change, RootChange::Depart(_)) && !change.removes().is_empty()
    }

    fn propose(
        &mut self,
        facts: &Facts,
        root: &GroupState,
        id: RequestId,
        mut change: RootChange,
        out: &mut Decisions,
    ) {
        // The first non-root group may have been created while this change was waiting.
        if self.must_depart(facts, &change) {
            change = RootChange::Depart(Box::new(change));
        }

        let leaves_joint = change == RootChange::LeaveJoint;
        if leaves_joint && !root.conf.is_joint() {
            return self.refuse_admitted(facts, id, Error::NotEnoughStarted, out);
        }

        let waits_for_joint = root.conf.is_joint() && !leaves_joint;
        let waits_for_departure =
            matches!(change, RootChange::Depart(_)) && facts.cluster.departing.is_some();
        if waits_for_joint || waits_for_departure {
            return self.wait_to_propose(facts, id, change);
        }

        let conf = change.conf_change(id, &*facts.cluster);
        out.step(GroupId::ROOT, Input::ProposeConfChange(conf));
    }

    /// Queues a membership change until the one in progress is applied. If the queue is full, the
    /// change is dropped and its request times out.
    fn wait_to_propose(&mut self, facts: &Facts, id: RequestId, change: RootChange) {
        if self.confs_waiting.len() < WAITING_CONFS_MAX {
            let until_ms = facts.now_ms + facts.config.request_ms();
            self.confs_waiting.push_back(WaitingConf { id, change, until_ms });
        }
    }

    /// Handles a change that the root group's Raft replica dropped. If the cause is temporary, this
    /// member retries for as long as it leads.
    pub fn on_dropped(
        &mut self,
        facts: &Facts,
        dropped: &ConfChange,
        reason: Dropped,
        out: &mut Decisions,
    ) {
        let Some((id, change)) = decode_context(&dropped.context) else { return };

        // The change that completes a removal is proposed on every tick until it is applied.
        if facts.cluster.departing.as_ref().is_some_and(|(_, departure)| *departure == change) {
            return;
        }

        match reason {
            Dropped::ConfPending | Dropped::Transferring => self.wait_to_propose(facts, id, change),
            Dropped::ConfInvalid => self.refuse_admitted(facts, id, Error::MemberNotFound, out),
            _ => {}
        }
    }

    /// Takes up the changes that have waited.
    pub fn tick(&mut self, facts: &Facts, root: &GroupState, out: &mut Decisions) {
        let is_due = |it: &mut Doubtful| root.applied >= it.index || facts.now_ms >= it.until_ms;
        for doubtful in Vec::from_iter(self.doubtful.extract_if(.., is_due)) {
            self.handle(facts, root, doubtful.requester, doubtful.change, false, out);
        }

        self.admitted.retain(|(_, until_ms)| facts.now_ms < *until_ms);
        self.confs_waiting.retain(|waiting| facts.now_ms < waiting.until_ms);
        let Some(WaitingConf { id, change, .. }) = self.confs_waiting.pop_front() else { return };

        // Another change was applied while this one waited, and may have made it invalid.
        let cluster = &facts.cluster;
        let checked = cluster.check(&change);
        match checked.and_then(|()| check_learners(cluster, &change, facts.config.learners_max)) {
            Ok(()) => self.propose(facts, root, id, change, out),
            Err(error) => self.refuse_admitted(facts, id, error, out),
        }
    }
}

impl Requester {
    fn refuse(self, error: Error, out: &mut Decisions) {
        let message = NodeMessage::MembershipRefused { id: self.id, error };
        out.push(Decision::SendMembership { to: self.from, stamp: self.stamp, message });
    }
}

/// Returns whether the non-root groups keep their quorums while `removed` leave. They leave before any
/// replacement joins, so a majority of the voters that stay must be healthy.
fn groups_survive(facts: &Facts, removed: &BTreeSet<NodeId>, health: &Health) -> bool {
    let voters = facts.cluster.voters().map(|member| member.id);
    let staying: Vec<NodeId> = voters.filter(|id| !removed.contains(id)).collect();
    let healthy = staying.iter().filter(|id| health.connected.contains(id)).count();

    let mut placements = facts.cluster.catalogue.placements();
    let is_blocked = placements.any(|(_, placement)| placement.blocks_removal(removed, &health.up));
    healthy > staying.len() / 2 && !is_blocked
}

fn health(facts: &Facts, change: &MembershipChange) -> Health {
    let mut up = BTreeSet::from([facts.node()]);
    let mut connected = up.clone();
    for &peer in facts.cluster.members.keys() {
        let Some(since_ms) = facts.peers.connected_since(peer) else { continue };
        up.insert(peer);
        if facts.now_ms >= since_ms + facts.config.healthy_ms {
            connected.insert(peer);
        }
    }

    // To the quorum, a member that syncs nothing is as good as down. A new learner, which may be meant to
    // replace it, leaves the quorum alone.
    if !matches!(change, MembershipChange::Add { learner: true, .. }) {
        up.retain(|id| !facts.verdicts.unsynced.contains(id));
        connected.retain(|id| up.contains(id));
    }

    let status = facts.status(GroupId::ROOT).unwrap_or_default();
    Health {
        strict: facts.config.strict_reconfig,
        learners_max: facts.config.learners_max,
        connected,
        up,
        matched: status.progress.iter().map(|peer| (peer.id, peer.matched.0)).collect(),
        leader_matched: status.last.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{
        ME, MEMBERS, add_follower, assert_decided, cluster_mut, facts, root_led_by,
    };

    const REMOVAL: MembershipChange = MembershipChange::Remove { id: MEMBERS[2] };

    /// The leader of the root group, whose peers have been connected for long enough to be healthy.
    struct Leader {
        facts: Facts,
        root: GroupState,
        membership: Membership,
        out: Decisions,
    }

    impl Leader {
        fn new() -> Leader {
            let mut facts = facts();
            facts.now_ms = facts.config.healthy_ms;
            let root = root_led_by(ME);
            Leader { facts, root, membership: Membership::default(), out: Decisions::default() }
        }

        fn id(&self) -> RequestId {
            RequestId { origin: self.facts.config.origin, seq: 9 }
        }

        fn request_in(&mut self, stamp: Term, change: MembershipChange) {
            let requester = (ME, self.id(), stamp);
            self.membership.on_request(
                &self.facts,
                &self.root,
                requester,
                Some(change),
                &mut self.out,
            );
        }

        fn request(&mut self, change: MembershipChange) {
            self.request_in(Term::ZERO, change);
        }

        /// Lets Raft drop the removal of member 3, because another change is not applied yet.
        fn drop_removal(&mut self) {
            let conf = RootChange::Remove(MEMBERS[2]).conf_change(self.id(), &*self.facts.cluster);
            self.membership.on_dropped(&self.facts, &conf, Dropped::ConfPending, &mut self.out);
        }

        fn tick(&mut self) {
            self.membership.tick(&self.facts, &self.root, &mut self.out);
        }

        /// Returns the change that was proposed or the error that was sent, if either was.
        fn outcome(&mut self) -> Option<Result<RootChange, Error>> {
            match &self.out.take()[..] {
                [] => None,
                [Decision::Step(GroupId::ROOT, Input::ProposeConfChange(conf))] => {
                    Some(Ok(decode_context(&conf.context).unwrap().1))
                }
                [
                    Decision::SendMembership {
                        message: NodeMessage::MembershipRefused { error, .. },
                        ..
                    },
                ] => Some(Err(error.clone())),
                other => panic!("decided {other:?}"),
            }
        }
    }

    fn creation() -> ClusterCommand {
        ClusterCommand::CreateGroup { name: "shop".into(), quota_bytes: 0 }
    }

    #[test]
    fn a_stamped_request_is_handled_only_by_the_leader_of_its_term() {
        let mut leader = Leader::new();
        leader.root.soft.term = Term(5);
        leader.request_in(Term(4), REMOVAL);
        assert_eq!(leader.outcome(), None);
        leader.request_in(Term(5), REMOVAL);
        assert_eq!(leader.outcome(), Some(Ok(RootChange::Remove(MEMBERS[2]))));

        leader.root = root_led_by(MEMBERS[1]);
        leader.root.soft.term = Term(5);
        leader.request_in(Term(5), REMOVAL);
        assert_eq!(leader.outcome(), None, "the requester resends it");
        leader.request(REMOVAL);
        assert_eq!(leader.outcome(), Some(Err(Error::NotLeader)), "nobody resends it");
    }

    #[test]
    fn a_removal_begins_with_a_departure_as_soon_as_a_group_is_proposed() {
        let mut leader = Leader::new();
        leader.membership.note_proposal(&creation());
        leader.request(REMOVAL);

        let departure = RootChange::Depart(Box::new(RootChange::Remove(MEMBERS[2])));
        assert_eq!(leader.outcome(), Some(Ok(departure)));
    }

    #[test]
    fn a_departure_needs_a_healthy_majority_of_the_voters_that_stay() {
        let mut leader = Leader::new();
        leader.membership.note_proposal(&creation());
        let now_ms = leader.facts.now_ms;
        for peer in leader.facts.other_members() {
            leader.facts.peers.set_connected(peer, false, now_ms);
        }

        leader.facts.peers.set_connected(MEMBERS[1], true, now_ms);
        leader.request(REMOVAL);
        assert_eq!(leader.outcome(), Some(Err(Error::Unhealthy)), "it has only just connected");

        leader.facts.now_ms += leader.facts.config.healthy_ms;
        leader.request(REMOVAL);
        assert!(matches!(leader.outcome(), Some(Ok(RootChange::Depart(_)))));
    }

    #[test]
    fn a_change_that_looks_invalid_is_checked_again_once_the_log_is_applied() {
        let mut leader = Leader::new();
        add_follower(&mut leader.facts, GroupId::ROOT, 5);
        leader.root.applied = LogIndex(4);
        let peer_urls = vec!["http://c:2380".to_string()];
        let members = &mut cluster_mut(&mut leader.facts).members;
        members.get_mut(&MEMBERS[2]).unwrap().peer_urls = peer_urls.clone();

        leader.request(MembershipChange::Add { peer_urls, learner: true, unix_seconds: 1 });
        leader.tick();
        assert_eq!(leader.outcome(), None);

        // The last entry removes the member that had the URL.
        cluster_mut(&mut leader.facts).members.remove(&MEMBERS[2]);
        leader.root.applied = LogIndex(5);
        leader.tick();
        assert!(matches!(leader.outcome(), Some(Ok(RootChange::Add(_)))));
    }

    #[test]
    fn a_refusal_waits_for_the_log_no_longer_than_an_election_timeout() {
        let mut leader = Leader::new();
        add_follower(&mut leader.facts, GroupId::ROOT, 5);
        leader.request(MembershipChange::Remove { id: NodeId(9) });
        assert_eq!(leader.outcome(), None);

        leader.facts.now_ms += leader.facts.election_ms();
        leader.tick();
        assert_eq!(leader.outcome(), Some(Err(Error::MemberNotFound)));
    }

    #[test]
    fn a_change_waits_until_the_joint_configuration_is_left() {
        let mut leader = Leader::new();
        leader.root.conf.voters_outgoing = MEMBERS.to_vec();
        leader.request(REMOVAL);
        leader.tick();
        assert_eq!(leader.outcome(), None);

        leader.root.conf.voters_outgoing.clear();
        leader.tick();
        assert_eq!(leader.outcome(), Some(Ok(RootChange::Remove(MEMBERS[2]))));
    }

    #[test]
    fn a_change_that_has_waited_is_proposed_only_if_it_is_still_valid() {
        let mut leader = Leader::new();
        leader.drop_removal();
        leader.tick();
        assert_eq!(leader.outcome(), Some(Ok(RootChange::Remove(MEMBERS[2]))));

        leader.drop_removal();
        cluster_mut(&mut leader.facts).members.remove(&MEMBERS[2]);
        leader.tick();
        assert_decided!(
            leader.out,
            [Decision::FailRequest { seq: 9, error: Error::MemberNotFound }]
        );
    }

    #[test]
    fn a_follower_learns_that_its_change_has_become_invalid() {
        let mut leader = Leader::new();
        let id = RequestId { origin: leader.facts.config.origin + 1, seq: 9 };
        let Leader { facts, root, membership, out } = &mut leader;
        membership.on_request(facts, root, (MEMBERS[1], id, Term::ZERO), Some(REMOVAL), out);
        assert_eq!(leader.outcome(), Some(Ok(RootChange::Remove(MEMBERS[2]))));

        // Another removal of the same member is in the log already.
        let conf = RootChange::Remove(MEMBERS[2]).conf_change(id, &*leader.facts.cluster);
        leader.membership.on_dropped(&leader.facts, &conf, Dropped::ConfPending, &mut leader.out);
        cluster_mut(&mut leader.facts).members.remove(&MEMBERS[2]);

        leader.tick();
        assert_eq!(leader.outcome(), Some(Err(Error::MemberNotFound)));
    }

    #[test]
    fn a_waiting_change_outlives_neither_the_leadership_nor_its_request() {
        let mut leader = Leader::new();
        leader.drop_removal();
        leader.membership.on_deposed();
        leader.tick();
        assert_eq!(leader.outcome(), None);

        leader.drop_removal();
        leader.facts.now_ms += leader.facts.config.request_ms();
        leader.tick();
        assert_eq!(leader.outcome(), None);
    }

    #[test]
    fn only_a_read_that_began_after_the_election_makes_the_membership_current() {
        let mut group = root_led_by(ME);
        group.led_since_ms = 100;
        let mut membership = Membership::default();

        for (start_ms, is_current) in [(Some(100), false), (None, false), (Some(101), true)] {
            assert!(membership.begin_read());
            assert!(!membership.begin_read(), "one is under way");
            membership.on_read_ended(start_ms);
            assert_eq!(membership.is_current_for(&group), is_current, "{start_ms:?}");
        }
    }
}
