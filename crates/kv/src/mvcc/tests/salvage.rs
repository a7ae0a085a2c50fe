//! Tests of rebuilding a keyspace from a damaged store.

use super::*;
use crate::types::StorageError;
use quorate_engine::io::OpenMode;

/// Damages every place in the store file that holds `bytes`.
fn damage(fixture: &Fixture, bytes: &[u8]) {
    let file = fixture.disk.open(Path::new(PATH), OpenMode::ReadWrite).unwrap();
    let mut all = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut all, 0).unwrap();
    let places: Vec<_> = (0..all.len()).filter(|at| all[*at..].starts_with(bytes)).collect();
    assert!(!places.is_empty(), "the file holds the bytes");
    places.into_iter().for_each(|at| file.write_at(&[&[!all[at]]], at as u64).unwrap());
}

#[test]
fn an_intact_version_outweighs_an_outdated_index_entry_whose_version_is_lost() {
    let mut fixture = Fixture::new();
    let (old, new) = ("o".repeat(20_000), "n".repeat(20_000));
    fixture.put("neighbour", "first");
    fixture.put("key", &old);
    // Both overwrites go to the index's buffer. The small value is stored there too, so damaging
    // it destroys the buffer's only page.
    fixture.put("neighbour", "second");
    fixture.put("filler", &"f".repeat(20_000));
    fixture.put("key", &new);
    assert_eq!(fixture.keyspace.by_key.parts()[1].len(), 2);
    fixture.checkpoint();
    damage(&fixture, b"second");
    damage(&fixture, &old.as_bytes()[..19_999]);

    let from = Store::open(fixture.disk.clone(), Path::new(PATH), OPTIONS).unwrap();
    let into = Store::in_memory();
    let (keyspace, losses) = Keyspace::salvage(GroupId::ROOT, &from, &[], &into).unwrap();
    let request = RangeRequest { range: range("key", ""), ..all() };
    assert!(values(&keyspace.view().range(&request).unwrap().kvs) == [new], "{losses:?}");
    assert!(!losses.iter().any(|loss| matches!(loss, Loss::Key(key, _) if key == "key")));
}

/// Returns a checkpointed keyspace in which a deleted key's value shares a leaf with `kept`.
fn with_deleted_key(kept: &str) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.put("deleted", "value");
    fixture.put("kept", kept);
    fixture.put("filler", &"f".repeat(30_000));
    fixture.delete("deleted");
    fixture.put("last", "value");
    fixture.checkpoint();
    fixture
}

fn salvage_with(own: &Fixture, other: &Fixture) -> Result<(Keyspace, Vec<Loss>), StorageError> {
    let open = |it: &Fixture| Store::open(it.disk.clone(), Path::new(PATH), OPTIONS).unwrap();
    Keyspace::salvage(GroupId::ROOT, &open(own), &[&open(other)], &Store::in_memory())
}

#[test]
fn a_less_compacted_replica_supplies_values_but_no_deleted_keys() {
    let kept = "k".repeat(100);
    let (mut own, other) = (with_deleted_key(&kept), with_deleted_key(&kept));
    own.compact(6).unwrap();
    own.compact_fully();
    own.checkpoint();
    damage(&own, kept.as_bytes());
    let (keyspace, losses) = salvage_with(&own, &other).unwrap();
    assert_eq!(losses, [Loss::History(6)]);
    let found = keyspace.view().range(&all()).unwrap().kvs;
    assert!(found.len() == 3 && found[1].value == kept);
}

#[test]
fn replicas_with_different_histories_are_not_combined() {
    let error = salvage_with(&with_deleted_key("one"), &with_deleted_key("another")).unwrap_err();
    assert!(error.to_string().contains("salvage each separately"), "{error}");
}
