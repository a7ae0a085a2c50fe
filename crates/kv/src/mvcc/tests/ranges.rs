//! Tests of range reads.

use super::*;
use crate::types::command::{SortOrder, SortTarget};

/// Returns a keyspace with a=3, b=1, c=2. The create revisions are 2, 3, 4 and the mod revisions 2,
/// 5, 4.
fn three() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.put("a", "3");
    fixture.put("b", "0");
    fixture.put("c", "2");
    fixture.put("b", "1");
    fixture
}

fn sorted(fixture: &Fixture, order: SortOrder, target: SortTarget, limit: i64) -> Vec<String> {
    keys(&fixture.range(RangeRequest { sort_order: order, sort_target: target, limit, ..all() }))
}

#[test]
fn range_ends() {
    let fixture = three();
    let find = |key, end| keys(&fixture.range(RangeRequest { range: range(key, end), ..all() }));
    assert_eq!(find("b", ""), ["b"]);
    assert_eq!(find("a", "c"), ["a", "b"]);
    assert_eq!(find("b", "\0"), ["b", "c"]);
    assert_eq!(find("\0", "\0"), ["a", "b", "c"]);
    assert!(find("b", "b").is_empty() && find("c", "a").is_empty());
}

#[test]
fn revisions() {
    let mut fixture = three();
    assert_eq!(fixture.keys_at(3), ["a", "b"]);
    assert_eq!(values(&fixture.range(RangeRequest { revision: 4, ..all() }).kvs), ["3", "0", "2"]);
    assert_eq!(fixture.keys_at(1), Vec::<String>::new());
    assert_eq!(fixture.keys_at(-9), ["a", "b", "c"]);
    assert_eq!(
        fixture.range_error(RangeRequest { revision: 6, ..all() }),
        ApiError::FutureRevision
    );
    fixture.compact(4).unwrap();
    assert_eq!(fixture.range_error(RangeRequest { revision: 3, ..all() }), ApiError::Compacted);
    assert_eq!(values(&fixture.range(RangeRequest { revision: 4, ..all() }).kvs), ["3", "0", "2"]);
}

#[test]
fn count_ignores_limit_and_filters() {
    let fixture = three();
    let reply = fixture.range(RangeRequest { limit: 1, ..all() });
    assert_eq!((keys(&reply), reply.count, reply.more), (vec!["a".to_string()], 3, true));
    let reply = fixture.range(RangeRequest { limit: 3, ..all() });
    assert_eq!((reply.count, reply.more), (3, false));
    let reply = fixture.range(RangeRequest { limit: 1, count_only: true, ..all() });
    assert_eq!(reply, RangeReply { kvs: vec![], more: false, count: 3 });
    let reply = fixture.range(RangeRequest { min_mod_revision: 4, limit: 1, ..all() });
    assert_eq!((keys(&reply), reply.count, reply.more), (vec!["b".to_string()], 3, true));
    let reply =
        fixture.range(RangeRequest { max_mod_revision: 4, min_create_revision: 3, ..all() });
    assert_eq!((keys(&reply), reply.count, reply.more), (vec!["c".to_string()], 3, false));
    let reply = fixture.range(RangeRequest { max_create_revision: 3, ..all() });
    assert_eq!(keys(&reply), ["a", "b"]);
}

#[test]
fn sorting() {
    let fixture = three();
    use SortOrder::{Ascend, Descend};
    assert_eq!(sorted(&fixture, Ascend, SortTarget::Value, 0), ["b", "c", "a"]);
    assert_eq!(sorted(&fixture, Descend, SortTarget::Mod, 0), ["b", "c", "a"]);
    assert_eq!(sorted(&fixture, Descend, SortTarget::Create, 1), ["c"]);
    assert_eq!(sorted(&fixture, Descend, SortTarget::Version, 1), ["b"]);
    assert_eq!(sorted(&fixture, Descend, SortTarget::Key, 2), ["c", "b"]);
    assert_eq!(sorted(&fixture, Ascend, SortTarget::Key, 2), ["a", "b"]);
    // Without a sort order the limit is applied before sorting, so c is never considered.
    assert_eq!(sorted(&fixture, SortOrder::None, SortTarget::Value, 1), ["b"]);
    assert_eq!(sorted(&fixture, SortOrder::None, SortTarget::Mod, 1), ["a"]);
    assert_eq!(sorted(&fixture, SortOrder::None, SortTarget::Value, 0), ["b", "c", "a"]);
    let past = RangeRequest {
        revision: 4,
        sort_order: Descend,
        limit: 2,
        range: range("a", "c"),
        ..all()
    };
    assert_eq!(keys(&fixture.range(past)), ["b", "a"]);
}

#[test]
fn keys_only_keeps_the_rest() {
    let mut fixture = Fixture::new();
    fixture.grant(3).unwrap();
    fixture.ok(put_leased("a", "1", 3));
    for sort_target in [SortTarget::Key, SortTarget::Value] {
        let reply = fixture.range(RangeRequest { keys_only: true, sort_target, ..all() });
        assert_eq!(reply.kvs, [KeyValue { lease: LeaseId(3), ..kv("a", "", 2, 2, 1) }]);
    }
}

/// Returns a read's totals, and the steps that it takes.
fn totals_and_steps(fixture: &Fixture, request: RangeRequest) -> (Totals, usize) {
    let mut steps = usize::MAX;
    let mut read = fixture.keyspace.view().read(request).unwrap();
    let totals = read.advance(&mut steps, &mut |_| Ok(0)).unwrap().unwrap();
    (totals, usize::MAX - steps)
}

#[test]
fn a_page_at_an_old_revision_does_not_walk_the_rest_of_the_range() {
    let name = |n: i64| format!("k{n:04}");
    // Few changes are undone one by one. After many, a count follows from an earlier page's.
    for changes in [10, 2_000] {
        let mut fixture = Fixture::new();
        (0..2_000).for_each(|n| _ = fixture.put(&name(n), "v"));
        let revision = fixture.keyspace.revision();
        for n in 0..changes {
            fixture.delete(&name(n * 7 % 2_000));
            fixture.put(&name(n * 13 % 3_000), "w");
        }

        // Other members serve two of every three pages.
        for first in (0..1_500).step_by(30) {
            let range = range(&name(first), "\0");
            let page = RangeRequest { range, limit: 10, revision, ..all() };
            let (totals, steps) = totals_and_steps(&fixture, page);
            assert_eq!((totals.count, totals.more), (2_000 - first, true));
            assert!(first == 0 || steps < 400, "{steps} steps after {changes} changes");
        }
    }
}

#[test]
fn deleted_keys_are_not_visited() {
    let mut fixture = Fixture::new();
    (0..2_000).for_each(|n| _ = fixture.put(&format!("k{n:04}"), "v"));
    (0..2_000).filter(|n| *n != 1_000).for_each(|n| _ = fixture.delete(&format!("k{n:04}")));

    for sort_order in [SortOrder::Ascend, SortOrder::Descend] {
        let (totals, steps) = totals_and_steps(&fixture, RangeRequest { sort_order, ..all() });
        assert!(totals.count == 1 && steps < 10, "{totals:?} in {steps} steps");
    }
}

#[test]
fn a_view_does_not_move() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let view = fixture.keyspace.view();
    fixture.put("a", "2");
    fixture.compact(3).unwrap();
    fixture.compact_fully();
    assert_eq!(values(&view.range(&all()).unwrap().kvs), ["1"]);
    assert_eq!(view.revision(), 2);
}

#[test]
fn a_long_history_is_searched_quickly() {
    let mut fixture = Fixture::new();
    for n in 2..2000 {
        fixture.put("hot", &n.to_string());
    }
    for at in [2, 3, 777, 1024, 1998, 1999] {
        assert_eq!(fixture.get_at("hot", at), Some(kv("hot", &at.to_string(), 2, at, at - 1)));
    }
    // Reaching the oldest version from the latest takes a logarithmic number of hops.
    let mut record = fixture.keyspace.latest_version(&"hot".into()).unwrap().unwrap();
    let mut hops = 0;
    while record.revision.main > 2 {
        let next = record.ancestors().take_while(|a| a.main > 2).last();
        let next = next.or_else(|| record.parent()).unwrap();
        record = fixture.keyspace.record_at(next).unwrap().unwrap();
        hops += 1;
    }
    assert!(hops <= 24, "{hops} hops");
}

#[test]
fn a_suspended_read_continues_at_its_revision_until_that_is_compacted() {
    for (sort_order, limit) in [(SortOrder::None, 0), (SortOrder::Descend, 0), (SortOrder::None, 2)]
    {
        let mut fixture = three();
        fixture.put("\0", "first");
        let request = RangeRequest { sort_order, limit, ..all() };
        let expected = fixture.range(request.clone());
        let read = fixture.keyspace.view().read(request).unwrap();
        let suspended = read.suspend().unwrap();
        let found = with_suspensions(read, || {
            ["a", "aa", "c", "d"].iter().for_each(|key| _ = fixture.put(key, "newer"));
            fixture.keyspace.view()
        });
        assert_eq!(found.unwrap(), expected);
        fixture.compact(7).unwrap();
        assert_eq!(suspended.resume(fixture.keyspace.view()).unwrap_err(), ApiError::Compacted);
    }
}
