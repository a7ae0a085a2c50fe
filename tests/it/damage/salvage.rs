//! `salvage` and `discard-damaged-entries` on the directory of a lone member.

use super::{KEYS, absent, damage_store, damage_wal, filled, flip_in, key, store, value};
use crate::harness::{Cluster, CommandOutput, Member};
use crate::keyspaces::{ctl, ok, tool};
use quorate_engine::io::OsDisk;
use quorate_storage::btree::{Store, StoreOptions};
use std::sync::Arc;
use std::time::Duration;

fn utl(member: &Member, args: &[&str]) -> CommandOutput {
    tool("quorateutl", &[args, &["--data-dir", &member.data_dir.display().to_string()]].concat())
}

/// Salvages the member's directory, and starts a new cluster from the result.
fn salvaged(member: &Member, flags: &[&str]) -> (CommandOutput, Cluster) {
    let mut restored = Cluster::prepare("salvaged", 1, &super::FLAGS);
    let file = restored.dir.path().join("salvaged.db").display().to_string();
    let before = std::fs::read(store(member)).expect("a store");
    let output = utl(member, &[&["salvage", &file], flags].concat());
    assert!(before == std::fs::read(store(member)).expect("a store"), "the store was changed");
    assert_eq!(output.code, i32::from(output.stdout.contains("missing: ")), "{output:?}");
    utl(member, &["salvage", &file]).fails("exists");
    let new = &mut restored.members[0];
    let place =
        ["--initial-cluster", &new.initial(), "--initial-advertise-peer-urls", &new.peer_url()];
    let restore = ["snapshot", "restore", &file, "--name=m1", "--initial-cluster-token=it"];
    assert_eq!(utl(new, &[&restore[..], &place].concat()).code, 0, "{output:?}");
    new.start();
    new.wait_until_serving();
    (output, restored)
}

/// Stops the member twice, so that both of the store's checkpoints use the same pages.
fn stop_with_two_checkpoints(member: &mut Member) {
    member.terminate();
    member.start();
    member.wait_until_serving();
    ok(member, &["keyspace", "create", "other"]);
    ok(member, &["--keyspace=other", "put", "kept", "intact"]);
    member.terminate();
}

#[test]
fn exactly_the_keys_of_a_damaged_page_are_missing() {
    let mut cluster = filled("salvage-page", 1);
    let member = &mut cluster.members[0];
    stop_with_two_checkpoints(member);
    damage_store(member, 50);
    let (output, restored) = salvaged(member, &[]);
    let listed: Vec<usize> =
        (0..KEYS).filter(|n| output.stdout.contains(&format!("key \"{}\"", key(*n)))).collect();
    assert!(listed.contains(&50) && listed.len() < 30, "{output:?}");
    let new = &restored.members[0];
    assert_eq!(absent(new), listed);
    ctl(new, &["get", &key(5), "--rev=20"]).fails("compacted");
    assert!(ok(new, &["--keyspace=other", "get", "kept"]).contains("intact"));
}

#[test]
fn an_overwritten_value_does_not_replace_a_lost_one() {
    let mut cluster = filled("salvage-stale", 1);
    let member = &mut cluster.members[0];
    ok(member, &["del", &key(4)]);
    ok(member, &["put", "small", "recovered from the index"]);
    ok(member, &["put", &key(3), &format!("<newer>{}", "v".repeat(300))]);
    stop_with_two_checkpoints(member);
    assert!(flip_in(&store(member), "<newer>") > 0);
    let (output, restored) = salvaged(member, &[]);
    assert!(output.stdout.contains(&key(3)) && !output.stdout.contains(&key(4)), "{output:?}");
    assert_eq!(absent(&restored.members[0])[..2], [3, 4]);
    assert!(ok(&restored.members[0], &["get", "small"]).contains("recovered from the index"));
}

#[test]
fn a_page_that_only_the_newest_checkpoint_has_is_rebuilt_from_the_wal() {
    let mut cluster = filled("salvage-older", 1);
    let member = &mut cluster.members[0];
    // Repeat if a periodic checkpoint comes between the put and the stop.
    for attempt in 0.. {
        let value = format!("<attempt {attempt}>{}", "v".repeat(300));
        ok(member, &["put", "last", &value]);
        member.terminate();
        let (disk, options) = (Arc::new(OsDisk), StoreOptions::default());
        let newest = Store::open_to_read(disk.clone(), &store(member), options).expect("a store");
        let older = Store::open_older_to_read(disk, &store(member), options).expect("a store");
        if older.is_some_and(|it| it.group_metas() != newest.group_metas()) {
            assert!(flip_in(&store(member), &value[..20]) > 0);
            break;
        }
        member.start();
        member.wait_until_serving();
    }
    let (output, restored) = salvaged(member, &[]);
    assert!(output.stdout.contains("nothing is missing"), "{output:?}");
    assert_eq!(absent(&restored.members[0]), [0; 0]);
    assert!(ok(&restored.members[0], &["get", "last"]).contains("<attempt "));
}

#[test]
fn a_damaged_end_of_the_wal_is_listed_as_missing() {
    let mut cluster = filled("salvage-tail", 1);
    let member = &mut cluster.members[0];
    ok(member, &["put", "first", "value"]);
    member.kill();
    let segment = super::segments(member).pop().expect("a segment");
    let mut bytes = std::fs::read(&segment).expect("a segment");

    // Damage both copies of the last batch, which face each other across the unused middle.
    let middle = bytes.len() / 2;
    let (batches, mirrors) = bytes.split_at_mut(middle);
    *batches.iter_mut().rfind(|byte| **byte != 0).expect("a batch") ^= 1;
    *mirrors.iter_mut().find(|byte| **byte != 0).expect("a mirror") ^= 1;
    std::fs::write(&segment, bytes).expect("a segment");
    let (output, _) = salvaged(member, &[]);
    assert!(output.stdout.contains("missing: possibly the last writes"), "{output:?}");
}

#[test]
fn a_lone_member_refuses_a_damaged_entry_until_the_loss_is_accepted() {
    let mut cluster = filled("salvage-wal", 1);
    let member = &mut cluster.members[0];
    let tail = [KEYS - 3, KEYS - 2, KEYS - 1];
    ok(member, &["del", &key(KEYS - 3), &key(KEYS)]);
    member.terminate();
    let checkpoint = std::fs::read(store(member)).expect("a store");
    member.start();
    member.wait_until_serving();
    tail.iter().for_each(|n| drop(ok(member, &["put", &key(*n), &value(*n)])));
    member.kill();
    // Undo any checkpoint, so that only the WAL has the last three writes.
    std::fs::write(store(member), checkpoint).expect("a store");
    damage_wal(member, KEYS - 3);
    member.start();
    assert!(!member.wait_for_exit(Duration::from_secs(30)).success());
    member.wait_for_log(&["is damaged at offset", "no other member"]);
    tool("quorateutl", &["verify", &member.data_dir.display().to_string()]).fails("is damaged");

    let (output, restored) = salvaged(member, &[]);
    assert!(output.stdout.contains("the writes in log entries"), "{output:?}");
    assert_eq!(absent(&restored.members[0]), tail);
    let (_, restored) = salvaged(member, &["--skip-damaged-entries"]);
    assert_eq!(absent(&restored.members[0]), [KEYS - 3]);

    utl(member, &["discard-damaged-entries"]).fails("--accept-data-loss");
    let discard = || utl(member, &["discard-damaged-entries", "--accept-data-loss"]).stdout;
    assert!(discard().contains("discarded log entries"));
    assert!(discard().contains("nothing to discard"));
    member.start();
    member.wait_until_serving();
    assert_eq!(absent(member), tail);
    // The last discarded write had this revision.
    ctl(member, &["get", "k", &format!("--rev={}", KEYS + 5)]).fails("compacted");
    ok(member, &["get", "k", "--rev=2"]);
}

#[test]
fn several_directories_fill_each_others_gaps() {
    let mut cluster = filled("salvage-several", 3);
    cluster.members.iter_mut().for_each(|it| _ = it.terminate());
    let checkpoints: Vec<_> =
        cluster.members.iter().map(|it| std::fs::read(store(it)).expect("a store")).collect();
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();
    (KEYS..KEYS + 3).for_each(|n| drop(ok(&cluster.members[0], &["put", &key(n), &value(n)])));
    cluster.members.iter().for_each(|it| assert_eq!(absent(it), [0; 0]));
    cluster.members.iter_mut().for_each(Member::kill);
    for (at, member) in cluster.members.iter().enumerate() {
        // Undo any checkpoint, so that only the WALs have the last three writes.
        std::fs::write(store(member), &checkpoints[at]).expect("a store");
        damage_store(member, 10 + 40 * at);
        damage_wal(member, KEYS + at);
    }
    let [second, third] =
        [1, 2].map(|at| format!("--data-dir={}", cluster.members[at].data_dir.display()));
    let first = &cluster.members[0];
    let (output, restored) = salvaged(first, &[&second, &third]);
    assert!(output.stdout.contains("nothing is missing"), "{output:?}");
    let new = &restored.members[0];
    assert_eq!(absent(new), [0; 0]);
    assert!(ok(new, &["get", &key(10), "--rev=20"]).contains(&value(10)));
    (KEYS..KEYS + 3).for_each(|n| assert!(ok(new, &["get", &key(n)]).contains(&value(n))));

    damage_store(&cluster.members[1], 10);
    let (output, restored) = salvaged(first, &[&second]);
    let listed = (0..KEYS).filter(|n| output.stdout.contains(&format!("key \"{}\"", key(*n))));
    let lost = absent(&restored.members[0]);
    assert!(lost.contains(&10) && !lost.contains(&50) && listed.eq(lost), "{output:?}");

    let file = cluster.dir.path().join("refused.db").display().to_string();
    utl(first, &["salvage", &file, &second, &second]).fails("twice");
    utl(first, &["salvage", &file, &second, "--wal-dir=wal"]).fails("one --wal-dir for each");
    let swapped = second.replace("--data-dir", "--wal-dir") + "/member/wal";
    utl(first, &["salvage", &file, &swapped]).fails("does not belong to");
    let mut foreign = restored;
    foreign.members[0].terminate();
    utl(&foreign.members[0], &["salvage", &file, &second]).fails("different clusters");
}

#[test]
fn a_keyspace_whose_users_are_lost_is_closed() {
    let mut cluster = filled("salvage-users", 1);
    let member = &mut cluster.members[0];
    ok(member, &["keyspace", "create", "team"]);

    // The passwords have the default bcrypt cost, which takes seconds on a busy machine.
    let slow = "--command-timeout=60s";
    for keyspace in ["--keyspace=default", "--keyspace=team"] {
        ok(member, &[keyspace, "user", "add", "<lost user>:pw", slow]);
    }
    stop_with_two_checkpoints(member);
    assert!(flip_in(&store(member), "<lost user>") > 1);

    let (output, restored) = salvaged(member, &[]);
    let new = &restored.members[0];
    for keyspace in ["--keyspace=default", "--keyspace=team"] {
        ctl(new, &[keyspace, "get", &key(5)]).fails("user name is empty");
    }

    let password =
        output.stdout.split_once("root in the default keyspace: ").expect("a password").1;
    let root = format!("--user=root:{}", password.trim());
    assert!(ok(new, &[&root, slow, "get", &key(5)]).contains(&key(5)));
    ctl(new, &[&root, slow, "--keyspace=team", "get", "k"]).fails("authentication failed");
    ok(new, &[&root, slow, "--keyspace=root@team", "auth", "disable"]);
}
