//! Epochs, which track the pages that views (read snapshots of trees) may still read.
//!
//! Epoch `e` lasts from when checkpoint `e` begins until the next checkpoint begins. A view created
//! in epoch `e` references only pages that are in use in checkpoint `e` or a later one. A page that
//! checkpoint `f` frees can therefore be read only by views from epochs before `f`.
//!
//! The view also references no page that a checkpoint after `e + 1` wrote. It keeps its dirty nodes
//! in memory, and pages that are written outside a checkpoint carry the number of the next one.

use std::sync::{Arc, Mutex, Weak};

/// Keeps the pages that a read snapshot (`View`) may need from being reused. An epoch is the time
/// from the start of one checkpoint to the start of the next, and every view holds the pin of the
/// epoch in which it was created. While that pin exists, the pages that such a view can reach are
/// not reused.
#[derive(Debug)]
pub(super) struct Pin {
    pub epoch: u64,
}

/// A guard that prevents one checkpoint's pages from being reused until it is dropped.
#[derive(Debug)]
pub struct PageHold {
    pub(super) _pin: Arc<Pin>,
}

#[derive(Debug)]
pub(super) struct Epochs {
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// The pin (a guard against page reuse) for the most recently begun checkpoint. Each new view
    /// of a tree holds a reference to this pin.
    current: Arc<Pin>,
    /// The pin (a guard against page reuse) for the newest durable checkpoint. Code that reads that
    /// checkpoint from the file holds a reference to this pin.
    durable: Arc<Pin>,
    /// The pins of all epochs, oldest first. The references are weak, so an epoch's pin disappears
    /// with its last holder.
    all: Vec<Weak<Pin>>,
}

impl Epochs {
    pub fn new(checkpoint: u64) -> Epochs {
        let pin = Arc::new(Pin { epoch: checkpoint });
        let all = vec![Arc::downgrade(&pin)];
        Epochs { inner: Mutex::new(Inner { current: Arc::clone(&pin), durable: pin, all }) }
    }

    fn inner(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().expect("no holder panics")
    }

    pub fn current(&self) -> Arc<Pin> {
        Arc::clone(&self.inner().current)
    }
    pub fn durable(&self) -> Arc<Pin> {
        Arc::clone(&self.inner().durable)
    }

    /// Records that checkpoint number `checkpoint` has begun, which starts a new epoch. Read
    /// snapshots (`View`) created from now on cannot reach the pages that this checkpoint frees.
    pub fn begin(&self, checkpoint: u64) {
        let pin = Arc::new(Pin { epoch: checkpoint });
        let mut inner = self.inner();
        assert!(inner.current.epoch < checkpoint, "epochs go forward");
        inner.all.push(Arc::downgrade(&pin));
        inner.current = pin;
    }

    /// Records that the most recently begun checkpoint is durable.
    pub fn done(&self) {
        let mut inner = self.inner();
        inner.durable = Arc::clone(&inner.current);
    }

    /// Returns the epochs whose pins are held, in ascending order.
    pub fn pinned(&self) -> Vec<u64> {
        let mut inner = self.inner();
        inner.all.retain(|pin| pin.strong_count() > 0);
        inner.all.iter().filter_map(Weak::upgrade).map(|pin| pin.epoch).collect()
    }

    /// Returns the number of the oldest checkpoint whose pages a reader, such as a `View`, may
    /// still need.
    pub fn oldest(&self) -> u64 {
        let mut inner = self.inner();
        inner.all.retain(|pin| pin.strong_count() > 0);
        let oldest = inner.all.iter().find_map(Weak::upgrade);
        oldest.expect("the current epoch is always alive").epoch
    }
}
