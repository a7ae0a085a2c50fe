//! Tracks the approximate size of a Raft log in bounded memory, to find the index after which the
//! entries total at most a given number of bytes.

use crate::types::LogIndex;
use quorate_raft::buggify;
use std::collections::VecDeque;

/// Maximum number of samples (`LogSizes::marks`). Beyond it, every second sample is dropped and the
/// sampling interval doubles.
const MARKS_MAX: usize = 1024;

/// Tracks the size of a Raft log. It keeps a running total of the entries' bytes, and samples that
/// total at some log indexes.
#[derive(Clone, Debug)]
pub struct LogSizes {
    /// The samples, in ascending order. Each is a log index and the total bytes of all entries up
    /// to and including that index.
    marks: VecDeque<(LogIndex, u64)>,
    total: u64,
    last: LogIndex,
    /// The sampling interval: the next sample is taken once this many bytes were appended since the
    /// last one.
    stride: u64,
}

impl Default for LogSizes {
    fn default() -> LogSizes {
        LogSizes { marks: VecDeque::new(), total: 0, last: LogIndex::ZERO, stride: 16 << 10 }
    }
}

impl LogSizes {
    /// Records an appended entry of `bytes` bytes.
    pub fn append(&mut self, index: LogIndex, bytes: u64) {
        self.total += bytes;
        self.last = index;
        if self.marks.back().is_none_or(|&(_, at)| self.total - at >= self.stride) {
            self.marks.push_back((index, self.total));
        }
        if self.marks.len() > buggify::limit("trim-marks", MARKS_MAX, 4) {
            let mut keep = false;
            self.marks.retain(|_| {
                keep = !keep;
                keep
            });
            self.stride *= 2;
        }
    }

    /// Records that the entries after `index` were truncated.
    pub fn truncate(&mut self, index: LogIndex) {
        while self.marks.back().is_some_and(|&(at, _)| at > index) {
            self.marks.pop_back();
        }
        if self.last > index {
            self.last = index;
            self.total = self.marks.back().map_or(0, |&(_, bytes)| bytes);
        }
    }

    /// Records that the entries up to `index` were trimmed.
    pub fn trim(&mut self, index: LogIndex) {
        while self.marks.len() > 1 && self.marks[1].0 <= index {
            self.marks.pop_front();
        }
    }

    /// Returns whether the log is too short to be trimmed by size, because its size was sampled at
    /// no more than one index.
    pub fn is_small(&self) -> bool {
        self.marks.len() <= 1
    }

    /// Forgets all entries, when the log restarts after a Raft snapshot.
    pub fn restart(&mut self) {
        *self = LogSizes::default();
    }

    /// Returns the size of the entries after `index`, which may be too high by one sampling interval.
    pub fn bytes_after(&self, index: LogIndex) -> u64 {
        let at = self.marks.partition_point(|&(marked, _)| marked <= index);
        self.marks.get(at.saturating_sub(1)).map_or(0, |&(_, sum)| self.total - sum)
    }

    /// Returns an index up to which to trim the log so that at most `bytes` of entries remain. It
    /// is the lowest such index among the samples, or zero if the whole log already fits.
    pub fn index_with_at_most(&self, bytes: u64) -> LogIndex {
        let at = self.marks.partition_point(|&(_, sum)| self.total - sum > bytes);
        match at {
            0 => LogIndex::ZERO,
            at => self.marks.get(at).map_or(self.last, |&(index, _)| index),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_behind_an_index_stay_near_the_bound_in_bounded_memory() {
        let mut sizes = LogSizes::default();
        for index in 1..=100_000u64 {
            sizes.append(LogIndex(index), 1000);
        }
        assert!(sizes.marks.len() <= MARKS_MAX);
        let index = sizes.index_with_at_most(10_000_000).0;
        assert!((89_900..=90_500).contains(&index), "{index}");
        assert_eq!(sizes.index_with_at_most(u64::MAX), LogIndex::ZERO);
        sizes.truncate(LogIndex(50_000));
        let index = sizes.index_with_at_most(10_000_000).0;
        assert!((39_000..=40_500).contains(&index), "{index}");
    }
}
