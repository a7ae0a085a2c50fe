//! Tests that a member can be rolled back until its upgrade is finalized. At each released cluster
//! version, this build must write only data that the release of that version can read.

use super::codec::{Value, decode};
use super::fixture::{FLAGS, Fixture, Gateway, start, tool};
use super::strict_reader::{self, BY_KEY, BY_KEY_BUFFER, Directory, META, ROOT, command_batch};
use super::wire::min_version;
use super::{assert_none, lines_by_version, source};
use crate::harness::{Member, free_port};
use quorate_engine::types::version::ClusterVersion;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub const HOLD: &str = "--hold-cluster-version";

/// Reads a data directory, and panics if it contains anything that is not allowed at cluster
/// version `version`.
#[track_caller]
pub fn read(data_dir: &Path, version: u32) -> Directory {
    let directory = strict_reader::read(data_dir, version).unwrap_or_else(|what| {
        panic!("cluster version {version} does not allow what was written: {what}")
    });
    for ((group, index), (kind, data)) in &directory.entries {
        let values = match kind {
            0 if data.is_empty() => continue,
            1 => match command_batch(data).filter(|_| version >= 4) {
                Some(batch) => batch.iter().map(|it| decode("Proposal", it)).collect(),
                None => vec![decode("Proposal", data)],
            },
            _ => match decode("ConfChange", data) {
                Ok(Value::ConfChange(it)) if !it.context.is_empty() => {
                    vec![decode("Context", &it.context)]
                }
                other => vec![other],
            },
        };

        for value in values {
            let value =
                value.unwrap_or_else(|_| panic!("entry {index} of group {group} does not decode"));
            assert!(min_version(&value).0 <= version, "entry {index} of group {group}: {value:?}");
        }
    }
    directory
}

/// Returns the store's B+tree entries (rows), except those that depend on when or where the member
/// ran. The returned rows must be equal on every member.
fn replicated_rows(directory: &Directory) -> BTreeMap<(u64, u8, Vec<u8>), String> {
    let mut rows = BTreeMap::new();
    for ((group, kind, key), (value, live)) in &directory.rows {
        // Skip the rows that hold the applied index and a member's client URLs.
        if !matches!((*kind, &key[..]), (META, b"s") | (ROOT, [b'm', ..])) {
            // `BY_KEY_BUFFER` holds newer versions of rows in the `BY_KEY` tree, so merge the two.
            // The loop visits the buffered rows later, so they replace the older ones in the map.
            let kind = if *kind == BY_KEY_BUFFER { BY_KEY } else { *kind };
            rows.insert((*group, kind, key.clone()), format!("{live} {}", value.escape_ascii()));
        }
    }
    rows
}

/// Replaying a Raft log from an earlier release must give the store contents and state hashes that the
/// release itself computed. This matters in a cluster of mixed releases, whose members install each
/// other's Raft snapshots and raise the CORRUPT alarm if their hashes differ.
#[test]
fn a_released_log_gives_the_released_rows_and_state_hashes() {
    replays_as_released("9d62c21", 1);
    replays_as_released("07511a45", 2);
    replays_as_released("0ecce281", 3);
    replays_as_released("21e25368", 4);
    replays_as_released("1b4d005d", 5);
}

fn replays_as_released(commit: &str, version: u32) {
    let fixture = Fixture::unpack(commit);
    let (log, released) =
        (read(&fixture.path("killed"), version).entries, read(&fixture.path("stopped"), version));
    let has_batch = log.values().any(|(_, data)| command_batch(data).is_some());
    assert_eq!(has_batch, version >= 4, "the fixture's command batches");

    let mut member = fixture.member("killed", &[HOLD]);
    start(&mut member);
    fixture.replay("content.json", &member);
    member.terminate();
    let ours = read(&member.data_dir, version);

    let (expected, actual) = (replicated_rows(&released), replicated_rows(&ours));
    for key @ (group, kind, row) in expected.keys().chain(actual.keys()) {
        let row = row.escape_ascii();
        assert_eq!(
            actual.get(key),
            expected.get(key),
            "row {row} in tree kind {kind} of group {group}"
        );
    }
    let is_shared = |at: &&(u64, u64)| log.contains_key(at) && ours.hashes.contains_key(at);
    let shared: Vec<_> = released.hashes.keys().filter(is_shared).collect();
    assert!(shared.len() > 100, "only {} hashes can be compared", shared.len());
    for at in shared {
        assert_eq!(ours.hashes[at], released.hashes[at], "the state hash at (group, index) {at:?}");
    }
}

/// Adds a member that gets its state from Raft snapshots, and moves a keyspace to it.
fn add_member(fixture: &Fixture, first: &Member) -> Member {
    let mut gateway = Gateway::new(first);
    let id = gateway.until_ok("cluster/member/list", &json!({}))["members"][0]["ID"].clone();
    gateway.until_ok("cluster/member/update", &json!({"ID": id, "peerURLs": [first.peer_url()]}));
    let ports = (free_port(), free_port());
    let url = format!("http://127.0.0.1:{}", ports.1);
    let added =
        gateway.until_ok("cluster/member/add", &json!({"peerURLs": [url], "isLearner": true}));
    let cluster = format!("{},m2={url}", first.initial());
    let mut second = Member::new(&fixture.path(""), "m2", ports, &cluster, "existing", &FLAGS);
    second.start();
    gateway.until_ok("cluster/member/promote", &json!({"ID": added["member"]["ID"]}));
    ctl(first, &["keyspace", "zone", "m2", "zone-b"]);
    ctl(first, &["keyspace", "place", "placed2", "--members=m2"]);
    second
}

fn ctl(member: &Member, args: &[&str]) -> String {
    let endpoints = format!("--endpoints={}", member.client());
    tool(
        &[&["ctl", &endpoints, "--user=root:root-password", "--command-timeout=60s"], args]
            .concat(),
    )
}

#[test]
fn nothing_newer_than_version_1_is_written_until_the_upgrade_is_finalized() {
    writes_nothing_newer("9d62c21", 1);
}

#[test]
fn nothing_newer_than_version_2_is_written_until_the_upgrade_is_finalized() {
    writes_nothing_newer("07511a45", 2);
}

#[test]
fn nothing_newer_than_version_3_is_written_until_the_upgrade_is_finalized() {
    writes_nothing_newer("0ecce281", 3);
}

#[test]
fn nothing_newer_than_version_4_is_written_until_the_upgrade_is_finalized() {
    writes_nothing_newer("21e25368", 4);
}

#[test]
fn nothing_newer_than_version_5_is_written_until_the_upgrade_is_finalized() {
    writes_nothing_newer("1b4d005d", 5);
}

fn writes_nothing_newer(commit: &str, version: u32) {
    let fixture = Fixture::unpack(commit);
    let mut first = fixture.member("stopped", &[HOLD]);
    start(&mut first);
    fixture.replay("workload.json", &first);
    first.kill();
    read(&first.data_dir, version);

    start(&mut first);
    ctl(&first, &["keyspace", "clone", "team3", "clone3"]);
    let mut second = add_member(&fixture, &first);
    ctl(&first, &["defrag"]);
    first.terminate();
    second.terminate();
    for member in [&first, &second] {
        let directory = read(&member.data_dir, version);
        let kinds: BTreeSet<u8> = directory.rows.keys().map(|(_, kind, _)| *kind).collect();
        assert!(kinds.is_superset(&[1, 2, 3, 4, 5, 10].into()), "{}: {kinds:?}", member.name);
    }

    // Check that the reader does reject a newer format.
    second.start();
    start(&mut first);
    Gateway::new(&second).until_ok("cluster/member/list", &json!({"linearizable": true}));
    ctl(&first, &["upgrade", "finalize"]);
    first.terminate();
    for newer in ["member/history", "member/wal/history"] {
        let _ = std::fs::remove_file(first.data_dir.join(newer));
    }
    let refusal = strict_reader::read(&first.data_dir, version)
        .err()
        .expect("a finalized directory is newer");
    assert!(refusal.contains("store format"), "{refusal}");
}

#[test]
fn a_cluster_created_at_version_5_writes_nothing_newer() {
    let mut cluster = crate::harness::Cluster::start("compat-held", 1, &[HOLD]);
    let member = &mut cluster.members[0];
    tool(&["ctl", &format!("--endpoints={}", member.client()), "put", "key", "value"]);
    member.terminate();
    let rows = replicated_rows(&read(&member.data_dir, 5));
    assert!(rows.contains_key(&(1, BY_KEY, b"key".to_vec())));
}

/// The source directories that define the disk format, as (module name in tests/compat/disk/,
/// directory).
const FORMAT_SOURCES: [(&str, &str); 7] = [
    ("btree", "crates/storage/src/btree"),
    ("wal", "crates/storage/src/wal"),
    ("multiraft", "crates/engine/src/apply"),
    ("multiraft", "crates/engine/src/cluster"),
    ("multiraft", "crates/engine/src/multiraft"),
    ("mvcc", "crates/kv/src/mvcc"),
    ("auth", "crates/kv/src/auth"),
];

/// Searches the modules that write to the data directory for constants that look like part of the
/// disk format: tags, flags, tree kinds, magic numbers and format numbers. Returns each one as
/// `MODULE TYPE = VALUE`.
fn format_constants() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (module, directory) in FORMAT_SOURCES {
        let code = source(directory);
        for line in code.lines() {
            let declaration = line.split_once("const ").and_then(|(_, it)| it.split_once(": "));
            if let Some((name, rest)) = declaration.filter(|(name, _)| !name.contains(' ')) {
                let is_tag = ["u8 =", "TreeKind =", "&[u8"].iter().any(|it| rest.starts_with(it));
                let is_limit = name.ends_with("_MAX") || name.ends_with("_MIN");
                if is_tag && !is_limit || name.contains("FORMAT") || name.contains("MAGIC") {
                    found.insert(format!("{module} {}", rest.trim_end_matches([';', ' '])));
                }
            }
        }
        for table in code.split("numbered!(").skip(1) {
            let (name, rows) =
                table.split(");").next().and_then(|it| it.split_once(" {")).expect("a table");
            let numbers = rows.split(',').filter_map(|row| Some(row.split_once("=>")?.0.trim()));
            found.extend(numbers.map(|number| format!("{module} {name} = {number}")));
        }
    }
    found
}

/// Searches the source for disk format constants, and requires each to be listed in
/// tests/compat/disk/. This catches new features that the other tests' workloads never use.
#[test]
fn every_disk_format_constant_is_recorded_under_a_cluster_version() {
    let recorded: BTreeSet<String> =
        lines_by_version("disk").into_iter().map(|(_, line)| line).collect();
    let mut declared = format_constants();
    // The store reads all formats up to its newest, so those in between need no constant.
    let versions = (1..=ClusterVersion::LATEST.0).map(ClusterVersion);
    declared.extend(versions.map(|version| format!("btree u32 = {}", version.store_format())));
    let new: Vec<String> = declared.difference(&recorded).cloned().collect();
    assert_none(
        &new,
        "An earlier release cannot read a file that uses these constants. Write them only once an \
         unreleased cluster version is in force, and list them in its file in tests/compat/disk/:",
    );
    let gone: Vec<String> = recorded.difference(&declared).cloned().collect();
    assert_none(&gone, "Existing files may use these constants, which the source no longer has:");
}
