//! Tests of revisions, puts, deletes and alarms.

use super::*;
use crate::types::command::{AlarmAction, AlarmKind, AlarmRequest};
use crate::types::reply::EventKind;

#[test]
fn a_new_store_is_at_revision_one() {
    let mut fixture = Fixture::new();
    let view = fixture.keyspace.view();
    assert_eq!((view.revision(), view.compact_revision()), (1, -1));
    let applied = fixture.put("a", "1");
    assert_eq!(applied.revision, 2);
    assert_eq!(fixture.get("a"), Some(kv("a", "1", 2, 2, 1)));
}

#[test]
fn versions_count_within_a_generation() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    assert_eq!(fixture.get("a"), Some(kv("a", "2", 2, 3, 2)));
    fixture.delete("a");
    fixture.put("a", "3");
    assert_eq!(fixture.get("a"), Some(kv("a", "3", 5, 5, 1)));
}

#[test]
fn what_changes_nothing_makes_no_revision() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    assert_eq!(fixture.delete("zz").deleted, 0);
    assert_eq!(fixture.delete_range("b", "a").deleted, 0);
    assert!(fixture.txn(TxnRequest::default()).succeeded);
    fixture.txn(then(vec![op_range("a", "", 0), op_delete("x", "y")]));
    fixture.grant(1).unwrap();
    fixture.ok(Command::LeaseRevoke { ids: vec![LeaseId(1)], leader: None });
    fixture.compact(2).unwrap();
    assert_eq!(fixture.keyspace.revision(), 2);
}

#[test]
fn put_returns_and_keeps_what_it_is_asked_to() {
    let mut fixture = Fixture::new();
    fixture.grant(7).unwrap();
    fixture.ok(put_leased("a", "1", 7));
    let request = PutRequest { prev_kv: true, ..put_request("a", "2") };
    let old = KeyValue { lease: LeaseId(7), ..kv("a", "1", 2, 2, 1) };
    let expected = Reply::Put(PutReply { prev_kv: Some(old) });
    assert_eq!(fixture.ok(Command::Put(request)), expected);
    assert_eq!(fixture.get("a").unwrap().lease, LeaseId::NONE);

    fixture.ok(put_leased("a", "3", 7));
    let request = PutRequest { ignore_lease: true, ..put_request("a", "4") };
    fixture.ok(Command::Put(request));
    let request = PutRequest { ignore_value: true, lease: LeaseId(7), ..put_request("a", "") };
    fixture.ok(Command::Put(request));
    let now = fixture.get("a").unwrap();
    assert_eq!((now.lease, now.value.as_ref(), now.version), (LeaseId(7), &b"4"[..], 5));

    let missing = |ignore_value, ignore_lease| {
        Command::Put(PutRequest { ignore_value, ignore_lease, ..put_request("b", "") })
    };
    assert_eq!(fixture.refused(missing(true, false)), ApiError::KeyNotFound);
    assert_eq!(fixture.refused(missing(false, true)), ApiError::KeyNotFound);
    assert_eq!(fixture.refused(put_leased("b", "", 99)), ApiError::LeaseNotFound);
}

#[test]
fn large_values_come_back_everywhere() {
    let mut fixture = Fixture::new();
    let large = "x".repeat(5000);
    fixture.put("a", &large);
    fixture.put("a", "small");
    let applied = fixture.put("a", &large);
    assert_eq!(values(&[applied.events[0].prev_kv.clone().unwrap()]), ["small"]);
    assert_eq!(values(&[fixture.get("a").unwrap()])[0], large);
    assert_eq!(values(&[fixture.get_at("a", 2).unwrap()])[0], large);
    fixture.keyspace.want_prev_kv(false);
    assert_eq!(fixture.put("a", "2").events[0].prev_kv, None);
    fixture.keyspace.want_prev_kv(true);
    assert_eq!(values(&[fixture.put("a", "3").events[0].prev_kv.clone().unwrap()]), ["2"]);
}

#[test]
fn deletes_are_numbered_in_key_order() {
    let mut fixture = Fixture::new();
    for key in ["c", "a", "b"] {
        fixture.put(key, "v");
    }
    let applied = fixture.apply(&Command::DeleteRange(DeleteRangeRequest {
        range: range("a", "c"),
        prev_kv: false,
    }));
    assert_eq!(applied.revision, 5);
    assert_eq!(
        applied.reply,
        Ok(Reply::DeleteRange(DeleteRangeReply { deleted: 2, prev_kvs: vec![] }))
    );
    let event = |key: &str, create| Event {
        kind: EventKind::Delete,
        kv: KeyValue { mod_revision: 5, ..kv(key, "", 0, 5, 0) },
        prev_kv: Some(kv(key, "v", create, create, 1)),
    };
    assert_eq!(applied.events, [event("a", 3), event("b", 4)]);
    let reply = fixture.delete_range("a", "\0");
    assert_eq!((reply.deleted, values(&reply.prev_kvs)), (1, vec!["v".to_string()]));
}

fn alarm(action: AlarmAction, kind: AlarmKind) -> Command {
    Command::Alarm(AlarmRequest { action, member: NodeId(5), kind: Some(kind) })
}

#[test]
fn no_space_refuses_what_adds() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.grant(1).unwrap();
    let applied = fixture.apply(&alarm(AlarmAction::Activate, AlarmKind::NoSpace));
    assert!(applied.alarm_changed);
    assert_eq!(applied.reply, Ok(Reply::Alarm(vec![(NodeId(5), AlarmKind::NoSpace)])));
    let again = fixture.apply(&alarm(AlarmAction::Activate, AlarmKind::NoSpace));
    assert!(!again.alarm_changed);
    assert_eq!(again.reply, applied.reply);
    fixture.reopen();
    assert_eq!(fixture.refused(put("b", "1")), ApiError::NoSpace);
    assert_eq!(fixture.grant(2), Err(ApiError::NoSpace));
    // NOSPACE rejects a txn even if its only put is in the branch that is not taken.
    let txn = TxnRequest { compare: vec![], success: vec![], failure: vec![op_put("a", "")] };
    assert_eq!(fixture.refused(Command::Txn(txn)), ApiError::NoSpace);
    fixture.txn(then(vec![op_delete("x", "")]));
    assert_eq!(fixture.delete("a").deleted, 1);
    fixture.ok(Command::LeaseRevoke { ids: vec![LeaseId(1)], leader: None });
    fixture.compact(3).unwrap();
    assert!(fixture.apply(&alarm(AlarmAction::Deactivate, AlarmKind::NoSpace)).alarm_changed);
    assert_eq!(
        fixture.ok(alarm(AlarmAction::Deactivate, AlarmKind::NoSpace)),
        Reply::Alarm(vec![])
    );
    fixture.put("b", "1");
}

#[test]
fn corrupt_refuses_every_write() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.grant(1).unwrap();
    fixture.ok(alarm(AlarmAction::Activate, AlarmKind::Corrupt));
    fixture.ok(alarm(AlarmAction::Activate, AlarmKind::NoSpace));
    let delete = DeleteRangeRequest { range: range("a", ""), prev_kv: false };
    for command in [
        put("a", "2"),
        Command::DeleteRange(delete),
        Command::Txn(then(vec![op_delete("a", "")])),
        Command::Compact(CompactRequest { revision: 2, physical: false }),
        Command::LeaseGrant { id: LeaseId(2), ttl_seconds: 5 },
        Command::LeaseRevoke { ids: vec![LeaseId(1)], leader: None },
    ] {
        assert_eq!(fixture.refused(command), ApiError::Corrupt);
    }
    assert_eq!(fixture.keys_at(0), ["a"]);
    assert_eq!(fixture.keyspace.view().alarms(Some(AlarmKind::Corrupt)).len(), 1);
    assert_eq!(fixture.keyspace.view().alarms(None).len(), 2);
}

#[test]
fn the_state_hash_remembers() {
    let mut fixture = Fixture::new();
    let mut hashes = Vec::new();
    for n in 0..300 {
        fixture.put("a", &n.to_string());
        hashes.push(fixture.keyspace.state_hash());
    }
    fixture.reopen();
    assert_eq!(fixture.keyspace.state_hash(), *hashes.last().unwrap());
    assert_eq!(fixture.keyspace.state_hash_at(LogIndex(290)), Some(hashes[289]));
    assert_eq!(fixture.keyspace.state_hash_at(LogIndex(64)), Some(hashes[63]));
    assert_eq!(fixture.keyspace.state_hash_at(LogIndex(65)), None);
    // A different value or a different reply changes the hash.
    let mut other = Fixture::new();
    other.put("a", "x");
    assert_ne!(other.keyspace.state_hash(), hashes[0]);
    let (mut a, mut b) = (Fixture::new(), Fixture::new());
    a.refused(put_leased("a", "", 1));
    b.ok(Command::LeaseCheckpoint { remaining: vec![], leader: None });
    assert_ne!(a.keyspace.state_hash(), b.keyspace.state_hash());
}

#[test]
fn an_entry_is_applied_once() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let again = ApplyContext { index: LogIndex(fixture.index), term: Term(1) };
    let error = fixture.keyspace.apply(&Command::Put(PutRequest::default()), &again).unwrap_err();
    assert!(error.to_string().contains("entry 1 already applied"), "{error}");
}

#[test]
fn installing_a_snapshot_discards_all_tokens() {
    use crate::KvExtension;
    use crate::types::auth::TokenChange;
    use quorate_engine::extension::ApplyHooks;

    let fixture = Fixture::new();
    let changes = |is_snapshot| {
        KvExtension::describe(&fixture.keyspace, LogIndex(1), Path::new(PATH), is_snapshot)
    };
    assert_eq!(changes(true).unwrap().tokens, [TokenChange::AllGone]);
    assert!(changes(false).unwrap().tokens.is_empty());
}
