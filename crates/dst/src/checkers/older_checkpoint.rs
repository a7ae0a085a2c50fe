//! Checks that a member could recover from the older of its store's two checkpoints.

use crate::kit::raft::LogShape;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::types::{GroupId, StorageError};
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::types::Expected;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const PAGE: u64 = 4096;

/// Checks that the store at `path` could recover from its older checkpoint. Erases the newest meta
/// page, verifies the checkpoint that remains, and checks that the Raft `logs` continue from it
/// without a gap. `disk` is modified, so pass a copy.
pub fn without_newest_meta(
    disk: &MemDisk,
    path: &Path,
    logs: Option<&BTreeMap<GroupId, LogShape>>,
) -> Result<(), String> {
    let options = StoreOptions::default();
    let arc: Arc<dyn Disk> = Arc::new(disk.clone());
    let newest = Store::open(arc.clone(), path, options).map_err(|error| error.to_string())?;
    let (checkpoint, metas) = (newest.checkpoint(), newest.group_metas());
    drop(newest);
    disk.overwrite(path, checkpoint % 2 * PAGE, &[0; PAGE as usize]);
    let older = match Store::open(arc, path, options) {
        Ok(older) => older,
        // The remaining meta page is invalid, after a torn write. There is no older checkpoint to
        // verify.
        Err(StorageError::Corrupt { expected: Expected::MetaPage, .. }) => return Ok(()),
        Err(error) => {
            return Err(format!(
                "the store does not open without checkpoint {checkpoint}: {error}"
            ));
        }
    };
    if older.checkpoint() + 1 != checkpoint {
        return Ok(());
    }
    let report = older.verify().map_err(|error| error.to_string())?;
    if !report.problems.is_empty() {
        return Err(format!(
            "checkpoint {} fails verification (the newest is {checkpoint}): {:?}",
            older.checkpoint(),
            report.problems
        ));
    }
    let held = older.group_metas();
    for (group, log) in logs.into_iter().flatten() {
        let (Some(old), Some(new)) = (held.get(group), metas.get(group)) else { continue };
        let decode = |bytes| GroupMeta::decode(bytes, path).map_err(|error| error.to_string());
        let (old, new) = (decode(old)?, decode(new)?);
        // The Raft log must hold every entry after the older checkpoint, unless the member has
        // installed a Raft snapshot since that checkpoint.
        if log.start.0 > old.applied && new.installed.0 <= old.applied {
            return Err(format!(
                "group {group}: the Raft log begins after {}, but checkpoint {} has applied only \
                 {}",
                log.start.0,
                older.checkpoint(),
                old.applied
            ));
        }
    }
    Ok(())
}
