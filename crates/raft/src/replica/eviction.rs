//! Converts an idle replica to a compact form and back, so that idle groups take little memory.

use super::{Replica, State};
use crate::common::Common;
use crate::follower::Follower;
use crate::leader::Leader;
use crate::types::{ConfState, HardState, LogIndex, NodeId, Term};
use crate::{Boot, Config};
use std::sync::Arc;

/// The compact form of an idle replica that is evicted from memory, without its `Config`. The whole
/// log is committed and applied, and if the replica is the leader, every member has all entries.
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
    /// For a leader, the index of its term's first entry and the number of its newest round of
    /// read-index heartbeats.
    leader_state: (LogIndex, u64),
}

impl Replica {
    /// Returns the compact form of this replica for eviction, or `None` if the replica has state
    /// that this form cannot hold. The host must send `Input::Wake` before the next tick.
    ///
    /// `voters` is the voter list of the previously evicted replica. If this replica has the same
    /// voters, the result shares that list to save memory. Otherwise `voters` is replaced with this
    /// replica's list.
    pub fn evict(&self, voters: &mut Arc<[NodeId]>) -> Option<EvictedReplica> {
        let common = &self.common;
        let is_plain = self.is_quiet(|_| true)
            && common.log.persisted() == common.log.last()
            && common.conf.has_only_voters()
            && !common.campaign_wanted
            && !common.is_older_copy;
        let leader_state = match &self.state {
            _ if !is_plain => return None,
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
        let (conf, terms) = (ConfState::of_voters(evicted.voters.to_vec()), evicted.terms.to_vec());
        let (applied, last) = (hard.commit, hard.commit);
        let boot = Boot { hard, conf, applied, start, last, terms, tail: Vec::new() };
        // Mix the term into the seed, so that a replica that is evicted repeatedly still draws
        // different timeouts in each term.
        let mut common =
            Common::new(Config { seed: hard.term.0 << 32 | u64::from(seed), ..config }, boot);
        (common.leader, common.election_timeout) = (leader, election_timeout);
        let state = match leader == common.id() {
            true => State::Leader(Box::new(Leader::from_evicted_state(&common, leader_state))),
            false => State::Follower(Follower::default()),
        };
        Replica { reported_soft_state: (leader, state.role(), hard.term), common, state }
    }
}
