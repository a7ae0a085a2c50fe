//! From etcd to Quorate and back while clients are at it. Writers pause for the switch, as API servers
//! are stopped for it; watchers do not even know. No write may be lost, no revision may come twice, and
//! no watcher may miss an event.

use crate::harness::{
    Member, TempDir, channel, etcd_server, free_port, is_quorate, runtime, server_binary, tools,
};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate_requires::requires;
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
const PATIENCE: Duration = Duration::from_secs(30);

/// What clients have been told, and what they want.
#[derive(Default)]
struct World {
    is_paused: AtomicBool,
    is_over: AtomicBool,
    /// Puts under way.
    busy: AtomicUsize,
    /// By writer, each acknowledged number with its revision.
    acked: Mutex<BTreeMap<usize, Vec<(u64, i64)>>>,
    /// As the watcher saw them: revision, key, value.
    seen: Mutex<Vec<(i64, String, String)>>,
}

async fn write(world: Arc<World>, address: String, writer: usize) {
    let mut kv = KvClient::new(channel(&address));
    let mut number = 0;
    while !world.is_over.load(SeqCst) {
        world.busy.fetch_add(1, SeqCst);
        if !world.is_paused.load(SeqCst) {
            let key = format!("writer-{writer}").into();
            let value = number.to_string().into();
            let put = pb::PutRequest { key, value, ..Default::default() };
            // What has failed may have happened: it is said again.
            if let Ok(done) = kv.put(put).await {
                let revision = done.into_inner().header.expect("a header").revision;
                let mut acked = world.acked.lock().expect("no panic");
                acked.entry(writer).or_default().push((number, revision));
                number += 1;
            }
        }
        world.busy.fetch_sub(1, SeqCst);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn watch(world: Arc<World>, address: String) {
    let mut next = 1;
    while !world.is_over.load(SeqCst) {
        let create = pb::WatchCreateRequest {
            key: "writer-".into(),
            range_end: "writer.".into(),
            start_revision: next,
            ..Default::default()
        };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let (ask, asked) = tokio::sync::mpsc::unbounded_channel();
        let _ = ask.send(pb::WatchRequest { request_union });
        let asked = UnboundedReceiverStream::new(asked);
        if let Ok(stream) = WatchClient::new(channel(&address)).watch(asked).await {
            let mut stream = stream.into_inner();
            while let Ok(Ok(Some(told))) =
                tokio::time::timeout(Duration::from_secs(1), stream.message()).await
            {
                assert!(!told.canceled, "{told:?}");
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                for event in told.events {
                    let kv = event.kv.expect("a pair");
                    next = kv.mod_revision + 1;
                    let event = (kv.mod_revision, text(&kv.key), text(&kv.value));
                    world.seen.lock().expect("no panic").push(event);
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

#[requires(etcd, etcdctl)]
#[test]
fn nobody_loses_anything_by_a_switch() {
    let etcd = etcd_server();
    if !is_quorate() {
        return;
    }
    let dir = TempDir::new("switch");
    let at = |name: &str| dir.path().join(name).display().to_string();
    let ports = (free_port(), free_port());
    let mut server = Member::new(dir.path(), "default", ports, "", "new", &[]);
    server.set_flag("--initial-cluster", &server.initial());
    // What a restore takes for granted.
    server.set_flag("--initial-cluster-token", "etcd-cluster");
    let address = server.client();
    let who = [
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
        server.serves();
    };
    start(&mut server, &etcd, "first");
    let world = Arc::new(World::default());
    let clients = std::thread::spawn({
        let (world, address) = (world.clone(), address.clone());
        move || {
            runtime().block_on(async {
                let mut clients = JoinSet::new();
                for writer in 0..WRITERS {
                    clients.spawn(write(world.clone(), address.clone(), writer));
                }
                clients.spawn(watch(world, address));
                while let Some(done) = clients.join_next().await {
                    done.expect("no panic");
                }
            });
        }
    });
    let pause = || {
        world.is_paused.store(true, SeqCst);
        while world.busy.load(SeqCst) > 0 {
            std::thread::sleep(Duration::from_micros(200));
        }
        Instant::now()
    };
    let go_on = |since: Instant| {
        world.is_paused.store(false, SeqCst);
        since.elapsed()
    };

    // In: the backup has most of it before anybody pauses.
    std::thread::sleep(LOAD);
    run(&utl, &backup);
    std::thread::sleep(LOAD);
    let since = pause();
    run(&utl, &backup);
    server.terminate();
    let to = format!("--data-dir={}", at("second"));
    run(&utl, &["snapshot", "restore", &at("backup"), &to, &who[0], &who[1]]);
    start(&mut server, &server_binary(), "second");
    let into = go_on(since);

    // And out.
    std::thread::sleep(LOAD);
    let since = pause();
    let endpoint = format!("--endpoints={address}");
    run(&ctl, &[&endpoint, "snapshot", "save", &at("out.db")]);
    server.terminate();
    let to = format!("--data-dir={}", at("third"));
    run("etcdctl", &["snapshot", "restore", &at("out.db"), &to, &who[0], &who[1]]);
    start(&mut server, &etcd, "third");
    let out = go_on(since);
    std::thread::sleep(LOAD);
    pause();

    // Everything that was acknowledged was seen, in order, once, at the revision that was told.
    let acked = std::mem::take(&mut *world.acked.lock().expect("no panic"));
    let newest = acked.values().filter_map(|acks| acks.last()).map(|ack| ack.1).max();
    let newest = newest.expect("somebody has written");
    let begun = Instant::now();
    while world.seen.lock().expect("no panic").last().is_none_or(|event| event.0 < newest) {
        assert!(begun.elapsed() < PATIENCE, "the watcher stays behind {newest}");
        std::thread::sleep(Duration::from_millis(20));
    }
    world.is_over.store(true, SeqCst);
    clients.join().expect("no panic");
    drop(server);
    let seen = world.seen.lock().expect("no panic");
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
