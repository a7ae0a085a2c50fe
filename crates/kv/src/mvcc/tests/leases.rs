//! Tests of leases.

use super::*;
use crate::types::reply::LeaseChange;

fn revoke(ids: &[i64], leader_term: Option<u64>) -> Command {
    let ids = ids.iter().copied().map(LeaseId).collect();
    Command::LeaseRevoke { ids, leader: leader_term.map(|term| leader(term, u64::MAX)) }
}

fn leader(term: u64, applied: u64) -> LeaseLeader {
    LeaseLeader { term: Term(term), applied: LogIndex(applied) }
}

fn keys_of(fixture: &Fixture, id: i64) -> Vec<Bytes> {
    fixture.keyspace.view().lease(LeaseId(id), true).unwrap().unwrap().keys
}

#[test]
fn grants() {
    let mut fixture = Fixture::new();
    let applied = fixture.apply(&Command::LeaseGrant { id: LeaseId(-7), ttl_seconds: 5 });
    let granted = LeaseChange::Granted { id: LeaseId(-7), ttl_seconds: 5 };
    assert_eq!(applied.lease_changes, [granted]);
    assert_eq!(fixture.grant(-7), Err(ApiError::LeaseExists));
    let long = Command::LeaseGrant { id: LeaseId(8), ttl_seconds: 9_000_000_001 };
    assert_eq!(fixture.refused(long), ApiError::LeaseTtlTooLarge);
    let none = Command::LeaseGrant { id: LeaseId::NONE, ttl_seconds: 5 };
    assert_eq!(fixture.refused(none), ApiError::LeaseNotFound);
    assert_eq!(fixture.keyspace.view().lease(LeaseId(8), false).unwrap(), None);
}

#[test]
fn attachments_follow_the_key() {
    let mut fixture = Fixture::new();
    fixture.grant(1).unwrap();
    fixture.grant(2).unwrap();
    for key in ["b", "a", "c"] {
        fixture.ok(put_leased(key, "", 1));
    }
    assert_eq!(keys_of(&fixture, 1), ["a", "b", "c"]);
    fixture.ok(put_leased("a", "", 2));
    fixture.put("b", "");
    fixture.delete("c");
    assert!(keys_of(&fixture, 1).is_empty());
    assert_eq!(keys_of(&fixture, 2), ["a"]);
    fixture.reopen();
    assert_eq!(keys_of(&fixture, 2), ["a"]);
}

#[test]
fn revoke_deletes_in_key_order_in_one_revision() {
    let mut fixture = Fixture::new();
    fixture.grant(1).unwrap();
    for key in ["b", "a"] {
        fixture.ok(put_leased(key, "v", 1));
    }
    fixture.put("c", "");
    let applied = fixture.apply(&revoke(&[1], None));
    assert_eq!(applied.revision, 5);
    let changed: Vec<_> =
        applied.events.iter().map(|e| (e.kv.key.clone(), e.kv.mod_revision)).collect();
    assert_eq!(changed, [("a".into(), 5), ("b".into(), 5)]);
    assert_eq!(applied.lease_changes, [LeaseChange::Revoked { id: LeaseId(1) }]);
    assert_eq!(fixture.refused(revoke(&[1], None)), ApiError::LeaseNotFound);
    assert!(fixture.keyspace.view().leases().unwrap().is_empty());
}

#[test]
fn expiry_of_many_makes_a_revision_for_each_with_keys() {
    let mut fixture = Fixture::new();
    for id in 1..=3 {
        fixture.grant(id).unwrap();
    }
    fixture.ok(put_leased("a", "", 3));
    fixture.ok(put_leased("b", "", 1));
    let applied = fixture.apply_in_term(&revoke(&[3, 2, 99, 1], Some(4)), 4);
    assert_eq!(applied.reply, Ok(Reply::LeaseRevoke));
    let changed: Vec<_> =
        applied.events.iter().map(|e| (e.kv.key.clone(), e.kv.mod_revision)).collect();
    assert_eq!(changed, [("a".into(), 4), ("b".into(), 5)]);
    assert_eq!(applied.revision, 5);
    assert_eq!(applied.lease_changes.len(), 3);
}

#[test]
fn a_deposed_leaders_expiry_is_refused() {
    let mut fixture = Fixture::new();
    fixture.grant(1).unwrap();
    let applied = fixture.apply_in_term(&revoke(&[1], Some(4)), 5);
    assert_eq!(applied.reply, Err(ApiError::NotLeader));
    assert!(fixture.keyspace.view().lease(LeaseId(1), false).unwrap().is_some());
}

#[test]
fn a_leader_expires_and_checkpoints_only_grants_it_has_applied() {
    let mut fixture = Fixture::new();
    fixture.grant(1).unwrap();
    fixture.ok(revoke(&[1], None));
    fixture.grant(1).unwrap();
    fixture.reopen();
    let granted = fixture.keyspace.view().leases().unwrap()[0].granted;
    let said = |applied| Some(leader(1, applied));
    let end = |applied| Command::LeaseRevoke { ids: vec![LeaseId(1)], leader: said(applied) };
    let left = |applied| Command::LeaseCheckpoint {
        remaining: vec![(LeaseId(1), 5)],
        leader: said(applied),
    };
    assert!(fixture.apply(&end(granted.0 - 1)).lease_changes.is_empty(), "the first of the two");
    assert!(fixture.apply(&left(granted.0 - 1)).lease_changes.is_empty());
    assert_eq!(fixture.apply(&left(granted.0)).lease_changes.len(), 1);
    // Simulate a restore, which moves the keyspace to a new Raft log. Existing leases then count as
    // granted before the new log's first entry.
    fixture.keyspace.rebase(LogIndex(1), Term(1)).unwrap();
    // After the restore, the grant's index in the old log (`granted`) no longer matters. An expiry
    // takes effect even if the proposing leader's applied index is lower.
    let at = ApplyContext { index: granted.next(), term: Term(1) };
    let applied = fixture.keyspace.apply_for(None, &end(granted.0 - 1), &at).unwrap();
    assert_eq!(applied.lease_changes, [LeaseChange::Revoked { id: LeaseId(1) }]);
}

#[test]
fn checkpoints_set_and_clear_the_remainder() {
    let mut fixture = Fixture::new();
    fixture.grant(1).unwrap();
    let checkpoint = |seconds| Command::LeaseCheckpoint {
        remaining: vec![(LeaseId(1), seconds), (LeaseId(5), 3)],
        leader: None,
    };
    let applied = fixture.apply(&checkpoint(17));
    assert_eq!(applied.lease_changes.len(), 1);
    fixture.reopen();
    let remaining =
        |fixture: &Fixture| fixture.keyspace.view().leases().unwrap()[0].remaining_seconds;
    assert_eq!(remaining(&fixture), 17);
    fixture.ok(checkpoint(0));
    assert_eq!(remaining(&fixture), 0);
    let late = Command::LeaseCheckpoint {
        remaining: vec![(LeaseId(1), 5)],
        leader: Some(leader(4, u64::MAX)),
    };
    assert_eq!(fixture.apply_in_term(&late, 5).reply, Err(ApiError::NotLeader));
    assert_eq!(remaining(&fixture), 0, "a deposed leader's checkpoint is ignored");
}

#[test]
fn a_batch_of_leases_is_refused_exactly_where_a_key_is_out_of_reach() {
    use crate::types::auth::{AuthCommand::*, Caller, Permission, PermissionKind};
    let mut fixture = Fixture::new();
    // Each bit of a lease's ID attaches one key, of which the user may write only "b" and "d".
    let ids = (1..64).chain(-64..0);
    for id in ids.clone() {
        fixture.grant(id).unwrap();
        for (bit, prefix) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
            if id >> bit & 1 == 1 {
                let key = format!("{prefix}{id}").into();
                fixture.ok(Command::Put(PutRequest {
                    key,
                    lease: LeaseId(id),
                    ..Default::default()
                }));
            }
        }
    }
    let mut commands = Vec::new();
    for name in ["root", "user"] {
        commands.push(UserAdd { user: name.into(), password_hash: None });
        commands.push(RoleAdd { role: name.into() });
        commands.push(UserGrantRole { user: name.into(), role: name.into() });
    }
    for range in [KeyRange::new("b", "c"), KeyRange::new("d", "e")] {
        let permission = Permission { kind: PermissionKind::Write, range };
        commands.push(RoleGrantPermission { role: "user".into(), permission });
    }
    for command in commands.into_iter().chain([Enable]) {
        fixture.ok(Command::Auth(command));
    }
    let view = fixture.keyspace.view();
    let caller = Caller { user: "user".into(), auth_revision: view.auth().revision() };
    for stride in [1, 3, 7, 31] {
        let batch = Vec::from_iter(ids.clone().step_by(stride).map(LeaseId));
        let denied = batch.iter().filter(|id| id.0 & 0b10101 != 0);
        assert_eq!(
            view.refused_leases(Some(&caller), crate::auth::Need::Write, &batch).unwrap(),
            Vec::from_iter(denied.map(|id| (*id, ApiError::PermissionDenied)))
        );
    }
}
