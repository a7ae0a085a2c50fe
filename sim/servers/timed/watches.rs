//! A watcher at each member, which must see every acknowledged write in time.

use super::TimedRun;
use super::requests::KEY;
use crate::isolation::lock;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::{Demand, Request, RequestEnd};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio_stream::StreamExt as _;
use tonic::Status;

#[derive(Default)]
struct Watcher {
    /// The newest revision that the watcher has seen.
    revision: i64,
    /// When the member has confirmed the watch, if its stream is open.
    created_us: Option<u64>,
    /// The later revisions that were acknowledged, and when.
    awaited: BTreeMap<i64, u64>,
}

pub(super) struct Watches(Mutex<Vec<Watcher>>);

impl Watches {
    pub fn new(members: usize) -> Watches {
        Watches(Mutex::new((0..members).map(|_| Watcher::default()).collect()))
    }

    pub fn on_write(&self, revision: i64, now_us: u64) {
        for watcher in lock(&self.0).iter_mut().filter(|it| it.revision < revision) {
            watcher.awaited.insert(revision, now_us);
        }
    }
}

impl Watcher {
    fn advance(&mut self, newest: i64) {
        self.revision = newest;
        self.awaited.retain(|revision, _| *revision > newest);
    }

    /// Describes the wait for the oldest revision, if there is one and the stream is open.
    fn oldest_wait(&self, run: &TimedRun, host: usize) -> Option<Request> {
        let (revision, acknowledged_us) = self.awaited.first_key_value()?;
        let what = format!("the event of revision {revision}");

        // A watcher that has resumed reads its first events from the store.
        let began_us = self.created_us?.max(*acknowledged_us);
        Some(run.request(&what, host, &[Demand::Event, Demand::Local], began_us))
    }
}

pub(super) fn check_overdue(run: &TimedRun) -> Checked {
    for (host, watcher) in lock(&run.watches.0).iter().enumerate() {
        if let Some(wait) = watcher.oldest_wait(run, host) {
            run.checker().check_request(&Request { end: RequestEnd::Unanswered, ..wait })?;
        }
    }
    Ok(())
}

pub(super) async fn watch(run: Arc<TimedRun>, host: usize) {
    while !run.world.is_quiet() {
        let ended = follow(&run, host).await;
        let was_open = lock(&run.watches.0)[host].created_us.take().is_some();

        // Only its member's absence may end a watch that does not require a leader.
        if let (true, Err(status)) = (was_open, ended) {
            let stream = run.request("a watch", host, &[Demand::Event], run.now_us());
            run.check(&Request { end: run.end_of(host, &status), ..stream });
        }
        run.world.sleep_us(run.world.plan.tick_us).await;
    }
}

/// Opens a stream, and takes its events until it ends. Returns `Ok` if it could not be opened, or if a
/// compaction has overtaken it.
async fn follow(run: &TimedRun, host: usize) -> Result<(), Status> {
    let start_revision = lock(&run.watches.0)[host].revision + 1;
    let create = pb::WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());

    let opening = async {
        let mut responses = WatchClient::new(run.channel(host)).watch(requests).await?.into_inner();
        match responses.message().await? {
            Some(created) if !created.canceled => Ok(responses),
            refused => Err(Status::unauthenticated(format!("{refused:?}"))),
        }
    };
    let Some(mut responses) =
        run.call(("a new watch", host, run.local_demands(host)), opening).await
    else {
        return Ok(());
    };
    lock(&run.watches.0)[host].created_us = Some(run.now_us());

    while let Some(response) = responses.message().await? {
        if response.compact_revision > 0 {
            lock(&run.watches.0)[host].advance(response.compact_revision - 1);
            return Ok(());
        }

        let revisions = response.events.iter().filter_map(|it| Some(it.kv.as_ref()?.mod_revision));
        let Some(newest) = revisions.max() else { continue };
        run.world.recorder.note(|| format!("{host} has sent the events up to revision {newest}"));

        let wait = {
            let watcher = &mut lock(&run.watches.0)[host];
            let wait = watcher.oldest_wait(run, host);
            watcher.advance(newest);
            wait
        };
        wait.inspect(|wait| run.check(wait));
    }
    Err(Status::unknown("the stream has ended"))
}
