//! A client that stalls in the middle of a long range gets the rest later, as of the same revision.
//! One that asks for many at once gets them all.

use crate::semantics::{Server, put, range, txn, with_server};
use futures_util::future::join_all;
use pb::request_op::Request as Op;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::kv::types::limits::LONG_READS_MAX;
use tonic::Streaming;
use tonic::transport::Endpoint;

const KEYS: usize = 400;

/// Opens a range stream and reads until the server treats it as a long read, one whose response is
/// too large to buffer. The stream then stalls on its small flow-control window. Returns the stream
/// and the number of keys read.
async fn stalled_stream(server: &Server) -> (Streaming<pb::RangeStreamResponse>, usize) {
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).expect("a URL");
    let channel = endpoint.initial_stream_window_size(16 << 10).connect_lazy();
    let stream = KvClient::new(channel).range_stream(range("k", "l")).await.expect("a stream");
    let mut stream = stream.into_inner();
    let mut keys = 0;
    while keys < 100 {
        let chunk = stream.message().await.expect("a chunk").expect("not the end");
        keys += chunk.range_response.expect("a range").kvs.len();
    }
    (stream, keys)
}

#[test]
fn stalled_range_streams_make_room_for_others_and_continue() {
    with_server("slow-readers", &["--max-request-bytes=131072"], |server| async move {
        let value = "v".repeat(8 << 10);
        for n in 0..KEYS {
            server.put(put(&format!("k{n:03}"), &value)).await.expect("a put");
        }
        let mut streams = Vec::new();
        // The server limits the number of concurrent long reads (ranges too large to buffer), but
        // stalled streams must not count towards that limit. To check this, open two more streams
        // than the limit allows.
        let slots = if server.is_default { LONG_READS_MAX } else { LONG_READS_MAX / 4 };
        for _ in 0..slots + 2 {
            streams.push(stalled_stream(&server).await);
        }
        server.set(&format!("k{}", KEYS - 1), "newer").await;
        server.set("kz", "newer").await;
        streams.truncate(2);
        for (mut stream, mut keys) in streams {
            let mut count = 0;
            while let Some(chunk) = stream.message().await.expect("a chunk") {
                let chunk = chunk.range_response.expect("a range");
                for kv in &chunk.kvs {
                    assert_eq!(kv.key, format!("k{keys:03}").as_bytes());
                    assert_eq!(kv.value, value.as_bytes());
                    keys += 1;
                }
                count = chunk.count;
            }
            assert_eq!((keys, count), (KEYS, KEYS as i64));
        }
    });
}

#[test]
fn a_burst_of_lists_on_one_connection_waits_for_its_turns() {
    with_server("list-burst", &[], |server| async move {
        // These are just too many for one time slice, and the filter keeps the answers small.
        for n in 0..10 {
            let puts = (0..110).map(|key| Op::RequestPut(put(&format!("k{n}/{key}"), "v")));
            server.txn(txn(puts)).await.expect("a txn");
        }
        let request = pb::RangeRequest { min_mod_revision: 100, ..range("k", "l") };

        let lists = join_all((0..1_500).map(|_| server.range(request.clone()))).await;
        for list in lists {
            assert_eq!(list.expect("a list").count, 1_100);
        }
    });
}
