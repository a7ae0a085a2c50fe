//! Tests what the clients of a member see while it cannot serve, and what its operators are told.

mod detours;
mod health;
mod redirects;
mod starvation;

use crate::client::Client;
use crate::harness::{Cluster, Member, WAIT_TIMEOUT, channel};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate_test_support::process::Process;
use quorate_test_support::wait;
use std::process::Command;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Status, Streaming};

/// The metadata of a client's requests.
type Metadata<'a> = &'a [(&'static str, &'a str)];

const GO: (&str, &str) = ("client-api-version", "3.7");

fn with<T>(metadata: Metadata<'_>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in metadata {
        request.metadata_mut().insert(*name, value.parse().expect("ASCII"));
    }
    request
}

fn kv(member: &Member) -> pb::kv_client::KvClient<tonic::transport::Channel> {
    pb::kv_client::KvClient::new(channel(&member.client()))
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_string().into(), value: "v".into(), ..Default::default() }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_string().into(), ..Default::default() }
}

/// Puts `key`, and returns the revision.
async fn write(member: &Member, metadata: Metadata<'_>, key: &str) -> i64 {
    let response = kv(member).put(with(metadata, put(key))).await.expect("a put");
    response.into_inner().header.expect("a header").revision
}

async fn in_time<T>(what: &str, work: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_TIMEOUT, work).await.unwrap_or_else(|_| panic!("too late: {what}"))
}

/// Returns the positions of the leader and of the two followers.
async fn roles(cluster: &Cluster) -> [usize; 3] {
    let clients = Client::of(cluster);
    let find = async || {
        for (at, client) in clients.iter().enumerate() {
            if client.is_leader().await {
                return Some([at, (at + 1) % 3, (at + 2) % 3]);
            }
        }
        None
    };
    wait::until_async("a leader", find).await
}

/// Keeps the member's `calls` from returning, until the result is dropped.
fn hang(member: &Member, calls: &str) -> Process {
    let (trace, inject) =
        (format!("--trace={calls}"), format!("--inject={calls}:delay_enter=600s"));
    let pid = member.pid().to_string();
    let tracer = Process::spawn(Command::new("strace").args([
        "-fqq",
        "-o/dev/null",
        "-p",
        &pid,
        &trace,
        &inject,
    ]));

    wait::until("strace has attached to every thread", || {
        let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the member runs");
        threads.all(|thread| {
            let status = thread.and_then(|it| std::fs::read_to_string(it.path().join("status")));
            !status.unwrap_or_default().contains("TracerPid:\t0\n")
        })
    });
    tracer
}

/// A watch stream that is never reopened.
struct Watch {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    async fn open(member: &Member, metadata: Metadata<'_>) -> Watch {
        Watch::open_on(channel(&member.client()), metadata).await
    }

    async fn open_on(connection: tonic::transport::Channel, metadata: Metadata<'_>) -> Watch {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut client = pb::watch_client::WatchClient::new(connection);
        let opened = client.watch(with(metadata, UnboundedReceiverStream::new(receiver))).await;
        Watch { requests, responses: opened.expect("a stream").into_inner() }
    }

    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let response = in_time("a watch response", self.responses.message()).await?;
        Ok(response.expect("a watch stream ends only with an error"))
    }

    async fn ask(&mut self, request: RequestUnion) -> pb::WatchResponse {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).expect("it is open");
        self.next().await.expect("the stream goes on")
    }

    /// Creates a watcher, and returns its ID.
    async fn create(&mut self, key: &'static str) -> i64 {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        let response = self.ask(RequestUnion::CreateRequest(create)).await;
        assert!(response.created && !response.canceled, "{response:?}");
        response.watch_id
    }

    /// Returns the ID of the member that serves the stream now.
    async fn source(&mut self) -> u64 {
        let progress = self.ask(RequestUnion::ProgressRequest(Default::default())).await;
        progress.header.expect("a header").member_id
    }

    /// Asserts that the next responses are exactly the events of these revisions, for the watcher `id`.
    async fn expect(&mut self, id: i64, revisions: &[i64]) {
        let mut seen = Vec::new();
        while seen.len() < revisions.len() {
            let response = self.next().await.expect("the stream goes on");
            assert!(response.watch_id == id && !response.events.is_empty(), "{response:?}");
            seen.extend(response.events.iter().flat_map(|it| &it.kv).map(|kv| kv.mod_revision));
        }
        assert_eq!(seen, revisions);
    }
}
