//! What systemd is told: that the member serves (`Type=notify`), that it is alive (`WatchdogSec=`), and
//! that it stops. Without systemd nothing happens.

use quorate::io::Io;
use quorate::node::NodeHandle;
use sd_notify::NotifyState;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The member serves clients.
pub fn ready() {
    tell(NotifyState::Ready);
}

/// The member goes away in order.
pub fn stopping() {
    tell(NotifyState::Stopping);
}

/// Tells, twice in the time that systemd allows, that the member is alive: as long as its core turns.
/// One that hangs, in a disk that does not answer for example, is silent. Never ends.
pub async fn watch(handle: &NodeHandle, io: &Io) {
    let Some(limit) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    let mut turns = None;
    loop {
        let now = handle.turns();
        if turns.replace(now) != Some(now) {
            tell(NotifyState::Watchdog);
        }
        io.clock.sleep_until(io.clock.now() + limit / 2).await;
    }
}

fn tell(state: NotifyState<'_>) {
    if let Err(error) = notify(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// The library takes only a path, but `@name` is a socket in the abstract namespace.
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
