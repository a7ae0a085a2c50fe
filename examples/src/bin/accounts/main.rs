//! Accounts that are spread over groups. A transfer debits one group, which sends the credit to the other.

pub mod machine;

use machine::{Accounts, Command, Read};
use quorate_engine::{Config, Group, InMemory, Node, RequestError};
use std::{error::Error, sync::Arc, time::Duration};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// The number of groups. It decides where each account is kept, so it cannot change later.
pub const SHARDS: usize = 8;
const REPLICAS: u64 = 3;

pub struct Service {
    shards: Vec<Group<InMemory<Accounts>>>,
}

impl Service {
    /// Creates the groups, unless another member has.
    pub async fn open(node: &Node<InMemory<Accounts>>) -> Result<Service, RequestError> {
        let mut shards = Vec::new();
        for name in (0..SHARDS).map(|number| format!("shard-{number}")) {
            node.create_placed_group(&name, REPLICAS).await?;
            shards.push(node.group(&name).await?);
        }
        Ok(Service { shards })
    }

    /// Unlike the standard library's hashers, FNV-1a is the same in every process and Rust release.
    fn shard(&self, account: &str) -> &Group<InMemory<Accounts>> {
        let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        &self.shards[account.bytes().fold(0x811c_9dc5, step) as usize % SHARDS]
    }

    pub async fn answer(&self, line: &str) -> Result<u128, Box<dyn Error + Send + Sync>> {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["deposit", account, amount] => {
                let credit = Command::Credit { account: account.into(), amount: amount.parse()? };
                Ok(self.shard(account).propose(credit).await??)
            }
            ["transfer", from, to, amount] => {
                let (to_shard, amount) = (self.shard(to).name().into(), amount.parse()?);
                let transfer = Command::Transfer { from: from.into(), to: to.into(), to_shard, amount };
                Ok(self.shard(from).propose(transfer).await??)
            }
            ["get", account] => Ok(self.shard(account).query(Read::Balance(account.into())).await?),
            // The sum is exact only while no transfer is on its way.
            ["total"] => {
                let mut total = 0;
                for shard in &self.shards {
                    total += shard.query(Read::Total).await?;
                }
                Ok(total)
            }
            _ => Err("expected `deposit ACCOUNT AMOUNT`, `transfer FROM TO AMOUNT`, `get ACCOUNT` or `total`".into()),
        }
    }

    async fn serve_client(self: Arc<Self>, stream: TcpStream) -> std::io::Result<()> {
        let (reader, mut writer) = stream.into_split();
        let mut lines = BufReader::new(reader).lines();
        while let Some(line) = lines.next_line().await? {
            let reply = match self.answer(&line).await {
                Ok(number) => format!("{number}\n"),
                Err(error) => format!("error: {error}\n"),
            };
            writer.write_all(reply.as_bytes()).await?;
        }
        Ok(())
    }
}

async fn serve(node: &Node<InMemory<Accounts>>, address: &str) -> Result<(), Box<dyn Error>> {
    let listener =
        TcpListener::bind(address).await.map_err(|error| format!("{address}: {error}"))?;
    let service = loop {
        match Service::open(node).await {
            Err(error) if error.is_transient() => {
                tokio::time::sleep(Duration::from_millis(100)).await
            }
            opened => break Arc::new(opened?),
        }
    };
    loop {
        tokio::spawn(service.clone().serve_client(listener.accept().await?.0));
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), String> {
    let [_, dir, address, url, peers @ ..] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: accounts DATA_DIR CLIENT_ADDRESS OWN_URL PEER_URL...".into());
    };
    let config = Config::new("accounts", dir, url, peers);
    let node = Node::start(config).await.map_err(|error| error.to_string())?;
    tokio::select! {
        biased;
        exit = node.stopped() => exit.map_err(|error| error.to_string()),
        end = serve(&node, address) => end.map_err(|error| error.to_string()),
    }
}
