//! The core's state for one Raft group.

use super::action::Token;
use super::hash_check::{HashHistory, PeerHashes};
use super::leaderless::Leaderless;
use super::reads::Reads;
use super::replica_moves::Mover;
use super::snapshot_fetch::Fetch;
use crate::StateMachine;
use crate::extension::{CoreHooks, EvictedGroupOf, GroupOf, ReaderOf};
use crate::multiraft::evicting_map::Evictable;
use crate::multiraft::output::SoftState;
use crate::types::{AlarmKind, ConfState, GroupId, LogIndex, NodeId, Term};
use quorate_raft::Role;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The core's state for one Raft group.
#[derive(Debug)]
pub struct Group<M: StateMachine> {
    /// The state that the state machine's extension (`CoreHooks`) keeps for this group.
    pub extension: GroupOf<M>,
    pub(super) soft: SoftState,
    /// When this member learned of the current leader.
    pub(super) led_since_ms: u64,
    /// When this member last became a candidate.
    pub(super) campaign_began_ms: u64,
    /// Counts down the ticks after this member has stopped leading. Until it reaches zero, node
    /// heartbeats report the leader as missing, to wake quiesced followers that still believe that
    /// this member leads.
    pub(super) deposed_ticks: u32,
    pub(super) leaderless: Option<Leaderless>,
    pub(super) conf: ConfState,
    /// The commit index at the time when `conf` took effect.
    pub(super) commit_at_reconfiguration: LogIndex,
    /// The index that is applied on this member and visible to readers.
    pub(super) applied: LogIndex,
    /// The term of that entry, or 0 before this process has applied one.
    pub(super) applied_term: Term,
    pub(super) state_hash: (LogIndex, u64),
    /// State hashes at sampled log indexes, for comparing replicas.
    pub(super) hash_history: HashHistory,
    /// This replica's applied index and the time when it last sent its state hashes to the leader.
    pub(super) hashes_sent: (LogIndex, u64),
    pub(super) peer_hashes: PeerHashes,
    pub(super) alarms: Vec<(NodeId, AlarmKind)>,
    pub(super) reads: Reads<ReaderOf<M>>,
    /// Index of the last Raft snapshot that replaced the applied state.
    pub(super) replaced: LogIndex,
    /// Sequence numbers of the requests that are waiting to be dispatched, oldest first.
    pub(super) parked: VecDeque<u64>,
    /// The request that the commands of this iteration join.
    pub(super) open_batch: Option<u64>,
    pub(super) fetch: Option<Box<Fetch>>,
    pub(super) mover: Option<Box<Mover>>,
    /// Followers that are fetching a snapshot or catching up after one, each with the snapshot's
    /// index and a deadline. Until the deadline, the entries that the follower needs are retained.
    pub(super) sending: BTreeMap<NodeId, (LogIndex, u64)>,
    pub(super) transfers: Vec<(Token, NodeId, u64)>,
    /// Bytes that the group's trees use in the store. `pending_bytes` estimates how many more the
    /// group's pending proposals will add.
    pub(crate) used_bytes: u64,
    pub(super) pending_bytes: u64,
    pub(super) nospace_proposed_ms: Option<u64>,
    /// Whether NOSPACE was disarmed and the group has not grown since.
    pub(super) is_disarmed: bool,
    pub(super) divergence_reported_ms: Option<u64>,
    /// Since when an active NOSPACE alarm has been obsolete, for example because space was freed.
    /// Set only if this member is responsible for disarming that alarm.
    pub(super) nospace_obsolete_since_ms: Option<u64>,
}

/// The compact form of a quiesced `Group` after eviction.
#[derive(Debug)]
pub struct EvictedGroup<M: StateMachine> {
    extension: EvictedGroupOf<M>,
    soft: SoftState,
    led_since_ms: u64,
    voters: Arc<[NodeId]>,
    state_hash: (LogIndex, u64),
    replaced: LogIndex,
    used_bytes: u64,
}

impl<M: StateMachine> Evictable for Group<M> {
    type Evicted = EvictedGroup<M>;
    fn load(group: GroupId, evicted: &EvictedGroup<M>) -> Group<M> {
        let mut entry = Group {
            extension: M::Extension::load_group(
                &evicted.extension,
                evicted.soft.role == Role::Leader,
            ),
            soft: evicted.soft,
            led_since_ms: evicted.led_since_ms,
            conf: ConfState::of_voters(evicted.voters.to_vec()),
            applied: evicted.state_hash.0,
            applied_term: evicted.soft.term,
            state_hash: evicted.state_hash,
            replaced: evicted.replaced,
            used_bytes: evicted.used_bytes,
            ..Group::new(group, &quorate_raft::Boot::default())
        };
        entry.follow_hash(Vec::new());

        entry
    }
}

impl<M: StateMachine> Group<M> {
    /// Creates the state of a group with no alarms or data yet.
    pub(super) fn new(group: GroupId, boot: &quorate_raft::Boot) -> Group<M> {
        let (leader, role, term) = (NodeId::NONE, Role::Follower, boot.hard.term);
        Group {
            extension: Default::default(),
            soft: SoftState { group, leader, role, term },
            led_since_ms: 0,
            campaign_began_ms: 0,
            deposed_ticks: 0,
            leaderless: None,
            conf: boot.conf.clone(),
            commit_at_reconfiguration: LogIndex::ZERO,
            applied: boot.applied,
            applied_term: Term::ZERO,
            state_hash: (boot.applied, 0),
            hash_history: HashHistory::default(),
            hashes_sent: (LogIndex::ZERO, 0),
            peer_hashes: PeerHashes::default(),
            alarms: Vec::new(),
            reads: Reads::default(),
            replaced: LogIndex::ZERO,
            parked: VecDeque::new(),
            open_batch: None,
            fetch: None,
            mover: None,
            sending: BTreeMap::new(),
            transfers: Vec::new(),
            used_bytes: 0,
            pending_bytes: 0,
            nospace_proposed_ms: None,
            is_disarmed: false,
            divergence_reported_ms: None,
            nospace_obsolete_since_ms: None,
        }
    }

    /// Returns the compact form in which a quiesced group is kept in memory. That form omits the
    /// sampled state hashes and the times of past reports, which are safe to lose. Returns `None`
    /// if the group has other state that the compact form cannot hold, such as alarms or pending
    /// work.
    pub(super) fn evict(&self, voters: &mut Arc<[NodeId]>) -> Option<EvictedGroup<M>> {
        let is_plain = self.conf.has_only_voters()
            && !self.has_pending_work()
            && self.alarms.is_empty()
            && self.mover.is_none()
            && self.sending.is_empty()
            && self.pending_bytes == 0;
        let extension = is_plain.then(|| M::Extension::evict_group(&self.extension))??;
        Some(EvictedGroup {
            extension,
            soft: self.soft,
            led_since_ms: self.led_since_ms,
            voters: self.conf.shared_voters(voters),
            state_hash: self.state_hash,
            replaced: self.replaced,
            used_bytes: self.used_bytes,
        })
    }

    /// Adds the `sampled` hashes and the current state hash to the hash history.
    pub(super) fn follow_hash(&mut self, sampled: Vec<(LogIndex, u64)>) {
        if self.state_hash.1 != crate::apply::UNKNOWN_HASH {
            self.hash_history.add(sampled, self.state_hash);
        }
    }

    /// Discards the hashes exchanged with other replicas, which may be stale.
    pub(super) fn reset_hash_comparison(&mut self) {
        self.peer_hashes = PeerHashes::default();
        self.hashes_sent = (LogIndex::ZERO, 0);
    }

    /// Returns whether the group has pending work that needs ticks to complete or time out.
    pub(super) fn has_pending_work(&self) -> bool {
        !(self.reads.is_empty()
            && self.parked.is_empty()
            && self.open_batch.is_none()
            && self.transfers.is_empty()
            && self.fetch.is_none())
    }

    /// Returns whether the group has work that can become due without any request: an alarm to
    /// disarm, or a timer of the state machine's extension.
    pub(super) fn has_timed_work(&self) -> bool {
        !self.alarms.is_empty() || M::Extension::has_timers(&self.extension, self.leads())
    }

    /// Returns the replicas whose hash this leader has found to differ.
    pub(crate) fn diverged(&self) -> &[NodeId] {
        if self.leads() { &self.peer_hashes.diverged } else { &[] }
    }

    /// Returns the group's leader and term, and this member's role.
    pub fn soft(&self) -> SoftState {
        self.soft
    }

    /// Returns the index that is applied on this member and visible to readers.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns the active alarms, each with the member that it is about.
    #[cfg(feature = "inside")]
    #[doc(hidden)]
    pub fn alarms(&self) -> &[(NodeId, AlarmKind)] {
        &self.alarms
    }

    /// Returns the number of readers that are waiting for a read index.
    pub fn waiting_reads(&self) -> usize {
        self.reads.len()
    }

    /// Returns whether this member leads the group.
    pub fn leads(&self) -> bool {
        self.soft.role == Role::Leader
    }
}
