//! Named groups: creation, placement, eviction and deletion.

use crate::harness::*;
use crate::machine::{SLOW, is_loaded};
use quorate_engine::{Error, RequestError};
use std::time::Duration;

#[tokio::test]
async fn a_placed_group_is_served_by_its_hosts_and_named_by_the_others() {
    let (dir, urls) = (TempDir::new("placed"), [free_url(), free_url(), free_url()]);
    let mut configs = dir.configs(&urls);
    for (i, config) in configs.iter_mut().enumerate() {
        config.client_urls = vec![format!("app-{i}")];
    }
    let nodes = start_all(&configs).await;
    let create = async |replicas| {
        settle(async || nodes[0].create_placed_group("placed", replicas).await).await
    };
    assert_eq!(create(4).await, Err(Error::BadReplicaCount.into()));
    assert_eq!(create(2).await, Ok(()));
    assert_eq!(create(2).await, Ok(()), "creation is idempotent");
    for changed in [1, 4] {
        assert_eq!(create(changed).await, Ok(()), "the count is only that of a new group");
    }
    let (member, twice) = (nodes[0].id(), [nodes[0].id(); 2]);
    assert_eq!(
        nodes[0].pin_group("placed", &twice).await,
        Err(RequestError::ListedTwice { member })
    );

    let hosts = settle(async || nodes[0].hosts("placed").await).await.unwrap();
    let (on, off): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|node| hosts.iter().any(|host| host.id == node.id()));
    assert_eq!((on.len(), off.len()), (2, 1));
    put(&group(on[0], "placed").await, "key", "value").await;
    assert_eq!(get(&group(on[1], "placed").await, "key").await.unwrap(), "value");
    assert_eq!(get(&group(on[1], "default").await, "key").await, None);

    let elsewhere = settle(async || off[0].group("placed").await).await.unwrap_err();
    for host in &hosts {
        assert!(elsewhere.to_string().contains(&host.peer_urls[0]), "{elsewhere}");
        assert!(host.client_urls[0].starts_with("app-") && host.incarnation.is_none());
    }
    assert_eq!(elsewhere, RequestError::NotHosted { group: "placed".into(), hosts });

    // Remove a member that hosts the group. Its replica moves to the only member that had none.
    let _ = settle(async || off[0].remove_member(on[0].id()).await).await;
    let moved =
        WAIT.until_async("the replica has moved", async || off[0].group("placed").await.ok());
    assert_eq!(get(&moved.await, "key").await.unwrap(), "value");
    assert!(on[0].exited().await.is_err());
    stop_all([on[1].clone(), off[0].clone()]).await;
}

#[tokio::test]
async fn an_evicted_group_is_loaded_and_a_deleted_one_is_gone() {
    let dir = TempDir::new("groups");
    let mut config = dir.configs(&[free_url()]).remove(0);
    config.evict_after = Duration::from_millis(100);
    let node = start(&config).await;
    let create = async |name| settle(async || node.create_group(name).await).await;
    assert_eq!(create("Not valid").await, Err(Error::BadGroupName.into()));
    assert_eq!(create("default").await, Err(RequestError::DefaultGroup));
    assert_eq!(node.delete_group("default").await, Err(RequestError::DefaultGroup));
    assert_eq!(node.group("a").await.unwrap_err(), Error::GroupNotFound.into());
    create("a").await.unwrap();
    create("b").await.unwrap();
    assert_eq!(node.groups().await.unwrap(), ["a", "b"]);

    // Check that every kind of request reloads an evicted group, and that holding a `Group` handle
    // does not prevent eviction.
    let old = group(&node, "a").await;
    let is_evicted = async || !is_loaded(&config.data_dir, old.id());
    WAIT.until_async("the group is evicted", is_evicted).await;
    put(&old, "key", "value").await;
    WAIT.until_async("the group is evicted", is_evicted).await;
    assert_eq!(get(&old, "key").await.unwrap(), "value");
    WAIT.until_async("the group is evicted", is_evicted).await;
    assert_eq!(group(&node, "a").await.stale_read().await.unwrap().len(), 1);

    node.delete_group("a").await.unwrap();
    assert_eq!(node.delete_group("a").await, Err(Error::GroupNotFound.into()));
    node.create_group("a").await.unwrap();
    assert_eq!(get(&group(&node, "a").await, "key").await, None);
    assert_eq!(old.propose(put_command("key", "x")).await, Err(Error::GroupNotFound.into()));
    assert_eq!(old.stale_read().await.unwrap_err(), Error::GroupNotFound.into());
    stop_all([node]).await;
}

#[tokio::test]
async fn a_blocked_apply_does_not_stop_the_other_groups() {
    let (dir, urls) = (TempDir::new("slow"), [free_url()]);
    let node = start_all(&dir.configs(&urls)).await.remove(0);
    // Not the default group: a cluster command in its log does wait for the blocked group.
    for name in ["slow", "other"] {
        settle(async || node.create_group(name).await).await.unwrap();
        assert_eq!(get(&group(&node, name).await, SLOW).await, None);
    }
    let (slow, other) = (group(&node, "slow").await, &group(&node, "other").await);
    WAIT.until_async("the group serves stale reads", async || slow.stale_read().await.ok()).await;
    let gate = crate::machine::GATE.lock().await;
    let meanwhile = async {
        // Long enough for a checkpoint to become due.
        for number in 0..30 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            other.propose(put_command("key", &number.to_string())).await.unwrap();
            assert_eq!(get(other, "key").await, Some(number.to_string()));
        }
        assert_eq!(crate::sharded_kv::get(&slow.stale_read().await.unwrap(), SLOW).unwrap(), None);
        drop(gate);
    };
    tokio::join!(put(&slow, SLOW, "done"), meanwhile);
    assert_eq!(get(&slow, SLOW).await.unwrap(), "done");
    stop_all([node]).await;
}
