//! Tests what surrounds a process: its log pipe, its signals, its supervisor, and the files that
//! the tools are given.

use crate::harness::{Cluster, Member, WAIT_TIMEOUT, server_binary};
use crate::http_client::{HttpClient, b64};
use crate::keyspaces::{ctl, ok, tool};
use quorate::kv::mvcc::incompressible_text;
use quorate_requires::requires;
use quorate_test_support::wait::Wait;
use rustix::fs::{CWD, Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::Path;

fn make_pipe(path: &Path) {
    rustix::fs::mkfifoat(CWD, path, Mode::RWXU).expect("a named pipe");
}

fn send(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).expect("a process"), signal).expect("it runs");
}

/// Makes the member's later starts run under `unshare` with these arguments.
fn unshare(member: &mut Member, args: &[&str]) {
    let server = server_binary().display().to_string();
    let before = [&["--map-root-user"], args, &[&server]].concat();
    member.args.splice(..0, before.into_iter().map(String::from));
    member.binary = "unshare".into();
}

#[test]
fn a_full_log_pipe_keeps_a_member_neither_from_serving_nor_from_exiting() {
    let mut cluster = Cluster::prepare("full-log", 1, &[]);
    let member = &mut cluster.members[0];
    let path = member.log.clone();
    make_pipe(&path);
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let pipe = rustix::fs::open(&path, flags, Mode::empty()).expect("opened");
    while rustix::io::write(&pipe, &[b'\n'; 4096]).is_ok() {}
    let start = |member: &mut Member| {
        member.log = path.clone();
        member.start();
        // A failed assertion prints the log, and would hang on the pipe.
        member.log.set_extension("none");
    };
    start(member);
    member.wait_until_serving();
    // etcd ignores this signal too.
    send(member.pid(), Signal::USR1);
    ok(member, &["put", "k", "v"]);
    assert!(member.terminate().0.success());
    fs::remove_dir_all(member.data_dir.join("member/wal")).expect("removed");
    start(member);
    assert_eq!(member.wait_for_exit(WAIT_TIMEOUT).code(), Some(1));
}

/// Starts a member that must fail, and returns whether it logged a line at the level `fatal`.
fn is_fatal(member: &mut Member, flags: &[&str]) -> bool {
    fs::write(&member.log, "").expect("emptied");
    let args = member.args.clone();
    flags.iter().for_each(|flag| member.add_flag(flag));
    member.start();
    member.args = args;
    assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
    assert!(member.log_text().contains("closed etcd server"), "{}", member.log_text());
    member.log_text().contains(r#""level":"fatal""#)
}

#[test]
fn a_failed_start_is_fatal_only_if_deleting_the_data_is_the_remedy() {
    let lose_wal = |member: &Member| {
        fs::remove_dir_all(member.data_dir.join("member/wal")).expect("removed");
    };
    let mut cluster = Cluster::start("fatal", 3, &[]);
    ok(&cluster.members[0], &["keyspace", "create", "single", "--replicas=1", "--quota=50MB"]);
    ok(&cluster.members[0], &["keyspace", "place", "single", "--members=m1"]);
    cluster.wait_ready();
    let member = &mut cluster.members[0];
    member.terminate();
    let (store, kept) = (member.data_dir.join("member/snap/db"), cluster.dir.path().join("kept"));
    fs::rename(&store, &kept).expect("moved");
    fs::write(&store, [7; 1 << 14]).expect("written");
    assert!(!is_fatal(member, &[]), "the only replica of a keyspace, as only the peers know");
    fs::rename(&kept, &store).expect("moved");
    member.start();
    cluster.wait_ready();
    let member = &mut cluster.members[2];
    member.terminate();
    let taken = std::net::TcpListener::bind(member.client()).expect("the port is free");
    assert!(!is_fatal(member, &[]), "a port in use");
    drop(taken);
    assert!(!is_fatal(member, &["--wal-dir=elsewhere"]), "a wrong flag");
    lose_wal(member);
    assert!(is_fatal(member, &[]), "a lost WAL");
    assert!(!is_fatal(member, &["--wal-dir=elsewhere"]), "a volume that may not be mounted");
    assert!(!is_fatal(member, &["--force-new-cluster"]), "the last member");
    fs::write(member.data_dir.join("member/snap/db"), [7; 1 << 14]).expect("overwritten");
    assert!(is_fatal(member, &[]), "a destroyed store");
    fs::remove_dir_all(&member.data_dir).expect("removed");
    assert!(is_fatal(member, &[]), "a wiped directory");
    fs::create_dir_all(member.data_dir.join("superseded")).expect("made");
    assert!(!is_fatal(member, &[]), "the writes of a second cluster");

    let member = &mut cluster.members[1];
    member.terminate();
    lose_wal(member);
    assert!(!is_fatal(member, &[]), "writes that only this member and the wiped one had");

    let mut alone = Cluster::start("fatal-alone", 1, &[]);
    for member in [&mut cluster.members[0], &mut alone.members[0]] {
        member.terminate();
        lose_wal(member);
        assert!(!is_fatal(member, &[]), "the only replica of a keyspace");
    }
}

#[requires(namespaces)]
#[test]
fn process_1_exits_on_a_signal_while_it_starts_and_stops_gracefully_later() {
    let mut cluster = Cluster::prepare("process-1", 1, &[]);
    let key = cluster.dir.path().join("key");
    let member = &mut cluster.members[0];
    unshare(member, &["--pid", "--fork", "--kill-child"]);
    let exit_code = |member: &mut Member, line: &str, signal| {
        fs::write(&member.log, "").expect("emptied");
        member.start();
        member.wait_for_log(&[line]);
        let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", member.pid()));
        send(child.expect("Linux").trim().parse().expect("one child"), signal);
        member.wait_for_exit(WAIT_TIMEOUT).code()
    };
    assert_eq!(exit_code(member, "ready to serve", Signal::TERM), Some(0));
    // Reading this file blocks the main thread, as a long recovery does.
    make_pipe(&key);
    member.add_flag(&format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display()));
    assert_eq!(exit_code(member, "starting an etcd server", Signal::TERM), Some(143));
    assert_eq!(exit_code(member, "starting an etcd server", Signal::INT), Some(130));
}

#[test]
fn snapshots_refuse_pipes_and_can_be_saved_to_one_file_at_once() {
    let mut cluster = Cluster::start("save", 1, &[]);
    let dir = cluster.dir.path().join("saved");
    fs::create_dir(&dir).expect("made");
    let [pipe, link, file] = ["pipe", "link", "db"].map(|it| dir.join(it).display().to_string());
    make_pipe(Path::new(&pipe));
    std::os::unix::fs::symlink("/proc/self/fd/1", &link).expect("linked");
    let member = &mut cluster.members[0];
    for target in [&pipe, &link] {
        ctl(member, &["snapshot", "save", target]).fails("is not a regular file");
    }
    tool("quorateutl", &["snapshot", "status", &pipe]).fails("is a pipe");

    for leftover in ["db.part", "db.part.lock"] {
        fs::write(dir.join(leftover), "of a killed command").expect("written");
    }
    std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| ok(member, &["snapshot", "save", &file]));
        }
    });
    assert_eq!(tool("quorateutl", &["snapshot", "status", &file]).code, 0);

    member.terminate();
    let data_dir = format!("--data-dir={}", member.data_dir.display());
    tool("quorateutl", &["snapshot", "save", &data_dir, &pipe]).fails(&pipe);
    assert_eq!(fs::read_dir(&dir).expect("listed").count(), 3, "temporary files are left");
}

#[requires(namespaces)]
#[test]
fn the_cache_follows_the_memory_limit() {
    let mut cluster = Cluster::prepare("resize", 1, &[]);
    let cgroup = cluster.dir.path().join("cgroup");
    fs::create_dir_all(cgroup.join("memory")).expect("made");
    let member = &mut cluster.members[0];
    unshare(
        member,
        &["--mount", "sh", "-c", r#"mount --bind cgroup /sys/fs/cgroup && exec "$0" "$@""#],
    );
    member.start();
    member.wait_until_serving();
    let (web, value) = (HttpClient::new(&member.client()), b64(&incompressible_text(700_000)));
    let bytes_read = || -> u64 {
        let io = fs::read_to_string(format!("/proc/{}/io", member.pid())).expect("Linux");
        io.split_whitespace().nth(1).expect("rchar").parse().expect("a number")
    };
    // The smallest cache does not keep a value of this size, so each get reads the file.
    for (limit, cache_bytes, is_cached) in [("33554432", 8 << 20, false), ("max", 256 << 20, true)]
    {
        for file in ["memory.high", "memory/memory.limit_in_bytes"] {
            fs::write(cgroup.join(file), limit).expect("written");
        }
        member.wait_for_log(&["the memory limit has changed", &format!(":{cache_bytes}}}")]);
        if !is_cached {
            // A single value would be in the tree's root, which always stays in memory.
            for key in ["YQ==", "Yg=="] {
                web.ok("/v3/kv/put", &format!(r#"{{"key":"{key}","value":"{value}"}}"#));
            }
        }
        let get_is_cached = || {
            let before = bytes_read();
            web.ok("/v3/kv/range", r#"{"key":"YQ=="}"#);
            bytes_read() - before < 500_000
        };
        Wait::within(WAIT_TIMEOUT)
            .every_ms(300)
            .until(&format!("the cache follows the limit {limit}"), || {
                (0..3).all(|_| get_is_cached() == is_cached)
            });
    }
}

/// Members dial their peers with the same code.
#[test]
fn a_name_lookup_without_a_thread_is_an_error_and_no_panic() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let mut tool = std::process::Command::new(crate::harness::quorate());
    tool.args([
        "ctl",
        &format!("--endpoints=localhost:{port}"),
        "--command-timeout=1ms",
        "get",
        "a",
    ]);
    // No such stack can be mapped. Unlike a limit on processes, this also holds for root.
    let output = tool.env("RUST_MIN_STACK", (1_u64 << 60).to_string()).output().expect("it runs");
    crate::harness::CommandOutput::from(output).fails("cannot start a thread");
}

#[test]
fn transparent_huge_pages_are_off() {
    let cluster = Cluster::start("huge-pages", 1, &[]);
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.members[0].pid()));
    assert!(!status.expect("the member runs").contains("THP_enabled:\t1"));
}
