//! Upgrades and rollbacks of an application.

use crate::harness::*;
use crate::machine::Shard;
use crate::queue::{Reply, v1, v2};
use quorate_engine::{
    Config, GroupId, InMemory, LoadError, MemoryMachine, Node, RequestError, StartError,
    VersionError,
};

type Old = InMemory<v1::Queue>;
type New = InMemory<v2::Queue>;

async fn upgrade(node: &Node<New>) -> Result<(), RequestError> {
    let versions = node.versions().await?;
    if versions.supported > versions.active {
        node.activate_version(versions.supported).await?;
    }
    Ok(())
}

async fn start_new(config: &Config) -> Node<New> {
    Node::start(config.clone()).await.unwrap()
}

#[tokio::test]
async fn members_can_be_rolled_back_until_the_version_is_activated() {
    let (dir, urls) = (TempDir::new("versions"), [(); 3].map(|()| free_url()));
    let configs = dir.configs(&urls);
    let mut old = start_all_of::<Old>(&configs).await;
    settle(async || old[0].create_group("idle").await).await.unwrap();
    settle(async || old[0].propose(v1::Command::Push("a".into())).await).await.unwrap();
    stop_all(old.drain(..2)).await;
    let mut new = vec![start_new(&configs[0]).await, start_new(&configs[1]).await];

    settle(async || new[0].propose(v2::Command::Push("b".into())).await).await.unwrap();
    let cancel =
        async |node: &Node<New>| settle(async || node.propose(v2::Command::Cancel(1)).await).await;
    assert_eq!(cancel(&new[0]).await, Err(RequestError::VersionNotActive { needed: 2, active: 1 }));
    let expected = format!("{} supports only version 1", urls[2]);
    WAIT.until_async("all members answer", async || {
        new[0].activate_version(2).await.unwrap_err().to_string().ends_with(&expected)
    })
    .await;

    stop_all(new.pop()).await;
    let rolled_back = Node::<Old>::start(configs[1].clone()).await.unwrap();
    let view = settle(async || rolled_back.read().await).await.unwrap();
    assert!(view.read(|queue| queue.jobs.values().any(|job| job == "b")));
    stop_all([rolled_back, old.remove(0)]).await;
    new.push(start_new(&configs[1]).await);
    let refused = settle(async || new[0].activate_version(2).await).await.unwrap_err();
    assert!(refused.to_string().contains(&format!("{} does not answer", urls[2])), "{refused}");

    new.push(start_new(&configs[2]).await);
    WAIT.until_async("the version is active", async || {
        upgrade(&new[0]).await.ok()?;
        (new[0].versions().await.ok()?.active == 2).then_some(())
    })
    .await;
    assert_eq!(cancel(&new[2]).await, Ok(Reply::Removed(true)));
    let idle = settle(async || new[1].group("idle").await).await.unwrap();
    assert_eq!(settle(async || idle.read().await).await.unwrap().read(|it| it.finished), Some(0));
    let undone = settle(async || new[0].activate_version(1).await).await.unwrap_err();
    assert!(undone.to_string().contains("cannot be undone"), "{undone}");
    stop_all(new).await;

    let error = Node::<Old>::start(configs[0].clone()).await.unwrap_err();
    let too_old = VersionError::BinaryTooOld { group: GroupId::ROOT, version: 2, newest: 1 };
    assert!(matches!(error, StartError::Version(found) if found == too_old), "{error}");
    stop_all([start_new(&configs[0]).await]).await;
}

#[tokio::test]
async fn a_new_cluster_starts_at_the_newest_version_even_after_a_restart() {
    let (dir, urls) = (TempDir::new("new-version"), [free_url()]);
    let config = &dir.configs(&urls)[0];
    stop_all([start_new(config).await]).await;
    let node = start_new(config).await;
    let cancelled = settle(async || node.propose(v2::Command::Cancel(1)).await).await;
    assert_eq!(cancelled, Ok(Reply::Removed(false)));
    stop_all([node]).await;
}

/// A member cannot tell a peer that is down from one that has activated a version without it.
#[tokio::test]
async fn a_command_waits_until_its_member_knows_the_active_version() {
    let (dir, urls) = (TempDir::new("unknown-version"), [(); 2].map(|()| free_url()));
    let configs = dir.configs(&urls);
    let old = start_all_of::<Old>(&configs).await;
    settle(async || old[0].create_placed_group("solo", 1).await).await.unwrap();
    let hosts = settle(async || old[0].hosts("solo").await).await.unwrap();
    stop_all(old).await;
    let mut new = start_all_of::<New>(&configs).await;
    new.sort_by_key(|node| node.id() != hosts[0].id);
    let solo = settle(async || new[0].group("solo").await).await.unwrap();
    let push = async || solo.propose(v2::Command::Push("a".into())).await;
    settle(push).await.unwrap();

    stop_all(new.pop()).await;
    push().await.unwrap_err();
    stop_all(new).await;
}

/// A release that has dropped the code for version 1.
#[derive(Default)]
struct Newest;

impl MemoryMachine for Newest {
    type Command = ();
    type Reply = ();

    const VERSION: u32 = 3;
    const OLDEST_VERSION: u32 = 2;

    fn apply(&mut self, (): ()) {}
    fn save(&self) -> Vec<u8> {
        Vec::new()
    }
    fn load(_: &[u8]) -> Result<Newest, LoadError> {
        Ok(Newest)
    }
}

#[tokio::test]
async fn a_binary_without_the_active_version_is_too_new_and_changes_nothing() {
    let (dir, urls) = (TempDir::new("too-new"), [free_url()]);
    let configs = dir.configs(&urls);
    let push = async |node: &Node<Old>| node.propose(v1::Command::Push("a".into())).await;
    let old = start_all_of::<Old>(&configs).await;
    assert_eq!(push(&old[0]).await, Ok(Reply::Pushed(1)));
    stop_all(old).await;

    let error = Node::<InMemory<Newest>>::start(configs[0].clone()).await.unwrap_err();
    let too_new = VersionError::BinaryTooNew { group: GroupId::ROOT, version: 1, oldest: 2 };
    assert!(matches!(error, StartError::Version(found) if found == too_new), "{error}");
    let old = start_all_of::<Old>(&configs).await;
    assert_eq!(push(&old[0]).await, Ok(Reply::Pushed(2)));
    stop_all(old).await;
}

#[tokio::test]
async fn a_leader_says_that_it_cannot_decode_a_command() {
    let (dir, urls) = (TempDir::new("undecodable"), [(); 2].map(|()| free_url()));
    let configs = dir.configs(&urls);
    let (old, other) =
        (Node::<Old>::start(configs[0].clone()).await.unwrap(), start(&configs[1]).await);
    WAIT.until_async("the old binary leads", async || {
        _ = other.default_group().transfer_leadership(old.id()).await;
        (other.leader() == Some(old.id())).then_some(())
    })
    .await;
    let refused = settle(async || other.propose(put_command("key", "value")).await).await;
    assert_eq!(refused, Err(RequestError::UnknownToLeader { leader: old.id() }));
    tokio::join!(stop_all([old]), stop_all::<Shard>([other]));
}
