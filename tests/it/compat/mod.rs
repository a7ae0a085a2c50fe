//! Tests that this build stays compatible with the files, messages and interfaces of earlier
//! releases. The recordings are in tests/compat/, whose README says how each was made.

#[path = "../../compat/record/codec.rs"]
mod codec;
mod data;
#[path = "../../compat/record/describe.rs"]
mod describe;
mod disk;
mod fixture;
mod interfaces;
mod migration;
mod strict_reader;
mod wire;

use crate::harness::repository;
use quorate_engine::types::version::ClusterVersion;
use std::path::{Path, PathBuf};

/// The files in tests/compat/ that were recorded from released versions, as (path, first 16 bytes
/// of the SHA-256). These files must never change. Record anything new under a newer cluster
/// version.
const RELEASED: &[(&str, &str)] = &[
    ("data/8451ed1.tar.gz", "5d68e5abb9b3e3df8458f0e7f91c475a"),
    ("data/4a84f7c.tar.gz", "a7fc093dfe4ff3afb18390524dec321e"),
    ("data/74e0a4e.tar.gz", "39b9df5bcf538b1f9990466e3016f647"),
    ("data/9d62c21.tar.gz", "2e26806e5b7ad6874a06f68db8941375"),
    ("data/07511a45.tar.gz", "a86cbe1c219cfc6b857032520e78bc7a"),
    ("data/0ecce281.tar.gz", "78d82651e93a30ec4afe25d344c3241c"),
    ("data/0ecce281-engine.tar.gz", "b7aff22ab5cf79ff3bbf3c4f94204034"),
    ("data/21e25368.tar.gz", "c64dffb52ee4ac31498c169b10147786"),
    ("data/21e25368-engine.tar.gz", "84aa25f43748b84b62c8fd95133cbfc0"),
    ("data/1b4d005d.tar.gz", "155be1851740a744d59b0796b4812e77"),
    ("data/1b4d005d-engine.tar.gz", "df95c035dc9b2cc6daf2949fcd6d91b6"),
    ("disk/v1.txt", "49a2a9e7ac6b0df09f6ca985bb7cce25"),
    ("disk/v2.txt", "33f2e937618d5eceec169ac21af86532"),
    ("disk/v3.txt", "103e2f13160d0d3b10661bd42bdab4f0"),
    ("disk/v4.txt", "4b06dee49aa0d9f4de7f7fedeb0023a0"),
    ("disk/v5.txt", "383679f49864e372dd7b291ab72a1149"),
    ("interfaces/8451ed1.txt", "20f5f33a4fbefda21294a81f41ed80f7"),
    ("interfaces/9d62c21.txt", "383fa764c58a145e3d028fba65317f35"),
    ("interfaces/07511a45.txt", "712a991b04b755940d56221c7c2c72ea"),
    ("interfaces/0ecce281.txt", "e187b614a5f79f4606760b2329368336"),
    ("interfaces/21e25368.txt", "946229c8c4ad027ebe20c302f70b7896"),
    ("interfaces/1b4d005d.txt", "1956c80f8fb408b2def4ac764b7e45cd"),
    ("wire/v1.txt", "7f13359a9b65375793ee2179565150a2"),
    ("wire/v2.txt", "99a443e71ac096935065c12ff0b5d03f"),
    ("wire/v3.txt", "52ebb8d4c3d3a5eb2eb5f116d065b869"),
    ("wire/v4.txt", "5bfc13fbbf54664d71659cf63731d74d"),
    ("wire/v5.txt", "bc6ac1e3774e3441d3f93ef6c7585311"),
];

fn path(name: &str) -> PathBuf {
    repository().join("tests/compat").join(name)
}

/// The lines of a file of tests/compat/, without comments.
fn lines(name: &str) -> Vec<String> {
    let text = std::fs::read_to_string(path(name));
    let text = text.unwrap_or_else(|error| panic!("tests/compat/{name}: {error}"));
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(Into::into).collect()
}

/// The lines of `DIRECTORY/vN.txt` for every cluster version N.
fn lines_by_version(directory: &str) -> Vec<(ClusterVersion, String)> {
    let of = |n| {
        lines(&format!("{directory}/v{n}.txt")).into_iter().map(move |it| (ClusterVersion(n), it))
    };
    (1..=ClusterVersion::LATEST.0).flat_map(of).collect()
}

/// The files below `path`, or that file itself, in order.
fn files(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path.to_path_buf()];
    }
    let entries = std::fs::read_dir(path).expect("a readable directory");
    let mut found: Vec<_> = entries.flatten().flat_map(|entry| files(&entry.path())).collect();
    found.sort();
    found
}

/// The code of a file or directory of the repository, without comments and tests.
fn source(place: &str) -> String {
    let mut code = String::new();
    for file in files(&repository().join(place)) {
        let relative = file.strip_prefix(repository()).expect("in the repository");
        let is_test =
            relative.iter().any(|it| it == "tests" || it == "tests.rs" || it == "harness.rs");
        if is_test || file.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        let text = std::fs::read_to_string(&file).expect("a readable source file");
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for line in text.lines() {
            code += line.split("//").next().unwrap_or_default();
            code += "\n";
        }
    }
    code
}

#[track_caller]
fn assert_none(problems: &[String], advice: &str) {
    assert!(problems.is_empty(), "{advice}\n\n{}\n", problems.join("\n"));
}

#[test]
fn records_of_releases_are_unchanged() {
    for (name, expected) in RELEASED {
        let bytes = std::fs::read(path(name)).expect(name);
        let digest = ring::digest::digest(&ring::digest::SHA256, &bytes);
        assert!(
            codec::hex(&digest.as_ref()[..16]) == *expected,
            "tests/compat/{name} describes a release and must not change: restore it from git, and \
             record what is new under a newer cluster version (HACKING.md)"
        );
    }
}
