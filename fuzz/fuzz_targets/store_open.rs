//! Opens arbitrary bytes as a store file. Opening must succeed or return an error, and never panic.
//! A file that passes verification must then work as a store. `btree/harness.rs` has the
//! harness and the input format.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    quorate_storage::btree::fuzz_open(data);
});
