//! The responses and watch events of a keyspace.

use super::LeaseId;
use super::command::AlarmKind;
use bytes::Bytes;
use quorate_raft::types::ids::NodeId;

pub use quorate_engine::types::ClusterReply;

/// One version of one key (etcd's `mvccpb.KeyValue`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: LeaseId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeReply {
    pub kvs: Vec<KeyValue>,
    pub more: bool,
    pub count: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutReply {
    pub prev_kv: Option<KeyValue>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRangeReply {
    pub deleted: i64,
    pub prev_kvs: Vec<KeyValue>,
}

/// The response to one operation of a txn. `revision` goes into the inner response header, as in
/// etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyOp {
    Range {
        revision: i64,
        reply: RangeReply,
    },
    /// A placeholder for a range that is read after the txn, from the view that the txn saw.
    /// `TxnReply::fill` replaces it.
    Late {
        revision: i64,
    },
    /// A placeholder for a delete whose previous key-value pairs are read after the txn.
    LateDelete {
        revision: i64,
        deleted: i64,
    },
    Put {
        revision: i64,
        reply: PutReply,
    },
    DeleteRange {
        revision: i64,
        reply: DeleteRangeReply,
    },
    Txn(TxnReply),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnReply {
    pub succeeded: bool,
    pub replies: Vec<ReplyOp>,
}

impl KeyValue {
    /// Whether this stands for the `prev_kv` of a put in a txn, which is read after the txn.
    /// `TxnReply::fill` replaces it. No real key is empty.
    pub fn is_placeholder(&self) -> bool {
        self.key.is_empty()
    }
}

impl DeleteRangeReply {
    /// Fills in the deleted key-value pairs (`prev_kvs`), which are read only after the delete has
    /// been applied. `late` yields the results of such deferred reads, and this takes the next one,
    /// if any.
    pub fn fill(&mut self, late: &mut impl Iterator<Item = RangeReply>) {
        self.prev_kvs.extend(late.next().into_iter().flat_map(|range| range.kvs));
    }
}

impl TxnReply {
    /// Returns the approximate memory that the reply takes.
    pub fn bytes(&self) -> usize {
        let bytes = |op: &ReplyOp| match op {
            ReplyOp::Put { reply, .. } => data_bytes(reply.prev_kv.as_slice()),
            ReplyOp::DeleteRange { reply, .. } => data_bytes(&reply.prev_kvs),
            ReplyOp::Range { reply, .. } => data_bytes(&reply.kvs),
            ReplyOp::Txn(nested) => nested.bytes(),
            ReplyOp::Late { .. } | ReplyOp::LateDelete { .. } => 0,
        };
        size_of_val(&self.replies[..]) + self.replies.iter().map(bytes).sum::<usize>()
    }

    /// Replaces the placeholders, in order, with the results of the deferred range reads.
    pub fn fill(&mut self, late: &mut impl Iterator<Item = RangeReply>) {
        for op in &mut self.replies {
            match op {
                ReplyOp::Late { revision } => {
                    let reply = late.next().expect("an answer for each late range");
                    *op = ReplyOp::Range { revision: *revision, reply };
                }
                ReplyOp::LateDelete { revision, deleted } => {
                    let mut reply = DeleteRangeReply { deleted: *deleted, prev_kvs: Vec::new() };
                    reply.fill(late);
                    *op = ReplyOp::DeleteRange { revision: *revision, reply };
                }
                ReplyOp::Put { reply: PutReply { prev_kv: Some(kv) }, .. }
                    if kv.is_placeholder() =>
                {
                    *kv = late
                        .next()
                        .and_then(|mut range| range.kvs.pop())
                        .expect("the previous version");
                }
                ReplyOp::Txn(nested) => nested.fill(late),
                _ => {}
            }
        }
    }
}

/// The response to an applied command, without the header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Put(PutReply),
    DeleteRange(DeleteRangeReply),
    Txn(TxnReply),
    Compact,
    LeaseGrant {
        id: LeaseId,
        ttl_seconds: i64,
    },
    LeaseRevoke,
    LeaseCheckpoint,
    /// A chunk of a restore, or a step of a migration, was applied.
    Load,
    Alarm(Vec<(NodeId, AlarmKind)>),
    /// Users or roles were changed.
    Auth,
    /// A successful authentication. If the cluster uses signed tokens, `token` is empty, and the
    /// member that serves the client creates the token. That member must check that `auth_revision`
    /// has not changed since it verified the password.
    Authenticated {
        token: String,
        auth_revision: u64,
    },
}

fn data_bytes(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}

impl Reply {
    /// Returns the approximate memory that the reply's contents take.
    pub fn bytes(&self) -> usize {
        match self {
            Reply::Put(reply) => data_bytes(reply.prev_kv.as_slice()),
            Reply::DeleteRange(reply) => data_bytes(&reply.prev_kvs),
            Reply::Txn(reply) => reply.bytes(),
            Reply::Alarm(alarms) => size_of_val(&alarms[..]),
            _ => 0,
        }
    }

    /// Completes the reply with the results of its deferred range reads, in order.
    #[cfg(any(test, feature = "inside"))]
    pub fn fill(&mut self, late: &mut impl Iterator<Item = RangeReply>) {
        match self {
            Reply::Txn(reply) => reply.fill(late),
            Reply::DeleteRange(reply) => reply.fill(late),
            _ => {}
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Put,
    Delete,
}

/// One change as watchers see it. A delete's `kv` has only key and mod_revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    pub kv: KeyValue,
    pub prev_kv: Option<KeyValue>,
}

/// A change to a lease that the leader's expiry timers must reflect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    Granted {
        id: LeaseId,
        ttl_seconds: i64,
    },
    Revoked {
        id: LeaseId,
    },
    /// A lease checkpoint: a new leader restarts the lease with `remaining_seconds`, or with the
    /// full TTL if that is 0.
    Checkpoint {
        id: LeaseId,
        remaining_seconds: i64,
    },
    /// Whether the keyspace follows another cluster from now on, which then expires the leases.
    HasSource(bool),
}
