//! One group's log and state machine.

use super::Types;
use crate::batches::Batches;
use crate::log::{Cache, Entries, Wal};
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{EntryPayload, LogState, RaftLogReader, RaftSnapshotBuilder, StoredMembership};
use raft::eraftpb;
use raft_engine::LogBatch;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};

type Entry = EntryOf<Types>;

#[derive(Clone)]
pub struct Log {
    group: u64,
    state: Arc<Mutex<State>>,
    wal: Arc<Wal<IOFlushed<Types>>>,
}

struct State {
    vote: Option<VoteOf<Types>>,
    cache: Cache<Entry>,
}

impl Log {
    pub fn new(group: u64, wal: Arc<Wal<IOFlushed<Types>>>) -> Log {
        let state = State { vote: None, cache: Cache::starting_at(0) };
        Log { group, state: Arc::new(Mutex::new(state)), wal }
    }
}

/// raft-engine stores protobuf messages, and counts from 1 where openraft counts from 0.
fn wrap(entry: &Entry) -> eraftpb::Entry {
    let data = postcard::to_stdvec(entry).expect("it encodes").into();
    eraftpb::Entry { index: entry.log_id.index + 1, data, ..eraftpb::Entry::default() }
}

fn unwrap(entry: &eraftpb::Entry) -> Entry {
    postcard::from_bytes(&entry.data).expect("it was written by `wrap`")
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };

        Ok(self.state.lock().unwrap().cache.range(start..end, |old| {
            self.wal.read(self.group, old.start + 1..old.end + 1).iter().map(unwrap).collect()
        }))
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.state.lock().unwrap().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let cache = &self.state.lock().unwrap().cache;
        let last = cache.end().checked_sub(1).and_then(|index| cache.get(index));
        Ok(LogState { last_purged_log_id: None, last_log_id: last.map(|entry| entry.log_id) })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let mut records = LogBatch::default();
        let encoded = postcard::to_stdvec(vote).expect("it encodes");
        records.put(self.group, b"v".to_vec(), encoded).map_err(io::Error::other)?;

        let (sender, durable) = Types::oneshot();
        self.wal.write(records, IOFlushed::signal(sender));
        durable.await.map_err(io::Error::other)??;

        self.state.lock().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        let entries = Vec::from_iter(entries);
        let mut records = LogBatch::default();
        let wrapped = Vec::from_iter(entries.iter().map(wrap));
        records.add_entries::<Entries>(self.group, &wrapped).map_err(io::Error::other)?;

        if let Some(first) = entries.first().map(|entry| entry.log_id.index) {
            self.state.lock().unwrap().cache.replace(first, entries);
        }
        self.wal.write(records, callback);
        Ok(())
    }

    /// raft-engine drops the old entries with the next append.
    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let end = last.map_or(0, |id| id.index + 1);
        self.state.lock().unwrap().cache.replace(end, []);
        Ok(())
    }

    async fn purge(&mut self, _: LogIdOf<Types>) -> io::Result<()> {
        Err(no_snapshots())
    }
}

pub fn no_snapshots() -> io::Error {
    io::Error::other("the snapshot policy is `Never`")
}

pub struct Machine {
    counter: u64,
    applied: Option<LogIdOf<Types>>,
    membership: StoredMembershipOf<Types>,
    log: Log,
    batches: Arc<Batches>,
}

impl Machine {
    pub fn new(log: Log, batches: Arc<Batches>) -> Machine {
        Machine { counter: 0, applied: None, membership: Default::default(), log, batches }
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = NoSnapshots;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(data) => self.batches.count(&data.0, &mut self.counter),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(self.applied, membership)
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }

        if let Some(applied) = self.applied {
            self.log.state.lock().unwrap().cache.evict(applied.index);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> NoSnapshots {
        NoSnapshots
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        Err(no_snapshots())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(None)
    }
}

pub struct NoSnapshots;

impl RaftSnapshotBuilder<Types> for NoSnapshots {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        Err(no_snapshots())
    }
}
