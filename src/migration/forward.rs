//! Serves the clients of a keyspace that has a source. Only `KeyspaceAccess` calls these functions.
//!
//! A write is checked against the local users, sent to the source as its root user, and acknowledged
//! once this member has applied its revision. It is sent again only if the source certainly did not
//! apply it. A linearizable read waits for the source's current revision.
//!
//! A fenced source refuses writes, but still answers reads and renews leases. So those need a local
//! read barrier first, which shows that the keyspace had not taken over when the request arrived.

use crate::member::NodeHandle;
use crate::member::following::SourceState;
use crate::member::handle::LeaseTtl;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_engine::io::{BoxFutureRef, biased_select, until};
use quorate_etcd_api::convert;
use quorate_etcd_api::follower::connection::{Connection, needs_new_token};
use quorate_etcd_api::follower::link::{CONNECTION_CLOSED, Link, is};
use quorate_etcd_api::follower::source::{Known, rpc};
use quorate_etcd_api::proto::etcdserverpb as etcd;
use quorate_etcd_api::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd_api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_kv::Response;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::auth::Caller;
use quorate_kv::types::command::{CompactRequest, DeleteRangeRequest, PutRequest, TxnRequest};
use quorate_kv::types::migration::{Migration, Step, Writes};
use quorate_kv::types::reply::Reply;
use quorate_kv::types::{ApiError, Command, LeaseId};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::client::Grpc;
use tonic::{Code, Status};

/// Timeout of a read, which leaves time for an error to reach a client that waits for 5 s.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// etcd renews the leases of a stream one after another, so many are divided among several streams.
const RENEWALS_PER_STREAM: usize = 16;
const RENEWAL_STREAMS_MAX: usize = 256;
/// How long a change of users or roles waits for the snapshot that brings it to this keyspace.
const USERS_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const KEEP_CONNECTED_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of the source's response to a write, which is held in memory.
const RESPONSE_BYTES_MAX: usize = 128 << 20;

/// The source's errors that are the request's result. After any other, its outcome is unknown.
const RESULTS: &[ApiError] = &[
    ApiError::EmptyKey,
    ApiError::KeyNotFound,
    ApiError::TooManyOps,
    ApiError::DuplicateKey,
    ApiError::Compacted,
    ApiError::FutureRevision,
    ApiError::NoSpace,
    ApiError::LeaseNotFound,
    ApiError::LeaseExists,
    ApiError::LeaseTtlTooLarge,
    ApiError::RequestTooLarge,
    ApiError::TooManyRequests,
    ApiError::TooManyKeys,
    ApiError::TooManyLeases,
    ApiError::TooManyUsers,
    ApiError::RootUserNotExist,
    ApiError::RootRoleNotExist,
    ApiError::UserExists,
    ApiError::UserNotFound,
    ApiError::RoleExists,
    ApiError::RoleNotFound,
    ApiError::RoleEmpty,
    ApiError::PermissionNotGiven,
    ApiError::RoleNotGranted,
    ApiError::PermissionNotGranted,
    ApiError::InvalidAuthManagement,
];

/// Sends a request over a connection to the source.
pub(crate) type Call<'a, T> =
    &'a (dyn Fn(Connection) -> BoxFutureRef<'a, Result<T, Status>> + Sync);

async fn within<T>(
    node: &NodeHandle,
    timeout: Duration,
    error: ApiError,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    until(&**node.clock(), node.now() + timeout, work).await.unwrap_or(Err(error))
}

/// A command that the source decides.
#[derive(Clone, Copy)]
pub(crate) enum Forwarded<'a> {
    Put(&'a PutRequest),
    DeleteRange(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
    Compact(&'a CompactRequest),
    LeaseGrant { id: LeaseId, ttl_seconds: i64 },
    LeaseRevoke(LeaseId),
}

/// Returns `None` if the keyspace has taken over, and the source has not applied the command.
pub(crate) async fn propose(
    node: &NodeHandle,
    caller: Option<&Caller>,
    command: &Command,
    request: Forwarded<'_>,
) -> Result<Option<Response>, ApiError> {
    let forward = async {
        let _writing = node.admit(caller.is_some(), command).await?;
        if node.view().permits(caller, command).1 {
            // A key may have been attached to the lease through another member.
            node.read_barrier().await?;
            keys_view(node, node.view(), false).await?;
        }
        let check = |view: &KeyspaceView| {
            view.refused_by_alarm(command).map_or(Ok(()), Err)?;
            view.permits(caller, command).0.map_err(|error| node.read_failed(error))
        };
        let call = |connection| Box::pin(send(connection, request)) as BoxFutureRef<'_, _>;
        let Some((id, (reply, revision))) = write(node, &check, &call).await? else {
            return Ok(None);
        };
        applied(node, revision).await?;
        if let Command::Compact(CompactRequest { revision, .. }) = *command {
            // Otherwise the driver learns of it at its next poll.
            let _ = node.propose_step(id, Step::Compact { revision }).await;
        }
        Ok(Some(Response { reply, late: Vec::new(), revision }))
    };
    within(node, node.request_timeout(), ApiError::Timeout, forward).await
}

/// Sends a change of users or roles to the source, and waits until the keyspace has it. Returns the
/// source's revision, or `None` if the keyspace decides the change itself.
pub(crate) async fn change_users<'a>(
    node: &NodeHandle,
    caller: Option<&Caller>,
    call: Call<'a, i64>,
) -> Result<Option<i64>, ApiError> {
    let check = |view: &KeyspaceView| view.auth().check_admin(caller);
    let written =
        within(node, node.request_timeout(), ApiError::Timeout, write(node, &check, call));
    let Some((id, revision)) = written.await? else { return Ok(None) };
    // A fence does not stop this change. If the keyspace has taken over meanwhile, it may lack it.
    node.propose_step(id, Step::UsersChanged).await.map_err(|_| ApiError::Timeout)?;
    let copied = node.wait_for_view(|view| match view.migration() {
        Some(it) if it.users_version.is_some() => Some(Ok(Some(revision))),
        Some(it) if it.is_active() => None,
        _ => Some(Err(ApiError::Timeout)),
    });
    within(node, USERS_TIMEOUT, ApiError::Timeout, copied).await
}

/// Waits for the end of a switch, and returns the migration if the keyspace still has a source.
async fn after_switch(node: &NodeHandle) -> Option<Arc<Migration>> {
    let settled = |view: &KeyspaceView| match view.source() {
        Some(it) if it.stage.is_switching() => {
            probe("migration/request-held");
            None
        }
        source => Some(source.cloned()),
    };
    node.wait_for_view(settled).await
}

/// Sends a write until the source has decided it. Returns the migration's ID and the result, or `None`
/// if the keyspace has taken over first.
async fn write<T>(
    node: &NodeHandle,
    check: &(dyn Fn(&KeyspaceView) -> Result<(), ApiError> + Sync),
    call: Call<'_, T>,
) -> Result<Option<(u64, T)>, ApiError> {
    let (deadline, mut is_current) = (node.now() + READ_TIMEOUT, false);
    loop {
        let Some(migration) = after_switch(node).await else { return Ok(None) };
        if migration.stage.writes() == Writes::Forwarded {
            check(&node.view())?;
            let outcome = match SourceState::of(node)?.link(node, &migration).await {
                Ok(link) => send_once(node, &link, call).await,
                Err(_) => Err(ApiError::SourceUnavailable),
            };
            let is_fence = migration.switches > 0 || !is_current;
            match outcome {
                Err(ApiError::Corrupt) if is_fence => probe("migration/write-met-fence"),
                Err(ApiError::SourceUnavailable) => {}
                outcome => return outcome.map(|result| Some((migration.id, result))),
            }
            if node.now() >= deadline {
                return Err(ApiError::SourceUnavailable);
            }
        } else if is_current {
            return Err(ApiError::Following);
        }
        if is_current {
            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
        node.read_barrier().await?;
        is_current = true;
    }
}

/// Fails with `SourceUnavailable` only if the source has not applied the request, and never will.
async fn send_once<T>(node: &NodeHandle, link: &Link, call: Call<'_, T>) -> Result<T, ApiError> {
    let may_have_effect = AtomicBool::new(false);
    let sent = link.keyspace.call(node.request_timeout(), async |connection| {
        may_have_effect.store(true, Ordering::Relaxed);
        let outcome = call(connection).await;
        let is_refused =
            |status: &Status| needs_new_token(status) || status.message() == CONNECTION_CLOSED;
        may_have_effect.store(!outcome.as_ref().is_err_and(is_refused), Ordering::Relaxed);
        outcome
    });
    let status = match sent.await {
        Ok(result) => return Ok(result),
        Err(status) => status,
    };
    if let Some(error) = [ApiError::Corrupt].iter().chain(RESULTS).find(|error| is(&status, error))
    {
        return Err(error.clone());
    }
    if status.code() == Code::ResourceExhausted && status.message().contains("larger than max") {
        return Err(ApiError::RequestTooLarge);
    }
    link.discard();
    match may_have_effect.load(Ordering::Relaxed) {
        true => {
            probe("migration/write-outcome-unknown");
            Err(ApiError::Timeout)
        }
        false => Err(ApiError::SourceUnavailable),
    }
}

/// Sends a command to the source, and returns its reply and revision.
async fn send(connection: Connection, command: Forwarded<'_>) -> Result<(Reply, i64), Status> {
    let grpc = Grpc::new(connection).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (header, reply) = match command {
        Forwarded::Put(put) => {
            let response =
                KvClient(grpc).put(convert::put_to_proto(put.clone())).await?.into_inner();
            (response.header, Reply::Put(convert::put_reply_from_proto(response)))
        }
        Forwarded::DeleteRange(delete) => {
            let request = convert::delete_to_proto(delete.clone());
            let response = KvClient(grpc).delete_range(request).await?.into_inner();
            (response.header, Reply::DeleteRange(convert::delete_reply_from_proto(response)))
        }
        Forwarded::Txn(txn) => {
            let response =
                KvClient(grpc).txn(convert::txn_to_proto(txn.clone())).await?.into_inner();
            let unfit = || Status::internal("the response does not fit the transaction");
            (
                response.header,
                Reply::Txn(convert::txn_reply_from_proto(txn, response).ok_or_else(unfit)?),
            )
        }
        Forwarded::Compact(&CompactRequest { revision, physical }) => {
            let request = etcd::CompactionRequest { revision, physical };
            (KvClient(grpc).compact(request).await?.into_inner().header, Reply::Compact)
        }
        Forwarded::LeaseGrant { id, ttl_seconds } => {
            let request = etcd::LeaseGrantRequest { id: id.0, ttl: ttl_seconds };
            let response = LeaseClient(grpc).lease_grant(request).await?.into_inner();
            (
                response.header,
                Reply::LeaseGrant { id: LeaseId(response.id), ttl_seconds: response.ttl },
            )
        }
        Forwarded::LeaseRevoke(id) => {
            let request = etcd::LeaseRevokeRequest { id: id.0 };
            let response = LeaseClient(grpc).lease_revoke(request).await?.into_inner();
            (response.header, Reply::LeaseRevoke)
        }
    };
    Ok((reply, header.unwrap_or_default().revision))
}

/// Waits until this member has the source's `revision`, and returns the view.
async fn applied(node: &NodeHandle, revision: i64) -> Result<KeyspaceView, ApiError> {
    let check = |view: &KeyspaceView| match view.migration() {
        // The revisions after the last one are the keyspace's own.
        Some(it) if let Some(last) = it.stage.last_revision() => Some(revision <= last),
        Some(it) if it.stage.copy().is_none() && view.revision() >= revision => Some(true),
        Some(it) if it.is_active() => None,
        _ => Some(false),
    };
    let view = node.wait_for_view(|view| Some(check(view)?.then(|| view.clone())));
    view.await.ok_or(ApiError::Timeout)
}

/// Repeats an idempotent request until the source answers it. Returns `None` if the keyspace has taken
/// over. The caller must have passed a read barrier.
async fn ask<T, F: Future<Output = Result<T, Status>>>(
    node: &NodeHandle,
    request: impl Fn(Arc<SourceState>, Arc<Link>) -> F,
) -> Result<Option<T>, ApiError> {
    let asking = async {
        loop {
            let Some(migration) = node.view().source().cloned() else { return Ok(None) };
            if !migration.is_active() {
                return Err(ApiError::Following);
            }
            let following = SourceState::of(node)?;
            if let Ok(link) = following.link(node, &migration).await {
                match request(following, link.clone()).await {
                    Ok(answer) => return Ok(Some(answer)),
                    Err(_) => link.discard(),
                }
            }
            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
    };
    let taken_over = node.wait_for_view(|view| view.source().is_none().then_some(Ok(None)));
    let first = async {
        biased_select! {
            outcome = asking => outcome,
            outcome = taken_over => outcome,
        }
    };
    within(node, READ_TIMEOUT, ApiError::SourceUnavailable, first).await
}

/// Returns a revision that the source had after this call. Concurrent callers share one request.
async fn source_revision(
    node: &NodeHandle,
    following: &SourceState,
    link: &Link,
) -> Result<i64, Status> {
    let begun = following.rounds.load(Ordering::SeqCst);
    let mut last = following.last_round.lock().await;
    if last.0 <= begun {
        if link.is_discarded() {
            return Err(ApiError::SourceUnavailable.into());
        }
        let (round, own) = (following.rounds.fetch_add(1, Ordering::SeqCst) + 1, node.view());
        let own_revision = if own.source().is_some() { own.revision() } else { 0 };
        drop(own);
        let probe = link.source.probe(&Known::default()).await.inspect_err(|_| link.discard())?;
        if probe.cluster_id != link.head.cluster_id || probe.revision < own_revision {
            return Err(Status::unavailable("the source has been restored or replaced"));
        }
        *last = (round, probe.revision);
    }
    Ok(last.1)
}

/// Turns `view`, which the member would have read, into one whose keys may be read.
pub(crate) async fn keys_view(
    node: &NodeHandle,
    view: KeyspaceView,
    serializable: bool,
) -> Result<KeyspaceView, ApiError> {
    let Some(forwards) = view.source().map(|migration| migration.stage.forwards()) else {
        return Ok(view);
    };
    match view.is_copying() {
        true if !forwards => return Err(ApiError::Copying),
        false if serializable => return Ok(view),
        _ => drop(view),
    }
    let current = |following: Arc<SourceState>, link: Arc<Link>| async move {
        source_revision(node, &following, &link).await
    };
    let revision = if serializable { None } else { ask(node, current).await? };
    let applied = applied(node, revision.unwrap_or(0));
    let view = within(node, node.request_timeout(), ApiError::Timeout, applied).await?;
    node.check_served()?;
    Ok(view)
}

/// Returns the migration as of a read barrier, if the keyspace has a source.
async fn current_source(node: &NodeHandle) -> Result<Option<Arc<Migration>>, ApiError> {
    node.read_barrier().await?;
    let migration = node.view().source().cloned();
    if migration.as_ref().is_none_or(|migration| migration.stage.forwards()) {
        return Ok(migration);
    }
    let settled = async { Ok(after_switch(node).await) };
    within(node, node.request_timeout(), ApiError::Timeout, settled).await
}

/// Like `NodeHandle::renew`, but renews the leases at the source if there is one.
pub(crate) async fn renew(node: &NodeHandle, leases: &[LeaseId]) -> Result<Vec<i64>, ApiError> {
    match current_source(node).await? {
        None => node.renew(leases).await,
        Some(migration) if !migration.stage.forwards() => Err(ApiError::Following),
        Some(_) => {
            let parts: Vec<_> = leases.chunks(RENEWALS_PER_STREAM).map(Vec::from).collect();
            let streams = stream::iter(parts).map(|part| renew_at_source(node, part));
            streams.buffered(RENEWAL_STREAMS_MAX).try_concat().await
        }
    }
}

async fn renew_at_source(node: &NodeHandle, leases: Vec<LeaseId>) -> Result<Vec<i64>, ApiError> {
    let requests: &Vec<_> =
        &leases.iter().map(|id| etcd::LeaseKeepAliveRequest { id: id.0 }).collect();
    let renew = |connection| async move {
        let mut client = LeaseClient::new(connection);
        let mut responses = client.lease_keep_alive(stream::iter(requests.clone())).await?;
        // A proxy may answer in any order.
        let mut ttls = BTreeMap::new();
        while !requests.iter().all(|request| ttls.contains_key(&request.id)) {
            let response = responses.get_mut().message().await?;
            let response = response.ok_or_else(|| Status::unavailable("the stream has ended"))?;
            ttls.insert(response.id, response.ttl.max(0));
        }
        Ok(requests.iter().map(|request| ttls[&request.id]).collect())
    };
    let call =
        |_, link: Arc<Link>| async move { link.keyspace.call(link.source.timeout, renew).await };
    match ask(node, call).await? {
        Some(ttls) => Ok(ttls),
        None => node.renew(&leases).await,
    }
}

/// Asks the source for a lease's TTL, or returns `None` if the keyspace has taken over. A
/// keyspace that only follows reports the full TTL, which the lease would have after a switch.
pub(crate) async fn time_to_live(
    node: &NodeHandle,
    lease: LeaseId,
) -> Result<Option<LeaseTtl>, ApiError> {
    match current_source(node).await? {
        Some(it) if !it.stage.forwards() => {
            let view = node.hosted_view()?;
            let stored = node.read_short(move || view.lease(lease, false)).await?;
            let full =
                stored.map(|lease| LeaseTtl { ttl: lease.ttl_seconds, granted: lease.ttl_seconds });
            Ok(Some(full.unwrap_or(LeaseTtl { ttl: -1, granted: 0 })))
        }
        Some(_) => {
            let query = |_, link: Arc<Link>| async move {
                let request = etcd::LeaseTimeToLiveRequest { id: lease.0, keys: false };
                let timeout = link.source.timeout;
                let it =
                    rpc!(link.keyspace, timeout, LeaseClient.lease_time_to_live(request)).await?;
                // Under a fence, etcd reports an overdue lease with a negative TTL but keeps it.
                let ttl = if it.granted_ttl > 0 { it.ttl.max(0) } else { -1 };
                Ok(LeaseTtl { ttl, granted: it.granted_ttl })
            };
            ask(node, query).await
        }
        None => Ok(None),
    }
}

/// Returns the source's leases in order, or `None` if the keyspace forwards to no source.
pub(crate) async fn leases(node: &NodeHandle) -> Result<Option<Vec<LeaseId>>, ApiError> {
    if !node
        .view()
        .source()
        .is_some_and(|migration| migration.stage.forwards() && migration.is_active())
    {
        return Ok(None);
    }
    node.read_barrier().await?;
    let list = |_, link: Arc<Link>| async move {
        let (request, timeout) = (etcd::LeaseLeasesRequest {}, link.source.timeout);
        let listed = rpc!(link.keyspace, timeout, LeaseClient.lease_leases(request)).await?;
        let mut ids: Vec<_> = listed.leases.iter().map(|lease| LeaseId(lease.id)).collect();
        ids.sort_unstable();
        Ok(ids)
    };
    Box::pin(ask(node, list)).await
}

/// Keeps the connection for clients' requests open, and replaces it if its member stops answering.
pub(super) async fn keep_connected(node: &NodeHandle, following: &SourceState) {
    loop {
        let forwarding = |view: &KeyspaceView| {
            view.source().filter(|migration| migration.stage.forwards()).cloned()
        };
        let migration = node.wait_for_view(forwarding).await;
        if let Ok(link) = following.link(node, &migration).await
            && source_revision(node, following, &link).await.is_err()
        {
            link.discard();
        }
        node.sleep_until(node.now() + KEEP_CONNECTED_INTERVAL).await;
    }
}
