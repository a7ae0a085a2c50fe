//! Copying entries forward, so that a slow or idle group does not pin old segments forever.
//!
//! Segments are released oldest first, so one small Raft log that is never trimmed would retain all
//! later segments. An entry is *live* while it is part of a Raft log. When less than a third of the
//! WAL is live, the live entries of the oldest segment are rewritten at the end of the WAL, one
//! limited chunk with each batch. They are written as `Kind::Copied` records, which only move
//! existing entries and never truncate a Raft log.
//!
//! As a result, the WAL takes at most `SEGMENTS_MIN` segments or three times the size of its live
//! entries. While copying goes through the whole WAL once, at most a third of the bytes written are
//! copies and two thirds are new entries. Copying therefore adds at most 50% to the bytes written.

use super::Wal;
use super::segment::Segment;
use super::writer::Copies;
use crate::types::{Entry, GroupId, LogIndex, StorageError};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::VecDeque;

/// Entries are copied out of old segments only when the WAL has more than this many segments.
const SEGMENTS_MIN: usize = 4;
/// Entries are copied forward when the WAL is more than this many times the size of its live
/// entries, those that are still part of a Raft log.
const SLACK: u64 = 3;
/// Maximum bytes of entries that one batch copies from the oldest segment to the end of the WAL. A
/// single larger entry is still copied. The limit is low because copying delays the batch, but high
/// enough to empty a segment in a few hundred batches.
const STEP_BYTES_MAX: usize = 128 << 10;

/// The size of a WAL and of its live entries, those that are still part of a Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSizes {
    /// Number of segments in use, excluding spare files.
    pub segments: usize,
    /// Total capacity of all segments in use except the newest, in bytes.
    pub taken_bytes: u64,
    /// Upper bound on the WAL space in bytes that the entries still in a Raft log would take if
    /// they were all rewritten.
    pub needed_bytes: u64,
}

/// The segment being emptied, and the ranges of entries that remain to be copied from it. Some of
/// them may have been trimmed or truncated since the job began.
#[derive(Debug)]
pub(super) struct CopyJob {
    sequence: u64,
    left: VecDeque<(GroupId, LogIndex, LogIndex)>,
}

impl Wal {
    /// Returns the size of the WAL and of its live entries.
    pub fn sizes(&self) -> LogSizes {
        let taken: u64 = self.segments.iter().map(Segment::usable).sum();
        LogSizes {
            segments: self.segments.len(),
            taken_bytes: taken - self.current().usable(),
            needed_bytes: self.live.bytes(),
        }
    }

    pub(super) fn wants_copying(&self) -> bool {
        if self.live.count(self.live.oldest()).entries == 0 || self.is_oldest_blocked() {
            return false;
        }

        // A damaged segment must be removed. Segments are released oldest first, so that requires
        // copying the entries out of all earlier segments too.
        if self.segments.iter().rev().skip(1).any(|segment| segment.is_damaged) {
            return true;
        }

        self.segments.len() > SEGMENTS_MIN
            && self.live.bytes().saturating_mul(SLACK) < self.sizes().taken_bytes
    }

    /// Returns the next entries to copy from the oldest segment to the end of the WAL, or none if
    /// no copying is needed.
    pub(super) fn next_copies(&mut self) -> Result<Vec<Copies>, StorageError> {
        if !self.wants_copying() {
            return Ok(Vec::new());
        }

        let sequence = self.live.oldest();
        let mut job = match self.copying.take() {
            Some(job) if job.sequence == sequence => job,
            _ => self.begin_copying(sequence),
        };

        let budget = buggify::limit("wal-copy-step", STEP_BYTES_MAX, 512)
            .min(self.options.segment_bytes as usize / 4);
        let copies = self.take_chunk(&mut job, budget)?;
        if !job.left.is_empty() {
            self.copying = Some(job);
        }
        Ok(copies)
    }

    /// Starts a job to copy the live entries out of segment `sequence`. It scans the location of
    /// every entry of every group, which is acceptable because a segment is emptied only once.
    fn begin_copying(&self, sequence: u64) -> CopyJob {
        probe("recovery/wal-copy-forward-begun");
        let mut left = VecDeque::new();
        for (group, index) in self.groups.iter() {
            let ranges = index.ranges_in(sequence, &self.live);
            left.extend(ranges.into_iter().map(|(first, last)| (*group, first, last)));
        }
        CopyJob { sequence, left }
    }

    fn take_chunk(
        &mut self,
        job: &mut CopyJob,
        budget: usize,
    ) -> Result<Vec<Copies>, StorageError> {
        let mut copies: Vec<Copies> = Vec::new();
        let mut left = budget;
        while left > 0 {
            let Some((group, first, last)) = job.left.pop_front() else { break };
            let is_in_segment = |index: &LogIndex| {
                let slot = self.groups.get(&group).and_then(|log| log.slot(*index));
                slot.is_some_and(|slot| self.live.sequence(slot) == job.sequence)
            };

            // Entries in `first..=last` may have been trimmed or replaced since copying began.
            // Narrow the range to the first run of consecutive entries that are still in the
            // segment being emptied.
            let indexes = (first.0..=last.0).map(LogIndex);
            let mut remaining =
                indexes.skip_while(|index| !is_in_segment(index)).take_while(is_in_segment);
            let Some(first) = remaining.next() else { continue };
            let until = remaining.last().unwrap_or(first);

            let entries = self.read_intact(group, first, until, left)?;
            if entries.is_empty() {
                probe("repair/copy-forward-waits-for-entry");
                // The next entry is damaged and cannot be copied, so abandon this job. Once the
                // entry is repaired, a new job copies the remaining entries.
                job.left.clear();
                break;
            }

            // A read returns its first entry whatever its size. Only the first read of a chunk may
            // exceed the budget.
            let cost: usize = entries.iter().map(Entry::cost).sum();
            if cost > left && !copies.is_empty() {
                job.left.push_front((group, first, last));
                break;
            }

            left = left.saturating_sub(cost);
            let next = LogIndex(first.0 + entries.len() as u64);
            if next <= last {
                job.left.push_front((group, next, last));
            }
            copies.push(Copies { group, entries });
        }
        Ok(copies)
    }
}
