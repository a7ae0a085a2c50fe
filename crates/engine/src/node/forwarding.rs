//! Takes the requests that this member's replica cannot serve to another member, through a tunnel.
//!
//! `link` is the caller's end of a tunnel, and `serve` the other one. `runtime::shared::routing` chooses the
//! member. A request goes to a second one only if it is safe to repeat, or certain not to have been applied.

pub(super) mod serve;
mod workers;

use super::Group;
use super::link::Link;
use super::link::wire::{Call, Refusal};
use crate::codec::proposal::{decode_serde, encode_serde};
use crate::managed::{Operation, RequestError};
use crate::{Error, NodeId, Query, StateMachine};
use bytes::Bytes;
use quorate_raft::probes::probe;
use std::any::{TypeId, type_name};

/// Returns whether another member may serve a request that has failed with `error`.
fn is_for_another_member(error: &RequestError, is_repeatable: bool) -> bool {
    let concerns_member = matches!(
        error,
        RequestError::NotHosted { .. }
            | RequestError::CatchingUp { .. }
            | RequestError::Diverged
            | RequestError::ReplicaFailed { .. }
            | RequestError::StoreUnavailable { .. }
            | RequestError::Engine(Error::Damaged | Error::LeaderChanged | Error::Stopped)
    );
    concerns_member && (is_repeatable || !error.is_outcome_unknown())
}

impl<M: StateMachine> Group<M> {
    /// Answers `query` from a linearizable view, on this member if it can and otherwise on another. The state
    /// machine must set [`ROUTING`](StateMachine::ROUTING) to `Routing::with_query::<Q>()`.
    pub async fn query<Q: Query<View = M::View>>(
        &self,
        query: Q,
    ) -> Result<Q::Answer, RequestError> {
        let failed = |cause: &str| RequestError::QueryFailed(cause.to_string());
        if M::ROUTING.query.is_none_or(|known| (known.type_id)() != TypeId::of::<Q>()) {
            let name = type_name::<Q>();
            return Err(failed(&format!("`ROUTING` must be `Routing::with_query::<{name}>()`")));
        }

        let mut error = None;
        if self.is_served_here() {
            match self.read().await {
                Ok(view) => return query.answer(&view).map_err(|it| failed(&it.to_string())),
                Err(own) => error = Some(own),
            }
        }

        let query = encode_serde(&query).ok_or_else(|| failed("postcard cannot encode it"))?;
        let answer = Box::pin(self.forward(Call::Query(query), error)).await?;
        decode_serde(&answer).ok_or_else(|| failed("this binary cannot decode the answer"))
    }

    /// Submits an operation here, or else through another member.
    pub(super) async fn route(
        &self,
        operation: Operation,
        version: u32,
    ) -> Result<Option<M::Reply>, RequestError> {
        let mut error = None;
        if self.is_served_here() {
            match self.submit_here(operation.clone(), version).await {
                Ok(reply) => return Ok(reply),
                Err(own) => error = Some(own),
            }
        }

        let has_reply = operation.command().is_some();
        let reply = Box::pin(self.forward(Call::Propose(operation, version), error)).await?;
        let decode = || (M::ROUTING.replies?.decode)(&reply);
        has_reply.then(|| decode().ok_or(RequestError::ReplyLost)).transpose()
    }

    /// Returns whether a request should go to this member's replica first.
    fn is_served_here(&self) -> bool {
        let (shared, id) = (self.shared(), self.id());
        let leader = shared.leader(id).unwrap_or(NodeId::NONE);
        self.is_home()
            && (shared.outage(id, leader).is_none() || shared.substitute(id, leader, &[]).is_none())
    }

    /// Returns the member to try after those in `tried`.
    pub(super) fn next_host(&self, tried: &[NodeId]) -> Option<NodeId> {
        let (shared, id) = (self.shared(), self.id());
        let is_open = |host: &NodeId| !tried.contains(host) && shared.is_heard(*host);

        let host = shared.host_of(id).filter(is_open).filter(|_| shared.may_forward());
        host.or_else(|| shared.substitute(id, shared.leader(id).unwrap_or(NodeId::NONE), tried))
    }

    /// Tries the other members in turn, for as long as a request may take. `own` is the error of this member's
    /// replica, if that has been tried.
    async fn forward(&self, call: Call, own: Option<RequestError>) -> Result<Bytes, RequestError> {
        let (is_repeatable, is_tried_here) = (call.is_repeatable(), own.is_some());
        let mut error = match own {
            Some(own) if !is_for_another_member(&own, is_repeatable) => return Err(own),
            own => own,
        };

        let mut backoff = self.backoff();
        let mut tried = Vec::new();
        loop {
            // The group may have been deleted, or have moved here.
            match self.check_hosted() {
                Err(RequestError::NotHosted { .. }) | Ok(()) => {}
                Err(ended) => return Err(ended),
            }

            let host = self.next_host(&tried).filter(|_| !backoff.is_over());
            let result = match host {
                Some(host) => {
                    probe("managed/request-forwarded");
                    tried.push(host);
                    let link = self.member.links.to(&self.member.shared, host);
                    self.call(&link, call.clone()).await
                }
                None if self.is_home() => match error {
                    Some(error) if is_tried_here => return Err(error),
                    error => return self.fall_back(call, error).await,
                },
                None if backoff.wait().await? => {
                    tried.clear();
                    continue;
                }
                None => return Err(error.unwrap_or_else(|| self.unreachable())),
            };

            match result {
                Ok(answer) => return Ok(answer),
                Err(Refusal { error, is_for_another_member: false }) => return Err(error),
                // An earlier attempt may have been applied, whatever became of the later ones.
                Err(_) if error.as_ref().is_some_and(RequestError::is_outcome_unknown) => {}
                Err(refusal) => error = Some(refusal.error),
            }
        }
    }

    /// Serves a call here after all, because no other member does.
    async fn fall_back(
        &self,
        call: Call,
        error: Option<RequestError>,
    ) -> Result<Bytes, RequestError> {
        let result = match call {
            Call::Propose(operation, version) => self.propose_encoded(operation, version).await,
            Call::Query(query) => {
                self.read().await.and_then(|view| serve::answer::<M>(&query, &view))
            }
            Call::Pin(_) | Call::NextFrame => unreachable!("a backup has its own links"),
        };
        result.map_err(|own| error.filter(RequestError::is_outcome_unknown).unwrap_or(own))
    }

    /// Returns the error of a request that has reached no member.
    pub(super) fn unreachable(&self) -> RequestError {
        match self.check_hosted() {
            Err(error) if !self.shared().may_forward() => error,
            _ => Error::NoLeader.into(),
        }
    }

    pub(super) async fn call(&self, link: &Link, call: Call) -> Result<Bytes, Refusal> {
        link.call(self.id(), call).await
    }
}
