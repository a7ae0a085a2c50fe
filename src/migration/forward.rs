//! Serves the clients of a keyspace that has a source. Only `KeyspaceAccess` calls these functions.
//!
//! A write is checked against the local users, sent to the source as its root user, and acknowledged
//! once this member has applied its revision. It is sent again only if the source certainly did not
//! apply it. A linearizable read waits for the source's current revision.
//!
//! A fenced source refuses writes, but still answers reads and renews leases. So those need a local
//! read barrier, which shows that the keyspace had not taken over when the request arrived.

use super::budget::Budget;
use super::report;
use super::stall::unless_stalled;
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use crate::member::handle::LeaseTtl;
use bytes::BytesMut;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_engine::io::{BoxFutureRef, Mono, biased_select, until};
use quorate_etcd_api::convert;
use quorate_etcd_api::follower::connection::{Connection, needs_new_token, refuses_login};
use quorate_etcd_api::follower::fence::is_own_claim;
use quorate_etcd_api::follower::link::{CONNECTION_CLOSED, Link, is};
use quorate_etcd_api::follower::pacing;
use quorate_etcd_api::follower::source::{Known, rpc};
use quorate_etcd_api::grpc::client::held_open;
use quorate_etcd_api::proto::etcdserverpb as etcd;
use quorate_etcd_api::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd_api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_kv::Response;
use quorate_kv::codec::command::encode_command;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::auth::Caller;
use quorate_kv::types::command::{CompactRequest, DeleteRangeRequest, PutRequest, TxnRequest};
use quorate_kv::types::migration::{Migration, Step, Writes};
use quorate_kv::types::reply::Reply;
use quorate_kv::types::{ApiError, Command, LeaseId};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::{Code, Status};

/// How long a request waits for a source to which connections fail. That leaves time for the error to
/// reach a client that waits for 5 s. A source that is only slow gets the whole request timeout.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(4);
/// etcd renews the leases of a stream one after another, so many are divided among several streams.
const RENEWALS_PER_STREAM: usize = 16;
const RENEWAL_STREAMS_MAX: usize = 256;
/// This pause and the next begin once an attempt has ended, and so cut none short.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const KEEP_CONNECTED_INTERVAL: Duration = Duration::from_secs(1);

/// A switch does not reset the TTL of a longer lease. This is etcd's interval between lease checkpoints.
pub(super) fn long_lease_seconds() -> i64 {
    buggify::limit("migration-long-lease", 300, 0)
}

/// Sends a request over a connection to the source.
pub(crate) type Call<'a, T> =
    &'a (dyn Fn(Connection) -> BoxFutureRef<'a, Result<T, Status>> + Sync);

pub(super) async fn within<T>(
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
            if let Some(error) = view.refused_by_alarm(command) {
                // etcd checks the size first.
                let mut encoded = BytesMut::new();
                encode_command(command, &mut encoded);
                let is_too_large = encoded.len() > node.limits().request_bytes_max;
                return Err(if is_too_large { ApiError::RequestTooLarge } else { error });
            }
            view.permits(caller, command).0.map_err(|error| node.read_failed(error))
        };

        let budget = Budget::new(node)?;
        let call =
            |connection| Box::pin(send(budget.limit(connection), request)) as BoxFutureRef<'_, _>;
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
pub(super) async fn write<T>(
    node: &NodeHandle,
    check: &(dyn Fn(&KeyspaceView) -> Result<(), ApiError> + Sync),
    call: Call<'_, T>,
) -> Result<Option<(u64, T)>, ApiError> {
    let deadline = node.now() + UNREACHABLE_TIMEOUT;
    let mut is_current = false;
    loop {
        let Some(migration) = after_switch(node).await else { return Ok(None) };
        if migration.stage.writes() == Writes::Forwarded {
            check(&node.view())?;

            let following = SourceState::of(node)?;
            let link = biased_select! {
                link = following.link(node, &migration) => link.ok(),
                () = unreachable_after(node, deadline) => None,
            };
            let outcome = match link {
                Some(link) => {
                    check_unclaimed(node)?;
                    send_once(node, &link, call).await
                }
                None => Err(ApiError::SourceUnavailable),
            };

            let is_foreign = following.read(|report| report.source_alarm.is_some());
            let is_fence = !is_current || migration.switches > 0 && !is_foreign;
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

/// Returns once `deadline` has passed, and the last attempt to connect to the source has failed.
async fn unreachable_after(node: &NodeHandle, deadline: Mono) {
    node.sleep_until(deadline).await;
    while SourceState::of(node).is_ok_and(|state| !state.is_unreachable.load(Ordering::Relaxed)) {
        node.sleep_until(node.now() + RETRY_PAUSE).await;
    }
}

/// Fails as a fenced source does if another follower has claimed it. Its fence may have been disarmed,
/// and stops neither stale reads nor renewals.
fn check_unclaimed(node: &NodeHandle) -> Result<(), ApiError> {
    if node.has_source() && SourceState::of(node)?.is_claimed() {
        return Err(ApiError::Corrupt);
    }
    Ok(())
}

/// Fails with `SourceUnavailable` only if the source has not applied the request, and never will.
async fn send_once<T>(node: &NodeHandle, link: &Link, call: Call<'_, T>) -> Result<T, ApiError> {
    let may_have_effect = AtomicBool::new(false);
    let sent = link.keyspace.call(node.request_timeout(), async |connection| {
        may_have_effect.store(true, Ordering::Relaxed);
        let outcome = call(connection).await;
        match outcome {
            Err(status) if needs_new_token(&status) || refuses_follower(&status) => {
                may_have_effect.store(false, Ordering::Relaxed);
                Err(status)
            }
            // `Client::call` must repeat nothing else.
            outcome => Ok(outcome),
        }
    });

    match sent.await {
        Ok(Ok(result)) => return Ok(result),
        Ok(Err(status)) if let Some(error) = answer_of(&status) => {
            if status.code() == Code::Unavailable {
                link.discard();
            }
            return Err(error);
        }
        _ => link.discard(),
    }

    if may_have_effect.load(Ordering::Relaxed) {
        probe("migration/write-outcome-unknown");
        Err(ApiError::Timeout)
    } else {
        Err(ApiError::SourceUnavailable)
    }
}

/// Returns whether a request has failed for a reason that is not its client's.
fn refuses_follower(status: &Status) -> bool {
    status.message() == CONNECTION_CLOSED || refuses_login(status.message())
}

/// Returns the error for the client, unless the status comes from the connection instead of the source.
pub(super) fn answer_of(status: &Status) -> Option<ApiError> {
    let code = status.code();
    let text = status.message();
    let may_be_local = std::error::Error::source(status).is_some()
        || matches!(
            code,
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Internal
        );
    if is(status, &ApiError::Corrupt) {
        return Some(ApiError::Corrupt);
    }
    (!may_be_local || text.starts_with("etcdserver: ") || text.starts_with("quorate: "))
        .then(|| ApiError::FromSource { code: code as i32, text: text.to_string() })
}

/// Sends a command to the source, and returns its reply and revision.
async fn send(connection: Connection, command: Forwarded<'_>) -> Result<(Reply, i64), Status> {
    let (header, reply) = match command {
        Forwarded::Put(put) => {
            let response = KvClient::new(connection)
                .put(convert::put_to_proto(put.clone()))
                .await?
                .into_inner();
            (response.header, Reply::Put(convert::put_reply_from_proto(response)))
        }
        Forwarded::DeleteRange(delete) => {
            let request = convert::delete_to_proto(delete.clone());
            let response = KvClient::new(connection).delete_range(request).await?.into_inner();
            (response.header, Reply::DeleteRange(convert::delete_reply_from_proto(response)))
        }
        Forwarded::Txn(txn) => {
            let response = KvClient::new(connection)
                .txn(convert::txn_to_proto(txn.clone()))
                .await?
                .into_inner();
            let unfit = || Status::internal("the response does not fit the transaction");
            (
                response.header,
                Reply::Txn(convert::txn_reply_from_proto(txn, response).ok_or_else(unfit)?),
            )
        }
        Forwarded::Compact(&CompactRequest { revision, physical }) => {
            let request = etcd::CompactionRequest { revision, physical };
            (KvClient::new(connection).compact(request).await?.into_inner().header, Reply::Compact)
        }
        Forwarded::LeaseGrant { id, ttl_seconds } => {
            let request = etcd::LeaseGrantRequest { id: id.0, ttl: ttl_seconds };
            let response = LeaseClient::new(connection).lease_grant(request).await?.into_inner();
            (
                response.header,
                Reply::LeaseGrant { id: LeaseId(response.id), ttl_seconds: response.ttl },
            )
        }
        Forwarded::LeaseRevoke(id) => {
            let request = etcd::LeaseRevokeRequest { id: id.0 };
            let response = LeaseClient::new(connection).lease_revoke(request).await?.into_inner();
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
pub(super) async fn ask<T, F: Future<Output = Result<T, Status>>>(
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
                let answer = request(following.clone(), link.clone());
                match unless_stalled(node, &following, &link, answer).await {
                    Ok(answer) => return Ok(Some(answer)),
                    Err(_) => link.discard(),
                }
            }
            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
    };

    let taken_over = node.wait_for_view(|view| view.source().is_none().then_some(Ok(None)));
    let deadline = node.now() + UNREACHABLE_TIMEOUT;
    let first = async {
        biased_select! {
            outcome = asking => outcome,
            outcome = taken_over => outcome,
            () = unreachable_after(node, deadline) => Err(ApiError::SourceUnavailable),
        }
    };
    within(node, node.request_timeout(), ApiError::SourceUnavailable, first).await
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

        let round = following.rounds.fetch_add(1, Ordering::SeqCst) + 1;
        let own = node.view();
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

/// Returns whether the source may have enabled authentication, and the keyspace has not. Then no client
/// gets a key without the source's consent.
pub(crate) fn may_lack_auth(view: &KeyspaceView) -> bool {
    let is_outdated =
        |migration: &Arc<Migration>| migration.is_active() && migration.users_version.is_none();
    !view.auth().is_enabled() && !view.is_copying() && view.source().is_some_and(is_outdated)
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
    let serializable = serializable && !may_lack_auth(&view);
    match view.is_copying() {
        true if !forwards => return Err(ApiError::Copying),
        false if serializable => return Ok(view),
        _ => drop(view),
    }
    let current = |following: Arc<SourceState>, link: Arc<Link>| async move {
        source_revision(node, &following, &link).await
    };
    let revision = if serializable { None } else { ask(node, current).await? };
    if forwards && !serializable {
        check_unclaimed(node)?;
    }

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
            let ttls: Vec<i64> = streams.buffered(RENEWAL_STREAMS_MAX).try_concat().await?;
            // A switch may have read the remaining TTL of a long lease before this renewal.
            if ttls.iter().any(|ttl| *ttl > long_lease_seconds()) {
                node.read_barrier().await?;
                let settled = async { Ok(after_switch(node).await) };
                if within(node, node.request_timeout(), ApiError::Timeout, settled).await?.is_none()
                {
                    return node.renew(leases).await;
                }
            }
            Ok(ttls)
        }
    }
}

async fn renew_at_source(node: &NodeHandle, leases: Vec<LeaseId>) -> Result<Vec<i64>, ApiError> {
    let requests: &Vec<_> =
        &leases.iter().map(|id| etcd::LeaseKeepAliveRequest { id: id.0 }).collect();
    let renew = |connection| async move {
        let mut client = LeaseClient::new(connection);
        let (stream, _open) = held_open(requests.clone());
        let mut responses = client.lease_keep_alive(stream).await?;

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
        Some(ttls) => check_unclaimed(node).map(|()| ttls),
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
        Some(migration) if !migration.stage.forwards() => {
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
                let response =
                    rpc!(link.keyspace, timeout, LeaseClient.lease_time_to_live(request)).await?;
                // Under a fence, etcd reports an overdue lease with a negative TTL but keeps it.
                let ttl = if response.granted_ttl > 0 { response.ttl.max(0) } else { -1 };
                Ok(LeaseTtl { ttl, granted: response.granted_ttl })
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
        let budget = &Budget::new(node)?;
        let list = |connection| async move {
            LeaseClient::new(budget.limit(connection))
                .lease_leases(etcd::LeaseLeasesRequest {})
                .await
        };
        let listed = link.keyspace.call(link.source.timeout, list).await?.into_inner();
        let mut ids: Vec<_> = listed.leases.iter().map(|lease| LeaseId(lease.id)).collect();
        ids.sort_unstable();
        Ok(ids)
    };

    let listed = Box::pin(ask(node, list)).await?;
    let migration = node.view().source().cloned();
    Ok(listed.zip(migration).map(|(mut ids, migration)| {
        ids.retain(|id| !is_own_claim(&migration, id.0));
        ids
    }))
}

/// Keeps the connection for clients' requests open, and replaces it if its member stops answering.
/// Also polls the source's alarms and claims.
pub(super) async fn keep_connected(node: &NodeHandle, following: &SourceState) {
    let mut claims_due = Mono::default();
    loop {
        let forwarding = |view: &KeyspaceView| {
            view.source().filter(|migration| migration.stage.forwards()).cloned()
        };
        let migration = node.wait_for_view(forwarding).await;

        let mut alarms = Vec::new();
        if let Ok(link) = following.link(node, &migration).await {
            let poll = async {
                source_revision(node, following, &link).await?;
                alarms = link.poll_alarms().await.unwrap_or_default();

                if node.now() >= claims_due
                    && following.look_for_claims(node, &migration, &link).await.is_ok()
                {
                    claims_due =
                        node.now() + pacing::leases_pause(node.view().lease_count() as usize);
                }
                Ok(())
            };
            if unless_stalled(node, following, &link, Box::pin(poll)).await.is_err() {
                link.discard();
            }
        }

        report::note_alarms(node, following, &alarms);
        node.sleep_until(node.now() + KEEP_CONNECTED_INTERVAL).await;
    }
}
