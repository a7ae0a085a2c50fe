//! Tests that one snapshot file holds every keyspace, whichever members host it, and that the
//! offline tools read a store file together with its WAL.

use crate::harness::{Cluster, CommandOutput, Member};
use crate::keyspaces::{ctl, ok, post_with_host, tool};
use quorate::kv::mvcc::incompressible_text;
use quorate_requires::requires;
use quorate_test_support::wait;

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.dir.path().join(name).display().to_string()
}

#[track_caller]
fn utl(args: &[&str]) -> CommandOutput {
    let ran = tool("quorateutl", args);
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
    ran
}

/// Creates the keyspace `name` on the members listed in `on`, and sets its key `who` to `name`.
fn place(at: &Member, name: &str, on: &str) {
    ok(at, &["keyspace", "create", name, "--replicas=1", "--quota=50MB"]);
    ok(at, &["keyspace", "place", name, "--members", on]);
    ok(at, &["--keyspace", name, "put", "who", name]);
}

/// Waits until `key` has `value`. The read is retried because a restored keyspace may still be
/// moving between members.
#[track_caller]
fn wait_for_value(at: &Member, flags: &[&str], key: &str, value: &str) {
    let get = [flags, &["get", key, "--print-value-only"]].concat();
    wait::until(&format!("{get:?} is {value}"), || ctl(at, &get).stdout.trim() == value);
}

/// Runs `snapshot restore` for each member of a cluster that is not started yet, and returns the
/// output of the last run.
fn restore(cluster: &Cluster, file: &str, flags: &[&str]) -> CommandOutput {
    let initial = cluster.members.iter().map(Member::initial).collect::<Vec<_>>().join(",");
    let restore = |member: &Member| {
        let (dir, url) = (member.data_dir.display().to_string(), member.peer_url());
        let identity = ["--name", &member.name, "--initial-advertise-peer-urls", &url];
        let command =
            ["snapshot", "restore", file, "--data-dir", &dir, "--initial-cluster", &initial];
        tool("quorateutl", &[&command[..], &identity, flags].concat())
    };
    cluster.members.iter().map(restore).collect::<Vec<_>>().pop().expect("a member")
}

fn start(cluster: &mut Cluster) {
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();
}

/// Returns the keyspace's replication factor and the number of members that have a replica.
fn replicas(at: &Member, flags: &[&str], name: &str) -> (String, usize) {
    let all = ctl(at, &[flags, &["keyspace", "placement"]].concat()).stdout;
    let line = all.lines().find(|line| line.starts_with(&format!("{name}, "))).unwrap_or(", , ");
    let cells: Vec<&str> = line.split(", ").collect();
    (cells[1].to_string(), cells[2].split_whitespace().count())
}

#[requires(etcdctl)]
#[test]
fn one_snapshot_restores_every_keyspace_with_its_settings() {
    let old = Cluster::start("whole", 3, &["--bcrypt-cost=4"]);
    let here = &old.members[0];
    for (name, on) in [("near", "m1"), ("far", "m2"), ("pair", "m2,m3")] {
        place(here, name, on);
    }
    // Write more than a member buffers in memory during a snapshot.
    let large = incompressible_text(120_000);
    for n in 0..40 {
        ok(here, &["--keyspace=far", "put", &format!("large{n}"), &large]);
    }
    ok(here, &["--keyspace=far", "compaction", "5"]);
    let hash = |at: &Member| {
        let line = ok(at, &["--keyspace=far", "endpoint", "hashkv"]);
        line.split(", ").nth(1).expect("a hash").to_string()
    };
    let expected = hash(here);
    ok(here, &["keyspace", "limit", "far", "--keys=100", "--history=all"]);
    ok(here, &["--keyspace=pair", "user", "add", "root:tenant"]);
    ok(here, &["--keyspace=pair", "auth", "enable"]);
    ok(here, &["keyspace", "suspend", "pair"]);
    ok(here, &["user", "add", "root:secret"]);
    ok(here, &["user", "add", "guest:secret"]);
    ok(here, &["auth", "enable"]);
    let (file, root) = (path(&old, "all.db"), "--user=root:secret");
    ctl(here, &["--user=guest:secret", "snapshot", "save", &file]).fails("permission denied");
    ok(here, &[root, "snapshot", "save", &file]);
    let listing = "default, serving, 1, all, -\nnear, serving, 2, 1, 50 MB\n\
                   far, serving, 42, 1, 50 MB\npair, suspended, 2, 2, 50 MB\n";
    assert_eq!(utl(&["snapshot", "status", &file, "--keyspaces"]).stdout, listing);
    let stock = path(&old, "stock.db");
    here.ctl().ok(&[root, "snapshot", "save", &stock]);
    assert_eq!(utl(&["snapshot", "status", &stock, "--keyspaces"]).stdout, listing);
    let ours = utl(&["snapshot", "status", &stock]).stdout;
    // etcdctl 3.4 and 3.5 count rows instead of keys, in the third column.
    let others = |line: &str| [0, 1, 3].map(|at| line.split(", ").nth(at).unwrap().to_string());
    assert_eq!(others(&here.ctl().ok(&["snapshot", "status", &stock])), others(&ours));
    here.ctl().ok(&["snapshot", "restore", &stock, "--data-dir", &path(&old, "by-etcdctl")]);
    let names = std::fs::read_dir(here.data_dir.join("member/snap")).expect("a directory");
    assert!(names.flatten().all(|entry| !entry.file_name().to_string_lossy().contains("spool")));

    let mut new = Cluster::prepare("whole-again", 3, &[]);
    let restored = restore(&new, &file, &["--bump-revision=0"]);
    assert!(restored.stderr.contains("keyspace \"far\": revision 42"), "{restored:?}");
    assert!(restored.stderr.contains("(as of 20"), "{restored:?}");
    start(&mut new);
    let at = &new.members[2];
    for (name, count) in [("near", 1), ("far", 1), ("pair", 2)] {
        wait::until(name, || replicas(at, &[root], name) == (count.to_string(), count));
    }
    wait_for_value(at, &["--keyspace=near"], "who", "near");
    wait_for_value(at, &["--keyspace=far"], "who", "far");
    assert_eq!(hash(at), expected);
    let far = ok(at, &[root, "keyspace", "list", "far"]);
    assert!(["50000000", "keys=100", "history=all"].iter().all(|it| far.contains(it)), "{far}");
    ctl(at, &["--keyspace=pair", "get", "who"]).fails("suspended");
    ok(at, &[root, "keyspace", "resume", "pair"]);
    wait_for_value(at, &["--keyspace=pair", "--user=root:tenant"], "who", "pair");
}

#[requires(etcdctl)]
#[test]
fn a_keyspace_that_cannot_be_reached_is_named_everywhere() {
    let mut old = Cluster::start("incomplete", 3, &[]);
    for (name, on) in [("kept", "m2"), ("lost", "m3"), ("alone", "m1,m3")] {
        place(&old.members[0], name, on);
    }
    let file = path(&old, "part.db");
    ok(&old.members[0], &["snapshot", "save", &file]);
    old.members[2].kill();
    let here = &old.members[0];
    wait_for_value(here, &["--keyspace=kept"], "who", "kept");
    let good = std::fs::read(&file).expect("a snapshot");
    ctl(here, &["snapshot", "save", &file]).fails("all of keyspace \"lost\" (m3: unreachable)");
    assert!(std::fs::read(&file).expect("a snapshot") == good, "the good file was replaced");
    let (_, json) = post_with_host(&here.client(), "localhost", "/v3/maintenance/snapshot", "{}");
    assert!(json.contains("would be incomplete") && json.contains("alone"), "{json}");

    let saved = ctl(here, &["snapshot", "save", &file, "--allow-incomplete"]);
    assert!(saved.code == 0 && saved.stderr.contains("\"lost\" is missing"), "{saved:?}");
    assert!(saved.stderr.contains("keyspace \"alone\" had no quorum"), "{saved:?}");
    let previous = utl(&["snapshot", "status", &format!("{file}.previous"), "--keyspaces"]);
    assert!(previous.stdout.contains("lost, serving"), "{previous:?}");
    here.wait_for_log(&["the snapshot is incomplete", "lost"]);
    let alone = path(&old, "alone.db");
    let saved = ctl(here, &["--keyspace=alone", "snapshot", "save", &alone]);
    assert!(saved.code == 0 && saved.stderr.contains("had no quorum"), "{saved:?}");

    let status = utl(&["snapshot", "status", &file]);
    assert_eq!(status.stdout.trim().split(", ").count(), 4, "{status:?}");
    assert!(status.stderr.contains("keyspace \"lost\" is missing"), "{status:?}");
    assert!(utl(&["snapshot", "status", &file, "--keyspaces"]).stdout.contains("lost, missing"));
    ctl(here, &["keyspace", "restore", "x", &file, "--from=lost"]).fails("lost: m3: unreachable");

    let mut new = Cluster::prepare("incomplete-again", 1, &[]);
    restore(&new, &file, &[]).fails("keyspace \"lost\" (m3: unreachable). Use a complete backup");
    assert!(!new.members[0].data_dir.exists());
    let by_etcd = path(&old, "by-etcdctl");
    here.ctl().ok(&["snapshot", "restore", &file, "--data-dir", &by_etcd]);
    let url = format!("http://127.0.0.1:{}", crate::harness::free_port());
    let peer_url = format!("--listen-peer-urls=http://127.0.0.1:{}", crate::harness::free_port());
    let urls = ["--listen-client-urls", &url, "--advertise-client-urls", &url, &peer_url];
    tool("quorate", &[&["--data-dir", &by_etcd][..], &urls].concat())
        .fails("an incomplete snapshot, which lacks keyspace \"lost\"");
    let restored = restore(&new, &file, &["--allow-incomplete"]);
    assert!(restored.code == 0 && restored.stderr.contains("\"lost\" is missing"), "{restored:?}");
    start(&mut new);
    let first = &new.members[0];
    wait_for_value(first, &["--keyspace=kept"], "who", "kept");
    wait_for_value(first, &["--keyspace=alone"], "who", "alone");
    ctl(first, &["--keyspace=lost", "get", "who"]).fails("keyspace not found");

    // The keyspace keeps its replication factor of 2. It has only one replica for now, because the
    // restored cluster has only one member.
    assert_eq!(replicas(first, &[], "alone"), ("2".into(), 1));
    let ports = (crate::harness::free_port(), crate::harness::free_port());
    let initial = format!("{},m2=http://127.0.0.1:{}", first.initial(), ports.1);
    let mut second = Member::new(new.dir.path(), "m2", ports, &initial, "existing", &[]);
    let add = ["member", "add", "m2", "--peer-urls", &second.peer_url()];
    wait::until("the member is added", || ctl(first, &add).code == 0);
    second.start();
    wait::until("two replicas", || replicas(first, &[], "alone") == ("2".into(), 2));
}

#[test]
fn a_restored_or_cloned_keyspace_keeps_its_quota_limits_and_replica_count() {
    let cluster = Cluster::start("settings", 1, &[]);
    let member = &cluster.members[0];
    place(member, "a", "m1");
    for n in 0..5 {
        ok(member, &["--keyspace=a", "put", &format!("k{n}"), &incompressible_text(100_000)]);
    }
    // A keyspace that exceeds its quota and limits can still be restored.
    ok(member, &["keyspace", "quota", "a", "200kB"]);
    ok(member, &["keyspace", "limit", "a", "--keys=3", "--requests-per-second=500"]);
    let (export, all) = (path(&cluster, "a.db"), path(&cluster, "all.db"));
    ok(member, &["keyspace", "export", "a", &export]);
    ok(member, &["snapshot", "save", &all]);
    ok(member, &["keyspace", "restore", "b", &export]);
    ok(member, &["keyspace", "restore", "c", &all, "--from=a"]);
    ok(member, &["keyspace", "clone", "a", "d"]);
    for name in ["b", "c", "d"] {
        let line = ok(member, &["keyspace", "list", name]);
        assert!([", 200000,", "keys=3", "=500"].iter().all(|it| line.contains(it)), "{line}");
        assert_eq!(replicas(member, &[], name).0, "1");
        wait_for_value(member, &["--keyspace", name], "who", "a");
    }
    let line = ok(member, &["keyspace", "restore", "e", &export, "--quota=0", "--replicas=0"]);
    assert!(!line.contains(", 200000,") && line.contains("keys=3"), "{line}");
    assert_eq!(replicas(member, &[], "e").0, "all");
    // The file `all` is a snapshot of the whole cluster. `keyspace restore` refuses it without
    // `--from`, because it would otherwise copy the default keyspace's keys and users into `a`.
    ok(member, &["keyspace", "delete", "a", "--now"]);
    ctl(member, &["keyspace", "restore", "a", &all]).fails("pass --from=a");
}

#[test]
fn an_export_is_not_mistaken_for_a_snapshot_of_an_earlier_release() {
    let cluster = Cluster::start("export-warning", 1, &[]);
    let member = &cluster.members[0];
    ok(member, &["keyspace", "create", "a"]);
    for name in ["a", "default"] {
        let file = path(&cluster, &format!("{name}.db"));
        let exported = ctl(member, &["keyspace", "export", name, &file]);
        assert_eq!(exported.code, 0, "{exported:?}");
        for ran in [exported, utl(&["snapshot", "status", &file])] {
            assert!(!ran.stderr.contains("earlier release"), "{name}: {ran:?}");
        }
    }
}

#[test]
fn every_tool_reads_a_store_file_with_its_wal() {
    let mut old = Cluster::start("store-file", 1, &[]);
    let member = &mut old.members[0];
    ok(member, &["keyspace", "create", "t", "--quota=50MB"]);
    ok(member, &["--keyspace=t", "put", "k", "first"]);
    ok(member, &["put", "k", "old"]);
    // Simulate a crash by combining an old store file with a newer WAL. Copying the store file now,
    // and putting it back later, makes the test independent of checkpoint timing.
    member.terminate();
    let (db, wal) = (member.data_dir.join("member/snap/db"), member.data_dir.join("member/wal"));
    let checkpoint = std::fs::read(&db).expect("a store");
    member.start();
    member.wait_until_serving();
    ok(member, &["put", "k", "newest"]);
    ok(member, &["--keyspace=t", "put", "k", "second"]);
    let hash = ok(member, &["endpoint", "hashkv"]).split(", ").nth(1).expect("a hash").to_string();
    let db = &db.display().to_string();
    tool("quorateutl", &["snapshot", "status", db]).fails("is in use by a running member");
    member.kill();
    std::fs::write(db, &checkpoint).expect("written");
    let (copy, wal) = (path(&old, "copy.db"), wal.display().to_string());
    std::fs::write(&copy, &checkpoint).expect("written");

    let status = |args: &[&str]| utl(&[&["snapshot", "status"], args].concat());
    let revision = |args: &[&str]| status(args).stdout.split(", ").nth(1).map(String::from);
    assert_eq!(revision(&[db]).as_deref(), Some("3"));
    assert_eq!(revision(&[db, "--ignore-wal"]).as_deref(), Some("2"));
    assert_eq!(revision(&[&copy, "--source-wal-dir", &wal]).as_deref(), Some("3"));
    let alone = status(&[&copy]).stderr;
    assert!(alone.contains("revision 2, age ") && alone.contains("no WAL beside"), "{alone}");
    let hashed = utl(&["hashkv", db]);
    assert!(hashed.stdout.starts_with(&hash), "{hashed:?}");
    assert!(hashed.stderr.contains("revision 3, age "), "{hashed:?}");

    let mut new = Cluster::prepare("store-file-again", 1, &[]);
    let restored = restore(&new, db, &[]);
    assert!(restored.stderr.contains("entries replayed from the WAL"), "{restored:?}");
    start(&mut new);
    let member = &new.members[0];
    wait_for_value(member, &[], "k", "newest");
    assert!(ok(member, &["keyspace", "restore", "u", db, "--from=t"]).contains("50000000"));
    wait_for_value(member, &["--keyspace=u"], "k", "second");
    assert!(std::fs::read(db).expect("a store") == checkpoint, "the source has changed");

    let foreign = member.data_dir.join("member/wal").display().to_string();
    new.members[0].kill();
    tool("quorateutl", &["snapshot", "status", &copy, "--source-wal-dir", &foreign])
        .fails("belong to different data directories");
}

#[test]
fn each_keyspace_is_taken_from_the_image_in_which_it_is_newest() {
    let mut old = Cluster::start("images", 3, &[]);
    place(&old.members[0], "tenant", "m2");
    place(&old.members[0], "third", "m3");
    ok(&old.members[0], &["put", "k", "older"]);
    wait_for_value(&old.members[1], &[], "k", "older");
    old.members[1].kill();
    wait::until("a write without m2", || ctl(&old.members[0], &["put", "k", "newest"]).code == 0);
    old.members.iter_mut().for_each(Member::kill);

    let dirs: Vec<String> =
        old.members.iter().map(|it| format!("--data-dir={}", it.data_dir.display())).collect();
    let (part, file) = (path(&old, "part.db"), path(&old, "newest.db"));
    tool("quorateutl", &["snapshot", "save", &part, &dirs[0], &dirs[1]])
        .fails("it lacks keyspace \"third\" (its replicas are on m3)");
    let mut new = Cluster::prepare("images-again", 1, &[]);
    let store = format!("{}/member/snap/db", old.members[0].data_dir.display());
    restore(&new, &store, &[]).fails("it lacks keyspace \"tenant\" (its replicas are on m2)");
    let alone = utl(&["snapshot", "status", &store]).stderr;
    assert!(alone.contains("one member out of several"), "{alone}");
    let minority = tool("quorateutl", &["snapshot", "save", &path(&old, "one.db"), &dirs[1]]);
    assert!(minority.stderr.contains("keyspace \"default\" had no quorum"), "{minority:?}");

    let saved = utl(&["snapshot", "save", &file, &dirs[1], &dirs[0], &dirs[2]]).stderr;
    assert!(!saved.contains("may lack acknowledged"), "{saved}");
    let from = |name: &str| saved.lines().find(|line| line.contains(name)).expect("a line");
    assert!(!from("\"default\"").ends_with("m2.data"), "{saved}");
    assert!(from("\"tenant\"").ends_with("m2.data"), "{saved}");
    assert_eq!(restore(&new, &file, &[]).code, 0);
    start(&mut new);
    wait_for_value(&new.members[0], &[], "k", "newest");
    for name in ["tenant", "third"] {
        wait_for_value(&new.members[0], &["--keyspace", name], "who", name);
    }
}
