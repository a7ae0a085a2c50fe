//! Replays the fuzzing corpora of the storage formats, and generates their seed inputs.

mod store;
mod wal;

use std::path::PathBuf;

/// A seed input's name, whether the fuzz target accepts it as intact, and its bytes.
type Seed = (&'static str, bool, Vec<u8>);

fn corpus(target: &str) -> PathBuf {
    crate::harness::repository().join("fuzz/corpus").join(target)
}

/// Checks that the corpus of `target` contains `seeds`, and replays all of its inputs.
fn check_corpus(target: &str, seeds: Vec<Seed>, accepts: fn(&[u8]) -> bool) {
    for (name, is_intact, bytes) in seeds {
        let path = corpus(target).join(name);
        if std::env::var_os("UPDATE_CORPUS").is_some() {
            std::fs::write(&path, &bytes).expect("the corpus folder is writable");
        }
        assert_eq!(accepts(&bytes), is_intact, "{name}");
        let committed = std::fs::read(path).unwrap_or_default();
        let advice = "UPDATE_CORPUS=1 cargo test --features sim --test it corpus";
        assert!(committed == bytes, "{name} is not what the code writes today: {advice}");
    }
    for file in std::fs::read_dir(corpus(target)).expect("the corpus is committed").flatten() {
        accepts(&std::fs::read(file.path()).expect("a readable input"));
    }
}

/// Changes every `step`th byte of an input, one at a time, and sets the flag that makes the target
/// recompute the checksums. This is a weak fuzzer, but it is part of every test run.
fn mutations(bytes: &[u8], step: usize) -> impl Iterator<Item = Vec<u8>> {
    (0..bytes.len()).step_by(step).map(|at| {
        let mut changed = bytes.to_vec();
        changed[0] |= 1;
        changed[at] = changed[at].wrapping_add([1, 0x80, 0xff][at % 3]);
        changed
    })
}
