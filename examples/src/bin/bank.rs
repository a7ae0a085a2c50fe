//! A replicated bank.
use quorate_engine::{Config, InMemory, LoadError, MemoryMachine, Node};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, error::Error};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    Add { account: String, amount: i64 },
}

#[derive(Default)]
pub struct Bank(pub BTreeMap<String, u64>);

impl MemoryMachine for Bank {
    type Command = Command;
    type Reply = Result<u64, String>;

    fn apply(&mut self, Command::Add { account, amount }: Command) -> Self::Reply {
        let balance = self.0.entry(account).or_default();
        *balance = balance.checked_add_signed(amount).ok_or("balance out of range")?;
        Ok(*balance)
    }
    fn save(&self) -> Vec<u8> {
        quorate_engine::encode(&self.0)
    }
    fn load(bytes: &[u8]) -> Result<Bank, LoadError> {
        quorate_engine::decode(bytes).map(Bank)
    }
}

async fn answer(node: &Node<InMemory<Bank>>, line: &str) -> Result<u64, Box<dyn Error>> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["add", account, amount] => {
            let add = Command::Add { account: account.into(), amount: amount.parse()? };
            Ok(node.propose(add).await??)
        }
        ["get", name] => Ok(node.read().await?.read(|bank| *bank.0.get(name).unwrap_or(&0))),
        _ => Err("expected `add ACCOUNT AMOUNT` or `get ACCOUNT`".into()),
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
        exit = node.stopped() => exit.map_err(|error| error.to_string()),
        end = serve(node.clone(), address) => end.map_err(|error| format!("{address}: {error}")),
    }
}
