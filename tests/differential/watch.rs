//! Opens watch streams on both servers and compares what the streams deliver.
//!
//! The batching of events into messages depends on timing, so the messages are flattened into one
//! list per watcher: created, each event, canceled. Protocol violations are added to the list too:
//! a revision that is split across messages, or a header revision that is older than the message's
//! events.
//!
//! The lists can be compared only after both servers have sent all events. Normally the test waits
//! for a progress response with the current revision, which shows that every watcher on the stream
//! has caught up. However, a server sends no progress response while a watcher waits for a future
//! revision. In that case the test sleeps for longer than etcd's 100 ms interval for syncing
//! lagging watchers.

use crate::call::RawCodec;
use crate::normalise;
use crate::servers::Server;
use bytes::Bytes;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::mvccpb;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::MetadataMap;

/// Timeout for an expected response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which an unanswered progress request is repeated, as etcd's clients do.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(600);
/// How long to wait for lagging watchers to catch up. It must exceed the 100 ms interval at which
/// etcd syncs such watchers.
const LAG_MAX: Duration = Duration::from_millis(230);
const POLL: Duration = Duration::from_micros(200);

/// One notification that a watcher received.
#[derive(Clone, Debug, PartialEq)]
pub enum Notification {
    Created {
        revision: i64,
        refused: Option<String>,
    },
    Event(String),
    Canceled {
        revision: i64,
        compact_revision: i64,
        reason: String,
    },
    /// A protocol violation, or the unexpected end of the stream.
    Broken(String),
}

pub type View = BTreeMap<i64, Vec<Notification>>;

#[derive(Default)]
struct Arrived {
    messages: Vec<pb::WatchResponse>,
    end: Option<String>,
}

/// A watch stream to one server.
pub struct Stream {
    requests: mpsc::UnboundedSender<Bytes>,
    arrived: Arc<Mutex<Arrived>>,
    reader: tokio::task::JoinHandle<()>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Stream {
    pub fn open(server: &Server, metadata: MetadataMap) -> Stream {
        let (requests, sent) = mpsc::unbounded_channel();
        let arrived = Arc::<Mutex<Arrived>>::default();
        let (channel, into) = (server.channel.clone(), arrived.clone());
        let reader = tokio::spawn(async move {
            let end = read(channel, metadata, sent, &into).await;
            lock(&into).end = Some(end);
        });
        Stream { requests, arrived, reader }
    }

    pub fn send_request(&self, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        // The send fails only if the stream has ended. Ignore that here, because `view` reports it.
        let _ = self.requests.send(request.encode_to_vec().into());
    }

    fn count(&self, what: impl Fn(&pb::WatchResponse) -> bool) -> usize {
        lock(&self.arrived).messages.iter().filter(|message| what(message)).count()
    }

    /// Waits until the number of received messages that match the predicate `what` exceeds
    /// `before`. Returns false on timeout or if the stream ends.
    async fn wait_for_more(
        &self,
        before: usize,
        limit: Duration,
        what: impl Fn(&pb::WatchResponse) -> bool,
    ) -> bool {
        let begun = Instant::now();
        while self.count(&what) <= before {
            if begun.elapsed() > limit || lock(&self.arrived).end.is_some() {
                return false;
            }
            tokio::time::sleep(POLL).await;
        }
        true
    }

    /// Creates a watcher and waits for the response. Returns the watch ID, or `None` if the watcher
    /// was not created.
    pub async fn create(&self, create: pb::WatchCreateRequest) -> Option<i64> {
        let before = self.count(|message| message.created);
        self.send_request(RequestUnion::CreateRequest(create));
        self.wait_for_more(before, RESPONSE_TIMEOUT, |message| message.created).await;
        let arrived = lock(&self.arrived);
        let created = arrived.messages.iter().filter(|m| m.created).nth(before)?;
        (!created.canceled).then_some(created.watch_id)
    }

    pub async fn cancel(&self, watch_id: i64, is_open: bool) {
        let is_end = |m: &pb::WatchResponse| m.canceled && m.watch_id == watch_id;
        let before = self.count(is_end);
        self.send_request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        if is_open {
            self.wait_for_more(before, RESPONSE_TIMEOUT, is_end).await;
        }
    }

    /// Waits until the server ends a watch whose start revision is compacted, then cancels the
    /// watch to free its ID.
    async fn release_compacted(&self, watch_id: i64) {
        let begun = Instant::now();
        let has_ended = || {
            let arrived = lock(&self.arrived);
            let mut newest_first = arrived.messages.iter().rev();
            let last = newest_first.find(|m| m.watch_id == watch_id && (m.created || m.canceled));
            last.is_some_and(|m| m.canceled)
        };
        while !has_ended() && begun.elapsed() < RESPONSE_TIMEOUT {
            tokio::time::sleep(POLL).await;
        }
        self.send_request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }

    /// Requests progress until a response reports at least `revision`. Returns that response's
    /// revision, or `None` after `limit`.
    pub async fn progress(&self, revision: i64, limit: Duration) -> Option<i64> {
        let begun = Instant::now();
        loop {
            let before = self.count(is_progress);
            self.send_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            let answered = self.wait_for_more(before, PROGRESS_INTERVAL, is_progress).await;
            let last = lock(&self.arrived).messages.iter().rev().find(|m| is_progress(m)).cloned();
            let reported = last.and_then(|m| m.header).map(|header| header.revision);
            if answered && reported.is_some_and(|reported| reported >= revision) {
                return reported;
            }
            if begun.elapsed() > limit {
                return None;
            }
        }
    }

    pub fn view(&self, server: &Server) -> View {
        let arrived = lock(&self.arrived);
        let mut view = View::new();
        let mut last_revision = BTreeMap::new();
        for message in &arrived.messages {
            if is_progress(message) {
                continue;
            }
            let mut header = message.header.unwrap_or_default();
            normalise::header(&mut header, server);
            let notifications = view.entry(message.watch_id).or_default();
            if (header.cluster_id, header.member_id, header.raft_term) != (1, 1, 1) {
                notifications.push(Notification::Broken(format!("header {header:?}")));
            }
            if message.created {
                let refused = message
                    .canceled
                    .then(|| format!("{} at {}", message.cancel_reason, message.compact_revision));
                notifications.push(Notification::Created { revision: header.revision, refused });
            }
            for event in &message.events {
                let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                if revision > header.revision {
                    notifications.push(Notification::Broken(format!("{revision} in {header:?}")));
                }
                notifications.push(Notification::Event(format!("{event:?}")));
            }
            let revision = |event: Option<&mvccpb::Event>| Some(event?.kv.as_ref()?.mod_revision);
            if let Some(first) = revision(message.events.first()) {
                if last_revision.get(&message.watch_id) == Some(&first) {
                    notifications.push(Notification::Broken(format!("revision {first} is split")));
                }
                let last = revision(message.events.last()).filter(|_| !message.fragment);
                last_revision.insert(message.watch_id, last.unwrap_or(0));
            }
            if message.canceled && !message.created {
                if matches!(
                    notifications.last(),
                    Some(Notification::Canceled { compact_revision: 1.., .. })
                ) {
                    // This message answers a request to cancel a watch that a compaction had
                    // already ended. Skip it, because only etcd sends it (`known::ENDED_WATCH`).
                    continue;
                }
                notifications.push(Notification::Canceled {
                    revision: header.revision,
                    compact_revision: message.compact_revision,
                    reason: message.cancel_reason.clone(),
                });
            }
        }
        if let Some(end) = &arrived.end {
            view.entry(i64::MIN).or_default().push(Notification::Broken(end.clone()));
        }
        view
    }

    /// Waits until the server has sent all events up to revision `now`.
    pub async fn settle(&self, now: i64, open: &OpenWatchers) {
        if open.starts.is_empty() {
            return;
        }
        if open.starts.values().all(|start| *start <= now) {
            self.progress(now, PROGRESS_TIMEOUT).await;
        } else if let Some(since) = open.lagging_since {
            tokio::time::sleep(LAG_MAX.saturating_sub(since.elapsed())).await;
        }
    }
}

fn is_progress(message: &pb::WatchResponse) -> bool {
    message.watch_id == -1 && !message.created && !message.canceled
}

fn lock(arrived: &Mutex<Arrived>) -> std::sync::MutexGuard<'_, Arrived> {
    arrived.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn read(
    channel: tonic::transport::Channel,
    metadata: MetadataMap,
    sent: mpsc::UnboundedReceiver<Bytes>,
    into: &Mutex<Arrived>,
) -> String {
    let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(64 << 20);
    if let Err(error) = grpc.ready().await {
        return error.to_string();
    }
    let mut request = tonic::Request::new(UnboundedReceiverStream::new(sent));
    *request.metadata_mut() = metadata;
    let path = "/etcdserverpb.Watch/Watch".parse().expect("a path");
    let mut messages = match grpc.streaming(request, path, RawCodec).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return format!("{:?} {}", status.code(), status.message()),
    };
    loop {
        match messages.message().await {
            Ok(Some(bytes)) => match pb::WatchResponse::decode(bytes) {
                Ok(message) => lock(into).messages.push(message),
                Err(error) => return error.to_string(),
            },
            Ok(None) => return "the stream ended".to_string(),
            Err(status) => return format!("{:?} {}", status.code(), status.message()),
        }
    }
}

/// The open watchers of a stream, tracked from the requests that were sent.
#[derive(Default)]
pub struct OpenWatchers {
    /// Start revision by watch ID. 0 means the current revision.
    pub starts: BTreeMap<i64, i64>,
    /// When a watcher was last created with a start revision in the past. Such a watcher needs time
    /// to catch up.
    pub lagging_since: Option<Instant>,
}

/// The corresponding watch streams on etcd and on Quorate.
pub struct StreamPair {
    pub etcd: Stream,
    pub ours: Stream,
    open: OpenWatchers,
}

/// The notifications received from etcd and from Quorate, in that order.
pub type Views = (View, View);

impl StreamPair {
    pub fn open(etcd: &Server, ours: &Server, credentials: [MetadataMap; 2]) -> StreamPair {
        let [with_etcd, with_ours] = credentials;
        StreamPair {
            etcd: Stream::open(etcd, with_etcd),
            ours: Stream::open(ours, with_ours),
            open: OpenWatchers::default(),
        }
    }

    /// Creates a watcher on both servers. Returns true if its start revision was compacted, so that
    /// the watch has already ended.
    pub async fn create(
        &mut self,
        create: pb::WatchCreateRequest,
        now: i64,
        compacted: i64,
    ) -> bool {
        let start = create.start_revision;
        let (etcd, _) = tokio::join!(self.etcd.create(create.clone()), self.ours.create(create));
        if let Some(id) = etcd {
            if (1..compacted).contains(&start) {
                tokio::join!(self.etcd.release_compacted(id), self.ours.release_compacted(id));
                return true;
            }
            self.open.starts.insert(id, start);
            if (1..=now).contains(&start) {
                self.open.lagging_since = Some(Instant::now());
            }
        }
        false
    }

    pub async fn cancel(&mut self, watch_id: i64, now: i64) {
        self.settle(now).await;
        let is_open = self.open.starts.remove(&watch_id).is_some();
        tokio::join!(self.etcd.cancel(watch_id, is_open), self.ours.cancel(watch_id, is_open));
    }

    /// Requests progress from both servers, and returns etcd's and Quorate's reported revision.
    pub async fn progress(&mut self, now: i64) -> (Option<i64>, Option<i64>) {
        self.settle(now).await;
        let limit = PROGRESS_INTERVAL;
        match tokio::join!(self.etcd.progress(now, limit), self.ours.progress(now, limit)) {
            // A busy machine is no difference.
            (None, ours @ Some(_)) => (self.etcd.progress(now, RESPONSE_TIMEOUT).await, ours),
            (etcd @ Some(_), None) => (etcd, self.ours.progress(now, RESPONSE_TIMEOUT).await),
            both => both,
        }
    }

    pub async fn settle(&self, now: i64) {
        tokio::join!(self.etcd.settle(now, &self.open), self.ours.settle(now, &self.open));
    }

    /// Returns the notifications that etcd's and Quorate's streams have delivered, up to revision
    /// `now`. Waits until the two are equal, or until `RESPONSE_TIMEOUT` has passed.
    pub async fn views(&self, etcd: &Server, ours: &Server, now: i64) -> Views {
        self.settle(now).await;
        let begun = Instant::now();
        loop {
            let views = (self.etcd.view(etcd), self.ours.view(ours));
            if views.0 == views.1 || begun.elapsed() > RESPONSE_TIMEOUT {
                return views;
            }
            tokio::time::sleep(POLL).await;
        }
    }
}
