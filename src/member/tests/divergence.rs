//! Members with an outdated disk or a diverged state machine.

use super::cluster::Cluster;
use crate::kv::types::command::AlarmKind;
use crate::kv::types::{GroupId, NodeId};
use bytes::{Bytes, BytesMut};
use quorate_engine::core::action::StopReason;
use std::sync::Arc;

const ROOT: GroupId = GroupId::ROOT;

fn follower(cluster: &Cluster) -> NodeId {
    let leader = cluster.leader(ROOT);
    cluster.ids().into_iter().find(|id| Some(*id) != leader).expect("not all lead")
}

#[test]
fn a_member_on_an_older_copy_of_its_disk_ends_and_costs_its_leader_nothing() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    cluster.write(follower(&cluster), ROOT, "a", "1").expect("all are there");
    cluster.converge(1);
    let id = follower(&cluster);
    let copy = cluster.nodes[&id].disk.fork();
    let tokens: Vec<_> = (0..20).map(|n| cluster.put(id, ROOT, "b", &n.to_string())).collect();
    cluster.wait_all(&tokens);
    cluster.converge(1);
    // Wait until the leader knows that the follower has the entries.
    cluster.run(500);
    cluster.crash(id);
    cluster.nodes.get_mut(&id).expect("known").disk = Arc::new(copy);
    cluster.start(id).expect("nothing in the directory says so");
    let leader = cluster.leader(ROOT).expect("the others are there");
    let sent = |cluster: &Cluster| cluster.member(leader).core.counters().1;
    let (before, at) = (sent(&cluster), cluster.now_ms);
    cluster.run_until("it ends", 10_000, |cluster| cluster.nodes[&id].stopped.is_some());
    let stopped = cluster.nodes[&id].stopped;
    assert!(
        matches!(stopped, Some(StopReason::OlderCopy { acked, last }) if last < acked),
        "{stopped:?}"
    );
    // The leader must not flood the outdated member with messages. The bound of ten per tick covers
    // normal traffic: heartbeats to both followers, ReadIndex heartbeats for leases and reads, and
    // the Raft log probes that those heartbeats trigger.
    let (messages, ticks) = (sent(&cluster) - before, (cluster.now_ms - at) / 100 + 1);
    assert!(messages < 10 * ticks, "{messages} messages in {ticks} heartbeats");
    assert_eq!(cluster.leader(ROOT), Some(leader), "and disturbs nobody");
    cluster.write(leader, ROOT, "c", "1").expect("the others serve");
}

/// Makes one member apply a different value than the one that was committed.
fn corrupt_replica(cluster: &mut Cluster, id: NodeId) {
    cluster.nodes.get_mut(&id).expect("known").held_applies = Some(Vec::new());
    let asked = cluster.ids().into_iter().find(|other| *other != id).expect("there are others");
    cluster.write(asked, ROOT, "k", "right").expect("a quorum applies it");
    cluster.run(100);
    let held = cluster.nodes.get_mut(&id).and_then(|node| node.held_applies.as_mut());
    let mut changed = 0;
    for entry in held.expect("held").iter_mut().flat_map(|job| &mut job.entries) {
        if let Some(at) = entry.data.windows(5).position(|bytes| bytes == b"right") {
            let mut data = BytesMut::from(&entry.data[..]);
            data[at..at + 5].copy_from_slice(b"wrong");
            entry.data = data.freeze();
            changed += 1;
        }
    }
    assert_eq!(changed, 1, "the write is in the log once");
    cluster.apply_held(id);
    assert_eq!(cluster.value(id, ROOT, "k"), Some(Bytes::from_static(b"wrong")));
}

fn corrupt(cluster: &Cluster, seen_by: NodeId) -> Vec<NodeId> {
    let alarms = cluster.view(seen_by, ROOT).alarms(Some(AlarmKind::Corrupt));
    alarms.into_iter().map(|(member, _)| member).collect()
}

#[test]
fn a_replica_that_differs_is_named_within_a_second() {
    for leads in [false, true] {
        let mut cluster = Cluster::new(3, 1, |_| {});
        cluster.settle(1);
        let leader = cluster.leader(ROOT).expect("settled");
        let id = if leads { leader } else { follower(&cluster) };
        let other = cluster.ids().into_iter().find(|other| *other != id).expect("three");
        // Writes that all members apply identically raise no alarm.
        for n in 0..200 {
            cluster.write(other, ROOT, "before", &n.to_string()).expect("all are there");
        }
        cluster.run(1_000);
        assert_eq!(corrupt(&cluster, other), []);
        corrupt_replica(&mut cluster, id);
        cluster.run_until("the alarm", 1_000, |cluster| !corrupt(cluster, other).is_empty());
        assert_eq!(corrupt(&cluster, other), [id], "leads: {leads}");
        cluster.run_until("somebody else leads", 20_000, |cluster| {
            cluster.leader(ROOT).is_some_and(|leader| leader != id)
        });
    }
}

#[test]
fn of_two_that_differ_nobody_can_tell_which_is_right() {
    let mut cluster = Cluster::settled(2, 1, |_| {});
    cluster.converge(1);
    let id = follower(&cluster);
    corrupt_replica(&mut cluster, id);
    cluster.run_until("the alarm", 1_000, |cluster| !corrupt(cluster, id).is_empty());
    assert_eq!(corrupt(&cluster, id), [NodeId::NONE]);
}
