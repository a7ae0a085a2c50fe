//! Read-only access to a replica's state, for the host.

use super::{Replica, State};
use crate::types::{ConfState, HardState, LogIndex, NodeId, Term};
use crate::{Role, Status};

impl Replica {
    /// Returns true if this replica is the leader and the only voter.
    pub fn leads_alone(&self) -> bool {
        let conf = &self.common.conf;
        self.role() == Role::Leader && conf.voters == [self.common.id()] && !conf.is_joint()
    }

    /// Returns the replica's current state, including the followers' progress if it is the leader.
    pub fn status(&self) -> Status {
        let common = &self.common;
        let (transferee, progress) = match &self.state {
            State::Leader(leader) => (leader.transferee(), leader.status(common)),
            _ => (NodeId::NONE, Vec::new()),
        };
        Status {
            id: common.id(),
            term: common.term(),
            vote: common.vote(),
            role: self.state.role(),
            leader: common.leader,
            commit: common.commit(),
            applied: common.apply.applied(),
            start: common.log.start().0,
            last: common.log.last(),
            last_term: common.log.last_term(),
            persisted: common.log.persisted(),
            conf: common.conf.clone(),
            transferee,
            progress,
        }
    }

    /// Returns the ID of this replica's node.
    pub fn id(&self) -> NodeId {
        self.common.id()
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.common.term()
    }

    /// Returns the current role.
    pub fn role(&self) -> Role {
        self.state.role()
    }

    /// Returns the current leader, or `NodeId::NONE` if unknown.
    pub fn leader(&self) -> NodeId {
        self.common.leader
    }

    /// Returns the index of the first entry of this leader's term, or `None` if this replica is not
    /// the leader. Earlier entries were appended in earlier terms.
    pub fn leads_from(&self) -> Option<LogIndex> {
        match &self.state {
            State::Leader(leader) => Some(leader.first),
            _ => None,
        }
    }

    /// Returns true if this replica is a leader that is transferring leadership, and so rejects
    /// proposals.
    pub fn is_transferring_leadership(&self) -> bool {
        matches!(&self.state, State::Leader(leader) if !leader.transferee().is_none())
    }

    /// Returns the configuration, unless the log may hold a change to it that is not applied yet.
    pub fn settled_conf(&self) -> Option<&ConfState> {
        let is_changing = self.common.log.has_conf_change(self.applied(), self.last());
        if is_changing { None } else { Some(&self.common.conf) }
    }

    /// Returns the index of the last entry known to be committed.
    pub fn commit(&self) -> LogIndex {
        self.common.commit()
    }

    /// Returns the index of the last entry that the state machine has applied.
    pub fn applied(&self) -> LogIndex {
        self.common.apply.applied()
    }

    /// Returns the index of the last entry in the log.
    pub fn last(&self) -> LogIndex {
        self.common.log.last()
    }

    /// Returns the index up to which the log is durable. All later entries are in memory.
    pub fn persisted(&self) -> LogIndex {
        self.common.log.persisted()
    }

    /// Returns the index and term of the last trimmed entry.
    pub fn log_start(&self) -> (LogIndex, Term) {
        self.common.log.start()
    }

    /// Returns the term of the entry at `index`, which may be the last trimmed entry, or `None` if
    /// the index is outside the log.
    pub fn log_term(&self, index: LogIndex) -> Option<Term> {
        self.common.log.term(index)
    }

    /// Returns the ticks since this follower last heard from its leader, or `None` if no leader is
    /// known.
    pub fn leader_silent_ticks(&self) -> Option<u32> {
        if self.common.leader.is_none() { None } else { Some(self.common.election_elapsed) }
    }

    /// Returns how many of the next ticks would only advance timers. The host may put them off until the
    /// next other input.
    pub fn uneventful_ticks(&self) -> u32 {
        let common = &self.common;
        match &self.state {
            State::Leader(leader) => leader.uneventful_ticks(common),
            State::Follower(follower)
                if follower.forwarded.len() == 0 && !common.leader.is_none() =>
            {
                common.election_timeout.saturating_sub(common.election_elapsed).saturating_sub(1)
            }
            _ => 0,
        }
    }

    /// Returns true if the replica has no work in progress, so that the host may quiesce it (stop
    /// ticking it). A leader does not wait for members to catch up if `is_present` is false for
    /// them. The host must send `Input::Wake` before it resumes ticking.
    pub fn is_quiet(&self, is_present: impl Fn(NodeId) -> bool) -> bool {
        let common = &self.common;
        let is_idle = common.apply.is_idle()
            && common.apply.applied() == common.commit()
            && common.commit() == common.log.last()
            && common.installing.is_none()
            && !common.is_suspended
            && common.apply_limit.is_none()
            && common.log.first_damaged_after(LogIndex::ZERO).is_none()
            && common.leap_wait == 0;
        if !is_idle {
            return false;
        }

        match &self.state {
            State::Leader(leader) => leader.is_quiet(common, is_present),
            State::Follower(follower) => !common.leader.is_none() && follower.forwarded.len() == 0,
            State::PreCandidate(_) | State::Candidate(_) => false,
        }
    }

    /// Returns the current term, vote and commit index, which may not be durable yet.
    pub fn hard_state(&self) -> HardState {
        HardState {
            term: self.common.term(),
            vote: self.common.vote(),
            commit: self.common.commit(),
        }
    }
}
