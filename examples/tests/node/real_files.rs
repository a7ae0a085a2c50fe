//! Tests a store that opens its own files.

use crate::harness::{TempDir, WAIT, free_url, settle, start_all_of, stop_all};
use quorate_dst::{Fault, Simulation, Workload};
use quorate_engine::{
    Context, InStore, LogIndex, Node, OpenContext, Records, Restorer, StoreDir, StoreError,
    StoreMachine, decode, encode, probe,
};
use std::path::PathBuf;

/// A counter, which also stores whether its last commit was synced.
struct Counter {
    file: PathBuf,
    count: u64,
    index: u64,
}

impl Counter {
    fn new(dir: &StoreDir) -> Counter {
        Counter { file: dir.path().join("counter"), count: 0, index: 0 }
    }

    fn write(&self, is_synced: bool) -> Result<(), StoreError> {
        Ok(std::fs::write(&self.file, encode(&(self.count, self.index, is_synced)))?)
    }
}

impl StoreMachine for Counter {
    type Command = ();
    type Reply = u64;
    type View = u64;

    fn open(_: &OpenContext, dir: &StoreDir) -> Result<(Counter, LogIndex), StoreError> {
        let empty = Counter::new(dir);
        let Ok(bytes) = std::fs::read(&empty.file) else { return Ok((empty, LogIndex(0))) };
        let (count, index, is_synced): (u64, u64, bool) = decode(&bytes)?;
        if !is_synced {
            probe("opened at an unsynced commit");
        }
        Ok((Counter { count, index, ..empty }, LogIndex(index)))
    }

    fn apply(&mut self, (): ()) -> Result<u64, StoreError> {
        self.count += 1;
        Ok(self.count)
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        self.index = index.0;
        self.write(false)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.write(true)
    }

    fn view(&self) -> u64 {
        self.count
    }

    fn state_hash(&self) -> u64 {
        self.count + 1
    }

    fn snapshot(&mut self) -> Result<Records, StoreError> {
        Ok(Box::new([Ok(encode(&self.count))].into_iter()))
    }

    fn restore(_: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Ok(Box::new(Counter::new(dir)))
    }
}

impl Restorer for Counter {
    fn push(&mut self, record: &[u8]) -> Result<(), StoreError> {
        self.count = decode(record)?;
        Ok(())
    }

    fn finish(mut self: Box<Self>, index: LogIndex) -> Result<(), StoreError> {
        self.index = index.0;
        self.sync()
    }
}

#[test]
fn a_simulated_crash_can_keep_commits_that_were_not_synced() {
    let simulation = Simulation::new(Workload::<InStore<Counter>>::new(|_| ()), |count| *count);
    let summary = simulation.faults(&[Fault::Crash]).seeds(0..3).run();
    assert!(summary.reached("opened at an unsynced commit") > 0);
}

fn find_counter(path: PathBuf) -> Option<PathBuf> {
    match std::fs::read_dir(&path) {
        Ok(entries) => entries.flatten().find_map(|entry| find_counter(entry.path())),
        Err(_) => path.ends_with("counter").then_some(path),
    }
}

#[tokio::test]
async fn a_member_replays_up_to_its_store_without_a_quorum() {
    let (dir, urls) = (TempDir::new("store-ahead"), [(); 2].map(|()| free_url()));
    let configs = dir.configs(&urls);
    // Without its follower, a leader appends an entry that it cannot commit, unless it steps down first.
    let append = async || {
        let mut nodes = start_all_of::<InStore<Counter>>(&configs).await;
        settle(async || nodes[0].default_group().propose(()).await).await.unwrap();
        let at = usize::from(nodes[1].leader() == Some(nodes[1].id()));
        let leader = nodes.remove(at);
        let writes = async { while leader.default_group().propose(()).await.is_ok() {} };
        tokio::join!(writes, stop_all(nodes));
        let status = leader.status().await.unwrap().groups.remove(0);
        stop_all([leader]).await;
        (status.last > status.committed).then(|| (configs[at].clone(), status.committed.0))
    };
    let (config, committed) = WAIT.until_async("an entry is not committed", append).await;

    // A store gets that far if a crash loses only the record of the commit.
    let file = find_counter(config.data_dir.clone()).unwrap();
    Counter { file, count: 2, index: committed + 1 }.write(true).unwrap();
    let node = Node::<InStore<Counter>>::start(config).await.unwrap();
    let is_replayed =
        async || (node.status().await.ok()?.groups[0].applied.0 > committed).then_some(());
    WAIT.until_async("the entry is replayed", is_replayed).await;
    stop_all([node]).await;
}
