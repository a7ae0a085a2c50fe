//! Messages and local events for one replica. `crates/raft/src/harness.rs` has the input format.

pub use quorate_raft::harness::fuzz_replica as run;

pub fn seeds() -> Vec<Vec<u8>> {
    crate::input::random(24, 4_000)
}
