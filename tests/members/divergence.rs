//! Members whose state machines have diverged.

use super::*;
use bytes::BytesMut;

/// Makes one member apply a different value than the one that was committed.
fn corrupt_replica(cluster: &mut Cluster, id: NodeId) {
    cluster.disable_invariants();
    cluster.hold_applies(id);
    let asked = cluster.others(id)[0];
    cluster.write(asked, ROOT, "k", "right").expect("a quorum applies it");
    cluster.run(100);
    let mut changed = 0;
    for entry in cluster.hold_applies(id).iter_mut().flat_map(|job| &mut job.entries) {
        if let Some(at) = entry.data.windows(5).position(|bytes| bytes == b"right") {
            let mut data = BytesMut::from(&entry.data[..]);
            data[at..at + 5].copy_from_slice(b"wrong");
            entry.data = data.freeze();
            changed += 1;
        }
    }
    assert_eq!(changed, 1, "the write is in the log once");
    cluster.release_applies(id);
    cluster.step_until("the write", |it| it.value(id, ROOT, "k").is_some());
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
        let id = if leads { leader } else { cluster.follower(ROOT) };
        let other = cluster.others(id)[0];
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
    let id = cluster.follower(ROOT);
    corrupt_replica(&mut cluster, id);
    cluster.run_until("the alarm", 1_000, |cluster| !corrupt(cluster, id).is_empty());
    assert_eq!(corrupt(&cluster, id), [NodeId::NONE]);
}
