//! [`Node`], the interface through which an application runs one member of a cluster.
//!
//! This is a thin layer over `boot`, `runtime` and `managed`, and has no consensus logic. `identity` finds out
//! which member a process is, `lifecycle` starts and stops it, and the other files turn method
//! calls into requests to the core.

mod backup;
mod config;
mod connections;
mod counters;
mod diverged;
mod error;
mod forwarding;
mod frontend;
mod group;
mod identity;
mod import;
mod lifecycle;
mod link;
mod log;
mod membership;
mod metrics;
mod pins;
mod placement;
mod status;
mod turns;

pub use crate::node::group::watch::{Commands, Watch};
pub use config::{Config, PeerTls};
pub use connections::Connections;
pub use error::{ExitError, StartError};
pub use group::Group;
pub use status::{Damage, Status};

use crate::effects::action::{Action, AnswerOf};
use crate::io::biased_select;
use crate::managed::{MachineType, Request};
use crate::runtime::shared::ExitReason;
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::{ClusterCommand, ClusterId, Member, Phase};
use crate::{Error, GroupId, NodeId, RequestError, StateMachine, StorageError};
use lifecycle::Handle;
use serde::{Serialize, de::DeserializeOwned};
use std::fmt;
use std::sync::Arc;

/// One running member of a cluster that replicates the state machine `M`.
///
/// Every cluster has a default group, which [`propose`](Self::propose) and [`read`](Self::read)
/// use. [`create_group`](Self::create_group) adds more, each with its own log, leader and state.
///
/// A `Node` is cheap to clone. The member runs on its own threads, so the futures of its methods
/// work on any executor. Dropping the last `Node` and [`Group`] starts a graceful shutdown.
pub struct Node<M: StateMachine> {
    root: Group<M>,
}

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Starts the member whose data is in the configured data directory. If that directory is
    /// empty, the process becomes a new member: it either bootstraps a new cluster or joins a
    /// running one, as [`Config::new`] describes.
    ///
    /// This returns once the member listens for peers, without waiting for a quorum.
    ///
    /// # Panics
    ///
    /// Panics if [`StateMachine::open`] panics for the default group during the start. A later panic in
    /// that group aborts the process.
    pub async fn start(config: Config) -> Result<Node<M>, StartError> {
        let member = Handle::start(MachineType::of::<M>(), config.clone()).await?;
        Ok(Node::around(member, &config))
    }

    fn around(member: Handle, config: &Config) -> Node<M> {
        forwarding::serve::start(Group::<M>::root_of(Arc::new(member.for_own_tasks(config))));
        Node { root: Group::root_of(Arc::new(member)) }
    }

    /// Like `start`, but on a simulator's `io`, and with WAL segments of the given size.
    #[cfg(feature = "inside")]
    #[doc(hidden)]
    pub async fn start_on(
        io: crate::io::Io,
        config: Config,
        segment_bytes: u64,
    ) -> Result<Node<M>, StartError> {
        let member = Handle::start_on(MachineType::of::<M>(), io, config.clone(), segment_bytes);
        Ok(Node::around(member.await?, &config))
    }

    /// Returns this member's ID.
    pub fn id(&self) -> NodeId {
        self.root.member.shared.node
    }

    /// Returns the cluster's ID.
    pub fn cluster_id(&self) -> ClusterId {
        self.root.member.shared.cluster
    }

    /// Returns the handle of the default group.
    pub fn default_group(&self) -> &Group<M> {
        &self.root
    }

    /// Calls [`Group::propose`] on the default group.
    pub async fn propose(&self, command: M::Command) -> Result<M::Reply, RequestError> {
        self.root.propose(command).await
    }

    /// Calls [`Group::read`] on the default group.
    pub async fn read(&self) -> Result<M::View, RequestError> {
        self.root.read().await
    }

    /// Calls [`Group::stale_read`] on the default group.
    pub async fn stale_read(&self) -> Result<M::View, RequestError> {
        self.root.stale_read().await
    }

    /// Calls [`Group::leader`] on the default group.
    pub fn leader(&self) -> Option<NodeId> {
        self.root.leader()
    }

    /// Calls [`Group::transfer_leadership`] on the default group.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), RequestError> {
        self.root.transfer_leadership(to).await
    }

    /// Creates a group with a replica on every member, including members that are added later. Does
    /// nothing if the group exists with the same settings, so every member may call this.
    ///
    /// A name has 1 to 63 lowercase letters, digits and hyphens, and cannot start or end with a
    /// hyphen. `default` is reserved.
    pub async fn create_group(&self, name: &str) -> Result<(), RequestError> {
        let name = unreserved(name)?.to_string();
        self.root.settle_new_cluster().await?;
        self.propose_cluster(ClusterCommand::CreateGroup { name, quota_bytes: 0 }).await
    }

    /// Returns a handle to the group with this name, and loads the group if it was evicted from
    /// memory. Without [`ROUTING`](StateMachine::ROUTING), it fails with [`RequestError::NotHosted`] if the
    /// group's replicas are on other members.
    ///
    /// The lookup takes time linear in the number of groups, so keep the handle. It needs no quorum, and so
    /// can find a group that has just been deleted through another member.
    pub async fn group(&self, name: &str) -> Result<Group<M>, RequestError> {
        let group = self.look_up(name).await?;
        match group.load().await {
            Err(RequestError::NotHosted { .. }) if M::ROUTING.replies.is_some() => Ok(group),
            loaded => loaded.map(|_| group),
        }
    }

    async fn look_up(&self, name: &str) -> Result<Group<M>, RequestError> {
        let member = &self.root.member;
        self.root.wait_current().await?;
        let cluster = member.cluster_state();
        let is_loaded = |id: &GroupId| cluster.catalogue.phase(*id) != Phase::Loading;
        let id = match cluster.catalogue.find(name).filter(is_loaded) {
            Some(id) => id,
            // This member may not have applied the group's creation or the end of its import yet, so
            // look the name up again with a linearizable read.
            None => self.find_group(name).await?,
        };
        Ok(self.root.sibling(id, name))
    }

    /// Returns the names of all groups except the default one, in order of creation. The list is
    /// linearizable.
    pub async fn groups(&self) -> Result<Vec<String>, RequestError> {
        self.root.barrier().await?;
        let state = self.root.member.cluster_state();
        let listed = state.catalogue.groups.iter();
        let listed = listed.filter(|(id, _)| !state.catalogue.is_replacement(**id));
        Ok(listed.map(|(_, entry)| entry.keyspace.name.clone()).collect())
    }

    /// Returns the members that serve the group with this name. The list is linearizable.
    pub async fn hosts(&self, name: &str) -> Result<Vec<Member>, RequestError> {
        let id = self.find_group(name).await?;
        Ok(group::hosts(&self.root.member.cluster_state(), id))
    }

    /// Deletes a group and its data on every member. This cannot be undone. Requests through
    /// existing handles to the group then fail with [`Error::GroupNotFound`], even if a new group
    /// is created with the same name. To return to a saved state, call
    /// [`replace_group`](Self::replace_group) instead.
    pub async fn delete_group(&self, name: &str) -> Result<(), RequestError> {
        let group = self.find_group(unreserved(name)?).await?;
        if self.root.member.cluster_state().catalogue.phase(group) != Phase::Loading {
            self.cancel_import(name).await?;
        }
        self.propose_cluster(ClusterCommand::DestroyGroup { group, only_in: None }).await
    }

    /// Sets the replicated time of all groups back to that of the members' wall clocks, after most of
    /// those were ahead. Sessions get their whole TTL again. Deadlines in the state machine stay as they are.
    pub async fn reset_time(&self) -> Result<(), RequestError> {
        self.root.barrier().await?;
        if MachineType::of::<M>().may_stamp() {
            self.root.request(|token| Action::Extension(Request::ResetTime { token })).await?;
        }
        Ok(())
    }

    /// Shuts the member down gracefully: transfers its leaderships, fails pending requests, and
    /// writes a checkpoint. Then returns what [`stopped`](Self::stopped) returns.
    pub async fn shutdown(&self) -> Result<(), ExitError> {
        self.root.member.stop();
        self.stopped().await
    }

    /// Waits until the member has stopped and released its port and data directory. Returns `Ok`
    /// after a graceful shutdown, and otherwise the reason why the member stopped by itself.
    pub async fn stopped(&self) -> Result<(), ExitError> {
        self.root.member.exited().await
    }

    /// Like [`stopped`](Self::stopped), but **turns the isolation of groups off**: it stops the whole
    /// member if the state machine of any named group returns an error or panics. Most programs should
    /// await `stopped`, which lets the other groups keep serving.
    pub async fn exited(&self) -> Result<(), ExitError> {
        let shared = self.root.shared();
        biased_select! {
            exit = self.stopped() => return exit,
            failure = shared.failed.first_error() => {
                shared.end(ExitReason::Storage(StorageError::application(failure)));
            },
        }
        self.stopped().await
    }

    async fn find_group(&self, name: &str) -> Result<GroupId, RequestError> {
        self.root.barrier().await?;
        Ok(self.root.member.cluster_state().catalogue.find(name).ok_or(Error::GroupNotFound)?)
    }

    async fn propose_cluster(&self, command: ClusterCommand) -> Result<(), RequestError> {
        match self.root.request(|token| Action::ProposeCluster { token, command }).await? {
            AnswerOf::Root { .. } => Ok(()),
            other => unreachable!("a cluster command was answered with {other:?}"),
        }
    }
}

fn unreserved(name: &str) -> Result<&str, RequestError> {
    if name == ROOT_GROUP_NAME { Err(RequestError::DefaultGroup) } else { Ok(name) }
}

impl<M: StateMachine> Clone for Node<M> {
    fn clone(&self) -> Node<M> {
        Node { root: self.root.clone() }
    }
}

impl<M: StateMachine> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shared = &self.root.member.shared;
        write!(f, "Node(member {} of cluster {})", shared.node, shared.cluster)
    }
}

#[cfg(test)]
mod tests;
