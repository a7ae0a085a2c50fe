//! Origins, the search for a time, and reverts.

use super::*;
use crate::types::audit::{Author, Identity, Origin};

fn origin(time_ms: u64, user: &str) -> Origin {
    let identity = Identity { user: user.into(), host: "10.0.0.7".into(), ..Identity::default() };
    Origin { time_ms, author: Author::new(&identity, 4_000) }
}

impl Fixture {
    fn put_by(&mut self, origin: &Origin) {
        self.index += 1;
        let at = ApplyContext { index: LogIndex(self.index), term: Term(1) };
        self.keyspace.apply_at_once(None, Some(origin), &put("k", "v"), &at, None).unwrap();
    }

    fn origins(&self, revisions: impl IntoIterator<Item = i64>) -> Vec<Origin> {
        let found = self.keyspace.view().audit().origins(&Vec::from_iter(revisions)).unwrap();
        found.into_iter().map(|it| it.origin).collect()
    }

    fn revision_at(&self, time_ms: u64) -> RevisionAt {
        let mut search = self.keyspace.view().search_time(time_ms);
        std::iter::repeat_with(|| search.advance(1).unwrap()).flatten().next().unwrap()
    }

    fn plan(&self, revert: &Revert) -> RevertPage {
        let mut planner = self.keyspace.view().plan_revert(revert.clone()).unwrap();
        std::iter::repeat_with(|| planner.advance(2).unwrap()).flatten().next().unwrap()
    }

    fn contents(&self) -> Vec<String> {
        let text =
            |kv: &KeyValue| String::from_utf8([&kv.key, &b"="[..], &kv.value].concat()).unwrap();
        self.range(all()).kvs.iter().map(text).collect()
    }
}

fn revert(before: i64, after: i64) -> Revert {
    let [before, after] = [before, after].map(PastState::Revision);
    Revert { range: all().range, before, after, overwrite_until: 0, drops_leases: false }
}

fn actions(page: &RevertPage) -> Vec<RevertAction> {
    page.keys.iter().map(|(_, action)| *action).collect()
}

#[test]
fn origins_survive_a_restart_and_go_with_their_compaction() {
    let mut fixture = Fixture::new();
    let written =
        Vec::from_iter((0..3_000).map(|n| origin(5_000 + n, ["a", "b", "c"][n as usize % 3])));
    written.iter().for_each(|origin| fixture.put_by(origin));

    fixture.reopen();
    assert_eq!(fixture.origins(1..=3_002), written);

    fixture.compact(3_000).unwrap();
    fixture.compact_fully();
    assert_eq!(fixture.origins(2..1_000), []);
    assert_eq!(fixture.origins(2_000..=3_001), written[1_998..]);
}

#[test]
fn origins_do_not_change_the_hash() {
    let (mut with, mut without) = (Fixture::new(), Fixture::new());
    with.put_by(&origin(7, "a"));
    without.put("k", "v");
    assert_eq!(
        with.keyspace.view().hash_kv(0).unwrap(),
        without.keyspace.view().hash_kv(0).unwrap()
    );
}

#[test]
fn time_goes_back_only_when_a_wrong_clock_is_corrected() {
    let mut fixture = Fixture::new();
    for time_ms in [100_000, 99_000, 9_000_000, 101_000] {
        fixture.put_by(&origin(time_ms, "a"));
    }

    let times = Vec::from_iter(fixture.origins(2..=5).iter().map(|it| it.time_ms));
    assert_eq!(times, [100_000, 100_000, 9_000_000, 101_000]);
    let found = [99_999, 100_000, 101_000].map(|time_ms| fixture.revision_at(time_ms));
    assert_eq!(found, [1, 3, 5].map(RevisionAt::Known));
}

#[test]
fn a_time_before_the_first_origin_is_unknown() {
    let mut fixture = Fixture::new();
    fixture.put("k", "old");
    fixture.put_by(&origin(50, "a"));
    assert_eq!(fixture.revision_at(49), RevisionAt::Unknown { revision: 2 });
}

#[test]
fn a_revert_takes_back_only_its_revisions_and_can_be_repeated() {
    use RevertAction::*;
    let mut fixture = Fixture::new();
    ["a", "b", "d", "e"].iter().for_each(|key| drop(fixture.put(key, "good")));
    fixture.delete("a");
    ["b", "c", "d"].iter().for_each(|key| drop(fixture.put(key, "bad")));
    ["d", "e"].iter().for_each(|key| drop(fixture.put(key, "later")));

    let page = fixture.plan(&revert(5, 9));
    assert_eq!(actions(&page), [Restore, Reset, Delete, Conflict]);
    fixture.txn(page.txn);
    assert_eq!(fixture.contents(), ["a=good", "b=good", "d=later", "e=later"]);

    let forced = Revert { overwrite_until: 12, ..revert(5, 9) };
    assert_eq!(actions(&fixture.plan(&forced)), [Done, Done, Done, Reset]);

    fixture.delete("a");
    fixture.put("d", "unseen");
    assert_eq!(actions(&fixture.plan(&forced)), [Conflict, Done, Done, Conflict]);
}

#[test]
fn a_planned_page_leaves_a_key_that_was_created_and_deleted_meanwhile() {
    for is_compacted in [false, true] {
        let mut fixture = Fixture::new();
        fixture.put("a", "good");
        fixture.delete("a");
        let page = fixture.plan(&revert(2, 3));

        fixture.put("a", "later");
        fixture.delete("a");
        fixture.put("b", "other");
        if is_compacted {
            fixture.compact(6).unwrap();
            fixture.compact_fully();
        }

        fixture.txn(page.txn);
        assert_eq!(fixture.contents(), ["b=other"]);
    }
}

#[test]
fn a_key_whose_lease_has_ended_returns_only_on_request() {
    let mut fixture = Fixture::new();
    fixture.grant(7).unwrap();
    fixture.ok(Command::Put(PutRequest {
        key: "a".into(),
        lease: LeaseId(7),
        ..Default::default()
    }));
    fixture.ok(Command::LeaseRevoke { ids: vec![LeaseId(7)], leader: None });
    assert_eq!(actions(&fixture.plan(&revert(2, 3))), [RevertAction::LeaseEnded]);

    let page = fixture.plan(&Revert { drops_leases: true, ..revert(2, 3) });
    fixture.txn(page.txn);
    assert_eq!(fixture.get("a").unwrap().lease, LeaseId::NONE);
}
