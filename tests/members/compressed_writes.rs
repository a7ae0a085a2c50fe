//! Writes whose values are compressed before they are proposed.

use super::*;
use quorate::kv::KvExtension;
use quorate_engine::ClusterVersion;
use quorate_engine::codec::command_batch;
use quorate_engine::extension::ApplyHooks;
use quorate_engine::types::{Entry, EntryKind, Message, MessageBody, RequestId};

fn text() -> String {
    "a line of text\n".repeat(200)
}

fn compressed_put(key: &str) -> Request {
    let mut request = Etcd::put(key, &text());
    request.compress(quorate::kv::mvcc::Codec::Lz4, usize::MAX);
    request
}

fn encoded(seq: u64, request: &Request) -> Bytes {
    KvExtension::encode(RequestId { origin: 7, seq }, request)
}

/// Returns a put whose frame lacks its last byte.
fn damaged_put(key: &str) -> Request {
    let Command::Compressed(mut write) = compressed_put(key).command else { unreachable!() };
    let Command::Put(put) = &mut *write else { unreachable!() };
    put.value.truncate(put.value.len() - 1);
    Command::Compressed(write).into()
}

#[test]
fn a_leader_refuses_a_bad_frame_alone_and_in_a_batch() {
    let (mut cluster, to) = Cluster::led(3, 1, |_| {});
    cluster.run(2_000);
    let from = cluster.follower(ROOT);
    let term = cluster.member(to).core.soft(ROOT).unwrap().term;

    let batch = [encoded(1, &compressed_put("a")), encoded(2, &damaged_put("b"))];
    for data in [command_batch::encode(batch.iter()), encoded(3, &damaged_put("c"))] {
        let body = MessageBody::Propose { data: vec![data] };
        let message = Message { group: ROOT, from, to, term, body };
        cluster.deliver(from, to, NodeMessage::Raft(vec![message]));
    }
    cluster.run(100);

    let values = ["a", "b", "c"].map(|key| cluster.value(from, ROOT, key));
    assert_eq!(values, [Some(text().into()), None, None]);
}

#[test]
fn none_is_proposed_before_the_upgrade_is_finalized() {
    let (mut cluster, id) = Cluster::led(3, 1, |it| it.core.upgrade.supported = ClusterVersion::V4);
    let token = cluster.propose(id, ROOT, compressed_put("a"));
    assert!(cluster.wait(token).is_err());
    assert_eq!(cluster.value(id, ROOT, "a"), None);
}

#[test]
fn a_new_watcher_catches_up_on_values_that_were_left_compressed() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    cluster.run(3_000);
    let applier = cluster.applier_mut(id);

    for (is_watched, request, has_leapt) in [
        (false, compressed_put("a"), true),
        (false, Etcd::put("b", &text()), false),
        (true, compressed_put("c"), false),
    ] {
        applier.machine_mut(ROOT).unwrap().set_watched(is_watched);
        let meta = applier.meta(ROOT).unwrap();
        let data = encoded(1, &request);
        let entry =
            Entry { term: meta.term, index: meta.applied.next(), kind: EntryKind::Command, data };
        let events = applier.apply(ROOT, &[entry]).unwrap().unwrap().changes.events;

        let value = &events.events[0].1[0].kv.value;
        assert_eq!(events.has_leapt, has_leapt);
        assert_eq!(value.len(), text().len(), "the metrics count it");
        assert_eq!(*value == text(), !has_leapt);
    }
}
