//! Tests that running out of space never leaves a member stuck. An exceeded quota, an oversized
//! store file and a full disk are each resolved by the usual runbook commands, or automatically.

pub mod full_disk;

use crate::client::Client;
use crate::harness::{Cluster, Etcdctl, Member, TempDir, free_port, http_get, is_quorate};
use quorate::kv::mvcc::incompressible_text;
use quorate_requires::requires;
use quorate_test_support::wait;
use std::path::{Path, PathBuf};
use std::process::Command;

const EXCEEDED: &str = "etcdserver: mvcc: database space exceeded";

/// Returns the store's file size and the bytes in use, as reported by Status.
async fn sizes(client: &Client) -> (i64, i64) {
    let status = client.status().await.expect("a status");
    (status.db_size, status.db_size_in_use)
}

/// Puts values of `bytes` bytes under new keys until a put fails with NOSPACE. Returns the number
/// of successful puts.
async fn fill(client: &Client, bytes: usize, most: usize) -> usize {
    let value = incompressible_text(bytes);
    for n in 0..most {
        if let Err(error) = client.put(&format!("fill/{n:05}"), &value).await {
            assert_eq!(error.message(), EXCEEDED);
            return n;
        }
    }
    panic!("{most} values of {bytes} bytes were all accepted");
}

fn newest_revision(ctl: &Etcdctl) -> String {
    let status = ctl.ok(&["endpoint", "status", "-w", "json"]);
    let rest = status.split("\"revision\":").nth(1).expect("a revision");
    rest.chars().take_while(char::is_ascii_digit).collect()
}

#[requires(etcdctl)]
#[test]
fn the_runbook_recovers_from_an_exceeded_quota() {
    let cluster = Cluster::start("quota", 1, &["--quota-backend-bytes=4194304"]);
    let ctl = Etcdctl { endpoints: cluster.endpoints() };
    let value = incompressible_text(100_000);
    for round in 0..2 {
        let mut taken = 0;
        let refused = loop {
            let ran = ctl.run_with_input(&["put", "key"], &value);
            if ran.code != 0 {
                break ran.stderr;
            }
            taken += 1;
            assert!(taken < 50, "5 MB into 4 MiB");
        };
        assert!(refused.contains(EXCEEDED), "{refused}");
        assert!(taken > 25, "round {round}: only {taken} of 100 KB into 4 MiB");
        assert!(ctl.ok(&["alarm", "list"]).contains("alarm:NOSPACE"));
        ctl.ok(&["compact", &newest_revision(&ctl)]);
        assert!(ctl.ok(&["defrag"]).starts_with("Finished defragmenting etcd member["));
        ctl.ok(&["alarm", "disarm"]);
        assert_eq!(ctl.ok(&["put", "a", "b"]), "OK\n");
    }
    if is_quorate() {
        let log = cluster.members[0].log_text();
        assert!(log.contains("finished defragmenting directory"), "{log}");
        let metrics = http_get(&cluster.endpoints(), "/metrics").expect("metrics").1;
        assert!(metrics.contains("etcd_disk_backend_defrag_duration_seconds_count 2\n"));
    }
}

#[tokio::test]
async fn changes_that_no_checkpoint_has_written_count_as_well() {
    // The quota is 13 pages, as in etcd's own test of the alarm.
    let cluster = Cluster::start("tiny-quota", 1, &["--quota-backend-bytes=53248"]);
    let client = Client::new(&cluster.endpoints());
    let value = incompressible_text(4096);
    let mut taken = 0;
    while let Ok(()) = client.put("key", &value).await.map(drop) {
        taken += 1;
        assert!(taken < 13, "13 pages into 13 with all else that a store needs");
    }
    assert!(taken > 0, "nothing fits");
}

#[requires(etcdctl)]
#[tokio::test]
async fn sizes_are_true_at_once_and_come_down_again() {
    let cluster = Cluster::start("sizes", 1, &["--quota-backend-bytes=25165824"]);
    let client = Client::new(&cluster.endpoints());
    let filled = fill(&client, 200_000, 200).await;
    let (size, in_use) = sizes(&client).await;
    let raw = filled as i64 * 200_000;
    assert!(in_use >= raw && in_use <= 25_165_824, "{in_use} in use for {raw}");
    assert!(size >= in_use, "{size} with {in_use} in use");
    // Delete nine tenths of the keys, and compact. The NOSPACE alarm must then clear by itself,
    // without `defrag` or `alarm disarm`.
    let ctl = Etcdctl { endpoints: cluster.endpoints() };
    ctl.ok(&["del", "fill/00010", "fill/99999"]);
    ctl.ok(&["compact", "--physical", &newest_revision(&ctl)]);
    let (_, in_use) = sizes(&client).await;
    assert!(in_use < 3_000_000, "{in_use} in use for 2 MB");
    wait::until_async("the alarm ends by itself", async || client.put("again", "x").await.is_ok())
        .await;
    ctl.ok(&["defrag"]);
    let (size, in_use) = sizes(&client).await;
    assert!(size < 4_000_000, "{size} for {in_use} in use");
    let metrics = http_get(&cluster.endpoints(), "/metrics").expect("metrics").1;
    let line = format!("etcd_mvcc_db_total_size_in_bytes {size}\n");
    assert!(metrics.contains(&line), "{line} is not in the metrics");
}

#[requires(etcdctl)]
#[tokio::test]
async fn a_defragmentation_stops_nobody_and_runs_alone() {
    // Use a cache that is much smaller than the data, so that the data must be written to the store
    // file.
    let cluster = Cluster::start("defrag-load", 1, &["--cache-bytes=8388608"]);
    let client = Client::new(&cluster.endpoints());
    let value = incompressible_text(100_000);
    for n in 0..400 {
        client.put(&format!("k{:03}", n % 200), &value).await.expect("a put");
    }
    let ctl = Etcdctl { endpoints: cluster.endpoints() };
    ctl.ok(&["del", "k020", "k999"]);
    ctl.ok(&["compact", "--physical", &newest_revision(&ctl)]);
    let (before, _) = sizes(&client).await;
    let defrag = |ctl: &Etcdctl| {
        let mut command = ctl.command(&["--command-timeout=60s", "defrag"]);
        std::thread::spawn(move || command.output().expect("etcdctl runs"))
    };
    let runs = [defrag(&ctl), defrag(&ctl)];
    let mut writes = 0;
    while runs.iter().any(|run| !run.is_finished()) {
        client.put("busy", &format!("{writes}")).await.expect("writes go on");
        writes += 1;
    }
    let mut good = 0;
    for run in runs {
        let output = run.join().expect("no panic");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        good += usize::from(output.status.success());
        // The only allowed failure is that the two concurrent defragmentations overlapped.
        assert!(output.status.success() || text.contains("already being defragmented"), "{text}");
    }
    assert!(good >= 1);
    let (after, in_use) = sizes(&client).await;
    assert!(after < before / 4, "{after} of {before}, {in_use} in use");
}

/// A small mounted file system, which is unmounted on drop.
pub struct SmallDisk(pub PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of this size below `dir`. The test needs `#[requires(mount)]`.
    pub fn new(dir: &Path, megabytes: u32) -> SmallDisk {
        SmallDisk::mount(dir, &["-t", "tmpfs", "-o", &format!("size={megabytes}m")])
    }

    fn mount(dir: &Path, options: &[&str]) -> SmallDisk {
        let at = dir.join("disk");
        std::fs::create_dir_all(&at).expect("a mount point");
        let mounted = Command::new("mount")
            .args(options)
            .arg("quorate-test")
            .arg(&at)
            .output()
            .expect("mount starts");
        assert!(mounted.status.success(), "{mounted:?}");
        SmallDisk(at)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

/// A member on ramfs must accept writes, although ramfs reports a size of zero and no free blocks.
#[requires(mount)]
#[tokio::test]
async fn a_file_system_without_a_size_is_not_full() {
    let mut cluster = Cluster::prepare("ramfs", 1, &[]);
    let disk = SmallDisk::mount(cluster.dir.path(), &["-t", "ramfs"]);
    let member = &mut cluster.members[0];
    member.set_flag("--data-dir", &disk.0.join("data").display().to_string());
    for _ in 0..2 {
        member.start();
        member.wait_until_serving();
        let client = Client::new(&member.client());
        client.put("k", &incompressible_text(1_000_000)).await.expect("the put is accepted");
        assert_eq!(client.status().await.expect("a status").errors, [""; 0]);
        member.kill();
    }
}

#[requires(etcdctl, mount)]
#[tokio::test]
async fn a_full_disk_accepts_requests_that_free_space() {
    let dir = TempDir::new("full-disk");
    let disk = SmallDisk::new(dir.path(), 320);
    let ports = (free_port(), free_port());
    let initial = format!("m1=http://127.0.0.1:{}", ports.1);
    let mut member = Member::new(&disk.0, "m1", ports, &initial, "new", &[]);
    member.start();
    member.wait_until_serving();
    let client = Client::new(&member.client());
    let filled = fill(&client, 1_000_000, 320).await;
    assert!(filled > 20, "{filled} MB into a disk of 320");
    let ctl = Etcdctl { endpoints: member.client() };
    assert!(ctl.ok(&["alarm", "list"]).contains("alarm:NOSPACE"));
    ctl.ok(&["del", "fill/00010", "fill/99999"]);
    // The member restarts on the full disk, and can still free space afterwards.
    member.kill();
    member.start();
    wait::until_async("it is back", async || client.status().await.is_ok()).await;
    ctl.ok(&["compact", "--physical", &newest_revision(&ctl)]);
    ctl.ok(&["--command-timeout=60s", "defrag"]);
    wait::until_async("space is available again", async || client.put("again", "x").await.is_ok())
        .await;
    assert_eq!(ctl.ok(&["get", "fill/", "--prefix", "--keys-only"]).lines().count(), 20);
    assert!(member.is_running());
}
