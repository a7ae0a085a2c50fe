//! The running hash over the outcomes of all applied commands, which is used to compare replicas.

use super::record::Record;
use super::varint::VarintReader;
use crate::types::command::AlarmKind;
use crate::types::reply::{KeyValue, LeaseChange, Reply, ReplyOp, TxnReply};
use crate::types::{ApiError, LogIndex};
use quorate_engine::codec::varint::put_varint;
use quorate_storage::types::map::FixedHasher;
use std::collections::VecDeque;
use std::hash::Hasher;

/// The state hash after each of this many most recent log entries is kept, for comparing replicas
/// whose applied indexes are close.
const RECENT_MAX: usize = 64;

/// Older state hashes are sampled: one is kept per `SPAN` log indexes, namely the first in each
/// such interval.
const SPAN: u64 = 64;

/// Number of sampled state hashes that are kept. With one sample per 64 log entries (`SPAN`), they
/// cover 4,096 entries. At full load, that is a few heartbeat intervals of writes.
const SPANS_MAX: usize = 64;

/// The state hashes at the most recent log indexes, and at a sample of older ones. The older hashes
/// allow comparing this replica with one that lags behind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StateHashHistory {
    recent: VecDeque<(LogIndex, u64)>,
    sampled: VecDeque<(LogIndex, u64)>,
}

impl StateHashHistory {
    pub fn current(&self) -> u64 {
        self.recent.back().map_or(0, |pair| pair.1)
    }

    pub fn record(&mut self, index: LogIndex, hash: u64) {
        // An entry's hash is that after its last command.
        self.recent.pop_back_if(|last| last.0 == index);
        self.sampled.pop_back_if(|last| last.0 == index);
        let new_span = self.sampled.back().is_none_or(|last| last.0.0 / SPAN < index.0 / SPAN);
        if new_span {
            push(&mut self.sampled, (index, hash), SPANS_MAX);
        }
        push(&mut self.recent, (index, hash), RECENT_MAX);
    }

    /// Keeps only the current state hash, and records it as the hash at log index `index`. Used
    /// when a restore starts a new Raft log, in which the old indexes mean nothing.
    pub fn rebase(&mut self, index: LogIndex) {
        let hash = self.current();
        self.recent = VecDeque::from([(index, hash)]);
        self.sampled.clear();
    }

    pub fn at(&self, index: LogIndex) -> Option<u64> {
        let find = |ring: &VecDeque<(LogIndex, u64)>| {
            ring.binary_search_by_key(&index, |pair| pair.0).ok().map(|at| ring[at].1)
        };
        find(&self.recent).or_else(|| find(&self.sampled))
    }

    /// Returns the sampled hashes at log indexes greater than `index`.
    pub fn sampled_after(&self, index: LogIndex) -> Vec<(LogIndex, u64)> {
        let first = self.sampled.partition_point(|pair| pair.0 <= index);
        self.sampled.range(first..).copied().collect()
    }

    pub fn pairs(&self) -> Vec<(LogIndex, u64)> {
        let mut pairs: Vec<_> = self.sampled.iter().chain(&self.recent).copied().collect();
        pairs.sort_unstable();
        pairs.dedup();
        pairs
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        for ring in [&self.recent, &self.sampled] {
            put_varint(out, ring.len() as u64);
            for (index, hash) in ring {
                put_varint(out, index.0);
                put_varint(out, *hash);
            }
        }
    }

    pub fn decode(scan: &mut VarintReader<'_>) -> Option<StateHashHistory> {
        let mut rings = [const { VecDeque::new() }; 2];
        for (ring, max) in rings.iter_mut().zip([RECENT_MAX, SPANS_MAX]) {
            let count = usize::try_from(scan.varint()?).ok()?;
            if count > max {
                return None;
            }
            for _ in 0..count {
                ring.push_back((LogIndex(scan.varint()?), scan.varint()?));
            }
            if !ring.iter().is_sorted() {
                return None;
            }
        }
        let [recent, sampled] = rings;
        Some(StateHashHistory { recent, sampled })
    }
}

fn push(ring: &mut VecDeque<(LogIndex, u64)>, pair: (LogIndex, u64), max: usize) {
    if ring.len() == max {
        ring.pop_front();
    }
    ring.push_back(pair);
}

/// Mixes one command's outcome into the running state hash. It covers all data written, and enough
/// of the reply to detect replicas that answered differently. It never covers the storage layout,
/// only values that the Raft log determines, so that members running different builds get the same
/// hash. A value is hashed in the form in which it is logged.
#[derive(Debug)]
pub(super) struct Digest(FixedHasher);

impl Digest {
    pub fn new(previous: u64) -> Digest {
        let mut digest = Digest(FixedHasher::default());
        digest.number(previous);
        digest
    }
    pub fn finish(&self) -> u64 {
        self.0.finish()
    }
    pub fn number(&mut self, number: u64) {
        self.0.write_u64(number);
    }

    pub fn change(&mut self, record: &Record) {
        self.number(record.revision.main as u64);
        self.number(record.revision.sub as u64);
        self.number(record.create as u64);
        self.number(record.version as u64);
        self.number(record.lease.0 as u64);
        self.0.write(record.key());
        self.0.write(record.new_value());
    }

    pub fn lease(&mut self, change: &LeaseChange) {
        let (tag, id, seconds) = match change {
            LeaseChange::Granted { id, ttl_seconds } => (1, id, *ttl_seconds),
            LeaseChange::Revoked { id } => (2, id, 0),
            LeaseChange::Checkpoint { id, remaining_seconds } => (3, id, *remaining_seconds),
            LeaseChange::HasSource(_) => return,
        };
        self.number(tag);
        self.number(id.0 as u64);
        self.number(seconds as u64);
    }

    /// Hashes an auth row that was stored or, if `value` is `None`, removed.
    pub fn row(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.number(u64::from(value.is_some()));
        for bytes in [Some(key), value].into_iter().flatten() {
            self.number(bytes.len() as u64);
            for chunk in bytes.chunks(8) {
                let mut word = [0; 8];
                word[..chunk.len()].copy_from_slice(chunk);
                self.number(u64::from_le_bytes(word));
            }
        }
    }

    pub fn reply(&mut self, reply: &Result<Reply, ApiError>) {
        match reply {
            Err(error) => self.number(0x100 + error_code(error)),
            Ok(Reply::Put(put)) => {
                self.number(1);
                self.prev(put.prev_kv.as_slice());
            }
            Ok(Reply::DeleteRange(delete)) => {
                self.number(2);
                self.number(delete.deleted as u64);
                self.prev(&delete.prev_kvs);
            }
            Ok(Reply::Txn(txn)) => self.txn(txn),
            Ok(Reply::Compact) => self.number(4),
            Ok(Reply::LeaseGrant { .. }) => self.number(5),
            Ok(Reply::LeaseRevoke) => self.number(6),
            Ok(Reply::LeaseCheckpoint) => self.number(7),
            Ok(Reply::Alarm(alarms)) => {
                self.number(8);
                for (member, kind) in alarms {
                    self.number(member.0);
                    self.number(match kind {
                        AlarmKind::NoSpace => 1,
                        AlarmKind::Corrupt => 2,
                    });
                }
            }
            Ok(Reply::Load) => self.number(14),
            Ok(Reply::Auth) => self.number(12),
            Ok(Reply::Authenticated { auth_revision, .. }) => {
                self.number(13);
                self.number(*auth_revision);
            }
        }
    }

    fn prev(&mut self, kvs: &[KeyValue]) {
        self.number(kvs.len() as u64);
        for kv in kvs {
            self.number(kv.mod_revision as u64);
            self.number(kv.version as u64);
        }
    }

    fn txn(&mut self, txn: &TxnReply) {
        self.number(3);
        self.number(u64::from(txn.succeeded));
        for reply in &txn.replies {
            match reply {
                // Hash only the revision of a deferred range read. Its result is known only to the
                // member that serves the client, and follows from data that is already hashed.
                ReplyOp::Late { revision } => self.number(*revision as u64),
                ReplyOp::Range { .. } => unreachable!("apply leaves ranges to the reader"),
                ReplyOp::Put { reply, .. } => self.prev(reply.prev_kv.as_slice()),
                ReplyOp::LateDelete { deleted, .. } => self.number(*deleted as u64),
                ReplyOp::DeleteRange { reply, .. } => self.number(reply.deleted as u64),
                ReplyOp::Txn(nested) => self.txn(nested),
            }
        }
    }
}

/// Returns a stable number for an error, so that reordering `ApiError` cannot change a hash.
fn error_code(error: &ApiError) -> u64 {
    match error {
        ApiError::KeyNotFound => 1,
        ApiError::Compacted => 2,
        ApiError::FutureRevision => 3,
        ApiError::NoSpace => 4,
        ApiError::LeaseNotFound => 5,
        ApiError::LeaseExists => 6,
        ApiError::LeaseTtlTooLarge => 7,
        ApiError::Corrupt => 8,
        ApiError::NotLeader => 9,
        _ => 255,
    }
}
