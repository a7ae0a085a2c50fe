//! Reads the memory that a step is likely to use, to bring it into the CPU's cache.
//!
//! Each function follows one more level of pointers. A host calls one of them for several replicas
//! before it calls the next, so that their cache misses overlap. The results mean nothing: they only
//! keep the compiler from removing the reads.

use super::{Replica, State};
use crate::leader::Leader;

impl Replica {
    /// Reads fields from all parts of the replica itself.
    #[doc(hidden)]
    #[inline]
    pub fn touch_fields(&self) -> u64 {
        let (common, config) = (&self.common, &self.common.config);
        let lengths = common.conf.voters.len() ^ common.conf.voters_outgoing.len();
        let counts = lengths ^ config.bounds.apply_bytes_max ^ common.log.touch_fields();
        let ticks = config.election_ticks ^ common.election_elapsed;
        let ids = config.id.0 ^ common.leader.0 ^ self.reported_soft_state.0.0;
        let indexes = common.commit().0 ^ common.apply.applied().0;
        counts as u64 ^ u64::from(ticks) ^ ids ^ indexes ^ u64::from(common.installing.is_some())
    }

    /// Reads the ends of the log, and a leader's own state.
    #[doc(hidden)]
    #[inline]
    pub fn touch_log(&self) -> u64 {
        let of_leader = |leader: &Leader| {
            let voter = self.common.conf.voters.first().map_or(0, |id| id.0);
            leader.first.0 ^ leader.peers.len() as u64 ^ leader.reads.newest() ^ voter
        };
        self.common.log.touch_ends() ^ self.as_leader().map_or(0, of_leader)
    }

    /// Reads the followers' progress.
    #[doc(hidden)]
    #[inline]
    pub fn touch_followers(&self) -> u64 {
        let Some(leader) = self.as_leader() else { return 0 };
        leader.peers.values().fold(0, |sum, peer| {
            let flags = peer.active ^ peer.is_paused();
            sum ^ peer.matched.0 ^ peer.window.bytes as u64 ^ u64::from(flags)
        })
    }

    #[inline]
    fn as_leader(&self) -> Option<&Leader> {
        match &self.state {
            State::Leader(leader) => Some(leader),
            _ => None,
        }
    }
}
