//! The watch checker, which derives the expected events from the committed Raft log alone.
//!
//! For each watch, the checker tracks the key range, the filters and the next revision to deliver.
//! The watch must receive the model's events in order, exactly once and with the right `prev_kv`.
//! The events of one revision must arrive together.
//!
//! A progress notification promises that no event up to its revision is missing. A watch may be
//! cancelled as compacted only if a compaction really removed its next revision.

use crate::Model;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Checked;
use quorate_dst::{broken, ensure};
use quorate_kv::mvcc::watch::{EventRefs, Filters, WatchOut};
use quorate_kv::types::KeyRange;
use quorate_kv::types::reply::{Event, EventKind};
use std::collections::BTreeSet;

/// A watch's parameters and its position in the event history.
#[derive(Clone, Debug, Default)]
pub struct WatchChecker {
    pub range: KeyRange,
    pub filters: Filters,
    pub prev_kv: bool,
    pub fragment: bool,
    /// The first revision that the watch has not received yet. After a reconnect it resumes here.
    pub next: i64,
    /// Revisions in `next..quiet_until` are known to have no matching events. This avoids scanning
    /// a revision twice.
    quiet_until: i64,
}

impl WatchChecker {
    pub fn new(
        range: KeyRange,
        filters: Filters,
        prev_kv: bool,
        fragment: bool,
        next: i64,
    ) -> WatchChecker {
        WatchChecker { range, filters, prev_kv, fragment, next, quiet_until: next }
    }

    /// Sets the next expected revision, for example after creation or a compaction.
    pub fn begin_at(&mut self, revision: i64) {
        self.next = revision;
        self.quiet_until = revision;
    }

    fn wants(&self, event: &Event) -> bool {
        self.range.contains(&event.kv.key)
            && match event.kind {
                EventKind::Put => !self.filters.no_put,
                EventKind::Delete => !self.filters.no_delete,
            }
    }

    /// Returns the events of `revision` that match this watch. With `thinned`, returns only the
    /// last change of each key, because a compaction at `revision` may have removed the earlier
    /// ones.
    fn of_revision<'m>(&self, model: &'m Model, revision: i64, thinned: bool) -> Vec<&'m Event> {
        let events = model.events_at(revision);
        let mut wanted: Vec<&Event> = Vec::new();
        for (at, event) in events.iter().enumerate() {
            let superseded = thinned && events[at + 1..].iter().any(|e| e.kv.key == event.kv.key);
            if !superseded && self.wants(event) {
                wanted.push(event);
            }
        }
        wanted
    }

    /// Returns the first revision below `end` with an event that this watch has yet to receive.
    pub fn undelivered(&mut self, model: &Model, end: i64) -> Option<i64> {
        let mut revision = self.quiet_until.max(self.next).max(2);
        while revision < end {
            let thinned = model.was_compacted_at(revision);
            if !self.of_revision(model, revision, thinned).is_empty() {
                break;
            }
            revision += 1;
        }
        self.quiet_until = revision.max(self.quiet_until);
        (revision < end).then_some(revision)
    }

    /// Checks the received events of one revision.
    pub fn events(&mut self, model: &Model, refs: &EventRefs) -> Checked {
        let revision = refs.revision;
        ensure!(
            revision >= self.next,
            "watch-order",
            "the watch on {:?} received revision {revision} after it had already reached revision \
             {}",
            self.range,
            self.next - 1
        );
        if let Some(missing) = self.undelivered(model, revision) {
            return broken!(
                "watch-missing",
                format!(
                    "the watch on {:?} received revision {revision}, but missed revision \
                     {missing}: {:?}",
                    self.range,
                    model.events_at(missing)
                ),
            );
        }
        let received: Vec<&Event> = refs.iter().collect();
        ensure!(
            !received.is_empty(),
            "watch-empty",
            "the watch on {:?} received no events for revision {revision}",
            self.range
        );
        for event in &received {
            ensure!(
                event.kv.mod_revision == revision && self.wants(event),
                "watch-filter",
                "the watch on {:?} with filters {:?} received the non-matching event {event:?} at \
                 revision {revision}",
                self.range,
                self.filters
            );
            let created = event.kv.create_revision == event.kv.mod_revision;
            ensure!(
                event.kind == EventKind::Delete || created == (event.kv.version == 1),
                "watch-is-create",
                "the version and create revision disagree in {event:?}"
            );
        }
        let whole = self.of_revision(model, revision, false);
        let same = |expected: &[&Event]| {
            expected.len() == received.len()
                && expected.iter().zip(&received).all(|(e, t)| e.kind == t.kind && e.kv == t.kv)
        };
        let thinned = model
            .was_compacted_at(revision)
            .then(|| self.of_revision(model, revision, true))
            .filter(|thinned| same(thinned));
        let expected = match thinned {
            Some(thinned) if !same(&whole) => thinned,
            _ => whole,
        };
        ensure!(
            same(&expected),
            "watch-atomic",
            "the watch on {:?} received the wrong events for revision {revision}{}",
            self.range,
            contrast(("received", &received), ("expected", &expected))
        );
        for (expected, received) in expected.iter().zip(&received) {
            // The event may lack `prev_kv` if the previous revision was compacted. If `prev_kv` is
            // present, it must be correct.
            let gone = revision - 1 < model.compacted();
            ensure!(
                received.prev_kv == expected.prev_kv
                    || received.prev_kv.is_none() && (gone || !self.prev_kv),
                "watch-prev-kv",
                "the watch on {:?} at revision {revision} received the wrong previous pair of key {:?}{}",
                self.range,
                received.kv.key,
                contrast(("received", &received.prev_kv), ("expected", &expected.prev_kv))
            );
        }
        self.begin_at(revision + 1);
        Ok(())
    }

    /// Checks a progress notification: all events up to `revision` must have been delivered.
    pub fn progress(&mut self, model: &Model, revision: i64) -> Checked {
        if let Some(missing) = self.undelivered(model, revision + 1) {
            return broken!(
                "watch-bookmark",
                format!(
                    "the watch on {:?} received a progress notification for revision {revision}, \
                     but missed revision {missing}",
                    self.range
                ),
            );
        }
        if revision >= self.next {
            self.begin_at(revision + 1);
        }
        Ok(())
    }

    /// Checks a message that cancels the watch because of a compaction at revision `compacted`.
    /// That compaction must have happened, and must have removed the revision that the watch was to
    /// receive next.
    pub fn compacted(&mut self, model: &Model, compacted: i64) -> Checked {
        ensure!(
            model.was_compacted_at(compacted) && self.next < compacted,
            "watch-compacted",
            "the watch on {:?} was wrongly canceled for a compaction at revision {compacted}; its \
             next revision is {}",
            self.range,
            self.next
        );
        self.begin_at(compacted);
        Ok(())
    }
}

/// Checks that no watch message leaving a member has a revision beyond the committed one.
pub fn check_committed(model: &Model, outs: &[WatchOut]) -> Checked {
    for out in outs {
        let (header, newest) = match out {
            WatchOut::Created { revision, .. }
            | WatchOut::Refused { revision, .. }
            | WatchOut::Canceled { revision, .. }
            | WatchOut::Progress { revision, .. } => (*revision, *revision),
            WatchOut::Events { revision, batches, .. } => {
                (*revision, batches.last().map_or(0, |refs| refs.revision))
            }
        };
        ensure!(
            newest <= header && header <= model.revision(),
            "watch-uncommitted",
            "a watcher received revision {newest} with header revision {header}, but the \
             committed revision is {}",
            model.revision()
        );
    }
    Ok(())
}

/// Returns whether the watch IDs are distinct.
pub fn all_different(ids: &[i64]) -> bool {
    ids.iter().collect::<BTreeSet<_>>().len() == ids.len()
}
