//! Continues an `Observe` stream at another member while this one cannot serve it.
//!
//! Wherever the stream continues, it begins with the current leader. Its client can therefore miss a
//! proclamation, as it can after a compaction, but gets none twice.

use super::Observer;
use crate::api::errors;
use crate::api::routing::detour::Detour;
use bytes::Bytes;
use quorate_engine::io::{biased_select, until};
use quorate_etcd_api::proto::v3electionpb as pb;
use quorate_etcd_api::proto::v3electionpb::election_client::ElectionClient;
use quorate_kv::types::NodeId;
use tonic::{Code, Status, Streaming};

pub(super) struct MovableObserver {
    local: Observer,
    name: Bytes,
    /// `None` if the stream stays here.
    detour: Option<Detour>,
    remote: Option<(NodeId, Streaming<pb::LeaderResponse>)>,
    /// The revision of the latest value that the client has got.
    sent_revision: Option<i64>,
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
            sent_revision: None,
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
                    self.detour.as_ref().expect("the stream has moved").pause().await;
                    continue;
                }
                // An open stream outlasts a loss of the quorum, even if it has to read its leader again.
                Err(status) if self.sent_revision.is_some() && errors::is_timeout(&status) => {
                    continue;
                }
                Err(status) => return Err(status),
            };

            let revision = response.kv.as_ref().map(|kv| kv.mod_revision);
            let is_repeated = std::mem::replace(&mut self.sent_revision, revision) == revision;
            if !(std::mem::take(&mut self.has_just_moved) && is_repeated) {
                return Ok(response);
            }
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
            self.remote = None;
            self.has_just_moved = true;
            return Ok(None);
        }
        received
    }

    async fn move_to(&mut self, host: NodeId) {
        let detour = self.detour.as_ref().expect("it has named the host");
        let login = self.local.recipe.caller.as_ref();
        let mut client = ElectionClient::new(detour.channel(host, login));

        let node = detour.node();
        let opening = client.observe(pb::LeaderRequest { name: self.name.clone() });
        let opened = biased_select! {
            opened = until(&**node.clock(), node.now() + node.request_timeout(), opening) => opened,
            () = detour.until_failed(host) => None,
        };
        if let Some(Ok(response)) = opened {
            self.remote = Some((host, response.into_inner()));
            self.local.range_watch = None;
            self.has_just_moved = true;
        }
    }
}
