//! Listing and changing the members of a cluster, and finalizing an upgrade.

use super::Node;
use crate::cluster::membership::MembershipChange;
use crate::effects::action::{Action, AnswerOf};
use crate::managed::{Answer, Request};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterCommand, Member, Url};
use crate::{Error, GroupId, NodeId, RequestError, StateMachine};
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Returns the members, ordered by ID. The list is linearizable. A promoted member is listed as a learner
    /// until it votes in every group that is on all members.
    ///
    /// A member's `name` is its peer URL, or empty if it has not started yet. Its `incarnation`
    /// (the ID of its data directory) is always `None` here, because it is a secret with which
    /// members authenticate each other.
    pub async fn members(&self) -> Result<Vec<Member>, RequestError> {
        self.root.barrier().await?;
        let state = self.root.member.cluster_state();
        let unfinished = self.unfinished_promotions().await?;
        let listed = |member: &Member| Member {
            is_learner: member.is_learner || unfinished.contains_key(&member.id),
            ..without_secret(member)
        };
        Ok(state.members.values().map(listed).collect())
    }

    async fn unfinished_promotions(&self) -> Result<BTreeMap<NodeId, GroupId>, RequestError> {
        let mut confirmed = BTreeMap::new();
        loop {
            let ask = |token| Action::Extension(Request::Promotions { token });
            let AnswerOf::Extension(Answer::Promotions(found)) = self.root.request(ask).await?
            else {
                unreachable!("a request for the promotions has one answer")
            };
            if found.is_empty() || found == confirmed {
                return Ok(found);
            }
            // This member may just be behind in those groups. If it cannot catch up, its state stands.
            for group in found.values().map(|id| self.root.sibling(*id, "")) {
                if group.leader().is_some() && self.root.shared().is_current(group.id()) {
                    let _ = group.barrier().await;
                }
            }
            confirmed = found;
        }
    }

    /// Adds a learner, which replicates but does not vote, and returns its ID. Then start a process
    /// with this peer URL and an empty data directory, and [`promote`](Self::promote) it.
    ///
    /// A cluster has at most [`Config::learners_max`](crate::Config::learners_max) learners.
    pub async fn add_learner(&self, url: &str) -> Result<NodeId, RequestError> {
        self.add(url, true).await
    }

    /// Adds a voter, and returns its ID. The voter counts toward the quorum before it has started,
    /// so [`add_learner`](Self::add_learner) is safer: a one-member cluster that adds a voter with
    /// a wrong URL has lost its quorum.
    pub async fn add_voter(&self, url: &str) -> Result<NodeId, RequestError> {
        self.add(url, false).await
    }

    /// Makes a learner a voter, and waits until it votes in every group that is on all members. Fails
    /// with [`Error::LearnerNotReady`] until the learner has caught up in the default group.
    pub async fn promote(&self, id: NodeId) -> Result<(), RequestError> {
        self.root.barrier().await?;
        // Until it has registered, a promoted learner would be listed as a voter at once, like one that
        // `add_voter` has added.
        let is_unregistered = |member: &Member| member.is_learner && member.incarnation.is_none();
        if self.root.member.cluster_state().members.get(&id).is_some_and(is_unregistered) {
            return Err(Error::LearnerNotReady.into());
        }

        // An earlier call may have timed out while it waited.
        if !self.unfinished_promotions().await?.contains_key(&id) {
            self.change_membership(MembershipChange::Promote { id }).await?;
        }

        let mut backoff = self.root.backoff();
        while self.unfinished_promotions().await?.contains_key(&id) {
            if !backoff.wait().await? {
                return Err(RequestError::Unanswered(Error::Timeout));
            }
        }
        Ok(())
    }

    /// Has a learner promoted as soon as it has caught up in every group. The request is replicated,
    /// so it survives restarts, and this returns without waiting for the promotion.
    pub async fn promote_when_ready(&self, id: NodeId) -> Result<(), RequestError> {
        self.root.wait_for_cluster_version().await?;
        self.propose_cluster(ClusterCommand::PromoteWhenReady { id }).await
    }

    /// Removes a member permanently. Its replicas of groups from
    /// [`create_placed_group`](Self::create_placed_group) are first moved to other members. If the
    /// member is running, it exits with [`ExitError::Removed`](crate::ExitError::Removed).
    pub async fn remove_member(&self, id: NodeId) -> Result<(), RequestError> {
        self.change_membership(MembershipChange::Remove { id }).await.map(drop)
    }

    /// Changes a member's peer URL. Use it when the member moves to a new address and keeps its
    /// data directory.
    pub async fn set_member_url(&self, id: NodeId, url: &str) -> Result<(), RequestError> {
        let peer_urls = self.peer_urls(url)?;
        self.change_membership(MembershipChange::UpdatePeerUrls { id, peer_urls }).await.map(drop)
    }

    /// Raises the cluster version to the newest that this release of the engine supports, and
    /// returns that version. Every member must be running a release that supports it. Afterwards,
    /// no member can be rolled back to a release that does not.
    pub async fn finalize_upgrade(&self) -> Result<ClusterVersion, RequestError> {
        match self.root.request(|token| Action::FinalizeUpgrade { token }).await? {
            AnswerOf::Upgrade(status) => Ok(status.cluster_version),
            other => unreachable!("a request to finalize was answered with {other:?}"),
        }
    }

    async fn add(&self, url: &str, learner: bool) -> Result<NodeId, RequestError> {
        let peer_urls = self.peer_urls(url)?;

        // A new cluster raises its version at once only if it still has just its initial members.
        let member = &self.root.member;
        let root = self.root.member.cluster_state();
        if member.auto_finalize_upgrade
            && root.members.len() == 1
            && root.version == ClusterVersion::V1
        {
            self.root.wait_for_cluster_version().await?;
        }

        // `unix_seconds` is used only as input to the hash that becomes the new member's ID, so
        // pass a random number. With the real time, a URL that is added, removed and added again
        // within one second would get the removed member's ID.
        let unix_seconds = self.root.member.shared.io.entropy.u64();
        let added =
            self.change_membership(MembershipChange::Add { peer_urls, learner, unix_seconds });
        Ok(added.await?.expect("an addition is answered with the new member").id)
    }

    /// Converts `url` to a member's list of peer URLs. Fails if other members could not connect to
    /// `url`, or if its scheme does not match the cluster's use of TLS.
    fn peer_urls(&self, url: &str) -> Result<Vec<String>, Error> {
        let is_usable = |url: &Url| {
            super::config::check_reachable(url).is_ok()
                && url.scheme().is_secure() == self.root.member.uses_tls
        };
        let url = Url::parse(url).ok().filter(is_usable).ok_or(Error::BadMemberUrls)?;
        Ok(vec![url.to_string()])
    }

    async fn change_membership(
        &self,
        change: MembershipChange,
    ) -> Result<Option<Member>, RequestError> {
        match self.root.request(|token| Action::Membership { token, change }).await? {
            AnswerOf::Members { member, .. } => Ok(member),
            other => unreachable!("a membership change was answered with {other:?}"),
        }
    }
}

/// Returns a copy of `member` that an application can safely log or send to its clients. The copy
/// lacks the incarnation, the secret ID of the member's data directory.
pub(super) fn without_secret(member: &Member) -> Member {
    Member { incarnation: None, ..member.clone() }
}
