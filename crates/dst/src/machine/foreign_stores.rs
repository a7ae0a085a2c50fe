//! Starts copies of a member whose store of the application's own is not the one that its log belongs to.

use super::User;
use crate::ensure;
use crate::kit::invariants::Checked;
use crate::world::World;
use quorate_engine::boot::{boot, engine::Engine};
use quorate_engine::extension::ApplyHooks;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use quorate_engine::managed::{Managed, Services};
use quorate_engine::{GroupId, StorageError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const STORES: &str = "/data/member/state";

/// Returns the directories of the root group's stores, oldest first.
fn root_stores(disk: &MemDisk) -> Vec<PathBuf> {
    let names = disk.list(Path::new(STORES)).unwrap_or_default();
    let index = |name: &String| name.strip_prefix("1-")?.parse::<u64>().ok();
    let mut indexes: Vec<u64> = names.iter().filter_map(index).collect();
    indexes.sort_unstable();
    indexes.iter().map(|index| format!("{STORES}/1-{index}").into()).collect()
}

/// Replaces the root group's stores on `to` with the newest one on `from`, and returns whether that has
/// been used.
fn transplant(from: &MemDisk, to: &MemDisk) -> Result<bool, StorageError> {
    let Some(source) = root_stores(from).pop() else { return Ok(false) };
    for dir in root_stores(to) {
        to.list(&dir)?.iter().try_for_each(|name| to.unlink(&dir.join(name)))?;
        for name in from.list(&source)? {
            let content = from.contents(source.join(&name)).unwrap_or_default();
            to.open(&dir.join(name), OpenMode::CreateNew)?.write_at(&[&content], 0)?;
        }
    }
    from.exists(&source.join(".quorate"))
}

impl World<User<'_>> {
    /// Returns member `m` on `disk`, if it starts with the store of member `from`.
    fn start_with_store(
        &mut self,
        m: usize,
        disk: MemDisk,
        from: usize,
    ) -> Option<Engine<Managed>> {
        if !transplant(&self.slots[from].disk.fork(), &disk).ok()? {
            return None;
        }
        self.report.count("foreign stores", 1);
        let slot = &self.slots[m];
        boot(Arc::new(disk), self.boot_config(&slot.setup, slot.incarnation, slot.process)).ok()
    }

    pub(super) fn check_foreign_stores(&mut self) -> Checked {
        let Some(early_disk) = self.app.early_disk.take() else { return Ok(()) };
        if let Some(member) = self.start_with_store(0, early_disk, 0) {
            let stored = member.state.applier.machine(GroupId::ROOT).map(Services::stored_index);
            let (_, last) = member.core.logged(GroupId::ROOT).unwrap_or_default();
            ensure!(
                stored <= Some(last),
                "foreign-store",
                "member 0 starts with a store at {stored:?}, although its log ends at {last}"
            );
        }
        let mut members = self.up();
        members.retain(|m| self.is_member(*m) && self.slots[*m].damaged.is_none());
        if let [m, other, ..] = members[..] {
            let started = self.start_with_store(m, self.slots[m].disk.fork(), other);
            ensure!(
                started.is_none(),
                "foreign-store",
                "member {m} starts with the store of member {other}"
            );
        }
        Ok(())
    }
}
