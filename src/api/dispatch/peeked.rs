//! Looks at a call's request before its service does.

use crate::api::health_checks::is_health_probe;
use crate::api::rpc_table::{Kind, Rpc};
use bytes::Bytes;
use http_body::{Body as _, Frame};
use quorate_etcd_api::grpc::framing::{PREFIX_BYTES, Prefix};
use quorate_etcd_api::proto::etcdserverpb::request_op::Request as Operation;
use quorate_etcd_api::proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

/// No further frame is read once this much of a request has arrived.
const PEEKED_BYTES_MAX: usize = 4 << 10;

/// The beginning of a request's body. That is all of it, unless it is large or a stream.
pub(super) struct Peeked {
    rpc: &'static Rpc,
    pub beginning: Bytes,
}

impl Peeked {
    /// Returns `request` unchanged, and its beginning.
    pub async fn from(
        rpc: &'static Rpc,
        request: Request<Body>,
    ) -> Result<(Request<Body>, Peeked), Status> {
        let mut peeked = Peeked { rpc, beginning: Bytes::new() };
        if rpc.kind == Kind::BidiStream {
            return Ok((request, peeked));
        }

        let (head, mut rest) = request.into_parts();
        while !peeked.is_whole() && peeked.beginning.len() < PEEKED_BYTES_MAX {
            let frame = poll_fn(|cx| Pin::new(&mut rest).poll_frame(cx)).await.transpose()?;
            let Some(data) = frame.and_then(|frame| frame.into_data().ok()) else {
                rest = Body::empty();
                break;
            };

            // A copy does not pin the connection's read buffer while the call waits.
            peeked.beginning = [&peeked.beginning[..], &data[..]].concat().into();
        }

        let body = Body::new(PeekedBody { first: peeked.beginning.clone(), rest });
        Ok((Request::from_parts(head, body), peeked))
    }

    /// Returns the prefix of the request's message, if the whole message has arrived.
    fn prefix_if_whole(&self) -> Option<Prefix> {
        let prefix = Prefix::decode(&self.beginning)?;
        (prefix.message_bytes <= self.beginning.len() - PREFIX_BYTES).then_some(prefix)
    }

    fn is_whole(&self) -> bool {
        self.prefix_if_whole().is_some()
    }

    fn is_whole_and_plain(&self) -> bool {
        self.prefix_if_whole().is_some_and(|prefix| !prefix.is_compressed)
    }

    /// Returns the request's message, if that is whole and not compressed.
    fn message<M: prost::Message + Default>(&self) -> Option<M> {
        if !self.is_whole_and_plain() {
            return None;
        }
        M::decode(self.beginning.slice(PREFIX_BYTES..)).ok()
    }

    /// Returns a copy of the request's body, if all of it is known and it needs no header to be read.
    pub fn body(&self) -> Option<Body> {
        let first = self.beginning.clone();
        self.is_whole_and_plain().then(|| Body::new(PeekedBody { first, rest: Body::empty() }))
    }

    /// Returns whether a member serves the request without a quorum.
    pub fn is_serializable(&self) -> bool {
        let is_stale_read = |operation: &pb::RequestOp| match &operation.request {
            Some(Operation::RequestRange(range)) => range.serializable,
            _ => false,
        };

        match self.rpc.method() {
            "Range" | "RangeStream" => {
                self.message().is_some_and(|it: pb::RangeRequest| it.serializable)
            }
            "Txn" => self.message().is_some_and(|txn: pb::TxnRequest| {
                txn.success.iter().chain(&txn.failure).all(is_stale_read)
            }),
            "LeaseLeases" => true,
            "MemberList" => {
                self.message().is_some_and(|it: pb::MemberListRequest| !it.linearizable)
            }
            _ => false,
        }
    }

    /// Returns whether the request asks for the health of the member that gets it.
    pub fn is_health_probe(&self) -> bool {
        self.rpc.method() == "Range" && self.message().is_some_and(|it| is_health_probe(&it))
    }

    /// Returns whether the call may run at two members at once.
    pub fn is_repeatable(&self) -> bool {
        match self.rpc.method() {
            // Two calls with the same lease share one key. Without a lease, each would get its own.
            "Lock" => self.message().is_some_and(|it: v3lockpb::LockRequest| it.lease != 0),
            "Campaign" => {
                self.message().is_some_and(|it: v3electionpb::CampaignRequest| it.lease != 0)
            }
            _ => self.rpc.may_be_repeatable() && !self.is_health_probe(),
        }
    }
}

struct PeekedBody {
    first: Bytes,
    rest: Body,
}

impl http_body::Body for PeekedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.first.is_empty() {
            return Pin::new(&mut self.rest).poll_frame(cx);
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))))
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_empty() && self.rest.is_end_stream()
    }
}
