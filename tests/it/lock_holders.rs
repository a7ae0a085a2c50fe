//! A lock has one holder, whatever its holder's earlier calls still do.

use crate::client::Client;
use crate::failed_calls::{campaign, grant, lock, wait_for_keys};
use crate::failures::leader;
use crate::harness::{Cluster, channel};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::v3lockpb::UnlockRequest;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate_test_support::wait;
use rustix::process::Signal;
use std::io::Write as _;
use std::time::Duration;
use tonic::transport::Channel;

/// Checks that `count` keys stay below `prefix` while a resumed member does what it had left.
async fn assert_keys_stay(cluster: &Cluster, resumed: usize, prefix: &str, count: i64) {
    let client = Client::new(&cluster.members[resumed].client());
    cluster.members[resumed].signal(Signal::CONT);
    wait::until_async("the member commits", async || client.put("other", "").await.is_ok()).await;

    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(client.all(prefix).await.unwrap().count, count, "a held key was deleted");
}

async fn leader_and_follower(cluster: &Cluster) -> (usize, usize) {
    let clients = Vec::from_iter(cluster.members.iter().map(|it| Client::new(&it.client())));
    let leader = wait::until_async("a member leads", async || leader(&clients).await).await;
    (leader, (leader + 1) % clients.len())
}

async fn revoke(channel: &Channel, id: i64) {
    LeaseClient::new(channel.clone()).lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
}

#[tokio::test]
async fn a_resumed_member_does_not_free_a_held_lock() {
    let cluster = Cluster::start("resumed-lock", 3, &[]);
    let (running, frozen) = leader_and_follower(&cluster).await;
    let [first, second] = [frozen, running].map(|at| channel(&cluster.members[at].client()));
    let client = Client::new(&cluster.members[running].client());

    let (earlier, lease) = (grant(&second).await, grant(&second).await);
    lock(&second, "n/lock", earlier).await.unwrap();
    campaign(&second, "n/election", earlier, "v").await.unwrap();
    let locking = tokio::spawn(lock(&first, "n/lock", lease));
    let campaigning = tokio::spawn(campaign(&first, "n/election", lease, "v"));
    wait_for_keys(&client, "n/", 4).await;

    cluster.members[frozen].signal(Signal::STOP);
    locking.abort();
    campaigning.abort();
    revoke(&second, earlier).await;
    lock(&second, "n/lock", lease).await.unwrap();
    campaign(&second, "n/election", lease, "v").await.unwrap();

    assert_keys_stay(&cluster, frozen, "n/", 2).await;
}

/// The client has given up the call that arrives second, as if its member had been frozen.
#[tokio::test]
async fn a_waiter_outlasts_a_late_call_with_its_lease() {
    let cluster = Cluster::start("late-call", 1, &[]);
    let (channel, client) = (channel(&cluster.endpoints()), Client::new(&cluster.endpoints()));
    let (holder, lease) = (grant(&channel).await, grant(&channel).await);
    let key = async || {
        let keys = client.all("l/").await.unwrap().kvs;
        keys.into_iter().find(|key| key.lease == lease).unwrap_or_default()
    };

    lock(&channel, "l", holder).await.unwrap();
    let waiter = tokio::spawn(lock(&channel, "l", lease));
    wait_for_keys(&client, "l/", 2).await;
    let late = tokio::spawn(lock(&channel, "l", lease));
    wait::until_async("the late call has the key", async || key().await.version == 2).await;

    late.abort();
    wait::until_async("the waiter has a new key", async || key().await.version == 1).await;
    revoke(&channel, holder).await;
    assert_eq!(waiter.await.unwrap().unwrap(), key().await.key);
}

#[tokio::test]
async fn a_late_release_does_not_free_a_later_acquisition() {
    let cluster = Cluster::start("late-unlock", 3, &[]);
    let (running, frozen) = leader_and_follower(&cluster).await;
    let channel = channel(&cluster.members[running].client());
    let lease = grant(&channel).await;
    let key = lock(&channel, "l", lease).await.unwrap();

    // The kernel accepts this request for the frozen member, and the client then gives up.
    cluster.members[frozen].signal(Signal::STOP);
    let body = format!(r#"{{"key":"{}"}}"#, BASE64_STANDARD.encode(&key));
    let mut socket = std::net::TcpStream::connect(cluster.members[frozen].client()).unwrap();
    let head = format!("POST /v3/lock/unlock HTTP/1.0\r\ncontent-length: {}", body.len());
    socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
    drop(socket);

    LockClient::new(channel.clone()).unlock(UnlockRequest { key }).await.unwrap();
    lock(&channel, "l", lease).await.unwrap();
    assert_keys_stay(&cluster, frozen, "l/", 1).await;
}
