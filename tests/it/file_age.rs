//! Tests that a copy of a member's store file, taken under steady load, contains the recent writes.

use crate::client::Client;
use crate::harness::{Cluster, Member, TempDir, free_port, http_get, server_binary};
use std::process::Command;
use std::time::{Duration, Instant};

fn metric(member: &Member, name: &str) -> f64 {
    let page = http_get(&member.client(), "/metrics").expect("metrics").1;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no metric {name}")).parse().expect("a number")
}

#[tokio::test]
async fn a_copy_taken_during_steady_writes_restores_them() {
    let cluster = Cluster::start("file-age", 1, &[]);
    let (member, client) = (&cluster.members[0], Client::new(&cluster.endpoints()));
    let checkpoint_bytes =
        || metric(member, "quorate_disk_written_bytes_total{cause=\"requests\"}");
    // Keep writing until two checkpoints have finished after the 20th write. One is not enough,
    // because it may have begun before that write. The second checkpoint must contain the write.
    let (began, mut written) = (Instant::now(), 0);
    let (mut checkpoints, mut before, mut greatest_age) = (0, checkpoint_bytes(), 0.0_f64);
    while checkpoints < 2 {
        client.put(&format!("k/{written:05}"), "v").await.expect("a put");
        written += 1;
        let now = checkpoint_bytes();
        checkpoints += u32::from(written > 20 && now > before);
        before = now;
        greatest_age = greatest_age.max(metric(member, "quorate_store_file_age_seconds"));
        assert!(began.elapsed() < Duration::from_secs(60), "no checkpoints during steady writes");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(greatest_age > 0.0, "the metric never showed an age");
    let dir = TempDir::new("file-age-copy");
    let copy = dir.path().join("copy.db");
    std::fs::copy(member.data_dir.join("member/snap/db"), &copy).expect("a copy");

    let ports = (free_port(), free_port());
    let peer = format!("http://127.0.0.1:{}", ports.1);
    let initial = format!("m1={peer}");
    let mut restored = Member::new(dir.path(), "m1", ports, &initial, "new", &[]);
    let output = Command::new(server_binary())
        .args(["utl", "snapshot", "restore", "--skip-hash-check", "--name=m1"])
        .args(["--initial-cluster", &initial, "--initial-advertise-peer-urls", &peer])
        .arg("--data-dir")
        .args([&restored.data_dir, &copy])
        .output()
        .expect("the tool runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    restored.start();
    restored.wait_until_serving();
    let found = Client::new(&restored.client()).all("k/").await.expect("a range").count;
    assert!((20..=written).contains(&found), "{found} of {written} keys");

    while metric(member, "quorate_store_file_age_seconds") > 0.0 {
        assert!(began.elapsed() < Duration::from_secs(120), "the file never catches up");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
