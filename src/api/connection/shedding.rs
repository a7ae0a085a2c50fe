//! Keeps the calls of etcd's Go client away from a process that runs only in brief bursts.
//!
//! Such a process can neither forward nor refuse a call in time, so the client must not send it. That client
//! uses only the endpoints that it has a ready connection to. The server therefore lets a connection be ready
//! only for a moment after each pause:
//!
//! ```text
//! process:     paused |  runs                            | paused               |  runs
//! connection:         | ready | GOAWAY, and the next one waits for its handshake | ready
//! ```
//!
//! A client with other endpoints sends its calls there. One without keeps them until the next pause ends, when
//! they would have been read anyway. So nothing has to be known about the client. Open streams stay.

use quorate_engine::io::{Clock, Mono};
use quorate_engine::runtime::lock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// A timer that is this late shows a pause. Shorter ones, such as a CPU quota's, are cheaper to wait for.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The intervals of that timer, while the member is starved and while it is not.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The time for a client to send the calls that it has kept. With 3 ms, some took two pauses.
const READY: Duration = Duration::from_millis(8);
/// If the process still runs after this time, it may as well serve the client.
const HELD: Duration = Duration::from_millis(50);
/// Each of these costs the starved process a handshake.
const SHED_PER_PAUSE_MAX: u32 = 16;

/// The state of one client thread.
pub(super) struct Shedding {
    clock: Arc<dyn Clock>,
    /// When the latest pause of a starved process has ended.
    resumed_at: Mutex<Option<Mono>>,
    resumed: Notify,
    shed_since_pause: AtomicU32,
}

impl Shedding {
    pub fn new(clock: Arc<dyn Clock>) -> Shedding {
        Shedding {
            clock,
            resumed_at: Mutex::new(None),
            resumed: Notify::new(),
            shed_since_pause: AtomicU32::new(0),
        }
    }

    /// Never returns.
    pub async fn notice_pauses(&self, is_starved: impl Fn() -> bool) {
        loop {
            let was_starved = is_starved();
            let due = self.clock.now() + if was_starved { PROBE_INTERVAL } else { REVIEW_INTERVAL };
            self.clock.sleep_until(due).await;

            let now = self.clock.now();
            if was_starved && now.since(due) >= PAUSE_MIN {
                self.shed_since_pause.store(0, Relaxed);
                *lock(&self.resumed_at) = Some(now);
                self.resumed.notify_waiters();
            }
        }
    }

    /// Delays a new connection that may replace one that was shed.
    pub async fn hold(&self) {
        let Some(resumed) = *lock(&self.resumed_at) else { return };

        let (now, release) = (self.clock.now(), resumed + READY + HELD);
        if (resumed + READY..release).contains(&now) {
            self.clock.sleep_until(release).await;
        }
    }

    /// Resolves when a connection that has just become ready should get a GOAWAY, if `may_leave` then holds.
    pub async fn until_due(&self, may_leave: impl Fn() -> bool) {
        let mut has_just_resumed =
            lock(&self.resumed_at).is_some_and(|at| self.clock.now().since(at) < READY + HELD);

        loop {
            if !std::mem::take(&mut has_just_resumed) {
                self.resumed.notified().await;
            }

            self.clock.sleep_until(self.clock.now() + READY).await;
            if may_leave() && self.shed_since_pause.fetch_add(1, Relaxed) < SHED_PER_PAUSE_MAX {
                return;
            }
        }
    }
}
