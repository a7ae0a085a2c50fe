//! The requests that a watch stream sends to the hub, and the messages that it receives.

use crate::types::KeyRange;
use crate::types::reply::{Event, EventKind};
use std::sync::Arc;

/// Identifies one watch stream of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Kinds of events that a watcher does not want.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    pub no_put: bool,
    pub no_delete: bool,
}

impl Filters {
    pub(super) fn pass(self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}

/// etcd's WatchCreateRequest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CreateRequest {
    /// The keys to watch. An empty start key is treated as "\0".
    pub range: KeyRange,
    /// The first revision to send, which may be in the future. 0 means the next revision.
    pub start_revision: i64,
    pub filters: Filters,
    pub prev_kv: bool,
    pub progress_notify: bool,
    pub fragment: bool,
    /// The watcher's ID within its stream. 0 lets the hub assign one.
    pub watch_id: i64,
}

/// Why a watcher was not created. The client gets one response that is both created and canceled,
/// with watch ID −1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchRefusal {
    EmptyRange,
    DuplicateId,
    /// The start revision is negative. The client gets etcd's "required revision has been
    /// compacted" error.
    Compacted,
    /// The stream or the member has reached its limit of watchers or of watched key bytes.
    TooMany,
}

/// Selects the events of a revision that a watcher receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Picked {
    All,
    /// Only the events at these positions in the revision, in ascending order.
    Some(Box<[u32]>),
}

impl Picked {
    /// Picks the events whose keys are in `range`.
    pub(super) fn within(range: &KeyRange, events: &[Event]) -> Picked {
        if let [event] = events
            && range.contains(&event.kv.key)
        {
            return Picked::All;
        }
        let inside = (0..).zip(events).filter(|(_, event)| range.contains(&event.kv.key));
        Picked::of(inside.map(|(position, _)| position).collect(), events.len())
    }

    pub(super) fn of(positions: Vec<u32>, events: usize) -> Picked {
        if positions.len() == events { Picked::All } else { Picked::Some(positions.into()) }
    }
}

/// The events of one revision that one watcher receives. It only refers to the revision's events,
/// which all watchers share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRefs {
    pub revision: i64,
    pub events: Arc<[Event]>,
    pub picked: Picked,
}

impl EventRefs {
    pub(super) fn len(&self) -> usize {
        match &self.picked {
            Picked::All => self.events.len(),
            Picked::Some(picked) => picked.len(),
        }
    }
    pub fn iter(&self) -> impl Iterator<Item = &Event> + '_ {
        (0..self.len()).map(|at| match &self.picked {
            Picked::All => &self.events[at],
            Picked::Some(picked) => &self.events[picked[at] as usize],
        })
    }
}

/// An outgoing message on a watch stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchOut {
    /// A watcher was created. `revision` goes into the header, and a watcher without a start
    /// revision begins right after it.
    Created {
        watch_id: i64,
        revision: i64,
    },
    Refused {
        reason: WatchRefusal,
        revision: i64,
    },
    /// A watcher was canceled by the client, or because its next revision was compacted. In the
    /// latter case `revision` is 0.
    Canceled {
        watch_id: i64,
        compact_revision: Option<i64>,
        revision: i64,
    },
    /// Events for a watcher. The events may carry previous values even if this watcher did not ask
    /// for them, so send those only if `prev_kv` is set.
    Events {
        watch_id: i64,
        revision: i64,
        batches: Vec<EventRefs>,
        prev_kv: bool,
        fragment: bool,
    },
    /// A progress notification for one watcher or, if `watch_id` is −1, the answer to a progress
    /// request for the whole stream.
    Progress {
        watch_id: i64,
        revision: i64,
    },
}

impl WatchOut {
    /// Returns the number of events in the message.
    pub(super) fn events(&self) -> usize {
        match self {
            WatchOut::Events { batches, .. } => batches.iter().map(EventRefs::len).sum(),
            _ => 0,
        }
    }
}
