//! The beginning and the end of a stream's time at this member: taking over a relay's watchers, and
//! handing its own to a relay or back to their client.

use super::relay::{Relay, Watchers, has_waited_out_compaction};
use super::resume::{Resume, position};
use super::{Session, create_from_proto, permission_range};
use crate::api::routing::detour::Detour;
use crate::api::services::access::MayLag;
use crate::api::services::common::header;
use crate::member::watches::WatchOutput;
use futures_util::StreamExt as _;
use quorate_engine::io::Mono;
use quorate_etcd_api::encoding::WatchFrame;
use quorate_etcd_api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate_kv::mvcc::watch::WatchOut;
use quorate_kv::types::ApiError;
use tonic::Status;

/// Who gets a stream's responses.
pub(super) enum Receiver {
    /// A client whose stream stays here.
    Client,
    /// A client whose stream can move, and since when it should have.
    MovableClient(Box<Detour>, Option<Mono>),
    /// A relay, with the revision that it was last told of, unless it has got events since.
    Relay(Option<i64>),
}

pub(super) enum Review {
    /// The stream still has messages to send, so the review is repeated after them.
    Postponed,
    Stays,
    Moves(Box<Relay>),
    Ends(Status),
}

impl Session {
    /// Re-creates a relay's watchers, and fails unless each can go on here.
    pub(super) async fn resume(&mut self, resume: Resume) -> Result<(), Status> {
        if resume.group != self.node.group() {
            return Err(ApiError::KeyspaceNotFound.into());
        }

        for _ in 0..resume.watchers {
            let request = self.requests.next().await.transpose()?.and_then(|it| it.request_union);
            let Some(RequestUnion::CreateRequest(create)) = request else {
                return Err(Status::invalid_argument("quorate: a resumed watcher is missing"));
            };

            let create = create_from_proto(create);
            let range = permission_range(&create.range);
            self.check_new_watcher(&range).await?;
            let compacted = self.node.local_view(MayLag).compact_revision();
            if create.start_revision < compacted && !resume.accepts_gap {
                return Err(ApiError::Compacted.into());
            }

            self.rights.add(range);
            self.hub.resume(create);
            self.time_slice.yield_if_over(&self.node).await;
        }

        self.unconfirmed = resume.watchers;
        Ok(())
    }

    /// Removes the confirmations of resumed watchers from `out`, which was just taken from the hub.
    pub(super) fn prepare_for_relay(&mut self, out: &mut WatchOutput) {
        let Receiver::Relay(reported) = &mut self.receiver else { return };
        *reported = None;

        let WatchOutput::Messages(messages) = out else { return };
        messages.retain(|message| {
            let is_refusal = matches!(message, WatchOut::Refused { .. });
            let is_answer = is_refusal || matches!(message, WatchOut::Created { .. });
            if !is_answer || self.unconfirmed == 0 {
                return true;
            }

            self.unconfirmed -= 1;
            if is_refusal {
                self.end = Some(Status::unavailable("quorate: too many watchers on this member"));
            }
            false
        });
    }

    /// Decides whether the stream stays here. Everything that was taken from the hub must have been sent.
    pub(super) async fn review(&mut self) -> Review {
        let (detour, due_since) = match &mut self.receiver {
            Receiver::Client => return Review::Stays,
            Receiver::Relay(_) => return self.report_position(),
            Receiver::MovableClient(detour, due_since) => (detour, due_since),
        };

        let (substitute, reason_to_leave) = (detour.substitute(), detour.reason_to_leave());
        *due_since = substitute.map(|_| due_since.unwrap_or(self.node.now()));
        if substitute.is_none() && reason_to_leave.is_none() {
            return Review::Stays;
        }

        let Some(stream) = self.hub.state() else { return Review::Postponed };
        let header = header(&self.node, stream.revision);
        let watchers = Watchers::of(stream, header);
        if let Some(status) = reason_to_leave {
            self.responses.extend(watchers.notifications().map(|it| WatchFrame {
                header: it.header,
                watch_id: it.watch_id,
                ..WatchFrame::default()
            }));
            return Review::Ends(status);
        }

        let Some((host, since)) = substitute.zip(*due_since) else { return Review::Stays };
        let accepts_gap = has_waited_out_compaction(detour, since);
        let mut relay = Box::new(Relay::new(*detour.clone(), self.rights.login(), watchers));
        match relay.move_to(host, accepts_gap).await {
            Ok(()) => Review::Moves(relay),
            Err(_) => Review::Stays,
        }
    }

    fn report_position(&mut self) -> Review {
        let Some(revision) = self.hub.position() else { return Review::Postponed };

        let before = std::mem::replace(&mut self.receiver, Receiver::Relay(Some(revision)));
        if !matches!(before, Receiver::Relay(Some(reported)) if reported == revision) {
            self.responses.push_back(position(header(&self.node, revision)));
        }
        Review::Stays
    }
}
