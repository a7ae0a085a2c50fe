//! Tracks since when each leader has led, and checks that it reconfigures a non-root group only
//! from a membership that is at least as new as its election.
//!
//! With an older membership, it could undo a previous leader's change. `membership-backwards`
//! notices that only if the two memberships differ and the change commits.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::types::{ConfState, GroupId, LogIndex, NodeId, Term};
use quorate_storage::types::map::Map;

/// One member's leadership of one group, as of the end of its core's latest iteration.
pub struct Leadership {
    pub term: Term,
    pub conf: ConfState,
    /// Since when the member has led in this term with this configuration.
    pub since_us: u64,
    /// The highest commit index of the root group when the member began to lead in this term.
    root_commit: LogIndex,
}

#[derive(Default)]
pub struct Leaderships {
    current: Map<(NodeId, GroupId), Leadership>,
    /// The highest term in which each group has had a leader.
    newest: Map<GroupId, Term>,
}

impl Leaderships {
    pub fn of(&self, node: NodeId, group: GroupId) -> Option<&Leadership> {
        self.current.get(&(node, group))
    }

    /// Returns whether no member has led `group` in a term after `term`.
    pub fn is_newest(&self, group: GroupId, term: Term) -> bool {
        self.newest.get(&group) == Some(&term)
    }

    /// Records that `node` leads `group`. `root_commit` is the root group's highest commit index.
    pub fn on_leader(
        &mut self,
        now_us: u64,
        node: NodeId,
        group: GroupId,
        term: Term,
        conf: &ConfState,
        root_commit: LogIndex,
    ) {
        if let Some(known) = self.current.get_mut(&(node, group)).filter(|it| it.term == term) {
            if known.conf != *conf {
                (known.conf, known.since_us) = (conf.clone(), now_us);
            }
            return;
        }
        let leadership = Leadership { term, conf: conf.clone(), since_us: now_us, root_commit };
        self.current.insert((node, group), leadership);
        let newest = self.newest.entry(group).or_default();
        *newest = term.max(*newest);
    }

    /// Records that `node` does not lead `group`.
    pub fn on_follower(&mut self, node: NodeId, group: GroupId) {
        self.current.remove(&(node, group));
    }

    /// Checks a configuration change that `node` has proposed in `term` to make `group` follow the
    /// membership. `root_applied` is that member's applied index in the root group.
    pub fn check_membership(
        &self,
        node: NodeId,
        group: GroupId,
        term: Term,
        root_applied: LogIndex,
    ) -> Checked {
        let Some(leadership) = self.of(node, group).filter(|it| it.term == term) else {
            return Ok(());
        };
        ensure!(
            root_applied >= leadership.root_commit,
            "stale-membership",
            "group {group}: member {node} proposes a configuration change in term {term} having \
             applied the root group up to {root_applied}, but {} was committed there before it \
             began to lead",
            leadership.root_commit
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    let (node, group, term) = (NodeId(1), GroupId(2), Term(3));
    let conf = ConfState::of_voters(vec![node]);
    let mut leaderships = Leaderships::default();
    leaderships.on_leader(10, node, group, term, &conf, LogIndex(20));
    // The leader need not know what the root group commits after the election.
    leaderships.on_leader(11, node, group, term, &conf, LogIndex(30));
    control("stale-membership", |corrupt| {
        leaderships.check_membership(node, group, term, LogIndex(if corrupt { 19 } else { 20 }))
    });
}
