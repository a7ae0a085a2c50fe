//! The Maintenance service: a member's status, alarms, hashes, snapshots, defragmentation and
//! leader transfer.

pub(crate) mod downgrade;

use super::access::{KeyspaceAccess, MayLag, Read};
use super::common::{header, unexpected};
use super::snapshot;
use crate::api::admission::authentication::caller_of;
use crate::api::admission::stream_rights::{Right, StreamRight};
use crate::member::logins::Login;
use crate::member::long_reads::slice_steps;
use crate::migration::alarms as source_alarms;
use quorate_etcd_api::convert;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::maintenance_server::Maintenance;
use quorate_kv::mvcc::HashKv;
use quorate_kv::types::NodeId;
use quorate_kv::types::command::{AlarmKind, Command};
use quorate_kv::types::etcd_version::{ETCD_VERSION, STORAGE_VERSION};
use quorate_kv::types::reply::Reply;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status};

pub(crate) struct MaintenanceService {
    pub node: KeyspaceAccess,
}

impl MaintenanceService {
    /// Returns this member's current revision, and the hash of the history up to `revision`.
    async fn hash_at(&self, revision: i64) -> Result<(i64, HashKv), Status> {
        let view = self.node.hosted_view(MayLag)?;
        let mut read = view.read_hash(revision)?;
        let _place = self.node.acquire_read_permit().await?;
        let hash = self.node.run_in_slices(move || read.advance(slice_steps()).transpose()).await?;
        let hash = hash.map_err(|error| self.node.read_failed(error.into()))?;
        Ok((view.revision(), hash))
    }
}

/// Formats an alarm as etcd does, including the trailing space. Tools search the Status response
/// for this text.
fn alarm_text((member, kind): &(NodeId, AlarmKind)) -> String {
    format!("memberID:{} alarm:{} ", member.0, kind.name())
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let login = caller_of(&request);
        let message = request.into_inner();
        let is_get = message.action == pb::alarm_request::AlarmAction::Get as i32;
        let view = self.node.view(Read::Alarms { serializable: is_get }).await?;

        // A permission error takes precedence over an invalid request.
        let auth = view.auth();
        let caller = Login::caller_in(login.as_ref(), auth)?;
        let permitted =
            if is_get { auth.check_authenticated(caller) } else { auth.check_admin(caller) };
        permitted?;
        let Some(alarm) = convert::alarm_from_proto(&message) else {
            return Err(Status::invalid_argument("quorate: unknown alarm or alarm action"));
        };

        let done = self.node.propose(Command::Alarm(alarm)).await?;
        let Reply::Alarm(alarms) = done.reply else { unexpected(&done.reply) };
        let alarms = source_alarms::complete(&self.node, alarm, alarms).await?;
        Ok(Response::new(pb::AlarmResponse {
            header: Some(header(&self.node, done.revision)),
            alarms: alarms.into_iter().map(convert::alarm_to_proto).collect(),
        }))
    }

    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let now = self.node.status();
        let mut errors = Vec::new();
        if now.leader.is_none() {
            errors.push("etcdserver: no leader".to_string());
        }

        let view = self.node.local_view(MayLag);
        errors.extend(view.alarms(None).iter().map(alarm_text));
        match source_alarms::last_seen(&self.node) {
            Ok(alarms) => errors.extend(alarms.iter().map(alarm_text)),
            Err(error) => errors.push(Status::from(error).message().to_string()),
        }

        let disk = self.node.disk_report();
        errors.extend(disk.is_full().then(|| format!("quorate: {disk}")));

        Ok(Response::new(pb::StatusResponse {
            header: Some(header(&self.node, view.revision())),
            version: ETCD_VERSION.to_string(),
            db_size: signed(now.db_bytes),
            leader: now.leader.0,
            raft_index: now.commit_index,
            raft_term: now.raft_term,
            raft_applied_index: now.applied_index,
            errors,
            db_size_in_use: signed(now.db_bytes_in_use),
            is_learner: now.is_learner,
            storage_version: STORAGE_VERSION.to_string(),
            db_size_quota: signed(now.quota_bytes),
            downgrade_info: Some(downgrade::info(&self.node)),
        }))
    }

    async fn defragment(
        &self,
        _: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        // For a named keyspace, report success without doing anything. Its reported size never
        // includes free pages, and pages that it frees are immediately available to all keyspaces.
        if !self.node.is_default() || self.node.defragment().await? {
            source_alarms::check_defragmented(&self.node)?;
            return Ok(Response::new(pb::DefragmentResponse { header: None }));
        }
        Err(Status::failed_precondition(
            "quorate: this member is already being defragmented; wait for that to finish",
        ))
    }

    async fn hash(
        &self,
        _: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        // etcd hashes its database file, whose layout may differ between members. This hash covers
        // the keys instead.
        let (revision, hash) = self.hash_at(0).await?;
        Ok(Response::new(pb::HashResponse {
            header: Some(header(&self.node, revision)),
            hash: hash.hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let (revision, hash) = self.hash_at(request.into_inner().revision).await?;
        Ok(Response::new(pb::HashKvResponse {
            header: Some(header(&self.node, revision)),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.hash_revision,
        }))
    }

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<BoxStream<pb::SnapshotResponse>>, Status> {
        let right = StreamRight::new(&self.node, caller_of(&request), Right::Admin);
        let response = if self.node.is_default() {
            // `dispatch` puts the relay (this thread's channels to other members) in the
            // request's extensions.
            let relay = request.extensions().get().cloned().unwrap_or_default();
            let user = caller_of(&request).map(|login| login.caller.user);
            let allow_incomplete = snapshot::allows_incomplete(request.metadata());
            snapshot::of_cluster(&self.node, relay, user, allow_incomplete).await?
        } else {
            snapshot::of_keyspace(&self.node).await?
        };
        Ok(response.map(|stream| right.guard(stream)))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let to = NodeId(request.into_inner().target_id);
        self.node.move_leader(to).await?;
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        downgrade::handle(&self.node, &request.into_inner()).await.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_read_as_etcd_writes_them() {
        let text = alarm_text(&(NodeId(9_234_572_661_426_968_042), AlarmKind::NoSpace));
        assert_eq!(text, "memberID:9234572661426968042 alarm:NOSPACE ");
    }
}
