//! What `diagnose` reports for faults in a member's disk, files, clock, network and load.

use super::failures::Scene;
use crate::damage::{flip_in, store};
use crate::harness::{Member, WAIT_TIMEOUT, free_port, http_get};
use crate::http_client::HttpClient;
use crate::keyspaces::{ctl, ctl_until_ok};
use crate::space::SmallDisk;
use crate::space::full_disk::fill;
use quorate_requires::requires;
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

impl Scene {
    fn ctl(&self, at: usize, command: &str) {
        let args = [self.flags(), command.split(' ').collect()].concat();
        ctl_until_ok(&self.cluster.members[at], &args);
    }

    /// Restarts a member as the last argument of `wrapper`, which must `exec` it.
    fn restart_under(&mut self, at: usize, wrapper: &[&str]) {
        let member = self.member(at);
        member.kill();
        let binary = std::mem::replace(&mut member.binary, wrapper[0].into());
        let before = wrapper[1..].iter().map(ToString::to_string);
        member.args.splice(..0, before.chain([binary.display().to_string()]));
        member.start();
        member.args.drain(..wrapper.len());
        member.binary = binary;
    }

    /// Restarts a member with a fault in one system call.
    fn restart_with_fault(&mut self, at: usize, call: &str, fault: &str) {
        let (trace, inject) = (format!("--trace={call}"), format!("--inject={call}:{fault}"));
        self.restart_under(at, &["strace", "-Df", "--seccomp-bpf", "-o/dev/null", &trace, &inject]);
    }

    /// Waits until `diagnose` says `text`, and finds no problem that a test could rely on.
    fn expect_text(&self, text: &str) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !self.expect(&[0, 1, 2], "").output.contains(text) {
            assert!(Instant::now() < deadline, "diagnose never says {text:?}");
            self.ctl(0, "put k v");
        }
    }
}

/// Ends a member's `strace` when it is dropped. While that delays a call, the member cannot be reaped.
struct Tracer(Pid);

impl Tracer {
    fn of(member: &Member) -> Tracer {
        let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid()));
        let status = status.expect("the member runs");
        let pid = status.lines().find_map(|line| line.strip_prefix("TracerPid:"));
        let pid = pid.and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?));
        Tracer(pid.expect("the member is traced"))
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::KILL);
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
}

#[requires(strace)]
#[test]
fn a_slow_disk_a_failed_fsync_and_a_partition() {
    Scene::run("diagnose-calls", |mut scene| {
        scene.restart_with_fault(0, "fdatasync", "delay_enter=70ms");
        let client = scene.member(0).client();
        scene.expect_text(&format!("{client} has a slow disk"));
        scene.restart_under(0, &["env"]);

        scene.restart_with_fault(1, "fdatasync", "error=EIO:when=12");
        scene.member(1).wait_until_serving();
        // strace counts for each thread, and three of them share the WAL.
        (0..36).for_each(|_| scene.ctl(0, "put k v"));
        assert!(!scene.member(1).wait_for_exit(WAIT_TIMEOUT).success());
        scene.expect(&[0, 2], "unreachable").says("its log output says why");
        scene.member(1).wait_for_log(&["Input/output error"]);
        scene.member(1).start();
        scene.expect(&[], "");

        scene.member(2).terminate();
        scene
            .member(2)
            .set_flag("--listen-peer-urls", &format!("http://127.0.0.1:{}", free_port()));
        scene.restart_with_fault(2, "connect", "error=ENETUNREACH");
        scene.expect(&[0], "disconnected").says("connected to 0 of 2");
    });
}

#[requires(strace)]
#[test]
fn a_member_with_a_hung_disk_is_named_and_goes_on_serving() {
    let mut scene = Scene::start("diagnose-hung", false);
    scene.restart_with_fault(0, "fdatasync", "delay_enter=120s:when=30");
    scene.member(0).wait_until_serving();
    let _tracer = Tracer::of(scene.member(0));

    // Only the three threads that share the WAL sync that often. Each has its own count, and a follower
    // can sync several puts at once. The puts must be quick, or the checkpoints would reach it first.
    let client = HttpClient::new(&scene.member(1).client());
    for _ in 0..1_000 {
        if scene.member(0).log_text().contains("a disk has stalled") {
            break;
        }
        client.post("/v3/kv/put", r#"{"key":"aw==","value":"dg=="}"#);
    }
    scene.member(0).wait_for_log(&["a disk has stalled", "wal"]);
    scene.member(0).wait_for_log(&["this member is impaired"]);

    let client = scene.member(0).client();
    let verdict = scene.expect(&[], "stalled-disk not-in-quorum out-of-service");
    verdict.says(&format!("{client} has a stalled disk: an operation on its WAL"));
    verdict.says(&format!("{client} is clearly slower than another member"));

    scene.ctl(0, "put k w");
    scene.ctl(0, "get k");
    assert_eq!(http_get(&client, "/livez").expect("an answer").0, 200);
}

#[requires(faketime)]
#[test]
fn a_wrong_clock() {
    Scene::run("diagnose-clock", |mut scene| {
        let found = Command::new("faketime").args(["-m", "now", "printenv", "LD_PRELOAD"]).output();
        let library = String::from_utf8(found.expect("faketime runs").stdout).expect("a path");
        let preload = format!("LD_PRELOAD={}", library.trim());
        scene
            .restart_under(1, &["env", &preload, "FAKETIME=+1h", "FAKETIME_DONT_FAKE_MONOTONIC=1"]);
        scene.expect(&[0, 1, 2], "clock-offset").says("m2");
    });
}

#[requires(mount)]
#[test]
fn a_full_disk() {
    Scene::run("diagnose-full", |mut scene| {
        let disk = SmallDisk::new(scene.cluster.dir.path(), 300);
        let (member, data_dir) = (scene.member(2), disk.0.join("data"));
        member.terminate();
        copy(&member.data_dir, &data_dir);
        member.set_flag("--data-dir", &data_dir.display().to_string());
        member.start();
        member.wait_until_serving();
        let filler = fill(&disk);
        scene.expect(&[0, 1, 2], "disk-full cannot-authenticate?").says("has a full disk");
        std::fs::remove_file(filler).expect("a file");
        scene.expect(&[2], "");
    });
}

#[test]
fn overload_a_deleted_file_and_damage() {
    Scene::run("diagnose-files", |mut scene| {
        scene.ctl(0, "keyspace create shop --open");
        scene.ctl(0, "keyspace limit shop --keys=1");
        let put = |key| ctl(&scene.cluster.members[0], &["--keyspace=shop", "put", key, "v"]);
        assert!(
            ["a", "b", "c"].map(put).iter().any(|ran| ran.stderr.contains("reached its key limit"))
        );
        scene.expect_text("has refused requests");

        // The padding keeps the marked value out of the pages that a start needs.
        for n in 0..30 {
            scene.ctl(0, &format!("put key{n} <value-{n}>{}", "v".repeat(300)));
        }
        std::fs::remove_file(store(scene.member(1))).expect("a store");
        scene.expect_text("has repaired damaged data");

        for member in &mut scene.cluster.members {
            member.terminate();
            assert!(flip_in(&store(member), "<value-14>") > 0);
        }
        scene.cluster.members.iter_mut().for_each(|it| it.start());
        scene.cluster.wait_ready();
        for member in &scene.cluster.members {
            ctl(member, &[scene.flags(), vec!["get", "key14", "--command-timeout=2s"]].concat());
        }
        scene.expect(&[0, 1, 2], "storage-damaged").says("connected to all its peers");
    });
}

#[test]
fn a_wrong_wal_directory_and_an_old_copy() {
    Scene::run("diagnose-directories", |mut scene| {
        let member = scene.member(1);
        member.terminate();
        let (data, old) = (member.data_dir.clone(), member.data_dir.with_extension("old"));
        copy(&data, &old);
        member.add_flag("--wal-dir=elsewhere");
        member.start();
        assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
        member.args.pop();
        scene.expect(&[0, 2], "unreachable").says("its log output says why");

        scene.member(1).start();
        (0..10).for_each(|_| scene.ctl(1, "put k v"));
        scene.expect(&[], "");
        let member = scene.member(1);
        member.kill();
        member.set_flag("--data-dir", &old.display().to_string());
        member.start();
        assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
        scene.expect(&[0, 2], "unreachable").says("its log output says why");

        // No peer is left that could reveal the old copy again.
        scene.cluster.members.iter_mut().for_each(|it| it.kill());
        let member = scene.member(1);
        std::fs::remove_file(&member.log).expect("a log");
        member.start();
        assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
        member.wait_for_log(&["its data directory is an older copy"]);
        member.add_flag("--force-new-cluster");
        member.start();
        member.wait_until_serving();
    });
}
