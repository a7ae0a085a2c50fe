//! Bounds the wait for a call that opens or closes a store. Those calls run where the other groups wait
//! for them, such as during a start, so the apply worker cannot set them aside.

use std::time::Duration;

/// How long the other groups wait for one store to open or to close.
pub(super) const STORE_WAIT: Duration = Duration::from_secs(5);

type Call = Box<dyn FnOnce() + Send>;

/// Runs a call, and may return after the given time although that has not. By default it always waits.
#[derive(Clone, Copy, Debug)]
pub struct Patience(pub(crate) fn(Duration, Call));

impl Default for Patience {
    fn default() -> Patience {
        Patience(|_, call| call())
    }
}

impl Patience {
    pub(super) fn run(self, limit: Duration, call: impl FnOnce() + Send + 'static) {
        self.0(limit, Box::new(call))
    }
}
