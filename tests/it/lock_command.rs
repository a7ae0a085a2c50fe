//! Tests how `quorate ctl lock NAME COMMAND` handles signals and the loss of its lock, and what the command
//! inherits.

use crate::harness::{Cluster, CommandOutput, tools};
use quorate_test_support::process::{Process, Signal};
use quorate_test_support::wait;
use std::io::Write as _;
use std::process::{Command, Stdio};

/// Creates the file `started`, and waits for SIGTERM for about a minute. On SIGTERM it creates the
/// file `terminating`, and exits with 7 once its standard input is closed.
const SCRIPT: &str = "trap 'touch terminating; read line; exit 7' TERM; touch started; \
                      for i in $(seq 600); do sleep 0.1; done";

fn ctl(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = Command::new(tools().join("quoratectl"));
    command.args(["--endpoints", &cluster.endpoints()]).args(args).current_dir(cluster.dir.path());
    command
}

fn is_locked(cluster: &Cluster) -> bool {
    let output = ctl(cluster, &["get", "job/", "--prefix", "--keys-only"]).output();
    let output = CommandOutput::from(output.expect("quoratectl runs"));
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout.contains("job/")
}

#[test]
fn sigterm_is_forwarded_and_the_lock_is_held_until_the_command_exits() {
    let cluster = Cluster::start("lock-sigterm", 1, &[]);
    let exists = |name: &str| cluster.dir.path().join(name).exists();
    // The lease outlasts the test, so only an explicit release can remove the lock's key.
    let mut command = ctl(&cluster, &["lock", "--ttl=3600", "job", "--", "sh", "-c", SCRIPT]);
    let mut holder = Process::spawn(command.stdin(Stdio::piped()));
    wait::until("the command starts", || exists("started"));

    holder.signal(Signal::TERM);
    wait::until("the command receives SIGTERM", || exists("terminating"));
    assert!(is_locked(&cluster), "the lock was released while the command was running");
    assert_eq!(holder.exit_status(), None, "quoratectl did not wait");

    drop(holder.take_stdin());
    let status = wait::until("quoratectl exits", || holder.exit_status());
    assert_eq!(status.code(), Some(7));
    assert!(!is_locked(&cluster), "the lock was not released");
}

/// Starts a holder of the lock `job`, and waits until its command runs. That command ignores SIGTERM, and so
/// does an orphan of it in another session. Both keep a lock on the file `running`.
fn stubborn_holder(cluster: &Cluster, ttl: &str) -> Process {
    let script =
        "trap '' TERM; exec 9>running; flock 9; (setsid sleep 60 &); touch started; sleep 60";
    let holder = Process::spawn(&mut ctl(cluster, &["lock", ttl, "job", "--", "sh", "-c", script]));
    wait::until("the command starts", || {
        std::fs::remove_file(cluster.dir.path().join("started")).is_ok()
    });
    holder
}

fn is_running(cluster: &Cluster) -> bool {
    std::fs::File::open(cluster.dir.path().join("running")).unwrap().try_lock().is_err()
}

#[track_caller]
fn assert_fails(mut holder: Process) {
    assert_eq!(wait::until("quoratectl exits", || holder.exit_status()).code(), Some(1));
}

#[test]
fn a_command_ends_before_the_next_holder_starts() {
    let cluster = Cluster::start("lock-tool-lost", 1, &[]);

    for signal in [Signal::KILL, Signal::STOP] {
        let holder = stubborn_holder(&cluster, "--ttl=4");
        holder.signal(signal);

        let next = ctl(&cluster, &["lock", "job", "--", "flock", "--nonblock", "running", "true"])
            .status();
        assert!(next.unwrap().success(), "two commands ran at once after {signal:?}");
        if signal == Signal::STOP {
            holder.signal(Signal::CONT);
            assert_fails(holder);
        }
    }
}

#[test]
fn the_children_of_an_interrupted_command_end_before_the_release() {
    let cluster = Cluster::start("lock-interrupted", 1, &[]);
    let script = "exec 9>running; flock 9; sleep 60 & touch started; wait";
    let holder = Process::spawn(&mut ctl(&cluster, &["lock", "job", "--", "sh", "-c", script]));
    wait::until("the command starts", || cluster.dir.path().join("started").exists());

    holder.signal(Signal::TERM);
    assert_fails(holder);
    assert!(!is_running(&cluster) && !is_locked(&cluster));
}

#[test]
fn a_command_is_stopped_if_no_renewal_succeeds() {
    let cluster = Cluster::start("lock-no-renewal", 1, &[]);
    let holder = stubborn_holder(&cluster, "--ttl=4");

    cluster.members[0].signal(Signal::STOP);
    wait::until("the command ends", || !is_running(&cluster));
    cluster.members[0].signal(Signal::CONT);
    assert_fails(holder);
}

#[test]
fn a_holder_learns_at_once_that_its_key_is_deleted() {
    let cluster = Cluster::start("lock-deleted", 1, &[]);
    let delete =
        || assert!(ctl(&cluster, &["del", "job/", "--prefix"]).output().unwrap().status.success());

    // No renewal is due during the test.
    let holder = stubborn_holder(&cluster, "--ttl=3600");
    delete();
    assert_fails(holder);
    wait::until("the command ends", || !is_running(&cluster));

    for args in [&["lock", "--ttl=3600", "job"][..], &["elect", "job", "me"]] {
        let printed = cluster.dir.path().join("printed");
        let holder =
            Process::spawn(ctl(&cluster, args).stdout(std::fs::File::create(&printed).unwrap()));
        wait::until("it holds the name", || printed.metadata().unwrap().len() > 0);
        delete();
        assert_fails(holder);
    }
}

#[test]
fn a_command_that_cannot_start_is_reported_and_frees_the_lock() {
    let cluster = Cluster::start("lock-no-command", 1, &[]);
    let output = ctl(&cluster, &["lock", "--ttl=3600", "job", "./missing"]).output().unwrap();

    CommandOutput::from(output).fails("No such file");
    assert!(!is_locked(&cluster));
}

/// Runs a command with transparent huge pages on or off, and returns its output. It cannot inherit
/// that from the test, in which mimalloc has turned them off.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only prctl changes the setting")]
fn output_with_huge_pages(command: &mut Command, are_enabled: bool) -> String {
    use std::os::unix::process::CommandExt as _;

    const PR_SET_THP_DISABLE: i32 = 41;
    // SAFETY: this is the signature in sys/prctl.h.
    unsafe extern "C" {
        fn prctl(option: i32, ...) -> i32;
    }

    // SAFETY: the child makes one system call, which takes no pointer.
    unsafe {
        command.pre_exec(move || {
            prctl(PR_SET_THP_DISABLE, usize::from(!are_enabled), 0usize, 0usize, 0usize);
            Ok(())
        });
    }
    CommandOutput::from(command.output().expect("the command runs")).stdout
}

#[cfg(target_os = "linux")]
#[test]
fn a_command_gets_the_settings_of_the_tools_parent() {
    let cluster = Cluster::start("lock-inherits", 1, &[]);
    assert!(ctl(&cluster, &["put", "key", "value"]).output().expect("it runs").status.success());

    // The failure ends the watch.
    let script = "grep -E '^(THP_enabled|Umask)' /proc/self/status; cat /proc/self/limits; exit 1";
    for are_enabled in [true, false] {
        let direct = output_with_huge_pages(Command::new("sh").args(["-c", script]), are_enabled);

        for args in [&["lock", "job"][..], &["watch", "key", "--rev=1"]] {
            let mut command = ctl(&cluster, args);
            let shown =
                output_with_huge_pages(command.args(["--", "sh", "-c", script]), are_enabled);
            assert!(shown.ends_with(&direct), "{args:?}: {shown} instead of {direct}");
        }
    }
}

#[test]
fn a_command_does_not_get_the_input_of_an_interactive_watch() {
    let cluster = Cluster::start("watch-input", 1, &[]);
    assert!(ctl(&cluster, &["put", "key", "value"]).output().expect("it runs").status.success());

    let mut command = ctl(&cluster, &["watch", "--interactive"]);
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut watch = Process::spawn(&mut command);
    let mut input = watch.take_stdin();
    writeln!(input, "watch key --rev=1 -- sh -c \"cat; touch ended\"").expect("it reads");

    wait::until("the command's input ends", || cluster.dir.path().join("ended").exists());
}
