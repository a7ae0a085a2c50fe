//! Turns compression on, and compresses the existing history in the background.
//!
//! Each replica compresses at its own pace, which never affects the result of a request. How far it
//! has got is saved in checkpoints, and sent in Raft snapshots, together with the data.
//!
//! The keyspace counts the bytes that compression saves, from which its uncompressed size follows.
//! Release 0.2 did not, so the same background scan counts them in the data that it wrote.

use super::Keyspace;
use super::compression::Codec;
use super::key::revision_key;
use super::record::Record;
use crate::types::{Revision, StorageError};
use quorate_raft::buggify;
use quorate_raft::probes::probe;

/// When old values are compressed, a record costs one unit of the step's budget, plus one more unit
/// for every `BUDGET_UNIT_BYTES` bytes.
const BUDGET_UNIT_BYTES: usize = 1 << 10;
/// After compressing old values, a step merges the B-tree leaves that have shrunk. It starts this
/// many revisions before its own first one, to include the previous step's last leaves.
const PACKED_REVISIONS: i64 = 8;

/// Which of a keyspace's values are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compression {
    /// No value is compressed, so release 0.1 can read the keyspace.
    Off,
    /// New values are compressed when they are written. Existing values have been compressed up to,
    /// but not including, this revision.
    Converting(Revision),
    /// Every value that is worth compressing is compressed.
    On,
}

impl Keyspace {
    /// Compresses values from now on. This cannot be undone.
    pub fn enable_compression(&mut self) {
        if self.state.compression == Compression::Off {
            if !self.by_rev.is_empty() {
                probe("upgrade/conversion-begun");
            }
            self.state.compression = if self.by_rev.is_empty() {
                Compression::On
            } else {
                Compression::Converting(Revision::new(0, 0))
            };
        }
    }

    /// Compresses values, and counts the bytes that this saves. Release 0.2 cannot read the keyspace
    /// afterwards.
    pub(crate) fn count_saved_bytes(&mut self) {
        if self.state.saved_bytes.is_none() {
            self.state.saved_bytes = Some(0);
            self.state.compression = Compression::Off;
            self.stored_progress = None;
            self.enable_compression();
        }
    }

    /// Compresses new values with `codec`, unless a newer one is in use. Old values stay as they are.
    pub(crate) fn allow_codec(&mut self, codec: Codec) {
        assert!(self.counts_saved_bytes(), "a later format includes the earlier ones");
        if self.state.codec < codec {
            self.state.codec = codec;
            self.stored_progress = None;
        }
    }

    pub(crate) fn codec(&self) -> Codec {
        self.state.codec
    }

    pub(crate) fn counts_saved_bytes(&self) -> bool {
        self.state.saved_bytes.is_some()
    }

    /// Returns the count of saved bytes, if it covers the record at `revision`. It does not cover the
    /// records that the conversion has yet to reach.
    pub(super) fn saved_bytes_at(&mut self, revision: Revision) -> Option<&mut u64> {
        let is_ahead =
            matches!(self.state.compression, Compression::Converting(next) if revision >= next);
        self.state.saved_bytes.as_mut().filter(|_| !is_ahead)
    }

    /// Returns the count of saved bytes, and what a scan of the history says that it should be.
    #[cfg(any(test, feature = "inside"))]
    pub fn recount_saved_bytes(&self) -> Result<(u64, u64), StorageError> {
        let Some(counted) = self.state.saved_bytes else { return Ok((0, 0)) };
        let mut cursor = self.by_rev.view().cursor_once();
        let mut found = 0;
        cursor.seek_first()?;
        while let Some((_, stored, _)) = cursor.next()? {
            let record = Record::decode(stored)?;
            if matches!(self.state.compression, Compression::Converting(next) if record.revision >= next)
            {
                break;
            }
            found += record.saved_bytes();
        }
        Ok((counted, found))
    }

    /// Passes each version in the history to `visit`: its revision, the value's length, the value
    /// unless it is compressed, the bytes saved, and whether the conversion has reached it.
    #[cfg(any(test, feature = "inside"))]
    pub fn visit_values(
        &self,
        mut visit: impl FnMut(Revision, usize, Option<&[u8]>, usize, bool),
    ) -> Result<(), StorageError> {
        let mut cursor = self.by_rev.view().cursor_once();
        cursor.seek_first()?;
        while let Some((_, stored, _)) = cursor.next()? {
            let record = Record::decode(stored)?;
            let value = record.value()?.unwrap_or_default();
            let saved = record.saved_bytes() as usize;
            let is_converted = match self.state.compression {
                Compression::Converting(next) => record.revision < next,
                other => other == Compression::On,
            };
            visit(
                record.revision,
                value.len(),
                (saved == 0).then_some(&value[..]),
                saved,
                is_converted,
            );
        }
        Ok(())
    }

    /// Returns whether the keyspace may contain compressed values.
    pub fn is_compressed(&self) -> bool {
        self.state.compression != Compression::Off
    }

    /// Returns whether `convert_step` has work to do.
    pub fn is_converting(&self) -> bool {
        matches!(self.state.compression, Compression::Converting(_))
    }

    /// Compresses the values of up to `budget` records that were written before compression was
    /// enabled.
    pub fn convert_step(&mut self, budget: usize) -> Result<(), StorageError> {
        let Compression::Converting(from) = self.state.compression else { return Ok(()) };
        let mut cursor = self.by_rev.view().cursor_once();
        cursor.seek(&revision_key(from))?;

        let mut left = budget.max(1);
        let mut converted = Vec::new();
        let mut next = Compression::On;
        while let Some((key, stored, live)) = cursor.next()? {
            let record = Record::decode_at(&key, stored)?;
            if left == 0 {
                probe("upgrade/conversion-paused");
                next = Compression::Converting(record.revision);
                break;
            }
            left = left.saturating_sub(1 + record.raw().len() / BUDGET_UNIT_BYTES);
            left = buggify::limit("conversion-step", left, left / 4);

            let compressed = record.compressed(self.codec());
            if let Some(saved) = &mut self.state.saved_bytes {
                let newly = compressed.as_ref().map(|raw| (record.raw().len() - raw.len()) as u64);
                *saved = saved.saturating_add(newly.unwrap_or_else(|| record.saved_bytes()));
            }
            converted.extend(compressed.map(|raw| (record.revision, raw, live)));
        }
        drop(cursor);

        let last = converted.last().map(|(revision, ..)| *revision);
        for (revision, raw, live) in converted {
            self.by_rev.put(&revision_key(revision), raw, live)?;
        }
        if let Some(last) = last {
            // Merge the leaves that have shrunk. Start a few revisions before this step's first, to
            // include the last leaves of the previous step.
            let first = Revision::new(from.main.saturating_sub(PACKED_REVISIONS).max(0), 0);
            self.by_rev.pack(&revision_key(first), &revision_key(last));
        }

        self.state.compression = next;
        Ok(())
    }
}
