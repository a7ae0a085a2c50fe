//! Migrates one large etcd member under steady puts, and measures what each phase costs etcd.

use super::{PUTS_PER_SECOND, Pair, connect, under_puts};
use crate::Options;
use crate::cluster::Cluster;
use crate::loads::{Load, random_value, request, revision};
use futures_util::{StreamExt as _, stream};
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::{authpb, etcdserverpb as etcd, quorate as pb};
use quorate_engine::io::biased_select;
use quorate_raft::types::prng::Prng;
use quorate_test_support::harness::channel;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const VALUE_BYTES: usize = 15_000;
const LEASES: u64 = 100_000;
const DELETED_KEYS: u64 = 1_000_000;
const USERS: u64 = 1_000;
const STEADY: Duration = Duration::from_secs(20);

async fn call(cluster: &Cluster, method: &str, request: impl prost::Message) {
    let path = format!("/etcdserverpb.{method}");
    connect(cluster).await.call::<_, ()>(&path, &request).await.expect(method);
}

/// Sends `count` requests, 64 at a time.
async fn call_many<M: prost::Message>(
    cluster: &Cluster,
    method: &str,
    count: u64,
    request: impl Fn(u64) -> M,
) {
    let (connection, path) = (connect(cluster).await, format!("/etcdserverpb.{method}"));
    let send = async |n| connection.call::<_, ()>(&path, &request(n)).await.expect(method);
    stream::iter(0..count).for_each_concurrent(64, send).await;
}

/// Adds users who each have a role and a key of their own name.
async fn add_users(old: &Cluster) {
    let name = |n: u64| if n == 0 { "root".to_string() } else { format!("user-{n:04}") };
    let user =
        |n| etcd::AuthUserAddRequest { name: name(n), password: "p".into(), ..Default::default() };
    call_many(old, "Auth/UserAdd", USERS, user).await;
    call_many(old, "Auth/RoleAdd", USERS, |n| etcd::AuthRoleAddRequest { name: name(n) }).await;
    let permit = |n| {
        let perm = Some(authpb::Permission { key: name(n).into(), ..Default::default() });
        etcd::AuthRoleGrantPermissionRequest { name: name(n), perm }
    };
    call_many(old, "Auth/RoleGrantPermission", USERS, permit).await;
    let grant = |n| etcd::AuthUserGrantRoleRequest { user: name(n), role: name(n) };
    call_many(old, "Auth/UserGrantRole", USERS, grant).await;
}

async fn fill(old: &Cluster, gigabytes: u32) {
    add_users(old).await;
    call_many(old, "Lease/LeaseGrant", LEASES, |_| etcd::LeaseGrantRequest { id: 0, ttl: 86_400 })
        .await;
    let small = |n: u64| {
        let put = etcd::PutRequest { key: format!("erased/{n:025}").into(), ..Default::default() };
        etcd::RequestOp { request: Some(etcd::request_op::Request::RequestPut(put)) }
    };
    let txn = |n| etcd::TxnRequest {
        success: (n * 100..n * 100 + 100).map(small).collect(),
        ..Default::default()
    };
    call_many(old, "KV/Txn", DELETED_KEYS / 100, txn).await;
    // The order of the keys is unrelated to that of their revisions.
    let large = |n| {
        let mut prng = Prng::new(n);
        let key = format!("key-{:016x}", prng.next_u64()).into();
        etcd::PutRequest { key, value: random_value(&mut prng, VALUE_BYTES), ..Default::default() }
    };
    call_many(old, "KV/Put", u64::from(gigabytes) * 1_000_000_000 / VALUE_BYTES as u64, large)
        .await;
}

impl Pair {
    /// Runs `work` under puts to `loaded`, if any, and prints a row of the table.
    async fn phase<T>(
        &self,
        name: &str,
        loaded: Option<&Cluster>,
        work: impl Future<Output = T>,
    ) -> T {
        let (begun, cpu, mut heaps) = (Instant::now(), self.old.cpu_seconds(), [0, 0]);
        let sample = async {
            loop {
                heaps = [heaps[0].max(self.old.heap_bytes()), heaps[1].max(self.new.heap_bytes())];
                sleep(Duration::from_millis(100)).await;
            }
        };
        let sampled = async {
            biased_select! {
                never = sample => never,
                result = work => result,
            }
        };
        let (result, slowest_ms, failed) = match loaded {
            Some(cluster) => under_puts(cluster, sampled).await,
            None => (sampled.await, 0.0, 0),
        };
        let (seconds, cpu) = (begun.elapsed().as_secs_f64(), self.old.cpu_seconds() - cpu);
        let [theirs, own] = heaps.map(|bytes| bytes / 1_000_000);
        println!(
            "| {name} | {seconds:.1} | {cpu:.2} | {theirs} | {own} | {slowest_ms:.0} | {failed} |"
        );
        result
    }
}

pub async fn run(options: &Options, gigabytes: u32) {
    println!("\na source of {gigabytes} GB, under {PUTS_PER_SECOND} puts a second\n");
    println!(
        "| phase | s | etcd's CPU s | etcd's heap, MB | Quorate's heap, MB | slowest put, ms | failed puts |"
    );
    tokens(options).await;
    let pair = Pair::start(options, 1).await;
    let (old, new) = (&pair.old, &pair.new);
    fill(old, gigabytes).await;
    // The disk must have written the data before any put is timed.
    sleep(STEADY / 2).await;
    pair.phase("not followed", Some(old), sleep(STEADY)).await;
    let file = old.dir().join("snapshot");
    let mut save = Command::new(&options.quorate);
    save.args(["ctl", "--endpoints", &old.addresses()[0], "snapshot", "save"]).arg(&file);
    let saved = pair
        .phase("snapshot save", Some(old), tokio::task::spawn_blocking(move || save.output()))
        .await;
    assert!(saved.is_ok_and(|ran| ran.is_ok_and(|ran| ran.status.success())));
    std::fs::remove_file(file).expect("the snapshot exists");

    pair.phase("copy", Some(old), pair.follow()).await;
    let compared = async {
        while pair.status().await.verified_revision == 0 {
            sleep(Duration::from_millis(100)).await;
        }
    };
    pair.phase("comparison", Some(old), compared).await;
    pair.phase("followed", Some(old), sleep(STEADY)).await;
    pair.forward().await;
    let revoke =
        etcd::AuthUserRevokeRoleRequest { name: "user-0001".into(), role: "user-0001".into() };
    pair.phase("a revoked role", Some(old), call(new, "Auth/UserRevokeRole", revoke)).await;
    let deletion = async {
        let (key, range_end) = ("erased/".into(), "erased0".into());
        let delete = etcd::DeleteRangeRequest { key, range_end, prev_kv: false };
        // etcd may time out, and still applies the deletion.
        _ = connect(old).await.call::<_, ()>("/etcdserverpb.KV/DeleteRange", &delete).await;
    };
    pair.phase("the deletion, in etcd", Some(old), deletion).await;
    let arrived = async {
        let (connection, get) = (connect(new).await, Load::Get { serializable: false });
        while request(&connection, get, "key".into(), "".into()).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    pair.phase("until Quorate has it", Some(old), arrived).await;
    let switch = pb::MigrationSwitchRequest::default();
    let status =
        pair.phase("switch, with puts to Quorate", Some(new), pair.step("Switch", &switch)).await;
    assert_eq!(revision(&connect(old).await).await, status.verified_revision);
    pair.phase("fenced and checked", None, sleep(STEADY)).await;
    println!(
        "\npause: {:.0} ms; etcd's store: {:.0} MB",
        status.pause_us as f64 / 1e3,
        old.store_mb()
    );
}

/// Lets 100 users log in at a small etcd, and use their tokens at Quorate.
async fn tokens(options: &Options) {
    let pair = Pair::start(options, 1).await;
    add_users(&pair.old).await;
    pair.follow().await;
    pair.forward().await;
    let (endpoints, user, password) = (pair.old.addresses(), "root".into(), "p".into());
    pair.step(
        "Start",
        &pb::MigrationStartRequest { endpoints, user, password, ..Default::default() },
    )
    .await;
    call(&pair.new, "Auth/AuthEnable", ()).await;
    let [old, new] = [&pair.old, &pair.new].map(|cluster| channel(&cluster.members()[0].client()));
    let logins = async {
        for name in (1..USERS).step_by(10).map(|n| format!("user-{n:04}")) {
            let login = etcd::AuthenticateRequest { name: name.clone(), password: "p".into() };
            let login = AuthClient::new(old.clone()).authenticate(login).await.expect("a login");
            let mut get =
                tonic::Request::new(etcd::RangeRequest { key: name.into(), ..Default::default() });
            get.metadata_mut().insert("token", login.get_ref().token.parse().expect("ASCII"));
            KvClient::new(new.clone()).range(get).await.expect("a get");
        }
    };
    pair.phase("100 tokens of a small etcd", None, logins).await;
}
