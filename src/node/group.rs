//! What the core knows of one group, and of one peer.
//!
//! Only kept here: what becomes of it is decided in `core` and its neighbours.

use super::action::Token;
use super::agreement::{Agreement, Trail};
use super::compactor::Compactor;
use super::fetch::Fetch;
use super::lessor::Lessor;
use super::moves::Mover;
use super::news::Leaderless;
use super::reads::Reads;
use crate::multiraft::folding::Unfold;
use crate::multiraft::turn::SoftState;
use crate::raft::{self, Role};
use crate::types::command::AlarmKind;
use crate::types::{ConfState, GroupId, LogIndex, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// One group as the core sees it.
#[derive(Debug)]
pub(super) struct Group {
    pub soft: SoftState,
    /// When the leader of now became known.
    pub led_since_ms: u64,
    /// For so many ticks more, followers may rest that take this member for their leader.
    pub deposed_ticks: u32,
    pub leaderless: Option<Leaderless>,
    pub conf: ConfState,
    /// Applied here and visible to readers.
    pub applied: LogIndex,
    pub state_hash: (LogIndex, u64),
    /// The same as it grew, to be compared with the others'.
    pub trail: Trail,
    /// What of it the leader has been told last, and when.
    pub trail_told: (LogIndex, u64),
    pub agreement: Agreement,
    pub alarms: Vec<(NodeId, AlarmKind)>,
    pub reads: Reads,
    pub lessor: Lessor,
    /// Where the history ends and begins, and who shortens it, if anybody does.
    pub revision: i64,
    pub compacted: i64,
    pub compactor: Option<Compactor>,
    /// This member leads, and counts leases only once it has applied this: in front of it are
    /// keepalives that its predecessors have answered.
    pub counts_from: Option<LogIndex>,
    /// Up to where a fetched state has taken the place of what was applied.
    pub replaced: LogIndex,
    /// Requests that wait for a leader, oldest first.
    pub parked: VecDeque<u64>,
    /// Encoded proposals to step at the end of the turn.
    pub outgoing: Vec<bytes::Bytes>,
    pub fetch: Option<Fetch>,
    pub mover: Option<Box<Mover>>,
    /// Followers that fetch a state of this index: the log after it is kept for them.
    pub sending: BTreeMap<NodeId, (LogIndex, u64)>,
    pub transfers: Vec<(Token, NodeId, u64)>,
    /// What the keyspace takes of the store, and what proposals on their way will add.
    pub held_bytes: u64,
    pub promised_bytes: u64,
    pub nospace_told_ms: Option<u64>,
    /// Whether NOSPACE was disarmed and the keyspace has not grown since.
    pub is_disarmed: bool,
    pub corrupt_told_ms: Option<u64>,
    /// Since when a NOSPACE alarm that this member answers for is out of date.
    pub roomy_since_ms: Option<u64>,
}

/// All that there is to know of a group at rest.
#[derive(Debug)]
pub(super) struct Folded {
    soft: SoftState,
    led_since_ms: u64,
    voters: Arc<[NodeId]>,
    state_hash: (LogIndex, u64),
    revision: i64,
    compacted: i64,
    compactor: Option<Box<Compactor>>,
    counts_from: Option<LogIndex>,
    replaced: LogIndex,
    held_bytes: u64,
}

impl Unfold for Group {
    type Folded = Folded;
    fn unfold(group: GroupId, folded: &Folded) -> Group {
        let mut entry = Group {
            soft: folded.soft,
            led_since_ms: folded.led_since_ms,
            conf: ConfState::of_voters(folded.voters.to_vec()),
            applied: folded.state_hash.0,
            state_hash: folded.state_hash,
            revision: folded.revision,
            compacted: folded.compacted,
            compactor: folded.compactor.as_deref().cloned(),
            counts_from: folded.counts_from,
            replaced: folded.replaced,
            held_bytes: folded.held_bytes,
            ..Group::new(group, &raft::Boot::default())
        };
        entry.follow_hash(Vec::new());
        if entry.leads() && entry.counts_from.is_none() {
            // There is no lease to which a time would matter.
            entry.lessor.promote(0, 0);
        }
        entry
    }
}

impl Group {
    /// A group whose state machine has nothing to tell.
    pub fn new(group: GroupId, boot: &raft::Boot) -> Group {
        let (leader, role, term) = (NodeId::NONE, Role::Follower, boot.hard.term);
        Group {
            soft: SoftState { group, leader, role, term },
            led_since_ms: 0,
            deposed_ticks: 0,
            leaderless: None,
            conf: boot.conf.clone(),
            applied: boot.applied,
            state_hash: (boot.applied, 0),
            trail: Trail::default(),
            trail_told: (LogIndex::ZERO, 0),
            agreement: Agreement::default(),
            alarms: Vec::new(),
            reads: Reads::default(),
            lessor: Lessor::default(),
            revision: 0,
            compacted: -1,
            compactor: None,
            counts_from: None,
            replaced: LogIndex::ZERO,
            parked: VecDeque::new(),
            outgoing: Vec::new(),
            fetch: None,
            mover: None,
            sending: BTreeMap::new(),
            transfers: Vec::new(),
            held_bytes: 0,
            promised_bytes: 0,
            nospace_told_ms: None,
            is_disarmed: false,
            corrupt_told_ms: None,
            roomy_since_ms: None,
        }
    }

    /// Of one that rests; `None` while there is more to know. Older hashes, and when what was told, are forgotten.
    pub fn fold(&self, voters: &mut Arc<[NodeId]>) -> Option<Folded> {
        let is_plain = self.conf.has_only_voters()
            && !self.is_waited_for()
            && self.lessor.is_empty()
            && self.alarms.is_empty()
            && self.mover.is_none()
            && self.sending.is_empty()
            && self.promised_bytes == 0;
        is_plain.then(|| Folded {
            soft: self.soft,
            led_since_ms: self.led_since_ms,
            voters: self.conf.shared_voters(voters),
            state_hash: self.state_hash,
            revision: self.revision,
            compacted: self.compacted,
            compactor: self.compactor.clone().map(Box::new),
            counts_from: self.counts_from,
            replaced: self.replaced,
            held_bytes: self.held_bytes,
        })
    }

    /// The state has grown up to `applied`; `sampled` are hashes on the way.
    pub fn follow_hash(&mut self, mut sampled: Vec<(LogIndex, u64)>) {
        sampled.push(self.state_hash);
        self.trail.extend(sampled);
    }

    /// What replicas have told each other of their hashes may be old.
    pub fn forget_comparisons(&mut self) {
        self.agreement = Agreement::default();
        self.trail_told = (LogIndex::ZERO, 0);
    }

    /// Whether something waits here that ticks have to bring to an end.
    pub fn is_waited_for(&self) -> bool {
        !(self.reads.is_empty()
            && self.parked.is_empty()
            && self.outgoing.is_empty()
            && self.transfers.is_empty()
            && self.fetch.is_none())
    }

    /// Whether something may fall due although nobody asks for anything.
    pub fn is_timed(&self) -> bool {
        let has_history = |it: &Compactor| it.has_work(self.revision, self.compacted);
        self.leads() && !self.lessor.is_empty()
            || !self.alarms.is_empty()
            || self.compactor.as_ref().is_some_and(has_history)
    }

    pub fn leads(&self) -> bool {
        self.soft.role == Role::Leader
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    /// Since when the stream is up, or down.
    pub up: bool,
    pub since_ms: u64,
}
