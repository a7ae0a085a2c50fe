//! Tracks the replicas of this member that a leader has found to differ from the majority.
//!
//! A finding stands until a leader sees the replica match again, or a snapshot replaces it. A new leader
//! knows of no finding, so the member keeps asking.

use super::message::PeerMessage;
use super::{leader_of, send};
use crate::core::Core;
use crate::effects::effect::Effect;
use crate::managed::Managed;
use crate::types::{GroupId, LogIndex, NodeId};
use std::collections::BTreeMap;

/// For each replica that differs, the index at which that was first seen.
pub type Diverged = BTreeMap<GroupId, LogIndex>;

#[derive(Debug, Default)]
pub(super) struct Divergence {
    pub groups: Diverged,
    /// For each replica that has differed, the index of the snapshot that has replaced it.
    replaced: BTreeMap<GroupId, LogIndex>,
    is_changed: bool,
    ask_at_ms: u64,
}

impl Divergence {
    pub fn compared(&mut self, group: GroupId, index: LogIndex, differs: bool) {
        let is_outdated = self.replaced.get(&group).is_some_and(|replaced| index <= *replaced);
        match self.groups.get(&group) {
            None if differs && !is_outdated => self.groups.insert(group, index),
            Some(since) if !differs && index >= *since => self.groups.remove(&group),
            _ => return,
        };
        self.is_changed = true;
    }

    pub fn on_replaced(&mut self, group: GroupId, index: LogIndex) {
        if self.groups.remove(&group).is_some() {
            self.replaced.insert(group, index);
            self.is_changed = true;
        }
    }
}

pub(super) fn answer(core: &mut Core<Managed>, member: NodeId, group: GroupId, since: LogIndex) {
    // A replica that is left alone is its own majority, which says nothing.
    let has_peers = core.status(group).is_some_and(|raft| raft.conf.voters.len() > 1);
    if has_peers && core.matches_majority(group, member, since) {
        send(core, member, PeerMessage::Compared(group, since, false));
    } else if core.soft(group).is_some() {
        // A quiesced group exchanges no hashes.
        core.wake(group);
    }
}

pub(super) fn tick(core: &mut Core<Managed>) {
    // Once per tick, because each effect writes a file, and all groups may differ at once.
    if std::mem::take(&mut core.extension.divergence.is_changed) {
        core.emit(Effect::Extension(core.extension.divergence.groups.clone()));
    }
    if core.now_ms() < core.extension.divergence.ask_at_ms {
        return;
    }

    // The questions must keep the group awake, because its leader forgets the hashes when it quiesces. All
    // carry the same index, so a late answer counts.
    let idle_ms = u64::from(core.config().quiescence.after_ticks) * core.config().tick_ms;
    core.extension.divergence.ask_at_ms = core.now_ms() + idle_ms / 2;
    for (group, since) in core.extension.divergence.groups.clone() {
        let leader = leader_of(core, group);
        if !leader.is_none() {
            send(core, leader, PeerMessage::AskCompared(group, since));
        }
    }
}
