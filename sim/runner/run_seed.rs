//! Runs a seed on a dedicated thread, and captures its panic message.

use super::{Job, Outcome, Tier};
use crate::checkers::raft::{Checked, broken};
use std::cell::RefCell;

const STACK_BYTES: usize = 16 << 20;

thread_local! {
    static LAST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Takes the message of this thread's latest panic.
pub fn take_panic() -> String {
    LAST_PANIC.with(|p| p.borrow_mut().take()).unwrap_or_default()
}

/// Installs a panic hook that stores the message and the product's and simulator's stack frames
/// instead of printing them. Panics are an expected kind of failure.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|info| {
        let trace = std::backtrace::Backtrace::force_capture().to_string();
        let ours: Vec<&str> = trace
            .lines()
            .filter(|l| l.contains("quorate::") || l.contains("at ./s"))
            .take(24)
            .collect();
        let message = format!("{info}\n{}", ours.join("\n"));
        LAST_PANIC.with(|p| *p.borrow_mut() = Some(message));
    }));
}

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

/// Runs a future on madsim's executor, where time and randomness depend only on `seed`.
pub fn simulated<F: Future>(seed: u64, play: F) -> F::Output {
    let config = madsim::Config::default();
    madsim::runtime::Runtime::with_seed_and_config(seed, config).block_on(play)
}

/// Runs one seed on a dedicated thread. A panic becomes a violation of the `panic` invariant.
pub fn run_isolated(tier: &'static Tier, job: &Job) -> Outcome {
    let job = job.clone();
    on_fresh_thread(move || (tier.play)(&job)).unwrap_or_else(|message| Outcome {
        violation: Checked::err(broken!("panic", message)),
        ..Outcome::default()
    })
}
