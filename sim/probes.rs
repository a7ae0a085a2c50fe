//! Lists the product's probes, from its source.

#![allow(clippy::disallowed_methods, reason = "reads the repository, outside any simulation")]

use quorate_dst::coverage::{self, AREAS};
use std::path::Path;

const SOURCES: [&str; 7] = [
    "crates/raft/src",
    "crates/storage/src",
    "crates/engine/src",
    "crates/kv/src",
    "crates/etcd-api/src",
    "crates/backup/src",
    "src",
];

fn scan(path: &Path, names: &mut Vec<String>) {
    if let Ok(entries) = std::fs::read_dir(path) {
        entries.flatten().for_each(|entry| scan(&entry.path(), names));
    } else if path.extension().is_some_and(|it| it == "rs") {
        let text = std::fs::read_to_string(path).expect("a source file is readable");
        let calls = text.split("probe(\"").skip(1);
        names.extend(calls.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
    }
}

fn in_product() -> Vec<String> {
    let mut names = Vec::new();
    SOURCES.iter().for_each(|dir| scan(&crate::repository().join(dir), &mut names));
    names.sort();
    names
}

/// Returns the probes that `unreached-probes.txt` explains.
fn explained() -> Vec<String> {
    let text = std::fs::read_to_string(crate::repository().join("sim/unreached-probes.txt"))
        .expect("the list is readable");
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').expect("a probe has a reason").0.to_owned()).collect()
}

/// Returns the probes that a search should reach.
pub fn reachable() -> Vec<String> {
    let (mut names, explained) = (in_product(), explained());
    names.extend(coverage::names().map(str::to_owned));
    names.retain(|name| !explained.contains(name));
    names
}

pub fn self_check() {
    let names = in_product();
    for pair in names.windows(2) {
        assert_ne!(pair[0], pair[1], "two probes have one name");
    }
    for name in &names {
        assert!(AREAS.iter().any(|area| name.starts_with(area)), "{name} is in none of {AREAS:?}");
    }
    for name in explained() {
        assert!(
            names.contains(&name) || coverage::names().any(|it| it == name),
            "unreached-probes.txt: there is no probe {name}"
        );
    }
}
