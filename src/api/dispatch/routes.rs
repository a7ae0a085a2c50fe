//! Routes each request to the services of its keyspace, on this member or on another one.

use super::clearance::Cleared;
use super::http_endpoints as pages;
use super::provisional::Provisional;
use super::remote::certificate_in;
use super::response::{CountedBody, ResponseFuture};
use super::stream_end::end_with_right;
use super::{Front, Services, web_pages};
use crate::api::admission::authentication::{CertificateName, Credentials, admit};
use crate::api::admission::in_flight_limits;
use crate::api::admission::in_flight_limits::{InFlight, MeteredBody};
use crate::api::admission::stream_rights::{Right, StreamRight};
use crate::api::connection::server::{ConnectionInfo, Hop, RequestBody, RequestHandler, Serves};
use crate::api::routing::forwarding;
use crate::api::routing::forwarding::RelayChannel;
use crate::api::routing::keyspace_selection::{Context, Selectors};
use crate::api::routing::known_hosts::KnownHosts;
use crate::api::routing::refusal::{is_grpc, refusal};
use crate::api::rpc_table::{self, Access, RPCS};
use crate::api::{errors, gateway};
use crate::member::Outage;
use crate::member::clients::OpenConnection;
use crate::member::logins::Login;
use core::net::SocketAddr;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::io::biased_select;
use quorate_engine::io::sockets::Origin;
use quorate_engine::tls::stream::CertificateSummary;
use quorate_engine::transport::Tunnel;
use quorate_etcd_api::follower::connection::AS_ROOT_OF;
use quorate_etcd_api::proto::quorate::ClientCertificate;
use quorate_kv::types::audit::shortened;
use quorate_kv::types::keyspace::{DEFAULT_KEYSPACE, is_keyspace_name};
use quorate_kv::types::{ApiError, GroupId, NodeId};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::ControlFlow;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body as TonicBody;
use tonic::codegen::http;

/// A cache of where each keyspace is served. It is derived from the cluster state `root`, and is
/// reset whenever that state changes.
#[derive(Default)]
pub(super) struct RouteCache {
    root: Arc<ClusterState>,
    hosts: Arc<KnownHosts>,
    /// The named keyspaces that were requested recently on this thread, by name.
    cached: BTreeMap<String, CachedKeyspace>,
}

/// A named keyspace in the routing cache.
struct CachedKeyspace {
    group: GroupId,
    /// The keyspace's services, created on first use. While they exist, the keyspace cannot be
    /// evicted from memory.
    front: Option<Front>,
    is_used: bool,
}

/// Where a keyspace is served: on this member, on this member once it has been loaded, or on
/// another member.
pub(super) enum Location {
    Local(Front),
    Evicted(GroupId),
    Remote(NodeId),
}

impl RequestHandler for Front {
    type Body = CountedBody;
    type Future = ResponseFuture;

    fn answer<B: RequestBody>(
        &self,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        if !via.is_relayed {
            if let Some(source) = &via.source {
                let agent = || request.headers().get(http::header::USER_AGENT);
                source.connection.note_user_agent(|| agent().map_or(&[], |it| it.as_bytes()));
            }
            return self.enter(request, via);
        }

        let via = forwarding::read_origin_headers(self.node(), request.headers(), via);
        self.enter_keyspace(via.keyspace.clone(), request, &via)
    }

    fn connect(
        &self,
        from: Origin,
        certificate: Option<&CertificateSummary>,
    ) -> Option<OpenConnection> {
        // A socket for both protocols shows an IPv4 client under an IPv6 address.
        let address = match from {
            Origin::Tcp(it) => SocketAddr::new(it.ip().to_canonical(), it.port()).to_string(),
            Origin::Unix => String::new(),
        };
        let certificate = certificate.map(|it| ClientCertificate {
            name: shortened(&it.common_name),
            issuer: shortened(&it.issuer),
            serial: shortened(&it.serial),
            not_before: it.not_before,
            not_after: it.not_after,
        });
        Some(self.0.node.open_connection(address, certificate))
    }

    fn responds_in_lines(&self, path: &str) -> bool {
        gateway::is_stream(path)
    }

    fn election_timeout(&self) -> Duration {
        self.0.node.election_timeout()
    }

    fn is_starved(&self) -> bool {
        self.0.node.is_starved()
    }

    fn tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        self.0.node.tunnels()
    }

    fn beside(&self) -> impl Future<Output = ()> + Send + 'static {
        let services = self.0.clone();
        async move {
            biased_select! {
                () = services.node.run_wake_queue() => {},
                () = services.prune_routes() => {},
            }
        }
    }
}

impl Front {
    pub(super) fn route_by_name<B: RequestBody>(
        &self,
        name: String,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        if name.starts_with(AS_ROOT_OF) {
            self.route_as_root(name, request, via.clone())
        } else if self.0.node.is_current() || name == DEFAULT_KEYSPACE {
            self.route(name, request, via)
        } else {
            self.route_when_current(name, request, via.clone())
        }
    }

    /// Looks up where the keyspace `name` is served. A request that has been sent to a host stays there,
    /// because members may disagree about a keyspace's location.
    fn find(&self, name: &str, via: &ConnectionInfo) -> Result<Location, ApiError> {
        let mut routes = self.0.routes();
        let RouteCache { root, cached, .. } = &mut *routes;
        if !cached.contains_key(name) {
            match root.catalogue.find(name).ok_or(ApiError::KeyspaceNotFound)? {
                GroupId::ROOT => return Ok(Location::Local(self.clone())),
                group => cached
                    .insert(name.to_string(), CachedKeyspace { group, front: None, is_used: true }),
            };
        }
        let CachedKeyspace { group, front, is_used } =
            cached.get_mut(name).expect("the entry exists or was just inserted");
        *is_used = true;
        if let Some(host_id) = self.0.node.host_of(*group).filter(|_| via.hop < Some(Hop::ToHost)) {
            return Ok(Location::Remote(host_id));
        }
        if front.is_none() {
            let of = |node| Front::of(node, Some(name.to_string()), self.0.setup.clone());
            *front = self.0.node.of_group(*group).map(of);
        }
        let evicted = || self.0.node.stats(*group).map(|_| Location::Evicted(*group));
        let location = front.clone().map(Location::Local).or_else(evicted);
        location.ok_or_else(|| self.0.node.absence(*group))
    }

    fn route<B: RequestBody>(
        &self,
        name: String,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        match self.find(&name, via) {
            Ok(found) => self.dispatch(found, &name, request, via),
            Err(_) => self.route_after_wait(name, None, request, via.clone()),
        }
    }

    /// Waits until this member's replica of the root group (the Raft group that holds the list of
    /// keyspaces) has caught up, and then routes the request. An outdated list could map `name` to
    /// the wrong keyspace or to the wrong members.
    fn route_when_current<B: RequestBody>(
        &self,
        name: String,
        request: http::Request<B>,
        via: ConnectionInfo,
    ) -> ResponseFuture {
        let (front, in_flight) = (self.clone(), InFlight::new(&via.load, &self.0.setup.counters));
        ResponseFuture::of(async move {
            if in_flight.is_over_limit() {
                return refusal(is_grpc(&request), &in_flight_limits::too_many_requests());
            }

            let request = request.map(TonicBody::new);
            let request = match front.look_up_elsewhere(&name, request, &via, &in_flight).await {
                ControlFlow::Continue(request) => request,
                ControlFlow::Break(response) => return response,
            };
            if let Err(why) = front.0.node.wait_current().await {
                return refusal(is_grpc(&request), &errors::catching_up(&why));
            }
            drop(in_flight);
            front.route(name, request, &via).await.map(TonicBody::new)
        })
    }

    /// Lets an administrator of the default keyspace act as `identity`, the root user of a named one. A
    /// standby forwards its clients' requests in this way.
    fn route_as_root<B: RequestBody>(
        &self,
        identity: String,
        mut request: http::Request<B>,
        mut via: ConnectionInfo,
    ) -> ResponseFuture {
        let (front, in_flight) = (self.clone(), InFlight::new(&via.load, &self.0.setup.counters));
        let mut extensions = http::Extensions::new();
        let is_grpc = is_grpc(&request);
        let certificate = via.certificate.replace(CertificateName(identity.clone()));
        if let Some(name) =
            certificate.filter(|_| !web_pages::is_from_any_page(self.http(), &request))
        {
            extensions.insert(name);
        }
        let credentials = Credentials::of(request.headers(), &extensions);
        request.headers_mut().remove("token");
        request.headers_mut().remove("authorization");
        ResponseFuture::of(async move {
            let (node, options) = (&front.0.node, &front.0.setup.options);
            let name = identity[AS_ROOT_OF.len()..].to_string();
            if in_flight.is_over_limit() {
                return refusal(is_grpc, &in_flight_limits::too_many_requests());
            } else if !is_keyspace_name(&name) {
                return refusal(is_grpc, &ApiError::KeyspaceNotFound.into());
            }
            let login = match admit(node, options, Access::AdminNow, &credentials).await {
                Ok(login) => login,
                Err(status) => return refusal(is_grpc, &status),
            };
            if let Err(error) = front.admit_administrator(&name, login.as_ref(), &mut via).await {
                return refusal(is_grpc, &error.into());
            }
            let right = StreamRight::new(node, login, Right::Admin);
            drop(in_flight);

            let path = request.uri().path();
            let rpc = if is_grpc { rpc_table::find(path) } else { gateway::rpc_of(path) };
            let rpc = rpc.map(|rpc| &RPCS[rpc]);
            let response = front.route(name, request, &via);
            end_with_right(right, rpc, is_grpc, async { response.await.map(TonicBody::new) }).await
        })
    }

    /// Marks a request as an administrator's. The access to the keyspace `name` is
    /// recorded, because a read leaves no other trace.
    async fn admit_administrator(
        &self,
        name: &str,
        login: Option<&Login>,
        via: &mut ConnectionInfo,
    ) -> Result<(), ApiError> {
        let node = self.node();
        let Some(source) = &mut via.source else { return Ok(()) };
        let user = login.map_or("", |login| &login.caller.user);

        let group = node.cluster_state().catalogue.find(name);
        if let Some(group) = group.filter(|group| !source.connection.has_administered(*group)) {
            node.for_client(Some(source.client(GroupId::ROOT, user)))
                .record_access(group, name)
                .await?;
        }

        source.administrator = Some(user.into());
        Ok(())
    }

    /// Waits for the keyspace `name` to become available, and then routes the request. If `evicted`
    /// is set, the keyspace was evicted from memory, and this waits until that Raft group is loaded
    /// again. If `evicted` is `None`, this member does not know the name. It then waits for a read
    /// barrier, in case the keyspace was just created through another member.
    fn route_after_wait<B: RequestBody>(
        &self,
        name: String,
        evicted: Option<GroupId>,
        request: http::Request<B>,
        via: ConnectionInfo,
    ) -> ResponseFuture {
        let (front, in_flight) = (self.clone(), InFlight::new(&via.load, &self.0.setup.counters));
        ResponseFuture::of(async move {
            if in_flight.is_over_limit() {
                return refusal(is_grpc(&request), &in_flight_limits::too_many_requests());
            }

            // Loading a keyspace needs only the disk.
            let mut request = request.map(TonicBody::new);
            if evicted.is_none() || front.0.node.outage() == Some(Outage::Disk) {
                request = match front.look_up_elsewhere(&name, request, &via, &in_flight).await {
                    ControlFlow::Continue(request) => request,
                    ControlFlow::Break(response) => return response,
                };
            }

            let node = &front.0.node;
            let waited = match evicted {
                Some(group) => Ok(node.load(group).await),
                None => node.read_barrier().await.map(|()| None),
            };
            drop(in_flight);
            match front.find(&name, &via) {
                Ok(Location::Evicted(_)) if evicted.is_some() => {
                    refusal(is_grpc(&request), &ApiError::Stopped.into())
                }
                Ok(found) => front.dispatch(found, &name, request, &via).await.map(TonicBody::new),
                Err(error) => {
                    let status = explain(waited.err().unwrap_or(error), &name, &via);
                    refusal(is_grpc(&request), &status)
                }
            }
        })
    }

    pub(super) fn dispatch<B: RequestBody>(
        &self,
        found: Location,
        name: &str,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        if let Err(status) = Provisional::confirm(&request) {
            return ResponseFuture::of(std::future::ready(refusal(is_grpc(&request), &status)));
        }

        match found {
            Location::Local(front) => front.handle_locally(request, via),
            Location::Evicted(group) => {
                self.route_after_wait(name.to_string(), Some(group), request, via.clone())
            }
            Location::Remote(host) => {
                self.forward((host, Hop::ToHost), name, request.map(TonicBody::new), via)
            }
        }
    }

    /// Returns a channel to this member's own services, which treat its requests as forwarded ones.
    pub(super) fn loopback(&self) -> RelayChannel {
        let front = self.clone();
        RelayChannel::from_fn(move |request| {
            let tunnel = ConnectionInfo { is_relayed: true, ..ConnectionInfo::default() };
            let response = front.answer(request, &tunnel);
            Box::pin(async move { Ok(response.await.map(TonicBody::new)) })
        })
    }

    pub(super) fn handle_locally<B: RequestBody>(
        &self,
        mut request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        let counters = &self.0.setup.counters;
        let in_flight = InFlight::from_source(via.source.clone(), &via.load, counters)
            .with_headers(request.headers());
        if let Some(name) = certificate_in(self.0.keyspace.as_deref(), via) {
            request.extensions_mut().insert(name);
        }
        if via.hop == Some(Hop::Survey) {
            request.extensions_mut().insert(Hop::Survey);
            request.extensions_mut().insert(Cleared);
        }
        if via.hop == Some(Hop::Detour) {
            request.extensions_mut().insert(Hop::Detour);
        }
        if via.hop.is_some()
            && let Some(voucher) = forwarding::read_voucher(&self.0.node, request.headers())
        {
            request.extensions_mut().insert(voucher);
        }

        if is_grpc(&request) && via.serves.grpc() {
            let request = request
                .map(|body| TonicBody::new(MeteredBody::new(body, true, &via.load, counters)));
            return match via.serves {
                Serves::Strangers => self.peer_port_rpc(request, in_flight),
                _ => self.rpc(request, Some(in_flight)),
            };
        }

        if in_flight.is_over_limit() {
            let refused = refusal(false, &in_flight_limits::too_many_requests());
            return ResponseFuture::of(std::future::ready(refused));
        }
        request.extensions_mut().insert(in_flight.clone());
        let request =
            request.map(|body| TonicBody::new(MeteredBody::new(body, false, &via.load, counters)));
        let page = pages::answer(self.clone(), request, via.serves);
        ResponseFuture { in_flight: Some(in_flight), ..ResponseFuture::of(page) }
    }
}

/// Returns the status of a request for `keyspace`, with a hint if a certificate has named a missing one.
fn explain(error: ApiError, keyspace: &str, via: &ConnectionInfo) -> Status {
    let is_missing = error == ApiError::KeyspaceNotFound;
    let status = Status::from(error);

    match via.common_name.as_ref().filter(|name| name.ends_with(&format!("@{keyspace}"))) {
        Some(name) if is_missing => Status::not_found(format!(
            "{}: the client certificate {name:?} reaches only keyspace {keyspace:?}. If it is meant \
             for the default keyspace, add a user with the certificate's name there",
            status.message()
        )),
        _ => status,
    }
}

impl Services {
    /// Locks the routing cache. Resets the cache first if the cluster state (the membership and the
    /// list of keyspaces) has changed.
    fn routes(&self) -> MutexGuard<'_, RouteCache> {
        let (root, routes) = (self.node.cluster_state(), self.routes.lock());
        let mut routes = routes.unwrap_or_else(PoisonError::into_inner);
        if !Arc::ptr_eq(&routes.root, &root) {
            let hosts = Arc::new(self.setup.naming.hosts(&root));
            *routes = RouteCache { root, hosts, cached: BTreeMap::new() };
        }
        routes
    }

    pub(super) fn known_hosts(&self) -> Arc<KnownHosts> {
        self.routes().hosts.clone()
    }

    /// Returns the keyspace that `selectors` select, if any.
    pub(super) fn select(&self, selectors: &Selectors) -> Result<Option<String>, Status> {
        if !selectors.needs_context() {
            return selectors.explicit();
        }

        let RouteCache { root, hosts, cached } = &*self.routes();
        let is_listed =
            |name: &str| root.catalogue.find(name).is_some_and(|it| it != GroupId::ROOT);
        selectors.keyspace(&Context {
            naming: &self.setup.naming,
            root,
            hosts,
            listed_hosts: &self.setup.http.hosts,
            exists: &|name| cached.contains_key(name) || is_listed(name),
            is_default_user: &|name| self.node.auth().user(name).is_some(),
        })
    }

    /// Periodically drops the cached routes of keyspaces that were not used since the last pass, so
    /// that those keyspaces can be evicted from memory.
    async fn prune_routes(&self) {
        loop {
            self.node.sleep_until(self.node.now() + self.node.eviction_delay()).await;
            self.routes().cached.retain(|_, cached| std::mem::take(&mut cached.is_used));
        }
    }
}
