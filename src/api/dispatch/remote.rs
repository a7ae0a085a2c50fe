//! Serves a request for a keyspace that this member has no replica of, or cannot look up.

use super::Front;
use super::deadline::{self, Deadline};
use super::outages::send_away;
use super::peeked::Peeked;
use super::provisional::Provisional;
use super::response::ResponseFuture;
use super::stream_end::{Ending, either, end_on, ending_with};
use crate::api::admission::authentication::CertificateName;
use crate::api::admission::in_flight_limits::{InFlight, MeteredBody, too_many_requests};
use crate::api::admission::redirect::{self, is_repeated_elsewhere};
use crate::api::connection::server::{ConnectionInfo, Hop};
use crate::api::gateway;
use crate::api::routing::detour::{Destination, Detour};
use crate::api::routing::forwarding;
use crate::api::routing::refusal::{is_grpc, refusal};
use crate::api::rpc_table::{self, RPCS, Rpc};
use crate::api::services::watch::relay;
use crate::member::Outage;
use quorate_engine::io::biased_select;
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::grpc::headers;
use quorate_kv::types::{ApiError, GroupId, NodeId};
use std::ops::ControlFlow;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};

/// Returns the user name from the client certificate. In a named keyspace, the common name must
/// have the form `user@keyspace`. A plain user name is not accepted there: one CA may sign the
/// certificates for all keyspaces, so such a certificate would be valid in every keyspace.
pub(super) fn certificate_in(
    keyspace: Option<&str>,
    via: &ConnectionInfo,
) -> Option<CertificateName> {
    let common_name = via.certificate.as_ref()?;
    let Some(keyspace) = keyspace else { return Some(common_name.clone()) };
    let user = common_name.0.strip_suffix(keyspace)?.strip_suffix('@')?;
    Some(CertificateName(user.to_string()))
}

/// Returns the RPC of a gRPC request, if another member can answer it.
fn movable_rpc(request: &Request<Body>, via: &ConnectionInfo) -> Option<&'static Rpc> {
    let index =
        rpc_table::find(request.uri().path()).filter(|_| is_grpc(request) && via.serves.grpc());
    index.map(|index| &RPCS[index]).filter(|rpc| rpc.is_for_any_member())
}

impl Front {
    /// Leaves a request to another member while this one cannot update its list of keyspaces. Otherwise
    /// returns the request.
    pub(super) async fn look_up_elsewhere(
        &self,
        name: &str,
        request: Request<Body>,
        via: &ConnectionInfo,
        in_flight: &InFlight,
    ) -> ControlFlow<Response<Body>, Request<Body>> {
        let node = self.node();
        let is_json_call =
            gateway::rpc_of(request.uri().path()).is_some_and(|it| RPCS[it].is_for_any_member());
        let rpc = movable_rpc(&request, via);
        if via.is_relayed || rpc.is_none() && !is_json_call {
            return ControlFlow::Continue(request);
        }

        node.outwait_brief_outage().await;
        let Some(outage) = node.lasting_outage() else { return ControlFlow::Continue(request) };

        let is_provisional = request.extensions().get::<Provisional>().is_some();
        if let Some(member) = node.substitute().filter(|_| !is_provisional) {
            let response = self.forward((member, Hop::Lookup), name, request, via).await;
            return ControlFlow::Break(response.map(Body::new));
        }

        match self.admit_unserved(GroupId::ROOT, outage, rpc, request, in_flight).await {
            Ok(request) => ControlFlow::Continue(request),
            Err(status) => ControlFlow::Break(status.into_http()),
        }
    }

    /// Returns a request that no member in reach can serve, unless its client is sent away.
    async fn admit_unserved(
        &self,
        group: GroupId,
        outage: Outage,
        rpc: Option<&'static Rpc>,
        request: Request<Body>,
        in_flight: &InFlight,
    ) -> Result<Request<Body>, Status> {
        let Some(rpc) = rpc else { return Ok(request) };
        let (mut request, peeked) = Peeked::from(rpc, request).await?;

        let call = (rpc, &mut request, &peeked);
        send_away((self.node(), group), call, Some(in_flight), outage.reason()).await?;
        Ok(request)
    }

    /// Passes a request for the keyspace `name` on to `host`.
    pub(super) fn forward(
        &self,
        (host, hop): (NodeId, Hop),
        name: &str,
        request: Request<Body>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        let (node, counters) = (self.node(), &self.0.setup.counters);
        let is_rpc = is_grpc(&request) && via.serves.grpc();
        let in_flight = InFlight::from_source(via.source.clone(), &via.load, counters);
        if in_flight.is_over_limit() {
            return ResponseFuture::of(std::future::ready(refusal(is_rpc, &too_many_requests())));
        }

        let cluster = node.cluster_state();
        let listed = cluster.catalogue.find(name);
        // This lists the connection under the keyspace here too. The host counts its requests.
        via.source.as_ref().zip(listed).inspect(|(source, group)| _ = source.client(*group, ""));
        let group = listed.filter(|_| hop == Hop::ToHost);
        let rpc = movable_rpc(&request, via);
        let mut request =
            request.map(|body| Body::new(MeteredBody::new(body, is_rpc, &via.load, counters)));

        // A relay moves the stream from host to host, for which they all must know its protocol.
        let watch =
            rpc.filter(|rpc| rpc.method() == "Watch" && cluster.version >= ClusterVersion::V6);
        let watch = watch.zip(listed);
        if let Some((rpc, group)) = watch {
            self.prepare_relay(rpc, (group, name), &mut request, via, &in_flight);
        }
        let is_relayed = watch.is_some() && group.is_some();
        if !is_relayed {
            forwarding::write_origin_headers(request.headers_mut(), name, via);
            forwarding::write_hop(request.headers_mut(), hop);
            if let Some(voucher) = request.extensions_mut().remove() {
                forwarding::write_voucher(request.headers_mut(), &voucher);
            }
        }

        let leaving = rpc
            .zip(group)
            .and_then(|(rpc, group)| self.end_of_renewals(rpc, group, host, &request));
        let ending = either(self.end_of_forwarded_call(request.uri().path(), is_rpc), leaving);
        let timeout = headers::timeout(request.headers());
        let expiry = timeout.map(|timeout| node.sleep_until(node.now() + timeout));
        let deadline = Deadline::of(request.headers(), self).filter(|_| watch.is_some());
        let held = watch.map(|_| in_flight.clone());

        let front = self.clone();
        let response = async move {
            if let Some(group) = group.filter(|group| !front.node().is_served_by(*group, host)) {
                match front.admit_unserved(group, Outage::CutOff, rpc, request, &in_flight).await {
                    Ok(admitted) => request = admitted,
                    Err(status) => return status.into_http(),
                }
            }

            if is_relayed {
                return relay::serve(request, front.message_bytes_max()).await;
            }
            // Without a relay, the stream would never come back once this member has recovered.
            if watch.is_some() {
                request = match relay::serve_if_confirmed(request, front.message_bytes_max()).await
                {
                    ControlFlow::Break(response) => return response,
                    ControlFlow::Continue(request) => request,
                };
            }

            let channel = front.0.setup.relay.to(front.node(), host);
            forwarding::forward(channel, request, is_rpc, in_flight).await
        };

        // The host enforces the client's deadline too, but it may be unreachable.
        let response = async move {
            let Some(expiry) = expiry else { return response.await };
            biased_select! {
                () = expiry => refusal(is_rpc, &deadline::exceeded()),
                response = response => response,
            }
        };
        let response = match ending {
            Some(ending) => ResponseFuture::of(end_on(ending, is_rpc, response)),
            None => ResponseFuture::of(response),
        };
        ResponseFuture { deadline, in_flight: held, ..response }
    }

    /// Gives a watch request what `relay::serve` needs.
    fn prepare_relay(
        &self,
        rpc: &'static Rpc,
        (group, name): (GroupId, &str),
        request: &mut Request<Body>,
        via: &ConnectionInfo,
        in_flight: &InFlight,
    ) {
        if let Some(user) = certificate_in(Some(name), via) {
            request.extensions_mut().insert(user);
        }

        let destination = Arc::new(Destination {
            node: self.node().clone(),
            group,
            keyspace: Some(name.to_string()),
            relay: self.0.setup.relay.clone(),
        });
        let detour =
            Detour::new(destination, rpc, request).for_stream(self.loopback(), Some(in_flight));
        request.extensions_mut().insert(detour);
    }

    /// Returns when a keep-alive stream to `host` should end, if its client reopens it at no cost.
    fn end_of_renewals(
        &self,
        rpc: &'static Rpc,
        group: GroupId,
        host: NodeId,
        request: &Request<Body>,
    ) -> Option<Ending> {
        if rpc.method() != "LeaseKeepAlive" || !is_repeated_elsewhere(rpc, request.headers()) {
            return None;
        }

        let node = self.node().clone();
        Some(Box::pin(async move {
            // A renewal can wait for an ordinary election.
            node.sleep_until(node.now() + node.election_timeout()).await;
            while node.is_served_by(group, host) || !node.may_be_served_elsewhere(group) {
                node.sleep_until(node.now() + node.election_timeout() / 2).await;
            }
            redirect::refusal(rpc, Outage::CutOff.reason())
        }))
    }

    /// Returns how this member's stop ends a forwarded call, unless the call ends by itself. The host
    /// knows nothing of that stop.
    fn end_of_forwarded_call(&self, path: &str, is_grpc: bool) -> Option<Ending> {
        let index = if is_grpc { rpc_table::find(path) } else { gateway::rpc_of(path) };
        let rpc = &RPCS[index?];
        if rpc.is_subscription() {
            return Some(ending_with(ApiError::Stopped, self.0.node.stream_must_end()));
        }
        if !rpc.is_open_ended() {
            return None;
        }

        // The host deletes a waiter's key when it notices the end of the call, which nobody confirms.
        let error = if rpc.waits_for_turn() { ApiError::Timeout } else { ApiError::Stopped };
        let node = self.0.node.clone();
        Some(ending_with(error, async move { node.calls_overdue().await }))
    }
}
