//! The core's state for one group and for one peer. The logic that uses this state is in `core` and
//! the modules that extend `Core`.

use super::action::Token;
use super::agreement::{Agreement, HashHistory};
use super::compactor::Compactor;
use super::fetch::Fetch;
use super::lessor::Lessor;
use super::moves::Mover;
use super::news::Leaderless;
use super::reads::Reads;
use crate::multiraft::folding::Evictable;
use crate::multiraft::turn::SoftState;
use crate::raft::{self, Role};
use crate::types::command::AlarmKind;
use crate::types::{ConfState, GroupId, LogIndex, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The core's state for one Raft group.
#[derive(Debug)]
pub(super) struct Group {
    pub soft: SoftState,
    /// When this member learned of the current leader.
    pub led_since_ms: u64,
    /// Remaining ticks during which quiesced followers may still take this former leader for their
    /// leader.
    pub deposed_ticks: u32,
    pub leaderless: Option<Leaderless>,
    pub conf: ConfState,
    /// The index that is applied on this member and visible to readers.
    pub applied: LogIndex,
    pub state_hash: (LogIndex, u64),
    /// State hashes at sampled log indexes, for comparing replicas.
    pub hash_history: HashHistory,
    /// The applied index of the last hashes sent to the leader, and when they were sent.
    pub hashes_sent: (LogIndex, u64),
    pub agreement: Agreement,
    pub alarms: Vec<(NodeId, AlarmKind)>,
    pub reads: Reads,
    pub lessor: Lessor,
    /// The newest revision; with `compacted`, the bounds of the history that `compactor` shortens.
    pub revision: i64,
    pub compacted: i64,
    pub compactor: Option<Compactor>,
    /// Set on a new leader: the index that it must apply before it starts the lease timers, because
    /// earlier entries may hold keepalives that previous leaders acknowledged.
    pub counts_from: Option<LogIndex>,
    /// Index of the last Raft snapshot that replaced the applied state.
    pub replaced: LogIndex,
    /// Sequence numbers of the requests that are waiting to be dispatched, oldest first.
    pub parked: VecDeque<u64>,
    /// Encoded proposals to pass to Raft at the end of the iteration.
    pub outgoing: Vec<bytes::Bytes>,
    pub fetch: Option<Fetch>,
    pub mover: Option<Box<Mover>>,
    /// Followers that are fetching a snapshot, with its index and a deadline. The Raft log after
    /// that index is retained for them.
    pub sending: BTreeMap<NodeId, (LogIndex, u64)>,
    pub transfers: Vec<(Token, NodeId, u64)>,
    /// Bytes that the keyspace uses in the store. `pending_bytes` is what pending proposals will
    /// add.
    pub used_bytes: u64,
    pub pending_bytes: u64,
    pub nospace_proposed_ms: Option<u64>,
    /// Whether NOSPACE was disarmed and the keyspace has not grown since.
    pub is_disarmed: bool,
    pub corrupt_proposed_ms: Option<u64>,
    /// Since when a NOSPACE alarm that this member is responsible for disarming has been obsolete.
    pub nospace_obsolete_since_ms: Option<u64>,
}

/// The compact form of a quiesced `Group` after eviction.
#[derive(Debug)]
pub(super) struct Evicted {
    soft: SoftState,
    led_since_ms: u64,
    voters: Arc<[NodeId]>,
    state_hash: (LogIndex, u64),
    revision: i64,
    compacted: i64,
    compactor: Option<Box<Compactor>>,
    counts_from: Option<LogIndex>,
    replaced: LogIndex,
    used_bytes: u64,
}

impl Evictable for Group {
    type Evicted = Evicted;
    fn load(group: GroupId, evicted: &Evicted) -> Group {
        let mut entry = Group {
            soft: evicted.soft,
            led_since_ms: evicted.led_since_ms,
            conf: ConfState::of_voters(evicted.voters.to_vec()),
            applied: evicted.state_hash.0,
            state_hash: evicted.state_hash,
            revision: evicted.revision,
            compacted: evicted.compacted,
            compactor: evicted.compactor.as_deref().cloned(),
            counts_from: evicted.counts_from,
            replaced: evicted.replaced,
            used_bytes: evicted.used_bytes,
            ..Group::new(group, &raft::Boot::default())
        };
        entry.follow_hash(Vec::new());
        if entry.leads() && entry.counts_from.is_none() {
            // An evicted group has no leases, so the time arguments do not matter.
            entry.lessor.promote(0, 0);
        }
        entry
    }
}

impl Group {
    /// Creates the state of a group with no leases, alarms or data yet.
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
            hash_history: HashHistory::default(),
            hashes_sent: (LogIndex::ZERO, 0),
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
            used_bytes: 0,
            pending_bytes: 0,
            nospace_proposed_ms: None,
            is_disarmed: false,
            corrupt_proposed_ms: None,
            nospace_obsolete_since_ms: None,
        }
    }

    /// Returns the evicted form of a quiesced group, or `None` if the group has state that this
    /// form cannot hold. Sampled hashes and the times of past reports are dropped.
    pub fn evict(&self, voters: &mut Arc<[NodeId]>) -> Option<Evicted> {
        let is_plain = self.conf.has_only_voters()
            && !self.has_pending_work()
            && self.lessor.is_empty()
            && self.alarms.is_empty()
            && self.mover.is_none()
            && self.sending.is_empty()
            && self.pending_bytes == 0;
        is_plain.then(|| Evicted {
            soft: self.soft,
            led_since_ms: self.led_since_ms,
            voters: self.conf.shared_voters(voters),
            state_hash: self.state_hash,
            revision: self.revision,
            compacted: self.compacted,
            compactor: self.compactor.clone().map(Box::new),
            counts_from: self.counts_from,
            replaced: self.replaced,
            used_bytes: self.used_bytes,
        })
    }

    /// Adds the `sampled` hashes and the current state hash to the hash history.
    pub fn follow_hash(&mut self, mut sampled: Vec<(LogIndex, u64)>) {
        sampled.push(self.state_hash);
        self.hash_history.extend(sampled);
    }

    /// Discards the hashes exchanged with other replicas, which may be stale.
    pub fn reset_hash_comparison(&mut self) {
        self.agreement = Agreement::default();
        self.hashes_sent = (LogIndex::ZERO, 0);
    }

    /// Returns whether the group has pending work that needs ticks to complete or time out.
    pub fn has_pending_work(&self) -> bool {
        !(self.reads.is_empty()
            && self.parked.is_empty()
            && self.outgoing.is_empty()
            && self.transfers.is_empty()
            && self.fetch.is_none())
    }

    /// Returns whether timed work can become due without any request: lease expiry, disarming an
    /// alarm or automatic compaction.
    pub fn has_timed_work(&self) -> bool {
        let has_history = |it: &Compactor| it.has_work(self.revision, self.compacted);
        self.leads() && !self.lessor.is_empty()
            || !self.alarms.is_empty()
            || self.compactor.as_ref().is_some_and(has_history)
    }

    /// Returns whether this member leads the group.
    pub fn leads(&self) -> bool {
        self.soft.role == Role::Leader
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    /// Whether the connection is up. `since_ms` is when that last changed.
    pub up: bool,
    pub since_ms: u64,
}
