//! Reads and migrations, when one event overtakes another. Each test detects one mutant of
//! `sim/mutants/races.txt`. The source of a migration runs in this process.

use super::runtime::{open, started};
use super::{lone_config, wait_within};
use crate::api::connection::server::{ConnectionInfo, RequestHandler};
use crate::api::dispatch::{Front, Setup};
use crate::api::rpc_table::Counters;
use crate::api::services::access::{KeyspaceAccess, Read};
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use crate::member::start::Running;
use crate::migration::{self, Access, Dialer, operator};
use futures_util::FutureExt as _;
use futures_util::future::{join, join3};
use quorate_engine::io::{BoxFuture, BoxFutureRef, MemDisk, TaskKind};
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::connection::Connection;
use quorate_etcd_api::follower::link::Presence;
use quorate_kv::types::auth::{AuthCommand, ROOT};
use quorate_kv::types::command::PutRequest;
use quorate_kv::types::migration::Step;
use quorate_kv::types::{ApiError, ClusterCommand, Command, GroupId};
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tonic::body::Body;

const GROUP: GroupId = GroupId(2);
const LINEARIZABLE: Read = Read::Keys { serializable: false };
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

fn pause(node: &NodeHandle, ms: u64) -> BoxFuture<()> {
    node.sleep_until(node.now() + Duration::from_millis(ms))
}

async fn put(node: &NodeHandle) -> Result<i64, ApiError> {
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    Ok(node.propose(Command::Put(put)).await?.revision)
}

async fn read(node: &NodeHandle) -> i64 {
    KeyspaceAccess::new(node).view(LINEARIZABLE).await.unwrap().revision()
}

/// A client that has logged in at another member can present its token at that very moment.
#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock stops the thread that publishes")]
async fn a_token_whose_entry_is_published_but_not_recorded_is_waited_for() {
    let (_io, running) = started(&MemDisk::new(1), 1).await;
    let node = &running.handle;
    wait_within(WAIT_TIMEOUT, "the keyspace has a leader", || node.has_leader()).await;
    for command in [
        AuthCommand::UserAdd { user: ROOT.into(), password_hash: Some("hash".into()) },
        AuthCommand::UserGrantRole { user: ROOT.into(), role: ROOT.into() },
        AuthCommand::Enable,
    ] {
        node.propose(Command::Auth(command)).await.unwrap();
    }
    pause(node, 1_000).await;

    let index = node.slot.applied().0 + 1;
    let token = format!("abc.{index}");
    let tokens = lock(&node.slot.frontend.tokens);
    let login = AuthCommand::Authenticate { user: ROOT.into(), token_prefix: "abc".into() };
    let mut granted = pin!(node.propose(Command::Auth(login)));
    assert!(granted.as_mut().now_or_never().is_none());

    wait_within(WAIT_TIMEOUT, "the view is published", || node.slot.applied().0 >= index).await;
    let is_waited_for = node.is_token_ahead(&token);
    drop(tokens);
    assert!(is_waited_for, "the token would be refused as invalid");

    granted.await.unwrap();
    assert!(!node.is_token_ahead(&token) && node.token_login(&token).await.is_ok());
    running.stop();
}

#[tokio::test]
async fn a_read_that_a_removal_overtakes_shows_no_empty_keyspace() {
    let (_io, running) = started(&MemDisk::new(1), 2).await;
    let node = running.handle.load(GROUP).await.unwrap();
    wait_within(WAIT_TIMEOUT, "the keyspace has a leader", || node.has_leader()).await;
    put(&node).await.unwrap();
    pause(&node, 1_000).await;

    // Leave a read at its barrier. A member that has no peers would skip that.
    let access = KeyspaceAccess::new(&node);
    let read = loop {
        node.slot.status.alone.store(false, SeqCst);
        let mut read = Box::pin(access.view(LINEARIZABLE));
        if read.as_mut().now_or_never().is_none() {
            break read;
        }
    };

    // The barrier is passed, and the replica leaves before the read continues.
    pause(&node, 200).await;
    let destroy = ClusterCommand::DestroyGroup { group: GROUP, only_in: None };
    running.handle.propose_cluster(destroy).await.unwrap();
    wait_within(WAIT_TIMEOUT, "the replica has left", || !node.has_state()).await;

    assert_ne!(read.await.map(|view| view.live_keys()), Ok(0));
    running.stop();
}

#[tokio::test]
async fn a_reader_that_outlasts_an_eviction_round_sees_later_writes() {
    let mut config = lone_config(3, 1);
    config.checkpoint.fold_ms = 50;
    let (_io, running) = open(&MemDisk::new(1), config, "127.0.0.1:0").await;
    let reader = running.handle.load(GROUP).await.unwrap();

    // The third group is as idle as the reader's, so its eviction shows that a round has tried both.
    let is_evicted = || reader.shared.slot(GroupId(3)).is_none();
    wait_within(WAIT_TIMEOUT, "the unused keyspace is evicted", is_evicted).await;

    let writer = running.handle.load(GROUP).await.unwrap();
    let written = put(&writer).await.unwrap();
    assert_eq!(read(&reader).await, written);
    running.stop();
}

#[derive(Clone, Copy, PartialEq)]
enum Part {
    Request,
    Response,
}

/// Says whether to delay a part of an RPC, given its method and the number of its connection.
type Rule = Box<dyn Fn(Part, &str, usize) -> bool + Send>;

/// A connection to the source. All connections share one rule.
#[derive(Clone)]
struct Wire {
    source: NodeHandle,
    front: Front,
    rule: Arc<Mutex<Rule>>,
    dialled: Arc<AtomicUsize>,
    number: usize,
}

impl Wire {
    fn delay(&self, rule: impl Fn(Part, &str, usize) -> bool + Send + 'static) {
        *lock(&self.rule) = Box::new(rule);
    }

    fn delays(&self, part: Part, method: &str) -> bool {
        lock(&self.rule)(part, method, self.number)
    }
}

/// The body of a response, which yields nothing while the rule delays it.
struct Delayed {
    body: Body,
    wire: Wire,
    method: String,
    pause: Option<BoxFuture<()>>,
}

impl http_body::Body for Delayed {
    type Data = bytes::Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Self::Data>, Self::Error>>> {
        let this = &mut *self;
        while this.wire.delays(Part::Response, &this.method) {
            ready!(this.pause.get_or_insert_with(|| pause(&this.wire.source, 5)).poll_unpin(cx));
            this.pause = None;
        }
        pin!(&mut this.body).poll_frame(cx)
    }
}

impl tonic::codegen::Service<http::Request<Body>> for Wire {
    type Response = http::Response<Delayed>;
    type Error = Infallible;
    type Future = BoxFuture<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let wire = self.clone();
        let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
        Box::pin(async move {
            let is_released = || !wire.delays(Part::Request, &method);
            wait_within(WAIT_TIMEOUT, "the request is released", is_released).await;

            let response = wire.front.answer(request, &ConnectionInfo::default());
            Ok(response.await.map(|body| Delayed {
                body: Body::new(body),
                wire,
                method,
                pause: None,
            }))
        })
    }
}

impl Dialer for Wire {
    fn dial<'a>(
        &'a self,
        _: &'a Access,
        _: &'a str,
    ) -> BoxFutureRef<'a, Result<Connection, String>> {
        let number = self.dialled.fetch_add(1, SeqCst);
        Box::pin(async move { Ok(Connection::new(Wire { number, ..self.clone() })) })
    }

    fn presence<'a>(&'a self, endpoint: &'a str, _: Duration) -> BoxFutureRef<'a, Presence> {
        Box::pin(async move { Presence::Answers(endpoint.to_owned()) })
    }

    fn page<'a>(
        &'a self,
        _: &'a Access,
        _: &'a str,
        _: &'a str,
    ) -> BoxFutureRef<'a, Result<String, String>> {
        Box::pin(async { Ok(String::new()) })
    }
}

/// Returns a keyspace that has caught up with its source, the wire between them, and both members.
async fn following() -> (NodeHandle, Wire, [Running; 2]) {
    let (io, source) = started(&MemDisk::new(1), 1).await;
    let (_, own) = started(&MemDisk::new(2), 1).await;

    let shards = Counters::shards(1);
    let front = Front::new(&source.handle, Setup::new(Arc::default(), shards[0].clone(), shards));
    io.tasks.spawn("beside", TaskKind::Shared, Box::pin(front.beside()));
    let rule: Rule = Box::new(|_, _, _| false);
    let wire = Wire {
        source: source.handle.clone(),
        front,
        rule: Arc::new(rule.into()),
        dialled: Arc::default(),
        number: 0,
    };

    let node = own.handle.clone();
    let may_migrate = || node.cluster_state().version >= quorate_engine::ClusterVersion::V3;
    wait_within(WAIT_TIMEOUT, "the cluster version allows migrations", may_migrate).await;
    put(&wire.source).await.unwrap();

    migration::start(&node, Arc::new(wire.clone()));
    let access = Access { endpoints: vec!["in-process".into()], ..Access::default() };
    operator::start(&node, Arc::new(access), 0, false).await.unwrap();
    let is_verified = || SourceState::report_of(&node).verified_revision > 0;
    wait_within(WAIT_TIMEOUT, "the copy is verified", is_verified).await;

    (node, wire, [source, own])
}

/// Begins a switch, and gives the driver time to ask for its fence.
async fn begin_switch(node: &NodeHandle) {
    let id = node.view().source().unwrap().id;
    node.propose_step(id, Step::Hold { switch: 1 }).await.unwrap();
    pause(node, 500).await;
}

#[tokio::test]
async fn a_read_shares_no_earlier_request_for_the_sources_revision() {
    let (node, wire, members) = following().await;
    read(&node).await;

    // The source answers the first read's request before the write, and that answer arrives after
    // the second read has begun.
    wire.delay(|part, _, _| part == Part::Response);
    let first = read(&node);
    let second = async {
        pause(&node, 300).await;
        let written = put(&wire.source).await.unwrap();
        (written, read(&node).await)
    };

    // The write itself arrives last.
    let network = async {
        pause(&node, 800).await;
        wire.delay(|_, method, _| method == "Follow");
        pause(&node, 300).await;
        wire.delay(|_, _, _| false);
    };

    let (_, (written, seen), ()) = join3(first, second, network).await;
    assert_eq!(seen, written, "a stale read");
    members.iter().for_each(Running::stop);
}

#[tokio::test]
async fn a_switch_keeps_a_write_that_just_precedes_its_fence() {
    let (node, wire, members) = following().await;

    // The fence is an alarm. The source accepts a write while that is on its way.
    wire.delay(|_, method, _| ["Alarm", "Follow"].contains(&method));
    begin_switch(&node).await;
    let written = put(&wire.source).await.unwrap();

    // The fence is raised well before the stream of changes delivers the write.
    wire.delay(|_, method, _| method == "Follow");
    pause(&node, 500).await;
    wire.delay(|_, _, _| false);

    wait_within(WAIT_TIMEOUT, "the switch has finished", || !node.has_source()).await;
    assert_eq!(read(&node).await, written, "a lost write");
    members.iter().for_each(Running::stop);
}

#[tokio::test]
async fn an_abort_beside_the_end_of_a_switch_leaves_one_side_writable() {
    let (node, wire, members) = following().await;

    // The driver's last check finds its fence standing, but that answer arrives only once the fence
    // is lifted. From then on, the alarm calls on later connections stall. These are the operator's,
    // and those with which a keyspace that has taken over would restore its fence.
    let source = wire.source.clone();
    let is_fenced = move || !source.view().alarms(None).is_empty();
    let drivers_connections = Arc::new(AtomicUsize::new(usize::MAX));
    let is_checking = Arc::new(AtomicBool::new(false));
    wire.delay({
        let is_fenced = is_fenced.clone();
        let drivers_connections = drivers_connections.clone();
        let is_checking = is_checking.clone();
        move |part, method, number| {
            if method != "Alarm" {
                return false;
            }
            if number >= drivers_connections.load(SeqCst) {
                return !is_fenced();
            }

            if part == Part::Request && is_fenced() {
                is_checking.store(true, SeqCst);
            }
            part == Part::Response && is_fenced() && is_checking.load(SeqCst)
        }
    });

    begin_switch(&node).await;
    wait_within(WAIT_TIMEOUT, "the driver checks its fence", || is_checking.load(SeqCst)).await;
    drivers_connections.store(wire.dialled.load(SeqCst), SeqCst);

    // Either the abort or the switch may win.
    let network = async {
        pause(&node, 1_000).await;
        assert!(node.has_source() || is_fenced(), "the keyspace has taken over without a fence");
        wire.delay(|_, _, _| false);
    };
    let _ = join(operator::abort(&node), network).await;

    let is_keyspace_writable = put(&node).await.is_ok();
    let is_source_writable = put(&wire.source).await.is_ok();
    assert_ne!(is_keyspace_writable, is_source_writable, "both sides or neither");
    members.iter().for_each(Running::stop);
}
