//! Tests of the keyspace against etcd's semantics and a naive model, with their shared helpers.

mod audit;
mod compaction;
mod compressed_commands;
mod compression;
mod delete_cost;
mod import;
mod inconsistent;
mod leases;
mod model;
mod props;
mod ranges;
mod replica;
mod salvage;
mod steps;
mod txns;
mod writes;

use super::*;
use crate::types::command::{
    Command, CompactRequest, DeleteRangeRequest, LeaseLeader, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use crate::types::reply::{
    DeleteRangeReply, Event, KeyValue, PutReply, RangeReply, Reply, TxnReply,
};
use crate::types::{
    ApiError, ClusterId, GroupId, Incarnation, KeyRange, LeaseId, LogIndex, NodeId, Term,
};
use bytes::Bytes;
use quorate_engine::io::{Disk, MemDisk};
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use std::path::Path;
use std::sync::Arc;

/// A keyspace with its store on a simulated disk, and the log index of the last command.
pub(super) struct Fixture {
    disk: Arc<dyn Disk>,
    pub store: Store,
    pub keyspace: Keyspace,
    pub index: u64,
}

const PATH: &str = "/db";
/// A cache small enough that the random tests must read pages back from the disk.
const OPTIONS: StoreOptions = StoreOptions { cache_bytes: 64 << 10 };

impl Fixture {
    pub fn new() -> Fixture {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new(1));
        let identity =
            StoreIdentity { cluster: ClusterId(1), node: NodeId(1), incarnation: Incarnation(1) };
        let store = Store::create(Arc::clone(&disk), Path::new(PATH), identity, OPTIONS).unwrap();
        Fixture { keyspace: Fixture::open(&store), disk, store, index: 0 }
    }
    /// Opens the keyspace, and makes it buffer overwrites in `BY_KEY_BUFFER` however small it is.
    /// In production, only a large keyspace uses that buffer.
    fn open(store: &Store) -> Keyspace {
        let mut keyspace = Keyspace::open(GroupId::ROOT, store).unwrap();
        keyspace.set_buffer_bytes(0);
        keyspace
    }
    pub fn apply(&mut self, command: &Command) -> Applied {
        self.apply_in_term(command, 1)
    }
    pub fn apply_in_term(&mut self, command: &Command, term: u64) -> Applied {
        self.index += 1;
        let at = ApplyContext { index: LogIndex(self.index), term: Term(term) };
        let mut applied = self.keyspace.apply(command, &at).unwrap();
        if let Ok(reply) = &mut applied.reply {
            complete(reply, std::mem::take(&mut applied.late)).unwrap();
        }
        applied
    }
    pub fn ok(&mut self, command: Command) -> Reply {
        self.apply(&command).reply.unwrap()
    }
    pub fn refused(&mut self, command: Command) -> ApiError {
        let before = (self.keyspace.revision(), self.keyspace.view().live_keys());
        let applied = self.apply(&command);
        assert_eq!(before, (self.keyspace.revision(), self.keyspace.view().live_keys()));
        assert!(applied.events.is_empty());
        applied.reply.unwrap_err()
    }
    pub fn put(&mut self, key: &str, value: &str) -> Applied {
        self.apply(&put(key, value))
    }
    pub fn delete(&mut self, key: &str) -> DeleteRangeReply {
        self.delete_range(key, "")
    }
    pub fn delete_range(&mut self, key: &str, end: &str) -> DeleteRangeReply {
        let range = range(key, end);
        match self.ok(Command::DeleteRange(DeleteRangeRequest { range, prev_kv: true })) {
            Reply::DeleteRange(reply) => reply,
            other => panic!("{other:?}"),
        }
    }
    pub fn txn(&mut self, txn: TxnRequest) -> TxnReply {
        match self.ok(Command::Txn(txn)) {
            Reply::Txn(reply) => reply,
            other => panic!("{other:?}"),
        }
    }
    pub fn compact(&mut self, revision: i64) -> Result<Reply, ApiError> {
        self.apply(&Command::Compact(CompactRequest { revision, physical: false })).reply
    }
    pub fn compact_fully(&mut self) {
        while self.keyspace.compact_step(3).unwrap() {}
    }
    pub fn grant(&mut self, id: i64) -> Result<Reply, ApiError> {
        self.apply(&Command::LeaseGrant { id: LeaseId(id), ttl_seconds: 60 }).reply
    }
    pub fn get(&self, key: &str) -> Option<KeyValue> {
        self.get_at(key, 0)
    }
    pub fn get_at(&self, key: &str, revision: i64) -> Option<KeyValue> {
        let mut reply = self.range(RangeRequest { range: range(key, ""), revision, ..all() });
        assert_eq!(reply.kvs.len() as i64, reply.count);
        reply.kvs.pop()
    }
    pub fn range(&self, request: RangeRequest) -> RangeReply {
        range_in_slices(&self.keyspace.view(), &request).unwrap()
    }
    pub fn range_error(&self, request: RangeRequest) -> ApiError {
        match self.keyspace.view().range(&request).unwrap_err() {
            ReadError::Api(error) => error,
            ReadError::Storage(error) => panic!("{error}"),
        }
    }
    pub fn keys_at(&self, revision: i64) -> Vec<String> {
        keys(&self.range(RangeRequest { revision, ..all() }))
    }
    pub fn checkpoint(&mut self) {
        let trees = self.keyspace.trees().unwrap();
        let trees = trees.into_iter().map(|(kind, view)| (GroupId::ROOT, kind, view)).collect();
        let metas = [(GroupId::ROOT, Bytes::new())].into();
        let done = self.store.begin_checkpoint(trees, metas).run().unwrap();
        quorate_engine::apply::adopt_checkpoint(&mut self.keyspace, &done);
    }
    /// Writes a checkpoint and reopens the store and the keyspace from it.
    pub fn reopen(&mut self) {
        self.checkpoint();
        self.store = Store::open(Arc::clone(&self.disk), Path::new(PATH), OPTIONS).unwrap();
        self.keyspace = Fixture::open(&self.store);
        self.keyspace.verify().unwrap();
        assert_eq!(self.keyspace.applied().0, LogIndex(self.index));
    }
}

/// Reads a range in one call, then in slices of several sizes, with rewinds and suspensions.
/// Asserts that all results are equal, and returns the result.
pub(super) fn range_in_slices(
    view: &KeyspaceView,
    request: &RangeRequest,
) -> Result<RangeReply, ReadError> {
    let whole = view.range(request)?;
    let mut read = view.clone().read(request.clone())?;
    assert!(request.revision > 0 || read.revision() == view.revision());
    for (steps, breaks_off) in [(1, true), (1, false), (3, false), (usize::MAX, false)] {
        let (mut kvs, mut lengths) = (Vec::new(), Vec::new());
        let totals = loop {
            let totals = read.advance(&mut { steps }, &mut |found| {
                kvs.push(found.key_value()?);
                lengths.push(found.fields()?.value_len);
                Ok(1)
            })?;
            if totals.is_some() || (breaks_off && kvs.len() == 2) {
                break totals;
            }
        };
        if let Some(Totals { more, count }) = totals {
            assert_eq!(lengths, kvs.iter().map(|kv| kv.value.len()).collect::<Vec<_>>());
            assert_eq!(RangeReply { kvs, more, count }, whole, "{request:?}");
        }
        read.rewind();
    }
    if read.suspend().is_some() {
        assert_eq!(with_suspensions(read, || view.clone())?, whole, "suspended: {request:?}");
    }
    Ok(whole)
}

/// Runs `read` to completion, but suspends it before each time slice and resumes it in the view
/// that `next_view` returns.
pub(super) fn with_suspensions(
    mut read: RangeRead,
    mut next_view: impl FnMut() -> KeyspaceView,
) -> Result<RangeReply, ReadError> {
    let (mut kvs, mut steps) = (Vec::new(), 1);
    loop {
        read = read.suspend().expect("in key order").resume(next_view())?;
        let before = kvs.len();
        let totals = read.advance(&mut { steps }, &mut |found| {
            kvs.push(found.key_value()?);
            Ok(usize::MAX)
        })?;
        if let Some(Totals { more, count }) = totals {
            return Ok(RangeReply { kvs, more, count });
        }
        // A resumed read restarts after the last live key, so a slice that sees only deleted keys
        // makes no progress. Double the slice's budget until it reaches a live key.
        steps = if kvs.len() > before { 1 } else { steps * 2 };
    }
}

pub(super) fn put_request(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..PutRequest::default()
    }
}
pub(super) fn put(key: &str, value: &str) -> Command {
    Command::Put(put_request(key, value))
}
pub(super) fn put_leased(key: &str, value: &str, lease: i64) -> Command {
    Command::Put(PutRequest { lease: LeaseId(lease), ..put_request(key, value) })
}
pub(super) fn range(key: &str, end: &str) -> KeyRange {
    KeyRange::new(key.as_bytes().to_vec(), end.as_bytes().to_vec())
}
/// Returns a request for all keys.
pub(super) fn all() -> RangeRequest {
    RangeRequest { range: range("\0", "\0"), ..RangeRequest::default() }
}
pub(super) fn keys(reply: &RangeReply) -> Vec<String> {
    reply.kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
}
pub(super) fn values(kvs: &[KeyValue]) -> Vec<String> {
    kvs.iter().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()).collect()
}
pub(super) fn kv(key: &str, value: &str, create: i64, modified: i64, version: i64) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        create_revision: create,
        mod_revision: modified,
        version,
        lease: LeaseId::NONE,
    }
}
pub(super) fn op_put(key: &str, value: &str) -> RequestOp {
    RequestOp::Put(put_request(key, value))
}
pub(super) fn op_delete(key: &str, end: &str) -> RequestOp {
    RequestOp::DeleteRange(DeleteRangeRequest { range: range(key, end), prev_kv: true })
}
pub(super) fn op_range(key: &str, end: &str, revision: i64) -> RequestOp {
    RequestOp::Range(RangeRequest { range: range(key, end), revision, ..RangeRequest::default() })
}
pub(super) fn then(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { compare: vec![], success, failure: vec![] }
}
