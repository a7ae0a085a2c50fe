//! The peer listener answers health checks, and nothing else.

use super::Site;
use super::client::Connection;
use crate::harness::{Cluster, Etcdctl, http_get};
use crate::keyspaces::{ok, tool};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::rpc_table::RPCS;
use quorate_requires::requires;

const REFUSAL: &str = "this is a peer port";
const CHECKS: [&[&str]; 3] =
    [&["endpoint", "health"], &["endpoint", "status"], &["member", "list"]];

#[tokio::test]
async fn it_serves_no_key_and_changes_nothing() {
    let site = Site::prepare("peer-listener", 1, &["--client-cert-auth"]).start();
    ok(site.first(), &["put", "health", "secret"]);
    ok(site.first(), &["keyspace", "create", "team"]);
    let peer = Connection::plain(&site.peer()).await;

    let mut answered = Vec::new();
    for rpc in RPCS.iter().filter(|rpc| !rpc.service().starts_with("grpc.health")) {
        if !peer.grpc(rpc.path, &()).await.refusal().contains(REFUSAL) {
            answered.push(rpc.method());
        }
    }
    assert_eq!(answered, ["MemberList", "Alarm", "Status", "Authenticate"]);

    let health = pb::RangeRequest { key: "health".into(), ..Default::default() };
    let reply = peer.grpc("/etcdserverpb.KV/Range", &health).await;
    assert_eq!(reply.refusal(), "etcdserver: permission denied");

    let raise = pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
    assert!(peer.grpc("/etcdserverpb.Maintenance/Alarm", &raise).await.refusal().contains(REFUSAL));

    for keyspace in ["team", "missing", "root@team"] {
        let tenant = peer.with("quorate-keyspace", keyspace);
        let reply = tenant.grpc("/etcdserverpb.Maintenance/Status", &()).await;
        assert!(reply.refusal().contains(REFUSAL), "{keyspace}");
    }
    for path in ["/metrics", "/debug/vars", "/console", "/v3/kv/range"] {
        assert_eq!(http_get(&site.peer(), path).expect("answered").0, 404, "{path}");
    }

    // Without a certificate, nobody can try passwords.
    ok(site.first(), &["user", "add", "root:secret"]);
    ok(site.first(), &["auth", "enable"]);
    let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    assert!(peer.grpc("/etcdserverpb.Auth/Authenticate", &login).await.refusal().contains(REFUSAL));
}

#[requires(etcdctl)]
#[test]
fn the_tools_check_a_member_through_it() {
    let mut cluster = Cluster::start("peer-checks", 2, &["--bcrypt-cost=4"]);
    let first = &cluster.members[0];
    let etcdctl = Etcdctl { endpoints: format!("127.0.0.1:{}", first.peer_port) };

    let check_all = |flags: &[&str]| {
        for check in CHECKS {
            let args = [flags, check].concat();
            etcdctl.ok(&args);
            let ran =
                tool("quoratectl", &[&["--endpoints", &etcdctl.endpoints], &args[..]].concat());
            assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
        }
    };
    check_all(&[]);
    etcdctl.run(&["put", "k", "v"]).fails(REFUSAL);

    ok(first, &["user", "add", "root:secret"]);
    ok(first, &["auth", "enable"]);
    check_all(&["--user=root:secret"]);
    etcdctl.run(&["member", "list"]).fails("user name is empty");
    etcdctl.run(&["--user=root:secret", "get", "k"]).fails(REFUSAL);

    // The check still needs a quorum.
    ok(first, &["--user=root:secret", "auth", "disable"]);
    cluster.members[1].kill();
    etcdctl.run(&["--command-timeout=1s", "endpoint", "health"]).fails("unhealthy");
}
