//! Checks that no replica is moved to a drained member, and that none leaves one without a replacement.
//!
//! The planner works on an applied state that may be old, so a move may legally follow a drain in
//! the log. But a move takes effect only if the group's move counter is unchanged. The planner's
//! state is therefore no older than the group's previous move, and includes every drain before it.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::types::placement::{Members, Placement, Reason};
use quorate_engine::types::{GroupId, LogIndex, NodeId};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct DrainedMembers {
    /// The index of the root group's entry that drained each drained member.
    drained_at: BTreeMap<NodeId, LogIndex>,
    previous_moves: BTreeMap<GroupId, PreviousMove>,
}

/// A group's latest move, or its creation.
struct PreviousMove {
    /// An index of the root group from before the move.
    after: LogIndex,
    /// The members that had a replica during the move. The next move may fall back to them.
    holders: Members,
}

impl DrainedMembers {
    /// Records a committed entry of the root group that drains `member`, or undoes that.
    pub fn on_drain(&mut self, index: LogIndex, member: NodeId, is_drained: bool) {
        if is_drained {
            self.drained_at.entry(member).or_insert(index);
        } else {
            self.drained_at.remove(&member);
        }
    }

    /// Checks a group's placement `now` against `before`, which it had at the root group's index
    /// `before_index`. `before` is `None` for a new group.
    pub fn on_placement(
        &mut self,
        group: GroupId,
        before_index: LogIndex,
        before: Option<&Placement>,
        now: &Placement,
    ) -> Checked {
        let expected_moves = before.map_or(0, |before| before.moves + 1);
        if before.is_some_and(|before| before.moves == now.moves) {
            return Ok(());
        }
        let previous = self.previous_moves.remove(&group);
        // One batch of entries can hold several moves, and then hides the states between them.
        if now.moves != expected_moves {
            return Ok(());
        }
        before.map_or(Ok(()), |before| check_replaced(group, before, now))?;

        let mut holders = now.holders.clone();
        holders.extend(before.into_iter().flat_map(|before| &before.holders));
        self.previous_moves.insert(group, PreviousMove { after: before_index, holders });
        // The only replica of a member that is being removed may go to a drained member.
        let may_be_stranded = now.reason == Reason::Departs && now.target.len() == 1;
        let Some(previous) = previous.filter(|_| !may_be_stranded) else { return Ok(()) };
        for member in now.target.difference(&previous.holders) {
            let drained_at = self.drained_at.get(member);
            ensure!(
                drained_at.is_none_or(|at| *at > previous.after),
                "drained-chosen",
                "group {group} gets a replica on {member}, which has been drained since \
                 {drained_at:?}: {now:?}"
            );
        }
        Ok(())
    }
}

/// A drained or lost member may come back, so its replica is better than none.
fn check_replaced(group: GroupId, before: &Placement, now: &Placement) -> Checked {
    let may_return = matches!(now.reason, Reason::Drained | Reason::Lost);
    let has_shrunk = now.target.len() < before.target.len().min(now.copies as usize);
    let mut dropped = before.target.difference(&now.target);

    ensure!(
        !(may_return && has_shrunk && dropped.any(|member| before.homes.contains(member))),
        "copy-not-replaced",
        "group {group} gives up a replica without a replacement: {before:?} becomes {now:?}"
    );
    Ok(())
}

pub(super) fn self_check() {
    control("copy-not-replaced", |corrupt| {
        let (homes, target) = (Members::from([NodeId(1), NodeId(2)]), Members::from([NodeId(1)]));
        let before = Placement { target: homes.clone(), homes, copies: 2, ..Placement::default() };
        let reason = if corrupt { Reason::Drained } else { Reason::Departs };
        check_replaced(GroupId(2), &before, &Placement { target, reason, ..before.clone() })
    });

    let moves_to_drained = |drained_at, reason| {
        let on = |member, moves| {
            let target = Members::from([NodeId(member)]);
            Placement { holders: target.clone(), target, moves, reason, ..Placement::default() }
        };
        let mut checker = DrainedMembers::default();
        checker.on_drain(LogIndex(drained_at), NodeId(2), true);
        checker.on_placement(GroupId(2), LogIndex(5), None, &on(1, 0))?;
        checker.on_placement(GroupId(2), LogIndex(9), Some(&on(1, 0)), &on(2, 1))
    };
    control("drained-chosen", |corrupt| {
        moves_to_drained(if corrupt { 5 } else { 6 }, Reason::Balance)
    });
    control("drained-chosen", |corrupt| {
        moves_to_drained(5, if corrupt { Reason::Lost } else { Reason::Departs })
    });
}
