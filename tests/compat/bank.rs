//! The bank example of release 0.2, which must keep compiling and working unchanged. Each client
//! numbers its requests, so that a retry is applied only once.
use quorate_engine::{Config, InMemory, LoadError, MemoryMachine, Node};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, error::Error};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Add {
    pub client: u64,
    pub seq: u64,
    pub account: String,
    pub amount: i64,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Bank {
    pub balances: BTreeMap<String, u64>,
    /// Each client's latest sequence number, and the reply that it got.
    latest: BTreeMap<u64, (u64, Result<u64, String>)>,
}

impl MemoryMachine for Bank {
    type Command = Add;
    type Reply = Result<u64, String>;

    fn apply(&mut self, add: Add) -> Self::Reply {
        if let Some((seq, reply)) = self.latest.get(&add.client).filter(|it| it.0 >= add.seq) {
            return if *seq == add.seq { reply.clone() } else { Err("outdated request".into()) };
        }
        let balance = self.balances.entry(add.account).or_default();
        let reply = balance.checked_add_signed(add.amount).ok_or("balance out of range".into());
        *balance = *reply.as_ref().unwrap_or(balance);
        self.latest.insert(add.client, (add.seq, reply.clone()));
        reply
    }
    fn save(&self) -> Vec<u8> {
        quorate_engine::encode(self)
    }
    fn load(bytes: &[u8]) -> Result<Bank, LoadError> {
        quorate_engine::decode(bytes)
    }
}

async fn answer(node: &Node<InMemory<Bank>>, line: &str) -> Result<u64, Box<dyn Error>> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["add", client, seq, account, amount] => {
            let (client, seq, amount) = (client.parse()?, seq.parse()?, amount.parse()?);
            Ok(node.propose(Add { client, seq, account: account.into(), amount }).await??)
        }
        ["get", name] => Ok(node.read().await?.read(|it| *it.balances.get(name).unwrap_or(&0))),
        _ => Err("expected `add CLIENT SEQ ACCOUNT AMOUNT` or `get ACCOUNT`".into()),
    }
}

async fn serve(node: Node<InMemory<Bank>>, address: &str) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::bind(address).await?;
    loop {
        let (node, (reader, mut writer)) = (node.clone(), listener.accept().await?.0.into_split());
        tokio::spawn(async move {
            let mut lines = BufReader::new(reader).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let reply = answer(&node, &line).await.map_err(|error| format!("error: {error}"));
                let reply = reply.map_or_else(|error| error, |balance| balance.to_string()) + "\n";
                let Ok(()) = writer.write_all(reply.as_bytes()).await else { break };
            }
        });
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), String> {
    let [_, dir, address, url, all @ ..] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: bank DATA_DIR CLIENT_ADDRESS OWN_URL PEER_URL...".into());
    };
    let node = Node::start(Config::new("bank", dir, url, all)).await.map_err(|e| e.to_string())?;
    tokio::select! {
        exit = node.exited() => exit.map_err(|error| error.to_string()),
        end = serve(node.clone(), address) => end.map_err(|error| format!("{address}: {error}")),
    }
}
