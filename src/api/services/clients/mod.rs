//! The Clients service, which lists, disconnects and limits the clients of the whole cluster.
//!
//! The member that gets a call checks the caller's right, and then *surveys* the others through its
//! tunnels. That needs no quorum.

mod merge;
mod report;

use super::access::{KeyspaceAccess, MayLag};
use super::common::header;
use crate::api::admission::authentication::{caller_of, confirm};
use crate::api::connection::server::ConnectionInfo;
use crate::api::routing::forwarding::{self, Hop, Relay, RelayChannel};
use core::net::{IpAddr, SocketAddr};
use futures_util::future::join_all;
use quorate_engine::io::until;
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::convert::audit::client_limit_to_proto;
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::clients_client::ClientsClient;
use quorate_etcd_api::proto::quorate::clients_server::Clients;
use quorate_kv::types::audit::{
    AdminChange, AuditCommand, CLIENT_LIMITS_MAX, ClientLimit, ClientName, TEXT_BYTES_MAX,
};
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{Command, GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tonic::codegen::async_trait;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

pub(crate) struct ClientsService {
    pub node: KeyspaceAccess,
    pub relay: Arc<Relay>,
}

fn is_survey<T>(request: &Request<T>) -> bool {
    request.extensions().get() == Some(&Hop::Survey)
}

impl ClientsService {
    /// Returns the answer of another member, unless it does not come in time.
    async fn survey<M, T>(
        &self,
        member: NodeId,
        message: M,
        call: impl AsyncFnOnce(ClientsClient<RelayChannel>, Request<M>) -> Result<Response<T>, Status>,
    ) -> Option<T> {
        let node = &self.node;
        if !node.reaches(member) || node.cluster_version() < ClusterVersion::V6 {
            return None;
        }

        let mut headers = http::HeaderMap::new();
        let via = ConnectionInfo::default();
        forwarding::write_origin_headers(&mut headers, DEFAULT_KEYSPACE, &via);
        forwarding::write_hop(&mut headers, Hop::Survey);
        let mut request = Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(headers);

        let answer = call(ClientsClient::new(self.relay.to(node, member)), request);
        let deadline = node.now() + 2 * node.election_timeout();
        Some(until(&**node.clock(), deadline, answer).await?.ok()?.into_inner())
    }

    /// Returns the clients of this keyspace, or of all in the default one, and the members that are silent.
    async fn all_clients(&self) -> Result<(Vec<pb::Client>, Vec<NodeId>), Status> {
        let node = &self.node;
        let _turn = node.client_list_turn().await;

        let mut others = Vec::from_iter(node.members().iter().map(|member| member.id));
        others.retain(|id| *id != node.member_id());
        let request = pb::ClientListRequest { group: node.group().0 };
        let ask =
            |id: &NodeId| self.survey(*id, request, async |mut it, request| it.list(request).await);
        let answers = join_all(others.iter().map(ask)).await;

        let mut reports =
            BTreeMap::from([(node.member_id(), report::of(node, node.group()).await?)]);
        for (id, answer) in others.iter().zip(answers) {
            reports.extend(answer.map(|answer| (*id, answer.clients)));
        }
        others.retain(|id| !reports.contains_key(id));

        let merged = node.compute("client-list", move || merge::merge(reports)).await?;
        Ok((merged, others))
    }

    fn names(&self, members: &[NodeId]) -> Vec<String> {
        let root = self.node.cluster_state();
        // A member that has never started has no clients.
        let names = members.iter().filter_map(|id| Some(root.members.get(id)?.name.clone()));
        names.filter(|name| !name.is_empty()).collect()
    }

    /// Closes connections to this member. A tenant cannot close one that other keyspaces use too.
    fn close(&self, group: GroupId, numbers: &[u64]) -> pb::ClientDisconnectResponse {
        let mut response = pb::ClientDisconnectResponse::default();
        for connection in numbers.iter().filter_map(|number| self.node.own_connection(*number)) {
            if group == GroupId::ROOT || connection.clients().iter().all(|(it, _)| *it == group) {
                connection.close();
                response.closed += 1;
            } else {
                response.shared += 1;
            }
        }
        response
    }

    /// Returns the numbers of the connections that `name` selects, by member. The caller's own is spared.
    fn select(
        &self,
        clients: Vec<pb::Client>,
        name: &ClientName,
    ) -> BTreeMap<NodeId, BTreeSet<u64>> {
        let own = self.node.client().map(|client| client.connection_id());
        let mut selected = BTreeMap::<NodeId, BTreeSet<u64>>::new();

        for client in clients {
            let connection = client.connection.unwrap_or_default();
            let id = (NodeId(connection.member), connection.number);
            let certificate = connection.certificate.unwrap_or_default().name;

            // Each keyspace has its own users.
            let is_ours =
                !self.node.is_default() || ["", DEFAULT_KEYSPACE].contains(&&*client.keyspace);
            let user = if is_ours && !client.administrator { &*client.user } else { "" };
            if name.matches(user, &certificate, &connection.address) && Some(id) != own {
                selected.entry(id.0).or_default().insert(id.1);
            }
        }
        selected
    }
}

#[async_trait]
impl Clients for ClientsService {
    async fn list(
        &self,
        request: Request<pb::ClientListRequest>,
    ) -> Result<Response<pb::ClientListResponse>, Status> {
        if is_survey(&request) {
            let clients = report::of(&self.node, GroupId(request.get_ref().group)).await?;
            return Ok(Response::new(pb::ClientListResponse { clients, ..Default::default() }));
        }

        let (clients, silent) = self.all_clients().await?;
        let view = self.node.local_view(MayLag);
        Ok(Response::new(pb::ClientListResponse {
            header: Some(header(&self.node, view.revision())),
            clients,
            limits: view.audit().client_limits().iter().map(client_limit_to_proto).collect(),
            unreachable: self.names(&silent),
        }))
    }

    async fn disconnect(
        &self,
        request: Request<pb::ClientDisconnectRequest>,
    ) -> Result<Response<pb::ClientDisconnectResponse>, Status> {
        let params = request.get_ref();
        if is_survey(&request) {
            return Ok(Response::new(self.close(GroupId(params.group), &params.connections)));
        }

        let node = &self.node;
        let name = name_from_proto(params.clients.clone())?;
        let (clients, mut silent) = self.all_clients().await?;

        let (mut closed, mut shared) = (0, 0);
        for (member, numbers) in self.select(clients, &name) {
            let connections = Vec::from_iter(numbers);
            let answer = if member == node.member_id() {
                Some(self.close(node.group(), &connections))
            } else {
                let group = node.group().0;
                let request = pb::ClientDisconnectRequest { clients: None, group, connections };
                self.survey(member, request, async |mut it, request| it.disconnect(request).await)
                    .await
            };

            match answer {
                Some(answer) => (closed, shared) = (closed + answer.closed, shared + answer.shared),
                None if member.is_none() || silent.contains(&member) => {}
                None => silent.push(member),
            }
        }

        let (subject, detail) = (name.to_string(), format!("connections={closed}"));
        node.record_later(AdminChange::new(
            "client disconnect",
            &subject,
            &detail,
            AdminChange::DONE,
        ));

        let header = Some(header(node, node.revision()));
        let unreachable = self.names(&silent);
        Ok(Response::new(pb::ClientDisconnectResponse { header, closed, shared, unreachable }))
    }

    async fn limit(
        &self,
        request: Request<pb::ClientLimit>,
    ) -> Result<Response<pb::ClientLimitResponse>, Status> {
        let caller = confirm(&self.node, caller_of(&request)).await?;
        let pb::ClientLimit { clients, requests_per_second, bytes_per_second } =
            request.into_inner();
        let clients = name_from_proto(clients)?;

        let limits = self.node.local_view(MayLag).audit().client_limits().clone();
        let is_added = (requests_per_second, bytes_per_second) != (0, 0)
            && limits.iter().all(|limit| limit.clients != clients);
        if is_added && limits.len() == CLIENT_LIMITS_MAX {
            return Err(Status::resource_exhausted(format!(
                "quorate: the keyspace already has {CLIENT_LIMITS_MAX} limits of clients; remove one"
            )));
        }

        let limit = ClientLimit { clients, requests_per_second, bytes_per_second };
        let command = Command::Audit(AuditCommand::LimitClients(limit).into());
        let done = self.node.propose_as(caller, command).await?;
        Ok(Response::new(pb::ClientLimitResponse {
            header: Some(header(&self.node, done.revision)),
        }))
    }
}

/// Also gives an address the form in which connections have it.
fn name_from_proto(name: Option<pb::ClientName>) -> Result<ClientName, Status> {
    let pb::ClientName { user, address } = name.unwrap_or_default();
    if user.is_empty() == address.is_empty() || user.len() > TEXT_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "quorate: name either a user of up to {TEXT_BYTES_MAX} bytes or an address"
        )));
    }
    if address.is_empty() {
        return Ok(ClientName::User(user));
    }

    let host = address.trim_start_matches('[').trim_end_matches(']');
    let canonical = match (address.parse::<SocketAddr>(), host.parse::<IpAddr>()) {
        (Ok(it), _) => SocketAddr::new(it.ip().to_canonical(), it.port()).to_string(),
        (_, Ok(ip)) => match ip.to_canonical() {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
        },
        _ => {
            let why = "quorate: the address must be an IP address, with or without a port";
            return Err(Status::invalid_argument(why));
        }
    };
    Ok(ClientName::Address(canonical))
}
