//! A process that keeps a `MemoryView`, while its group is evicted and then written through another.

use crate::line_server::answer_lines;
use crate::own_stores::{WAIT, start_processes};
use crate::queue::v1::{Command, Queue};
use crate::tally::ARGUMENTS;
use quorate_engine::{Config, InMemory, Node, StoreError};
use std::time::Duration;

#[tokio::main(flavor = "current_thread")]
async fn serve(arguments: &[&str]) -> Result<(), StoreError> {
    let mut config = Config::new("kept", arguments[0], arguments[2], arguments[3..].to_vec());
    config.evict_after = Duration::from_millis(500);
    let (node, mut kept) = (Node::<InMemory<Queue>>::start(config).await.unwrap(), None);
    let answer = async |line: &str| -> Result<String, StoreError> {
        match line {
            "create" => node.create_group("jobs").await?,
            "push" => _ = node.group("jobs").await?.propose(Command::Push("job".into())).await?,
            "keep" => kept = Some(node.group("jobs").await?.read().await?),
            "catch-up" => _ = node.group("jobs").await?.read().await?,
            _ => return Ok(kept.as_ref().unwrap().is_detached().to_string()),
        }
        Ok(kept.as_ref().map_or("ok".into(), |view| view.read(|queue| queue.pushed.to_string())))
    };
    answer_lines(arguments[1], answer).await
}

#[test]
fn a_kept_view_is_current_or_says_that_it_is_not() {
    if let Ok(arguments) = std::env::var(ARGUMENTS) {
        return serve(&Vec::from_iter(arguments.lines())).unwrap();
    }
    let it = start_processes();
    assert_eq!(it.ask(0, "create"), "ok");
    let (mut before, mut pause) = (it.ask(1, "keep"), Duration::from_millis(100));
    WAIT.until("an eviction has left the view behind", || {
        std::thread::sleep(pause);
        pause *= 2;
        assert_eq!(it.ask(0, "push"), "ok");
        std::mem::replace(&mut before, it.ask(1, "catch-up")) == before
    });
    assert_eq!(it.ask(1, "is-detached"), "true");
    assert_ne!(it.ask(1, "keep"), before);
}
