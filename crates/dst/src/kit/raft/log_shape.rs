//! Models what a member's WAL holds, from the records that the member writes.

use quorate_engine::types::{GroupId, HardState, LogIndex, StorageError, Term};
use quorate_storage::io::Disk;
use quorate_storage::wal::{GroupLog, Record, Wal, WalOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// The hard state and entry terms of one group's Raft log on one member's disk.
#[derive(Clone, Debug, Default)]
pub struct LogShape {
    /// The term, vote and commit index.
    pub hard: HardState,
    /// The index and term of the entry just before the log's first entry.
    pub start: (LogIndex, Term),
    /// Term of each entry after the start.
    pub terms: BTreeMap<LogIndex, Term>,
    /// The indexes of the torn entries. The log lists these entries, but their data never reached
    /// the disk in full.
    pub torn: BTreeSet<LogIndex>,
}

impl LogShape {
    /// Returns the hard state and entry terms of a log that was read from the WAL.
    pub fn of(log: &GroupLog) -> LogShape {
        let mut shape = LogShape { hard: log.hard, start: log.start, ..LogShape::default() };
        let mut runs = log.terms.iter().peekable();
        while let Some((first, term)) = runs.next() {
            let end = runs.peek().map_or(log.last.next(), |(next, _)| *next);
            for index in first.0..end.0 {
                shape.terms.insert(LogIndex(index), *term);
            }
        }
        shape
    }

    /// Returns the logs that the WAL in `dir` holds. Every damaged entry is listed as torn.
    pub fn read_all(
        disk: Arc<dyn Disk>,
        dir: &Path,
    ) -> Result<BTreeMap<GroupId, LogShape>, StorageError> {
        let (scan, logs) = Wal::scan_with_damage(disk, dir, WalOptions::default())?;
        let mut shapes: BTreeMap<_, _> =
            logs.iter().map(|(group, log)| (*group, LogShape::of(log))).collect();
        for entry in scan.damaged_entries() {
            shapes.entry(entry.group).or_default().torn.insert(entry.index);
        }
        Ok(shapes)
    }

    /// Returns the index of the last entry.
    pub fn last(&self) -> LogIndex {
        self.terms.keys().next_back().copied().unwrap_or(self.start.0)
    }
    /// Returns the term of the entry at `index`, or `None` if that index is outside the log.
    /// `self.start` counts as part of the log.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.start.0 { Some(self.start.1) } else { self.terms.get(&index).copied() }
    }
    /// Returns whether the log contains the entry with this index and term. Also returns true if
    /// the entry at `index` has already been trimmed.
    pub(super) fn holds(&self, index: LogIndex, term: Term) -> bool {
        index <= self.start.0
            || self.terms.get(&index) == Some(&term) && !self.torn.contains(&index)
    }
    /// Appends entries. First discards any existing entries at or after the index of the first new
    /// entry.
    pub fn append(&mut self, entries: impl Iterator<Item = (LogIndex, Term)>) {
        let mut first = true;
        for (index, term) in entries {
            if first {
                self.truncate(index);
                first = false;
            }
            self.terms.insert(index, term);
        }
    }
    /// Discards the entries from `from` on.
    pub fn truncate(&mut self, from: LogIndex) {
        self.terms.split_off(&from);
        self.torn.split_off(&from);
    }
    /// Discards all entries, and restarts the log after `index`.
    pub fn log_start(&mut self, index: LogIndex, term: Term) {
        self.start = (index, term);
        self.terms.clear();
        self.torn.clear();
    }
    /// Discards the entries up to `index`.
    pub fn trim(&mut self, index: LogIndex, term: Term) {
        if index > self.start.0 {
            self.terms = self.terms.split_off(&index.next());
            self.start = (index, term);
        }
    }
}

/// Applies one WAL record to a member's logs.
pub(super) fn replay(disk: &mut BTreeMap<GroupId, LogShape>, record: &Record) {
    match record {
        Record::HardState { group, hard } => disk.entry(*group).or_default().hard = *hard,
        Record::Append { group, entries } => {
            let entries = entries.iter().map(|e| (e.index, e.term));
            disk.entry(*group).or_default().append(entries);
        }
        Record::LogStart { group, index, term } => {
            disk.entry(*group).or_default().log_start(*index, *term);
        }
        Record::Trim { group, index, term } => {
            disk.entry(*group).or_default().trim(*index, *term);
        }
        Record::DropGroup { group } => {
            disk.remove(group);
        }
    }
}
