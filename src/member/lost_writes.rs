//! Skips the revisions of writes that a recovery has dropped, before the member serves any client.
//!
//! A restore marks the keyspace itself, because all members get the same state. `--force-new-cluster`
//! and the discarding of log entries change only one member, so they first list the affected keyspaces
//! in the file `member/lost-writes`. A keyspace stays listed until its skip is durable. A crash can
//! therefore repeat a skip, but not prevent it.
//!
//! | the member | skips |
//! |---|---|
//! | is listed in the file, and alone in its cluster | in its store, before it starts |
//! | is listed in the file, and has peers | through the log, compacting the history |
//! | was restored | through the log |

use super::Shared;
use quorate_engine::boot::damage::{self, Discarded};
use quorate_engine::boot::force_new_cluster::{Tail, caught_up};
use quorate_engine::boot::marker_file::MarkerFile;
use quorate_engine::boot::{self, BootError};
use quorate_engine::io::{Disk, Io};
use quorate_engine::runtime::shared::lock;
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::types::skipped::skip_target;
use quorate_kv::types::{Command, GroupId, Incarnation, Phase, StorageError};
use quorate_kv::{BootConfig, Request};
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

const FILE: &str = "member/lost-writes";

/// The keyspaces from whose logs this member has dropped writes, and which have yet to skip.
#[derive(Debug)]
pub struct LostWrites {
    file: MarkerFile,
    groups: BTreeSet<GroupId>,
}

impl LostWrites {
    /// Reads the list of the member whose directory ID is `incarnation`.
    pub fn read(
        disk: &dyn Disk,
        data_dir: &Path,
        incarnation: Incarnation,
    ) -> Result<LostWrites, StorageError> {
        let path = data_dir.join(FILE);
        let file = MarkerFile::new(path.clone(), incarnation);
        let line = file.read(disk)?.unwrap_or_default();

        let groups: Result<_, _> =
            line.split_whitespace().map(|id| id.parse().map(GroupId)).collect();
        let invalid = |_| StorageError::corrupt(&path, 0, "a list of keyspace IDs", "other text");
        Ok(LostWrites { file, groups: groups.map_err(invalid)? })
    }

    /// Durably adds keyspaces to the list. Call it before dropping their writes.
    pub fn add(
        &mut self,
        disk: &dyn Disk,
        groups: impl IntoIterator<Item = GroupId>,
    ) -> Result<(), StorageError> {
        self.groups.extend(groups);
        self.write(disk)
    }

    fn write(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        if self.groups.is_empty() {
            return self.file.remove(disk);
        }
        let ids: Vec<String> = self.groups.iter().map(|group| group.0.to_string()).collect();
        self.file.write(disk, &ids.join(" "))
    }
}

/// Why damaged log entries were not discarded.
#[derive(Debug, thiserror::Error)]
pub enum DiscardError {
    #[error(transparent)]
    Boot(#[from] BootError),
    #[error(
        "nothing was discarded: below cluster version 6, a cluster of several members would use \
         the revisions of the discarded writes again. Run `quorate utl salvage` on the members' \
         directories instead, and restore the snapshot that it writes (see docs/recovery/damage.md)"
    )]
    CannotSkip,
}

/// Discards a stopped member's damaged log entries, so that its next start skips their revisions.
pub fn discard_damaged_entries(
    disk: &Arc<dyn Disk>,
    config: &BootConfig,
    is_dry_run: bool,
) -> Result<Vec<Discarded>, DiscardError> {
    let damaged = damage::discard_damaged_entries(disk, config, true)?;
    if is_dry_run || damaged.is_empty() {
        return Ok(damaged);
    }

    let found = boot::whose(disk, &config.data_dir, config.wal_dir.as_deref())?;
    let (member, root) = found.ok_or(BootError::NoData { path: config.store_path() })?;
    if root.members.len() > 1 && root.version < ClusterVersion::V6 {
        return Err(DiscardError::CannotSkip);
    }

    LostWrites::read(&**disk, &config.data_dir, member.incarnation)
        .and_then(|mut lost| lost.add(&**disk, damaged.iter().map(|it| it.first.group)))
        .map_err(BootError::from)?;
    Ok(damage::discard_damaged_entries(disk, config, false)?)
}

/// Skips revisions in the listed keyspaces of a stopped member, if it is alone in its cluster. That needs
/// no log command, so it works at every cluster version.
pub(crate) fn skip_if_alone(io: &Io, config: &BootConfig) -> Result<(), BootError> {
    if !io.disk.exists(&config.data_dir.join(FILE))? {
        return Ok(());
    }
    let found = boot::whose(&io.disk, &config.data_dir, config.wal_dir.as_deref())?;
    let Some((identity, _)) = found.filter(|(_, root)| root.members.len() == 1) else {
        return Ok(());
    };
    let mut lost = LostWrites::read(&*io.disk, &config.data_dir, identity.incarnation)?;
    if lost.groups.is_empty() {
        return Ok(());
    }

    let mut member = caught_up(io.disk.clone(), config.clone(), Tail::Kept)?;
    let applier = &mut member.state.applier;
    let root = applier.root();
    if !root.members.keys().eq([&identity.node]) {
        return Ok(());
    }

    probe("restore/sole-member-skips-revisions");
    for group in std::mem::take(&mut lost.groups) {
        let is_loading = root.catalogue.phase(group) == Phase::Loading;
        let keyspace = applier.machine_mut(group);
        let Some(keyspace) = keyspace.filter(|it| it.has_own_revisions() && !is_loading) else {
            continue;
        };

        let target = new_target(io, keyspace.revision());
        if root.version >= ClusterVersion::V6 {
            keyspace.skip_to(target)?;
        } else {
            keyspace.skip_revisions(target - keyspace.revision())?;
        }
    }

    // The logs restart at this state, so that no later member builds on a state without the skip.
    applier.stand_alone(0, identity.node)?;
    let done = applier.begin_checkpoint()?.run()?;
    applier.finish_checkpoint(&done)?;
    Ok(lost.write(&*io.disk)?)
}

/// Returns the revision to which a keyspace at `revision` should skip now.
pub(crate) fn new_target(io: &Io, revision: i64) -> i64 {
    skip_target(revision, io.clock.wall_ms(), io.entropy.u64())
}

/// Returns the skip that `group` needs before this member serves it, if any.
pub(super) fn due_skip(shared: &Shared, group: GroupId) -> Option<Request> {
    let is_listed = lock(&shared.frontend.lost_writes).as_ref().is_some_and(|lost| {
        lost.groups.contains(&group) && lock(&shared.root).version >= ClusterVersion::V6
    });
    let is_awaited = shared.slot(group).is_some_and(|slot| slot.view().awaits_skip());
    if !is_listed && !is_awaited {
        return None;
    }

    let target = new_target(&shared.io, shared.summary(group)?.revision);
    Some(Command::SkipRevisions { target, is_unawaited: is_listed }.into())
}

/// Records that the skip of `group` is committed.
pub(super) fn skipped(shared: &Shared, group: GroupId) {
    let mut lost = lock(&shared.frontend.lost_writes);
    if let Some(lost) = lost.as_mut()
        && lost.groups.remove(&group)
        && let Err(error) = lost.write(&*shared.io.disk)
    {
        tracing::warn!(%error, "cannot update {FILE}; the next start will skip revisions again");
    }
}
