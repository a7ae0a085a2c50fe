//! Bounds the wait for a call that opens or closes a store. Those calls run where the other groups wait
//! for them, such as during a start, so the apply worker cannot set them aside.

use crate::extension::opener::Borrowing;
use std::time::Duration;

/// How long the other groups wait for one store to open or to close.
pub(super) const STORE_WAIT: Duration = Duration::from_secs(5);

type Call = Box<dyn FnOnce() + Send>;

/// How a member calls the application's stores. By default it makes one call at a time, and always waits.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Runs a call, and may return after the given time although that has not.
    pub(crate) run: fn(Duration, Call),
    /// Runs calls, perhaps at the same time, and waits for all.
    pub(crate) run_all: fn(Vec<Borrowing<'_>>),
}

impl Default for Patience {
    fn default() -> Patience {
        Patience {
            run: |_, call| call(),
            run_all: |calls| calls.into_iter().for_each(|call| call()),
        }
    }
}

impl Patience {
    pub(super) fn run(self, limit: Duration, call: impl FnOnce() + Send + 'static) {
        (self.run)(limit, Box::new(call))
    }
}
