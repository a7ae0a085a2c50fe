//! What happens to forwarded requests when a follower's connection breaks, and the leader stays.

use super::*;
use quorate_dst::world::cluster::Intercepted;

/// Far below the request timeout, and enough for a reconnection.
const SOON_MS: u64 = 500;

/// Returns a cluster, a follower and its leader.
fn started() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    cluster.run(6_000);
    let (follower, leader) = (cluster.follower(ROOT), cluster.leader(ROOT).unwrap());
    (cluster, follower, leader)
}

/// Takes the next forwarded request from the network.
fn intercept(cluster: &mut Cluster) -> Intercepted {
    cluster.intercepts = |frame| {
        matches!(frame, NodeMessage::InTerm { .. })
            || carries(frame, |it| matches!(it.body, MessageBody::Propose { .. }))
    };
    cluster.step_until("a forwarded request", |cluster| !cluster.intercepted.is_empty());
    cluster.intercepts = |_| false;
    cluster.intercepted.remove(0)
}

#[test]
fn a_write_that_a_reset_has_lost_is_applied_once_even_if_it_still_arrives() {
    let (mut cluster, follower, leader) = started();
    let term = cluster.member(leader).core.status(ROOT).unwrap().term;
    let token = cluster.put(follower, ROOT, "k", "v");
    let late = intercept(&mut cluster);

    cluster.reset(follower, leader);
    cluster.run(SOON_MS);
    assert!(matches!(cluster.answers.get(&token), Some(Ok(_))));

    cluster.deliver(late.from, late.to, late.message);
    cluster.run(SOON_MS);
    assert_eq!(cluster.view(leader, ROOT).writes, 1);
    assert_eq!(cluster.member(leader).core.status(ROOT).unwrap().term, term);
}

#[test]
fn a_write_that_has_arrived_is_not_applied_again_after_any_number_of_resets() {
    let (mut cluster, follower, leader) = started();
    cluster.hold_applies(follower);
    let token = cluster.put(follower, ROOT, "k", "v");
    for _ in 0..3 {
        cluster.run(SOON_MS);
        cluster.reset(follower, leader);
    }
    cluster.run(SOON_MS);

    cluster.release_applies(follower);
    cluster.wait(token).unwrap();
    assert_eq!(cluster.view(leader, ROOT).writes, 1);
}

#[test]
fn a_lost_write_is_not_resent_once_its_client_has_cancelled_it() {
    let (mut cluster, follower, leader) = started();
    let token = cluster.put(follower, ROOT, "k", "v");
    intercept(&mut cluster);
    cluster.tell(follower, Action::Cancel { token });

    cluster.reset(follower, leader);
    cluster.run(SOON_MS);
    assert_eq!(cluster.view(leader, ROOT).writes, 0);
}

#[test]
fn a_membership_change_that_a_reset_has_lost_is_resent() {
    let (mut cluster, follower, leader) = started();
    let change = MembershipChange::UpdatePeerUrls { id: follower, peer_urls: url(7) };
    let token = cluster.ask(follower, |token| Action::Membership { token, change });
    intercept(&mut cluster);

    cluster.reset(follower, leader);
    cluster.run(SOON_MS);
    assert!(matches!(cluster.answers.get(&token), Some(Ok(_))));
    assert_eq!(cluster.member(leader).core.root().members[&follower].peer_urls, url(7));
}
