//! Writes, reads and leadership of one Raft group.

use super::RequestError;
use super::lifecycle::Handle;
use super::logger::Logger;
use crate::cluster::state::ClusterState;
use crate::core::action::{Action, Answer, AnswerOf, Token};
use crate::io::TaskKind;
use crate::runtime::shared::lock;
use crate::runtime::slots::GroupSlot;
use crate::types::Member;
use crate::{Error, GroupId, NodeId, StateMachine};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// Number of times that a linearizable read is retried after a leader change, before it fails.
const READ_RETRIES: usize = 3;

/// A handle to this member's replica of one group, from [`Node::group`](crate::Node::group).
///
/// It is cheap to clone and to keep. It does not keep an idle group in memory: the next request
/// loads an evicted group again.
pub struct Group<M: StateMachine> {
    pub(super) member: Arc<Handle<M>>,
    id: GroupId,
    name: Arc<str>,
}

impl<M> Group<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    pub(super) fn new(member: Arc<Handle<M>>, id: GroupId, name: &str) -> Group<M> {
        Group { member, id, name: name.into() }
    }

    /// Returns the group's ID, which is never reused in its cluster.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the group's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Replicates `command`, and returns the state machine's reply once a quorum has synced the
    /// command to disk and this member has applied it. A follower forwards it to the leader.
    ///
    /// One call applies the command at most once. If [`RequestError::is_outcome_unknown`] is true,
    /// or the future is dropped, the command may still be applied later.
    pub async fn propose(&self, command: M::Command) -> Result<M::Reply, RequestError> {
        self.check_hosted()?;
        match self.request(|token| Action::Propose { group: self.id, token, command }).await? {
            AnswerOf::Applied { response, .. } => Ok(response),
            other => unreachable!("a proposal was answered with {other:?}"),
        }
    }

    /// Returns a view for a linearizable read: it includes every command that any member had
    /// acknowledged before the call. This needs a quorum, but writes nothing to disk.
    pub async fn read(&self) -> Result<M::View, RequestError> {
        self.barrier().await?;
        Ok(self.load().await?.view())
    }

    /// Returns a view of this member's applied state, which may lack any number of recent commands.
    ///
    /// The view is never older than one that this member returned earlier, even before a crash. To
    /// ensure that, the call waits for a new or crashed replica to catch up, which needs a quorum.
    /// Once the replica has caught up, calls need no quorum.
    pub async fn stale_read(&self) -> Result<M::View, RequestError> {
        self.wait_current().await?;
        Ok(self.load().await?.view())
    }

    /// Returns the group's leader as far as this member knows, or `None` if it knows of none.
    pub fn leader(&self) -> Option<NodeId> {
        let shared = &self.member.shared;
        shared.leader(self.id).filter(|leader| !leader.is_none() && !shared.is_stopping())
    }

    /// Makes the voter `to` the group's leader. This member must be the current leader.
    ///
    /// The engine balances the leaders of named groups, and may later move such a leader again.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), RequestError> {
        self.check_hosted()?;
        self.request(|token| Action::Transfer { group: self.id, token, to }).await.map(drop)
    }

    /// Waits until this member has applied every command that was acknowledged before the call.
    pub(super) async fn barrier(&self) -> Result<(), RequestError> {
        self.check_hosted()?;
        let shared = &self.member.shared;
        // A sole replica has applied every command that it acknowledged, so it can skip the
        // read-index request. The root group never skips it, because callers also read that group's
        // membership and catalogue. The core may update those later than the state machine's view.
        if self.id != GroupId::ROOT
            && shared.is_current(self.id)
            && shared.slot(self.id).is_some_and(|it| it.status.alone.load(Ordering::Acquire))
        {
            return Ok(());
        }
        let mut retries = 0;
        loop {
            match self.request(|token| Action::Read { group: self.id, token }).await {
                Err(RequestError::Engine(Error::LeaderChanged)) if retries < READ_RETRIES => {
                    retries += 1;
                }
                result => return result.map(drop),
            }
        }
    }

    /// Waits until this replica has caught up, so that it cannot return an older state than this
    /// member has already served, even before a restart. Gives up after a few seconds.
    pub(super) async fn wait_current(&self) -> Result<(), RequestError> {
        self.check_hosted()?;
        let (shared, id) = (&self.member.shared, self.id);
        if shared.is_current(id) {
            return Ok(());
        }
        // Wait on the member's runtime, because the caller's executor may have no Tokio timers.
        let (sender, receiver) = oneshot::channel();
        let waiter = shared.clone();
        let wait = async move { drop(sender.send(waiter.wait_current(id).await)) };
        shared.io.tasks.spawn("wait-current", TaskKind::Shared, Box::pin(wait));
        match receiver.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(why)) if !shared.is_stopping() => {
                Err(RequestError::CatchingUp { group: why.group, has_leader: why.has_leader })
            }
            _ => Err(Error::Stopped.into()),
        }
    }

    /// Returns the group's state as the runtime shares it with readers. Loads the group first if it
    /// was evicted from memory.
    pub(super) async fn load(&self) -> Result<Arc<GroupSlot<Logger<M>>>, RequestError> {
        let slot = self.member.shared.load(self.id).await;
        // Check after loading, because the group may have left this member while it was being
        // loaded.
        self.check_hosted()?;
        Ok(slot.ok_or(Error::Stopped)?)
    }

    pub(super) async fn request(
        &self,
        action: impl FnOnce(Token) -> Action<M>,
    ) -> Result<Answer<M>, RequestError> {
        self.member.shared.request(None, action).await.map_err(|error| match error {
            Error::GroupElsewhere => self.not_hosted(&self.member.cluster_state()),
            error => error.into(),
        })
    }

    /// Fails if the member has stopped, or the group was deleted or is served by other members.
    fn check_hosted(&self) -> Result<(), RequestError> {
        let shared = &self.member.shared;
        if shared.is_stopping() {
            return Err(Error::Stopped.into());
        }
        if self.id == GroupId::ROOT {
            return Ok(());
        }
        let state = lock(&shared.root);
        let entry = state.catalogue.groups.get(&self.id).ok_or(Error::GroupNotFound)?;
        // Check `homes`, the list of members that serve the group. Having a replica is not enough:
        // while a group moves between members, a new member has a replica before it starts serving,
        // and an old member keeps its replica after it has stopped serving.
        match entry.placement.as_ref().is_none_or(|it| it.homes.contains(&shared.node)) {
            true => Ok(()),
            false => Err(self.not_hosted(&state)),
        }
    }

    fn not_hosted(&self, state: &ClusterState) -> RequestError {
        RequestError::NotHosted { group: self.name.to_string(), hosts: hosts(state, self.id) }
    }
}

/// Returns the members that serve `group`.
pub(super) fn hosts(state: &ClusterState, group: GroupId) -> Vec<Member> {
    let placement = state.catalogue.placement(group);
    let serves = |member: &&Member| placement.is_none_or(|it| it.homes.contains(&member.id));
    state.members.values().filter(serves).map(super::membership::without_secret).collect()
}

impl<M: StateMachine> Clone for Group<M> {
    fn clone(&self) -> Group<M> {
        Group { member: self.member.clone(), id: self.id, name: self.name.clone() }
    }
}

impl<M: StateMachine> fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Group({:?} on member {})", self.name, self.member.shared.node)
    }
}
