//! Recovers a WAL directory built from arbitrary bytes. Recovery must succeed or return an error,
//! and never panic. A recovered WAL must satisfy the WAL's invariants. `wal/harness.rs` has the
//! harness and the input format.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    quorate_storage::wal::fuzz_recover(data);
});
