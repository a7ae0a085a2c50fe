//! Tests the request metadata that clients send: deadlines, compression and `:authority`.

use crate::harness::{Cluster, channel};
use crate::http_client::{HttpClient, b64};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate_test_support::wait::Wait;
use serde_json::json;
use std::time::Duration;
use tonic::codec::CompressionEncoding;

#[test]
fn an_rpc_and_its_work_end_at_the_deadline() {
    let cluster = Cluster::start("deadline", 1, &[]);
    let web = HttpClient::new(&cluster.members[0].client());
    let lock = format!("{{\"name\":\"{}\"}}", b64("m"));
    web.ok("/v3/lock/lock", &lock);
    let with_deadline = web.with("Grpc-Timeout", "300m");
    let late = r#"{"code":4,"message":"context deadline exceeded"}"#;
    with_deadline.assert_response("/v3/lock/lock", &lock, 504, late);
    // The timed-out lock request also deletes its waiter key.
    let keys = format!("{{\"key\":\"{}\",\"range_end\":\"{}\"}}", b64("m/"), b64("m0"));
    Wait::seconds(20).until("the waiter's key is deleted", || {
        web.ok("/v3/kv/range", &keys)["count"] == json!("1")
    });
    // The deadline also ends a stream that has already started.
    let watch = format!("{{\"create_request\":{{\"key\":\"{}\"}}}}", b64("x"));
    let mut events = with_deadline.open("POST", "/v3/watch", &watch);
    assert_eq!(events.line().expect("an answer")["result"]["created"], json!(true));
    assert_eq!(events.line().expect("an error")["error"]["code"], json!(4));
    assert_eq!(events.line(), None);
}

#[tokio::test]
async fn compressed_requests_get_compressed_responses() {
    let cluster = Cluster::start("gzip", 1, &[]);
    let channel = channel(&cluster.endpoints());
    let plain = KvClient(KvClient::new(channel).0.accept_compressed(CompressionEncoding::Gzip));
    let mut gzip = KvClient(plain.0.clone().send_compressed(CompressionEncoding::Gzip));
    let value = bytes::Bytes::from(vec![b'v'; 100_000]);
    let put = pb::PutRequest { key: "k".into(), value: value.clone(), ..Default::default() };
    gzip.put(put).await.expect("a put");
    for (mut client, encoding) in [(gzip.clone(), Some("gzip")), (plain, None)] {
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let answer = client.range(request).await.expect("a range");
        let found = answer.metadata().get("grpc-encoding").map(|how| how.to_str().expect("text"));
        assert_eq!(found, encoding);
        assert_eq!(answer.into_inner().kvs[0].value, value);
    }
    // The request is small when compressed, but exceeds the size limit when decompressed.
    let bomb =
        pb::PutRequest { key: "k".into(), value: vec![0; 8 << 20].into(), ..Default::default() };
    let refused = gzip.put(bomb).await.expect_err("too large");
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused:?}");
}

/// The server must accept a request whose `:authority` is not a valid `host:port`. Debian's etcdctl
/// 3.4 sends its endpoint URL there, and early 3.5 clients send a list of endpoints.
#[test]
fn an_invalid_authority_is_ignored() {
    use std::io::{Read as _, Write as _};
    let cluster = Cluster::start("authority", 1, &[]);
    for authority in ["127.0.0.1:1", "http://127.0.0.1:2379", "#initially=[http://127.0.0.1:2379]"]
    {
        let literal = |out: &mut Vec<u8>, name: &[u8], value: &str| {
            out.extend_from_slice(name);
            out.push(value.len() as u8);
            out.extend_from_slice(value.as_bytes());
        };
        // Encode the headers in HPACK by hand. 0x83 and 0x86 are the static table's entries for
        // `:method POST` and `:scheme http`. The next three headers have literal values, and take
        // their names (`:authority`, `:path`, `content-type`) from that table.
        let mut headers = vec![0x83, 0x86];
        literal(&mut headers, &[0x41], authority);
        literal(&mut headers, &[0x04], "/etcdserverpb.Maintenance/Status");
        literal(&mut headers, &[0x0f, 0x10], "application/grpc");
        literal(&mut headers, &[0x00, 0x02, b't', b'e'], "trailers");
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend_from_slice(&[0, 0, 0, 4, 0, 0, 0, 0, 0]);
        bytes.extend_from_slice(&[0, 0, headers.len() as u8, 1, 4, 0, 0, 0, 1]);
        bytes.extend(headers);
        bytes.extend_from_slice(&[0, 0, 5, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0]);
        let mut socket =
            std::net::TcpStream::connect(cluster.members[0].client()).expect("accepted");
        socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
        socket.write_all(&bytes).expect("sent");
        // Find the first frame on the request's stream. It is HEADERS (type 1) unless the request
        // was refused.
        let kind = loop {
            let mut head = [0; 9];
            socket.read_exact(&mut head).expect("a frame");
            if head[8] == 1 {
                break head[3];
            }
            let length = u64::from(u32::from_be_bytes([0, head[0], head[1], head[2]]));
            std::io::copy(&mut (&socket).take(length), &mut std::io::sink()).expect("a payload");
        };
        assert_eq!(kind, 1, "{authority}");
    }
}
