//! Tests that a recovery which drops writes never uses their revisions again.

use crate::harness::{Cluster, CommandOutput, Member, etcd_server, tools};
use crate::keyspaces::{ctl, ok};
use crate::runbook::linked;
use crate::startup::{restore, text};
use quorate::kv::types::GroupId;
use quorate::member::lost_writes::LostWrites;
use quorate_engine::boot::whose;
use quorate_engine::io::{Disk, OsDisk};
use quorate_requires::requires;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const HOLD: &str = "--hold-cluster-version";

/// A client of one keyspace, which keeps changing the key `k`.
struct Client<'a>(&'a Member, &'a str);

impl Client<'_> {
    fn run(&self, args: &[&str]) -> CommandOutput {
        ctl(self.0, &[&["--keyspace", self.1], args].concat())
    }

    #[track_caller]
    fn revision_after(&self, args: &[&str]) -> i64 {
        let ran = self.run(&[args, &["-w", "json"]].concat());
        let reply: serde_json::Value = serde_json::from_str(&ran.stdout).expect(&ran.stderr);
        reply["header"]["revision"].as_i64().expect("a header")
    }

    #[track_caller]
    fn put(&self, value: &str) -> i64 {
        self.revision_after(&["put", "k", value])
    }

    fn get_at(&self, revision: i64) -> CommandOutput {
        self.run(&["get", "k", "--print-value-only", &format!("--rev={revision}")])
    }

    /// Returns the compact revision with which a watch from `start` is canceled.
    #[track_caller]
    fn canceled_watch(&self, start: i64) -> i64 {
        let mut command = Command::new("timeout");
        command.arg("10").arg(tools().join("quoratectl"));
        command.args(["--endpoints", &self.0.client(), "--keyspace", self.1, "watch", "k"]);
        command.args(["-w", "json", &format!("--rev={start}")]);
        let ran = CommandOutput::from(command.output().expect("it runs"));

        let reply: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
        reply["CompactRevision"].as_i64().unwrap_or_else(|| panic!("not canceled: {ran:?}"))
    }

    /// Checks that the revision `lost` is never used again, and returns the revision of a new write.
    #[track_caller]
    fn assert_skipped(&self, lost: i64) -> i64 {
        let continued = self.revision_after(&["get", "k"]);
        assert!(lost < continued && continued < 1 << 53, "{continued} after the loss of {lost}");
        assert_eq!(self.put("new"), continued + 1);

        self.get_at(lost).fails("compacted");
        assert_eq!(self.canceled_watch(lost + 1), continued);
        continued + 1
    }

    /// Checks that the first write, at revision 2, can be read and watched, and so can the newest.
    #[track_caller]
    fn assert_history_is_kept(&self) {
        assert_eq!(self.get_at(2).stdout, "saved\n");
        let history = self.run(&["history", "k"]).stdout;
        assert!(history.contains("saved") && history.contains("new"), "{history}");
    }
}

/// Writes to two keyspaces, saves a snapshot, and writes again. The lost writes have revision 3.
fn snapshot_with_later_writes(cluster: &Cluster) -> PathBuf {
    let member = &cluster.members[0];
    let file = cluster.dir.path().join("backup.db");
    ok(member, &["keyspace", "create", "shop"]);
    let clients = [Client(member, "default"), Client(member, "shop")];

    clients.iter().for_each(|client| assert_eq!(client.put("saved"), 2));
    ok(member, &["snapshot", "save", text(&file)]);
    clients.iter().for_each(|client| assert_eq!(client.put("lost"), 3));
    file
}

/// Replaces every member's data with the snapshot, and starts the first `started` members.
fn restore_all(cluster: &mut Cluster, tool: &Path, file: &Path, flags: &[&str], started: usize) {
    cluster.members.iter_mut().filter(|it| it.is_running()).for_each(Member::kill);
    for member in &cluster.members {
        std::fs::remove_dir_all(&member.data_dir).expect("removed");
        restore(tool, member, file, flags);
    }

    cluster.members[..started].iter_mut().for_each(Member::start);
    cluster.members[..started].iter().for_each(Member::wait_until_serving);
}

#[test]
fn each_restore_of_a_snapshot_continues_after_all_earlier_revisions() {
    let mut cluster = Cluster::start("skip-restore", 3, &[]);
    let file = snapshot_with_later_writes(&cluster);

    let mut lost = [3, 3];
    for _ in 0..2 {
        // A quorum is enough.
        restore_all(&mut cluster, &linked("etcdutl"), &file, &[], 2);
        for (name, lost) in ["default", "shop"].into_iter().zip(&mut lost) {
            *lost = Client(&cluster.members[0], name).assert_skipped(*lost);
            Client(&cluster.members[1], name).assert_history_is_kept();
        }
    }

    // A member that starts late skips no further.
    cluster.members[2].start();
    cluster.members[2].wait_until_serving();
    let client = Client(&cluster.members[2], "default");
    assert_eq!(client.put("late"), lost[0] + 1);

    // A revision that only a lost history with a wrong clock can have had.
    assert_eq!(client.canceled_watch(lost[0] + (1 << 40)), lost[0] + 1);
}

#[requires(etcd)]
#[test]
fn a_directory_that_etcds_tool_has_restored_skips_revisions() {
    let mut cluster = Cluster::start("skip-takeover", 1, &[]);
    let file = snapshot_with_later_writes(&cluster);

    restore_all(&mut cluster, &etcd_server().with_file_name("etcdutl"), &file, &[], 1);

    for client in ["default", "shop"].map(|name| Client(&cluster.members[0], name)) {
        client.assert_skipped(3);
        client.assert_history_is_kept();
    }
}

#[test]
fn skipped_revisions_survive_a_crash_and_a_move_until_they_are_compacted() {
    let mut cluster = Cluster::start("skip-move", 1, &[]);
    let file = snapshot_with_later_writes(&cluster);
    restore_all(&mut cluster, &linked("etcdutl"), &file, &[], 1);
    let member = &mut cluster.members[0];
    let newest = Client(member, "default").assert_skipped(3);

    member.kill();
    member.start();
    member.wait_until_serving();
    ok(member, &["snapshot", "save", text(&file)]);
    restore_all(&mut cluster, &linked("etcdutl"), &file, &["--bump-revision=0"], 1);

    let client = Client(&cluster.members[0], "default");
    assert_eq!(client.revision_after(&["get", "k"]), newest);
    assert_eq!(client.canceled_watch(3), newest - 1);
    client.assert_history_is_kept();

    // Kubernetes compacts at a revision that it saw five minutes earlier.
    ok(client.0, &["compact", "3"]);
    client.get_at(2).fails("compacted");
    assert_eq!(client.canceled_watch(2), newest - 1);
    assert_eq!(client.get_at(newest - 1).stdout, "saved\n");
}

#[test]
fn a_restore_for_an_older_release_skips_revisions_too() {
    for count in [1, 2] {
        let mut cluster = Cluster::start("skip-held", count, &[HOLD]);
        let file = snapshot_with_later_writes(&cluster);

        restore_all(&mut cluster, &linked("etcdutl"), &file, &[HOLD], count);

        Client(&cluster.members[0], "shop").assert_skipped(3);
    }
}

#[test]
fn a_forced_copy_of_a_single_member_skips_revisions() {
    let mut cluster = Cluster::start("skip-forced-copy", 1, &[]);
    let member = &mut cluster.members[0];
    assert_eq!(Client(member, "default").put("saved"), 2);

    // The member cannot know whether its directory is a copy from before later writes.
    member.terminate();
    member.add_flag("--force-new-cluster");
    member.start();
    member.wait_until_serving();

    Client(member, "default").assert_skipped(3);
    Client(member, "default").assert_history_is_kept();
}

#[test]
fn a_forced_cluster_skips_the_revisions_of_the_lost_members() {
    for flags in [&[][..], &[HOLD]] {
        let mut cluster = Cluster::start("skip-forced", 3, flags);
        ok(&cluster.members[0], &["keyspace", "create", "shop"]);
        let names = ["default", "shop"];
        names.iter().for_each(|name| assert_eq!(Client(&cluster.members[0], name).put("saved"), 2));
        cluster.members[0].terminate();
        names.iter().for_each(|name| assert_eq!(Client(&cluster.members[1], name).put("lost"), 3));
        cluster.members[1..].iter_mut().for_each(Member::kill);

        let survivor = &mut cluster.members[0];
        survivor.add_flag("--force-new-cluster");
        survivor.start();
        survivor.wait_until_serving();

        for client in names.map(|name| Client(survivor, name)) {
            client.assert_skipped(3);
            if flags.is_empty() {
                client.assert_history_is_kept();
            }
        }

        let newest = Client(survivor, "shop").put("newest");
        survivor.kill();
        survivor.start();
        survivor.wait_until_serving();
        assert_eq!(Client(survivor, "shop").put("after a crash"), newest + 1);
    }
}

#[test]
fn a_restored_keyspace_skips_the_revisions_of_its_predecessors() {
    for flags in [&[][..], &[HOLD]] {
        let cluster = Cluster::start("skip-keyspace", 1, flags);
        let file = snapshot_with_later_writes(&cluster);
        let client = Client(&cluster.members[0], "shop");

        let mut lost = 3;
        for _ in 0..2 {
            ok(client.0, &["keyspace", "delete", "shop", "--now"]);
            ok(client.0, &["keyspace", "restore", "shop", text(&file), "--from=shop"]);
            lost = client.assert_skipped(lost);
        }

        if flags.is_empty() {
            client.assert_history_is_kept();
            ctl(client.0, &["keyspace", "clone", "shop", "lost", "--rev=3"]).fails("was skipped");
            ok(client.0, &["keyspace", "clone", "shop", "earlier", "--rev=2"]);
            Client(client.0, "earlier").assert_skipped(lost);
        }
    }
}

#[test]
fn a_member_that_has_discarded_entries_makes_its_peers_skip_too() {
    let mut cluster = Cluster::start("skip-discarded", 2, &[]);
    let [member, peer] = &mut cluster.members[..] else { unreachable!("there are two") };
    assert_eq!(Client(member, "default").put("saved"), 2);
    member.terminate();

    // `discard-damaged-entries` leaves this list, as `damage::salvage` tests with a single member.
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let (identity, _) = whose(&disk, &member.data_dir, None).expect("intact").expect("a member");
    let lost = LostWrites::read(&*disk, &member.data_dir, identity.incarnation);
    lost.and_then(|mut lost| lost.add(&*disk, [GroupId::ROOT])).expect("written");
    member.start();
    member.wait_until_serving();
    let newest = Client(peer, "default").assert_skipped(3);

    member.kill();
    member.start();
    member.wait_until_serving();
    assert_eq!(Client(member, "default").put("after a crash"), newest + 1);
}
