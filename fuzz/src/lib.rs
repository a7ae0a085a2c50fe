//! The harnesses of the fuzz targets, and their seed inputs.
//!
//! Each package in `fuzz/packages/` compiles this crate with one feature, which selects its targets.
//! The test target `fuzz` of the main workspace compiles all of them, and replays the seeds and the
//! inputs in `fuzz/findings/`.
#![allow(unexpected_cfgs, reason = "each package declares only its own feature")]
#![allow(
    clippy::disallowed_methods,
    reason = "seeds are written to, and findings read from, real files"
)]

macro_rules! target {
    ($module:ident) => {
        Target { name: stringify!($module), harness: $module::run, seeds: $module::seeds }
    };
}

#[cfg(any(test, feature = "storage"))]
mod btree_model;
#[cfg(any(test, feature = "tls"))]
mod certificate;
pub mod input;
#[cfg(any(test, feature = "raft"))]
mod raft_replica;
#[cfg(any(test, feature = "server"))]
mod server;
#[cfg(any(test, feature = "cli"))]
mod server_config;
#[cfg(any(test, feature = "storage", feature = "server"))]
mod store;
#[cfg(test)]
mod tests;

use std::path::Path;

/// Heap memory that one input may need, whatever its length. It covers simulated disks, page
/// caches and compression contexts.
const FIXED_BYTES_MAX: u64 = 32 << 20;
/// Additional heap memory per byte of input. A single byte can decode to a struct, or draw a value
/// of several pages.
const BYTES_PER_INPUT_BYTE_MAX: u64 = 4 << 10;

pub struct Target {
    pub name: &'static str,
    /// Checks one input, and panics if a property is violated. Returns whether the product accepted
    /// the input.
    harness: fn(&[u8]) -> bool,
    /// Generates valid inputs, from which the fuzzer starts.
    seeds: fn() -> Vec<Vec<u8>>,
}

const TARGETS: &[&[Target]] = &[
    #[cfg(any(test, feature = "raft"))]
    &[target!(raft_replica)],
    #[cfg(any(test, feature = "storage"))]
    &[target!(btree_model)],
    #[cfg(any(test, feature = "tls"))]
    &[target!(certificate)],
    #[cfg(any(test, feature = "cli"))]
    &[target!(server_config)],
    #[cfg(any(test, feature = "server"))]
    server::TARGETS,
];

impl Target {
    fn all() -> impl Iterator<Item = &'static Target> {
        TARGETS.iter().copied().flatten()
    }

    pub fn named(name: &str) -> &'static Target {
        Target::all().find(|target| target.name == name).expect("a listed target")
    }

    /// Runs the harness, and checks that its memory use is limited by the input's length.
    pub fn run(&self, data: &[u8]) -> bool {
        let mut is_accepted = false;
        let peak = allocation_counter::measure(|| is_accepted = (self.harness)(data)).bytes_max;
        let limit = FIXED_BYTES_MAX + BYTES_PER_INPUT_BYTE_MAX * data.len() as u64;
        assert!(peak <= limit, "an input of {} bytes needed {peak} bytes of memory", data.len());
        is_accepted
    }

    /// Writes the seeds into the target's subdirectory of `corpus`.
    pub fn write_seeds(&self, corpus: &Path) {
        let dir = corpus.join(self.name);
        std::fs::create_dir_all(&dir).expect("the corpus directory is writable");
        for (number, seed) in (self.seeds)().iter().enumerate() {
            let path = dir.join(format!("seed-{number}"));
            std::fs::write(path, seed).expect("the corpus directory is writable");
        }
    }
}

/// Defines the entry points of the libFuzzer binary that has the name of a target in `TARGETS`.
#[macro_export]
macro_rules! fuzz_main {
    () => {
        libfuzzer_sys::fuzz_target!(
            init: $crate::Target::named(env!("CARGO_BIN_NAME"))
                .write_seeds(concat!(env!("CARGO_MANIFEST_DIR"), "/../../corpus").as_ref()),
            |data: &[u8]| {
                $crate::Target::named(env!("CARGO_BIN_NAME")).run(data);
            }
        );
    };
}
