//! Tests users, roles and tokens against real processes: which requests are refused, with which
//! error text, and that every RPC checks permissions.

use crate::client::refused;
use crate::harness::{Cluster, Etcdctl, TempDir, channel};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::{authpb, v3electionpb, v3lockpb};
use quorate::api::rpc_table::{Access, Kind, RPCS};
use quorate_requires::requires;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

pub fn with_token<T>(message: T, token: Option<&str>) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(10));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    }
    request
}

pub async fn token(channel: &Channel, name: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: "secret".into() };
    Ok(AuthClient::new(channel.clone()).authenticate(request).await?.into_inner().token)
}

/// Creates two users and enables auth: root has the root role, and alice may read [a, b) and write
/// the key a1.
pub async fn enable(channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    for name in ["root", "alice"] {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        };
        auth.user_add(user).await.expect("a new user");
    }
    let root = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(root).await.expect("the root role need not exist");
    auth.role_add(pb::AuthRoleAddRequest { name: "some".into() }).await.expect("a new role");
    use authpb::permission::Type;
    for (kind, key, end) in [(Type::Read, "a", "b"), (Type::Write, "a1", "")] {
        let perm =
            authpb::Permission { perm_type: kind as i32, key: key.into(), range_end: end.into() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: "some".into(), perm: Some(perm) };
        auth.role_grant_permission(grant).await.expect("a permission");
    }
    let alice = pb::AuthUserGrantRoleRequest { user: "alice".into(), role: "some".into() };
    auth.user_grant_role(alice).await.expect("the role");
    auth.auth_enable(pb::AuthEnableRequest {}).await.expect("enabled");
}

/// Calls an RPC with an empty message.
pub async fn call_empty(
    channel: &Channel,
    path: &'static str,
    kind: Kind,
    token: Option<&str>,
) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = tonic::codegen::http::uri::PathAndQuery::from_static(path);
    let codec = ProstCodec::<(), ()>::default();
    match kind {
        Kind::Unary => grpc.unary(with_token((), token), path, codec).await.map(drop),
        Kind::ServerStream => {
            let answer = grpc.server_streaming(with_token((), token), path, codec).await?;
            answer.into_inner().message().await.map(drop)
        }
        Kind::BidiStream => unreachable!("streams of requests are tested by hand"),
    }
}

/// Calls each RPC for which the required permission depends on the request's content. Most calls
/// use a key that the user alice may not access. Returns the status of each call, by RPC path.
async fn by_request(channel: &Channel, token: Option<&str>) -> BTreeMap<&'static str, Status> {
    let mut refused = BTreeMap::new();
    let mut record = |path, result: Result<(), Status>| {
        refused.insert(path, result.err().unwrap_or_else(|| Status::ok("")));
    };
    let (mut kv, mut auth) = (KvClient::new(channel.clone()), AuthClient::new(channel.clone()));
    let key = || bytes::Bytes::from_static(b"secret");
    let range = || pb::RangeRequest { key: key(), ..Default::default() };
    let put = || pb::PutRequest { key: key(), ..Default::default() };
    record("/etcdserverpb.KV/Range", kv.range(with_token(range(), token)).await.map(drop));
    let mut streamed = async || -> Result<(), Status> {
        let answer = kv.range_stream(with_token(range(), token)).await?;
        answer.into_inner().message().await.map(drop)
    };
    record("/etcdserverpb.KV/RangeStream", streamed().await);
    record("/etcdserverpb.KV/Put", kv.put(with_token(put(), token)).await.map(drop));
    let delete = pb::DeleteRangeRequest { key: key(), ..Default::default() };
    record(
        "/etcdserverpb.KV/DeleteRange",
        kv.delete_range(with_token(delete, token)).await.map(drop),
    );
    // The forbidden put is nested two txns deep, in a branch that is not taken.
    use pb::request_op::Request as Op;
    let nest = |op: Op| pb::TxnRequest {
        failure: vec![pb::RequestOp { request: Some(op) }],
        ..Default::default()
    };
    let txn = nest(Op::RequestTxn(nest(Op::RequestPut(put()))));
    record("/etcdserverpb.KV/Txn", kv.txn(with_token(txn, token)).await.map(drop));
    let state = Some(quorate::api::proto::quorate::PastState { revision: 1, ..Default::default() });
    let revert = quorate::api::proto::quorate::RevertRequest {
        key: key(),
        before: state.clone(),
        after: state,
        ..Default::default()
    };
    let mut audit = quorate::api::proto::quorate::audit_client::AuditClient::new(channel.clone());
    record("/quorate.Audit/Revert", audit.revert(with_token(revert, token)).await.map(drop));
    let mut lease = LeaseClient::new(channel.clone());
    let keep = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 99 }]);
    let kept = async || -> Result<(), Status> {
        let answer = lease.lease_keep_alive(with_token(keep, token)).await?;
        answer.into_inner().message().await.map(drop)
    };
    record("/etcdserverpb.Lease/LeaseKeepAlive", kept().await);
    let leases = lease.lease_leases(with_token(pb::LeaseLeasesRequest {}, token)).await;
    record("/etcdserverpb.Lease/LeaseLeases", leases.map(drop));
    // The permission check comes first, even if the alarm type is unknown.
    let alarm = pb::AlarmRequest { action: 1, member_id: 0, alarm: 9 };
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel.clone());
    record(
        "/etcdserverpb.Maintenance/Alarm",
        maintenance.alarm(with_token(alarm, token)).await.map(drop),
    );
    let get = pb::AuthUserGetRequest { name: "root".into() };
    record("/etcdserverpb.Auth/UserGet", auth.user_get(with_token(get, token)).await.map(drop));
    let get = pb::AuthRoleGetRequest { role: "root".into() };
    record("/etcdserverpb.Auth/RoleGet", auth.role_get(with_token(get, token)).await.map(drop));
    let mut lock = v3lockpb::lock_client::LockClient::new(channel.clone());
    let request = v3lockpb::LockRequest { name: key(), lease: 0 };
    record("/v3lockpb.Lock/Lock", lock.lock(with_token(request, token)).await.map(drop));
    let request = v3lockpb::UnlockRequest { key: key() };
    record("/v3lockpb.Lock/Unlock", lock.unlock(with_token(request, token)).await.map(drop));
    let mut election = v3electionpb::election_client::ElectionClient::new(channel.clone());
    let leader =
        || Some(v3electionpb::LeaderKey { key: key(), rev: 1, lease: 7, ..Default::default() });
    let name = || v3electionpb::LeaderRequest { name: key() };
    let request = v3electionpb::CampaignRequest { name: key(), ..Default::default() };
    record(
        "/v3electionpb.Election/Campaign",
        election.campaign(with_token(request, token)).await.map(drop),
    );
    let request = v3electionpb::ProclaimRequest { leader: leader(), ..Default::default() };
    record(
        "/v3electionpb.Election/Proclaim",
        election.proclaim(with_token(request, token)).await.map(drop),
    );
    record(
        "/v3electionpb.Election/Leader",
        election.leader(with_token(name(), token)).await.map(drop),
    );
    let mut observed = async || -> Result<(), Status> {
        let answer = election.observe(with_token(name(), token)).await?;
        answer.into_inner().message().await.map(drop)
    };
    record("/v3electionpb.Election/Observe", observed().await);
    let request = v3electionpb::ResignRequest { leader: leader() };
    record(
        "/v3electionpb.Election/Resign",
        election.resign(with_token(request, token)).await.map(drop),
    );
    record("/etcdserverpb.Watch/Watch", watch(channel, "secret", "", token).await);
    refused
}

/// Creates a watcher, and converts a refusal in the watch response into a `Status`.
async fn watch(channel: &Channel, key: &str, end: &str, token: Option<&str>) -> Result<(), Status> {
    let create = pb::WatchCreateRequest {
        key: key.to_string().into(),
        range_end: end.to_string().into(),
        ..Default::default()
    };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let requests = tokio_stream::iter([pb::WatchRequest { request_union: Some(create) }]);
    let answer = WatchClient::new(channel.clone()).watch(with_token(requests, token)).await?;
    let first = answer.into_inner().message().await?.expect("an answer");
    if first.canceled {
        assert!(first.created && first.watch_id == -1, "{first:?}");
        let reason = first.cancel_reason;
        let text = reason.split_once(" desc = ").expect("as Go prints it").1.to_string();
        let code = match reason.split(" = ").nth(1).and_then(|rest| rest.split(' ').next()) {
            Some("PermissionDenied") => Code::PermissionDenied,
            Some("InvalidArgument") => Code::InvalidArgument,
            Some("Unauthenticated") => Code::Unauthenticated,
            other => panic!("{other:?} in {reason}"),
        };
        return Err(Status::new(code, text));
    }
    Ok(())
}

/// Watch creations, including refused ones, are answered in request order. A client that pipelines
/// them has no other way to match responses to requests.
#[tokio::test]
async fn watches_are_answered_in_order() {
    let cluster = Cluster::start("auth-watches", 1, &["--bcrypt-cost=4"]);
    let channel = channel(&cluster.endpoints());
    enable(&channel).await;
    let alice = token(&channel, "alice").await.expect("the password is right");
    let keys = ["a1", "secret", "a2", "a3", "secret", "secret", "a4"];
    let create = |key: &&str| pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(
            pb::WatchCreateRequest { key: key.to_string().into(), ..Default::default() },
        )),
    };
    // Send all requests at once, and keep the stream open.
    let requests = tokio_stream::iter(keys.iter().map(create).collect::<Vec<_>>());
    let requests = tokio_stream::StreamExt::chain(requests, tokio_stream::pending());
    let answer = WatchClient::new(channel.clone()).watch(with_token(requests, Some(&alice))).await;
    let mut answers = answer.expect("a stream").into_inner();
    for key in keys {
        let answer = answers.message().await.expect("the stream lives").expect("an answer");
        assert!(answer.created, "{answer:?}");
        assert_eq!(answer.canceled, key == "secret", "{key}: {answer:?}");
    }
}

#[tokio::test]
async fn every_rpc_checks_permissions() {
    let cluster = Cluster::start("auth", 1, &["--bcrypt-cost=4"]);
    let channel = channel(&cluster.endpoints());
    enable(&channel).await;
    let alice = token(&channel, "alice").await.expect("the password is right");
    let empty = "etcdserver: user name is empty";
    let denied = "etcdserver: permission denied";
    for rpc in RPCS.iter().filter(|rpc| rpc.kind != Kind::BidiStream) {
        let anonymous = call_empty(&channel, rpc.path, rpc.kind, None);
        let user = call_empty(&channel, rpc.path, rpc.kind, Some(&alice));
        match rpc.access {
            Access::Known | Access::Admin | Access::AdminNow => {
                let status = anonymous.await.expect_err(rpc.path);
                assert_eq!(
                    (status.code(), status.message()),
                    (Code::InvalidArgument, empty),
                    "{}",
                    rpc.path
                );
                let status = user.await.err();
                let is_denied = status.is_some_and(|status| status.message() == denied);
                assert_eq!(is_denied, rpc.access != Access::Known, "{}", rpc.path);
            }
            Access::Open => {
                if let Err(status) = anonymous.await {
                    assert_ne!(status.message(), empty, "{}", rpc.path);
                }
            }
            Access::ByRequest => {}
        }
    }
    let anonymous = by_request(&channel, None).await;
    let user = by_request(&channel, Some(&alice)).await;
    for rpc in RPCS.iter().filter(|rpc| rpc.access == Access::ByRequest) {
        let (anonymous, user) = (&anonymous[rpc.path], &user[rpc.path]);
        assert_eq!(anonymous.message(), empty, "{}", rpc.path);
        // The lease RPCs succeed, because only leases with attached keys need a permission to be
        // renewed or listed.
        if rpc.service() == "etcdserverpb.Lease" {
            assert_eq!(user.code(), Code::Ok, "{}: {user:?}", rpc.path);
        } else {
            assert_eq!(user.message(), denied, "{}", rpc.path);
        }
    }
    for bad in ["nonsense", "a.b.c", "aaaaaaaaaaaaaaaa.1", "x.18446744073709551615", ""] {
        let status =
            call_empty(&channel, "/etcdserverpb.Maintenance/Status", Kind::Unary, Some(bad)).await;
        refused(status, Code::Unauthenticated, "etcdserver: invalid auth token");
    }
}

/// Lock, Campaign and Proclaim grant a lease if the request has none. A refused request must not
/// leave that lease behind.
#[tokio::test]
async fn a_refused_request_leaves_no_lease() {
    let cluster = Cluster::start("auth-leases", 1, &["--bcrypt-cost=4"]);
    let channel = channel(&cluster.endpoints());
    enable(&channel).await;
    let alice = token(&channel, "alice").await.expect("the password is right");
    let root = token(&channel, "root").await.expect("the password is right");
    let mut lock = v3lockpb::lock_client::LockClient::new(channel.clone());
    let mut election = v3electionpb::election_client::ElectionClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel.clone());
    for token in [None, Some(alice.as_str())] {
        let request = v3lockpb::LockRequest { name: "secret".into(), lease: 0 };
        lock.lock(with_token(request, token)).await.expect_err("not hers");
        let request = v3electionpb::CampaignRequest { name: "secret".into(), ..Default::default() };
        election.campaign(with_token(request, token)).await.expect_err("not hers");
        let leader = v3electionpb::LeaderKey { key: "secret".into(), ..Default::default() };
        let request = v3electionpb::ProclaimRequest { leader: Some(leader), value: "v".into() };
        election.proclaim(with_token(request, token)).await.expect_err("not hers");
    }
    // Alice may write this key, so Proclaim passes the permission check and grants a lease.
    // Proclaim then fails because she has not won the election, and the server must revoke that
    // lease.
    let leader = v3electionpb::LeaderKey { key: "a1".into(), rev: 77, ..Default::default() };
    let request = v3electionpb::ProclaimRequest { leader: Some(leader), value: "v".into() };
    let refused =
        election.proclaim(with_token(request, Some(&alice))).await.expect_err("no leader");
    assert_eq!(refused.message(), "election: not leader");
    for _ in 0..500 {
        let list = with_token(pb::LeaseLeasesRequest {}, Some(&root));
        if leases.lease_leases(list).await.expect("root may").into_inner().leases.is_empty() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("a lease was left behind");
}

#[tokio::test]
async fn permissions_are_those_of_the_keys() {
    let cluster = Cluster::start("auth-keys", 3, &["--bcrypt-cost=4"]);
    let first = channel(cluster.endpoints().split(',').next().expect("three"));
    enable(&first).await;
    let alice = token(&first, "alice").await.expect("the password is right");
    // Every member accepts the token, whichever member issued it.
    for address in cluster.endpoints().split(',') {
        let channel = channel(address);
        let mut kv = KvClient::new(channel.clone());
        let put = |key: &str, prev_kv| pb::PutRequest {
            key: key.to_string().into(),
            prev_kv,
            ..Default::default()
        };
        kv.put(with_token(put("a1", true), Some(&alice))).await.expect("she may");
        let other = kv.put(with_token(put("a2", false), Some(&alice))).await;
        refused(other, Code::PermissionDenied, "etcdserver: permission denied");
        // Alice may watch her range or one key in it, but nothing beyond it.
        for (key, end, may) in [
            ("a", "b", true),
            ("a1", "", true),
            ("a", "c", false),
            ("a", "\0", false),
            ("", "\0", false),
        ] {
            let watched = watch(&channel, key, end, Some(&alice)).await;
            assert_eq!(watched.is_ok(), may, "{key:?} {end:?}");
        }
    }
    // A password change invalidates the user's tokens.
    let root = token(&first, "root").await.expect("the password is right");
    let mut auth = AuthClient::new(first.clone());
    let change = pb::AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "other".into(),
        ..Default::default()
    };
    auth.user_change_password(with_token(change, Some(&root))).await.expect("root may");
    let status = watch(&first, "a1", "", Some(&alice)).await.expect_err("an old token");
    assert_eq!(status.code(), Code::Unauthenticated);
    let status = token(&first, "alice").await.expect_err("an old password");
    assert_eq!(status.message(), "etcdserver: authentication failed, invalid user ID or password");
    auth.auth_disable(with_token(pb::AuthDisableRequest {}, Some(&root))).await.expect("root may");
    watch(&first, "a1", "", None).await.expect("nobody need be named any more");
    let status = token(&first, "root").await.expect_err("there are no tokens any more");
    assert_eq!(status.message(), "etcdserver: authentication is not enabled");
}

#[tokio::test]
async fn signed_tokens_hold_across_members_and_die_with_a_change() {
    let dir = TempDir::new("jwt");
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "a secret of some length").expect("written");
    let option =
        format!("--auth-token=jwt,sign-method=HS256,ttl=10m,priv-key={}", secret.display());
    let mut cluster = Cluster::start("auth-jwt", 1, &["--bcrypt-cost=4", &option]);
    let address = cluster.endpoints();
    enable(&channel(&address)).await;
    let alice = token(&channel(&address), "alice").await.expect("the password is right");
    assert_eq!(alice.split('.').count(), 3, "{alice}");
    // A signed token needs no server-side state, so it survives a restart.
    cluster.members[0].terminate();
    cluster.members[0].start();
    cluster.wait_ready();
    let channel = channel(&address);
    watch(&channel, "a1", "", Some(&alice)).await.expect("it is still hers");
    let root = token(&channel, "root").await.expect("the password is right");
    let role = pb::AuthRoleAddRequest { name: "another".into() };
    AuthClient::new(channel.clone())
        .role_add(with_token(role, Some(&root)))
        .await
        .expect("root may");
    let old = watch(&channel, "a1", "", Some(&alice)).await;
    refused(old, Code::InvalidArgument, "etcdserver: revision of auth store is old");
}

/// Manages users and roles as an operator would, and checks etcdctl's output.
#[requires(etcdctl)]
#[test]
fn etcdctl_manages_users() {
    let cluster = Cluster::start("auth-ctl", 1, &["--bcrypt-cost=4"]);
    let ctl = Etcdctl { endpoints: cluster.endpoints() };
    assert_eq!(ctl.ok(&["user", "add", "root:secret"]), "User root created\n");
    assert_eq!(ctl.ok(&["user", "add", "u1:pw"]), "User u1 created\n");
    assert_eq!(ctl.ok(&["role", "add", "r1"]), "Role r1 created\n");
    assert_eq!(
        ctl.ok(&["role", "grant-permission", "r1", "readwrite", "p/", "--prefix"]),
        "Role r1 updated\n"
    );
    assert_eq!(ctl.ok(&["user", "grant-role", "u1", "r1"]), "Role r1 is granted to user u1\n");
    assert_eq!(ctl.ok(&["auth", "enable"]), "Authentication Enabled\n");
    let root = "--user=root:secret";
    let user = "--user=u1:pw";
    assert_eq!(ctl.ok(&[user, "put", "p/x", "1"]), "OK\n");
    assert_eq!(ctl.ok(&[user, "get", "p/", "--prefix"]), "p/x\n1\n");
    ctl.run(&[user, "put", "q", "1"]).fails("permission denied");
    ctl.run(&["get", "p/x"]).fails("user name is empty");
    let wrong = ctl.run(&["--user=u1:no", "get", "p/x"]);
    wrong.fails("authentication failed, invalid user ID or password");
    assert!(ctl.ok(&[root, "role", "get", "r1"]).contains("[p/, p0) (prefix p/)"));
    assert_eq!(ctl.ok(&[root, "user", "list"]), "root\nu1\n");
    assert_eq!(
        ctl.ok(&[root, "user", "revoke-role", "u1", "r1"]),
        "Role r1 is revoked from user u1\n"
    );
    ctl.run(&[user, "get", "p/x"]).fails("permission denied");
    assert_eq!(ctl.ok(&[root, "auth", "disable"]), "Authentication Disabled\n");
    assert_eq!(ctl.ok(&["get", "p/x"]), "p/x\n1\n");
}

#[tokio::test]
async fn automatic_compaction_continues_with_auth_enabled() {
    let cluster = Cluster::start("auth-compactor", 1, &["--auto-compaction-retention=1s"]);
    let channel = channel(&cluster.members[0].client());
    enable(&channel).await;
    let root = token(&channel, "root").await.expect("a token");
    let mut kv = KvClient::new(channel);
    for _ in 0..2 {
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        kv.put(with_token(put, Some(&root))).await.expect("root may write");
    }
    let first = pb::RangeRequest { key: "a".into(), revision: 2, ..Default::default() };
    for _ in 0..600 {
        match kv.range(with_token(first.clone(), Some(&root))).await {
            Ok(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(status) => {
                assert!(status.message().contains("has been compacted"), "{status}");
                return;
            }
        }
    }
    panic!("the first put was never compacted");
}
