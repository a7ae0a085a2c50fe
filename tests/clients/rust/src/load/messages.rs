//! The few etcd protocol messages that the load test needs, and helpers for calls on a channel.
//!
//! The messages are defined here instead of being generated from `.proto` files, so that a watcher
//! sees each message as it arrived on the wire, without a client library's buffering.

use http::uri::PathAndQuery;
use std::time::Duration;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

macro_rules! messages {
    ($($name:ident { $($(#[$meta:meta])* $field:ident: $type:ty),* $(,)? })*) => {
        $(#[derive(Clone, PartialEq, prost::Message)]
        pub struct $name { $($(#[$meta])* pub $field: $type),* })*
    };
}

messages! {
    Header {
        #[prost(uint64, tag = "2")] member_id: u64,
        #[prost(int64, tag = "3")] revision: i64,
    }
    KeyValue {
        #[prost(bytes = "vec", tag = "1")] key: Vec<u8>,
        #[prost(int64, tag = "3")] mod_revision: i64,
        #[prost(bytes = "vec", tag = "5")] value: Vec<u8>,
    }
    Event {
        #[prost(int32, tag = "1")] kind: i32,
        #[prost(message, optional, tag = "2")] kv: Option<KeyValue>,
    }
    WatchCreate {
        #[prost(bytes = "vec", tag = "1")] key: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] range_end: Vec<u8>,
        #[prost(int64, tag = "3")] start_revision: i64,
        #[prost(int64, tag = "7")] watch_id: i64,
    }
    WatchRequest {
        #[prost(message, optional, tag = "1")] create: Option<WatchCreate>,
    }
    WatchResponse {
        #[prost(message, optional, tag = "1")] header: Option<Header>,
        #[prost(int64, tag = "2")] watch_id: i64,
        #[prost(bool, tag = "3")] created: bool,
        #[prost(bool, tag = "4")] canceled: bool,
        #[prost(string, tag = "6")] cancel_reason: String,
        #[prost(message, repeated, tag = "11")] events: Vec<Event>,
    }
    Put {
        #[prost(bytes = "vec", tag = "1")] key: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")] value: Vec<u8>,
        #[prost(int64, tag = "3")] lease: i64,
    }
    Op {
        #[prost(message, optional, tag = "2")] put: Option<Put>,
    }
    Txn {
        #[prost(message, repeated, tag = "2")] success: Vec<Op>,
    }
    // The header of a Txn, Put or other write response. The other fields are not needed.
    Written {
        #[prost(message, optional, tag = "1")] header: Option<Header>,
    }
    StatusRequest {}
    StatusResponse {
        #[prost(message, optional, tag = "1")] header: Option<Header>,
        #[prost(uint64, tag = "4")] leader: u64,
    }
    Grant {
        #[prost(int64, tag = "1")] ttl: i64,
        #[prost(int64, tag = "2")] id: i64,
    }
    Granted {
        #[prost(int64, tag = "2")] id: i64,
        #[prost(int64, tag = "3")] ttl: i64,
    }
    KeepAlive {
        #[prost(int64, tag = "1")] id: i64,
    }
    KeptAlive {
        #[prost(int64, tag = "2")] id: i64,
        #[prost(int64, tag = "3")] ttl: i64,
    }
    LeasesRequest {}
    LeaseId {
        #[prost(int64, tag = "1")] id: i64,
    }
    LeasesResponse {
        #[prost(message, repeated, tag = "2")] leases: Vec<LeaseId>,
    }
}

pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";
pub const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";

/// Returns a channel with its own connection, which is opened on first use.
pub fn channel(address: &str) -> Channel {
    Endpoint::from_shared(format!("http://{address}"))
        .expect("an address of this program's own making")
        .tcp_nodelay(true)
        .connect_timeout(Duration::from_secs(2))
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .connect_lazy()
}

pub async fn call<Q, A>(to: &Channel, path: &'static str, request: Q, seconds: u64) -> Result<A, Status>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut grpc = tonic::client::Grpc::new(to.clone()).max_decoding_message_size(64 << 20);
    let asked = async {
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        grpc.unary(Request::new(request), PathAndQuery::from_static(path), codec).await
    };
    match tokio::time::timeout(Duration::from_secs(seconds), asked).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no answer")),
    }
}

pub async fn stream<Q, A>(
    to: &Channel,
    path: &'static str,
    requests: tokio::sync::mpsc::Receiver<Q>,
) -> Result<Streaming<A>, Status>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut grpc = tonic::client::Grpc::new(to.clone()).max_decoding_message_size(64 << 20);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let codec: ProstCodec<Q, A> = ProstCodec::default();
    let request = Request::new(ReceiverStream::new(requests));
    let asked = grpc.streaming(request, PathAndQuery::from_static(path), codec);
    match tokio::time::timeout(Duration::from_secs(5), asked).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no stream")),
    }
}
