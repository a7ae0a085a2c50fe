//! Tests gRPC-level behaviour: refusals with etcd's error texts, request counters, and stream
//! resets.

use crate::client::{Client, refused};
use crate::harness::{Cluster, WAIT_TIMEOUT, channel, http_get, is_quorate};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::healthpb::health_client::HealthClient;
use quorate::api::proto::healthpb::{HealthCheckRequest, HealthCheckResponse, HealthListRequest};
use std::time::Duration;
use tonic::Code;

/// Returns the headers of a gRPC request, for tests that use raw HTTP/2.
pub fn rpc(url: &str) -> http::Request<()> {
    http::Request::post(url)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("a request")
}

/// Encodes a message of less than 256 bytes as a gRPC frame.
pub fn framed(message: &impl prost::Message) -> Bytes {
    let mut frame = vec![0, 0, 0, 0, message.encoded_len() as u8];
    message.encode(&mut frame).expect("a Vec takes all");
    frame.into()
}

#[tokio::test]
async fn refusals_are_counted() {
    let cluster = Cluster::start("wire", 1, &[]);
    let address = cluster.endpoints();
    let client = Client::new(&address);
    client.put("k", "v").await.expect("a put");
    let large = client.put("k", &"x".repeat(2_500_000)).await.expect_err("too large for gRPC");
    assert_eq!(large.code(), Code::ResourceExhausted);
    let text = large.message();
    assert!(text.starts_with("grpc: received message larger than max (25000"), "{text}");
    assert!(text.ends_with(" vs. 2097152)"), "{text}");

    let mut health = HealthClient::new(channel(&address));
    let now = health.check(HealthCheckRequest::default()).await.expect("health").into_inner();
    assert_eq!(now, HealthCheckResponse { status: 1 });
    match health.list(HealthListRequest {}).await {
        // Older releases of etcd lack this RPC.
        Err(status) if !is_quorate() => assert_eq!(status.code(), Code::Unimplemented),
        listed => {
            assert_eq!(listed.expect("a list").into_inner().statuses, [(String::new(), now)].into())
        }
    }

    for (path, text) in [
        ("/no.such.Service/Call", "unknown service no.such.Service"),
        ("/etcdserverpb.KV/Call", "unknown method Call for service etcdserverpb.KV"),
    ] {
        let mut raw = tonic::client::Grpc::new(channel(&address));
        raw.ready().await.expect("the server is there");
        let codec = tonic_prost::ProstCodec::<pb::StatusRequest, pb::StatusResponse>::default();
        let request = tonic::Request::new(pb::StatusRequest {});
        let path = path.parse().expect("a path");
        refused(raw.unary(request, path, codec).await, Code::Unimplemented, text);
    }

    // etcd's metrics omit the requests that its gRPC library refused.
    if is_quorate() {
        assert_puts_are_counted(&address);
    }
}

/// Asserts that the metrics show one accepted and one refused put.
fn assert_puts_are_counted(address: &str) {
    let (_, metrics) = http_get(address, "/metrics").expect("the server answers");
    let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} ";
    for line in [
        format!("grpc_server_started_total{{{put}2"),
        format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}1"),
        format!("grpc_server_handled_total{{grpc_code=\"ResourceExhausted\",{put}1"),
        "etcd_server_has_leader 1".to_string(),
        "etcd_server_is_leader 1".to_string(),
        "etcd_debugging_mvcc_current_revision 2".to_string(),
    ] {
        assert!(metrics.lines().any(|l| l == line), "no {line} in {metrics}");
    }
}

/// If the deadline passes in the middle of a large response, the stream is reset, so that the
/// client does not see a truncated message.
#[tokio::test]
async fn a_deadline_within_an_answer_resets_it() {
    let cluster = Cluster::start("wire-deadline", 1, &[]);
    let address = cluster.endpoints();
    let client = Client::new(&address);
    for n in 0..4 {
        client.put(&format!("k{n}"), &"v".repeat(1_000_000)).await.expect("a put");
    }
    // Try several times. On a busy machine, the server may send the whole response before it checks
    // the deadline. That is not a bug, but it does not exercise the reset.
    for _ in 0..5 {
        let (reason, taken) = range_with_a_deadline(&address).await;
        if taken < 4_000_000 {
            assert_eq!(reason, Some(h2::Reason::CANCEL), "after {taken} bytes");
            return assert!(taken > 0);
        }
        assert_eq!(reason, None, "a whole answer is no broken one");
    }
    panic!("no deadline counts");
}

/// Requests a large range, and reads it only after the deadline. Returns the reset reason, if any,
/// and the bytes received.
async fn range_with_a_deadline(address: &str) -> (Option<h2::Reason>, usize) {
    let socket = tokio::net::TcpStream::connect(address).await.expect("accepted");
    let (mut send, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    let connection = tokio::spawn(connection);
    let mut request = rpc(&format!("http://{address}/etcdserverpb.KV/Range"));
    request.headers_mut().insert("grpc-timeout", "300m".parse().expect("ASCII"));
    let (answer, mut body) = send.send_request(request, false).expect("sent");
    let range = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    body.send_data(framed(&range), true).expect("sent");
    let mut answer = answer.await.expect("an answer begins").into_body();
    // Read nothing until the deadline has passed.
    tokio::time::sleep(Duration::from_millis(600)).await;
    let mut taken = 0;
    let end = async {
        loop {
            match answer.data().await {
                Some(Ok(data)) => {
                    taken += data.len();
                    answer.flow_control().release_capacity(data.len()).expect("it was taken");
                }
                other => break other,
            }
        }
    };
    let end = tokio::time::timeout(WAIT_TIMEOUT, end)
        .await
        .expect("the stream is neither ended nor reset");
    let reason = end.and_then(Result::err).and_then(|error| error.reason());
    connection.abort();
    (reason, taken)
}
