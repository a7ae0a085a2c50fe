//! A user's effective permissions: the union of the key ranges of the user's roles.

use crate::types::KeyRange;
use crate::types::auth::Permission;
use bytes::Bytes;

/// Sorted half-open intervals that neither overlap nor touch. An end of `None` is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Intervals(Vec<(Bytes, Option<Bytes>)>);

/// Converts a key range to a half-open interval. An end of `None` is unbounded.
fn bounds(range: &KeyRange) -> (Bytes, Option<Bytes>) {
    if range.is_single() {
        // The smallest key after `key` is `key` followed by a zero byte.
        let next = [&range.key[..], b"\0"].concat();
        return (range.key.clone(), Some(next.into()));
    }
    (range.key.clone(), (!range.is_from_key()).then(|| range.end.clone()))
}

/// Whether `end >= other`, where `None` is greater than every key.
fn reaches(end: Option<&Bytes>, other: Option<&Bytes>) -> bool {
    match (end, other) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(end), Some(other)) => end >= other,
    }
}

impl Intervals {
    fn of(ranges: impl Iterator<Item = KeyRange>) -> Intervals {
        let mut all: Vec<_> = ranges.map(|range| bounds(&range)).collect();
        all.sort_by(|a, b| a.0.cmp(&b.0));
        let mut merged: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        for (begin, end) in all {
            match merged.last_mut() {
                // Merge intervals that merely touch too, since no key lies between them.
                Some((_, last)) if reaches(last.as_ref(), Some(&begin)) => {
                    if !reaches(last.as_ref(), end.as_ref()) {
                        *last = end;
                    }
                }
                _ => merged.push((begin, end)),
            }
        }
        Intervals(merged)
    }

    /// Returns the end of the last interval that starts at or before `key`, unless it has none.
    fn end_from(&self, key: &Bytes) -> Option<&Bytes> {
        let at = self.0.partition_point(|(from, _)| from <= key);
        self.0[at.checked_sub(1)?].1.as_ref()
    }

    fn cover(&self, range: &KeyRange) -> bool {
        let (begin, end) = bounds(range);
        // Only the last interval that starts at or before the range can contain its first key.
        let at = self.0.partition_point(|(from, _)| *from <= begin);
        let Some((_, to)) = at.checked_sub(1).map(|at| &self.0[at]) else { return false };
        let holds_begin = to.as_ref().is_none_or(|to| begin < *to);
        holds_begin && reaches(to.as_ref(), end.as_ref())
    }
}

/// The key ranges that one user may read and write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rights {
    read: Intervals,
    write: Intervals,
}

impl Rights {
    pub fn of<'a>(permissions: impl Iterator<Item = &'a Permission> + Clone) -> Rights {
        let ranges = |of: fn(&Permission) -> bool| {
            permissions.clone().filter(move |p| of(p)).map(|p| p.range.clone())
        };
        Rights {
            read: Intervals::of(ranges(|p| p.kind.reads())),
            write: Intervals::of(ranges(|p| p.kind.writes())),
        }
    }
    /// Given a key that the user may read or write, returns the next one for which that does not hold.
    pub fn next_denied(&self, writes: bool, key: &Bytes) -> Option<&Bytes> {
        if writes { self.write.end_from(key) } else { self.read.end_from(key) }
    }
    pub fn read(&self, range: &KeyRange) -> bool {
        self.read.cover(range)
    }
    pub fn write(&self, range: &KeyRange) -> bool {
        self.write.cover(range)
    }
}
