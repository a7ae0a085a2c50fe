//! The body of a unary gRPC call. Input: flags, and the body.

use crate::input::block_on;
use crate::server::body::body;
use bytes::Bytes;
use flate2::write::GzEncoder;
use http_body::Body as _;
use prost::Message as _;
use quorate::api::convert::txn_from_proto;
use quorate::api::grpc::server::{Incoming, received, sent};
use quorate::api::proto::etcdserverpb as pb;
use quorate::kv::codec::command::{decode_proposal, encode_proposal};
use quorate::kv::mvcc::check_txn;
use quorate::kv::types::Command;
use quorate::kv::types::command::Proposal;
use quorate_engine::types::RequestId;
use std::io::Write as _;
use std::pin::Pin;
use tonic::{Request, Response, Status};

const MESSAGE_BYTES_MAX: usize = 2 << 10;
const TXN_OPS_MAX: usize = 128;
/// The harness adds the message's prefix, so that its length is right.
const ADD_PREFIX: u8 = 1;
/// The request announces gzip. With `ADD_PREFIX`, the harness compresses it.
const GZIP: u8 = 2;

pub fn run(data: &[u8]) -> bool {
    let Some((flags, rest)) = data.split_first() else { return false };
    let is_gzip = flags & GZIP != 0;
    let mut bytes = rest.to_vec();
    if flags & ADD_PREFIX != 0 {
        if is_gzip {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            bytes = encoder.write_all(rest).and_then(|()| encoder.finish()).expect("no I/O");
        }
        let prefix = [u8::from(is_gzip)].into_iter().chain((bytes.len() as u32).to_be_bytes());
        bytes.splice(0..0, prefix);
    }
    // A body in one frame takes our fast path, and one in many frames goes through tonic.
    let whole = call(&bytes, usize::MAX, is_gzip);
    assert_eq!(call(&bytes, 1 + usize::from(flags >> 2), is_gzip), whole);
    whole.1 == "0"
}

/// Calls a method that echoes a transaction, and returns the response's body and status.
fn call(bytes: &[u8], frame_bytes: usize, is_gzip: bool) -> (Vec<u8>, String) {
    let mut request = http::Request::new(body(bytes, frame_bytes));
    if is_gzip {
        request.headers_mut().insert("grpc-encoding", http::HeaderValue::from_static("gzip"));
    }
    let incoming = Incoming { request, message_bytes_max: MESSAGE_BYTES_MAX };
    let response = block_on(incoming.unary(&|request| Box::pin(async { sent(echo(request)) })));
    let (head, mut body) = response.into_parts();
    let (mut data, mut headers) = (Vec::new(), head.headers);
    while let Some(frame) = block_on(std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)))
    {
        match frame.expect("a complete response").into_data() {
            Ok(bytes) => data.extend(bytes),
            Err(frame) => headers = frame.into_trailers().expect("not data"),
        }
    }
    (data, headers["grpc-status"].to_str().expect("a number").to_string())
}

fn echo(request: Request<Bytes>) -> Result<Response<pb::TxnRequest>, Status> {
    assert!(request.get_ref().len() <= MESSAGE_BYTES_MAX);
    let message: pb::TxnRequest = received(request)?.into_inner();
    if let Ok(txn) = txn_from_proto(message.clone(), TXN_OPS_MAX)
        && check_txn(&txn, TXN_OPS_MAX).is_ok()
    {
        // A log entry that cannot be decoded would stop every member.
        let id = RequestId { origin: 1, seq: 1 };
        let proposal =
            Proposal { id, caller: None, origin: None, command: Command::Txn(txn).into() };
        assert_eq!(decode_proposal(&encode_proposal(&proposal)), Ok(proposal));
    }
    Ok(Response::new(message))
}

pub fn seeds() -> Vec<Vec<u8>> {
    use pb::request_op::Request as Op;
    let key = || Bytes::from_static(b"key");
    let op = |request| pb::RequestOp { request: Some(request) };
    let put = pb::PutRequest { key: key(), value: "value".into(), lease: 7, ..Default::default() };
    let range = pb::RangeRequest { key: key(), limit: 1, sort_order: 1, ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: key(), range_end: "l".into(), prev_kv: true };
    let target_union = Some(pb::compare::TargetUnion::Version(1));
    let inner = pb::TxnRequest {
        compare: vec![pb::Compare { key: key(), target_union, ..Default::default() }],
        success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(range))],
        failure: vec![op(Op::RequestDeleteRange(delete))],
    };
    let txn = pb::TxnRequest { success: vec![op(Op::RequestTxn(inner))], ..Default::default() };
    let seed = |flags: u8| [vec![flags], txn.encode_to_vec()].concat();
    vec![seed(ADD_PREFIX), seed(ADD_PREFIX | GZIP), vec![0; 6]]
}
