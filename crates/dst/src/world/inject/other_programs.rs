//! What other programs do to a running member's files, at the end of a run: they delete them, or
//! copy them so that the blocks are shared while the disk is full.
//!
//! The member must keep running, and must restart after a power failure with every write that it
//! has acknowledged.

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
    /// which a running checkpoint has reserved (docs/disk-full.md).
    pub(super) fn copy_files(&mut self, m: usize, path: &str) {
        if let Some(live) = &self.slots[m].live {
            self.slots[m].has_raced_with_copy |= live.applier().is_checkpoint_running();
            self.slots[m].disk.share_blocks(path);
            self.report.faults.fired(Fault::SharedBlocks);
            self.note(|| format!("{m}: a copy shares the blocks of {path}"));
        }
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
            if (path.starts_with(WAL_DIR) || path == Path::new(STORE)) && rng.chance(1, one_in) {
                let dir = path.parent().expect("a file is in a directory");
                disk.unlink(&path).and_then(|()| disk.sync_dir(dir)).expect("no fault is armed");
                self.note(|| format!("{m}: {} is deleted", path.display()));
            }
        }
        self.write_filler_and_wait()?;
        self.slots[m].damaged = damaged;
        ensure!(disk.used_below(STORE).0 == 1, "damage-unrepaired", "member {m} has no store file");
        self.write_filler_and_wait()
    }

    /// Sends a write, which may be refused, and gives the members time to check their files.
    fn write_filler_and_wait(&mut self) -> Checked {
        self.probe_and_wait(GroupId::ROOT, Probe::Write("files"))?;
        self.run_until(self.now_us + NOTICE_US)
    }
}
