//! The Election service: elects one leader at a time for a name, and publishes the leader's value.

mod movable;

use super::access::KeyspaceAccess;
use super::common::header;
use super::contender::{self, Claim};
use super::lock_recipe::{NOT_LEADER, RangeWatch, Recipe, prefix_range};
use crate::api::admission::authentication::caller_of;
use crate::api::step_stream::unfold;
use bytes::Bytes;
use movable::MovableObserver;
use quorate_etcd_api::convert::key_value_to_proto;
use quorate_etcd_api::proto::v3electionpb as pb;
use quorate_etcd_api::proto::v3electionpb::election_server::Election;
use quorate_kv::types::KeyRange;
use quorate_kv::types::reply::{EventKind, KeyValue};
use std::collections::VecDeque;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status};

pub(crate) struct ElectionService {
    pub node: KeyspaceAccess,
}

impl ElectionService {
    fn recipe<T>(&self, request: &Request<T>) -> Recipe {
        Recipe { node: self.node.clone(), caller: caller_of(request) }
    }
}

fn leader_missing() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

#[async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let pb::CampaignRequest { name, lease, value } = request.get_ref().clone();
        let claim = Claim { name: name.clone(), lease, value: Some(value), lost_text: NOT_LEADER };
        let (entry, _) = contender::acquire(&self.node, &request, claim).await?;

        // As in etcd, the header has the revision at which the campaign began.
        let header = Some(header(&self.node, entry.enqueued_revision));
        let leader = pb::LeaderKey {
            name,
            key: entry.key,
            rev: entry.create_revision,
            lease: entry.lease.0,
        };
        Ok(Response::new(pb::CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let recipe = self.recipe(&request);
        let request = request.into_inner();
        let leader = request.leader.ok_or_else(leader_missing)?;
        let revision = recipe.proclaim(leader.key, leader.rev, request.value, leader.lease).await?;
        Ok(Response::new(pb::ProclaimResponse { header: recipe.header(revision) }))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let recipe = self.recipe(&request);
        let (owner, revision) = recipe.owner(&prefix_range(&request.into_inner().name)).await?;
        let owner = owner.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(leader_response(&recipe, owner, revision)))
    }

    async fn observe(
        &self,
        mut request: Request<pb::LeaderRequest>,
    ) -> Result<Response<BoxStream<pb::LeaderResponse>>, Status> {
        let (recipe, detour) = (self.recipe(&request), request.extensions_mut().remove());
        let resumed = movable::read_position(request.metadata());
        let name = request.into_inner().name;
        let mut observer = Observer {
            recipe,
            prefix: prefix_range(&name),
            responses: VecDeque::new(),
            range_watch: None,
            resumes_after: None,
        };
        if let Some((key, revision)) = resumed {
            observer.resume_after(key, revision);
        }

        let step = |observer: Option<MovableObserver>| async move {
            let mut observer = observer?;
            let response = observer.next().await;
            let rest = response.is_ok().then_some(observer);
            Some((response, rest))
        };
        let stream = unfold(Some(MovableObserver::new(observer, name, detour)), step);
        Ok(Response::new(Box::pin(stream)))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let recipe = self.recipe(&request);
        let leader = request.into_inner().leader.ok_or_else(leader_missing)?;

        // If the caller is no longer the leader, nothing is deleted.
        let revision = recipe.release(leader.key, Some(leader.rev)).await?;
        Ok(Response::new(pb::ResignResponse { header: recipe.header(revision) }))
    }
}

fn leader_response(recipe: &Recipe, kv: KeyValue, revision: i64) -> pb::LeaderResponse {
    pb::LeaderResponse { header: recipe.header(revision), kv: Some(key_value_to_proto(kv)) }
}

/// The state of an Observe stream, which reports the current leader, its proclamations, and each
/// later leader.
struct Observer {
    recipe: Recipe,
    prefix: KeyRange,
    responses: VecDeque<pb::LeaderResponse>,
    /// A watch on the current leader's key, if there is a leader.
    range_watch: Option<RangeWatch>,
    /// The key and revision after which the next step begins to watch.
    resumes_after: Option<(Bytes, i64)>,
}

impl Observer {
    /// Returns the next response. Cancel-safe.
    async fn next(&mut self) -> Result<pb::LeaderResponse, Status> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            self.step().await?;
        }
    }

    /// Continues after the value that the leader's `key` got at `revision`. If that is impossible, the next
    /// response is the current leader.
    fn resume_after(&mut self, key: Bytes, revision: i64) {
        self.responses.clear();
        self.range_watch = None;
        self.resumes_after = self.prefix.contains(&key).then_some((key, revision));
    }

    async fn step(&mut self) -> Result<(), Status> {
        if let Some((key, revision)) = self.resumes_after.clone() {
            let revision = self.recipe.unchanged_until(&key, revision).await;
            let watch = self.recipe.watch(KeyRange::single(key), revision.saturating_add(1));
            self.range_watch = watch.await.ok();
            self.resumes_after = None;
        }

        if let Some(range_watch) = &mut self.range_watch {
            let Some(events) = range_watch.next().await? else {
                self.range_watch = None;
                return Ok(());
            };
            for event in events {
                if event.kind == EventKind::Delete {
                    self.range_watch = None;
                    return Ok(());
                }
                let revision = event.kv.mod_revision;
                self.responses.push_back(leader_response(&self.recipe, event.kv, revision));
            }
            return Ok(());
        }
        let (owner, revision) = self.recipe.owner(&self.prefix).await?;
        self.recipe.outlive_auth_changes();

        let (owner, revision) = match owner {
            Some(owner) => (owner, revision),
            None => {
                let mut any = self.recipe.watch(self.prefix.clone(), revision).await?;
                let Some(first) = first_put(&mut any).await? else { return Ok(()) };
                let revision = first.mod_revision;
                (first, revision)
            }
        };
        let key = KeyRange::single(owner.key.clone());
        self.range_watch = Some(self.recipe.watch(key, revision + 1).await?);
        self.responses.push_back(leader_response(&self.recipe, owner, revision));
        Ok(())
    }
}

/// Waits for the first put event. Returns `None` if the watched revisions were compacted, in which
/// case the caller must read again.
async fn first_put(range_watch: &mut RangeWatch) -> Result<Option<KeyValue>, Status> {
    loop {
        let Some(events) = range_watch.next().await? else { return Ok(None) };
        let put = events.into_iter().find(|event| event.kind == EventKind::Put);
        if let Some(put) = put {
            return Ok(Some(put.kv));
        }
    }
}
