//! The Lock service: named locks that are held for as long as a lease is alive.

use super::access::KeyspaceAccess;
use super::common::header;
use super::contender::{self, Claim};
use super::lock_recipe::Recipe;
use crate::api::admission::authentication::caller_of;
use quorate_etcd_api::proto::v3lockpb as pb;
use quorate_etcd_api::proto::v3lockpb::lock_server::Lock;
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

pub(crate) struct LockService {
    pub node: KeyspaceAccess,
}

#[async_trait]
impl Lock for LockService {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let pb::LockRequest { name, lease } = request.get_ref().clone();
        let claim = Claim { name, lease, value: None, lost_text: "mutex: session is expired" };

        let (entry, revision) = contender::acquire(&self.node, &request, claim).await?;
        let header = Some(header(&self.node, revision));
        Ok(Response::new(pb::LockResponse { header, key: entry.key }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let recipe = Recipe { node: self.node.clone(), caller: caller_of(&request) };
        let revision = recipe.release(request.into_inner().key, None).await?;
        Ok(Response::new(pb::UnlockResponse { header: recipe.header(revision) }))
    }
}
