//! Records the files of applications on the engine: for each kind of state machine, a backup and the
//! data directory of a stopped member. release.sh compiles it against a release, with that release's
//! examples. examples/tests/node/compat.rs reads the files.

use super::{bank, ledger::Ledger, sharded_kv};
use quorate_engine::{Config, InMemory, InStore, Node};
use std::error::Error;
use std::path::Path;
use std::time::Duration;

const URL: &str = "http://127.3.90.1:2380";
const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

#[tokio::main(flavor = "current_thread")]
pub async fn record(dir: &Path) -> Result<(), Box<dyn Error>> {
    let config = |name| Config::new("test", dir.join(name), URL, &[URL.to_string()]);

    let node = Node::<InMemory<bank::Bank>>::start(config("memory")).await?;
    node.propose(bank::Command::Add { account: "alice".into(), amount: 7 }).await??;
    node.backup(dir.join("memory.backup")).await?;
    node.shutdown().await?;

    let node = Node::<sharded_kv::Shard>::start(config("trees")).await?;
    node.create_group("everywhere").await?;
    node.create_placed_group("placed", 1).await?;
    for name in ["default", "everywhere", "placed"] {
        let put = sharded_kv::Command::Put { key: "name".into(), value: name.repeat(1_000) };
        node.group(name).await?.propose(put).await?;
    }
    node.backup(dir.join("trees.backup")).await?;
    node.shutdown().await?;

    let node = Node::<InStore<Ledger>>::start(config("store")).await?;
    let session = node.default_group().open_session(CENTURY).await?;
    node.default_group().propose_once(session, 1, 10).await?;
    node.default_group().propose_once(session, 2, 20).await?;
    std::fs::write(dir.join("session"), session.0.to_string())?;
    node.backup(dir.join("store.backup")).await?;
    Ok(node.shutdown().await?)
}
