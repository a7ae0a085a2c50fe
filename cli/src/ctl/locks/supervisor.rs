//! Runs the command of `lock NAME COMMAND`, and stops it before the lock's lease can have expired.
//!
//! A tool that is killed or frozen can stop nothing. So the command's parent is a second process of this
//! program, the supervisor. Over a socket, the tool sends it the time until which the lease is certain,
//! after each renewal. The supervisor stops the command and its descendants when that time is near, or when
//! the socket closes. It answers with the reason, if the command has not ended by itself.

use super::descendants::Descendants;
use super::session::Session;
use crate::ctl::{CommandResult, Failure};
use crate::signals::signal;
use quorate_engine::io::biased_select;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, kill_process};
use rustix::time::{ClockId, clock_gettime};
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep_until};

/// The supervisor's first argument. The socket's descriptor, the grace period in milliseconds and the
/// command follow.
pub const ARGUMENT: &str = "--supervise-locked-command";

const NOT_RENEWED: &str =
    "session expired: the lease was not renewed in time, so the command was stopped";

/// Runs `exec` under a supervisor, and kills it as soon as `lost` completes. Each SIGTERM that `sigterm`
/// receives is forwarded to the command.
pub async fn run(
    exec: &[String],
    variables: [(&str, String); 2],
    session: &Session,
    mut sigterm: unix::Signal,
    lost: impl Future<Output = Failure>,
) -> CommandResult {
    let (mut link, theirs) = UnixStream::pair()?;
    fcntl_setfd(&theirs, FdFlags::empty()).map_err(io::Error::from)?;

    let mut renewals = session.trusted_until.subscribe();
    let trusted_until = *renewals.borrow();
    link.write_u64(encode_time(trusted_until)).await?;

    // This path also works if an upgrade has replaced the program while it waited for the lock.
    let mut command = Command::new("/proc/self/exe");
    let grace = session.ttl / 8;
    command.arg0("quoratectl").arg(ARGUMENT);
    command.args([theirs.as_raw_fd().to_string(), grace.as_millis().to_string()]).args(exec);

    let descendants = Descendants::track()?;
    crate::huge_pages::restore();
    let mut supervisor = command.envs(variables).spawn()?;
    drop(theirs);

    let (mut from_supervisor, mut to_supervisor) = link.split();
    let mut reason = Vec::new();
    let forward = async {
        loop {
            // If the supervisor has ended, the socket shows that.
            biased_select! {
                _ = sigterm.recv() => _ = kill_process(Pid::from_child(&supervisor), Signal::TERM),
                _ = renewals.changed() => {
                    let trusted_until = *renewals.borrow_and_update();
                    _ = to_supervisor.write_u64(encode_time(trusted_until)).await;
                },
            }
        }
    };
    let loss = biased_select! {
        _ = from_supervisor.read_to_end(&mut reason) => None,
        loss = lost => Some(loss),
        never = forward => never,
    };

    // Another client may hold the lock already, so there is no time for a grace period.
    if let Some(loss) = loss {
        descendants.kill().map_err(not_stopped)?;
        return Err(format!("{}, so the command was killed", loss.text).into());
    }

    match supervisor.wait()?.code().and_then(|code| u8::try_from(code).ok()) {
        _ if !reason.is_empty() => Err(String::from_utf8_lossy(&reason).into_owned().into()),
        Some(0) => Ok(()),
        Some(code) => Err(Failure::new(code, format!("exit status {code}"))),
        None => {
            descendants.kill().map_err(not_stopped)?;
            Err(Failure::new(1, "the command's supervisor was killed, and so was the command"))
        }
    }
}

/// The supervisor's main function. `args` follow `ARGUMENT`. It exits with the command's exit code.
pub async fn main(args: &[OsString]) -> CommandResult {
    let usage = || Failure::usage(format!("{ARGUMENT} is for the lock command's own use"));
    let [descriptor, grace_ms, program, args @ ..] = args else { return Err(usage()) };
    let number = |text: &OsString| text.to_str()?.parse::<u64>().ok();
    let descriptor = number(descriptor).and_then(|it| i32::try_from(it).ok()).ok_or_else(usage)?;
    let grace = Duration::from_millis(number(grace_ms).ok_or_else(usage)?);

    #[expect(unsafe_code, reason = "an inherited descriptor is only a number")]
    // SAFETY: the tool has opened this descriptor for the supervisor alone.
    let link = unsafe { std::os::unix::net::UnixStream::from_raw_fd(descriptor) };
    fcntl_setfd(&link, FdFlags::CLOEXEC).map_err(io::Error::from)?;
    let mut link = UnixStream::from_std(link)?;

    match supervise(Command::new(program).args(args), &mut link, grace).await {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::silent(code)),
        Err(failure) => {
            // The tool may be gone.
            let _ = link.write_all(failure.text.as_bytes()).await;
            Err(Failure::silent(1))
        }
    }
}

/// Returns the command's exit code, unless the lease runs out first. Processes that must be stopped get
/// `grace` between SIGTERM and SIGKILL.
async fn supervise(
    command: &mut Command,
    link: &mut UnixStream,
    grace: Duration,
) -> Result<u8, Failure> {
    let mut trusted_until = decode_time(link.read_u64().await?);
    if Instant::now() + grace >= trusted_until {
        return Err(Failure::new(1, "session expired before the command could start"));
    }

    let mut sigchld = signal(SignalKind::child())?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let descendants = Descendants::track()?;
    let child = start(command)?;

    let mut was_asked_to_stop = false;
    let outcome = loop {
        // A renewal's eight bytes arrive together, so dropping a pending read loses none.
        biased_select! {
            _ = sigchld.recv() => match reap(Some(child)) {
                Reaped::Command(Some(code)) if !was_asked_to_stop => return Ok(code),
                // An interrupted shell leaves its work running, which must not outlast the lock.
                Reaped::Command(code) => break Ok(code.unwrap_or(1)),
                Reaped::All | Reaped::SomeStillRun => {}
            },
            _ = sigterm.recv() => {
                was_asked_to_stop = true;
                _ = kill_process(child, Signal::TERM);
            },
            renewal = link.read_u64() => match renewal {
                Ok(time) => trusted_until = decode_time(time),
                Err(_) => break Err(Failure::new(1, NOT_RENEWED)),
            },
            () = sleep_until(trusted_until - grace) => break Err(Failure::new(1, NOT_RENEWED)),
        }
    };

    descendants.terminate().map_err(not_stopped)?;
    let all_ended = async {
        while !matches!(reap(None), Reaped::All) {
            sigchld.recv().await;
        }
    };
    _ = tokio::time::timeout_at(trusted_until.min(Instant::now() + grace), all_ended).await;

    descendants.kill().map_err(not_stopped)?;
    outcome
}

/// Starts the command in the tool's process group, and then leaves the session. So the terminal's
/// signals, and those that freeze or kill the whole job, reach the command but not the supervisor.
fn start(command: &mut Command) -> Result<Pid, Failure> {
    crate::huge_pages::restore();

    // If the supervisor and the tool are killed together, the kernel at least ends the command itself.
    #[expect(unsafe_code, reason = "only the child can ask for a signal at its parent's death")]
    // SAFETY: the child makes one system call, and does not allocate.
    unsafe {
        command
            .pre_exec(|| Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?))
    };

    let child = command.spawn().map_err(|error| Failure::new(1, error.to_string()))?;

    // A new group in the same session would not do. The command's exit would then orphan the tool's group,
    // and the kernel sends SIGHUP to such a group if one of its processes is stopped.
    rustix::process::setsid().map_err(io::Error::from)?;
    Ok(Pid::from_child(&child))
}

/// What `reap` has found.
enum Reaped {
    /// The command has ended with this exit code, or without one by a signal.
    Command(Option<u8>),
    /// No child is left.
    All,
    SomeStillRun,
}

/// Reaps the children that have ended, including adopted ones, until it meets `command`.
fn reap(command: Option<Pid>) -> Reaped {
    loop {
        match rustix::process::wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) if Some(pid) == command => {
                let code = status.exit_status().and_then(|code| u8::try_from(code).ok());
                return Reaped::Command(code);
            }
            Ok(Some(_)) => {}
            Ok(None) => return Reaped::SomeStillRun,
            Err(_) => return Reaped::All,
        }
    }
}

fn not_stopped(error: io::Error) -> Failure {
    Failure::new(1, format!("session expired, but the command could not be stopped: {error}"))
}

/// Returns `time` in nanoseconds of the monotonic clock, which both processes share. A duration would
/// grow stale if either was frozen. Both conversions read the clocks in the order that errs early.
fn encode_time(time: Instant) -> u64 {
    let now = monotonic_clock();
    (now + time.saturating_duration_since(Instant::now())).as_nanos() as u64
}

fn decode_time(nanos: u64) -> Instant {
    let now = Instant::now();
    now + Duration::from_nanos(nanos).saturating_sub(monotonic_clock())
}

fn monotonic_clock() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("the clock is not negative")
}
