//! The services' one way to a keyspace. It decides between this member and a migration's source.

use crate::member::NodeHandle;
use crate::member::handle::LeaseTtl;
use crate::member::logins::Login;
use crate::migration::forward::{self, Call, Forwarded};
use crate::migration::users::{self, Effect};
use quorate_kv::Response;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::audit::AdminChange;
use quorate_kv::types::auth::Caller;
use quorate_kv::types::command::AlarmKind;
use quorate_kv::types::{ApiError, Command, GroupId, LeaseId};
use tonic::Status;

/// A `NodeHandle` whose methods for reading and writing are replaced by those below. A read must say
/// how current it has to be, and a write goes where `forwarded` says.
#[derive(Clone)]
pub(crate) struct KeyspaceAccess(NodeHandle);

/// What a read needs.
#[derive(Clone, Copy)]
pub(crate) enum Read {
    /// Keys and leases. Unless `serializable`, with every write that either cluster has acknowledged.
    Keys { serializable: bool },
    /// Like linearizable `Keys`. As in etcd, locks and elections ignore the CORRUPT alarm.
    Locks,
    /// Users and roles. A change through this cluster is acknowledged only once it has arrived here.
    Users,
    /// This cluster's alarms, which a source does not share.
    Alarms { serializable: bool },
}

/// Says that the caller accepts this member's own state, which may be behind its leader or its source,
/// and may have only a part of the source's keys.
pub(crate) struct MayLag;

/// Returns what to send to the source, or `None` if the command goes to the keyspace's own log.
fn forwarded(command: &Command) -> Option<Forwarded<'_>> {
    match command {
        Command::Put(put) => Some(Forwarded::Put(put)),
        Command::DeleteRange(delete) => Some(Forwarded::DeleteRange(delete)),
        Command::Txn(txn) => Some(Forwarded::Txn(txn)),
        Command::Compact(compact) => Some(Forwarded::Compact(compact)),
        &Command::LeaseGrant { id, ttl_seconds } => Some(Forwarded::LeaseGrant { id, ttl_seconds }),
        Command::LeaseRevoke { ids, leader: None } if ids.len() == 1 => {
            Some(Forwarded::LeaseRevoke(ids[0]))
        }
        // Alarms belong to each cluster. Auth requests are forwarded before they become commands.
        Command::Alarm(_) | Command::Auth(_) | Command::Migration(_) => None,
        // A keyspace with a source refuses these when it applies them.
        Command::LeaseRevoke { .. } | Command::LeaseCheckpoint { .. } | Command::Load(_) => None,
        Command::SkipRevisions { .. } | Command::Audit(_) => None,
        Command::Compressed(_) => unreachable!("a write is compressed only for the own log"),
    }
}

impl From<NodeHandle> for KeyspaceAccess {
    fn from(node: NodeHandle) -> KeyspaceAccess {
        KeyspaceAccess(node)
    }
}

impl std::ops::Deref for KeyspaceAccess {
    type Target = NodeHandle;

    fn deref(&self) -> &NodeHandle {
        &self.0
    }
}

// The calls into `forward` are boxed, so that they do not enlarge the future of every request.
impl KeyspaceAccess {
    pub fn new(node: &NodeHandle) -> KeyspaceAccess {
        KeyspaceAccess(node.clone())
    }

    /// Returns the access to another keyspace, unless that is evicted.
    pub fn of_group(&self, group: GroupId) -> Option<KeyspaceAccess> {
        self.0.of_group(group).map(KeyspaceAccess)
    }

    /// Like `of_group`, but loads an evicted keyspace.
    pub async fn load(&self, group: GroupId) -> Option<KeyspaceAccess> {
        self.0.load(group).await.map(KeyspaceAccess)
    }

    pub async fn view(&self, read: Read) -> Result<KeyspaceView, ApiError> {
        let (view, serializable) = match read {
            Read::Keys { serializable } => (fresh_view(self, serializable).await?, serializable),
            Read::Locks => (any_view(self, false).await?, false),
            Read::Users => return fresh_view(self, false).await,
            Read::Alarms { serializable } => return any_view(self, serializable).await,
        };
        match view.source() {
            Some(_) => Box::pin(forward::keys_view(self, view, serializable)).await,
            None => Ok(view),
        }
    }

    /// Returns the state that this member has applied, or an empty one if it has no replica.
    pub fn local_view(&self, _: MayLag) -> KeyspaceView {
        self.0.view()
    }

    /// Like `local_view`, but fails without a replica.
    pub fn hosted_view(&self, _: MayLag) -> Result<KeyspaceView, ApiError> {
        self.0.hosted_view()
    }

    pub async fn propose(&self, command: Command) -> Result<Response, ApiError> {
        self.propose_as(None, command).await
    }

    pub async fn propose_as(
        &self,
        caller: Option<Caller>,
        command: Command,
    ) -> Result<Response, ApiError> {
        if self.has_source()
            && let Some(request) = forwarded(&command)
            && let Some(response) =
                Box::pin(forward::propose(self, caller.as_ref(), &command, request)).await?
        {
            return Ok(response);
        }
        self.0.propose_as(caller, command).await
    }

    pub fn propose_and_forget(&self, caller: Option<Caller>, command: Command) {
        if !self.has_source() {
            return self.0.propose_and_forget(caller, command);
        }
        let access = self.clone();
        self.spawn("forwarded-undo", async move { drop(access.propose_as(caller, command).await) });
    }

    /// Makes a change of the cluster that the client has asked for, and records it.
    ///
    /// The record is proposed first, because the change may cost this member its place or its quorum, and the
    /// client may leave. A client that repeats a refused change is recorded again only if the outcome differs.
    pub async fn audited<T>(
        &self,
        (action, subject, detail): (&str, &str, &str),
        change: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let with = |outcome: &str| AdminChange::new(action, subject, detail, outcome);
        let refusal = self.last_refusal().filter(|refusal| *refusal == with(&refusal.outcome));
        if refusal.is_none() {
            self.record_later(with(AdminChange::REQUESTED));
        }

        let result = change.await;
        let failure = result.as_ref().err().map(|it| with(&format!("failed: {}", it.message())));
        if failure != refusal {
            self.record_later(failure.clone().unwrap_or_else(|| with(AdminChange::DONE)));
            self.set_last_refusal(failure);
        }
        result
    }

    /// Fails for a keyspace whose history is another cluster's to change.
    pub fn check_revertible(&self) -> Result<(), Status> {
        if self.has_source() {
            let why = "quorate: this keyspace follows another cluster, so revert it there";
            return Err(Status::failed_precondition(why));
        }
        Ok(())
    }

    /// Lets the source change its users or roles, and returns its revision. Returns `None` if the caller
    /// must propose the change itself.
    pub async fn change_users<'a>(
        &self,
        login: Option<&Login>,
        effect: Effect<'_>,
        call: Call<'a, i64>,
    ) -> Result<Option<i64>, Status> {
        Box::pin(users::change(self, login, effect, call)).await
    }

    /// Fails if auth is disabled here, but the source may have enabled it and does not answer.
    pub async fn check_open_to_all(&self) -> Result<(), ApiError> {
        if self.has_source() && forward::may_lack_auth(&self.0.view()) {
            Box::pin(self.view(Read::Keys { serializable: true })).await?;
        }
        Ok(())
    }

    pub async fn renew(&self, leases: &[LeaseId]) -> Result<Vec<i64>, ApiError> {
        if self.has_source() {
            Box::pin(forward::renew(self, leases)).await
        } else {
            self.0.renew(leases).await
        }
    }

    pub async fn lease_time_to_live(&self, lease: LeaseId) -> Result<LeaseTtl, ApiError> {
        if self.has_source()
            && let Some(ttl) = Box::pin(forward::time_to_live(self, lease)).await?
        {
            return Ok(ttl);
        }
        self.0.lease_time_to_live(lease).await
    }

    /// Returns the leases in order, if a source has the current list.
    pub async fn source_leases(&self) -> Result<Option<Vec<LeaseId>>, ApiError> {
        forward::leases(self).await
    }
}

/// Returns a view with every write acknowledged before the call, or the latest local state if
/// `serializable`. Fails if this member has an active CORRUPT alarm.
async fn fresh_view(node: &NodeHandle, serializable: bool) -> Result<KeyspaceView, ApiError> {
    let view = any_view(node, serializable).await?;
    let own_alarm = (node.member_id(), AlarmKind::Corrupt);
    if view.alarms(Some(AlarmKind::Corrupt)).contains(&own_alarm) {
        return Err(ApiError::Corrupt);
    }
    Ok(view)
}

/// Like `fresh_view`, but ignores the CORRUPT alarm, so that clients can still list and disarm
/// alarms.
async fn any_view(node: &NodeHandle, serializable: bool) -> Result<KeyspaceView, ApiError> {
    if !serializable {
        node.read_barrier().await?;
    }
    let view = node.view();
    // Check that this member still has the keyspace. If its replica was removed after the read
    // barrier, `view` is empty and must not be returned.
    node.check_served()?;
    Ok(view)
}
