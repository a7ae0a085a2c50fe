//! Tests real file systems that are completely full: the store's disk, the WAL's disk, and the disk
//! of one member out of three.

use super::{SmallDisk, newest_revision};
use crate::client::Client;
use crate::harness::WAIT_TIMEOUT;
use crate::harness::{Cluster, Member, TempDir, http_get};
use quorate::api::proto::etcdserverpb as pb;
use quorate::kv::mvcc::incompressible_text;
use quorate_requires::requires;
use quorate_test_support::wait;
use std::io::Write as _;
use std::path::PathBuf;

const EXCEEDED: &str = "etcdserver: mvcc: database space exceeded";

/// Fills the disk with another file, and returns its path.
pub fn fill(disk: &SmallDisk) -> PathBuf {
    let path = disk.0.join("filler");
    let mut file = std::fs::File::create(&path).expect("a file");
    while file.write_all(&[1; 1 << 16]).is_ok() {}
    path
}

/// Waits until the member has reserved the space that it needs to survive a full disk.
async fn wait_for_reserves(data_dir: &std::path::Path, wal_dir: &std::path::Path) {
    let is_spare = |it: std::fs::DirEntry| it.file_name().to_string_lossy().starts_with("spare-");
    wait::until_async("the member has a reserve file and a spare segment", async || {
        std::fs::read_dir(wal_dir).expect("a WAL").flatten().any(is_spare)
            && data_dir.join("member/snap/reserve").exists()
    })
    .await;
}

fn has_metric(member: &Member, line: &str) -> bool {
    http_get(&member.client(), "/metrics").expect("metrics").1.lines().any(|it| it == line)
}

fn key(n: usize) -> String {
    format!("k/{n:06}{}", "x".repeat(2_000))
}

#[requires(etcdctl, mount)]
#[tokio::test]
async fn a_large_deletion_is_refused_with_advice_that_empties_the_store() {
    const KEYS: usize = 20_000;
    let dir = TempDir::new("large-deletion");
    let disk = SmallDisk::new(dir.path(), 400);
    let mut cluster = Cluster::prepare("large-deletion-log", 1, &[]);
    let (member, data_dir) = (&mut cluster.members[0], disk.0.join("data"));
    member.set_flag("--data-dir", &data_dir.display().to_string());
    member.start();
    member.wait_until_serving();
    let (client, ctl) = (Client::new(&member.client()), member.ctl());
    for from in (0..KEYS).step_by(100) {
        let put = |n| pb::PutRequest { key: key(n).into(), ..Default::default() };
        let op = |n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) };
        let success = (from..from + 100).map(op).collect();
        client
            .txn(pb::TxnRequest { success, ..Default::default() })
            .await
            .expect("the disk has space");
    }
    wait_for_reserves(&data_dir, &data_dir.join("member/wal")).await;
    wait::until_async("all is saved", async || {
        has_metric(member, "quorate_store_file_age_seconds 0")
    })
    .await;
    fill(&disk);
    wait::until_async("the alarm is raised", async || {
        ctl.ok(&["alarm", "list"]).contains("NOSPACE")
    })
    .await;
    member.kill();
    member.start();
    // Poll with a read, because `wait_until_serving` uses `/health`, which fails during the alarm.
    wait::until_async("it is back", async || client.all("none").await.is_ok()).await;

    let (mut from, mut batch, mut refusals) = (0, KEYS, 0);
    while from < KEYS {
        let ran = ctl.run(&["del", &key(from), &key(from + batch)]);
        if ran.code == 0 {
            from += batch;
        } else {
            ran.fails("quorate: not enough disk space for this deletion: ");
            let advice = ran.stderr.rsplit_once("delete at most ").map(|(_, rest)| rest);
            batch = advice.and_then(|rest| rest.split(' ').next()?.parse().ok()).unwrap_or(batch);
            refusals += 1;
            assert!(refusals < 50, "the advice leads nowhere: {}", ran.stderr);
        }
        ctl.run(&["compact", "--physical", &newest_revision(&ctl)]);
    }
    assert!(refusals > 0, "the disk had no space for all tombstones");
    assert_eq!(client.all("k/").await.expect("a range").count, 0);
    wait::until_async("writes are accepted again", async || client.put("again", "v").await.is_ok())
        .await;
}

#[requires(etcdctl, mount)]
#[tokio::test]
async fn a_full_wal_disk_raises_the_alarm_until_space_is_freed() {
    let dir = TempDir::new("full-wal");
    let disk = SmallDisk::new(dir.path(), 128);
    let wal_dir = disk.0.join("wal");
    let cluster =
        Cluster::start("full-wal-data", 1, &[&format!("--wal-dir={}", wal_dir.display())]);
    let member = &cluster.members[0];
    let (client, ctl) = (Client::new(&member.client()), member.ctl());
    client.put("key", "v").await.expect("the disk has space");
    wait_for_reserves(&member.data_dir, &wal_dir).await;
    let filler = fill(&disk);
    wait::until_async("the alarm is raised", async || {
        ctl.ok(&["alarm", "list"]).contains("NOSPACE")
    })
    .await;
    assert_eq!(client.put("more", "v").await.expect_err("the disk is full").message(), EXCEEDED);
    assert!(has_metric(member, "quorate_disk_full{file=\"wal\"} 1"));
    assert!(has_metric(member, "quorate_disk_full{file=\"store\"} 0"));
    assert_eq!(ctl.ok(&["del", "key"]), "1\n");
    std::fs::remove_file(filler).expect("it is there");
    wait::until_async("writes are accepted again", async || client.put("again", "v").await.is_ok())
        .await;
    // Write more than the WAL's disk can hold in total.
    let value = incompressible_text(1 << 20);
    for _ in 0..160 {
        wait::until_async("a put is accepted", async || client.put("large", &value).await.is_ok())
            .await;
    }
}

#[requires(etcdctl, mount)]
#[tokio::test]
async fn a_leader_whose_disk_is_filled_steps_aside_and_comes_back() {
    let dir = TempDir::new("one-full");
    let disk = SmallDisk::new(dir.path(), 256);
    let mut cluster = Cluster::prepare("one-full-others", 3, &[]);
    let data_dir = disk.0.join("data");
    cluster.members[0].set_flag("--data-dir", &data_dir.display().to_string());
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();
    let (clients, full) = (Client::of(&cluster), &cluster.members[0]);
    let id = clients[0].status().await.expect("a status").header.expect("a header").member_id;
    wait::until_async("the first member leads", async || {
        for client in &clients[1..] {
            let _ = client.move_leader(id).await;
        }
        clients[0].is_leader().await
    })
    .await;
    wait_for_reserves(&data_dir, &data_dir.join("member/wal")).await;
    let filler = fill(&disk);
    wait::until_async("another member leads", async || {
        clients[1].is_leader().await || clients[2].is_leader().await
    })
    .await;

    let value = incompressible_text(500_000);
    for n in 0..80 {
        clients[1 + n % 2].put(&format!("k/{n}"), &value).await.expect("two members have space");
    }
    let forwarded = async || clients[0].put("more", "v").await.ok();
    let header = wait::until_async("it forwards", forwarded).await.header.expect("a header");
    assert_ne!(header.member_id, id, "the disk is full");
    assert_eq!(cluster.members[1].ctl().ok(&["alarm", "list"]), "");
    full.wait_for_log(&["NOSPACE on this member", "stopped replicating"]);
    let errors = clients[0].status().await.expect("a status").errors;
    assert!(
        errors.iter().any(|it| it.starts_with("quorate: NOSPACE on this member")),
        "{errors:?}"
    );
    assert!(has_metric(full, "quorate_disk_full{file=\"store\"} 1"));
    let create =
        pb::WatchCreateRequest { key: "more".into(), start_revision: 1, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let mut watches = pb::watch_client::WatchClient::new(crate::harness::channel(&full.client()));
    let first_event = async {
        let stream = watches.watch(tokio_stream::once(pb::WatchRequest { request_union })).await;
        let mut responses = stream.expect("a stream").into_inner();
        while responses.message().await.expect("it goes on").expect("it goes on").events.is_empty()
        {
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, first_event).await.expect("the watch does not stall");
    let file = cluster.dir.path().join("behind.db").display().to_string();
    crate::keyspaces::ctl(full, &["snapshot", "save", &file]).fails("is behind the cluster");
    let diagnosis = std::process::Command::new(crate::harness::server_binary())
        .args(["ctl", "--endpoints", &cluster.endpoints(), "diagnose"])
        .output()
        .expect("the tool runs");
    let diagnosis = String::from_utf8_lossy(&diagnosis.stdout);
    assert!(diagnosis.contains("the disk that holds its store needs"), "{diagnosis}");

    std::fs::remove_file(filler).expect("it is there");
    wait::until_async("it accepts writes again", async || {
        let header = clients[0].put("again", "v").await.ok().and_then(|it| it.header);
        header.is_some_and(|it| it.member_id == id)
    })
    .await;
    let (key, range_end) = ("k/".into(), "k0".into());
    let count = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    assert_eq!(clients[0].range(count).await.expect("a range").count, 80);
    full.wait_for_log(&["disk space is available again"]);
}
