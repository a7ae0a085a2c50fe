//! Tests the `continuous` library against a real member and an object store with injected failures.

use crate::client::Client;
use crate::harness::{Cluster, channel, runtime};
use quorate::continuous::{
    self, Backup, Chunks, Connection, Connector, Location, MemoryStore, Object, ObjectStore,
    Observer, Options, Selection, Sink, Status,
};
use quorate_engine::io::{BoxFutureRef, OsDisk, tokio_backend};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Default)]
struct Rig {
    endpoint: String,
    objects: MemoryStore,
    refuses_deletes: AtomicBool,
    refuses_puts: AtomicBool,
    log: Mutex<String>,
    status: Mutex<Status>,
}

fn refused(switch: &AtomicBool) -> Option<BoxFutureRef<'static, Result<(), String>>> {
    switch
        .load(Ordering::Relaxed)
        .then(|| Box::pin(async { Err("access denied".to_string()) }) as _)
}

impl ObjectStore for Rig {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        self.objects.list()
    }
    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        self.objects.get(name, sink)
    }
    fn put<'a>(
        &'a self,
        name: &'a str,
        chunks: Chunks<'a>,
    ) -> BoxFutureRef<'a, Result<(), String>> {
        refused(&self.refuses_puts).unwrap_or(self.objects.put(name, chunks))
    }
    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        refused(&self.refuses_deletes).unwrap_or(self.objects.delete(name))
    }
}

impl Connector for Rig {
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>> {
        Box::pin(async { Ok(vec![self.endpoint.clone()]) })
    }
    fn connect<'a>(
        &'a self,
        endpoint: &'a str,
        _: Option<&'a str>,
    ) -> BoxFutureRef<'a, Result<Connection, String>> {
        Box::pin(async move { Ok(Connection::new(channel(endpoint))) })
    }
}

impl Observer for Rig {
    fn log(&self, message: &str) {
        *self.log.lock().unwrap() += &format!("{message}\n");
    }
    fn status(&self, status: &Status) {
        *self.status.lock().unwrap() = status.clone();
    }
}

impl Rig {
    fn bases(&self) -> usize {
        self.objects.0.lock().unwrap().keys().filter(|name| name.ends_with(".base.gz")).count()
    }

    async fn wait(&self, condition: impl Fn(&Rig) -> bool) {
        let met = async {
            while !condition(self) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let met = tokio::time::timeout(Duration::from_secs(60), met).await;
        assert!(met.is_ok(), "{}", self.log.lock().unwrap());
    }

    async fn wait_written(&self, revision: i64) {
        let written =
            |rig: &Rig| rig.status.lock().unwrap().keyspaces.first().map(|it| it.revision);
        self.wait(|rig| written(rig) == Some(revision)).await;
    }
}

/// Runs a backup until `scenario` ends. Returns the revision that a verified restore then yields.
fn backed_up<F: Future<Output = ()> + Send>(
    name: &str,
    options: Options,
    scenario: impl FnOnce(Arc<Rig>, Client) -> F,
) -> i64 {
    let cluster = Cluster::start(name, 1, &[]);
    let rig = Arc::new(Rig { endpoint: cluster.members[0].client(), ..Rig::default() });
    let scratch = cluster.dir.path().to_path_buf();
    let location = Location { store: rig.clone(), disk: Arc::new(OsDisk), scratch };
    runtime().block_on(async {
        let io = tokio_backend::io(tokio::runtime::Handle::current());
        let (connector, observer) = (rig.clone(), rig.clone());
        let backup = Backup { connector, observer, clock: io.clock, entropy: io.entropy, options };
        let stop = scenario(rig.clone(), Client::new(&rig.endpoint));
        // The simulator spawns these futures as tasks, so they must be `Send`.
        fn sendable<T: Send>(future: T) -> T {
            future
        }
        let outcome = sendable(continuous::run(&location, backup, stop)).await.unwrap();
        assert_eq!(outcome.unfollowed, []);
        sendable(continuous::list(&location)).await.unwrap();
        let verified = sendable(continuous::verify(&location, &Selection::default())).await;
        verified.unwrap().report.keyspaces[0].revision
    })
}

#[test]
fn refused_deletes_are_a_warning_and_changes_go_on() {
    let (lag, snapshot_every) = (Duration::from_millis(100), Duration::from_secs(1));
    let options = Options { lag, snapshot_every, keep: Duration::ZERO, ..Options::default() };
    let revision = backed_up("refused-deletes", options, |rig, client| async move {
        rig.refuses_deletes.store(true, Ordering::Relaxed);
        rig.wait(|rig| rig.status.lock().unwrap().prune_failures > 0 && rig.bases() >= 4).await;
        assert!(rig.log.lock().unwrap().contains("warning: expired objects were not pruned"));
        client.put("k", "1").await.unwrap();
        rig.wait_written(2).await;
        rig.refuses_deletes.store(false, Ordering::Relaxed);
        rig.wait(|rig| rig.bases() <= 2).await;
        client.put("k", "2").await.unwrap();
    });
    assert_eq!(revision, 3);
}

#[test]
fn changes_wait_for_a_store_that_is_down_and_need_no_new_base() {
    let options = Options { lag: Duration::from_millis(100), ..Options::default() };
    let revision = backed_up("store-down", options, |rig, client| async move {
        rig.wait_written(1).await;
        rig.refuses_puts.store(true, Ordering::Relaxed);
        client.put("k", "1").await.unwrap();
        rig.wait(|rig| rig.status.lock().unwrap().lag > Duration::from_secs(1)).await;
        client.put("k", "2").await.unwrap();
        rig.refuses_puts.store(false, Ordering::Relaxed);
        rig.wait_written(3).await;
        assert_eq!(rig.bases(), 1);
    });
    assert_eq!(revision, 3);
}
