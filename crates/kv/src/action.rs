//! The inputs that the etcd layer adds to the engine's core, and the answers to them.

use super::mvcc::{DeleteCost, DeleteCounter, Deletion};
use super::request::Unproposed;
use super::types::command::AlarmRequest;
use super::types::{GroupId, LeaseId};
use quorate_engine::core::action::Token;
use std::sync::Arc;

/// The inputs that the etcd layer adds to the core's `Action`.
#[derive(Debug)]
pub enum KvAction {
    /// A write from `Request::into_action`.
    Propose(Unproposed),
    /// A client's keepalive for a lease or, if `renew` is false, its query for the remaining TTL.
    Lease { group: GroupId, token: Token, lease: LeaseId, renew: bool },
    /// An alarm with which a standby fences this keyspace. Unlike a client's alarm, it is also proposed
    /// while the keyspace is suspended.
    Fence { group: GroupId, token: Token, alarm: AlarmRequest },
    /// Keepalives for one or more leases. Several need cluster version 4, and get `KvAnswer::Renewed`.
    Renew { group: GroupId, token: Token, leases: Arc<[LeaseId]> },
    /// The apply worker has computed the cost of a deletion.
    DeletionCounted(Box<Counting>),
    /// What to add to the core's time, with wrapping, to get the wall clock's. It dates expiries of leases.
    SetWallOffset(u64),
}

/// The answer to `KvAction::Lease`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvAnswer {
    /// The answer to a keepalive. `ttl_seconds` is 0 if the lease does not exist.
    KeptAlive { ttl_seconds: i64 },
    /// The answer to several keepalives: the `ttl_seconds` of each.
    Renewed(Vec<i64>),
    /// The answer to a TTL query. `remaining_seconds` is -1 if the lease does not exist.
    LeaseTtl { granted_seconds: i64, remaining_seconds: i64 },
}

/// A job for the apply worker: estimate the disk space that a deletion needs by counting its keys.
#[derive(Debug)]
pub struct Counting {
    pub(super) request: Unproposed,
    pub(super) deletion: Deletion,
    pub(super) limit: u64,
    /// The deletion's estimated disk space, which the apply worker fills in.
    pub(super) cost: DeleteCost,
    /// Set while the count needs further jobs.
    pub(super) unfinished: Option<DeleteCounter>,
    pub(super) has_reader: bool,
}
