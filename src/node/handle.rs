//! The door between the adapters (`api`) and the member, or rather one of its keyspaces.
//!
//! A `NodeHandle` is cheap to clone and never blocks the core: proposals, read barriers,
//! keepalives and transfers are queued and awaited; reads take a pinned view on the caller's own
//! thread; status is what the member last published.
//!
//! It knows nothing of gRPC, HTTP or encodings on the client wire.

use super::action::{Action, Answer, Token};
use super::bell::{self, Bell};
use super::membership::MembershipChange;
use super::metrics::{Page, Type};
use super::share::Share;
use super::shared::{Ended, Shared, lock};
use super::slots::{Figures, GroupSlot};
use super::telling::Teller;
use super::upgrade::UpgradeStatus;
use super::watching::WatchStream;
use crate::auth::AuthState;
use crate::io::{BoxFuture, Mono, TaskKind};
use crate::multiraft::RootState;
use crate::mvcc::watch::HubCounts;
use crate::mvcc::{KeyspaceView, LateRange, ReadError};
use crate::transport::book::Release;
use crate::transport::{Peers, Tunnel};
use crate::types::auth::Caller;
use crate::types::limits::PENDING_PROPOSALS_MAX;
use crate::types::reply::{Reply, RootReply};
use crate::types::{ApiError, ClusterId, Command, GroupId, LeaseId, Member, NodeId, RootCommand};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Looks without a leader after which a stream that requires one ends.
const LEADERLESS_LOOKS: u32 = 3;

/// What the operator allows clients to ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    /// How long a remembered token lasts after its last use.
    pub token_ttl_ms: u64,
}

/// The outcome of a command that went through the log and was applied here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub reply: Reply,
    /// Completes a txn's reply: see `TxnReply::fill`.
    pub late: Vec<LateRange>,
    /// The keyspace's revision after the command (etcd's header revision).
    pub revision: i64,
}

/// A member as it last saw itself. Indexes are of the asked group's log.
#[derive(Clone, Debug, Default)]
pub struct MemberStatus {
    pub member_id: NodeId,
    /// `NodeId::NONE` without a leader.
    pub leader: NodeId,
    pub raft_term: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub is_learner: bool,
    /// Bytes the store takes, and those of them that hold data.
    pub db_bytes: u64,
    pub db_bytes_in_use: u64,
    /// 0 is "no quota".
    pub quota_bytes: u64,
    pub leader_changes: u64,
    pub proposals_pending: u64,
    pub proposals_failed: u64,
}

/// etcd's LeaseTimeToLive: `ttl` is -1 for an unknown lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseTtl {
    pub ttl: i64,
    pub granted: i64,
}

#[derive(Clone)]
pub struct NodeHandle {
    pub(super) shared: Arc<Shared>,
    /// Of the keyspace that is asked.
    pub(super) slot: Arc<GroupSlot>,
    /// Of the thread that this one is for.
    bell: Option<Arc<Bell>>,
}

/// Forgets a request whose client has gone before the answer.
struct Asked<'a> {
    shared: &'a Shared,
    token: Token,
    answered: bool,
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        if !self.answered && self.shared.waiters.remove(self.token).is_some() {
            self.shared.core.send(Action::Cancel { token: self.token });
        }
    }
}

impl NodeHandle {
    /// Of the default keyspace.
    pub(super) fn new(shared: Arc<Shared>) -> NodeHandle {
        let slot = shared.slot(GroupId::ROOT).expect("every member has group 1");
        NodeHandle { shared, slot, bell: None }
    }
    /// One for a thread that runs `attend`: its requests and watch streams are woken together.
    pub fn of_thread(&self) -> NodeHandle {
        NodeHandle { bell: Some(Arc::default()), ..self.clone() }
    }
    /// The same for another keyspace. `None` if this member has not heard of it, or has folded it.
    pub fn of_group(&self, group: GroupId) -> Option<NodeHandle> {
        Some(NodeHandle { slot: self.shared.slot(group)?, ..self.clone() })
    }
    /// As `of_group`, and a folded one is waited for. It is not folded again while the handle lives.
    pub async fn unfold(&self, group: GroupId) -> Option<NodeHandle> {
        Some(NodeHandle { slot: self.shared.unfold(group).await?, ..self.clone() })
    }
    /// Who keeps handles for later should drop those that were not used for so long.
    pub fn fold_time(&self) -> Duration {
        Duration::from_millis(self.shared.fold_ms)
    }
    /// Of any keyspace that this member has a replica of; a folded one stays so.
    pub fn figures(&self, group: GroupId) -> Option<Figures> {
        self.shared.figures(group)
    }
    /// How many keyspaces are not folded, the default one among them, and how often one was.
    pub fn folding(&self) -> (usize, u64) {
        (self.shared.slots().len(), self.shared.metrics.folds.load(Ordering::Relaxed))
    }
    pub(super) fn share(&self) -> Option<&Share> {
        self.slot.share.as_ref()
    }
    /// What the store's file has beyond the data of all keyspaces.
    pub fn spare_bytes(&self) -> u64 {
        let pressure = *lock(&self.shared.pressure);
        pressure.file_bytes.saturating_sub(pressure.in_use_bytes)
    }
    pub fn group(&self) -> GroupId {
        self.slot.group
    }
    /// Whether it is the default keyspace's, in which the cluster itself is looked after.
    pub fn is_default(&self) -> bool {
        self.slot.group == GroupId::ROOT
    }
    /// What tells the keyspace from all others there have ever been; `None` for the default one.
    pub fn keyspace(&self) -> Option<ClusterId> {
        (!self.is_default()).then_some(self.slot.cluster)
    }
    /// Refuses while the keyspace is suspended, gone, or not loaded to its end on this member.
    pub fn check_served(&self) -> Result<(), ApiError> {
        if !self.slot.is_closed() && self.slot.is_whole.load(Ordering::Acquire) {
            return Ok(());
        }
        let root = self.root();
        let listed =
            root.catalogue.groups.get(&self.slot.group).ok_or(ApiError::KeyspaceNotFound)?;
        listed.keyspace.phase.check_served()?;
        if !self.has_state() {
            return Err(ApiError::KeyspaceElsewhere);
        }
        if !self.view().is_whole(listed.load.is_some()) {
            return Err(ApiError::KeyspaceLoading);
        }
        self.slot.is_whole.store(true, Ordering::Release);
        Ok(())
    }
    /// Whether the keyspace's streams have been ended here.
    pub fn is_closed(&self) -> bool {
        self.slot.is_closed()
    }
    /// False before the keyspace has come to this member, and after it has left.
    pub fn has_state(&self) -> bool {
        self.slot.applied().0 > 0
    }
    /// Whether a stream to the member stands, or it is this one.
    pub fn reaches(&self, member: NodeId) -> bool {
        member == self.shared.node || self.peers().is_some_and(|peers| peers.is_up(member))
    }
    /// The member that serves a group's clients in this one's place, if any does.
    pub fn home_of(&self, group: GroupId) -> Option<NodeId> {
        self.root().catalogue.home_for(group, self.shared.node, |id| self.reaches(id))
    }
    fn peers(&self) -> Option<&Peers> {
        self.shared.streams.get()?.peers()
    }
    /// A way for clients' requests to another member.
    pub fn tunnel_to(&self, member: NodeId) -> Option<Tunnel> {
        self.peers()?.tunnel_to(member)
    }
    /// The tunnels that other members open. For whoever asks first.
    pub fn tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        self.peers()?.tunnels()
    }
    /// Wakes the thread's requests and watch streams, for as long as it runs.
    pub async fn attend(&self) {
        bell::attend(self.bell.as_ref().expect("a handle of a thread")).await;
    }
    pub fn limits(&self) -> RequestLimits {
        self.shared.limits
    }
    /// For what is told of clients' requests.
    pub fn telling(&self) -> &Teller {
        &self.shared.telling
    }
    pub fn cluster_id(&self) -> ClusterId {
        self.slot.cluster
    }
    pub fn member_id(&self) -> NodeId {
        self.shared.node
    }
    /// As last published.
    pub fn raft_term(&self) -> u64 {
        self.slot.term().0
    }
    /// Grows for as long as the core does not hang.
    pub fn turns(&self) -> u64 {
        self.shared.turns.load(Ordering::Relaxed)
    }
    pub fn has_leader(&self) -> bool {
        !self.slot.leader().is_none()
    }
    pub fn is_learner(&self) -> bool {
        let root = lock(&self.shared.root).clone();
        // Who joins does not know itself before it has applied its own addition: until then it has
        // as little to answer with as a learner.
        let known = root.members.get(&self.shared.node);
        known.map_or(!root.removed.contains(&self.shared.node), |member| member.is_learner)
    }
    pub fn status(&self) -> MemberStatus {
        let pressure = *lock(&self.shared.pressure);
        let slot = &self.slot;
        let mut status = MemberStatus {
            member_id: self.shared.node,
            leader: slot.leader(),
            raft_term: slot.term().0,
            commit_index: slot.standing.commit.load(Ordering::Relaxed),
            applied_index: slot.applied().0,
            is_learner: self.is_learner(),
            // What no checkpoint has written yet will be in the file.
            db_bytes: pressure.file_bytes.max(pressure.in_use_bytes),
            db_bytes_in_use: pressure.in_use_bytes,
            quota_bytes: self.shared.quota_bytes,
            leader_changes: slot.standing.leader_changes.load(Ordering::Relaxed),
            proposals_pending: self.shared.waiters.waiting(),
            proposals_failed: self.shared.metrics.proposals_failed.load(Ordering::Relaxed),
        };
        if let Some(listed) = lock(&self.shared.root).catalogue.groups.get(&slot.group) {
            // All share the file: what belongs to the others is nothing to this one.
            let bytes = lock(&slot.view).bytes();
            (status.db_bytes, status.db_bytes_in_use) = (bytes, bytes);
            if listed.keyspace.quota_bytes > 0 {
                status.quota_bytes = listed.keyspace.quota_bytes;
            }
        }
        status
    }
    /// The state of this member's disks.
    pub fn disk_report(&self) -> super::full_disk::DiskReport {
        self.shared.metrics.disk_report()
    }
    /// Adds what the member's loops measure.
    pub fn metrics(&self, page: &mut Page) {
        let peers = self.shared.streams.get().map(|streams| streams.now()).unwrap_or_default();
        self.shared.metrics.tell(page, self.shared.node, &peers, &self.shared.lanes);
        self.shared.metrics.file_age(page, self.shared.io.clock.now());
        let name = "quorate_peer_initial_state_mismatch";
        let help = "1 for each peer that this member refuses because the two started from \
                    different data, for example after restoring different snapshots.";
        page.family(name, Type::Gauge, help);
        for peer in self.shared.streams.get().iter().flat_map(|it| it.mismatched_peers()) {
            page.value(name, &[("Remote", &peer.to_string())], 1);
        }
    }

    /// Queues `action` and waits for its answer. A full queue refuses at once.
    async fn ask(&self, action: impl FnOnce(Token) -> Action) -> Result<Answer, ApiError> {
        let shared = &*self.shared;
        let _place = match self.share() {
            Some(share) => Some(
                share.asking.try_acquire().map_err(|_| share.refuse(ApiError::TooManyRequests))?,
            ),
            None => None,
        };
        let (token, answer) = shared.waiters.register(self.bell.clone());
        let mut asked = Asked { shared, token, answered: false };
        // Registered first, so that an end of the member in between is seen by one of the two.
        if shared.is_stopping() {
            return Err(ApiError::Stopped);
        }
        if shared.core.try_send(action(token), PENDING_PROPOSALS_MAX).is_err() {
            shared.waiters.remove(token);
            return Err(ApiError::TooManyRequests);
        }
        let answer = answer.await.unwrap_or(Err(ApiError::Stopped));
        asked.answered = true;
        answer
    }

    /// Sends `command` through the log and waits for its outcome here.
    pub async fn propose(&self, command: Command) -> Result<Committed, ApiError> {
        self.propose_as(None, command).await
    }

    /// As `propose`, on behalf of whoever asked: permissions are checked where the command is
    /// applied, against the users and roles of that point of the log.
    pub async fn propose_as(
        &self,
        caller: Option<Caller>,
        command: Command,
    ) -> Result<Committed, ApiError> {
        let _writing = match self.share() {
            Some(share) => {
                Some(Box::pin(self.take_share(share, caller.is_some(), &command)).await?)
            }
            None => None,
        };
        let group = self.slot.group;
        let action = |token| match caller {
            Some(caller) => Action::ProposeAs { group, token, caller, command },
            None => Action::Propose { group, token, command },
        };
        match self.ask(action).await {
            Ok(Answer::Applied { reply, late, revision, .. }) => {
                Ok(Committed { reply, late, revision })
            }
            Ok(other) => unreachable!("a proposal was answered with {other:?}"),
            Err(error) => {
                self.shared.metrics.proposals_failed.fetch_add(1, Ordering::Relaxed);
                Err(error)
            }
        }
    }

    /// Sends a command of the root through its log and waits for its outcome here.
    pub async fn propose_root(&self, command: RootCommand) -> Result<RootReply, ApiError> {
        match self.ask(|token| Action::ProposeRoot { token, command }).await? {
            Answer::Root { reply, .. } => Ok(reply),
            other => unreachable!("a proposal to the root was answered with {other:?}"),
        }
    }

    /// As `propose_as`, and nobody waits for what becomes of it.
    pub fn propose_and_forget(&self, caller: Option<Caller>, command: Command) {
        let group = self.slot.group;
        // The answer finds that nobody listens.
        let (token, _) = self.shared.waiters.register(None);
        let action = match caller {
            Some(caller) => Action::ProposeAs { group, token, caller, command },
            None => Action::Propose { group, token, command },
        };
        if self.shared.core.try_send(action, PENDING_PROPOSALS_MAX).is_err() {
            self.shared.waiters.remove(token);
        }
    }

    /// Returns once everything acknowledged before the call is visible in `view`.
    pub async fn read_barrier(&self) -> Result<(), ApiError> {
        let group = self.slot.group;
        if self.slot.standing.alone.load(Ordering::Acquire) && !self.slot.is_closed() {
            return Ok(());
        }
        let clock = &self.shared.io.clock;
        let asked = clock.now();
        let outcome = self.ask(|token| Action::Read { group, token }).await.map(drop);
        self.shared.metrics.read_index(clock.now() - asked, outcome.is_ok());
        outcome
    }

    /// The same for whoever looks after the keyspace, served or not.
    pub async fn read_barrier_in_any_phase(&self) -> Result<(), ApiError> {
        let group = self.slot.group;
        self.ask(|token| Action::ReadInAnyPhase { group, token }).await.map(drop)
    }

    /// The newest applied state.
    pub fn view(&self) -> KeyspaceView {
        self.slot.view()
    }

    /// Whether users count. A request that is let through just before they do is still checked
    /// where it is applied or read.
    pub fn auth_enabled(&self) -> bool {
        self.slot.auth_enabled.load(Ordering::Acquire)
    }

    /// The users and roles as applied here. They are part of `view`, for reads.
    pub fn auth(&self) -> Arc<AuthState> {
        self.view().auth().clone()
    }

    /// The user a remembered token stands for. A token names the entry that made it: one that this
    /// member has not applied yet is waited for.
    pub async fn token_user(&self, token: &str) -> Result<String, ApiError> {
        let mut split = token.split('.');
        let (Some(_), Some(index), None) = (split.next(), split.next(), split.next()) else {
            return Err(ApiError::InvalidAuthToken);
        };
        let index: u64 = index.parse().map_err(|_| ApiError::InvalidAuthToken)?;
        if self.slot.applied().0 < index {
            self.read_barrier().await?;
        }
        let now_ms = self.shared.io.clock.now().0 / 1_000_000;
        let user = lock(&self.slot.tokens).user(token, now_ms);
        user.ok_or(ApiError::InvalidAuthToken)
    }

    /// Runs something that keeps a processor busy for long, away from the threads that serve.
    pub async fn compute<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let _own = self.slot.computing.acquire().await.map_err(|_| ApiError::Stopped)?;
        let _place = self.shared.computing.acquire().await.map_err(|_| ApiError::Stopped)?;
        let (sender, receiver) = oneshot::channel();
        let task = async move {
            // Whoever asked may have gone.
            let _ = sender.send(work());
        };
        self.shared.io.tasks.spawn(name, TaskKind::Dedicated, Box::pin(task));
        receiver.await.map_err(|_| ApiError::Stopped)
    }

    /// Random bytes, from the member's own source.
    pub fn random_bytes<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        for chunk in bytes.chunks_mut(8) {
            let number = self.shared.io.entropy.u64().to_le_bytes();
            chunk.copy_from_slice(&number[..chunk.len()]);
        }
        bytes
    }

    pub fn now(&self) -> Mono {
        self.shared.io.clock.now()
    }
    pub fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        self.shared.io.clock.sleep_until(at)
    }

    /// Milliseconds since the Unix epoch, for what others read: never for an order of events.
    pub fn wall_ms(&self) -> u64 {
        self.shared.io.clock.wall_ms()
    }

    /// What a failed read means for the client; a storage fault also ends the member.
    pub fn read_failed(&self, error: ReadError) -> ApiError {
        match error {
            ReadError::Api(error) => error,
            ReadError::Storage(error) => {
                tracing::error!(%error, "a read from the store failed; stopping the member");
                self.shared.end(Ended::Storage(error));
                ApiError::Stopped
            }
        }
    }

    /// Renews a lease at the leader; 0 for an unknown or expired one, else its TTL in seconds.
    pub async fn keep_alive(&self, lease: LeaseId) -> Result<i64, ApiError> {
        let group = self.slot.group;
        match self.ask(|token| Action::KeepAlive { group, token, lease }).await? {
            Answer::KeptAlive { ttl_seconds } => {
                if ttl_seconds > 0 {
                    self.shared.metrics.leases_renewed.fetch_add(1, Ordering::Relaxed);
                }
                Ok(ttl_seconds)
            }
            other => unreachable!("a keepalive was answered with {other:?}"),
        }
    }

    /// Remaining seconds as the leader counts them.
    pub async fn lease_time_to_live(&self, lease: LeaseId) -> Result<LeaseTtl, ApiError> {
        let group = self.slot.group;
        match self.ask(|token| Action::LeaseTtl { group, token, lease }).await? {
            Answer::LeaseTtl { granted_seconds, remaining_seconds } => {
                Ok(LeaseTtl { ttl: remaining_seconds, granted: granted_seconds })
            }
            other => unreachable!("a TTL question was answered with {other:?}"),
        }
    }

    /// The membership as applied here.
    pub fn root(&self) -> Arc<RootState> {
        lock(&self.shared.root).clone()
    }

    /// The membership as applied here, ordered by id.
    pub fn members(&self) -> Vec<Member> {
        lock(&self.shared.root).members.values().cloned().collect()
    }

    /// The version that the cluster was told to go down to, as applied here.
    pub fn downgrade_target(&self) -> Option<String> {
        let root = lock(&self.shared.root);
        (!root.downgrade.is_empty()).then(|| root.downgrade.clone())
    }

    /// Changes who is in the cluster, through the leader and its checks. Gives the member that was
    /// added, and the membership after the change.
    pub async fn change_membership(
        &self,
        change: MembershipChange,
    ) -> Result<(Option<Member>, Vec<Member>), ApiError> {
        match self.ask(|token| Action::Membership { token, change }).await? {
            Answer::Members { member, members } => Ok((member, members)),
            other => unreachable!("a change of the membership was answered with {other:?}"),
        }
    }

    /// The release that a member runs. `None` if it has not answered since this member started.
    pub fn release_of(&self, member: NodeId) -> Option<Release> {
        if member == self.shared.node {
            return Some(Release::own());
        }
        self.shared.streams.get()?.release(member)
    }

    pub async fn upgrade_status(&self) -> Result<UpgradeStatus, ApiError> {
        self.ask_upgrade(|token| Action::UpgradeStatus { token }).await
    }

    /// Raises the cluster version to the newest that this member supports. No member can be rolled back afterwards.
    pub async fn finalize_upgrade(&self) -> Result<UpgradeStatus, ApiError> {
        self.ask_upgrade(|token| Action::FinalizeUpgrade { token }).await
    }

    async fn ask_upgrade(&self, action: fn(Token) -> Action) -> Result<UpgradeStatus, ApiError> {
        match self.ask(action).await? {
            Answer::Upgrade(status) => Ok(*status),
            other => unreachable!("a question about the upgrade was answered with {other:?}"),
        }
    }

    pub async fn move_leader(&self, target: NodeId) -> Result<(), ApiError> {
        let group = self.slot.group;
        self.ask(|token| Action::Transfer { group, token, to: target }).await.map(drop)
    }

    /// Gives the store file's free space back to the disk and returns when that is done. `false`
    /// when one runs already: nothing was begun.
    pub async fn defragment(&self) -> Result<bool, ApiError> {
        match self.ask(|token| Action::Defragment { token }).await? {
            Answer::Defragmented { began } => Ok(began),
            other => unreachable!("a defragmentation was answered with {other:?}"),
        }
    }

    /// One client's stream of watches over one keyspace.
    pub fn open_watch(&self) -> Result<WatchStream, ApiError> {
        if self.shared.is_stopping() {
            return Err(ApiError::Stopped);
        }
        Ok(WatchStream::open(self.shared.clone(), self.slot.clone(), self.bell.clone()))
    }

    /// Resolves once the group has been without a leader here at three looks in a row, one
    /// election timeout apart: when etcd ends the streams of clients that require a leader.
    pub async fn leader_lost(&self) {
        let clock = &self.shared.io.clock;
        let pause = Duration::from_millis(self.shared.election_ms.load(Ordering::Relaxed));
        let mut leaderless = 0;
        while leaderless < LEADERLESS_LOOKS {
            clock.sleep_until(clock.now() + pause).await;
            leaderless = if self.has_leader() { 0 } else { leaderless + 1 };
        }
    }

    /// How many watch the keyspace here.
    pub fn watch_counts(&self) -> HubCounts {
        lock(&self.slot.watches).counts()
    }

    /// A positive random number, for ids that the member assigns.
    pub fn random_id(&self) -> i64 {
        loop {
            let id = (self.shared.io.entropy.u64() >> 1) as i64;
            if id != 0 {
                return id;
            }
        }
    }

    /// Resolves when the member begins to stop.
    pub async fn stopping(&self) {
        self.shared.stopping().await;
    }
}
