//! What can be had of one member's directory when too many of the others are lost for good.
//!
//! The member does not run; its directory is taken as it is, log included: a copy of the store
//! alone ends at the newest checkpoint.
//!
//! How much of the log? The hint of what is committed lags behind what was acknowledged, so a
//! write whose client has its answer may lie after it (`Tail::Kept` has it). But so may entries
//! that were never agreed on: their clients were told nothing, and now they happen after all,
//! unless the members that are lost have agreed on something else in their place
//! (`Tail::Committed` leaves them out, as etcd does). Where the others are gone, nothing that
//! survives can contradict the first, and it loses less.
//!
//! Two ways out: `caught_up`, whose state goes into a backup (`backup`) and from there into a new cluster
//! under a new id (`restore`), which the old members cannot join; and `stand_alone`, which makes the directory a cluster of one under the old id.
//! The second trusts the operator that the others are gone: those that are not, and still have a
//! quorum among themselves, go on as the same cluster.

use super::boot::{BootConfig, BootError, Founding, boot};
use super::engine::Engine;
use crate::io::Disk;
use crate::multiraft::Applier;
use crate::types::{GroupId, HardState};
use crate::wal::{Batch, Record};
use std::sync::Arc;

/// What to do with entries that this member does not know to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tail {
    Kept,
    #[cfg(any(test, feature = "inside"))]
    Committed,
}

/// Entry bytes applied at once.
const APPLY_BYTES: usize = 1 << 20;

/// The member with its log applied: what a backup is made of. Holds the directory's lock.
pub fn caught_up(
    disk: Arc<dyn Disk>,
    mut config: BootConfig,
    tail: Tail,
) -> Result<Engine, BootError> {
    config.founding = Founding::Never;
    let mut member = boot(disk, config)?;
    // In their order: group 1's log may create and destroy others.
    let mut next = Some(GroupId::ROOT);
    while let Some(group) = next {
        // The replica itself is left alone: nothing is decided here, and nobody hears of it.
        let (hard, last) = member.core.logged(group).unwrap_or_default();
        let end = if tail == Tail::Kept { last } else { hard.commit };
        while let Some(meta) = member.state.applier.meta(group) {
            let applied = meta.applied;
            let entries = member.log.wal.read(group, applied.next(), end, APPLY_BYTES)?;
            // A lone voter's replica has begun its term in memory: that is not in the log.
            if entries.is_empty() {
                break;
            }
            member.state.applier.apply(group, &entries)?;
        }
        next = member.state.applier.groups().find(|further| *further > group);
    }
    Ok(member)
}

/// Makes the directory's member the only one of its cluster (etcd's `--force-new-cluster`). Safe
/// to repeat; a crash leaves either the old membership or the new one: the checkpoint decides, and
/// boot makes up for the log's new start.
pub fn stand_alone(disk: Arc<dyn Disk>, config: BootConfig, tail: Tail) -> Result<(), BootError> {
    let path = config.store_path();
    let mut member = caught_up(disk, config, tail)?;
    let node = member.core.config().node;
    if !member.state.applier.root().members.contains_key(&node) {
        return Err(BootError::NotAMember { path, node });
    }
    // A configuration change in the tail may have had its say: this one is the last.
    log_dropped_keyspaces(&member.state.applier);
    let starts = member.state.applier.stand_alone(node)?;
    let done = member.state.applier.begin_checkpoint()?.run()?;
    member.state.applier.finish_checkpoint(&done)?;
    let mut records = Vec::new();
    for (group, index, term) in starts {
        // The term must not fall; in it this member may have voted, so the vote stays with it.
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

/// Logs each keyspace that this member has no replica of: its data is lost with the other members.
fn log_dropped_keyspaces(applier: &Applier) {
    let root = applier.root();
    for (&group, listed) in &root.catalogue.groups {
        if applier.meta(group).is_some_and(|meta| !meta.is_empty()) {
            continue;
        }
        let holders = root.members.values().filter(|member| listed.is_on(member.id));
        let holders: Vec<String> =
            holders.map(|member| format!("{} ({})", member.id, member.name)).collect();
        tracing::warn!(
            keyspace = listed.keyspace.name,
            "replicas-on" = holders.join(", "),
            "--force-new-cluster drops a keyspace because this member has no replica of it. \
             Restore the keyspace from a backup"
        );
    }
}
