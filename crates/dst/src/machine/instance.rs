//! A state machine outside the cluster, with a disk of its own.

use super::binaries::Previous;
use super::spec::Spec;
use crate::command::describe;
use crate::kit::invariants::{Violation, catch_panic};
use crate::value::Value;
use crate::workload::initial_name;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::extension::CoreHooks;
use quorate_engine::extension::opener::{Opener, RecordSource, Replica, Source};
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::managed::{Command, Managed, Reply, Services};
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::{
    ApplyContext, GroupId, LogIndex, NodeId, StateMachine, StorageError, Term, Tree,
};
use quorate_storage::btree::{Store, StoreIdentity};
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use std::path::Path;
use std::sync::Arc;

/// Where an instance's trees come from, and whose state it holds.
#[derive(Clone)]
pub struct Place<'a> {
    pub spec: &'a Spec,
    pub group: GroupId,
    pub member: NodeId,
    /// This store is never checkpointed.
    pub store: Store,
}

pub struct Instance<'a> {
    pub machine: Managed,
    place: Place<'a>,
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

type AnyOpener = Arc<dyn Opener<Managed>>;

fn opener(
    spec: &Spec,
    disk: &MemDisk,
    previous: Option<&Previous>,
) -> Result<AnyOpener, StorageError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    Services::opener(&spec.settings(previous), &disk, Path::new("/data"))
}

impl<'a> Instance<'a> {
    /// Creates the group's initial state, in the `previous` binary or else the current one.
    pub fn new(place: &Place<'a>, previous: Option<&Previous>) -> Result<Instance<'a>, Violation> {
        let trees =
            place.spec.machine_type.trees.iter().map(|kind| place.store.tree(place.group, *kind));
        let disk = MemDisk::new(1);
        let opened = opener(place.spec, &disk, previous).and_then(|opener| {
            Instance::open(place, disk, &opener, (BOOT_INDEX, Source::Store), trees.collect())
        });
        opened.map_err(|error| failed("open", &error))
    }

    fn open(
        place: &Place<'a>,
        disk: MemDisk,
        opener: &AnyOpener,
        (applied, source): (LogIndex, Source),
        trees: Vec<Tree>,
    ) -> Result<Instance<'a>, StorageError> {
        let meta = &GroupMeta { applied, installed: (applied, Term(1)), ..GroupMeta::default() };
        let Place { group, .. } = *place;
        let name = initial_name(group);
        let replica = Replica {
            group,
            name: &name,
            member: StoreIdentity { node: place.member, ..StoreIdentity::default() },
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
        command: &Command,
        at: ApplyContext,
        call: impl FnOnce(&mut Managed) -> Result<T, StorageError>,
    ) -> Result<T, Violation> {
        self.applied = at.index;
        let run =
            || call(&mut self.machine).and_then(|it| self.machine.end_batch(at.index).map(|()| it));
        let result = catch_panic(run).map_err(|message| Violation {
            rule: "panic",
            detail: format!("`{method}` panicked on the command {}: {message}", describe(command)),
        })?;
        result.map_err(|error| Violation {
            rule: "storage-error",
            detail: format!("`{method}` failed on the command {}: {error}", describe(command)),
        })
    }

    pub fn migrate(&mut self, command: &Command, at: ApplyContext) -> Result<(), Violation> {
        self.call("migrate", command, at, |it| it.migrate_to(command.stamp, at))
    }

    pub fn advance(&mut self, command: &Command, at: ApplyContext) -> Result<(), Violation> {
        self.call("advance", command, at, |it| it.advance_to(command.stamp, at))
    }

    /// Runs the command's operation, and returns its `Reply`.
    pub fn run(&mut self, command: &Command, at: ApplyContext) -> Result<Value, Violation> {
        let operation = command.operation.clone();
        let reply = match self.call("apply", command, at, |machine| machine.run(operation, at))? {
            Reply::Applied(reply) => Reply::Applied((self.place.spec.reply)(reply)),
            Reply::Done => Reply::Done,
            Reply::Refused(error) => Reply::Refused(error),
        };
        Ok(Value::new(reply))
    }

    /// Applies a whole command.
    pub fn apply(&mut self, command: &Command, at: ApplyContext) -> Result<Value, Violation> {
        self.migrate(command, at)?;
        self.advance(command, at)?;
        self.run(command, at)
    }

    /// Returns the machine's deadline, without those of the sessions.
    pub fn deadline(&self) -> Option<u64> {
        self.machine.own_deadline()
    }

    /// Saves the state, cuts the power, and opens the state again. This imitates what a restart does
    /// to a replica. The outer error is that of saving.
    pub fn reopen(
        mut self,
        previous: Option<&Previous>,
    ) -> Result<Result<Instance<'a>, StorageError>, Violation> {
        self.machine.flush().map_err(|error| failed("flush", &error))?;
        self.machine.sync().map_err(|error| failed("sync", &error))?;
        let Instance { mut machine, place, disk, applied } = self;
        let take =
            |tree: &mut Tree| std::mem::replace(tree, place.store.tree(place.group, tree.kind()));
        let trees: Vec<Tree> = machine.trees().into_iter().map(take).collect();
        let kinds: Vec<_> = trees.iter().map(Tree::kind).collect();
        let own_trees = place.spec.machine_type.own_trees;
        crate::ensure!(
            kinds == place.spec.machine_type.trees,
            "incomplete-snapshot",
            "`trees` returns {:?}, but must return all of `TREES` in order: {:?}",
            kinds.iter().filter(|kind| own_trees.contains(kind)).collect::<Vec<_>>(),
            own_trees
        );
        // Fork first, because dropping a store may write what it has buffered.
        let disk = disk.fork_crashed(CrashPlan { mode: CrashMode::None, torn: false });
        drop(machine);
        Ok(opener(place.spec, &disk, previous).and_then(|opener| {
            Instance::open(&place, disk, &opener, (applied, Source::Store), trees)
        }))
    }

    /// Syncs the store, commits `command`, cuts the power during that commit, and opens the store again.
    pub fn tear(
        mut self,
        command: &Command,
        at: ApplyContext,
    ) -> Result<Instance<'a>, StorageError> {
        self.machine.sync()?;
        let trees = self.copy_trees()?;
        self.machine.apply(command.clone(), at)?;
        self.machine.end_batch(at.index)?;
        self.disk.reseed(at.index.0);
        let disk = self.disk.fork_crashed(CrashPlan { mode: CrashMode::Prefix, torn: false });
        let opener = opener(self.place.spec, &disk, None)?;
        Instance::open(&self.place, disk, &opener, (self.applied, Source::Store), trees)
    }

    fn copy_trees(&mut self) -> Result<Vec<Tree>, StorageError> {
        self.machine.flush()?;
        self.machine.trees().into_iter().map(|tree| self.place.store.copy(tree)).collect()
    }

    /// Begins a snapshot of a store of the application's own.
    pub fn snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let (trees, index) = (self.copy_trees()?, self.applied);
        let records = self.machine.backing().map_or(Ok(None), |backing| backing.records())?;
        Ok(records.map(|records| Snapshot { index, trees, records }))
    }

    /// Builds an instance from a snapshot, and cuts the power before opening it.
    pub fn restore(place: &Place<'a>, snapshot: Snapshot) -> Result<Instance<'a>, StorageError> {
        let (Snapshot { index, trees, mut records }, disk) = (snapshot, MemDisk::new(1));
        let opener = opener(place.spec, &disk, None)?;
        let mut sink = opener.receive(place.group, index)?.expect("the machine has a store");
        for row in trees.iter().flat_map(|services| services.view().range("a".."z")) {
            let (key, value) = row?;
            sink.inspect(&key, &value)?;
        }
        records.try_for_each(|record| sink.push(&record?))?;
        sink.finish()?;
        disk.crash_with(CrashPlan { mode: CrashMode::None, torn: false });
        Instance::open(place, disk, &opener, (index, Source::Snapshot), trees)
    }
}
