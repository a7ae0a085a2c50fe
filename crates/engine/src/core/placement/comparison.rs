//! Keeps a move from dropping a right replica, or from copying a wrong one until that is the majority.
//!
//! The replicas may have diverged just before the move, so only comparisons since its beginning count.

use crate::core::group_state::{GroupState, Standing};
use crate::types::placement::{Members, Placement};
use crate::types::{LogIndex, NodeId};

#[derive(Debug, Default)]
pub(super) struct Comparison {
    since: Option<LogIndex>,
    /// The replicas that have matched the leader's. Two hashes are comparable only now and then.
    matched: Members,
    /// The replicas that must not count toward the new voters' majority.
    pub doubted: Members,
    /// Whether the leader's state may be a wrong one.
    pub holds_move: bool,
}

impl Comparison {
    pub fn update(
        &mut self,
        group: &GroupState,
        placement: &Placement,
        standing: impl Fn(NodeId, LogIndex) -> Standing,
    ) {
        let since = *self.since.get_or_insert(group.applied);
        let voters = &group.conf.voters;
        let mut with_state = 0;
        let mut differing = 0;
        self.doubted.clear();

        for member in group.conf.members() {
            let standing = standing(member, since);
            match standing {
                Standing::Matches => _ = self.matched.insert(member),
                Standing::Differs | Standing::Empty => _ = self.matched.remove(&member),
                Standing::Unknown => {}
            }

            // A learner's state was checked when it was installed.
            let is_voter = voters.contains(&member);
            if standing == Standing::Differs || is_voter && !self.matched.contains(&member) {
                self.doubted.insert(member);
            }
            with_state += usize::from(is_voter && standing != Standing::Empty);
            differing += usize::from(is_voter && standing == Standing::Differs);
        }

        let matching = voters.iter().filter(|id| self.matched.contains(id)).count();
        self.holds_move = 2 * matching <= with_state;

        // If no majority decides, the operator may do so by pinning the group to the replicas to keep.
        let is_tie = differing > 0 && self.holds_move && 2 * differing <= with_state;
        if is_tie
            && placement.pins == placement.target
            && placement.pins.iter().all(|id| voters.contains(id))
        {
            self.holds_move = false;
            self.doubted.clear();
        }
    }
}
