//! Watchers that check the watch guarantees. A watch must deliver every change in its range from
//! its start revision on, exactly once, in order, with no revision split, and nothing else. This
//! also holds when the watcher resumes at another member.
//!
//! Each message is checked against the model on arrival. It must contain exactly the changes
//! between the last confirmed revision and its own. A progress notification promises that nothing
//! up to its revision is missing.

mod self_test;

pub(super) use self_test::self_check;

use super::rpc::Channel;
use super::select::{First, race};
use super::world::{Keyspace, World};
use crate::checkers::invariants::is_corrupted;
use crate::checkers::model::{Change, Model};
use crate::isolation::lock;
use crate::plan::Plan;
use quorate::api::convert;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::etcdserverpb::watch_create_request::FilterType;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::kv::types::KeyRange;
use quorate::kv::types::auth::ROOT;
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::{Checked, Violation};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Idle time after which a watcher requests progress. It abandons the stream after `SILENCE_MAX`
/// such requests in a row.
const PROGRESS_REQUEST_US: u64 = 700_000;
const SILENCE_MAX: u32 = 5;
const RETRY_US: u64 = 100_000;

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
    /// The keyspace that `done` refers to.
    keyspace: Mutex<Option<Keyspace>>,
}

impl Watcher {
    pub fn new(plan: &Plan, number: usize) -> Arc<Watcher> {
        let mut rng = plan.stream(&format!("watcher-{number}"));
        let range = match rng.below(4) {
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
            keyspace: Mutex::default(),
        })
    }

    pub fn done(&self) -> i64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Returns whether the watcher has received everything up to `revision` of `keyspace`.
    pub fn has_reached(&self, keyspace: &Keyspace, revision: i64) -> bool {
        lock(&self.keyspace).as_ref() == Some(keyspace) && self.done() >= revision
    }

    /// Switches to `keyspace`. In a clone, the watcher reads all history that was restored.
    fn follow(&self, world: &World, keyspace: &Keyspace) {
        let before = lock(&self.keyspace).replace(keyspace.clone());
        if before.is_some_and(|before| before != *keyspace) {
            let compacted = lock(&world.checker).history.model(keyspace.group).compacted();
            self.done.store(compacted.max(1), Ordering::Relaxed);
        }
    }

    /// Watches until the run ends, picking a random member for each new stream.
    pub async fn run(self: Arc<Watcher>, world: Arc<World>, number: usize) {
        let mut rng = world.plan.stream(&format!("watcher-moves-{number}"));
        let delays = world.plan.stream(&format!("watcher-line-{number}"));
        let delays = Arc::new(Mutex::new(delays));
        // The self-test of the `watch-silent` invariant skips this loop. The watchers then receive
        // nothing, which the final checks must report.
        while !world.recorder.is_broken() && !is_corrupted("watch-silent") {
            let host = rng.below(world.plan.members as u64) as usize;
            if let Some(keyspace) = world.keyspace() {
                self.follow(&world, &keyspace);
                let channel =
                    Channel::new(world.clone(), host, delays.clone()).for_user(&keyspace, ROOT);
                let checked = self.stream(&world, &keyspace, host, channel, number).await;
                world.recorder.check(checked);
            }
            world.sleep_us(RETRY_US).await;
        }
    }

    /// Opens one watch stream, and checks its messages until it ends.
    async fn stream(
        &self,
        world: &Arc<World>,
        keyspace: &Keyspace,
        host: usize,
        channel: Channel,
        number: usize,
    ) -> Checked {
        let (requests, stream) = mpsc::channel(4);
        let filters = [(self.no_put, FilterType::Noput), (self.no_delete, FilterType::Nodelete)];
        let start = self.done();
        let create = pb::WatchCreateRequest {
            key: self.range.key.clone(),
            range_end: self.range.end.clone(),
            start_revision: if start == 0 { 0 } else { start + 1 },
            progress_notify: true,
            filters: filters.iter().filter(|f| f.0).map(|f| f.1 as i32).collect(),
            prev_kv: self.prev_kv,
            fragment: self.fragment,
            watch_id: 0,
        };
        let request = |union| pb::WatchRequest { request_union: Some(union) };
        let _ = requests.send(request(RequestUnion::CreateRequest(create))).await;
        let mut client = WatchClient::new(channel.clone());
        let opened = client.watch(ReceiverStream::new(stream));
        let mut answers: Streaming<pb::WatchResponse> =
            match race(opened, world.sleep_us(world.plan.timeout_us)).await {
                First::A(Ok(answers)) => answers.into_inner(),
                _ => return Ok(()),
            };
        let mut silent = 0;
        let mut pending: Vec<pb::WatchResponse> = Vec::new();
        while world.keyspace().as_ref() == Some(keyspace) {
            let response = match race(answers.message(), world.sleep_us(PROGRESS_REQUEST_US)).await
            {
                First::A(Ok(Some(response))) => response,
                First::A(_) => return Ok(()),
                First::B(()) => {
                    silent += 1;
                    if silent > SILENCE_MAX {
                        return Ok(());
                    }
                    let progress = pb::WatchProgressRequest {};
                    let _ = requests.try_send(request(RequestUnion::ProgressRequest(progress)));
                    continue;
                }
            };
            silent = 0;
            world.recorder.event(0xe0, number as u64, format!("{response:?}").as_bytes());
            world.recorder.note(|| format!("watcher {number} at {host}: {response:?}"));
            if response.fragment {
                pending.push(response);
                continue;
            }
            let mut whole = response;
            if !pending.is_empty() {
                let mut events: Vec<_> = pending.drain(..).flat_map(|part| part.events).collect();
                events.append(&mut whole.events);
                whole.events = events;
            }
            if whole.canceled && whole.compact_revision == 0 {
                channel.forget_token();
            }
            let checker = lock(&world.checker);
            if !self.check_against_model(checker.history.model(keyspace.group), host, &whole)? {
                break;
            }
        }
        Ok(())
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
