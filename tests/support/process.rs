//! Starts and ends the processes of servers. `harness::Member` adds the command line of Quorate and
//! etcd; use this type directly only for a server whose command line differs.

use crate::wait::Wait;
use rustix::process::{Pid, kill_process};
use std::fs::File;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::time::Duration;

pub use rustix::process::Signal;

/// A child process. Dropping it sends SIGKILL and reaps it, so that a failed test leaves nothing
/// running.
pub struct Process(Child);

impl Process {
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Process {
        match command.spawn() {
            Ok(child) => Process(child),
            Err(error) => panic!("cannot start {:?}: {error}", command.get_program()),
        }
    }

    /// Starts a process that has no input or output, and appends its standard error to `log`.
    #[track_caller]
    pub fn spawn_logged(command: &mut Command, log: &Path) -> Process {
        let log = File::options().create(true).append(true).open(log).expect("the log file opens");
        Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    pub fn take_stdin(&mut self) -> ChildStdin {
        self.0.stdin.take().expect("the standard input is a pipe")
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the process is our own child");
    }

    /// Returns `None` if the process is still running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("the process is our own child")
    }

    /// Waits up to `limit` for the process to exit. Returns `None` if it is still running.
    pub fn exits_within(&mut self, limit: Duration) -> Option<ExitStatus> {
        // Tests measure how long a shutdown takes.
        Wait::within(limit).every_ms(5).try_until(|| self.exit_status()).ok()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
