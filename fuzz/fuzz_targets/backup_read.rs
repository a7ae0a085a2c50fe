//! Parses arbitrary bytes as a bbolt file and as a backup changes file. The parsers must succeed or
//! return an error. They must never panic, loop forever, or allocate more than a multiple of the
//! input size. The harness is `bbolt::fuzz_read`.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    quorate::bbolt::fuzz_read(data);
    let _ = quorate::backup::Changes::decode(&data.to_vec().into());
});
