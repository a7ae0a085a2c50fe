//! Sends a client to its other endpoints while this member has an `Outage`.
//!
//! etcd's Go client spreads its calls over all endpoints, and repeats one that is refused in the right
//! words. Other clients stay with the endpoint that they have, so a refusal would only fail their calls.
//!
//! The member cannot know whether the others do better, or whether the client has them. A call that keeps
//! coming back shows that it has nowhere else to go. It then waits between its attempts, so that they last
//! for a request timeout, and ends as it would have without the refusals.

use super::attempts::History;
use super::authentication::Credentials;
use super::in_flight_limits::InFlight;
use super::require_leader::{is_go_client, needs_leader};
use crate::api::errors;
use crate::api::rpc_table::{Kind, Rpc};
use crate::member::{NodeHandle, Outage};
use bytes::Bytes;
use http_body::{Body as _, Frame};
use prost::Message as _;
use quorate_engine::io::{BoxFuture, Mono, until};
use quorate_etcd_api::grpc::headers;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::request_op::Request as Operation;
use quorate_kv::types::{ApiError, NodeId};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request};

/// The only kind of error after which the client repeats a write. It promises that nothing was proposed.
const NOT_PROCESSED: &str = "there is no connection available";
/// This many attempts are refused at once. With three endpoints, one call in 6,561 needs more.
const QUICK_REFUSALS: u32 = 8;
/// A later attempt waits for at most this fraction of the request timeout, because it may be a new call
/// that only looks alike. The client gives up after 100 attempts, which must outlast that timeout.
const WAITS_PER_TIMEOUT: u32 = 64;
/// A client with other endpoints would hardly ever have come back this often.
const TELLING_REFUSALS: u32 = 16;
/// Deadlines are compared only this exactly, because each attempt takes its own time to arrive.
const DEADLINE_PRECISION_NS: u64 = 100_000_000;

/// Returns whether the call may need a quorum, and its client would repeat it at another endpoint.
pub(crate) fn can_redirect(rpc: &Rpc, headers: &HeaderMap) -> bool {
    // The other maintenance calls are about the member that gets them.
    let is_for_any_member = rpc.uses_keys()
        || matches!(rpc.service(), "etcdserverpb.Auth" | "etcdserverpb.Cluster")
        || matches!(rpc.method(), "Alarm" | "Downgrade");
    is_for_any_member && is_go_client(headers)
}

/// Where this member would take a call.
#[derive(Clone)]
pub(crate) struct Route {
    pub node: NodeHandle,
    /// The member to which it is forwarded, if any.
    pub host: Option<NodeId>,
}

impl Route {
    pub fn outage(&self) -> Option<Outage> {
        match self.host {
            Some(host) => self.node.outage_towards(host),
            None => self.node.outage(),
        }
    }

    /// Waits until there is no outage, or until `deadline`. Returns the outage that remains.
    async fn outage_at(&self, deadline: Mono) -> Option<Outage> {
        let (node, began) = (&self.node, self.node.now());
        while self.outage().is_some() && node.now() < deadline && !node.is_draining() {
            let pause = Duration::from_millis(1) + node.now().since(began) / 8;
            node.sleep_until(deadline.min(node.now() + pause)).await;
        }
        self.outage()
    }

    /// Like `outage`, but first waits for the end of an ordinary election or start.
    async fn lasting_outage(&self) -> Option<Outage> {
        let node = &self.node;
        match self.outage()? {
            Outage::NoLeader => _ = node.finds_leader().await,
            Outage::CatchingUp => {
                let deadline = node.now() + node.election_timeout() / 10;
                until(&**node.clock(), deadline, node.wait_current()).await;
            }
            Outage::CutOff | Outage::Disk => {}
        }
        self.outage()
    }

    /// Returns a future that resolves with a refusal once a stream that opens now should move.
    ///
    /// A stream is admitted during an outage only if it has nowhere else to go. It then has an election
    /// timeout, in which a watch can read the history.
    pub fn stream_must_move(self, rpc: &'static Rpc) -> BoxFuture<Status> {
        Box::pin(async move {
            let node = &self.node;
            node.sleep_until(node.now() + node.election_timeout()).await;
            loop {
                if let Some(outage) = self.lasting_outage().await {
                    return refusal(rpc, outage);
                }
                node.sleep_until(node.now() + node.election_timeout() / 2).await;
            }
        })
    }

    /// Refuses a call for which `can_redirect` holds, or returns it if it is to be served here after all.
    pub async fn admit(
        &self,
        rpc: &Rpc,
        request: Request<Body>,
        in_flight: &InFlight,
    ) -> Result<Request<Body>, Status> {
        let node = &self.node;
        let deadline = headers::timeout(request.headers()).map(|timeout| node.now() + timeout);
        let (request, beginning) = match rpc.kind {
            Kind::BidiStream => (request, Bytes::new()),
            _ => peek(request).await?,
        };
        let credentials = Credentials::of(request.headers(), request.extensions());
        let is_local = is_serializable(rpc, &beginning) && !credentials.are_ahead_of(node);
        if is_local || self.lasting_outage().await.is_none() {
            return Ok(request);
        }

        let attempt = in_flight.attempts().begin(key(rpc, &beginning, deadline), node.now());
        let requires_leader = needs_leader(request.headers());
        let outage = match self.next_step(rpc, requires_leader, attempt.history) {
            Step::Admit => None,
            Step::RefuseAt(at) => self.outage_at(at).await,
            Step::TimeOut => {
                let why = node.catching_up().filter(|_| self.host.is_none());
                return Err(why.map_or(ApiError::Timeout.into(), |why| errors::catching_up(&why)));
            }
        };

        let Some(outage) = outage else { return Ok(request) };
        attempt.refuse(node.now());
        Err(refusal(rpc, outage))
    }

    fn next_step(&self, rpc: &Rpc, requires_leader: bool, history: History) -> Step {
        let (node, now) = (&self.node, self.node.now());
        let age = now.since(history.began);
        let has_no_other_endpoint = history.refusals >= TELLING_REFUSALS;

        // A stream that requires a leader ends for good without one, so it first outwaits an election.
        if rpc.kind == Kind::BidiStream {
            let has_waited = !requires_leader || age >= 2 * node.election_timeout();
            return if has_no_other_endpoint && has_waited {
                Step::Admit
            } else {
                Step::RefuseAt(now)
            };
        }
        if requires_leader && self.outage() == Some(Outage::NoLeader) {
            return if has_no_other_endpoint { Step::Admit } else { Step::RefuseAt(now) };
        }

        if history.refusals < QUICK_REFUSALS {
            Step::RefuseAt(now)
        } else if age < node.request_timeout() {
            Step::RefuseAt(now + age.min(node.request_timeout() / WAITS_PER_TIMEOUT))
        } else {
            Step::TimeOut
        }
    }
}

enum Step {
    Admit,
    /// Refuse the attempt, unless the outage ends before this time.
    RefuseAt(Mono),
    TimeOut,
}

/// Returns an error after which the client repeats the call, and which says why if it can.
fn refusal(rpc: &Rpc, outage: Outage) -> Status {
    let is_repeatable =
        rpc.service() == "etcdserverpb.Lease" || rpc.kind != Kind::Unary || rpc.method() == "Range";
    if !is_repeatable {
        return Status::unavailable(NOT_PROCESSED);
    }

    let reason = match outage {
        // The client would give a stream up.
        Outage::NoLeader if rpc.kind != Kind::BidiStream => return ApiError::NoLeader.into(),
        Outage::NoLeader => "it has no leader",
        Outage::CutOff => "it is cut off from other members",
        Outage::CatchingUp => "it is catching up",
        Outage::Disk => "its disk does not keep up",
    };
    Status::unavailable(format!("quorate: this member is out of service, because {reason}"))
}

fn key(rpc: &Rpc, beginning: &[u8], deadline: Option<Mono>) -> u64 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(rpc.path.as_bytes());
    hasher.update(beginning);

    let deadline = deadline.map_or(0, |at| at.0 / DEADLINE_PRECISION_NS);
    deadline << 32 | u64::from(hasher.finalize())
}

/// Returns whether `beginning` is a whole request that a member serves without a quorum.
fn is_serializable(rpc: &Rpc, beginning: &Bytes) -> bool {
    let Some((&[0, a, b, c, d], message)) = beginning.split_first_chunk() else { return false };
    if u32::from_be_bytes([a, b, c, d]) as usize != message.len() {
        return false;
    }

    let is_stale_read = |operation: &pb::RequestOp| matches!(&operation.request, Some(Operation::RequestRange(range)) if range.serializable);
    match rpc.method() {
        "Range" | "RangeStream" => {
            pb::RangeRequest::decode(message).is_ok_and(|it| it.serializable)
        }
        "Txn" => pb::TxnRequest::decode(message)
            .is_ok_and(|txn| txn.success.iter().chain(&txn.failure).all(is_stale_read)),
        "LeaseLeases" => true,
        "MemberList" => pb::MemberListRequest::decode(message).is_ok_and(|it| !it.linearizable),
        _ => false,
    }
}

/// Returns the request unchanged, and its first frame. That is all of it, unless it is large.
async fn peek(request: Request<Body>) -> Result<(Request<Body>, Bytes), Status> {
    let (head, mut rest) = request.into_parts();
    let first = poll_fn(|cx| Pin::new(&mut rest).poll_frame(cx)).await.transpose()?;

    let beginning = first.as_ref().and_then(Frame::data_ref).cloned().unwrap_or_default();
    Ok((Request::from_parts(head, Body::new(PeekedBody { first, rest })), beginning))
}

struct PeekedBody {
    first: Option<Frame<Bytes>>,
    rest: Body,
}

impl http_body::Body for PeekedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.first.take() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }
}
