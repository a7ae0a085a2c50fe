//! A copy of a replica counts only if it is whole, and no change drops the right replicas.

use crate::own_stores::{ALL, WAIT, start};
use crate::service::Service;
use crate::tally;
use std::fs;

impl Service {
    /// Creates a placed group, and waits until all three members serve it. A member that has not
    /// registered by then gets its replica later, from a snapshot.
    fn place_everywhere(&self, group: &str) {
        assert_eq!(self.ask(0, &format!("place {group} 3")), "ok");
        for member in ALL {
            WAIT.until("it serves the group", || self.ask(member, &format!("get {group}")) == "0");
        }
    }

    /// Makes one replica of `group` differ, and returns the right sum.
    fn miscount(&self, member: usize, group: &str) -> u64 {
        let switch = format!("miscounts-{group}");
        self.number(member, &format!("get {group}"));
        self.set(&[member], &switch);

        let sum = self.number((member + 1) % 3, &format!("add {group} 5"));
        WAIT.until("it has applied that", || self.ask(member, &format!("get {group}")) != "0");
        self.clear(&[member], &switch);
        sum
    }
}

#[test]
fn an_incomplete_snapshot_becomes_no_replica() {
    let mut it = start(&[]);
    it.place_everywhere("a");
    let sum = it.number(0, "add a 5");
    it.set(&ALL, "incomplete-a");

    let new = it.add_member();
    WAIT.until("it votes", || it.ask(0, "voters").starts_with('4'));
    let pin = format!("pin a {}", it.ask(new, "id"));
    assert_eq!(it.ask(0, &pin), "ok");
    it.await_log(&[new], "loses a part of it");
    assert_eq!(ALL.map(|member| it.number(member, "get a")), [sum; 3]);

    it.clear(&ALL, "incomplete-a");
    WAIT.until("the move ends", || it.ask(new, "hosts a") == it.ask(new, "id"));
    assert_eq!(it.number(new, "get a"), sum);
}

#[test]
fn an_incomplete_snapshot_replaces_no_backup() {
    let it = start(&["a", "one"]);
    ["add a 5", "add one 1"].iter().for_each(|line| _ = it.number(0, line));
    let dir = it.dir.0.join("backups");
    let file = dir.join("backup");
    fs::create_dir(&dir).unwrap();
    assert_eq!(it.ask(0, &format!("backup {}", file.display())), "ok");
    let saved = fs::read(&file).unwrap();

    // The copy of the second group has the hash 0.
    for group in ["a", "one"] {
        it.set(&[0], &format!("incomplete-{group}"));
        for request in ["backup", "backup-hosted", &format!("export {group}")] {
            let refused = it.ask(0, &format!("{request} {}", file.display()));
            assert!(refused.contains(&format!("cannot back up group {group:?}")), "{refused}");
            assert!(refused.contains("loses a part of it"), "{refused}");
        }
        it.clear(&[0], &format!("incomplete-{group}"));
    }

    assert_eq!(fs::read(&file).unwrap(), saved);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "the trial restores leave nothing");
}

#[test]
fn a_lossy_restore_creates_no_group_and_replaces_none() {
    let mut it = start(&["a"]);
    it.number(0, "add a 5");
    let (files, restored) = ([it.dir.0.join("backup")], it.dir.0.join("restored"));
    let file = files[0].display();
    assert_eq!(it.ask(0, &format!("backup {file}")), "ok");
    assert_eq!(it.number(0, "add a 1"), 6);

    it.set(&[0], "push-loses");
    for request in ["import copy", "replace a"] {
        let refused = it.ask(0, &format!("{request} {file} a"));
        assert!(refused.contains("loses a part of it"), "{refused}");
    }
    it.clear(&[0], "push-loses");
    assert_eq!(it.ask(0, "groups"), "a");

    fs::write(restored.with_extension("push-loses"), "").unwrap();
    let refused = tally::restore(&restored, &files, &["a"]).unwrap_err().to_string();
    assert!(refused.contains("the copy of group \"a\" is unusable"), "{refused}");

    // An interrupted replacement leaves the group too, and the next one takes its place.
    it.set(&[0], "finish");
    it.begin(0, &format!("replace a {file} a")).unwrap();
    it.await_log(&[0], "at finish");
    it.kill(0);
    it.clear(&[0], "finish");
    it.spawn(0);
    assert_eq!(ALL.map(|member| it.number(member, "get a")), [6; 3]);
    assert_eq!(it.ask(1, "groups"), "a");

    assert_eq!(it.ask(1, &format!("replace a {file} a")), "ok");
    it.restart(&ALL);
    assert_eq!(ALL.map(|member| it.ask(member, "groups")), ["a"; 3]);
    assert_eq!(ALL.map(|member| it.number(member, "get a")), [5; 3]);
}

#[test]
fn a_move_never_keeps_only_a_wrong_replica() {
    let it = start(&[]);
    it.place_everywhere("a");
    let sum = it.miscount(1, "a");
    assert_eq!(it.ask(0, &format!("pin a {}", it.ask(1, "id"))), "ok");

    WAIT.until("it refuses reads", || it.ask(1, "get a").contains("differs"));
    it.await_checkpoint();
    assert_eq!([0, 2].map(|member| it.number(member, "get a")), [sum; 2]);

    assert_eq!(it.ask(1, "discard a"), "ok");
    WAIT.until("the move ends", || it.ask(1, "hosts a") == it.ask(1, "id"));
    assert_eq!(it.number(1, "get a"), sum);
}

#[test]
fn a_wrong_leader_that_has_not_been_compared_yet_sends_no_snapshot() {
    let it = start(&["a"]);
    it.number(0, "add a 0");
    let leads = |member: &usize| it.ask(*member, "leads a") == "true";
    let wrong = WAIT.until("the group has a leader", || ALL.into_iter().find(leads));
    let (discarded, right) = ((wrong + 1) % 3, (wrong + 2) % 3);
    let sum = it.miscount(wrong, "a");

    // Without a majority, the first discard may have to wait for the second.
    let mut first = it.begin(discarded, "discard a").unwrap();
    it.await_log(&ALL, "replicas have different state hashes");
    assert_eq!(it.number(right, "get a"), sum);
    assert_eq!(it.ask(wrong, "discard a"), "ok");

    assert_eq!(first.next().unwrap().unwrap(), "ok");
    assert_eq!(ALL.map(|member| it.number(member, "get a")), [sum; 3]);
}

#[test]
fn a_removal_never_takes_the_majority_from_the_right_replicas() {
    let it = start(&["a"]);
    it.miscount(1, "a");
    WAIT.until("it refuses reads", || it.ask(1, "get a").contains("differs"));

    // Members count as healthy after five election timeouts, and these take longer.
    (0..3).for_each(|_| it.await_checkpoint());
    let refused = it.send(0, &format!("remove {}", it.ask(2, "id"))).unwrap();
    assert_eq!(refused, format!("error: {}", quorate_engine::Error::Unhealthy));
    assert_eq!(it.ask(0, &format!("remove {}", it.ask(1, "id"))), "ok");
}
