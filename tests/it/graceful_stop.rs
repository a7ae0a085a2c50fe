//! A member that gets SIGTERM answers the calls that have arrived. No client here retries.

use crate::client::{Client, refused};
use crate::failed_calls::{campaign, grant, lock, wait_for_keys};
use crate::harness::{Cluster, Member, channel};
use crate::keyspaces::ok;
use bytes::Bytes;
use prost::Message as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::v3lockpb::UnlockRequest;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate_test_support::wait;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request};

/// Longer than a stop that does not wait for its clients.
const A_WHILE: Duration = Duration::from_secs(2);
const STOPPED: &str = "etcdserver: server stopped";
const TIMED_OUT: &str = "etcdserver: request timed out";

/// Sends SIGTERM, and waits until the member has closed its port.
async fn begin_stop(member: &Member) {
    member.send_sigterm();
    let is_closed = async || TcpStream::connect(member.client()).await.is_err();
    wait::until_async("the port is closed", is_closed).await;
}

/// Waits without blocking the runtime, whose connections must notice the stop.
async fn assert_exits(member: &mut Member) {
    let exit_status = async || member.exits_within(Duration::ZERO);
    assert!(wait::until_async("the member exits", exit_status).await.success());
}

#[tokio::test]
async fn waiters_are_served_during_a_stop_and_the_others_leave_no_key() {
    let mut cluster = Cluster::start("stop-waiters", 3, &[]);
    let stopping = channel(&cluster.members[0].client());
    let staying = channel(&cluster.members[1].client());
    let reader = Client::new(&cluster.members[1].client());
    let holder = grant(&staying).await;
    let waiter = grant(&staying).await;

    let released = lock(&staying, "n/released", holder).await.unwrap();
    lock(&staying, "n/held", holder).await.unwrap();
    campaign(&staying, "n/election", holder, "first").await.unwrap();

    let served = tokio::spawn(lock(&stopping, "n/released", waiter));
    let leased = tokio::spawn(lock(&stopping, "n/held", waiter));
    let unleased = tokio::spawn(lock(&stopping, "n/held", 0));
    let candidate = tokio::spawn(campaign(&stopping, "n/election", waiter, "second"));
    wait_for_keys(&reader, "n/", 7).await;

    begin_stop(&cluster.members[0]).await;
    sleep(A_WHILE).await;
    LockClient::new(staying).unlock(UnlockRequest { key: released }).await.unwrap();
    assert_eq!(served.await.unwrap().unwrap(), format!("n/released/{waiter:x}"));

    // A client may ask again as soon as it has the error, so its key must be gone by then.
    refused(leased.await.unwrap(), Code::Unavailable, STOPPED);
    refused(unleased.await.unwrap(), Code::Unavailable, STOPPED);
    refused(candidate.await.unwrap(), Code::Unavailable, STOPPED);
    assert_eq!(reader.all("n/held/").await.unwrap().count, 1);
    assert_eq!(reader.all("n/election/").await.unwrap().count, 1);
    assert_exits(&mut cluster.members[0]).await;
}

#[tokio::test]
async fn a_slow_client_gets_its_whole_response() {
    let mut cluster = Cluster::start("stop-response", 1, &[]);
    let member = &mut cluster.members[0];
    let value = "v".repeat(1 << 20);
    Client::new(&member.client()).put("a", &value).await.unwrap();

    let socket = TcpStream::connect(member.client()).await.unwrap();
    let (mut requests, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let head = http::Request::post(format!("http://{}/etcdserverpb.KV/Range", member.client()));
    let head = head.header("content-type", "application/grpc").body(()).unwrap();
    let (response, mut body) = requests.send_request(head, false).unwrap();
    body.send_data(Bytes::from_static(b"\0\0\0\0\x03\x0a\x01a"), true).unwrap();

    // The default flow-control window holds back all but 64 KiB.
    let mut body = response.await.unwrap().into_body();
    begin_stop(member).await;
    sleep(A_WHILE).await;

    let mut received = Vec::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk.unwrap();
        body.flow_control().release_capacity(chunk.len()).unwrap();
        received.extend(chunk);
    }
    assert_eq!(pb::RangeResponse::decode(&received[5..]).unwrap().kvs[0].value, value);
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    assert_exits(member).await;
}

#[tokio::test]
async fn new_streams_and_connections_get_their_first_answers() {
    // The time that they get grows with the election timeout.
    let mut cluster = Cluster::start("stop-new", 1, &["--election-timeout=30000"]);
    let member = &mut cluster.members[0];
    let mut http = TcpStream::connect(member.client()).await.unwrap();
    let channel = channel(&member.client());
    let id = grant(&channel).await;

    let (renewals, requests) = mpsc::unbounded_channel();
    let mut leases = LeaseClient::new(channel.clone());
    let renewed = leases.lease_keep_alive(UnboundedReceiverStream::new(requests)).await;
    let mut renewed = renewed.unwrap().into_inner();
    let (watches, requests) = mpsc::unbounded_channel();
    let watched = WatchClient::new(channel).watch(UnboundedReceiverStream::new(requests)).await;
    let mut watched = watched.unwrap().into_inner();

    begin_stop(member).await;
    sleep(A_WHILE).await;

    renewals.send(pb::LeaseKeepAliveRequest { id }).unwrap();
    drop(renewals);
    assert!(renewed.message().await.unwrap().unwrap().ttl > 0);
    assert_eq!(renewed.message().await.unwrap(), None);

    watches.send(watch_request()).unwrap();
    assert!(watched.message().await.unwrap().unwrap().created);
    drop((watches, watched));

    http.write_all(b"GET /version HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    http.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("etcdserver"), "{response}");
    assert_exits(member).await;
}

fn watch_request() -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    pb::WatchRequest { request_union }
}

#[tokio::test]
async fn local_and_forwarded_watches_end_with_an_error_that_clients_know() {
    let mut cluster = Cluster::start("stop-watches", 2, &[]);
    let member = &mut cluster.members[0];
    ok(member, &["keyspace", "drain", &member.name]);
    ok(member, &["keyspace", "create", "far", "--replicas=1"]);

    let mut streams = Vec::new();
    for keyspace in ["default", "far"] {
        let requests = tokio_stream::once(watch_request()).chain(tokio_stream::pending());
        let mut request = Request::new(requests);
        request.metadata_mut().insert("quorate-keyspace", keyspace.parse().unwrap());

        let stream = WatchClient::new(channel(&member.client())).watch(request).await;
        let mut stream = stream.unwrap().into_inner();
        assert!(stream.message().await.unwrap().unwrap().created);
        streams.push(stream);
    }

    member.send_sigterm();
    for mut stream in streams {
        refused(stream.message().await, Code::Unavailable, STOPPED);
    }
    assert_exits(member).await;
}

#[tokio::test]
async fn a_waiter_whose_key_may_remain_is_not_told_that_the_server_stopped() {
    let mut cluster = Cluster::start("stop-no-quorum", 2, &[]);
    let channel = channel(&cluster.members[0].client());
    lock(&channel, "held", grant(&channel).await).await.unwrap();
    let waiter = tokio::spawn(lock(&channel, "held", grant(&channel).await));
    wait_for_keys(&Client::new(&cluster.members[0].client()), "held/", 2).await;

    cluster.members[1].kill();
    cluster.members[0].send_sigterm();

    // The code depends on whether the waiter has had time for its first look at the queue.
    assert_eq!(waiter.await.unwrap().unwrap_err().message(), TIMED_OUT);
    assert_exits(&mut cluster.members[0]).await;
}

#[tokio::test]
async fn forwarded_json_calls_end_with_an_error_object() {
    let mut cluster = Cluster::start("stop-json", 2, &[]);
    let member = &mut cluster.members[0];
    ok(member, &["keyspace", "drain", &member.name]);
    ok(member, &["keyspace", "create", "far", "--replicas=1"]);

    let address = member.client();
    let post = async |path: &str, body: &str| {
        let head = format!("quorate-keyspace: far\r\ncontent-length: {}", body.len());
        let request = format!("POST /v3/{path} HTTP/1.0\r\n{head}\r\n\r\n{body}");
        let mut socket = TcpStream::connect(&address).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();
        socket
    };
    let rest = async |mut socket: TcpStream| {
        let mut text = String::new();
        socket.read_to_string(&mut text).await.unwrap();
        text
    };

    let watch = post("watch", r#"{"create_request":{"key":"aw=="}}"#).await;
    watch.readable().await.unwrap();
    let held = rest(post("lock/lock", r#"{"name":"bA=="}"#).await).await;
    assert!(held.contains(" 200 "), "{held}");
    let waiter = post("lock/lock", r#"{"name":"bA=="}"#).await;
    let keys = r#"{"key":"bA==","range_end":"bQ=="}"#;
    while !rest(post("kv/range", keys).await).await.contains(r#""count":"2""#) {}

    member.send_sigterm();
    let lines = rest(watch).await;
    let last = lines.lines().last().unwrap();
    assert!(last.starts_with(r#"{"error":"#) && last.contains(STOPPED), "{lines}");
    let refusal = rest(waiter).await;
    assert!(refusal.contains(" 503 ") && refusal.contains(TIMED_OUT), "{refusal}");
    assert_exits(member).await;
}
