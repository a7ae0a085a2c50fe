//! All that the core keeps for one Raft group, and its compact form while the group is idle.

use super::disk_space::NospaceAlarm;
use super::group_state::GroupState;
use super::hash_check::HashCheck;
use super::proposals::GroupQueue;
use super::reads::Reads;
use crate::StateMachine;
use crate::extension::{CoreHooks, EvictedGroupOf, GroupOf, ReaderOf};
use crate::multiraft::evicting_map::Evictable;
use crate::multiraft::output::SoftState;
use crate::types::{ConfState, GroupId, LogIndex, NodeId};
use quorate_raft::Role;
use std::sync::Arc;

/// The core's state for one Raft group.
#[derive(Debug)]
pub struct Group<M: StateMachine> {
    /// The state that the state machine's extension (`CoreHooks`) keeps for this group.
    pub extension: GroupOf<M>,
    pub(super) state: GroupState,

    // What the parts keep for every group. They keep rarer state themselves.
    pub(super) queue: GroupQueue,
    pub(super) reads: Reads<ReaderOf<M>>,
    pub(super) hashes: HashCheck,
    pub(super) nospace: NospaceAlarm,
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
    is_nospace_disarmed: bool,
}

impl<M: StateMachine> Evictable for Group<M> {
    type Evicted = EvictedGroup<M>;

    fn load(group: GroupId, evicted: &EvictedGroup<M>) -> Group<M> {
        let (applied, state_hash) = evicted.state_hash;
        let state = GroupState {
            soft: evicted.soft,
            led_since_ms: evicted.led_since_ms,
            conf: ConfState::of_voters(evicted.voters.to_vec()),
            applied,
            applied_term: evicted.soft.term,
            replaced: evicted.replaced,
            used_bytes: evicted.used_bytes,
            ..GroupState::new(group, &quorate_raft::Boot::default())
        };
        let is_leader = evicted.soft.role == Role::Leader;

        let mut entry = Group::new(state);
        entry.extension = M::Extension::load_group(&evicted.extension, is_leader);
        entry.nospace.is_disarmed = evicted.is_nospace_disarmed;
        entry.hashes.on_applied(applied, state_hash, Vec::new());
        entry
    }
}

impl<M: StateMachine> Group<M> {
    pub(super) fn new(state: GroupState) -> Group<M> {
        Group {
            extension: Default::default(),
            queue: GroupQueue::default(),
            reads: Reads::default(),
            hashes: HashCheck::new(state.applied),
            nospace: NospaceAlarm::default(),
            state,
        }
    }

    /// Returns the compact form in which a quiesced group is kept in memory. That form omits the
    /// sampled state hashes and the times of past reports, which are safe to lose. Returns `None`
    /// if the group has other state that the compact form cannot hold, such as alarms or pending
    /// work.
    pub(super) fn evict(&self, voters: &mut Arc<[NodeId]>) -> Option<EvictedGroup<M>> {
        let state = &self.state;
        let is_plain = state.conf.has_only_voters()
            && state.alarms.is_empty()
            && !self.has_waiting_requests()
            && self.queue.pending_bytes() == 0;
        if !is_plain {
            return None;
        }

        Some(EvictedGroup {
            extension: M::Extension::evict_group(&self.extension)?,
            soft: state.soft,
            led_since_ms: state.led_since_ms,
            voters: state.conf.shared_voters(voters),
            state_hash: self.hashes.current(),
            replaced: state.replaced,
            used_bytes: state.used_bytes,
            is_nospace_disarmed: self.nospace.is_disarmed,
        })
    }

    /// Returns whether reads or proposals wait that need ticks to complete or time out.
    pub(super) fn has_waiting_requests(&self) -> bool {
        !self.reads.is_empty() || !self.queue.is_empty()
    }

    /// Returns whether the group has work that can become due without any request: an alarm to
    /// disarm, or a timer of the state machine's extension.
    pub(super) fn has_timed_work(&self) -> bool {
        !self.state.alarms.is_empty() || M::Extension::has_timers(&self.extension, self.leads())
    }

    /// Returns the replicas whose hash this leader has found to differ.
    pub(crate) fn diverged(&self) -> &[NodeId] {
        self.hashes.diverged(&self.state)
    }

    /// Returns the bytes that the group's trees use in the store.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.state.used_bytes
    }

    /// Returns the group's leader and term, and this member's role.
    pub fn soft(&self) -> SoftState {
        self.state.soft
    }

    /// Returns the index that is applied on this member and visible to readers.
    pub fn applied(&self) -> LogIndex {
        self.state.applied
    }

    /// Returns the active alarms, each with the member that it is about.
    #[cfg(feature = "inside")]
    pub fn alarms(&self) -> &[(NodeId, crate::types::AlarmKind)] {
        &self.state.alarms
    }

    /// Returns the number of readers that are waiting for a read index.
    pub fn waiting_reads(&self) -> usize {
        self.reads.len()
    }

    /// Returns whether this member leads the group.
    pub fn leads(&self) -> bool {
        self.state.leads()
    }
}
