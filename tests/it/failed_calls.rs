//! A call that fails leaves nothing behind, a call that has waited succeeds only if its result still
//! holds, and an error asks for a retry only if nothing was applied.

use crate::auth::{enable, token, with_token};
use crate::client::{Client, refused};
use crate::harness::{Cluster, WAIT_TIMEOUT, channel};
use crate::keyspaces::{ok, tool};
use bytes::{BufMut as _, Bytes};
use prost::Message as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::v3electionpb::election_client::ElectionClient;
use quorate::api::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate::api::proto::v3lockpb::{LockRequest, UnlockRequest};
use quorate_test_support::wait;
use rustix::process::Signal;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

pub async fn grant(channel: &Channel) -> i64 {
    let request = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    LeaseClient::new(channel.clone()).lease_grant(request).await.unwrap().into_inner().id
}

/// Returns a call that yields the owner's key.
pub fn lock(
    channel: &Channel,
    name: &'static str,
    lease: i64,
) -> impl Future<Output = Result<Bytes, Status>> + use<> {
    let mut client = LockClient::new(channel.clone());
    async move { Ok(client.lock(LockRequest { name: name.into(), lease }).await?.into_inner().key) }
}

pub fn campaign(
    channel: &Channel,
    name: &'static str,
    lease: i64,
    value: &str,
) -> impl Future<Output = Result<(), Status>> + use<> {
    let mut client = ElectionClient::new(channel.clone());
    let request = CampaignRequest { name: name.into(), lease, value: value.to_string().into() };
    async move { client.campaign(request).await.map(drop) }
}

pub async fn wait_for_keys(client: &Client, prefix: &str, count: i64) {
    let what = format!("{count} keys below {prefix}");
    wait::until_async(&what, async || client.all(prefix).await.unwrap().count == count).await;
}

fn in_keyspace<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("quorate-keyspace", "far".parse().unwrap());
    request
}

#[tokio::test]
async fn a_client_that_leaves_during_its_first_write_leaves_no_key() {
    let cluster = Cluster::start("first-write", 2, &["--election-timeout=10000"]);
    let [member, peer] = &cluster.members[..] else { unreachable!() };
    let (channel, client) = (channel(&member.client()), Client::new(&member.client()));
    let lease = grant(&channel).await;
    let held = lock(&channel, "held", lease).await.unwrap();
    let before = client.all("n/").await.unwrap().header.unwrap().revision;

    // The writes cannot commit while the peer is paused.
    peer.signal(Signal::STOP);
    let patience = Duration::from_millis(500);
    timeout(patience, lock(&channel, "n/lock", lease)).await.unwrap_err();
    timeout(patience, campaign(&channel, "n/election", lease, "v")).await.unwrap_err();
    timeout(patience, lock(&channel, "held", lease)).await.unwrap_err();
    sleep(patience).await;
    peer.signal(Signal::CONT);

    wait::until_async("two puts and two deletions", async || {
        client.all("n/").await.unwrap().header.unwrap().revision == before + 4
    })
    .await;
    assert_eq!(client.all("n/").await.unwrap().count, 0);

    // Asking again for a lock that one holds does not put it at risk.
    assert_eq!(client.all("held/").await.unwrap().kvs[0].key, held);
}

#[tokio::test]
async fn a_waiter_fails_as_soon_as_its_lease_has_ended() {
    let cluster = Cluster::start("lost-lease", 1, &[]);
    let (channel, client) = (channel(&cluster.endpoints()), Client::new(&cluster.endpoints()));
    let holder = grant(&channel).await;
    let waiter = grant(&channel).await;
    lock(&channel, "n/lock", holder).await.unwrap();
    campaign(&channel, "n/election", holder, "first").await.unwrap();

    let locking = tokio::spawn(lock(&channel, "n/lock", waiter));
    let campaigning = tokio::spawn(campaign(&channel, "n/election", waiter, "second"));
    wait_for_keys(&client, "n/", 4).await;
    LeaseClient::new(channel).lease_revoke(pb::LeaseRevokeRequest { id: waiter }).await.unwrap();

    let locked = timeout(WAIT_TIMEOUT, locking).await.unwrap().unwrap();
    refused(locked, Code::Unknown, "mutex: session is expired");
    let elected = timeout(WAIT_TIMEOUT, campaigning).await.unwrap().unwrap();
    refused(elected, Code::Unknown, "election: not leader");
}

#[tokio::test]
async fn a_repeated_call_survives_the_cleanup_of_the_first() {
    let cluster = Cluster::start("repeated", 1, &[]);
    let (channel, client) = (channel(&cluster.endpoints()), Client::new(&cluster.endpoints()));
    let holder = grant(&channel).await;
    let waiter = grant(&channel).await;
    campaign(&channel, "e", holder, "leader").await.unwrap();

    let last_key = async || client.all("e/").await.unwrap().kvs.pop().unwrap();
    let waiter_key = async || {
        let keys = client.all("e/").await.unwrap().kvs;
        keys.into_iter().find(|key| key.lease == waiter).unwrap_or_default()
    };
    let first = tokio::spawn(campaign(&channel, "e", waiter, "first"));
    wait_for_keys(&client, "e/", 2).await;
    let second = tokio::spawn(campaign(&channel, "e", waiter, "second"));
    wait::until_async("the second call has arrived", async || waiter_key().await.value == "second")
        .await;

    // A cleanup that has no effect cannot be observed.
    let shared = waiter_key().await;
    first.abort();
    sleep(Duration::from_millis(300)).await;
    assert_eq!(waiter_key().await, shared);

    LeaseClient::new(channel).lease_revoke(pb::LeaseRevokeRequest { id: holder }).await.unwrap();
    second.await.unwrap().unwrap();
    assert_eq!(last_key().await.value, "second");
}

#[tokio::test]
async fn a_waiter_outlasts_changes_of_users() {
    let cluster = Cluster::start("auth-change", 1, &[]);
    let channel = channel(&cluster.endpoints());
    enable(&channel).await;
    let root = token(&channel, "root").await.unwrap();
    let lock = || {
        let request = with_token(LockRequest { name: "l".into(), lease: 0 }, Some(&root));
        let mut client = LockClient::new(channel.clone());
        async move { client.lock(request).await }
    };

    let key = lock().await.unwrap().into_inner().key;
    let waiter = tokio::spawn(lock());
    wait::until_async("the waiter has its key", async || {
        let keys =
            pb::RangeRequest { key: "l/".into(), range_end: "l0".into(), ..Default::default() };
        let keys = KvClient::new(channel.clone()).range(with_token(keys, Some(&root))).await;
        keys.unwrap().into_inner().count == 2
    })
    .await;

    let role = with_token(pb::AuthRoleAddRequest { name: "unrelated".into() }, Some(&root));
    AuthClient::new(channel.clone()).role_add(role).await.unwrap();
    let unlock = with_token(UnlockRequest { key }, Some(&root));
    LockClient::new(channel.clone()).unlock(unlock).await.unwrap();
    waiter.await.unwrap().unwrap();
}

#[tokio::test]
async fn an_election_works_with_large_values() {
    let cluster = Cluster::start("large-values", 1, &[]);
    let (channel, client) = (channel(&cluster.endpoints()), Client::new(&cluster.endpoints()));
    let value = "v".repeat(1 << 20);
    let first = grant(&channel).await;
    campaign(&channel, "e", first, &value).await.unwrap();

    let second = tokio::spawn(campaign(&channel, "e", grant(&channel).await, &value));
    wait_for_keys(&client, "e/", 2).await;
    let leader =
        ElectionClient::new(channel.clone()).leader(LeaderRequest { name: "e".into() }).await;
    assert_eq!(leader.unwrap().into_inner().kv.unwrap().value, value);

    LeaseClient::new(channel).lease_revoke(pb::LeaseRevokeRequest { id: first }).await.unwrap();
    second.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_waiter_whose_replica_moves_away_leaves_no_key() {
    let cluster = Cluster::start("moved-waiter", 2, &[]);
    let [member, other] = &cluster.members[..] else { unreachable!() };
    ok(member, &["keyspace", "create", "far", "--replicas=1"]);
    ok(member, &["keyspace", "place", "far", "--members", &member.name]);
    let keys = || ok(member, &["--keyspace=far", "get", "l/", "--prefix", "--keys-only"]);
    let grant = async |id| {
        let grant = in_keyspace(pb::LeaseGrantRequest { ttl: 600, id });
        LeaseClient::new(channel(&member.client())).lease_grant(grant).await.unwrap();
    };
    let lock = |id| {
        let request = in_keyspace(LockRequest { name: "l".into(), lease: id });
        let mut client = LockClient::new(channel(&member.client()));
        tokio::spawn(async move { client.lock(request).await })
    };

    grant(1).await;
    grant(2).await;
    lock(1).await.unwrap().unwrap();
    let waiter = lock(2);
    wait::until_async("the waiter has its key", async || keys().contains("l/2")).await;
    ok(member, &["keyspace", "place", "far", "--members", &other.name]);

    waiter.await.unwrap().unwrap_err();
    assert_eq!(keys().trim(), "l/1");
}

#[tokio::test]
async fn a_broken_tunnel_asks_for_a_retry_only_if_nothing_was_sent() {
    let mut cluster = Cluster::start("broken-tunnel", 3, &["--client-threads=1"]);
    let [front, _, host] = &mut cluster.members[..] else { unreachable!() };
    ok(front, &["keyspace", "create", "far", "--replicas=1"]);
    ok(front, &["keyspace", "place", "far", "--members", &host.name]);
    let put = || {
        let mut client = KvClient::new(channel(&front.client()));
        let request = in_keyspace(pb::PutRequest { key: "k".into(), ..Default::default() });
        async move { client.put(request).await }
    };
    put().await.unwrap();

    // The forwarding member cannot tell this host from one that has applied the put.
    host.signal(Signal::STOP);
    let sent = tokio::spawn(put());
    sleep(Duration::from_secs(1)).await;
    host.kill();
    let unknown = "etcdserver: request timed out, possibly due to connection lost";
    refused(sent.await.unwrap(), Code::Unavailable, unknown);

    let unsent = put().await.unwrap_err();
    assert!(unsent.message().ends_with("retry the request"), "{unsent}");
}

#[tokio::test]
async fn a_write_whose_response_is_dropped_says_that_it_was_applied() {
    const WRITES: i64 = 400;
    let cluster = Cluster::start("dropped-response", 1, &["--client-threads=1"]);
    let address = cluster.endpoints();
    let client = Client::new(&address);
    client.put("large", &"v".repeat(400 << 10)).await.unwrap();

    let op = |request| pb::RequestOp { request: Some(request) };
    let put = pb::PutRequest { key: "counter".into(), ..Default::default() };
    let get = pb::RangeRequest { key: "large".into(), ..Default::default() };
    let success =
        [pb::request_op::Request::RequestPut(put), pb::request_op::Request::RequestRange(get)];
    let txn = pb::TxnRequest { success: success.map(op).into(), ..Default::default() };
    let mut message = vec![0];
    message.put_u32(txn.encoded_len() as u32);
    txn.encode(&mut message).unwrap();

    // The client reads no response, so they soon exceed what the member will hold.
    let socket = tokio::net::TcpStream::connect(&address).await.unwrap();
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(1 << 30);
    let (requests, connection) = builder.handshake::<_, Bytes>(socket).await.unwrap();
    tokio::spawn(connection);
    let mut responses = Vec::new();
    for _ in 0..WRITES {
        let head = http::Request::post(format!("http://{address}/etcdserverpb.KV/Txn"));
        let head = head.header("content-type", "application/grpc").body(()).unwrap();
        let mut requests = requests.clone().ready().await.unwrap();
        let (response, mut body) = requests.send_request(head, false).unwrap();
        body.send_data(message.clone().into(), true).unwrap();
        responses.push(response);
    }
    let responses = futures_util::future::try_join_all(responses).await.unwrap();

    let mut errors = Vec::new();
    for response in responses {
        let (head, mut body) = response.into_parts();
        while let Some(chunk) = body.data().await {
            body.flow_control().release_capacity(chunk.unwrap().len()).unwrap();
        }
        let trailers = body.trailers().await.unwrap().unwrap_or(head.headers);
        errors
            .extend(Status::from_header_map(&trailers).filter(|status| status.code() != Code::Ok));
    }

    assert!(!errors.is_empty(), "the member held every response");
    assert!(errors.iter().all(|error| error.message().contains("was applied")), "{errors:?}");
    assert_eq!(client.all("counter").await.unwrap().kvs[0].version, WRITES);
}

#[tokio::test]
async fn a_forwarded_call_reports_its_own_deadline() {
    let cluster = Cluster::start("forwarded-deadline", 2, &[]);
    let front = &cluster.members[0];
    ok(front, &["keyspace", "drain", &front.name]);
    ok(front, &["keyspace", "create", "far", "--replicas=1"]);

    // The gateway's client does not enforce the deadline itself.
    let lock = async |timeout: &str| {
        let head =
            format!("quorate-keyspace: far\r\ngrpc-timeout: {timeout}\r\ncontent-length: 15");
        let request = format!("POST /v3/lock/lock HTTP/1.0\r\n{head}\r\n\r\n{{\"name\":\"bA==\"}}");
        let mut socket = TcpStream::connect(front.client()).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        response
    };
    assert!(lock("60S").await.contains(" 200 "));

    // Without the host's own answer, only the forwarding member can end the call.
    cluster.members[1].signal(Signal::STOP);
    let response = lock("100m").await;
    assert!(response.contains("context deadline exceeded"), "{response}");
}

#[test]
fn a_failed_creation_says_that_the_keyspace_may_exist() {
    let mut cluster = Cluster::start("unprotected", 2, &[]);
    cluster.members[1].kill();

    let endpoint = format!("--endpoints={}", cluster.members[0].client());
    let create = [&endpoint, "--command-timeout=200ms", "keyspace", "create", "a", "--enable-auth"];
    let error = tool("quoratectl", &create).stderr;
    assert!(error.contains("keyspace a may exist with a password that was not printed"), "{error}");
}
