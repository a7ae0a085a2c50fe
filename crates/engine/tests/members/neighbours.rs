//! The effect of a busy keyspace on other keyspaces.

use super::*;

const BUSY: GroupId = GroupId(2);

#[test]
fn one_entry_does_not_wait_for_all_of_another_keyspace() {
    let mut cluster = Cluster::settled(1, 3, |_| {});
    cluster.run(3_000);
    let now_ms = cluster.now_ms();
    let lane = &mut cluster.member_mut(cluster.ids()[0]).state;
    for (group, numbers) in [(BUSY, 1..41), (BUSY, 41..301), (BUSY, 301..401), (GroupId(3), 1..2)] {
        let meta = lane.applier.meta(group).unwrap();
        let entry = |n| Entry {
            term: meta.term,
            index: LogIndex(meta.applied.0 + n),
            kind: EntryKind::Empty,
            data: "".into(),
        };
        lane.add(ApplyWorkerJob::Apply(ApplyJob { group, entries: numbers.map(entry).collect() }));
    }
    let mut turns = Vec::new();
    while lane.waiting() > 0 {
        lane.step(now_ms).unwrap();
        turns.extend(lane.newest().map(|job| (job.group.0, job.entries.len())));
    }
    assert_eq!(turns, [(2, 40), (2, 24), (3, 1), (2, 236), (2, 100)]);
}

#[test]
fn writes_make_a_keyspace_heavy_for_a_while() {
    let mut cluster = Cluster::settled(1, 1, |_| {});
    let (id, name, away) = (cluster.ids()[0], "busy".to_string(), Members::new());
    let command = ClusterCommand::Place(PlaceCommand::Create {
        name,
        quota_bytes: 0,
        load: None,
        copies: 1,
        away,
    });
    cluster.administer(id, command).unwrap();
    let weight = |cluster: &Cluster| {
        cluster.member(id).core.root().catalogue.placement(BUSY).unwrap().weight
    };
    cluster.run(11_000);
    assert_eq!(weight(&cluster), 0);
    for _ in 0..40 {
        let tokens: Vec<_> = (0..500).map(|_| cluster.put(id, BUSY, "a", "1")).collect();
        cluster.wait_all(&tokens);
    }
    cluster.run_until("it is weighed", 11_000, |cluster| weight(cluster) == 2);
    cluster.run_until("that is over", 120_000, |cluster| weight(cluster) == 0);
}
