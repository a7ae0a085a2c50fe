//! Tests the Lock and Election services and RangeStream over gRPC.

use crate::client::refused;
use crate::harness::{Cluster, channel};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::v3electionpb as epb;
use quorate::api::proto::v3electionpb::election_client::ElectionClient;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate::api::proto::v3lockpb::{LockRequest, UnlockRequest};
use std::time::Duration;
use tonic::Code;
use tonic::transport::Channel;

async fn connected(name: &str) -> (Cluster, Channel) {
    let cluster = Cluster::start(name, 1, &[]);
    let channel = channel(&cluster.endpoints());
    (cluster, channel)
}

async fn lease(channel: &Channel, ttl: i64) -> i64 {
    let mut client = LeaseClient::new(channel.clone());
    let grant = pb::LeaseGrantRequest { ttl, id: 0 };
    client.lease_grant(grant).await.expect("a lease").into_inner().id
}

async fn revoke(channel: &Channel, id: i64) {
    let mut client = LeaseClient::new(channel.clone());
    client.lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("revoked");
}

async fn count(channel: &Channel, prefix: &'static str, end: &'static str) -> i64 {
    let request = pb::RangeRequest {
        key: prefix.into(),
        range_end: end.into(),
        count_only: true,
        ..Default::default()
    };
    KvClient::new(channel.clone()).range(request).await.expect("a count").into_inner().count
}

/// Sleeps long enough to check that something does not happen.
async fn pause() {
    tokio::time::sleep(Duration::from_millis(300)).await;
}

#[tokio::test]
async fn a_lock_has_one_holder_at_a_time_in_the_order_of_asking() {
    let (_cluster, channel) = connected("lock").await;
    let acquire = |lease: i64| {
        let mut client = LockClient::new(channel.clone());
        tokio::spawn(async move {
            let request = LockRequest { name: "my".into(), lease };
            client.lock(request).await.map(|answer| answer.into_inner().key)
        })
    };
    let (a, b, c) =
        (lease(&channel, 60).await, lease(&channel, 60).await, lease(&channel, 60).await);
    let first = acquire(a).await.expect("no panic").expect("nobody holds it");
    assert_eq!(first, format!("my/{a:x}"));
    assert_eq!(acquire(a).await.expect("no panic").expect("it is held with this lease"), first);
    let second = acquire(b);
    while count(&channel, "my/", "my0").await < 2 {
        tokio::task::yield_now().await;
    }
    let third = acquire(c);
    while count(&channel, "my/", "my0").await < 3 {
        tokio::task::yield_now().await;
    }
    pause().await;
    assert!(!second.is_finished() && !third.is_finished());
    // A client that stops waiting leaves no key behind.
    third.abort();
    let mut attempts = 0;
    while count(&channel, "my/", "my0").await > 2 {
        attempts += 1;
        assert!(attempts < 1_000, "the key of a client that went away stays");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut client = LockClient::new(channel.clone());
    client.unlock(UnlockRequest { key: first }).await.expect("unlocked");
    assert_eq!(second.await.expect("no panic").expect("its turn"), format!("my/{b:x}"));
    // The lock is released when its holder's lease is revoked.
    let last = acquire(a);
    pause().await;
    assert!(!last.is_finished());
    revoke(&channel, b).await;
    last.await.expect("no panic").expect("its turn");
    let unknown = client.lock(LockRequest { name: "my".into(), lease: 12_345 }).await;
    refused(unknown, Code::Unknown, "etcdserver: requested lease not found");
}

#[tokio::test]
async fn an_election_has_one_leader_whom_everybody_can_follow() {
    let (_cluster, channel) = connected("election").await;
    let client = || ElectionClient::new(channel.clone());
    let name = || epb::LeaderRequest { name: "e".into() };
    refused(client().leader(name()).await, Code::Unknown, "election: no leader");
    let mut observed = client().observe(name()).await.expect("a stream").into_inner();
    let mut next = async || {
        let response = tokio::time::timeout(Duration::from_secs(10), observed.message()).await;
        let kv =
            response.expect("in time").expect("no error").expect("no end").kv.expect("a value");
        String::from_utf8(kv.value.to_vec()).expect("text")
    };
    let campaign = |lease: i64, value: &'static str| {
        let mut client = client();
        tokio::spawn(async move {
            let request = epb::CampaignRequest { name: "e".into(), lease, value: value.into() };
            client.campaign(request).await.map(|a| a.into_inner().leader.expect("a leader key"))
        })
    };
    let (a, b) = (lease(&channel, 60).await, lease(&channel, 60).await);
    let first = campaign(a, "one").await.expect("no panic").expect("nobody else runs");
    assert_eq!((first.key.clone(), first.lease), (format!("e/{a:x}").into(), a));
    assert_eq!(next().await, "one");
    let second = campaign(b, "two");
    let proclaim = |leader: &epb::LeaderKey, value: &'static str| epb::ProclaimRequest {
        leader: Some(leader.clone()),
        value: value.into(),
    };
    client().proclaim(proclaim(&first, "one and a half")).await.expect("it leads");
    assert_eq!(next().await, "one and a half");
    pause().await;
    assert!(!second.is_finished());
    client().resign(epb::ResignRequest { leader: Some(first.clone()) }).await.expect("it led");
    let second = second.await.expect("no panic").expect("its turn");
    assert_eq!(next().await, "two");
    let late = client().proclaim(proclaim(&first, "three")).await;
    refused(late, Code::Unknown, "election: not leader");
    client().resign(epb::ResignRequest { leader: Some(first) }).await.expect("nothing to give up");
    let leader = client().leader(name()).await.expect("one leads").into_inner().kv.expect("a key");
    assert_eq!((leader.key, leader.create_revision), (second.key, second.rev));
    let status = client().resign(epb::ResignRequest { leader: None }).await.expect_err("no leader");
    assert_eq!(status.message(), "\"leader\" field must be provided");
    let nothing = epb::LeaderKey { lease: a, ..Default::default() };
    let status = client().proclaim(proclaim(&nothing, "x")).await.expect_err("no key");
    assert_eq!(status.message(), "etcdserver: key is not provided");
}

#[tokio::test]
async fn a_streamed_range_adds_up_to_the_plain_one() {
    let (_cluster, channel) = connected("pieces").await;
    let mut kv = KvClient::new(channel.clone());
    for number in 0..300 {
        let put = pb::PutRequest {
            key: format!("k/{number:03}").into(),
            value: vec![b'a' + (number * 7 % 26) as u8; 20_000].into(),
            ..Default::default()
        };
        kv.put(put).await.expect("put");
    }
    // Sort target 4 is the value. Any target other than the key makes the server sort, even if the
    // request has no sort order.
    for (limit, count_only, keys_only, sort_target) in [
        (0, false, false, 0),
        (7, false, false, 0),
        (250, false, false, 0),
        (0, true, false, 0),
        (0, false, true, 0),
        (0, false, false, 4),
        (250, false, false, 4),
    ] {
        let request = pb::RangeRequest {
            key: "k/".into(),
            range_end: "k0".into(),
            limit,
            count_only,
            keys_only,
            sort_target,
            ..Default::default()
        };
        let plain = kv.range(request.clone()).await.expect("a range").into_inner();
        let mut chunks = kv.range_stream(request).await.expect("a stream").into_inner();
        let mut sum = pb::RangeResponse::default();
        let mut number = 0;
        while let Some(chunk) = chunks.message().await.expect("no error") {
            let chunk = chunk.range_response.expect("a range");
            assert!(sum.header.is_none(), "only the last piece has a header");
            number += 1;
            sum.kvs.extend(chunk.kvs);
            (sum.header, sum.more, sum.count) = (chunk.header, chunk.more, chunk.count);
            if number == 2 && limit == 0 {
                // The stream does not see writes made while it is being read.
                let put = pb::PutRequest { key: "k/zzz".into(), ..Default::default() };
                KvClient::new(channel.clone()).put(put).await.expect("put");
                let delete = pb::DeleteRangeRequest { key: "k/zzz".into(), ..Default::default() };
                KvClient::new(channel.clone()).delete_range(delete).await.expect("deleted");
            }
        }
        assert_eq!(sum, plain, "limit {limit}");
        assert!(limit == 7 || count_only || number > 2, "{number} pieces");
    }
    for (request, text) in [
        (
            pb::RangeRequest { key: "k".into(), sort_order: 2, ..Default::default() },
            "RangeStream does not support custom sort orders",
        ),
        (
            pb::RangeRequest { key: "k".into(), min_mod_revision: 1, ..Default::default() },
            "RangeStream does not support revision filters",
        ),
    ] {
        refused(kv.range_stream(request).await, Code::Unimplemented, text);
    }
}
