//! The clock of a backup process.

use crate::servers::select::{First, race};
use quorate_engine::io::{BoxFuture, Clock, Mono};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;

/// The time after which the backup process considers a silent watch idle or stuck.
const WATCH_TIMEOUT_SECS: u64 = 30;

#[derive(Default)]
pub struct Jumps {
    pub set_back_ms: AtomicU64,
    skipped_secs: AtomicU64,
    skipped: Notify,
}

impl Jumps {
    /// Advances the monotonic time until a silent watch times out, as if the process had been
    /// suspended. Running the whole cluster for that long would be expensive.
    pub fn skip_ahead(&self) {
        self.skipped_secs.fetch_add(WATCH_TIMEOUT_SECS, Relaxed);
        self.skipped.notify_waiters();
    }
}

#[derive(Clone)]
pub struct JumpingClock(pub Arc<dyn Clock>, pub Arc<Jumps>);

impl Clock for JumpingClock {
    fn now(&self) -> Mono {
        self.0.now() + Duration::from_secs(self.1.skipped_secs.load(Relaxed))
    }
    fn wall_ms(&self) -> u64 {
        self.0.wall_ms() - self.1.set_back_ms.load(Relaxed)
    }
    fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        let clock = self.clone();
        Box::pin(async move {
            let rest = || clock.0.sleep_until(clock.0.now() + (at - clock.now().min(at)));
            while let First::B(()) = race(rest(), clock.1.skipped.notified()).await {}
        })
    }
}
