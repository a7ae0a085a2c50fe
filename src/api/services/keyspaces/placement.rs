//! The placement part of the Keyspaces service. It reports where replicas are, and forwards
//! requests for a keyspace's data to a member that hosts the keyspace.

use super::KeyspacesService;
use crate::api::connection::server::ConnectionInfo;
use crate::api::routing::forwarding;
use quorate_engine::types::placement::{Members, PlaceCommand, Placement};
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::reply::ClusterReply;
use quorate_kv::types::{ApiError, ClusterCommand, GroupId, Member, NodeId};
use tonic::Request;
use tonic::metadata::MetadataMap;

impl KeyspacesService {
    pub(super) async fn place(&self, command: PlaceCommand) -> Result<ClusterReply, ApiError> {
        self.node.propose_cluster(ClusterCommand::Place(command)).await
    }

    pub(super) fn away(&self) -> Members {
        self.node
            .cluster_state()
            .members
            .keys()
            .copied()
            .filter(|id| !self.node.works(*id))
            .collect()
    }

    /// If `group` is served by another member, returns a client for that member and `message` as a
    /// request with the credentials of `original`. A forwarded request is not forwarded again.
    pub(super) fn forward_if_remote<T, M: Clone>(
        &self,
        group: GroupId,
        original: &Request<T>,
        message: &M,
    ) -> Option<(KeyspacesClient<forwarding::RelayChannel>, Request<M>)> {
        let remote = self
            .node
            .host_of(group)
            .filter(|_| !forwarding::is_forwarded(original.metadata().as_ref()))?;
        Some(self.forward_to(remote, original, message.clone()))
    }

    /// Returns a client for `member`, and `message` as a request with the credentials of
    /// `original`.
    pub(super) fn forward_to<T, M>(
        &self,
        member: NodeId,
        original: &Request<T>,
        message: M,
    ) -> (KeyspacesClient<forwarding::RelayChannel>, Request<M>) {
        let mut headers = original.metadata().clone().into_headers();
        headers.remove("grpc-encoding");
        headers.remove("grpc-accept-encoding");
        headers.remove(http::header::CONTENT_LENGTH);
        let via = ConnectionInfo {
            certificate: original.extensions().get().cloned(),
            ..ConnectionInfo::default()
        };
        forwarding::write_origin_headers(&mut headers, DEFAULT_KEYSPACE, &via);
        let mut request = Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        (KeyspacesClient::new(self.relay.to(&self.node, member)), request)
    }

    /// Like `describe_local`, but gets the statistics from a member that hosts the keyspace, if
    /// that member responds.
    pub(super) async fn describe<T>(
        &self,
        group: GroupId,
        original: &Request<T>,
    ) -> Result<pb::Keyspace, ApiError> {
        let local = self.describe_local(group)?;
        let list = pb::KeyspaceListRequest { name: local.name.clone() };
        let Some((mut remote, list)) = self.forward_if_remote(group, original, &list) else {
            return Ok(local);
        };
        let reported =
            remote.list(list).await.ok().and_then(|reply| reply.into_inner().keyspaces.pop());
        Ok(reported.filter(|reported| reported.cluster_id == local.cluster_id).unwrap_or(local))
    }

    pub(super) fn describe_sites(&self) -> Vec<pb::Site> {
        let root = self.node.cluster_state();
        let describe_site = |member: &Member| {
            let site = root.catalogue.sites.get(&member.id).cloned().unwrap_or_default();
            let held =
                root.catalogue.placements().filter(|(_, it)| it.holders.contains(&member.id));
            pb::Site {
                id: member.id.0,
                name: member.name.clone(),
                zone: site.zone,
                drained: site.is_drained,
                full: site.is_full,
                away: !self.node.reaches(member.id),
                copies: held.count() as u64,
            }
        };
        root.members.values().map(describe_site).collect()
    }
}

pub(super) fn placement_to_proto(it: &Placement) -> pb::KeyspacePlacement {
    let ids = |members: &Members| members.iter().map(|id| id.0).collect();
    pb::KeyspacePlacement {
        copies: it.copies,
        pins: ids(&it.pins),
        homes: ids(&it.homes),
        moving_to: if it.is_moving() { ids(&it.target) } else { Vec::new() },
        reason: it.reason.description().to_string(),
    }
}
