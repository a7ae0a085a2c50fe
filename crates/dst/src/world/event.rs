//! The events of the simulation.

use super::live_member::Work;
use crate::faults::{Act, Fault};
use crate::world::Application;
use crate::world::client::CallId;
use quorate_engine::core::action::Action;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::{GroupId, Incarnation, NodeId};
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

/// Identifies one process of a member. Each start gets a new number.
pub type Process = u64;

/// The sender, receiver and metadata of a peer message in flight. Each duplicate has its own.
#[derive(Clone, Copy, Debug)]
pub struct Envelope {
    pub from: usize,
    pub to: usize,
    pub receiver: Process,
    pub copy: Option<Fault>,
    /// The message's ID in the trace.
    pub trace_id: u64,
    /// The connection on which the frame was sent.
    pub stream: u64,
    /// The sender's incarnation (data directory ID), and whether its disk had been wiped.
    pub sender: (Incarnation, bool),
    /// The process that sent the frame.
    pub sent_by: Process,
}

pub enum Event<A: Application> {
    Tick {
        m: usize,
        p: Process,
    },
    Arrive {
        envelope: Envelope,
        what: Rc<NodeMessage>,
    },
    /// One of the member's workers runs its next step.
    Work {
        m: usize,
        p: Process,
        work: Work,
    },
    /// A delayed action reaches the member's core.
    Tell {
        m: usize,
        p: Process,
        action: Box<Action<A::Machine>>,
    },
    /// Peers have rejected the member's incarnation (data directory ID), so it stops.
    Refused {
        m: usize,
        p: Process,
    },
    /// A snapshot chunk is sent.
    Bulk {
        m: usize,
        p: Process,
        to: NodeId,
        message: Box<NodeMessage>,
    },
    /// A client begins its next call.
    Ask {
        c: usize,
    },
    /// A call reaches its member.
    Request {
        m: usize,
        p: Process,
        call: CallId,
        group: GroupId,
        what: Arc<A::Call>,
    },

    Reply {
        c: usize,
        call: CallId,
        answer: Box<A::Answer>,
    },
    GiveUp {
        c: usize,
        call: CallId,
    },
    Nemesis,
    /// A step that an earlier fault action scheduled is due.
    Act {
        act: Act,
    },
    /// A paused process or a stalled core resumes.
    Wake {
        m: usize,
    },
    Restart {
        m: usize,
    },
    /// The operator takes the next step of a rolling upgrade. If `refused` names a member, this
    /// step upgrades that member, because its peers have refused it for running too old a release.
    Upgrade {
        refused: Option<usize>,
    },
    EndOfPhase,
    /// An event of the application, which may belong to one process of a member.
    Application {
        of: Option<(usize, Process)>,
        event: A::Event,
    },
}

/// The number of `Event::Nemesis` in the trace.
pub(super) const NEMESIS_CODE: u64 = 8;

impl<A: Application> Event<A> {
    /// Returns the sort key for events that have the same time. Fault actions come first, so that a
    /// replay runs such events in the same order as the original run.
    pub(super) fn rank(&self) -> u8 {
        u8::from(!matches!(self, Event::Nemesis))
    }

    /// Returns the number that identifies this kind of event in the trace. If the event belongs to
    /// one process, also returns that member and process. The event is dropped if that process has
    /// ended.
    pub(super) fn code_and_process(&self) -> (u64, Option<(usize, Process)>) {
        match self {
            Event::Tick { m, p } => (1, Some((*m, *p))),
            Event::Arrive { .. } => (2, None),
            Event::Work { m, p, work } => (16 + *work as u64, Some((*m, *p))),
            Event::Tell { m, p, .. } => (3, Some((*m, *p))),
            Event::Ask { .. } => (4, None),
            Event::Refused { m, p } => (12, Some((*m, *p))),
            Event::Bulk { m, p, .. } => (11, Some((*m, *p))),
            Event::Request { m, p, .. } => (5, Some((*m, *p))),

            Event::Reply { .. } => (6, None),
            Event::GiveUp { .. } => (7, None),
            Event::Nemesis => (NEMESIS_CODE, None),
            Event::Restart { .. } => (9, None),
            Event::EndOfPhase => (10, None),
            Event::Act { .. } => (13, None),
            Event::Wake { .. } => (14, None),
            Event::Application { of, .. } => (if of.is_some() { 32 } else { 15 }, *of),
            Event::Upgrade { .. } => (33, None),
        }
    }

    /// Returns the member whose process handles the event, if any.
    pub(super) fn member(&self) -> Option<usize> {
        match self {
            Event::Arrive { envelope, .. } => Some(envelope.to),
            other => other.code_and_process().1.map(|(m, _)| m),
        }
    }

    /// Returns whether the member's core handles this event. Such an event has to wait while a
    /// stalled WAL sync blocks the core.
    pub(super) fn needs_core(&self) -> bool {
        match self {
            Event::Tick { .. }
            | Event::Tell { .. }
            | Event::Request { .. }
            | Event::Refused { .. }
            | Event::Arrive { .. } => true,
            Event::Work { work, .. } => matches!(work, Work::Log | Work::Turn),
            _ => false,
        }
    }
}
