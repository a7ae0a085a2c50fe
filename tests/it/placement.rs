//! Tests keyspaces that are replicated on a subset of the members, and moves them while clients
//! write, read and watch through all members.

pub mod health;

use crate::harness::{Cluster, Member, channel, http_get};
use crate::keyspaces::{ctl, ok, post_with_host};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate_test_support::wait::Wait;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio_stream::StreamExt as _;
use tonic::{Code, Request};

fn inside<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("quorate-keyspace", "t".parse().expect("a name"));
    request
}

/// Moves of replicas take longer than the usual waits.
const WAIT: Wait = Wait::seconds(90);

fn metric(member: &Member, name: &str) -> u64 {
    let (_, page) = http_get(&member.client(), "/metrics").expect("a page");
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).expect("a number")
}

/// Alternates puts and gets, without retries, until `is_done` is set. Returns the revisions of the
/// puts, and the duration of the slowest put-and-get pair.
async fn write(address: &str, newest: &AtomicI64, is_done: &AtomicBool) -> (Vec<i64>, Duration) {
    let mut kv = KvClient::new(channel(address));
    let (mut revisions, mut longest) = (Vec::new(), Duration::ZERO);
    let key = bytes::Bytes::from(format!("k{address}"));
    while !is_done.load(SeqCst) {
        let (began, before) = (Instant::now(), newest.load(SeqCst));
        let put = kv.put(inside(pb::PutRequest { key: key.clone(), ..Default::default() })).await;
        let revision = put.expect("a put").into_inner().header.expect("a header").revision;
        assert!(revision > before, "revision {revision} after {before}");
        revisions.push(revision);
        let before = newest.fetch_max(revision, SeqCst);
        let got =
            kv.range(inside(pb::RangeRequest { key: key.clone(), ..Default::default() })).await;
        let got = got.expect("a get").into_inner();
        assert!(got.header.expect("a header").revision >= before, "a stale read");
        assert_eq!(
            (got.kvs[0].mod_revision, got.kvs[0].version),
            (revision, revisions.len() as i64)
        );
        longest = longest.max(began.elapsed());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    (revisions, longest)
}

/// Watches until the key `last` is put, and returns the revision of that put. Asserts that no
/// revision is skipped. If the stream ends, the watch resumes, as in a real client.
async fn watch(address: &str) -> i64 {
    let mut next = 2;
    loop {
        let (key, range_end) = ("a".into(), "z".into());
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision: next, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let requests =
            tokio_stream::once(pb::WatchRequest { request_union }).chain(tokio_stream::pending());
        let responses = WatchClient::new(channel(address)).watch(inside(requests)).await;
        let mut responses = responses.expect("a stream").into_inner();
        let assert_transient =
            |status: &tonic::Status| assert_eq!(status.code(), Code::Unavailable, "{status}");
        while let Ok(Some(response)) = responses.message().await.inspect_err(assert_transient) {
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                assert_eq!(kv.mod_revision, next);
                if kv.key == "last" {
                    return next;
                }
                next += 1;
            }
        }
    }
}

#[test]
fn a_keyspace_moves_ten_times_and_no_request_fails() {
    // The long election timeout prevents spurious elections on a busy machine.
    let cluster = Cluster::start("moves", 5, &["--election-timeout=3000"]);
    let members = &cluster.members;
    ok(&members[0], &["keyspace", "create", "t", "--replicas=3"]);
    static NEWEST: AtomicI64 = AtomicI64::new(1);
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    let runtime = crate::harness::runtime;
    let writer =
        |at: String| std::thread::spawn(move || runtime().block_on(write(&at, &NEWEST, &IS_DONE)));
    let writers: Vec<_> = members.iter().map(Member::client).map(writer).collect();
    let at = members[0].client();
    let watcher = std::thread::spawn(move || runtime().block_on(watch(&at)));
    for on in ["0", "123", "234", "034", "12", "4", "0", "01234", "013", "124"] {
        let on: Vec<&str> =
            on.bytes().map(|n| members[usize::from(n - b'0')].name.as_str()).collect();
        let output = ok(&members[1], &["keyspace", "place", "t", "--members", &on.join(",")]);
        assert!(output.starts_with(&format!("t, {}, {}, ", on.len(), on.join(" "))), "{output}");
    }
    IS_DONE.store(true, SeqCst);
    let (revisions, waits): (Vec<_>, Vec<_>) =
        writers.into_iter().map(|it| it.join().expect("served")).unzip();
    ok(&members[0], &["--keyspace=t", "put", "last", "x"]);
    let mut revisions = revisions.concat();
    revisions.sort_unstable();
    WAIT.until("the watcher has seen all", || watcher.is_finished());
    assert!(revisions.iter().copied().eq(2..watcher.join().expect("in order")));
    println!("{} puts; the longest put and get at each member: {waits:?}", revisions.len());
}

#[test]
fn replicas_of_a_lost_member_are_replaced_and_later_rebalanced() {
    let mut cluster = Cluster::start("lost", 4, &["--keyspace-lost-after=2s"]);
    let [first, .., last] = &mut cluster.members[..] else { unreachable!("there are four") };
    for n in 0..4 {
        ok(first, &["keyspace", "create", &format!("t{n}"), "--replicas=3"]);
        ok(first, &[&format!("--keyspace=t{n}"), "put", "k", &format!("of {n}")]);
    }
    (0..4).for_each(|n| drop(ok(first, &["keyspace", "create", &format!("everywhere{n}")])));
    let has = |copies| ctl(first, &["keyspace", "members"]).stdout.matches(copies).count();
    WAIT.until("each has three", || has(", 3, -") == 4);
    last.kill();
    WAIT.until("copies are missed", || metric(first, "quorate_keyspaces_missing_replicas") == 3);
    WAIT.until("the others have all", || has(", 4, -") == 3 && has(", 0, away") == 1);
    assert_eq!(metric(first, "quorate_keyspaces_missing_replicas"), 0);
    first.wait_for_log(&["keyspace has moved", "a member was lost"]);
    last.start();
    WAIT.until("each has three again", || has(", 3, -") == 4);
    let leader_cells = format!(", all, -, {}, ", last.name);
    WAIT.until("it leads its share", || {
        ok(first, &["keyspace", "placement"]).matches(&leader_cells).count() == 1
    });
    assert!(ok(first, &["keyspace", "drain", &last.name]).contains(", 0, drained"));
    let placements = ok(first, &["keyspace", "placement"]);
    assert!(placements.contains(", a member was drained\n"), "{placements}");
    WAIT.until("it leads nothing", || {
        !ok(first, &["keyspace", "placement"]).contains(&leader_cells)
    });
    for n in 0..4 {
        assert_eq!(ok(last, &[&format!("--keyspace=t{n}"), "get", "k"]), format!("k\nof {n}\n"));
    }
}

#[test]
fn a_member_serves_keyspaces_that_it_does_not_host() {
    let flags = ["--keyspace-domain=kv.test", "--bcrypt-cost=4"];
    let mut cluster = Cluster::start("relay", 3, &flags);
    let [here, _, there] = &mut cluster.members[..] else { unreachable!("there are three") };
    ctl(here, &["keyspace", "create", "t", "--replicas=4"]).fails("invalid replica count 4: each");
    ok(here, &["keyspace", "create", "all"]);
    ctl(here, &["keyspace", "place", "all", "--replicas=1"]).fails("replicated on every member");
    for (name, on) in [("t", &there.name), ("own", &here.name)] {
        ok(here, &["keyspace", "create", name, "--replicas=1"]);
        ok(here, &["keyspace", "place", name, "--members", on]);
        ok(here, &["--keyspace", name, "put", "k", "v"]);
    }
    // When a member forwards a request, it adds the keyspace's name in the `quorate-via-keyspace`
    // header. Like any proxy, it also strips the headers that `Connection` lists. A client must not
    // be able to remove the keyspace's name by listing that header.
    let host = "t.kv.test\r\nConnection: close, quorate-via-keyspace";
    let (status, json) = post_with_host(&here.client(), host, "/v3/kv/range", r#"{"key":"aw=="}"#);
    assert!(status == 200 && json.contains(r#""value":"dg==""#), "{json}");
    assert!(ok(here, &["keyspace", "list", "t"]).starts_with("t, serving, 1, 2, "));
    // Test a clone across members. The keyspace `t` is on the third member, and its clone is placed
    // on the second member, which has the fewest replicas.
    ok(here, &["keyspace", "clone", "t", "copy", "--replicas=1"]);
    assert_eq!(ok(here, &["--keyspace=copy", "get", "k"]), "k\nv\n");

    // When a member forwards a request, it puts the name from the client's certificate into the
    // `quorate-via-certificate` header. A client must not be able to authenticate by sending that
    // header itself.
    ok(here, &["--keyspace=t", "user", "add", "root:secret"]);
    ok(here, &["--keyspace=t", "auth", "enable"]);
    assert_eq!(ok(here, &["--keyspace=t", "--user=root:secret", "get", "k"]), "k\nv\n");
    for member in [&*here, &*there] {
        let mut get = inside(pb::RangeRequest { key: "k".into(), ..Default::default() });
        let root_at_t = "cm9vdEB0".parse().expect("ASCII");
        get.metadata_mut().insert("quorate-via-certificate", root_at_t);
        let got = async { KvClient::new(channel(&member.client())).range(get).await };
        let refusal = crate::harness::runtime().block_on(got).expect_err("nobody");
        assert_eq!(refusal.message(), "etcdserver: user name is empty");
    }
    there.kill();
    ctl(here, &["--keyspace=t", "put", "k", "w"])
        .fails("the members that hold it cannot be reached");

    // After `--force-new-cluster`, a member keeps the keyspaces that it hosts and drops the others.
    cluster.members.iter_mut().for_each(Member::kill);
    let here = &mut cluster.members[0];
    here.add_flag("--force-new-cluster");
    here.start();
    here.wait_until_serving();
    assert_eq!(ok(here, &["--keyspace=own", "get", "k"]), "k\nv\n");
    ctl(here, &["--keyspace=t", "get", "k"]).fails("keyspace not found");
}
