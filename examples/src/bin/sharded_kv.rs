//! A key-value store whose keys are spread over many Raft groups. Each group has its own leader, and
//! keeps its keys in a B+tree on disk, so the data need not fit in memory.

use quorate_engine::{
    ApplyContext, Config, Group, GroupId, Node, RequestError, StateMachine, StorageError, Tree,
    View,
};
use serde::{Deserialize, Serialize};
use std::{error::Error, sync::Arc, time::Duration};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// The number of groups. It decides where each key is stored, so it cannot change later.
pub const SHARDS: usize = 32;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    Put { key: String, value: String },
    Delete { key: String },
}

/// The state of one group.
#[derive(Debug)]
pub struct Shard {
    tree: Tree,
}

impl StateMachine for Shard {
    type Command = Command;
    /// The key's previous value.
    type Reply = Option<String>;
    type View = View;
    type Extension = ();

    fn open(_: GroupId, mut trees: Vec<Tree>) -> Result<Shard, StorageError> {
        Ok(Shard { tree: trees.remove(0) })
    }

    fn apply(&mut self, command: Command, _: ApplyContext) -> Result<Self::Reply, StorageError> {
        let previous = match command {
            Command::Put { key, value } => self.tree.put(key.as_bytes(), value.into(), true)?,
            Command::Delete { key } => self.tree.remove(key.as_bytes())?,
        };
        Ok(previous.map(|item| String::from_utf8_lossy(&item.value).into()))
    }

    fn view(&self) -> View {
        self.tree.view()
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        vec![&mut self.tree]
    }
}

/// Looks up `key` in a view of its shard.
pub fn get(view: &View, key: &str) -> Result<Option<String>, StorageError> {
    Ok(view.get(key.as_bytes())?.map(|item| String::from_utf8_lossy(&item.value).into()))
}

/// Returns the shard of `key`. Unlike the standard library's hashers, FNV-1a is the same in every
/// process and Rust release.
pub fn shard_of(key: &str) -> usize {
    let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    key.bytes().fold(0x811c_9dc5, step) as usize % SHARDS
}

/// Returns the group with this name, and creates it if no member has done so yet.
async fn open_shard(node: &Node<Shard>, name: &str) -> Result<Group<Shard>, RequestError> {
    match node.group(name).await {
        Err(RequestError::Engine(quorate_engine::Error::GroupNotFound)) => {
            node.create_group(name).await?;
            node.group(name).await
        }
        found => found,
    }
}

async fn answer(shards: &[Group<Shard>], line: &str) -> Result<Option<String>, Box<dyn Error>> {
    match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        ["put", key, value] => {
            let put = Command::Put { key: key.into(), value: value.into() };
            Ok(shards[shard_of(key)].propose(put).await?)
        }
        ["delete", key] => {
            Ok(shards[shard_of(key)].propose(Command::Delete { key: key.into() }).await?)
        }
        ["get", key] => Ok(get(&shards[shard_of(key)].read().await?, key)?),
        _ => Err("expected `put KEY VALUE`, `delete KEY` or `get KEY`".into()),
    }
}

async fn serve_client(shards: Arc<[Group<Shard>]>, stream: TcpStream) -> std::io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    while let Some(line) = lines.next_line().await? {
        let reply = match answer(&shards, &line).await {
            Ok(Some(value)) => format!("value {value}\n"),
            Ok(None) => "none\n".to_string(),
            Err(error) => format!("error: {error}\n"),
        };
        writer.write_all(reply.as_bytes()).await?;
    }
    Ok(())
}

async fn serve(node: &Node<Shard>, address: &str) -> Result<(), Box<dyn Error>> {
    let listener =
        TcpListener::bind(address).await.map_err(|error| format!("{address}: {error}"))?;
    let mut shards = Vec::new();
    while shards.len() < SHARDS {
        match open_shard(node, &format!("shard-{}", shards.len())).await {
            Ok(shard) => shards.push(shard),
            Err(error) if error.is_transient() => {
                eprintln!("waiting for the other members: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            // The member is stopping, and `stopped` has the reason.
            Err(RequestError::Engine(quorate_engine::Error::Stopped)) => {
                return Ok(node.stopped().await?);
            }
            Err(error) => return Err(error.into()),
        }
    }
    let shards: Arc<[_]> = shards.into();
    loop {
        tokio::spawn(serve_client(shards.clone(), listener.accept().await?.0));
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), String> {
    let [_, dir, address, url, peers @ ..] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: sharded-kv DATA_DIR CLIENT_ADDRESS OWN_URL PEER_URL...".into());
    };
    let config = Config::new("sharded-kv", dir, url, peers);
    let node = Node::start(config).await.map_err(|error| error.to_string())?;
    tokio::select! {
        exit = node.stopped() => exit.map_err(|error| error.to_string()),
        end = serve(&node, address) => end.map_err(|error| error.to_string()),
        _ = tokio::signal::ctrl_c() => node.shutdown().await.map_err(|error| error.to_string()),
    }
}
