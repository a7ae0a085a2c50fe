//! Notifies systemd that the member is ready (`Type=notify`), alive (`WatchdogSec=`) or stopping.
//! Does nothing outside systemd.

use quorate::member::NodeHandle;
use quorate_engine::io::Io;
use sd_notify::NotifyState;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Reports that the member is serving clients.
pub fn ready() {
    notify_or_warn(NotifyState::Ready);
}

/// Reports that the member is shutting down gracefully.
pub fn stopping() {
    notify_or_warn(NotifyState::Stopping);
}

/// Pings systemd's watchdog twice per `WatchdogSec=` period, as long as the member's main loop
/// keeps iterating. A member that hangs, for example on an unresponsive disk, stops pinging. Never
/// returns.
pub async fn run_watchdog(handle: &NodeHandle, io: &Io) {
    let Some(limit) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    let mut last_iterations = None;
    loop {
        let now = handle.core_iterations();
        if last_iterations.replace(now) != Some(now) {
            notify_or_warn(NotifyState::Watchdog);
        }
        io.clock.sleep_until(io.clock.now() + limit / 2).await;
    }
}

fn notify_or_warn(state: NotifyState<'_>) {
    if let Err(error) = notify(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Sends a notification. `sd_notify` supports only socket paths, so an abstract socket (`@name`) is
/// handled here.
fn notify(state: NotifyState<'_>) -> std::io::Result<()> {
    let socket = std::env::var_os("NOTIFY_SOCKET").unwrap_or_default();
    match socket.as_encoded_bytes() {
        [] => Ok(()),
        [b'@', name @ ..] => {
            let address = SocketAddr::from_abstract_name(name)?;
            UnixDatagram::unbound()?
                .send_to_addr(format!("{state}\n").as_bytes(), &address)
                .map(drop)
        }
        _ => sd_notify::notify(&[state]),
    }
}
