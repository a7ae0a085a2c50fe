//! Notifies systemd that the member is ready (`Type=notify`), alive (`WatchdogSec=`) or stopping.
//! Does nothing outside systemd.

use quorate::member::NodeHandle;
use quorate_engine::io::{Io, threads};
use sd_notify::NotifyState;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// A stall is noticed only at the next check, so the member survives one of nine tenths of the period.
const CHECKS_PER_WATCHDOG_PERIOD: u32 = 10;

/// Reports that the member is serving clients.
pub async fn ready() {
    // This notification must not be lost, so it waits for a busy supervisor on another thread.
    let send = || notify_or_warn(NotifyState::Ready);
    if threads::run_blocking("systemd", send).await.is_err() {
        send();
    }
}

/// Reports that the member is shutting down gracefully.
pub fn stopping() {
    notify_or_warn(NotifyState::Stopping);
}

/// Pings systemd's watchdog several times per `WatchdogSec=` period, as long as the member's main loop
/// keeps iterating and its WAL's disk responds. Never returns.
pub async fn run_watchdog(handle: &NodeHandle, io: &Io) {
    let Some(limit) = sd_notify::watchdog_enabled() else { return std::future::pending().await };

    let mut last_iterations = None;
    loop {
        let now = handle.core_iterations();
        let has_iterated = last_iterations != Some(now);
        last_iterations = Some(now);

        if has_iterated && !handle.is_wal_stalled() {
            notify_or_warn(NotifyState::Watchdog);
        }
        io.clock.sleep_until(io.clock.now() + limit / CHECKS_PER_WATCHDOG_PERIOD).await;
    }
}

fn notify_or_warn(state: NotifyState<'_>) {
    if let Err(error) = notify(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Sends a notification. `sd_notify` would block while the supervisor's socket is full, and does not
/// support an abstract socket (`@name`).
fn notify(state: NotifyState<'_>) -> std::io::Result<()> {
    let path = std::env::var_os("NOTIFY_SOCKET").unwrap_or_default();
    let address = match path.as_encoded_bytes() {
        [] => return Ok(()),
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(&path)?,
    };

    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(!matches!(state, NotifyState::Ready))?;
    socket.send_to_addr(format!("{state}\n").as_bytes(), &address).map(drop)
}
