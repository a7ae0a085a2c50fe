//! Damage at rest on one member: corrupts bytes that had been written and synced correctly.
//!
//! A member is damaged only if every active configuration keeps a quorum without it and without the
//! other damaged, wiped or gone members. Damaged data must never be served or truncated away.
//!
//! A running member must repair whatever damage it finds (`checkers::repair`). It may refuse to
//! start only after the kinds of damage that docs/concepts/failures.md lists, and must then name the file.

use crate::ensure;
use crate::faults::{Act, Fault};
use crate::kit::raft::Checked;
use crate::world::live_member::{STORE, WAL_DIR};
use crate::world::{Application, Condition, Event, Gone, World};
use quorate_engine::boot::BootError;
use quorate_engine::types::StorageError;
use quorate_engine::types::version::ClusterVersion;
use quorate_raft::types::prng::Prng;
use std::path::{Path, PathBuf};

const PAGE: usize = 4096;
const SECTOR: usize = 512;
const META_PAGES: usize = 2;
/// Bit rot corrupts up to 2^n locations in a file, where n is a random number below this constant.
const ROT_DOUBLINGS: u64 = 6;
/// Offset of the format number in a WAL segment.
const FORMAT_AT: usize = 8;
const EIO: i32 = 5;
const DAMAGES: [Fault; 5] =
    [Fault::BitRot, Fault::LatentSector, Fault::ZeroedPage, Fault::StalePage, Fault::Misdirected];

impl<A: Application> World<A> {
    /// Takes a copy of the member's disk, and schedules the corruption of the real disk for
    /// `wait_us` later.
    ///
    /// The copy is a source of stale pages. Comparing it with the disk also shows where the WAL has
    /// grown in the meantime (see `safe_end`).
    pub(super) fn schedule_damage(&mut self, member: usize, fault: Fault, draw: u64, wait_us: u64) {
        if fault == Fault::UnreplicatedDamage {
            self.partition(&Act::IsolateLeader);
        }
        if !DAMAGES.contains(&fault) {
            self.after(wait_us, Event::Act { act: Act::Damage { member, fault, draw } });
        } else if self.may_damage(member) {
            let old = self.slots[member].disk.fork();
            self.slots[member].earlier = Some(old);
            self.after(wait_us, Event::Act { act: Act::Damage { member, fault, draw } });
        }
    }

    pub(super) fn may_damage(&self, m: usize) -> bool {
        let slot = &self.slots[m];
        let mut lost = self.lost_voters();
        let fresh = lost.insert(slot.node);
        // Damage each member only once, so that any error it reports has a single cause. Look at
        // the member's own `Slot` to see whether it is damaged already, because `lost` lists only
        // voters and would miss a damaged learner.
        let whole = slot.damaged.is_none() && !slot.wiped && !slot.is_gone();
        let quiet = slot.armed_disk_fault.is_none() && whole;
        // The previous release cannot repair anything.
        let can_repair = self.chaos.roster.root.version >= ClusterVersion::V2;
        fresh && quiet && can_repair && self.has_quorum_without(&lost)
    }

    pub(super) fn damage(&mut self, m: usize, fault: Fault, draw: u64) {
        let Some(earlier) = self.slots[m].earlier.take() else { return };
        if !self.may_damage(m) {
            return;
        }
        let mut rng = Prng::new(draw);
        let disk = self.slots[m].disk.clone();
        let now = disk.fork();
        let in_log = rng.chance(1, 2);
        // Often damage the most recently written part of the WAL, because the member no longer
        // needs much of the older data.
        let hits_new_data = in_log && rng.chance(1, 2);
        let path = if in_log {
            let mut logs: Vec<PathBuf> =
                now.files().into_iter().filter(|p| p.starts_with(WAL_DIR)).collect();
            logs.retain(|p| earlier.contents(p).is_some());
            if logs.is_empty() {
                return;
            }
            let is_growing = |p: &PathBuf| earlier.contents(p) != now.contents(p);
            match logs.iter().position(is_growing).filter(|_| hits_new_data) {
                Some(at) => logs.swap_remove(at),
                None => logs.swap_remove(rng.below(logs.len() as u64) as usize),
            }
        } else {
            PathBuf::from(STORE)
        };
        let (Some(old), Some(new)) = (earlier.contents(&path), now.contents(&path)) else { return };
        // Skip a file that has unsynced writes. They would hide the corrupted bytes from reads, or
        // overwrite them.
        if disk.contents(&path).as_ref() != Some(&new) {
            return;
        }
        let unit = if in_log { SECTOR } else { PAGE };
        let is_one_mirrored_sector = in_log && has_mirrors(&new) && rng.chance(3, 4);
        let places: Vec<usize> = if in_log && !is_one_mirrored_sector {
            let Some(end) = safe_end(&old, &new) else { return };
            (0..end / unit).collect()
        } else {
            (0..new.len() / unit).collect()
        };
        let at = |i: usize| i * unit..(i + 1) * unit;
        let stale = |i: &usize| old.get(at(*i)).is_some_and(|page| page != &new[at(*i)]);
        let written = |i: &usize| new[at(*i)].iter().any(|b| *b != 0);
        let mut chosen: Vec<usize> = match fault {
            Fault::StalePage => places.iter().copied().filter(stale).collect(),
            _ if hits_new_data && is_one_mirrored_sector => {
                places.iter().copied().filter(stale).collect()
            }
            _ => places.iter().copied().filter(written).collect(),
        };
        if chosen.is_empty() {
            return;
        }
        // Sometimes target the meta pages, which every start reads and which determine the meaning
        // of all other pages.
        let metas = !in_log && rng.chance(1, 6);
        if metas {
            chosen.retain(|i| *i < META_PAGES);
            if chosen.is_empty() {
                return;
            }
        }
        let here = chosen.swap_remove(rng.below(chosen.len() as u64) as usize);
        let offset = (here * unit) as u64;
        if fault == Fault::Misdirected && chosen.is_empty() {
            return;
        }
        // The simulator learns what a member has recovered by reading its WAL from the device, so the
        // page cache hides only damage that leaves the WAL readable.
        let is_hidden = (!in_log || is_one_mirrored_sector) && rng.chance(1, 2);
        let has_block_gap = self.plan.segment_bytes >= 8 * PAGE as u64;
        let mut damage = || match fault {
            Fault::BitRot => {
                disk.flip_bit(&path, (offset * 8) + rng.below(unit as u64 * 8));
                // Bit rot usually hits several locations. The extra ones avoid the store's two meta
                // pages, because the store is lost if both are damaged.
                chosen.retain(|i| !is_one_mirrored_sector && (in_log || *i >= META_PAGES));
                for _ in 1..1u64 << rng.below(ROT_DOUBLINGS) {
                    let Some(more) = pop_any(&mut chosen, &mut rng) else { break };
                    disk.flip_bit(&path, ((more * unit) as u64 * 8) + rng.below(unit as u64 * 8));
                }
            }
            // A whole physical block. The WAL keeps its two copies that far apart, except in tiny
            // segments.
            Fault::LatentSector
                if (!in_log || is_one_mirrored_sector && has_block_gap) && rng.chance(1, 2) =>
            {
                disk.make_unreadable(&path, offset - offset % PAGE as u64, PAGE as u64);
            }
            Fault::LatentSector if in_log && !is_one_mirrored_sector => {
                let sectors = rng.between(1, (places.len() - here) as u64);
                disk.make_unreadable(&path, offset, sectors * SECTOR as u64);
            }
            Fault::LatentSector => {
                let sectors = (unit / SECTOR) as u64;
                disk.make_unreadable(&path, offset + rng.below(sectors) * SECTOR as u64, 1);
            }
            Fault::ZeroedPage => disk.overwrite(&path, offset, &vec![0; unit]),
            Fault::StalePage => disk.overwrite(&path, offset, &old[at(here)]),
            _ => {
                // A misdirected write: overwrite the page with another page of the same file.
                let other = chosen[rng.below(chosen.len() as u64) as usize];
                disk.overwrite(&path, offset, &new[at(other)]);
            }
        };
        if is_hidden {
            disk.on_device(damage)
        } else {
            damage()
        }
        self.report.faults.fired(fault);
        self.slots[m].damaged = Some(fault);
        // The pages that a start needs have no second copy while their checkpoint is being written,
        // or if the disk had no space for one.
        let is_saving = self.slots[m].live.as_ref().is_some_and(|it| it.member.store.is_saving());
        let is_data_page = !in_log && here >= META_PAGES;
        self.slots[m].must_restart =
            is_one_mirrored_sector || is_data_page && !is_saving && !self.chaos.has_filled_disk;
        self.note(|| format!("{m}: {} in {} at {offset}", fault.name(), path.display()));
        // Restart the member half of the time, so that it reads the damaged bytes. A running member
        // has most data cached, and would usually overwrite them unread.
        if self.slots[m].live.is_some() && rng.chance(1, 2) {
            self.power_off(m);
            self.schedule_restart(m, self.now_us + self.plan.tick_us);
        }
    }

    /// Saves a copy of each running member's disk before the power failure at the end of the run.
    /// `rot_while_off`, which corrupts a disk while all members are down, needs such an earlier
    /// copy of that disk. Does nothing in runs without disk corruption.
    pub fn copy_disks_for_damage(&mut self) {
        if DAMAGES.iter().any(|fault| self.plan.on(*fault)) {
            for slot in self.slots.iter_mut().filter(|slot| slot.live.is_some()) {
                slot.earlier = Some(slot.disk.fork());
            }
        }
    }

    /// Corrupts one member's files while all members are down. The damage is likely to be found,
    /// because no cache hides it and the final checks read all data after the restart.
    pub fn rot_while_off(&mut self) {
        let on: Vec<Fault> = DAMAGES.iter().copied().filter(|fault| self.plan.on(*fault)).collect();
        if on.is_empty() {
            return;
        }
        let draw = self.chaos.details.next_u64();
        let fault = on[(draw % on.len() as u64) as usize];
        let first = (draw >> 16) as usize % self.slots.len();
        let order = (0..self.slots.len()).map(|i| (first + i) % self.slots.len());
        if let Some(m) = order.into_iter().find(|m| self.may_damage(*m)) {
            self.damage(m, fault, draw);
        }
    }

    /// Returns whether the damage injected into the member's files explains `error`.
    pub fn is_damage(&self, m: usize, error: &StorageError) -> bool {
        match (self.slots[m].damaged, error) {
            (
                Some(Fault::LatentSector | Fault::LostFiles | Fault::AimedDamage),
                StorageError::Io { op, source, .. },
            ) => *op == "read" && source.raw_os_error() == Some(EIO),
            (Some(_), StorageError::Corrupt { .. }) => true,
            _ => false,
        }
    }

    /// Handles a member that has run into injected disk damage. Checks that its error names one of
    /// its own files, and takes the member down permanently.
    pub fn damage_found(&mut self, m: usize, doing: &str, error: &StorageError) -> Checked {
        let fault = self.slots[m].damaged.expect("the caller checked for damage");
        self.note(|| format!("{m} stops during {doing}, after {}: {error}", fault.name()));
        let path = match error {
            StorageError::Corrupt { path, .. } | StorageError::Io { path, .. } => path.as_path(),
            _ => Path::new(""),
        };
        ensure!(
            path.starts_with("/data"),
            "damage-unnamed",
            "member {m} failed during {doing} with an error that names none of its files: {error}"
        );
        ensure!(
            doing == "boot",
            "damage-unrepaired",
            "member {m} stops during {doing} instead of repairing the damage: {error}"
        );
        let is_wal = path.starts_with(WAL_DIR);
        self.report.coverage.reached(if is_wal {
            "start-refused-for-wal"
        } else {
            "start-refused-for-store"
        });
        self.gone_damaged(m, fault)
    }

    /// Handles a member that has refused to start because injected disk damage has made its files
    /// inconsistent with each other. Takes the member down permanently.
    pub fn refuses_damage(&mut self, m: usize, error: &BootError) -> Checked {
        let fault = self.slots[m].damaged.expect("the caller checked for damage");
        self.note(|| format!("{m} refuses to start, {}: {error}", fault.name()));
        self.report.coverage.reached("start-refused-for-lost-data");
        self.gone_damaged(m, fault)
    }

    fn gone_damaged(&mut self, m: usize, fault: Fault) -> Checked {
        ensure!(
            !self.slots[m].must_restart,
            "damage-unrepaired",
            "member {m} refuses to start, although its damage can be repaired"
        );
        self.report.faults.mattered(fault);
        self.slots[m].armed_disk_fault = None;
        self.slots[m].disk.clear_faults();
        if self.slots[m].live.is_some() {
            self.stop_process(m);
        }
        self.slots[m].condition = Condition::Gone(Gone::Damaged);
        Ok(())
    }
}

/// Returns whether the WAL segment with these contents stores its metadata twice.
pub(super) fn has_mirrors(segment: &[u8]) -> bool {
    (2..=quorate_storage::wal::FORMAT).contains(&segment_format(segment))
}

/// Returns the format of the WAL segment with these contents.
pub(super) fn segment_format(segment: &[u8]) -> u32 {
    segment.get(FORMAT_AT).copied().map_or(0, u32::from)
}

fn pop_any(from: &mut Vec<usize>, rng: &mut Prng) -> Option<usize> {
    let at = rng.below(from.len().max(1) as u64) as usize;
    (at < from.len()).then(|| from.swap_remove(at))
}

/// Returns the offset in a WAL file below which the member is sure to recognize any damage as
/// damage. It is the first offset at which the file (`new`) differs from an earlier copy (`old`),
/// or `None` if they do not differ. The member has since written data at that offset, so it cannot
/// mistake damage before the offset for a torn final write.
fn safe_end(old: &[u8], new: &[u8]) -> Option<usize> {
    old.iter().zip(new).position(|(a, b)| a != b)
}
