//! Damaged files on real processes: repair from peers, `scrub`, `salvage` and `member replace`.

mod last_write;
mod responses;
mod rounds;
mod salvage;

use crate::client::Client;
use crate::harness::{Cluster, Member, http_get, runtime};
use crate::keyspaces::{ctl, ok, tool, wait_for_output};
use std::path::{Path, PathBuf};
use std::time::Duration;

const FLAGS: [&str; 3] =
    ["--heartbeat-interval=20", "--election-timeout=400", "--scrub-bytes-per-second=4000000000"];
const KEYS: usize = 120;

fn key(n: usize) -> String {
    format!("key/{n:04}")
}

/// A value that can be found in a file: too short to be compressed, and too long to be repeated in
/// the key index.
fn value(n: usize) -> String {
    format!("<value {n:04}>{}", "v".repeat(300))
}

/// Starts a cluster, and writes `KEYS` keys once its WALs have the newest format.
fn filled(name: &str, members: usize) -> Cluster {
    let cluster = Cluster::start(name, members, &FLAGS);
    cluster.members.iter().for_each(|it| it.wait_for_log(&["raised the cluster version"]));
    runtime().block_on(async {
        let client = Client::new(&cluster.members[0].client());
        for n in 0..KEYS {
            client.put(&key(n), &value(n)).await.expect("a put");
        }
    });
    cluster.wait_ready();
    cluster
}

pub fn store(member: &Member) -> PathBuf {
    member.data_dir.join("member/snap/db")
}

pub fn segments(member: &Member) -> Vec<PathBuf> {
    let files = std::fs::read_dir(member.data_dir.join("member/wal")).expect("a WAL").flatten();
    let mut paths: Vec<_> =
        files.map(|it| it.path()).filter(|it| it.extension() == Some("wal".as_ref())).collect();
    paths.sort();
    paths
}

/// Flips a bit in every occurrence of `text` in the first megabytes of the file, and returns their
/// number.
pub fn flip_in(path: &Path, text: &str) -> usize {
    use std::io::Read as _;
    use std::os::unix::fs::FileExt as _;
    let file = std::fs::File::options().read(true).write(true).open(path).expect("a file");
    let mut bytes = Vec::new();
    (&file).take(4 << 20).read_to_end(&mut bytes).expect("a readable file");
    let found = bytes.windows(text.len()).enumerate().filter(|(_, it)| *it == text.as_bytes());
    found.map(|(at, _)| file.write_all_at(&[bytes[at] ^ 1], at as u64).expect("a write")).count()
}

fn damage_store(member: &Member, n: usize) {
    assert!(flip_in(&store(member), &value(n)[..12]) > 0, "value {n} is not in the store");
}

fn damage_wal(member: &Member, n: usize) {
    let flipped: usize = segments(member).iter().map(|it| flip_in(it, &value(n)[..12])).sum();
    assert!(flipped > 0, "value {n} is not in the WAL");
}

/// Returns the numbers of the keys that the member lacks, and checks the values of the others.
fn absent(member: &Member) -> Vec<usize> {
    let all = runtime()
        .block_on(async { Client::new(&member.client()).all("key/").await })
        .expect("a read");
    let is_absent = |n: &usize| {
        let found = all.kvs.iter().find(|it| it.key == key(*n));
        found.inspect(|it| assert_eq!(it.value, value(*n))).is_none()
    };
    (0..KEYS).filter(is_absent).collect()
}

#[test]
fn members_with_different_damaged_pages_repair_each_other() {
    let mut cluster = filled("damage-pages", 3);
    for (at, member) in cluster.members.iter_mut().enumerate().rev() {
        assert!(member.terminate().0.success());
        damage_store(member, 10 + 40 * at);
    }
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();
    let first = &cluster.members[0];
    assert_eq!(ok(first, &["scrub", "--cluster"]).matches("all damage repaired").count(), 3);
    assert_eq!(ok(first, &["scrub", "--cluster"]).matches("no damage found").count(), 3);
    // Ignore the exit code, which is 1 if the test machine's disk is slow.
    assert!(ctl(first, &["diagnose"]).stdout.contains("has repaired damaged data"));
    for member in &cluster.members {
        assert_eq!(absent(member), [0; 0]);
        let (_, metrics) = http_get(&member.client(), "/metrics").expect("a page");
        assert!(
            metrics.contains("\nquorate_storage_repairs_total{kind=\"page\"} 1\n"),
            "{metrics}"
        );
        assert!(metrics.contains("\nquorate_storage_repairs_total{kind=\"snapshot\"} 0\n"));
    }
}

#[test]
fn members_with_different_damaged_entries_repair_each_other() {
    let mut cluster = filled("damage-entries", 3);
    cluster.members.iter_mut().for_each(Member::kill);
    for (at, member) in cluster.members.iter_mut().enumerate() {
        // Each of the last three writes keeps one good copy.
        (0..3).filter(|it| *it != at).for_each(|it| damage_wal(member, KEYS - 1 - it));
        member.start();
    }
    cluster.wait_ready();
    ok(&cluster.members[0], &["scrub", "--cluster"]);
    cluster.members.iter().for_each(|member| assert_eq!(absent(member), [0; 0]));
}

#[test]
fn a_lone_member_serves_everything_but_its_damaged_page() {
    let mut cluster = filled("damage-lone", 1);
    let member = &mut cluster.members[0];
    member.terminate();
    damage_store(member, 50);
    member.start();
    member.wait_until_serving();
    ctl(member, &["get", &key(50)]).fails("damaged");
    assert!(ok(member, &["get", &key(5)]).contains(&value(5)));
    ok(member, &["put", "other", "value"]);
    wait_for_output(member, &["diagnose"], "has damaged data that is not repaired yet");
}

#[test]
fn verify_reports_damage_in_the_store_and_in_the_wal_together() {
    let mut cluster = filled("damage-verify", 1);
    let member = &mut cluster.members[0];
    member.terminate();
    damage_store(member, 50);
    damage_wal(member, KEYS - 2);
    let verified = tool("quorateutl", &["verify", &member.data_dir.display().to_string()]);
    verified.fails("member/snap/db: checkpoint");
    verified.fails(".wal is damaged at offset");
}

#[test]
fn a_damaged_meta_page_is_reported() {
    let mut cluster = filled("damage-meta", 1);
    let member = &mut cluster.members[0];
    member.terminate();
    let mut bytes = std::fs::read(store(member)).expect("a store");
    bytes[4096..8192].fill(0);
    std::fs::write(store(member), bytes).expect("a store");
    let verified = tool("quorateutl", &["verify", &member.data_dir.display().to_string()]);
    assert!(verified.stdout.contains("only one valid checkpoint"), "{verified:?}");
    member.start();
    member.wait_for_log(&["only one valid checkpoint"]);
    member.wait_until_serving();
    assert_eq!(absent(member), [0; 0]);
}

#[test]
fn a_replacement_waits_for_a_member_that_is_exiting() {
    let mut cluster = filled("damage-replace-exiting", 3);
    let [first, _, last] = &mut cluster.members[..] else { unreachable!() };
    let urls = format!("--peer-urls={}", last.peer_url());
    let settings = std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(std::time::Duration::from_millis(500));
            last.kill();
        });
        ok(first, &["member", "replace", "m3", &urls])
    });
    assert!(settings.contains("ETCD_NAME=\"m3\""), "{settings}");
}

#[test]
fn a_lost_member_is_replaced_by_a_command_that_can_be_repeated() {
    let mut cluster = filled("damage-replace", 3);
    let urls = format!("--peer-urls={}", cluster.members[2].peer_url());
    let replace = ["member", "replace", "m3", &urls];
    ctl(&cluster.members[0], &replace).fails("is running");
    cluster.members[2].kill();
    std::fs::remove_dir_all(&cluster.members[2].data_dir).expect("a directory");
    let first = &cluster.members[0];
    wait_for_output(first, &["upgrade", "status"], "not connected");
    ctl(first, &["member", "replace", "m2", &urls]).fails("belongs to member");
    ctl(first, &["member", "replace", "m3", "--peer-urls=nonsense"]).fails("invalid peer URL");
    ctl(first, &[&replace[..], &["--learner"]].concat()).fails("m3 is a voter");
    let settings = ok(first, &replace);
    assert!(settings.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""), "{settings}");
    assert_eq!(ok(first, &replace), settings);
    // Remove the new member (`re` abbreviates `remove`), to imitate a run of `replace` that was
    // interrupted between removing and adding.
    ok(first, &["member", "re", settings.split_whitespace().nth(1).expect("an ID")]);
    ctl(first, &replace).fails("no member is named m3");
    assert_ne!(ok(first, &[&replace[..], &["--resume"]].concat()), settings);
    let new = &mut cluster.members[2];
    new.set_flag("--initial-cluster-state", "existing");
    new.start();
    new.wait_until_serving();
    assert_eq!(absent(new), [0; 0]);
    assert_eq!(ok(new, &["member", "list"]).lines().count(), 3);
}

#[test]
fn a_member_starts_with_a_damaged_membership_page_as_long_as_one_copy_is_intact() {
    let mut cluster = filled("damage-membership", 1);
    let member = &mut cluster.members[0];
    let (url, copies) = (member.peer_url(), member.data_dir.join("member/snap/db.copies"));
    let damage_and_start = |member: &mut Member| {
        assert!(flip_in(&store(member), &url) > 0, "the membership is in the store");
        member.start();
        member.wait_until_serving();
        assert_eq!(absent(member), [0; 0]);
    };
    std::fs::remove_file(&copies).expect("a file of copies");
    ok(member, &["scrub"]);
    member.kill();
    damage_and_start(member);

    member.terminate();
    let data_dir = member.data_dir.to_str().expect("a path").to_owned();
    let defrag = tool("quorateutl", &["defrag", "--data-dir", &data_dir]);
    assert_eq!(defrag.code, 0, "{defrag:?}");
    damage_and_start(member);

    member.terminate();
    assert!(flip_in(&store(member), &url) > 0 && flip_in(&copies, &url) > 0);
    member.start();
    assert!(!member.wait_for_exit(Duration::from_secs(30)).success());
    assert!(member.log_text().contains("quorate utl salvage"), "{}", member.log_text());
}
