//! A store of the application's own, which has the bugs that the nemesis gives it.

use crate::applications::ledger::{Ledger, Numbers};
use crate::isolation::lock;
use quorate_engine::{
    Context, LogIndex, OpenContext, Records, Restorer, StoreDir, StoreError, StoreMachine,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

/// Marks a number that a replica has miscounted.
pub const WRONG: u64 = 1 << 63;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    OpenFails,
    ApplyFails,
    SyncFails,
    SnapshotIsIncomplete,
    /// It affects only the next command.
    Miscounts,
}

/// What the nemesis and the stores of all machines share.
#[derive(Default)]
pub struct Bugs {
    pub active: BTreeSet<(usize, String, Bug)>,
    /// The machine that has miscounted, and the position of that number.
    pub miscounted: Option<(usize, u64)>,
    /// By machine and group, the highest position that it has applied.
    pub applied: BTreeMap<(usize, String), u64>,
    /// The machines and groups whose replica the operator is discarding.
    pub discarding: BTreeSet<(usize, String)>,
    /// Whether a right replica that the operator discarded has been replaced with the miscounted state.
    pub is_miscount_accepted: bool,
    /// The machines on which `PLACED` has had a bug that makes its replica fail.
    pub failed: BTreeSet<usize>,
    /// The machines that a fault, a bug or the operator may have kept from reporting the hash of `PLACED`.
    pub disturbed: BTreeSet<usize>,
}

/// The value in a member's `Config::context`.
#[derive(Clone)]
pub struct Machine {
    pub host: usize,
    pub bugs: Arc<Mutex<Bugs>>,
}

pub struct Shard {
    ledger: Ledger,
    machine: Machine,
    group: String,
}

impl Shard {
    fn key(&self, bug: Bug) -> (usize, String, Bug) {
        (self.machine.host, self.group.clone(), bug)
    }

    fn has(&self, bug: Bug) -> bool {
        lock(&self.machine.bugs).active.contains(&self.key(bug))
    }

    fn note_accepted_miscount(&self) {
        let (host, mut bugs) = (self.machine.host, lock(&self.machine.bugs));
        let is_wrong = lock(&self.ledger.view()).iter().any(|number| number & WRONG != 0);
        let is_copy = is_wrong && bugs.miscounted.is_some_and(|(first, _)| first != host);

        // A leader that hears from the remaining right replica must not send the miscounted state.
        let may_be_unheard = bugs.disturbed.iter().any(|other| *other != host);
        if is_copy && may_be_unheard && bugs.discarding.contains(&(host, self.group.clone())) {
            bugs.is_miscount_accepted = true;
        }
    }

    fn fail_if(&self, bug: Bug) -> Result<(), StoreError> {
        if self.has(bug) { Err(format!("{bug:?}").into()) } else { Ok(()) }
    }
}

impl StoreMachine for Shard {
    type Command = u64;
    /// The number's position, from 1.
    type Reply = u64;
    type View = Numbers;

    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Shard, LogIndex), StoreError> {
        let (ledger, index) = Ledger::open(context, dir)?;
        let machine = context.values.get::<Machine>()?.clone();
        let shard = Shard { ledger, machine, group: context.name.clone() };
        shard.note_accepted_miscount();
        shard.fail_if(Bug::OpenFails)?;
        Ok((shard, index))
    }

    fn apply(&mut self, number: u64) -> Result<u64, StoreError> {
        self.fail_if(Bug::ApplyFails)?;
        let miscounts = lock(&self.machine.bugs).active.remove(&self.key(Bug::Miscounts));
        let position = self.ledger.apply(if miscounts { number | WRONG } else { number })?;

        let (host, mut bugs) = (self.machine.host, lock(&self.machine.bugs));
        if miscounts {
            bugs.miscounted = Some((host, position));
        }
        let applied = bugs.applied.entry((host, self.group.clone())).or_default();
        *applied = position.max(*applied);
        Ok(position)
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        self.ledger.commit(index)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.fail_if(Bug::SyncFails)?;
        self.ledger.sync()
    }

    fn state_hash(&self) -> u64 {
        self.ledger.state_hash()
    }

    fn view(&self) -> Numbers {
        self.ledger.view()
    }

    fn snapshot(&mut self) -> Result<Records, StoreError> {
        let omitted = usize::from(self.has(Bug::SnapshotIsIncomplete));
        Ok(Box::new(self.ledger.snapshot()?.skip(omitted)))
    }

    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Ledger::restore(values, dir)
    }
}
