//! The Cluster service: lists, adds, removes, updates and promotes members.
//!
//! The leader validates every change (`quorate_engine::cluster::membership`) and commits it through
//! the Raft log. This module parses URLs and builds the responses. Membership has no revision, so
//! the headers report revision 0.

use super::access::KeyspaceAccess;
use super::common::header;
use super::keyspaces::health::Observer;
use crate::api::errors;
use crate::api::routing::naming::Naming;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::types::ClusterCommand;
use quorate_engine::types::url::Url;
use quorate_etcd_api::convert::member_to_proto;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::cluster_server::Cluster;
use quorate_etcd_api::proto::quorate::members_server::Members;
use quorate_etcd_api::proto::quorate::{PromoteWhenReadyRequest, PromoteWhenReadyResponse};
use quorate_kv::types::{ApiError, Member, NodeId};
use std::sync::Arc;
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

pub(crate) struct ClusterService {
    pub node: KeyspaceAccess,
    pub naming: Arc<Naming>,
}

impl ClusterService {
    /// Returns the member list for this keyspace's clients. In a named keyspace, peer URLs are
    /// hidden, and client URLs are rewritten so that a client that switches members stays in the
    /// keyspace.
    fn members(&self) -> Vec<pb::Member> {
        let root = self.node.cluster_state();
        let listed = root.catalogue.groups.get(&self.node.group());
        let hosts = self.naming.hosts(&root);
        let to_proto = |member: &Member| {
            let mut proto = member_to_proto(member);
            if let Some(listed) = listed {
                proto.peer_ur_ls.clear();
                let keyspace_url = |url: &String| hosts.keyspace_url(&listed.keyspace.name, url);
                proto.client_ur_ls = member.client_urls.iter().filter_map(keyspace_url).collect();
            }
            proto
        };
        root.members.values().map(to_proto).collect()
    }

    /// Applies a membership change. Returns the added member, if any, and the resulting member
    /// list.
    async fn change(
        &self,
        change: MembershipChange,
    ) -> Result<(Option<Member>, Vec<pb::Member>), Status> {
        let requested = format!("{change:?}");
        let (action, subject, detail) = self.describe(&change);
        let changed = async {
            match (self.node.change_membership(change.clone()).await, change) {
                (Err(ApiError::Unhealthy), MembershipChange::Remove { id }) => {
                    Err(self.explain_refused_removal(id).await)
                }
                (changed, _) => changed.map_err(Status::from),
            }
        };

        let changed = self.node.audited((action, &subject, &detail), changed).await;
        let (member, members) = changed.inspect_err(|error| {
            tracing::warn!(
                "local-member-id" = %self.node.member_id(),
                "requested-change" = requested,
                error = error.message(),
                "rejecting member change request"
            );
        })?;
        Ok((member, members.iter().map(member_to_proto).collect()))
    }

    /// Returns the action, the subject and the detail under which a change is recorded.
    fn describe(&self, change: &MembershipChange) -> (&'static str, String, String) {
        match change {
            MembershipChange::Add { peer_urls, learner, .. } => {
                ("member add", peer_urls.join(","), format!("learner={learner}"))
            }
            MembershipChange::Remove { id } => ("member remove", self.name(*id), String::new()),
            MembershipChange::Promote { id } => ("member promote", self.name(*id), String::new()),
            MembershipChange::UpdatePeerUrls { id, peer_urls } => {
                ("member update", self.name(*id), peer_urls.join(","))
            }
            other => ("member change", String::new(), format!("{other:?}")),
        }
    }

    /// Returns a member's ID, followed by its name if it has one.
    fn name(&self, id: NodeId) -> String {
        let root = self.node.cluster_state();
        let name = root.members.get(&id).map_or("", |member| &member.name);
        format!("{id} {name}").trim_end().to_string()
    }

    /// Builds the error for a member removal that the leader has refused. The leader's error has no
    /// details, so this member finds the keyspaces that block the removal in its own list of
    /// keyspaces.
    async fn explain_refused_removal(&self, id: NodeId) -> Status {
        let (code, text) = errors::row(&ApiError::Unhealthy);
        // If the barrier fails, the local list of keyspaces may be stale, which only makes the
        // error message less specific.
        let _ = self.node.read_barrier().await;
        match Observer::of(&self.node).removal_blockers(id) {
            Some(blockers) => Status::new(code, format!("{text}: {blockers}")),
            None => Status::new(code, text),
        }
    }
}

#[async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        if request.into_inner().linearizable {
            self.node.read_barrier().await?;
        }
        let members = self.members();
        Ok(Response::new(pb::MemberListResponse { header: Some(header(&self.node, 0)), members }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let change = MembershipChange::Add {
            peer_urls: peer_urls(&peer_ur_ls)?,
            learner: is_learner,
            unix_seconds: self.node.wall_ms() / 1000,
        };
        let (member, members) = self.change(change).await?;
        Ok(Response::new(pb::MemberAddResponse {
            header: Some(header(&self.node, 0)),
            member: member.as_ref().map(member_to_proto),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let id = NodeId(request.into_inner().id);
        let (_, members) = self.change(MembershipChange::Remove { id }).await?;
        let header = Some(header(&self.node, 0));
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let id = NodeId(id);
        // If the member is unknown and a URL is invalid too, report the unknown member. etcd's
        // server does the same, because it leaves the validation of URLs to its client.
        let known = self.node.members().iter().any(|member| member.id == id);
        let peer_urls = peer_urls(&peer_ur_ls)
            .map_err(|bad| if known { bad } else { ApiError::MemberNotFound })?;
        let change = MembershipChange::UpdatePeerUrls { id, peer_urls };
        let (_, members) = self.change(change).await?;
        let header = Some(header(&self.node, 0));
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let id = NodeId(request.into_inner().id);
        let (_, members) = self.change(MembershipChange::Promote { id }).await?;
        let header = Some(header(&self.node, 0));
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}

#[async_trait]
impl Members for ClusterService {
    async fn promote_when_ready(
        &self,
        request: Request<PromoteWhenReadyRequest>,
    ) -> Result<Response<PromoteWhenReadyResponse>, Status> {
        let id = NodeId(request.into_inner().id);
        let command = ClusterCommand::PromoteWhenReady { id };
        let promote = async { Ok(self.node.propose_cluster(command).await?) };
        self.node.audited(("member promote", &self.name(id), "when ready"), promote).await?;
        Ok(Response::new(PromoteWhenReadyResponse { header: Some(header(&self.node, 0)) }))
    }
}

/// Validates a non-empty list of peer URLs, each with a scheme and `host:port`. The order is
/// preserved, because etcd sorts only the URLs of a new member.
fn peer_urls(given: &[String]) -> Result<Vec<String>, ApiError> {
    let urls = given.iter().map(|text| Url::parse(text).map(|url| url.to_string()));
    let urls = urls.collect::<Result<Vec<_>, _>>().ok();
    urls.filter(|urls| !urls.is_empty()).ok_or(ApiError::BadMemberUrls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_checked_and_keep_their_order() {
        let list =
            |urls: &[&str]| peer_urls(&urls.iter().map(|u| u.to_string()).collect::<Vec<_>>());
        let two = list(&["http://b:2", " http://a:1"]).expect("two good URLs");
        assert_eq!(two, ["http://b:2", "http://a:1"]);
        for bad in [&[][..], &[""], &["a:1"], &["http://a:1", "http://b"], &["http://a:1/x"]] {
            let status = Status::from(list(bad).expect_err("a bad list"));
            assert_eq!(status.code(), tonic::Code::InvalidArgument, "{bad:?}");
            assert_eq!(status.message(), "etcdserver: given member URLs are invalid", "{bad:?}");
        }
    }
}
