//! Checks what small commands expand to: the memory of their results, and the count from which a
//! keyspace's uncompressed size follows.

use crate::checkers::history::proposals_of;
use crate::checkers::invariants::is_corrupted;
use crate::workload::FILLED_VALUE_BYTES;
use crate::world::World;
use quorate::kv::AppliedBatch;
use quorate::kv::codec::command::encode_proposal;
use quorate::kv::types::{Entry, GroupId};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::codec::command_batch;

/// Bytes that a step may process for each record of its budget.
const RECORD_BYTES: usize = 4 << 10;
/// Number of stored values that a command may rewrite beyond the budget.
const EXTRA_VALUES: usize = 2;
/// The history is scanned after one batch in this many.
const RECOUNT_ONE_IN: u64 = 64;

#[easy_ext::ext(ExpansionExt)]
pub(crate) impl World {
    /// Checks the values in a batch's events. A command that is applied at once may hold a step's
    /// worth, besides those in its own entry, and one in steps as much as the overwrite buffer. The
    /// earlier commands of the batch may hold another step's worth.
    fn check_expansion(&mut self, m: usize, batch: &AppliedBatch, took_steps: bool) -> Checked {
        let worker = &self.live(m).member.state;
        let Some(job) = worker.newest() else { return Ok(()) };
        let step = worker.bounds.compact_entries * RECORD_BYTES;
        let earlier = if job.entries.len() > 1 { step } else { 0 };
        let newest = job.entries.last().cloned();
        let own = newest.map_or(0, |entry| self.own_bytes(&entry));
        let at_once =
            earlier + step + own + EXTRA_VALUES * self.plan.value_bytes_max.max(FILLED_VALUE_BYTES);
        let bound = if took_steps { self.plan.buffer_bytes() as usize } else { at_once };
        let events = batch.changes.events.events.iter().flat_map(|(_, events)| events);
        let held: usize = events.map(|event| event.kv.value.len()).sum();
        ensure!(
            held <= bound && !is_corrupted("command-memory"),
            "command-memory",
            "member {m} group {} holds {held} bytes of values after entry {}, which has {own} \
             bytes; the limit is {bound}",
            batch.group,
            batch.index
        );
        match batch.index.0.is_multiple_of(RECOUNT_ONE_IN) {
            true => self.check_saved_bytes(m, batch.group),
            false => Ok(()),
        }
    }

    /// Returns the size of an entry with its values decompressed. Those of a command batch are held only
    /// up to the size of the overwrite buffer.
    fn own_bytes(&self, entry: &Entry) -> usize {
        let sent: usize = proposals_of(entry).map(|it| encode_proposal(&it).len()).sum();
        let is_batch = command_batch::count(&entry.data) > 1;
        let limit = if is_batch { self.plan.buffer_bytes() as usize } else { usize::MAX };

        entry.data.len().max(sent.min(limit))
    }

    fn check_saved_bytes(&mut self, m: usize, group: GroupId) -> Checked {
        // Make no extra reads from a disk that is damaged or about to fail.
        if self.slots[m].damaged.is_some() || self.slots[m].armed_disk_fault.is_some() {
            return Ok(());
        }
        let Some(keyspace) = self.live(m).applier().machine(group) else { return Ok(()) };
        let (counted, found) = keyspace.recount_saved_bytes().expect("the disk is intact");
        ensure!(
            counted == found && !is_corrupted("uncompressed-size"),
            "uncompressed-size",
            "member {m} group {group} counts {counted} saved bytes, but its history has {found}"
        );
        Ok(())
    }
}
