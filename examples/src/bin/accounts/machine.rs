//! The state of one group of accounts.

use quorate_engine::{
    LoadError, MemoryMachine, MemoryView, Outbox, Query, Routing, Sessions, StorageError,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    Credit { account: String, amount: u64 },
    Transfer { from: String, to: String, to_shard: String, amount: u64 },
}

#[derive(Default)]
pub struct Accounts {
    pub balances: BTreeMap<String, u128>,
    outbox: Outbox<Command>,
}

impl MemoryMachine for Accounts {
    type Command = Command;
    type Reply = Result<u128, String>;

    const SESSIONS: Sessions<Self::Reply> = Sessions::ON;
    const ROUTING: Routing<Self::Reply, MemoryView<Self>> = Routing::with_query::<Read>();

    fn apply(&mut self, command: Command) -> Self::Reply {
        match command {
            Command::Credit { account, amount } => {
                let balance = self.balances.entry(account).or_default();
                *balance += u128::from(amount);
                Ok(*balance)
            }
            Command::Transfer { from, to, to_shard, amount } => {
                let balance = self.balances.get_mut(&from).ok_or("no such account")?;
                let rest = balance.checked_sub(amount.into()).ok_or("insufficient funds")?;

                let credit = Command::Credit { account: to, amount };
                self.outbox.send(&to_shard, &credit).map_err(|error| error.to_string())?;
                *balance = rest;
                Ok(rest)
            }
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Command>> {
        Some(&mut self.outbox)
    }

    fn save(&self) -> Vec<u8> {
        quorate_engine::encode(&self.balances)
    }

    fn load(bytes: &[u8]) -> Result<Accounts, LoadError> {
        Ok(Accounts { balances: quorate_engine::decode(bytes)?, outbox: Outbox::default() })
    }
}

#[derive(Serialize, Deserialize)]
pub enum Read {
    Balance(String),
    Total,
}

impl Query for Read {
    type View = MemoryView<Accounts>;
    type Answer = u128;

    fn answer(&self, view: &MemoryView<Accounts>) -> Result<u128, StorageError> {
        Ok(view.read(|accounts| match self {
            Read::Balance(account) => accounts.balances.get(account).copied().unwrap_or(0),
            Read::Total => accounts.balances.values().sum(),
        }))
    }
}
