use super::*;

const GROUP: GroupId = GroupId(2);
const GIB: u64 = 1 << 30;

fn store(file_gib: u64, in_use_gib: u64) -> Facts {
    let mut facts = Facts::for_tests();
    facts.sizes.file_bytes = file_gib * GIB;
    facts.sizes.in_use_bytes = in_use_gib * GIB;
    facts
}

fn after(finished: u64) -> Checkpointing {
    Checkpointing { finished, ..Checkpointing::default() }
}

/// Returns a defragmentation that is about to move its first pages.
fn moving(facts: &Facts) -> Defragmentation {
    let mut it = Defragmentation::default();
    it.begin(facts, true, Targets::new());
    assert_eq!(it.advance(facts, after(0)), Decision::Checkpoint);
    assert_eq!(it.advance(facts, after(1)), Decision::Checkpoint);
    assert_eq!(it.advance(facts, after(2)), Decision::Pack(17 * GIB));
    it
}

#[test]
fn it_waits_for_the_compactions_that_were_pending() {
    let (facts, mut it) = (store(64, 16), Defragmentation::default());
    it.begin(&facts, true, Targets::from([(GROUP, 9)]));

    assert!(!it.has_step(&facts, after(0), |_, target| 8 >= target));
    assert!(it.has_step(&facts, after(0), |_, target| 9 >= target));
}

#[test]
fn a_group_is_moved_in_steps_that_continue_each_other() {
    let facts = store(64, 16);
    let mut it = moving(&facts);
    assert_eq!(it.begin_relocation(&facts, GROUP).from, Position::default());
    assert!(!it.has_step(&facts, after(2), |_, _| true));

    it.end_relocation(GROUP, Some((1, b"k".into())));
    assert_eq!(it.begin_relocation(&facts, GROUP).from, (1, b"k".into()));
    it.end_relocation(GROUP, None);
    assert_eq!(it.next_group(), Some(GroupId(3)));
}

#[test]
fn it_ends_once_a_pass_gains_nothing_and_begins_again_only_after_growth() {
    let facts = store(64, 16);
    let mut it = moving(&facts);
    assert_eq!(it.advance(&facts, after(2)), Decision::MoveClusterState(17 * GIB));
    assert!(matches!(
        it.advance(&facts, after(4)),
        Decision::End(Defragmented { asked: true, .. })
    ));

    assert!(!it.is_worth_beginning(&store(80, 16)));
    assert!(it.is_worth_beginning(&store(81, 16)));
}

#[test]
fn a_full_disk_ends_it_but_overrides_a_deferral() {
    let mut facts = store(64, 16);
    let mut it = moving(&facts);
    facts.is_checkpoint_postponed = true;
    assert!(matches!(it.advance(&facts, after(2)), Decision::End(_)));

    facts.is_checkpoint_postponed = false;
    it.defer(&facts, true);
    assert!(!it.is_worth_beginning(&facts));
    facts.is_short_of_space = true;
    it.defer(&facts, true);
    assert!(it.is_worth_beginning(&facts));
}

#[test]
fn only_its_own_dirty_pages_make_it_wait_for_a_wanted_checkpoint() {
    let facts = store(64, 16);
    let it = moving(&facts);
    let wanted = |moved_bytes| Checkpointing { is_wanted: true, moved_bytes, ..after(2) };

    assert!(it.has_step(&facts, wanted(0), |_, _| true));
    assert!(!it.has_step(&facts, wanted(facts.background_bytes_max()), |_, _| true));
}
