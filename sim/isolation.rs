//! Isolates a seed from the rest of the process: it gets its own virtual time and randomness, and
//! its panic is captured as a failure of that seed alone.

use std::cell::RefCell;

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

/// Runs the future `play` to completion on madsim's executor. The time and the random numbers that
/// it sees depend only on `seed`.
pub fn simulated<F: Future>(seed: u64, play: F) -> F::Output {
    let config = madsim::Config::default();
    madsim::runtime::Runtime::with_seed_and_config(seed, config).block_on(play)
}

/// Locks `mutex` and ignores poisoning, because a panic is reported as the failure of its seed.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
