use super::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn run(member: NodeId, process: u64, first: u64, last: u64) -> Run {
    Run { member, process, first, last }
}

/// Returns the version that `A` sends if it remembers `seen`.
fn report(seen: Run) -> String {
    let (peer, mut version) = (History::new(run(A, 1, 0, 0), vec![seen]), "0.4.0".to_string());
    peer.introduce(&mut version);
    peer.report_runs(B, &mut version);
    version
}

#[test]
fn a_copy_is_detected_however_far_it_has_advanced() {
    let mut stored = vec![run(B, 7, 10, 90), run(B, 8, 100, 400)];
    stored.extend((400..600).map(|start| run(B, start, start, start)));
    let copy = History::new(run(B, 9, 600, 600), stored);
    let conflict = |seen| copy.conflict(A, &report(seen), true);
    let older = |acked| Some(Conflict::OlderCopy { acked, last: 100 });
    assert_eq!(conflict(run(B, 7, 10, 100)), None, "the member's own record may lag");
    assert_eq!(conflict(run(B, 6, 95, 100)), None, "or lack a process");
    assert_eq!(conflict(run(B, 7, 10, 101)), older(101));
    assert_eq!(conflict(run(B, 6, 200, 200)), older(200), "a process after the copy was made");
    assert_eq!(copy.conflict(A, &report(run(B, 7, 10, 101)), false), None);
}

#[test]
fn a_member_does_not_give_way_to_a_process_that_appeared_after_it() {
    let mut original = History::new(run(B, 7, 10, 10), Vec::new());
    original.meet(A, &report(run(B, 6, 0, 10)));
    original.advance(7, 100);
    assert_eq!(original.conflict(A, &report(run(B, 7, 10, 100)), true), None);
    assert_eq!(original.conflict(A, &report(run(B, 8, 90, 120)), true), Some(Conflict::Forked(B)));
}

#[test]
fn members_that_have_worked_with_different_copies_of_a_third_refuse_each_other() {
    let mut history = History::new(run(B, 2, 0, 0), vec![run(C, 8, 100, 400)]);
    assert_eq!(history.conflict(A, &report(run(C, 7, 10, 100)), true), None);
    let longer = report(run(C, 7, 10, 120));
    assert_eq!(history.conflict(A, &longer, true), Some(Conflict::Forked(C)));
    history.forget(C);
    assert_eq!(history.conflict(A, &longer, true), None);
}

#[test]
fn tags_leave_the_fingerprint_last_and_malformed_ones_are_ignored() {
    let mut version = "0.4.0+state.0123456789abcdef".to_string();
    tags::add(&mut version, tags::PROCESS, &[255, 1]);
    assert_eq!(version, "0.4.0+process.ff.1+state.0123456789abcdef");
    assert_eq!(tags::process(&version), Some(255));
    assert_eq!(tags::process("+process+process.1+process.1.2.3+process.x.1+processes.1.2"), None);
}

/// Returns a cluster of the initial members `A`, `B` and `C`.
fn cluster(started: &[NodeId]) -> ClusterState {
    let member = |id: NodeId| Member {
        id,
        name: id.to_string(),
        peer_urls: vec![id.to_string()],
        client_urls: Vec::from_iter(started.contains(&id).then(String::new)),
        incarnation: started.contains(&id).then_some(Incarnation(1)),
        ..Member::default()
    };
    ClusterState { members: [A, B, C].map(|id| (id, member(id))).into(), ..Default::default() }
}

/// Returns whether `B` takes the list of a cluster in which `started` have run for an older one's.
fn is_older(young: &ClusterState, started: &[NodeId]) -> bool {
    let listed = Vec::from_iter(cluster(started).members.into_values());
    is_older_cluster(ClusterId(1), &listed, young, B, &young.members[&A])
}

#[test]
fn a_cluster_is_older_only_if_it_has_seen_all_that_the_other_has() {
    let young = cluster(&[B, C]);
    assert!(is_older(&young, &[A, B, C]));
    assert!(!is_older(&young, &[A, B]) && !is_older(&young, &[B, C]) && !is_older(&young, &[]));
}

#[test]
fn a_member_that_no_cluster_has_accepted_yields_only_to_one_that_has_seen_it_run() {
    let young = cluster(&[]);
    assert!(is_older(&young, &[A, B]));
    assert!(!is_older(&young, &[A, C]) && !is_older(&young, &[]));
}
