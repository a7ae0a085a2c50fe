//! Checks that a member's queues and B-tree nodes stay within the product's own limits, plus slack for
//! work in progress.

use crate::ensure;
use crate::kit::raft::Checked;
use crate::world::{Application, World};

/// No workload has this many requests and jobs waiting at one member.
const WAITING_MAX: usize = 20_000;
/// Bytes by which the B-tree nodes in memory may exceed the cache limit. An apply job adds nodes
/// before the limit is checked, and old read snapshots keep some nodes alive.
const DIRTY_SLACK_BYTES: usize = 1 << 20;

impl<A: Application> World<A> {
    /// Checks that the member's cached and dirty B-tree nodes stay within their memory limits.
    pub fn check_memory(&self, m: usize) -> Checked {
        let Some(live) = &self.slots[m].live else { return Ok(()) };
        let waiting = live.waiting();
        ensure!(
            waiting < WAITING_MAX,
            "unbounded",
            "member {m} has {waiting} requests and jobs waiting"
        );

        if !A::HAS_SMALL_WRITES {
            return Ok(());
        }
        let (sizes, most) = (live.applier().store().sizes(), live.cache_bytes);
        let dirty = sizes.dirty_bytes as usize;
        ensure!(
            dirty <= most * 2 + DIRTY_SLACK_BYTES
                && sizes.cache_bytes as usize <= most.max(dirty) + DIRTY_SLACK_BYTES,
            "unbounded",
            "member {m} exceeds its memory limit: {sizes:?}, with a cache limit of {most} bytes"
        );
        Ok(())
    }

    /// Called before member `m` runs a step of compaction. Checks that the B-tree nodes that
    /// compaction has changed since the last checkpoint began take up less than a quarter of the
    /// cache. At that limit, compaction must wait for a checkpoint, however large the store is. The
    /// check is waived while checkpoints are postponed.
    pub fn check_compaction_waits(&mut self, m: usize) -> Checked {
        let (limit, live) = (self.live(m).cache_bytes as u64 / 4, self.live(m));
        ensure!(
            live.dirtied_by_compaction < limit || live.applier().is_checkpoint_postponed(),
            "unbounded",
            "member {m} keeps compacting although that has dirtied {} bytes since the last \
             checkpoint began",
            live.dirtied_by_compaction
        );
        Ok(())
    }
}
