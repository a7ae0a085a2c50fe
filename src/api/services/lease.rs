//! The Lease service.

use super::common::{header, keys_view, unexpected};
use crate::api::admission::authentication::{Credentials, caller_of};
use crate::api::admission::require_leader::{LeaderLost, leader_lost};
use crate::api::admission::tokens::AuthOptions;
use crate::api::errors::in_keyspace;
use crate::api::proto::etcdserverpb as pb;
use crate::api::proto::etcdserverpb::lease_server::Lease;
use crate::api::responses::step_stream::unfold;
use crate::api::routing::rpc_table::{Counters, KEEP_ALIVE};
use crate::kv::auth::Need;
use crate::kv::mvcc::{KeyspaceView, ReadError};
use crate::kv::types::auth::Caller;
use crate::kv::types::command::Command;
use crate::kv::types::reply::Reply;
use crate::kv::types::{ApiError, LeaseId};
use crate::member::NodeHandle;
use crate::member::long_reads::{ReadPermit, slice_steps};
use crate::migration::{self, forward};
use bytes::Bytes;
use quorate_engine::io::biased_select;
use std::sync::Arc;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status, Streaming};

/// Bytes of a lease's keys that count as one step of a time slice.
const STEP_BYTES: usize = 64;

pub struct LeaseService {
    pub node: NodeHandle,
    pub options: Arc<AuthOptions>,
    pub counters: Arc<Counters>,
}

#[async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let request = request.into_inner();
        // The node raises a TTL that is too short, rejects one that is too long, and chooses an ID
        // if the ID is 0.
        let command = Command::LeaseGrant { id: LeaseId(request.id), ttl_seconds: request.ttl };
        let done = forward::propose(&self.node, None, command)
            .await
            .map_err(|error| in_keyspace(&self.node, error))?;
        let Reply::LeaseGrant { id, ttl_seconds } = done.reply else { unexpected(&done.reply) };
        Ok(Response::new(pb::LeaseGrantResponse {
            header: Some(header(&self.node, done.revision)),
            id: id.0,
            ttl: ttl_seconds,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let caller = caller_of(&request);
        let ids = vec![LeaseId(request.into_inner().id)];
        let command = Command::LeaseRevoke { ids, leader: None };
        let done = forward::propose(&self.node, caller, command).await?;
        let header = Some(header(&self.node, done.revision));
        Ok(Response::new(pb::LeaseRevokeResponse { header }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<BoxStream<pb::LeaseKeepAliveResponse>>, Status> {
        let state = KeepAlive {
            node: self.node.clone(),
            options: self.options.clone(),
            credentials: Credentials::of(request.metadata().as_ref(), request.extensions()),
            counters: self.counters.clone(),
            is_follower: migration::is_follower(request.metadata().as_ref()),
            leader_lost: leader_lost(&self.node, request.metadata().as_ref()),
            requests: request.into_inner(),
            is_finished: false,
        };
        Ok(Response::new(Box::pin(unfold(state, KeepAlive::next))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        let lease = LeaseId(request.id);
        let mut keys = Vec::new();
        if request.keys {
            // Read the lease's keys once, for both the permission check and the response. The
            // response then cannot contain a key that was not checked.
            let view = keys_view(&self.node, false).await?;
            keys = check_keys(&self.node, &view, caller, Need::Read, lease, true).await?;
        }
        let info = forward::time_to_live(&self.node, lease).await?;
        if info.ttl < 0 {
            keys.clear();
        }
        Ok(Response::new(pb::LeaseTimeToLiveResponse {
            header: Some(header(&self.node, self.node.view().revision())),
            id: request.id,
            ttl: info.ttl,
            granted_ttl: info.granted,
            keys,
        }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        // As in etcd, this reads the member's applied state without a read barrier.
        let forwarded = forward::leases(&self.node).await?;
        let view = self.node.hosted_view()?;
        let leases = match forwarded {
            Some(leases) => leases,
            None => self.node.leases_of(view.clone()).await?.iter().map(|it| it.id).collect(),
        };
        let caller = caller_of(&request);
        if let Err(error) = view.auth().check_admin(caller.as_ref()) {
            if caller.is_none() {
                return Err(error.into());
            }
            for id in &leases {
                check_keys(&self.node, &view, caller.clone(), Need::Read, *id, false).await?;
            }
        }
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: Some(header(&self.node, view.revision())),
            leases: leases.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect(),
        }))
    }
}

/// The state of one keep-alive stream. Each request gets one response, in order.
struct KeepAlive {
    node: NodeHandle,
    options: Arc<AuthOptions>,
    credentials: Credentials,
    counters: Arc<Counters>,
    requests: Streaming<pb::LeaseKeepAliveRequest>,
    leader_lost: LeaderLost,
    /// Whether a keyspace that follows this one has opened the stream.
    is_follower: bool,
    is_finished: bool,
}

type Item = Result<pb::LeaseKeepAliveResponse, Status>;

impl KeepAlive {
    async fn next(mut self) -> Option<(Item, KeepAlive)> {
        if self.is_finished {
            return None;
        }
        let message = biased_select! {
            message = self.requests.message() => message,
            () = &mut self.leader_lost => Err(Status::from(ApiError::NoLeader)),
        };
        let item = match message {
            Ok(Some(request)) => {
                self.counters.received(KEEP_ALIVE);
                if !self.is_follower {
                    self.node.note_client(self.node.now());
                }
                self.renew(LeaseId(request.id)).await
            }
            Ok(None) => return None,
            Err(status) => Err(status),
        };
        match &item {
            Ok(_) => self.counters.sent(KEEP_ALIVE, 1),
            Err(_) => self.is_finished = true,
        }
        Some((item, self))
    }

    async fn renew(&mut self, lease: LeaseId) -> Item {
        let node = &self.node;
        // etcd fills in the header before it renews the lease.
        let header = Some(header(node, node.view().revision()));
        if node.auth_enabled() {
            let caller = self.credentials.caller(node, &self.options).await?;
            // Renewing needs write permission on every key of the lease. Use a linearizable view,
            // so that the check also sees a key that was just attached.
            let view = keys_view(node, false).await?;
            // Administrators may renew any lease, so the lease's keys need not be looked up.
            if view.auth().check_admin(caller.as_ref()).is_err() {
                check_keys(node, &view, caller, Need::Write, lease, false).await?;
            }
        }
        let ttl = forward::keep_alive(node, lease).await?;
        Ok(pb::LeaseKeepAliveResponse { header, id: lease.0, ttl })
    }
}

/// Checks that the caller may inspect or renew a lease, which requires the permission `need` on
/// every attached key. Returns the keys if `lists` is set. A lease with many keys is read on the
/// long-read worker, and its list shares the memory limit of sorted ranges.
async fn check_keys(
    node: &NodeHandle,
    view: &KeyspaceView,
    caller: Option<Caller>,
    need: Need,
    lease: LeaseId,
    lists: bool,
) -> Result<Vec<Bytes>, ApiError> {
    let (auth, failed) = (view.auth().clone(), |error| node.read_failed(error));
    auth.check_authenticated(caller.as_ref())?;
    let mut read = view.read_lease_keys(lease).map_err(|error| failed(error.into()))?;
    let (mut keys, mut bytes) = (Vec::new(), 0);
    let mut slice = move |permit: Option<&mut ReadPermit>| -> Result<_, ReadError> {
        if let Some(permit) = permit.filter(|_| lists) {
            permit.set_order_bytes(bytes)?;
        }
        let until = bytes + slice_steps() * STEP_BYTES;
        while bytes < until {
            let Some(key) = read.next_key()? else { return Ok(Some(std::mem::take(&mut keys))) };
            auth.check_lease(caller.as_ref(), need, || Ok(vec![key.clone()]))??;
            bytes += size_of::<Bytes>() + key.len();
            keys.extend(lists.then_some(key));
        }
        Ok(None)
    };
    if let Some(keys) = slice(None).map_err(failed)? {
        return Ok(keys);
    }
    let mut permit = node.acquire_read_permit().await?;
    node.run_in_slices(move || slice(Some(&mut permit)).transpose()).await?.map_err(failed)
}
