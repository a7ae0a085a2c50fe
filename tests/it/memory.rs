//! Small requests that make large work. Each expands to more than a member's memory cap, which is its
//! cache plus the constant in `docs/reference/limits.md`.

use crate::harness::{Cluster, Member, channel, http_get, tools};
use crate::http_client::{HttpClient, b64};
use crate::semantics::{compare, delete, put, range, revision_of, txn};
use bytes::Bytes;
use pb::compare::{CompareResult, TargetUnion};
use pb::request_op::Request as Op;
use pb::response_op::Response as Answer;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::quorate::KeyspaceFollowRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::kv::mvcc::incompressible_text;
use quorate_test_support::wait;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::process::Command;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

const CAP_BYTES: u64 = (4 + 64) << 20;
/// The kernel's limit on the whole process, including stacks and unused address space.
const DATA_BYTES_MAX: u64 = 250_000_000;
const FLAGS: [&str; 3] = ["--cache-bytes=4194304", "--unsafe-no-fsync", "--client-threads=1"];
const KEYS: usize = 80;
const VALUE_BYTES: usize = 1_000_000;

type Kv = pb::kv_client::KvClient<Channel>;

/// A member whose peak memory is compared with the cap.
struct Capped {
    cluster: Cluster,
    kv: Kv,
    /// The resident memory before the first request.
    idle_bytes: u64,
}

impl Capped {
    /// Starts a member that holds `puts`, and has none of them in memory.
    async fn with(name: &str, puts: impl Iterator<Item = pb::PutRequest>) -> Capped {
        let cluster = Cluster::start(name, 1, &FLAGS);
        let mut it = Capped { kv: Kv::new(channel(&cluster.endpoints())), cluster, idle_bytes: 0 };
        it.leases()
            .lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 3_600 })
            .await
            .expect("a lease");
        for put in puts {
            it.kv.put(put).await.expect("a put");
        }
        it.kv = Kv::new(it.channel());
        // Let the old connections close, or the shutdown would wait for them.
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        it.cluster.members[0].terminate();
        it.start();
        it.reset_peak();
        it
    }

    fn reset_peak(&mut self) {
        std::fs::write(format!("/proc/{}/clear_refs", self.member().pid()), "5")
            .expect("the peak is reset");
        self.idle_bytes = self.peak_bytes();
    }

    async fn wait_for_keys(&self, count: i64) {
        let request = pb::RangeRequest { count_only: true, ..range("k", "l") };
        wait::until_async("the command is applied", async || {
            self.kv.clone().range(request.clone()).await.is_ok_and(|it| it.get_ref().count == count)
        })
        .await;
    }

    async fn with_values(name: &str, value: String) -> Capped {
        Capped::with(name, (0..KEYS).map(|n| pb::PutRequest { lease: 1, ..put(&key(n), &value) }))
            .await
    }

    fn start(&mut self) {
        self.cluster.members[0].start();
        self.cluster.wait_ready();
        let limit = Rlimit { current: Some(DATA_BYTES_MAX), maximum: Some(DATA_BYTES_MAX) };
        prlimit(Pid::from_raw(self.member().pid() as i32), Resource::Data, limit).expect("a limit");
        self.kv = Kv::new(self.channel());
    }

    fn member(&self) -> &Member {
        &self.cluster.members[0]
    }
    fn channel(&self) -> Channel {
        channel(&self.member().client())
    }
    fn leases(&self) -> pb::lease_client::LeaseClient<Channel> {
        pb::lease_client::LeaseClient::new(self.channel())
    }

    fn peak_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.member().pid()))
            .expect("the member runs");
        let bytes = |name| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).expect(name);
            line.trim_end_matches("kB").trim().parse::<u64>().expect("a number") << 10
        };
        bytes("VmHWM:") - bytes("RssFile:")
    }

    #[track_caller]
    fn check(&self, what: &str) {
        let bytes = self.peak_bytes().saturating_sub(self.idle_bytes);
        println!("{what}: {} MiB", bytes >> 20);
        assert!(bytes < CAP_BYTES, "{what} took {} MiB", bytes >> 20);
    }

    async fn txn(&mut self, ops: impl IntoIterator<Item = Op>) -> (i64, Vec<Answer>) {
        let reply = self.kv.txn(txn(ops)).await.expect("a txn").into_inner();
        (
            revision_of(&reply.header),
            reply.responses.into_iter().filter_map(|op| op.response).collect(),
        )
    }

    fn ctl(&self, args: &[&str]) {
        let mut command = Command::new(tools().join("quoratectl"));
        let output = command
            .args(["--endpoints", &self.member().client(), "--command-timeout=60s"])
            .args(args)
            .output()
            .expect("it starts");
        assert!(output.status.success(), "{output:?}");
    }
}

fn key(n: usize) -> String {
    format!("k{n:04}")
}

fn rewrite(n: usize, prev_kv: bool) -> pb::PutRequest {
    pb::PutRequest { ignore_value: true, ignore_lease: true, prev_kv, ..put(&key(n), "") }
}

fn rewrites(prev_kv: bool) -> impl Iterator<Item = Op> {
    (0..KEYS).map(move |n| Op::RequestPut(rewrite(n, prev_kv)))
}

fn watch_all() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

/// Opens a stream with `count` equal watchers. With a single one, it asks for compressed responses.
async fn watch(
    channel: Channel,
    create: pb::WatchCreateRequest,
    count: usize,
) -> Streaming<pb::WatchResponse> {
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let mut client = pb::watch_client::WatchClient::new(channel);
    if count == 1 {
        client.0 = client.0.send_compressed(Gzip).accept_compressed(Gzip);
    }
    let requests = tokio_stream::iter(vec![pb::WatchRequest { request_union }; count]);
    let mut stream = client.watch(requests).await.expect("a stream").into_inner();
    for _ in 0..count {
        assert!(stream.message().await.expect("a response").expect("not the end").created);
    }
    stream
}

/// Reads one response with its fragments. Returns the number of messages, of events, and of whole
/// large values in them.
async fn receive(stream: &mut Streaming<pb::WatchResponse>) -> (usize, usize, usize) {
    let (mut messages, mut events, mut values) = (0, 0, 0);
    loop {
        let message = stream.message().await.expect("a response").expect("not the end");
        let pairs = message.events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv));
        values += pairs.filter(|kv| kv.value.len() == VALUE_BYTES).count();
        (messages, events) = (messages + 1, events + message.events.len());
        if !message.fragment {
            return (messages, events, values);
        }
    }
}

#[tokio::test]
async fn txns_and_their_replay() {
    let value = Bytes::from(incompressible_text(VALUE_BYTES));
    let mut it = Capped::with_values("memory-txns", incompressible_text(VALUE_BYTES)).await;
    let newest = pb::RangeRequest {
        limit: 1,
        keys_only: true,
        sort_order: 2,
        sort_target: 3,
        ..range("k", "l")
    };
    let with_range = |put| Op::RequestTxn(txn([put, Op::RequestRange(range("other", ""))]));
    let ops = rewrites(false).map(with_range).chain([Op::RequestRange(newest)]);
    let (revision, _) = it.txn(ops).await;
    it.check("rewrites between ranges");

    it.cluster.members[0].kill();
    it.start();
    for (at, version) in [(revision, 2), (revision - 1, 1)] {
        let keys = pb::RangeRequest { keys_only: true, revision: at, ..range("k", "l") };
        let kvs = it.kv.range(keys).await.expect("a range").into_inner().kvs;
        assert_eq!(kvs.iter().filter(|kv| kv.version == version).count(), KEYS);
    }
    it.check("a restart, and old keys without their values");

    let equal = pb::Compare {
        range_end: "l".into(),
        ..compare("k", CompareResult::Equal, TargetUnion::Value(value.clone()))
    };
    let request =
        pb::TxnRequest { compare: vec![equal], ..txn([Op::RequestPut(put("other", ""))]) };
    assert!(it.kv.txn(request).await.expect("a txn").into_inner().succeeded);
    it.check("a compare of all values");

    let replace = |n: usize| match n % 2 {
        0 => Op::RequestPut(pb::PutRequest { prev_kv: true, ..put(&key(n), "") }),
        _ => {
            Op::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..delete(&key(n), "") })
        }
    };
    let previous = it.txn((0..KEYS).map(replace)).await.1.into_iter().map(|answer| match answer {
        Answer::ResponsePut(put) => put.prev_kv,
        Answer::ResponseDeleteRange(mut delete) => delete.prev_kvs.pop(),
        _ => None,
    });
    assert!(
        previous
            .flatten()
            .map(|kv| (kv.key, kv.value))
            .eq((0..KEYS).map(|n| (key(n).into(), value.clone())))
    );
    it.check("previous values");
}

#[tokio::test]
async fn watches_and_the_backup_feed() {
    let mut it = Capped::with_values("memory-watches", "v".repeat(VALUE_BYTES)).await;
    let mut live = watch(it.channel(), watch_all(), 1).await;
    let create =
        format!(r#"{{"create_request":{{"key":"{}","range_end":"{}"}}}}"#, b64("k"), b64("l"));
    let json = HttpClient::new(&it.member().client()).open("POST", "/v3/watch", &create);
    let (start_revision, _) = it.txn(rewrites(false)).await;
    assert_eq!(receive(&mut live).await, (1, KEYS, KEYS));
    it.check("a watched rewrite");
    drop((live, json));

    let follow = KeyspaceFollowRequest { name: "default".into(), cluster_id: 0, start_revision };
    let mut feed =
        KeyspacesClient::new(it.channel()).follow(follow).await.expect("a feed").into_inner();
    assert_eq!(
        [receive(&mut feed).await, receive(&mut feed).await],
        [(1, 0, 0), (KEYS / 2, KEYS, KEYS)]
    );
    it.check("the backup feed");

    let previous = pb::WatchCreateRequest { prev_kv: true, fragment: true, ..watch_all() };
    let mut previous = watch(it.channel(), previous, 1).await;
    it.leases().lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.expect("a revocation");
    assert_eq!(receive(&mut previous).await, (KEYS / 2, KEYS, KEYS));
    it.check("a revocation with previous values");

    let (channel, mut stalled) = (it.channel(), Vec::new());
    for _ in 0..2 {
        stalled.push(
            watch(channel.clone(), pb::WatchCreateRequest { start_revision, ..watch_all() }, 1)
                .await,
        );
    }
    it.kv.put(put("k", "v")).await.expect("a put");
    assert_eq!(receive(&mut previous).await, (1, 1, 0));
    it.check("stalled watchers that catch up");
}

#[tokio::test]
async fn many_commands_and_many_watchers() {
    let value = "v".repeat(VALUE_BYTES);
    let mut it = Capped::with("memory-many", [put(&key(0), &value)].into_iter()).await;
    let mut puts = tokio::task::JoinSet::new();
    for mut kv in vec![it.kv.clone(); KEYS] {
        puts.spawn(async move { kv.put(rewrite(0, false)).await.expect("a put") });
    }
    puts.join_all().await;
    it.check("concurrent rewrites");
    it.cluster.members[0].kill();
    it.start();
    it.check("their replay");

    let (channel, mut streams) = (it.channel(), Vec::new());
    for _ in 0..KEYS {
        streams.push(watch(channel.clone(), watch_all(), 2).await);
    }
    let create = format!(r#"{{"create_request":{{"key":"{}"}}}}"#, b64(&key(0)));
    let mut json = HttpClient::new(&it.member().client()).open("POST", "/v3/watch", &create);
    it.kv.put(rewrite(0, false)).await.expect("a put");
    let line = json.line().and(json.line()).expect("two lines");
    assert!(line["result"]["events"][0]["kv"]["value"] == b64(&value));
    it.check("one value for many streams");
    drop(streams);

    let mut stream = watch(it.channel(), watch_all(), 6_000).await;
    let puts = |from: usize| {
        Op::RequestTxn(txn((0..64).map(|n| Op::RequestPut(put(&key(from * 64 + n), "")))))
    };
    it.txn((0..64).map(puts)).await;
    assert_eq!(receive(&mut stream).await, (1, 4_096, 0));
    it.check("many events for many watchers");
}

#[tokio::test]
async fn idle_watch_streams_keep_no_large_event() {
    let mut it = Capped::with("idle-streams", std::iter::empty()).await;
    let (channel, value) = (it.channel(), "v".repeat(200_000));

    let mut streams = Vec::new();
    for group in 0..16 {
        let create = pb::WatchCreateRequest { key: key(group).into(), ..Default::default() };
        let mut new = Vec::new();
        for _ in 0..32 {
            new.push(watch(channel.clone(), create.clone(), 2).await);
        }

        it.kv.put(put(&key(group), &value)).await.expect("a put");
        // They share the connection's flow-control window, so none may be left unread.
        let events = new.iter_mut().map(async |it| receive(it).await.1 + receive(it).await.1);
        assert_eq!(futures_util::future::join_all(events).await, [2; 32]);
        streams.append(&mut new);
    }
    it.check("512 idle streams that have each carried 200 kB");
}

#[tokio::test]
async fn long_keys() {
    let stem = "k".repeat(100_000);
    let puts =
        (0..400).map(|n| pb::PutRequest { lease: n / 200, ..put(&format!("{stem}{n:03}"), "") });
    let mut it = Capped::with("memory-keys", puts).await;
    it.leases().lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.expect("a revocation");
    it.check("a revocation");
    let request = pb::DeleteRangeRequest { prev_kv: true, ..delete("k", "l") };
    let deleted = it.kv.delete_range(request).await.expect("a deletion").into_inner();
    assert_eq!(deleted.prev_kvs.len(), 200);
    it.check("a deletion");
    let revision = revision_of(&it.kv.put(put("a", "")).await.expect("a put").into_inner().header);
    it.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("a compaction");
    it.check("a compaction");
}

#[tokio::test]
async fn keys_with_a_huge_common_prefix() {
    let mut it = Capped::with("memory-prefix", std::iter::empty()).await;
    let stem = "k".repeat(1_500_000);
    let numbered =
        |n: usize| pb::PutRequest { lease: 1, ..put(&format!("{stem}{:02}", n * 7 % 40), "") };
    let mut accepted = 0;
    let refused = loop {
        match it.kv.put(numbered(accepted)).await {
            Ok(_) => accepted += 1,
            Err(refused) => break refused,
        }
        assert!(accepted < 40, "no key is refused");
    };
    assert!(accepted > 1 && refused.message().contains("too long a prefix"), "{refused}");
    it.kv.put(put(&format!("a{stem}"), "")).await.expect("a long key without a long prefix");
    it.kv.put(numbered(0)).await.expect("an existing key");
    let pair =
        ["x", "y"].map(|end| Op::RequestPut(put(&format!("b{}{end}", &stem[..300_000]), "")));
    assert_eq!(
        it.kv.txn(txn(pair)).await.expect_err("a shared prefix").code(),
        Code::InvalidArgument
    );
    it.reset_peak();
    it.leases().lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.expect("a revocation");
    it.check("a revocation");
}

/// Release 0.2 accepted such txns, as the second member does here.
#[tokio::test]
async fn a_replica_gets_past_a_txn_with_the_most_operations() {
    let mut cluster = Cluster::prepare("memory-operations", 2, &FLAGS);
    cluster.members[1].add_flag("--max-txn-ops=4096");
    cluster.members[1].start();
    let mut sender = Kv::new(channel(&cluster.members[1].client()));
    let mut it = Capped { kv: sender.clone(), cluster, idle_bytes: 0 };
    it.start();
    it.reset_peak();
    let nest = |op, count| Op::RequestTxn(txn(vec![op; count]));
    let deletes = [22, 22, 22, 20].into_iter().fold(Op::RequestDeleteRange(delete("a", "")), nest);
    let sent =
        tokio::spawn(async move { sender.txn(txn([deletes, Op::RequestPut(put("k", ""))])).await });
    it.wait_for_keys(1).await;
    sent.abort();
    let bytes = it.peak_bytes() - it.idle_bytes;
    println!("the most operations: {} MiB", bytes >> 20);
    assert!(bytes < (4 + 160) << 20);
}

#[tokio::test]
async fn json_replies_and_an_expiring_lease() {
    let value = "v".repeat(VALUE_BYTES);
    let mut it = Capped::with_values("memory-expiry", value).await;
    let all = format!(r#"{{"key":"{}","range_end":"{}"}}"#, b64("k"), b64("l"));
    let (status, reply) = HttpClient::new(&it.member().client()).post("/v3/kv/range", &all);
    assert!(status == 200 && reply.len() > KEYS * VALUE_BYTES, "{status}");
    it.check("a JSON reply");

    it.leases().lease_grant(pb::LeaseGrantRequest { id: 2, ttl: 3 }).await.expect("a lease");
    let attach = |n| pb::PutRequest { ignore_lease: false, lease: 2, ..rewrite(n, false) };
    let (revision, _) = it.txn((0..KEYS).map(attach).map(Op::RequestPut)).await;
    let start_revision = revision + 1;
    let previous = pb::WatchCreateRequest { prev_kv: true, start_revision, ..watch_all() };
    assert_eq!(receive(&mut watch(it.channel(), previous, 2).await).await, (1, KEYS, KEYS));
    it.check("an expiry with previous values");
}

#[tokio::test]
async fn permission_checks_on_all_keys_of_a_lease() {
    let tail = "k".repeat(200_000);
    let puts = (0..400).map(|n| pb::PutRequest { lease: 1, ..put(&(key(n) + &tail), "") });
    let it = Capped::with("memory-permissions", puts).await;
    for command in [
        "user add root:secret",
        "user add tenant:secret",
        "role add writer",
        "role grant-permission writer readwrite k l",
        "user grant-role tenant writer",
        "auth enable",
        "--user=tenant:secret put k v --lease=1",
        "--user=tenant:secret lease keep-alive --once 1",
        "--user=tenant:secret lease list",
        "--user=tenant:secret lease revoke 1",
        "--user=root:secret auth disable",
    ] {
        it.ctl(&Vec::from_iter(command.split(' ')));
        it.check(command);
    }
    it.wait_for_keys(0).await;
}

#[tokio::test]
async fn hashes_snapshots_clones_gzip_and_sorts() {
    let mut it = Capped::with_values("memory-copies", "v".repeat(VALUE_BYTES)).await;
    it.ctl(&["endpoint", "hashkv"]);
    it.check("a hash");
    let file = it.member().data_dir.with_extension("db");
    it.ctl(&["snapshot", "save", file.to_str().expect("UTF-8")]);
    it.check("a snapshot");
    it.ctl(&["keyspace", "clone", "default", "copy"]);
    it.check("a clone");
    it.kv.0 = it.kv.0.clone().send_compressed(Gzip).accept_compressed(Gzip);
    assert_eq!(it.kv.range(range("k", "l")).await.expect("a range").into_inner().kvs.len(), KEYS);
    let refused = it.kv.put(put("k", &"v".repeat(4 * VALUE_BYTES))).await.expect_err("too large");
    assert!(refused.message().contains("while decompressing"), "{refused}");
    it.check("gzip");

    // Sorting has a limit of its own.
    let by_value = pb::RangeRequest { sort_order: 1, sort_target: 4, ..range("k", "l") };
    let sorted = it.kv.txn(txn([Op::RequestRange(by_value), Op::RequestPut(put("a", ""))])).await;
    assert_eq!(
        sorted.expect_err("too much to sort").message(),
        "quorate: the request was applied, but this member cannot send its response"
    );
}

#[tokio::test]
async fn the_uncompressed_size_is_reported_and_limited() {
    let (cluster, address) = Cluster::with_keyspace("memory-limit", &FLAGS);
    HttpClient::new(&cluster.endpoints())
        .ok("/v3/keyspace/change", r#"{"name":"inner","quota_bytes":"300000"}"#);
    let mut kv = Kv::new(channel(&address));
    let metric = |name: &str| -> u64 {
        let (_, page) = http_get(&cluster.endpoints(), "/metrics").expect("metrics");
        let name = format!("quorate_keyspace_{name}{{keyspace=\"inner\"}} ");
        page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok()).expect("the metric")
    };
    let value = "v".repeat(120_000);
    for n in 0..KEYS {
        kv.put(put(&key(n), &value)).await.expect("a put");
    }
    for _ in 0..2 {
        kv.txn(txn(rewrites(false))).await.expect("within the limit");
    }
    assert_eq!(
        (metric("uncompressed_bytes") / 100_000, metric("uncompressed_limit_bytes")),
        (288, 30_000_000)
    );
    crate::diagnostics::verdict::Verdict::expect(&cluster.endpoints(), &[], "near-quota")
        .says("of its uncompressed limit");
    let by_txn = kv.txn(txn(rewrites(false))).await.expect_err("beyond the limit");
    for _ in 0..9 {
        kv.put(put("k", &value)).await.expect("within the limit");
    }
    for refused in [by_txn, kv.put(put("k", &value)).await.expect_err("beyond the limit")] {
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(refused.message().contains("uncompressed size"), "{refused}");
    }
    let revision = revision_of(
        &kv.delete_range(delete("k", "l")).await.expect("a deletion").into_inner().header,
    );
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("a compaction");
    assert_eq!(metric("uncompressed_bytes"), metric("bytes"));

    // Values that do not compress count against the quota itself.
    kv.put(put(&key(0), &incompressible_text(200_000))).await.expect("a put");
    let refused = kv.put(rewrite(0, false)).await.expect_err("beyond the quota");
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
}

#[tokio::test]
async fn a_continuous_backup_takes_a_snapshot_instead_of_a_huge_revision() {
    let value = "v".repeat(1_400_000);
    let cluster = Cluster::start("memory-backup", 1, &FLAGS);
    let mut kv = Kv::new(channel(&cluster.endpoints()));
    let backup = |args: &[&str]| {
        let mut command = Command::new(tools().join("quorateutl"));
        let output = command
            .arg("backup")
            .args(args)
            .arg(cluster.members[0].data_dir.with_extension("backup"))
            .output()
            .expect("it starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
    };
    let run = ["run", "--once", "--endpoints", &cluster.endpoints()];
    for n in 0..100 {
        kv.put(put(&key(n), &value)).await.expect("a put");
    }
    backup(&run);
    kv.txn(txn((0..100).map(|n| Op::RequestPut(rewrite(n, false))))).await.expect("a txn");
    assert!(backup(&run).contains("taking a new base snapshot"));
    assert!(backup(&["list"]).contains("revision 102"));
}
