//! Backs up a member, and restores the backup on another disk under power failures and damage.
//!
//! The restored member is only opened and compared, so the main run is not disturbed.

use super::User;
use super::spec::Spec;
use crate::ensure;
use crate::kit::invariants::{Checked, Violation};
use crate::world::World;
use quorate_engine::boot::{BootConfig, Bootstrap, boot};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::managed::Managed;
use quorate_engine::managed::backup::{BackupWriter, Backups, Pinned, restore};
use quorate_engine::types::Incarnation;
use quorate_engine::{BackupError, ClusterId, GroupId, LogIndex, Member, NodeId, StorageError};
use std::path::Path;
use std::sync::Arc;

const BACKUP: &str = "/backup";
const NAME: &str = "simulation";

/// The index of each group's state in a backup, and the result of its check.
type Saved = (Vec<(GroupId, LogIndex)>, Result<(), BackupError>);

fn violation(what: &str, error: impl std::fmt::Display) -> Violation {
    Violation { rule: "backup-restore", detail: format!("{what}: {error}") }
}

fn config(spec: &Spec, bootstrap: Bootstrap) -> BootConfig<Managed> {
    let core = CoreConfig::new(ClusterId(2), NodeId(2), Incarnation(2), 2);
    let mut config = BootConfig::<Managed>::new("/data", core, bootstrap);
    config.extension = spec.settings(None);
    config.wal.segment_bytes = 16 << 10;
    config
}

fn new_member() -> Bootstrap {
    Bootstrap::New { members: vec![Member { id: NodeId(2), ..Member::default() }], groups: vec![] }
}

fn restore_on(spec: &Spec, disk: &MemDisk) -> Result<(), BackupError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let backups = Backups::open(&*disk, &[BACKUP], NAME)?;
    restore(&disk, &config(spec, new_member()), &backups, || Ok(()))
}

impl World<User<'_>> {
    pub(super) fn check_backup(&mut self) -> Checked {
        let spec = self.app.spec;
        let mut rng = self.plan.stream("backup");
        let (groups, m) = (self.groups(), rng.below(self.slots.len() as u64) as usize);
        let slot = &self.slots[m];
        let is_sound = slot.damaged.is_none() && slot.armed_disk_fault.is_none();
        // A real backup waits for the groups that a thread holds. This one uses the applier directly.
        let is_idle = slot.live.as_ref().is_some_and(|live| live.applying.is_empty());
        if !is_sound || !is_idle || !self.is_member(m) || self.groups_on(m) != groups {
            return Ok(());
        }
        let disk = MemDisk::new(rng.next_u64());
        let Some((indexes, checked)) = self.save_backup(m, &disk, None)? else { return Ok(()) };
        checked.map_err(|error| violation("a backup fails", error))?;
        self.report.count("backups", 1);

        let crash_after = 1 + self.plan.stream("interrupted-backup").below(40);
        self.check_interrupted_backup(m, &disk.fork(), crash_after)?;

        let damaged = disk.fork();
        let bits = 8 * damaged.contents(BACKUP).map_or(1, |bytes| bytes.len() as u64);
        damaged.flip_bit(BACKUP, rng.below(bits));
        let refused = restore_on(spec, &damaged);
        ensure!(
            matches!(refused, Err(BackupError::Invalid { .. })) && damaged.files().len() == 1,
            "backup-restore",
            "restoring a damaged backup gave {refused:?}, and left {:?}",
            damaged.files()
        );

        disk.set_crash_after(1 + rng.below(60));
        let interrupted = restore_on(spec, &disk);
        disk.clear_crash_after();
        disk.crash();
        let open = || boot(Arc::new(disk.clone()), config(spec, Bootstrap::Never));
        let member = match (open(), interrupted) {
            (Ok(member), _) => member,
            (Err(error), Ok(())) => {
                return Err(violation("a restored member does not start", error));
            }
            (Err(_), Err(_)) => {
                restore_on(spec, &disk)
                    .map_err(|error| violation("a second restore fails", error))?;
                disk.crash();
                open().map_err(|error| violation("a restored member does not start", error))?
            }
        };
        for (group, index) in indexes {
            let view = member.state.applier.view(group);
            let view = view.ok_or_else(|| violation("a restored member lacks a group", group))?;
            self.app.references[&group].check_state("a restored member", index, &view)?;
        }
        Ok(())
    }

    /// Cuts the power while a second backup is checked, which must leave a whole file.
    fn check_interrupted_backup(&mut self, m: usize, disk: &MemDisk, crash_after: u64) -> Checked {
        self.save_backup(m, disk, Some(crash_after))?;
        disk.crash();

        let opened = Backups::open(disk, &[BACKUP], NAME);
        opened.map(drop).map_err(|error| violation("an interrupted backup spoils the last", error))
    }

    /// Returns `None` if the member has failed.
    fn save_backup(
        &mut self,
        m: usize,
        disk: &MemDisk,
        crash_after: Option<u64>,
    ) -> Result<Option<Saved>, Violation> {
        let (machine_type, settings) = (self.app.spec.machine_type, self.app.spec.settings(None));
        let (cluster, live) = (self.cluster, self.live(m));
        let (root, groups) = (live.root(), live.group_ids());
        let applier = &mut live.member.state.applier;
        let mut save = || {
            let (disk, path) = (Arc::new(disk.clone()), Path::new(BACKUP));
            let mut writer = BackupWriter::create(disk, path, 1, (cluster, NAME), &root)?;
            let mut indexes = Vec::new();
            for &group in groups.iter().rev() {
                let Some(pinned) = Pinned::of(applier, group)? else { return Ok(None) };
                let mut frames = pinned.into_frames(machine_type, root.version);
                while let Some(frame) = frames.next()? {
                    writer.add_frame(&frame)?;
                }
                indexes.extend(applier.meta(group).map(|meta| (group, meta.applied)));
            }
            Ok(Some((writer, indexes)))
        };
        let saved: Result<_, StorageError> = save();
        let saved = saved.or_else(|error| self.storage_error(m, "a backup", &error).map(|()| None));
        let Some((writer, indexes)) = saved? else { return Ok(None) };

        if let Some(operations) = crash_after {
            disk.set_crash_after(operations);
        }
        let finished = writer.finish(NodeId(2), &settings);
        disk.clear_crash_after();
        Ok(Some((indexes, finished)))
    }
}
