//! A named group whose state machine fails or hangs, or that has lost its store or its quorum.

use crate::harness::{
    PATIENCE, TempDir, free_url, get, group, put, put_command, settle, start_all, stop_all,
};
use crate::machine::{FLUSH_GATE, PANIC, SLOW_FLUSH, Shard};
use crate::own_stores::{ALL, WAIT, start};
use crate::service::Service;
use crate::tally;
use quorate_engine::{Node, RequestError};
use std::error::Error;
use std::fs;
use std::path::Path;

impl Service {
    #[track_caller]
    fn await_failure(&self, member: usize, group: &str, cause: &str) -> String {
        WAIT.until(cause, || {
            Some(self.ask(member, &format!("failure {group}"))).filter(|it| it.contains(cause))
        })
    }

    /// Checks that the member takes writes in `group`, and that its checkpoints go on.
    fn check_serves(&self, member: usize, group: &str) {
        let syncs = || self.log(member).matches(&format!("synced {group}")).count();
        let before = syncs();
        WAIT.until("three checkpoints have begun", || {
            self.number(member, &format!("add {group} 0"));
            syncs() >= before + 3
        });
    }

    fn store_of(&self, member: usize, group_id: u64) -> std::path::PathBuf {
        self.dir.0.join(format!("{member}/member/state/{group_id}-1"))
    }
}

#[test]
fn a_command_that_fails_everywhere_stops_only_its_group_until_a_fixed_binary_runs() {
    let mut it = start(&["a", "b", "c"]);
    for (group, switch, cause) in
        [("a", "apply-fails-a", "apply-fails-a"), ("b", "apply-panics-b", "a planted panic")]
    {
        it.number(0, &format!("add {group} 5"));
        let index = it.number(0, &format!("last {group}"));
        ALL.iter().for_each(|member| _ = it.number(*member, &format!("get {group}")));
        it.set(&ALL, switch);

        let error = it.ask(0, &format!("add {group} 2"));
        let prefix = format!("error: the replica of group {group:?} has failed at log index ");
        let failed_at =
            error.strip_prefix(&prefix).and_then(|it| it.split(':').next()).expect(&error);
        assert!(failed_at.parse::<u64>().unwrap() > index && error.contains(cause), "{error}");
        for member in ALL {
            assert!(error.ends_with(&it.await_failure(member, group, cause)));
            it.await_log(&[member], &error["error: ".len()..]);
        }
    }
    assert_eq!(it.total("groups_failed"), 6);
    it.check_serves(0, "c");

    it.restart(&ALL);
    it.await_failure(1, "a", "apply-fails-a");
    it.check_serves(1, "c");

    ["apply-fails-a", "apply-panics-b"].iter().for_each(|name| it.clear(&ALL, name));
    it.restart(&ALL);
    assert_eq!(ALL.map(|member| it.number(member, "get a") + it.number(member, "get b")), [14; 3]);
    assert_eq!(it.total("groups_failed"), 0);
}

#[test]
fn a_program_that_waits_for_the_exit_learns_of_a_failure() {
    let mut it = start(&["a"]);
    it.set(&[1], "awaits-exited");
    it.restart(&[1]);
    it.set(&[1], "apply-fails-a");
    it.number(0, "add a 1");

    WAIT.until("the member exits", || it.has_exited(1));
    assert!(
        it.log(1).contains("storage failure: the replica of group \"a\" has failed"),
        "{}",
        it.log(1)
    );
}

#[test]
fn one_call_replaces_a_failed_replica_on_any_member() {
    let it = start(&["a"]);
    for (member, fault) in [(0, "apply-fails-a"), (1, "sync-fails-a"), (2, "apply-panics-a")] {
        let other = (member + 1) % 3;
        let id = it.ask(member, "id");
        WAIT.until("it leads", || {
            ALL.iter().any(|from| it.ask(*from, &format!("lead a {id}")) == "true")
        });

        it.set(&[member], fault);
        it.number(other, "add a 1");
        it.await_failure(member, "a", "has failed");
        it.clear(&[member], fault);

        let sum = it.number(other, "add a 1");
        assert_eq!(it.ask(member, "discard a"), "ok");
        assert_eq!(it.number(member, "get a"), sum);
    }
    assert!(it.ask(0, "discard default").contains("default Raft group"));
}

#[test]
fn members_that_have_lost_different_stores_start_and_fetch_them() {
    let mut it = start(&["a", "b"]);
    let sums = ["add a 3", "add b 4"].map(|line| it.number(0, line));
    for (member, group_id) in [(0, 2), (1, 3)] {
        it.check_serves(member, "default");
        it.kill(member);
        fs::remove_dir_all(it.store_of(member, group_id)).unwrap();
        it.spawn(member);
    }

    it.await_failure(0, "a", "discard_replica");
    it.await_failure(1, "b", "discard_replica");
    assert_eq!([it.number(1, "get a"), it.number(0, "get b")], sums);
    assert_eq!([it.ask(0, "discard a"), it.ask(1, "discard b")], ["ok"; 2]);

    it.restart(&ALL);
    assert_eq!([it.number(0, "get a"), it.number(1, "get b")], sums);
}

#[test]
fn a_store_that_vanishes_from_a_running_member_is_discarded_or_deleted() {
    let it = start(&["a", "b", "steady"]);
    for (group, group_id) in [("a", 2), ("b", 3)] {
        it.number(0, &format!("add {group} 1"));
        fs::remove_dir_all(it.store_of(0, group_id)).unwrap();
        it.number(1, &format!("add {group} 1"));
        it.await_failure(0, group, "No such file");
    }

    assert_eq!([it.ask(0, "discard a"), it.ask(0, "delete b")], ["ok"; 2]);
    it.check_serves(0, "steady");
    it.check_serves(0, "steady");
    assert_eq!(it.number(0, "get a"), 2);
}

#[test]
fn an_interrupted_import_is_neither_read_nor_saved() {
    let mut it = start(&["a", "steady"]);
    let (file, backup) = (it.dir.0.join("a"), it.dir.0.join("backup"));
    let export = format!("export a {}", file.display());
    let import = format!("import a {} a", file.display());
    it.number(0, "add a 7");
    assert_eq!([it.ask(0, &export), it.ask(0, "delete a")], ["ok"; 2]);

    it.set(&[0], "finish");
    it.begin(0, &import).unwrap();
    it.await_log(&[0], "at finish");
    it.kill(0);
    it.clear(&[0], "finish");
    it.spawn(0);
    it.check_serves(0, "steady");

    for line in ["get a", "stale-of a", "add a 1", &export] {
        let reply = it.ask(0, line);
        assert!(reply.contains("still being loaded"), "{line}: {reply}");
    }
    assert_eq!(it.ask(0, &format!("backup {}", backup.display())), "ok");
    let refused = it.ask(0, &format!("import copy {} a", backup.display()));
    assert!(refused.contains(r#"include ["steady"]"#), "{refused}");

    assert_eq!(it.ask(0, &import), "ok");
    assert_eq!(it.number(0, "get a"), 7);
}

#[test]
fn a_call_that_hangs_stops_one_replica_until_it_returns() {
    let mut it = start(&["a", "b", "c", "steady"]);
    let hangs = [("a", "apply-a"), ("b", "sync-b"), ("c", "snapshot-c")];
    hangs.iter().for_each(|(_, switch)| it.set(&[0], switch));
    ["add a 1", "add b 1", "add c 1"].iter().for_each(|line| _ = it.number(1, line));

    let export = format!("export c {}", it.dir.0.join("c").display());
    let address = it.addresses[0];
    let mut exporter = std::net::TcpStream::connect(address).unwrap();
    std::io::Write::write_all(&mut exporter, format!("{export}\n").as_bytes()).unwrap();

    for (group, _) in hangs {
        it.await_failure(0, group, "the state machine has been");
        assert_eq!(it.number(1, &format!("add {group} 1")), 2);
    }
    it.check_serves(0, "steady");

    for (group, switch) in hangs {
        it.clear(&[0], switch);
        WAIT.until("it resumes", || it.ask(0, &format!("get {group}")) == "2");
    }
    it.check_serves(0, "steady");
    it.restart(&[0]);
    assert_eq!(hangs.map(|(group, _)| it.number(0, &format!("get {group}"))), [2; 3]);
}

#[test]
fn a_store_that_hangs_while_it_opens_or_closes_stops_one_replica() {
    let mut it = start(&["a", "b", "steady"]);
    it.number(0, "add a 1");
    it.set(&[0], "open-a");
    it.restart(&[0]);
    it.await_failure(0, "a", "has been opening");

    it.set(&[0], "open-new");
    assert_eq!(it.ask(1, "create new"), "ok");
    it.await_failure(0, "new", "has been opening");

    it.set(&[0], "close-b");
    assert_eq!(it.ask(1, "delete b"), "ok");
    it.await_log(&[0], "at close-b");
    it.check_serves(0, "steady");

    ["open-a", "open-new", "close-b"].iter().for_each(|name| it.clear(&[0], name));
    assert_eq!(it.number(1, "add new 2"), 2);
    WAIT.until("both have opened", || [it.ask(0, "get a"), it.ask(0, "get new")] == ["1", "2"]);
}

#[test]
fn a_restore_that_hangs_holds_up_no_other_snapshot_and_no_promotion_ends_early() {
    let mut it = start(&["a", "b"]);
    let sum = it.number(0, "add b 1");
    it.set(&ALL, "slow-records-a");
    it.set(&[3], "push");
    it.add_member_with("learner");
    it.await_log(&[3], "at push");
    assert_eq!(it.number(3, "get b"), sum);
    it.check_serves(3, "b");

    // The default group promotes it, and the other one waits.
    let promote = format!("promote {}", it.ask(3, "id"));
    assert_ne!(it.send(0, &promote).unwrap(), "ok");
    assert_eq!(it.ask(0, "voters"), "3 3");
}

#[test]
fn a_closed_store_that_cannot_be_opened_fails_only_its_requests() {
    let mut it = start(&["a", "b"]);
    it.set(&[0], "one-open-store");
    it.restart(&[0]);
    for round in 1..=3 {
        assert_eq!([it.number(0, "add a 1"), it.number(0, "add b 1")], [round; 2]);
    }

    it.set(&[0], "open-fails-a");
    WAIT.until("the store is closed", || {
        it.number(0, "get b");
        it.ask(0, "get a").contains("cannot open the store of group \"a\"")
    });
    assert_eq!(it.number(1, "add a 1"), 4);
    it.await_failure(0, "a", "open-fails-a");
    it.check_serves(0, "b");

    it.clear(&[0], "open-fails-a");
    WAIT.until("it resumes", || it.ask(0, "get a") == "4");
}

#[test]
fn a_group_without_a_quorum_is_recovered_from_its_survivor() {
    let mut it = start(&["steady"]);
    it.add_member();
    it.add_member();
    WAIT.until("five members vote", || it.ask(0, "voters") == "5 5");
    assert_eq!(it.ask(0, "place a 3"), "ok");
    let ids = [0, 3, 4].map(|member| it.ask(member, "id"));
    assert_eq!(it.ask(0, &format!("pin a {}", ids.join(" "))), "ok");
    WAIT.until("it has moved", || {
        let hosts = it.ask(0, "hosts a");
        hosts.split(' ').count() == 3 && ids.iter().all(|id| hosts.contains(id))
    });
    WAIT.until("it takes a write", || it.ask(0, "add a 7") == "7");
    assert_eq!(it.number(0, "stale-of a"), 7, "the new replica has caught up");
    it.number(0, "add steady 1");
    [3, 4].into_iter().for_each(|member| it.kill(member));

    let (file, rest) = (it.dir.0.join("a"), it.dir.0.join("rest"));
    assert_eq!(it.ask(0, &format!("backup-hosted {}", rest.display())), "a");
    let restored = tally::restore(&it.dir.0.join("new"), &[rest], &["steady"]);
    assert_eq!(restored.unwrap(), (vec!["a".to_owned()], vec![1]));

    assert_eq!(it.ask(0, &format!("export a {}", file.display())), "ok");
    assert!(it.ask(1, &format!("import a {} a", file.display())).contains("exists"));
    let replace = format!("replace a {} a", file.display());
    it.set(&[1], "push-loses");
    assert!(it.ask(1, &replace).contains("loses a part of it"));
    assert_eq!(it.number(0, "stale-of a"), 7);

    it.clear(&[1], "push-loses");
    assert_eq!(it.ask(1, &replace), "ok");
    assert_eq!(it.ask(1, "hosts a").split(' ').count(), 3, "it must survive the importer's loss");
    WAIT.until("all have it", || ALL.map(|member| it.ask(member, "get a")) == ["7"; 3]);

    it.restart(&ALL);
    assert_eq!([it.number(2, "add a 1"), it.number(2, "add steady 1")], [8, 2]);
}

#[test]
fn a_new_cluster_is_forced_without_its_failed_groups_and_they_return_whole() {
    let mut it = start(&["unopened", "poisoned", "unsynced", "steady"]);
    for group in ["unopened", "poisoned", "unsynced", "steady"] {
        it.number(0, &format!("add {group} 5"));
    }
    let position = it.number(0, "last poisoned");

    // The survivor's log has an acknowledged command that it cannot apply.
    it.set(&[0], "apply-fails-poisoned");
    assert_eq!(it.number(1, "add poisoned 2"), 7);
    it.await_failure(0, "poisoned", "apply-fails-poisoned");
    ALL.into_iter().for_each(|member| it.kill(member));

    let faults = ["open-fails-unopened", "apply-fails-poisoned", "sync-fails-unsynced"];
    faults.iter().chain(&["forced"]).for_each(|name| it.set(&[0], name));
    it.spawn(0);
    it.await_log(&[0], r#"forced without ["unopened", "poisoned", "unsynced"]"#);
    it.clear(&[0], "forced");
    assert_eq!(it.number(0, "add steady 1"), 6);

    let new = it.add_member();
    WAIT.until("the new member votes", || it.ask(0, "voters").starts_with('2'));
    it.restart(&[0]);
    for (group, fault) in ["unopened", "poisoned", "unsynced"].into_iter().zip(faults) {
        let refused = it.ask(0, &format!("add {group} 1"));
        assert!(refused.contains("forced without it") && refused.contains(fault), "{refused}");
        it.clear(&[0], fault);
    }

    it.restart(&[0]);
    let sums = ["unopened", "poisoned", "unsynced", "steady"]
        .map(|group| it.number(new, &format!("add {group} 1")));
    assert_eq!(sums, [6, 8, 6, 7]);
    assert!(it.number(0, "last poisoned") > position + (1 << 40), "its log skips indexes too");
}

#[tokio::test]
async fn a_group_with_a_damaged_log_is_left_out_and_then_replaced_from_a_backup() {
    let (dir, urls) = (TempDir::new("left-out"), [(); 2].map(|()| free_url()));
    let (configs, file) = (dir.configs(&urls), dir.0.join("backup"));
    let nodes = start_all(&configs).await;
    settle(async || nodes[0].create_group("orders").await).await.unwrap();
    let orders = group(&nodes[0], "orders").await;
    put(&orders, "key", "value").await;
    orders.export(&file).await.unwrap();

    // The replicas fail, so no checkpoint has this entry.
    orders.propose(put_command(PANIC, "")).await.unwrap_err();
    put(nodes[0].default_group(), "key", "later").await;
    stop_all(nodes).await;
    for segment in fs::read_dir(configs[0].data_dir.join("member/wal")).unwrap() {
        let path = segment.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(PANIC.len()).position(|it| it == PANIC.as_bytes()) {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }

    assert_eq!(Node::<Shard>::force_new_cluster(&configs[0]).unwrap(), ["orders"]);
    let node = start_all(&configs[..1]).await.remove(0);
    assert_eq!(get(node.default_group(), "key").await.unwrap(), "later");
    let refused = group(&node, "orders").await.read().await.unwrap_err();
    assert!(refused.to_string().contains("is damaged") && !refused.is_transient(), "{refused}");

    node.replace_group("orders", &file, "orders").await.unwrap();
    stop_all([node]).await;
    let node = start_all(&configs[..1]).await.remove(0);
    assert_eq!(get(&group(&node, "orders").await, "key").await.unwrap(), "value");
    stop_all([node]).await;
}

#[tokio::test]
async fn a_flush_that_hangs_or_a_panic_stops_one_replica_of_a_machine_in_trees() {
    let dir = TempDir::new("slow-flush");
    let node = start_all(&dir.configs(&[free_url()])).await.remove(0);
    for name in ["slow", "panicking", "steady"] {
        settle(async || node.create_group(name).await).await.unwrap();
    }

    let error = group(&node, "panicking").await.propose(put_command(PANIC, "")).await.unwrap_err();
    assert!(error.is_outcome_unknown() && !error.is_transient(), "{error}");
    let RequestError::ReplicaFailed { failure, .. } = error else { panic!("{error}") };
    assert!(failure.cause.ends_with(&format!("planted at index {}", failure.index)), "{failure}");

    let gate = FLUSH_GATE.lock().await;
    let (slow, steady) = (group(&node, "slow").await, group(&node, "steady").await);
    put(&slow, SLOW_FLUSH, "value").await;
    WAIT.until_async("the replica is set aside", async || {
        steady.propose(put_command("key", "value")).await.unwrap();
        slow.read().await.err()
    })
    .await;

    drop(gate);
    assert_eq!(get(&slow, SLOW_FLUSH).await.unwrap(), "value");
    stop_all([node]).await;
}

#[tokio::test]
async fn the_snippets_of_the_guide_run() {
    let (dir, urls) = (TempDir::new("failure-guide"), [(); 3].map(|()| free_url()));
    let nodes = start_all(&dir.configs(&urls)).await;
    settle(async || nodes[0].create_group("orders").await).await.unwrap();
    put(&group(&nodes[0], "orders").await, "key", "value").await;
    let position = group(&nodes[0], "orders").await.read_indexed().await.unwrap().index();

    let repairs = async {
        for node in &nodes {
            discard(node).await.unwrap();
        }
        replace(&nodes[0], &dir.0.join("orders.backup")).await.unwrap();
    };
    tokio::time::timeout(PATIENCE, repairs).await.expect("the calls return");

    for node in &nodes {
        // Otherwise a member that lags could return a handle to the old group.
        settle(async || node.groups().await).await.unwrap();
        assert_eq!(get(&group(node, "orders").await, "key").await.unwrap(), "value");
    }

    let mut commands = group(&nodes[2], "orders").await.commands_after(position);
    let resumed = tokio::time::timeout(PATIENCE, commands.next()).await.expect("an answer");
    assert!(matches!(resumed, Err(RequestError::LogTrimmed { .. })), "{resumed:?}");
    stop_all(nodes).await;
}

async fn discard(node: &Node<Shard>) -> Result<(), RequestError> {
    node.group("orders").await?.discard_replica().await?;
    Ok(())
}

async fn replace(node: &Node<Shard>, file: &Path) -> Result<(), Box<dyn Error>> {
    node.group("orders").await?.export(file).await?;
    node.replace_group("orders", file, "orders").await?;
    Ok(())
}
