//! The part of the plan that configures the watchers and their streams.

use super::Seed;
use quorate_dst::kit::debug_parser::fields_of;

/// The watch parameters of one run, drawn from its seed.
#[derive(Clone, Debug)]
pub struct WatchPlan {
    /// Number of simulated clients that watch keys. It is 0 in some runs.
    pub watchers: u64,
    /// Maximum number of watches on one stream.
    pub per_stream: u64,
    /// Mean time between two actions of a watcher.
    pub think_us: u64,
    /// Size of the server's send buffer for each watch stream.
    pub buffer_bytes: usize,
    /// Maximum number of history records read in one catch-up pass.
    pub records: usize,
    /// Bytes that a watch stream takes from the server's send buffer to build one message. At most
    /// `window` such messages are in flight.
    pub take_bytes: usize,
    pub window: usize,
    pub progress_ms: u64,
    /// Mean time that a slow watcher takes to read one message.
    pub slow_us: u64,
    // Which features the watchers use in this run: event filters, `prev_kv`, past start revisions,
    // dropping the connection, and invalid requests.
    pub filters: bool,
    pub prev_kv: bool,
    pub past: bool,
    pub breaks: bool,
    pub nonsense: bool,
}

impl WatchPlan {
    pub fn new(seed: &Seed) -> WatchPlan {
        let mut rng = seed.stream("plan-watch");
        let mut pick = |from: &[u64]| from[rng.below(from.len() as u64) as usize];
        WatchPlan {
            watchers: pick(&[0, 1, 2, 3]),
            per_stream: pick(&[1, 3, 6]),
            think_us: pick(&[30_000, 200_000, 1_000_000]),
            buffer_bytes: pick(&[300, 2_000, 64 << 10, 4 << 20]) as usize,
            records: pick(&[2, 20, 1_000]) as usize,
            take_bytes: pick(&[1, 2_000, 1 << 20]) as usize,
            window: pick(&[1, 4, 64]) as usize,
            progress_ms: pick(&[100, 700, 5_000]),
            slow_us: pick(&[2_000, 30_000, 300_000]),
            filters: pick(&[0, 1]) == 1,
            prev_kv: pick(&[0, 1]) == 1,
            past: pick(&[0, 1, 1]) == 1,
            breaks: pick(&[0, 1, 1]) == 1,
            nonsense: pick(&[0, 0, 1]) == 1,
        }
    }
}

fields_of! {
    WatchPlan: watchers per_stream think_us buffer_bytes records take_bytes window progress_ms
        slow_us filters prev_kv past breaks nonsense
}
