//! Tests how `quorate ctl lock NAME COMMAND` handles signals, and what the command inherits.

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
