//! The service's part that is about where keyspaces live: what is told of it, and how a question about a keyspace's
//! data gets to a member that has it.

use super::KeyspacesService;
use crate::api::proto::quorate as pb;
use crate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use crate::api::relay;
use crate::api::server::Via;
use crate::types::keyspace::DEFAULT_KEYSPACE;
use crate::types::placement::{Members, PlaceCommand, Placement};
use crate::types::reply::RootReply;
use crate::types::{ApiError, GroupId, Member, NodeId, RootCommand};
use tonic::Request;
use tonic::metadata::MetadataMap;

impl KeyspacesService {
    pub(super) async fn place(&self, command: PlaceCommand) -> Result<RootReply, ApiError> {
        self.node.propose_root(RootCommand::Place(command)).await
    }

    pub(super) fn away(&self) -> Members {
        self.node.root().members.keys().copied().filter(|id| !self.node.reaches(*id)).collect()
    }

    /// Whom to send `message` in the name of whoever has `asked`, if the group is not served here.
    pub(super) fn at_home<T, M: Clone>(
        &self,
        group: GroupId,
        asked: &Request<T>,
        message: &M,
    ) -> Option<(KeyspacesClient<relay::Way>, Request<M>)> {
        let home =
            self.node.home_of(group).filter(|_| !relay::is_told(asked.metadata().as_ref()))?;
        Some(self.forward_to(home, asked, message.clone()))
    }

    /// A client for another member, and `message` as a request with the credentials of `asked`.
    pub(super) fn forward_to<T, M>(
        &self,
        member: NodeId,
        asked: &Request<T>,
        message: M,
    ) -> (KeyspacesClient<relay::Way>, Request<M>) {
        let mut headers = asked.metadata().clone().into_headers();
        headers.remove("grpc-encoding");
        headers.remove("grpc-accept-encoding");
        headers.remove(http::header::CONTENT_LENGTH);
        let via = Via { certificate: asked.extensions().get().cloned(), ..Via::default() };
        relay::tell_way(&mut headers, DEFAULT_KEYSPACE, &via);
        let mut request = Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        (KeyspacesClient::new(self.relay.to(&self.node, member)), request)
    }

    /// As `told`, with the figures of a member that has the keyspace if one answers.
    pub(super) async fn described<T>(
        &self,
        group: GroupId,
        asked: &Request<T>,
    ) -> Result<pb::Keyspace, ApiError> {
        let here = self.told(group)?;
        let list = pb::KeyspaceListRequest { name: here.name.clone() };
        let Some((mut home, list)) = self.at_home(group, asked, &list) else { return Ok(here) };
        let there = home.list(list).await.ok().and_then(|told| told.into_inner().keyspaces.pop());
        Ok(there.filter(|there| there.cluster_id == here.cluster_id).unwrap_or(here))
    }

    pub(super) fn sites_told(&self) -> Vec<pb::Site> {
        let root = self.node.root();
        let told = |member: &Member| {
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
        root.members.values().map(told).collect()
    }
}

pub(super) fn placement_to_proto(it: &Placement) -> pb::KeyspacePlacement {
    let ids = |members: &Members| members.iter().map(|id| id.0).collect();
    pb::KeyspacePlacement {
        copies: it.copies,
        pins: ids(&it.pins),
        homes: ids(&it.homes),
        moving_to: if it.is_moving() { ids(&it.target) } else { Vec::new() },
        reason: it.reason.words().to_string(),
    }
}
