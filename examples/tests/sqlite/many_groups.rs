//! Many more SQLite groups than the process has file descriptors for.

use crate::sqlite::{Command, Database};
use crate::temporary::{TempDir, WAIT, free_url};
use quorate_engine::{Config, InStore, Node, RequestError};
use std::path::Path;
use std::time::Instant;
use tokio::task::{JoinSet, LocalSet};

const DIRECTORY: &str = "QUORATE_SQLITE_DIRECTORY";
const CLIENTS: usize = 16;

/// `QUORATE_SQLITE_GROUPS` sets the number of groups. The test runs itself twice, under a limit of 1,024
/// descriptors: once to write to every group, and once more to read and write them all.
#[tokio::test]
async fn many_groups_serve_and_restart_with_few_descriptors() {
    let groups = std::env::var("QUORATE_SQLITE_GROUPS").map_or(300, |it| it.parse().unwrap());
    if let Ok(arguments) = std::env::var(DIRECTORY) {
        let (url, dir) = arguments.split_once(' ').unwrap();
        return use_groups(Path::new(dir), url, groups).await;
    }

    let (dir, url) = (TempDir::new("sqlite-groups"), free_url());
    for _ in 0..2 {
        let mut child = std::process::Command::new("sh");
        child.args(["-c", "ulimit -n 1024 && exec \"$0\" many_groups_serve --nocapture"]);
        child.arg(std::env::current_exe().unwrap());
        child.env(DIRECTORY, format!("{url} {}", dir.0.display()));
        assert!(child.status().unwrap().success());
    }
}

/// Ends the process without a shutdown.
async fn use_groups(dir: &Path, url: &str, groups: usize) {
    let (began, is_restart) = (Instant::now(), dir.join("member").exists());
    let node =
        Node::<InStore<Database>>::start(Config::new("sqlite", dir, url, [url])).await.unwrap();
    println!("started after {:.1?}", began.elapsed());

    let (mut clients, tasks) = (JoinSet::new(), LocalSet::new());
    for client in 0..CLIENTS {
        let node = node.clone();
        let work = async move {
            for number in (client..groups).step_by(CLIENTS) {
                let name = format!("shard-{number}");
                let served = async || match use_group(&node, &name, is_restart).await {
                    Err(error) if error.is_transient() => None,
                    result => Some(result),
                };
                WAIT.until_async(&name, served).await.unwrap();
            }
        };
        clients.spawn_local_on(work, &tasks);
    }
    tasks.run_until(clients.join_all()).await;

    assert!(node.status().await.unwrap().groups.iter().all(|group| group.failure.is_none()));
    println!("used {groups} groups after {:.1?}", began.elapsed());
    std::process::exit(0);
}

async fn use_group(
    node: &Node<InStore<Database>>,
    name: &str,
    is_restart: bool,
) -> Result<(), RequestError> {
    node.create_group(name).await?;
    let group = node.group(name).await?;
    if is_restart {
        assert_eq!(group.read().await?.get("name").unwrap().as_deref(), Some(name));
    }
    group.propose(Command::Put { key: "name".into(), text: name.into() }).await.map(drop)
}
