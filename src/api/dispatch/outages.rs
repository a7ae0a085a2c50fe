//! Decides where a call is served while this member has an `Outage`. In order of preference:
//!
//! 1. At a member that says it can serve, through a tunnel. That works for every client.
//! 2. At another of the client's endpoints, if some member may be serving and the client would go there.
//! 3. Here, where the call waits.

use super::Services;
use super::peeked::Peeked;
use super::provisional::Provisional;
use crate::api::admission::authentication::Credentials;
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::admission::redirect::{
    call_key, is_patient_write, is_repeated_elsewhere, refusal, reword_unsent_write, unsent_write,
};
use crate::api::admission::require_leader::{has_given_up_on_leader, is_go_client, needs_leader};
use crate::api::errors::{is_catching_up, is_no_leader, is_timeout};
use crate::api::relay_channels::{Tracker, is_withheld};
use crate::api::routing::detour::Detour;
use crate::api::routing::forwarding::{self, Hop};
use crate::api::rpc_table::{Kind, Rpc};
use crate::api::services::watch::relay;
use crate::member::NodeHandle;
use http_body::Body as _;
use quorate_engine::io::{biased_select, until};
use quorate_kv::types::{ApiError, GroupId, NodeId};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::{Request, Response};

/// Returns whether the call can go to another member, although it has arrived here.
pub(super) fn may_detour<B>(rpc: &Rpc, request: &Request<B>) -> bool {
    rpc.is_for_any_member() && request.extensions().get() != Some(&Hop::Detour)
}

/// Fails with an error after which the client tries its next endpoint, if it would and that may help.
/// `reason` says why this member cannot serve the group.
pub(super) async fn send_away(
    (node, group): (&NodeHandle, GroupId),
    (rpc, request, peeked): (&Rpc, &mut Request<Body>, &Peeked),
    in_flight: Option<&InFlight>,
    reason: &str,
) -> Result<(), Status> {
    let Some(refusals) = in_flight.and_then(InFlight::refusals) else { return Ok(()) };
    let headers = request.headers();
    if !is_repeated_elsewhere(rpc, headers) || !node.may_be_served_elsewhere(group) {
        return Ok(());
    }

    let key = call_key(rpc, headers, &peeked.beginning, node.now());
    if !refusals.spend_attempt(key, node.now()) {
        return Ok(());
    }

    // `KeepAliveOnce` gives up with `EOF` if its stream ends before it has sent the request.
    if rpc.method() == "LeaseKeepAlive" {
        let request_arrives = poll_fn(|cx| Pin::new(request.body_mut()).poll_frame(cx));
        until(&**node.clock(), node.now() + node.election_timeout() / 5, request_arrives).await;
    }
    Err(refusal(rpc, reason))
}

impl Services {
    pub(super) async fn call_during_outage(
        self: Arc<Services>,
        rpc: &'static Rpc,
        request: Request<Body>,
        in_flight: Option<InFlight>,
    ) -> Result<Response<Body>, Status> {
        let node = &self.node.clone();
        let (mut request, peeked) = Peeked::from(rpc, request).await?;
        let mut deadline = node.now() + node.request_timeout();

        let credentials = Credentials::of(request.headers(), request.extensions());
        let needs_quorum = !peeked.is_serializable() || credentials.are_ahead_of(node);
        if needs_quorum {
            node.outwait_brief_outage().await;
        }

        // The keyspace of a provisional request may turn out to be another.
        let is_forwardable =
            !peeked.is_health_probe() && request.extensions().get::<Provisional>().is_none();
        let outage = node.lasting_outage();
        let substitute = match (outage, is_forwardable) {
            (Some(_), true) if needs_quorum => node.substitute(),
            (Some(_), true) => node.substitute().or_else(|| node.source_of_relayed()),
            _ => None,
        };

        if let Some(host) = substitute {
            if rpc.kind == Kind::BidiStream {
                return Ok(self.open_stream_elsewhere(rpc, request, in_flight).await);
            }
            if let Some(response) =
                self.forward(host, rpc, &mut request, &peeked, in_flight.as_ref()).await?
            {
                return Ok(response);
            }
        } else if let Some(outage) = outage.filter(|_| needs_quorum && !peeked.is_health_probe()) {
            // A client that requires a leader must learn in the end that there is none.
            let is_told = needs_leader(request.headers())
                && rpc.method() == "LeaseKeepAlive"
                && has_given_up_on_leader(node);
            if !is_told {
                let call = (rpc, &mut request, &peeked);
                send_away((node, node.group()), call, in_flight.as_ref(), outage.reason()).await?;
            }
        }

        // A write that waited in the core could be proposed with no time left, and so have an unknown outcome.
        if is_patient_write(rpc, request.headers()) {
            if !node.outwait_leaderlessness(deadline).await {
                return Err(unsent_write());
            }
            let response = self.call_here_or_repeat(rpc, request, peeked, in_flight).await;
            return Ok(reword_unsent_write(response));
        }

        // The Go client repeats a read often enough by itself.
        let headers = request.headers();
        let is_plain_read =
            rpc.method() == "Range" && !is_go_client(headers) && !needs_leader(headers);
        if is_plain_read && needs_quorum && is_forwardable && !node.has_leader() {
            let round = self.read_rounds.join(node.now(), node.request_timeout());
            if round > node.now() {
                deadline = round + node.request_timeout();
                let detour = Detour::new(self.destination.clone(), rpc, &request);
                biased_select! {
                    _ = node.outwait_leaderlessness(round) => {},
                    _ = detour.until_needed() => {},
                }
            }
        }

        let has_deadline = needs_quorum && rpc.service() == "etcdserverpb.KV";
        let call = self.call_here_or_repeat(rpc, request, peeked, in_flight);

        // The wait for an election counts towards the request's time. With a leader, a read may be long.
        let is_late = async {
            node.sleep_until(deadline + node.election_timeout() / 20).await;
            if node.has_leader() {
                std::future::pending().await
            }
        };
        biased_select! {
            response = call => Ok(response),
            () = is_late, if has_deadline => Err(ApiError::Timeout.into()),
        }
    }

    /// A tunnel would be as lossy as the link to the leader, so only the client can avoid that.
    pub(super) async fn call_over_lossy_link(
        self: Arc<Services>,
        rpc: &'static Rpc,
        request: Request<Body>,
        in_flight: Option<InFlight>,
    ) -> Result<Response<Body>, Status> {
        let node = &self.node;
        let (mut request, peeked) = Peeked::from(rpc, request).await?;

        let refusals = in_flight.as_ref().and_then(InFlight::refusals);
        let is_delayed = rpc.kind == Kind::Unary && !peeked.is_serializable();
        if is_delayed
            && !peeked.is_health_probe()
            && refusals.is_some_and(|it| !it.tolerates_slowness())
        {
            let reason = "its link to the leader loses messages";
            let call = (rpc, &mut request, &peeked);
            send_away((node, node.group()), call, in_flight.as_ref(), reason).await?;
        }
        Ok(self.call_here_or_repeat(rpc, request, peeked, in_flight).await)
    }

    /// Serves a call for which `Rpc::may_be_repeatable` holds, while there is no outage yet.
    pub(super) async fn call_repeatable(
        self: Arc<Services>,
        rpc: &'static Rpc,
        request: Request<Body>,
        in_flight: Option<InFlight>,
    ) -> Result<Response<Body>, Status> {
        let (request, peeked) = Peeked::from(rpc, request).await?;
        Ok(self.call_here_or_repeat(rpc, request, peeked, in_flight).await)
    }

    /// Serves the call here. If it still waits when another member takes over, it is repeated there, and
    /// the first answer counts.
    async fn call_here_or_repeat(
        self: Arc<Services>,
        rpc: &'static Rpc,
        request: Request<Body>,
        peeked: Peeked,
        in_flight: Option<InFlight>,
    ) -> Response<Body> {
        let is_provisional = request.extensions().get::<Provisional>().is_some();
        let detour = (rpc.may_be_repeatable() && !is_provisional).then(|| {
            Detour::new(self.destination.clone(), rpc, &request).of_client(in_flight.as_ref())
        });
        let here = self.call_here(rpc, request, in_flight);
        let Some(detour) = detour else { return here.await };

        let is_repeated = AtomicBool::new(false);
        let elsewhere = async {
            loop {
                let host = detour.until_needed().await;
                let Some(body) = peeked.body().filter(|_| peeked.is_repeatable()) else {
                    return std::future::pending().await;
                };

                is_repeated.store(true, Ordering::Relaxed);
                let repetition = detour.clone().serializable(peeked.is_serializable());
                let call = repetition.channel(host, None).call(repetition.request(body));
                let response = biased_select! {
                    response = call => response,
                    () = detour.until_failed(host) => continue,
                };
                if let Some(response) = response.ok().filter(|it| !is_unavailable(it)) {
                    return forwarding::accept(detour.node(), host, response);
                }
            }
        };
        biased_select! {
            response = here => match is_repeated.load(Ordering::Relaxed) {
                true => without_promise_of_withdrawal(rpc, response),
                false => response,
            },
            response = elsewhere => response,
        }
    }

    /// Passes the call on to `host`. Returns `None` if that has failed, and `request` can be served here.
    async fn forward(
        &self,
        host: NodeId,
        rpc: &'static Rpc,
        request: &mut Request<Body>,
        peeked: &Peeked,
        in_flight: Option<&InFlight>,
    ) -> Result<Option<Response<Body>>, Status> {
        let detour = Detour::new(self.destination.clone(), rpc, request)
            .of_client(in_flight)
            .serializable(peeked.is_serializable());
        let copy = peeked.body();
        let is_kept = copy.is_some();

        let tracker = Tracker::default();
        let body = copy.unwrap_or_else(|| std::mem::take(request.body_mut()));
        let mut forwarded = detour.request(tracker.track(body));
        for name in ["grpc-encoding", "grpc-accept-encoding", "grpc-timeout", "traceparent"] {
            if let Some(value) = request.headers().get(name) {
                forwarded.headers_mut().insert(name, value.clone());
            }
        }

        // A write can come back too, as long as it still waits for its tunnel to open.
        let is_given_up = async {
            detour.until_failed(host).await;
            if !peeked.is_repeatable() && !tracker.withhold() {
                std::future::pending().await
            }
        };

        let call = detour.channel(host, None).call(forwarded);
        let outcome = biased_select! {
            outcome = call => outcome,
            () = is_given_up, if is_kept => return Ok(None),
        };

        match outcome {
            Ok(response) if is_kept && is_not_ready(&response) => Ok(None),
            Ok(response) => Ok(Some(forwarding::accept(&self.node, host, response))),
            Err(status) if is_kept && (is_withheld(&status) || peeked.is_repeatable()) => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Opens a stream that begins at another member, and comes back when this one can serve it.
    async fn open_stream_elsewhere(
        self: Arc<Services>,
        rpc: &'static Rpc,
        request: Request<Body>,
        in_flight: Option<InFlight>,
    ) -> Response<Body> {
        match rpc.method() {
            "Watch" => relay::serve(request, self.message_bytes_max).await,
            _ => self.authenticate_and_call(rpc, request, in_flight).await,
        }
    }
}

/// `server stopped` promises that a waiter's key is gone, but the call's repetition may have kept it.
fn without_promise_of_withdrawal(rpc: &Rpc, response: Response<Body>) -> Response<Body> {
    let stopped = Status::from(ApiError::Stopped);
    let status = Status::from_header_map(response.headers());
    match status.filter(|it| it.message() == stopped.message()) {
        Some(status) if matches!(rpc.method(), "Lock" | "Campaign") => {
            Status::new(status.code(), Status::from(ApiError::Timeout).message()).into_http()
        }
        _ => response,
    }
}

/// Returns whether the other member has restarted or is behind this one, and has not begun the call.
fn is_not_ready(response: &Response<Body>) -> bool {
    Status::from_header_map(response.headers()).is_some_and(|it| is_catching_up(&it))
}

/// Like etcd's, the Lock and Election services give their timeouts the code UNKNOWN.
fn is_unavailable(response: &Response<Body>) -> bool {
    Status::from_header_map(response.headers()).is_some_and(|it| {
        it.code() == tonic::Code::Unavailable || is_timeout(&it) || is_no_leader(&it)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::rpc_table::RPCS;

    #[test]
    fn a_repeated_lock_call_does_not_promise_that_its_key_is_gone() {
        let error_of = |method: &str| {
            let rpc = RPCS.iter().find(|rpc| rpc.method() == method).unwrap();
            let response = Status::from(ApiError::Stopped).into_http();
            Status::from_header_map(without_promise_of_withdrawal(rpc, response).headers()).unwrap()
        };

        assert!(is_timeout(&error_of("Lock")) && is_timeout(&error_of("Campaign")));
        assert_eq!(error_of("Range").message(), "etcdserver: server stopped");
    }
}
