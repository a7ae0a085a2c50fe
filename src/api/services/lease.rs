//! The Lease service.

mod keep_alive;

use super::access::{KeyspaceAccess, MayLag, Read};
use super::common::{header, unexpected};
use crate::api::admission::authentication::{caller_of, confirm};
use crate::api::admission::tokens::AuthOptions;
use crate::api::errors::in_keyspace;
use crate::api::rpc_table::Counters;
use crate::member::logins::Login;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::lease_server::Lease;
use quorate_kv::auth::Need;
use quorate_kv::types::LeaseId;
use quorate_kv::types::command::Command;
use quorate_kv::types::reply::Reply;
use std::sync::Arc;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status, Streaming};

pub(crate) struct LeaseService {
    pub node: KeyspaceAccess,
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
        let done = self
            .node
            .propose_as(None, command)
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
        let caller = confirm(&self.node, caller_of(&request)).await?;
        let ids = vec![LeaseId(request.into_inner().id)];
        let command = Command::LeaseRevoke { ids, leader: None };
        let done = self.node.propose_as(caller, command).await?;
        let header = Some(header(&self.node, done.revision));
        Ok(Response::new(pb::LeaseRevokeResponse { header }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<BoxStream<pb::LeaseKeepAliveResponse>>, Status> {
        let options = self.options.clone();
        let counters = self.counters.clone();
        Ok(Response::new(keep_alive::responses(&self.node, options, counters, request)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let login = caller_of(&request);
        let request = request.into_inner();
        let lease = LeaseId(request.id);

        let mut checked = None;
        if request.keys {
            let view = self.node.view(Read::Keys { serializable: false }).await?;
            let caller = Login::caller_in(login.as_ref(), view.auth())?.cloned();
            if let Some((_, error)) =
                self.node.first_refused(&view, caller, Need::Read, &[lease]).await
            {
                return Err(error.into());
            }
            checked = Some(view);
        }

        let info = self.node.lease_time_to_live(lease).await?;
        // The keys come from the view that was checked. They are read last, so that no waiting
        // request holds them.
        let keys = match checked.filter(|_| info.ttl >= 0) {
            Some(view) => self.node.keys_of(view, lease).await?,
            None => Vec::new(),
        };

        Ok(Response::new(pb::LeaseTimeToLiveResponse {
            header: Some(header(&self.node, self.node.revision())),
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
        let auth = self.node.auth();
        let caller = Login::caller_in(caller_of(&request).as_ref(), &auth)?.cloned();
        auth.check_authenticated(caller.as_ref())?;

        // As in etcd, this reads the member's applied state without a read barrier.
        let forwarded = self.node.source_leases().await?;
        let view = self.node.hosted_view(MayLag)?;
        let (leases, _permit) = match forwarded {
            Some(leases) => (leases, None),
            None => self.node.leases_of(view.clone(), |lease| lease.id).await?,
        };

        if let Some((_, error)) = self.node.first_refused(&view, caller, Need::Read, &leases).await
        {
            return Err(error.into());
        }

        Ok(Response::new(pb::LeaseLeasesResponse {
            header: Some(header(&self.node, view.revision())),
            leases: leases.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect(),
        }))
    }
}
