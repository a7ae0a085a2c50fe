//! The cost of requests that are pipelined, repeated or made expensive on purpose.

use crate::auth::{enable, token, with_token};
use crate::harness::{Cluster, channel};
use crate::http_client::HttpClient;
use crate::semantics::{compare, list, put, text, txn, with_server};
use pb::compare::{CompareResult, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request as Op;
use quorate::api::proto::etcdserverpb as pb;
use tonic::Code;

const CHEAP_PASSWORDS: [&str; 1] = ["--bcrypt-cost=4"];

fn metric(address: &str, name: &str) -> f64 {
    let (_, page) = HttpClient::new(address).get("/metrics");
    let values =
        page.lines().filter_map(|line| line.strip_prefix(name)?.rsplit(' ').next()?.parse().ok());
    values.reduce(|sum: f64, value| sum + value).expect(name)
}

#[tokio::test(flavor = "current_thread")]
async fn renewals_share_their_checks_and_end_at_the_first_that_is_refused() {
    let cluster = Cluster::start("batched-renewals", 3, &CHEAP_PASSWORDS);
    let first = channel(&cluster.members[0].client());
    // Alice may write only a1. The second lease has a further key.
    for (lease, key) in [(1, "a1"), (2, "a2")] {
        let grant = pb::LeaseGrantRequest { id: lease, ttl: 600 };
        LeaseClient::new(first.clone()).lease_grant(grant).await.unwrap();
        KvClient::new(first.clone()).put(pb::PutRequest { lease, ..put(key, "") }).await.unwrap();
    }
    enable(&first).await;
    let alice = token(&first, "alice").await.unwrap();
    for member in &cluster.members {
        // A login shows that this member has enabled auth.
        token(&channel(&member.client()), "alice").await.unwrap();
        let peer_bytes = || metric(&member.client(), "etcd_network_peer_sent_bytes_total");
        let before = peer_bytes();
        let ids = || (0..3_000).map(|n| if n % 2 == 0 { 1 } else { 100 + n });
        let requests = ids().chain([2, 1]).map(|id| pb::LeaseKeepAliveRequest { id });
        let requests = with_token(tokio_stream::iter(Vec::from_iter(requests)), Some(&alice));
        let mut leases = LeaseClient::new(channel(&member.client()));
        let mut responses = leases.lease_keep_alive(requests).await.unwrap().into_inner();
        for id in ids() {
            let response = responses.message().await.unwrap().unwrap();
            assert_eq!((response.id, response.ttl), (id, if id == 1 { 600 } else { 0 }));
        }
        assert_eq!(responses.message().await.unwrap_err().code(), Code::PermissionDenied);
        // A quorum check for each renewal would take several times this.
        assert!(peer_bytes() - before < 60_000.0);
    }
}

#[test]
fn a_txn_that_scans_the_same_keys_over_and_over_is_not_proposed() {
    with_server("costly-txn", &[], |server| async move {
        for key in 0..4 {
            server.set(&format!("k{key}"), &"v".repeat(1 << 20)).await;
        }
        let one = compare("k", CompareResult::NotEqual, TargetUnion::Value("other".into()));
        let scans = |nested: usize, each: usize| {
            let compare = vec![pb::Compare { range_end: "l".into(), ..one.clone() }; each];
            let scanning = Op::RequestTxn(pb::TxnRequest { compare, ..txn([]) });
            let success =
                list(vec![scanning; nested].into_iter().chain([Op::RequestPut(put("x", ""))]));
            pb::TxnRequest { success, ..txn([]) }
        };
        assert!(text(server.txn(scans(60, 60)).await).contains("scan the same keys too often"));
        assert!(server.get("x").await.is_none());
        server.txn(scans(2, 4)).await.unwrap();
    });
}

#[tokio::test(flavor = "current_thread")]
async fn a_client_without_an_account_fills_neither_the_raft_log_nor_the_log_output() {
    let cluster = Cluster::start("anonymous-flood", 1, &CHEAP_PASSWORDS);
    let (member, channel) = (&cluster.members[0], channel(&cluster.endpoints()));
    enable(&channel).await;
    let committed = || metric(&member.client(), "etcd_server_proposals_committed_total");
    let (entries, log_bytes) = (committed(), member.log_text().len());
    for _ in 0..20 {
        let refused = KvClient::new(channel.clone()).put(put("k", "v")).await;
        assert_eq!(text(refused), "etcdserver: user name is empty");
        token(&channel, &"n".repeat(100_000)).await.unwrap_err();
    }
    assert!(committed() - entries < 5.0);
    assert!(member.log_text().len() - log_bytes < 20_000);

    let empty_operations = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(100_000));
    let (status, error) = HttpClient::new(&member.client()).post("/v3/kv/txn", &empty_operations);
    assert!(status == 429 && error.contains("values"), "{error}");
}

#[test]
fn an_http_client_that_has_left_loses_its_place_in_the_queue_for_hashing() {
    use std::io::{Read as _, Write as _};
    // One hash takes several seconds.
    let cluster = Cluster::start("left", 1, &["--bcrypt-cost=16"]);
    let mut socket = std::net::TcpStream::connect(cluster.members[0].client()).unwrap();
    let body = r#"{"name":"a","password":"b"}"#;
    let head = "POST /v3/auth/user/add HTTP/1.1\r\nhost: localhost\r\ncontent-length";
    write!(socket, "{head}: {}\r\n\r\n{body}", body.len()).unwrap();
    socket.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
}
