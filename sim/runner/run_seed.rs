//! Runs a seed on a dedicated thread, so that a panic ends only that seed.

use super::Tier;
use crate::checkers::raft::{Checked, broken};
use crate::isolation::take_panic;
use crate::job::{Job, Outcome};

const STACK_BYTES: usize = 16 << 20;

/// Calls `run` on a fresh thread, and returns its result or its panic message.
pub fn on_fresh_thread<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let assert_detected = move || {
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).map_err(|_| take_panic())
    };
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(assert_detected)
        .expect("cannot spawn a thread")
        .join()
        .expect("each run catches its own panics")
}

/// Runs one seed on a dedicated thread. A panic becomes a violation of the `panic` invariant.
pub fn run_isolated(tier: &'static Tier, job: &Job) -> Outcome {
    let job = job.clone();
    on_fresh_thread(move || (tier.run)(&job)).unwrap_or_else(|message| Outcome {
        violation: Checked::err(broken!("panic", message)),
        ..Outcome::default()
    })
}
