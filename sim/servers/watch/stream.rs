//! A client that keeps any number of watchers on one long stream. It cancels and recreates some of them
//! meanwhile, and resumes all at another member when the stream ends.

use super::Watcher;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::model::Model;
use crate::isolation::lock;
use crate::plan::pick;
use crate::servers::leaderless::LeaderlessCheck;
use crate::servers::rpc::Channel;
use crate::servers::select::{First, race};
use crate::servers::session::Session;
use crate::servers::spreading::watch::NextRevision;
use crate::servers::world::{Keyspace, World};
use crate::servers::{spreading, tasks};
use prost::Message as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::api::proto::mvccpb::Event;
use quorate::kv::types::auth::ROOT;
use quorate_dst::ensure;
use quorate_dst::kit::raft::{Checked, Violation};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

const CLIENTS: usize = 3;
/// The numbers of watchers that the first client may have. The others have one.
const WATCHER_COUNTS: [usize; 8] = [1, 1, 1, 1, 4, 4, 4, 80];
/// Idle time after which a client requests progress. Unless it imitates etcd's client, it abandons the
/// stream after `SILENCE_MAX` such requests in a row.
const PROGRESS_REQUEST_US: u64 = 700_000;
const SILENCE_MAX: u32 = 5;
const RETRY_US: u64 = 100_000;
/// One response in this many makes the client cancel that watcher, and create it again.
const CANCEL_ONE_IN: u64 = 50;
/// The ID of a response that is meant for all watchers of its stream, or that refuses a new one.
const NO_WATCHER: i64 = -1;

/// Starts the clients, and returns all their watchers.
pub fn spawn(world: &Arc<World>) -> Vec<Arc<Watcher>> {
    let mut rng = world.plan.stream("watch-clients");
    let mut all = Vec::new();
    for number in 0..CLIENTS {
        let count = if number == 0 { pick(&mut rng, &WATCHER_COUNTS) } else { 1 };
        let watchers = Vec::from_iter((0..count).map(|at| Watcher::new(&world.plan, number, at)));
        all.extend(watchers.iter().cloned());

        let session = Session::varied(world.clone(), ROOT, &format!("watch-client-{number}"));
        let requires_leader = rng.chance(1, 2);
        tasks::spawn(
            Client { world: world.clone(), number, session, requires_leader, watchers }.run(),
        );
    }
    all
}

struct Client {
    world: Arc<World>,
    number: usize,
    session: Session,
    requires_leader: bool,
    watchers: Vec<Arc<Watcher>>,
}

/// The watchers of one stream, by their IDs.
struct Stream {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    open: BTreeMap<i64, Open>,
    last_id: i64,
}

struct Open {
    watcher: Arc<Watcher>,
    start_revision: i64,
    /// Where etcd's Go client would resume the watcher.
    next: NextRevision,
    state: State,
    /// The events of the fragments so far.
    fragments: Vec<Event>,
}

#[derive(PartialEq, Eq)]
enum State {
    Requested,
    Created,
    Cancelling,
}

impl Stream {
    fn send(&self, request: RequestUnion) {
        _ = self.requests.send(pb::WatchRequest { request_union: Some(request) });
    }

    fn create(&mut self, watcher: Arc<Watcher>) {
        self.last_id += 1;
        let request = watcher.request(self.last_id);
        let start_revision = request.start_revision;
        self.send(RequestUnion::CreateRequest(request));

        let next = NextRevision(start_revision);
        let open =
            Open { watcher, start_revision, next, state: State::Requested, fragments: Vec::new() };
        self.open.insert(self.last_id, open);
    }

    /// As in etcd, a member ignores the request while one of the watchers starts at a future revision.
    fn request_progress(&self, model: &Model) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        if self.open.values().any(|open| open.start_revision > model.revision()) {
            self.open.values().for_each(|open| open.watcher.excuse_from_progress(model));
        }
    }
}

impl Client {
    /// Watches until the run ends.
    async fn run(self) {
        let world = &self.world;
        // The self-test of the `watch-silent` invariant skips this loop. The watchers then receive
        // nothing, which the final checks must report.
        while !world.recorder.is_broken() && !is_corrupted("watch-silent") {
            if let Some(keyspace) = world.keyspace() {
                self.watchers.iter().for_each(|watcher| watcher.follow(world, &keyspace));
                let channel = self.session.stream_channel(&keyspace).await;
                let channel =
                    if self.requires_leader { channel.requiring_leader() } else { channel };
                world.recorder.check(self.watch(&keyspace, channel).await);
            }
            world.sleep_us(RETRY_US).await;
        }
    }

    /// Opens one stream, and checks its messages until it ends.
    async fn watch(&self, keyspace: &Keyspace, channel: Channel) -> Checked {
        let world = &self.world;
        let host = channel.host();
        let (requests, to_send) = mpsc::unbounded_channel();
        let mut stream = Stream { requests, open: BTreeMap::new(), last_id: 0 };
        self.watchers.iter().for_each(|watcher| stream.create(watcher.clone()));

        let mut client = WatchClient::new(channel.clone());
        let opening = client.watch(UnboundedReceiverStream::new(to_send));
        let First::A(Ok(opened)) = race(opening, world.sleep_us(world.plan.timeout_us)).await
        else {
            return Ok(());
        };
        let mut responses = opened.into_inner();

        let silence_max = if spreading::is_used(&world.plan) { u32::MAX } else { SILENCE_MAX };
        let mut silence = 0;
        let mut leaderless = LeaderlessCheck::default();
        while world.keyspace().as_ref() == Some(keyspace) {
            let response =
                match race(responses.message(), world.sleep_us(PROGRESS_REQUEST_US)).await {
                    First::A(Ok(Some(response))) => response,
                    First::B(()) if silence < silence_max => {
                        silence += 1;
                        stream.request_progress(lock(&world.checker).history.model(keyspace.group));
                        continue;
                    }
                    _ => break,
                };
            silence = 0;
            world.recorder.event(0xe0, self.number as u64, &response.encode_to_vec());
            world.recorder.note(|| format!("watch client {} at {host}: {response:?}", self.number));

            if self.requires_leader {
                let header = response.header.as_ref();
                leaderless.saw_response(world, (keyspace, host), "a watch stream", header);
            }
            if !self.receive(keyspace, host, &mut stream, response)? {
                // The usual reason is a token that is no longer valid.
                channel.forget_token();
                return Ok(());
            }
        }

        if spreading::is_used(&world.plan) {
            stream.open.values().for_each(|open| open.watcher.resume_at(open.next.0));
        }
        Ok(())
    }

    /// Checks one message. Returns false if the member has refused or cancelled a watcher for another
    /// reason than a compaction.
    fn receive(
        &self,
        keyspace: &Keyspace,
        host: usize,
        stream: &mut Stream,
        mut response: pb::WatchResponse,
    ) -> Result<bool, Violation> {
        let checker = lock(&self.world.checker);
        let model = checker.history.model(keyspace.group);
        let watch_id = response.watch_id;

        if watch_id == NO_WATCHER {
            if response.canceled {
                return Ok(false);
            }
            for open in stream.open.values_mut().filter(|it| it.state == State::Created) {
                open.watcher.check_against_model(model, host, &response)?;
                open.next.advance(&response);
            }
            return Ok(true);
        }

        let Some(open) = stream.open.get_mut(&watch_id) else {
            // A watcher can be cancelled by a compaction and by the client at once.
            ensure!(
                response.canceled,
                "watch-events",
                "member {host} sent a response for a watcher that is not open: {response:?}"
            );
            return Ok(true);
        };
        open.fragments.append(&mut response.events);
        if response.fragment {
            return Ok(true);
        }
        response.events = std::mem::take(&mut open.fragments);
        open.next.advance(&response);

        if !open.watcher.check_against_model(model, host, &response)? {
            if response.compact_revision == 0 && open.state != State::Cancelling {
                return Ok(false);
            }
            let watcher = open.watcher.clone();
            stream.open.remove(&watch_id);
            stream.create(watcher);
        } else if response.created {
            open.state = State::Created;
        } else if open.state == State::Created && self.session.draw(CANCEL_ONE_IN) == 0 {
            open.state = State::Cancelling;
            stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        }
        Ok(true)
    }
}
