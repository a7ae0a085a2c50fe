//! A minimal server that shows the best performance this machine can reach through the same API. It
//! consists of gRPC, one queue and one file, and has no consensus, trees or MVCC. Puts are synced
//! in batches before they are acknowledged, and reads return a fixed value. The benchmark reports
//! Quorate's throughput as a fraction of this server's.
//!
//! The benchmark runs this server by starting its own executable with a member's flags.

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use quorate::api::grpc::server::Incoming;
use quorate::api::proto::{etcdserverpb as pb, mvccpb};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Poll};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, BoxStream, Service, StdError};
use tonic::{Request, Response, Status};

/// Size of the log file. Like a WAL segment, the file is zero-filled before use, so that a sync
/// does not have to allocate blocks.
const FILE_BYTES: usize = 256 << 20;
const BLOCK_BYTES: usize = 4096;

type Waiting = (pb::PutRequest, oneshot::Sender<i64>);

#[derive(Default)]
struct Queue {
    puts: Mutex<Vec<Waiting>>,
    filled: Condvar,
}

/// Runs the minimal server and never returns, if this process was started with `--data-dir` and
/// `--listen-client-urls` like a cluster member. Otherwise does nothing.
pub fn serve_if_member() {
    let flag = |name: &str| std::env::args().skip_while(|arg| arg != name).nth(1);
    let (Some(dir), Some(url)) = (flag("--data-dir"), flag("--listen-client-urls")) else {
        return;
    };
    let address = url.trim_start_matches("http://").to_owned();
    let queue = Arc::new(Queue::default());
    let writer = queue.clone();
    std::thread::spawn(move || write(&writer, Path::new(&dir)).expect("the disk takes it"));
    let service = FloorService(Arc::new(Floor {
        queue,
        value: vec![b'v'; crate::loads::VALUE_BYTES].into(),
    }));
    crate::harness::runtime().block_on(async {
        let listener = tokio::net::TcpListener::bind(&address).await.expect("the port is free");
        loop {
            let (socket, _) = listener.accept().await.expect("a connection");
            socket.set_nodelay(true).expect("a socket");
            let mut server = Builder::new(TokioExecutor::new()).http2_only();
            server.http2().initial_stream_window_size(1 << 20);
            server.http2().initial_connection_window_size(16 << 20);
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(async move {
                let _ = server.serve_connection(TokioIo::new(socket), service).await;
            });
        }
    })
}

/// Writes and syncs the queued puts in a loop. Each batch holds the puts that arrived during the
/// previous sync.
fn write(queue: &Queue, dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let file = File::create(dir.join("log"))?;
    // One large write would fill the page cache with large folios, which slow down each sync.
    for offset in (0..FILE_BYTES).step_by(BLOCK_BYTES) {
        file.write_all_at(&[0; BLOCK_BYTES], offset as u64)?;
    }
    file.sync_all()?;
    let (mut revision, mut offset, mut block) = (1, 0, Vec::new());
    loop {
        let waiting = queue.puts.lock().expect("no panic");
        let mut waiting =
            queue.filled.wait_while(waiting, |puts| puts.is_empty()).expect("no panic");
        let batch = std::mem::take(&mut *waiting);
        drop(waiting);
        block.clear();
        for (put, _) in &batch {
            block.extend_from_slice(&put.key);
            block.extend_from_slice(&put.value);
        }
        block.resize(block.len().next_multiple_of(BLOCK_BYTES), 0);
        if offset + block.len() > FILE_BYTES {
            offset = 0;
        }
        file.write_all_at(&block, offset as u64)?;
        file.sync_data()?;
        offset += block.len();
        for (_, reply) in batch {
            revision += 1;
            // The client may have cancelled the request.
            let _ = reply.send(revision);
        }
    }
}

struct Floor {
    queue: Arc<Queue>,
    value: bytes::Bytes,
}

#[derive(Clone)]
struct FloorService(Arc<Floor>);

impl<B> Service<http::Request<B>> for FloorService
where
    B: http_body::Body<Data = bytes::Bytes, Error: Into<StdError>> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let (floor, uri) = (self.0.clone(), request.uri().clone());
        let call = Incoming { request: request.map(Body::new), message_bytes_max: 2 << 20 };
        Box::pin(async move {
            let method = uri.path().trim_start_matches("/etcdserverpb.KV/");
            Ok(pb::kv_server::serve(&*floor, method, call, &|_| Ok(())).await)
        })
    }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { cluster_id: 1 << 60, member_id: 1 << 60, revision, raft_term: 2 })
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl pb::kv_server::Kv for Floor {
    async fn put(&self, request: Request<pb::PutRequest>) -> RpcResult<pb::PutResponse> {
        let (reply, receiver) = oneshot::channel();
        let is_first = {
            let mut puts = self.queue.puts.lock().expect("no panic");
            puts.push((request.into_inner(), reply));
            puts.len() == 1
        };
        if is_first {
            self.queue.filled.notify_one();
        }
        let revision = receiver.await.map_err(|_| Status::unavailable("the disk failed"))?;
        Ok(Response::new(pb::PutResponse { header: header(revision), prev_kv: None }))
    }

    async fn range(&self, request: Request<pb::RangeRequest>) -> RpcResult<pb::RangeResponse> {
        let key = request.into_inner().key;
        let (value, version) = (self.value.clone(), 1);
        let kv =
            mvccpb::KeyValue { key, value, version, create_revision: 2, mod_revision: 2, lease: 0 };
        Ok(Response::new(pb::RangeResponse {
            header: header(2),
            kvs: vec![kv],
            more: false,
            count: 1,
        }))
    }

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> RpcResult<BoxStream<pb::RangeStreamResponse>> {
        Err(Status::unimplemented("not measured"))
    }
    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> RpcResult<pb::DeleteRangeResponse> {
        Err(Status::unimplemented("not measured"))
    }
    async fn txn(&self, _: Request<pb::TxnRequest>) -> RpcResult<pb::TxnResponse> {
        Err(Status::unimplemented("not measured"))
    }
    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> RpcResult<pb::CompactionResponse> {
        Err(Status::unimplemented("not measured"))
    }
}
