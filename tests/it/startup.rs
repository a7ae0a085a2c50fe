//! Tests starting real processes on data directories that are restored, incomplete or belong to
//! something else. `src/startup/tests` covers the full table of startup decisions on in-memory
//! disks.

use crate::harness::{
    Cluster, CommandOutput, Member, TempDir, WAIT_TIMEOUT, etcd_server, free_port,
};
use crate::keyspaces::{ctl, ok, tool};
use crate::membership::leader;
use crate::runbook::linked;
use quorate_requires::requires;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

pub fn text(path: &Path) -> &str {
    path.to_str().expect("our own path")
}

fn flag<'a>(member: &'a Member, name: &str) -> &'a str {
    let at = member.args.iter().position(|arg| arg == name).expect("a flag of `Member::new`");
    &member.args[at + 1]
}

/// Runs `snapshot restore` of `tool` with the member's flags, in the member's working directory.
pub fn restore(tool: &Path, member: &Member, file: &Path, extra: &[&str]) {
    let mut command = Command::new(tool);
    command.current_dir(member.log.parent().expect("a directory"));
    command.env("ETCDCTL_API", "3").args(["snapshot", "restore"]).arg(file).args(extra);
    for name in
        ["--name", "--initial-cluster", "--initial-cluster-token", "--initial-advertise-peer-urls"]
    {
        command.args([name, flag(member, name)]);
    }
    if member.args.iter().any(|arg| arg == "--data-dir") {
        command.arg("--data-dir").arg(&member.data_dir);
    }
    let ran = CommandOutput::from(command.output().expect("the tool starts"));
    assert_eq!(ran.code, 0, "{ran:?}");
}

/// Returns one snapshot file per element of `values`, in which the key `k` has that value.
fn snapshots<const N: usize>(dir: &Path, values: [&str; N]) -> [PathBuf; N] {
    values.map(|value| {
        let source = Cluster::start("source", 1, &[]);
        let file = dir.join(format!("{value}.db"));
        ok(&source.members[0], &["put", "k", value]);
        ok(&source.members[0], &["snapshot", "save", text(&file)]);
        file
    })
}

/// Every file and directory below `dir`, with its contents.
fn directory_contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let (mut directory_contents, mut paths) = (BTreeMap::new(), vec![dir.to_path_buf()]);
    while let Some(path) = paths.pop() {
        paths.extend(std::fs::read_dir(&path).into_iter().flatten().flatten().map(|it| it.path()));
        directory_contents.insert(path.clone(), std::fs::read(&path).ok());
    }
    directory_contents
}

/// Asserts that the server and `utl verify` both fail with `cause`, and change no files.
#[track_caller]
fn refused(member: &mut Member, cause: &str) {
    let before = directory_contents(&member.data_dir);
    let _ = std::fs::remove_file(&member.log);
    member.start();
    assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
    assert!(member.log_text().contains(cause), "{}", member.log_text());
    let mut args = vec!["verify", text(&member.data_dir)];
    args.extend(member.args.iter().map(String::as_str).filter(|arg| arg.starts_with("--wal-dir=")));
    tool("quorateutl", &args).fails(cause);
    assert!(directory_contents(&member.data_dir) == before, "the files were changed");
}

#[track_caller]
fn starts_with_value(member: &mut Member, value: &str) {
    member.start();
    member.wait_until_serving();
    assert_eq!(ok(member, &["get", "k", "--print-value-only"]), format!("{value}\n"));
}

#[test]
fn a_wal_dir_that_differs_from_the_restore_or_the_last_start_is_refused() {
    let mut cluster = Cluster::prepare("wal-flag", 1, &[]);
    let [file] = snapshots(cluster.dir.path(), ["restored"]);
    let (member, wal) = (&mut cluster.members[0], cluster.dir.path().join("wal"));
    restore(&linked("etcdutl"), member, &file, &[]);
    member.add_flag(&format!("--wal-dir={}", text(&wal)));
    refused(member, "start without --wal-dir");
    assert!(!wal.exists());

    std::fs::rename(member.data_dir.join("member/wal"), &wal).expect("moved");
    starts_with_value(member, "restored");
    member.kill();
    member.args.pop();
    refused(member, &format!("start with --wal-dir={}", text(&wal)));
}

#[test]
fn verify_and_the_server_agree_on_a_lost_old_or_torn_wal() {
    let mut cluster = Cluster::start("verdicts", 1, &[]);
    let member = &mut cluster.members[0];
    let (wal, aside) = (member.data_dir.join("member/wal"), cluster.dir.path().join("aside"));
    // Raising the cluster version starts the segment that takes all further writes.
    member.wait_for_log(&["raised the cluster version"]);
    ok(member, &["put", "k", "first"]);
    member.kill();
    let segment = crate::damage::segments(member).pop().expect("a segment");
    let old = std::fs::read(&segment).expect("a segment");
    std::fs::rename(&wal, &aside).expect("moved");
    refused(member, "there is no WAL in");
    std::fs::rename(&aside, &wal).expect("moved");

    starts_with_value(member, "first");
    ok(member, &["put", "k", "second"]);
    member.terminate();
    let mut current = std::fs::read(&segment).expect("a segment");
    std::fs::write(&segment, old).expect("written");
    refused(member, "the WAL has lost entries");
    assert!(member.log_text().contains(&format!("WAL directory {}", text(&wal))));

    // Simulate a torn WAL write after a power failure: its first sector is missing, but its second
    // reached the disk.
    let batches = &current[..current.len() / 2];
    let used = batches.iter().rposition(|byte| *byte != 0).expect("a batch");
    current[used + 512..used + 1024].fill(0xab);
    std::fs::write(&segment, current).expect("written");
    let verify = |member: &Member| tool("quorateutl", &["verify", text(&member.data_dir)]);
    let verified = verify(member);
    assert_eq!(verified.code, 0, "{verified:?}");
    let (_, report) = verified.stdout.split_once("invalid tail of the WAL, ").expect("a report");
    let words: Vec<&str> = report.split(' ').collect();
    assert!((1008..=1032).contains(&words[0].parse::<u32>().expect("a size")), "{report}");
    let db = member.data_dir.join("member/snap/db");
    let status = tool("quorateutl", &["snapshot", "status", text(&db)]);
    assert!(status.stderr.contains("skipped an invalid tail of the WAL"), "{status:?}");
    starts_with_value(member, "second");
    let (bytes, offset) = (format!("\"bytes\":{}", words[0]), format!("\"offset\":{}", words[4]));
    member.wait_for_log(&["discarding an invalid tail", text(&segment), &bytes, &offset]);
    member.terminate();
    assert!(verify(member).stdout.ends_with("\nno damage found\n"));
}

#[requires(etcdctl)]
#[test]
fn a_restore_and_a_start_without_data_dir_agree() {
    // Without `--data-dir`, etcd's own etcdctl restores into `NAME.etcd`. The server must find the
    // restored data, whichever of these tools wrote it.
    for tool in [linked("etcdctl"), linked("etcdutl"), PathBuf::from("etcdctl")] {
        let mut cluster = Cluster::prepare("default-dir", 1, &[]);
        let [file] = snapshots(cluster.dir.path(), ["restored"]);
        let member = &mut cluster.members[0];
        member.binary = linked("etcd");
        let at = member.args.iter().position(|arg| arg == "--data-dir").expect("it is set");
        member.args.drain(at..at + 2);
        restore(&tool, member, &file, &[]);
        for _ in 0..2 {
            starts_with_value(member, "restored");
            member.terminate();
        }
    }
}

#[requires(etcd)]
#[test]
fn takeover_waits_for_etcd_to_stop_and_can_be_repeated_with_a_wal_dir() {
    let etcd = etcd_server();
    let mut cluster = Cluster::prepare("takeover", 1, &[]);
    let (dir, member) = (cluster.dir.path(), &mut cluster.members[0]);
    let ours = std::mem::replace(&mut member.binary, etcd.clone());
    member.start();
    member.wait_until_serving();
    ok(member, &["put", "k", "of etcd"]);
    let ports = (free_port(), free_port());
    let mut second = Member::new(dir, "second", ports, &member.initial(), "new", &[]);
    second.set_flag("--data-dir", text(&member.data_dir));
    second.start();
    assert!(!second.wait_for_exit(WAIT_TIMEOUT).success());
    second.wait_for_log(&["is in use by another process"]);
    assert_eq!(std::fs::read_dir(&member.data_dir).expect("etcd's").count(), 1);
    member.terminate();
    member.binary = ours;
    starts_with_value(member, "of etcd");
    member.kill();

    let wal_flag = format!("--wal-dir={}", text(&dir.join("wal")));
    let [file] = snapshots(dir, ["restored"]);
    std::fs::rename(&member.data_dir, dir.join("before")).expect("moved");
    restore(&etcd.with_file_name("etcdutl"), member, &file, &[&wal_flag]);
    let kept = member.data_dir.join("member-etcd");
    std::fs::rename(dir.join("before/member-etcd"), kept).expect("moved");
    refused(member, "there is no WAL in");
    member.add_flag(&wal_flag);
    assert_eq!(tool("quorateutl", &["verify", text(&member.data_dir), &wal_flag]).code, 0);
    for _ in 0..2 {
        starts_with_value(member, "restored");
        member.kill();
    }
    assert!(member.data_dir.join("member-etcd.2/snap/db").exists());
}

#[requires(etcd)]
#[test]
fn a_member_with_another_initial_state_is_refused_until_it_is_restored_like_the_others() {
    let mut cluster = Cluster::prepare("initial-state", 3, &[]);
    // The two snapshots have the same revision and size, and differ only in content.
    let [right, wrong] = snapshots(cluster.dir.path(), ["right", "wrong"]);
    let ours = linked("etcdutl");
    let theirs = etcd_server().with_file_name("etcdutl");
    let [first, second, odd] = &mut cluster.members[..] else { unreachable!("there are three") };
    restore(&ours, first, &right, &[]);
    restore(&theirs, second, &right, &[]);
    first.start();
    starts_with_value(second, "right");
    // Members compare a fingerprint of their restored state, to detect that they were restored from
    // different snapshots. The fingerprint must survive later writes and a restart.
    ok(second, &["put", "later", "v"]);
    first.terminate();
    starts_with_value(first, "right");

    let bumped: &[&str] = &["--bump-revision=10", "--mark-compacted"];
    for (file, extra) in [(&wrong, &[][..]), (&right, bumped)] {
        restore(&ours, odd, file, extra);
        odd.start();
        odd.wait_for_log(&["initial state mismatch", "restore every member from the same file"]);
        first.wait_for_log(&["initial state mismatch"]);
        for member in [&*first, &*odd] {
            let diagnosis = ctl(member, &["diagnose", "--command-timeout=2s"]).stdout;
            assert!(diagnosis.contains("* initial state mismatch: "), "{diagnosis}");
            assert!(!diagnosis.contains("majority.md"), "{diagnosis}");
        }
        let read = ctl(odd, &["get", "k", "--consistency=s", "--command-timeout=1s"]);
        assert_ne!(read.code, 0, "{read:?}");
        odd.kill();
        std::fs::remove_dir_all(&odd.data_dir).expect("removed");
        std::fs::remove_file(&odd.log).expect("removed");
    }
    restore(&ours, odd, &right, &[]);
    starts_with_value(odd, "right");
    assert_eq!(ok(odd, &["alarm", "list"]), "");
    assert!(!ctl(odd, &["diagnose"]).stdout.contains("mismatch"));
}

/// Asserts that the member exits, because it started empty beside a restored one.
#[track_caller]
fn gives_way_to_restore(member: &mut Member) {
    assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
    member.wait_for_log(&["was restored from a backup", "restore every member from the same file"]);
    std::fs::remove_file(&member.log).expect("removed");
}

#[test]
fn empty_members_give_way_to_a_restored_one_in_any_order() {
    let backups = TempDir::new("missed-backup");
    let [file] = snapshots(backups.path(), ["restored"]);

    // The members are started with the token `it`, whichever the restore had.
    for token in ["it", "another"] {
        let mut cluster = Cluster::prepare("missed", 3, &[]);
        let (restored, missed) = cluster.members.split_first_mut().expect("there are three");
        restored.set_flag("--initial-cluster-token", token);
        restore(&linked("etcdutl"), restored, &file, &[]);
        restored.set_flag("--initial-cluster-token", "it");

        missed.iter_mut().for_each(Member::start);
        missed[0].wait_until_serving();
        ok(&missed[0], &["put", "k", "too early"]);
        restored.start();
        missed.iter_mut().for_each(gives_way_to_restore);

        // They stay stopped without the restored member, and keep their files.
        restored.kill();
        missed[0].start();
        gives_way_to_restore(&mut missed[0]);
        std::fs::remove_dir_all(&missed[0].data_dir).expect("the files are kept");

        std::fs::remove_file(&restored.log).expect("removed");
        restored.start();
        restored.wait_for_log(&["prober detected unhealthy status"]);
        missed[0].start();
        gives_way_to_restore(&mut missed[0]);
        assert!(!missed[0].data_dir.join("member").exists());

        missed[0].set_flag("--initial-cluster-token", token);
        restore(&linked("etcdutl"), &missed[0], &file, &[]);
        starts_with_value(&mut missed[0], "restored");
    }
}

#[test]
fn an_empty_first_member_gives_way_to_its_restored_peers() {
    let mut cluster = Cluster::prepare("missed-first", 2, &[]);
    let [file] = snapshots(cluster.dir.path(), ["restored"]);
    let [first, second] = &mut cluster.members[..] else { unreachable!("there are two") };
    restore(&linked("etcdutl"), second, &file, &[]);

    // As with kubeadm, the first member's flags list only itself.
    first.set_flag("--initial-cluster", &first.initial());
    first.start();
    first.wait_until_serving();
    second.start();
    gives_way_to_restore(first);
}

#[test]
fn a_restored_member_does_not_stop_a_cluster_that_has_seen_it() {
    let mut cluster = Cluster::start("restored-alone", 3, &[]);
    let [file] = snapshots(cluster.dir.path(), ["restored"]);
    let (odd, others) = cluster.members.split_first_mut().expect("there are three");
    odd.kill();
    std::fs::remove_dir_all(&odd.data_dir).expect("removed");
    restore(&linked("etcdutl"), odd, &file, &[]);

    odd.start();
    assert!(!odd.wait_for_exit(WAIT_TIMEOUT).success());
    for member in others {
        member.wait_until_serving();
        ok(member, &["put", "k", "v"]);
    }
}

#[test]
fn force_new_cluster_acts_again_only_after_a_start_without_it() {
    let mut cluster = Cluster::start("force-once", 1, &["--force-new-cluster"]);
    let member = &mut cluster.members[0];
    ok(member, &["put", "k", "v"]);
    let peer_urls = format!("--peer-urls=http://127.0.0.1:{}", free_port());
    ok(member, &["member", "add", "m2", "--learner", &peer_urls]);

    let flag = member.args.pop().expect("the flag is the last argument");
    for (has_flag, members) in [(true, 2), (true, 2), (false, 2), (true, 1)] {
        member.kill();
        member.args.retain(|arg| *arg != flag);
        member.args.extend(has_flag.then(|| flag.clone()));
        starts_with_value(member, "v");
        assert_eq!(ok(member, &["member", "list"]).lines().count(), members);
    }
    member.wait_for_log(&["acts only once", "start this member once without the flag"]);
}

#[test]
fn force_new_cluster_logs_each_keyspace_that_it_drops() {
    let mut cluster = Cluster::start("dropped", 2, &[]);
    let [survivor, lost] = &mut cluster.members[..] else { unreachable!("there are two") };
    for (name, on) in [("kept", "m1"), ("gone", "m2")] {
        ok(survivor, &["keyspace", "create", name, "--replicas=1"]);
        ok(survivor, &["keyspace", "place", name, "--members", on, "--command-timeout=60s"]);
    }
    lost.terminate();
    survivor.terminate();
    survivor.add_flag("--force-new-cluster");
    survivor.start();
    survivor.wait_until_serving();
    let (log, listed) = (survivor.log_text(), ok(survivor, &["keyspace", "list"]));
    let dropped: Vec<&str> = log.lines().filter(|it| it.contains("drops a keyspace")).collect();
    assert!(
        dropped.len() == 1 && dropped[0].contains("\"gone\"") && dropped[0].contains("(m2)"),
        "{log}"
    );
    assert!(listed.contains("kept") && !listed.contains("gone"), "{listed}");
}

#[test]
fn force_new_cluster_removes_a_member_that_only_the_wal_knows() {
    let mut cluster = Cluster::start("never-started", 1, &[]);
    let member = &mut cluster.members[0];
    ok(member, &["put", "k", "v"]);
    ok(member, &["member", "add", "m2", &format!("--peer-urls=http://127.0.0.1:{}", free_port())]);
    member.kill();
    member.add_flag("--force-new-cluster");
    starts_with_value(member, "v");
    assert_eq!(ok(member, &["member", "list"]).lines().count(), 1);
}

#[test]
fn force_new_cluster_on_a_removed_member_is_refused_and_changes_nothing() {
    let mut cluster = Cluster::start("force-removed", 2, &["--strict-reconfig-check=false"]);
    // Only a leader is certain to apply its own removal: a follower may be disconnected first.
    let removed = leader(&[&cluster.members[0], &cluster.members[1]]);
    let member = &cluster.members[removed];
    let (list, name) = (ok(member, &["member", "list"]), format!(", {},", member.name));
    let id = list.lines().find(|line| line.contains(&name)).and_then(|it| it.split(',').next());
    ok(member, &["member", "remove", id.expect("the leader is listed")]);
    cluster.members[removed].wait_for_exit(WAIT_TIMEOUT);
    cluster.members[1 - removed].kill();
    let member = &mut cluster.members[removed];
    let before = directory_contents(&member.data_dir);
    member.add_flag("--force-new-cluster");
    member.start();
    assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
    assert!(
        directory_contents(&member.data_dir) == before,
        "the files were changed: {}",
        member.log_text()
    );
}
