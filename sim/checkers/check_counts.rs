//! Counts of the checks that run only on a sample, for the final report.

use std::fmt;

/// How many of each kind of sampled check a run has performed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckCounts {
    pub replicas: u64,
    pub hash_kvs: u64,
    /// Number of hashes that were compared with another member's hash of the same revision.
    pub hash_pairs: u64,
    pub leases_run_out: u64,
    pub black_box_keys: u64,
    pub black_box_calls: u64,
    pub undecided: u64,
    pub updates: u64,
    pub locks: u64,
    /// Number of permission checks that passed while auth was enabled.
    pub permitted: u64,
    pub denied: u64,
}

impl CheckCounts {
    pub fn add(&mut self, more: CheckCounts) {
        self.replicas += more.replicas;
        self.hash_kvs += more.hash_kvs;
        self.hash_pairs += more.hash_pairs;
        self.leases_run_out += more.leases_run_out;
        self.black_box_keys += more.black_box_keys;
        self.black_box_calls += more.black_box_calls;
        self.undecided += more.undecided;
        self.updates += more.updates;
        self.locks += more.locks;
        self.permitted += more.permitted;
        self.denied += more.denied;
    }
}

impl fmt::Display for CheckCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} replicas, {} HashKVs ({} compared with another member's), {} expired leases, {} \
             keys with {} calls checked for black-box linearizability ({} undecided), {} updates, \
             {} locks, {} requests permitted and {} denied by auth",
            self.replicas,
            self.hash_kvs,
            self.hash_pairs,
            self.leases_run_out,
            self.black_box_keys,
            self.black_box_calls,
            self.undecided,
            self.updates,
            self.locks,
            self.permitted,
            self.denied
        )
    }
}
