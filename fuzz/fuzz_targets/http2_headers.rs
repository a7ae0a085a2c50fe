#![no_main]

quorate_fuzz::fuzz_main!();
