//! Tests that a keyspace which follows a source equals it, and that late or repeated steps do no harm.

use super::import::{assert_same, random_history, versions};
use super::*;
use crate::types::Revision;
use crate::types::load::Version;
use crate::types::migration::{Access, Copying, Guard, MigrationCommand, Step};
use quorate_raft::types::prng::Prng;

fn step(step: Step) -> Command {
    Command::Migration(Box::new(MigrationCommand { id: 7, step }))
}

fn start() -> Command {
    let source = Arc::new(Access { password: "secret".into(), ..Access::default() });
    step(Step::Start { source, source_id: 9, has_all_keyspaces: false })
}

/// Returns a keyspace that has copied `source`, and was reopened during the copy.
fn copy_of(source: &Keyspace) -> Fixture {
    let mut own = Fixture::new();
    own.ok(start());
    let copy = Copying { id: 1, position: Revision::new(1, i64::MAX), revision: source.revision() };
    own.ok(step(Step::BeginCopy { copy, compact_revision: source.compact_revision() }));
    for (number, versions) in versions(source).chunks(7).enumerate() {
        let leases = (1..4).map(|id| (LeaseId(id), 60)).collect();
        let command = step(Step::Versions { copy: 1, versions: versions.to_vec(), leases });
        assert!(own.apply(&command).events.is_empty());
        assert_eq!(own.refused(command), ApiError::Superseded);
        if number == 1 {
            own.reopen();
        }
    }
    own.ok(step(Step::EndCopy { copy: 1, is_snapshot: true }));
    own
}

#[test]
fn a_copy_and_later_revisions_equal_the_source() {
    for seed in 0..10 {
        let mut source = random_history(&mut Prng::new(seed));
        let mut own = copy_of(&source.keyspace);
        let delete = DeleteRangeRequest { range: range("key-0", "key-2"), prev_kv: false };
        for command in
            [put_leased("key-03", "v", 2), put("key-03", "w"), Command::DeleteRange(delete)]
        {
            let theirs = source.apply(&command).events;
            let is_new = |it: &Version| it.revision.main == source.keyspace.revision();
            let versions = versions(&source.keyspace).into_iter().filter(is_new).collect();
            let revisions = step(Step::Revisions { versions, leases: Vec::new() });
            assert_eq!(own.apply(&revisions).events, theirs);
            assert_eq!(own.refused(revisions), ApiError::Superseded);
            assert_eq!(own.refused(command), ApiError::Following);
        }
        own.reopen();
        assert_same(&source.keyspace, &own.keyspace);
    }
}

#[test]
fn only_the_current_switch_finishes_and_only_in_the_state_that_was_compared() {
    let mut own = copy_of(&Fixture::new().keyspace);
    let finish = |switch, revision, user_steps| {
        step(Step::Finish { switch, revision, lease_steps: 0, user_steps })
    };
    let users = |number| step(Step::Users { number, version: 1, rows: Vec::new() });
    own.ok(users(0));
    for command in [Step::Hold { switch: 1 }, Step::Abort { switch: 1 }] {
        own.ok(step(command));
    }
    assert_eq!(own.refused(finish(1, 1, 1)), ApiError::Superseded);
    own.ok(step(Step::Hold { switch: 2 }));
    let late = [Step::Abort { switch: 1 }, Step::Unfenced { switch: 1 }, Step::Stop].map(step);
    for command in late.into_iter().chain([finish(1, 1, 1), finish(2, 2, 1), finish(2, 1, 0)]) {
        assert_eq!(own.refused(command), ApiError::Superseded);
    }
    own.ok(step(Step::UsersChanged));
    assert_eq!(own.refused(finish(2, 1, 2)), ApiError::Superseded);
    own.ok(users(2));
    own.ok(finish(2, 1, 3));

    own.reopen();
    let migration = own.keyspace.view().migration().cloned().unwrap();
    assert_eq!((migration.stage.has_taken_over(), migration.source.password.as_str()), (true, ""));
    for command in [start(), step(Step::Abort { switch: 2 })] {
        assert_eq!(own.refused(command), ApiError::Superseded);
    }
    own.ok(put("own", "write"));
}

#[test]
fn credentials_stay_for_as_long_as_a_fence_needs_them() {
    let diverge = Step::Diverge { reason: "other data".into() };
    let promote = Step::Promote { revision: 1, skip_revisions: 1 };
    for (keeping, erasing) in [
        (vec![Step::Hold { switch: 1 }, diverge, Step::Unfenced { switch: 1 }], Step::Stop),
        (vec![promote.clone()], Step::Guard(Guard::Finished)),
        (
            vec![Step::Guard(Guard::WithoutCredentials), Step::Guard(Guard::WithCredentials)],
            promote,
        ),
    ] {
        let mut own = copy_of(&Fixture::new().keyspace);
        let mut password_after = |next| {
            own.ok(step(next));
            own.reopen();
            own.keyspace.view().migration().unwrap().source.password.clone()
        };
        for next in [Step::Guard(Guard::WithCredentials)].into_iter().chain(keeping) {
            assert_eq!(password_after(next), "secret");
        }
        assert_eq!(password_after(erasing), "");
    }
}

#[test]
fn an_abort_prevents_a_switch_that_is_not_holding_yet() {
    let mut own = copy_of(&Fixture::new().keyspace);
    own.ok(step(Step::Abort { switch: 1 }));
    assert_eq!(own.refused(step(Step::Hold { switch: 1 })), ApiError::Superseded);
    own.ok(step(Step::Hold { switch: 2 }));
}

#[test]
fn a_keyspace_that_was_written_to_gets_no_source() {
    for command in [put("key", "value"), Command::LeaseGrant { id: LeaseId(1), ttl_seconds: 60 }] {
        let mut own = Fixture::new();
        own.ok(command);
        assert_eq!(own.refused(start()), ApiError::Superseded);
    }
}

#[test]
fn a_promotion_does_not_revive_a_lease_that_has_expired() {
    let mut source = Fixture::new();
    (1..4).for_each(|id| drop(source.grant(id)));
    source.ok(put_leased("held", "", 1));
    source.ok(put_leased("expired", "", 2));
    source.ok(Command::LeaseRevoke { ids: vec![LeaseId(2)], leader: None });
    // The copy has the deletion, but still the older list of leases.
    let mut own = copy_of(&source.keyspace);
    own.ok(step(Step::Promote { revision: 4, skip_revisions: 100 }));
    let leases = own.keyspace.view().leases().unwrap();
    assert_eq!(leases.iter().map(|it| it.id).collect::<Vec<_>>(), [LeaseId(1)]);
}

#[test]
fn users_from_before_a_forwarded_change_do_not_count_as_current() {
    let mut own = copy_of(&Fixture::new().keyspace);
    own.ok(step(Step::Hold { switch: 1 }));

    // The driver has read the users, and a client's change overtakes its step.
    own.ok(step(Step::UsersChanged));
    own.apply(&step(Step::Users { number: 0, version: 1, rows: Vec::new() }));

    own.apply(&step(Step::Finish { switch: 1, revision: 1, lease_steps: 0, user_steps: 1 }));
    assert!(own.keyspace.has_source(), "the keyspace has taken over without the change");
}
