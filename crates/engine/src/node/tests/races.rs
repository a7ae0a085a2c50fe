//! The services for applications, when one event overtakes another. Each test detects one mutant
//! of `sim/mutants/races.txt`.

use super::{actions, shared};
use crate::apply::Applier;
use crate::boot::engine::Engine;
use crate::boot::{BootConfig, Bootstrap, boot};
use crate::core::action::{Action, AnswerOf};
use crate::core::config::CoreConfig;
use crate::extension::ApplyHooks;
use crate::io::MemDisk;
use crate::managed::{Command, MachineType, Managed, Operation, Services, Settings, Stamp};
use crate::node::lifecycle::Handle;
use crate::runtime::lock;
use crate::types::{Entry, EntryKind, Incarnation, RequestId};
use crate::{
    ClusterId, Context, Group, GroupId, InStore, LogIndex, Member, NodeId, OpenContext, Records,
    Restorer, SessionId, Sessions, StoreDir, StoreError, StoreMachine,
};
use futures_util::FutureExt as _;
use quorate_storage::wal::{Batch, Record};
use std::sync::{Arc, Mutex};

const ROOT: GroupId = GroupId::ROOT;

/// A sum and its index, which outlive the member. Version 2 counts in hundredths.
#[derive(Clone, Default)]
struct Sum(Arc<Mutex<(u64, LogIndex)>>);

impl Sum {
    fn total(&self) -> u64 {
        lock(&self.0).0
    }
}

impl StoreMachine for Sum {
    type Command = u64;
    type Reply = ();
    type View = ();
    const VERSION: u32 = 2;
    const SESSIONS: Sessions<()> = Sessions::ON;

    fn open(context: &OpenContext, _: &StoreDir) -> Result<(Sum, LogIndex), StoreError> {
        let sum = context.values.get::<Sum>()?;
        Ok((sum.clone(), lock(&sum.0).1))
    }
    fn apply(&mut self, amount: u64) -> Result<(), StoreError> {
        lock(&self.0).0 += amount;
        Ok(())
    }
    fn migrate(&mut self, _: u32) -> Result<(), StoreError> {
        lock(&self.0).0 *= 100;
        Ok(())
    }
    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        lock(&self.0).1 = index;
        Ok(())
    }
    fn sync(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
    fn view(&self) {}
    fn state_hash(&self) -> u64 {
        0
    }
    fn snapshot(&mut self) -> Result<Records, StoreError> {
        Ok(Box::new([Ok(crate::encode(&self.total()))].into_iter()))
    }
    fn restore(_: &Context, _: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        unreachable!("no snapshot is installed")
    }
}

/// Boots the only member of a cluster. Its tasks do not run, so its log is not replayed.
fn open(disk: &MemDisk, sum: &Sum) -> Engine<Managed> {
    let core = CoreConfig::new(ClusterId(1), NodeId(1), Incarnation(1), 1);
    let members = vec![Member { id: NodeId(1), ..Member::default() }];
    let bootstrap = Bootstrap::New { members, groups: vec![ROOT] };

    let mut config = BootConfig::<Managed>::new("/data", core, bootstrap);
    config.wal.segment_bytes = 256 << 10;
    config.extension = Settings::new(MachineType::of::<InStore<Sum>>(), Context::default());
    config.extension.values.insert(sum.clone());

    boot(Arc::new(disk.clone()), config).unwrap()
}

/// Applies an operation that is stamped with `version` at the next index, and returns its entry.
fn apply(applier: &mut Applier<Managed>, version: u32, operation: Operation) -> Entry {
    // Without a time, a stamp of version 1 would count as no stamp.
    let stamp = Stamp { version, time_ms: 1, ..Stamp::NONE };
    let command = Command { stamp, operation };
    let data = <Services as ApplyHooks<Managed>>::encode(RequestId { origin: 9, seq: 1 }, &command);
    let meta = applier.meta(ROOT).unwrap();
    let index = meta.applied.next();
    let entry = Entry { term: meta.term, index, kind: EntryKind::Command, data };

    applier.apply(ROOT, std::slice::from_ref(&entry)).unwrap();
    entry
}

fn add(amount: u64) -> Operation {
    Operation::Apply(crate::encode(&amount).into())
}

#[test]
fn an_attempt_that_arrives_after_the_next_command_is_not_applied_again() {
    let sum = Sum::default();
    let applier = &mut open(&MemDisk::new(1), &sum).state.applier;
    let id = SessionId(7);
    apply(applier, 1, Operation::OpenSession { id, ttl_ms: 1_000 });

    // Each command adds its own sequence number.
    for sequence in [1, 2, 1] {
        let command = crate::encode(&sequence).into();
        apply(applier, 1, Operation::ApplyOnce { id, sequence, digest: 0, command });
    }

    assert_eq!(sum.total(), 3);
}

#[test]
fn a_command_that_an_activation_overtakes_causes_no_second_migration() {
    let sum = Sum::default();
    let applier = &mut open(&MemDisk::new(1), &sum).state.applier;
    apply(applier, 1, add(5));
    apply(applier, 2, Operation::Advance);

    // The first of these was stamped before the activation.
    apply(applier, 1, add(0));
    apply(applier, 2, add(0));

    assert_eq!(sum.total(), 500);
}

#[test]
fn a_snapshot_during_the_replay_doubles_no_command() {
    let disk = MemDisk::new(1);
    let sum = Sum::default();

    // A command is logged and applied, and the member crashes before its next checkpoint.
    let mut member = open(&disk, &sum);
    let entry = apply(&mut member.state.applier, 1, add(5));
    let records = vec![Record::Append { group: ROOT, entries: vec![entry.clone()] }];
    member.log.wal.write(&Batch { records }).unwrap();
    member.log.wal.sync().unwrap();
    drop(member);

    // The application's store has the command, and the member's own store lacks it.
    // The applier may refuse a snapshot until the command has been replayed.
    let applier = &mut open(&disk, &sum).state.applier;
    let state = applier.pin_state(ROOT).unwrap().unwrap_or_else(|| {
        apply(applier, 1, add(5));
        applier.pin_state(ROOT).unwrap().unwrap()
    });

    // The receiver installs the records, and applies the entries that follow the snapshot.
    let mut items = Vec::new();
    state.records.unwrap().unwrap().fill(&mut items, 1 << 10).unwrap();
    let received: u64 = crate::decode(&items[0].value).unwrap();
    let applied_afterwards = if entry.index > state.pin.meta.index { 5 } else { 0 };
    assert_eq!(received + applied_afterwards, 5);
}

#[tokio::test]
async fn a_stream_that_is_cancelled_during_a_load_loses_no_command() {
    let shared = shared();
    let mut applier = open(&MemDisk::new(1), &Sum::default()).state.applier;
    let log = [5, 6].map(|amount| apply(&mut applier, 1, add(amount)));
    let publish = || shared.publish_view(ROOT, log[1].index, applier.view(ROOT).unwrap());

    // Polls the stream, answers its log read in the core's place, and polls it once more.
    let group = Group::<InStore<Sum>>::root_of(Arc::new(Handle::without_thread(shared.clone())));
    let mut commands = group.commands_after(LogIndex::ZERO);
    let mut try_next = || {
        let mut next = std::pin::pin!(commands.next());
        assert!(next.as_mut().now_or_never().is_none());

        let [Action::ReadApplied { token, from, .. }] = actions(&shared)[..] else {
            panic!("the stream does not read the log")
        };
        let entries = log.iter().filter(|entry| entry.index == from).cloned().collect();
        let (answer, _) = shared.waiters.remove(token).unwrap();
        answer.send(Ok(AnswerOf::Entries { trimmed: LogIndex::ZERO, entries })).unwrap();

        next.now_or_never().map(|next| next.unwrap().1)
    };

    // The first call is dropped while it waits for the evicted group.
    publish();
    assert!(shared.evict(ROOT));
    assert_eq!(try_next(), None);

    publish();
    assert_eq!(try_next(), Some(5));
}
