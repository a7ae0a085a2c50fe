//! Stands in for the pollers in the simulator, whose sockets report their data only to wakers.
//!
//! Each wake-up of a lent future also wakes a thread of the group, and the scheduler decides whether that or the
//! task polls first.

use super::lock;
use crate::io::BoxFuture;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Woken {
    keys: Mutex<BTreeSet<u64>>,
    added: Notify,
}

impl Woken {
    /// Returns `future`, but reports its wake-ups under `key`.
    pub fn observe(self: Arc<Woken>, key: u64, mut future: BoxFuture<()>) -> BoxFuture<()> {
        Box::pin(poll_fn(move |cx| {
            let both = Both { woken: self.clone(), key, task: cx.waker().clone() };
            future.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::new(both))))
        }))
    }

    pub async fn added(&self) {
        self.added.notified().await;
    }

    pub fn take(&self) -> BTreeSet<u64> {
        std::mem::take(&mut lock(&self.keys))
    }
}

struct Both {
    woken: Arc<Woken>,
    key: u64,
    task: Waker,
}

impl Wake for Both {
    fn wake(self: Arc<Both>) {
        lock(&self.woken.keys).insert(self.key);
        self.woken.added.notify_one();
        self.task.wake_by_ref();
    }
}
