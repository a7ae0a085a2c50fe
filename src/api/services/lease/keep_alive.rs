//! A keep-alive stream. Each request gets one response, in order.
//!
//! etcd's clients renew all their leases on one stream, so the stream works in batches. The requests
//! that arrive during one batch form the next, which authenticates once and takes one round trip.

use crate::api::admission::authentication::Credentials;
use crate::api::admission::require_leader::{LeaderLost, leader_lost};
use crate::api::admission::tokens::AuthOptions;
use crate::api::errors;
use crate::api::routing::detour::Detour;
use crate::api::rpc_table::{Counters, KEEP_ALIVE};
use crate::api::services::access::{KeyspaceAccess, MayLag, Read};
use crate::api::services::common::header;
use crate::api::step_stream::unfold;
use crate::member::logins::Login;
use crate::member::time_slice::TimeSlice;
use crate::migration;
use futures_util::{StreamExt, future, stream};
use quorate_engine::io::{BoxFuture, biased_select};
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_kv::auth::Need;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::{ApiError, LeaseId, NodeId};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Status, Streaming};

/// Maximum number of requests in a batch. Further ones wait in the connection.
const BATCH_MAX: usize = 65_536;

type Requests = Streaming<pb::LeaseKeepAliveRequest>;
type Item = Result<pb::LeaseKeepAliveResponse, Status>;
/// The position in a batch of the first lease that may not be renewed, and the reason.
type Refusal = Option<(usize, ApiError)>;

/// Returns the responses to a stream of requests.
pub(super) fn responses(
    node: &KeyspaceAccess,
    options: Arc<AuthOptions>,
    counters: Arc<Counters>,
    mut request: Request<Requests>,
) -> BoxStream<pb::LeaseKeepAliveResponse> {
    let detour = request.extensions_mut().remove();
    let headers = request.metadata().as_ref();
    let credentials = Credentials::of(headers, request.extensions());
    let state = KeepAlive {
        renewer: Renewer {
            node: node.clone(),
            options,
            credentials,
            accepted: OnceLock::new(),
            detour,
        },
        client: (!migration::is_follower(headers)).then(|| node.note_keep_alives()),
        leader_lost: leader_lost(node, headers),
        member_stops: node.stream_must_end(),
        inbox: Inbox {
            requests: request.into_inner(),
            batch: Batch::default(),
            end: None,
            counters,
        },
    };
    Box::pin(unfold(state, KeepAlive::next).flat_map(stream::iter))
}

struct KeepAlive {
    renewer: Renewer,
    inbox: Inbox,
    leader_lost: LeaderLost,
    /// Polled only while no request is waiting, so that a stop leaves none unanswered.
    member_stops: BoxFuture<()>,
    /// `None` if a keyspace that follows this one has opened the stream.
    client: Option<Arc<()>>,
}

impl KeepAlive {
    /// Renews the next batch, and returns its responses.
    async fn next(mut self) -> Option<(impl Iterator<Item = Item> + use<>, KeepAlive)> {
        let node = &self.renewer.node;
        let inbox = &mut self.inbox;
        if inbox.batch.requests.is_empty() && inbox.end.is_none() {
            biased_select! {
                () = inbox.receive(node) => {},
                () = &mut self.leader_lost => inbox.end = Some(Err(ApiError::NoLeader.into())),
                () = &mut self.member_stops => inbox.end = Some(Err(ApiError::Stopped.into())),
            }
        }
        inbox.receive_during(node, future::ready(())).await;

        // etcd fills in the header before it renews the lease.
        let header = Some(header(node, node.revision()));
        let Batch { leases, mut requests, .. } = std::mem::take(&mut inbox.batch);
        let renewed = if leases.is_empty() {
            Renewed::failure(inbox.end.take()?.err()?)
        } else {
            if self.client.is_some() {
                node.note_client(node.now());
            }

            // Without a leader the renewal could only time out, and the client needs that time to
            // renew its leases at another member.
            let renewal =
                inbox.receive_during(node, Box::pin(self.renewer.renew_anywhere(&leases)));
            biased_select! {
                renewed = renewal => renewed,
                () = &mut self.leader_lost => Renewed::failure(ApiError::NoLeader),
            }
        };

        let (header, Renewed { ttls, error, .. }) = (renewed.header.or(header), renewed);
        if error.is_some() {
            inbox.batch = Batch::default();
            inbox.end = Some(Ok(()));
        }

        requests.truncate(requests.iter().take_while(|position| **position < ttls.len()).count());
        inbox.counters.sent(KEEP_ALIVE, requests.len() as u64);
        let response = move |position: usize| {
            Ok(pb::LeaseKeepAliveResponse { header, id: leases[position].0, ttl: ttls[position] })
        };
        Some((requests.into_iter().map(response).chain(error.map(Err)), self))
    }
}

/// Requests for the same lease share one renewal. etcd's Go client repeats each request twice a second
/// until it is answered, so otherwise one slow batch would make the next even slower.
#[derive(Default)]
struct Batch {
    /// The distinct leases, in the order of their first requests.
    leases: Vec<LeaseId>,
    positions: BTreeMap<LeaseId, usize>,
    /// For each request, the position of its lease.
    requests: Vec<usize>,
}

impl Batch {
    fn push(&mut self, lease: LeaseId) {
        let position = *self.positions.entry(lease).or_insert(self.leases.len());
        if position == self.leases.len() {
            self.leases.push(lease);
        }
        self.requests.push(position);
    }
}

/// The requests for the next batch.
struct Inbox {
    requests: Requests,
    batch: Batch,
    /// How the stream ends once `batch` is answered.
    end: Option<Result<(), Status>>,
    counters: Arc<Counters>,
}

impl Inbox {
    async fn receive(&mut self, node: &KeyspaceAccess) {
        match self.requests.message().await {
            Ok(Some(request)) => {
                self.counters.received(KEEP_ALIVE);
                node.count_message();
                self.batch.push(LeaseId(request.id));
            }
            end => self.end = Some(end.map(drop)),
        }
    }

    /// Receives requests until `work` is done. They must not be left in the connection, which h2
    /// closes if too many small frames are unread.
    async fn receive_during<T>(
        &mut self,
        node: &KeyspaceAccess,
        work: impl Future<Output = T>,
    ) -> T {
        let receiving = async {
            let mut time_slice = TimeSlice::begin(node);
            while self.end.is_none() && self.batch.requests.len() < BATCH_MAX {
                self.receive(node).await;
                time_slice.yield_if_over(node).await;
            }
            future::pending().await
        };
        biased_select! {
            never = receiving => never,
            result = work => result,
        }
    }
}

struct Renewer {
    node: KeyspaceAccess,
    options: Arc<AuthOptions>,
    credentials: Credentials,
    /// The login with which a renewal was first permitted. It outlasts its token.
    accepted: OnceLock<Login>,
    /// `None` if the renewals stay here.
    detour: Option<Detour>,
}

/// The outcome of a batch.
#[derive(Default)]
struct Renewed {
    /// The TTLs of the leases before the first that has failed.
    ttls: Vec<i64>,
    error: Option<Status>,
    /// The header, if another member has answered.
    header: Option<pb::ResponseHeader>,
}

impl Renewed {
    fn failure(error: impl Into<Status>) -> Renewed {
        Renewed { error: Some(error.into()), ..Renewed::default() }
    }
}

impl Renewer {
    /// Renews the leases here, or at another member while this one cannot. A renewal may be repeated, so one
    /// that already waits here does not have to fail first.
    async fn renew_anywhere(&self, leases: &[LeaseId]) -> Renewed {
        let Some(detour) = &self.detour else { return self.renew_here(leases).await };
        if let Some(host) = detour.substitute()
            && let Some(renewed) = Box::pin(self.renew_at(detour, host, leases)).await
        {
            return renewed;
        }

        let elsewhere = async {
            loop {
                let host = detour.until_needed().await;
                if let Some(renewed) = Box::pin(self.renew_at(detour, host, leases)).await {
                    return renewed;
                }
            }
        };
        biased_select! {
            renewed = self.renew_here(leases) => renewed,
            renewed = elsewhere => renewed,
        }
    }

    async fn renew_here(&self, leases: &[LeaseId]) -> Renewed {
        // A stream that has opened for another member has not waited for the users and roles of this one.
        if !self.node.is_current()
            && let Err(why) = self.node.wait_current().await
        {
            return Renewed::failure(errors::catching_up(&why));
        }

        match self.renew(leases).await {
            Ok((ttls, refusal)) => {
                Renewed { ttls, error: refusal.map(|(_, error)| error.into()), header: None }
            }
            Err(error) => Renewed::failure(error),
        }
    }

    /// Returns `None` if `host` cannot serve after all.
    async fn renew_at(&self, detour: &Detour, host: NodeId, leases: &[LeaseId]) -> Option<Renewed> {
        let voucher = self.accepted.get().and_then(Login::voucher);
        let mut client = LeaseClient::new(detour.channel(host, voucher));
        let requests =
            Vec::from_iter(leases.iter().map(|it| pb::LeaseKeepAliveRequest { id: it.0 }));
        let mut renewed = Renewed::default();

        let exchange = async {
            let mut responses = client.lease_keep_alive(stream::iter(requests)).await?.into_inner();
            while let Some(response) = responses.message().await? {
                renewed.ttls.push(response.ttl);
                renewed.header = response.header;
            }
            Ok::<_, Status>(())
        };
        let is_lost = async {
            while self.node.is_served_by(detour.group(), host) {
                detour.pause().await;
            }
        };
        let error = biased_select! {
            outcome = exchange => outcome.err(),
            () = is_lost => return None,
        };

        let is_refused = error.as_ref().is_some_and(|it| it.code() != Code::Unavailable);
        let is_complete = renewed.ttls.len() == leases.len();
        (is_complete || is_refused)
            .then(|| Renewed { error: error.filter(|_| is_refused), ..renewed })
    }

    /// Renews the leases before the first that is refused, and returns their TTLs.
    async fn renew(&self, leases: &[LeaseId]) -> Result<(Vec<i64>, Refusal), ApiError> {
        let node = &self.node;
        if !node.auth_enabled() {
            return Ok((node.renew(leases).await?, None));
        }

        let permitted = |refusal: &Refusal| refusal.as_ref().map_or(leases.len(), |(at, _)| *at);
        let version = |view: &KeyspaceView| (view.revision(), view.auth().revision());
        let local = node.local_view(MayLag);
        let checked = version(&local);
        if self.check(local, leases).await?.is_some() {
            // This member may be behind, so only a linearizable view can refuse a renewal.
            let refusal =
                self.check(node.view(Read::Keys { serializable: false }).await?, leases).await?;
            return Ok((node.renew(&leases[..permitted(&refusal)]).await?, refusal));
        }

        // The answer needs a linearizable view too, which shows a key that was just attached. The
        // renewals do not wait for it, or their leases could expire meanwhile.
        let (ttls, view) =
            future::join(node.renew(leases), node.view(Read::Keys { serializable: false })).await;
        let view = view?;

        let refusal =
            if version(&view) == checked { None } else { self.check(view, leases).await? };
        let mut ttls = ttls?;
        ttls.truncate(permitted(&refusal));
        Ok((ttls, refusal))
    }

    /// Renewing needs write permission on every key of the lease.
    async fn check(&self, view: KeyspaceView, leases: &[LeaseId]) -> Result<Refusal, ApiError> {
        // The token is presented for each batch, because that keeps a simple token from expiring.
        let presented = self.credentials.login(&self.node, &self.options).await;
        let login = match (presented, self.accepted.get()) {
            (Ok(Some(login)), Some(_)) => Some(login.lasting()),
            (Err(ApiError::InvalidAuthToken | ApiError::AuthOldRevision), Some(accepted)) => {
                accepted.check(&self.node.auth())?;
                Some(accepted.clone())
            }
            (presented, _) => presented?,
        };

        let caller = login.as_ref().map(|login| login.caller.clone());
        let refusal = self.node.first_refused(&view, caller, Need::Write, leases).await;
        if let Some(login) = login.filter(|_| refusal.is_none()) {
            self.accepted.get_or_init(|| login.lasting());
        }
        Ok(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_requests_share_a_renewal_and_keep_their_order() {
        let mut batch = Batch::default();
        [7, 3, 7, 7, 5, 3].into_iter().for_each(|id| batch.push(LeaseId(id)));
        assert_eq!(batch.leases, [7, 3, 5].map(LeaseId));
        assert_eq!(batch.requests, [0, 1, 0, 0, 2, 1]);
    }
}
