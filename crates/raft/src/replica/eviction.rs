//! Converts an idle replica to a compact form and back, so that idle groups take little memory.

use super::{Replica, State};
use crate::common::Common;
use crate::follower::Follower;
use crate::leader::Leader;
use crate::types::{ConfState, HardState, LogIndex, NodeId, Term};
use crate::{Boot, Config};
use std::sync::Arc;

/// The state that is kept of an idle replica after it is evicted from memory. It does not include
/// the `Config`. A replica is evicted only if its whole log is committed and applied and, for a
/// leader, if every member has all entries.
#[derive(Debug)]
pub struct EvictedReplica {
    hard: HardState,
    start: (LogIndex, Term),
    terms: Box<[(LogIndex, Term)]>,
    voters: Arc<[NodeId]>,
    leader: NodeId,
    election_timeout: u32,
    /// Seed for the election timeouts that are drawn after the replica is loaded again.
    seed: u32,
    /// Set only for a leader: the index of the first entry of its term, and the number of its
    /// newest round of heartbeats for confirming reads.
    leader_state: (LogIndex, u64),
}

impl Replica {
    /// Drops the cached entries that are applied, and sent to all followers. The WAL still has them.
    pub fn evict_applied_entries(&mut self) {
        let mut through = self.common.apply.applied();
        if let State::Leader(leader) = &self.state {
            let active = leader.peers.values().filter(|peer| peer.active);
            through = active.map(|peer| peer.next.prev()).fold(through, Ord::min);
        }
        self.common.log.evict_through(through);
    }

    /// Returns the compact form that replaces this replica when it is evicted from memory, or
    /// `None` if the replica has state that this form cannot hold. After loading the replica again,
    /// the host must send `Input::Wake` before the first tick.
    ///
    /// `voters` lets evicted replicas share one voter list to save memory. If it equals this
    /// replica's voters, the result shares it. Otherwise it is replaced with this replica's list,
    /// for the next call.
    pub fn evict(&self, voters: &mut Arc<[NodeId]>) -> Option<EvictedReplica> {
        let common = &self.common;
        let is_plain = self.is_quiet(|_| true)
            && common.log.persisted() == common.log.last()
            && common.conf.has_only_voters()
            && !common.campaign_wanted
            && !common.is_older_copy
            && !common.is_contradicted;
        if !is_plain {
            return None;
        }

        let leader_state = match &self.state {
            State::Leader(leader) => leader.evicted_state()?,
            _ => Default::default(),
        };
        Some(EvictedReplica {
            hard: self.hard_state(),
            start: common.log.start(),
            terms: common.log.runs().collect(),
            voters: common.conf.shared_voters(voters),
            leader: common.leader,
            election_timeout: common.election_timeout,
            seed: common.config.seed as u32,
            leader_state,
        })
    }

    /// Rebuilds an evicted replica from its compact form. `config.seed` is ignored.
    pub fn load(config: Config, evicted: &EvictedReplica) -> Replica {
        let &EvictedReplica { hard, start, leader, election_timeout, seed, leader_state, .. } =
            evicted;

        // The whole log was committed and applied when the replica was evicted.
        let boot = Boot {
            hard,
            conf: ConfState::of_voters(evicted.voters.to_vec()),
            applied: hard.commit,
            start,
            last: hard.commit,
            terms: evicted.terms.to_vec(),
            tail: Vec::new(),
        };

        // Mix the term into the seed, so that a replica that is evicted repeatedly still draws
        // different timeouts in each term.
        let seed = hard.term.0 << 32 | u64::from(seed);
        let mut common = Common::new(Config { seed, ..config }, boot);
        common.leader = leader;
        common.election_timeout = election_timeout;

        let state = if leader == common.id() {
            State::Leader(Box::new(Leader::from_evicted_state(&common, leader_state)))
        } else {
            State::Follower(Follower::default())
        };
        Replica { reported_soft_state: (leader, state.role(), hard.term), common, state }
    }
}
