//! Tests of compressed values, and of the conversion of old ones.

use super::*;
use crate::types::command::{Compare, CompareResult, CompareTarget, SortOrder, SortTarget};

fn text(round: usize, key: usize) -> String {
    format!("value {round} of key {key}; ").repeat(20 + 40 * (key % 4))
}

fn write(fixture: &mut Fixture, rounds: std::ops::Range<usize>) {
    for round in rounds {
        for key in 0..60 {
            fixture.put(&format!("k{key:02}"), &text(round, key));
        }
        fixture.delete(&format!("k{round:02}"));
    }
}

pub(super) fn stored(fixture: &Fixture) -> Vec<Bytes> {
    let mut cursor = fixture.keyspace.by_rev.view().cursor();
    cursor.seek_first().unwrap();
    std::iter::from_fn(|| cursor.next().unwrap()).map(|(_, value, _)| value).collect()
}

fn assert_same_answers(a: &mut Fixture, b: &mut Fixture) {
    let by_value =
        RangeRequest { sort_target: SortTarget::Value, sort_order: SortOrder::Descend, ..all() };
    for request in [all(), RangeRequest { revision: 50, ..all() }, by_value] {
        assert_eq!(a.range(request.clone()), b.range(request));
    }
    let history = |fixture: &Fixture| {
        let view = fixture.keyspace.view();
        let (mut read, mut key, mut rows) = (view.read_history().unwrap(), Vec::new(), Vec::new());
        while let Some(value) = read.next(&mut key).unwrap() {
            value.put(&mut rows).unwrap();
        }
        let feed = view.feed(0, i64::MAX, usize::MAX, usize::MAX, true, &mut |_| true).unwrap();
        (rows, feed, view.hash_kv(0).unwrap(), fixture.keyspace.state_hash())
    };
    assert!(history(a) == history(b));
    let target = CompareTarget::Value(a.get("k33").unwrap().value);
    let compare = vec![Compare { range: range("k33", ""), result: CompareResult::Equal, target }];
    let keep = PutRequest { ignore_value: true, prev_kv: true, ..put_request("k33", "") };
    let txn = Command::Txn(TxnRequest { compare, ..then(vec![RequestOp::Put(keep)]) });
    let applied = a.apply(&txn);
    assert_eq!(applied.events.len(), 1);
    assert_eq!(applied, b.apply(&txn));
}

#[test]
fn compression_saves_space_and_changes_no_answer() {
    let (mut plain, mut compressed) = (Fixture::new(), Fixture::new());
    compressed.keyspace.enable_compression();
    write(&mut plain, 0..4);
    write(&mut compressed, 0..4);
    compressed.reopen();
    assert!(compressed.keyspace.bytes() * 4 < plain.keyspace.bytes());
    assert_same_answers(&mut plain, &mut compressed);
}

#[test]
fn values_of_both_codecs_stay_side_by_side() {
    let (mut plain, mut mixed) = (Fixture::new(), Fixture::new());
    mixed.keyspace.count_saved_bytes();
    write(&mut plain, 0..4);
    write(&mut mixed, 0..2);
    let old = stored(&mixed);

    mixed.keyspace.allow_codec(Codec::Lz4);
    write(&mut mixed, 2..4);
    mixed.reopen();
    assert_eq!(mixed.keyspace.codec(), Codec::Lz4);
    assert!(stored(&mixed).starts_with(&old));
    assert_same_answers(&mut plain, &mut mixed);
}

#[test]
fn a_conversion_survives_restarts_and_ends_with_the_same_records() {
    let [mut plain, mut compressed, mut converted] = [(); 3].map(|()| Fixture::new());
    compressed.keyspace.enable_compression();
    [&mut plain, &mut compressed, &mut converted].into_iter().for_each(|it| write(it, 0..3));
    converted.reopen();
    assert!(!converted.keyspace.is_compressed());
    converted.keyspace.enable_compression();
    converted.keyspace.convert_step(70).unwrap();
    converted.reopen();
    assert!(converted.keyspace.is_converting());
    [&mut plain, &mut compressed, &mut converted].into_iter().for_each(|it| write(it, 3..4));
    assert_eq!(converted.range(all()), plain.range(all()));
    while converted.keyspace.is_converting() {
        converted.keyspace.convert_step(9).unwrap();
    }
    converted.reopen();
    assert!(stored(&converted) == stored(&compressed));
    assert!(converted.keyspace.bytes() <= compressed.keyspace.bytes() * 3 / 2);
    assert_same_answers(&mut plain, &mut converted);
}

#[test]
fn a_conversion_step_is_bounded_by_bytes_as_well_as_by_records() {
    let steps = |value_bytes: usize| {
        let mut fixture = Fixture::new();
        (0..40).for_each(|key| _ = fixture.put(&format!("k{key:02}"), &"v".repeat(value_bytes)));
        fixture.keyspace.enable_compression();
        (1..).find(|_| {
            fixture.keyspace.convert_step(20).unwrap();
            !fixture.keyspace.is_converting()
        })
    };
    // A record costs one unit, and one more for each KiB.
    assert_eq!([100, 4 << 10, 19 << 10].map(steps), [Some(2), Some(10), Some(40)]);
}

#[test]
fn saved_bytes_are_counted_in_old_data_under_writes_restarts_and_compactions() {
    let mut fixture = Fixture::new();
    write(&mut fixture, 0..1);
    fixture.keyspace.enable_compression();
    write(&mut fixture, 1..3);
    assert_eq!(fixture.keyspace.view().uncompressed_bytes(), fixture.keyspace.bytes());
    fixture.keyspace.count_saved_bytes();
    fixture.keyspace.convert_step(70).unwrap();
    write(&mut fixture, 3..4);
    let revision = fixture.keyspace.revision() - 10;
    fixture.ok(Command::Compact(CompactRequest { revision, physical: false }));
    while fixture.keyspace.compact_step(40).unwrap() || fixture.keyspace.is_converting() {
        fixture.keyspace.convert_step(9).unwrap();
        fixture.checkpoint();
        let (counted, found) = fixture.keyspace.recount_saved_bytes().unwrap();
        assert_eq!(counted, found);
    }
    let before = fixture.keyspace.view().uncompressed_bytes();
    fixture.put("large", &"v".repeat(1_000_000));
    fixture.reopen();
    assert!(!fixture.keyspace.is_converting());
    assert!(fixture.keyspace.view().uncompressed_bytes().abs_diff(before + 1_000_000) < 20_000);
}

#[test]
fn saved_bytes_survive_a_restart_in_the_middle_of_a_compaction_round() {
    let mut fixture = Fixture::new();
    fixture.keyspace.count_saved_bytes();
    (0..20).for_each(|_| drop(fixture.put("key", &"v".repeat(2_000))));
    fixture.compact(fixture.keyspace.revision()).unwrap();
    fixture.checkpoint();
    while fixture.keyspace.versions() > 15 {
        assert!(fixture.keyspace.compact_step(2).unwrap());
    }
    fixture.reopen();
    let (counted, found) = fixture.keyspace.recount_saved_bytes().unwrap();
    assert!(found > 0 && counted == found, "{counted} counted, {found} found");
}
