//! The Migration service. It finds the keyspace's leader, where `crate::migration` does the work.

use super::KeyspacesService;
use super::closing::on_behalf_of;
use crate::api::routing::forwarding::RelayChannel;
use crate::api::services::access::KeyspaceAccess;
use crate::api::services::common::{header, unexpected};
use crate::migration::{self, operator, report, takeover};
use quorate_etcd_api::convert;
use quorate_etcd_api::proto::etcdserverpb::AlarmResponse;
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::keyspaces_server::Keyspaces as _;
use quorate_etcd_api::proto::quorate::migration_client::MigrationClient;
use quorate_etcd_api::proto::quorate::migration_server::Migration;
use quorate_kv::types::keyspace::{DEFAULT_KEYSPACE, is_keyspace_name};
use quorate_kv::types::migration::Guard;
use quorate_kv::types::reply::Reply;
use quorate_kv::types::{ApiError, GroupId};
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

/// Counts how often a request has been passed on: to a member that has the keyspace, and to its leader.
const HOPS_HEADER: &str = "quorate-via-hops";
const HOPS_MAX: usize = 2;

/// Where a request is served.
#[allow(clippy::large_enum_variant, reason = "it lives only for one operator request")]
enum Place<M> {
    Here(KeyspaceAccess),
    There(MigrationClient<RelayChannel>, Request<M>),
}

type Answer = Result<Response<pb::MigrationStatus>, Status>;

fn is_forced<M>(request: &Request<M>) -> bool {
    request.metadata().get(migration::FORCE_HEADER).is_some_and(|value| value == "true")
}

impl KeyspacesService {
    async fn group_of(&self, name: &str) -> Result<GroupId, ApiError> {
        self.identify(if name.is_empty() { DEFAULT_KEYSPACE } else { name }, 0).await
    }

    /// Finds the keyspace's leader or, if that is out of reach, a member that has the keyspace.
    async fn place_of<M: Clone>(
        &self,
        name: &str,
        request: &Request<M>,
    ) -> Result<Place<M>, Status> {
        let group = self.group_of(name).await?;
        let node = &self.node;
        let hops = request.metadata().get_all(HOPS_HEADER).iter().count();
        let leader = node.stats(group).map(|stats| stats.leader).filter(|id| node.reaches(*id));
        let other = node.host_of(group).or(leader.filter(|id| *id != node.member_id()));
        let Some(member) = other.filter(|_| hops < HOPS_MAX) else {
            return Ok(Place::Here(self.local_replica(group).await?));
        };
        let (client, mut request) = self.forward_to(member, request, request.get_ref().clone());
        request.metadata_mut().append(HOPS_HEADER, 1.into());
        Ok(Place::There(MigrationClient(client.0), request))
    }

    fn answer(&self, status: pb::MigrationStatus) -> Answer {
        let header = Some(header(&self.node, 0));
        Ok(Response::new(pb::MigrationStatus { header, ..status }))
    }

    /// Runs the checks for a keyspace that does not exist yet. Returns `None` if it does.
    async fn check_new(
        &self,
        request: &pb::MigrationStartRequest,
    ) -> Result<Option<pb::MigrationCheckResponse>, Status> {
        match self.group_of(&request.keyspace).await {
            Err(ApiError::KeyspaceNotFound) if is_keyspace_name(&request.keyspace) => {
                Ok(Some(migration::check(&self.node, None, request.clone()).await?.1))
            }
            Err(ApiError::KeyspaceNotFound) => Err(ApiError::BadKeyspaceName.into()),
            found => Ok(found.map(|_| None)?),
        }
    }
}

/// Returns the keyspace's handle if this member is to serve the request, and otherwise returns the
/// other member's response from the enclosing function.
macro_rules! leader {
    ($service:ident . $method:ident($request:ident)) => {
        match $service.place_of(&$request.get_ref().keyspace, &$request).await? {
            Place::Here(node) => node,
            Place::There(mut client, request) => {
                return Ok(Response::new(client.$method(request).await?.into_inner()));
            }
        }
    };
}

#[async_trait]
impl Migration for KeyspacesService {
    async fn check(
        &self,
        request: Request<pb::MigrationStartRequest>,
    ) -> Result<Response<pb::MigrationCheckResponse>, Status> {
        let mut found = self.check_new(request.get_ref()).await?;
        if found.is_none() {
            // Every member with a replica forwards requests, so each has to reach the source.
            let group = self.group_of(&request.get_ref().keyspace).await?;
            let node = match self.node.host_of(group) {
                None => self.local_replica(group).await?,
                Some(_) => leader!(self.check(request)),
            };
            node.read_barrier_in_any_phase().await?;
            found = Some(migration::check(&self.node, Some(&node), request.into_inner()).await?.1);
        }
        let header = Some(header(&self.node, 0));
        Ok(Response::new(pb::MigrationCheckResponse { header, ..found.unwrap_or_default() }))
    }

    async fn start(&self, request: Request<pb::MigrationStartRequest>) -> Answer {
        if self.check_new(request.get_ref()).await?.is_some() {
            let name = request.get_ref().keyspace.clone();
            // If the keyspace is closed, it stays so until it has its source's users.
            let create = pb::KeyspaceCreateRequest { name, ..Default::default() };
            self.create(on_behalf_of(&request, create)).await?;
        }
        let node = leader!(self.start(request));
        node.read_barrier_in_any_phase().await?;
        let has_all_keyspaces = request.get_ref().all_keyspaces;
        let (access, found) =
            migration::check(&self.node, Some(&node), request.into_inner()).await?;
        operator::start(&node, access, found.source_cluster_id, has_all_keyspaces).await?;
        self.answer(pb::MigrationStatus { notes: found.notes, ..report::status(&node) })
    }

    async fn status(&self, request: Request<pb::MigrationRequest>) -> Answer {
        let node = leader!(self.status(request));
        self.answer(report::status(&node))
    }

    async fn forward(&self, request: Request<pb::MigrationRequest>) -> Answer {
        let node = leader!(self.forward(request));
        operator::forward(&node).await?;
        self.answer(report::status(&node))
    }

    async fn switch(&self, request: Request<pb::MigrationSwitchRequest>) -> Answer {
        let node = leader!(self.switch(request));
        self.answer(takeover::switch(&node, request.get_ref().ignore_other_clients).await?)
    }

    async fn abort(&self, request: Request<pb::MigrationRequest>) -> Answer {
        let node = leader!(self.abort(request));
        operator::abort(&node).await?;
        self.answer(report::status(&node))
    }

    async fn promote(&self, request: Request<pb::MigrationPromoteRequest>) -> Answer {
        let node = leader!(self.promote(request));
        takeover::promote(&node, request.get_ref(), is_forced(&request)).await?;
        self.answer(report::status(&node))
    }

    async fn stop(&self, request: Request<pb::MigrationRequest>) -> Answer {
        let node = leader!(self.stop(request));
        operator::stop(&node).await?;
        self.answer(report::status(&node))
    }

    async fn finish(&self, request: Request<pb::MigrationRequest>) -> Answer {
        let node = leader!(self.finish(request));
        takeover::finish(&node, is_forced(&request)).await?;
        self.answer(report::status(&node))
    }

    async fn forget_credentials(&self, request: Request<pb::MigrationRequest>) -> Answer {
        let node = leader!(self.forget_credentials(request));
        takeover::release(&node, Guard::WithoutCredentials).await?;
        self.answer(report::status(&node))
    }

    async fn fence(
        &self,
        request: Request<pb::MigrationFenceRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let node = leader!(self.fence(request));
        let pb::MigrationFenceRequest { cluster_id, alarm, .. } = request.into_inner();
        if cluster_id != 0 && cluster_id != node.cluster_id().0 {
            return Err(ApiError::KeyspaceNotFound.into());
        }
        let Some(alarm) = convert::alarm_from_proto(&alarm.unwrap_or_default()) else {
            return Err(Status::invalid_argument("quorate: unknown alarm or alarm action"));
        };
        let done = node.propose_fence(alarm).await?;
        let Reply::Alarm(alarms) = done.reply else { unexpected(&done.reply) };
        let alarms = alarms.into_iter().map(convert::alarm_to_proto).collect();
        Ok(Response::new(AlarmResponse { header: Some(header(&node, done.revision)), alarms }))
    }
}
