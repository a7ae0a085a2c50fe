//! An in-memory state machine in which a bug can be planted. Each command names the bug to exhibit,
//! so that the generic engine is compiled for only one state machine type.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the planted bugs")]

use quorate_dst::{Retry, Simulation, Workload};
use quorate_engine::{InMemory, LoadError, MemoryMachine, decode, encode, probe};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Bug {
    #[default]
    None,
    ReadsClock,
    MapOrder,
    /// Saves a hash map in iteration order. This is harmless, so the simulation must pass: the
    /// saved bytes vary, but they always restore the same state.
    UnorderedSave,
    OmitsFees,
    OmitsSessions,
    NoDeduplication,
    StaleRead,
    Overdraws,
    WrongReply,
    Panics,
    /// Forgets the largest deposit after two retries, so that only a third lost reply shows the bug.
    ForgetsAfterRetries,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Add {
    bug: Bug,
    client: u64,
    sequence: u64,
    account: u64,
    amount: i64,
}

const LARGEST_DEPOSIT: i64 = 9;

type Balances = BTreeMap<u64, i64>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Books {
    balances: Balances,
    fees: u64,
    /// A field that only the deliberate bugs write to, in order to make replicas differ.
    remark: u128,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Bank {
    bug: Bug,
    books: Books,
    /// Each client's latest sequence number and reply.
    sessions: BTreeMap<u64, (u64, i64)>,
    last_amounts: HashMap<u64, i64>,
    /// How often each client has repeated its latest command.
    retries: BTreeMap<u64, u8>,
}

impl MemoryMachine for Bank {
    type Command = Add;
    /// The account's balance afterward.
    type Reply = i64;

    fn apply(&mut self, add: Add) -> i64 {
        self.bug = add.bug;
        if let Some(&(sequence, reply)) = self.sessions.get(&add.client)
            && sequence >= add.sequence
            && add.bug != Bug::NoDeduplication
        {
            if add.bug == Bug::ForgetsAfterRetries && add.amount == LARGEST_DEPOSIT {
                let retries = self.retries.entry(add.client).or_default();
                *retries += 1;
                probe(if *retries == 1 { "first retry" } else { "second retry" });
                if *retries == 2 {
                    self.sessions.remove(&add.client);
                }
            }
            return reply;
        }
        if add.amount == LARGEST_DEPOSIT {
            probe("largest deposit");
        }
        self.retries.remove(&add.client);
        let balance = self.books.balances.entry(add.account).or_default();
        if *balance + add.amount >= 0 || add.bug == Bug::Overdraws {
            *balance += add.amount;
            self.books.fees += 1;
        }
        let mut reply = *balance;
        match add.bug {
            Bug::ReadsClock => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
                self.books.remark = now.as_millis();
            }
            Bug::MapOrder => {
                self.last_amounts.insert(add.account, add.amount);
                self.books.remark = (*self.last_amounts.keys().next().unwrap()).into();
            }
            Bug::UnorderedSave => drop(self.last_amounts.insert(add.account, add.amount)),
            Bug::WrongReply => reply = reply.min(20),
            Bug::Panics => assert!(reply < 20, "too rich"),
            _ => {}
        }
        self.sessions.insert(add.client, (add.sequence, reply));
        reply
    }

    fn save(&self) -> Vec<u8> {
        let mut saved = self.clone();
        match self.bug {
            Bug::OmitsFees => saved.books.fees = 0,
            Bug::OmitsSessions => saved.sessions.clear(),
            _ => {}
        }
        encode(&saved)
    }

    fn load(bytes: &[u8]) -> Result<Bank, LoadError> {
        decode(bytes)
    }
}

pub fn simulation(bug: Bug) -> Simulation<InMemory<Bank>, Books, u64, i64> {
    let mut workload = Workload::<InMemory<Bank>>::new(move |client| Add {
        bug,
        client: client.id(),
        sequence: client.sequence(),
        account: client.between(0, 2),
        amount: client.between(0, 15) as i64 - 6,
    })
    .reads(
        |client| client.between(0, 2),
        |view, account| view.read(|bank| bank.books.balances.get(account).copied().unwrap_or(0)),
    )
    .retry(Retry::UntilAnswered);
    if bug == Bug::StaleRead {
        workload = workload.without_read_barrier();
    }
    let add = |balances: &mut Balances, add: &Add| {
        let balance = balances.entry(add.account).or_default();
        *balance += if *balance + add.amount >= 0 { add.amount } else { 0 };
        *balance
    };
    Simulation::new(workload, |view| view.read(|bank| bank.books.clone()))
        .invariant("no overdraft", |books| books.balances.values().all(|balance| *balance >= 0))
        .model(Balances::new(), add, |balances, account| *balances.get(account).unwrap_or(&0))
        .shrink_for(Duration::ZERO)
}
