//! Skips the revisions that the writes which a recovery has dropped may have used (`types::skipped`).
//!
//! The history records a skip as a *marker*: a version of the empty key, at the revision where the
//! keyspace continued. The revisions between a marker and the version before it were skipped. Markers
//! are all that a snapshot in etcd's format keeps. The store also lists the skipped ranges in its META
//! tree, so that opening a keyspace does not read the history.
//!
//! Members are restored separately, and must all skip to the same revision. So a restore only marks the
//! keyspace as *awaiting a skip*. It then creates no revision until `Command::SkipRevisions` is applied.
//!
//! Releases before cluster version 6 know markers only below the compact revision.

use super::Keyspace;
use super::error::ReadError;
use super::key::{META_AWAITS_SKIP, META_SKIPPED, revision_key};
use super::record::{NewRecord, Record};
use super::view::Loaded;
use super::write::Write;
use crate::types::load::{NUMBER_MAX, Version};
use crate::types::skipped::SkippedRevisions;
use crate::types::{ApiError, Command, Revision, StorageError};
use bytes::{Buf, Bytes};
use quorate_raft::probes::probe;
use std::ops::Range;

/// A skip ends below this revision, so that later writes cannot overflow it.
const TARGET_MAX: i64 = 3 * NUMBER_MAX;

/// Size of one range in the row `META_SKIPPED`.
const GAP_BYTES: usize = 16;

impl Keyspace {
    /// Returns the skipped revisions that compaction has not passed.
    pub fn skipped(&self) -> &SkippedRevisions {
        &self.skipped
    }

    /// Returns whether the keyspace creates no revision until it has applied `Command::SkipRevisions`.
    pub fn awaits_skip(&self) -> bool {
        self.awaits_skip
    }

    /// Returns false if the keyspace gets its revisions from a source, or from an unfinished restore.
    /// A recovery must not skip any then.
    pub fn has_own_revisions(&self) -> bool {
        !self.has_source() && self.loaded() != Loaded::Part
    }

    /// Makes the keyspace wait for `Command::SkipRevisions`. The cluster must have version 6.
    pub fn await_skip(&mut self) -> Result<(), StorageError> {
        if self.state.revision >= 2 * NUMBER_MAX {
            return Err(self.cannot_skip());
        }

        self.awaits_skip = true;
        self.meta.put(META_AWAITS_SKIP, Bytes::new(), true).map(drop)
    }

    /// Advances the revision to `target`, and keeps the history. The cluster must have version 6.
    pub fn skip_to(&mut self, target: i64) -> Result<(), StorageError> {
        let gap = self.state.revision + 1..target;
        self.store_marker(target)?;
        self.store_skipped(self.skipped.gaps().iter().cloned().chain([gap]).collect())
    }

    /// Advances the revision by `count` and compacts up to the new revision.
    pub fn skip_revisions(&mut self, count: i64) -> Result<(), StorageError> {
        let target = self.state.revision.saturating_add(count);
        self.store_marker(target)?;
        self.compact(target).expect("the newest revision can be compacted");
        Ok(())
    }

    /// Compacts the history up to the last skip, so that releases before cluster version 6 can serve it.
    pub fn compact_skipped(&mut self) {
        if let Some(gap) = self.skipped.gaps().last() {
            self.compact(gap.end).expect("compaction has not passed the range");
        }
    }

    fn store_marker(&mut self, main: i64) -> Result<(), StorageError> {
        if !self.can_skip_to(main) {
            return Err(self.cannot_skip());
        }

        let marker = Version::marker(main);
        let older = self.latest_version(&marker.key)?;
        let record =
            Record::encode(&NewRecord::from(&marker), older.as_ref(), self.state.compact_revision);
        self.by_rev.put(&revision_key(record.revision), record.raw().clone(), record.is_live())?;
        self.by_key.put(&marker.key, record.index_entry(), false, false)?;

        self.state.revision = main;
        self.stored_progress = None;
        if std::mem::take(&mut self.awaits_skip) {
            self.meta.remove(META_AWAITS_SKIP)?;
        }
        Ok(())
    }

    pub(super) fn can_skip_to(&self, target: i64) -> bool {
        self.state.revision < target && target < TARGET_MAX
    }

    fn cannot_skip(&self) -> StorageError {
        let found = format!("revision {}", self.state.revision);
        StorageError::corrupt("keyspace", 0, "a revision that can be raised that far", found)
    }

    /// Derives the skipped revisions from the markers of a history that was copied from elsewhere.
    pub(super) fn find_skipped(&mut self) -> Result<(), StorageError> {
        let compact_revision = self.state.compact_revision;
        let mut gaps = Vec::new();
        let mut next = self.latest_version(&Bytes::new())?;

        while let Some(marker) = next.filter(|it| it.revision.main > compact_revision) {
            let mut cursor = self.by_rev.view().cursor();
            cursor.seek(&revision_key(Revision::new(marker.revision.main, 0)))?;
            let before = cursor.prev()?.map(|(key, value, _)| Record::decode_at(&key, value));
            // An empty keyspace is at revision 1.
            let last_used = before.transpose()?.map_or(1, |record| record.revision.main);
            gaps.push(last_used.max(compact_revision) + 1..marker.revision.main);

            next = marker.parent().map(|parent| self.record_at(parent)).transpose()?.flatten();
        }

        let skipped: SkippedRevisions = gaps.into_iter().rev().collect();
        if skipped == self.skipped { Ok(()) } else { self.store_skipped(skipped) }
    }

    fn store_skipped(&mut self, skipped: SkippedRevisions) -> Result<(), StorageError> {
        let bounds = skipped.gaps().iter().flat_map(|gap| [gap.start, gap.end]);
        self.meta.put(META_SKIPPED, bounds.flat_map(i64::to_le_bytes).collect(), true)?;
        self.skipped = skipped;
        Ok(())
    }

    pub(super) fn load_skipped(&mut self) -> Result<(), StorageError> {
        self.awaits_skip = self.meta.get(META_AWAITS_SKIP)?.is_some();
        let Some(row) = self.meta.get(META_SKIPPED)? else { return Ok(()) };

        let decode = |mut bytes: &[u8]| bytes.get_i64_le()..bytes.get_i64_le();
        let gaps: Vec<Range<i64>> = row.value.chunks_exact(GAP_BYTES).map(decode).collect();
        let bounds = gaps.iter().flat_map(|gap| [gap.start, gap.end]);
        let ascends = [1].into_iter().chain(bounds).chain([self.state.revision]).is_sorted();
        if !ascends || gaps.len() * GAP_BYTES != row.value.len() {
            return Err(StorageError::corrupt("keyspace", 0, "skipped revisions", "invalid data"));
        }

        self.skipped = gaps.into_iter().collect();
        self.forget_compacted_skips();
        Ok(())
    }

    /// The stored row keeps the compacted ranges until the next skip.
    pub(super) fn forget_compacted_skips(&mut self) {
        self.skipped =
            self.skipped.gaps_from(self.state.compact_revision).iter().cloned().collect();
    }

    /// Refuses a command that could create a revision before the skip, such as the expiry of a lease.
    pub(super) fn check_skipped(&self, command: &Command) -> Result<(), ApiError> {
        let may_write = || command.is_key_write() || matches!(command, Command::LeaseRevoke { .. });
        if self.awaits_skip && may_write() { Err(ApiError::KeyspaceLoading) } else { Ok(()) }
    }
}

impl Write<'_> {
    /// Applies `Command::SkipRevisions`. Every member may propose one, and only the first takes effect.
    pub(super) fn skip(&mut self, target: i64, is_unawaited: bool) -> Result<(), ReadError> {
        let keyspace = &mut *self.keyspace;
        if !keyspace.has_own_revisions() || !keyspace.can_skip_to(target) {
            return Ok(());
        }

        if keyspace.awaits_skip {
            probe("restore/awaited-skip-applied");
            keyspace.skip_to(target)?;
        } else if is_unawaited {
            keyspace.skip_revisions(target - keyspace.state.revision)?;
        }
        self.state.main = keyspace.state.revision + 1;
        Ok(())
    }
}
