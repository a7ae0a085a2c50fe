//! The start of a member with many stores of the application's own.

use crate::harness::*;
use crate::ledger::{Ledger, Numbers};
use quorate_engine::{
    Context, InStore, LogIndex, Node, OpenContext, Records, Restorer, StoreDir, StoreError,
    StoreMachine,
};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

const GROUPS: usize = 4;

/// Counts the stores that are being opened, and keeps each until there are `GROUPS`.
#[derive(Default)]
struct Meeting {
    arrived: Mutex<usize>,
    changed: Condvar,
}

struct Meets(Ledger);

impl StoreMachine for Meets {
    type Command = u64;
    type Reply = u64;
    type View = Numbers;

    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Meets, LogIndex), StoreError> {
        if let Ok(meeting) = context.values.get::<Arc<Meeting>>()
            && context.name != "default"
        {
            let mut arrived = meeting.arrived.lock().unwrap();
            *arrived += 1;
            meeting.changed.notify_all();

            let wait = meeting
                .changed
                .wait_timeout_while(arrived, Duration::from_secs(4), |it| *it < GROUPS);
            if wait.unwrap().1.timed_out() {
                return Err("the other stores are not being opened".into());
            }
        }
        Ledger::open(context, dir).map(|(ledger, index)| (Meets(ledger), index))
    }
    fn apply(&mut self, number: u64) -> Result<u64, StoreError> {
        self.0.apply(number)
    }
    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        self.0.commit(index)
    }
    fn sync(&mut self) -> Result<(), StoreError> {
        self.0.sync()
    }
    fn state_hash(&self) -> u64 {
        self.0.state_hash()
    }
    fn view(&self) -> Numbers {
        self.0.view()
    }
    fn snapshot(&mut self) -> Result<Records, StoreError> {
        self.0.snapshot()
    }
    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Ledger::restore(values, dir)
    }
}

#[tokio::test]
async fn a_start_opens_its_stores_side_by_side() {
    let dir = TempDir::new("many-stores");
    let mut configs = dir.configs(&[free_url()]);
    let nodes = start_all_of::<InStore<Meets>>(&configs).await;
    for number in 0..GROUPS {
        settle(async || nodes[0].create_group(&format!("g{number}")).await).await.unwrap();
    }
    stop_all(nodes).await;

    configs[0].context.insert(Arc::new(Meeting::default()));
    let node = Node::<InStore<Meets>>::start(configs[0].clone()).await.unwrap();
    let groups = node.status().await.unwrap().groups;
    assert_eq!(groups.len(), GROUPS + 1);
    assert!(groups.iter().all(|group| group.failure.is_none()), "{groups:?}");
    stop_all([node]).await;
}
