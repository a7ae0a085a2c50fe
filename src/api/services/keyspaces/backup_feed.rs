//! `Keyspaces.Probe` and `Keyspaces.Follow`, through which a continuous backup reads a keyspace.
//!
//! Both RPCs are for administrators of the default keyspace. They ignore the target keyspace's
//! users and limits, and work while it is suspended or marked as deleted.

use super::KeyspacesService;
use crate::api::admission::authentication::caller_of;
use crate::api::admission::stream_rights::{Right, StreamRight};
use crate::api::services::access::{KeyspaceAccess, MayLag};
use crate::api::services::audit;
use crate::api::services::watch::large_events::interrupted;
use crate::api::step_stream::unfold;
use crate::member::WatchStream;
use crate::member::long_reads::slice_steps;
use crate::member::stored_events::StoredEvents;
use crate::member::watches::WatchOutput;
use bytes::Bytes;
use quorate_engine::io::biased_select;
use quorate_etcd_api::convert::event_to_proto;
use quorate_etcd_api::proto::etcdserverpb::WatchResponse;
use quorate_etcd_api::proto::quorate as pb;
use quorate_kv::mvcc::watch::{CreateRequest, LargeRevision, WatchOut};
use quorate_kv::mvcc::{FeedEnd, FeedLimits, KeyspaceView, ReadError};
use quorate_kv::types::keyspace::keyspace_id;
use quorate_kv::types::{ApiError, GroupId, KeyRange, LeaseId, NodeId, Phase, StorageError};
use quorate_raft::probes::probe;
use ring::digest::{Context, SHA256};
use std::time::Duration;
use tonic::codegen::BoxStream;
use tonic::{Request, Status};

/// How often a `Follow` stream polls for new revisions while its keyspace is suspended or marked as
/// deleted, and so cannot be watched. It limits no wait.
const CLOSED_POLL: Duration = Duration::from_millis(100);
const BATCH_RECORDS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;

impl KeyspacesService {
    /// Returns the group of the keyspace `name`, which may be the default keyspace. A nonzero `id`
    /// must match the keyspace's ID.
    pub(super) async fn identify(&self, name: &str, id: u64) -> Result<GroupId, ApiError> {
        let find = || {
            let group = self.node.cluster_state().catalogue.find(name);
            group.filter(|group| id == 0 || keyspace_id(self.node.cluster_id(), *group).0 == id)
        };
        if find().is_none() {
            self.node.read_barrier().await?;
        }
        let group = find().ok_or(ApiError::KeyspaceNotFound)?;
        if group != GroupId::ROOT && self.phase(group) == Phase::Loading {
            return Err(ApiError::KeyspaceLoading);
        }
        Ok(group)
    }

    /// Returns whether nothing keeps the local replica from applying what `leader` commits, so that
    /// an unchanged applied index means an idle keyspace.
    fn keeps_up(&self, group: GroupId, leader: NodeId) -> bool {
        let hears_leader = leader == self.node.member_id() || self.node.is_heard(leader);

        !leader.is_none()
            && hears_leader
            && self.node.outage().is_none()
            && self.node.is_group_current(group)
            && !self.node.disk_report().is_full()
            && !self.node.long_commands().contains_key(&group)
    }

    pub(super) async fn probe_keyspace(
        &self,
        request: Request<pb::KeyspaceProbeRequest>,
    ) -> Result<pb::KeyspaceProbeResponse, Status> {
        let params = request.get_ref();
        let group = self.identify(&params.name, params.cluster_id).await?;

        if params.clients {
            let activity = self.node.of_group(group).map(|keyspace| keyspace.client_activity());
            let (idle, watchers) = activity.unwrap_or((Duration::MAX, 0));
            let client_idle_ms = Some(u64::try_from(idle.as_millis()).unwrap_or(u64::MAX));
            return Ok(pb::KeyspaceProbeResponse {
                client_idle_ms,
                watchers,
                ..Default::default()
            });
        }

        if let Some((mut remote, request)) = self.forward_if_remote(group, &request, params) {
            return Ok(remote.probe(request).await?.into_inner());
        }

        if !params.origins.is_empty() {
            let local_replica = self.local_replica(group).await?;
            let origins = audit::origins(&local_replica, params.origins.clone()).await?;
            return Ok(pb::KeyspaceProbeResponse { origins, ..Default::default() });
        }

        let cluster_id = keyspace_id(self.node.cluster_id(), group).0;
        if let Some(stats) = self.node.stats(group)
            && params.unless_applied > 0
            && params.unless_applied == stats.applied.0
            && self.keeps_up(group, stats.leader)
        {
            // Nothing has been applied since the caller's last poll. Skip the read barrier, which
            // would wake an idle keyspace or load it back into memory.
            return Ok(pb::KeyspaceProbeResponse {
                cluster_id,
                unchanged: true,
                ..Default::default()
            });
        }

        let local_replica = self.local_replica(group).await?;
        local_replica.read_barrier_in_any_phase().await?;
        // Read the applied index first, so that `view` includes at least that index.
        let applied_index = local_replica.status().applied_index;
        let view = local_replica.hosted_view(MayLag)?;
        let mut response = pb::KeyspaceProbeResponse {
            cluster_id,
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            applied_index,
            members: if local_replica.is_default() {
                member_fingerprints(&local_replica)
            } else {
                Vec::new()
            },
            ..Default::default()
        };

        let failed = |error: StorageError| self.node.read_failed(error.into());
        if let Some(revision) = params.hash_revision {
            let mut read = view.read_hash(revision)?;
            let _place = self.node.acquire_read_permit().await?;
            let hash =
                self.node.run_in_slices(move || read.advance(slice_steps()).transpose()).await?;
            response.hash = hash.map_err(failed)?.hash;
        }

        if params.details || !params.lease_ids.is_empty() {
            let params = request.into_inner();
            let mut response = Some(response);
            let read = move || Some(add_details(&view, &params, response.take()?));
            return Ok(self.node.run_in_slices(read).await?.map_err(failed)?);
        }
        Ok(response)
    }

    pub(super) async fn follow_keyspace(
        &self,
        request: Request<pb::KeyspaceFollowRequest>,
    ) -> Result<BoxStream<WatchResponse>, Status> {
        let params = request.get_ref();
        if params.start_revision < 1 {
            return Err(Status::invalid_argument("quorate: start_revision must be at least 1"));
        }

        let right = StreamRight::new(&self.node, caller_of(&request), Right::Admin);
        let group = self.identify(&params.name, params.cluster_id).await?;
        if let Some((mut remote, request)) = self.forward_if_remote(group, &request, params) {
            return Ok(right.guard(Box::pin(remote.follow(request).await?.into_inner())));
        }

        let node = self.local_replica(group).await?;
        let feed =
            Feed { node, next: params.start_revision, watch: None, large: None, is_created: false };
        let messages = Box::pin(unfold(Some(feed), |feed: Option<Feed>| async move {
            let mut feed = feed?;
            let message = feed.next().await;
            let continues = message.as_ref().is_ok_and(|message| !message.canceled);
            Some((message, continues.then_some(feed)))
        }));

        Ok(match group {
            GroupId::ROOT => right.guard(messages),
            _ => right.guard_other_keyspace(messages),
        })
    }
}

fn short_digest(digest: Context) -> u64 {
    u64::from_be_bytes(*digest.finish().as_ref().first_chunk().expect("32 bytes")).max(1)
}

/// Returns a fingerprint of each member's data directory. The fingerprint is a hash of the
/// directory's random ID (`Member::incarnation`), because the ID itself must stay secret.
fn member_fingerprints(node: &KeyspaceAccess) -> Vec<u64> {
    let incarnations = node.members().into_iter().filter_map(|member| member.incarnation);
    let fingerprints = incarnations.map(|incarnation| {
        let mut digest = Context::new(&SHA256);
        digest.update(b"quorate member fingerprint");
        digest.update(&incarnation.0.to_be_bytes());
        short_digest(digest)
    });
    fingerprints.collect()
}

fn add_details(
    view: &KeyspaceView,
    params: &pb::KeyspaceProbeRequest,
    mut response: pb::KeyspaceProbeResponse,
) -> Result<pb::KeyspaceProbeResponse, StorageError> {
    if !params.details {
        for id in &params.lease_ids {
            let lease = view.lease(LeaseId(*id), false)?;
            response
                .leases
                .extend(lease.map(|lease| pb::KeyspaceLease { id: *id, ttl: lease.ttl_seconds }));
        }
        return Ok(response);
    }

    if let Some(after) = params.events_after {
        response.events = audit::events(view, after)?;
    }

    let leases = view.leases()?;
    let mut digest = Context::new(&SHA256);
    for lease in &leases {
        digest.update(&lease.id.0.to_be_bytes());
        digest.update(&lease.ttl_seconds.to_be_bytes());
    }
    response.leases_digest = short_digest(digest);
    if response.leases_digest != params.leases_digest {
        let all =
            leases.iter().map(|lease| pb::KeyspaceLease { id: lease.id.0, ttl: lease.ttl_seconds });
        response.leases = all.collect();
    }

    response.users_version = view.auth().revision() << 1 | u64::from(view.auth().is_enabled());
    if response.users_version != params.users_version {
        let rows = view.auth().rows().into_iter();
        response.users = rows.map(|(key, value)| pb::KeyspaceRow { key, value }).collect();
    }
    Ok(response)
}

/// The state of a `Follow` stream, which sends every revision of a keyspace from revision `next`
/// on.
///
/// Normally the revisions come from a watcher, which receives each one before a compaction can
/// remove it. A suspended keyspace has no watchers, so its remaining revisions are read from its
/// MVCC history.
struct Feed {
    node: KeyspaceAccess,
    next: i64,
    watch: Option<WatchStream>,
    /// The rest of a large revision, which is sent in fragments.
    large: Option<StoredEvents>,
    is_created: bool,
}

impl Feed {
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if !self.node.has_state() || self.node.host_of(self.node.group()).is_some() {
                let error = self.node.absence(self.node.group());
                if error == ApiError::KeyspaceElsewhere {
                    probe("backup/feed-ends-for-moved-keyspace");
                }
                return Err(error.into());
            }

            if let Some(large) = &mut self.large {
                let (events, is_last) = large.next_part().await.map_err(interrupted)?;
                self.next = large.large.revision + 1;
                self.large.take_if(|_| is_last);
                let events = events.iter().map(|event| event_to_proto(event, false)).collect();
                return Ok(WatchResponse { events, fragment: !is_last, ..Default::default() });
            }

            // A watcher would pass over skipped revisions, but a follower needs consecutive ones.
            let is_before_skip =
                !self.node.local_view(MayLag).skipped().gaps_from(self.next).is_empty();
            if self.watch.is_none() && !self.node.is_closed() && !is_before_skip {
                let watch = self.node.open_watch()?;
                watch.create(self.request());
                watch.exempt_from_limit();
                self.watch = Some(watch);
            }
            if !std::mem::replace(&mut self.is_created, true) {
                return Ok(WatchResponse { created: true, ..Default::default() });
            }

            let message = match &self.watch {
                Some(watch) => match watch.next_output().await {
                    Some(WatchOutput::Messages(out)) => self.convert(out)?,
                    Some(WatchOutput::Large(large)) => {
                        self.large = Some(large);
                        continue;
                    }
                    None => {
                        self.watch = None;
                        continue;
                    }
                },
                None => self.read_history().await?,
            };
            if message.canceled || !message.events.is_empty() {
                return Ok(message);
            }
        }
    }

    fn request(&self) -> CreateRequest {
        let all = Bytes::from_static(b"\0");
        CreateRequest {
            range: KeyRange::new(all.clone(), all),
            start_revision: self.next,
            ..Default::default()
        }
    }

    fn convert(&mut self, out: Vec<WatchOut>) -> Result<WatchResponse, Status> {
        let mut message = WatchResponse::default();
        for out in out {
            match out {
                WatchOut::Events { batches, .. } => {
                    for batch in batches {
                        message
                            .events
                            .extend(batch.iter().map(|event| event_to_proto(event, false)));
                        self.next = batch.revision + 1;
                    }
                }
                WatchOut::Canceled { compact_revision, .. } => {
                    message.canceled = true;
                    message.compact_revision = compact_revision.unwrap_or(0);
                }
                WatchOut::Refused { .. } => return Err(ApiError::TooManyWatchers.into()),
                WatchOut::Created { .. } | WatchOut::Progress { .. } => {}
            }
        }
        Ok(message)
    }

    async fn read_history(&mut self) -> Result<WatchResponse, Status> {
        let view = self.node.hosted_view(MayLag)?;
        let mut message = WatchResponse::default();
        if view.revision() < self.next {
            drop(view);
            return biased_select! {
                () = self.node.stopping() => Err(ApiError::Stopped.into()),
                () = self.node.sleep_until(self.node.now() + CLOSED_POLL) => Ok(message),
            };
        }

        let gap = view.skipped().gaps_from(self.next).first();
        if let Some(gap) = gap.filter(|gap| gap.contains(&self.next)) {
            return Ok(WatchResponse { canceled: true, compact_revision: gap.end, ..message });
        }
        let until = gap.map_or(i64::MAX, |gap| gap.start - 1);

        probe("backup/feed-reads-closed-keyspace");
        let limits =
            FeedLimits { records: BATCH_RECORDS, bytes: BATCH_BYTES, revision_bytes: BATCH_BYTES };
        let history = view.clone();
        let next = self.next;
        let read = move || {
            Some(history.feed_within(next, until, limits, false, &mut |key, _| !key.is_empty()))
        };

        match self.node.run_in_slices(read).await? {
            Ok((feed, end)) => {
                let events = feed.revisions.iter().flat_map(|revision| revision.events.iter());
                message.events = events.map(|event| event_to_proto(event, false)).collect();
                self.next = feed.next;
                if let FeedEnd::LargeRevision(_) = end {
                    let large = LargeRevision::new(self.request(), self.next, &view);
                    self.large = Some(StoredEvents::new((*self.node).clone(), large, view));
                }
            }
            Err(ReadError::Api(ApiError::Compacted)) => {
                message.canceled = true;
                message.compact_revision = view.compact_revision();
            }
            Err(error) => return Err(self.node.read_failed(error).into()),
        }
        Ok(message)
    }
}
