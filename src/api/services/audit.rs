//! The Audit service: who changed what and when, and taking changes back.

use super::access::{KeyspaceAccess, MayLag, Read};
use super::common::{header, unexpected};
use super::kv::KvService;
use crate::api::admission::authentication::caller_of;
use crate::member::long_reads::slice_steps;
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::convert::audit::{event_to_proto, revision_origin_to_proto};
use quorate_etcd_api::convert::key_value_from_proto;
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::audit_server::Audit;
use quorate_kv::auth::Need;
use quorate_kv::mvcc::{KeyspaceView, PastState, Revert, RevertAction, RevertPage, RevisionAt};
use quorate_kv::types::audit::shortened;
use quorate_kv::types::auth::Caller;
use quorate_kv::types::limits::ORIGINS_MAX;
use quorate_kv::types::reply::{Reply, ReplyOp};
use quorate_kv::types::{ApiError, Command, KeyRange, StorageError};
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

const EVENTS_MAX: usize = 1_000;
/// The number of origins that one time slice looks up. Each may need a run of its own.
const ORIGINS_PER_SLICE: usize = 128;
/// How often a page of a revert is planned, if leases keep ending before it is applied.
const PLANS_MAX: usize = 10;

pub(crate) struct AuditService {
    pub node: KeyspaceAccess,
}

/// Returns the origins of those `revisions` that have one.
pub(super) async fn origins(
    node: &KeyspaceAccess,
    revisions: Vec<i64>,
) -> Result<Vec<pb::RevisionOrigin>, Status> {
    if revisions.len() > ORIGINS_MAX {
        let why = format!("quorate: a request can ask for at most {ORIGINS_MAX} origins");
        return Err(Status::invalid_argument(why));
    }

    // An origin never changes, so only a member that lacks one of the revisions has to catch up.
    if revisions.iter().any(|revision| *revision > node.revision()) {
        node.read_barrier_in_any_phase().await?;
    }
    let view = node.hosted_view(MayLag)?;

    let (mut found, mut done) = (Vec::new(), 0);
    let slice = move || {
        let end = revisions.len().min(done + ORIGINS_PER_SLICE);
        let origins = view.audit().origins(&revisions[done..end])?;
        found.extend(origins.iter().map(revision_origin_to_proto));
        done = end;
        Ok((done == revisions.len()).then(|| std::mem::take(&mut found)))
    };
    in_slices(node, slice).await
}

/// Returns the first events after the number `after`.
pub(super) fn events(view: &KeyspaceView, after: u64) -> Result<Vec<pb::AuditEvent>, StorageError> {
    Ok(view.audit().events(after, EVENTS_MAX)?.into_iter().map(event_to_proto).collect())
}

async fn in_slices<T: Send + 'static>(
    node: &KeyspaceAccess,
    mut slice: impl FnMut() -> Result<Option<T>, StorageError> + Send + 'static,
) -> Result<T, Status> {
    let _permit = node.acquire_read_permit().await?;
    let result = node.run_in_slices(move || slice().transpose()).await?;
    Ok(result.map_err(|error| node.read_failed(error.into()))?)
}

#[async_trait]
impl Audit for AuditService {
    async fn origins(
        &self,
        request: Request<pb::OriginsRequest>,
    ) -> Result<Response<pb::OriginsResponse>, Status> {
        let caller = caller_of(&request).map(Caller::from);
        let mut origins = origins(&self.node, request.into_inner().revisions).await?;

        // Only root may list the users, so nobody else learns of them here.
        if self.node.auth().check_admin(caller.as_ref()).is_err() {
            let own_name = caller.map(|caller| shortened(&caller.user));
            for found in &mut origins {
                let Some(origin) = &mut found.origin else { continue };
                if origin.administrator || Some(&origin.user) != own_name.as_ref() {
                    *origin = pb::Origin { time_ms: origin.time_ms, ..Default::default() };
                    found.lease = 0;
                }
            }
        }

        let header = Some(header(&self.node, self.node.revision()));
        Ok(Response::new(pb::OriginsResponse { header, origins }))
    }

    async fn revision_at(
        &self,
        request: Request<pb::RevisionAtRequest>,
    ) -> Result<Response<pb::RevisionAtResponse>, Status> {
        let view = self.node.view(Read::Keys { serializable: false }).await?;
        let mut search = view.search_time(request.get_ref().time_ms);

        let (revision, known) =
            match in_slices(&self.node, move || search.advance(slice_steps())).await? {
                RevisionAt::Known(revision) => (revision, true),
                RevisionAt::Unknown { revision } => (revision, false),
            };
        let header = Some(header(&self.node, view.revision()));
        Ok(Response::new(pb::RevisionAtResponse { header, revision, known }))
    }

    async fn events(
        &self,
        request: Request<pb::AuditEventsRequest>,
    ) -> Result<Response<pb::AuditEventsResponse>, Status> {
        let view = self.node.view(Read::Users).await?;
        let header = Some(header(&self.node, view.revision()));
        let after = request.get_ref().after;

        let read = move || Ok(Some((events(&view, after)?, view.audit().newest_event()?)));
        let (events, newest) = in_slices(&self.node, read).await?;
        Ok(Response::new(pb::AuditEventsResponse { header, events, newest }))
    }

    async fn revert(
        &self,
        request: Request<pb::RevertRequest>,
    ) -> Result<Response<pb::RevertResponse>, Status> {
        let caller = caller_of(&request).map(Caller::from);
        let request = request.into_inner();
        let applies = request.apply;
        let revert = revert_from_proto(request)?;
        self.check_revertible()?;

        for _ in 1..PLANS_MAX {
            match self.revert_page(&caller, revert.clone(), applies).await {
                Err(status)
                    if status.message() == Status::from(ApiError::LeaseNotFound).message() => {}
                done => return done.map(Response::new),
            }
        }
        self.revert_page(&caller, revert, applies).await.map(Response::new)
    }
}

impl AuditService {
    fn check_revertible(&self) -> Result<(), Status> {
        self.node.check_revertible()?;
        if self.node.cluster_version() < ClusterVersion::V6 {
            let why = "quorate: a revert needs cluster version 6; see `quorate ctl upgrade status`";
            return Err(Status::failed_precondition(why));
        }
        Ok(())
    }

    async fn revert_page(
        &self,
        caller: &Option<Caller>,
        revert: Revert,
        applies: bool,
    ) -> Result<pb::RevertResponse, Status> {
        let view = self.node.view(Read::Keys { serializable: false }).await?;
        view.auth().check_range(caller.as_ref(), Need::Read, &revert.range)?;

        let mut header = header(&self.node, view.revision());
        let mut planner = view.plan_revert(revert)?;
        let RevertPage { mut keys, txn, next } =
            in_slices(&self.node, move || planner.advance(slice_steps())).await?;

        // A preview thus shows a missing permission before anything has changed.
        view.permits_txn(caller.as_ref(), &txn).map_err(|error| self.node.read_failed(error))?;
        drop(view);

        if applies && !txn.success.is_empty() {
            let kv = KvService { node: self.node.clone(), in_flight: None };
            let (written, reply, _) = kv.write(caller.clone(), Command::Txn(txn)).await?;
            let Reply::Txn(reply) = reply else { unexpected(&reply) };
            header = written;

            let writes = keys.iter_mut().filter(|(_, action)| action.writes());
            for ((_, action), reply) in writes.zip(reply.replies) {
                if !matches!(reply, ReplyOp::Txn(nested) if nested.succeeded) {
                    *action = RevertAction::Conflict;
                }
            }
        }

        let to_proto =
            |(key, action)| pb::RevertedKey { key, action: action_to_proto(action).into() };
        Ok(pb::RevertResponse {
            header: Some(header),
            keys: keys.into_iter().map(to_proto).collect(),
            next_key: next.unwrap_or_default(),
        })
    }
}

fn revert_from_proto(request: pb::RevertRequest) -> Result<Revert, Status> {
    let state = |state: Option<pb::PastState>| {
        let pb::PastState { revision, saved, kvs } = state.unwrap_or_default();
        let kvs = kvs.into_iter().map(|kv| (kv.key.clone(), key_value_from_proto(kv)));
        if saved {
            PastState::Saved(revision, kvs.collect())
        } else {
            PastState::Revision(revision)
        }
    };
    let (before, after) = (state(request.before), state(request.after));

    if request.key.is_empty() {
        return Err(ApiError::EmptyKey.into());
    }
    if !(1..=after.revision()).contains(&before.revision()) {
        let why = "quorate: a revert needs two revisions of at least 1, the earlier one first";
        return Err(Status::invalid_argument(why));
    }

    Ok(Revert {
        range: KeyRange::new(request.key, request.range_end),
        before,
        after,
        overwrite_until: request.overwrite_until,
        drops_leases: request.drop_leases,
    })
}

fn action_to_proto(action: RevertAction) -> pb::RevertAction {
    match action {
        RevertAction::Restore => pb::RevertAction::Restore,
        RevertAction::Reset => pb::RevertAction::Reset,
        RevertAction::Delete => pb::RevertAction::Delete,
        RevertAction::Done => pb::RevertAction::Done,
        RevertAction::Conflict => pb::RevertAction::Conflict,
        RevertAction::LeaseEnded => pb::RevertAction::LeaseEnded,
    }
}
