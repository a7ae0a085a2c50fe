//! Serves a client's watch stream from another member, and moves it between members unnoticed.
//!
//! The *feed* is a watch stream of the relay's own, at whichever member should serve the keyspace. That can
//! be this one again. Its responses are passed on unchanged, and tell the relay how far each watcher has
//! got. To move, the relay opens a new feed that resumes all watchers from there. It drops the old one only
//! once the new one is accepted, so a move that fails costs nothing.

mod messages;
mod watchers;

use super::resume::Resume;
use crate::api::errors::is_catching_up;
use crate::api::relay_channels::connection_lost_status;
use crate::api::routing::detour::Detour;
use crate::api::routing::forwarding;
use crate::api::step_stream::unfold;
use crate::member::LEADERLESS_ELECTIONS;
use crate::member::logins::{Login, Voucher};
use crate::member::time_slice::TimeSlice;
use bytes::Bytes;
use futures_util::stream::{SelectAll, StreamExt as _, select_all};
use http_body::{Body as _, Frame};
use messages::{Messages, RequestBody, framed};
use quorate_engine::io::{Mono, biased_select, until};
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::encoding::WatchFrame;
use quorate_etcd_api::grpc::raw_chunks::RawChunks;
use quorate_etcd_api::grpc::server::{Incoming, Pending};
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_kv::types::{ApiError, NodeId};
use std::future::{pending, poll_fn};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::codegen::{BoxStream, Service as _, http};
use tonic::{Code, Request, Response, Status, Streaming};
pub(super) use watchers::Watchers;

/// The client's requests that may wait for the feed to take them.
const QUEUED_REQUESTS_MAX: usize = 64;
/// If the member that should take over has compacted what the watchers need, they wait for this many
/// request timeouts for a member that has not. They are then cancelled.
const COMPACTED_TIMEOUTS: u32 = 2;
/// A move that is not urgent is tried at doubling intervals, of up to this many reviews.
const SKIPPED_REVIEWS_MAX: u32 = 64;

pub(super) type Requests = SelectAll<Streaming<pb::WatchRequest>>;

/// Serves a new watch stream, whose request has a `Detour`, from the member that should serve its keyspace.
pub(crate) async fn serve(
    request: http::Request<Body>,
    message_bytes_max: usize,
) -> http::Response<Body> {
    Incoming { request, message_bytes_max }.bidi_stream(&|request| Box::pin(open(request))).await
}

/// Like `serve`, while this member's list of keyspaces may be outdated. Returns the request unless another
/// member confirms that the keyspace's name still means the same group.
pub(crate) async fn serve_if_confirmed(
    request: http::Request<Body>,
    message_bytes_max: usize,
) -> ControlFlow<http::Response<Body>, http::Request<Body>> {
    let detour: &Detour = request.extensions().get().expect("the caller has added it");
    let Some(member) = detour.substitute() else { return ControlFlow::Continue(request) };

    let mut relay = Relay::new(detour.clone(), None, Watchers::default());
    if relay.move_to(member, true).await.is_err() {
        return ControlFlow::Continue(request);
    }

    let relay = Mutex::new(Some(relay));
    let method = |request| -> Pending<'_, _> {
        let relay = lock(&relay).take().expect("a method is called once");
        Box::pin(std::future::ready(Ok(respond(relay, request))))
    };
    ControlFlow::Break(Incoming { request, message_bytes_max }.bidi_stream(&method).await)
}

async fn open(
    mut request: Request<Streaming<pb::WatchRequest>>,
) -> Result<Response<BoxStream<WatchFrame>>, Status> {
    let detour = request.extensions_mut().remove().expect("the caller has added it");
    let mut relay = Relay::new(detour, None, Watchers::default());
    let (wanted, own) = (relay.wanted_member(), relay.detour.node().member_id());

    match relay.move_to(wanted, true).await {
        Err(status)
            if is_catching_up(&status) && wanted != own && relay.detour.replica().is_some() =>
        {
            relay.move_to(own, true).await?;
        }
        outcome => outcome?,
    }
    Ok(respond(relay, request))
}

fn respond(
    relay: Relay,
    mut request: Request<Streaming<pb::WatchRequest>>,
) -> Response<BoxStream<WatchFrame>> {
    let chunks = request.extensions_mut().remove().expect("a bidirectional stream has them");

    let state = Some((relay, select_all([request.into_inner()]), chunks));
    let step = |state: Option<(Relay, Requests, RawChunks)>| async move {
        let (relay, requests, chunks) = state?;
        Some((Err(relay.run(requests, chunks).await), None))
    };
    Response::new(Box::pin(unfold(state, step)))
}

pub(super) struct Relay {
    detour: Detour,
    /// The login that a member has accepted for the stream. The next member may not know its token.
    voucher: Option<Voucher>,
    watchers: Watchers,
    feed: Option<Feed>,
    /// Since when the stream has had no feed that works.
    unfed_since: Option<Mono>,
    reviews_since_attempt: u32,
    reviews_between_attempts: u32,
}

struct Feed {
    member: NodeId,
    requests: mpsc::Sender<Bytes>,
    responses: Body,
    messages: Messages,
}

enum Step {
    Review,
    Request(Option<Result<pb::WatchRequest, Status>>),
    Response(Option<Result<Frame<Bytes>, Status>>),
}

/// Returns whether the stream must go on from a member that has compacted some of what it needs.
pub(crate) fn has_waited_out_compaction(detour: &Detour, since: Mono) -> bool {
    let node = detour.node();
    node.now().since(since) >= COMPACTED_TIMEOUTS * node.request_timeout()
}

impl Relay {
    pub fn new(detour: Detour, login: Option<Login>, watchers: Watchers) -> Relay {
        Relay {
            detour,
            voucher: login.and_then(|login| login.voucher()),
            watchers,
            feed: None,
            unfed_since: None,
            reviews_since_attempt: 0,
            reviews_between_attempts: 1,
        }
    }

    /// Makes `member` the source of the events, unless that fails.
    pub async fn move_to(&mut self, member: NodeId, accepts_gap: bool) -> Result<(), Status> {
        self.feed = Some(self.open(member, accepts_gap).await?);
        self.unfed_since = None;
        self.reviews_between_attempts = 1;
        Ok(())
    }

    async fn open(&mut self, member: NodeId, accepts_gap: bool) -> Result<Feed, Status> {
        let detour = &self.detour;
        let resume = Resume { group: detour.group(), watchers: self.watchers.len(), accepts_gap };
        let (requests, later) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let first = self.watchers.requests().map(|request| framed(&request)).collect();

        let mut request = detour.request(Body::new(RequestBody { first, later }));
        resume.write(request.headers_mut());
        let response = detour.channel(member, self.voucher.clone()).call(request);

        // No event is passed on meanwhile. A new stream has none to lose, and waits as at any member.
        let node = detour.node();
        let response = match self.watchers.len() {
            0 if self.feed.is_none() => response.await,
            count => {
                let limit = 2 * node.election_timeout() + Duration::from_micros(100 * count as u64);
                let response = until(&**node.clock(), node.now() + limit, response).await;
                response.unwrap_or_else(|| Err(connection_lost_status()))
            }
        }?;

        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(status);
        }
        if let Some(voucher) = forwarding::read_voucher(node, response.headers()) {
            self.voucher = Some(voucher);
        }

        Ok(Feed {
            member,
            requests,
            responses: response.into_body(),
            messages: Messages::default(),
        })
    }

    /// Relays until the stream ends, and returns why it has.
    pub async fn run(mut self, mut requests: Requests, chunks: RawChunks) -> Status {
        let mut review = self.detour.pause();
        let mut time_slice = TimeSlice::begin(self.detour.node());

        let status = loop {
            let takes_requests = !requests.is_empty() && self.watchers.has_room();
            let (to_feed, from_feed) =
                self.feed.as_mut().map(|feed| (&feed.requests, &mut feed.responses)).unzip();
            let next_request = async {
                match to_feed.filter(|_| takes_requests) {
                    Some(queue) if queue.reserve().await.is_ok() => requests.next().await,
                    _ => pending().await,
                }
            };
            let next_response = async {
                let Some(body) = from_feed else { return pending().await };
                poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await
            };

            let step = biased_select! {
                () = &mut review => Step::Review,
                request = next_request => Step::Request(request),
                response = next_response => Step::Response(response),
            };
            let outcome = match step {
                Step::Review => {
                    let outcome = self.review().await;
                    review = self.detour.pause();
                    outcome
                }
                Step::Request(request) => request.transpose().map(|request| self.pass_up(request)),
                Step::Response(response) => self.pass_down(response, &chunks).await,
            };

            if let Err(status) = outcome {
                break status;
            }
            time_slice.yield_if_over(self.detour.node()).await;
        };

        if status.code() == Code::Unavailable && self.detour.is_from_go_client() {
            for notification in self.watchers.notifications() {
                chunks.send(framed(&notification)).await;
            }
        }
        status
    }

    /// `request` is `None` if the client has closed its side of the stream. Its watchers then continue.
    fn pass_up(&mut self, request: Option<pb::WatchRequest>) {
        let (Some(request), Some(feed)) = (request, &self.feed) else { return };

        // If the feed has just ended, the next one gets the request.
        let request = self.watchers.on_request(request);
        _ = feed.requests.try_send(framed(&request));
    }

    async fn pass_down(
        &mut self,
        frame: Option<Result<Frame<Bytes>, Status>>,
        chunks: &RawChunks,
    ) -> Result<(), Status> {
        let data = match frame.and_then(Result::ok).map(Frame::into_data) {
            Some(Ok(data)) => data,
            Some(Err(end)) => {
                let status = end.trailers_ref().and_then(Status::from_header_map);
                return self.on_feed_ended(status.unwrap_or_else(connection_lost_status)).await;
            }
            None => return self.on_feed_ended(connection_lost_status()).await,
        };

        let feed = self.feed.as_mut().expect("it has just sent something");
        let chunk = feed.messages.filter(&data, |response| self.watchers.on_response(response))?;
        if let Some(replica) = self.detour.replica() {
            replica.note_relayed_revision(self.watchers.newest_revision());
        }

        if !chunk.is_empty() {
            chunks.send(chunk).await;
        }
        Ok(())
    }

    async fn on_feed_ended(&mut self, status: Status) -> Result<(), Status> {
        self.feed = None;

        let is = |error: ApiError| status.message() == Status::from(error).message();
        let is_members_fault = is(ApiError::Stopped) || is(ApiError::TimeoutConnectionLost);
        if !is_members_fault || !self.watchers.can_resume() {
            return Err(status);
        }

        // The member may not have left this one's view yet, so the review can fail.
        self.review().await
    }

    /// Returns the member that should be the source of the events now.
    fn wanted_member(&self) -> NodeId {
        let (node, group) = (self.detour.node(), self.detour.group());
        let Some(best) = node.host_of(group).or_else(|| self.detour.substitute()) else {
            return node.member_id();
        };

        let current = self.feed.as_ref().map(|feed| feed.member);
        let stays = |id: &NodeId| node.is_served_by(group, *id) || !node.is_served_by(group, best);
        current.filter(stays).unwrap_or(best)
    }

    fn has_working_feed(&self) -> bool {
        let (node, group) = (self.detour.node(), self.detour.group());
        self.feed.as_ref().is_some_and(|feed| match feed.member == node.member_id() {
            true => self.detour.substitute().is_none(),
            false => node.is_served_by(group, feed.member),
        })
    }

    async fn review(&mut self) -> Result<(), Status> {
        let (node, group) = (self.detour.node().clone(), self.detour.group());
        if self.feed.is_none() && !node.is_serving_phase(group) {
            return Err(ApiError::Stopped.into());
        }

        let is_urgent = !self.has_working_feed();
        self.unfed_since = is_urgent.then(|| self.unfed_since.unwrap_or(node.now()));
        if !self.watchers.can_resume() {
            return Ok(());
        }
        if let Some(status) = self.detour.reason_to_leave() {
            return Err(status);
        }

        let wanted = self.wanted_member();
        self.reviews_since_attempt = self.reviews_since_attempt.saturating_add(1);
        let is_due = is_urgent || self.reviews_since_attempt >= self.reviews_between_attempts;
        if is_due && self.feed.as_ref().is_none_or(|feed| feed.member != wanted) {
            self.try_move(wanted).await?;
        }

        // A member that is heard says so itself.
        let unfed_for = self.unfed_since.map(|since| node.now().since(since));
        let is_lost = unfed_for >= Some(LEADERLESS_ELECTIONS * node.election_timeout());
        if is_lost && self.detour.needs_leader() {
            return Err(ApiError::NoLeader.into());
        }
        Ok(())
    }

    /// Fails only if the stream has no feed, and will get none.
    async fn try_move(&mut self, member: NodeId) -> Result<(), Status> {
        let accepts_gap =
            self.unfed_since.is_some_and(|since| has_waited_out_compaction(&self.detour, since));
        let Err(status) = self.move_to(member, accepts_gap).await else { return Ok(()) };
        self.reviews_since_attempt = 0;
        self.reviews_between_attempts = SKIPPED_REVIEWS_MAX.min(2 * self.reviews_between_attempts);

        if self.feed.is_some() || matches!(status.code(), Code::Unavailable | Code::OutOfRange) {
            return Ok(());
        }
        // Clients give up on any other code, although a new login may be all that they need.
        Err(Status::unavailable(format!(
            "quorate: this stream cannot go on at another member ({}); open it again",
            status.message()
        )))
    }
}
