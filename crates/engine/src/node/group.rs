//! Writes, reads and leadership of one Raft group.

mod joining;
mod leading;
mod ordered;
mod recovery;
pub(super) mod versions;
pub(super) mod watch;

use super::frontend::NodeFrontend;
use super::lifecycle::Handle;
use crate::cluster::catalogue::CatalogueEntry;
use crate::cluster::state::ClusterState;
use crate::codec::digest::unordered_digest;
use crate::codec::proposal::{decode_serde, encode_serde};
use crate::effects::action::{Action, Answer, AnswerOf, Token};
use crate::io::{Mono, TaskKind};
use crate::managed::{
    AnyReply, AnyView, Indexed, MachineType, Managed, Needs, Operation, RequestError,
};
use crate::node::group::watch::{Commands, Watch};
use crate::runtime::shared::{Shared, lock};
use crate::runtime::slots::GroupSlot;
use crate::types::Member;
use crate::types::group::ROOT_GROUP_NAME;
use crate::{Error, GroupId, LogIndex, NodeId, SessionId, StateMachine};
use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// A handle to one group, from [`Node::group`](crate::Node::group).
///
/// It is cheap to clone and to keep. It does not keep an idle group in memory: the next request
/// loads an evicted group again.
///
/// With [`ROUTING`](StateMachine::ROUTING), commands, sessions and queries work on every member. Views, watches
/// and streams are of this member's replica, and fail with [`RequestError::NotHosted`] while it has none.
pub struct Group<M: StateMachine> {
    pub(super) member: Arc<Handle>,
    id: GroupId,
    name: Arc<str>,
    latest: Arc<joining::Latest>,
    // These need bounds on `M` that only `Node` has.
    pub(super) machine_type: &'static MachineType,
    encode: fn(&M::Command) -> Option<Bytes>,
    decode: fn(&[u8]) -> Option<M::Command>,
    digest: fn(&M::Command) -> Option<u32>,
}

impl<M: StateMachine> Group<M> {
    pub(super) fn root_of(member: Arc<Handle>) -> Group<M>
    where
        M::Command: Serialize + DeserializeOwned,
    {
        Group {
            member,
            id: GroupId::ROOT,
            name: ROOT_GROUP_NAME.into(),
            latest: Arc::default(),
            machine_type: MachineType::of::<M>(),
            encode: encode_serde,
            decode: decode_serde,
            digest: unordered_digest,
        }
    }

    /// Returns the handle of another group on this member.
    pub(super) fn sibling(&self, id: GroupId, name: &str) -> Group<M> {
        Group {
            member: self.member.clone(),
            id,
            name: name.into(),
            latest: Arc::default(),
            ..*self
        }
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
    /// command to disk and this member has applied it, or the one that [`ROUTING`](StateMachine::ROUTING)
    /// has taken it to. A follower forwards it to the leader.
    ///
    /// One call applies the command at most once. If [`RequestError::is_outcome_unknown`] is true,
    /// or the future is dropped, the command may still be applied later. After an error that
    /// [`is_transient`](RequestError::is_transient) it will not, so a retry is safe.
    pub async fn propose(&self, command: M::Command) -> Result<M::Reply, RequestError> {
        self.submit_command(command, Operation::Apply).await
    }

    /// Opens a client session in this group, which expires after `ttl` without a command. Any member
    /// accepts its ID. The state machine must set [`SESSIONS`](StateMachine::SESSIONS).
    ///
    /// The call may be retried freely: an unused session just expires.
    pub async fn open_session(&self, ttl: Duration) -> Result<SessionId, RequestError> {
        let id = SessionId(self.shared().io.entropy.u64());
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.submit(Operation::OpenSession { id, ttl_ms }, 1).await.map(|_| id)
    }

    /// Ends a session before it expires, and frees its reply. Does nothing if it has ended.
    pub async fn close_session(&self, session: SessionId) -> Result<(), RequestError> {
        self.submit(Operation::CloseSession { id: session }, 1).await.map(drop)
    }

    /// Like [`propose`](Self::propose), but any number of calls with the same `session`, `sequence`
    /// and command apply it at most once, and return the same reply.
    ///
    /// A session has one command in progress at a time. Its sequence numbers start at 1 and grow.
    pub async fn propose_once(
        &self,
        session: SessionId,
        sequence: u64,
        command: M::Command,
    ) -> Result<M::Reply, RequestError> {
        let digest = (self.digest)(&command).unwrap_or(0);
        let once = |command| Operation::ApplyOnce { id: session, sequence, digest, command };
        self.submit_command(command, once).await
    }

    async fn submit_command(
        &self,
        command: M::Command,
        operation: impl FnOnce(Bytes) -> Operation,
    ) -> Result<M::Reply, RequestError> {
        let encoded = (self.encode)(&command).ok_or(Error::UndecodableCommand)?;
        let version = M::command_version(&command);
        drop(command);
        Ok(self.submit(operation(encoded), version).await?.expect("a command's reply"))
    }

    async fn submit(
        &self,
        operation: Operation,
        command_version: u32,
    ) -> Result<Option<M::Reply>, RequestError> {
        match M::ROUTING.replies {
            // Boxed, so that a state machine without routing has the smaller future.
            Some(_) => Box::pin(self.route(operation, command_version)).await,
            None => self.submit_here(operation, command_version).await,
        }
    }

    /// Submits an operation to this member's replica.
    pub(super) async fn submit_here(
        &self,
        operation: Operation,
        command_version: u32,
    ) -> Result<Option<M::Reply>, RequestError> {
        self.check_usable()?;
        let needs = Needs::of(self.machine_type, &operation, command_version);
        if needs.has_time || M::VERSION > 1 {
            self.check_hosted()?;
            // Boxed, so that this rare path does not enlarge the future of every proposal.
            Box::pin(self.prepare(needs)).await?;
        }

        let is_repeatable = !matches!(operation, Operation::Apply(_));
        let reply = match operation {
            Operation::Apply(command) if self.may_join(&command) => {
                self.propose_joined(command, command_version).await.map(Some)
            }
            operation => self.propose_alone(operation).await,
        };

        let typed = |reply: AnyReply| reply.downcast::<M::Reply>().map(|it| it.into_inner());
        match reply {
            Ok(reply) => Ok(reply.map(|it| typed(it).expect("a member has one state machine"))),
            Err(error @ RequestError::NotHosted { .. }) => Err(error),
            Err(error) => {
                self.shared().frontend.counters.failed_proposals.fetch_add(1, Ordering::Relaxed);
                Err(self.explain(error, is_repeatable))
            }
        }
    }

    async fn propose_alone(&self, operation: Operation) -> Result<Option<AnyReply>, RequestError> {
        self.check_hosted()?;
        let propose = |token| Action::Propose { group: self.id, token, command: operation.into() };
        match self.member.shared.request(None, propose).await? {
            AnswerOf::Applied { response, .. } => Ok(response),
            other => unreachable!("a proposal was answered with {other:?}"),
        }
    }

    /// Returns a view for a linearizable read: it includes every command that any member had
    /// acknowledged before the call. This needs a quorum, but writes nothing to disk.
    pub async fn read(&self) -> Result<M::View, RequestError> {
        self.read_indexed().await.map(Indexed::into_inner)
    }

    /// Like [`read`](Self::read), but the view also tells its log index, time and version.
    pub async fn read_indexed(&self) -> Result<Indexed<M::View>, RequestError> {
        self.check_usable()?;
        if M::VERSION > 1 {
            Box::pin(self.settle_new_cluster()).await?;
        }
        self.barrier().await?;
        let view = self.view().await?;
        if view.version() >= M::VERSION {
            return Ok(view);
        }
        Box::pin(self.migrate_from(view.version())).await?;
        self.view().await
    }

    /// Returns a view of this member's applied state, which may lack any number of recent commands.
    ///
    /// The view is never older than one that this member returned earlier, even before a crash. To
    /// ensure that, the call waits for a new or crashed replica to catch up, which needs a quorum.
    /// Once the replica has caught up, calls need no quorum.
    pub async fn stale_read(&self) -> Result<M::View, RequestError> {
        self.stale_read_indexed().await.map(Indexed::into_inner)
    }

    /// Like [`stale_read`](Self::stale_read), but the view also tells its log index, time and version.
    pub async fn stale_read_indexed(&self) -> Result<Indexed<M::View>, RequestError> {
        self.check_usable()?;
        self.wait_current().await?;
        self.view().await
    }

    /// Returns a view of the published state, and opens the replica's store if that is closed.
    async fn view(&self) -> Result<Indexed<M::View>, RequestError> {
        let published = self.load().await?.view();
        self.check_works()?;
        match published.typed() {
            Some(view) => Ok(view),
            // Boxed, so that this rare path does not enlarge the future of every read.
            None => Box::pin(self.open_view()).await,
        }
    }

    /// Waits while there is no state to open, until it is replaced or the core has learned of its failure.
    async fn open_view(&self) -> Result<Indexed<M::View>, RequestError> {
        let mut backoff = self.backoff();
        loop {
            let published = self.load().await?.view();
            self.check_works()?;

            let view = if published.is_closable() {
                self.open_store(published).await?
            } else {
                published.typed()
            };

            match view {
                Some(view) => return Ok(view),
                None if backoff.wait().await? => {}
                None => return Err(Error::Damaged.into()),
            }
        }
    }

    /// Opens a closed store on a thread of its own, because that waits for the disk.
    async fn open_store(
        &self,
        published: Indexed<AnyView>,
    ) -> Result<Option<Indexed<M::View>>, RequestError> {
        let turn = self.member.opening.clone().acquire_owned().await;
        let (sender, receiver) = oneshot::channel();
        let task = async move {
            drop(sender.send(published.open()));
            drop(turn);
        };
        self.shared().io.tasks.spawn("open", TaskKind::Dedicated, Box::pin(task));

        let opened = receiver.await.map_err(|_| Error::TooManyRequests)?;
        let group = self.name.to_string();
        opened.map_err(|error| RequestError::StoreUnavailable { group, cause: error.to_string() })
    }

    /// Starts watching for changes of this replica's state or leader. Create the watch before the read
    /// whose result it is to follow.
    pub fn watch(&self) -> Watch<M> {
        Watch::new(self)
    }

    /// Returns the commands that this replica applies after the log entry `index`, including those
    /// that it has already applied. `LogIndex::ZERO` asks for all of them.
    pub fn commands_after(&self, index: LogIndex) -> Commands<M> {
        Commands::new(self, index)
    }

    /// Returns the group's leader as far as this member knows, or `None` if it knows of none.
    pub fn leader(&self) -> Option<NodeId> {
        let shared = &self.member.shared;
        shared.leader(self.id).filter(|leader| !leader.is_none() && !shared.is_stopping())
    }

    /// Makes the voter `to` the group's leader. This member must be the current leader.
    ///
    /// The choice holds for ten minutes, unless `to` fails or becomes unfit to lead. After that, the
    /// engine may move the leadership again, to follow the priorities or to balance named groups.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), RequestError> {
        self.check_hosted()?;
        self.request(|token| Action::Transfer { group: self.id, token, to }).await.map(drop)
    }

    /// Waits until this member has applied every command that was acknowledged before the call.
    pub(super) async fn barrier(&self) -> Result<(), RequestError> {
        self.check_served()?;
        let shared = &self.member.shared;
        // A sole replica has applied every command that it acknowledged, so it can skip the
        // read-index request. The root group never skips it, because callers also read that group's
        // membership and catalogue. The core may update those later than the state machine's view.
        if self.id != GroupId::ROOT
            && shared.is_current(self.id)
            && shared.slot(self.id).is_some_and(|slot| slot.status.alone.load(Ordering::Acquire))
        {
            return Ok(());
        }
        self.request(|token| Action::Read { group: self.id, token }).await.map(drop)
    }

    /// Like `barrier`, for a group that serves no clients yet.
    pub(super) async fn barrier_while_loading(&self) -> Result<(), RequestError> {
        self.request(|token| Action::ReadInAnyPhase { group: self.id, token }).await.map(drop)
    }

    /// Waits until this replica has caught up, so that it cannot return an older state than this
    /// member has already served, even before a restart. Gives up after a few seconds.
    pub(super) async fn wait_current(&self) -> Result<(), RequestError> {
        self.check_served()?;
        let shared = &self.member.shared;
        let id = self.id;
        if shared.is_current(id) {
            return Ok(());
        }
        let waiter = shared.clone();
        let waited = self.member.run(async move { waiter.wait_current(id).await }).await?;
        waited.map_err(|reason| RequestError::CatchingUp {
            group: reason.group,
            has_leader: reason.has_leader,
        })
    }

    pub(super) fn shared(&self) -> &Shared<NodeFrontend> {
        &self.member.shared
    }

    pub(super) fn root(&self) -> Group<M> {
        self.sibling(GroupId::ROOT, ROOT_GROUP_NAME)
    }

    /// Returns the index up to which readers see the log.
    pub(super) fn applied(&self) -> LogIndex {
        self.shared().applied(self.id).unwrap_or_default()
    }

    /// Starts a wait that lasts as long as a request may.
    pub(super) fn backoff(&self) -> Backoff<'_> {
        let election_ms = self.shared().election_ms.load(Ordering::Relaxed);
        let until = self.shared().io.clock.now()
            + Duration::from_millis(crate::types::limits::request_timeout_ms(election_ms));
        Backoff { member: &self.member, until, pause: Duration::from_millis(1) }
    }

    /// Returns the group's state as the runtime shares it with readers. Loads the group first if it
    /// was evicted from memory.
    pub(super) async fn load(&self) -> Result<Arc<GroupSlot<NodeFrontend>>, RequestError> {
        let slot = self.member.shared.load(self.id).await;
        // Check after loading, because the group may have left this member while it was being
        // loaded.
        self.check_hosted()?;
        Ok(slot.ok_or(Error::Stopped)?)
    }

    /// Makes a request that is safe to repeat.
    pub(super) async fn request(
        &self,
        action: impl FnOnce(Token) -> Action<Managed>,
    ) -> Result<Answer<Managed>, RequestError> {
        self.member.shared.request(None, action).await.map_err(|error| self.explain(error, true))
    }

    /// Adds what the core does not know to its error.
    #[cold]
    fn explain(&self, error: RequestError, is_repeatable: bool) -> RequestError {
        let RequestError::Engine(cause) = error else { return error };
        if cause == Error::GroupElsewhere {
            // A host whose replica is being replaced must not send the caller to itself.
            let has_leader = self.leader().is_some();
            let catching_up = RequestError::CatchingUp { group: self.name.to_string(), has_leader };
            return self.check_hosted().err().unwrap_or(catching_up);
        }

        let explained = self.blame_failure(cause.clone());
        let is_final = match &explained {
            RequestError::ReplicaFailed { failure, .. } => !failure.kind.may_end(),
            _ => cause == Error::Stopped,
        };
        if is_repeatable && explained.is_outcome_unknown() && !is_final {
            return RequestError::Unanswered(cause);
        }
        explained
    }

    /// Fails if the member has stopped, or the group was deleted or is served by other members.
    pub(super) fn check_hosted(&self) -> Result<(), RequestError> {
        let shared = &self.member.shared;
        if shared.is_stopping() {
            return Err(Error::Stopped.into());
        }
        if self.id == GroupId::ROOT {
            return Ok(());
        }
        let state = lock(&shared.root);
        match state.catalogue.groups.get(&self.id) {
            Some(entry) if is_home(entry, shared.node) => Ok(()),
            Some(_) => Err(self.not_hosted(&state)),
            None => Err(Error::GroupNotFound.into()),
        }
    }

    /// Returns whether this member serves the group.
    pub(super) fn is_home(&self) -> bool {
        let shared = self.shared();
        let is_listed = |entry: &Arc<CatalogueEntry>| is_home(entry, shared.node);
        self.id == GroupId::ROOT
            || lock(&shared.root).catalogue.groups.get(&self.id).is_some_and(is_listed)
    }

    /// Like `check_hosted`, but also fails during an import. The core checks that for its own requests.
    fn check_served(&self) -> Result<(), RequestError> {
        self.check_hosted()?;
        if self.id == GroupId::ROOT {
            return Ok(());
        }
        lock(&self.member.shared.root).catalogue.phase(self.id).check_served()
    }

    fn not_hosted(&self, state: &ClusterState) -> RequestError {
        RequestError::NotHosted { group: self.name.to_string(), hosts: hosts(state, self.id) }
    }
}

/// Polls for a condition that is normally true at once, with growing pauses.
pub(super) struct Backoff<'a> {
    member: &'a Handle,
    until: Mono,
    pause: Duration,
}

impl Backoff<'_> {
    pub fn is_over(&self) -> bool {
        self.member.shared.io.clock.now() >= self.until
    }

    /// Pauses, or returns false if the time is up.
    pub async fn wait(&mut self) -> Result<bool, Error> {
        if self.is_over() {
            return Ok(false);
        }
        self.member.sleep(self.pause).await?;
        self.pause = (2 * self.pause).min(self.member.heartbeat);
        Ok(true)
    }
}

/// Returns whether `member` serves the group. Having a replica is not enough: while a group moves
/// between members, a new member has a replica before it starts serving, and an old member keeps its
/// replica after it has stopped serving.
pub(super) fn is_home(entry: &CatalogueEntry, member: NodeId) -> bool {
    entry.placement.as_ref().is_none_or(|placement| placement.homes.contains(&member))
}

/// Returns the members that serve `group`.
pub(super) fn hosts(state: &ClusterState, group: GroupId) -> Vec<Member> {
    let placement = state.catalogue.placement(group);
    let serves =
        |member: &&Member| placement.is_none_or(|placement| placement.homes.contains(&member.id));
    state.members.values().filter(serves).map(super::membership::without_secret).collect()
}

impl<M: StateMachine> Clone for Group<M> {
    fn clone(&self) -> Group<M> {
        let (name, latest) = (self.name.clone(), self.latest.clone());
        Group { member: self.member.clone(), name, latest, ..*self }
    }
}

impl<M: StateMachine> fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Group({:?} on member {})", self.name, self.member.shared.node)
    }
}
