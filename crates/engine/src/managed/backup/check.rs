//! Proves a backup by restoring it, before it replaces an older one or is reported as saved.
//!
//! The groups are restored one at a time into a scratch directory, which is then deleted.

use super::BackupError;
use super::format::Manifest;
use super::restore::{load, read_file};
use crate::boot::state_dir::{STATE_DIR, remove_all};
use crate::extension::CoreHooks;
use crate::extension::opener::{Replica, Source};
use crate::io::Disk;
use crate::managed::{Services, Settings};
use crate::types::failure::catch_panic;
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::{NodeId, StorageError};
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// A state is only loaded and opened, which reads few pages twice.
const CACHE_BYTES: usize = 4 << 20;

/// Restores the backup `file` as the member `node`, in a directory beside it.
pub(super) fn restore_on_trial(
    disk: &Arc<dyn Disk>,
    file: &Path,
    cluster_name: &str,
    (node, settings): (NodeId, &Settings),
) -> Result<(), BackupError> {
    let dir = file.with_extension("check");
    disk.create_dir_all(&dir)?;

    let checked = restore_groups(disk, (file, &dir), cluster_name, (node, settings));
    let removed = remove_all(&**disk, &dir);
    checked.and(removed.map_err(Into::into))
}

fn restore_groups(
    disk: &Arc<dyn Disk>,
    (file, dir): (&Path, &Path),
    cluster_name: &str,
    (node, settings): (NodeId, &Settings),
) -> Result<(), BackupError> {
    let (Manifest { cluster, groups, .. }, parts) = read_file(&**disk, file, cluster_name)?;
    let names = BTreeMap::from_iter(groups.iter().map(|(group, name, _)| (*group, name.as_str())));

    let member = StoreIdentity { cluster, node, ..StoreIdentity::default() };
    let options = StoreOptions { cache_bytes: CACHE_BYTES };
    let store = Store::create(disk.clone(), &dir.join("db"), member, options)?;

    for part in parts {
        let (group, applied) = (part.position.group, part.position.index);
        let name = names.get(&group).copied().unwrap_or(ROOT_GROUP_NAME);
        let source = Source::Snapshot;
        let replica = Replica { group, name, member, applied, installed: applied, source };

        // The copy is of the same binary as its original, so even a hash of 0 is compared.
        let opener = Services::opener(settings, disk, dir)?;
        let restored = catch_panic(|| Ok(load(&store, &*opener, replica, part)?.check_copy()?));
        let restored = restored.unwrap_or_else(|text| Err(StorageError::application(text).into()));
        restored.map_err(|error: BackupError| BackupError::Unrestorable {
            group: name.to_string(),
            cause: error.to_string(),
        })?;

        remove_all(&**disk, &dir.join(STATE_DIR))?;
    }
    Ok(())
}
