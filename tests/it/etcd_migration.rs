//! Migrates from etcd to Quorate and back under load. The writers pause for each switch, as
//! Kubernetes API servers would, but the watchers keep running. No write may be lost, no revision
//! may be reused, and no watcher may miss an event.

use crate::harness::{
    Member, TempDir, channel, etcd_server, free_port, runtime, server_binary, tools,
};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate_requires::requires;
use quorate_test_support::wait::Wait;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;

const WRITERS: usize = 4;
const LOAD: Duration = Duration::from_millis(700);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// State shared between the test and its clients: control flags, and what the clients have
/// observed.
#[derive(Default)]
struct Shared {
    is_paused: AtomicBool,
    is_done: AtomicBool,
    /// Number of puts in flight.
    busy: AtomicUsize,
    /// The acknowledged puts of each writer, as (sequence number, revision).
    acked: Mutex<BTreeMap<usize, Vec<(u64, i64)>>>,
    /// The events that the watcher received, as revision, key and value.
    seen: Mutex<Vec<(i64, String, String)>>,
}

async fn write(shared: Arc<Shared>, address: String, writer: usize) {
    let mut kv = KvClient::new(channel(&address));
    let mut number = 0;
    while !shared.is_done.load(SeqCst) {
        shared.busy.fetch_add(1, SeqCst);
        if !shared.is_paused.load(SeqCst) {
            let key = format!("writer-{writer}").into();
            let value = number.to_string().into();
            let put = pb::PutRequest { key, value, ..Default::default() };
            // A failed put may still have been applied. It is retried with the same value.
            if let Ok(done) = kv.put(put).await {
                let revision = done.into_inner().header.expect("a header").revision;
                let mut acked = shared.acked.lock().expect("no panic");
                acked.entry(writer).or_default().push((number, revision));
                number += 1;
            }
        }
        shared.busy.fetch_sub(1, SeqCst);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn watch(shared: Arc<Shared>, address: String) {
    let mut next = 1;
    while !shared.is_done.load(SeqCst) {
        let create = pb::WatchCreateRequest {
            key: "writer-".into(),
            range_end: "writer.".into(),
            start_revision: next,
            ..Default::default()
        };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
        let _ = sender.send(pb::WatchRequest { request_union });
        let requests = UnboundedReceiverStream::new(requests);
        if let Ok(stream) = WatchClient::new(channel(&address)).watch(requests).await {
            let mut stream = stream.into_inner();
            while let Ok(Ok(Some(response))) =
                tokio::time::timeout(Duration::from_secs(1), stream.message()).await
            {
                assert!(!response.canceled, "{response:?}");
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                for event in response.events {
                    let kv = event.kv.expect("a pair");
                    next = kv.mod_revision + 1;
                    let event = (kv.mod_revision, text(&kv.key), text(&kv.value));
                    shared.seen.lock().expect("no panic").push(event);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn run(tool: &str, args: &[&str]) {
    let output = Command::new(tool).env("ETCDCTL_API", "3").args(args).output();
    let output = output.expect("the tool starts");
    assert!(output.status.success(), "{tool} {args:?}: {output:?}");
}

#[requires(quorate, etcd, etcdctl)]
#[test]
fn migrating_from_etcd_and_back_loses_nothing() {
    let etcd = etcd_server();
    let dir = TempDir::new("switch");
    let at = |name: &str| dir.path().join(name).display().to_string();
    let ports = (free_port(), free_port());
    let mut server = Member::new(dir.path(), "default", ports, "", "new", &[]);
    server.set_flag("--initial-cluster", &server.initial());
    // Use the token that `snapshot restore` defaults to.
    server.set_flag("--initial-cluster-token", "etcd-cluster");
    let address = server.client();
    let identity = [
        format!("--initial-cluster={}", server.initial()),
        format!("--initial-advertise-peer-urls={}", server.peer_url()),
    ];
    let [ctl, utl] =
        ["quoratectl", "quorateutl"].map(|name| tools().join(name).display().to_string());
    let backup = ["backup", "run", &at("backup"), "--once", "--endpoints", &address];

    let start = |server: &mut Member, binary: &Path, data: &str| {
        server.binary = binary.to_path_buf();
        server.set_flag("--data-dir", &at(data));
        server.start();
        server.wait_until_serving();
    };
    start(&mut server, &etcd, "first");
    let shared = Arc::new(Shared::default());
    let clients = std::thread::spawn({
        let (shared, address) = (shared.clone(), address.clone());
        move || {
            runtime().block_on(async {
                let mut clients = JoinSet::new();
                for writer in 0..WRITERS {
                    clients.spawn(write(shared.clone(), address.clone(), writer));
                }
                clients.spawn(watch(shared, address));
                while let Some(done) = clients.join_next().await {
                    done.expect("no panic");
                }
            });
        }
    });
    let pause = || {
        shared.is_paused.store(true, SeqCst);
        while shared.busy.load(SeqCst) > 0 {
            std::thread::sleep(Duration::from_micros(200));
        }
        Instant::now()
    };
    let resume = |since: Instant| {
        shared.is_paused.store(false, SeqCst);
        since.elapsed()
    };

    // Migrate to Quorate with two backup runs. The first copies most of the data under load, so the
    // writers have to pause only for the second.
    std::thread::sleep(LOAD);
    run(&utl, &backup);
    std::thread::sleep(LOAD);
    let since = pause();
    run(&utl, &backup);
    server.terminate();
    let to = format!("--data-dir={}", at("second"));
    let restore = ["snapshot", "restore", &at("backup"), "--bump-revision=0"];
    run(&utl, &[&restore[..], &[&to, &identity[0], &identity[1]]].concat());
    start(&mut server, &server_binary(), "second");
    let into = resume(since);

    // Migrate back to etcd.
    std::thread::sleep(LOAD);
    let since = pause();
    let endpoint = format!("--endpoints={address}");
    run(&ctl, &[&endpoint, "snapshot", "save", &at("out.db")]);
    server.terminate();
    let to = format!("--data-dir={}", at("third"));
    run("etcdctl", &["snapshot", "restore", &at("out.db"), &to, &identity[0], &identity[1]]);
    start(&mut server, &etcd, "third");
    let out = resume(since);
    std::thread::sleep(LOAD);
    pause();

    // The watcher must see every acknowledged write once, in order, at its acknowledged revision.
    let acked = std::mem::take(&mut *shared.acked.lock().expect("no panic"));
    let newest = acked.values().filter_map(|acks| acks.last()).map(|ack| ack.1).max();
    let newest = newest.expect("somebody has written");
    Wait::within(WAIT_TIMEOUT).until(&format!("the watcher reaches {newest}"), || {
        shared.seen.lock().expect("no panic").last().is_some_and(|event| event.0 >= newest)
    });
    shared.is_done.store(true, SeqCst);
    clients.join().expect("no panic");
    drop(server);
    let seen = shared.seen.lock().expect("no panic");
    assert!(seen.is_sorted_by(|a, b| a.0 < b.0), "each revision once, in order");
    for (writer, acks) in &acked {
        assert!(acks.len() > 50, "writer {writer} got nowhere: {}", acks.len());
        assert!(acks.is_sorted_by(|a, b| a.1 < b.1), "no revision goes back");
        let key = format!("writer-{writer}");
        for (number, revision) in acks {
            let at = seen.binary_search_by_key(revision, |event| event.0);
            let event = at.map(|at| (&seen[at].1, &seen[at].2));
            assert_eq!(event, Ok((&key, &number.to_string())), "revision {revision}");
        }
    }
    println!("without writes: {into:.1?} on the way in, {out:.1?} on the way out");
}
