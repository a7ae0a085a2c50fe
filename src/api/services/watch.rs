//! The Watch service. One client stream carries many watchers.
//!
//! The node's watch hub decides which events a watcher gets, and when. This module turns requests
//! into calls to the hub, and the hub's output into etcd's exact responses. It also splits
//! responses into fragments, and shares encoded events between the watchers of a thread.

mod handover;
pub(super) mod large_events;
pub(crate) mod relay;
mod resume;
mod rights;

use super::access::KeyspaceAccess;
use super::common::header;
use crate::api::admission::authentication::Credentials;
use crate::api::admission::require_leader::{LeaderLost, updates_lost};
use crate::api::admission::stream_rights::check_reader;
use crate::api::admission::tokens::AuthOptions;
use crate::api::errors::in_keyspace;
use crate::api::routing::detour::Detour;
use crate::api::rpc_table::{CODE_NAMES, Counters, WATCH};
use crate::api::step_stream::{flat, unfold};
use crate::member::time_slice::TimeSlice;
use crate::member::watches::WatchOutput;
use crate::member::{NodeHandle, WatchStream};
use bytes::Bytes;
use futures_util::stream::{SelectAll, StreamExt as _, select_all};
use handover::{Receiver, Review};
use large_events::{LargeEvents, Source};
use quorate_engine::io::{BoxFuture, biased_select};
use quorate_etcd_api::encoding::{Encodings, WatchFrame, split};
use quorate_etcd_api::grpc::raw_chunks::RawChunks;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate_etcd_api::proto::etcdserverpb::watch_server::Watch;
use quorate_kv::mvcc::event_bytes;
use quorate_kv::mvcc::watch::{CreateRequest, Filters, WatchOut, WatchRefusal};
use quorate_kv::types::{ApiError, KeyRange};
use quorate_raft::buggify;
use relay::Relay;
use resume::Resume;
use rights::WatchRights;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status, Streaming};

/// Maximum bytes of events that a stream encodes at once. A larger message is encoded in chunks.
/// Otherwise each of many streams would hold its own copy of a large event.
const ENCODED_BYTES_MAX: usize = 256 << 10;

pub struct WatchService {
    node: KeyspaceAccess,
    options: Arc<AuthOptions>,
    /// Maximum size of one fragment of a response, in bytes.
    fragment_bytes_max: usize,
    counters: Arc<Counters>,
    /// Shared only by the streams of this thread, so the lock is never contended.
    encodings: Arc<Mutex<Encodings>>,
}

impl WatchService {
    pub fn new(
        node: NodeHandle,
        options: Arc<AuthOptions>,
        fragment_bytes_max: usize,
        counters: Arc<Counters>,
    ) -> WatchService {
        let node = KeyspaceAccess::new(&node);
        WatchService { node, options, fragment_bytes_max, counters, encodings: Arc::default() }
    }

    /// Returns the service for the stream of the client of `node`.
    pub(crate) fn for_client(&self, node: KeyspaceAccess) -> WatchService {
        WatchService {
            node,
            options: self.options.clone(),
            fragment_bytes_max: self.fragment_bytes_max,
            counters: self.counters.clone(),
            encodings: self.encodings.clone(),
        }
    }
}

#[async_trait]
impl Watch for WatchService {
    async fn watch(
        &self,
        mut request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<BoxStream<WatchFrame>>, Status> {
        let resume = Resume::read(request.metadata().as_ref(), request.extensions());
        let receiver = match request.extensions_mut().remove::<Detour>() {
            Some(detour) => Receiver::MovableClient(Box::new(detour), None),
            None if resume.is_some() => Receiver::Relay(None),
            None => Receiver::Client,
        };

        let hub = self.node.open_watch()?;
        let mut session = Session {
            receiver,
            next_review: review_timer(&self.node),
            is_review_due: false,
            progress_retry: None,
            unconfirmed: 0,
            node: self.node.clone(),
            options: self.options.clone(),
            credentials: Credentials::of(request.metadata().as_ref(), request.extensions()),
            rights: WatchRights::new(&self.node),
            hub,
            leader_lost: updates_lost(&self.node, request.metadata().as_ref()),
            chunks: request.extensions().get().cloned(),
            waiting: VecDeque::new(),
            requests: select_all([request.into_inner()]),
            responses: VecDeque::new(),
            fragment_bytes_max: self.fragment_bytes_max,
            counters: self.counters.clone(),
            encodings: self.encodings.clone(),
            end: None,
            time_slice: TimeSlice::begin(&self.node),
        };

        if let Some(resume) = resume {
            session.resume(resume).await?;
        }
        Ok(Response::new(Box::pin(flat(unfold(Some(session), Session::next)))))
    }
}

const PROGRESS_RETRY_MIN: Duration = Duration::from_millis(10);

fn review_timer(node: &NodeHandle) -> BoxFuture<()> {
    node.sleep_until(node.now() + node.election_timeout() / 2)
}

/// The state of one watch stream.
struct Session {
    receiver: Receiver,
    next_review: BoxFuture<()>,
    is_review_due: bool,
    /// While a progress request is unanswered, the pause before it is repeated. The hub drops it if a watcher
    /// lags, and a client that has closed its side, as every browser does, cannot ask again.
    progress_retry: Option<Duration>,
    /// The resumed watchers whose creation the hub has yet to confirm. Their client expects no response.
    unconfirmed: usize,
    node: KeyspaceAccess,
    options: Arc<AuthOptions>,
    credentials: Credentials,
    rights: WatchRights,
    hub: WatchStream,
    /// Resolves when the stream must fail with "no leader". It never resolves unless the client
    /// requires a leader.
    leader_lost: LeaderLost,
    /// The client's requests. Empty once the client has closed its side of the stream. `SelectAll` polls
    /// them only when one has arrived, instead of for every event that is sent.
    requests: SelectAll<Streaming<pb::WatchRequest>>,
    /// Responses that are ready to be sent.
    responses: VecDeque<WatchFrame>,
    /// What follows `responses`, and is not encoded yet.
    waiting: VecDeque<Waiting>,
    /// `None` if the service is called directly, without a gRPC connection.
    chunks: Option<RawChunks>,
    fragment_bytes_max: usize,
    counters: Arc<Counters>,
    encodings: Arc<Mutex<Encodings>>,
    /// The status with which the stream ends once `responses` are sent.
    end: Option<Status>,
    time_slice: TimeSlice,
}

enum Waiting {
    Message(WatchOut),
    Frame(WatchFrame),
    Large(Box<LargeEvents>),
}

/// A batch of responses. They are batched because polling the stream once per response would cost
/// more than sending the response.
type Item = Result<VecDeque<WatchFrame>, Status>;

impl Session {
    /// Returns the next responses, and the session unless the stream has ended.
    async fn next(session: Option<Session>) -> Option<(Item, Option<Session>)> {
        let mut session = session?;
        let status = match session.advance().await {
            Ok(ControlFlow::Continue(responses)) => return Some((Ok(responses), Some(session))),
            Ok(ControlFlow::Break(relay)) => {
                let requests = std::mem::take(&mut session.requests);
                let chunks = session.chunks.take().expect("a call with a detour has them");
                drop(session);
                Box::pin(relay.run(requests, chunks)).await
            }
            Err(status) => status,
        };
        Some((Err(status), None))
    }

    /// Returns the next responses, or the relay that has taken the stream over.
    async fn advance(&mut self) -> Result<ControlFlow<Box<Relay>, VecDeque<WatchFrame>>, Status> {
        loop {
            if !self.responses.is_empty() {
                let responses = std::mem::take(&mut self.responses);
                let bytes: usize = responses.iter().map(|response| response.events.len()).sum();
                if bytes > 0
                    && let Some(at) = self.node.pace_bytes(self.node.client(), bytes as u64)
                {
                    self.node.sleep_until(at).await;
                }
                self.counters.sent(WATCH, responses.len() as u64);
                return Ok(ControlFlow::Continue(responses));
            }

            if let Some(status) = self.end.take() {
                return Err(status);
            }
            if !self.waiting.is_empty() {
                if let Some(events) = self.encode_waiting() {
                    Box::pin(self.send_in_chunks(events)).await?;
                }
                continue;
            }
            self.rights.check()?;

            if self.is_review_due {
                let review = Box::pin(self.review()).await;
                self.is_review_due = matches!(review, Review::Postponed);
                match review {
                    Review::Moves(relay) => return Ok(ControlFlow::Break(relay)),
                    Review::Ends(status) => self.end = Some(status),
                    Review::Postponed | Review::Stays => {}
                }
                if self.end.is_some() || !self.responses.is_empty() {
                    continue;
                }
            }

            let step = {
                let hub = &self.hub;
                let requests = &mut self.requests;
                // Requests have priority, unless the client has left too many responses unread.
                let takes_requests = !hub.is_full() && !requests.is_empty();
                biased_select! {
                    () = &mut self.next_review => Step::Review,
                    request = requests.next(), if takes_requests => {
                        Step::ClientRequest(request.transpose())
                    },
                    out = hub.next_output() => Step::HubOutput(out),
                    () = &mut self.leader_lost => Step::LeaderLost,
                    () = self.rights.changed() => Step::UsersChanged,
                }
            };

            match step {
                Step::ClientRequest(Ok(Some(request))) => {
                    self.counters.received(WATCH);
                    self.node.count_message();
                    self.handle_request(request).await;
                    if self.time_slice.yield_if_over(&self.node).await {
                        // Requests have priority, so a flood of them would hold back all responses.
                        self.queue_responses(self.hub.take_output());
                    }
                }
                // The client has closed its side of the stream. As in etcd, its watchers continue.
                Step::ClientRequest(Ok(None)) => self.schedule_progress_retry(),
                Step::ClientRequest(Err(status)) => return Err(status),
                Step::LeaderLost => return Err(ApiError::NoLeader.into()),
                // The next iteration checks the stream's rights.
                Step::UsersChanged => {}
                Step::HubOutput(Some(out)) => self.queue_responses(out),
                Step::HubOutput(None) => return Err(ApiError::Stopped.into()),
                Step::Review => {
                    self.next_review = review_timer(&self.node);
                    self.is_review_due = true;
                    if self.requests.is_empty() && self.progress_retry.is_some() {
                        self.hub.progress();
                        self.schedule_progress_retry();
                    }
                }
            }
        }
    }

    fn schedule_progress_retry(&mut self) {
        let Some(pause) = &mut self.progress_retry else { return };
        self.next_review = self.node.sleep_until(self.node.now() + *pause);
        *pause = (*pause * 2).min(self.node.election_timeout() / 2);
    }

    async fn handle_request(&mut self, request: pb::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let create = create_from_proto(create);
                // Skip the permission check if the start revision is negative. `hub.create` then
                // rejects the request as invalid, for any user.
                let range = permission_range(&create.range);
                let refused = match create.start_revision {
                    ..0 => None,
                    _ => self.permits(&range).await.err(),
                };
                match refused {
                    None => {
                        self.rights.add(range);
                        self.hub.create(create);
                    }
                    Some(refused) => self.refuse(refused),
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.hub.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_retry = Some(PROGRESS_RETRY_MIN);
                self.hub.progress();
            }
            // A request type that this server does not know. etcd ignores it too.
            None => {}
        }
    }

    /// Checks the watcher limit and the caller's permission for a new watcher.
    async fn check_new_watcher(&mut self, range: &KeyRange) -> Result<(), ApiError> {
        let node = &self.node;
        node.check_open_to_all().await?;

        if node.auth_enabled() {
            let login = self.credentials.login(node, &self.options).await?;
            check_reader(&node.auth(), login.as_ref(), [range])?;

            // The user was unknown if this member had to catch up for the token.
            let is_nameless = node.client().is_some_and(|client| client.identity.user.is_empty());
            if let Some(login) = login.as_ref().filter(|_| is_nameless) {
                self.node = node.for_user(&login.caller.user).into();
                self.hub.set_client(self.node.client());
            }
            self.rights.log_in(login);
        }
        self.node.check_watchers().await
    }

    /// Like `check_new_watcher`, but the error is the response to send.
    async fn permits(&mut self, range: &KeyRange) -> Result<(), WatchFrame> {
        let checked = self.check_new_watcher(range).await;
        let node = &self.node;

        checked.map_err(|error| {
            let status = in_keyspace(node, error);
            let revision = node.revision();
            WatchFrame {
                header: Some(header(node, revision)),
                watch_id: -1,
                created: true,
                canceled: true,
                // This is how grpc-go formats an error.
                cancel_reason: format!(
                    "rpc error: code = {} desc = {}",
                    CODE_NAMES[status.code() as usize],
                    status.message()
                ),
                ..WatchFrame::default()
            }
        })
    }

    /// Queues the response that rejects a watch create request. Clients match responses to requests
    /// by their order, so first queue the watch hub's pending responses to earlier requests.
    fn refuse(&mut self, refused: WatchFrame) {
        loop {
            let said = self.hub.take_output();
            if said.is_empty() {
                break;
            }
            self.queue_responses(said);
        }

        // Responses are dropped once a right has ended, and this one must not take the place of another.
        if self.rights.check().is_ok() {
            self.waiting.push_back(Waiting::Frame(refused));
        }
    }

    fn queue_responses(&mut self, mut out: WatchOutput) {
        if !self.rights.admit(&out) {
            return;
        }
        self.prepare_for_relay(&mut out);

        match out {
            WatchOutput::Large(events) if self.chunks.is_some() => {
                let CreateRequest { watch_id, prev_kv, fragment, .. } = events.large.request;
                let events = self.large(
                    watch_id,
                    events.large.header,
                    prev_kv,
                    fragment,
                    Source::Stored(events),
                );
                self.waiting.push_back(Waiting::Large(events));
            }
            out => {
                let messages = self.hub.buffered(out);
                let is_answer =
                    |it: &WatchOut| matches!(it, WatchOut::Progress { watch_id: -1, .. });
                self.progress_retry.take_if(|_| messages.iter().any(is_answer));
                self.waiting.extend(messages.into_iter().map(Waiting::Message));
            }
        }
    }

    fn large(
        &self,
        watch_id: i64,
        revision: i64,
        prev_kv: bool,
        fragment: bool,
        source: Source,
    ) -> Box<LargeEvents> {
        let head = WatchFrame {
            header: Some(header(&self.node, revision)),
            watch_id,
            ..WatchFrame::default()
        };
        let bytes_max = if fragment { self.fragment_bytes_max } else { usize::MAX };
        Box::new(LargeEvents::new(head, source, prev_kv, bytes_max))
    }

    /// Moves messages from `waiting` to `responses`. If the first is too large, returns it instead.
    fn encode_waiting(&mut self) -> Option<Box<LargeEvents>> {
        let mut encodings = self.encodings.lock().unwrap_or_else(PoisonError::into_inner);
        let mut bytes = 0;
        while let Some(next) = self.waiting.front() {
            if let Waiting::Message(WatchOut::Events { batches, .. }) = next {
                bytes +=
                    batches.iter().flat_map(|refs| refs.iter()).map(event_bytes).sum::<usize>();
            }
            let is_large = matches!(next, Waiting::Large(_))
                || bytes > buggify::limit("large-revision", ENCODED_BYTES_MAX, 200)
                    && self.chunks.is_some();
            if is_large && !self.responses.is_empty() {
                break;
            }

            match self.waiting.pop_front()? {
                Waiting::Large(events) => return Some(events),
                Waiting::Message(WatchOut::Events {
                    watch_id,
                    revision,
                    batches,
                    prev_kv,
                    fragment,
                }) if is_large => {
                    return Some(self.large(
                        watch_id,
                        revision,
                        prev_kv,
                        fragment,
                        Source::Buffered(batches, (0, 0)),
                    ));
                }
                Waiting::Message(out) => {
                    let header = |revision| header(&self.node, revision);
                    messages(
                        out,
                        header,
                        &mut encodings,
                        self.fragment_bytes_max,
                        &mut self.responses,
                    );
                }
                Waiting::Frame(frame) => self.responses.push_back(frame),
            }
        }
        None
    }

    async fn send_in_chunks(&mut self, mut events: Box<LargeEvents>) -> Result<(), Status> {
        let chunks = self.chunks.clone().expect("events are buffered otherwise");
        while let Some(chunk) = events.next_chunk().await? {
            if let Some(at) = self.node.pace_bytes(self.node.client(), chunk.len() as u64) {
                self.node.sleep_until(at).await;
            }
            chunks.send(chunk).await;
            self.counters.sent(WATCH, events.is_between_messages().into());
        }
        Ok(())
    }
}

/// Converts one output of the hub to the responses that etcd would send.
fn messages(
    out: WatchOut,
    header: impl Fn(i64) -> pb::ResponseHeader,
    encodings: &mut Encodings,
    fragment_bytes_max: usize,
    responses: &mut VecDeque<WatchFrame>,
) {
    let head = |watch_id, revision| WatchFrame {
        header: Some(header(revision)),
        watch_id,
        ..WatchFrame::default()
    };

    match out {
        WatchOut::Created { watch_id, revision } => {
            responses.push_back(WatchFrame { created: true, ..head(watch_id, revision) });
        }
        WatchOut::Refused { reason, revision } => {
            let reason = match reason {
                WatchRefusal::EmptyRange => "mvcc: watcher range is empty",
                WatchRefusal::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream",
                WatchRefusal::Compacted => "etcdserver: mvcc: required revision has been compacted",
                WatchRefusal::TooMany => {
                    "quorate: too many watchers on this stream or member; \
                    cancel some watchers, or spread them over more streams and members"
                }
            };
            responses.push_back(WatchFrame {
                created: true,
                canceled: true,
                cancel_reason: reason.to_string(),
                ..head(-1, revision)
            });
        }
        WatchOut::Canceled { watch_id, compact_revision, revision } => {
            responses.push_back(WatchFrame {
                canceled: true,
                compact_revision: compact_revision.unwrap_or(0),
                ..head(watch_id, revision)
            });
        }
        WatchOut::Progress { watch_id, revision } => {
            responses.push_back(head(watch_id, revision));
        }
        WatchOut::Events { watch_id, revision, batches, prev_kv, fragment } => {
            let events = encodings.of(&batches, prev_kv);
            let bytes_max = if fragment { fragment_bytes_max } else { usize::MAX };
            split(head(watch_id, revision), &events, bytes_max, responses);
        }
    }
}

enum Step {
    ClientRequest(Result<Option<pb::WatchRequest>, Status>),
    HubOutput(Option<WatchOutput>),
    LeaderLost,
    UsersChanged,
    Review,
}

/// Returns the keys that a watcher of `range` must be allowed to read. An empty key stands for the
/// smallest possible key.
fn permission_range(range: &KeyRange) -> KeyRange {
    let key = if range.key.is_empty() { Bytes::from_static(b"\0") } else { range.key.clone() };
    KeyRange { key, end: range.end.clone() }
}

fn create_from_proto(r: pb::WatchCreateRequest) -> CreateRequest {
    use pb::watch_create_request::FilterType;
    let has = |filter: FilterType| r.filters.contains(&(filter as i32));
    CreateRequest {
        filters: Filters { no_put: has(FilterType::Noput), no_delete: has(FilterType::Nodelete) },
        // Copied, or the watcher would keep the whole buffer of its request in memory.
        range: KeyRange::new(r.key.to_vec(), r.range_end.to_vec()),
        start_revision: r.start_revision,
        prev_kv: r.prev_kv,
        progress_notify: r.progress_notify,
        fragment: r.fragment,
        watch_id: r.watch_id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use quorate_kv::mvcc::watch::{EventRefs, Picked};
    use quorate_kv::types::reply::{Event, EventKind, KeyValue};

    fn responses_for(out: WatchOut, fragment_bytes_max: usize) -> Vec<pb::WatchResponse> {
        let header = |revision| pb::ResponseHeader { member_id: 7, revision, ..Default::default() };
        let mut responses = VecDeque::new();
        messages(out, header, &mut Encodings::default(), fragment_bytes_max, &mut responses);
        let decode =
            |response: WatchFrame| pb::WatchResponse::decode(&response.encode_to_vec()[..]);
        responses.into_iter().map(|response| decode(response).expect("our own")).collect()
    }

    #[test]
    fn each_message_is_etcds() {
        let at =
            |revision| Some(pb::ResponseHeader { member_id: 7, revision, ..Default::default() });
        let empty = pb::WatchResponse::default;
        for (out, expected) in [
            (
                WatchOut::Created { watch_id: 0, revision: 5 },
                pb::WatchResponse { header: at(5), created: true, ..empty() },
            ),
            (
                WatchOut::Refused { reason: WatchRefusal::DuplicateId, revision: 5 },
                pb::WatchResponse {
                    header: at(5),
                    watch_id: -1,
                    created: true,
                    canceled: true,
                    cancel_reason: "mvcc: duplicate watch ID provided on the WatchStream".into(),
                    ..empty()
                },
            ),
            (
                WatchOut::Canceled { watch_id: 2, compact_revision: None, revision: 5 },
                pb::WatchResponse { header: at(5), watch_id: 2, canceled: true, ..empty() },
            ),
            (
                WatchOut::Canceled { watch_id: 2, compact_revision: Some(9), revision: 0 },
                pb::WatchResponse {
                    header: at(0),
                    watch_id: 2,
                    canceled: true,
                    compact_revision: 9,
                    ..empty()
                },
            ),
            (
                WatchOut::Progress { watch_id: -1, revision: 6 },
                pb::WatchResponse { header: at(6), watch_id: -1, ..empty() },
            ),
        ] {
            assert_eq!(responses_for(out, 100), [expected]);
        }
    }

    #[test]
    fn responses_are_fragmented_only_on_request() {
        let event = |key: &'static str| Event {
            kind: EventKind::Put,
            kv: KeyValue { key: key.into(), value: vec![0; 90].into(), ..KeyValue::default() },
            prev_kv: None,
        };
        let batch = |revision, keys: &[&'static str]| EventRefs {
            revision,
            events: keys.iter().map(|key| event(key)).collect(),
            picked: Picked::All,
        };
        let out = |fragment| WatchOut::Events {
            watch_id: 1,
            revision: 4,
            batches: vec![batch(3, &["a", "b"]), batch(4, &["c"])],
            prev_kv: false,
            fragment,
        };
        let whole = responses_for(out(false), 100);
        assert_eq!((whole.len(), whole[0].events.len(), whole[0].fragment), (1, 3, false));
        let responses = responses_for(out(true), 100);
        let shapes: Vec<_> = responses.iter().map(|p| (p.events.len(), p.fragment)).collect();
        assert_eq!(shapes, [(1, true), (1, true), (1, false)]);
    }

    #[test]
    fn filters_may_come_in_any_number() {
        let create = create_from_proto(pb::WatchCreateRequest {
            filters: vec![1, 1, 77],
            ..Default::default()
        });
        assert_eq!(create.filters, Filters { no_put: false, no_delete: true });
    }
}
