//! Tests of compaction, of watch events read at the compact revision, and of HashKV.

use super::*;

fn records(fixture: &mut Fixture) -> u64 {
    fixture.keyspace.trees().unwrap()[0].1.len()
}

#[test]
fn what_may_be_compacted() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.compact(2), Err(ApiError::FutureRevision));
    assert_eq!(fixture.compact(-1), Err(ApiError::Compacted));
    fixture.compact(0).unwrap();
    assert_eq!(fixture.compact(0), Err(ApiError::Compacted));
    fixture.compact(1).unwrap();
    fixture.put("a", "1");
    fixture.compact(2).unwrap();
    assert_eq!(fixture.compact(2), Err(ApiError::Compacted));
    assert_eq!(fixture.keyspace.view().compact_revision(), 2);
}

#[test]
fn the_example_of_the_module() {
    let mut fixture = Fixture::new();
    for (key, value) in [("a", "1"), ("b", "1"), ("a", "2")] {
        fixture.put(key, value);
    }
    fixture.delete("b");
    fixture.put("c", "1");
    fixture.put("a", "3");
    fixture.compact(6).unwrap();
    assert!(fixture.keyspace.compaction_pending());
    fixture.compact_fully();
    assert_eq!(fixture.keyspace.compacted_revision(), 6);
    let view = fixture.keyspace.trees().unwrap()[0].1.clone();
    let mut cursor = view.cursor();
    cursor.seek_first().unwrap();
    let mut left = Vec::new();
    while let Some((key, _, _)) = cursor.next().unwrap() {
        left.push(key[7]);
    }
    assert_eq!(left, [4, 6, 7]);
}

#[test]
fn a_tombstone_at_the_compact_revision_stays_for_watchers() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("b", "1");
    fixture.delete("a");
    fixture.compact(4).unwrap();
    for _ in 0..2 {
        let feed = fixture.keyspace.view().feed(4, 4, 100, 1000, true, &mut |_| true).unwrap();
        assert_eq!(feed.revisions.len(), 1);
        // The event's previous value is compacted.
        assert_eq!(feed.revisions[0].events[0].prev_kv, None);
        fixture.compact_fully();
    }
    assert_eq!(records(&mut fixture), 2);
    fixture.put("c", "1");
    fixture.compact(5).unwrap();
    fixture.compact_fully();
    assert_eq!(records(&mut fixture), 2);
    assert_eq!(fixture.keys_at(0), ["b", "c"]);
    let early = fixture.keyspace.view().feed(4, 5, 100, 1000, true, &mut |_| true);
    assert!(matches!(early, Err(ReadError::Api(ApiError::Compacted))));
}

#[test]
fn removal_goes_on_after_a_restart_and_under_a_newer_compaction() {
    let mut fixture = Fixture::new();
    for n in 0..20 {
        fixture.put(["a", "b"][n % 2], &n.to_string());
    }
    fixture.delete("a");
    fixture.compact(10).unwrap();
    assert!(fixture.keyspace.compact_step(3).unwrap());
    fixture.reopen();
    assert!(fixture.keyspace.compaction_pending());
    assert!(fixture.keyspace.compact_step(3).unwrap());
    fixture.compact(22).unwrap();
    fixture.compact_fully();
    assert_eq!(records(&mut fixture), 2, "b's newest, and a's tombstone exactly at 22");
    assert_eq!(fixture.keys_at(0), ["b"]);
    fixture.put("b", "x");
    fixture.compact(23).unwrap();
    fixture.compact_fully();
    assert_eq!(records(&mut fixture), 1);
    assert_eq!(
        fixture.keyspace.latest_version(&"a".into()).unwrap().map(|latest| latest.revision),
        None
    );
    assert!(!fixture.keyspace.compact_step(1).unwrap());
}

#[test]
fn a_key_put_again_over_a_compacted_tombstone() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.delete("a");
    fixture.put("b", "1");
    fixture.compact(4).unwrap();
    // The tombstone has not been physically removed yet, which must make no difference.
    fixture.put("a", "2");
    assert_eq!(fixture.get("a"), Some(kv("a", "2", 5, 5, 1)));
    assert_eq!(fixture.get_at("a", 4), None);
    fixture.compact_fully();
    assert_eq!(fixture.get("a"), Some(kv("a", "2", 5, 5, 1)));
    assert_eq!(fixture.get_at("a", 4), None);
    assert_eq!(records(&mut fixture), 2);
}

#[test]
fn hash_kv_is_etcds() {
    let mut fixture = Fixture::new();
    assert_eq!(
        fixture.keyspace.view().hash_kv(0).unwrap(),
        HashKv { hash: 1_084_519_789, compact_revision: -1, hash_revision: 1 }
    );
    fixture.put("foo", "bar");
    fixture.put("foo", "bar2");
    let view = fixture.keyspace.view();
    assert_eq!(
        view.hash_kv(0).unwrap(),
        HashKv { hash: 3_581_052_765, compact_revision: -1, hash_revision: 3 }
    );
    assert_eq!(view.hash_kv(1).unwrap().hash, 1_084_519_789);
    let nothing = view.hash_kv(-3).unwrap();
    assert_eq!((nothing.hash, nothing.hash_revision), (1_084_519_789, -3));
    assert!(matches!(view.hash_kv(4), Err(ReadError::Api(ApiError::FutureRevision))));
    fixture.compact(3).unwrap();
    assert!(matches!(fixture.keyspace.view().hash_kv(2), Err(ReadError::Api(ApiError::Compacted))));
    assert_eq!(fixture.keyspace.view().hash_kv(3).unwrap().compact_revision, 3);
}

/// The expected hashes come from etcd 3.5.30 after `etcdutl snapshot restore --bump-revision 1000
/// --mark-compacted`, before and after one more put.
#[test]
fn hash_kv_is_etcds_where_a_restore_has_skipped_revisions() {
    let mut fixture = Fixture::new();
    for n in 1..10 {
        fixture.put(&format!("k{}", n % 4), &format!("v{n}"));
    }
    fixture.delete("k2");
    fixture.keyspace.skip_revisions(1000).unwrap();
    fixture.compact_fully();
    assert_eq!(fixture.keyspace.view().hash_kv(0).unwrap().hash, 2_851_460_268);
    assert_eq!(
        fixture.keys_at(0),
        ["k0", "k1", "k3"],
        "the marker version is invisible to clients"
    );
    assert_eq!(fixture.keyspace.view().live_keys(), 3);
    fixture.put("x", "y");
    assert_eq!(fixture.keyspace.view().hash_kv(0).unwrap().hash, 2_392_559_016);
    // `skip_revisions` stored a marker record with an empty key, which survives compaction. A
    // second call replaces that marker, so the number of records stays the same.
    fixture.compact(1012).unwrap();
    fixture.compact_fully();
    assert_eq!(records(&mut fixture), 5);
    fixture.keyspace.skip_revisions(5).unwrap();
    fixture.compact_fully();
    assert_eq!(records(&mut fixture), 5);
}

#[test]
fn hash_kv_does_not_see_the_removal() {
    let mut fixture = Fixture::new();
    for n in 0..30 {
        fixture.put(["a", "b", "c"][n % 3], &"v".repeat(n * 40));
        if n % 7 == 0 {
            fixture.delete("a");
        }
    }
    let newest = fixture.keyspace.revision();
    for compact in [10, 11, 20, newest] {
        fixture.compact(compact).unwrap();
        let before: Vec<_> =
            (compact..=newest).map(|at| fixture.keyspace.view().hash_kv(at).unwrap()).collect();
        loop {
            let now: Vec<_> =
                (compact..=newest).map(|at| fixture.keyspace.view().hash_kv(at).unwrap()).collect();
            assert_eq!(before, now);
            if !fixture.keyspace.compact_step(2).unwrap() {
                break;
            }
        }
    }
}

#[test]
fn a_feed_is_cut_between_revisions() {
    let mut fixture = Fixture::new();
    for _ in 0..5 {
        fixture.txn(then(vec![op_put("a", "1"), op_put("b", "2")]));
    }
    let view = fixture.keyspace.view();
    let feed = view.feed(2, 6, 3, usize::MAX, false, &mut |_| true).unwrap();
    assert_eq!((feed.revisions.len(), feed.next), (2, 4));
    assert!(feed.revisions.iter().all(|part| part.events.len() == 2));
    let feed = view.feed(2, 6, 100, usize::MAX, false, &mut |key| key == b"b").unwrap();
    assert_eq!((feed.revisions.len(), feed.next), (5, 7));
    assert_eq!(view.feed(3, 100, 100, 1 << 20, false, &mut |_| false).unwrap().next, 7);
    assert_eq!(view.feed(9, 100, 100, 1 << 20, false, &mut |_| true).unwrap().next, 9);
}

#[test]
fn watchers_never_see_a_version_that_its_own_compacted_revision_replaced() {
    let mut fixture = Fixture::new();
    fixture.txn(then(vec![op_put("a", "1"), op_put("a", "2")]));
    fixture.compact(2).unwrap();
    for _ in 0..2 {
        let feed = fixture.keyspace.view().feed(2, 2, 100, 1000, true, &mut |_| true).unwrap();
        let seen: Vec<_> = feed.revisions[0].events.iter().map(|it| it.kv.clone()).collect();
        assert_eq!(values(&seen), ["2"]);
        fixture.compact_fully();
    }
}

#[test]
fn removing_every_third_version_frees_space() {
    let (mut fixture, value) = (Fixture::new(), "v".repeat(300));
    // Leaves that stay two thirds full are not merged by the removals themselves.
    for n in 0..1500 {
        fixture.put(&format!("a{n}"), &value);
        fixture.put(&format!("b{n}"), &value);
        fixture.put("overwritten", &value);
    }
    let in_use = |fixture: &mut Fixture| {
        // The pages of the previous checkpoint stay in use, so write several.
        (0..3).for_each(|_| fixture.checkpoint());
        fixture.store.sizes().in_use_bytes
    };
    let before = in_use(&mut fixture);
    fixture.compact(fixture.keyspace.revision()).unwrap();
    while fixture.keyspace.compact_step(1000).unwrap() {}
    let after = in_use(&mut fixture);
    assert!(after < before * 85 / 100, "{after} of {before} bytes");
}
