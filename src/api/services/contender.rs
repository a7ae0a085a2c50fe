//! One `Lock` or `Campaign` call, from putting its key until that key is the oldest of its name.
//!
//! A call that succeeds owned the name at the revision that it reports. A call that fails deletes its
//! key before it answers, and so does one whose client has left. Otherwise that key would later own
//! the name for as long as its lease lives, and nobody would release it.
//!
//! Calls with the same lease share one key, and a member can act long after its client has asked
//! another. So a call that finds the key takes it over by writing it again, and a deletion applies only
//! to the call's own write. A call succeeds only while its own write is the key's last, or with a write
//! that finds the key to be the oldest. No call deletes a key that it has found to be the oldest, so
//! nothing that an earlier call still does can take the name from its owner.
//!
//! The key can remain only if the keyspace accepts no writes, or if the put's outcome is unknown. The
//! error is then never `server stopped`, after which a client may ask again with the same lease.

use super::access::KeyspaceAccess;
use super::lock_recipe::{
    GrantedLease, Recipe, created_at, deletion_of, first_created, get, key_of, prefix_range, put,
};
use crate::api::admission::authentication::{CertificateName, caller_of};
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::connection::server::ConnectionInfo;
use crate::api::routing::forwarding::{self, Relay};
use crate::member::NodeHandle;
use bytes::Bytes;
use quorate_engine::io::{BoxFuture, biased_select};
use quorate_etcd_api::convert::txn_to_proto;
use quorate_etcd_api::proto::etcdserverpb::kv_client::KvClient;
use quorate_kv::types::auth::ROOT;
use quorate_kv::types::command::{RangeRequest, RequestOp, SortOrder, TxnRequest};
use quorate_kv::types::reply::{EventKind, KeyValue, Reply, ReplyOp};
use quorate_kv::types::{ApiError, Command, KeyRange, LeaseId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SetOnce;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

/// The pause before a deletion is repeated that a full queue has refused. The attempts end after a
/// request timeout.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// What a client asks for.
pub(super) struct Claim {
    pub name: Bytes,
    /// 0 if the server should grant a lease.
    pub lease: i64,
    /// A candidate's value. A lock has none.
    pub value: Option<Bytes>,
    /// The error message for a call whose key is deleted while it waits.
    pub lost_text: &'static str,
}

/// A key in the queue for a lock or an election.
pub(super) struct Entry {
    pub key: Bytes,
    pub lease: LeaseId,
    pub create_revision: i64,
    /// The revision at which this call put the key, or found it.
    pub enqueued_revision: i64,
    /// The revision of this call's write to the key.
    written_revision: i64,
}

/// How a wait in the queue has ended.
enum Turn {
    /// The key was the oldest at this revision.
    Owner(i64),
    /// Another call with the same lease has written the key, and may delete it.
    TakenOver,
    Deleted,
}

/// Waits until the claim's key owns its name. Returns the key, and a revision at which it did.
pub(super) async fn acquire<T>(
    node: &KeyspaceAccess,
    request: &Request<T>,
    claim: Claim,
) -> Result<(Entry, i64), Status> {
    let node = KeyspaceAccess::new(&node.without_wake_queue());
    let abandoned = Arc::<SetOnce<()>>::default();
    let contender = Contender {
        recipe: Recipe { node: node.clone(), caller: caller_of(request) },
        relay: request.extensions().get().cloned().unwrap_or_default(),
        prefix: prefix_range(&claim.name),
        claim,
        abandoned: abandoned.clone(),
        withdrawal: None,
        _in_flight: request.extensions().get().cloned(),
    };

    let mut call = Call { node: &node, abandoned, work: None };
    let outcome = call.work.insert(Box::pin(contender.run())).await;
    call.work = None;
    outcome
}

/// Lets the contender finish in the background if its call is dropped.
struct Call<'a> {
    node: &'a NodeHandle,
    abandoned: Arc<SetOnce<()>>,
    work: Option<BoxFuture<Result<(Entry, i64), Status>>>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            _ = self.abandoned.set(());
            self.node.spawn("abandoned-contender", async move { drop(work.await) });
        }
    }
}

struct Contender {
    recipe: Recipe,
    relay: Arc<Relay>,
    prefix: KeyRange,
    claim: Claim,
    /// Set once the client has left.
    abandoned: Arc<SetOnce<()>>,
    /// The transaction that deletes the key if the call fails.
    withdrawal: Option<TxnRequest>,
    /// An abandoned call still counts against its connection, so that cancelling evades no limit.
    _in_flight: Option<InFlight>,
}

impl Contender {
    async fn run(mut self) -> Result<(Entry, i64), Status> {
        let _delay = self.recipe.node.delay_stop();
        let txn = |lease| self.enqueuing_txn(lease);
        let (lease, granted) = self.recipe.lease_for(self.claim.lease, txn).await?;

        let mut outcome = self.take_turn(lease).await;
        if self.abandoned.initialized() {
            outcome = Err(cancelled());
        }

        let Err(status) = outcome else {
            GrantedLease::keep(granted);
            return outcome;
        };

        let is_withdrawn = self.withdraw().await;
        let is_stop = status.message() == Status::from(ApiError::Stopped).message();
        if is_stop && !is_withdrawn {
            return Err(ApiError::Timeout.into());
        }
        Err(status)
    }

    async fn take_turn(&mut self, lease: LeaseId) -> Result<(Entry, i64), Status> {
        loop {
            let (entry, is_owner) = self.enqueue(lease).await?;
            if is_owner {
                let revision = entry.written_revision;
                return Ok((entry, revision));
            }

            self.recipe.outlive_auth_changes();
            let turn = biased_select! {
                _ = self.abandoned.wait() => Err(cancelled()),
                turn = self.wait_for_turn(&entry) => turn,
                () = self.recipe.node.calls_overdue() => Err(ApiError::Stopped.into()),
            };

            match turn? {
                Turn::Owner(revision) => return Ok((entry, revision)),
                Turn::Deleted => return Err(Status::unknown(self.claim.lost_text)),
                Turn::TakenOver => {}
            }
        }
    }

    /// Returns the transaction that puts the key and reads the owner, unless the lease has a key already.
    fn enqueuing_txn(&self, lease: LeaseId) -> TxnRequest {
        let key = key_of(&self.prefix, lease);
        let value = self.claim.value.clone().unwrap_or_default();
        TxnRequest {
            failure: vec![RequestOp::Range(get(key))],
            ..self.writing_txn(lease, 0, value)
        }
    }

    /// Returns a transaction that writes the key and reads the owner, if the key has `create_revision`.
    fn writing_txn(&self, lease: LeaseId, create_revision: i64, value: Bytes) -> TxnRequest {
        let key = key_of(&self.prefix, lease);
        let owner = RangeRequest { keys_only: true, ..first_created(&self.prefix) };

        TxnRequest {
            compare: vec![created_at(key.clone(), create_revision)],
            success: vec![put(key, value, lease), RequestOp::Range(owner)],
            failure: vec![],
        }
    }

    /// Puts the key into the queue, or takes it over. Also returns whether it owns the name already.
    async fn enqueue(&mut self, lease: LeaseId) -> Result<(Entry, bool), Status> {
        let key = key_of(&self.prefix, lease);

        loop {
            // Note a new key first, because reading the transaction's ranges can fail.
            let committed = self.recipe.commit(self.enqueuing_txn(lease)).await?;
            if matches!(&committed.reply, Reply::Txn(reply) if reply.succeeded) {
                self.withdrawal = Some(deletion_of(&key, committed.revision));
            }
            let (mut reply, revision) = self.recipe.complete(committed).await?;
            let mut entry = Entry {
                key: key.clone(),
                lease,
                create_revision: revision,
                enqueued_revision: revision,
                written_revision: revision,
            };

            // A key that exists keeps its position, and a candidate's gets the new value.
            if let Some(found) = first_key(&reply.replies[0]) {
                if self.abandoned.initialized() {
                    return Err(cancelled());
                }
                entry.create_revision = found.create_revision;
                let value = self.claim.value.as_ref().unwrap_or(&found.value).clone();
                let txn = self.writing_txn(lease, found.create_revision, value);

                let committed = self.recipe.commit(txn).await?;
                (reply, entry.written_revision) = self.recipe.complete(committed).await?;
                if !reply.succeeded {
                    continue;
                }
            }

            // A client that asks again for what it owns must not lose it if this call fails.
            let owner = first_key(&reply.replies[1]);
            let is_owner = owner.is_none_or(|owner| owner.create_revision == entry.create_revision);
            if !is_owner {
                self.withdrawal = Some(deletion_of(&key, entry.written_revision));
            }
            return Ok((entry, is_owner));
        }
    }

    /// Waits until no older key is left, or until `entry` itself is deleted.
    async fn wait_for_turn(&self, entry: &Entry) -> Result<Turn, Status> {
        let own = RangeRequest { keys_only: true, ..get(entry.key.clone()) };
        let predecessor = RangeRequest {
            keys_only: true,
            sort_order: SortOrder::Descend,
            max_create_revision: entry.create_revision - 1,
            ..first_created(&self.prefix)
        };

        loop {
            let requests = [own.clone(), predecessor.clone()];
            let ([own, predecessor], revision) = self.recipe.first_keys(requests).await?;
            let Some(own) = own.filter(|own| own.create_revision == entry.create_revision) else {
                return self.how_lost(entry).await;
            };

            // Two calls that took the key back at once would do so without end, so this one does it
            // only when the name is free.
            let Some(predecessor) = predecessor else {
                let is_own_write = own.mod_revision == entry.written_revision;
                return Ok(if is_own_write { Turn::Owner(revision) } else { Turn::TakenOver });
            };

            // Each deletion wakes only the next contender, however long the queue is. A waiting call
            // counts as one of the keyspace's watchers.
            let mut own =
                self.recipe.watch(KeyRange::single(entry.key.clone()), revision + 1).await?;
            own.exempt_from_limit();
            let mut predecessor =
                self.recipe.watch(KeyRange::single(predecessor.key), revision + 1).await?;
            biased_select! {
                deleted = own.deleted() => deleted?,
                deleted = predecessor.deleted() => deleted?,
            }
        }
    }

    /// Finds out whether another call had taken over the key of `entry` before it was deleted.
    async fn how_lost(&self, entry: &Entry) -> Result<Turn, Status> {
        let key = KeyRange::single(entry.key.clone());
        let mut history = self.recipe.watch(key, entry.written_revision + 1).await?;
        history.exempt_from_limit();

        let events = history.next().await?.unwrap_or_default();
        match events.first().map(|event| event.kind) {
            Some(EventKind::Put) => Ok(Turn::TakenOver),
            _ => Ok(Turn::Deleted),
        }
    }

    /// Deletes the key, if this call is responsible for one. Root does that, because the caller may
    /// have lost its permission during the wait. Returns whether the deletion was confirmed.
    async fn withdraw(&mut self) -> bool {
        let Some(txn) = self.withdrawal.take() else { return false };
        let node = &self.recipe.node;
        let deadline = node.now() + node.request_timeout();

        loop {
            let root = node.auth_enabled().then(|| Recipe::lasting_caller(ROOT.into()));
            match node.propose_as(root, Command::Txn(txn.clone())).await {
                Err(_) if node.is_closed() => return self.withdraw_at_host(txn).await,
                Err(ApiError::TooManyRequests) if node.now() < deadline => {
                    node.sleep_until(node.now() + RETRY_PAUSE).await;
                }
                outcome => return outcome.is_ok(),
            }
        }
    }

    /// Sends the deletion to a member that hosts the keyspace, if this member's replica has moved away.
    async fn withdraw_at_host(&self, txn: TxnRequest) -> bool {
        let node = &self.recipe.node;
        let cluster = node.cluster_state();
        let Some(listed) = cluster.catalogue.groups.get(&node.group()) else { return false };
        let Some(host) = node.host_of(node.group()) else { return false };

        let keyspace = &listed.keyspace.name;
        let certificate = Some(CertificateName(format!("{ROOT}@{keyspace}")));
        let via = ConnectionInfo { certificate, ..ConnectionInfo::default() };
        let mut headers = http::HeaderMap::new();
        forwarding::write_origin_headers(&mut headers, keyspace, &via);

        let mut request = Request::new(txn_to_proto(txn));
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        KvClient::new(self.relay.to(node, host)).txn(request).await.is_ok()
    }
}

fn first_key(reply: &ReplyOp) -> Option<&KeyValue> {
    match reply {
        ReplyOp::Range { reply, .. } => reply.kvs.first(),
        _ => None,
    }
}

fn cancelled() -> Status {
    Status::cancelled("context canceled")
}
