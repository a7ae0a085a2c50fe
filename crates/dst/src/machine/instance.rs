//! A state machine outside the cluster, with a disk of its own.

use super::binaries::{Binary, Previous, Simulated, settings};
use crate::Machine;
use crate::kit::difference::brief;
use crate::kit::invariants::{Violation, catch_panic};
use crate::value::Value;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::extension::opener::{Opener, RecordSource, Replica, Source};
use quorate_engine::extension::{ApplyHooks, CoreHooks};
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::managed::{Command, Operation, Reply, Services};
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::{
    ApplyContext, GroupId, LogIndex, NodeId, StateMachine, StorageError, Term, Tree,
};
use quorate_storage::btree::Store;
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use std::path::Path;
use std::sync::Arc;

/// Where an instance's trees come from, and whose state it holds.
#[derive(Clone)]
pub struct Place {
    pub group: GroupId,
    /// This store is never checkpointed.
    pub store: Store,
}

pub struct Instance<M: Machine> {
    pub machine: Simulated<M>,
    place: Place,
    disk: MemDisk,
    applied: LogIndex,
}

/// A snapshot whose records are still to be read.
pub struct Snapshot {
    pub index: LogIndex,
    trees: Vec<Tree>,
    records: RecordSource,
}

pub fn failed(method: &str, error: &StorageError) -> Violation {
    Violation { rule: "storage-error", detail: format!("`{method}` failed: {error}") }
}

/// Copies a value through its encoding, as the log does.
pub fn copy_command<M: Machine>(command: &M::Command) -> Result<M::Command, Violation> {
    quorate_engine::decode(&quorate_engine::encode(command)).map_err(|error| Violation {
        rule: "command-encoding",
        detail: format!("the command {} does not survive postcard: {error}", brief(command)),
    })
}

fn copy_operation<M: Machine>(
    operation: &Operation<M::Command>,
) -> Result<Operation<M::Command>, Violation> {
    Ok(match *operation {
        Operation::Apply(ref command) => Operation::Apply(copy_command::<M>(command)?),
        Operation::ApplyOnce { id, sequence, digest, ref command } => {
            Operation::ApplyOnce { id, sequence, digest, command: copy_command::<M>(command)? }
        }
        Operation::OpenSession { id, ttl_ms } => Operation::OpenSession { id, ttl_ms },
        Operation::Advance | Operation::Unknown => Operation::Advance,
    })
}

type OpenerOf<M> = Arc<dyn Opener<Simulated<M>>>;

fn opener<M: Machine>(
    disk: &MemDisk,
    previous: Option<&Previous<M>>,
) -> Result<OpenerOf<M>, StorageError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    <Services as CoreHooks<Simulated<M>>>::opener(&settings(previous), &disk, Path::new("/data"))
}

impl<M: Machine> Instance<M> {
    /// Creates the group's initial state, in the `previous` binary or else the current one.
    pub fn new(place: &Place, previous: Option<&Previous<M>>) -> Result<Instance<M>, Violation> {
        let trees = Simulated::<M>::TREES.iter().map(|kind| place.store.tree(place.group, *kind));
        let disk = MemDisk::new(1);
        let opened = opener(&disk, previous).and_then(|opener| {
            Instance::open(place, disk, &opener, (BOOT_INDEX, Source::Store), trees.collect())
        });
        opened.map_err(|error| failed("open", &error))
    }

    fn open(
        place: &Place,
        disk: MemDisk,
        opener: &OpenerOf<M>,
        (applied, source): (LogIndex, Source),
        trees: Vec<Tree>,
    ) -> Result<Instance<M>, StorageError> {
        let meta = &GroupMeta { applied, installed: (applied, Term(1)), ..GroupMeta::default() };
        let Place { group, .. } = *place;
        let name =
            if group == GroupId::ROOT { "default".into() } else { format!("group-{}", group.0) };
        let replica = Replica {
            group,
            name: &name,
            member: NodeId(1),
            applied: meta.applied,
            installed: meta.installed.0,
            source,
        };
        Ok(Instance { machine: opener.open(replica, trees)?, place: place.clone(), disk, applied })
    }

    /// Runs one of the application's methods for `command`, and commits its changes.
    fn call<T>(
        &mut self,
        method: &str,
        command: &Command<M::Command>,
        at: ApplyContext,
        call: impl FnOnce(&mut Simulated<M>) -> Result<T, StorageError>,
    ) -> Result<T, Violation> {
        self.applied = at.index;
        let run =
            || call(&mut self.machine).and_then(|it| self.machine.end_batch(at.index).map(|()| it));
        let result = catch_panic(run).map_err(|message| Violation {
            rule: "panic",
            detail: format!("`{method}` panicked on the command {}: {message}", brief(command)),
        })?;
        result.map_err(|error| Violation {
            rule: "storage-error",
            detail: format!("`{method}` failed on the command {}: {error}", brief(command)),
        })
    }

    pub fn migrate(
        &mut self,
        command: &Command<M::Command>,
        at: ApplyContext,
    ) -> Result<(), Violation> {
        self.call("migrate", command, at, |it| it.migrate_to(command.stamp, at))
    }

    pub fn advance(
        &mut self,
        command: &Command<M::Command>,
        at: ApplyContext,
    ) -> Result<(), Violation> {
        self.call("advance", command, at, |it| it.advance_to(command.stamp, at))
    }

    /// Runs the command's operation, and returns its `Reply`.
    pub fn run(
        &mut self,
        command: &Command<M::Command>,
        at: ApplyContext,
    ) -> Result<Value, Violation> {
        let operation = copy_operation::<M>(&command.operation)?;
        let reply: Reply<M::Reply> = self.call("apply", command, at, |it| it.run(operation, at))?;
        Ok(Value::new(reply))
    }

    /// Applies a whole command.
    pub fn apply(
        &mut self,
        command: &Command<M::Command>,
        at: ApplyContext,
    ) -> Result<Value, Violation> {
        self.migrate(command, at)?;
        self.advance(command, at)?;
        self.run(command, at)
    }

    /// Returns the machine's deadline, without those of the sessions.
    pub fn deadline(&self) -> Option<u64> {
        Binary::deadline(self.machine.inner())
    }

    /// Saves the state, cuts the power, and opens the state again. This imitates what a restart does
    /// to a replica. The outer error is that of saving.
    pub fn reopen(
        mut self,
        previous: Option<&Previous<M>>,
    ) -> Result<Result<Instance<M>, StorageError>, Violation> {
        self.machine.flush().map_err(|error| failed("flush", &error))?;
        let Instance { mut machine, place, disk, applied } = self;
        let take =
            |tree: &mut Tree| std::mem::replace(tree, place.store.tree(place.group, tree.kind()));
        let trees: Vec<Tree> = machine.trees().into_iter().map(take).collect();
        let kinds: Vec<_> = trees.iter().map(Tree::kind).collect();
        crate::ensure!(
            kinds == Simulated::<M>::TREES,
            "incomplete-snapshot",
            "`trees` returns {:?}, but must return all of `TREES` in order: {:?}",
            kinds.iter().filter(|kind| M::TREES.contains(kind)).collect::<Vec<_>>(),
            M::TREES
        );
        // Fork first, because dropping a store may write what it has buffered.
        let disk = disk.fork_crashed(CrashPlan { mode: CrashMode::None, torn: false });
        drop(machine);
        Ok(opener(&disk, previous).and_then(|opener| {
            Instance::open(&place, disk, &opener, (applied, Source::Store), trees)
        }))
    }

    /// Begins a snapshot of a store of the application's own.
    pub fn snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        self.machine.flush()?;
        let trees = self.machine.trees().into_iter().map(|tree| self.place.store.copy(tree));
        let (trees, index) = (trees.collect::<Result<_, _>>()?, self.applied);
        let records = <Services as ApplyHooks<Simulated<M>>>::snapshot_records(&mut self.machine)?;
        Ok(records.map(|records| Snapshot { index, trees, records }))
    }

    /// Builds an instance from a snapshot, and cuts the power before opening it.
    pub fn restore(place: &Place, snapshot: Snapshot) -> Result<Instance<M>, StorageError> {
        let (Snapshot { index, trees, mut records }, disk) = (snapshot, MemDisk::new(1));
        let opener = opener::<M>(&disk, None)?;
        let mut sink = opener.receive(place.group, index)?.expect("the machine has a store");
        records.try_for_each(|record| sink.push(&record?))?;
        sink.finish()?;
        disk.crash_with(CrashPlan { mode: CrashMode::None, torn: false });
        Instance::open(place, disk, &opener, (index, Source::Snapshot), trees)
    }
}
