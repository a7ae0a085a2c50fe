//! Checks the resource usage of a member's WAL and store, and the guarantees between the two.
//!
//! Three resources must stay within the product's own limits, plus slack for work in progress: the
//! WAL's size (`wal::copy_forward`), B-tree nodes in memory (`apply::checkpoints`) and open files.
//!
//! The store keeps its last two checkpoints, each with its own meta page. The WAL must keep every
//! entry that a restart from either checkpoint would need. So if only the newest meta page is lost,
//! the member must be able to recover all data from the older checkpoint.

use crate::checkers::invariants::is_corrupted;
use crate::checkers::older_checkpoint::without_newest_meta;
use crate::ensure;
use crate::kit::raft::Checked;
use crate::world::live_member::{STORE, WAL_DIR};
use crate::world::{Application, World};
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::types::{GroupId, LogIndex};
use quorate_storage::btree::StoreOptions;
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use quorate_storage::wal::Record;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::path::Path;

/// The WAL's size is checked only once it has more segments than this. The WAL may then be at most
/// `SLACK` times as large as the records in it that are still needed.
const SEGMENTS_ALWAYS_ALLOWED: usize = 4;
const SLACK: u64 = 3;
/// Maximum number of files in the WAL directory besides the segments in use. The sum stands for two
/// preallocated segments, one that is being preallocated, and one that was just released.
const SPARES_MAX: usize = 2 + 1 + 1;
/// Maximum number of open file handles besides those of the WAL. These are for the store file and
/// for reading a snapshot.
const EXTRA_HANDLES: usize = 4;
/// Bytes by which the B-tree nodes in memory may exceed the cache limit. An apply job adds nodes
/// before the limit is checked, and old read snapshots keep some nodes alive.
const DIRTY_SLACK_BYTES: usize = 1 << 20;
/// No workload needs a larger store file. The limit ends a run before it exhausts the memory.
const STORE_BYTES_MAX: u64 = 256 << 20;
/// While a new checkpoint is being written, one in this many steps verifies the older checkpoint.
const OLDER_ONE_IN: u64 = 8;

impl<A: Application> World<A> {
    /// Checks the WAL's size and open files. Call it when the WAL has no maintenance pending.
    pub fn check_log_length(&self, m: usize) -> Checked {
        let slot = &self.slots[m];
        let Some(live) = &slot.live else { return Ok(()) };
        ensure!(
            !slot.disk.has_unsynced_rename(WAL_DIR) && !is_corrupted("rename-not-durable"),
            "rename-not-durable",
            "member {m}: a power failure could undo a rename in the WAL's directory"
        );
        // Skip the size check while the WAL has a damaged entry. Such an entry cannot be copied to
        // a newer segment, so its old segment cannot be freed until the entry is repaired.
        if !live.member.log.wal.damaged_entries().is_empty() {
            return Ok(());
        }
        let sizes = live.member.log.wal.sizes();
        // Freeing an old segment may first need space for a copy of its entries.
        let is_disk_full = slot.full_until_us > 0;
        ensure!(
            is_disk_full
                || sizes.segments <= SEGMENTS_ALWAYS_ALLOWED
                || sizes.taken_bytes <= sizes.needed_bytes.saturating_mul(SLACK),
            "unbounded",
            "member {m}: the WAL occupies {} segments and {} bytes, but only {} bytes are needed",
            sizes.segments,
            sizes.taken_bytes,
            sizes.needed_bytes
        );
        let (files, _) = slot.disk.used_below(WAL_DIR);
        ensure!(
            files <= sizes.segments + SPARES_MAX,
            "unbounded",
            "member {m}: the WAL directory has {files} files for {} segments",
            sizes.segments
        );
        let open = slot.disk.open_handles();
        ensure!(
            open as usize <= files.max(sizes.segments) + EXTRA_HANDLES
                // A store of the application's own may open any number of files.
                || slot.has_own_store(),
            "unbounded",
            "member {m} has {open} open files, but only {files} WAL files"
        );
        Ok(())
    }

    /// Checks that the member's cached and dirty B-tree nodes stay within their memory limits.
    pub fn check_memory(&self, m: usize) -> Checked {
        let Some(live) = &self.slots[m].live else { return Ok(()) };
        if !A::HAS_SMALL_WRITES {
            return Ok(());
        }
        let (sizes, most) = (live.applier().store().sizes(), live.cache_bytes);
        let dirty = sizes.dirty_bytes as usize;
        ensure!(
            dirty <= most * 2 + DIRTY_SLACK_BYTES
                && sizes.cache_bytes as usize <= most.max(dirty) + DIRTY_SLACK_BYTES,
            "unbounded",
            "member {m} exceeds its memory limit: {sizes:?}, with a cache limit of {most} bytes"
        );
        Ok(())
    }

    /// Called when member `m` has just finished a checkpoint. Checks that its store file is within
    /// `STORE_BYTES_MAX`, and that the member shrinks an oversized one without waiting to be idle.
    pub fn check_shrinks(&mut self, m: usize) -> Checked {
        let applier = self.live(m).applier();
        ensure!(
            applier.store().sizes().file_bytes <= STORE_BYTES_MAX,
            "unbounded",
            "member {m}'s store file keeps growing: {:?}",
            applier.store().sizes()
        );
        ensure!(
            !applier.is_too_long()
                || applier.is_defragmenting()
                || applier.is_checkpoint_postponed(),
            "restless",
            "member {m} does not shrink its store file after a checkpoint: {:?}",
            applier.store().sizes()
        );
        Ok(())
    }

    /// Called before member `m` runs a step of compaction. Checks that the B-tree nodes that
    /// compaction has changed since the last checkpoint began take up less than a quarter of the
    /// cache. At that limit, compaction must wait for a checkpoint, however large the store is. The
    /// check is waived while checkpoints are postponed.
    pub fn check_compaction_waits(&mut self, m: usize) -> Checked {
        let (limit, live) = (self.live(m).cache_bytes as u64 / 4, self.live(m));
        ensure!(
            live.dirtied_by_compaction < limit || live.applier().is_checkpoint_postponed(),
            "unbounded",
            "member {m} keeps compacting although that has dirtied {} bytes since the last \
             checkpoint began",
            live.dirtied_by_compaction
        );
        Ok(())
    }

    /// Checks that the WAL `records` discard only entries that the store holds durably.
    ///
    /// - Before a log restarts at a fetched Raft snapshot, the newest checkpoint must hold the
    ///   snapshot.
    /// - Before entries are trimmed, both of the store's checkpoints must include them.
    /// - A group's log may be dropped only if neither checkpoint needs it.
    pub fn check_discarded_log(&self, m: usize, records: &[Record]) -> Checked {
        let Some(live) = &self.slots[m].live else { return Ok(()) };
        // Listing the checkpoints' groups takes long if there are many, and most batches discard nothing.
        let store = live.applier().store();
        let both = LazyCell::new(|| [store.group_metas(), store.older_group_metas()]);
        for record in records {
            let (group, index, metas, which) = match record {
                Record::LogStart { group, index, .. } => (*group, *index, &both[..1], "newest"),
                Record::Trim { group, index, .. } => (*group, *index, &both[..], "older"),
                Record::DropGroup { group } => {
                    let held = both.iter().filter_map(|metas| applied(metas, *group)).max();
                    ensure!(
                        held.unwrap_or_default() == LogIndex::ZERO,
                        "log-before-store",
                        "member {m} drops the Raft log of group {group}, but a checkpoint still \
                         has the group at {held:?}"
                    );
                    continue;
                }
                _ => continue,
            };
            for metas in metas {
                // The checkpoint may lack a group that is being created or destroyed. There is then
                // nothing to compare.
                let Some(held) = applied(metas, group) else { continue };
                ensure!(
                    held >= index,
                    "log-before-store",
                    "member {m} group {group}: the Raft log is trimmed up to {index}, but the \
                     {which} checkpoint has applied only {held}"
                );
            }
        }
        Ok(())
    }

    /// Called while a checkpoint is being written. Occasionally checks that member `m` could
    /// recover from the older of the two checkpoints that its store keeps.
    pub fn check_older_checkpoint(&self, m: usize) -> Checked {
        let slot = &self.slots[m];
        // The check reads the whole file, so it runs less often as the file grows.
        let one_in = OLDER_ONE_IN * (1 + (slot.disk.used_below(STORE).1 >> 20));
        let skipped = !self.report.trace.events().is_multiple_of(one_in);
        if skipped
            || slot.damaged.is_some()
            || slot.armed_disk_fault.is_some()
            || slot.disk.is_off()
        {
            return Ok(());
        }
        let there = slot.disk.fork_crashed(CrashPlan { mode: CrashMode::All, torn: false });
        let options = StoreOptions { cache_bytes: self.plan.cache_bytes };
        let found = crate::coverage::unrecorded(|| {
            without_newest_meta(&there, Path::new(STORE), options, None)
        });
        ensure!(found.is_ok(), "older-checkpoint", "member {m}: {}", found.unwrap_err());
        Ok(())
    }
}

fn applied(metas: &BTreeMap<GroupId, bytes::Bytes>, group: GroupId) -> Option<LogIndex> {
    let meta = GroupMeta::decode(metas.get(&group)?, Path::new(STORE)).ok()?;
    Some(meta.applied)
}
