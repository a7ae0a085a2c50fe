//! Building blocks of the Lock and Election services. Each contender puts a key under a prefix and
//! attaches it to a lease, and the oldest key wins.
//!
//! These services act as clients inside the server: they send ordinary requests to the node, with
//! the caller's permissions. They use the same keys as etcd's client library (`<name>/<lease in
//! hex>`), so locks taken through the service and through the library exclude each other.
//!
//! In etcd, errors from these services lose their gRPC code and reach the client as `Unknown`. To
//! match that, convert an `ApiError` with the function `unknown`. A plain `?` keeps the error's
//! code.

use super::access::{KeyspaceAccess, Read};
use super::common::{header, unexpected};
use crate::api::errors::row;
use crate::api::responses::range_reads;
use crate::member::WatchStream;
use crate::member::stored_events::StoredEvents;
use crate::member::watches::WatchOutput;
use bytes::Bytes;
use quorate_etcd_api::proto::etcdserverpb::ResponseHeader;
use quorate_kv::auth::Need;
use quorate_kv::mvcc::watch::{CreateRequest, WatchOut};
use quorate_kv::mvcc::{DeferredRange, KeyspaceView};
use quorate_kv::types::auth::Caller;
use quorate_kv::types::command::{
    Compare, CompareResult, CompareTarget, PutRequest, RangeRequest, RequestOp, SortOrder,
    SortTarget, TxnRequest,
};
use quorate_kv::types::reply::{Event, EventKind, KeyValue, RangeReply, Reply, TxnReply};
use quorate_kv::types::{ApiError, Command, KeyRange, LeaseId};
use quorate_kv::{Committed, mvcc};
use tonic::Status;

/// TTL of the lease that is granted when the client supplies none.
const SESSION_TTL_SECONDS: i64 = 60;
/// Number of operations in the largest transaction that this module builds. Such a transaction is
/// allowed even if the configured limit on operations is lower, because that limit is meant for
/// clients.
const OPS_MAX: usize = 2;

/// Converts an error as etcd's internal client does: the code is `Unknown`, and the text is kept.
/// Errors that etcd does not have keep their code, so that the client knows whether to try again.
pub fn unknown(error: ApiError) -> Status {
    match error {
        ApiError::Damaged
        | ApiError::Following
        | ApiError::Copying
        | ApiError::SourceUnavailable => error.into(),
        ApiError::FromSource { text, .. } => Status::unknown(text),
        _ => Status::unknown(row(&error).1),
    }
}

/// An in-process client of the keyspace that acts with one caller's permissions.
#[derive(Clone)]
pub struct Recipe {
    pub node: KeyspaceAccess,
    pub caller: Option<Caller>,
}

impl Recipe {
    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(header(&self.node, revision))
    }

    async fn propose(&self, command: Command) -> Result<Committed, Status> {
        let _permit = self.node.admit_growth(self.caller.is_some(), &command).await?;
        self.node.propose_as(self.caller.clone(), command).await.map_err(unknown)
    }

    /// Runs the transaction that `txn` builds for `lease`. If `lease` is 0, this first checks that
    /// the caller may run the transaction, and then grants a new lease. The server does not renew
    /// that lease, and revokes it if the transaction returns an error.
    pub async fn txn_with_lease(
        &self,
        lease: i64,
        txn: impl Fn(LeaseId) -> TxnRequest,
    ) -> Result<LeaseTxn, Status> {
        if lease != 0 {
            let lease = LeaseId(lease);
            let (reply, revision) = self.txn(txn(lease)).await?;
            return Ok(LeaseTxn { lease, reply, revision, new_lease: None });
        }
        let id = LeaseId(self.node.random_id());
        let txn = txn(id);
        let auth = self.linearizable_view().await?.auth().clone();
        // The new lease has no keys.
        let permitted = auth.check_txn(self.caller.as_ref(), &txn, &|_| Ok(Vec::new()));
        permitted.expect("nothing is read from the store").map_err(unknown)?;
        // Create the guard before the grant, because the client may disconnect while the grant is
        // in flight.
        let revoke = Command::LeaseRevoke { ids: vec![id], leader: None };
        let new_lease = Undo::new(self, revoke);
        self.propose(Command::LeaseGrant { id, ttl_seconds: SESSION_TTL_SECONDS }).await?;
        let (reply, revision) = self.txn(txn).await?;
        Ok(LeaseTxn { lease: id, reply, revision, new_lease: Some(new_lease) })
    }

    pub async fn txn(&self, txn: TxnRequest) -> Result<(TxnReply, i64), Status> {
        // Validate the transaction, because Proclaim and Resign use a key that the client supplies,
        // which may be invalid or empty.
        mvcc::check_txn(&txn, self.node.limits().txn_ops_max.max(OPS_MAX)).map_err(unknown)?;
        let done = self.propose(Command::Txn(txn)).await?;
        let Reply::Txn(mut reply) = done.reply else { unexpected(&done.reply) };
        let late = done.late.into_iter().map(DeferredRange::read).collect::<Result<_, _>>();
        let late = late.map_err(unknown)?;
        reply.fill(&mut range_reads::small_ranges(&self.node, late).await?.into_iter());
        Ok((reply, done.revision))
    }

    pub async fn delete(&self, key: Bytes) -> Result<i64, Status> {
        Ok(self.propose(delete(key)).await?.revision)
    }

    async fn linearizable_view(&self) -> Result<KeyspaceView, Status> {
        self.node.view(Read::Locks).await.map_err(unknown)
    }

    /// Runs a linearizable read, and returns the reply and its revision.
    pub async fn range(&self, request: RangeRequest) -> Result<(RangeReply, i64), Status> {
        let view = self.linearizable_view().await?;
        view.auth().check_read(self.caller.as_ref(), &request).map_err(unknown)?;
        let revision = view.revision();
        let read = view.read(request).map_err(unknown)?;
        let reply = range_reads::small_ranges(&self.node, vec![read]).await?.pop();
        Ok((reply.expect("an answer for each range"), revision))
    }

    /// Returns the oldest key under `prefix`, which is the current owner, and the revision of the
    /// read.
    pub async fn owner(&self, prefix: &KeyRange) -> Result<(Option<KeyValue>, i64), Status> {
        let (reply, revision) = self.range(first_created(prefix)).await?;
        Ok((reply.kvs.into_iter().next(), revision))
    }

    /// Waits until every key under `prefix` that was created at or before `revision` has been
    /// deleted.
    pub async fn wait_for_older(&self, prefix: &KeyRange, revision: i64) -> Result<(), Status> {
        loop {
            let request = RangeRequest {
                range: prefix.clone(),
                limit: 1,
                sort_order: SortOrder::Descend,
                sort_target: SortTarget::Create,
                max_create_revision: revision,
                ..RangeRequest::default()
            };
            let (reply, read_revision) = self.range(request).await?;
            let Some(last) = reply.kvs.into_iter().next() else { return Ok(()) };
            let mut range_watch = self.watch(KeyRange::single(last.key), read_revision)?;
            while let Some(events) = range_watch.next().await? {
                if events.iter().any(|event| event.kind == EventKind::Delete) {
                    break;
                }
            }
        }
    }

    /// Watches `range` from revision `start`.
    pub fn watch(&self, range: KeyRange, start: i64) -> Result<RangeWatch, Status> {
        let auth = self.node.auth();
        auth.check_range(self.caller.as_ref(), Need::Read, &range).map_err(unknown)?;
        self.node.check_watchers()?;
        let stream = self.node.open_watch().map_err(unknown)?;
        stream.create(CreateRequest { range, start_revision: start, ..CreateRequest::default() });
        Ok(RangeWatch { stream, large: None })
    }
}

/// The result of `Recipe::txn_with_lease`.
pub struct LeaseTxn {
    pub lease: LeaseId,
    pub reply: TxnReply,
    pub revision: i64,
    /// Set if a lease was granted for this request. Dropping the guard revokes that lease, so call
    /// `Undo::disarm` once the request has succeeded.
    pub new_lease: Option<Undo>,
}

/// A guard that undoes an intermediate step if the request fails or the client disconnects.
pub struct Undo {
    recipe: Recipe,
    undo: Option<Command>,
}

impl Undo {
    fn new(recipe: &Recipe, undo: Command) -> Undo {
        Undo { recipe: recipe.clone(), undo: Some(undo) }
    }
    /// Returns a guard that undoes a put: dropping it deletes `key`. The key is a client's entry in
    /// the queue for a lock or an election.
    pub fn put(recipe: &Recipe, key: Bytes) -> Undo {
        Undo::new(recipe, delete(key))
    }
    /// Disarms the guard, so that the step is not undone.
    pub fn disarm(mut self) {
        self.undo = None;
    }
}

impl Drop for Undo {
    fn drop(&mut self) {
        // Skip the undo if this member has stopped serving the keyspace, for example because its
        // replica moved. The client then retries on another member, and that retry uses the same
        // key. The undo would delete the key that the retry depends on.
        let Recipe { node, caller } = &self.recipe;
        if let Some(undo) = self.undo.take().filter(|_| !node.is_closed() && !node.is_draining()) {
            // Nothing waits for the result.
            node.propose_and_forget(caller.clone(), undo);
        }
    }
}

/// A watch on one key range.
pub struct RangeWatch {
    stream: WatchStream,
    /// The rest of a large revision.
    large: Option<StoredEvents>,
}

impl RangeWatch {
    /// Returns the next events, or `None` if they were compacted, in which case the caller must
    /// read again.
    pub async fn next(&mut self) -> Result<Option<Vec<Event>>, Status> {
        loop {
            if let Some(large) = &mut self.large {
                let (events, is_last) = match large.next_part().await {
                    Err(ApiError::Compacted) => return Ok(None),
                    part => part.map_err(unknown)?,
                };
                self.large.take_if(|_| is_last);
                return Ok(Some(events));
            }
            let outputs = match self.stream.next_output().await {
                None => return Err(unknown(ApiError::Stopped)),
                Some(WatchOutput::Messages(outputs)) => outputs,
                Some(WatchOutput::Large(large)) => {
                    self.large = Some(large);
                    continue;
                }
            };
            let mut events = Vec::new();
            for out in outputs {
                match out {
                    WatchOut::Events { batches, .. } => {
                        events.extend(batches.iter().flat_map(|batch| batch.iter().cloned()));
                    }
                    WatchOut::Canceled { .. } => return Ok(None),
                    WatchOut::Refused { .. } => return Err(ApiError::TooManyRequests.into()),
                    WatchOut::Created { .. } | WatchOut::Progress { .. } => {}
                }
            }
            if !events.is_empty() {
                return Ok(Some(events));
            }
        }
    }
}

fn delete(key: Bytes) -> Command {
    let range = KeyRange::single(key);
    Command::DeleteRange(quorate_kv::types::command::DeleteRangeRequest { range, prev_kv: false })
}

/// Returns the range of all keys with the prefix `name/`.
pub fn prefix_range(name: &[u8]) -> KeyRange {
    // '0' is the byte after '/'.
    KeyRange::new([name, b"/"].concat(), [name, b"0"].concat())
}

/// Returns the key for `lease` under `prefix`. The lease ID is in signed hexadecimal, as Go formats
/// it.
pub fn key_of(prefix: &KeyRange, lease: LeaseId) -> Bytes {
    let sign = if lease.0 < 0 { "-" } else { "" };
    let number = format!("{sign}{:x}", lease.0.unsigned_abs());
    [&prefix.key[..], number.as_bytes()].concat().into()
}

pub fn first_created(prefix: &KeyRange) -> RangeRequest {
    RangeRequest {
        range: prefix.clone(),
        limit: 1,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::default()
    }
}

/// Returns a compare that succeeds if `key` was created at `revision`, or, for revision 0, does not
/// exist.
pub fn created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        range: KeyRange::single(key),
        result: CompareResult::Equal,
        target: CompareTarget::Create(revision),
    }
}

pub fn get(key: Bytes) -> RequestOp {
    RequestOp::Range(RangeRequest { range: KeyRange::single(key), ..RangeRequest::default() })
}

pub fn put(key: Bytes, value: Bytes, lease: LeaseId) -> RequestOp {
    RequestOp::Put(PutRequest { key, value, lease, ..PutRequest::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_those_of_the_client_library() {
        let prefix = prefix_range(b"my");
        assert_eq!(prefix, KeyRange::new(&b"my/"[..], &b"my0"[..]));
        assert_eq!(key_of(&prefix, LeaseId(0x694d_7e1c)), "my/694d7e1c");
        assert_eq!(key_of(&prefix, LeaseId(-255)), "my/-ff");
    }
}
