//! The Keyspaces service, which creates, changes and deletes named keyspaces. etcd has no such
//! service.

mod backup_feed;
mod closing;
pub mod health;
mod migration;
mod placement;
mod status;

use super::snapshot;
use crate::api::admission::authentication::caller_of;
use crate::api::admission::stream_rights::{Right, StreamRight};
use crate::api::admission::tokens::AuthOptions;
use crate::api::relay_channels::Relay;
use crate::api::routing::naming::Naming;
use crate::api::services::access::KeyspaceAccess;
use crate::member::GroupStats;
use health::Observer;
use quorate_engine::codec::Reader;
use quorate_engine::io::Mono;
use quorate_engine::types::placement::PlaceCommand;
use quorate_etcd_api::proto::etcdserverpb::{SnapshotResponse, WatchResponse};
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::keyspaces_server::Keyspaces;
use quorate_kv::codec::load::decode_chunk;
use quorate_kv::types::audit::AuditCommand;
use quorate_kv::types::keyspace::keyspace_id;
use quorate_kv::types::keyspace::{Limit, LoadId, is_keyspace_name};
use quorate_kv::types::reply::ClusterReply;
use quorate_kv::types::{ApiError, ClusterCommand, Command, GroupId, KeyspaceInfo, NodeId, Phase};
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status};

/// How long Create waits for the new keyspace to elect a leader before it responds anyway. If the
/// election takes longer, the keyspace's first requests wait for it instead.
const FIRST_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) struct KeyspacesService {
    pub node: KeyspaceAccess,
    pub naming: Arc<Naming>,
    pub relay: Arc<Relay>,
    pub options: Arc<AuthOptions>,
}

impl KeyspacesService {
    /// Looks up a named keyspace after a read barrier.
    async fn find(&self, name: &str) -> Result<GroupId, ApiError> {
        self.node.read_barrier().await?;
        let found = self.node.cluster_state().catalogue.find(name);
        found.filter(|group| *group != GroupId::ROOT).ok_or(ApiError::KeyspaceNotFound)
    }

    /// Returns a handle to the local replica of `group`, loading the replica if it was evicted.
    async fn local_replica(&self, group: GroupId) -> Result<KeyspaceAccess, ApiError> {
        self.node
            .load(group)
            .await
            .filter(|replica| replica.has_state())
            .ok_or_else(|| self.node.absence(group))
    }

    fn phase(&self, group: GroupId) -> Phase {
        self.node.cluster_state().catalogue.phase(group)
    }

    async fn remove(&self, request: pb::KeyspaceDeleteRequest) -> Result<(), ApiError> {
        let pb::KeyspaceDeleteRequest { name, now, cluster_id, only_loading } = request;
        if !is_keyspace_name(&name) {
            return Err(ApiError::BadKeyspaceName);
        }

        let group = self.find(&name).await?;
        if cluster_id != 0 && cluster_id != keyspace_id(self.node.cluster_id(), group).0 {
            return Err(ApiError::KeyspaceNotFound);
        }

        let destroy =
            |only_in| self.node.propose_cluster(ClusterCommand::DestroyGroup { group, only_in });
        // A keyspace that is still being restored (`Loading`) is not worth keeping, so destroy it
        // at once instead of marking it as deleted. The restore may finish before the destroy
        // command is applied. The command therefore has no effect unless the phase is still
        // `Loading`.
        if only_loading || self.phase(group) == Phase::Loading {
            match destroy(Some(Phase::Loading)).await {
                Err(ApiError::KeyspaceNotFound) if !only_loading => {}
                done => return done.map(drop),
            }
        }
        if now {
            return destroy(None).await.map(drop);
        }

        let phase = Some(Phase::Deleted);
        let mark_deleted = ClusterCommand::ChangeGroup { group, quota_bytes: None, phase };
        self.node.propose_cluster(mark_deleted).await.map(drop)
    }

    async fn load_audit(
        &self,
        group: GroupId,
        request: Request<pb::KeyspaceLoadRequest>,
    ) -> Result<Response<pb::Keyspace>, Status> {
        if let Some((mut remote, request)) =
            self.forward_if_remote(group, &request, request.get_ref())
        {
            return Ok(Response::new(remote.load(request).await?.into_inner()));
        }

        let pb::KeyspaceLoadRequest { cluster_id, audit, .. } = request.into_inner();
        let local_replica = self.local_replica(group).await?;
        if local_replica.cluster_id().0 != cluster_id {
            return Err(ApiError::KeyspaceNotFound.into());
        }

        // In any other phase, this is a repetition.
        if self.phase(group) == Phase::Loading {
            let rows = audit.into_iter().map(|row| (row.key, row.value)).collect();
            local_replica.propose(Command::Audit(AuditCommand::LoadRows(rows).into())).await?;
        }
        Ok(Response::new(self.describe_local(group)?))
    }

    async fn export_keyspace(
        &self,
        request: Request<pb::KeyspaceExportRequest>,
    ) -> Result<Response<BoxStream<SnapshotResponse>>, Status> {
        if request.get_ref().name == quorate_kv::types::keyspace::DEFAULT_KEYSPACE {
            self.node.read_barrier().await?;
            return snapshot::stream(&self.node, &self.node, false).await;
        }

        let group = self.find(&request.get_ref().name).await?;
        if let Some((mut remote, request)) =
            self.forward_if_remote(group, &request, request.get_ref())
        {
            return Ok(Response::new(Box::pin(remote.export(request).await?.into_inner())));
        }

        let local_replica = self.local_replica(group).await?;
        if self.phase(local_replica.group()) == Phase::Loading {
            return Err(ApiError::KeyspaceLoading.into());
        }

        let barrier = local_replica.read_barrier_in_any_phase().await;
        let is_behind = barrier.is_err()
            && request.metadata().contains_key(snapshot::LAST_APPLIED_HEADER)
            && self.node.long_commands().contains_key(&group);
        if !is_behind {
            barrier?;
        }
        snapshot::stream(&self.node, &local_replica, is_behind).await
    }

    /// Returns a keyspace's settings, health and statistics, using only what this member knows
    /// locally.
    fn describe_local(&self, group: GroupId) -> Result<pb::Keyspace, ApiError> {
        self.describe_from(&Observer::of(&self.node), group)
    }

    /// Returns the keyspace's catalogue entry and health, with the statistics of the local replica
    /// if there is one.
    fn describe_from(&self, observer: &Observer, group: GroupId) -> Result<pb::Keyspace, ApiError> {
        let listed =
            observer.root.catalogue.groups.get(&group).ok_or(ApiError::KeyspaceNotFound)?;
        let KeyspaceInfo { name, quota_bytes, phase, limits } = listed.keyspace.clone();
        let replicated = pb::Keyspace {
            name,
            phase: phase_to_proto(phase) as i32,
            quota_bytes,
            limits: Some(pb::KeyspaceLimits {
                keys: limits.of(Limit::Keys),
                leases: limits.of(Limit::Leases),
                watchers: limits.of(Limit::Watchers),
                requests_per_second: limits.of(Limit::RequestsPerSecond),
                bytes_per_second: limits.of(Limit::BytesPerSecond),
                history_ms: limits.of(Limit::HistoryMs),
                history_revisions: limits.of(Limit::HistoryRevisions),
            }),
            placement: listed.placement.as_deref().map(placement::placement_to_proto),
            cluster_id: keyspace_id(self.node.cluster_id(), group).0,
            health: Some(observer.health(&self.node, group)),
            ..pb::Keyspace::default()
        };

        // Omit the statistics while the local replica is catching up. They could be older than
        // those that this member has already reported.
        let stats = self
            .node
            .stats(group)
            .filter(|stats| stats.applied.0 > 0 && self.node.is_group_current(group));
        let GroupStats { bytes, keys, revision, leader, alarms, .. } = stats.unwrap_or_default();
        Ok(pb::Keyspace { bytes, keys, revision, leader: leader.0, alarms, ..replicated })
    }

    async fn create_keyspace(
        &self,
        request: Request<pb::KeyspaceCreateRequest>,
    ) -> Result<Response<pb::Keyspace>, Status> {
        let pb::KeyspaceCreateRequest { name, quota_bytes, to_load, load_id, copies, .. } =
            request.get_ref().clone();

        let hosts = self.naming.hosts(&self.node.cluster_state());
        if let Some(url) = hosts.url_that_takes(&name) {
            let why = format!(
                "quorate: cannot create keyspace {name:?}: its host name (the keyspace name plus \
                 --keyspace-domain) is already used in a member's client URL, {url}. Choose \
                 another keyspace name"
            );
            return Err(Status::invalid_argument(why));
        }

        let closed_load = self.closed_load(&request).await?;
        let command = match to_load.then_some(LoadId(load_id)).or(closed_load) {
            load if copies > 0 => {
                let away = self.away();
                ClusterCommand::Place(PlaceCommand::Create {
                    name,
                    quota_bytes,
                    load,
                    copies,
                    away,
                })
            }
            Some(load) => ClusterCommand::CreateToLoad { name, quota_bytes, load },
            None => ClusterCommand::CreateGroup { name, quota_bytes },
        };
        let group = match self.node.propose_cluster(command).await {
            Ok(ClusterReply::Group(group)) => group,
            Ok(ClusterReply::Done) => unreachable!("a creation is answered with a group"),
            Err(ApiError::KeyspaceExists) if closed_load.is_some() => {
                self.created_before(request.get_ref()).ok_or(ApiError::KeyspaceExists)?
            }
            Err(error) => return Err(error.into()),
        };

        // Wait for a leader, so that the keyspace is usable when the client gets the response.
        let deadline: Mono = self.node.now() + FIRST_LEADER_TIMEOUT;
        let mut keyspace = self.describe(group, &request).await?;
        while keyspace.leader == 0 && self.node.now() < deadline {
            self.node.sleep_until(self.node.now() + LEADER_POLL_INTERVAL).await;
            keyspace = self.describe(group, &request).await?;
        }

        if closed_load.is_some() {
            // A repetition of this request may have finished the keyspace since it was described.
            if self.phase(group) == Phase::Loading {
                self.finish_closed(&request, keyspace.cluster_id).await?;
            }
            keyspace = self.describe(group, &request).await?;
        }
        Ok(Response::new(keyspace))
    }

    async fn change_keyspace(
        &self,
        request: Request<pb::KeyspaceChangeRequest>,
    ) -> Result<Response<pb::Keyspace>, Status> {
        let pb::KeyspaceChangeRequest { name, quota_bytes, phase, limits, copies, pins } =
            request.get_ref().clone();
        let phase = phase.map(phase_from_proto).transpose()?;
        let limits = limits.map(limits_from_proto).transpose()?;

        let group = self.find(&name).await?;
        if phase.is_some() && self.phase(group) == Phase::Loading {
            return Err(ApiError::KeyspaceLoading.into());
        }

        if let Some(copies) = copies.or((!pins.is_empty()).then_some(pins.len() as u64)) {
            let pins = pins.into_iter().map(NodeId).collect();
            self.place(PlaceCommand::Want { group, copies, pins }).await?;
        }
        if let Some(limits) = limits {
            let limits = limits.into_iter().map(|(limit, value)| (limit.into(), value)).collect();
            self.node.propose_cluster(ClusterCommand::SetLimits { group, limits }).await?;
        }
        self.node
            .propose_cluster(ClusterCommand::ChangeGroup { group, quota_bytes, phase })
            .await?;
        Ok(Response::new(self.describe(group, &request).await?))
    }
}

#[async_trait]
impl Keyspaces for KeyspacesService {
    async fn create(
        &self,
        request: Request<pb::KeyspaceCreateRequest>,
    ) -> Result<Response<pb::Keyspace>, Status> {
        let pb::KeyspaceCreateRequest { name, quota_bytes, to_load, copies, .. } =
            request.get_ref();
        let name = name.clone();
        let detail = format!("quota={quota_bytes} replicas={copies} restored={to_load}");
        self.node.audited(("keyspace create", &name, &detail), self.create_keyspace(request)).await
    }

    async fn list(
        &self,
        request: Request<pb::KeyspaceListRequest>,
    ) -> Result<Response<pb::KeyspaceListResponse>, Status> {
        let name = &request.get_ref().name;
        let mut keyspaces: Vec<_> = if name.is_empty() {
            self.node.read_barrier().await?;
            let observer = Observer::of(&self.node);
            let groups = observer.root.catalogue.groups.keys();
            groups.map(|group| self.describe_from(&observer, *group)).collect::<Result<_, _>>()?
        } else {
            vec![self.describe(self.find(name).await?, &request).await?]
        };
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(pb::KeyspaceListResponse { keyspaces }))
    }

    async fn status(
        &self,
        request: Request<pb::KeyspaceStatusRequest>,
    ) -> Result<Response<pb::KeyspaceStatusResponse>, Status> {
        Ok(Response::new(self.report_status(&request).await?))
    }

    async fn change(
        &self,
        request: Request<pb::KeyspaceChangeRequest>,
    ) -> Result<Response<pb::Keyspace>, Status> {
        let name = request.get_ref().name.clone();
        let detail = describe_change(request.get_ref());
        self.node.audited(("keyspace change", &name, &detail), self.change_keyspace(request)).await
    }

    async fn sites(
        &self,
        request: Request<pb::SitesRequest>,
    ) -> Result<Response<pb::SitesResponse>, Status> {
        match request.into_inner() {
            pb::SitesRequest { member: 0, zone: None, drained: None } => {
                self.node.read_barrier().await?
            }
            pb::SitesRequest { member, zone, drained: is_drained } => {
                let member = NodeId(member);
                let zoned = zone.as_ref().map(|zone| format!("zone={zone}"));
                let drained = is_drained.map(|is_drained| format!("drained={is_drained}"));
                let detail = Vec::from_iter(zoned.into_iter().chain(drained)).join(" ");

                let mark = PlaceCommand::Mark { member, zone, is_drained, is_full: None };
                let change = async { Ok(self.place(mark).await?) };
                self.node.audited(("member update", &member.to_string(), &detail), change).await?;
            }
        }
        let moving =
            self.node.cluster_state().catalogue.placements().filter(|it| it.1.is_moving()).count();
        Ok(Response::new(pb::SitesResponse { sites: self.describe_sites(), moving: moving as u64 }))
    }

    async fn delete(
        &self,
        request: Request<pb::KeyspaceDeleteRequest>,
    ) -> Result<Response<pb::KeyspaceDeleteResponse>, Status> {
        let request = request.into_inner();
        let (name, detail) = (request.name.clone(), format!("now={}", request.now));
        let delete = async {
            match self.remove(request).await {
                Err(ApiError::KeyspaceNotFound) => Ok(false),
                done => Ok(done.map(|()| true)?),
            }
        };

        let was_there = self.node.audited(("keyspace delete", &name, &detail), delete).await?;
        Ok(Response::new(pb::KeyspaceDeleteResponse { was_there }))
    }

    async fn export(
        &self,
        request: Request<pb::KeyspaceExportRequest>,
    ) -> Result<Response<BoxStream<SnapshotResponse>>, Status> {
        let right = StreamRight::new(&self.node, caller_of(&request), Right::Admin);
        Ok(self.export_keyspace(request).await?.map(|stream| right.guard(stream)))
    }

    async fn probe(
        &self,
        request: Request<pb::KeyspaceProbeRequest>,
    ) -> Result<Response<pb::KeyspaceProbeResponse>, Status> {
        self.probe_keyspace(request).await.map(Response::new)
    }

    async fn follow(
        &self,
        request: Request<pb::KeyspaceFollowRequest>,
    ) -> Result<Response<BoxStream<WatchResponse>>, Status> {
        self.follow_keyspace(request).await.map(Response::new)
    }

    async fn load(
        &self,
        mut request: Request<pb::KeyspaceLoadRequest>,
    ) -> Result<Response<pb::Keyspace>, Status> {
        let group = self.find(&request.get_ref().name).await?;
        if !request.get_ref().audit.is_empty() {
            return self.load_audit(group, request).await;
        }

        let piece = decode_chunk(&mut Reader::new(&request.get_ref().piece));
        let mut piece = piece.map_err(|_| ApiError::BadPiece)?;

        // This precedes the forwarding, because the host's release may not close keyspaces.
        self.close_backup(&mut request, &mut piece).await?;
        if let Some((mut remote, request)) =
            self.forward_if_remote(group, &request, request.get_ref())
        {
            return Ok(Response::new(remote.load(request).await?.into_inner()));
        }

        let local_replica = self.local_replica(group).await?;
        if local_replica.cluster_id().0 != request.get_ref().cluster_id {
            return Err(ApiError::KeyspaceNotFound.into());
        }

        let is_last = piece.end.is_some();
        let listed = self.node.cluster_state().catalogue.groups.get(&group).cloned();
        let listed = listed.ok_or(ApiError::KeyspaceNotFound)?;
        match listed.keyspace.phase {
            _ if listed.load.is_none() => return Err(ApiError::BadPiece.into()),
            Phase::Loading => drop(local_replica.propose(Command::Load(Box::new(piece))).await?),
            Phase::Deleted => return Err(ApiError::KeyspaceNotFound.into()),
            // The restore has already finished, so ignore this chunk. Either the client is retrying
            // after a lost response, or another client uploaded the same chunks first.
            Phase::Serving | Phase::Suspended => {}
        }

        if is_last {
            self.node.propose_cluster(ClusterCommand::GroupLoaded { group }).await?;
        }
        Ok(Response::new(self.describe_local(group)?))
    }
}

/// Returns the settings that a request changes, for its record.
fn describe_change(request: &pb::KeyspaceChangeRequest) -> String {
    let limits = request.limits.unwrap_or_default();
    let numbers = [
        ("quota", request.quota_bytes),
        ("replicas", request.copies),
        ("keys", limits.keys),
        ("leases", limits.leases),
        ("watchers", limits.watchers),
        ("requests-per-second", limits.requests_per_second),
        ("bytes-per-second", limits.bytes_per_second),
        ("history-ms", limits.history_ms),
        ("history-revisions", limits.history_revisions),
    ];

    let numbers = numbers.iter().filter_map(|(name, value)| Some(format!("{name}={}", (*value)?)));
    let state = request.phase.map(|_| format!("state={}", request.phase().as_str_name()));
    let pins = request.pins.iter().map(|id| format!("member={id:x}"));
    Vec::from_iter(numbers.chain(state).chain(pins)).join(" ")
}

fn limits_from_proto(limits: pb::KeyspaceLimits) -> Result<Vec<(Limit, u64)>, Status> {
    if limits.history_ms() > 0 && limits.history_revisions() > 0 {
        let why = "quorate: the limit on the keyspace's revision history is set both as a duration \
                   and as a number of revisions; set only one of the two";
        return Err(Status::invalid_argument(why));
    }
    let has_history = limits.history_ms.or(limits.history_revisions).is_some();
    let all = [
        (Limit::Keys, limits.keys),
        (Limit::Leases, limits.leases),
        (Limit::Watchers, limits.watchers),
        (Limit::RequestsPerSecond, limits.requests_per_second),
        (Limit::BytesPerSecond, limits.bytes_per_second),
        (Limit::HistoryMs, has_history.then(|| limits.history_ms())),
        (Limit::HistoryRevisions, has_history.then(|| limits.history_revisions())),
    ];
    Ok(all.into_iter().filter_map(|(limit, max)| Some((limit, max?))).collect())
}

fn phase_to_proto(phase: Phase) -> pb::KeyspacePhase {
    match phase {
        Phase::Serving => pb::KeyspacePhase::Serving,
        Phase::Suspended => pb::KeyspacePhase::Suspended,
        Phase::Loading => pb::KeyspacePhase::Loading,
        Phase::Deleted => pb::KeyspacePhase::Deleted,
    }
}

fn phase_from_proto(phase: i32) -> Result<Phase, Status> {
    match pb::KeyspacePhase::try_from(phase) {
        Ok(pb::KeyspacePhase::Serving) => Ok(Phase::Serving),
        Ok(pb::KeyspacePhase::Suspended) => Ok(Phase::Suspended),
        Ok(pb::KeyspacePhase::Deleted) => Ok(Phase::Deleted),
        _ => Err(Status::invalid_argument(format!(
            "quorate: a keyspace cannot be set to phase {phase}; use SERVING, SUSPENDED or DELETED"
        ))),
    }
}
