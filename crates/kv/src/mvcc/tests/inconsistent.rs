//! Trees whose checksums are valid but whose contents contradict each other, as a faulty peer could
//! send in a Raft snapshot. Each must be reported as corruption, without a panic or an endless loop.

use super::*;
use crate::mvcc::key::{attachment_key, revision_key};
use crate::mvcc::record::{NewRecord, Record};
use crate::types::{Revision, StorageError};

/// Returns a keyspace in which the key "a" was put at revisions 2 and 3.
fn fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture
}

fn version_of_a(main: i64, value: Option<&[u8]>) -> Record {
    let (revision, lease) = (Revision::new(main, 0), LeaseId::NONE);
    Record::encode(&NewRecord { revision, create: 2, version: 1, lease, key: b"a", value }, None, 0)
}

fn error_of_deleting_all(mut fixture: Fixture) -> String {
    let range = KeyRange::new("a", "z");
    let delete = Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false });
    let at = ApplyContext { index: LogIndex(fixture.index + 1), term: Term(1) };
    let error = fixture.keyspace.apply(&delete, &at).unwrap_err();
    assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
    error.to_string()
}

#[test]
fn a_tombstone_that_is_marked_live() {
    let mut fixture = fixture();
    fixture.keyspace.by_key.put(b"a", version_of_a(3, None).index_entry(), true, false).unwrap();
    assert!(error_of_deleting_all(fixture).contains("a tombstone"));
}

#[test]
fn a_key_with_a_future_revision() {
    let mut fixture = fixture();
    let entry = version_of_a(9, Some(b"")).index_entry();
    fixture.keyspace.by_key.put(b"a", entry, true, false).unwrap();
    assert!(error_of_deleting_all(fixture).contains("from before revision 4"));
}

#[test]
fn a_lease_that_holds_a_missing_key() {
    let mut fixture = fixture();
    let attachment = attachment_key(LeaseId(1), b"gone");
    fixture.keyspace.lease_keys.put(&attachment, Bytes::new(), true).unwrap();
    assert!(error_of_deleting_all(fixture).contains("a lease that holds a deleted key"));
}

#[test]
fn a_record_under_another_revision() {
    let mut fixture = fixture();
    let (place, raw) =
        (revision_key(Revision::new(3, 0)), version_of_a(2, Some(b"")).raw().clone());
    fixture.keyspace.by_rev.put(&place, raw, true).unwrap();
    fixture.ok(Command::Compact(CompactRequest { revision: 3, physical: false }));
    let error = (0..10).find_map(|_| fixture.keyspace.compact_step(1).err()).unwrap();
    assert!(error.to_string().contains("records in revision order"), "{error}");
}

#[test]
fn a_record_that_is_its_own_ancestor() {
    // Flags, revision 5.1, create revision, version, depth, one ancestor, and the key.
    let record =
        |ancestor_sub: u8| Bytes::from(vec![0, 5, 1, 5, 1, 2, 1, 0, ancestor_sub, 1, b'a']);
    assert_eq!(Record::decode(record(0)).unwrap().parent(), Some(Revision::new(5, 0)));
    assert!(Record::decode(record(1)).is_err());
}

#[test]
fn a_revision_that_would_overflow() {
    let error = fixture().keyspace.skip_revisions(i64::MAX - 1).unwrap_err();
    assert!(error.to_string().contains("revision 3"), "{error}");
}
