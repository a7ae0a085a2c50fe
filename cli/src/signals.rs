//! Makes the programs react to signals as etcd and its tools do, also as process 1 of a container.
//!
//! The kernel discards a signal for process 1 unless it has a handler. A thread then stands in for
//! the default action, until a command asks to handle that signal itself.

use quorate_engine::io::biased_select;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use tokio::signal::unix::{self, Signal, SignalKind};

const TERMINATING: [SignalKind; 4] =
    [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup(), SignalKind::quit()];

/// A bit for each signal number that was passed to `signal`.
static HANDLED: AtomicU32 = AtomicU32::new(0);

/// Handles a signal, which from now on does not end the process. Needs a Tokio runtime.
pub(crate) fn signal(kind: SignalKind) -> io::Result<Signal> {
    let signal = unix::signal(kind)?;
    HANDLED.fetch_or(1 << kind.as_raw_value(), Ordering::SeqCst);
    Ok(signal)
}

/// Returns a future that completes on SIGINT or SIGTERM. After this call, those signals no longer
/// kill the process.
pub(crate) fn interrupted() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    Ok(async move {
        biased_select! {
            _ = interrupt.recv() => {},
            _ = terminate.recv() => {},
        }
    })
}

/// Ignores signals that a Go program ignores, but that would kill this one. Log rotation scripts
/// send SIGUSR1, for example. Without SIGXFSZ, a write beyond `ulimit -f` fails with an error that
/// names the file.
pub(crate) fn ignore_unused() -> io::Result<()> {
    let file_size = SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw());
    [SignalKind::user_defined1(), SignalKind::user_defined2(), SignalKind::alarm(), file_size]
        .into_iter()
        // Tokio never removes a handler.
        .try_for_each(|kind| signal(kind).map(drop))
}

/// If this is process 1, makes it exit on the signals that would end any other process. The exit
/// code is 128 plus the signal's number, as a shell reports it.
pub fn emulate_defaults_as_process_1() {
    if std::process::id() == 1
        && let Err(error) = spawn_listener()
    {
        eprintln!("Warning: cannot install a signal handler: {error}");
    }
}

/// The listener has its own thread, because recovery and restores block the main thread.
fn spawn_listener() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut signals = Vec::new();
    for kind in TERMINATING {
        let _context = runtime.enter();
        signals.push((kind.as_raw_value(), unix::signal(kind)?));
    }

    let unhandled = std::future::poll_fn(move |cx| {
        for (number, signal) in &mut signals {
            if signal.poll_recv(cx).is_ready()
                && HANDLED.load(Ordering::SeqCst) & (1 << *number) == 0
            {
                return Poll::Ready(*number);
            }
        }
        Poll::Pending
    });

    let exit = move || std::process::exit(128 + runtime.block_on(unhandled));
    std::thread::Builder::new().name("signals".into()).spawn(exit).map(drop)
}
