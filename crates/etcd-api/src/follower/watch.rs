//! A watch of all keys that delivers whole revisions.

use super::connection::Connection;
use super::source::{ALL_KEYS, Protocol, Source, canonical, etcd_release};
use crate::grpc::client::{self, held_open};
use crate::proto::etcdserverpb as etcd;
use crate::proto::mvccpb::Event;
use crate::proto::quorate as pb;
use bytes::Bytes;
use prost::Message;
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use tokio::sync::oneshot;
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};

/// Maximum size of a response, and of one revision. A snapshot replaces what is larger.
const BYTES_MAX: usize = 160 << 20;

/// etcd's `WatchResponse`. Its events stay encoded, because a decoded deletion is four times as large.
#[derive(Message)]
pub struct RawResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<etcd::ResponseHeader>,
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    #[prost(int64, tag = "5")]
    pub compact_revision: i64,
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
    #[prost(bool, tag = "7")]
    pub fragment: bool,
    #[prost(bytes = "bytes", repeated, tag = "11")]
    pub events: Vec<Bytes>,
}

/// The events of one revision.
#[derive(Default)]
pub struct Changes {
    pub revision: i64,
    /// The leases that the events attach keys to.
    pub leases: BTreeSet<i64>,
    /// The memory that the events take.
    pub bytes: usize,
    /// Set only for a destination that `keeps_origins`.
    pub origin: Option<pb::RevisionOrigin>,
    encoded: Vec<Bytes>,
}

impl Changes {
    /// Adds encoded events to the last of `revisions`, or to new ones.
    pub fn extend(revisions: &mut Vec<Changes>, events: Vec<Bytes>) -> Result<(), Status> {
        for encoded in events {
            let kv = Event::decode(encoded.clone()).ok().and_then(|event| canonical(event).kv);
            let kv = kv.ok_or_else(|| Status::internal("a watch event is not valid"))?;
            if revisions.last().is_none_or(|last| last.revision != kv.mod_revision) {
                revisions.push(Changes { revision: kv.mod_revision, ..Changes::default() });
            }
            let last = revisions.last_mut().expect("the event has a revision");
            last.leases.extend((kv.lease != 0).then_some(kv.lease));
            last.bytes += size_of::<Bytes>() + encoded.len();
            last.encoded.push(encoded);
        }
        Ok(())
    }

    pub fn count(&self) -> usize {
        self.encoded.len()
    }

    pub fn into_events(self) -> impl Iterator<Item = Event> + Send {
        let decode = |encoded| canonical(Event::decode(encoded).expect("`extend` has decoded it"));
        self.encoded.into_iter().map(decode)
    }

    pub fn into_response(self) -> RawResponse {
        RawResponse { events: self.encoded, ..RawResponse::default() }
    }
}

pub struct Watch {
    /// The stream and its connection, which is kept open even if the client reconnects to renew its
    /// token.
    stream: (Streaming<RawResponse>, Connection, oneshot::Sender<()>),
    received: Vec<Changes>,
    /// Whether the last revision in `received` may continue in the next response.
    is_partial: bool,
    is_compacted: bool,
    /// The source, if its compaction drops the deletions of the compact revision without ending a watch.
    lossy: Option<Source>,
    /// The first revision of a response that was read from the history, until it has been checked.
    unchecked: Option<i64>,
    start_revision: i64,
}

impl Source {
    /// Opens a stream of all revisions from `start_revision` on.
    pub async fn watch(&self, start_revision: i64) -> Result<Watch, Status> {
        let is_lossy = self.protocol == Protocol::Etcd
            && matches!(etcd_release(&self.status().await?.version), Some((4, ..34) | (5, ..16)));
        let open = |connection: Connection| async move {
            // This asks for no fragments, because etcd builds them in quadratic time.
            let create = etcd::WatchCreateRequest {
                key: ALL_KEYS,
                range_end: ALL_KEYS,
                start_revision,
                ..Default::default()
            };
            let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
            let (requests, is_open) = held_open(vec![etcd::WatchRequest { request_union }]);
            let grpc = &mut Grpc::new(connection.clone()).max_decoding_message_size(BYTES_MAX);
            let opened = if self.protocol == Protocol::Native {
                let pb::KeyspaceProbeRequest { name, cluster_id, .. } = self.request();
                let request = pb::KeyspaceFollowRequest { name, cluster_id, start_revision };
                let request = Request::new(tokio_stream::once(request));
                client::stream(grpc, "/quorate.Keyspaces/Follow", request)
            } else {
                client::stream(grpc, "/etcdserverpb.Watch/Watch", Request::new(requests))
            };
            let mut watch = Watch {
                stream: (opened.await?.into_inner(), connection, is_open),
                received: Vec::new(),
                is_partial: false,
                is_compacted: false,
                lossy: is_lossy.then(|| self.clone()),
                unchecked: Some(start_revision),
                start_revision,
            };
            watch.receive().await.map(|()| watch)
        };
        self.client.call(self.timeout, open).await
    }
}

impl Watch {
    /// Returns the next whole revisions, or `None` if they are compacted or too large. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Vec<Changes>>, Status> {
        loop {
            if let (Some(source), Some(revision)) = (&self.lossy, self.unchecked)
                && source.is_compact_revision(revision).await?
            {
                return Ok(None);
            }
            self.unchecked = None;
            let whole = self.received.len().saturating_sub(usize::from(self.is_partial));
            if whole > 0 {
                return Ok(Some(self.received.drain(..whole).collect()));
            } else if self.is_compacted {
                return Ok(None);
            }
            self.receive().await?;
        }
    }

    async fn receive(&mut self) -> Result<(), Status> {
        let (stream, ..) = &mut self.stream;
        let limits = ["message length too large", "message larger than max"];
        let response = match stream.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Err(Status::unavailable("the server closed the watch stream")),
            Err(status) if limits.iter().any(|text| status.message().contains(text)) => {
                self.is_compacted = true;
                return Ok(());
            }
            Err(status) => return Err(status),
        };
        if response.canceled && response.compact_revision == 0 {
            return Err(Status::unavailable(response.cancel_reason));
        }
        if !response.canceled {
            self.is_partial = response.fragment;
        }
        self.is_compacted = response.canceled;
        Changes::extend(&mut self.received, response.events)?;
        if let Some(first) = self.received.first() {
            let newest = response.header.unwrap_or_default().revision;
            let is_past = first.revision < newest || first.revision == self.start_revision;
            self.unchecked = is_past.then_some(first.revision);
            if self.is_partial && first.bytes > BYTES_MAX {
                probe("backup/large-revision-needs-base");
                self.is_compacted = true;
            }
        }
        Ok(())
    }
}
