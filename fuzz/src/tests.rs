//! Replays each target's seeds, random changes of them, and the inputs that once failed.

use crate::Target;
use quorate_raft::types::prng::Prng;
use std::path::{Path, PathBuf};

const MUTATIONS: usize = 40;

fn fuzz_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz")
}

fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

#[test]
fn seeds_are_accepted_and_survive_random_changes() {
    for target in Target::all() {
        println!("{}", target.name);
        let (seeds, mut prng) = ((target.seeds)(), Prng::stream(1, target.name));
        let refused: Vec<usize> = (0..seeds.len()).filter(|at| !target.run(&seeds[*at])).collect();
        // Most seeds of the Raft replica never make it the leader, which is what it reports.
        let refused_max = if target.name == "raft_replica" { seeds.len() - 1 } else { 0 };
        assert!(refused.len() <= refused_max, "{} refuses the seeds {refused:?}", target.name);
        // The seeds of `certificate` have random keys, so a failure could not be replayed.
        if target.name == "certificate" {
            continue;
        }
        for _ in 0..MUTATIONS {
            let mut data = seeds[prng.below(seeds.len() as u64) as usize].clone();
            let at = prng.below(data.len() as u64) as usize;
            match prng.below(4) {
                0 => data.truncate(at),
                1 => data[at] = prng.below(256) as u8,
                _ => data[at] ^= 1 << prng.below(8),
            }
            target.run(&data);
        }
    }
}

/// Runs the inputs in `root`, which has one directory for each target.
fn replay(root: &Path) {
    for dir in files_in(root) {
        for file in files_in(&dir) {
            println!("{}", file.display());
            let data = std::fs::read(file).unwrap();
            match dir.file_name().unwrap().to_str().unwrap() {
                "wal_recover" => _ = quorate_storage::wal::fuzz_recover(&data),
                "store_open" => _ = quorate_storage::btree::fuzz_open(&data),
                "record_decode" => quorate::kv::mvcc::fuzz_record(&data),
                "backup_read" => _ = quorate::bbolt::fuzz_read(&data),
                name => _ = Target::named(name).run(&data),
            }
        }
    }
}

#[test]
fn findings_stay_fixed() {
    replay(&fuzz_dir().join("findings"));
}

/// Replays what the fuzzers have collected, for sim/line-coverage.
#[test]
#[ignore = "a corpus can take minutes"]
fn corpora_are_replayed() {
    replay(&fuzz_dir().join("corpus"));
}

#[test]
fn every_target_has_a_binary_and_is_documented() {
    let read = |name: &str| std::fs::read_to_string(fuzz_dir().join(name)).unwrap();
    for Target { name, .. } in Target::all() {
        let entry = format!("name = \"{name}\"");
        assert!(read("Cargo.toml").contains(&entry), "{name}");
        let declares = |package: &PathBuf| {
            std::fs::read_to_string(package.join("Cargo.toml")).unwrap().contains(&entry)
        };
        assert_eq!(files_in(&fuzz_dir().join("packages")).filter(declares).count(), 1, "{name}");
        assert!(read(&format!("fuzz_targets/{name}.rs")).contains("fuzz_main!"), "{name}");
        assert!(read("README.md").contains(&format!("| `{name}` |")), "{name}");
    }
}
