//! The calls of one process's clients and of its operator, and the checks of their results.

use super::machine::{Bugs, Shard, WRONG};
use crate::isolation::lock;
use crate::servers::world::World;
use quorate_dst::ensure;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::{Error, InStore, Node, RequestError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

/// The group whose stores have no bug.
pub const STEADY: &str = "steady";
pub const EVERYWHERE: &str = "everywhere";
pub const PLACED: &str = "placed";
pub const GROUPS: [&str; 3] = [STEADY, EVERYWHERE, PLACED];

/// A call that a process is asked to make.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    Create(&'static str),
    Write(&'static str),
    Read(&'static str),
    Discard(&'static str),
    SetReplicas(u64),
    /// Exports `EVERYWHERE`, imports it under a new name, and replaces that copy from the same file.
    Copy,
    /// Reads the latest copy, whether or not its import has ended.
    ReadCopy,
}

/// What all clients know together.
#[derive(Default)]
pub struct Known {
    pub created: BTreeSet<&'static str>,
    /// Each group's acknowledged numbers, by position.
    pub acknowledged: BTreeMap<&'static str, BTreeMap<u64, u64>>,
    /// The replicas whose last read was right, and those whose last read was refused with `Diverged`.
    pub right: BTreeSet<(usize, &'static str)>,
    pub diverged: BTreeSet<(usize, &'static str)>,
    /// Whether any read has been refused with `Diverged`.
    pub is_miscount_found: bool,
    pub imports: u64,
    /// The name of the latest copy, and the numbers that it must have.
    copy: Option<(String, BTreeMap<u64, u64>)>,
    pub discards: u64,
    numbers: u64,
}

#[derive(Clone)]
pub struct Caller {
    pub node: Node<InStore<Shard>>,
    pub host: usize,
    pub world: Arc<World>,
    pub known: Arc<Mutex<Known>>,
    pub bugs: Arc<Mutex<Bugs>>,
}

impl Caller {
    pub async fn obey(self, order: Order) -> Checked {
        let result = match order {
            Order::Create(name) => self.create(name).await,
            Order::Write(name) => self.write(name).await,
            Order::Read(name) => self.read(name).await?,
            Order::Discard(name) => self.discard(name).await,
            Order::SetReplicas(count) => self.node.set_replicas(PLACED, count).await,
            Order::Copy => return self.copy().await,
            Order::ReadCopy => return self.read_copy().await,
        };
        self.note(order, &result);

        let is_steady = matches!(order, Order::Write(STEADY) | Order::Read(STEADY));
        let is_failed = matches!(
            result,
            Err(RequestError::ReplicaFailed { .. } | RequestError::StoreUnavailable { .. })
        );
        ensure!(
            !(is_steady && is_failed),
            "false-damage",
            "{} fails a group that has no bug: {result:?}",
            self.host
        );
        Ok(())
    }

    fn note(&self, order: Order, result: &dyn std::fmt::Debug) {
        let recorder = &self.world.recorder;
        recorder.event(0xe3, self.host as u64, format!("{order:?}").as_bytes());
        recorder.note(|| format!("{} {order:?}: {result:?}", self.host));
    }

    fn new_number(&self) -> u64 {
        let mut known = lock(&self.known);
        known.numbers += 1;
        known.numbers
    }

    async fn create(&self, name: &'static str) -> Result<(), RequestError> {
        match name {
            PLACED => self.node.create_placed_group(name, 3).await?,
            _ => self.node.create_group(name).await?,
        }
        lock(&self.known).created.insert(name);
        Ok(())
    }

    async fn write(&self, name: &'static str) -> Result<(), RequestError> {
        let number = self.new_number();
        let position = self.node.group(name).await?.propose(number).await?;
        lock(&self.known).acknowledged.entry(name).or_default().insert(position, number);
        Ok(())
    }

    async fn discard(&self, name: &str) -> Result<(), RequestError> {
        let group = self.node.group(name).await?;
        let replica = (self.host, name.to_string());

        lock(&self.bugs).discarding.insert(replica.clone());
        group.discard_replica().await?;
        lock(&self.bugs).discarding.remove(&replica);
        lock(&self.known).discards += 1;
        Ok(())
    }

    async fn numbers(&self, name: &str) -> Result<Vec<u64>, RequestError> {
        let view = self.node.group(name).await?.read().await?;
        Ok(lock(&view).clone())
    }

    fn acknowledged(&self, name: &'static str) -> BTreeMap<u64, u64> {
        lock(&self.known).acknowledged.get(name).cloned().unwrap_or_default()
    }

    async fn read(&self, name: &'static str) -> Result<Result<(), RequestError>, Violation> {
        let (replica, acknowledged) = ((self.host, name), self.acknowledged(name));
        let result = self.numbers(name).await;
        let miscounter =
            lock(&self.bugs).miscounted.map(|(host, _)| host).filter(|_| name == PLACED);
        // The operator has decided for the miscounted state, so either may win.
        let is_accepted = name == PLACED && lock(&self.bugs).is_miscount_accepted;

        let mut known = lock(&self.known);
        known.right.remove(&replica);
        known.diverged.remove(&replica);
        let numbers = match result {
            Ok(numbers) => numbers,
            Err(RequestError::Diverged) => {
                ensure!(
                    is_accepted || miscounter == Some(self.host),
                    "false-damage",
                    "{replica:?} is said to differ"
                );
                known.diverged.insert(replica);
                known.is_miscount_found = true;
                return Ok(Err(RequestError::Diverged));
            }
            Err(error) => return Ok(Err(error)),
        };

        check_complete(&format!("{replica:?}"), &numbers, &acknowledged)?;
        let is_wrong = !is_accepted && numbers.iter().any(|number| number & WRONG != 0);
        ensure!(
            !is_wrong || miscounter == Some(self.host),
            "state-equality",
            "{replica:?} has got a copy of the wrong replica of machine {miscounter:?}"
        );
        known.right.extend((!is_wrong).then_some(replica));
        Ok(Ok(()))
    }

    /// The copy must have all that was acknowledged before a read of the original.
    async fn copy(&self) -> Checked {
        let acknowledged = self.acknowledged(EVERYWHERE);
        let name = format!("copy-{}", self.new_number());
        lock(&self.known).copy = Some((name.clone(), acknowledged.clone()));
        let copied = self.export_and_import(&name).await;
        self.note(Order::Copy, &copied);

        if let Ok(numbers) = copied {
            check_complete(&name, &numbers, &acknowledged)?;
            lock(&self.known).imports += 1;
            self.replace(&name, &acknowledged).await?;
            _ = self.node.delete_group(&name).await;
        }
        Ok(())
    }

    /// However a replacement ends, the name must still have a group with all numbers.
    async fn replace(&self, name: &str, acknowledged: &BTreeMap<u64, u64>) -> Checked {
        let replaced = self.node.replace_group(name, format!("/data/{name}"), EVERYWHERE).await;
        self.note(Order::Copy, &replaced);

        let Ok(names) = self.node.groups().await else { return Ok(()) };
        ensure!(
            names.iter().filter(|other| *other == name).count() == 1,
            "copy-dropped",
            "the groups are {names:?} after {name} was replaced with the result {replaced:?}"
        );
        let Ok(numbers) = self.numbers(name).await else { return Ok(()) };
        check_complete(name, &numbers, acknowledged)
    }

    /// Even a stale read of a copy has all of it, or fails.
    async fn read_copy(&self) -> Checked {
        let Some((name, acknowledged)) = lock(&self.known).copy.clone() else { return Ok(()) };
        let Ok(group) = self.node.group(&name).await else { return Ok(()) };
        let Ok(view) = group.stale_read().await else { return Ok(()) };
        check_complete(&name, &lock(&view), &acknowledged)
    }

    async fn export_and_import(&self, name: &str) -> Result<Vec<u64>, String> {
        let text = |error: RequestError| error.to_string();
        let group = self.node.group(EVERYWHERE).await.map_err(text)?;
        group.read().await.map_err(text)?;

        let path = format!("/data/{name}");
        group.export(&path).await.map_err(|error| error.to_string())?;
        self.node.import_group(name, &path, EVERYWHERE).await.map_err(|error| error.to_string())?;
        loop {
            match self.numbers(name).await {
                Err(error) if error.is_transient() || error == Error::Damaged.into() => {
                    self.world.sleep_us(self.world.plan.tick_us).await
                }
                result => return result.map_err(text),
            }
        }
    }
}

fn check_complete(replica: &str, numbers: &[u64], acknowledged: &BTreeMap<u64, u64>) -> Checked {
    for (&position, &number) in acknowledged {
        let found = numbers.get(position as usize - 1).map(|it| it & !WRONG);
        let is_shifted = numbers.iter().any(|it| it & !WRONG == number);
        ensure!(
            found == Some(number) || !is_shifted,
            "state-equality",
            "{replica} comes from an incomplete snapshot: it lacks a number before {number}"
        );
        ensure!(
            found == Some(number),
            "linearizable-read",
            "{replica} has {found:?} at position {position}, where {number} was acknowledged"
        );
    }
    Ok(())
}
