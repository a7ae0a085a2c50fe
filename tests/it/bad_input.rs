//! Tests startup failures. Each must give a one-line error that says what to do, exit with a
//! non-zero code, and change no files.

use crate::harness::{Cluster, Member, runtime, server_binary};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Starts the member, and asserts that it fails with a last log line that contains all of `parts`.
fn refuses(member: &mut Member, parts: &[&str]) {
    member.start();
    let status = member.wait_for_exit(WAIT_TIMEOUT);
    let text = member.log_text();
    let args = &member.args;
    assert!(!status.success(), "{args:?} ended well: {text}");
    assert!(!text.contains("panicked"), "{args:?}: {text}");
    let last = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
    for part in parts {
        assert!(last.contains(part), "{args:?} said {last:?}, which lacks {part:?}");
    }
}

#[test]
fn flags() {
    let mut cluster = Cluster::prepare("flags", 1, &[]);
    let member = &mut cluster.members[0];
    let other: &[&str] = &["--name", "a", "--initial-cluster", "b=http://127.0.0.1:1"];
    let cases: [(&[&str], &[&str]); 5] = [
        (&["--no-such-flag"], &["no-such-flag"]),
        (&["--listen-client-urls", "127.0.0.1:1"], &["listen-client-urls"]),
        (&["--listen-peer-urls", "http://"], &["listen-peer-urls"]),
        (other, &["initial-cluster", "\"a\""]),
        (&["--election-timeout", "200"], &["election-timeout", "heartbeat-interval"]),
    ];
    for (flags, parts) in cases {
        member.args = vec![format!("--data-dir={}", member.data_dir.display())];
        member.args.extend(flags.iter().map(ToString::to_string));
        refuses(member, parts);
    }
    assert!(!member.data_dir.exists(), "a refused start touched the data directory");
}

#[test]
fn a_data_directory_in_use_and_a_port_in_use() {
    let cluster = Cluster::start("inuse", 1, &[]);
    let running = &cluster.members[0];
    let mut cluster = Cluster::prepare("inuse-other", 1, &[]);
    let other = &mut cluster.members[0];
    other.set_flag("--data-dir", &running.data_dir.display().to_string());
    refuses(other, &["in use by another process"]);

    other.set_flag("--data-dir", &other.data_dir.display().to_string());
    let url = format!("http://{}", running.client());
    other.set_flag("--listen-client-urls", &url);
    other.set_flag("--advertise-client-urls", &url);
    refuses(other, &["in use", &running.client_port.to_string()]);
}

#[test]
fn a_data_directory_of_another_cluster() {
    let ours = Cluster::start("ours", 1, &[]);
    let mut cluster = Cluster::start("foreign", 1, &[]);
    let (status, _) = cluster.members[0].terminate();
    assert!(status.success());
    let foreign = &cluster.members[0].data_dir;
    let before = listing(foreign);
    let mut cluster = Cluster::prepare("foreign-other", 1, &[]);
    let member = &mut cluster.members[0];
    member.set_flag("--name", "m2");
    member.set_flag("--data-dir", &foreign.display().to_string());
    member.set_flag("--initial-cluster-token", "another token");
    // `--initial-cluster` lists a running member, which reports a different cluster ID.
    let initial = format!("m2={},{}", member.peer_url(), ours.members[0].initial());
    member.set_flag("--initial-cluster", &initial);
    refuses(member, &["belongs to member", "belongs to cluster", "a new, empty directory"]);
    assert_eq!(before, listing(foreign), "a refused start changed files");
}

#[test]
fn a_data_directory_of_etcd_or_of_a_later_version() {
    let mut cluster = Cluster::prepare("etcds", 1, &[]);
    let member = &mut cluster.members[0];
    let snap = member.data_dir.join("member/snap");
    std::fs::create_dir_all(&snap).expect("made");
    // bbolt's first page: a header of 16 bytes, then its magic number and version.
    let mut page = vec![0; 4096];
    page[16..24].copy_from_slice(&[0xed, 0xda, 0x0c, 0xed, 2, 0, 0, 0]);
    std::fs::write(snap.join("db"), &page).expect("written");
    let before = listing(&member.data_dir);
    refuses(member, &["is an etcd data directory", "quorate utl snapshot restore"]);
    page[..12].copy_from_slice(b"quorate\x01\x7f\0\0\0");
    page[16..24].fill(0);
    std::fs::write(snap.join("db"), &page).expect("written");
    refuses(member, &["has store format 127", "or a later one"]);
    assert_eq!(before, listing(&member.data_dir), "a refused start changed files");
}

/// Returns the sorted paths and sizes of all files below `dir`.
fn listing(dir: &Path) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    let mut folders = vec![dir.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("the folder is readable").flatten() {
            let meta = entry.metadata().expect("the entry is readable");
            if meta.is_dir() {
                folders.push(entry.path());
            } else {
                found.push((entry.path().display().to_string(), meta.len()));
            }
        }
    }
    found.sort();
    found
}

/// Corrupts 64 bytes of the file, starting at `offset`.
fn damage(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).expect("the file is readable");
    for byte in &mut bytes[offset..offset + 64] {
        *byte ^= 0x5a;
    }
    std::fs::write(path, bytes).expect("the file is writable");
}

fn written_member(name: &str, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(name, 1, flags);
    runtime().block_on(async {
        let client = crate::client::Client::new(&cluster.members[0].client());
        for n in 0..200 {
            client.put(&format!("key/{n}"), &"v".repeat(300)).await.expect("a put");
        }
    });
    cluster.members[0].kill();
    cluster
}

#[test]
fn a_log_damaged_before_its_end() {
    let mut cluster = written_member("wal-damage", &[]);
    let segment = crate::damage::segments(&cluster.members[0]).pop().expect("a segment");
    // The second copies fill the segment from its end, at about the same rate.
    let len = std::fs::metadata(&segment).expect("the segment exists").len() as usize;
    let ranges = [20_000..21_000, len - 30_000..len - 15_000];
    ranges.into_iter().flat_map(|it| it.step_by(64)).for_each(|offset| damage(&segment, offset));
    let text = run_until_exit(&mut cluster);
    assert!(text.contains("damaged at offset"), "{text}");
    assert!(
        text.contains(&segment.file_name().unwrap_or_default().display().to_string()),
        "{text}"
    );
}

#[test]
fn a_damaged_store() {
    let mut cluster = written_member("store-damage", &[]);
    // A clean stop writes a checkpoint, so that the store holds the data.
    cluster.members[0].start();
    cluster.wait_ready();
    let (status, _) = cluster.members[0].terminate();
    assert!(status.success());
    let store = cluster.members[0].data_dir.join("member/snap/db");
    let len = std::fs::metadata(&store).expect("the store exists").len();
    // Damage both meta pages, so that no checkpoint is left to start from.
    damage(&store, 0);
    damage(&store, 64);
    damage(&store, 4096);
    damage(&store, 4096 + 64);
    assert_eq!(std::fs::metadata(&store).expect("the store exists").len(), len);
    let text = run_until_exit(&mut cluster);
    assert!(text.contains("damaged"), "{text}");
    assert!(text.contains("snap/db"), "{text}");
}

/// Starts the first member, waits for it to exit, and returns its log output.
fn run_until_exit(cluster: &mut Cluster) -> String {
    cluster.members[0].start();
    cluster.members[0].wait_for_exit(WAIT_TIMEOUT);
    cluster.members[0].log_text()
}

#[test]
fn a_peer_of_another_cluster_is_refused_by_both_sides() {
    // Different tokens give two clusters, each of which lists the other's member as its peer.
    let mut cluster = Cluster::prepare("mismatch", 2, &[]);
    cluster.members[1].set_flag("--initial-cluster-token", "another");
    cluster.members.iter_mut().for_each(Member::start);
    let ids = ["remote-peer-cluster-id", "local-member-id", "local-member-cluster-id"];
    for member in &cluster.members {
        member.wait_for_log(&["cluster ID mismatch", ids[0], ids[1], ids[2]]);
    }
}

#[test]
fn version_and_a_clean_stop() {
    let output = Command::new(server_binary()).arg("--version").output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let starts: Vec<&str> =
        text.lines().map(|line| line.split(':').next().unwrap_or_default()).collect();
    assert_eq!(starts[..4], ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"], "{text}");
    assert!(text.starts_with("etcd Version: 3.6."), "{text}");
    assert!(text.contains("\nQuorate Version: "), "{text}");

    let mut cluster = Cluster::start("stop", 1, &[]);
    cluster.members[0].wait_for_log(&["ready to serve client requests"]);
    let (status, took) = cluster.members[0].terminate();
    assert_eq!(status.code(), Some(0));
    assert!(took < Duration::from_secs(2), "{took:?}");
    let log = cluster.members[0].log_text();
    for line in log.lines() {
        let value: serde_json::Value = serde_json::from_str(line).expect("one JSON object a line");
        for field in ["level", "ts", "caller", "msg"] {
            assert!(value.get(field).is_some(), "{line} lacks {field}");
        }
    }
}
