//! How often a follower polls for what a watch does not deliver.
//!
//! A follower waits for each answer before its next interval, so a slow source is only asked less often.

use std::time::Duration;

/// Interval between reads of the source's revision.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between reads of the leases, the users and the compact revision.
pub const DETAILS_INTERVAL: Duration = Duration::from_millis(750);
/// etcd sorts all its leases to list them, so each lease delays the next listing by this much.
const PAUSE_PER_LEASE: Duration = Duration::from_micros(100);
/// However many users there are, they are read again after this many `DETAILS_INTERVAL`s.
const USERS_INTERVALS_MAX: u64 = 60;

/// Returns the time by which a source's `count` leases delay their next listing.
pub fn leases_pause(count: usize) -> Duration {
    PAUSE_PER_LEASE * count as u32
}

/// Returns the interval after a poll of the users that has added `entries` to the source's Raft log.
pub fn users_interval(entries: u64) -> Duration {
    DETAILS_INTERVAL * entries.min(USERS_INTERVALS_MAX) as u32
}
