//! Offline defragmentation: rewrites a stopped member's store without its free pages.
//! A running member defragments incrementally instead (`apply::defragmentation`).

use super::BootError;
use crate::cluster::state::ROOT_TREE;
use crate::io::{Disk, OpenMode};
use crate::types::GroupId;
use quorate_storage::btree::{Store, StoreOptions, TreeKind};
use std::path::Path;
use std::sync::Arc;

/// Rewrites the store file, and returns its size in bytes before and after. A crash leaves the old
/// file intact, plus a temporary file that the next attempt removes.
pub fn rewrite(disk: &Arc<dyn Disk>, data_dir: &Path) -> Result<(u64, u64), BootError> {
    let path = data_dir.join("member/snap/db");
    if !disk.exists(&path)? {
        return Err(BootError::NoData { path });
    }
    let _lock = disk.lock(&data_dir.join("member/lock"))?;
    let length = |path: &Path| disk.open(path, OpenMode::Read)?.len();
    let before = length(&path)?;

    let aside = path.with_file_name("db.rewriting");
    if disk.exists(&aside)? {
        disk.unlink(&aside)?;
    }

    let options = StoreOptions::default();
    let old = Store::open_to_read(disk.clone(), &path, options)?;
    let new = Store::create(disk.clone(), &aside, old.identity(), options)?;
    new.raise_format(old.format());
    let mut trees = Vec::new();
    for (group, kind) in old.trees() {
        trees.push(new.copy(&old.tree(group, kind))?);
    }

    // The store has two meta pages, and falls back to the older one if the newer is damaged.
    // Checkpoint twice, so that both describe all the data.
    for _ in 0..2 {
        let views = trees.iter().map(|tree| (tree.group(), tree.kind(), tree.view())).collect();
        let done = new.begin_checkpoint(views, old.group_metas()).run()?;
        trees.iter_mut().for_each(|tree| tree.adopt(&done));
    }
    drop((trees, new, old));

    disk.rename(&aside, &path)?;
    disk.sync_dir(path.parent().expect("the store is in a directory"))?;

    // The store keeps backup copies of its most important pages, for repairing damage. The rewrite
    // has moved every page, so the old copies match no page any more. Make new copies.
    Store::open(disk.clone(), &path, options)?.keep_copies(GroupId::ROOT, TreeKind(ROOT_TREE))?;
    Ok((before, length(&path)?))
}
