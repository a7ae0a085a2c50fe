//! What other programs do to a running member's files, at the end of a run: they delete them, or
//! copy them so that the blocks are shared while the disk is full.
//!
//! The member must keep running, and must restart after a power failure with every write that it
//! has acknowledged.

use super::lost_files::segments;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::plan::SECOND;
use crate::world::live_member::{STORE, WAL_DIR};
use crate::world::{Application, Probe, World};
use quorate_engine::io::Disk;
use quorate_engine::types::GroupId;
use quorate_raft::types::prng::Prng;
use std::path::Path;

/// A member checks its files once a second.
const NOTICE_US: u64 = 2 * SECOND;

impl<A: Application> World<A> {
    pub fn run_other_programs(&mut self) -> Checked {
        let mut rng = self.plan.stream("other-programs");
        for fault in [Fault::SharedBlocks, Fault::DeletedFiles] {
            let m = rng.below(self.slots.len() as u64) as usize;
            if !self.plan.on(fault) || self.slots[m].live.is_none() || self.is_removed(m) {
                continue;
            }
            match fault {
                Fault::SharedBlocks => self.copy_and_fill(m, &mut rng)?,
                _ => self.delete_files(m, &mut rng)?,
            }
            self.power_off(m);
            self.schedule_restart(m, self.now_us + 1);
            self.run_until(self.now_us + self.plan.election_us())?;
            self.wait_for_torn_entries()?;
            self.settle()?;
            self.compare_with_model()?;
        }
        Ok(())
    }

    /// Shares the blocks of the member's files under `path` with a copy. That takes away the space
    /// which a running checkpoint has reserved (docs/operate/disk-full.md).
    pub(super) fn copy_files(&mut self, m: usize, path: &str) {
        if let Some(live) = &self.slots[m].live {
            self.slots[m].has_raced_with_copy |= live.applier().is_checkpoint_running();
            self.slots[m].disk.share_blocks(path);
            self.report.faults.fired(Fault::SharedBlocks);
            self.note(|| format!("{m}: a copy shares the blocks of {path}"));
        }
    }

    /// Fills the disk and shares its blocks, so that for a few election timeouts not even a repair in
    /// place can be written.
    pub fn block_overwrites(&mut self, m: usize) -> Checked {
        self.exhaust_disk(m, NOTICE_US + 3 * self.plan.election_us());
        self.run_until(self.now_us + NOTICE_US)?;
        if self.slots[m].live.as_ref().is_some_and(|it| !it.applier().is_checkpoint_running()) {
            self.copy_files(m, "/data");
        }
        Ok(())
    }

    fn copy_and_fill(&mut self, m: usize, rng: &mut Prng) -> Checked {
        let for_us = 2 * (NOTICE_US + self.plan.timeout_us) + SECOND;
        let until_us = self.now_us + for_us;
        if rng.chance(1, 3) {
            // The member has no time to notice that its WAL is shared.
            self.copy_files(m, WAL_DIR);
            self.slots[m].has_raced_with_copy = true;
        }
        self.fill_disk(m, rng.below(2) * rng.below(self.plan.segment_bytes), for_us);
        self.write_filler_and_wait()?;
        self.copy_files(m, "/data");
        self.write_filler_and_wait()?;
        self.run_until(until_us + NOTICE_US)
    }

    fn delete_files(&mut self, m: usize, rng: &mut Prng) -> Checked {
        let (disk, one_in) = (self.slots[m].disk.clone(), rng.between(1, 3));
        self.report.faults.fired(Fault::DeletedFiles);
        // Until the member has noticed, a power failure would lose the files. The checkers that
        // read them skip a damaged member.
        let damaged = self.slots[m].damaged.replace(Fault::DeletedFiles);
        for path in disk.files() {
            let is_store = path == Path::new(STORE);
            if is_store && rng.chance(1, 2) || path.starts_with(WAL_DIR) && rng.chance(1, one_in) {
                let dir = path.parent().expect("a file is in a directory");
                disk.unlink(&path).and_then(|()| disk.sync_dir(dir)).expect("no fault is armed");
                self.note(|| format!("{m}: {} is deleted", path.display()));
            }
        }
        if rng.chance(1, 2) {
            self.deny_space_to_restore(m)?;
        }
        self.write_filler_and_wait()?;
        self.slots[m].damaged = damaged;
        ensure!(disk.used_below(STORE).0 == 1, "damage-unrepaired", "member {m} has no store file");
        self.write_filler_and_wait()
    }

    /// Checks that a member without space for its deleted files completes no scrub, and stores no
    /// entry that a restart would not find.
    fn deny_space_to_restore(&mut self, m: usize) -> Checked {
        // Such a member is not promised to keep running on a full disk (docs/engine/state.md).
        if self.slots[m].has_own_store() {
            return Ok(());
        }
        let (request, slot) = (self.now_us, &self.slots[m]);
        let (node, disk) = (slot.node, slot.disk.clone());
        let last =
            |w: &World<A>| w.checkers.safety.synced_log(node, GroupId::ROOT).map(|it| it.last());
        self.exhaust_disk(m, u64::MAX / 2);
        self.start_fast_scrub(m);
        self.run_until(self.now_us + NOTICE_US)?;
        let before = last(self);
        self.probe_and_wait(GroupId::ROOT, Probe::Free)?;
        self.run_until(self.now_us + self.plan.tick_us)?;
        if let Some(live) = &self.slots[m].live {
            let lacks_segment = segments(&disk).len() < live.member.log.wal.sizes().segments;
            ensure!(
                live.member.core.repair_status().scrub.request_done < request
                    || !lacks_segment && disk.used_below(STORE).0 == 1,
                "scrub-schedule",
                "member {m} completes a scrub, but has only the files {:?}",
                disk.files()
            );
            ensure!(
                !lacks_segment || last(self) <= before,
                "durable-log",
                "member {m} stores entries after {before:?} while a WAL segment is deleted"
            );
        }
        self.free_disk(m);
        Ok(())
    }

    /// Sends a write, which may be refused, and gives the members time to check their files.
    fn write_filler_and_wait(&mut self) -> Checked {
        self.probe_and_wait(GroupId::ROOT, Probe::Write("files"))?;
        self.run_until(self.now_us + NOTICE_US)
    }
}
