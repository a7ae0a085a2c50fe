//! When the applier evicts a group from memory, and how the group comes back.

use super::applier::{
    GROUP, applier_of, apply, checkpoint, compaction, idle_member, next_entry, put, value,
};
use crate::kv::Applier;
use crate::kv::types::auth::AuthCommand;
use crate::kv::types::{Command, Entry, EntryKind, GroupId};
use bytes::Bytes;

/// Runs one eviction round, without readers. Returns whether `GROUP` is evicted afterwards.
fn round(applier: &mut Applier) -> bool {
    // A round is always due at the end of time.
    applier.evict(u64::MAX, |_| true);
    applier.is_evicted(GROUP)
}

/// Checkpoints and evicts `GROUP`.
pub fn evict(applier: &mut Applier) {
    checkpoint(applier);
    assert!(!round(applier), "the group was used since the previous round");
    assert!(round(applier) && !applier.is_evicted(GroupId::ROOT));
}

#[test]
fn an_evicted_group_is_loaded_to_apply_an_entry_or_to_offer_a_snapshot() {
    let (mut cluster, id) = idle_member(|_| {});
    let applier = applier_of(&mut cluster, id);
    apply(applier, put("a", "1"));
    let entries = [next_entry(applier, put("b", "2"))];
    evict(applier);
    assert!(applier.apply(GROUP, &entries).unwrap().is_some());
    assert_eq!(["a", "b"].map(|key| value(applier, key).unwrap()), ["1", "2"]);
    evict(applier);
    let pin = applier.pin(GROUP).unwrap().expect("a snapshot");
    assert_eq!(pin.meta.index, entries[0].index);
}

#[test]
fn unsaved_changes_keep_a_group_loaded_and_get_a_checkpoint_after_twelve_rounds() {
    let (mut cluster, id) = idle_member(|_| {});
    let applier = applier_of(&mut cluster, id);
    for is_empty in [false, true, false] {
        let entry = next_entry(applier, put("a", "1"));
        let empty = Entry { kind: EntryKind::Empty, data: Bytes::new(), ..entry.clone() };
        applier.apply(GROUP, &[if is_empty { empty } else { entry }]).unwrap();
        for _ in 0..=12 {
            assert!(!applier.is_checkpoint_due());
            assert!(!round(applier));
        }
        assert!(applier.is_checkpoint_due());
        checkpoint(applier);
    }
    assert!(round(applier));
}

#[test]
fn a_group_stays_loaded_until_its_compaction_is_finished_and_saved() {
    let (mut cluster, id) = idle_member(|_| {});
    let applier = applier_of(&mut cluster, id);
    (0..3).for_each(|_| _ = apply(applier, put("a", "1")));
    apply(applier, compaction(applier));
    checkpoint(applier);
    assert!(!(0..3).any(|_| round(applier)));
    while applier.compact_step(GROUP, 100).unwrap().0 {}
    assert!(!(0..3).any(|_| round(applier)));
    checkpoint(applier);
    assert!(round(applier));
}

#[test]
fn a_group_with_many_users_stays_loaded() {
    let (mut cluster, id) = idle_member(|_| {});
    let applier = applier_of(&mut cluster, id);
    for n in 0..500 {
        // A bcrypt hash has 60 bytes.
        let (user, password_hash) = (format!("user-{n}"), Some(format!("{n:060}").into()));
        apply(applier, Command::Auth(AuthCommand::UserAdd { user, password_hash }));
    }
    checkpoint(applier);
    assert!(!(0..3).any(|_| round(applier)));
}
