//! Damaged log entries at startup: when they stop a member, and how an operator gives them up.
//!
//! A member normally starts with damaged entries and fetches them from its peers
//! (`core/log_repair.rs`).

use super::{BootConfig, BootError, Recovery, examine, lock_existing};
use crate::StateMachine;
use crate::io::Disk;
use crate::types::{GroupId, HardState, LogIndex};
use quorate_storage::wal::{Batch, DamagedEntry, Record};
use std::sync::Arc;

/// The part of a Raft log that `discard_damaged_entries` removes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discarded {
    /// The first damaged entry that the store lacks. The log is removed from this entry on.
    pub first: DamagedEntry,
    /// Index of the log's last entry.
    pub last: LogIndex,
    /// The member's commit index. Entries up to it were committed, and later ones may have been.
    pub commit: LogIndex,
}

impl Recovery {
    fn log(&self, group: GroupId) -> Option<(LogIndex, HardState, LogIndex)> {
        let replica = self.replicas.iter().find(|(id, _)| *id == group);
        let replica = replica.map(|(_, boot)| (boot.applied, boot.hard, boot.last));
        replica.or_else(|| self.orphans.get(&group).map(|log| (log.start.0, log.hard, log.last)))
    }

    /// Returns the first damaged entry of each log that the store's checkpoint does not cover.
    pub(super) fn unapplied_damage(&self) -> Vec<Discarded> {
        let mut all: Vec<Discarded> = Vec::new();
        for first in self.wal.damaged_entries() {
            let Some((applied, hard, last)) = self.log(first.group) else { continue };
            if first.index > applied && all.last().is_none_or(|it| it.first.group != first.group) {
                all.push(Discarded { first, last, commit: hard.commit });
            }
        }
        all
    }

    /// Refuses to start a member that has lost a synced entry and has no peer to fetch it from.
    pub(super) fn check_repairable(&self) -> Result<(), BootError> {
        let root = &self.root;
        let applied = self.log(GroupId::ROOT).map_or(LogIndex::ZERO, |(applied, ..)| applied);
        if root.members.len() != 1 || self.wal.has_conf_change_after(GroupId::ROOT, applied) {
            return Ok(());
        }
        let is_needed =
            |it: &Discarded| it.first.was_synced && !root.catalogue.is_destroyed(it.first.group);
        match self.unapplied_damage().into_iter().find(is_needed) {
            Some(Discarded { first, last, .. }) => {
                Err(BootError::EntryLost { entry: Box::new(first), last })
            }
            None => Ok(()),
        }
    }
}

/// Removes each Raft log of a stopped member from its first damaged entry on, and returns what was
/// removed. With `is_dry_run`, it only returns that.
///
/// This can lose acknowledged writes. If another member has committed them, the replicas diverge,
/// so members that are down must be removed from the cluster and not started again.
pub fn discard_damaged_entries<M: StateMachine>(
    disk: &Arc<dyn Disk>,
    config: &BootConfig<M>,
    is_dry_run: bool,
) -> Result<Vec<Discarded>, BootError> {
    let _lock = lock_existing(&**disk, &config.data_dir)?;
    let recovery = examine(disk, config)?.ok_or(BootError::NoData { path: config.store_path() })?;
    let discarded = recovery.unapplied_damage();
    if is_dry_run || discarded.is_empty() {
        return Ok(discarded);
    }
    // Lower the commit indexes before truncating, so that a crash between the two steps cannot
    // leave a log that ends before its commit index.
    let lowered = |it: &Discarded| {
        let (group, (_, hard, _)) = (it.first.group, recovery.log(it.first.group)?);
        let commit = hard.commit.min(it.first.index.prev());
        Some(Record::HardState { group, hard: HardState { commit, ..hard } })
    };
    let records = discarded.iter().filter_map(lowered).collect();
    let mut wal = recovery.wal.open()?;
    wal.write(&Batch { records })?;
    for Discarded { first, .. } in &discarded {
        if !wal.truncate(first.group, first.index)? {
            let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
            return Err(crate::types::StorageError::io(
                "truncate the WAL in",
                config.wal_path(),
                full,
            )
            .into());
        }
    }
    Ok(discarded)
}
