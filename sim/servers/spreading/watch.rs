//! A watch of etcd's Go client, which opens one stream after another until an error closes it for good.

use super::{SpreadingClient, is_unavailable};
use crate::plan::MS;
use crate::servers::failure::is_lost;
use crate::servers::rpc::{Channel, is};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::api::proto::mvccpb;
use quorate::kv::types::ApiError;
use tokio_stream::StreamExt as _;
use tonic::{Code, Status, Streaming};

/// The pause before another stream grows by a quarter each time, between these limits.
const BACKOFF_US_MIN: u64 = MS;
const BACKOFF_US_MAX: u64 = 100 * MS;

/// The revision at which a watcher would resume. It is 0 until one without a start revision is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextRevision(pub i64);

impl NextRevision {
    pub fn advance(&mut self, response: &pb::WatchResponse) {
        let revision = response.header.map_or(0, |header| header.revision);
        let last_event = response.events.last().and_then(|event| event.kv.as_ref());

        self.0 = match last_event {
            Some(kv) => kv.mod_revision + 1,
            // A member that lags can move the watcher backward with this.
            None if !response.created => revision + 1,
            // Not the next one, so the watcher may get an older event, or find the revision compacted.
            None if self.0 == 0 => revision,
            None => self.0,
        };
    }
}

/// A watch of one key, which requires no leader.
pub struct Watch<'a> {
    client: &'a SpreadingClient,
    key: &'static str,
    next: NextRevision,
    stream: Option<Streaming<pb::WatchResponse>>,
    backoff_us: u64,
    /// Whether a stream has ended with its connection, so that any server would have made the watch resume.
    pub has_lost_connection: bool,
}

impl<'a> Watch<'a> {
    pub fn new(client: &'a SpreadingClient, key: &'static str, start_revision: i64) -> Watch<'a> {
        Watch {
            client,
            key,
            next: NextRevision(start_revision),
            stream: None,
            backoff_us: BACKOFF_US_MIN,
            has_lost_connection: false,
        }
    }

    /// Returns the next response. The watch is over after an error, or a response that cancels it.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            let status = match self.receive().await? {
                Ok(response) => {
                    self.next.advance(&response);
                    return Ok(response);
                }
                Err(status) => status,
            };

            self.has_lost_connection |= is_lost(&status);
            if closes_watch(&status) {
                return Err(status);
            }
            self.client.world.recorder.note(|| format!("a watch resumes after {status}"));
            self.stream = None;
            self.backoff_us = self.back_off(self.backoff_us).await;
        }
    }

    /// Returns what the current or a new stream yields. The outer error is that of a login.
    async fn receive(&mut self) -> Result<Result<pb::WatchResponse, Status>, Status> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => match open(self.channel().await?, self.key, self.next.0).await {
                Ok(opened) => self.stream.insert(opened),
                Err(status) => return Ok(Err(status)),
            },
        };
        Ok(next_response(stream).await)
    }

    /// Repeats the login, unless its error closes the watch.
    async fn channel(&mut self) -> Result<Channel, Status> {
        let mut backoff_us = BACKOFF_US_MIN;
        loop {
            match self.client.stream_channel(false).await {
                Err(status) if !login_closes_watch(&status) => {
                    backoff_us = self.back_off(backoff_us).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Sleeps for a little longer than `last_us`, and returns that time.
    async fn back_off(&mut self, last_us: u64) -> u64 {
        let pause_us = BACKOFF_US_MAX.min(last_us + last_us / 4);
        self.client.world.sleep_us(pause_us).await;
        pause_us
    }
}

/// Opens a stream with one watcher.
pub async fn open(
    channel: Channel,
    key: &'static str,
    start_revision: i64,
) -> Result<Streaming<pb::WatchResponse>, Status> {
    let create = pb::WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    Ok(WatchClient::new(channel).watch(requests).await?.into_inner())
}

/// Returns the next response of a stream that should never end.
pub async fn next_response<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    stream.message().await?.ok_or_else(|| Status::unknown("the stream has ended"))
}

fn closes_watch(status: &Status) -> bool {
    let is_transient = is_unavailable(status) || status.code() == Code::Internal;
    !is_transient || is(status, &ApiError::NoLeader)
}

/// The client turns an error that it knows into a type of its own, which has no gRPC code, and so does not
/// count as transient.
fn login_closes_watch(status: &Status) -> bool {
    closes_watch(status) || status.message().starts_with("etcdserver: ")
}

pub(super) fn self_check() {
    let timeout = Status::from(ApiError::Timeout);
    assert!(!closes_watch(&timeout) && login_closes_watch(&timeout));
    assert!(closes_watch(&ApiError::NoLeader.into()));
    assert!(!login_closes_watch(&Status::unavailable("an unknown text")));

    let header = Some(pb::ResponseHeader { revision: 9, ..Default::default() });
    let progress = pb::WatchResponse { header, ..Default::default() };
    let created = pb::WatchResponse { created: true, ..progress.clone() };
    let kv = Some(mvccpb::KeyValue { mod_revision: 6, ..Default::default() });
    let events = vec![mvccpb::Event { kv, ..Default::default() }];
    let event = pb::WatchResponse { events, ..progress.clone() };

    for (before, response, after) in [
        (0, &created, 9),
        (4, &created, 4),
        (4, &event, 7),
        (4, &progress, 10),
        (12, &progress, 10),
    ] {
        let mut next = NextRevision(before);
        next.advance(response);
        assert_eq!(next.0, after, "from revision {before} with {response:?}");
    }
}
