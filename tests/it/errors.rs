//! Provokes every `ApiError` over gRPC, and checks its code and text. `NOT_PROVOKED` lists the
//! errors that cannot be provoked here, each with a reason or with the test that covers it.

use crate::harness::{Cluster, Member, channel, free_port};
use quorate::api::errors::{ALL, row};
use quorate::api::proto::authpb;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::{
    KeyspaceChangeRequest, KeyspaceCreateRequest, KeyspaceListRequest, KeyspacePhase,
};
use quorate::kv::types::ApiError;
use std::path::Path;
use std::time::Duration;
use tonic::metadata::MetadataValue;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Errors that this test does not reliably provoke, each with a reason or the test that covers it.
const NOT_PROVOKED: &[(ApiError, &str)] = &[
    (ApiError::TooManyRequests, "node/tests/stories.rs: the queue is full at once"),
    (ApiError::Damaged, "damage/mod.rs: a lone member with a damaged page"),
    (ApiError::LeaderChanged, "migration/operator.rs: a step whose leader changed meanwhile"),
    (ApiError::Stopped, "node/tests/stories.rs: a request under way when the member stops"),
    (ApiError::Timeout, "one of the three timeouts is met, which one depends on the moment"),
    (ApiError::TimeoutLeaderFail, "one of the three timeouts is met"),
    (ApiError::TimeoutConnectionLost, "one of the three timeouts is met"),
    (ApiError::TimeoutLeaderTransfer, "the successor would have to die at the right moment"),
    (ApiError::MemberIdExists, "ids come from URLs and the time; node/tests/stories.rs"),
    (ApiError::TooManyKeyspaces, "there would have to be thousands"),
    (ApiError::KeyspaceLoading, "tests/it/keyspaces.rs"),
    (ApiError::BadPiece, "tests/it/keyspaces.rs"),
    (ApiError::TooManyKeys, "tests/it/keyspaces.rs"),
    (ApiError::TooManyLeases, "tests/it/keyspaces.rs"),
    (ApiError::TooManyUsers, "tests/it/keyspaces.rs"),
    (ApiError::TooManyWatchers, "tests/it/keyspaces.rs"),
    (ApiError::KeyspaceElsewhere, "tests/it/placement.rs"),
    (ApiError::KeyspaceEverywhere, "tests/it/placement.rs"),
    (ApiError::DeleteTooLarge { keys_max: 0 }, "tests/it/space/full_disk.rs"),
    (
        ApiError::ClusterVersionTooLow {
            needed: quorate_engine::types::version::ClusterVersion::V2,
            held_back_by: String::new(),
        },
        "tests/it/upgrade.rs",
    ),
    (ApiError::BadCopies, "tests/it/placement.rs"),
    (ApiError::AuthOldRevision, "tests/it/auth.rs: a signed token after a change of users"),
    (ApiError::Following, "tests/it/migration.rs"),
    (ApiError::Copying, "needs a copy in progress; the simulator's migrations meet it"),
    (ApiError::ResponseDropped, "needs a source; migration/real_etcd.rs"),
    (
        ApiError::FromSource { code: 0, text: String::new() },
        "needs a source; migration/real_etcd.rs",
    ),
    (ApiError::SourceUnavailable, "needs a source; the simulator's migrations meet it"),
    (
        ApiError::Superseded,
        "needs two steps of a migration at once; crates/kv/src/mvcc/tests/replica.rs",
    ),
];

type SeenErrors = Vec<(Code, String)>;

fn record<T>(seen: &mut SeenErrors, result: Result<T, Status>) {
    if let Err(status) = result {
        seen.push((status.code(), status.message().to_string()));
    }
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

fn txn_of(ops: Vec<pb::PutRequest>) -> pb::TxnRequest {
    let op = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    pb::TxnRequest { success: ops.into_iter().map(op).collect(), ..Default::default() }
}

#[tokio::test]
async fn every_error_is_provoked_or_exempted() {
    let mut seen = SeenErrors::new();
    one_member(&mut seen).await;
    three_members(&mut seen).await;
    for error in ALL {
        let (code, text) = row(error);
        let is_seen = seen.iter().any(|(c, t)| *c == code && t == text);
        let is_exempt = NOT_PROVOKED.iter().any(|(elsewhere, _)| elsewhere == error);
        assert!(is_seen || is_exempt, "{error:?} ({code:?}, {text:?}) was not met");
    }
    let timeouts =
        [ApiError::Timeout, ApiError::TimeoutLeaderFail, ApiError::TimeoutConnectionLost];
    let timed_out = |(_, text): &(Code, String)| timeouts.iter().any(|error| row(error).1 == text);
    assert!(seen.iter().any(timed_out), "no request timed out: {seen:?}");
}

/// Returns the concatenated Rust source below `dir`. Line continuations (`\`) in string literals
/// are removed, so that each literal is on one line.
fn source_text(dir: &Path) -> String {
    let mut text = String::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            text += &source_text(&path);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(path).expect("a source file");
            text.extend(source.split("\\\n").map(str::trim_start));
        }
    }
    text
}

#[test]
fn documented_messages_exist_in_the_source() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let source = ["src", "cli/src", "crates"].map(|dir| source_text(&root.join(dir))).concat();
    let source = source.replace("\\\"", "\"");
    for name in ["reference/errors.md", "reference/log.md"] {
        let page = std::fs::read_to_string(root.join("docs").join(name)).expect("the page exists");
        let first_cells = page.lines().filter_map(|row| row.strip_prefix("| ")?.split(" |").next());
        let messages: Vec<&str> =
            first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
        assert!(messages.len() > 50, "the tables of {name} were not found");
        for message in messages {
            let text = message.trim_start_matches("quorate: ").trim_start_matches("--");
            let text = text.trim_end_matches(" ...");
            assert!(source.contains(text), "{name} lists {message:?}, which the source lacks");
        }
    }
}

async fn keyspaces(seen: &mut SeenErrors, channel: &Channel) {
    let mut client = KeyspacesClient::new(channel.clone());
    for (name, quota_bytes) in [("No name", 0), ("a", 0), ("a", 1)] {
        let create =
            KeyspaceCreateRequest { name: name.to_string(), quota_bytes, ..Default::default() };
        record(seen, client.create(create).await);
    }
    let within = |name: &'static str| {
        KvClient::new(InterceptedService::new(channel.clone(), move |mut request: Request<()>| {
            request.metadata_mut().insert("quorate-keyspace", MetadataValue::from_static(name));
            Ok(request)
        }))
    };
    record(seen, within("b").put(put("k")).await);
    let mut list = Request::new(KeyspaceListRequest::default());
    list.metadata_mut().insert("quorate-keyspace", MetadataValue::from_static("a"));
    record(seen, client.list(list).await);
    let (name, phase) = ("a".to_string(), Some(KeyspacePhase::Suspended as i32));
    let suspend = KeyspaceChangeRequest { name, phase, ..Default::default() };
    client.change(suspend).await.expect("it is there");
    record(seen, within("a").put(put("k")).await);
}

async fn one_member(seen: &mut SeenErrors) {
    let cluster = Cluster::start("errors", 1, &["--bcrypt-cost=4", "--max-learners=1"]);
    let channel = channel(&cluster.endpoints());
    keys(seen, &channel).await;
    leases(seen, &channel).await;
    alarms(seen, &channel).await;
    members(seen, &channel).await;
    downgrades(seen, &channel).await;
    keyspaces(seen, &channel).await;
    // This must come last, because it enables auth.
    users(seen, &channel).await;
}

async fn keys(seen: &mut SeenErrors, channel: &Channel) {
    let mut kv = KvClient::new(channel.clone());
    record(seen, kv.put(put("")).await);
    record(seen, kv.put(pb::PutRequest { ignore_value: true, ..put("missing") }).await);
    let value = pb::PutRequest { ignore_value: true, value: "x".into(), ..put("k") };
    record(seen, kv.put(value).await);
    record(seen, kv.put(pb::PutRequest { ignore_lease: true, lease: 7, ..put("k") }).await);
    record(seen, kv.put(pb::PutRequest { lease: 7, ..put("k") }).await);
    record(seen, kv.put(pb::PutRequest { value: vec![0; 1_600_000].into(), ..put("k") }).await);
    record(seen, kv.txn(txn_of(vec![put("k"); 129])).await);
    record(seen, kv.txn(txn_of(vec![put("k"), put("k")])).await);
    let range = || pb::RangeRequest { key: "k".into(), ..Default::default() };
    record(seen, kv.range(pb::RangeRequest { sort_order: 9, ..range() }).await);
    record(seen, kv.range(pb::RangeRequest { revision: 1_000, ..range() }).await);
    for _ in 0..3 {
        kv.put(put("k")).await.expect("put");
    }
    kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.expect("compacted");
    record(seen, kv.range(pb::RangeRequest { revision: 2, ..range() }).await);
}

async fn leases(seen: &mut SeenErrors, channel: &Channel) {
    let mut lease = LeaseClient::new(channel.clone());
    lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 5 }).await.expect("granted");
    record(seen, lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 5 }).await);
    record(seen, lease.lease_grant(pb::LeaseGrantRequest { ttl: 9_000_000_001, id: 6 }).await);
}

async fn alarms(seen: &mut SeenErrors, channel: &Channel) {
    let (mut kv, mut maintenance) =
        (KvClient::new(channel.clone()), MaintenanceClient::new(channel.clone()));
    for kind in [pb::AlarmType::Nospace, pb::AlarmType::Corrupt] {
        let alarm = |action: pb::alarm_request::AlarmAction| pb::AlarmRequest {
            action: action as i32,
            member_id: 1,
            alarm: kind as i32,
        };
        use pb::alarm_request::AlarmAction;
        maintenance.alarm(alarm(AlarmAction::Activate)).await.expect("raised");
        record(seen, kv.put(put("k")).await);
        maintenance.alarm(alarm(AlarmAction::Deactivate)).await.expect("cleared");
    }
}

async fn members(seen: &mut SeenErrors, channel: &Channel) {
    let mut cluster = ClusterClient::new(channel.clone());
    let listed = cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
    let own = listed.expect("a list").into_inner().members.remove(0);
    let add = |url: &str, is_learner| pb::MemberAddRequest {
        peer_ur_ls: vec![url.to_string()],
        is_learner,
    };
    record(seen, cluster.member_remove(pb::MemberRemoveRequest { id: own.id }).await);
    record(seen, cluster.member_remove(pb::MemberRemoveRequest { id: 12_345 }).await);
    record(seen, cluster.member_promote(pb::MemberPromoteRequest { id: own.id }).await);
    record(seen, cluster.member_add(add(&own.peer_ur_ls[0], true)).await);
    record(seen, cluster.member_add(add("nonsense", true)).await);
    let added = cluster.member_add(add("http://127.0.0.1:1", true)).await.expect("added");
    let learner = added.into_inner().member.expect("the new member").id;
    record(seen, cluster.member_add(add("http://127.0.0.1:2", true)).await);
    record(seen, cluster.member_promote(pb::MemberPromoteRequest { id: learner }).await);
    let mut maintenance = MaintenanceClient::new(channel.clone());
    record(seen, maintenance.move_leader(pb::MoveLeaderRequest { target_id: 12_345 }).await);
    cluster.member_remove(pb::MemberRemoveRequest { id: learner }).await.expect("removed");
}

async fn downgrades(seen: &mut SeenErrors, channel: &Channel) {
    use pb::downgrade_request::DowngradeAction::{Cancel, Enable, Validate};
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let request = |action: pb::downgrade_request::DowngradeAction, version: &str| {
        pb::DowngradeRequest { action: action as i32, version: version.to_string() }
    };
    record(seen, maintenance.downgrade(request(Validate, "three")).await);
    record(seen, maintenance.downgrade(request(Validate, "3.4")).await);
    maintenance.downgrade(request(Enable, "3.5")).await.expect("one down");
    record(seen, maintenance.downgrade(request(Validate, "3.5")).await);
    maintenance.downgrade(request(Cancel, "")).await.expect("cancelled");
}

async fn users(seen: &mut SeenErrors, channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    let user = |name: &str| pb::AuthUserAddRequest {
        name: name.into(),
        password: "secret".into(),
        ..Default::default()
    };
    let credentials = |name: &str, password: &str| pb::AuthenticateRequest {
        name: name.into(),
        password: password.into(),
    };
    let role = |user: &str, role: &str| pb::AuthUserGrantRoleRequest {
        user: user.into(),
        role: role.into(),
    };
    record(seen, auth.authenticate(credentials("root", "secret")).await);
    record(seen, auth.auth_enable(pb::AuthEnableRequest {}).await);
    auth.user_add(user("root")).await.expect("a new user");
    record(seen, auth.auth_enable(pb::AuthEnableRequest {}).await);
    record(seen, auth.user_add(user("root")).await);
    record(seen, auth.user_add(user("")).await);
    record(seen, auth.user_grant_role(role("nobody", "root")).await);
    record(seen, auth.user_grant_role(role("root", "nothing")).await);
    record(seen, auth.role_add(pb::AuthRoleAddRequest { name: String::new() }).await);
    auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await.expect("a new role");
    record(seen, auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await);
    let revoke = pb::AuthUserRevokeRoleRequest { name: "root".into(), role: "r".into() };
    record(seen, auth.user_revoke_role(revoke).await);
    let take = pb::AuthRoleRevokePermissionRequest {
        role: "r".into(),
        key: "k".into(),
        ..Default::default()
    };
    record(seen, auth.role_revoke_permission(take).await);
    let grant = |perm| pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm };
    record(seen, auth.role_grant_permission(grant(None)).await);
    record(seen, auth.role_grant_permission(grant(Some(authpb::Permission::default()))).await);
    auth.user_grant_role(role("root", "root")).await.expect("granted");
    let options = Some(authpb::UserAddOptions { no_password: true });
    let without = pb::AuthUserAddRequest { options, ..user("cn") };
    auth.user_add(without).await.expect("a new user");
    auth.user_add(user("u")).await.expect("a new user");
    auth.auth_enable(pb::AuthEnableRequest {}).await.expect("enabled");
    record(seen, auth.authenticate(credentials("root", "wrong")).await);
    record(seen, auth.authenticate(credentials("cn", "any")).await);
    let token =
        auth.authenticate(credentials("u", "secret")).await.expect("right").into_inner().token;
    let mut kv = KvClient::new(channel.clone());
    for token in [&token, "nonsense.1"] {
        let mut request = Request::new(put("k"));
        request.metadata_mut().insert("token", token.parse().expect("ASCII"));
        record(seen, kv.put(request).await);
    }
}

async fn three_members(seen: &mut SeenErrors) {
    let mut cluster = Cluster::start("errors-three", 3, &[]);
    let addresses: Vec<String> = cluster.members.iter().map(Member::client).collect();
    let mut status = Vec::new();
    for address in &addresses {
        let mut maintenance = MaintenanceClient::new(channel(address));
        status.push(maintenance.status(pb::StatusRequest {}).await.expect("status").into_inner());
    }
    let own = |at: usize| status[at].header.as_ref().expect("a header").member_id;
    let leader = (0..3).find(|at| own(*at) == status[*at].leader).expect("one leads");
    let follower = (leader + 1) % 3;
    let mut there = MaintenanceClient::new(channel(&addresses[follower]));
    record(seen, there.move_leader(pb::MoveLeaderRequest { target_id: own(follower) }).await);
    learner(seen, &cluster, &addresses[leader]).await;

    // With one of three members down, adding a voter is refused.
    cluster.members[follower].kill();
    let mut members = ClusterClient::new(channel(&addresses[leader]));
    let add =
        pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:3".into()], is_learner: false };
    // Wait until the leader notices that the follower is down. Before that, the leader would agree
    // to add the voter.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let refused = members.member_add(add).await;
    record(seen, refused);
    // With two of three members down, there is no leader.
    cluster.members[(leader + 2) % 3].kill();
    let mut kv = KvClient::new(channel(&addresses[leader]));
    let mut late = KvClient::new(channel(&addresses[leader]));
    let timed_out = tokio::spawn(async move { late.put(put("k")).await });
    let mut attempts = 0;
    loop {
        let mut request = Request::new(pb::RangeRequest { key: "k".into(), ..Default::default() });
        request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
        request.set_timeout(Duration::from_secs(1));
        match kv.range(request).await {
            Err(status) if status.message() == row(&ApiError::NoLeader).1 => {
                record::<()>(seen, Err(status));
                break;
            }
            _ => {
                attempts += 1;
                assert!(attempts < 100, "the last of three still believes in a leader");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    record(seen, timed_out.await.expect("no panic"));
}

/// Adds and starts a learner, and provokes the "rpc not supported for learner" error.
async fn learner(seen: &mut SeenErrors, cluster: &Cluster, leader: &str) {
    let mut members = ClusterClient::new(channel(leader));
    let ports = (free_port(), free_port());
    let url = format!("http://127.0.0.1:{}", ports.1);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: true };
    // Retry, because a membership change needs the members to have been connected for a while.
    let mut attempts = 0;
    let added = loop {
        match members.member_add(add.clone()).await {
            Ok(added) => break added.into_inner(),
            Err(status) => {
                attempts += 1;
                assert!(attempts < 100, "no learner can be added: {status:?}");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    };
    let id = added.member.expect("the new member").id;
    let rows: Vec<String> = cluster.members.iter().map(Member::initial).collect();
    let initial = format!("{},new={url}", rows.join(","));
    let mut new = Member::new(cluster.dir.path(), "new", ports, &initial, "existing", &[]);
    new.start();
    new.wait_until_serving();
    let mut kv = KvClient::new(channel(&new.client()));
    let mut attempts = 0;
    loop {
        match kv.put(put("k")).await {
            Err(status) if status.code() == Code::FailedPrecondition => {
                record::<()>(seen, Err(status));
                break;
            }
            other => {
                attempts += 1;
                assert!(attempts < 100, "a learner answers a put: {other:?}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    members.member_remove(pb::MemberRemoveRequest { id }).await.expect("removed");
}
