//! Compaction: logical when the command is applied, physical in small background steps.
//!
//! Applying a compaction only advances the compact revision, after which older reads are rejected.
//! Physical removal then scans the by-revision tree, but only over the revisions since the previous
//! compaction. Each scanned record points to the version that it replaced, and that older version
//! is removed. A tombstone below the compact revision is removed too, along with its key's index
//! entry.
//!
//! Older revisions need no scan. A version that survived the previous compaction was its key's
//! latest at that time, so it is obsolete only if a scanned record replaced it. The work is
//! therefore proportional to the data written, not to the data stored.
//!
//! ```text
//!   2 a=1   3 b=1   4 a=2 ←2   5 b✝ ←3   6 c=1   7 a=3 ←4        compact at 6:
//!   scan    4: drop 2    5: drop 3, drop 5 and b's index entry    6: nothing     left: 4 6 7
//! ```
//!
//! The scan works in rounds. The obsolete versions are scattered over the tree, so each round
//! collects them and removes them in revision order, which changes each leaf only once. The leaves
//! are then repacked (`btree/pack.rs`).
//!
//! A tombstone exactly at the compact revision stays until the next compaction, so that a watch
//! starting there sees the delete. The scan position is checkpointed in the META tree together with
//! the data, and the scan resumes from it after a restart. An incomplete round starts over. That
//! misses nothing, because a version is always removed before the record that points to it.

use super::Keyspace;
use super::error::ReadError;
use super::key::revision_key;
use super::record::Record;
use super::units::units;
use crate::types::{ApiError, Revision, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::{cold_reads, without_disk_waits};

/// Maximum number of obsolete versions that physical compaction collects before it removes them.
/// Each collected version takes 16 bytes of memory.
const ROUND_VERSIONS: usize = 1 << 20;
/// Number of obsolete versions that are prefetched after one has had to come from the disk.
const READ_AHEAD_VERSIONS: usize = 32;

/// One round of physical compaction, which scans part of the history for obsolete versions and then
/// removes them.
#[derive(Debug)]
pub(super) struct CompactionRound {
    /// True while obsolete versions are being collected, and false while they are being removed.
    is_scanning: bool,
    /// Versions to remove. Sorted newest first when scanning ends, and popped from the back.
    obsolete: Vec<Revision>,
    /// The next revision to scan, or `None` once the scan has passed the compact revision.
    next: Option<Revision>,
}

impl CompactionRound {
    fn new(from: Revision) -> CompactionRound {
        CompactionRound { is_scanning: true, obsolete: Vec::new(), next: Some(from) }
    }
    fn finish_scan(&mut self) {
        self.is_scanning = false;
        self.obsolete.sort_unstable_by(|a, b| b.cmp(a));
    }
}

impl Keyspace {
    /// Advances the compact revision. `compact_step` removes the obsolete versions later.
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), ReadError> {
        let state = &mut self.state;
        if revision <= state.compact_revision {
            return Err(ApiError::Compacted.into());
        }
        if revision > state.revision {
            return Err(ApiError::FutureRevision.into());
        }

        // The previous compaction kept the tombstones at exactly its compact revision. Move the
        // scan back to that revision, so that this compaction removes them.
        if state.compact_revision >= 0 {
            let older = Revision::new(state.compact_revision, 0);
            state.compact_scan = state.compact_scan.min(older);
            if let Some(round) = &mut self.round {
                round.next = Some(round.next.map_or(older, |next| next.min(older)));
            }
        }

        state.compact_revision = revision;
        self.audit.compact(revision);
        self.forget_compacted_skips();
        Ok(())
    }

    /// Returns the latest compact revision whose physical removal is complete, or −1 if none is.
    pub fn compacted_revision(&self) -> i64 {
        self.state.compacted
    }

    /// Whether `compact_step` has work to do.
    pub fn compaction_pending(&self) -> bool {
        self.state.compacted < self.state.compact_revision
    }

    /// Returns the number of stored key versions, including tombstones.
    pub fn versions(&self) -> u64 {
        self.by_rev.len()
    }

    /// Advances physical compaction by scanning or removing up to `budget` records. Returns whether
    /// work remains. Never affects replies, watch events or hashes.
    pub fn compact_step(&mut self, budget: usize) -> Result<bool, StorageError> {
        if !self.compaction_pending() {
            return Ok(false);
        }

        let mut round =
            self.round.take().unwrap_or_else(|| CompactionRound::new(self.state.compact_scan));
        let mut left = budget.max(1);
        if round.is_scanning {
            left -= self.scan_round(&mut round, left)?;
        }

        let first_removed = round.obsolete.last().copied().filter(|_| !round.is_scanning);
        let mut last_removed = None;
        while !round.is_scanning
            && left > 0
            && let Some(revision) = round.obsolete.pop()
        {
            let cold_before = cold_reads();
            let work = self.remove_version(revision)?;
            if cold_reads() != cold_before {
                self.prefetch_versions(&round.obsolete);
            }
            last_removed = Some(revision);
            left = left.saturating_sub(work);
        }

        if let (Some(first), Some(last)) = (first_removed, last_removed) {
            // Repack the leaves that lost records. The by-revision tree is append-only, so no
            // insert would ever fill the gaps.
            self.by_rev.pack(&revision_key(first), &revision_key(last));
        }

        let target = self.state.compact_revision;
        let has_versions_left = round.is_scanning || !round.obsolete.is_empty();
        if has_versions_left || !self.audit.compact_step(target, budget.max(1))? {
            self.round = Some(round);
            return Ok(true);
        }

        // The round is complete. If the scan stopped early, the next round continues from there.
        if round.next.is_none() {
            self.state.compacted = target;
        }
        self.state.compact_scan = round.next.unwrap_or(Revision::new(target.max(0), 0));
        self.check()?;
        Ok(round.next.is_some())
    }

    fn prefetch_versions(&self, obsolete: &[Revision]) {
        let view = self.by_rev.view();
        let ahead = obsolete.iter().rev().take(READ_AHEAD_VERSIONS);
        ahead.for_each(|next| view.prefetch(&revision_key(*next)));
    }

    /// See `ApplyHooks::warm_records`.
    pub(crate) fn warm_records(&self, budget: usize) -> usize {
        if !self.compaction_pending() {
            return budget;
        }
        let mut warm = 0;
        // Any other error is left to the step itself.
        let read = without_disk_waits(|| match &self.round {
            Some(round) if !round.is_scanning => {
                let read = self.load_for_removal(&round.obsolete, budget, &mut warm);
                read.inspect_err(|_| {
                    self.prefetch_versions(&round.obsolete[..round.obsolete.len() - warm])
                })
            }
            round => {
                let next = round.as_ref().and_then(|round| round.next);
                self.load_for_scan(next.unwrap_or(self.state.compact_scan), budget, &mut warm)
            }
        });
        read.map_or(warm, |_| budget)
    }

    fn load_for_scan(
        &self,
        from: Revision,
        budget: usize,
        loaded: &mut usize,
    ) -> Result<(), StorageError> {
        let mut cursor = self.by_rev.view().cursor_once();
        cursor.seek(&revision_key(from))?;
        // A scan looks one record ahead.
        cursor.next()?;
        while *loaded < budget && cursor.next()?.is_some() {
            *loaded += 1;
        }
        Ok(())
    }

    fn load_for_removal(
        &self,
        obsolete: &[Revision],
        budget: usize,
        loaded: &mut usize,
    ) -> Result<(), StorageError> {
        let by_rev = self.by_rev.view();
        let by_key = self.by_key.parts()[0].view();
        for revision in obsolete.iter().rev().take(budget) {
            let item = by_rev.load_for_removal(&revision_key(*revision))?;
            if let Some(tombstone) = item.filter(|item| !item.live) {
                by_key.load_for_removal(Record::decode(tombstone.value)?.key())?;
            }
            *loaded += 1;
        }
        Ok(())
    }

    /// Scans up to `budget` records for obsolete versions, and returns the number scanned.
    fn scan_round(
        &self,
        round: &mut CompactionRound,
        budget: usize,
    ) -> Result<usize, StorageError> {
        let target = self.state.compact_revision;
        let view = self.by_rev.view();
        let mut cursor = view.cursor_once();
        cursor.seek(&revision_key(round.next.expect("a scanning round has a position")))?;

        for seen in 0..=budget {
            let next = cursor.next()?;
            let record = next.map(|(key, value, _)| Record::decode_at(&key, value)).transpose()?;
            let record = record.filter(|record| record.revision.main <= target);
            round.next = record.as_ref().map(|record| record.revision);
            if record.is_none()
                || round.obsolete.len() >= buggify::limit("compaction-round", ROUND_VERSIONS, 4)
            {
                round.finish_scan();
                return Ok(seen);
            }

            if let Some(record) = record.filter(|_| seen < budget) {
                round.obsolete.extend(record.parent());
                if record.tombstone() && record.revision.main < target {
                    round.obsolete.push(record.revision);
                }
            }
        }
        Ok(budget)
    }

    /// Removes a version, and returns the units of `work` that this took.
    fn remove_version(&mut self, revision: Revision) -> Result<usize, StorageError> {
        let Some(item) = self.by_rev.remove(&revision_key(revision))? else { return Ok(1) };
        let record = Record::decode(item.value)?;

        if let Some(saved) = self.saved_bytes_at(revision) {
            *saved = saved.saturating_sub(record.saved_bytes());
            // The count must be saved with the trees, even in the middle of a round.
            self.stored_progress = None;
        }

        // If this tombstone is the key's latest version, the key leaves the index too.
        if !item.live {
            let tombstone = &record;
            if self
                .latest_version(tombstone.key())?
                .is_some_and(|latest| latest.revision == revision)
            {
                self.by_key.remove(tombstone.key())?;
            }
        }
        Ok(units(record.key().len()))
    }
}
