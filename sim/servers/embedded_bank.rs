//! The state machine of `embedded`. Each client numbers its requests, so that a retry is applied only once.

use quorate_engine::{LoadError, MemoryMachine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
