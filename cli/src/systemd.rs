//! What systemd is told: that the member serves (`Type=notify`), that it is alive (`WatchdogSec=`), and
//! that it stops. Without systemd nothing happens.

use quorate::io::Io;
use quorate::node::NodeHandle;
use sd_notify::NotifyState;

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
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
