//! Decodes arbitrary bytes as a stored key version, and decompresses its value.
//! `kv/mvcc/fuzz.rs` has the harness.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    quorate::kv::mvcc::fuzz_record(data);
});
