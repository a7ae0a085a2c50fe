//! Watchers that check the watch guarantees. A watch must deliver every change in its range from
//! its start revision on, exactly once, in order, with no revision split, and nothing else. This
//! also holds when the watcher resumes at another member.
//!
//! Each message is checked against the model on arrival. It must contain exactly the changes
//! between the last confirmed revision and its own. A progress notification promises that nothing
//! up to its revision is missing.

mod self_test;
mod stream;

pub(super) use self_test::self_check;
pub use stream::spawn;

use super::world::{Keyspace, World};
use crate::checkers::model::{Change, Model};
use crate::isolation::lock;
use crate::plan::Plan;
use quorate::api::convert;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_create_request::FilterType;
use quorate::kv::types::KeyRange;
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Violation;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

/// A stream's further watchers each watch one cold key, so that many of them cost little.
const WIDE_WATCHERS_MAX: usize = 4;

/// One watcher's parameters and progress.
#[derive(Default)]
pub struct Watcher {
    range: KeyRange,
    prev_kv: bool,
    no_put: bool,
    no_delete: bool,
    fragment: bool,
    /// The revision up to which all events have been received and checked; 0 before the first
    /// stream.
    done: AtomicI64,
    /// A revision up to which the watcher lacks no event, although its member cannot tell it so.
    excused: AtomicI64,
    /// The keyspace that these revisions refer to.
    keyspace: Mutex<Option<Keyspace>>,
}

impl Watcher {
    /// Creates the watcher at `position` in the stream of `client`.
    fn new(plan: &Plan, client: usize, position: usize) -> Arc<Watcher> {
        let mut rng = plan.stream(&format!("watcher-{client}-{position}"));
        let range = match rng.below(4) {
            _ if position >= WIDE_WATCHERS_MAX => {
                KeyRange::single(plan.key(false, rng.below(plan.cold_keys)))
            }
            0 => KeyRange::single("hot/0"),
            1 => KeyRange::new("hot/", "hot0"),
            2 => KeyRange::new("cold/", vec![0]),
            _ => KeyRange::new(vec![0], vec![0]),
        };
        Arc::new(Watcher {
            range,
            prev_kv: rng.chance(1, 2),
            no_put: rng.chance(1, 8),
            no_delete: rng.chance(1, 8),
            fragment: rng.chance(1, 2),
            done: AtomicI64::new(0),
            excused: AtomicI64::new(0),
            keyspace: Mutex::default(),
        })
    }

    pub fn done(&self) -> i64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Returns whether the watcher has received everything up to `revision` of `keyspace`.
    pub fn has_reached(&self, keyspace: &Keyspace, revision: i64) -> bool {
        let reached = self.done().max(self.excused.load(Ordering::Relaxed));
        lock(&self.keyspace).as_ref() == Some(keyspace) && reached >= revision
    }

    /// Counts the model's revision as reached, if only a progress notification is missing.
    fn excuse_from_progress(&self, model: &Model) {
        if self.expected(model, self.done(), model.revision(), true).is_empty() {
            self.excused.store(model.revision(), Ordering::Relaxed);
        }
    }

    /// Switches to `keyspace`. In a clone, the watcher reads all history that was restored.
    fn follow(&self, world: &World, keyspace: &Keyspace) {
        let before = lock(&self.keyspace).replace(keyspace.clone());
        if before.is_some_and(|before| before != *keyspace) {
            let compacted = lock(&world.checker).history.model(keyspace.group).compacted();
            self.done.store(compacted.max(1), Ordering::Relaxed);
            self.excused.store(0, Ordering::Relaxed);
        }
    }

    /// Makes the watcher expect the events from `revision` on, although it may have had some of them.
    fn resume_at(&self, revision: i64) {
        // Revision 1 has no event, and a `done` of 0 would start a new watch.
        if revision > 1 {
            self.done.fetch_min(revision - 1, Ordering::Relaxed);
        }
    }

    /// Returns the request that starts or resumes this watcher.
    fn request(&self, watch_id: i64) -> pb::WatchCreateRequest {
        let filters = [(self.no_put, FilterType::Noput), (self.no_delete, FilterType::Nodelete)];
        let done = self.done();
        pb::WatchCreateRequest {
            key: self.range.key.clone(),
            range_end: self.range.end.clone(),
            start_revision: if done == 0 { 0 } else { done + 1 },
            progress_notify: true,
            filters: filters.iter().filter(|f| f.0).map(|f| f.1 as i32).collect(),
            prev_kv: self.prev_kv,
            fragment: self.fragment,
            watch_id,
        }
    }

    /// Checks one message against the model. Returns false if the watch was cancelled.
    fn check_against_model(
        &self,
        model: &Model,
        host: usize,
        response: &pb::WatchResponse,
    ) -> Result<bool, Violation> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let done = self.done();
        let limit = model.revision();
        if response.canceled {
            if response.compact_revision > 0 {
                ensure!(
                    response.compact_revision <= model.compacted()
                        && response.compact_revision > done,
                    "watch-compacted",
                    "member {host} canceled a watch at revision {} for a compaction at revision \
                     {}; the committed compact revision is {}",
                    done + 1,
                    response.compact_revision,
                    model.compacted()
                );
                self.done.store(response.compact_revision, Ordering::Relaxed);
            }
            return Ok(false);
        }
        if response.created {
            if done == 0 {
                self.done.store(revision, Ordering::Relaxed);
            }
            return Ok(true);
        }
        let Some(last) =
            response.events.iter().filter_map(|e| e.kv.as_ref()).map(|kv| kv.mod_revision).max()
        else {
            // A response without events is a progress notification. On a new stream, its revision
            // may be below `done`, the last revision that the watcher has received.
            ensure!(
                revision <= limit,
                "watch-future",
                "member {host} sent a progress notification for revision {revision}, but the \
                 committed revision is {limit}"
            );
            if revision > done {
                let missed = self.expected(model, done, revision, true);
                ensure!(
                    missed.is_empty(),
                    "watch-gap",
                    "member {host} reported progress from revision {done} to {revision}, but did \
                     not send {missed:?}"
                );
                self.done.store(revision, Ordering::Relaxed);
            }
            return Ok(true);
        };
        ensure!(
            last <= limit,
            "watch-future",
            "member {host} sent an event of revision {last}, but the committed revision is {limit}"
        );
        let mut got: Vec<Change> = Vec::new();
        let mut before = done;
        for event in &response.events {
            let kv = event.kv.clone().unwrap_or_default();
            ensure!(
                kv.mod_revision >= before && kv.mod_revision > done,
                "watch-order",
                "member {host} sent revision {} after revision {before}; earlier responses had \
                 reached revision {done}",
                kv.mod_revision
            );
            before = kv.mod_revision;
            let put = event.r#type == 0;
            got.push(Change {
                revision: kv.mod_revision,
                key: kv.key.clone(),
                kv: put.then(|| convert::key_value_from_proto(kv)),
                prev: event.prev_kv.clone().map(convert::key_value_from_proto),
            });
        }
        // Within a revision, events come in operation order, but `Model::changes` sorts them by
        // key.
        got.sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
        let mut expected = self.expected(model, done, last, false);
        if got.len() < expected.len() {
            expected = self.expected(model, done, last, true);
        }
        for (mine, theirs) in expected.iter_mut().zip(&got) {
            // A compaction may have removed the previous version.
            if theirs.prev.is_none() && model.compacted() >= mine.revision - 1 {
                mine.prev = None;
            }
        }
        ensure!(
            got == expected,
            "watch-events",
            "member {host} sent the wrong events between revisions {done} and {last}{}",
            contrast(("sent", &got), ("expected", &expected))
        );
        self.done.store(last, Ordering::Relaxed);
        Ok(true)
    }

    /// Returns the changes that the watcher must receive in revisions `(after, to]`.
    ///
    /// A revision may change one key several times. After a compaction at exactly that revision,
    /// only the last of those changes is sure to survive. If `thinned` is set, the earlier ones are
    /// omitted.
    fn expected(&self, model: &Model, after: i64, to: i64, thinned: bool) -> Vec<Change> {
        let wanted = |c: &Change| if c.kv.is_some() { !self.no_put } else { !self.no_delete };
        let changes = model.changes(&self.range, after, to);
        let superseded = |at: usize| {
            let (change, next) = (&changes[at], changes.get(at + 1));
            thinned
                && model.was_compacted_at(change.revision)
                && next.is_some_and(|n| n.revision == change.revision && n.key == change.key)
        };
        let left = (0..changes.len()).filter(|at| !superseded(*at)).map(|at| changes[at].clone());
        left.filter(wanted)
            .map(|change| Change { prev: change.prev.filter(|_| self.prev_kv), ..change })
            .collect()
    }
}
