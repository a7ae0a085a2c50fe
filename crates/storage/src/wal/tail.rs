//! Measures the torn tail of the WAL, so that startup can report how much data it discards.
//!
//! The last valid batch of the newest segment can be followed by zeros, by stale records from the
//! file's previous use as another segment, or by the remains of a batch that was torn by a crash or
//! damaged later. Only the last of these counts as a torn tail.

use super::batch::{ALIGN, COMMIT_BYTES, HEAD_MAGIC, batch_seed, marker_at};
use super::record::{Kind, RawRecord};
use quorate_raft::types::variants::Numbered as _;
use std::fmt;
use std::path::PathBuf;

/// Maximum length in bytes of data that is assumed to be stale when it follows the last valid batch
/// and contains no batch head. Longer data without a head counts as a torn batch.
///
/// A recycled segment file holds stale data from its earlier uses. Each use ended with a 72-byte
/// seal batch, which has a head. Stale data without any head therefore consists only of the ends of
/// a few seal batches, and is short.
const HEADLESS_STALE_BYTES_MAX: usize = 512;

/// Bytes at the end of the WAL that belong to no valid batch. Opening the WAL discards them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file.
    pub path: PathBuf,
    /// Offset of the end of the last valid batch.
    pub offset: u64,
    /// Length of the tail in bytes.
    pub bytes: u64,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes at offset {} of {}", self.bytes, self.offset, self.path.display())
    }
}

/// Returns the length of the torn tail that starts at `end` in `segment`, or 0 if there is none.
pub(super) fn measure(segment: &[u8], segment_seed: u32, end: usize) -> usize {
    let rest = &segment[end..];
    // A head with a length of 0 only confirms the batch before it (see `torn`).
    if let Some((_, _, length @ 1..)) = marker_at(segment, segment_seed, end) {
        return usize::try_from(length).map_or(rest.len(), |length| length.min(rest.len()));
    }

    let written = &rest[..without_trailing_zeros(rest)];
    let has_heads =
        written.chunks(ALIGN).skip(1).any(|word| word.starts_with(&HEAD_MAGIC.to_le_bytes()));
    if !has_heads && written.len() > HEADLESS_STALE_BYTES_MAX {
        return written.len().next_multiple_of(ALIGN).min(rest.len());
    }

    // The head at the start of the torn batch may be lost, so search for the commit record at its
    // end. That record's checksum is seeded with the batch's position, so a stale commit record
    // from an earlier use of the file does not match.
    let seed = batch_seed(segment_seed, end);
    let is_commit = |at: &usize| {
        rest.get(at + 8) == Some(&Kind::Commit.number())
            && rest[*at..at + 4] == 4u32.to_le_bytes()
            && RawRecord::parse(rest, *at, rest.len(), seed).is_ok()
    };
    let commit = (0..written.len()).find(is_commit);
    commit.map_or(0, |at| (at + COMMIT_BYTES).next_multiple_of(ALIGN).min(rest.len()))
}

/// Returns the length of `bytes` without its trailing zeros.
fn without_trailing_zeros(bytes: &[u8]) -> usize {
    // Most of a segment is zeros, and comparing whole blocks is much faster than comparing bytes.
    const ZEROS: [u8; 4096] = [0; 4096];
    let zero_blocks = bytes.rchunks_exact(ZEROS.len()).take_while(|block| *block == ZEROS).count();
    let rest = &bytes[..bytes.len() - zero_blocks * ZEROS.len()];
    rest.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)
}
