//! Disaster recovery from one member's data directory after the quorum is permanently lost.
//!
//! The member must be stopped. Its WAL is used as well as its store, because the store alone ends
//! at the last checkpoint.
//!
//! The commit index in the WAL lags behind the real one, so the entries after it may be of two
//! kinds. Some are acknowledged writes. Others were never committed: their clients got no response,
//! and the lost members may have committed other entries in their place. `Tail::Kept` applies both
//! kinds. `Tail::Committed` discards both, as etcd does. If the other members are really gone,
//! nothing can contradict the kept entries, and `Tail::Kept` loses less data.
//!
//! There are two ways to recover:
//!
//! - `caught_up` yields a state for a backup, from which a restore creates a cluster with a new ID
//!   that the old members cannot join.
//! - `stand_alone` turns the directory into a single-member cluster with the old ID. The operator
//!   must ensure that the other members are gone: if they still have a quorum, they continue under
//!   the same cluster ID.

use super::engine::Engine;
use super::left_out::{Causes, LeftOut};
use super::{BootConfig, BootError, Bootstrap, boot, boot_with};
use crate::StateMachine;
use crate::apply::Applier;
use crate::io::Disk;
use crate::types::{GroupId, HardState, LogIndex, StorageError, Term};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use quorate_storage::wal::{Batch, DamagedEntry, Record};
use std::sync::Arc;

/// What disaster recovery does with the tail of a Raft log: the entries after the commit index in
/// the WAL, which may or may not have been committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tail {
    /// Keep the entries after the WAL's commit index. They may include acknowledged writes.
    Kept,
    /// Discard the entries after the WAL's commit index, as etcd does.
    #[cfg(any(test, feature = "inside"))]
    Committed,
}

/// Maximum size of the entries that are read and applied in one batch.
const APPLY_BYTES: usize = 1 << 20;

/// Opens a stopped member and applies its Raft logs, so that a backup can be taken. The result
/// holds the data directory's lock.
pub fn caught_up<M: StateMachine>(
    disk: Arc<dyn Disk>,
    mut config: BootConfig<M>,
    tail: Tail,
) -> Result<Engine<M>, BootError> {
    config.bootstrap = Bootstrap::Never;
    let mut member = boot_with(disk, config, false, &Causes::new())?;

    // Apply the groups in ascending order of ID, which puts the root group first. Its log must come
    // first, because it may create and destroy the other groups.
    let mut next = Some(GroupId::ROOT);
    while let Some(group) = next {
        catch_up(&mut member, group, tail)?;
        if member.state.applier.is_quarantined(GroupId::ROOT) {
            let cause = "a page of the default group is damaged; recover from another member, or \
                         from a backup";
            return Err(StorageError::application(cause).into());
        }
        next = member.state.applier.groups().find(|other| *other > group);
    }
    Ok(member)
}

/// Applies one group's Raft log, unless its replica fails.
fn catch_up<M: StateMachine>(
    member: &mut Engine<M>,
    group: GroupId,
    tail: Tail,
) -> Result<(), BootError> {
    let damaged = member.log.wal.damaged_entries();

    // Read the entries directly from the WAL. Do not run the Raft replica, because it must not
    // decide or send anything during this offline recovery.
    let (hard, last) = member.core.logged(group).unwrap_or_default();
    let mut end = if tail == Tail::Kept { last } else { hard.commit };

    // The last write before a crash may be torn, so stop before a damaged entry that was never
    // synced. Any other damaged entry makes the WAL read below fail.
    if let Some(torn) =
        damaged.iter().find(|entry| entry.group == group && !entry.was_synced && entry.index <= end)
        && member.state.applier.meta(group).is_some_and(|meta| meta.applied < torn.index)
    {
        probe("restore/forced-cluster-skips-torn-entry");
        let file = torn.path.display();
        let entry = torn.index.0;
        tracing::warn!(
            %file,
            entry,
            "skipping the last entries of a Raft log because they were not completely \
             written to the WAL"
        );
        end = torn.index.prev();
    }

    // An application's named group is left out instead.
    let is_lost = |entry: &&DamagedEntry| entry.group == group && entry.was_synced;
    let applied = member.state.applier.meta(group).map_or(end, |meta| meta.applied);
    if let Some(lost) = damaged.iter().filter(is_lost).find(|entry| entry.index > applied)
        && member.state.applier.quarantines.may_fail_alone(group)
    {
        let cause = format!("its log entry {} in {} is damaged", lost.index, lost.path.display());
        return Ok(member.state.applier.fail_offline(group, cause)?);
    }

    while let Some(meta) = member.state.applier.meta(group) {
        let applied = meta.applied;
        let end = buggify::limit("replay-batch", end, end.min(applied.next().next()));
        let entries = member.log.wal.read(group, applied.next(), end, APPLY_BYTES)?;
        // The WAL may end before the index `end`. At boot, a group's only voter elects itself
        // and appends an entry for its new term. `end` may count that entry, which is not in
        // the WAL yet.
        if entries.is_empty() {
            break;
        }
        let budget = member.state.bounds.compact_entries;
        member.state.applier.apply_within(group, &entries, Some(budget))?;
    }

    match member.state.applier.meta(group).map(|meta| meta.applied) {
        Some(applied) => Ok(member.state.applier.fail_if_ahead(group, applied)?),
        None => Ok(()),
    }
}

/// Makes this member the only member of its cluster. It is idempotent.
///
/// A crash leaves either the old or the new membership, because the change takes effect with one
/// checkpoint. After that checkpoint, this function writes each Raft log's new start index to the
/// WAL. If a crash prevents that, the next `boot` writes them.
///
/// Each log skips `gap` indexes, which the lost members may have used. `on_dropped` gets the name
/// and the members of each group that has no replica here. Returns the names of the groups that
/// have failed, and are left out.
pub fn stand_alone<M: StateMachine>(
    disk: Arc<dyn Disk>,
    config: BootConfig<M>,
    tail: Tail,
    gap: u64,
    on_dropped: &mut dyn FnMut(&str, &str),
) -> Result<Vec<String>, BootError> {
    let (path, data_dir) = (config.store_path(), config.data_dir.clone());
    let mut member = caught_up(disk.clone(), config, tail)?;
    member.state.applier.save_each_or_fail_it()?;

    let node = member.core.config().node;
    if !member.state.applier.root().members.contains_key(&node) {
        probe("restore/forced-cluster-refuses-non-member");
        return Err(BootError::NotAMember { path, node });
    }

    probe("restore/forced-cluster-begun");
    // `caught_up` may have applied membership changes from the log. They have no lasting effect,
    // because `Applier::stand_alone` below replaces the membership.
    report_dropped_groups(&member.state.applier, on_dropped);
    let starts = member.state.applier.stand_alone(gap, node)?;
    restart_logs(&mut member, starts)?;

    let failed = member.state.applier.quarantine_causes();
    LeftOut { gap, groups: failed.keys().copied().collect() }.write(&*disk, &data_dir)?;

    let root = member.state.applier.root();
    let mut names = Vec::new();
    for (id, cause) in failed.into_iter().filter(|(id, _)| !root.catalogue.is_replacement(*id)) {
        let group = root.catalogue.name_of(id);
        tracing::warn!(group, cause, "leaving out a group that has failed; its files are kept");
        names.push(group);
    }
    Ok(names)
}

/// Makes this stopped member the only voter of each left-out group that works again. Returns the others.
pub fn retry_left_out<M: StateMachine>(
    disk: &Arc<dyn Disk>,
    config: &BootConfig<M>,
) -> Result<Causes, BootError> {
    let LeftOut { gap, groups } = LeftOut::read(&**disk, &config.data_dir)?;
    if groups.is_empty() {
        return Ok(Causes::new());
    }

    let mut member = boot(disk.clone(), config.clone())?;
    for &group in &groups {
        catch_up(&mut member, group, Tail::Kept)?;
    }

    let applier = &mut member.state.applier;
    applier.save_each_or_fail_it()?;
    let starts = applier.restart_alone(gap, config.core.node, |group| groups.contains(&group));
    if !starts.is_empty() {
        probe("restore/left-out-group-returns");
    }
    restart_logs(&mut member, starts)?;

    let mut failed = member.state.applier.quarantine_causes();
    failed.retain(|group, _| groups.contains(group));
    LeftOut { gap, groups: failed.keys().copied().collect() }.write(&**disk, &config.data_dir)?;
    Ok(failed)
}

/// Writes a checkpoint, and then restarts each group's Raft log at its index and term in `starts`.
fn restart_logs<M: StateMachine>(
    member: &mut Engine<M>,
    mut starts: Vec<(GroupId, LogIndex, Term)>,
) -> Result<(), BootError> {
    let done = member.state.applier.begin_checkpoint()?.run()?;
    member.state.applier.finish_checkpoint(&done)?;

    // A group that has failed during the checkpoint still has its previous one, and needs its log.
    starts.retain(|(group, ..)| !member.state.applier.is_quarantined(*group));
    if starts.is_empty() {
        return Ok(());
    }

    let mut records = Vec::new();
    for (group, index, term) in starts {
        // Keep the group's hard state from the WAL. Its term must not decrease, and this member
        // must remember any vote that it cast in that term.
        let had = member.core.logged(group).map(|(hard, _)| hard);
        let hard = had.unwrap_or(HardState { term, ..HardState::default() });
        let hard = HardState { commit: index, ..hard };
        records.push(Record::LogStart { group, index, term });
        records.push(Record::HardState { group, hard });
    }
    member.log.wal.write(&Batch { records })?;
    member.log.wal.sync()?;
    Ok(())
}

/// Reports each group that has no replica on this member. Such a group's data exists
/// only on the other members, so the forced new cluster loses it.
fn report_dropped_groups<M: StateMachine>(
    applier: &Applier<M>,
    on_dropped: &mut dyn FnMut(&str, &str),
) {
    let root = applier.root();
    for (&group, listed) in &root.catalogue.groups {
        if applier.has_state(group) || root.catalogue.is_replacement(group) {
            continue;
        }
        let holders = root.members.values().filter(|member| listed.is_on(member.id));
        let holders: Vec<String> =
            holders.map(|member| format!("{} ({})", member.id, member.name)).collect();
        probe("restore/forced-cluster-drops-group");
        on_dropped(&listed.keyspace.name, &holders.join(", "));
    }
}
