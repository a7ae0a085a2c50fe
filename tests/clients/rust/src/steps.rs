//! Tests Quorate with the tonic-based `etcd-client` crate: key-value operations, txns, watches,
//! leases, locks, elections and auth.
//!
//! Prints `ok NAME` or `FAILED NAME: reason` for each step. run.sh starts the members.

use etcd_client::*;
use std::future::Future;
use std::time::{Duration, Instant};

type Outcome = std::result::Result<(), String>;

macro_rules! eq {
    ($got:expr, $wanted:expr) => {
        match (&$got, &$wanted) {
            (got, wanted) if got == wanted => {}
            (got, wanted) => {
                return Err(format!("line {}: got {got:?}, wanted {wanted:?}", line!()));
            }
        }
    };
}

/// Converts a client error or a missing field into a `String` error, so that `?` works on both.
trait OrFail<T> {
    fn or_fail(self) -> std::result::Result<T, String>;
}
impl<T> OrFail<T> for std::result::Result<T, Error> {
    fn or_fail(self) -> std::result::Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}
impl<T> OrFail<T> for Option<T> {
    fn or_fail(self) -> std::result::Result<T, String> {
        self.ok_or_else(|| "a field is absent".to_string())
    }
}

fn refused<T>(outcome: std::result::Result<T, Error>, text: &str) -> Outcome {
    match outcome {
        Err(error) if error.to_string().contains(text) => Ok(()),
        Err(error) => Err(format!("wanted {text:?}, got {error}")),
        Ok(_) => Err(format!("wanted {text:?}, it was allowed")),
    }
}

struct Steps {
    endpoints: Vec<String>,
    folder: String,
    failed: usize,
}

impl Steps {
    async fn run<F: Future<Output = Outcome>>(&mut self, name: &str, step: F) {
        match tokio::time::timeout(Duration::from_secs(60), step).await {
            Ok(Ok(())) => println!("ok {name}"),
            outcome => {
                self.failed += 1;
                let why = outcome.map_or("not within 60 s".to_string(), |o| o.unwrap_err());
                println!("FAILED {name}: {}", why.replace('\n', " "));
            }
        }
    }
}

async fn put(client: &mut Client, key: &str, value: &str) -> std::result::Result<i64, String> {
    let response = client.put(key, value, None).await.or_fail()?;
    Ok(response.header().or_fail()?.revision())
}

async fn get(client: &mut Client, key: &str) -> std::result::Result<Option<String>, String> {
    let response = client.get(key, None).await.or_fail()?;
    Ok(response.kvs().first().map(|kv| String::from_utf8_lossy(kv.value()).into_owned()))
}

async fn kv(mut c: Client, mut other: Client) -> Outcome {
    eq!(get(&mut c, "/none").await?, None);
    let first = put(&mut c, "/a", "1").await?;
    let response = c.put("/a", "2", Some(PutOptions::new().with_prev_key())).await.or_fail()?;
    eq!(response.prev_key().or_fail()?.value(), b"1");
    let response = other.get("/a", None).await.or_fail()?;
    let read = &response.kvs()[0];
    eq!((read.value(), read.version(), read.create_revision()), (&b"2"[..], 2, first));
    for i in 0..10 {
        put(&mut c, &format!("/range/{i}"), &format!("{}", 9 - i)).await?;
    }
    let options = GetOptions::new()
        .with_prefix()
        .with_sort(SortTarget::Value, SortOrder::Ascend)
        .with_limit(3);
    let response = other.get("/range/", Some(options)).await.or_fail()?;
    let keys: Vec<&[u8]> = response.kvs().iter().map(|kv| kv.key()).collect();
    eq!(keys, [b"/range/9", b"/range/8", b"/range/7"]);
    eq!((response.more(), response.count()), (true, 10));
    let response = c.get("/range/", Some(GetOptions::new().with_prefix().with_count_only())).await;
    eq!(response.or_fail()?.count(), 10);
    let options = GetOptions::new().with_revision(first);
    eq!(c.get("/a", Some(options)).await.or_fail()?.kvs()[0].value(), b"1");
    let response = c.delete("/range/", Some(DeleteOptions::new().with_prefix().with_prev_key())).await;
    let response = response.or_fail()?;
    eq!((response.deleted(), response.prev_kvs().len()), (10, 10));
    refused(c.get("/a", Some(GetOptions::new().with_revision(999_999))).await, "future revision")
}

async fn txn(mut c: Client) -> Outcome {
    let compares = || {
        vec![
            Compare::value("/a", CompareOp::Equal, "2"),
            Compare::version("/a", CompareOp::Greater, 1),
            Compare::create_revision("/none", CompareOp::Equal, 0),
            Compare::mod_revision("/a", CompareOp::NotEqual, 0),
            Compare::lease("/a", CompareOp::Equal, 0),
        ]
    };
    let nested = Txn::new().and_then([TxnOp::put("/txn/nested", "1", None)]);
    let txn = Txn::new().when(compares()).and_then([
        TxnOp::put("/txn/a", "1", None),
        TxnOp::get("/a", None),
        TxnOp::delete("/none", None),
        TxnOp::txn(nested),
    ]);
    let response = c.txn(txn.or_else([TxnOp::put("/txn/no", "1", None)])).await.or_fail()?;
    eq!((response.succeeded(), response.op_responses().len()), (true, 4));
    match &response.op_responses()[1] {
        TxnOpResponse::Get(read) => eq!(read.kvs()[0].value(), b"2"),
        other => return Err(format!("{other:?} for a get")),
    }
    eq!(get(&mut c, "/txn/nested").await?, Some("1".to_string()));
    let txn = Txn::new()
        .when([Compare::version("/a", CompareOp::Less, 1)])
        .and_then([TxnOp::put("/txn/no", "1", None)])
        .or_else([TxnOp::get("/txn/a", None)]);
    eq!(c.txn(txn).await.or_fail()?.succeeded(), false);
    eq!(get(&mut c, "/txn/no").await?, None);
    let twice = Txn::new().and_then([TxnOp::put("/d", "1", None), TxnOp::put("/d", "2", None)]);
    refused(c.txn(twice).await, "etcdserver: duplicate key given in txn request")
}

/// Returns the next response on a watch stream, waiting up to 15 s.
async fn next(stream: &mut WatchStream) -> std::result::Result<WatchResponse, String> {
    match tokio::time::timeout(Duration::from_secs(15), stream.message()).await {
        Ok(message) => message.or_fail()?.or_fail(),
        Err(_) => Err("no watch answer within 15 s".to_string()),
    }
}

async fn values(stream: &mut WatchStream, count: usize) -> std::result::Result<Vec<String>, String> {
    let mut got = Vec::new();
    while got.len() < count {
        for event in next(stream).await?.events() {
            let kv = event.kv().or_fail()?;
            got.push(match event.event_type() {
                EventType::Put => String::from_utf8_lossy(kv.value()).into_owned(),
                EventType::Delete => "deleted".to_string(),
            });
        }
    }
    Ok(got)
}

async fn watch(mut c: Client, mut other: Client) -> Outcome {
    let mut stream =
        other.watch("/w/", Some(WatchOptions::new().with_prefix().with_prev_key())).await.or_fail()?;
    eq!(next(&mut stream).await?.created(), true);
    let first = put(&mut c, "/w/a", "1").await?;
    put(&mut c, "/w/b", "2").await?;
    put(&mut c, "/w/a", "3").await?;
    c.delete("/w/a", None).await.or_fail()?;
    eq!(values(&mut stream, 4).await?, ["1", "2", "3", "deleted"]);
    stream.request_progress().await.or_fail()?;
    let progress = next(&mut stream).await?;
    eq!((progress.watch_id(), progress.events().len()), (-1, 0));
    eq!(progress.header().or_fail()?.revision() >= first + 3, true);
    // Add a second watch to the stream, with a past start revision and a filter that drops puts.
    let options = WatchOptions::new()
        .with_prefix()
        .with_start_revision(first)
        .with_filters([WatchFilterType::NoPut])
        .with_watch_id(77);
    stream.watch("/w/", Some(options)).await.or_fail()?;
    eq!(next(&mut stream).await?.watch_id(), 77);
    eq!(values(&mut stream, 1).await?, ["deleted"]);
    stream.cancel(77).await.or_fail()?;
    let gone = next(&mut stream).await?;
    eq!((gone.canceled(), gone.watch_id()), (true, 77));
    // The events of one txn arrive in one response.
    let both = [TxnOp::put("/w/x", "1", None), TxnOp::put("/w/y", "2", None)];
    c.txn(Txn::new().and_then(both)).await.or_fail()?;
    eq!(next(&mut stream).await?.events().len(), 2);
    // A watch whose start revision has been compacted is canceled.
    let now = put(&mut c, "/w/a", "4").await?;
    c.compact(now, Some(CompactionOptions::new().with_physical())).await.or_fail()?;
    let mut late = c.watch("/w/a", Some(WatchOptions::new().with_start_revision(first))).await.or_fail()?;
    let mut response = next(&mut late).await?;
    if !response.canceled() {
        response = next(&mut late).await?;
    }
    eq!((response.canceled(), response.compact_revision()), (true, now));
    Ok(())
}

async fn lease(mut c: Client, mut other: Client) -> Outcome {
    let granted = c.lease_grant(30, Some(LeaseGrantOptions::new().with_id(4711))).await.or_fail()?;
    eq!((granted.id(), granted.ttl()), (4711, 30));
    c.put("/lease/a", "1", Some(PutOptions::new().with_lease(4711))).await.or_fail()?;
    let left = other.lease_time_to_live(4711, Some(LeaseTimeToLiveOptions::new().with_keys())).await;
    let left = left.or_fail()?;
    eq!((left.granted_ttl(), left.keys()[0].as_slice()), (30, &b"/lease/a"[..]));
    let (mut keeper, mut stream) = other.lease_keep_alive(4711).await.or_fail()?;
    for _ in 0..3 {
        keeper.keep_alive().await.or_fail()?;
        eq!(stream.message().await.or_fail()?.or_fail()?.ttl(), 30);
    }
    eq!(c.leases().await.or_fail()?.leases().iter().any(|lease| lease.id() == 4711), true);
    c.lease_revoke(4711).await.or_fail()?;
    eq!(get(&mut other, "/lease/a").await?, None);
    eq!(c.lease_time_to_live(4711, None).await.or_fail()?.ttl(), -1);
    refused(c.lease_revoke(4711).await, "etcdserver: requested lease not found")?;
    let (mut keeper, mut stream) = match c.lease_keep_alive(4711).await {
        Ok(both) => both,
        // The lease has been revoked. The client's `lease_keep_alive` sends a first keep-alive
        // itself, so it may already report "not found" here, which is correct too.
        Err(error) => return if error.to_string().contains("not") { expiry(c, other).await } else { Err(error.to_string()) },
    };
    keeper.keep_alive().await.or_fail()?;
    eq!(stream.message().await.or_fail()?.or_fail()?.ttl(), 0);
    expiry(c, other).await
}

async fn expiry(mut c: Client, mut other: Client) -> Outcome {
    let (left, kept) = (c.lease_grant(2, None).await.or_fail()?, c.lease_grant(2, None).await.or_fail()?);
    c.put("/expire/left", "1", Some(PutOptions::new().with_lease(left.id()))).await.or_fail()?;
    c.put("/expire/kept", "1", Some(PutOptions::new().with_lease(kept.id()))).await.or_fail()?;
    let (mut keeper, mut stream) = other.lease_keep_alive(kept.id()).await.or_fail()?;
    let begun = Instant::now();
    while get(&mut other, "/expire/left").await?.is_some() {
        keeper.keep_alive().await.or_fail()?;
        stream.message().await.or_fail()?.or_fail()?;
        tokio::time::sleep(Duration::from_millis(200)).await;
        eq!(begun.elapsed() < Duration::from_secs(12), true);
    }
    eq!(begun.elapsed() > Duration::from_millis(1500), true);
    eq!(get(&mut c, "/expire/kept").await?, Some("1".to_string()));
    c.lease_revoke(kept.id()).await.or_fail()?;
    Ok(())
}

async fn lock(mut c: Client, mut other: Client) -> Outcome {
    let held = c.lock("l", None).await.or_fail()?;
    let mut waiter = other.clone();
    let waiting = tokio::spawn(async move { waiter.lock("l", None).await.map(|l| l.key().to_vec()) });
    tokio::time::sleep(Duration::from_millis(700)).await;
    eq!(waiting.is_finished(), false);
    c.unlock(held.key()).await.or_fail()?;
    let key = waiting.await.map_err(|error| error.to_string())?.or_fail()?;
    eq!(key == held.key(), false);
    other.unlock(key).await.or_fail()?;
    // The holder loses the lock when its lease expires.
    let lease = c.lease_grant(2, None).await.or_fail()?.id();
    c.lock("dead", Some(LockOptions::new().with_lease(lease))).await.or_fail()?;
    let next = other.lock("dead", None).await.or_fail()?;
    other.unlock(next.key()).await.or_fail()?;
    Ok(())
}

async fn election(mut c: Client, mut other: Client) -> Outcome {
    refused(c.leader("boss").await, "election: no leader")?;
    let first = c.lease_grant(20, None).await.or_fail()?.id();
    let second = c.lease_grant(20, None).await.or_fail()?.id();
    let response = c.campaign("boss", "one", first).await.or_fail()?;
    let leader = response.leader().or_fail()?.clone();
    eq!(leader.lease(), first);
    let mut observed = other.observe("boss").await.or_fail()?;
    let value = |response: LeaderResponse| {
        response.kv().map(|kv| String::from_utf8_lossy(kv.value()).into_owned())
    };
    eq!(observed.message().await.or_fail()?.and_then(value), Some("one".to_string()));
    c.proclaim("uno", Some(ProclaimOptions::new().with_leader(leader.clone()))).await.or_fail()?;
    eq!(observed.message().await.or_fail()?.and_then(value), Some("uno".to_string()));
    eq!(value(other.leader("boss").await.or_fail()?), Some("uno".to_string()));
    let mut candidate = other.clone();
    let waiting = tokio::spawn(async move {
        candidate.campaign("boss", "two", second).await.map(|response| response.leader().cloned())
    });
    tokio::time::sleep(Duration::from_millis(500)).await;
    eq!(waiting.is_finished(), false);
    c.resign(Some(ResignOptions::new().with_leader(leader.clone()))).await.or_fail()?;
    let next = waiting.await.map_err(|error| error.to_string())?.or_fail()?.or_fail()?;
    eq!(observed.message().await.or_fail()?.and_then(value), Some("two".to_string()));
    let late = c.proclaim("late", Some(ProclaimOptions::new().with_leader(leader))).await;
    refused(late, "election: not leader")?;
    other.resign(Some(ResignOptions::new().with_leader(next))).await.or_fail()?;
    c.lease_revoke(first).await.or_fail()?;
    c.lease_revoke(second).await.or_fail()?;
    Ok(())
}

async fn maintenance(mut c: Client, count: usize) -> Outcome {
    let members = c.member_list().await.or_fail()?;
    eq!(members.members().len(), count);
    let status = c.status().await.or_fail()?;
    eq!(members.members().iter().any(|member| member.id() == status.leader()), true);
    eq!(status.db_size() > 0 && status.raft_term() > 0 && status.raft_index() > 0, true);
    let id = members.members()[0].id();
    let options = || {
        let mut options = AlarmOptions::new();
        options.with_member(id);
        Some(options)
    };
    c.alarm(AlarmAction::Activate, AlarmType::Nospace, options()).await.or_fail()?;
    refused(c.put("/alarmed", "1", None).await, "etcdserver: mvcc: database space exceeded")?;
    eq!(c.alarm(AlarmAction::Get, AlarmType::None, None).await.or_fail()?.alarms().len(), 1);
    c.alarm(AlarmAction::Deactivate, AlarmType::Nospace, options()).await.or_fail()?;
    put(&mut c, "/alarmed", "2").await?;
    c.hash().await.or_fail()?;
    c.hash_kv(0).await.or_fail()?;
    c.defragment().await.or_fail()?;
    Ok(())
}

/// Kills the member that serves a watch, and resumes the watch on another member at the last seen
/// revision + 1.
async fn resumption(endpoints: Vec<String>, folder: String) -> Outcome {
    let mut writer = Client::connect(&endpoints, Some(options())).await.or_fail()?;
    let last = endpoints.len() - 1;
    let mut seen: Vec<String> = Vec::new();
    let mut at = put(&mut writer, "/resume", "0").await?;
    let mut member = Client::connect([&endpoints[last]], Some(options())).await.or_fail()?;
    let from = |at: i64| Some(WatchOptions::new().with_start_revision(at + 1));
    let mut stream = member.watch("/resume", from(at)).await.or_fail()?;
    for i in 1..=5 {
        put(&mut writer, "/resume", &i.to_string()).await?;
    }
    while seen.len() < 5 {
        for event in next(&mut stream).await?.events() {
            let kv = event.kv().or_fail()?;
            at = kv.mod_revision();
            seen.push(String::from_utf8_lossy(kv.value()).into_owned());
        }
    }
    let pid = || std::fs::read_to_string(format!("{folder}/m{last}.pid")).unwrap_or_default();
    let old = pid();
    let killed = std::process::Command::new("kill").args(["-9", old.trim()]).status();
    eq!(killed.map(|status| status.success()).unwrap_or(false), true);
    for i in 6..=10 {
        let limit = Instant::now() + Duration::from_secs(20);
        while let Err(error) = put(&mut writer, "/resume", &i.to_string()).await {
            eq!((Instant::now() < limit, &error), (true, &error));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    // The broken stream must return an error rather than hang.
    eq!(next(&mut stream).await.is_err(), true);
    let limit = Instant::now() + Duration::from_secs(20);
    let mut stream = loop {
        let mut reconnected = Client::connect([&endpoints[0]], Some(options())).await.or_fail()?;
        match reconnected.watch("/resume", from(at)).await {
            Ok(stream) => break stream,
            Err(error) => eq!((Instant::now() < limit, error.to_string()), (true, error.to_string())),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    seen.extend(values(&mut stream, 5).await?);
    // A put whose response was lost in the kill may have been applied twice.
    seen.dedup();
    let wanted: Vec<String> = (1..=10).map(|i| i.to_string()).collect();
    eq!(seen, wanted);
    // Wait for the killed member to restart, because the next step connects to all members.
    while let Err(error) = member.get("/resume", None).await {
        eq!((Instant::now() < limit, error.to_string()), (true, error.to_string()));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

async fn auth(mut c: Client, endpoints: Vec<String>) -> Outcome {
    c.user_add("root", "r", None).await.or_fail()?;
    c.role_add("root").await.or_fail()?;
    c.user_grant_role("root", "root").await.or_fail()?;
    c.user_add("u", "p", None).await.or_fail()?;
    c.role_add("r").await.or_fail()?;
    c.role_grant_permission("r", Permission::read_write("/u/").with_prefix()).await.or_fail()?;
    c.user_grant_role("u", "r").await.or_fail()?;
    eq!(c.user_get("u").await.or_fail()?.roles(), ["r"]);
    eq!(c.role_get("r").await.or_fail()?.permissions().len(), 1);
    eq!(c.user_list().await.or_fail()?.users(), ["root", "u"]);
    refused(c.role_add("r").await, "etcdserver: role name already exists")?;
    c.auth_enable().await.or_fail()?;
    let login = |name: &str, password: &str| {
        let options = options().with_user(name, password);
        let endpoints = endpoints.clone();
        async move { Client::connect(&endpoints, Some(options)).await }
    };
    let mut root = login("root", "r").await.or_fail()?;
    let outcome = async {
        refused(c.get("/a", None).await, "etcdserver: user name is empty")?;
        refused(login("u", "no").await, "authentication failed, invalid user ID or password")?;
        let mut u = login("u", "p").await.or_fail()?;
        put(&mut u, "/u/1", "mine").await?;
        eq!(get(&mut u, "/u/1").await?, Some("mine".to_string()));
        refused(u.put("/a", "no", None).await, "etcdserver: permission denied")?;
        let hidden = Txn::new().and_then([TxnOp::txn(Txn::new().and_then([TxnOp::get("/a", None)]))]);
        refused(u.txn(hidden).await, "etcdserver: permission denied")?;
        refused(u.user_list().await, "etcdserver: permission denied")?;
        let mut stream = u.watch("/u/", Some(WatchOptions::new().with_prefix())).await.or_fail()?;
        eq!(next(&mut stream).await?.created(), true);
        put(&mut root, "/u/2", "seen").await?;
        eq!(values(&mut stream, 1).await?, ["seen"]);
        let held = u.lock("/u/lock", None).await.or_fail()?;
        u.unlock(held.key()).await.or_fail()?;
        refused(u.lock("/other", None).await, "etcdserver: permission denied")?;
        root.user_change_password("u", "q").await.or_fail()?;
        let mut u = login("u", "q").await.or_fail()?;
        root.role_revoke_permission("r", "/u/", Some(RoleRevokePermissionOptions::new().with_prefix()))
            .await
            .or_fail()?;
        refused(u.get("/u/1", None).await, "etcdserver: permission denied")?;
        root.user_revoke_role("u", "r").await.or_fail()?;
        root.role_delete("r").await.or_fail()?;
        root.user_delete("u").await.or_fail()?;
        Ok(())
    }
    .await;
    root.auth_disable().await.or_fail()?;
    eq!(get(&mut c, "/a").await?, Some("2".to_string()));
    outcome
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let endpoints: Vec<String> = std::env::var("ENDPOINTS")
        .expect("run.sh sets ENDPOINTS")
        .split(',')
        .map(str::to_string)
        .collect();
    let folder = std::env::var("MEMBERS_DIR").expect("run.sh sets MEMBERS_DIR");
    let count = endpoints.len();
    let mut steps = Steps { endpoints, folder, failed: 0 };
    let c = Client::connect(&steps.endpoints, Some(options())).await.expect("members answer");
    let other = Client::connect([&steps.endpoints[count - 1]], Some(options())).await.expect("members answer");
    steps.run("kv: put, get, ranges, a past revision, delete", kv(c.clone(), other.clone())).await;
    steps.run("txn: compares of every target, both branches, nested", txn(c.clone())).await;
    steps.run("watch: two on a stream, progress, one txn one answer, compacted", watch(c.clone(), other.clone())).await;
    steps.run("lease: grant, keepalive, time to live, list, revoke, expiry", lease(c.clone(), other.clone())).await;
    steps.run("lock: a second one waits, a dead holder's lock", lock(c.clone(), other.clone())).await;
    steps.run("election: campaign, proclaim, observe, leader, resign", election(c.clone(), other.clone())).await;
    steps.run("members, status, alarms, hashes, defragment", maintenance(other.clone(), count)).await;
    let (endpoints, folder) = (steps.endpoints.clone(), steps.folder.clone());
    steps.run("resumption: at another member at the last revision + 1", resumption(endpoints, folder)).await;
    let endpoints = steps.endpoints.clone();
    let c = Client::connect(&endpoints, Some(options())).await.expect("members answer");
    steps.run("auth: users, roles, tokens, permissions by range, a lock under them", auth(c, endpoints)).await;
    std::process::exit(if steps.failed > 0 { 1 } else { 0 });
}

/// Returns the connection options, with TLS if lib.sh has set `CA` to a CA certificate file.
fn options() -> ConnectOptions {
    let Ok(path) = std::env::var("CA") else { return ConnectOptions::new() };
    let ca = Certificate::from_pem(std::fs::read(path).expect("lib.sh has written it"));
    ConnectOptions::new().with_tls(TlsOptions::new().ca_certificate(ca))
}
