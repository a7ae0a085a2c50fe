//! What a relay and the member that feeds it add to etcd's watch protocol.
//!
//! The feed's first requests re-create the relay's watchers. They are checked before the stream is
//! accepted, and get no response. Later, the feed says from time to time how far all watchers have got, so
//! that a quiet one does not resume from a revision that has been compacted.

use crate::api::routing::forwarding::{Hop, RESUME};
use http::{Extensions, HeaderMap, HeaderValue};
use quorate_etcd_api::encoding::WatchFrame;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_kv::types::GroupId;

/// Marks a watch stream as a relay's feed.
#[derive(Clone, Copy)]
pub(super) struct Resume {
    /// The keyspace's name may have come to mean another group.
    pub group: GroupId,
    /// The number of watchers to re-create.
    pub watchers: usize,
    /// Whether a watcher whose next revision is compacted is cancelled. Otherwise the stream is refused.
    pub accepts_gap: bool,
}

impl Resume {
    pub fn write(self, headers: &mut HeaderMap) {
        let text = format!("{} {} {}", self.group.0, self.watchers, self.accepts_gap);
        headers.insert(RESUME, HeaderValue::try_from(text).expect("it is ASCII"));
    }

    pub fn read(headers: &HeaderMap, extensions: &Extensions) -> Option<Resume> {
        extensions.get::<Hop>().filter(|hop| **hop == Hop::Detour)?;

        let mut words = headers.get(RESUME)?.to_str().ok()?.split(' ');
        Some(Resume {
            group: GroupId(words.next()?.parse().ok()?),
            watchers: words.next()?.parse().ok()?,
            accepts_gap: words.next()?.parse().ok()?,
        })
    }
}

/// Returns the response which says that all events up to the revision in `header` have been sent. No other
/// response is a fragment without events.
pub(super) fn position(header: pb::ResponseHeader) -> WatchFrame {
    WatchFrame { header: Some(header), fragment: true, ..WatchFrame::default() }
}

pub(super) fn is_position(response: &pb::WatchResponse) -> bool {
    response.fragment && response.events.is_empty()
}
