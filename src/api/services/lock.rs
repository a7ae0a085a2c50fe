//! The Lock service: named locks that are held for as long as a lease is alive.

use super::access::KeyspaceAccess;
use super::lock_recipe::{
    LeaseTxn, Recipe, Undo, created_at, first_created, get, key_of, prefix_range, put,
};
use crate::api::admission::authentication::caller_of;
use crate::member::NodeHandle;
use bytes::Bytes;
use quorate_etcd_api::proto::v3lockpb as pb;
use quorate_etcd_api::proto::v3lockpb::lock_server::Lock;
use quorate_kv::types::KeyRange;
use quorate_kv::types::command::{RangeRequest, RequestOp, TxnRequest};
use quorate_kv::types::reply::ReplyOp;
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

pub struct LockService<N = NodeHandle> {
    pub node: N,
}

#[async_trait]
impl Lock for LockService<KeyspaceAccess> {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let recipe = Recipe { node: self.node.clone(), caller: caller_of(&request) };
        let request = request.into_inner();
        let prefix = prefix_range(&request.name);
        let read_owner = RequestOp::Range(first_created(&prefix));
        // If the lease already has a key for this lock, that key is reused.
        let txn = |lease| {
            let key = key_of(&prefix, lease);
            TxnRequest {
                compare: vec![created_at(key.clone(), 0)],
                success: vec![put(key.clone(), Bytes::new(), lease), read_owner.clone()],
                failure: vec![get(key), read_owner.clone()],
            }
        };
        let LeaseTxn { lease, reply, revision, new_lease } =
            recipe.txn_with_lease(request.lease, txn).await?;
        if let Some(undo) = new_lease {
            undo.disarm();
        }
        let key = key_of(&prefix, lease);
        let created = |op: &ReplyOp| match op {
            ReplyOp::Range { reply, .. } => reply.kvs.first().map(|kv| kv.create_revision),
            _ => None,
        };
        let own_revision = match reply.succeeded {
            true => revision,
            false => created(&reply.replies[0]).unwrap_or(revision),
        };
        let owner = created(&reply.replies[1]);
        if owner.is_none_or(|owner| owner == own_revision) {
            let header = recipe.header(revision);
            return Ok(Response::new(pb::LockResponse { header, key }));
        }
        let waiting = Undo::put(&recipe, key.clone());
        recipe.wait_for_older(&prefix, own_revision - 1).await?;
        let range = KeyRange::single(key.clone());
        let own = RangeRequest { range, ..RangeRequest::default() };
        let (own, revision) = recipe.range(own).await?;
        if own.kvs.is_empty() {
            // The lease expired while the caller was waiting.
            return Err(Status::unknown("mutex: session is expired"));
        }
        waiting.disarm();
        Ok(Response::new(pb::LockResponse { header: recipe.header(revision), key }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let recipe = Recipe { node: self.node.clone(), caller: caller_of(&request) };
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(super::lock_recipe::unknown(quorate_kv::types::ApiError::EmptyKey));
        }
        let revision = recipe.delete(key).await?;
        Ok(Response::new(pb::UnlockResponse { header: recipe.header(revision) }))
    }
}
