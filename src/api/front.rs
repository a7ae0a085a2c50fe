//! What every request meets first: which RPC it is, whether this member may answer it now, and
//! what is counted of it.
//!
//! Requests are dispatched by hand rather than by a router: there are a few services, the path
//! says which, and a put pays for nothing else. What is not gRPC goes to `http`.

use super::caller::{self, CertificateName, Credentials};
use super::checks::Checks;
use super::deadline::{self, Deadline};
use super::election::ElectionService;
use super::errors;
use super::gateway;
use super::grpc::server::Incoming;
use super::health::HealthService;
use super::http::{self as pages, HttpOptions};
use super::intake::{self, Begun, Intake};
use super::keyspaces::KeyspacesService;
use super::kv::KvService;
use super::lease::LeaseService;
use super::lock::LockService;
use super::long::Long;
use super::maintenance::MaintenanceService;
use super::members::ClusterService;
use super::naming::Naming;
use super::proto::{etcdserverpb as pb, healthpb, quorate, v3electionpb, v3lockpb};
use super::relay::{self, Relay};
use super::rpcs::{self, Counters, RPCS, Rpc};
use super::server::{Answer, OpenPort, Server, ServerOptions, Via, others_first};
use super::tokens::AuthOptions;
use super::traces::{Open, Tracer};
use super::upgrade::UpgradeService;
use super::users::AuthService;
use super::watch::WatchService;
use crate::io::{BoxFuture, Mono, biased_select};
use crate::multiraft::RootState;
use crate::node::NodeHandle;
use crate::tls::Guest;
use crate::transport::Tunnel;
use crate::types::keyspace::DEFAULT_KEYSPACE;
use crate::types::limits::GRPC_OVERHEAD_BYTES;
use crate::types::url::Url;
use crate::types::{ApiError, GroupId, NodeId};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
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

/// All services of one keyspace on one serving thread. Cloning counts a reference.
#[derive(Clone)]
pub struct Front(Arc<Services>);

/// What all keyspaces have in common on a thread.
#[derive(Clone)]
pub struct Setup {
    pub options: Arc<AuthOptions>,
    pub counters: Arc<Counters>,
    /// Every thread's, for /metrics.
    pub shards: Arc<[Arc<Counters>]>,
    pub http: Arc<HttpOptions>,
    pub naming: Arc<Naming>,
    pub traces: Option<Tracer>,
    pub relay: Arc<Relay>,
    /// For /metrics, whose text takes a while to write: one at a time, so that whoever asks for it
    /// many times over does not keep the thread from the others.
    pub metrics_turn: Arc<Semaphore>,
}

impl Setup {
    /// With everything else as it is without flags.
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

/// Who is called what, as of one state of the cluster.
#[derive(Default)]
struct Known {
    root: Arc<RootState>,
    /// Host names of the members.
    members: BTreeSet<String>,
    /// The other keyspaces that were asked for here lately, by name.
    further: BTreeMap<String, Further>,
}

struct Further {
    group: GroupId,
    /// Its services, once they were needed. They keep it from being folded.
    front: Option<Front>,
    is_used: bool,
}

/// Who answers for a keyspace.
enum Found {
    Here(Front),
    Folded(GroupId),
    At(NodeId),
}

struct Services {
    node: NodeHandle,
    setup: Setup,
    message_bytes_max: usize,
    /// Its name, if it is not the default keyspace.
    keyspace: Option<String>,
    known: Mutex<Known>,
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
    /// One for each serving thread, for the default keyspace.
    pub fn new(node: &NodeHandle, setup: Setup) -> Front {
        Front::of(node.of_thread(), None, setup)
    }

    /// `Server::start` for fronts. What is generic is compiled where it is called, and this package is the one that
    /// every build optimises.
    pub fn serve(
        ports: Vec<OpenPort>,
        strangers: mpsc::Receiver<Guest>,
        options: &ServerOptions,
        shards: &Arc<[Arc<Counters>]>,
        make: &dyn Fn(Arc<Counters>) -> Front,
    ) -> std::io::Result<Server> {
        Server::start(ports, Some(strangers), options, shards, make)
    }

    fn of(node: NodeHandle, keyspace: Option<String>, setup: Setup) -> Front {
        // Received bytes are bounded so; what is sent is as large as it is.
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
            known: Mutex::default(),
            node,
            setup,
        }))
    }

    /// What was relayed once is not relayed again: members may differ on where a keyspace is.
    fn find(&self, name: &str, via: &Via) -> Result<Found, ApiError> {
        let mut known = self.0.known();
        let Known { root, further, .. } = &mut *known;
        if !further.contains_key(name) {
            match root.catalogue.find(name).ok_or(ApiError::KeyspaceNotFound)? {
                GroupId::ROOT => return Ok(Found::Here(self.clone())),
                group => {
                    further.insert(name.to_string(), Further { group, front: None, is_used: true })
                }
            };
        }
        let Further { group, front, is_used } = further.get_mut(name).expect("it is there by now");
        *is_used = true;
        if let Some(home) = self.0.node.home_of(*group).filter(|_| !via.is_relayed) {
            return Ok(Found::At(home));
        }
        if front.is_none() {
            let of = |node| Front::of(node, Some(name.to_string()), self.0.setup.clone());
            *front = self.0.node.of_group(*group).map(of);
        }
        let folded = || self.0.node.figures(*group).map(|_| Found::Folded(*group));
        front.clone().map(Found::Here).or_else(folded).ok_or(ApiError::KeyspaceElsewhere)
    }

    fn route<B>(&self, name: String, request: http::Request<B>, via: &Via) -> Answering
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        match self.find(&name, via) {
            Ok(found) => self.answer_by(found, &name, request, via),
            Err(_) => self.answer_within(name, None, request, via.clone()),
        }
    }

    /// Until the root group has caught up, the catalogue may be out of date on which keyspace has the name, and where.
    fn route_when_current<B>(&self, name: String, request: http::Request<B>, via: Via) -> Answering
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let (front, begun) = (self.clone(), Begun::new(&via.load, &self.0.setup.counters));
        Answering::of(async move {
            if begun.is_too_many() {
                return refusal(is_grpc(&request), &intake::refusal());
            }
            if let Err(why) = front.0.node.wait_current().await {
                return refusal(is_grpc(&request), &errors::catching_up(&why));
            }
            drop(begun);
            front.route(name, request, &via).await.map(TonicBody::new)
        })
    }

    /// Answers in a keyspace that is `folded`, or that this member has not heard of: another may have, a moment ago.
    fn answer_within<B>(
        &self,
        name: String,
        folded: Option<GroupId>,
        request: http::Request<B>,
        via: Via,
    ) -> Answering
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let front = self.clone();
        Answering::of(async move {
            let node = &front.0.node;
            let heard = match folded {
                Some(group) => Ok(node.unfold(group).await),
                None => node.read_barrier().await.map(|()| None),
            };
            match front.find(&name, &via) {
                Ok(Found::Folded(_)) if folded.is_some() => {
                    refusal(is_grpc(&request), &ApiError::Stopped.into())
                }
                Ok(found) => front.answer_by(found, &name, request, &via).await.map(TonicBody::new),
                Err(error) => refusal(is_grpc(&request), &heard.err().unwrap_or(error).into()),
            }
        })
    }

    fn answer_by<B>(
        &self,
        found: Found,
        name: &str,
        request: http::Request<B>,
        via: &Via,
    ) -> Answering
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let home = match found {
            Found::Here(front) => return front.answer_here(request, via),
            Found::Folded(group) => {
                return self.answer_within(name.to_string(), Some(group), request, via.clone());
            }
            Found::At(home) => home,
        };
        let Setup { http, counters, relay, .. } = &self.0.setup;
        let is_rpc = is_grpc(&request) && via.serves.grpc();
        if !is_rpc && !via.is_secure && http.strange_host(&request).is_some() {
            // That is refused alike in every keyspace.
            return self.answer_here(request, via);
        }
        let begun = Begun::new(&via.load, counters);
        if begun.is_too_many() {
            return Answering::of(std::future::ready(refusal(is_rpc, &intake::refusal())));
        }
        let mut request =
            request.map(|body| TonicBody::new(Intake::new(body, is_rpc, &via.load, counters)));
        relay::tell_way(request.headers_mut(), name, via);
        Answering::of(relay::pass(relay.to(&self.0.node, home), request, is_rpc, begun))
    }

    fn answer_here<B>(&self, mut request: http::Request<B>, via: &Via) -> Answering
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let counters = &self.0.setup.counters;
        if is_grpc(&request) && via.serves.grpc() {
            if let Some(name) = self.0.certificate(via) {
                request.extensions_mut().insert(name);
            }
            let begun = Begun::new(&via.load, counters);
            let request =
                request.map(|body| TonicBody::new(Intake::new(body, true, &via.load, counters)));
            return self.rpc(request, Some(begun));
        }
        let request =
            request.map(|body| TonicBody::new(Intake::new(body, false, &via.load, counters)));
        Answering::of(pages::answer(self.clone(), request, via.serves, via.is_secure))
    }
}

fn is_grpc<B>(request: &http::Request<B>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// What is answered before it is known who would answer.
pub(super) fn refusal(is_grpc: bool, status: &Status) -> http::Response<TonicBody> {
    match is_grpc {
        true => status.clone().into_http(),
        false => gateway::refusal(status),
    }
}

impl Services {
    /// As the cluster is now.
    fn known(&self) -> MutexGuard<'_, Known> {
        let (root, known) = (self.node.root(), self.known.lock());
        let mut known = known.unwrap_or_else(PoisonError::into_inner);
        if !Arc::ptr_eq(&known.root, &root) {
            let urls = root.members.values().flat_map(|member| &member.client_urls);
            let urls = urls.filter_map(|url| Url::parse(url).ok());
            let members = urls.map(|url| url.host().to_ascii_lowercase()).collect();
            *known = Known { root, members, further: BTreeMap::new() };
        }
        known
    }

    async fn forget_unused(&self) {
        loop {
            self.node.sleep_until(self.node.now() + self.node.fold_time()).await;
            self.known().further.retain(|_, further| std::mem::take(&mut further.is_used));
        }
    }

    /// The user that a certificate names. One authority may sign for everybody: in a further keyspace it has
    /// to say which one it means, as `user@keyspace`.
    fn certificate(&self, via: &Via) -> Option<CertificateName> {
        let shown = via.certificate.as_ref()?;
        let Some(keyspace) = &self.keyspace else { return Some(shown.clone()) };
        let user = shown.0.strip_suffix(keyspace.as_str())?.strip_suffix('@')?;
        Some(CertificateName(user.to_string()))
    }

    /// Calls the service; while users count, only once it is known who asks.
    async fn call_as_asked(
        self: Arc<Services>,
        rpc: &Rpc,
        mut request: http::Request<TonicBody>,
    ) -> http::Response<TonicBody> {
        let mut is_paced = rpc.is_paced();
        // Streams tell their user with every message.
        let later = rpc.kind == rpcs::Kind::BidiStream;
        if self.node.auth_enabled() && rpc.access != rpcs::Access::Open && !later {
            let credentials = Credentials::of(request.headers(), request.extensions());
            match caller::admit(&self.node, &self.setup.options, rpc.access, &credentials).await {
                Ok(Some(asker)) => drop(request.extensions_mut().insert(asker)),
                // It is refused further on.
                Ok(None) => is_paced = false,
                Err(status) => return status.into_http(),
            }
        }
        if is_paced && let Err(error) = self.node.pace_request().await {
            return Status::from(error).into_http();
        }
        let (method, message_bytes_max) = (rpc.method(), self.message_bytes_max);
        if method == "Snapshot" {
            // It fetches the keyspaces that live on other members.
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

    /// `admit` and `call_as_asked` once this member has caught up: both decide by the applied state.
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
            Ok(rpc) => self.call_as_asked(&RPCS[rpc], request).await,
            Err(status) => status.into_http(),
        }
    }

    /// What comes before any service: unknown methods, learners, members without a leader.
    fn admit(
        &self,
        rpc: Option<usize>,
        path: &str,
        headers: &http::HeaderMap,
    ) -> Result<usize, Status> {
        let rpc = rpc.ok_or_else(|| Status::unimplemented(rpcs::unknown(path)))?;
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

/// Whether the client would rather hear "no leader" than wait.
fn needs_leader(headers: &http::HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// What ends a stream whose client requires a leader.
pub type LeaderLost = Pin<Box<dyn Future<Output = ()> + Send>>;

/// See `NodeHandle::leader_lost`; never, for a client that would rather wait.
pub fn leader_lost(node: &NodeHandle, headers: &http::HeaderMap) -> LeaderLost {
    if !needs_leader(headers) {
        return Box::pin(std::future::pending());
    }
    let node = node.clone();
    Box::pin(async move { node.leader_lost().await })
}

impl Answer for Front {
    type Body = CountedBody;
    type Future = Answering;

    fn answer<B>(&self, request: http::Request<B>, via: &Via) -> Answering
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
    {
        let is_member = |host: &str| self.0.known().members.contains(host);
        let relayed = via.is_relayed.then(|| relay::told_way(request.headers(), via));
        let (named, via) = match &relayed {
            Some(via) => (Ok(via.keyspace.clone()), via),
            None => (self.0.setup.naming.named(&request, via, is_member), via),
        };
        match named {
            Ok(None) => self.answer_here(request, via),
            Ok(Some(name)) if self.0.node.is_current() || name == DEFAULT_KEYSPACE => {
                self.route(name, request, via)
            }
            Ok(Some(name)) => self.route_when_current(name, request, via.clone()),
            Err(status) => Answering::of(std::future::ready(refusal(is_grpc(&request), &status))),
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
                () = services.forget_unused() => {},
            }
        }
    }
}

impl Front {
    /// Answers one gRPC request: admission, the service, the counters. `begun` is of one that came from
    /// outside as it is.
    pub fn rpc(&self, request: http::Request<TonicBody>, begun: Option<Begun>) -> Answering {
        let services = &self.0;
        let path = request.uri().path();
        let found = rpcs::find(path);
        let is_too_many = begun.as_ref().is_some_and(Begun::is_too_many);
        let call = found.map(|rpc| {
            let counters = &services.setup.counters;
            counters.start(rpc);
            counters.client(rpc, request.headers().get("client-api-version"));
            let tracer = services.setup.traces.as_ref();
            let span = tracer.and_then(|tracer| tracer.begin(&RPCS[rpc], request.headers()));
            let (front, began) = (self.clone(), services.node.now());
            Call { rpc, front, began, span, is_over: false, _begun: begun }
        });
        let deadline = Deadline::of(request.headers(), self);
        let refuse = |status: Status| Box::pin(std::future::ready(status.into_http()));
        let inner: BoxFuture<_> = match found {
            _ if is_too_many => refuse(intake::refusal()),
            Some(rpc) if !services.node.is_current() && RPCS[rpc].needs_state() => {
                Box::pin(services.clone().call_when_current(rpc, request))
            }
            _ => match services.admit(found, path, request.headers()) {
                Ok(rpc) => Box::pin(services.clone().call_as_asked(&RPCS[rpc], request)),
                Err(status) => refuse(status),
            },
        };
        Answering { inner, call, deadline, limit: services.message_bytes_max }
    }

    pub fn node(&self) -> &NodeHandle {
        &self.0.node
    }
    pub fn http(&self) -> &Arc<HttpOptions> {
        &self.0.setup.http
    }
    /// Whoever writes the text of /metrics waits for this first.
    pub async fn metrics_turn(&self) -> SemaphorePermit<'_> {
        let turn = self.0.setup.metrics_turn.acquire().await.expect("nobody closes it");
        others_first().await;
        turn
    }
    /// Every serving thread's.
    pub fn shards(&self) -> &[Arc<Counters>] {
        &self.0.setup.shards
    }
    /// Every serving thread's together.
    pub fn checks(&self) -> &Checks {
        &self.0.setup.counters.checks
    }
    /// The bound on a message that is received.
    pub fn message_bytes_max(&self) -> usize {
        self.0.message_bytes_max
    }
}

/// One RPC under way. Dropped before it is over, it was cancelled.
struct Call {
    rpc: usize,
    front: Front,
    began: Mono,
    span: Option<Open>,
    is_over: bool,
    _begun: Option<Begun>,
}

impl Call {
    fn end(&mut self, code: Code) {
        if !self.is_over {
            self.is_over = true;
            let Services { setup: Setup { counters, .. }, node, .. } = &*self.front.0;
            counters.end(self.rpc, code);
            let took = node.now() - self.began;
            if let Some(timing) = counters.timing() {
                timing.took(self.rpc, took);
            }
            let rpc = &RPCS[self.rpc];
            // Locks and campaigns wait for others: that is what they are for.
            if rpc.kind == rpcs::Kind::Unary && rpc.path.starts_with("/etcdserverpb.") {
                node.telling().request(rpc.path, took);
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

/// The answer to one request. Dropping it, or what it is made of, ends the work on it.
pub struct Answering {
    inner: BoxFuture<http::Response<TonicBody>>,
    call: Option<Call>,
    deadline: Option<Deadline>,
    /// The bound on a received message, for the refusal's text.
    limit: usize,
}

impl Answering {
    /// What is no RPC, or none yet.
    fn of(page: impl Future<Output = http::Response<TonicBody>> + Send + 'static) -> Answering {
        Answering { inner: Box::pin(page), call: None, deadline: None, limit: 0 }
    }
}

impl Future for Answering {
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
        if let Some(body) = response.extensions_mut().remove::<Long>().and_then(Long::into_body) {
            *response.body_mut() = TonicBody::new(body);
        }
        let (mut call, deadline) = (self.call.take(), self.deadline.take());
        if let Some(call) = &mut call
            && let Some(code) = code_in(response.headers())
        {
            // A refusal has its status in the head, and no body.
            let code = say_it_as_etcd(response.headers_mut(), code, self.limit);
            call.end(code);
        }
        Poll::Ready(response.map(|inner| CountedBody {
            inner,
            call,
            deadline,
            is_begun: false,
            held: None,
        }))
    }
}

/// tonic refuses a message above the bound with a code and text of its own; clients know
/// grpc-go's.
fn say_it_as_etcd(headers: &mut http::HeaderMap, code: Code, limit: usize) -> Code {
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
    // Cannot fail: the text is ASCII.
    let _ = ours.add_header(headers);
    Code::ResourceExhausted
}

/// An answer's body, which ends with the client's patience; what its trailers say is counted.
pub struct CountedBody {
    inner: TonicBody,
    call: Option<Call>,
    deadline: Option<Deadline>,
    /// Something of it is on its way: what ends it now can no longer take its place.
    is_begun: bool,
    /// A frame, and what it waits for: the keyspace's rate.
    held: Option<(Frame<Bytes>, BoxFuture<()>)>,
}

/// An answer that is little more than its header.
const UNPACED_BYTES: usize = 64;
/// Frames that are counted until they have left: smaller ones cost less than counting them.
const LARGE_BYTES: usize = 16 << 10;

/// A part of an answer that has not left yet.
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
    /// The end, in place of all that would have come.
    fn end_with(&mut self, status: &Status) -> Frame<Bytes> {
        (self.inner, self.deadline, self.held) = (TonicBody::empty(), None, None);
        let mut trailers = http::HeaderMap::new();
        // Cannot fail: our texts are ASCII.
        let _ = status.add_header(&mut trailers);
        Frame::trailers(trailers)
    }

    /// The next frame, once the keyspace's rate lets it go.
    fn poll_paced(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some((_, wait)) = &mut self.held {
                std::task::ready!(wait.as_mut().poll(cx));
                return Poll::Ready(self.held.take().map(|(frame, _)| Ok(frame)));
            }
            let frame = match std::task::ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
                Some(Ok(frame)) => self.count(frame),
                end => return Poll::Ready(end),
            };
            let paced = self.call.as_ref().filter(|call| RPCS[call.rpc].is_paced());
            // The answer to a write has waited before it was done.
            let paced =
                paced.filter(|_| frame.data_ref().is_some_and(|data| data.len() > UNPACED_BYTES));
            let wait = paced.zip(frame.data_ref()).and_then(|(call, data)| {
                let node = call.front.node();
                Some(node.sleep_until(node.pace_bytes(data.len() as u64)?))
            });
            match wait {
                Some(wait) => self.held = Some((frame, wait)),
                None => return Poll::Ready(Some(Ok(frame))),
            }
        }
    }

    /// Counts a large frame until it has left; an answer that begins with one is refused while too
    /// much waits already.
    fn count(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let is_first = !std::mem::replace(&mut self.is_begun, true);
        let len = frame.data_ref().map_or(0, Bytes::len);
        let Some(call) = self.call.as_ref().filter(|_| len >= LARGE_BYTES) else { return frame };
        let counters = call.front.0.setup.counters.clone();
        let before = counters.bytes_unsent.fetch_add(len as u64, Ordering::Relaxed);
        let bytes_max = counters.buffer_bytes_max();
        let is_whole = is_first && RPCS[call.rpc].kind == rpcs::Kind::Unary;
        let frame = frame.map_data(|bytes| Bytes::from_owner(Unsent { bytes, counters }));
        if is_whole && before + len as u64 > bytes_max {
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
                // What a stream has sent are whole messages.
                let is_unary = |call: &Call| RPCS[call.rpc].kind == rpcs::Kind::Unary;
                match this.is_begun && this.call.as_ref().is_some_and(is_unary) {
                    true => Some(Err(deadline::exceeded_within())),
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
        self.held.is_none() && self.inner.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
