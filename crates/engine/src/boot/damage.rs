//! Handles damaged log entries at startup: decides whether they keep the member from starting, and
//! lets an operator discard them.
//!
//! Normally a member starts despite damaged entries, and fetches intact copies from its peers
//! (`core/repair/log.rs`).

use super::{BootConfig, BootError, Recovery, examine, lock_existing};
use crate::StateMachine;
use crate::io::Disk;
use crate::types::{GroupId, HardState, LogIndex};
use quorate_raft::probes::probe;
use quorate_storage::wal::{Batch, DamagedEntry, Record};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The part of a Raft log that `discard_damaged_entries` removes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discarded {
    /// The first damaged entry that has not been applied to the store. This entry and all later
    /// entries are removed from the log.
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

    /// For each Raft log, returns the first damaged entry after the applied index in the store's
    /// checkpoint. Logs without such an entry are omitted.
    pub(super) fn unapplied_damage(&self) -> Vec<Discarded> {
        let mut all: Vec<Discarded> = Vec::new();
        for first in self.wal.damaged_entries() {
            let Some((applied, hard, last)) = self.log(first.group) else { continue };
            if first.index > applied
                && all.last().is_none_or(|discarded| discarded.first.group != first.group)
            {
                all.push(Discarded { first, last, commit: hard.commit });
            }
        }
        all
    }

    /// Fails if the member cannot start because of a damaged log entry. That is the case if the
    /// entry had been synced, is not yet in the store, and the cluster has no other member to
    /// supply a copy. The groups that are `left_out` apply no entry.
    pub(super) fn check_repairable(&self, left_out: &BTreeSet<GroupId>) -> Result<(), BootError> {
        let root = &self.root;
        let applied = self.log(GroupId::ROOT).map_or(LogIndex::ZERO, |(applied, ..)| applied);
        let is_alone = root.is_only_member(self.wal.identity().node);
        if !is_alone || self.wal.has_conf_change_after(GroupId::ROOT, applied) {
            return Ok(());
        }

        let is_needed = |discarded: &Discarded| {
            let DamagedEntry { group, was_synced, .. } = discarded.first;
            was_synced && !root.catalogue.is_destroyed(group) && !left_out.contains(&group)
        };
        match self.unapplied_damage().into_iter().find(is_needed) {
            Some(Discarded { first, last, .. }) => {
                probe("startup/lost-entry-refused");
                Err(BootError::EntryLost { entry: Box::new(first), last })
            }
            None => Ok(()),
        }
    }
}

/// Truncates the Raft logs of a stopped member: removes each log's first damaged entry and all
/// later entries. Returns what was removed. With `is_dry_run`, it changes nothing and returns what
/// would be removed.
///
/// This can lose acknowledged writes. If another member has committed those writes, its replica now
/// differs from this member's. So any member that is down must be removed from the cluster, and
/// must not be started again.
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
    let lowered = |discarded: &Discarded| {
        let group = discarded.first.group;
        let (_, hard, _) = recovery.log(group)?;
        let commit = hard.commit.min(discarded.first.index.prev());
        Some(Record::HardState { group, hard: HardState { commit, ..hard } })
    };
    let records = discarded.iter().filter_map(lowered).collect();

    probe("repair/operator-discards-entries");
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
