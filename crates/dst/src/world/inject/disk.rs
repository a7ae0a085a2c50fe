//! Disk faults: power failures, I/O errors, full disks and slow disks.

use crate::ensure;
use crate::faults::{Act, Fault};
use crate::kit::raft::Checked;
use crate::world::live_member::STORE;
use crate::world::{Application, Event, World};
use quorate_engine::core::action::{Action, Token};
use quorate_engine::core::full_disk::DiskReport;
use quorate_engine::io::MemDisk;
use quorate_engine::types::StorageError;
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan, Fault as DiskFault, FaultKind, FaultOp};

impl<A: Application> World<A> {
    /// Arms a fault on the member's disk by calling `set`, unless one is already armed.
    fn arm_disk_fault(&mut self, m: usize, fault: Fault, down_us: u64, set: impl FnOnce(&MemDisk)) {
        let slot = &mut self.slots[m];
        // On a member that is down, the fault hits the recovery.
        if !slot.is_gone() && slot.armed_disk_fault.is_none() && !slot.wiped {
            slot.armed_disk_fault = Some(fault);
            if slot.live.is_some() {
                slot.restart_at_us = self.now_us + down_us;
            }
            set(&slot.disk);
            self.report.faults.fired(fault);
        }
    }

    pub(super) fn crash_in_write(&mut self, m: usize, after_ops: u64, down_us: u64) {
        self.arm_disk_fault(m, Fault::CrashInWrite, down_us, |disk| {
            disk.set_crash_after(after_ops)
        });
    }

    pub(super) fn disk_error(&mut self, m: usize, down_us: u64) {
        let op = if self.chaos.details.chance(1, 2) { FaultOp::Write } else { FaultOp::Sync };
        let fault = DiskFault::nth(op, FaultKind::Io, 1 + self.chaos.details.below(20));
        self.arm_disk_fault(m, Fault::DiskError, down_us, |disk| disk.inject(fault));
    }

    /// Makes one disk operation of a random kind fail, such as a read, a rename or a file creation.
    pub(super) fn io_error(&mut self, m: usize, draw: u64, down_us: u64) {
        const OPS: [(FaultOp, u64); 10] = [
            (FaultOp::Open, 2),
            (FaultOp::Create, 2),
            (FaultOp::Read, 20),
            (FaultOp::Write, 20),
            (FaultOp::Sync, 20),
            (FaultOp::SetLen, 2),
            (FaultOp::Allocate, 3),
            (FaultOp::Rename, 2),
            (FaultOp::Unlink, 2),
            (FaultOp::SyncDir, 3),
        ];
        let (op, often) = OPS[(draw % OPS.len() as u64) as usize];
        // Only these operations may be given an out-of-space error instead of a generic I/O error.
        let may_fill = matches!(
            op,
            FaultOp::Create | FaultOp::Write | FaultOp::Sync | FaultOp::SetLen | FaultOp::Allocate
        );
        let full = may_fill && (draw >> 8).is_multiple_of(3);
        self.chaos.has_filled_disk |= full;
        let kind = if full { FaultKind::NoSpace } else { FaultKind::Io };
        let fault = DiskFault::nth(op, kind, 1 + (draw >> 16) % often);
        self.arm_disk_fault(m, Fault::IoError, down_us, |disk| disk.inject(fault));
    }

    /// Fills the member's disk except for `slack` bytes, and frees the space after `for_us`.
    pub fn fill_disk(&mut self, member: usize, slack: u64, for_us: u64) {
        let until_us = self.now_us + for_us;
        let slot = &mut self.slots[member];
        if slot.live.is_some() && slot.full_until_us == 0 && !slot.wiped {
            slot.full_until_us = until_us;
            let bytes = slot.disk.used_bytes() + slack;
            slot.disk.set_capacity(Some(bytes));
            match self.full_disk_variant() {
                Some(Fault::SharedBlocks) => self.copy_files(member, STORE),
                Some(quota) => {
                    self.slots[member].disk.set_quota(bytes);
                    self.report.faults.fired(quota);
                }
                None => {}
            }
            self.chaos.has_filled_disk = true;
            self.report.faults.fired(Fault::NoSpace);
            self.at(until_us, Event::Act { act: Act::SpaceBack { member } });
        }
    }

    /// Lets another program take all space for `for_us`, including any that the member frees.
    pub(super) fn exhaust_disk(&mut self, member: usize, for_us: u64) {
        let (slot, until_us) = (&mut self.slots[member], self.now_us + for_us);
        slot.full_until_us = until_us;
        slot.disk.set_capacity(Some(0));
        // `Plan::state_bounds` says why a full disk needs the real interval.
        if let Some(live) = &mut slot.live {
            live.member.state.bounds.idle_ms = live.member.state.bounds.idle_ms.min(1_000);
        }
        self.chaos.has_filled_disk = true;
        self.note(|| format!("{member}: the disk is full for {for_us} us"));
        self.at(until_us, Event::Act { act: Act::SpaceBack { member } });
    }

    /// Gives a full disk its space back ahead of time.
    pub fn free_disk(&mut self, member: usize) {
        self.slots[member].full_until_us = 0;
        self.empty_disk(member);
    }

    /// Returns the fault that accompanies this run's full disks. The two do not combine, because a
    /// quota counts shared blocks for each file.
    fn full_disk_variant(&self) -> Option<Fault> {
        [Fault::SharedBlocks, Fault::DiskQuota].into_iter().find(|fault| self.plan.on(*fault))
    }

    pub(super) fn empty_disk(&mut self, member: usize) {
        let slot = &mut self.slots[member];
        if slot.full_until_us <= self.now_us {
            (slot.full_until_us, slot.has_raced_with_copy) = (0, false);
            slot.disk.set_capacity(None);
            slot.disk.delete_copies();
        }
    }

    /// Returns whether an injected full disk explains `error`.
    pub fn is_full(&self, m: usize, error: &StorageError) -> bool {
        self.slots[m].full_until_us > 0 && error.is_no_space()
    }

    pub fn disk_reported(&mut self, m: usize, report: &DiskReport) {
        if report.is_full() {
            if let Some(fault) = self.full_disk_variant() {
                self.report.faults.mattered(fault);
            }
            self.report.faults.mattered(Fault::NoSpace);
            self.note(|| format!("{m}: {report}"));
        }
    }

    /// Stops a member after an out-of-space error, and restarts it once there is space.
    ///
    /// A full disk may make startup fail, but must never stop a running member. The exceptions are an
    /// injected disk error and a copy that shares blocks, which can fail a write even though its
    /// space was reserved.
    pub fn stop_for_space(&mut self, m: usize, doing: &str, error: &StorageError) -> Checked {
        ensure!(
            doing == "boot"
                || self.slots[m].has_raced_with_copy
                || self.slots[m].armed_disk_fault.is_some(),
            "storage-error",
            "member {m} stopped because its disk is full, during {doing}: {error}"
        );
        self.report.faults.mattered(Fault::NoSpace);
        self.note(|| format!("{m} stops during {doing}: {error}"));
        let until_us = self.slots[m].full_until_us;
        if self.chaos.details.chance(1, 2) {
            self.slots[m].armed_disk_fault = None;
            self.slots[m].disk.clear_faults();
            self.slots[m].disk.kill_process();
        } else {
            self.crash_disk(m);
        }
        self.stop_process(m);
        self.schedule_restart(m, until_us + 1);
        Ok(())
    }

    pub fn defragment(&mut self, m: usize) {
        let slot = &self.slots[m];
        if slot.live.is_none() || slot.wiped {
            return;
        }
        self.report.faults.fired(Fault::Defragment);
        self.deliver_after(1, m, Action::Defragment { token: Token(0) });
    }

    pub(super) fn slow_disk(&mut self, member: usize, for_us: u64) {
        self.report.faults.fired(Fault::SlowDisk);
        self.slots[member].slow_until_us = self.now_us + for_us;
    }

    /// Cuts the member's power, if it is running.
    pub fn power_off(&mut self, m: usize) {
        if self.slots[m].live.is_some() {
            self.crash_disk(m);
            self.stop_process(m);
        }
    }

    /// Crashes the member's disk. Unsynced writes may be lost or torn, if the plan enables those
    /// faults.
    pub fn crash_disk(&mut self, m: usize) {
        let (lost, torn) = (self.plan.on(Fault::LostWrites), self.plan.on(Fault::TornWrites));
        let draw = self.chaos.details.next_u64();
        let slot = &mut self.slots[m];
        let doubtful = slot.disk.has_unsynced_changes();
        slot.disk.reseed(draw);
        slot.armed_disk_fault = None;
        slot.disk.clear_faults();
        match (lost, torn) {
            (true, true) => slot.disk.crash(),
            (true, false) => {
                let mode = CrashMode::ALL[(draw % CrashMode::ALL.len() as u64) as usize];
                slot.disk.crash_with(CrashPlan { mode, torn: false });
            }
            (false, true) => {
                slot.disk.crash_with(CrashPlan { mode: CrashMode::Prefix, torn: true });
            }
            (false, false) => slot.disk.kill_process(),
        }
        let gone = slot.disk.lost();
        // Count these faults only if there were unsynced writes to lose or tear.
        for (on, fault) in [(lost, Fault::LostWrites), (torn, Fault::TornWrites)] {
            if on && doubtful {
                self.report.faults.fired(fault);
                let mattered = match fault {
                    Fault::TornWrites => gone.torn > 0,
                    _ => !gone.is_nothing(),
                };
                if mattered {
                    self.report.faults.mattered(fault);
                }
            }
        }
    }
}
