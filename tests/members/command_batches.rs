//! Several commands in one log entry.

use super::*;
use quorate_engine::ClusterVersion;
use quorate_engine::codec::command_batch;
use quorate_engine::core::action::{AnswerOf, Token};
use quorate_engine::extension::ApplyHooks;
use quorate_engine::types::placement::{Members, PlaceCommand};
use quorate_engine::types::{Entry, EntryKind, LogIndex, Message, MessageBody, RequestId};

fn puts(cluster: &mut Cluster, id: NodeId, count: usize) -> Vec<Token> {
    (0..count).map(|n| cluster.put(id, ROOT, &format!("k{n}"), "v")).collect()
}

/// Returns the log index and the revision of each write.
fn places(cluster: &mut Cluster, tokens: &[Token]) -> Vec<(LogIndex, i64)> {
    let place = |token: &Token| match cluster.wait(*token) {
        Ok(AnswerOf::Applied { index, response, .. }) => (index, response.revision),
        other => panic!("{other:?}"),
    };
    tokens.iter().map(place).collect()
}

fn encoded_put(seq: u64, key: &str) -> Bytes {
    quorate::kv::KvExtension::encode(RequestId { origin: 7, seq }, &Etcd::put(key, "v"))
}

#[test]
fn writes_of_one_iteration_share_entries_and_keep_their_revisions() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    cluster.run(2_000);
    let mut revision = 1;
    for count in 1..=130 {
        let id = cluster.ids()[count % 3];
        let tokens = puts(&mut cluster, id, count);
        let places = places(&mut cluster, &tokens);
        assert_eq!(places.chunk_by(|a, b| a.0 == b.0).count(), count.div_ceil(128));
        for (_, found) in places {
            revision += 1;
            assert_eq!(found, revision);
        }
    }
    cluster.converge(1);
}

#[test]
fn each_command_of_an_entry_adds_to_the_weight_of_its_keyspace() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    cluster.run(1_000);
    let name = "placed".to_string();
    let create =
        PlaceCommand::Create { name, quota_bytes: 0, load: None, copies: 1, away: Members::new() };
    cluster.administer(id, ClusterCommand::Place(create)).unwrap();
    cluster.run_until("the first estimate", 10_000, |it| it.now_ms() >= 10_600);

    // 2,000 writes a second in 20 entries. The moving average takes an eighth of that.
    for _ in 0..200 {
        (0..100).for_each(|_| _ = cluster.put(id, GROUP, "k", "v"));
        cluster.run(50);
    }
    cluster.run(1_000);
    assert!(cluster.member(id).core.replica(GROUP).unwrap().last() < LogIndex(300));
    assert_eq!(cluster.member(id).core.root().catalogue.placement(GROUP).unwrap().weight, 2);
}

#[test]
fn nothing_is_batched_before_the_upgrade_is_finalized() {
    let (mut cluster, id) = Cluster::led(3, 1, |it| it.core.upgrade.supported = ClusterVersion::V3);
    let tokens = puts(&mut cluster, id, 5);
    assert!(places(&mut cluster, &tokens).is_sorted_by(|a, b| a.0 < b.0));
}

#[test]
fn a_lost_batch_is_resent_without_its_cancelled_command_and_an_error_stays_with_its_own() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    cluster.run(2_000);
    let id = cluster.follower(ROOT);
    cluster.cut(id, leader);
    let mut tokens = puts(&mut cluster, id, 3);
    let leased = PutRequest { key: "x".into(), lease: LeaseId(9), ..PutRequest::default() };
    let refused = cluster.propose(id, ROOT, Command::Put(leased));
    tokens.extend(puts(&mut cluster, id, 1));
    cluster.run(10);
    cluster.tell(id, Action::Cancel { token: tokens.remove(1) });
    cluster.crash(leader);
    let places = places(&mut cluster, &tokens);
    assert_eq!(places, [2, 3, 4].map(|revision| (places[0].0, revision)));
    assert_eq!(cluster.wait(refused).unwrap_err(), ApiError::LeaseNotFound);
    assert_eq!(cluster.value(id, ROOT, "k1"), None);
}

#[test]
fn a_batch_outlives_its_first_command_and_times_out_for_all_the_others() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    cluster.run(2_000);
    let tokens = puts(&mut cluster, leader, 2);
    cluster.tell(leader, Action::Cancel { token: tokens[0] });
    assert_eq!(places(&mut cluster, &tokens[1..])[0].1, 2);
    assert_eq!(cluster.value(leader, ROOT, "k0"), None);

    for id in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.crash(id);
    }
    let tokens = puts(&mut cluster, leader, 4);
    cluster.run(10);
    for _ in 0..2 {
        cluster.tell(leader, Action::Cancel { token: tokens[0] });
    }
    cluster.run(10);
    assert_eq!(cluster.member(leader).core.pending(), 3);
    for token in &tokens[1..] {
        assert_eq!(cluster.wait(*token).unwrap_err(), ApiError::Timeout);
    }
    assert_eq!(cluster.member(leader).core.pending(), 0);
}

#[test]
fn a_leader_drops_only_the_bad_commands_of_a_forwarded_batch() {
    let (mut cluster, to) = Cluster::led(3, 1, |_| {});
    cluster.run(2_000);
    let (from, term) = (cluster.follower(ROOT), cluster.member(to).core.soft(ROOT).unwrap().term);
    let nested = command_batch::encode([encoded_put(3, "c"), encoded_put(4, "c")].iter());
    let parts = [encoded_put(1, "a"), "garbage".into(), nested, encoded_put(2, "b")];
    let body = MessageBody::Propose { data: vec![command_batch::encode(parts.iter())] };
    cluster.deliver(
        from,
        to,
        NodeMessage::Raft(vec![Message { group: ROOT, from, to, term, body }]),
    );
    cluster.run(100);
    assert_eq!(
        ["a", "b", "c"].map(|key| cluster.value(from, ROOT, key).is_some()),
        [true, true, false]
    );
}

#[test]
fn a_batch_holds_no_more_previous_values_than_one_command_may() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    cluster.write_many(id, ROOT, 12, |n| format!("k{n}"), &"x".repeat(1 << 20));
    cluster.run(3_000);
    let applier = cluster.applier_mut(id);
    applier.machine_mut(ROOT).unwrap().want_prev_kv(true);
    let parts = Vec::from_iter((0..12).map(|n| encoded_put(n, &format!("k{n}"))));
    let (meta, data) = (applier.meta(ROOT).unwrap(), command_batch::encode(parts.iter()));
    let entry =
        Entry { term: meta.term, index: meta.applied.next(), kind: EntryKind::Command, data };
    let changes = applier.apply(ROOT, &[entry]).unwrap().unwrap().changes;
    assert_eq!((changes.revision, changes.events.events.len()), (25, 3));
    assert!(changes.events.has_leapt && changes.unreported.is_none(), "all watchers catch up");
}
