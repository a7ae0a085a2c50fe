//! A store of the application's own that passes numbers on to other groups.

use super::ledger::{Ledger, Numbers};
use quorate_dst::{Simulation, Workload};
use quorate_engine::{
    Context, InStore, LogIndex, OpenContext, Outbox, Records, Restorer, StoreDir, StoreError,
    StoreMachine,
};

/// A number, and the groups that it has yet to visit.
type Command = (u64, Vec<String>);

pub struct Forwarder {
    ledger: Ledger,
    outbox: Outbox<Command>,
}

impl StoreMachine for Forwarder {
    type Command = Command;
    type Reply = u64;
    type View = Numbers;

    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Forwarder, LogIndex), StoreError> {
        let (ledger, index) = Ledger::open(context, dir)?;
        Ok((Forwarder { ledger, outbox: Outbox::default() }, index))
    }

    fn apply(&mut self, (number, mut route): Command) -> Result<u64, StoreError> {
        if let Some(next) = route.pop() {
            self.outbox.send(&next, &(number, route))?;
        }
        self.ledger.apply(number)
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Command>> {
        Some(&mut self.outbox)
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        self.ledger.commit(index)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.ledger.sync()
    }

    fn state_hash(&self) -> u64 {
        self.ledger.state_hash()
    }

    fn view(&self) -> Numbers {
        self.ledger.view()
    }

    fn snapshot(&mut self) -> Result<Records, StoreError> {
        self.ledger.snapshot()
    }

    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Ledger::restore(values, dir)
    }
}

pub fn simulation() -> Simulation<InStore<Forwarder>, Vec<u64>> {
    let workload = Workload::<InStore<Forwarder>>::new(|client| {
        let route = (0..client.between(0, 2)).map(|_| client.any_group_name()).collect();
        (client.between(1, 1_000), route)
    });
    Simulation::new(workload, |view| view.lock().unwrap().clone())
}
