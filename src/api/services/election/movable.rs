//! Continues an `Observe` stream at another member while this one cannot serve it.
//!
//! The stream resumes after the latest value that its client has got. A member that has compacted a
//! later change of that key begins with the current leader instead. If that skips a proclamation, the
//! stream first waits for its own member, as a watch does.

use super::Observer;
use crate::api::errors;
use crate::api::routing::detour::Detour;
use crate::api::services::watch::relay::has_waited_out_compaction;
use bytes::Bytes;
use quorate_engine::io::{Mono, biased_select, until};
use quorate_etcd_api::proto::mvccpb::KeyValue;
use quorate_etcd_api::proto::v3electionpb as pb;
use quorate_etcd_api::proto::v3electionpb::election_client::ElectionClient;
use quorate_kv::types::NodeId;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Status, Streaming};

/// The revision and the key of the latest value that the client has got.
const POSITION: &str = "quorate-observed-bin";

pub(super) fn read_position(metadata: &MetadataMap) -> Option<(Bytes, i64)> {
    let position = metadata.get_bin(POSITION)?.to_bytes().ok()?;
    let (revision, key) = position.split_first_chunk()?;
    Some((position.slice_ref(key), i64::from_be_bytes(*revision)))
}

pub(super) struct MovableObserver {
    local: Observer,
    name: Bytes,
    /// `None` if the stream stays here.
    detour: Option<Detour>,
    remote: Option<(NodeId, Streaming<pb::LeaderResponse>)>,
    /// The latest value that the client has got.
    sent: Option<KeyValue>,
    /// Whether that has come from `remote`. Until then, `local` keeps its place.
    is_local_outdated: bool,
    /// Since when the other member has been unable to resume the stream.
    gap_since: Option<Mono>,
    /// Whether nothing has been received since the stream last moved.
    has_just_moved: bool,
}

impl MovableObserver {
    pub fn new(local: Observer, name: Bytes, detour: Option<Detour>) -> MovableObserver {
        MovableObserver {
            local,
            name,
            detour,
            remote: None,
            sent: None,
            is_local_outdated: false,
            gap_since: None,
            has_just_moved: false,
        }
    }

    pub async fn next(&mut self) -> Result<pb::LeaderResponse, Status> {
        loop {
            let response = match self.receive().await {
                Ok(Some(response)) => response,
                Ok(None) => continue,
                // A stream that had stayed would need no quorum to go on waiting.
                Err(status) if self.has_just_moved && self.is_passing(&status) => {
                    self.recover().await;
                    continue;
                }
                // An open stream outlasts a loss of the quorum, even if it has to read its leader again.
                Err(status) if self.sent.is_some() && errors::is_timeout(&status) => {
                    self.recover().await;
                    continue;
                }
                Err(status) => return Err(status),
            };

            let is_first = std::mem::take(&mut self.has_just_moved);
            if is_first && (response.kv == self.sent || self.returns_because_of_gap(&response)) {
                continue;
            }

            if self.remote.is_some() {
                self.local.range_watch = None;
                self.is_local_outdated = true;
            }
            self.sent = response.kv.clone();
            self.gap_since = None;
            return Ok(response);
        }
    }

    /// Pauses after a read that has failed here, and then moves if that helps. A member with a full disk fails its
    /// reads at once, so the stream would otherwise spin, and never wait long enough to move.
    async fn recover(&mut self) {
        let node = &self.local.recipe.node;
        node.sleep_until(node.now() + node.election_timeout() / 2).await;

        if let Some(host) = self.detour.as_ref().and_then(Detour::substitute) {
            self.move_to(host).await;
        }
    }

    /// Returns to this member if another's first `response` skips a proclamation, unless that has gone on
    /// for too long.
    fn returns_because_of_gap(&mut self, response: &pb::LeaderResponse) -> bool {
        let (Some(detour), Some(_)) = (&self.detour, &self.remote) else { return false };
        let (Some(sent), Some(next)) = (&self.sent, &response.kv) else { return false };
        if next.create_revision != sent.create_revision || next.version <= sent.version + 1 {
            return false;
        }

        let since = *self.gap_since.get_or_insert(detour.node().now());
        let must_wait = !has_waited_out_compaction(detour, since);
        if must_wait {
            self.come_back();
        }
        must_wait
    }

    fn come_back(&mut self) {
        self.remote = None;
        self.has_just_moved = true;
        if std::mem::take(&mut self.is_local_outdated)
            && let Some(sent) = &self.sent
        {
            self.local.resume_after(sent.key.clone(), sent.mod_revision);
        }
    }

    fn is_passing(&self, status: &Status) -> bool {
        status.code() == Code::Unavailable && !self.local.recipe.node.is_closed()
    }

    /// Returns the next response, or `None` after a move or an attempt at one.
    async fn receive(&mut self) -> Result<Option<pb::LeaderResponse>, Status> {
        let Some(detour) = &self.detour else { return self.local.next().await.map(Some) };

        let Some((host, remote)) = &mut self.remote else {
            let host = biased_select! {
                response = self.local.next() => return response.map(Some),
                host = detour.until_needed() => host,
            };
            self.move_to(host).await;
            return Ok(None);
        };

        let is_over = async {
            while detour.substitute().is_some() && detour.node().is_served_by(detour.group(), *host)
            {
                detour.pause().await;
            }
        };
        let received = biased_select! {
            received = remote.message() => received,
            () = is_over => Ok(None),
        };

        if !matches!(received, Ok(Some(_))) {
            // This member finds out by itself whether the stream must end.
            self.come_back();
            return Ok(None);
        }
        received
    }

    async fn move_to(&mut self, host: NodeId) {
        let detour = self.detour.as_ref().expect("it has named the host");
        let voucher = self.local.recipe.caller.as_ref().and_then(|login| login.voucher());
        let mut client = ElectionClient::new(detour.channel(host, voucher));

        let mut request = Request::new(pb::LeaderRequest { name: self.name.clone() });
        if let Some(sent) = &self.sent {
            let position = [&sent.mod_revision.to_be_bytes()[..], &sent.key].concat();
            request.metadata_mut().insert_bin(POSITION, MetadataValue::from_bytes(&position));
        }

        let node = detour.node();
        let opening = client.observe(request);
        let opened = biased_select! {
            opened = until(&**node.clock(), node.now() + node.request_timeout(), opening) => opened,
            () = detour.until_failed(host) => None,
        };
        if let Some(Ok(response)) = opened {
            self.remote = Some((host, response.into_inner()));
            self.has_just_moved = true;
        }
    }
}
