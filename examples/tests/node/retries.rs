//! The obvious retry loop applies a command once, with or without a session.

use crate::harness::*;
use crate::ledger::Ledger;
use quorate_engine::{InStore, Node};
use std::time::Duration;

#[tokio::test]
async fn a_timeout_is_transient_only_in_a_session() {
    let (dir, urls) = (TempDir::new("retries"), [(); 2].map(|()| free_url()));
    let configs = dir.configs(&urls);
    let mut nodes = start_all_of::<InStore<Ledger>>(&configs).await;
    let open = async || nodes[0].default_group().open_session(Duration::from_secs(600)).await;
    let session = settle(open).await.unwrap();

    // The leader logs both commands, but has no quorum to commit them.
    let follower = usize::from(nodes[0].leader() == Some(nodes[0].id()));
    stop_all([nodes.remove(follower)]).await;
    let group = nodes[0].default_group();
    let (plain, once) =
        tokio::join!(settle(async || group.propose(1).await), group.propose_once(session, 1, 2));
    assert!(plain.unwrap_err().is_outcome_unknown());
    let once = once.unwrap_err();
    assert!(once.is_outcome_unknown() && once.is_transient(), "{once:?}");

    let returned = Node::start(configs[follower].clone()).await.unwrap();
    settle(async || group.propose_once(session, 1, 2).await).await.unwrap();
    let mut numbers = settle(async || group.read().await).await.unwrap().lock().unwrap().clone();
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 2]);
    stop_all([nodes.remove(0), returned]).await;
}
