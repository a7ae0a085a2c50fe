//! Gives a new keyspace auth before any client can reach it.
//!
//! A closed keyspace is created like a restored one, from a backup that has only its root user. It
//! refuses all clients until that is loaded, so it is never open, whichever member fails meanwhile.

use super::KeyspacesService;
use crate::api::admission::authentication::{caller_of, check_access};
use crate::api::admission::password;
use crate::api::rpc_table::Access;
use bytes::{Bytes, BytesMut};
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::keyspaces_server::Keyspaces as _;
use quorate_kv::auth::AuthState;
use quorate_kv::codec::load::encode_chunk;
use quorate_kv::types::keyspace::LoadId;
use quorate_kv::types::load::{End, LoadChunk};
use quorate_kv::types::{ApiError, GroupId, Phase};
use ring::digest::{SHA256, digest};
use tonic::{Request, Status};

impl KeyspacesService {
    /// Returns whether a new keyspace must get auth. `open` and `root_password` are the creator's wishes.
    async fn must_close<T>(
        &self,
        request: &Request<T>,
        open: bool,
        root_password: &str,
    ) -> Result<bool, Status> {
        match (open, root_password) {
            (true, "") => Ok(false),
            (true, _) => {
                Err(Status::invalid_argument("quorate: set only one of open and root_password"))
            }
            (false, "") => {
                // This member may have admitted the request without knowing that auth is enabled.
                self.node.read_barrier().await?;
                check_access(&self.node, Access::Admin, caller_of(request).as_ref())?;
                Ok(self.node.auth_enabled())
            }
            (false, _) => Ok(true),
        }
    }

    /// Returns the ID under which `request` creates a closed keyspace, or `None` if it creates another kind.
    ///
    /// The ID depends on the password, so a repeated request continues the creation, and one with another
    /// password fails. Backups and the catalogue have the ID, so it is as hard to invert as a stored hash.
    pub(super) async fn closed_load(
        &self,
        request: &Request<pb::KeyspaceCreateRequest>,
    ) -> Result<Option<LoadId>, Status> {
        let pb::KeyspaceCreateRequest { name, to_load, open, root_password, .. } =
            request.get_ref();
        if *to_load && (*open || !root_password.is_empty()) {
            let why = "quorate: with to_load, set open or root_password in the requests of Load";
            return Err(Status::invalid_argument(why));
        }
        if *to_load || !self.must_close(request, *open, root_password).await? {
            return Ok(None);
        }

        let hash = if root_password.is_empty() {
            Bytes::new()
        } else {
            let salt = short_digest(format!("{} {name}", self.node.cluster_id().0).as_bytes());
            let cost = self.options.bcrypt_cost;
            password::hash_with_salt(&self.node, root_password.clone(), cost, salt).await?
        };
        Ok(Some(LoadId(u64::from_be_bytes(short_digest(&hash)).max(1))))
    }

    /// Returns the serving keyspace that has the name and settings in `request`. Creating that again
    /// succeeds, however it came to be, unless the caller counts on a password.
    pub(super) fn created_before(&self, request: &pb::KeyspaceCreateRequest) -> Option<GroupId> {
        let state = self.node.cluster_state();
        let group = state.catalogue.find(&request.name)?;
        let keyspace = &state.catalogue.groups.get(&group)?.keyspace;
        let copies = state.catalogue.placement(group).map_or(0, |placement| placement.copies);

        let is_same = keyspace.quota_bytes == request.quota_bytes && copies == request.copies;
        (is_same && keyspace.phase == Phase::Serving && request.root_password.is_empty())
            .then_some(group)
    }

    /// Loads the root user into the keyspace that `request` has created, which then begins to serve.
    pub(super) async fn finish_closed(
        &self,
        request: &Request<pb::KeyspaceCreateRequest>,
        cluster_id: u64,
    ) -> Result<(), Status> {
        let pb::KeyspaceCreateRequest { name, root_password, .. } = request.get_ref();
        let users = self.closed_users(AuthState::default(), root_password).await?;
        let end = End { compact_revision: -1, users, ..End::default() };

        let piece = encoded(&LoadChunk { end: Some(end), ..LoadChunk::default() });
        let load =
            pb::KeyspaceLoadRequest { name: name.clone(), cluster_id, piece, ..Default::default() };
        self.load(on_behalf_of(request, load)).await.map(drop)
    }

    /// Enables auth in the last chunk of a backup that has none, unless the keyspace may be open.
    /// `chunk` is the decoded piece of `request`, and both are changed.
    pub(super) async fn close_backup(
        &self,
        request: &mut Request<pb::KeyspaceLoadRequest>,
        chunk: &mut LoadChunk,
    ) -> Result<(), Status> {
        let Some(end) = &mut chunk.end else { return Ok(()) };
        let users = AuthState::load(end.users.clone()).map_err(|_| ApiError::BadPiece)?;
        let pb::KeyspaceLoadRequest { open, root_password, .. } = request.get_ref();
        if users.is_enabled() || !self.must_close(request, *open, root_password).await? {
            return Ok(());
        }

        end.users = self.closed_users(users, root_password).await?;
        request.get_mut().piece = encoded(chunk);
        Ok(())
    }

    /// Returns the rows of `users` with auth enabled. Root's old password is dropped, because anybody
    /// could have set it.
    async fn closed_users(
        &self,
        users: AuthState,
        root_password: &str,
    ) -> Result<Vec<(Bytes, Bytes)>, Status> {
        let hash = match root_password {
            "" => None,
            given => {
                Some(password::hash(&self.node, given.into(), self.options.bcrypt_cost).await?)
            }
        };
        Ok(users.closed(hash).rows())
    }
}

/// Returns `message` as a request with the credentials of `original`.
pub(super) fn on_behalf_of<T, M>(original: &Request<T>, message: M) -> Request<M> {
    Request::from_parts(original.metadata().clone(), original.extensions().clone(), message)
}

fn short_digest<const N: usize>(bytes: &[u8]) -> [u8; N] {
    *digest(&SHA256, bytes).as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

fn encoded(chunk: &LoadChunk) -> Bytes {
    let mut bytes = BytesMut::new();
    encode_chunk(chunk, &mut bytes);
    bytes.freeze()
}
