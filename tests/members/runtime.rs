//! The async runtime and the services, which the simulated world replaces. These tests run on
//! tokio, with an in-memory disk and no sockets.

use super::*;
use http_body::{Body, Frame};
use prost::Message as _;
use quorate::api::proto::etcdserverpb::{
    self as pb, watch_request::RequestUnion, watch_server::Watch as _,
};
use quorate::api::rpc_table::Counters;
use quorate::api::services::watch::WatchService;
use quorate::kv::types::limits::WATCHER_BUFFER_BYTES_MAX;
use quorate::member::handle::RequestLimits;
use quorate::member::start::{self, Running, StartConfig};
use quorate_dst::world::cluster::new_config;
use quorate_engine::boot::{Bootstrap, boot};
use quorate_engine::io::{Io, tokio_backend};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use tokio_stream::StreamExt as _;
use tonic::codec::Codec as _;

/// Returns the settings of the first of `members` members, none of which has an address.
fn config(members: usize) -> BootConfig {
    let mut config = new_config(0, members, 1);
    let Bootstrap::New { members, .. } = &mut config.bootstrap else { unreachable!() };
    members.iter_mut().for_each(|member| member.peer_urls.clear());
    config
}

async fn started(disk: &MemDisk, boot: BootConfig) -> (Io, Running) {
    let io = Io { disk: dyn_disk(disk), ..tokio_backend::io(tokio::runtime::Handle::current()) };
    let config = StartConfig {
        listen_peers: Vec::new(),
        peer_urls: Vec::new(),
        ask_peers: Vec::new(),
        limits: RequestLimits { request_bytes_max: 1 << 20, txn_ops_max: 128, token_ttl_ms: 1_000 },
        checkpoint_entries: 10_000,
        progress_interval_ms: 600_000,
        expected: Default::default(),
    };
    let running = start::open(&io, boot, config).await.unwrap();
    (io, running)
}

#[tokio::test]
async fn a_restarted_member_reports_its_applied_index_before_it_applies_anything() {
    // One of three members has no quorum, so it gets nothing to apply.
    let disk = MemDisk::new(1);
    let stored =
        boot(dyn_disk(&disk), config(3)).unwrap().state.applier.meta(ROOT).unwrap().applied;
    assert!(stored.0 > 0);
    let (io, running) = started(&disk, config(3)).await;
    assert_eq!(running.handle.status().applied_index, stored.0);
    start::close(&running, &*io.clock).await;
}

/// The responses to this many requests exceed a stream's buffer.
const REQUESTS: usize = WATCHER_BUFFER_BYTES_MAX / 32;

/// Creates a watcher and then requests progress without a pause. Counts the requests that are read.
struct ProgressRequests(Arc<AtomicUsize>);

impl Body for ProgressRequests {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<tonic::Result<Frame<Bytes>>>> {
        let request = match self.0.fetch_add(1, Relaxed) {
            0 => RequestUnion::CreateRequest(Default::default()),
            1..REQUESTS => RequestUnion::ProgressRequest(Default::default()),
            _ => return Poll::Ready(None),
        };
        let message = pb::WatchRequest { request_union: Some(request) }.encode_to_vec();
        let frame = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], &message[..]].concat();
        Poll::Ready(Some(Ok(Frame::data(frame.into()))))
    }
}

#[tokio::test]
async fn a_watch_stream_responds_before_it_has_read_a_flood_of_requests() {
    let (io, running) = started(&MemDisk::new(1), config(1)).await;
    let counters = Counters::shards(1)[0].clone();
    let service = WatchService::new(running.handle.clone(), Arc::default(), 1 << 20, counters);
    let read = Arc::new(AtomicUsize::new(0));
    let decoder = tonic_prost::ProstCodec::<(), pb::WatchRequest>::default().decoder();
    let requests =
        tonic::Streaming::new_request(decoder, ProgressRequests(read.clone()), None, None);
    let mut responses = service.watch(tonic::Request::new(requests)).await.unwrap().into_inner();
    responses.next().await.unwrap().unwrap();
    assert!((1..REQUESTS).contains(&read.load(Relaxed)), "{read:?} of {REQUESTS}");
    start::close(&running, &*io.clock).await;
}
