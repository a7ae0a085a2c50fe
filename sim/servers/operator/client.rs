//! The operator's requests.

use super::model::{COUNT, Observed, keys_of, lease_of, ttl_of};
use crate::servers::retry::{Client, done_or};
use crate::servers::rpc::{Channel, is};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::{etcdserverpb as pb, quorate as own};
use quorate::kv::types::ApiError;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use std::collections::BTreeMap;
use tonic::Status;

const ROOT: &str = "root";

impl Client {
    pub async fn list(&self, host: usize) -> Vec<own::Keyspace> {
        let list = |channel: Channel| async move {
            // A member lists keyspaces from its local state, which may lag. A linearizable read
            // first makes it catch up.
            read(channel.clone(), false).await?;
            KeyspacesClient::new(channel).list(own::KeyspaceListRequest::default()).await
        };
        self.retry("list", &[host], list).await.0.into_inner().keyspaces
    }

    /// Reads every keyspace linearizably through `host`.
    pub async fn observe(&self, host: usize) -> Vec<Observed> {
        let listed = self.list(host).await;
        let default = own::Keyspace { name: DEFAULT_KEYSPACE.to_string(), ..Default::default() };
        let named = listed.into_iter().filter(|it| it.name != DEFAULT_KEYSPACE);
        let mut observed = Vec::new();
        for keyspace in [default].into_iter().chain(named) {
            let content = |channel: Channel| read_with_leases(channel.within(&keyspace.name));
            observed.push(Observed {
                quota_bytes: keyspace.quota_bytes,
                replicas: keyspace.placement.as_ref().map_or(0, |placement| placement.copies),
                name: keyspace.name.clone(),
                keys_max: keyspace.limits.as_ref().and_then(|it| it.keys).filter(|keys| *keys > 0),
                ..self.retry("read", &[host], content).await.0
            });
        }
        observed
    }
}

/// Sends the request without a token, and again as root if auth is enabled. Also returns whether a
/// token was needed.
async fn as_root<T, F: Future<Output = Result<T, Status>>>(
    channel: Channel,
    request: impl Fn(Channel) -> F,
) -> Result<(T, bool), Status> {
    match request(channel.clone()).await {
        Err(status) if is(&status, &ApiError::UserEmpty) => {
            let root = pb::AuthenticateRequest { name: ROOT.into(), password: ROOT.into() };
            let token =
                AuthClient::new(channel.clone()).authenticate(root).await?.into_inner().token;
            Ok((request(channel.with_token(Some(token))).await?, true))
        }
        answer => Ok((answer?, false)),
    }
}

/// Reads all keys of the keyspace that the channel selects, or of the default keyspace.
pub async fn read(channel: Channel, serializable: bool) -> Result<Observed, Status> {
    let range = |channel| async move {
        let (key, range_end) = ("\0".into(), "\0".into());
        let all = pb::RangeRequest { key, range_end, serializable, ..Default::default() };
        KvClient::new(channel).range(all).await
    };
    let (answer, has_auth) = as_root(channel, range).await?;
    let pb::RangeResponse { header, kvs, .. } = answer.into_inner();
    Ok(Observed {
        name: DEFAULT_KEYSPACE.to_string(),
        quota_bytes: 0,
        replicas: 0,
        has_auth,
        revision: header.unwrap_or_default().revision,
        rows: kvs.into_iter().map(|kv| (kv.key, kv.value, kv.mod_revision, kv.lease)).collect(),
        keys_max: None,
        leases: BTreeMap::new(),
        compacted: None,
    })
}

async fn read_with_leases(channel: Channel) -> Result<Observed, Status> {
    let mut observed = read(channel.clone(), false).await?;
    observed.leases.extend(observed.rows.iter().filter(|row| row.3 != 0).map(|row| (row.3, 0)));
    for (&id, ttl) in &mut observed.leases {
        *ttl = granted_ttl(channel.clone(), id).await?;
    }
    Ok(observed)
}

/// Returns the TTL with which the lease `id` was granted, or 0 if there is no such lease.
pub async fn granted_ttl(channel: Channel, id: i64) -> Result<i64, Status> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let send = |channel| async move { LeaseClient::new(channel).lease_time_to_live(request).await };
    Ok(as_root(channel, send).await?.0.into_inner().granted_ttl)
}

/// Grants the lease `id`, unless it exists. With 0, the member chooses an ID.
pub async fn grant(channel: Channel, id: i64) -> Result<(), Status> {
    let request = pb::LeaseGrantRequest { id, ttl: ttl_of(id) };
    let send = |channel| async move { LeaseClient::new(channel).lease_grant(request).await };
    done_or(as_root(channel, send).await, &ApiError::LeaseExists)
}

/// Sends write number `number` of a keyspace, and returns the revision after it. The write is a txn
/// that takes effect only once, so it is safe to retry.
pub async fn write(channel: Channel, number: usize, value: Bytes) -> Result<i64, Status> {
    use pb::request_op::Request::{RequestDeleteRange, RequestPut};
    let (key, deleted) = keys_of(number);
    let lease = lease_of(number);
    if lease != 0 {
        grant(channel.clone(), lease).await?;
    }
    let put =
        |key| RequestPut(pb::PutRequest { key, value: value.clone(), lease, ..Default::default() });
    let delete = |key| RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() });
    let operations = [put(COUNT.into()), put(key)].into_iter().chain(deleted.map(delete));
    let target_union = Some(pb::compare::TargetUnion::Version(number as i64));
    let txn = pb::TxnRequest {
        compare: vec![pb::Compare { key: COUNT.into(), target_union, ..Default::default() }],
        success: operations.map(|it| pb::RequestOp { request: Some(it) }).collect(),
        failure: Vec::new(),
    };
    let txn = &txn;
    let send = |channel| async move { KvClient::new(channel).txn(txn.clone()).await };
    Ok(as_root(channel, send).await?.0.into_inner().header.unwrap_or_default().revision)
}

pub async fn compact(channel: Channel, revision: i64) -> Result<(), Status> {
    let request = pb::CompactionRequest { revision, physical: false };
    let send = |channel| async move { KvClient::new(channel).compact(request).await };
    done_or(as_root(channel, send).await, &ApiError::Compacted)
}

pub async fn enable_auth(channel: Channel) -> Result<(), Status> {
    let mut auth = AuthClient::new(channel);
    let steps = async {
        let (name, password) = (ROOT.into(), ROOT.into());
        let user = pb::AuthUserAddRequest { name, password, ..Default::default() };
        done_or(auth.user_add(user).await, &ApiError::UserExists)?;
        let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
        auth.user_grant_role(grant).await?;
        auth.auth_enable(pb::AuthEnableRequest {}).await
    };
    done_or(steps.await, &ApiError::UserEmpty)
}

pub async fn snapshot(channel: Channel) -> Result<Vec<u8>, Status> {
    Ok(snapshot_allowing(channel, false).await?.0)
}

/// Also returns `allow_incomplete`, for a caller that draws it for each attempt.
pub async fn snapshot_allowing(
    channel: Channel,
    allow_incomplete: bool,
) -> Result<(Vec<u8>, bool), Status> {
    let mut request = tonic::Request::new(pb::SnapshotRequest {});
    let allowed = allow_incomplete.to_string().parse().expect("it is ASCII");
    request.metadata_mut().insert("quorate-allow-incomplete", allowed);

    let mut chunks = MaintenanceClient::new(channel).snapshot(request).await?;
    let mut file = Vec::new();
    while let Some(chunk) = chunks.get_mut().message().await? {
        file.extend(chunk.blob);
    }
    Ok((file, allow_incomplete))
}
