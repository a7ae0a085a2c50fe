//! Tests of commands that are applied in steps.

use super::*;
use crate::mvcc::watch::{CreateRequest, Hub, StreamId, WatchOut};
use crate::types::command::{Compare, CompareResult, CompareTarget};
use crate::types::load::{LoadChunk, Version};
use crate::types::reply::ReplyOp;

fn filled() -> Fixture {
    let mut fixture = Fixture::new();
    (1..=3).for_each(|lease| _ = fixture.grant(lease).unwrap());
    for key in 0..40 {
        fixture.ok(put_leased(&format!("k{key:02}"), &"v".repeat(key * 3), key as i64 % 3));
    }
    fixture.delete("k07");
    fixture
}

fn in_steps(
    fixture: &mut Fixture,
    command: &Command,
    budget: usize,
) -> (Applied, Option<KeyRange>, usize) {
    fixture.index += 1;
    let at = ApplyContext { index: LogIndex(fixture.index), term: Term(1) };
    for steps in 1.. {
        let done = fixture.keyspace.apply_step(None, None, command, &at, budget).unwrap();
        if let Some((mut applied, unreported)) = done {
            if let Ok(reply) = &mut applied.reply {
                complete(reply, std::mem::take(&mut applied.late)).unwrap();
            }
            return (applied, unreported, steps);
        }
        fixture.keyspace.all_trees().into_iter().for_each(|tree| _ = tree.spill().unwrap());
    }
    unreachable!()
}

fn delete(key: &str, end: &str) -> Command {
    Command::DeleteRange(DeleteRangeRequest { range: range(key, end), prev_kv: true })
}

fn revoke(ids: &[i64]) -> Command {
    Command::LeaseRevoke { ids: ids.iter().copied().map(LeaseId).collect(), leader: None }
}

#[test]
fn steps_give_the_same_outcome_as_a_single_call() {
    let nested = then(vec![op_delete("k10", "k20"), op_range("k", "l", 0), op_delete("k33", "")]);
    let txn = then(vec![
        op_put("a", "1"),
        op_delete("k00", "k05"),
        RequestOp::Txn(nested),
        RequestOp::Txn(then(vec![])),
        op_delete("k15", "\0"),
        op_put("b", "2"),
    ]);
    for command in [delete("k", "l"), delete("k05", "\0"), revoke(&[2, 3, 1]), Command::Txn(txn)] {
        let mut whole = filled();
        assert!(whole.keyspace.is_large(&command, 20).unwrap());
        assert!(!whole.keyspace.is_large(&command, 60).unwrap());
        let expected = whole.apply(&command);
        for budget in [1, 2, 5, 13] {
            let mut fixture = filled();
            fixture.keyspace.set_buffer_bytes(u64::MAX);
            let (applied, unreported, steps) = in_steps(&mut fixture, &command, budget);
            assert!(steps * budget >= expected.events.len() - 3 && steps > 1);
            assert_eq!((&applied, unreported), (&expected, None));
            fixture.reopen();
            assert_eq!(fixture.keyspace.state_hash(), whole.keyspace.state_hash());
            assert_eq!(fixture.range(all()), whole.range(all()));
        }
    }
}

#[test]
fn a_watcher_that_arrives_between_steps_is_not_promised_previous_values() {
    let mut fixture = filled();
    let at = ApplyContext { index: LogIndex(fixture.index + 1), term: Term(1) };
    fixture.keyspace.want_prev_kv(false);
    let applied = loop {
        match fixture.keyspace.apply_step(None, None, &delete("k", "l"), &at, 5).unwrap() {
            Some((applied, _)) => break applied,
            None => fixture.keyspace.want_prev_kv(true),
        }
    };
    assert!(applied.events.iter().all(|event| event.prev_kv.is_none()));
    assert!(!fixture.keyspace.wants_prev_kv());
}

#[test]
fn a_refused_revocation_deletes_nothing() {
    let mut fixture = filled();
    let (applied, ..) = in_steps(&mut fixture, &revoke(&[1, 9]), 2);
    assert_eq!(applied.reply, Err(ApiError::LeaseNotFound));
    assert_eq!(fixture.keyspace.view().live_keys(), 39);
}

#[test]
fn too_many_events_are_left_to_the_watchers_of_those_keys() {
    let mut fixture = filled();
    let (mut hub, stream) = (Hub::new(fixture.keyspace.revision(), 1000), StreamId(1));
    hub.open_stream(stream);
    let watched = [("k", "k10"), ("k20", ""), ("a", "\0"), ("k29", "l"), ("k", "k11"), ("k30", "")];
    for (key, end) in watched {
        hub.create(stream, CreateRequest { range: range(key, end), ..CreateRequest::default() });
    }
    fixture.keyspace.set_buffer_bytes(500);
    let (applied, unreported, _) = in_steps(&mut fixture, &delete("k1", "k3"), 4);
    assert_eq!((applied.events.len(), &unreported), (0, &Some(range("k10", "k29\0"))));
    hub.skip_changes(applied.revision, unreported.as_ref());
    assert_eq!(hub.counts().unsynced, 4);
    while hub.catch_up(&fixture.keyspace.view(), 100).unwrap() {}
    assert_eq!(hub.counts().pending_events, 1 + 20 + 1 + 1);
}

fn with_large_values() -> Fixture {
    let mut fixture = Fixture::new();
    (0..10).for_each(|key| _ = fixture.put(&format!("k{key}"), &key.to_string().repeat(150_000)));
    fixture
}

fn rewrite() -> TxnRequest {
    let put = |key| PutRequest {
        ignore_value: true,
        prev_kv: true,
        ..put_request(&format!("k{key}"), "")
    };
    then((0..10).flat_map(|key| [RequestOp::Put(put(key)), op_range("k", "l", 0)]).collect())
}

#[test]
fn compares_and_rewrites_of_large_values_take_steps() {
    let target = CompareTarget::Value(Bytes::new());
    let compare = vec![Compare { range: range("k", "l"), result: CompareResult::Greater, target }];
    let nested = RequestOp::Txn(TxnRequest { compare, ..then(vec![op_delete("k3", "")]) });
    for command in [rewrite(), then(vec![nested.clone(), nested])].map(Command::Txn) {
        let (mut whole, mut fixture) = (with_large_values(), with_large_values());
        assert!(fixture.keyspace.is_large(&command, 100).unwrap());
        let (applied, _, steps) = in_steps(&mut fixture, &command, 100);
        assert!(steps >= 4 && applied.reply == whole.apply(&command).reply);
        assert_eq!(fixture.keyspace.state_hash(), whole.keyspace.state_hash());
    }
}

#[test]
fn deferred_reads_see_the_state_at_their_place_in_the_txn() {
    let mut fixture = with_large_values();
    let before = fixture.range(all()).kvs;
    for (at, replies) in fixture.txn(rewrite()).replies.chunks(2).enumerate() {
        let [ReplyOp::Put { reply: put, .. }, ReplyOp::Range { reply, .. }] = replies else {
            panic!("other replies")
        };
        assert!(put.prev_kv.as_ref() == Some(&before[at]));
        assert!(
            reply.kvs[..=at].iter().all(|kv| kv.version == 2)
                && reply.kvs[at + 1..] == before[at + 1..]
        );
    }
}

#[test]
fn a_backup_chunk_can_take_steps() {
    let version = |main: i64| Version {
        revision: Revision::new(main, 0),
        create: main,
        version: 1,
        lease: LeaseId::NONE,
        key: main.to_string().into(),
        value: Some("v".into()),
    };
    let command = Command::Load(Box::new(LoadChunk {
        versions: (2..30).map(version).collect(),
        ..LoadChunk::default()
    }));
    let (mut whole, mut fixture) = (Fixture::new(), Fixture::new());
    let (applied, _, steps) = in_steps(&mut fixture, &command, 5);
    assert_eq!((applied, steps), (whole.apply(&command), 6));
    assert_eq!(fixture.keyspace.state_hash(), whole.keyspace.state_hash());
}

#[test]
fn a_large_revision_is_not_buffered_and_its_compaction_cancels_the_watcher() {
    let mut fixture = with_large_values();
    let start_revision = fixture.apply(&Command::Txn(rewrite())).revision;
    let revision = fixture.put("other", "v").revision;
    let mut hub = Hub::new(revision, 1000);
    hub.defer_large_revisions();
    let [fast, slow, narrow] = [(1, "l"), (2, "l"), (3, "k1")].map(|(id, end)| {
        hub.open_stream(StreamId(id));
        hub.create(
            StreamId(id),
            CreateRequest { range: range("k", end), start_revision, ..CreateRequest::default() },
        );
        hub.take(StreamId(id), 0);
        StreamId(id)
    });
    let view = fixture.keyspace.view();
    while hub.catch_up(&view, 100).unwrap() {}
    assert!(hub.counts().pending_events == 1 && !hub.is_at_large(narrow));
    let out = hub.take_large(fast, &view).unwrap().read_all(&view).unwrap();
    assert!(
        matches!(out, Some(WatchOut::Events { batches, .. }) if batches[0].iter().count() == 10)
    );
    fixture.ok(Command::Compact(CompactRequest { revision, physical: false }));
    assert!(hub.take_large(slow, &fixture.keyspace.view()).is_none());
    hub.catch_up(&fixture.keyspace.view(), 100).unwrap();
    assert!(matches!(
        hub.take(slow, 0)[..],
        [WatchOut::Canceled { compact_revision: Some(_), .. }]
    ));
    assert_eq!(hub.watcher_count(), 2);
}
