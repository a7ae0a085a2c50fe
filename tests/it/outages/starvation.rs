//! A member that runs only in brief bursts sheds the connections of etcd's Go client, and no others.

use super::{GO, Metadata, Watch, in_time, put, roles, with, write};
use crate::harness::{Cluster, Member, channel, runtime};
use quorate::api::proto::etcdserverpb as pb;
use quorate_test_support::process::Signal;
use std::pin::pin;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::codegen::http;

/// Makes one request, and returns a task that ends when the server closes the connection.
async fn connect(member: &Member, metadata: Metadata<'_>) -> JoinHandle<()> {
    let socket = tokio::net::TcpStream::connect(member.client()).await.expect("a connection");
    let (mut requests, connection) = h2::client::handshake(socket).await.expect("HTTP/2");

    let mut request = http::Request::get("http://member/version");
    for (name, value) in metadata {
        request = request.header(*name, *value);
    }
    let (response, _) = requests.send_request(request.body(()).unwrap(), true).expect("a stream");

    let open = tokio::spawn(async move { drop((connection.await, requests)) });
    response.await.expect("a response");
    open
}

async fn starve(member: &Member) {
    loop {
        member.signal(Signal::STOP);
        sleep(Duration::from_millis(350)).await;
        member.signal(Signal::CONT);
        sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_starved_member_sheds_go_clients_and_still_serves_those_that_return() {
    let cluster = Cluster::start("starved", 3, &[]);

    runtime().block_on(async {
        let [leader, victim, _] = roles(&cluster).await.map(|at| &cluster.members[at]);
        let (go, other) = (connect(victim, &[GO]).await, connect(victim, &[]).await);
        let mut watch = Watch::open(victim, &[GO]).await;
        let id = watch.create("k").await;

        let checks = async {
            in_time("a GOAWAY", go).await.expect("no panic");
            assert!(!other.is_finished());

            let revision = write(leader, &[], "k").await;
            watch.expect(id, &[revision]).await;
            let mut kv = pb::kv_client::KvClient::new(channel(&victim.client()));
            kv.put(with(&[GO], put("other"))).await.expect("a put");
        };
        futures_util::future::select(pin!(checks), pin!(starve(victim))).await;
        victim.signal(Signal::CONT);
    });
}
