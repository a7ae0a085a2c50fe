//! Counts the keys that a range had at an earlier revision. The by-key tree counts only those of the latest
//! one, so this takes the shortest of three ways:
//!
//! - It starts from an earlier page's count, and subtracts the keys between the two pages.
//! - It starts from the latest count, and undoes the creations and deletions since the revision.
//! - It looks at every key of the range.

use super::key::{before_end, bounds, revision_key};
use super::known_counts::KnownCount;
use super::range::TreeReader;
use super::record::Record;
use super::units::read_units;
use crate::types::{KeyRange, Revision, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::{Cursor, Direction, Visit};
use std::ops::Bound;

/// Reading a change takes as long as looking at this many keys, because the history has the values too.
const KEYS_PER_CHANGE: u64 = 4;

/// A count in progress.
#[derive(Debug)]
pub(super) struct PastCount {
    at: i64,
    method: Method,
    cursor: Cursor,
    range: KeyRange,
    count: i64,
}

#[derive(Clone, Copy, Debug)]
enum Method {
    /// Adds this number for each key of the range that existed at the revision.
    Keys(i64),
    Changes,
}

impl PastCount {
    /// Starts to count the keys of `range` at revision `at`. The range must have an end.
    pub fn new(
        reads: &TreeReader,
        range: &KeyRange,
        at: i64,
        earlier_page: Option<KnownCount>,
    ) -> Result<PastCount, StorageError> {
        let count_of = |range: &KeyRange| {
            let (lower, upper) = bounds(range);
            reads.by_key.count(lower, upper)
        };
        let (mut keys, live) = count_of(range)?;
        let mut walk = (range.clone(), 0, 1);

        if let Some(page) = earlier_page {
            let keys_between = count_of(&page.range)?.0.saturating_sub(keys);
            if keys_between < keys {
                keys = keys_between;
                walk = (KeyRange { key: page.range.key, end: range.key.clone() }, page.count, -1);
            }
        }

        let first_change = revision_key(reads.first_hidden(at));
        let (changes, _) = reads.by_rev.count(Bound::Included(&first_change), Bound::Unbounded)?;
        if changes.saturating_mul(buggify::limit("count-by-changes", KEYS_PER_CHANGE, 0)) < keys {
            let mut cursor = reads.by_rev.cursor();
            cursor.seek(&first_change)?;
            let (range, count) = (range.clone(), live as i64);
            return Ok(PastCount { at, method: Method::Changes, cursor, range, count });
        }

        let (range, count, sign) = walk;
        let mut cursor = reads.by_key.cursor();
        // Without a position the cursor yields nothing. The range between equal pages is not always
        // empty: it means "all keys" if both begin at "\0".
        if keys > 0 {
            cursor.seek(&range.key)?;
        }
        Ok(PastCount { at, method: Method::Keys(sign), cursor, range, count })
    }

    /// Looks at one more key or change. Returns the work that this took, in steps of a range read, and the
    /// count once it is known.
    pub fn step(&mut self, reads: &TreeReader) -> Result<(usize, Option<i64>), StorageError> {
        let done = Ok((1, Some(self.count.max(0))));
        let Some(entry) = self.cursor.step(Direction::Forward, Visit::All)? else { return done };

        let (difference, work) = match self.method {
            Method::Keys(_) if !before_end(&self.range, &entry.key) => return done,
            Method::Keys(sign) => {
                let latest = Record::decode_index_entry(entry.key, entry.value)?;
                let work = read_units(&latest, false);

                // A key that has not been deleted since its creation needs no search in the history.
                let creation = Revision::new(latest.create, i64::MAX);
                if latest.is_live() && creation < reads.first_hidden(self.at) {
                    (sign, work)
                } else {
                    let (existed, searching) = reads.visit_at(&latest, self.at, |_| ())?;
                    (sign * i64::from(existed.is_some()), work + searching)
                }
            }
            Method::Changes => {
                let change = Record::decode(entry.value)?;
                let key = change.key();
                let is_inside = key[..] >= self.range.key[..] && before_end(&self.range, key);
                let undone = if change.tombstone() { 1 } else { -i64::from(change.version == 1) };
                (undone * i64::from(is_inside), read_units(&change, false))
            }
        };
        self.count = self.count.saturating_add(difference);
        Ok((work, None))
    }
}
