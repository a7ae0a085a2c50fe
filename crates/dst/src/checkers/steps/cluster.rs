//! Checks that the members agree on the root group's state, and that the other groups follow it.

use super::{Inspection, News};
use crate::checkers::invariants::is_corrupted;
use crate::ensure;
use crate::kit::difference::contrast;
use crate::kit::raft::Checked;
use quorate_engine::StateMachine;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::codec::command_batch;
use quorate_engine::extension::ApplyHooks as _;
use quorate_engine::types::placement::PlaceCommand;
use quorate_engine::types::{
    ClusterCommand, ConfChange, ConfChangeKind, Entry, EntryKind, GroupId, LogIndex, Payload, Phase,
};
use std::sync::Arc;

impl Inspection<'_> {
    /// Returns the newest state that any member has applied, and its index.
    fn newest_root(&self) -> (LogIndex, Arc<ClusterState>) {
        let newest = self.checkers.roots.last_key_value();
        newest.map(|(index, (root, _))| (*index, root.clone())).unwrap_or_default()
    }

    /// Checks the commands of an entry, before the first member applies it.
    pub(super) fn check_cluster_commands<M: StateMachine>(
        &mut self,
        group: GroupId,
        entry: &Entry,
    ) -> Checked {
        if group != GroupId::ROOT || entry.kind != EntryKind::Command {
            return Ok(());
        }

        for data in command_batch::proposals(&entry.data) {
            if let Ok(Payload::Cluster(command)) = M::Extension::decode(&data).map(|it| it.payload)
            {
                self.check_cluster_command(entry.index, &command)?;
            }
        }
        Ok(())
    }

    fn check_cluster_command(&mut self, index: LogIndex, command: &ClusterCommand) -> Checked {
        match *command {
            ClusterCommand::ChangeGroup { group, phase: Some(Phase::Deleted), .. } => {
                // If the keyspace is already deleted, its grace period began at some earlier time.
                let is_repeated = self.newest_root().1.catalogue.phase(group) == Phase::Deleted;
                let at_us = if is_repeated { 0 } else { self.now_us };
                self.checkers.grace_periods.on_deleted(at_us, group);
            }
            ClusterCommand::DestroyGroup { group, only_in: Some(Phase::Deleted) } => {
                self.checkers.grace_periods.on_ended(self.now_us, group)?;
            }
            ClusterCommand::Place(PlaceCommand::Mark {
                member,
                is_drained: Some(is_drained),
                ..
            }) => {
                self.checkers.early.drained_members.on_drain(index, member, is_drained);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the root group's state after the entry at `index`, and registers its new groups.
    pub fn check_root(
        &mut self,
        index: LogIndex,
        root: &Arc<ClusterState>,
        news: &mut News,
    ) -> Checked {
        let (node, (before_index, before)) = (self.monitors.node, self.newest_root());
        let (first, who) = self.checkers.roots.entry(index).or_insert_with(|| (root.clone(), node));
        ensure!(
            first == root,
            "membership-equality",
            "the root group's state at index {index} differs between member {who} and member {node}{}",
            contrast(("first", first), ("second", root))
        );
        if index <= before_index {
            return Ok(());
        }

        for (group, now) in root.catalogue.placements() {
            let was = before.catalogue.placement(group);
            self.checkers.early.drained_members.on_placement(group, before_index, was, now)?;
        }

        let (safety, groups) = (&mut self.checkers.safety, &root.catalogue.groups);
        for group in before.catalogue.groups.keys().filter(|it| !groups.contains_key(it)) {
            safety.on_destroyed(*group);
        }
        for (&group, listed) in groups {
            if !safety.confs.is_known(group) {
                safety.found(group, listed.born.iter().copied().collect());
                news.new_groups.push(group);
            }
        }
        Ok(())
    }

    /// A group may remove a member only if the root group has begun to remove it, and must not add a
    /// removed member back.
    pub fn check_conf_change(
        &self,
        group: GroupId,
        index: LogIndex,
        change: &ConfChange,
    ) -> Checked {
        let (_, root) = self.newest_root();
        if root.catalogue.groups.get(&group).is_none_or(|listed| listed.placement.is_some()) {
            return Ok(());
        }

        let was_to_go = |id| self.checkers.roots.values().any(|it| it.0.departing().contains(id));
        for (kind, id) in &change.changes {
            let is_backwards = match kind {
                ConfChangeKind::Remove => root.members.contains_key(id) && !was_to_go(id),
                _ => {
                    root.removed.contains(id)
                        && self.checkers.safety.confs.dropped(group, index, *id)
                }
            };
            ensure!(
                !is_backwards,
                "membership-backwards",
                "group {group} at {index}: the change {kind:?} of {id:?} contradicts the root \
                 group's membership"
            );
        }
        Ok(())
    }

    pub(super) fn check_holders(&self) -> Checked {
        for (group, it) in self.newest_root().1.catalogue.placements() {
            let conf = self.checkers.safety.confs.newest(group);
            ensure!(
                conf.members().iter().all(|id| it.holders.contains(id))
                    && !is_corrupted("copy-dropped"),
                "copy-dropped",
                "group {group} has a member without a replica: the configuration is {conf:?}, and \
                 the placement is {it:?}"
            );
        }
        Ok(())
    }
}
