//! A step of a lent group's compaction. It reads old pages, which often have to come from the disk.

use super::Loan;
use crate::StateMachine;
use crate::extension::{ApplyHooks, Compaction};
use crate::types::StorageError;
use quorate_raft::probes::probe;

#[derive(Debug)]
pub(crate) struct CompactionStep {
    pub before: Compaction,
    /// Whether the step ends before a page that is not in memory, and whether it thus did nothing.
    pub avoids_disk: bool,
    pub is_stalled: bool,
    /// The step ends early once it has dirtied this much, so that a checkpoint can run.
    dirtied_bytes_max: u64,
    pub(in crate::apply) dirtied_bytes: u64,
    /// Whether more work remains.
    pub(in crate::apply) result: Result<bool, StorageError>,
}

impl CompactionStep {
    pub(in crate::apply) fn new(before: Compaction, dirtied_bytes_max: u64) -> CompactionStep {
        CompactionStep {
            before,
            avoids_disk: false,
            is_stalled: false,
            dirtied_bytes_max,
            dirtied_bytes: 0,
            result: Ok(true),
        }
    }

    /// Examines up to `budget` records, in parts of `part_max`.
    pub fn run<M: StateMachine>(&mut self, loan: &mut Loan<M>, mut budget: usize, part_max: usize) {
        let machine = &mut loan.state.machine;
        M::Extension::on_cluster_version(machine, loan.version);
        if self.avoids_disk {
            budget = M::Extension::warm_records(machine, budget);
            self.is_stalled = budget == 0;
            if self.is_stalled {
                return probe("apply/compaction-waits-for-page");
            }
        }

        let dirty_before = loan.store.sizes().dirty_bytes;
        loop {
            let part = budget.min(part_max);
            budget -= part;
            self.result = M::Extension::compact_step(machine, part);
            self.dirtied_bytes = loan.store.sizes().dirty_bytes.saturating_sub(dirty_before);

            let is_pending = self.result.is_ok() && M::Extension::compaction(machine).is_pending();
            if !is_pending || budget == 0 || self.dirtied_bytes >= self.dirtied_bytes_max {
                return;
            }
        }
    }
}
