//! Backups of a member that runs in this process, on an in-memory disk.

use crate::api::connection::server::{ConnectionInfo, RequestHandler};
use crate::api::dispatch::{Front, Setup};
use crate::api::rpc_table::Counters;
use crate::member::handle::RequestLimits;
use crate::member::start::{self, Running, StartConfig};
use crate::member::tests::{lone_config, wait_until};
use crate::telemetry::logger::SlowThresholds;
use quorate_backup::continuous::internals::{self as format, histories, prune};
use quorate_backup::continuous::*;
use quorate_engine::io::{BoxFuture, BoxFutureRef, Disk, Io, MemDisk, TaskKind, tokio_backend};
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::{connection, source};
use quorate_kv::types::Command;
use quorate_kv::types::command::{CompactRequest, PutRequest};
use std::convert::Infallible;
use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::Service;

fn io() -> Io {
    Io { disk: Arc::new(MemDisk::new(1)), ..tokio_backend::io(tokio::runtime::Handle::current()) }
}

/// The only member of a cluster. All such clusters have the same cluster ID.
#[derive(Clone)]
struct Member {
    running: Arc<Running>,
    front: Front,
    /// Another member that serves the snapshots.
    exporter: Option<Front>,
    /// Whether a put follows each listing of the leases.
    writes_after_leases: bool,
}

impl Member {
    async fn start(incarnation: u64) -> Member {
        let (io, boot) = (io(), lone_config(1, incarnation));
        let config = StartConfig {
            listen_peers: vec!["127.0.0.1:0".to_owned()],
            peer_urls: Vec::new(),
            ask_peers: Vec::new(),
            limits: RequestLimits { request_bytes_max: 1 << 20, txn_ops_max: 1, token_ttl_ms: 1 },
            checkpoint_entries: 10_000,
            progress_interval_ms: 600_000,
            expected: SlowThresholds::default(),
        };
        let running = Arc::new(start::open(&io, boot, config).await.unwrap());
        let shards = Counters::shards(1);
        let setup = Setup::new(Arc::default(), shards[0].clone(), shards);
        let front = Front::new(&running.handle, setup);
        io.tasks.spawn("beside", TaskKind::Shared, Box::pin(front.beside()));
        wait_until("a leader", || running.handle.has_leader()).await;
        Member { running, front, exporter: None, writes_after_leases: false }
    }

    async fn put(&self, key: &'static str) {
        let put = PutRequest { key: key.into(), ..PutRequest::default() };
        self.running.handle.propose(Command::Put(put)).await.unwrap();
    }

    async fn stop(self) {
        start::close(&self.running, &*io().clock).await;
    }
}

impl Service<http::Request<Body>> for Member {
    type Response = http::Response<<Front as RequestHandler>::Body>;
    type Error = Infallible;
    type Future = BoxFuture<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let is_listing = request.uri().path().ends_with("/LeaseLeases");
        let writer = (self.writes_after_leases && is_listing).then(|| self.clone());
        let exporter = self.exporter.as_ref().filter(|_| request.uri().path().ends_with("/Export"));
        let response = exporter.unwrap_or(&self.front).answer(request, &ConnectionInfo::default());
        Box::pin(async move {
            let response = response.await;
            if let Some(writer) = writer {
                writer.put("a").await;
            }
            Ok(response)
        })
    }
}

impl Connector for Member {
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>> {
        Box::pin(async { Ok(vec!["in-process".to_string()]) })
    }
    fn connect<'a>(
        &'a self,
        _: &'a str,
        _: Option<&'a str>,
    ) -> BoxFutureRef<'a, Result<Connection, String>> {
        Box::pin(async { Ok(Connection::new(self.clone())) })
    }
}

/// An object store that can make the upload of base snapshots hang, and deletes fail.
#[derive(Default)]
struct Bucket {
    objects: MemoryStore,
    stalls_bases: AtomicBool,
    has_stalled_a_base: AtomicBool,
    /// How many more deletes succeed, if that number is limited.
    deletes_left: Mutex<Option<usize>>,
    /// The length of the longest sequence of downloads in which each began after the previous one
    /// had ended.
    round_trips: AtomicUsize,
}

impl ObjectStore for Bucket {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        self.objects.list()
    }
    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(async move {
            let before = self.round_trips.load(Ordering::Relaxed);
            tokio::task::yield_now().await;
            self.round_trips.fetch_max(before + 1, Ordering::Relaxed);
            self.objects.get(name, sink).await
        })
    }
    fn put<'a>(&'a self, name: &'a str, data: Chunks<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        if name.ends_with(".base.gz") && self.stalls_bases.load(Ordering::Relaxed) {
            self.has_stalled_a_base.store(true, Ordering::Relaxed);
            return Box::pin(async move {
                wait_until("the upload", || !self.stalls_bases.load(Ordering::Relaxed)).await;
                self.objects.put(name, data).await
            });
        }
        self.objects.put(name, data)
    }
    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        match &mut *lock(&self.deletes_left) {
            Some(0) => return Box::pin(async { Err("access denied".to_string()) }),
            Some(left) => *left -= 1,
            None => {}
        }
        self.objects.delete(name)
    }
}

impl Bucket {
    fn location(self: &Arc<Bucket>) -> Location {
        let disk = Arc::new(MemDisk::new(2));
        disk.create_dir_all("/scratch".as_ref()).unwrap();
        Location { store: self.clone(), disk, scratch: "/scratch".into() }
    }

    async fn back_up(
        self: &Arc<Bucket>,
        member: &Member,
        options: Options,
        stop: impl Future<Output = ()> + Send,
    ) {
        let Io { clock, entropy, .. } = io();
        let (connector, observer) = (Arc::new(member.clone()), Arc::new(()));
        let backup = Backup { connector, clock, entropy, observer, options };
        assert_eq!(run(&self.location(), backup, stop).await.unwrap(), Outcome::default());
    }
}

#[tokio::test]
async fn a_recreated_cluster_with_the_same_id_and_a_later_revision_begins_a_new_history() {
    let bucket = Arc::new(Bucket::default());
    let newest_revisions = async |member: &Member| {
        bucket.back_up(member, Options { once: true, ..Options::default() }, pending()).await;
        let histories = list(&bucket.location()).await.unwrap();
        histories.iter().map(|it| it.keyspaces[0].0.revision).collect::<Vec<_>>()
    };
    let original = Member::start(1).await;
    original.put("a").await;
    assert_eq!(newest_revisions(&original).await, [2]);
    original.put("b").await;
    assert_eq!(newest_revisions(&original).await, [3]);
    original.stop().await;

    let recreated = Member::start(2).await;
    for key in ["x", "y", "z"] {
        recreated.put(key).await;
    }
    assert_eq!(newest_revisions(&recreated).await, [3, 4]);
    recreated.stop().await;
}

#[tokio::test]
async fn a_snapshot_that_is_older_than_the_backup_is_refused() {
    let (member, lagging) = (Member::start(1).await, Member::start(1).await);
    member.put("a").await;
    let connector = Arc::new(Member { exporter: Some(lagging.front.clone()), ..member.clone() });
    let Io { clock, entropy, .. } = io();
    let options = Options { once: true, ..Options::default() };
    let backup = Backup { connector, clock, entropy, observer: Arc::new(()), options };
    let error = run(&Arc::new(Bucket::default()).location(), backup, pending()).await.unwrap_err();
    assert!(error.to_string().contains("outdated snapshot"), "{error}");
    member.stop().await;
    lagging.stop().await;
}

#[tokio::test]
async fn a_revision_from_during_an_upload_is_not_reported_as_of_its_end() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    let has = |suffix: &str| lock(&bucket.objects.0).keys().any(|it| it.ends_with(suffix));
    bucket.stalls_bases.store(true, Ordering::Relaxed);
    let mut outdated_ms = 0;
    let writes = async {
        wait_until("the first base", || bucket.has_stalled_a_base.load(Ordering::Relaxed)).await;
        member.put("a").await;
        outdated_ms = io().clock.wall_ms();
        wait_until("a segment", || has(".changes.gz") && io().clock.wall_ms() > outdated_ms).await;
        bucket.stalls_bases.store(false, Ordering::Relaxed);
        wait_until("the upload", || has(".base.gz")).await;
    };
    let options = Options { lag: Duration::from_millis(1), ..Options::default() };
    bucket.back_up(&member, options, writes).await;
    member.stop().await;
    let selection = Selection { target: Target::Revision(1), ..Selection::default() };
    let report = verify(&bucket.location(), &selection).await.unwrap().report;
    assert!((1..=outdated_ms).contains(&report.time_ms), "{report:?} after {outdated_ms}");
}

#[tokio::test]
async fn a_list_of_leases_does_not_count_for_a_later_write() {
    let member = Member { writes_after_leases: true, ..Member::start(1).await };
    let client =
        Arc::new(connection::Client::new(Arc::new(member.clone()), io().clock, String::new()));
    let settings = format::Settings { name: "default".into(), ..Default::default() };
    let opened =
        source::Source::open(&client, Duration::from_secs(60), format::DEFAULT, &settings.name);
    let (mut source, _) = opened.await.unwrap();
    source.protocol = source::Protocol::Etcd;
    let probe = source.probe(&source::Known { details: true, ..Default::default() }).await.unwrap();
    assert_eq!((probe.leases_revision, probe.revision), (Some(1), 2));
    member.stop().await;
}

#[tokio::test]
async fn changes_are_saved_while_a_base_snapshot_is_being_uploaded() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    bucket.back_up(&member, Options { once: true, ..Options::default() }, pending()).await;
    bucket.stalls_bases.store(true, Ordering::Relaxed);
    let writes = async {
        wait_until("the next base", || bucket.has_stalled_a_base.load(Ordering::Relaxed)).await;
        member.put("a").await;
        member.put("b").await;
    };
    let options = Options { snapshot_every: Duration::ZERO, ..Options::default() };
    bucket.back_up(&member, options, writes).await;
    member.stop().await;
    for revision in [2, 3] {
        let selection = Selection { target: Target::Revision(revision), ..Selection::default() };
        let restored = &verify(&bucket.location(), &selection).await.unwrap().report.keyspaces[0];
        assert_eq!((restored.base_revision, restored.revision), (1, revision));
    }
}

#[tokio::test]
async fn pruned_segments_without_changes_are_not_taken_for_lost_ones() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    let once = Options { once: true, keep: Duration::ZERO, ..Options::default() };
    for is_idle in [true, true, false, true] {
        if !is_idle {
            member.put("a").await;
        }
        bucket.back_up(&member, once.clone(), pending()).await;
    }
    member.stop().await;
    let verified = verify(&bucket.location(), &Selection::default()).await.unwrap();
    let restored = &verified.report.keyspaces[0];
    assert_eq!((restored.base_revision, restored.revision), (1, 2));
}

#[tokio::test]
async fn the_newest_state_is_restored_after_several_runs_beside_an_idle_process() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    let beside = async {
        wait_until("a segment", || {
            lock(&bucket.objects.0).keys().any(|it| it.contains(".changes"))
        })
        .await;
        for _ in 0..6 {
            bucket.back_up(&member, Options { once: true, ..Options::default() }, pending()).await;
        }
        member.put("a").await;
    };
    bucket.back_up(&member, Options::default(), beside).await;
    member.stop().await;
    let verified = verify(&bucket.location(), &Selection::default()).await.unwrap();
    assert_eq!(verified.report.keyspaces[0].revision, 2);
}

#[tokio::test]
async fn the_revisions_of_a_second_process_are_listed_and_restored() {
    let (first, second) = (Arc::<Bucket>::default(), Arc::<Bucket>::default());
    let (member, once) = (Member::start(1).await, Options { once: true, ..Options::default() });
    for bucket in [&first, &second] {
        bucket.back_up(&member, once.clone(), pending()).await;
        member.put("a").await;
        member.put("b").await;
    }
    let compact = Command::Compact(CompactRequest { revision: 5, physical: true });
    member.running.handle.propose(compact).await.unwrap();
    first.back_up(&member, once, pending()).await;
    member.stop().await;
    // The two processes began the same history, and neither saw the other's files.
    let history = list(&first.location()).await.unwrap().remove(0).name;
    let moved = |(name, bytes): (String, _)| {
        (format!("{history}/{}", name.split_once('/').unwrap().1), bytes)
    };
    lock(&first.objects.0).extend(lock(&second.objects.0).clone().into_iter().map(moved));
    let bases = list(&first.location()).await.unwrap().remove(0).bases;
    let mut listed = Vec::from_iter(bases.iter().map(|it| (it.first_revision, it.last_revision)));
    listed.sort_unstable();
    assert_eq!(listed, [(1, 1), (3, 3), (5, 5)]);
    let selection = Selection { target: Target::Revision(3), ..Selection::default() };
    assert_eq!(
        prepare(&first.location(), &selection).await.unwrap().report.keyspaces[0].revision,
        3
    );
}

#[tokio::test]
async fn a_lost_segment_is_noticed_although_a_second_process_used_its_number() {
    let (first, second) = (Arc::<Bucket>::default(), Arc::<Bucket>::default());
    let (member, once) = (Member::start(1).await, Options { once: true, ..Options::default() });
    let names = || Vec::from_iter(lock(&first.objects.0).keys().cloned());
    first.back_up(&member, once.clone(), pending()).await;
    let common = names();
    lock(&second.objects.0).clone_from(&lock(&first.objects.0));
    for _ in 0..4 {
        second.back_up(&member, once.clone(), pending()).await;
    }
    let mut lost = Vec::new();
    for round in 0..5 {
        member.put("a").await;
        first.back_up(&member, once.clone(), pending()).await;
        if round == 0 {
            lost = names();
        }
    }
    lock(&first.objects.0).retain(|name, _| common.contains(name) || !lost.contains(name));
    lock(&first.objects.0).extend(lock(&second.objects.0).clone());
    first.back_up(&member, once, pending()).await;
    member.stop().await;
    let report = prepare(&first.location(), &Selection::default()).await.unwrap().report;
    assert_eq!((report.keyspaces[0].base_revision, report.keyspaces[0].revision), (6, 6));
}

#[tokio::test]
async fn a_cluster_id_does_not_select_an_abandoned_history() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    let once = Options { once: true, ..Options::default() };
    bucket.back_up(&member, once.clone(), pending()).await;
    let abandoned = lock(&bucket.objects.0).clone();
    member.put("a").await;
    bucket.back_up(&member, once, pending()).await;
    member.stop().await;
    let name = list(&bucket.location()).await.unwrap().remove(0).name;
    // Another digit makes the start time in the name later.
    let renamed = abandoned.into_iter().map(|(name, bytes)| (name.replace('/', "0/"), bytes));
    lock(&bucket.objects.0).extend(renamed);
    let selection =
        Selection { cluster_id: name.split('-').next().map(String::from), ..Selection::default() };
    let error = verify(&bucket.location(), &selection).await.unwrap_err().to_string();
    assert!(error.contains(&format!("{name} was written to more recently")), "{error}");
}

#[tokio::test]
async fn an_expired_history_stays_restorable_while_its_older_states_are_deleted() {
    let bucket = Arc::new(Bucket::default());
    let once = Options { once: true, snapshot_every: Duration::ZERO, ..Options::default() };
    for incarnation in [1, 2] {
        let member = Member::start(incarnation).await;
        for key in ["a", "b"] {
            member.put(key).await;
            bucket.back_up(&member, once.clone(), pending()).await;
        }
        member.stop().await;
    }
    let location = bucket.location();
    let listed = list(&location).await.unwrap();
    let [expired, current] = &listed[..] else { panic!("{listed:?}") };
    assert!(expired.bases.len() > 1);
    let horizon_ms = io().clock.wall_ms() + 3_600_000;
    let prune_with = async |deletes| {
        *lock(&bucket.deletes_left) = Some(deletes);
        let result =
            prune(&location, &current.name, horizon_ms, u64::MAX, &mut Default::default()).await;
        for history in list(&location).await.unwrap() {
            let selection = Selection { history: Some(history.name), ..Selection::default() };
            verify(&location, &selection).await.unwrap();
        }
        result
    };
    assert!(prune_with(0).await.is_err());
    assert_eq!(list(&location).await.unwrap().len(), 2);
    let mut passes = 0;
    while prune_with(1).await.is_err() {
        passes += 1;
        assert!(passes < 100);
    }
    let left = list(&location).await.unwrap().remove(0);
    assert_eq!((&left.name, &left.keyspaces), (&expired.name, &expired.keyspaces));
    assert!(left.bases.len() < expired.bases.len(), "{left:?}");
}

#[tokio::test]
async fn segments_of_an_idle_period_expire_although_a_change_follows() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    let once = Options { once: true, ..Options::default() };
    bucket.back_up(&member, once.clone(), pending()).await;
    member.put("a").await;
    bucket.back_up(&member, once, pending()).await;
    member.stop().await;

    let location = bucket.location();
    let name = list(&location).await.unwrap().remove(0).name;
    prune(&location, &name, io().clock.wall_ms() + 3_600_000, u64::MAX, &mut Default::default())
        .await
        .unwrap();
    assert_eq!(histories(&location).await.unwrap()[0].runs.len(), 1);
    let restored = &verify(&location, &Selection::default()).await.unwrap().report.keyspaces[0];
    assert_eq!((restored.base_revision, restored.revision), (1, 2));
}

#[tokio::test]
async fn an_intact_object_with_the_wrong_contents_is_refused() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    bucket.back_up(&member, Options { once: true, ..Options::default() }, pending()).await;
    member.stop().await;
    let location = bucket.location();
    let history = histories(&location).await.unwrap().remove(0);
    let (&(keyspace, base), name) =
        (history.bases.keys().next().unwrap(), history.runs[0].segment(0));
    let base_object = history.base_object(keyspace, base).unwrap().name;
    let segment = history.read(&location, name).await.unwrap();
    let assert_refused = |error: Option<Error>, cause: &str| {
        assert!(error.as_ref().is_some_and(|it| it.to_string().contains(cause)), "{error:?}");
    };

    let error = location.download_base(&base_object, base.revision + 1).await.err();
    assert_refused(error, "differs from the revision in its file name");
    location.put(&base_object, format::compress(&segment).await).await.unwrap();
    assert_refused(location.download_base(&base_object, base.revision).await.err(), "SHA-256");

    let newer = format::Segment { format: format::FORMAT + 1, ..segment.clone() };
    let renamed = format::Segment { name: "other".into(), ..segment };
    let object = format::Name::Segment(name).object_name(&history.name);
    for (segment, cause) in [(newer, "a newer version"), (renamed, "may have been renamed")] {
        location.put(&object, format::compress(&segment).await).await.unwrap();
        assert_refused(history.read(&location, name).await.err(), cause);
    }
}

#[tokio::test]
async fn reading_a_backup_takes_fewer_round_trips_than_it_has_segments() {
    let (bucket, member) = (Arc::new(Bucket::default()), Member::start(1).await);
    let segments = || lock(&bucket.objects.0).keys().filter(|it| it.contains(".changes")).count();
    bucket.back_up(&member, Options { once: true, ..Options::default() }, pending()).await;
    let writes = async {
        for _ in 0..30 {
            let before = segments();
            member.put("a").await;
            wait_until("a segment", || segments() > before).await;
        }
    };
    let options = Options { lag: Duration::from_millis(1), ..Options::default() };
    bucket.back_up(&member, options, writes).await;
    member.stop().await;
    for (target, revision) in [(Target::Latest, 31), (Target::Revision(25), 25)] {
        bucket.round_trips.store(0, Ordering::Relaxed);
        let selection = Selection { target, ..Selection::default() };
        let verified = verify(&bucket.location(), &selection).await.unwrap();
        assert_eq!(verified.report.keyspaces[0].revision, revision);
        let round_trips = bucket.round_trips.load(Ordering::Relaxed);
        assert!(round_trips < 10, "{round_trips} round trips");
    }
}

#[tokio::test]
async fn reading_ahead_is_limited_in_size_and_changes_no_result() {
    let bucket = Arc::new(Bucket::default());
    for name in ["small", "grown", "large", "next", "unexpected"] {
        bucket.location().put(name, name.into()).await.unwrap();
    }
    let expected = [("small", 5), ("lost", 4), ("grown", 1), ("large", u64::MAX), ("next", 4)];
    let expected = expected.map(|(name, bytes)| Object { name: name.into(), bytes });
    let store = bucket.location().read_ahead(expected).store;
    for (name, round_trips) in
        [("small", 1), ("lost", 0), ("grown", 1), ("large", 1), ("unexpected", 1), ("next", 1)]
    {
        let mut read = Vec::new();
        let mut append = |chunk| {
            read.extend(chunk);
            Ok(())
        };
        let result = store.get(name, &mut append).await;
        assert_eq!(result.ok().map(|()| read), (name != "lost").then(|| name.as_bytes().to_vec()));
        assert_eq!(bucket.round_trips.swap(0, Ordering::Relaxed), round_trips, "{name}");
    }
}
