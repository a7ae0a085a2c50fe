//! Tests that data directories, a snapshot and a continuous backup written by older servers open
//! with all their content.

use super::fixture::{Fixture, start, tool};
use quorate::kv::mvcc::BY_KEY_BUFFER;
use quorate::kv::types::GroupId;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::io::OsDisk;
use quorate_storage::btree::{Store, StoreOptions, format_of};
use std::path::Path;
use std::sync::Arc;

fn open_store(data_dir: &Path) -> Store {
    let (path, options) = (data_dir.join("member/snap/db"), StoreOptions { cache_bytes: 1 << 20 });
    Store::open_to_read(Arc::new(OsDisk), &path, options).expect("the store opens")
}

/// Returns the Raft log index up to which the store in `data_dir` has checkpointed the root group.
fn checkpointed_index(data_dir: &Path) -> u64 {
    let store = open_store(data_dir);
    GroupMeta::decode(&store.group_metas()[&GroupId::ROOT], store.path())
        .expect("a group's meta")
        .applied
        .0
}

fn opens_whole(commit: &str, format: u32) {
    let fixture = Fixture::unpack(commit);
    let (killed, stopped) = (fixture.path("killed"), fixture.path("stopped"));
    let to_replay = checkpointed_index(&stopped) - checkpointed_index(&killed);
    assert!(to_replay > 50, "only {to_replay} entries are beyond the checkpoint");
    let is_buffered = open_store(&stopped).trees().contains(&(GroupId::ROOT, BY_KEY_BUFFER));
    assert_eq!(is_buffered, format >= 3, "the fixture's buffer tree");

    for directory in ["killed", "stopped"] {
        let store = std::fs::read(fixture.path(directory).join("member/snap/db")).expect("a store");
        assert_eq!(format_of(&store), Some(format));
        let mut member = fixture.member(directory, &[]);
        let data_dir = member.data_dir.display().to_string();
        tool(&["utl", "verify", &data_dir]);
        start(&mut member);
        fixture.replay("content.json", &member);
        if directory == "stopped" {
            // Overwrite, compact and delete data that the old server wrote. The responses must
            // match those recorded from the old server.
            fixture.replay("workload.json", &member);
        } else {
            // Restart, so that the member opens a checkpoint that this build added to the old
            // release's store file.
            member.terminate();
            start(&mut member);
            fixture.replay("content.json", &member);
        }
        member.terminate();
        tool(&["utl", "verify", &data_dir]);
    }
}

#[test]
fn store_format_1_and_wal_format_1_open_whole() {
    opens_whole("8451ed1", 1);
}

#[test]
fn store_format_2_opens_whole() {
    opens_whole("4a84f7c", 2);
}

#[test]
fn store_format_3_opens_whole() {
    opens_whole("74e0a4e", 3);
}

#[test]
fn store_format_4_opens_whole() {
    opens_whole("9d62c21", 4);
}

#[test]
fn store_format_5_and_wal_format_2_open_whole() {
    opens_whole("07511a45", 5);
}

#[test]
fn store_format_6_and_wal_format_3_open_whole() {
    opens_whole("0ecce281", 6);
}

#[test]
fn store_format_7_opens_whole() {
    opens_whole("21e25368", 7);
}

#[test]
fn store_format_8_opens_whole() {
    opens_whole("1b4d005d", 8);
}

fn restores_whole(commit: &str, source: &str) {
    let fixture = Fixture::unpack(commit);
    let mut member = fixture.member("restored", &[]);
    // Restore with the peer URL of the server that made the recording. The cluster and member IDs
    // are derived from that URL, and must match the recorded responses. Nothing connects to the
    // URL.
    tool(&[
        "utl",
        "snapshot",
        "restore",
        &fixture.path(source).display().to_string(),
        &format!("--data-dir={}", member.data_dir.display()),
        "--bump-revision=0",
        "--name=m1",
        "--initial-cluster=m1=http://127.3.90.1:2380",
        "--initial-advertise-peer-urls=http://127.3.90.1:2380",
    ]);
    start(&mut member);
    fixture.replay("restored.json", &member);
}

#[test]
fn continuous_backup_format_1_restores_whole() {
    restores_whole("9d62c21", "backup");
}

#[test]
fn continuous_backup_format_2_restores_whole() {
    restores_whole("07511a45", "backup");
    restores_whole("0ecce281", "backup");
    restores_whole("21e25368", "backup");
    restores_whole("1b4d005d", "backup");
}

#[test]
fn a_released_snapshot_restores_whole() {
    restores_whole("9d62c21", "snapshot.db");
    restores_whole("07511a45", "snapshot.db");
    restores_whole("0ecce281", "snapshot.db");
    restores_whole("21e25368", "snapshot.db");
    restores_whole("1b4d005d", "snapshot.db");
}
