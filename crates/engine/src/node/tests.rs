//! Tests of the parts of a `Node` that need no running cluster.

mod races;

use super::frontend::NodeFrontend;
use super::*;
use crate::InMemory;
use crate::apply::Pressure;
use crate::boot::Bootstrap;
use crate::core::config::CoreConfig;
use crate::core::full_disk::DiskReport;
use crate::effects::events::Event;
use crate::io::{Mono, tokio_backend};
use crate::machine::memory::tests::Blob;
use crate::managed::Managed;
use crate::multiraft::output::ApplyJob;
use crate::repair::RepairAction;
use crate::runtime::shared::Shared;
use crate::runtime::{Frontend as _, Observation, lock};
use crate::types::{Entry, EntryKind, Incarnation};
use std::sync::Mutex;
use std::time::Duration;
use tracing::{Level, Metadata, span};

type Machine = InMemory<Blob>;

/// Returns the shared state of a member whose tasks do not run.
fn shared() -> Arc<Shared<NodeFrontend>> {
    let (io, pressure) =
        (tokio_backend::io(tokio::runtime::Handle::current()), Pressure::default());
    Arc::new(Shared::new(
        io,
        ClusterId(1),
        NodeId(1),
        Arc::default(),
        pressure,
        NodeFrontend::new(0, Default::default()),
    ))
}

/// Takes the actions that are queued for the core.
fn actions(shared: &Shared<NodeFrontend>) -> Vec<Action<Managed>> {
    let mut actions = Vec::new();
    shared.core.take(&mut actions);
    actions
}

#[test]
fn the_settings_reach_the_core_and_the_member_is_named_after_its_url() {
    let url = "http://member-1:7100";
    let mut config = Config::new("test", "data", format!(" {url} "), [url]);
    config.client_urls = vec!["http://member-1:80".to_string()];
    config.heartbeat_interval = Duration::from_millis(20);
    config.election_timeout = Duration::from_millis(300);
    config.command_bytes_max = 1_000;
    config.cache_bytes = 2 << 20;
    config.quota_bytes = Some(5_000);
    config.evict_after = Duration::from_secs(7);
    config.replace_after = Duration::from_secs(9);
    config.auto_finalize_upgrade = false;
    let core = CoreConfig::new(ClusterId(1), NodeId(1), Incarnation(1), 1);
    let boot = config.boot_config(MachineType::of::<Machine>(), core, Bootstrap::Never);
    let core = &boot.core;
    assert_eq!((core.name.as_str(), &core.client_urls), (url, &config.client_urls));
    assert_eq!((core.tick_ms, core.election_ms(), core.healthy_ms), (20, 300, 1_500));
    assert_eq!((core.request_bytes_max, core.quota_bytes), (1_000, 5_000));
    assert_eq!((core.lost_ms, core.upgrade.hold), (9_000, true));
    assert_eq!((boot.store.cache_bytes, boot.checkpoint.fold_ms), (2 << 20, 7_000));
}

#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "a `Node` uses the real file system")]
async fn a_start_on_a_port_in_use_leaves_no_data_behind() {
    let io = tokio_backend::io(tokio::runtime::Handle::current());
    let taken = io.net.listen("127.0.0.1:0".to_string()).await.expect("a free port");
    let url = format!("http://{}", taken.local_addr());
    let dir = std::env::temp_dir().join(format!("quorate-node-{}-port", std::process::id()));
    let started = Node::<Machine>::start(Config::new("test", &dir, &url, [&url])).await;
    let has_written = std::fs::remove_dir_all(&dir).is_ok();
    assert!(matches!(started, Err(StartError::Listen { .. })), "{started:?}");
    assert!(!has_written);
}

#[cfg(feature = "inside")]
#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "a `Node` uses the real file system")]
async fn a_member_that_lacks_a_task_exits_with_the_cause() {
    use crate::io::tasks::{self, Threads};
    use crate::io::{BoxFuture, Io, TaskHandle, TaskKind, Tasks};

    /// Drops the tasks with this name, as a failed spawn does. The task `readiness` ends instead.
    struct Without(&'static str, Arc<dyn Tasks>);
    impl Tasks for Without {
        fn spawn(&self, name: &'static str, kind: TaskKind, task: BoxFuture<()>) -> TaskHandle {
            match name {
                _ if name != self.0 => self.1.spawn(name, kind, task),
                "readiness" => self.1.spawn(name, kind, Box::pin(async {})),
                _ => tasks::supervise(task).1,
            }
        }
        fn threads(&self) -> Threads {
            Threads { apply: 2 }
        }
    }
    for name in ["core", "state", "store", "readiness"] {
        let io = tokio_backend::io(tokio::runtime::Handle::current());
        let free = io.net.listen("127.0.0.1:0".to_string()).await.expect("a free port");
        let url = format!("http://{}", free.local_addr());
        drop(free);
        let dir = std::env::temp_dir().join(format!("quorate-node-{}-{name}", std::process::id()));
        let io = Io { tasks: Arc::new(Without(name, io.tasks.clone())), ..io };
        let config = Config::new("test", &dir, &url, [&url]);
        let member = Handle::start_on(MachineType::of::<Machine>(), io, config, 64 << 10)
            .await
            .expect("a start");
        let error = member.exited().await.expect_err(name).to_string();
        let cause = match name {
            "readiness" => "the task readiness has ended",
            _ => "cannot start a thread: the limit on memory",
        };
        assert!(error.contains(cause), "{error}");
        std::fs::remove_dir_all(&dir).expect("the data directory");
    }
}

#[tokio::test]
async fn each_scrub_request_reaches_the_core_with_its_number() {
    let shared = shared();
    assert_eq!([shared.start_scrub(), shared.start_scrub()], [1, 2]);
    assert!(matches!(
        actions(&shared)[..],
        [Action::Repair(RepairAction::StartScrub(1)), Action::Repair(RepairAction::StartScrub(2))]
    ));
}

/// A subscriber that records the level of each log line.
#[derive(Default)]
struct Levels(Mutex<Vec<Level>>);

impl tracing::Subscriber for Levels {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }
    fn event(&self, event: &tracing::Event<'_>) {
        lock(&self.0).push(*event.metadata().level());
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// Returns the levels of the lines that `run` logs.
fn logged(run: impl FnOnce()) -> Vec<Level> {
    let levels = Arc::new(Levels::default());
    tracing::subscriber::with_default(levels.clone(), run);
    lock(&levels.0).clone()
}

#[tokio::test]
async fn only_a_wal_sync_of_more_than_a_second_is_logged() {
    let synced = |ms| {
        logged(|| {
            NodeFrontend::observe(&shared(), Observation::WalSynced(Duration::from_millis(ms)))
        })
    };
    assert_eq!([synced(1), synced(1_000), synced(1_001)], [vec![], vec![], vec![Level::WARN]]);
}

#[tokio::test]
async fn only_a_disk_that_becomes_full_or_recovers_is_logged() {
    let (shared, free) = (shared(), DiskReport::default());
    let changed = |report| {
        logged(|| NodeFrontend::observe(&shared, Observation::Event(Event::DiskChanged(report))))
    };
    assert_eq!(changed(free), [Level::DEBUG]);
    assert_eq!(changed(DiskReport { store_lacks_bytes: 1, ..free }), [Level::ERROR]);
    assert_eq!(changed(free), [Level::INFO]);
    assert_eq!(changed(DiskReport { wal_lacks_bytes: 1, ..free }), [Level::ERROR]);
}

#[test]
fn a_slow_apply_is_logged_once_while_it_runs() {
    let (log, at) = (log::Log::default(), |ms: u64| Mono(ms * 1_000_000));
    let (term, index) = (crate::Term(1), crate::LogIndex(2));
    let entry = Entry { term, index, kind: EntryKind::Empty, data: crate::Bytes::new() };
    let job = ApplyJob { group: GroupId::ROOT, entries: vec![entry] };
    let checked = |ms| logged(|| log.check_apply(at(ms), &|_| String::new()));
    log.begin_apply(&job, at(0));
    log.end_apply(GroupId::ROOT);
    assert!(checked(5_000).is_empty());
    log.begin_apply(&job, at(5_000));
    assert_eq!(
        [checked(6_000), checked(6_001), checked(9_000)],
        [vec![], vec![Level::WARN], vec![]]
    );
}
