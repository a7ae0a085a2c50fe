//! Ranges: every combination of request options, checked against a simple in-memory model.

use super::*;
use quorate::api::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use std::collections::BTreeMap;

/// The model: all key-value pairs at each revision, indexed by revision.
type History = Vec<BTreeMap<Vec<u8>, mvccpb::KeyValue>>;

/// Fills the store, and returns the model of its history.
async fn fill(server: &Server) -> History {
    let mut past: History = vec![BTreeMap::new(); 2];
    let steps = [
        ("b", "7"),
        ("a", "3"),
        ("ba", "9"),
        ("c", "1"),
        ("a", "5"),
        ("d", "4"),
        ("c", ""),
        ("c", "2"),
        ("a", "6"),
        ("b\u{0}", "8"),
        ("ba", "0"),
    ];
    for (key, value) in steps {
        let revision = i64::try_from(past.len()).expect("a few");
        let mut now = past.last().expect("never empty").clone();
        if value.is_empty() {
            server.delete(delete(key, "")).await.expect("deleted");
            now.remove(key.as_bytes());
        } else {
            assert_eq!(server.set(key, value).await, revision);
            let kv = now.entry(key.into()).or_insert_with(|| mvccpb::KeyValue {
                key: key.to_string().into(),
                create_revision: revision,
                ..Default::default()
            });
            kv.value = value.to_string().into();
            kv.mod_revision = revision;
            kv.version += 1;
        }
        past.push(now);
    }
    past
}

/// Returns the sort key of a pair for `target`.
fn rank(kv: &mvccpb::KeyValue, target: SortTarget) -> (i64, &[u8]) {
    match target {
        SortTarget::Key => (0, &kv.key),
        SortTarget::Value => (0, &kv.value),
        SortTarget::Version => (kv.version, &[]),
        SortTarget::Create => (kv.create_revision, &[]),
        SortTarget::Mod => (kv.mod_revision, &[]),
    }
}

/// Computes the expected response from the model. It includes values even if `keys_only` is set.
fn expected(past: &History, request: &pb::RangeRequest) -> pb::RangeResponse {
    let at = match usize::try_from(request.revision) {
        Ok(0) | Err(_) => past.len() - 1,
        Ok(at) => at,
    };
    let (key, end) = (&request.key[..], &request.range_end[..]);
    let inside = |it: &[u8]| match end {
        [] => it == key,
        [0] => it >= key,
        _ => it >= key && it < end,
    };
    let mut kvs: Vec<_> = past[at].values().filter(|kv| inside(&kv.key)).cloned().collect();
    let count = i64::try_from(kvs.len()).expect("a few");
    if request.count_only {
        return pb::RangeResponse { count, ..Default::default() };
    }
    let target = request.sort_target();
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let bounds = [
        (request.min_mod_revision, request.max_mod_revision),
        (request.min_create_revision, request.max_create_revision),
    ];
    if request.sort_order() == SortOrder::None && bounds == [(0, 0); 2] && limit > 0 {
        // Copy a quirk of etcd. If a request has a limit but no sort order and no revision filter,
        // etcd reads only the first `limit + 1` pairs in key order. It then applies the sort target
        // to just those pairs.
        kvs.truncate(limit + 1);
    }
    let within =
        |it: i64, (min, max): (i64, i64)| (min == 0 || it >= min) && (max == 0 || it <= max);
    kvs.retain(|kv| within(kv.mod_revision, bounds[0]) && within(kv.create_revision, bounds[1]));
    kvs.sort_by(|a, b| rank(a, target).cmp(&rank(b, target)));
    if request.sort_order() == SortOrder::Descend {
        kvs.reverse();
    }
    let more = limit > 0 && kvs.len() > limit;
    if more {
        kvs.truncate(limit);
    }
    pb::RangeResponse { kvs, more, count, ..Default::default() }
}

fn everything() -> Vec<pb::RangeRequest> {
    let ranges =
        [("b", ""), ("a", "c"), ("b", "\0"), ("\0", "\0"), ("b", "b"), ("c", "a"), ("x", "")];
    let orders = [SortOrder::None, SortOrder::Ascend, SortOrder::Descend];
    let targets = [
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ];
    // Filters: the minimum and maximum mod revision, then the minimum and maximum create revision.
    let bounds = [[0, 0, 0, 0], [5, 0, 0, 0], [0, 6, 0, 0], [3, 10, 2, 7], [0, 0, 4, 0]];
    let mut all = Vec::new();
    for (key, end) in ranges {
        for limit in [0, 1, 2, 50, -1] {
            for (order, target) in orders.iter().flat_map(|o| targets.iter().map(|t| (*o, *t))) {
                for [min_mod, max_mod, min_create, max_create] in bounds {
                    for revision in [0, 7, -3] {
                        let flags = all.len();
                        all.push(pb::RangeRequest {
                            limit,
                            revision,
                            sort_order: order as i32,
                            sort_target: target as i32,
                            min_mod_revision: min_mod,
                            max_mod_revision: max_mod,
                            min_create_revision: min_create,
                            max_create_revision: max_create,
                            // Derive the boolean options from the request's index. The periods 7
                            // and 11 divide none of the lengths of the enclosing loops, so each
                            // boolean occurs with every value of every other option.
                            serializable: flags % 2 == 0,
                            keys_only: flags % 7 < 3,
                            count_only: flags % 11 == 0,
                            ..range(key, end)
                        });
                    }
                }
            }
        }
    }
    all
}

#[test]
fn every_combination() {
    with_server("sem-ranges", &[], |server| async move {
        let past = fill(&server).await;
        let newest = i64::try_from(past.len()).expect("a few") - 1;
        for request in everything() {
            let answer = server.range(request.clone()).await.expect("a range");
            let wanted = expected(&past, &request);
            let context = format!("{request:?}\nis answered {answer:?}\nand not {wanted:?}");
            assert_eq!(revision_of(&answer.header), newest, "{context}");
            assert_eq!((answer.count, answer.more), (wanted.count, wanted.more), "{context}");
            assert_eq!(answer.kvs.len(), wanted.kvs.len(), "{context}");
            let at = if request.revision > 0 { request.revision } else { newest };
            let there = &past[usize::try_from(at).expect("positive")];
            let mut keys = std::collections::BTreeSet::new();
            for (kv, wanted) in answer.kvs.iter().zip(&wanted.kvs) {
                // The order of ties is unspecified, so compare sort keys rather than pairs.
                let mut whole = kv.clone();
                if request.keys_only {
                    assert!(kv.value.is_empty(), "{context}");
                    whole.value = there[&kv.key[..]].value.clone();
                }
                assert_eq!(whole, there[&kv.key[..]], "{context}");
                let target = request.sort_target();
                assert_eq!(rank(&whole, target), rank(wanted, target), "{context}");
                assert!(keys.insert(kv.key.clone()), "{context}");
            }
        }
    });
}

#[test]
fn which_revisions_can_be_read() {
    with_server("sem-read-revisions", &[], |server| async move {
        for value in ["1", "2", "3"] {
            server.set("k", value).await;
        }
        let at = |revision| pb::RangeRequest { revision, ..range("k", "") };
        assert_eq!(text(server.range(at(5)).await), FUTURE);
        server.compact(3, true).await.expect("compacted");
        assert_eq!(text(server.range(at(2)).await), COMPACTED);
        let edge = server.range(at(3)).await.expect("the compact revision can be read");
        assert_eq!(&edge.kvs[0].value[..], b"2");
        let newest = server.range(at(-1)).await.expect("below zero means the newest");
        assert_eq!(&newest.kvs[0].value[..], b"3");
        // Outside a txn, a negative revision means the current revision. Inside a txn, it fails
        // with the "compacted" error.
        let inside = |revision| txn([Op::RequestRange(at(revision)), Op::RequestPut(put("j", ""))]);
        assert_eq!(text(server.txn(inside(-1)).await), COMPACTED);
        assert_eq!(text(server.txn(inside(2)).await), COMPACTED);
        assert_eq!(text(server.txn(inside(9)).await), FUTURE);
        assert_eq!(server.get("j").await, None, "a txn that is refused does nothing");
        if crate::harness::is_quorate() {
            // etcd refuses an unknown sort option since 3.6. Earlier versions ignore it.
            for strange in [
                pb::RangeRequest { sort_order: 3, ..at(0) },
                pb::RangeRequest { sort_target: 5, ..at(0) },
            ] {
                assert_eq!(text(server.range(strange).await), "etcdserver: invalid sort option");
            }
        }
        assert_eq!(text(server.range(range("", "")).await), "etcdserver: key is not provided");
    });
}

/// Responses that are too large to encode at once have the same content as small ones.
#[test]
fn long_answers_are_whole() {
    with_server("sem-long", &[], |server| async move {
        let fill = async || {
            for n in 0..120 {
                let value = vec![b'a' + (n % 26) as u8; 10_000 + n];
                let put = pb::PutRequest { value: value.into(), ..put(&format!("k{n:03}"), "") };
                server.put(put).await.expect("a put");
            }
            server.range(range("k", "l")).await.expect("a range")
        };
        let all = fill().await;
        assert_eq!((all.kvs.len(), all.count, all.more), (120, 120, false));
        for (n, kv) in all.kvs.iter().enumerate() {
            assert_eq!(kv.key, format!("k{n:03}"));
            assert_eq!(kv.value, vec![b'a' + (n % 26) as u8; 10_000 + n]);
        }
        let some = pb::RangeRequest { limit: 70, ..range("k", "l") };
        let backwards = pb::RangeRequest { sort_order: 2, ..range("k", "l") };
        let reads = txn([Op::RequestRange(some), Op::RequestRange(backwards)]);
        let read = server.txn(reads).await.expect("a txn");
        let (some, backwards) = (ranged(&read, 0), ranged(&read, 1));
        assert_eq!((&some.kvs[..], some.count, some.more), (&all.kvs[..70], 120, true));
        assert!(backwards.kvs.iter().eq(all.kvs.iter().rev()));

        let delete_all = || pb::DeleteRangeRequest { prev_kv: true, ..delete("k", "l") };
        let inner = txn([Op::RequestRange(range("k", "l"))]);
        let write = txn([
            Op::RequestPut(put("x", "1")),
            Op::RequestTxn(inner),
            Op::RequestDeleteRange(delete_all()),
            Op::RequestRange(range("k", "z")),
        ]);
        let wrote = server.txn(write).await.expect("a txn");
        assert_eq!(ranged(nested(&wrote, 1), 0).kvs, all.kvs);
        match &wrote.responses[2].response {
            Some(Answer::ResponseDeleteRange(gone)) => {
                assert_eq!((gone.deleted, &gone.prev_kvs), (120, &all.kvs));
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(keys(&ranged(&wrote, 3).kvs), ["x"]);
        let all = fill().await;
        let gone = server.delete(delete_all()).await.expect("deleted");
        assert_eq!((gone.deleted, gone.prev_kvs), (120, all.kvs));
    });
}

/// No key is lost at any result size, including the sizes at which the server switches to a
/// different way of reading the range.
#[test]
fn no_length_loses_a_key() {
    const KEYS: usize = 2_600;
    with_server("sem-lengths", &[], |server| async move {
        for from in (0..KEYS).step_by(100) {
            let puts = (from..from + 100).map(|n| {
                // The values descend as the keys ascend, so that sorting by value gives the reverse
                // of the key order.
                Op::RequestPut(put(&format!("n{n:04}"), &format!("{:04}", KEYS - n)))
            });
            server.txn(txn(puts)).await.expect("a txn");
        }
        let expected: Vec<String> = (0..KEYS).map(|n| format!("n{n:04}")).collect();
        for limit in [300, 600, 950, 1_000, 1_050, 1_500, 1_999, 2_000, 2_001, 2_500, 0] {
            let request = pb::RangeRequest { limit, ..range("n", "o") };
            let wanted = if limit == 0 { KEYS } else { limit as usize };
            let found = server.range(request.clone()).await.expect("a range");
            assert_eq!(keys(&found.kvs), expected[..wanted], "limit {limit}");
            let by_value = pb::RangeRequest { sort_order: 1, sort_target: 4, ..request.clone() };
            let found = server.range(by_value.clone()).await.expect("a range");
            let backwards: Vec<String> = expected.iter().rev().take(wanted).cloned().collect();
            assert_eq!(keys(&found.kvs), backwards, "by value, limit {limit}");
            let chunks = server.kv().range_stream(request.clone()).await.expect("a stream");
            let (mut chunks, mut streamed) = (chunks.into_inner(), Vec::new());
            while let Some(chunk) = chunks.message().await.expect("a piece") {
                streamed.extend(keys(&chunk.range_response.expect("a part of the answer").kvs));
            }
            assert_eq!(streamed, expected[..wanted], "in pieces, limit {limit}");
            let both = txn([request, by_value].map(Op::RequestRange));
            let both = server.txn(both).await.expect("a txn");
            assert_eq!(keys(&ranged(&both, 0).kvs), expected[..wanted], "in a txn, limit {limit}");
            assert_eq!(keys(&ranged(&both, 1).kvs), backwards, "in a txn, by value, {limit}");
        }
    });
}
