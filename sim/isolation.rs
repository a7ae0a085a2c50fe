//! Isolates a seed from the rest of the process: it gets its own virtual time and randomness, and
//! its panic is captured as a failure of that seed alone.

use quorate_dst::broken;
use quorate_dst::job::{Job, Outcome};
use quorate_dst::kit::invariants::catch_panic;
use quorate_dst::kit::raft::Checked;

pub use quorate_dst::runner::lock;

const STACK_BYTES: usize = 16 << 20;

/// Calls `run` on a fresh thread, which resets the hash keys and clocks that madsim keeps. Returns its
/// result or its panic message.
#[allow(clippy::disallowed_methods, reason = "the thread is outside the simulation")]
pub fn on_fresh_thread<T: Send>(run: impl FnOnce() -> T + Send) -> Result<T, String> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        let thread = thread.spawn_scoped(scope, || catch_panic(run)).expect("a thread starts");
        thread.join().expect("each run catches its own panics")
    })
}

/// Runs a job on a fresh thread and on madsim's executor. A panic becomes a violation.
pub fn isolated<F: Future<Output = Outcome>>(job: &Job, run: fn(Job) -> F) -> Outcome {
    on_fresh_thread(|| simulated(job.seed.number, run(job.clone()))).unwrap_or_else(|message| {
        Outcome { violation: Checked::err(broken!("panic", message)), ..Outcome::default() }
    })
}

/// Runs the future `play` to completion on madsim's executor. The time and the random numbers that
/// it sees depend only on `seed`.
pub fn simulated<F: Future>(seed: u64, play: F) -> F::Output {
    let config = madsim::Config::default();
    madsim::runtime::Runtime::with_seed_and_config(seed, config).block_on(play)
}
