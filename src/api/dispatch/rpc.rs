//! Handles one gRPC request in its keyspace: admission, authentication and the call to the service.

use super::clearance::{Cleared, needs_clearance};
use super::outages::may_detour;
use super::provisional::Provisional;
use super::response::{Call, ResponseFuture};
use super::stream_end::{Ending, either, end_on, ending_with};
use super::{Front, Services};
use crate::api::admission::authentication::Credentials;
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::admission::redirect::reword_failed_login;
use crate::api::admission::require_leader::{
    first_leader, is_go_client, lacks_leader, needs_leader,
};
use crate::api::admission::{authentication, in_flight_limits};
use crate::api::dispatch::deadline::Deadline;
use crate::api::errors;
use crate::api::routing::detour::Detour;
use crate::api::routing::forwarding::{self, Hop};
use crate::api::rpc_table;
use crate::api::rpc_table::{RPCS, Rpc};
use crate::api::services::access::KeyspaceAccess;
use crate::member::logins::Login;
use crate::migration;
use futures_util::FutureExt as _;
use quorate_engine::io::BoxFuture;
use quorate_etcd_api::grpc::headers;
use quorate_etcd_api::grpc::server::Incoming;
use quorate_etcd_api::grpc::txn_size::TxnOpsMax;
use quorate_kv::types::ApiError;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body as TonicBody;
use tonic::codegen::http;

impl Front {
    /// Handles one gRPC request: admits it, calls the service and updates the counters. `in_flight`
    /// counts the request against its connection, if it has one.
    pub fn rpc(
        &self,
        mut request: http::Request<TonicBody>,
        in_flight: Option<InFlight>,
    ) -> ResponseFuture {
        let services = &self.0;
        let found = rpc_table::find(request.uri().path());
        let is_over_limit = in_flight.as_ref().is_some_and(InFlight::is_over_limit);

        let call = found.map(|rpc| {
            let counters = &services.setup.counters;
            counters.start(rpc);
            counters
                .count_client_version(rpc, headers::first(request.headers(), "client-api-version"));

            let tracer = services.setup.traces.as_ref();
            let span = tracer.and_then(|tracer| tracer.begin(&RPCS[rpc], request.headers()));
            let front = self.clone();
            let began = services.node.now();

            if RPCS[rpc].uses_keys() && !migration::is_follower(request.headers()) {
                services.node.note_client(began);
            }

            Call { rpc, front, in_flight: in_flight.clone(), began, span, is_finished: false }
        });

        let deadline = Deadline::of(request.headers(), self);
        let is_detour = request.extensions().get() == Some(&Hop::Detour);
        let leaving =
            found.and_then(|rpc| self.prepare_stream(&RPCS[rpc], &mut request, &in_flight));

        let is_login = found.is_some_and(|rpc| RPCS[rpc].path.ends_with("/Authenticate"));
        let is_go_login = is_login && is_go_client(request.headers());
        let login_needs_leader = is_go_login && needs_leader(request.headers());

        let mut inner: BoxFuture<_> = match found {
            _ if is_over_limit => refuse(in_flight_limits::too_many_requests()),
            Some(rpc) => services.call(&RPCS[rpc], request, in_flight.clone()),
            None => refuse(Status::unimplemented(rpc_table::unknown(request.uri().path()))),
        };

        if is_go_login {
            inner = Box::pin(async move { reword_failed_login(inner.await, login_needs_leader) });
        }
        if is_detour {
            let node = services.node.clone();
            inner = Box::pin(async move {
                let mut response = inner.await;
                forwarding::write_applied(&node, &mut response);
                response
            });
        }

        let subscription = found.filter(|rpc| RPCS[*rpc].is_subscription());
        let stop =
            subscription.map(|_| ending_with(ApiError::Stopped, services.node.stream_must_end()));
        if let Some(ending) = either(stop, leaving) {
            inner = Box::pin(end_on(ending, true, inner));
        }

        ResponseFuture { inner, call, in_flight, deadline, limit: services.message_bytes_max }
    }

    /// Gives an open-ended stream the means to move. Returns when it must end for its client to try another
    /// endpoint. A watch does that by itself, because it must first tell the client where to resume.
    fn prepare_stream(
        &self,
        rpc: &'static Rpc,
        request: &mut http::Request<TonicBody>,
        in_flight: &Option<InFlight>,
    ) -> Option<Ending> {
        if rpc.kind == rpc_table::Kind::Unary || !rpc.is_open_ended() || !may_detour(rpc, request) {
            return None;
        }

        let detour = Detour::new(self.0.destination.clone(), rpc, request);
        let detour = detour.for_stream(self.loopback(), in_flight.as_ref());
        let can_leave = rpc.method() == "LeaseKeepAlive" && detour.is_from_go_client();
        let leaving = can_leave.then(|| Box::pin(detour.clone().until_left()) as Ending);

        request.extensions_mut().insert(detour);
        leaving
    }
}

fn refuse(status: Status) -> BoxFuture<http::Response<TonicBody>> {
    Box::pin(std::future::ready(status.into_http()))
}

fn respond(
    outcome: impl Future<Output = Result<http::Response<TonicBody>, Status>> + Send + 'static,
) -> BoxFuture<http::Response<TonicBody>> {
    Box::pin(async move { outcome.await.unwrap_or_else(Status::into_http) })
}

impl Services {
    /// Chooses the shortest way to serve a call that this member's state allows.
    fn call(
        self: &Arc<Services>,
        rpc: &'static Rpc,
        request: http::Request<TonicBody>,
        in_flight: Option<InFlight>,
    ) -> BoxFuture<http::Response<TonicBody>> {
        let node = &self.node;
        if node.outage().is_some() && may_detour(rpc, &request) {
            return respond(self.clone().call_during_outage(rpc, request, in_flight));
        }
        if node.outage().is_some() && needs_clearance(rpc, &request) {
            return respond(self.clone().call_with_clearance(rpc, request, in_flight));
        }
        if node.has_lossy_link() && may_detour(rpc, &request) {
            return respond(self.clone().call_over_lossy_link(rpc, request, in_flight));
        }
        if rpc.may_be_repeatable() && !node.is_only_replica() && may_detour(rpc, &request) {
            return respond(self.clone().call_repeatable(rpc, request, in_flight));
        }
        self.call_here(rpc, request, in_flight)
    }

    pub(super) fn call_here(
        self: &Arc<Services>,
        rpc: &'static Rpc,
        request: http::Request<TonicBody>,
        in_flight: Option<InFlight>,
    ) -> BoxFuture<http::Response<TonicBody>> {
        let node = &self.node;
        let must_wait = !node.has_leader() && needs_leader(request.headers())
            || !node.is_current() && rpc.needs_state()
            || node.is_behind_relayed() && rpc.is_for_any_member()
            || forwarding::needs_barrier(&request)
            || forwarding::read_served(&request).is_some();
        if must_wait {
            return Box::pin(self.clone().call_when_current(rpc, request, in_flight));
        }

        match self.admit(rpc, request.headers()) {
            Ok(()) => Box::pin(self.clone().authenticate_and_call(rpc, request, in_flight)),
            Err(status) => refuse(status),
        }
    }

    /// Runs `admit` and `authenticate_and_call` once this member has caught up, because both depend
    /// on the applied state. Also refuses a request that requires a leader while there is none.
    async fn call_when_current(
        self: Arc<Services>,
        rpc: &'static Rpc,
        request: http::Request<TonicBody>,
        in_flight: Option<InFlight>,
    ) -> http::Response<TonicBody> {
        let node = &self.node;
        let (headers, needs_barrier) = (request.headers(), forwarding::needs_barrier(&request));
        let served = forwarding::read_served(&request);
        let admitted = async {
            if rpc.needs_state() {
                first_leader(node, headers, rpc.method() == "Watch").await?;
                node.wait_current().await.map_err(|why| errors::catching_up(&why))?;
            }
            self.admit(rpc, headers)?;
            if lacks_leader(node, rpc, headers).await {
                return Err(Status::from(ApiError::NoLeader));
            }
            if rpc.is_for_any_member() {
                node.reach_relayed().await?;
            }
            if needs_barrier {
                node.read_barrier().await?;
            }
            if let Some(served) = served
                && !node.reach(served).await
            {
                return Err(errors::behind_forwarder());
            }
            Ok(())
        };

        match admitted.await {
            Ok(()) => self.authenticate_and_call(rpc, request, in_flight).await,
            Err(status) => status.into_http(),
        }
    }

    /// Checks whether this member can accept the RPC. For example, it rejects one that a learner does not
    /// serve.
    fn admit(&self, rpc: &Rpc, headers: &http::HeaderMap) -> Result<(), Status> {
        self.node.check_served()?;

        if rpc.of_cluster && !self.node.is_default() {
            return Err(ApiError::OnlyInDefaultKeyspace.into());
        }
        if !rpc.on_learner && self.node.is_restricted_learner() {
            let version =
                headers::first(headers, "client-api-version").map(|version| version.as_bytes());
            return Err(errors::not_for_learners(version));
        }

        if let Some(version) = headers::first(headers, "client-api-version")
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            return Err(Status::invalid_argument("etcdserver: invalid client api version"));
        }
        Ok(())
    }

    /// Authenticates the caller if auth is enabled, applies the keyspace's rate limit, and calls
    /// the service.
    pub(super) async fn authenticate_and_call(
        self: Arc<Services>,
        rpc: &Rpc,
        mut request: http::Request<TonicBody>,
        in_flight: Option<InFlight>,
    ) -> http::Response<TonicBody> {
        if let Err(status) = Provisional::confirm(&request) {
            return status.into_http();
        }

        let access = match request.extensions().get::<Cleared>() {
            Some(_) => rpc_table::Access::Open,
            None => rpc.access,
        };
        let is_checked = self.node.auth_enabled() && access != rpc_table::Access::Open;
        let login = match rpc.kind {
            _ if !is_checked => Ok(None),
            // The service of a bidirectional stream authenticates each message.
            rpc_table::Kind::BidiStream => {
                Ok(self.known_login(&Credentials::of(request.headers(), request.extensions())))
            }
            _ => {
                let credentials = Credentials::of(request.headers(), request.extensions());
                authentication::admit(&self.node, &self.setup.options, access, &credentials).await
            }
        };

        // A refused request is load too.
        let user = login.iter().flatten().next().map_or("", |login| &login.caller.user);
        let client = in_flight.as_ref().and_then(|it| it.attribute(&self.node, user));
        let node = KeyspaceAccess::from(self.node.for_client(client.cloned()));

        // The member that relays a watch may have forgotten the token, and must be able to take the stream back.
        let is_relayed =
            rpc.method() == "Watch" && request.extensions().get() == Some(&Hop::Detour);
        let voucher = login.iter().flatten().filter(|_| is_relayed).find_map(Login::voucher);

        let login = match login {
            Ok(login) => login.filter(|_| rpc.kind != rpc_table::Kind::BidiStream),
            Err(status) => return status.into_http(),
        };

        // A request without credentials will be rejected later, and must not use up the keyspace's rate.
        let is_paced = rpc.is_rate_limited() && (login.is_some() || !is_checked);
        if is_paced && let Err(error) = node.pace_request().await {
            return Status::from(error).into_http();
        }
        if let Some(login) = login {
            request.extensions_mut().insert(login);
        }

        let method = rpc.method();
        let message_bytes_max = self.message_bytes_max;
        if method == "Txn" {
            request.extensions_mut().insert(TxnOpsMax(self.node.limits().txn_ops_max));
        }

        // These RPCs wait for their connection's turn to hash a password.
        if matches!(method, "Authenticate" | "UserAdd" | "UserChangePassword")
            && let Some(in_flight) = &in_flight
        {
            request.extensions_mut().insert(in_flight.clone());
        }

        if matches!(method, "Snapshot" | "Lock" | "Campaign") {
            // These may have to call the members that host a keyspace, and the last two finish in the
            // background if they are cancelled.
            request.extensions_mut().insert(self.setup.relay.clone());
            if let Some(in_flight) = &in_flight {
                request.extensions_mut().insert(in_flight.clone());
            }
        }

        // A client can delay its message, so the access level is checked again once that has arrived.
        let has_level = rpc.access != rpc_table::Access::ByRequest;
        let login = has_level.then(|| request.extensions().get::<Login>().cloned()).flatten();
        let meter = |bytes| -> Result<(), Status> {
            authentication::check_access(&self.node, access, login.as_ref())?;
            client.inspect(|client| client.count(self.node.now(), 0, bytes as u64));
            self.node.charge_own_limits(client.filter(|_| is_paced), bytes as u64);
            in_flight.as_ref().map_or(Ok(()), |held| held.admit_message(bytes))
        };

        let call = Incoming { request, message_bytes_max };
        let mut response = self.serve(rpc, node, call, in_flight.clone(), &meter).await;
        if let Some(voucher) = voucher {
            forwarding::write_voucher(response.headers_mut(), &voucher);
        }
        response
    }

    /// Returns the login of a stream, if this member can tell it at once. It only names the client.
    fn known_login(&self, credentials: &Credentials) -> Option<Login> {
        if self.node.has_migration() || credentials.are_ahead_of(&self.node) {
            return None;
        }
        credentials.login(&self.node, &self.setup.options).now_or_never()?.ok()?
    }
}
