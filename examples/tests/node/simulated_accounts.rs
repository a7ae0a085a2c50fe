//! The simulation of the example `accounts`.

use super::accounts::{Accounts, Command};
use quorate_dst::{Retry, Simulation, Workload};
use quorate_engine::{InMemory, LoadError, MemoryMachine, Outbox, Sessions};
use std::collections::BTreeMap;

type Balances = BTreeMap<String, u128>;

/// What each group's only account begins with.
const OPENING_BALANCE: u128 = 100;

/// The example's machine, with money to move. With `KEEPS_CHANGE`, it rounds odd credits down.
pub struct Funded<const KEEPS_CHANGE: bool>(Accounts);

impl<const KEEPS_CHANGE: bool> Default for Funded<KEEPS_CHANGE> {
    fn default() -> Self {
        let mut accounts = Accounts::default();
        accounts.balances.insert("alice".into(), OPENING_BALANCE);
        Funded(accounts)
    }
}

impl<const KEEPS_CHANGE: bool> MemoryMachine for Funded<KEEPS_CHANGE> {
    type Command = Command;
    type Reply = Result<u128, String>;

    const SESSIONS: Sessions<Self::Reply> = Sessions::ON;

    fn apply(&mut self, mut command: Command) -> Self::Reply {
        if KEEPS_CHANGE && let Command::Credit { amount, .. } = &mut command {
            *amount &= !1;
        }
        self.0.apply(command)
    }
    fn outbox(&mut self) -> Option<&mut Outbox<Command>> {
        self.0.outbox()
    }
    fn save(&self) -> Vec<u8> {
        self.0.save()
    }
    fn load(bytes: &[u8]) -> Result<Self, LoadError> {
        Accounts::load(bytes).map(Funded)
    }
}

pub fn simulation<const BUG: bool>() -> Simulation<InMemory<Funded<BUG>>, Balances> {
    let workload = Workload::<InMemory<Funded<BUG>>>::new(|client| Command::Transfer {
        from: client.pick(&["alice", "bob"]).into(),
        to: client.pick(&["alice", "bob"]).into(),
        to_shard: client.any_group_name(),
        amount: client.between(1, 30),
    });
    Simulation::new(workload.retry(Retry::InSession), |view| view.read(|it| it.0.balances.clone()))
        .groups(3)
        .cluster_invariant("the total holds", |groups, in_flight| {
            let held: u128 = groups.iter().flat_map(|balances| balances.values()).sum();
            let moving: u128 = in_flight.iter().map(amount_of).sum();
            held + moving == groups.len() as u128 * OPENING_BALANCE
        })
}

fn amount_of(command: &Command) -> u128 {
    let (Command::Credit { amount, .. } | Command::Transfer { amount, .. }) = command;
    u128::from(*amount)
}
