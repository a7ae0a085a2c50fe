//! A process that keeps a `MemoryView`, while its group is evicted and then written through another.

use crate::own_stores::{WAIT, start_processes};
use crate::queue::v1::{Command, Queue};
use crate::tally::ARGUMENTS;
use quorate_engine::{Config, InMemory, Node, RequestError};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

#[tokio::main(flavor = "current_thread")]
async fn serve(arguments: &[&str]) -> std::io::Result<()> {
    let mut config = Config::new("kept", arguments[0], arguments[2], arguments[3..].to_vec());
    config.evict_after = Duration::from_millis(500);
    let (node, mut kept) = (Node::<InMemory<Queue>>::start(config).await.unwrap(), None);
    let mut answer = async |line: &str| -> Result<String, RequestError> {
        match line {
            "create" => node.create_group("jobs").await?,
            "push" => _ = node.group("jobs").await?.propose(Command::Push("job".into())).await?,
            "keep" => kept = Some(node.group("jobs").await?.read().await?),
            "catch-up" => _ = node.group("jobs").await?.read().await?,
            _ => return Ok(kept.as_ref().unwrap().is_detached().to_string()),
        }
        Ok(kept.as_ref().map_or("ok".into(), |view| view.read(|queue| queue.pushed.to_string())))
    };
    let listener = tokio::net::TcpListener::bind(arguments[1]).await?;
    loop {
        let (reader, mut writer) = listener.accept().await?.0.into_split();
        let line = BufReader::new(reader).lines().next_line().await?.unwrap_or_default();
        let reply = answer(&line).await.unwrap_or_else(|error| error.to_string());
        writer.write_all((reply + "\n").as_bytes()).await?;
    }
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
