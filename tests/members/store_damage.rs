//! The repair of a damaged store from the other members.

use super::*;
use quorate_engine::core::events::Event;
use quorate_engine::repair::{RepairAction, RepairEvent, RepairStatus};

/// Returns three members that can repair each other, and one that does not lead.
fn started() -> (Cluster, NodeId) {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    // The tests measure intervals that are no multiples of the heartbeat interval.
    cluster.tick_every(10_000);
    cluster.run(1_000);
    let follower = cluster.follower(ROOT);
    (cluster, follower)
}

fn status(cluster: &Cluster, id: NodeId) -> RepairStatus {
    cluster.member(id).core.repair_status()
}

#[test]
fn damaged_leaves_are_repaired_without_pauses_and_the_status_is_reported() {
    let (mut cluster, id) = started();
    let (key, value) = (|n| format!("{n:0200}"), |n| format!("value-{n:04}"));
    let tokens: Vec<_> = (0..1_100).map(|n| cluster.put(id, ROOT, &key(n), &value(n))).collect();
    cluster.wait_all(&tokens);
    cluster.converge(1);
    cluster.run_until("checkpoints", 20_000, |cluster| {
        cluster.ids().iter().all(|id| cluster.applier(*id).unsaved_entries() == 0)
    });
    cluster.run(1_000);
    cluster.crash(id);
    // Damage more leaves than are requested at a time: 20 in each of the two trees with values.
    let disk = cluster.disk_to_damage(id);
    let file = disk.contents(STORE).unwrap();
    let damaged: Vec<String> = (50..=1_000).step_by(50).map(value).collect();
    for (at, bytes) in file.windows(damaged[0].len()).enumerate() {
        if bytes[0] == b'v' && damaged.iter().any(|value| value.as_bytes() == bytes) {
            disk.flip_bit(STORE, 8 * at as u64);
        }
    }
    cluster.start(id);
    cluster.tell(id, Action::Repair(RepairAction::StartScrub(1)));
    cluster.intercepts = |frame| matches!(frame, NodeMessage::Repair(_));
    cluster.run(2_000);
    let reported = |cluster: &Cluster| {
        cluster.nodes[&id].events.iter().rev().find_map(|event| match event {
            Event::Repair(RepairEvent::Status(it)) => Some((it.damaged_pages, it.pages_repaired)),
            _ => None,
        })
    };
    assert_eq!(reported(&cluster), Some((40, 0)));

    cluster.intercepts = |_| false;
    cluster.step_until("the first repair", |cluster| status(cluster, id).pages_repaired > 0);
    cluster.run_without_ticks(100);
    let RepairStatus { pages_repaired, damaged_groups, .. } = status(&cluster, id);
    assert_eq!((pages_repaired, damaged_groups), (40, vec![]));
    cluster.run(100);
    assert_eq!(reported(&cluster), Some((0, 40)));
    assert_eq!(cluster.value(id, ROOT, &key(500)).unwrap(), value(500));
}
