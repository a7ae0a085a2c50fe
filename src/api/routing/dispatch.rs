//! The entry point for every client request: keyspace routing, admission, dispatch to a service,
//! and per-RPC metrics.
//!
//! Requests are dispatched with a `match` instead of a router. There are only a few services and
//! the path identifies the service, so a put pays for nothing else. Requests that are not gRPC go
//! to `http_endpoints`.

use super::forwarding;
use super::forwarding::Relay;
use super::http_endpoints as pages;
use super::http_endpoints::HttpOptions;
use super::keyspace_selection::Naming;
use super::rpc_table;
use super::rpc_table::{Counters, RPCS, Rpc};
use crate::api::admission::authentication;
use crate::api::admission::authentication::{CertificateName, Credentials};
use crate::api::admission::deadline;
use crate::api::admission::deadline::Deadline;
use crate::api::admission::in_flight_limits;
use crate::api::admission::in_flight_limits::{InFlight, MeteredBody};
use crate::api::admission::tokens::AuthOptions;
use crate::api::connection::server::{
    ConnectionInfo, OpenPort, RequestHandler, Server, ServerOptions, yield_to_other_connections,
};
use crate::api::errors;
use crate::api::gateway;
use crate::api::grpc::server::Incoming;
use crate::api::monitoring::health_checks::Checks;
use crate::api::monitoring::traces::{Open, Tracer};
use crate::api::proto::{etcdserverpb as pb, healthpb, quorate, v3electionpb, v3lockpb};
use crate::api::responses::large_response::LargeBodySlot;
use crate::api::services::auth::AuthService;
use crate::api::services::cluster::ClusterService;
use crate::api::services::election::ElectionService;
use crate::api::services::grpc_health::HealthService;
use crate::api::services::keyspaces::KeyspacesService;
use crate::api::services::kv::KvService;
use crate::api::services::lease::LeaseService;
use crate::api::services::lock::LockService;
use crate::api::services::maintenance::MaintenanceService;
use crate::api::services::upgrade::UpgradeService;
use crate::api::services::watch::WatchService;
use crate::kv::types::keyspace::DEFAULT_KEYSPACE;
use crate::kv::types::limits::GRPC_OVERHEAD_BYTES;
use crate::kv::types::{ApiError, GroupId, NodeId};
use crate::member::NodeHandle;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::io::{BoxFuture, Mono, biased_select};
use quorate_engine::tls::AcceptedConnection;
use quorate_engine::transport::Tunnel;
use quorate_engine::types::url::Url;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tonic::body::Body as TonicBody;
use tonic::codegen::{Body, StdError, http};
use tonic::{Code, Status};

/// The services of one keyspace on one client thread. Cloning only increments a reference count.
#[derive(Clone)]
pub struct Front(Arc<Services>);

/// The configuration and state that all keyspaces share on one client thread.
#[derive(Clone)]
pub struct Setup {
    pub options: Arc<AuthOptions>,
    pub counters: Arc<Counters>,
    /// The counters of all client threads, for `/metrics`.
    pub shards: Arc<[Arc<Counters>]>,
    pub http: Arc<HttpOptions>,
    pub naming: Arc<Naming>,
    pub traces: Option<Tracer>,
    pub relay: Arc<Relay>,
    /// Allows one `/metrics` request at a time. Rendering the page is slow, so a client that sends
    /// many such requests could otherwise starve the thread's other connections.
    pub metrics_turn: Arc<Semaphore>,
}

impl Setup {
    /// Creates a setup whose remaining fields have their default values.
    pub fn new(
        options: Arc<AuthOptions>,
        counters: Arc<Counters>,
        shards: Arc<[Arc<Counters>]>,
    ) -> Setup {
        let metrics_turn = Arc::new(Semaphore::new(1));
        let (http, naming) = (Arc::default(), Arc::default());
        Setup {
            options,
            counters,
            shards,
            http,
            naming,
            traces: None,
            relay: Arc::default(),
            metrics_turn,
        }
    }
}

/// A cache for routing requests to keyspaces, valid for one version of the root group's state.
#[derive(Default)]
struct RouteCache {
    root: Arc<ClusterState>,
    /// Host names in the members' client URLs.
    members: BTreeSet<String>,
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
enum Location {
    Local(Front),
    Evicted(GroupId),
    Remote(NodeId),
}

struct Services {
    node: NodeHandle,
    setup: Setup,
    message_bytes_max: usize,
    /// The keyspace's name, or `None` for the default keyspace.
    keyspace: Option<String>,
    routes: Mutex<RouteCache>,
    kv: KvService,
    watch: WatchService,
    lease: LeaseService,
    cluster: ClusterService,
    maintenance: MaintenanceService,
    auth: AuthService,
    lock: LockService,
    election: ElectionService,
    keyspaces: KeyspacesService,
    upgrade: UpgradeService,
}

impl Front {
    /// Creates the services of the default keyspace. Call it once per client thread.
    pub fn new(node: &NodeHandle, setup: Setup) -> Front {
        Front::of(node.of_thread(), None, setup)
    }

    /// Calls `Server::start` with `Front` as the handler. `Server::start` is generic, so it is
    /// compiled in the package that calls it. This wrapper has it compiled in this library, which
    /// every build optimises.
    pub fn serve(
        ports: Vec<OpenPort>,
        peer_port_http: mpsc::Receiver<AcceptedConnection>,
        options: &ServerOptions,
        shards: &Arc<[Arc<Counters>]>,
        make: &dyn Fn(Arc<Counters>) -> Front,
    ) -> std::io::Result<Server> {
        Server::start(ports, Some(peer_port_http), options, shards, make)
    }

    fn of(node: NodeHandle, keyspace: Option<String>, setup: Setup) -> Front {
        // This limit applies to received messages. Responses have no size limit.
        let bytes = node.limits().request_bytes_max + GRPC_OVERHEAD_BYTES;
        let Setup { options, counters, naming, relay, .. } = setup.clone();
        let watch = WatchService::new(node.clone(), options.clone(), bytes, counters.clone());
        let lease = LeaseService { node: node.clone(), options: options.clone(), counters };
        Front(Arc::new(Services {
            kv: KvService { node: node.clone() },
            watch,
            lease,
            cluster: ClusterService { node: node.clone(), naming: naming.clone() },
            maintenance: MaintenanceService { node: node.clone() },
            auth: AuthService { node: node.clone(), options },
            lock: LockService { node: node.clone() },
            election: ElectionService { node: node.clone() },
            keyspaces: KeyspacesService { node: node.clone(), naming, relay },
            upgrade: UpgradeService { node: node.clone() },
            message_bytes_max: bytes,
            keyspace,
            routes: Mutex::default(),
            node,
            setup,
        }))
    }

    /// Looks up where the keyspace `name` is served. A forwarded request is never forwarded again,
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
        if let Some(host_id) = self.0.node.host_of(*group).filter(|_| !via.is_relayed) {
            return Ok(Location::Remote(host_id));
        }
        if front.is_none() {
            let of = |node| Front::of(node, Some(name.to_string()), self.0.setup.clone());
            *front = self.0.node.of_group(*group).map(of);
        }
        let evicted = || self.0.node.stats(*group).map(|_| Location::Evicted(*group));
        front.clone().map(Location::Local).or_else(evicted).ok_or(ApiError::KeyspaceElsewhere)
    }

    fn route<B>(
        &self,
        name: String,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        match self.find(&name, via) {
            Ok(found) => self.dispatch(found, &name, request, via),
            Err(_) => self.route_after_wait(name, None, request, via.clone()),
        }
    }

    /// Routes a request once the local replica of the root group has caught up. Until then, its
    /// catalogue of keyspaces may map the name to the wrong keyspace or to the wrong members.
    fn route_when_current<B>(
        &self,
        name: String,
        request: http::Request<B>,
        via: ConnectionInfo,
    ) -> ResponseFuture
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let (front, in_flight) = (self.clone(), InFlight::new(&via.load, &self.0.setup.counters));
        ResponseFuture::of(async move {
            if in_flight.is_over_limit() {
                return refusal(is_grpc(&request), &in_flight_limits::too_many_requests());
            }
            if let Err(why) = front.0.node.wait_current().await {
                return refusal(is_grpc(&request), &errors::catching_up(&why));
            }
            drop(in_flight);
            front.route(name, request, &via).await.map(TonicBody::new)
        })
    }

    /// Waits, then routes the request again. If `evicted` is set, it waits for that group to be
    /// loaded into memory. Otherwise it waits for a read barrier, which reveals a keyspace that was
    /// just created through another member.
    fn route_after_wait<B>(
        &self,
        name: String,
        evicted: Option<GroupId>,
        request: http::Request<B>,
        via: ConnectionInfo,
    ) -> ResponseFuture
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let front = self.clone();
        ResponseFuture::of(async move {
            let node = &front.0.node;
            let waited = match evicted {
                Some(group) => Ok(node.load(group).await),
                None => node.read_barrier().await.map(|()| None),
            };
            match front.find(&name, &via) {
                Ok(Location::Evicted(_)) if evicted.is_some() => {
                    refusal(is_grpc(&request), &ApiError::Stopped.into())
                }
                Ok(found) => front.dispatch(found, &name, request, &via).await.map(TonicBody::new),
                Err(error) => refusal(is_grpc(&request), &waited.err().unwrap_or(error).into()),
            }
        })
    }

    fn dispatch<B>(
        &self,
        found: Location,
        name: &str,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let host_id = match found {
            Location::Local(front) => return front.handle_locally(request, via),
            Location::Evicted(group) => {
                return self.route_after_wait(name.to_string(), Some(group), request, via.clone());
            }
            Location::Remote(host_id) => host_id,
        };
        let Setup { http, counters, relay, .. } = &self.0.setup;
        let is_rpc = is_grpc(&request) && via.serves.grpc();
        if !is_rpc && !via.is_secure && http.disallowed_host(&request).is_some() {
            // The request's host name is not in the whitelist, which applies to all keyspaces. Let
            // the local handler reject the request instead of forwarding it.
            return self.handle_locally(request, via);
        }
        let in_flight = InFlight::new(&via.load, counters);
        if in_flight.is_over_limit() {
            return ResponseFuture::of(std::future::ready(refusal(
                is_rpc,
                &in_flight_limits::too_many_requests(),
            )));
        }
        let mut request =
            request.map(|body| TonicBody::new(MeteredBody::new(body, is_rpc, &via.load, counters)));
        forwarding::write_origin_headers(request.headers_mut(), name, via);
        ResponseFuture::of(forwarding::forward(
            relay.to(&self.0.node, host_id),
            request,
            is_rpc,
            in_flight,
        ))
    }

    fn handle_locally<B>(
        &self,
        mut request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let counters = &self.0.setup.counters;
        if is_grpc(&request) && via.serves.grpc() {
            if let Some(name) = self.0.certificate(via) {
                request.extensions_mut().insert(name);
            }
            let in_flight = InFlight::new(&via.load, counters);
            let request = request
                .map(|body| TonicBody::new(MeteredBody::new(body, true, &via.load, counters)));
            return self.rpc(request, Some(in_flight));
        }
        let request =
            request.map(|body| TonicBody::new(MeteredBody::new(body, false, &via.load, counters)));
        ResponseFuture::of(pages::answer(self.clone(), request, via.serves, via.is_secure))
    }
}

fn is_grpc<B>(request: &http::Request<B>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Builds a gRPC or JSON error response for a request that is rejected before it reaches a service.
pub(crate) fn refusal(is_grpc: bool, status: &Status) -> http::Response<TonicBody> {
    match is_grpc {
        true => status.clone().into_http(),
        false => gateway::refusal(status),
    }
}

impl Services {
    /// Locks the routing cache, and resets it if the root group's state has changed.
    fn routes(&self) -> MutexGuard<'_, RouteCache> {
        let (root, routes) = (self.node.cluster_state(), self.routes.lock());
        let mut routes = routes.unwrap_or_else(PoisonError::into_inner);
        if !Arc::ptr_eq(&routes.root, &root) {
            let urls = root.members.values().flat_map(|member| &member.client_urls);
            let urls = urls.filter_map(|url| Url::parse(url).ok());
            let members = urls.map(|url| url.host().to_ascii_lowercase()).collect();
            *routes = RouteCache { root, members, cached: BTreeMap::new() };
        }
        routes
    }

    /// Periodically drops the cached routes of keyspaces that were not used since the last pass, so
    /// that those keyspaces can be evicted from memory.
    async fn prune_routes(&self) {
        loop {
            self.node.sleep_until(self.node.now() + self.node.eviction_delay()).await;
            self.routes().cached.retain(|_, cached| std::mem::take(&mut cached.is_used));
        }
    }

    /// Returns the user that the client certificate identifies. One CA may sign the certificates of
    /// all keyspaces, so a named keyspace accepts only a common name of the form `user@keyspace`.
    fn certificate(&self, via: &ConnectionInfo) -> Option<CertificateName> {
        let common_name = via.certificate.as_ref()?;
        let Some(keyspace) = &self.keyspace else { return Some(common_name.clone()) };
        let user = common_name.0.strip_suffix(keyspace.as_str())?.strip_suffix('@')?;
        Some(CertificateName(user.to_string()))
    }

    /// Authenticates the caller if auth is enabled, applies the keyspace's rate limit, and calls
    /// the service.
    async fn authenticate_and_call(
        self: Arc<Services>,
        rpc: &Rpc,
        mut request: http::Request<TonicBody>,
    ) -> http::Response<TonicBody> {
        let mut is_paced = rpc.is_paced();
        // Bidirectional streams authenticate each message themselves.
        let is_bidi = rpc.kind == rpc_table::Kind::BidiStream;
        if self.node.auth_enabled() && rpc.access != rpc_table::Access::Open && !is_bidi {
            let credentials = Credentials::of(request.headers(), request.extensions());
            match authentication::admit(&self.node, &self.setup.options, rpc.access, &credentials)
                .await
            {
                Ok(Some(user)) => drop(request.extensions_mut().insert(user)),
                // An anonymous request is rejected later, so it does not count against the rate
                // limit.
                Ok(None) => is_paced = false,
                Err(status) => return status.into_http(),
            }
        }
        if is_paced && let Err(error) = self.node.pace_request().await {
            return Status::from(error).into_http();
        }
        let (method, message_bytes_max) = (rpc.method(), self.message_bytes_max);
        if method == "Snapshot" {
            // The Snapshot RPC needs the relay (this thread's channels to other members) to fetch
            // the keyspaces that are hosted there.
            request.extensions_mut().insert(self.setup.relay.clone());
        }
        let call = Incoming { request, message_bytes_max };
        match rpc.service() {
            "etcdserverpb.KV" => pb::kv_server::serve(&self.kv, method, call).await,
            "etcdserverpb.Watch" => pb::watch_server::serve(&self.watch, method, call).await,
            "etcdserverpb.Lease" => pb::lease_server::serve(&self.lease, method, call).await,
            "etcdserverpb.Cluster" => pb::cluster_server::serve(&self.cluster, method, call).await,
            "etcdserverpb.Maintenance" => {
                pb::maintenance_server::serve(&self.maintenance, method, call).await
            }
            "etcdserverpb.Auth" => pb::auth_server::serve(&self.auth, method, call).await,
            "v3lockpb.Lock" => v3lockpb::lock_server::serve(&self.lock, method, call).await,
            "v3electionpb.Election" => {
                v3electionpb::election_server::serve(&self.election, method, call).await
            }
            "grpc.health.v1.Health" => {
                healthpb::health_server::serve(&HealthService, method, call).await
            }
            "quorate.Keyspaces" => {
                quorate::keyspaces_server::serve(&self.keyspaces, method, call).await
            }
            "quorate.Upgrade" => quorate::upgrade_server::serve(&self.upgrade, method, call).await,
            other => unreachable!("{other} is listed in RPCS and has no service"),
        }
    }

    /// Runs `admit` and `authenticate_and_call` once this member has caught up, because both depend
    /// on the applied state.
    async fn call_when_current(
        self: Arc<Services>,
        rpc: usize,
        request: http::Request<TonicBody>,
    ) -> http::Response<TonicBody> {
        if needs_leader(request.headers()) && !self.node.has_leader() {
            return Status::from(ApiError::NoLeader).into_http();
        }
        let caught_up = self.node.wait_current().await.map_err(|why| errors::catching_up(&why));
        match caught_up
            .and_then(|()| self.admit(Some(rpc), request.uri().path(), request.headers()))
        {
            Ok(rpc) => self.authenticate_and_call(&RPCS[rpc], request).await,
            Err(status) => status.into_http(),
        }
    }

    /// Runs the checks that precede every service, such as for unknown methods, learners and a
    /// required leader. Returns the RPC's index in `RPCS`.
    fn admit(
        &self,
        rpc: Option<usize>,
        path: &str,
        headers: &http::HeaderMap,
    ) -> Result<usize, Status> {
        let rpc = rpc.ok_or_else(|| Status::unimplemented(rpc_table::unknown(path)))?;
        self.node.check_served()?;
        if RPCS[rpc].of_cluster && !self.node.is_default() {
            return Err(ApiError::OnlyInDefaultKeyspace.into());
        }
        if !RPCS[rpc].on_learner && self.node.is_learner() {
            let version = headers.get("client-api-version").map(|version| version.as_bytes());
            return Err(errors::not_for_learners(version));
        }
        if let Some(version) = headers.get("client-api-version")
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            return Err(Status::invalid_argument("etcdserver: invalid client api version"));
        }
        if needs_leader(headers) && !self.node.has_leader() {
            return Err(ApiError::NoLeader.into());
        }
        Ok(rpc)
    }
}

/// Returns whether the client asked to fail with "no leader" instead of waiting for a leader.
fn needs_leader(headers: &http::HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// A future that resolves when a stream must end because its client requires a leader and there is
/// none.
pub type LeaderLost = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Returns `NodeHandle::leader_lost` if the client requires a leader, and otherwise a future that
/// never resolves.
pub fn leader_lost(node: &NodeHandle, headers: &http::HeaderMap) -> LeaderLost {
    if !needs_leader(headers) {
        return Box::pin(std::future::pending());
    }
    let node = node.clone();
    Box::pin(async move { node.leader_lost().await })
}

impl RequestHandler for Front {
    type Body = CountedBody;
    type Future = ResponseFuture;

    fn answer<B>(&self, request: http::Request<B>, via: &ConnectionInfo) -> ResponseFuture
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let is_member = |host: &str| self.0.routes().members.contains(host);
        let relayed =
            via.is_relayed.then(|| forwarding::read_origin_headers(request.headers(), via));
        let (named, via) = match &relayed {
            Some(via) => (Ok(via.keyspace.clone()), via),
            None => (self.0.setup.naming.named(&request, via, is_member), via),
        };
        match named {
            Ok(None) => self.handle_locally(request, via),
            Ok(Some(name)) if self.0.node.is_current() || name == DEFAULT_KEYSPACE => {
                self.route(name, request, via)
            }
            Ok(Some(name)) => self.route_when_current(name, request, via.clone()),
            Err(status) => {
                ResponseFuture::of(std::future::ready(refusal(is_grpc(&request), &status)))
            }
        }
    }

    fn tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        self.0.node.tunnels()
    }

    fn beside(&self) -> impl Future<Output = ()> + Send + 'static {
        let services = self.0.clone();
        async move {
            biased_select! {
                () = services.node.attend() => {},
                () = services.prune_routes() => {},
            }
        }
    }
}

impl Front {
    /// Handles one gRPC request: admits it, calls the service and updates the counters. `in_flight`
    /// counts the request against its connection, and is `None` for requests from the JSON gateway.
    pub fn rpc(
        &self,
        request: http::Request<TonicBody>,
        in_flight: Option<InFlight>,
    ) -> ResponseFuture {
        let services = &self.0;
        let path = request.uri().path();
        let found = rpc_table::find(path);
        let is_over_limit = in_flight.as_ref().is_some_and(InFlight::is_over_limit);
        let call = found.map(|rpc| {
            let counters = &services.setup.counters;
            counters.start(rpc);
            counters.client(rpc, request.headers().get("client-api-version"));
            let tracer = services.setup.traces.as_ref();
            let span = tracer.and_then(|tracer| tracer.begin(&RPCS[rpc], request.headers()));
            let (front, began) = (self.clone(), services.node.now());
            Call { rpc, front, began, span, is_finished: false, _in_flight: in_flight }
        });
        let deadline = Deadline::of(request.headers(), self);
        let refuse = |status: Status| Box::pin(std::future::ready(status.into_http()));
        let inner: BoxFuture<_> = match found {
            _ if is_over_limit => refuse(in_flight_limits::too_many_requests()),
            Some(rpc) if !services.node.is_current() && RPCS[rpc].needs_state() => {
                Box::pin(services.clone().call_when_current(rpc, request))
            }
            _ => match services.admit(found, path, request.headers()) {
                Ok(rpc) => Box::pin(services.clone().authenticate_and_call(&RPCS[rpc], request)),
                Err(status) => refuse(status),
            },
        };
        ResponseFuture { inner, call, deadline, limit: services.message_bytes_max }
    }

    pub fn node(&self) -> &NodeHandle {
        &self.0.node
    }
    pub fn http(&self) -> &Arc<HttpOptions> {
        &self.0.setup.http
    }
    /// Waits until the caller may render `/metrics`. Each thread renders one page at a time.
    pub async fn metrics_turn(&self) -> SemaphorePermit<'_> {
        let turn =
            self.0.setup.metrics_turn.acquire().await.expect("the semaphore is never closed");
        yield_to_other_connections().await;
        turn
    }
    /// Returns the counters of all client threads.
    pub fn shards(&self) -> &[Arc<Counters>] {
        &self.0.setup.shards
    }
    /// Returns the health check counters, which all client threads share.
    pub fn checks(&self) -> &Checks {
        &self.0.setup.counters.checks
    }
    /// Returns the maximum size of a received message, in bytes.
    pub fn message_bytes_max(&self) -> usize {
        self.0.message_bytes_max
    }
}

/// Tracks an in-flight RPC for metrics and tracing. An RPC that is dropped before it ends counts as
/// cancelled.
struct Call {
    rpc: usize,
    front: Front,
    began: Mono,
    span: Option<Open>,
    is_finished: bool,
    _in_flight: Option<InFlight>,
}

impl Call {
    fn end(&mut self, code: Code) {
        if !self.is_finished {
            self.is_finished = true;
            let Services { setup: Setup { counters, .. }, node, .. } = &*self.front.0;
            counters.end(self.rpc, code);
            let took = node.now() - self.began;
            if let Some(timing) = counters.timing() {
                timing.took(self.rpc, took);
            }
            let rpc = &RPCS[self.rpc];
            // Lock and Campaign are meant to block, so they are not logged as slow requests.
            if rpc.kind == rpc_table::Kind::Unary && rpc.path.starts_with("/etcdserverpb.") {
                node.logger().request(rpc.path, took);
            }
            if let Some(span) = self.span.take() {
                span.end(code);
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

fn poll_deadline(deadline: &mut Option<Deadline>, cx: &mut Context<'_>) -> Poll<()> {
    deadline.as_mut().map_or(Poll::Pending, |deadline| deadline.poll(cx))
}

fn code_in(headers: &http::HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// The future response to a request. Dropping the future, or the response's body, cancels the work
/// on the request.
pub struct ResponseFuture {
    inner: BoxFuture<http::Response<TonicBody>>,
    call: Option<Call>,
    deadline: Option<Deadline>,
    /// Maximum size of a received message in bytes, quoted in the error message.
    limit: usize,
}

impl ResponseFuture {
    /// Wraps a response that is not tracked as an RPC: plain HTTP, or a request that is still being
    /// routed.
    fn of(
        page: impl Future<Output = http::Response<TonicBody>> + Send + 'static,
    ) -> ResponseFuture {
        ResponseFuture { inner: Box::pin(page), call: None, deadline: None, limit: 0 }
    }
}

impl Future for ResponseFuture {
    type Output = http::Response<CountedBody>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let mut response = match this.inner.as_mut().poll(cx) {
            Poll::Ready(response) => response,
            Poll::Pending => {
                std::task::ready!(poll_deadline(&mut this.deadline, cx));
                this.inner = Box::pin(std::future::pending());
                deadline::exceeded().into_http()
            }
        };
        if let Some(body) =
            response.extensions_mut().remove::<LargeBodySlot>().and_then(LargeBodySlot::into_body)
        {
            *response.body_mut() = TonicBody::new(body);
        }
        let (mut call, deadline) = (self.call.take(), self.deadline.take());
        if let Some(call) = &mut call
            && let Some(code) = code_in(response.headers())
        {
            // An error response has its status in the headers, and no body.
            let code = translate_size_error(response.headers_mut(), code, self.limit);
            call.end(code);
        }
        Poll::Ready(response.map(|inner| CountedBody {
            inner,
            call,
            deadline,
            has_started: false,
            delayed: None,
        }))
    }
}

/// Replaces tonic's error for an oversized message with grpc-go's code and text, which clients
/// expect. Returns the resulting code.
fn translate_size_error(headers: &mut http::HeaderMap, code: Code, limit: usize) -> Code {
    if code != Code::OutOfRange {
        return code;
    }
    let Some(status) = Status::from_header_map(headers) else { return code };
    let size = status
        .message()
        .strip_prefix("Error, decoded message length too large: found ")
        .and_then(|rest| rest.split(' ').next());
    let Some(size) = size else { return code };
    let ours = Status::resource_exhausted(format!(
        "grpc: received message larger than max ({size} vs. {limit})"
    ));
    headers.remove(Status::GRPC_STATUS);
    headers.remove(Status::GRPC_MESSAGE);
    // This cannot fail, because the message is ASCII.
    let _ = ours.add_header(headers);
    Code::ResourceExhausted
}

/// A response body that enforces the client's deadline and the keyspace's byte rate, and records
/// the final status in the counters.
pub struct CountedBody {
    inner: TonicBody,
    call: Option<Call>,
    deadline: Option<Deadline>,
    /// Whether a frame has been produced, after which an error can no longer replace the response.
    has_started: bool,
    /// A frame that the keyspace's byte rate limit delays, and the timer that releases it.
    delayed: Option<(Frame<Bytes>, BoxFuture<()>)>,
}

/// Frames up to this size contain little more than a response header, and are not rate-limited.
const UNPACED_BYTES: usize = 64;
/// Minimum size of a frame that counts towards `bytes_unsent`. For smaller frames the accounting
/// would cost more than it saves.
const LARGE_BYTES: usize = 16 << 10;

/// Response bytes that count towards `bytes_unsent` until they are dropped.
struct Unsent {
    bytes: Bytes,
    counters: Arc<Counters>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.counters.bytes_unsent.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
    }
}

impl CountedBody {
    /// Discards the remainder of the body and returns trailers with `status`.
    fn end_with(&mut self, status: &Status) -> Frame<Bytes> {
        (self.inner, self.deadline, self.delayed) = (TonicBody::empty(), None, None);
        let mut trailers = http::HeaderMap::new();
        // This cannot fail, because the messages are ASCII.
        let _ = status.add_header(&mut trailers);
        Frame::trailers(trailers)
    }

    /// Polls for the next frame, delaying it as the keyspace's byte rate limit requires.
    fn poll_paced(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some((_, wait)) = &mut self.delayed {
                std::task::ready!(wait.as_mut().poll(cx));
                return Poll::Ready(self.delayed.take().map(|(frame, _)| Ok(frame)));
            }
            let frame = match std::task::ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
                Some(Ok(frame)) => self.count(frame),
                end => return Poll::Ready(end),
            };
            let paced = self.call.as_ref().filter(|call| RPCS[call.rpc].is_paced());
            // Do not delay small responses, such as those to writes. A write has already passed the
            // rate limit before it ran.
            let paced =
                paced.filter(|_| frame.data_ref().is_some_and(|data| data.len() > UNPACED_BYTES));
            let wait = paced.zip(frame.data_ref()).and_then(|(call, data)| {
                let node = call.front.node();
                Some(node.sleep_until(node.pace_bytes(data.len() as u64)?))
            });
            match wait {
                Some(wait) => self.delayed = Some((frame, wait)),
                None => return Poll::Ready(Some(Ok(frame))),
            }
        }
    }

    /// Counts a large frame in `bytes_unsent` until it has been sent. If the thread's buffer limit
    /// is exceeded, a unary response that starts with such a frame is replaced by an error.
    fn count(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let is_first = !std::mem::replace(&mut self.has_started, true);
        let len = frame.data_ref().map_or(0, Bytes::len);
        let Some(call) = self.call.as_ref().filter(|_| len >= LARGE_BYTES) else { return frame };
        let counters = call.front.0.setup.counters.clone();
        let before = counters.bytes_unsent.fetch_add(len as u64, Ordering::Relaxed);
        let bytes_max = counters.buffer_bytes_max();
        let is_replaceable = is_first && RPCS[call.rpc].kind == rpc_table::Kind::Unary;
        let frame = frame.map_data(|bytes| Bytes::from_owner(Unsent { bytes, counters }));
        if is_replaceable && before + len as u64 > bytes_max {
            return self.end_with(&Status::from(ApiError::TooManyRequests));
        }
        frame
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let frame = match this.poll_paced(cx) {
            Poll::Ready(frame) => frame,
            Poll::Pending => {
                std::task::ready!(poll_deadline(&mut this.deadline, cx));
                // The deadline has expired. A streaming response sends whole messages, so it can
                // end with trailers. A unary response may be in the middle of its message, so reset
                // the stream instead.
                let is_unary = |call: &Call| RPCS[call.rpc].kind == rpc_table::Kind::Unary;
                match this.has_started && this.call.as_ref().is_some_and(is_unary) {
                    true => Some(Err(deadline::exceeded_mid_message())),
                    false => Some(Ok(this.end_with(&deadline::exceeded()))),
                }
            }
        };
        if let Some(call) = &mut self.call {
            match &frame {
                Some(Ok(frame)) => {
                    if let Some(code) = frame.trailers_ref().and_then(code_in) {
                        call.end(code);
                    }
                }
                Some(Err(status)) => call.end(status.code()),
                None => {}
            }
        }
        Poll::Ready(frame)
    }
    fn is_end_stream(&self) -> bool {
        self.delayed.is_none() && self.inner.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
