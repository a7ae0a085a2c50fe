//! Membership changes, leadership, upgrades and restarts.

use crate::harness::*;
use crate::machine::Shard;
use crate::sharded_kv;
use quorate_engine::{
    ClusterVersion, Error, ExitError, Member, Node, NodeId, RequestError, StartError,
};

async fn member_at(node: &Node<Shard>, url: &str) -> Option<Member> {
    let members = settle(async || node.members().await).await.unwrap();
    members.into_iter().find(|member| member.peer_urls == [url])
}

/// Removes the member at `url`. Accepts `MemberNotFound`, because an earlier attempt that timed out
/// may have succeeded.
async fn remove(node: &Node<Shard>, url: &str) {
    let id = member_at(node, url).await.unwrap().id;
    let removed = settle(async || node.remove_member(id).await).await;
    assert!(matches!(removed, Ok(()) | Err(RequestError::Engine(Error::MemberNotFound))));
    assert_eq!(member_at(node, url).await, None);
}

/// Adds a member at `url`. Accepts `PeerUrlExists`, because an earlier attempt that timed out may
/// have succeeded.
async fn add(node: &Node<Shard>, url: &str, is_learner: bool) -> NodeId {
    let added = settle(async || match is_learner {
        true => node.add_learner(url).await,
        false => node.add_voter(url).await,
    })
    .await;
    let member = member_at(node, url).await.unwrap();
    assert!(added == Ok(member.id) || added == Err(Error::PeerUrlExists.into()), "{added:?}");
    assert_eq!((member.is_learner, member.name.as_str()), (is_learner, ""));
    member.id
}

#[tokio::test]
async fn a_learner_catches_up_from_snapshots_and_replaces_the_only_member() {
    let (dir, urls, new_url) = (TempDir::new("learner"), [free_url()], free_url());
    let old = start(&dir.configs(&urls)[0]).await;
    settle(async || old.create_group("named").await).await.unwrap();
    // A snapshot of this size has several chunks.
    let value = "x".repeat(300_000);
    for name in ["default", "named"] {
        for key in 0..8 {
            put(&group(&old, name).await, &format!("{name}-{key}"), &value).await;
        }
    }

    let config = dir.config("new", &new_url, &urls);
    let early = Node::<Shard>::start(config.clone()).await.unwrap_err();
    assert!(early.to_string().contains("Add this member to the cluster first"), "{early}");
    assert!(!config.data_dir.exists(), "a refused join writes nothing");
    let id = add(&old, &new_url, true).await;
    assert_eq!(old.promote(id).await, Err(Error::LearnerNotReady.into()));

    // A joining member has no log, so all of its state comes from snapshots.
    let new = start(&config).await;
    assert_eq!((new.id(), new.cluster_id()), (id, old.cluster_id()));
    assert!(get(&group(&new, "named").await, "named-7").await == Some(value.clone()));
    let promoted = settle(async || new.promote(id).await).await;
    assert!(matches!(promoted, Ok(()) | Err(RequestError::Engine(Error::NotLearner))));
    assert!(!member_at(&new, &new_url).await.unwrap().is_learner);

    remove(&new, &urls[0]).await;
    assert!(matches!(old.exited().await, Err(ExitError::Removed)));
    assert_eq!(old.read().await.unwrap_err(), Error::Stopped.into());

    // Restart the member at a new URL, with a peer list that is out of date. It still rejoins,
    // because its data directory records its identity.
    new.shutdown().await.unwrap();
    let moved_url = free_url();
    let new = start(&dir.config("new", &moved_url, &urls)).await;
    settle(async || new.set_member_url(id, &moved_url).await).await.unwrap();
    assert_eq!(member_at(&new, &moved_url).await.unwrap().id, new.id());
    for name in ["default", "named"] {
        let group = group(&new, name).await;
        put(&group, "after", "1").await;
        for key in 0..8 {
            assert!(get(&group, &format!("{name}-{key}")).await == Some(value.clone()));
        }
    }
    assert_eq!(settle(async || new.finalize_upgrade().await).await, Ok(ClusterVersion::LATEST));
    stop_all([new]).await;
}

#[tokio::test]
async fn a_wiped_member_is_refused_until_it_is_added_again() {
    let (dir, urls) = (TempDir::new("wiped"), [free_url(), free_url(), free_url()]);
    let configs = dir.configs(&urls);
    let nodes = start_all(&configs).await;
    put(&group(&nodes[2], "default").await, "key", "value").await;
    let old_id = nodes[2].id();
    stop_all(nodes).await;
    std::fs::remove_dir_all(&configs[2].data_dir).unwrap();

    // While its peers are down, the wiped member can start, because none can report that it has run
    // before. They refuse it when they return.
    let wiped = start(&configs[2]).await;
    let nodes = [start(&configs[0]).await, start(&configs[1]).await];
    assert!(matches!(wiped.exited().await, Err(ExitError::DataLost)));

    // While its peers are up, they report that the wiped member has run before, so it does not
    // start at all.
    std::fs::remove_dir_all(&configs[2].data_dir).unwrap();
    let refused = Node::<Shard>::start(configs[2].clone()).await.unwrap_err();
    assert!(matches!(refused, StartError::DataLost { .. }), "{refused}");

    remove(&nodes[0], &urls[2]).await;
    let new_id = add(&nodes[0], &urls[2], false).await;
    let replaced = start(&configs[2]).await;
    assert!(replaced.id() == new_id && new_id != old_id);
    assert_eq!(get(&group(&replaced, "default").await, "key").await.unwrap(), "value");
    stop_all(nodes.into_iter().chain([replaced])).await;
}

#[tokio::test]
async fn leadership_moves_on_request_and_only_stale_reads_survive_the_quorum() {
    let (dir, urls) = (TempDir::new("leader"), [free_url(), free_url()]);
    let configs = dir.configs(&urls);
    let nodes = start_all(&configs).await;
    for (from, to) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
        WAIT.until_async("the target leads", async || {
            let _ = from.transfer_leadership(to.id()).await;
            from.leader() == Some(to.id()) && to.leader() == Some(to.id())
        })
        .await;
    }
    let by_follower = nodes[1].transfer_leadership(NodeId(7)).await.unwrap_err();
    assert!(matches!(
        by_follower,
        RequestError::Engine(Error::NotLeader | Error::BadLeaderTransferee)
    ));
    put(&group(&nodes[0], "default").await, "key", "value").await;

    nodes[1].shutdown().await.unwrap();
    let view = nodes[0].stale_read().await.unwrap();
    assert_eq!(sharded_kv::get(&view, "key").unwrap().unwrap(), "value");
    let (write, read) = tokio::join!(nodes[0].propose(put_command("key", "new")), nodes[0].read());
    let write = write.unwrap_err();
    assert!(write.is_outcome_unknown() && !write.is_transient(), "{write:?}");
    assert!(read.unwrap_err().is_transient());
    stop_all(nodes).await;
}
