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

use super::access::{KeyspaceAccess, MayLag, Read};
use super::common::{header, unexpected};
use crate::api::admission::stream_rights::{Right, StreamRight};
use crate::api::errors::row;
use crate::api::responses::range_reads;
use crate::member::WatchStream;
use crate::member::logins::Login;
use crate::member::stored_events::StoredEvents;
use crate::member::watches::WatchOutput;
use bytes::Bytes;
use quorate_engine::io::biased_select;
use quorate_engine::io::yield_now;
use quorate_etcd_api::proto::etcdserverpb::ResponseHeader;
use quorate_kv::auth::Need;
use quorate_kv::mvcc::watch::{CreateRequest, WatchOut};
use quorate_kv::mvcc::{DeferredRange, KeyspaceView};
use quorate_kv::types::auth::Caller;
use quorate_kv::types::command::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    SortOrder, SortTarget, TxnRequest,
};
use quorate_kv::types::reply::{Event, EventKind, KeyValue, Reply, TxnReply};
use quorate_kv::types::{ApiError, Command, KeyRange, LeaseId};
use quorate_kv::{Response, mvcc};
use tonic::Status;

/// TTL of the lease that is granted when the client supplies none, as in etcd.
const SESSION_TTL_SECONDS: i64 = 60;
/// Number of operations in the largest transaction that this module builds. Such a transaction is
/// allowed even if the configured limit on operations is lower, because that limit is meant for
/// clients.
const OPS_MAX: usize = 2;

pub const NOT_LEADER: &str = "election: not leader";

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
    pub caller: Option<Login>,
}

impl Recipe {
    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(header(&self.node, revision))
    }

    async fn propose(&self, command: Command) -> Result<Response, Status> {
        let _permit = self.node.admit_growth(self.caller.is_some(), &command).await?;
        let caller = Login::caller_in(self.caller.as_ref(), &self.node.auth()).map_err(unknown)?;
        self.node.propose_as(caller.cloned(), command).await.map_err(unknown)
    }

    /// Returns a caller whose authentication stays valid when users or roles change. Each of its
    /// requests is still checked against the current permissions.
    pub fn lasting_caller(user: String) -> Caller {
        Caller { user, auth_revision: u64::MAX }
    }

    /// Lets a call that has been admitted go on however long it takes.
    pub fn outlive_auth_changes(&mut self) {
        self.caller = self.caller.take().map(Login::lasting);
    }

    /// Returns the lease for the transaction that `txn` builds. If `lease` is 0, this checks that the
    /// caller may run the transaction, and then grants a new lease, which the server does not renew.
    pub async fn lease_for(
        &self,
        lease: i64,
        txn: impl Fn(LeaseId) -> TxnRequest,
    ) -> Result<(LeaseId, Option<GrantedLease>), Status> {
        if lease != 0 {
            return Ok((LeaseId(lease), None));
        }

        // The new lease has no keys.
        let id = LeaseId(self.node.random_id());
        let auth = self.linearizable_view().await?.auth().clone();
        let caller = Login::caller_in(self.caller.as_ref(), &auth).map_err(unknown)?;
        let permitted = auth.check_txn(caller, &txn(id), &|_| Ok(Vec::new()));
        permitted.expect("nothing is read from the store").map_err(unknown)?;

        // Create the guard before the grant, because the client may disconnect while the grant is
        // in flight.
        let granted = GrantedLease { recipe: self.clone(), id: Some(id) };
        self.propose(Command::LeaseGrant { id, ttl_seconds: SESSION_TTL_SECONDS }).await?;
        Ok((id, Some(granted)))
    }

    /// Commits a transaction. `complete` reads its ranges.
    pub async fn commit(&self, txn: TxnRequest) -> Result<Response, Status> {
        // Validate the transaction, because Proclaim uses a key that the client supplies, which may
        // be empty.
        mvcc::check_txn(&txn, self.node.limits().txn_ops_max.max(OPS_MAX)).map_err(unknown)?;
        self.propose(Command::Txn(txn)).await
    }

    /// Returns the reply of a committed transaction, and its revision.
    pub async fn complete(&self, done: Response) -> Result<(TxnReply, i64), Status> {
        let Reply::Txn(mut reply) = done.reply else { unexpected(&done.reply) };

        let late = done.late.into_iter().map(DeferredRange::read).collect::<Result<_, _>>();
        let ranges = range_reads::small_ranges(&self.node, late.map_err(unknown)?).await?;
        reply.fill(&mut ranges.into_iter());
        Ok((reply, done.revision))
    }

    /// Updates the value of a candidate's key, provided that the key still has `create_revision`.
    /// Returns the revision of the update.
    pub async fn proclaim(
        &self,
        key: Bytes,
        create_revision: i64,
        value: Bytes,
        lease: i64,
    ) -> Result<i64, Status> {
        let txn = |lease| TxnRequest {
            compare: vec![created_at(key.clone(), create_revision)],
            success: vec![put(key.clone(), value.clone(), lease)],
            failure: vec![],
        };
        let (lease, granted) = self.lease_for(lease, txn).await?;

        let (reply, revision) = self.complete(self.commit(txn(lease)).await?).await?;
        if !reply.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }

        GrantedLease::keep(granted);
        Ok(revision)
    }

    /// Deletes an owner's key, if it has `create_revision` or none is given. Returns the revision.
    ///
    /// A client whose call fails may acquire the name again with the same key, while the call's member is
    /// frozen or its proposal is delayed. So the deletion applies only to the write that this call has
    /// read. The read also lets a resumed member notice that the client has left, which drops the call.
    pub async fn release(&self, key: Bytes, create_revision: Option<i64>) -> Result<i64, Status> {
        if key.is_empty() {
            return Err(unknown(ApiError::EmptyKey));
        }

        loop {
            let read = RangeRequest { keys_only: true, ..get(key.clone()) };
            let ([found], _) = self.first_keys([read]).await?;
            let owned =
                found.filter(|it| create_revision.is_none_or(|at| at == it.create_revision));

            // If this thread was descheduled, the read can end before the connection has had a turn.
            yield_now().await;

            // Without a key, the transaction changes nothing, but still checks the right to write.
            let txn = deletion_of(&key, owned.as_ref().map_or(0, |it| it.mod_revision));
            let (reply, revision) = self.complete(self.commit(txn).await?).await?;
            if reply.succeeded || owned.is_none() {
                return Ok(revision);
            }
        }
    }

    async fn linearizable_view(&self) -> Result<KeyspaceView, Status> {
        self.node.view(Read::Locks).await.map_err(unknown)
    }

    /// Reads several ranges at one revision, linearizably. Returns the first key of each, and the
    /// revision.
    ///
    /// A single key is the caller's own in a queue, so the caller must still be allowed to write it.
    /// Otherwise a contender that has lost its permission would be granted the lock.
    pub async fn first_keys<const N: usize>(
        &self,
        requests: [RangeRequest; N],
    ) -> Result<([Option<KeyValue>; N], i64), Status> {
        let view = self.linearizable_view().await?;
        let auth = view.auth();
        let caller = Login::caller_in(self.caller.as_ref(), auth).map_err(unknown)?;

        let mut reads = Vec::new();
        for request in requests {
            auth.check_read(caller, &request).map_err(unknown)?;
            if request.range.is_single() {
                auth.check_range(caller, Need::Write, &request.range).map_err(unknown)?;
            }
            reads.push(view.clone().read(request).map_err(unknown)?);
        }

        let mut replies = range_reads::small_ranges(&self.node, reads).await?;
        let keys = std::array::from_fn(|at| replies[at].kvs.pop());
        Ok((keys, view.revision()))
    }

    /// Returns the oldest key under `prefix`, which is the current owner, and the revision of the
    /// read.
    pub async fn owner(&self, prefix: &KeyRange) -> Result<(Option<KeyValue>, i64), Status> {
        let ([owner], revision) = self.first_keys([first_created(prefix)]).await?;
        Ok((owner, revision))
    }

    /// Returns the revision after which a watch finds the changes of a `key` that was written at `revision`.
    /// That is the compacted revision if the key was still the same then.
    pub async fn unchanged_until(&self, key: &Bytes, revision: i64) -> i64 {
        let view = self.node.local_view(MayLag);
        let compacted = view.compact_revision();
        if compacted <= revision {
            return revision;
        }

        let request = RangeRequest { revision: compacted, keys_only: true, ..get(key.clone()) };
        let Ok(read) = view.read(request) else { return revision };
        let replies = range_reads::small_ranges(&self.node, vec![read]).await.unwrap_or_default();
        let is_unchanged =
            replies.iter().flat_map(|it| &it.kvs).any(|it| it.mod_revision == revision);
        if is_unchanged { compacted } else { revision }
    }

    /// Watches `range` from revision `start`, for as long as the caller may read it.
    pub async fn watch(&self, range: KeyRange, start: i64) -> Result<RangeWatch, Status> {
        let mut right =
            StreamRight::new(&self.node, self.caller.clone(), Right::Read(range.clone()));
        right.check().map_err(unknown)?;

        self.node.check_watchers().await?;
        let stream = self.node.open_watch().map_err(unknown)?;
        stream.create(CreateRequest { range, start_revision: start, ..CreateRequest::default() });
        Ok(RangeWatch { stream, right, large: None })
    }
}

/// A lease that was granted for one call. It is revoked if the call fails or its client leaves.
pub struct GrantedLease {
    recipe: Recipe,
    id: Option<LeaseId>,
}

impl GrantedLease {
    /// Leaves the lease to the client, because the call has succeeded.
    pub fn keep(granted: Option<GrantedLease>) {
        if let Some(mut granted) = granted {
            granted.id = None;
        }
    }
}

impl Drop for GrantedLease {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            // Nothing waits for the result, because the lease soon expires anyway.
            self.recipe.outlive_auth_changes();
            let revoke = Command::LeaseRevoke { ids: vec![id], leader: None };
            self.recipe
                .node
                .propose_and_forget(self.recipe.caller.take().map(Caller::from), revoke);
        }
    }
}

/// A watch on one key range.
pub struct RangeWatch {
    stream: WatchStream,
    right: StreamRight,
    /// The rest of a large revision.
    large: Option<StoredEvents>,
}

impl RangeWatch {
    pub fn exempt_from_limit(&self) {
        self.stream.exempt_from_limit();
    }

    /// Waits until the caller must read again: after a deletion, a compaction that may have hidden one,
    /// or a change of users or roles.
    pub async fn deleted(&mut self) -> Result<(), Status> {
        let users_change = self.right.next_change();
        biased_select! {
            () = users_change => Ok(()),
            deleted = self.next_deletion() => deleted,
        }
    }

    async fn next_deletion(&mut self) -> Result<(), Status> {
        while let Some(events) = self.next().await? {
            if events.iter().any(|event| event.kind == EventKind::Delete) {
                break;
            }
        }
        Ok(())
    }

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

            let outputs = match self.right.during(self.stream.next_output()).await? {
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

/// Returns a transaction that deletes `key`, if its last write has `mod_revision`.
pub fn deletion_of(key: &Bytes, mod_revision: i64) -> TxnRequest {
    let range = KeyRange::single(key.clone());
    let (result, target) = (CompareResult::Equal, CompareTarget::Mod(mod_revision));

    TxnRequest {
        compare: vec![Compare { range: range.clone(), result, target }],
        success: vec![RequestOp::DeleteRange(DeleteRangeRequest { range, prev_kv: false })],
        failure: vec![],
    }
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

pub fn get(key: Bytes) -> RangeRequest {
    RangeRequest { range: KeyRange::single(key), ..RangeRequest::default() }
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
