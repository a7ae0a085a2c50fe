//! Takes a call to another member while this one cannot serve it, or has no replica of its keyspace.
//!
//! The other member checks the caller's rights against its own, newer state. It may have forgotten a token
//! that was only ever used here, so this member vouches for the logins that it knows.

use super::forwarding::{self, Hop, Relay, RelayChannel};
use crate::api::admission::authentication::{CertificateName, Credentials};
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::admission::redirect::{is_repeated_elsewhere, refusal};
use crate::api::admission::require_leader::{is_go_client, needs_leader};
use crate::api::connection::server::ConnectionInfo;
use crate::api::rpc_table::Rpc;
use crate::member::clients::Source;
use crate::member::logins::Voucher;
use crate::member::{NodeHandle, Outage};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use quorate_engine::io::BoxFuture;
use quorate_engine::runtime::readiness::Cause;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{GroupId, NodeId};
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;

/// The keyspace that a detour leads to.
pub(crate) struct Destination {
    /// The keyspace's handle, or the default keyspace's if this member has no replica.
    pub node: NodeHandle,
    pub group: GroupId,
    /// `None` for the default keyspace.
    pub keyspace: Option<String>,
    pub relay: Arc<Relay>,
}

/// What another member needs to know of a call, apart from its messages. For the services of streams, this
/// is an extension of the request.
#[derive(Clone)]
pub(crate) struct Detour {
    destination: Arc<Destination>,
    rpc: &'static Rpc,
    metadata: Vec<(HeaderName, HeaderValue)>,
    /// The user that the client's certificate names.
    certificate: Option<CertificateName>,
    source: Option<Source>,
    /// The channel to this member's own services, for a stream that may come back.
    loopback: Option<RelayChannel>,
    /// The call's connection, if its client would reopen the stream at another endpoint.
    movable: Option<InFlight>,
    /// A stream that has opened during an outage has nowhere else to go.
    has_been_served: bool,
    /// Whether the other member would answer from its own state, without asking a quorum.
    may_be_stale: bool,
}

/// Returns whether a service may look at this header.
fn is_metadata(name: &HeaderName) -> bool {
    let name = name.as_str();
    matches!(name, "token" | "authorization" | "hasleader" | "client-api-version")
        || name.starts_with("quorate-")
}

impl Detour {
    pub fn new<B>(
        destination: Arc<Destination>,
        rpc: &'static Rpc,
        request: &Request<B>,
    ) -> Detour {
        let metadata = request.headers().iter().filter(|(name, _)| is_metadata(name));
        Detour {
            destination,
            rpc,
            metadata: metadata.map(|(name, value)| (name.clone(), value.clone())).collect(),
            certificate: request.extensions().get().cloned(),
            source: None,
            loopback: None,
            movable: None,
            has_been_served: false,
            may_be_stale: matches!(rpc.method(), "Watch" | "Observe" | "Leader"),
        }
    }

    /// Makes the other member attribute the call to the client that has sent it.
    pub fn of_client(mut self, in_flight: Option<&InFlight>) -> Detour {
        self.source = in_flight.and_then(InFlight::source).cloned();
        self
    }

    /// Records what the call's first message says about its consistency.
    pub fn serializable(mut self, is_serializable: bool) -> Detour {
        self.may_be_stale |= is_serializable;
        self
    }

    /// Prepares the detour for a stream, which can move more than once.
    pub fn for_stream(mut self, loopback: RelayChannel, in_flight: Option<&InFlight>) -> Detour {
        let is_movable = is_repeated_elsewhere(self.rpc, &self.headers());
        self.movable = in_flight.filter(|it| is_movable && it.refusals().is_some()).cloned();
        self.loopback = Some(loopback);
        self.has_been_served = self.outage().is_none();
        self.of_client(in_flight)
    }

    pub fn node(&self) -> &NodeHandle {
        &self.destination.node
    }

    pub fn group(&self) -> GroupId {
        self.destination.group
    }

    fn headers(&self) -> HeaderMap {
        self.metadata.iter().cloned().collect()
    }

    pub fn needs_leader(&self) -> bool {
        needs_leader(&self.headers())
    }

    pub fn is_from_go_client(&self) -> bool {
        is_go_client(&self.headers())
    }

    /// Returns this member's replica, unless it has none that serves, or that one is evicted.
    pub fn replica(&self) -> Option<NodeHandle> {
        self.node().of_group(self.group()).filter(|replica| !replica.is_closed())
    }

    /// Returns why neither this member nor the keyspace's host can serve the call.
    fn outage(&self) -> Option<Outage> {
        match self.node().host_of(self.group()) {
            Some(host) => (!self.node().is_served_by(self.group(), host)).then_some(Outage::CutOff),
            None => self.replica()?.lasting_outage(),
        }
    }

    /// Returns the member that should serve the call instead of this one's replica, if any.
    pub fn substitute(&self) -> Option<NodeId> {
        let node = self.node();
        if node.group() == self.group() {
            return node.lasting_outage().and_then(|_| node.substitute());
        }

        let replica = self.replica()?;
        replica.lasting_outage().and_then(|_| replica.substitute())
    }

    /// Resolves with the `substitute` once there is one.
    pub async fn until_needed(&self) -> NodeId {
        loop {
            self.pause().await;
            if let Some(host) = self.substitute() {
                return host;
            }
        }
    }

    /// Resolves once a call that can be repeated should no longer wait for `host`. The tunnel would take
    /// several election timeouts to notice a silent member, and never notices one that has ceased to serve.
    pub async fn until_failed(&self, host: NodeId) {
        let node = self.node();
        loop {
            self.pause().await;

            // A member that hears of a waiter's departure deletes its key, and with it its place in line.
            let is_worth_waiting = match self.rpc.waits_for_turn() {
                true => node.is_heard(host),
                false => node.is_served_by(self.group(), host),
            };
            if !is_worth_waiting {
                return;
            }
        }
    }

    /// Waits for as long as a call goes without a look at its member's state.
    pub fn pause(&self) -> BoxFuture<()> {
        let node = self.node();
        node.sleep_until(node.now() + node.election_timeout() / 2)
    }

    /// Returns the error with which a stream should end now, so that its client tries another endpoint.
    /// Call this after each `pause`.
    pub fn reason_to_leave(&mut self) -> Option<Status> {
        let refusals = self.movable.as_ref()?.refusals()?;
        let Some(outage) = self.outage() else {
            self.has_been_served = true;
            return None;
        };

        let node = self.node();
        let must_leave = self.has_been_served
            && self.substitute().is_none()
            && node.may_be_served_elsewhere(self.group())
            && !refusals.has_respite(node.now());
        if !must_leave {
            return None;
        }

        let credentials = Credentials::of(&self.headers(), &Default::default());
        refusals.note_stream_sent_away(self.group(), credentials);
        Some(refusal(self.rpc, outage.reason()))
    }

    /// Resolves with the `reason_to_leave` once there is one.
    pub async fn until_left(mut self) -> Status {
        loop {
            self.pause().await;
            if let Some(status) = self.reason_to_leave() {
                return status;
            }
        }
    }

    /// After a crash, this member does not know what it has served, so any other may be behind that.
    fn may_go_back_in_time(&self) -> bool {
        let cause = self.replica().and_then(|replica| replica.catching_up()).map(|it| it.cause);
        let may_read = matches!(self.rpc.method(), "Range" | "RangeStream" | "Txn");
        cause == Some(Cause::UncleanShutdown) && (self.may_be_stale || may_read)
    }

    /// Returns a channel to `member`, which may be this one, whose requests carry the client's metadata.
    /// `accepted` stands for a login that a member has accepted for this call earlier.
    pub fn channel(&self, member: NodeId, accepted: Option<Voucher>) -> RelayChannel {
        let Destination { node, keyspace, relay, .. } = &*self.destination;

        // The other member expects the name as a client's certificate has it.
        let certificate = self.certificate.as_ref().map(|user| match keyspace {
            Some(keyspace) => CertificateName(format!("{}@{keyspace}", user.0)),
            None => user.clone(),
        });
        // This lists the connection under the keyspace here too.
        let source = self.source.clone().inspect(|source| _ = source.client(self.group(), ""));

        let via = ConnectionInfo { certificate, source, ..ConnectionInfo::default() };
        let mut headers = self.headers();
        let keyspace = keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE);
        forwarding::write_origin_headers(&mut headers, keyspace, &via);
        forwarding::write_hop(&mut headers, Hop::Detour);
        if self.may_go_back_in_time() {
            forwarding::write_barrier(&mut headers);
        } else if let Some(replica) = self.replica().filter(|_| self.may_be_stale) {
            forwarding::write_served(&mut headers, replica.served());
        }

        let credentials = Credentials::of(&headers, &Default::default());
        let known = self.replica().and_then(|replica| credentials.known_login(&replica));
        if let Some(voucher) = known.and_then(|login| login.voucher()).or(accepted) {
            forwarding::write_voucher(&mut headers, &voucher);
        }

        let channel = match &self.loopback {
            Some(loopback) if member == node.member_id() => loopback.clone(),
            _ => relay.to(node, member),
        };
        RelayChannel::from_fn(move |mut request: Request<Body>| {
            request.headers_mut().extend(headers.clone());
            channel.clone().call(request)
        })
    }

    /// Returns a request for the call's RPC with this body, for a `channel`.
    pub fn request(&self, body: Body) -> Request<Body> {
        let request = Request::post(self.rpc.path)
            .header(http::header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
        request.body(body).expect("a path of the table")
    }
}
