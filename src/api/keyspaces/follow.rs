//! `Keyspaces.Probe` and `Keyspaces.Follow`: what a continuous backup reads of a keyspace.
//!
//! Both are for administrators of the default keyspace. They ignore the keyspace's own users and limits, and
//! they work while it is suspended or marked as deleted.

use super::KeyspacesService;
use crate::api::convert::event_to_proto;
use crate::api::proto::etcdserverpb::WatchResponse;
use crate::api::proto::quorate as pb;
use crate::api::unfold::unfold;
use crate::io::biased_select;
use crate::mvcc::watch::{CreateRequest, WatchOut};
use crate::mvcc::{KeyspaceView, ReadError};
use crate::node::lanes::TURN_STEPS;
use crate::node::membership::keyspace_id;
use crate::node::{NodeHandle, WatchStream};
use crate::types::{ApiError, GroupId, KeyRange, LeaseId, Phase, StorageError};
use bytes::Bytes;
use ring::digest::{Context, SHA256};
use std::time::Duration;
use tonic::codegen::BoxStream;
use tonic::{Request, Status};

/// How often the stream of a keyspace that is not served checks for changes.
const CLOSED_POLL: Duration = Duration::from_millis(100);
const BATCH_RECORDS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;

impl KeyspacesService {
    /// The group of a keyspace, which may be the default one. A nonzero `id` must be the keyspace's.
    pub(super) async fn identify(&self, name: &str, id: u64) -> Result<GroupId, ApiError> {
        let find = || {
            let group = self.node.root().catalogue.find(name);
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

    pub(super) async fn probe_keyspace(
        &self,
        request: Request<pb::KeyspaceProbeRequest>,
    ) -> Result<pb::KeyspaceProbeResponse, Status> {
        let asked = request.get_ref();
        let group = self.identify(&asked.name, asked.cluster_id).await?;
        if let Some((mut home, request)) = self.at_home(group, &request, asked) {
            return Ok(home.probe(request).await?.into_inner());
        }
        let cluster_id = keyspace_id(self.node.cluster_id(), group).0;
        if let Some(here) = self.node.figures(group)
            && asked.unless_applied > 0
            && asked.unless_applied == here.applied.0
            && !here.leader.is_none()
        {
            // Answered without a read barrier, so that an idle keyspace can stay quiesced and evicted.
            return Ok(pb::KeyspaceProbeResponse {
                cluster_id,
                unchanged: true,
                ..Default::default()
            });
        }
        let within = self.within(group).await?;
        within.read_barrier_in_any_phase().await?;
        // In this order: the view is at least as new as the index, and a replica that has left has no state.
        let (applied_index, view) = (within.status().applied_index, within.view());
        if !within.has_state() {
            return Err(ApiError::KeyspaceElsewhere.into());
        }
        let mut answer = pb::KeyspaceProbeResponse {
            cluster_id,
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            applied_index,
            members: if within.is_default() { member_fingerprints(&within) } else { Vec::new() },
            ..Default::default()
        };
        let failed = |error: StorageError| self.node.read_failed(error.into());
        if let Some(revision) = asked.hash_revision {
            let mut read = view.read_hash(revision)?;
            let _place = self.node.place().await?;
            let hash = self.node.in_turns(move || read.turn(TURN_STEPS).transpose()).await?;
            answer.hash = hash.map_err(failed)?.hash;
        }
        if asked.details || !asked.lease_ids.is_empty() {
            let (asked, mut answer) = (request.into_inner(), Some(answer));
            let read = move || Some(add_details(&view, &asked, answer.take()?));
            return Ok(self.node.in_turns(read).await?.map_err(failed)?);
        }
        Ok(answer)
    }

    pub(super) async fn follow_keyspace(
        &self,
        request: Request<pb::KeyspaceFollowRequest>,
    ) -> Result<BoxStream<WatchResponse>, Status> {
        let asked = request.get_ref();
        if asked.start_revision < 1 {
            return Err(Status::invalid_argument("quorate: start_revision must be at least 1"));
        }
        let group = self.identify(&asked.name, asked.cluster_id).await?;
        if let Some((mut home, request)) = self.at_home(group, &request, asked) {
            return Ok(Box::pin(home.follow(request).await?.into_inner()));
        }
        let node = self.within(group).await?;
        let feed = Feed { node, next: asked.start_revision, watch: None, is_created: false };
        Ok(Box::pin(unfold(Some(feed), |feed: Option<Feed>| async move {
            let mut feed = feed?;
            let message = feed.next().await;
            let continues = message.as_ref().is_ok_and(|message| !message.canceled);
            Some((message, continues.then_some(feed)))
        })))
    }
}

fn short_digest(digest: Context) -> u64 {
    u64::from_be_bytes(*digest.finish().as_ref().first_chunk().expect("32 bytes")).max(1)
}

/// One number for each member's data directory. The incarnation itself is a secret, so it is hashed.
fn member_fingerprints(node: &NodeHandle) -> Vec<u64> {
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
    asked: &pb::KeyspaceProbeRequest,
    mut answer: pb::KeyspaceProbeResponse,
) -> Result<pb::KeyspaceProbeResponse, StorageError> {
    if !asked.details {
        for id in &asked.lease_ids {
            let lease = view.lease(LeaseId(*id), false)?;
            answer
                .leases
                .extend(lease.map(|it| pb::KeyspaceLease { id: *id, ttl: it.ttl_seconds }));
        }
        return Ok(answer);
    }
    let (leases, mut digest) = (view.leases()?, Context::new(&SHA256));
    for lease in &leases {
        digest.update(&lease.id.0.to_be_bytes());
        digest.update(&lease.ttl_seconds.to_be_bytes());
    }
    answer.leases_digest = short_digest(digest);
    if answer.leases_digest != asked.leases_digest {
        let all = leases.iter().map(|it| pb::KeyspaceLease { id: it.id.0, ttl: it.ttl_seconds });
        answer.leases = all.collect();
    }
    answer.users_version = view.auth().revision() << 1 | u64::from(view.auth().is_enabled());
    if answer.users_version != asked.users_version {
        let rows = view.auth().rows().into_iter();
        answer.users = rows.map(|(key, value)| pb::KeyspaceRow { key, value }).collect();
    }
    Ok(answer)
}

/// All revisions of a keyspace from `next` on.
///
/// While the keyspace is served they come from a watcher, which receives each revision before a compaction can
/// remove it. Watchers end when it is suspended; the remaining revisions are then read from its history.
struct Feed {
    node: NodeHandle,
    next: i64,
    watch: Option<WatchStream>,
    is_created: bool,
}

impl Feed {
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if !self.node.has_state() || self.node.home_of(self.node.group()).is_some() {
                return Err(ApiError::KeyspaceElsewhere.into());
            }
            if self.watch.is_none() && !self.node.is_closed() {
                let watch = self.node.open_watch()?;
                let all = Bytes::from_static(b"\0");
                let (range, start_revision) = (KeyRange::new(all.clone(), all), self.next);
                watch.create(CreateRequest { range, start_revision, ..Default::default() });
                watch.exempt_from_limit();
                self.watch = Some(watch);
            }
            if !std::mem::replace(&mut self.is_created, true) {
                return Ok(WatchResponse { created: true, ..Default::default() });
            }
            let message = match &self.watch {
                Some(watch) => match watch.next().await {
                    Some(out) => self.convert(out)?,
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

    fn convert(&mut self, out: Vec<WatchOut>) -> Result<WatchResponse, Status> {
        let mut message = WatchResponse::default();
        for out in out {
            match out {
                WatchOut::Events { batches, .. } => {
                    for batch in batches {
                        message.events.extend(batch.iter().map(|it| event_to_proto(it, false)));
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
        let (view, mut message) = (self.node.view(), WatchResponse::default());
        if !self.node.has_state() {
            return Err(ApiError::KeyspaceElsewhere.into());
        }
        if view.revision() < self.next {
            drop(view);
            return biased_select! {
                () = self.node.stopping() => Err(ApiError::Stopped.into()),
                () = self.node.sleep_until(self.node.now() + CLOSED_POLL) => Ok(message),
            };
        }
        let wanted = &mut |key: &[u8]| !key.is_empty();
        match view.feed(self.next, i64::MAX, BATCH_RECORDS, BATCH_BYTES, false, wanted) {
            Ok(feed) => {
                let events = feed.revisions.iter().flat_map(|revision| revision.events.iter());
                message.events = events.map(|event| event_to_proto(event, false)).collect();
                self.next = feed.next;
            }
            Err(ReadError::Api(ApiError::Compacted)) => {
                (message.canceled, message.compact_revision) = (true, view.compact_revision());
            }
            Err(error) => return Err(self.node.read_failed(error).into()),
        }
        Ok(message)
    }
}
