//! Crashes, wrong files, wrong clocks and slow stores, on real processes.

use crate::service::Service;
use crate::tally;
use quorate_requires::requires;
use quorate_test_support::wait::Wait;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

pub const ALL: [usize; 3] = [0, 1, 2];
/// Polls often, because some conditions make progress by writing once in each poll.
pub const WAIT: Wait = crate::temporary::WAIT.every_ms(10);
const DAY_MS: u64 = 86_400_000;

/// Starts three processes that run the calling test up to here, and creates the groups.
pub fn start(groups: &[&str]) -> Service {
    tally::run_if_member();
    let service = start_processes();
    WAIT.until("the cluster takes writes", || service.ask(0, "add default 0") == "0");
    groups.iter().for_each(|name| assert_eq!(service.ask(0, &format!("create {name}")), "ok"));
    service
}

/// Runs the calling test in three more processes, with `tally::ARGUMENTS` set.
pub fn start_processes() -> Service {
    let test = std::thread::current().name().unwrap().to_owned();
    Service::start_with(&test.replace(':', ""), move |arguments| {
        let file = |name| Path::new(&arguments[0]).with_extension(name);
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args([&test, "--exact", "--nocapture", "--include-ignored"])
            .env(tally::ARGUMENTS, arguments.join("\n"));
        command.stdout(Stdio::null()).stderr(File::create(file("log")).unwrap());
        if let Some(shift) = ["+365d", "-365d"].into_iter().find(|shift| file(shift).exists()) {
            let found =
                Command::new("faketime").args(["-m", "now", "printenv", "LD_PRELOAD"]).output();
            command.env("LD_PRELOAD", String::from_utf8(found.unwrap().stdout).unwrap().trim());
            command.env("FAKETIME", shift).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        command
    })
}

impl Service {
    pub fn file(&self, member: usize, name: &str) -> PathBuf {
        self.dir.0.join(format!("{member}.{name}"))
    }

    pub fn set(&self, members: &[usize], name: &str) {
        members.iter().for_each(|member| fs::write(self.file(*member, name), "").unwrap());
    }

    pub fn clear(&self, members: &[usize], name: &str) {
        members.iter().for_each(|member| fs::remove_file(self.file(*member, name)).unwrap());
    }

    pub fn restart(&mut self, members: &[usize]) {
        members.iter().for_each(|member| self.kill(*member));
        members.iter().for_each(|member| self.spawn(*member));
    }

    /// Ends the member with a shutdown, which writes a checkpoint.
    pub fn stop(&mut self, member: usize) {
        self.begin(member, "stop").unwrap();
        WAIT.until("the member exits", || self.has_exited(member));
    }

    pub fn log(&self, member: usize) -> String {
        fs::read_to_string(self.file(member, "log")).unwrap()
    }

    #[track_caller]
    pub fn await_log(&self, members: &[usize], text: &str) {
        WAIT.until(text, || members.iter().any(|member| self.log(*member).contains(text)));
    }

    #[track_caller]
    pub fn number(&self, member: usize, line: &str) -> u64 {
        let reply = self.ask(member, line);
        reply.parse().unwrap_or_else(|_| panic!("{line}: {reply}"))
    }

    /// Waits until member 0 has checkpointed all that it has applied. A checkpoint begins only once the
    /// one before is durable.
    pub fn await_checkpoint(&self) {
        for _ in 0..3 {
            let syncs = || self.log(0).matches("synced default").count();
            let before = syncs();
            self.number(0, "add default 0");
            WAIT.until("a checkpoint has begun", || syncs() > before);
        }
    }

    pub fn total(&self, metric: &str) -> u64 {
        ALL.iter().map(|member| self.number(*member, &format!("metric {metric}"))).sum()
    }

    /// Writes through `member`, and returns how many days the group's time is then off.
    fn days_off(&self, member: usize, group: &str) -> u64 {
        self.number(member, &format!("add {group} 0"));
        let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        (self.number(member, &format!("time {group}")).abs_diff(now_ms) + DAY_MS / 2) / DAY_MS
    }
}

#[requires(faketime)]
#[test]
fn one_wrong_clock_is_reported_and_moves_no_time() {
    let mut it = start(&["a", "b"]);
    let (session, id) = (it.number(0, "open default"), it.ask(2, "id"));
    for (sequence, shift, group) in [(1, "+365d", "a"), (2, "-365d", "b")] {
        it.set(&[2], shift);
        it.restart(&[2]);
        assert_eq!(it.number(2, &format!("once default {session} {sequence}")), sequence);
        assert_eq!(it.days_off(2, group), 0);
        it.await_log(&[2], &format!("member={id} offset_ms="));
        let offset = it.ask(2, &format!("metric clock_offset_seconds{{member=\"{id}\"}}"));
        assert_eq!(format!("{:+.0}d", offset.parse::<f64>().unwrap() / 86_400.0), shift);
        it.kill(1);
        it.restart(&[0]);
        assert_eq!(it.days_off(0, group), 0);
        assert!(it.ask(0, "reset-time").contains("set their clocks"));
        it.spawn(1);
        it.clear(&[2], shift);
    }
}

#[requires(faketime)]
#[test]
fn a_time_that_has_jumped_can_be_reset() {
    let mut it = start(&["a"]);
    it.set(&ALL, "+365d");
    it.restart(&ALL);
    let session = it.number(0, "open a");
    it.clear(&ALL, "+365d");
    it.restart(&ALL);
    assert_eq!(it.days_off(0, "a"), 365);
    it.await_log(&[0], "`Node::reset_time`");
    WAIT.until("the time is reset", || it.ask(1, "reset-time") == "ok");
    assert_eq!(it.days_off(1, "a"), 0);
    it.restart(&ALL);
    assert_eq!(ALL.map(|member| it.days_off(member, "a") + it.days_off(member, "default")), [0; 3]);
    assert_eq!(it.number(2, &format!("once a {session} 1")), 1);
}

#[requires(faketime)]
#[test]
fn a_minority_that_starts_first_with_wrong_clocks_moves_no_time() {
    let mut it = start(&[]);
    let wrong = [it.add_member(), it.add_member()];
    WAIT.until("five members vote", || it.ask(0, "voters") == "5 5");
    let session = it.number(0, "open default");

    // After a kill, they would take no proposal until they had caught up.
    wrong.into_iter().for_each(|member| it.stop(member));
    ALL.into_iter().for_each(|member| it.kill(member));
    it.set(&wrong, "+365d");
    it.restart(&wrong);

    // The later proposals come after the two have exchanged their clocks.
    for _ in 0..10 {
        assert_eq!(it.ask(wrong[0], "begin-default"), "ok");
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    it.restart(&ALL);

    assert_eq!(wrong.map(|member| it.days_off(member, "default")), [0; 2]);
    assert_eq!(it.number(0, &format!("once default {session} 1")), 1);
}

#[test]
fn a_store_is_opened_with_its_version_after_a_kill_around_a_migration() {
    let mut it = start(&[]);
    it.set(&ALL, "upgraded");
    it.set(&ALL, "rare-syncs");
    it.restart(&ALL);
    assert_eq!(ALL.map(|member| it.number(member, "get default")), [0; 3]);
    let stops = [(1, "before-commit"), (2, "after-commit")];
    stops.iter().for_each(|(member, stop)| it.set(&[*member], stop));
    WAIT.until("the version is active", || it.ask(0, "activate") == "ok");
    for (member, stop) in stops {
        it.await_log(&[member], stop);
        it.kill(member);
        it.clear(&[member], stop);
    }
    it.restart(&ALL);
    it.number(0, &format!("once default {} 1", it.number(0, "open default")));
    it.set(&[3], "upgraded");
    it.add_member();
    assert_eq!([0, 1, 2, 3].map(|member| it.number(member, "get default")), [2; 4]);
}

#[test]
fn a_foreign_store_is_refused_with_the_cause() {
    let mut it = start(&["a", "b"]);
    let sum = it.number(0, "add a 5");
    (0..30).for_each(|_| _ = it.number(0, "add b 1"));
    it.number(1, "get a");
    it.await_checkpoint();
    it.kill(0);
    let stores = it.dir.0.clone();
    let file = |member: usize, group: u64, name| {
        stores.join(format!("{member}/member/state/{group}-1/{name}"))
    };
    let names = ["tally", ".quorate"];
    let originals = names.map(|name| fs::read(file(0, 2, name)).unwrap());
    for (member, group, copied, cause) in [
        (0, 3, &names[..], "belongs to group 3 of cluster".to_owned()),
        (1, 2, &names[..], format!("on member {} (", it.ask(1, "id"))),
        (0, 3, &names[..1], "group \"a\" is ahead of the log".to_owned()),
    ] {
        copied
            .iter()
            .for_each(|name| _ = fs::copy(file(member, group, name), file(0, 2, name)).unwrap());
        it.spawn(0);
        WAIT.until(&cause, || it.ask(0, "failure a").contains(&cause));
        assert_eq!(it.number(0, "get b"), it.number(1, "get b"));
        it.kill(0);
        names
            .iter()
            .zip(&originals)
            .for_each(|(name, bytes)| fs::write(file(0, 2, name), bytes).unwrap());
    }
    // Release 0.3.0 wrote no label.
    fs::remove_file(file(0, 2, ".quorate")).unwrap();
    it.spawn(0);
    assert_eq!(it.number(0, "add a 0"), sum);
    assert_eq!(fs::read(file(0, 2, ".quorate")).unwrap(), originals[1]);
}

#[test]
fn a_store_that_differs_is_named_and_is_not_copied() {
    let mut it = start(&["a"]);
    // The switch affects every group, so the first write must have been applied.
    it.number(1, "get default");
    it.set(&[1], "miscounts");
    it.number(1, "add a 1");
    WAIT.until("a leader names it", || {
        ALL.iter().any(|member| it.ask(*member, "diverged") == it.ask(1, "id"))
    });
    WAIT.until("a metric counts it", || it.total("groups_diverged") > 0);
    assert!(it.total("own_store_bytes") > 0);
    WAIT.until("the member knows", || it.ask(1, "diverged") == it.ask(1, "id"));
    let backup = it.ask(1, &format!("backup {}", it.dir.0.join("backup").display()));
    assert!(backup.contains("differs from the others"), "{backup}");
    let id = it.ask(1, "id");
    WAIT.until("it refuses reads", || it.ask(1, "get a").contains("differs"));
    assert!(it.ask(1, "add a 1").contains("differs"));
    assert_eq!(it.number(1, "get default"), 0);
    // While the others hang, it has no hashes to compare, and so keeps a leadership.
    it.set(&[0, 2], "apply-a");
    assert_eq!(it.ask(0, "begin-add a"), "ok");
    it.add_member();
    WAIT.until("it refuses a snapshot", || {
        [0, 2].into_iter().for_each(|member| _ = it.ask(member, &format!("lead a {id}")));
        it.log(1).contains("this replica differs")
    });
    it.clear(&[0, 2], "apply-a");
    assert_eq!(it.number(3, "get a"), it.number(0, "get a"));
}

#[test]
fn a_store_that_differs_stays_refused_until_it_matches() {
    check_refused_until_it_matches(start(&["a"]));
}

#[test]
fn a_store_that_differs_stays_refused_if_that_cannot_be_written() {
    let it = start(&["a"]);
    fs::create_dir(it.dir.0.join("1/member/diverged-groups.tmp")).unwrap();
    check_refused_until_it_matches(it);
}

fn check_refused_until_it_matches(mut it: Service) {
    let reads = ["stale", "get a"];
    it.set(&[1], "other-hash");
    let sums = ["add default 1", "add a 1"].map(|line| it.ask(0, line));
    WAIT.until("it refuses reads", || reads.iter().all(|line| it.ask(1, line).contains("differs")));
    ALL.into_iter().for_each(|member| it.kill(member));
    it.clear(&[1], "other-hash");
    it.spawn(1);
    assert!(it.ask(1, "stale").contains("differs"));
    it.restart(&[0, 2]);
    WAIT.until("it serves again", || reads.map(|line| it.ask(1, line)) == sums);
    assert!(!it.dir.0.join("1/member/diverged-groups").exists());
}

#[test]
fn neither_of_two_stores_that_differ_is_copied_until_one_is_removed() {
    let it = start(&[]);
    assert_eq!(it.ask(0, "place a 2"), "ok");
    let mut members = ALL;
    members.sort_by_cached_key(|member| it.ask(*member, "get a") != "0");
    let ([right, wrong, new], ids) = (members, members.map(|member| it.ask(member, "id")));
    it.set(&[wrong], "miscounts");
    let sum = it.ask(right, "add a 1");
    WAIT.until("the difference is seen", || it.total("groups_diverged") > 0);
    it.clear(&[wrong], "miscounts");
    assert_eq!(it.ask(0, &format!("pin a {}", ids.join(" "))), "ok");
    for (from, to) in [(right, &ids[1]), (wrong, &ids[0])] {
        it.ask(from, &format!("lead a {to}"));
        it.await_checkpoint();
        assert_eq!(it.number(new, "applied a"), 0);
    }
    assert_eq!(it.ask(0, &format!("pin a {}", ids[0])), "ok");
    WAIT.until("the wrong store has gone", || it.number(wrong, "applied a") == 0);
    assert_eq!(it.ask(0, &format!("pin a {}", ids.join(" "))), "ok");
    WAIT.until("all have the right one", || {
        ALL.iter().all(|member| it.ask(*member, "get a") == sum)
    });
}

#[test]
fn the_status_shows_a_snapshot_before_its_checkpoint() {
    let mut it = start(&["a"]);
    it.number(0, "add a 1");
    it.set(&ALL, "snapshot-fails-a");
    it.add_member();
    it.number(3, "add default 1");
    it.set(&[3], "sync-default");
    it.number(0, "add default 1");
    it.await_log(&[3], "at sync-default");
    it.clear(&ALL, "snapshot-fails-a");
    WAIT.until("the status has it", || it.number(3, "applied a") > 0);
}

#[test]
fn a_slow_restore_holds_up_no_other_snapshot() {
    let mut it = start(&["a", "b"]);
    let sum = it.number(0, "add b 1");
    ["slow-records-a", "snapshot-fails-b"].iter().for_each(|name| it.set(&ALL, name));
    it.add_member();
    it.await_log(&[3], "at a slow record");
    it.clear(&ALL, "snapshot-fails-b");
    assert!(it.number(3, "add b 1") > sum);
}

#[test]
fn an_upgrade_can_add_a_hash() {
    let it = start(&["a"]);
    it.set(&[0, 1], "no-hash");
    it.number(0, "add a 1");
    it.await_checkpoint();
    assert_eq!(it.total("hash_mismatches_total"), 0);
}

#[test]
fn a_store_that_is_slow_to_close_or_to_open_holds_up_no_other_group() {
    let mut it = start(&["a", "b"]);
    it.number(0, "add b 1");
    it.await_checkpoint();
    it.set(&[0], "close-a");
    assert_eq!(it.ask(1, "delete a"), "ok");
    it.await_log(&[0], "at close-a");
    assert!(it.number(0, "add b 1") >= 2);
    it.clear(&[0], "close-a");
    let stores = || fs::read_dir(it.dir.0.join("0/member/state")).unwrap().count();
    WAIT.until("the store is deleted", || it.number(0, "add b 1") > 0 && stores() == 2);

    // The new member can serve the default group before it gets a snapshot of the other.
    it.set(&ALL, "snapshot-fails-b");
    it.set(&[3], "open-filled-b");
    it.add_member();
    it.number(3, "add default 1");
    it.clear(&ALL, "snapshot-fails-b");
    it.await_log(&[3], "at open-filled-b");
    assert!(it.number(3, "add default 1") >= 2);
    it.clear(&[3], "open-filled-b");
    assert_eq!(it.number(3, "get b"), it.number(0, "get b"));
}

#[test]
fn a_failed_snapshot_stops_no_member_and_a_large_record_arrives() {
    let mut it = start(&[]);
    let (sum, everyone) = (it.number(0, "add default 5"), [0, 1, 2, 3]);
    let faults = ["snapshot-fails", "push-fails", "record-fails", "finish-fails"];
    faults.iter().chain(&["large"]).for_each(|name| it.set(&everyone, name));
    let backup = format!("backup {}", it.dir.0.join("backup").display());
    assert!(it.ask(0, &backup).contains("snapshot-fails"));
    it.add_member();
    for fault in faults {
        it.await_log(&everyone, fault);
        assert_eq!(everyone.map(|member| it.has_exited(member)), [false; 4]);
        it.clear(&everyone, fault);
    }
    assert_eq!(it.number(3, "get default"), sum);
    assert_eq!(it.ask(0, &backup), "ok");
    assert!(it.total("snapshots_failed_total") >= 2);
    let mut stores = fs::read_dir(it.dir.0.join("3/member/state")).unwrap();
    assert!(
        !stores.any(|entry| entry.unwrap().path().extension().is_some_and(|it| it == "partial"))
    );
}

#[test]
fn stores_that_hang_hold_up_no_other_group() {
    let it = start(&["a", "b", "c", "d"]);
    // While one sync hangs, both other stores change, and so belong to the next checkpoint.
    it.set(&[0], "sync-d");
    it.number(0, "add d 1");
    it.await_log(&[0], "at sync-d");
    ["sync-a", "sync-b", "apply-c", "open-f"].iter().for_each(|name| it.set(&[0], name));
    ["add a 1", "add b 1"].iter().for_each(|line| _ = it.number(0, line));
    it.clear(&[0], "sync-d");
    ["at sync-a", "at sync-b"].iter().for_each(|text| it.await_log(&[0], text));
    it.number(1, "add c 1");
    it.await_log(&[0], "`apply` is slow");
    assert_eq!(it.ask(0, "create e"), "ok");
    assert_eq!(it.ask(1, "create f"), "ok");
    it.await_log(&[0], "at open-f");
    assert!(it.number(0, "add d 1") >= 2 && it.number(0, "add e 1") >= 1);
}

#[test]
fn a_group_that_meets_damage_before_its_sync_is_repaired() {
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    let mut it = start(&names);
    names.iter().for_each(|name| _ = it.number(0, &format!("add {name} 0")));
    // A late session's expiry row shares a page with the first sessions, and would get that damaged too.
    let sessions = Vec::from_iter((0..600).map(|_| it.number(0, "open g")));
    let session = sessions[..100].iter().max().unwrap();
    it.await_checkpoint();
    it.kill(0);
    // A start reads the first pages of the sessions, but not the last. Their TTL follows the key.
    let (path, row) = (it.dir.0.join("0/member/snap/db"), &session.to_be_bytes()[2..]);
    let has = |page: &[u8], part: &[u8]| page.windows(part.len()).any(|it| it == part);
    let (mut bytes, ttl) = (fs::read(&path).unwrap(), quorate_engine::encode(&3_600_000_u64));
    bytes
        .chunks_mut(4096)
        .filter(|page| has(page, row) && has(page, &ttl))
        .for_each(|page| page.fill(1));
    fs::write(&path, bytes).unwrap();

    // Six syncs take all threads that may sync, so that of the last group waits.
    names[..6].iter().for_each(|name| it.set(&[0], &format!("sync-{name}")));
    it.spawn(0);
    it.number(0, "add default 0");
    it.await_log(&[0], "at sync-f");
    assert!(!it.log(0).contains("damaged"), "{}", it.log(0));
    let once = format!("once g {session} 1");
    assert_eq!(it.number(1, &once), 1);
    it.await_log(&[0], "damaged");
    names[..6].iter().for_each(|name| it.clear(&[0], &format!("sync-{name}")));
    WAIT.until("the group is repaired", || it.ask(0, &once) == "1");
    it.await_checkpoint();
    it.restart(&[0]);
    assert_eq!(it.number(0, &once), 1);
}

#[test]
fn a_promotion_is_reported_once_every_group_has_it() {
    let mut it = start(&["a", "b", "c", "d"]);
    let before = ALL.map(|member| it.log(member).len());
    it.add_member();
    WAIT.until("the member is a voter", || {
        let counts = it.ask(0, "voters");
        assert_ne!(counts, "4 3");
        counts == "4 4"
    });
    for (member, from) in before.into_iter().chain([0]).enumerate() {
        let is_warning = |line: &&str| line.contains("WARN") && !line.contains("slow");
        assert_eq!(it.log(member)[from..].lines().find(is_warning), None);
    }
    [1, 2].into_iter().for_each(|member| it.kill(member));
    it.await_log(&[0, 3], "a group has no leader, and lacks voters");
}

#[test]
fn a_retry_gets_its_reply_after_all_members_were_killed() {
    let mut it = start(&[]);
    it.set(&ALL, "rare-syncs");
    it.restart(&ALL);
    let session = it.number(0, "open default");
    for sequence in 1..4 {
        let once = format!("once default {session} {sequence}");
        assert_eq!(ALL.map(|member| it.number(member, &once)), [sequence; 3]);
        it.restart(&ALL);
        assert_eq!(ALL.map(|member| it.number(member, &once)), [sequence; 3]);
    }
    assert_eq!(it.total("hash_mismatches_total"), 0);
    assert_eq!(it.ask(0, &format!("close default {session}")), "ok");
    assert!(it.ask(1, &format!("once default {session} 4")).contains("expired"));
}

#[test]
fn the_log_of_a_quiet_group_stays_for_its_retention() {
    let mut it = start(&["a"]);
    it.set(&[1], "brief-log");
    it.restart(&[1]);
    it.number(1, &format!("once a {} 1", it.number(1, "open a")));
    let is_trimmed = || it.ask(1, "first a").contains("no longer has");
    WAIT.until("the brief log is trimmed", || it.number(0, "add default 1") > 0 && is_trimmed());
    assert_eq!(it.number(0, "first a"), it.number(0, "last a"));
}

#[test]
#[ignore = "a measurement, which needs an idle machine"]
fn the_median_write_with_slow_syncs() {
    let it = start(&[]);
    it.set(&ALL, "slow-sync");
    for groups in [1, 32] {
        (0..groups).for_each(|group| assert_eq!(it.ask(0, &format!("create g{group}")), "ok"));
        println!("{groups} groups: {} us", it.number(0, &format!("median {groups}")));
    }
}
