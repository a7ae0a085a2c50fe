//! What the Lock and Election services are made of: keys under a prefix, each attached to its
//! owner's lease, of which the oldest owns.
//!
//! These services are clients that live in the server: they use the node as any client's request
//! would, with the caller's permissions. The keys are the ones that etcd's client library makes
//! (`<name>/<lease in hex>`), so that locks taken through the service and through the library
//! meet. etcd runs them behind a client of its own, which loses the codes of errors: they arrive
//! as Unknown, with the text. (`unknown` does that; `?` alone on an `ApiError` keeps its code.)

use super::errors::row;
use super::header::{header, unexpected};
use super::proto::etcdserverpb::ResponseHeader;
use super::reading;
use crate::auth::Need;
use crate::mvcc::watch::{CreateRequest, WatchOut};
use crate::mvcc::{self, KeyspaceView, LateRange};
use crate::node::handle::Committed;
use crate::node::{NodeHandle, WatchStream};
use crate::types::auth::Caller;
use crate::types::command::{
    Compare, CompareResult, CompareTarget, PutRequest, RangeRequest, RequestOp, SortOrder,
    SortTarget, TxnRequest,
};
use crate::types::reply::{Event, EventKind, KeyValue, RangeReply, Reply, TxnReply};
use crate::types::{ApiError, Command, KeyRange, LeaseId};
use bytes::Bytes;
use tonic::Status;

/// The lease of a session whose client brought none.
const SESSION_TTL_SECONDS: i64 = 60;
/// Operations of the longest txn here: the operator's bound is for clients.
const OPS_MAX: usize = 2;

/// A refusal as it comes out of the client that etcd has inside.
pub fn unknown(error: ApiError) -> Status {
    Status::unknown(row(&error).1)
}

/// One caller's use of the keyspace.
#[derive(Clone)]
pub struct Recipe {
    pub node: NodeHandle,
    pub caller: Option<Caller>,
}

impl Recipe {
    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(header(&self.node, revision))
    }

    async fn propose(&self, command: Command) -> Result<Committed, Status> {
        self.node.propose_as(self.caller.clone(), command).await.map_err(unknown)
    }

    /// Runs a txn of the lease given, or of a new one, which nobody keeps alive but the client. A
    /// lease is granted only to whom its txn is permitted, and ends with it where it is refused.
    pub async fn enter(
        &self,
        lease: i64,
        txn: impl Fn(LeaseId) -> TxnRequest,
    ) -> Result<Entered, Status> {
        if lease != 0 {
            let lease = LeaseId(lease);
            let (reply, revision) = self.txn(txn(lease)).await?;
            return Ok(Entered { lease, reply, revision, made: None });
        }
        let id = LeaseId(self.node.random_id());
        let txn = txn(id);
        let view = self.fresh().await?;
        let permitted = view.permits_txn(self.caller.as_ref(), &txn);
        permitted.map_err(|error| unknown(self.node.read_failed(error)))?;
        // From before the grant on: the client may go while it is under way.
        let revoke = Command::LeaseRevoke { ids: vec![id], leader: None };
        let made = Undo::new(self, revoke);
        self.propose(Command::LeaseGrant { id, ttl_seconds: SESSION_TTL_SECONDS }).await?;
        let (reply, revision) = self.txn(txn).await?;
        Ok(Entered { lease: id, reply, revision, made: Some(made) })
    }

    pub async fn txn(&self, txn: TxnRequest) -> Result<(TxnReply, i64), Status> {
        // A client's leader key may be anything, nothing included.
        mvcc::check_txn(&txn, self.node.limits().txn_ops_max.max(OPS_MAX)).map_err(unknown)?;
        let done = self.propose(Command::Txn(txn)).await?;
        let Reply::Txn(mut reply) = done.reply else { unexpected(&done.reply) };
        let late = done.late.into_iter().map(LateRange::read).collect::<Result<_, _>>();
        let late = late.map_err(unknown)?;
        reply.fill(&mut reading::short(&self.node, late).await?.into_iter());
        Ok((reply, done.revision))
    }

    pub async fn delete(&self, key: Bytes) -> Result<i64, Status> {
        Ok(self.propose(delete(key)).await?.revision)
    }

    async fn fresh(&self) -> Result<KeyspaceView, Status> {
        self.node.read_barrier().await.map_err(unknown)?;
        Ok(self.node.view())
    }

    /// A linearizable read.
    pub async fn range(&self, request: RangeRequest) -> Result<(RangeReply, i64), Status> {
        let view = self.fresh().await?;
        view.auth().check_read(self.caller.as_ref(), &request).map_err(unknown)?;
        let revision = view.revision();
        let read = view.read(request).map_err(unknown)?;
        let reply = reading::short(&self.node, vec![read]).await?.pop();
        Ok((reply.expect("an answer for each range"), revision))
    }

    /// The owner: the oldest key below the prefix, and the revision of the look.
    pub async fn owner(&self, prefix: &KeyRange) -> Result<(Option<KeyValue>, i64), Status> {
        let (reply, revision) = self.range(first_created(prefix)).await?;
        Ok((reply.kvs.into_iter().next(), revision))
    }

    /// Waits until no key below the prefix is left that was created at `revision` or before.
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
            let (reply, looked_at) = self.range(request).await?;
            let Some(last) = reply.kvs.into_iter().next() else { return Ok(()) };
            let mut watched = self.watch(KeyRange::single(last.key), looked_at)?;
            while let Some(events) = watched.next().await? {
                if events.iter().any(|event| event.kind == EventKind::Delete) {
                    break;
                }
            }
        }
    }

    /// The events of a range from `start` on.
    pub fn watch(&self, range: KeyRange, start: i64) -> Result<Watched, Status> {
        let auth = self.node.auth();
        auth.check_range(self.caller.as_ref(), Need::Read, &range).map_err(unknown)?;
        self.node.check_watchers()?;
        let stream = self.node.open_watch().map_err(unknown)?;
        stream.create(CreateRequest { range, start_revision: start, ..CreateRequest::default() });
        Ok(Watched { stream })
    }
}

/// What a txn in a session came to.
pub struct Entered {
    pub lease: LeaseId,
    pub reply: TxnReply,
    pub revision: i64,
    /// The lease, if it is new: kept once the caller has what it asked for.
    pub made: Option<Undo>,
}

/// Something made on the way to an answer: undone when there is none, the client's going away
/// included.
pub struct Undo {
    recipe: Recipe,
    how: Option<Command>,
}

impl Undo {
    fn new(recipe: &Recipe, how: Command) -> Undo {
        Undo { recipe: recipe.clone(), how: Some(how) }
    }
    /// A key that waits for its turn.
    pub fn put(recipe: &Recipe, key: Bytes) -> Undo {
        Undo::new(recipe, delete(key))
    }
    /// It stays.
    pub fn keep(mut self) {
        self.how = None;
    }
}

impl Drop for Undo {
    fn drop(&mut self) {
        // The client of a keyspace that moves away asks again elsewhere, and must not lose what it finds there.
        if let Some(how) = self.how.take().filter(|_| !self.recipe.node.is_closed()) {
            // Nobody waits for it.
            let Recipe { node, caller } = &self.recipe;
            node.propose_and_forget(caller.clone(), how);
        }
    }
}

/// One watched range.
pub struct Watched {
    stream: WatchStream,
}

impl Watched {
    /// The next events; `None` when what comes next was compacted meanwhile: look again.
    pub async fn next(&mut self) -> Result<Option<Vec<Event>>, Status> {
        loop {
            let Some(said) = self.stream.next().await else {
                return Err(unknown(ApiError::Stopped));
            };
            let mut events = Vec::new();
            for out in said {
                match out {
                    WatchOut::Events { batches, .. } => {
                        events.extend(batches.iter().flat_map(|batch| batch.iter().cloned()));
                    }
                    WatchOut::Canceled { .. } | WatchOut::Refused { .. } => return Ok(None),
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
    Command::DeleteRange(crate::types::command::DeleteRangeRequest { range, prev_kv: false })
}

/// What the keys of `name` have in common.
pub fn below(name: &[u8]) -> KeyRange {
    // '0' comes after '/'.
    KeyRange::new([name, b"/"].concat(), [name, b"0"].concat())
}

/// The key of a lease, as Go prints the number in base 16.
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

/// Whether a key was created at `revision` (0: does not exist).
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
        let prefix = below(b"my");
        assert_eq!(prefix, KeyRange::new(&b"my/"[..], &b"my0"[..]));
        assert_eq!(key_of(&prefix, LeaseId(0x694d_7e1c)), "my/694d7e1c");
        assert_eq!(key_of(&prefix, LeaseId(-255)), "my/-ff");
    }
}
