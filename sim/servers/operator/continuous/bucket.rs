//! The simulated object store.

use crate::isolation::lock;
use crate::plan::MS;
use crate::servers::retry::Client;
use bytes::Bytes;
use quorate::continuous::{Chunks, MemoryStore, Object, ObjectStore, Sink};
use quorate_dst::faults::Fault;
use quorate_engine::io::BoxFutureRef;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub type Objects = BTreeMap<String, Bytes>;

/// The keyspaces whose base snapshots do not finish uploading for now.
pub enum HeldBases {
    None,
    Named,
    All,
}

/// An object store that has latency, and may be down or refuse deletes.
pub struct Bucket {
    pub objects: MemoryStore,
    pub client: Client,
    pub latency_us_max: AtomicU64,
    pub is_down: AtomicBool,
    pub refuses_deletes: bool,
    /// The time and the contents just after a random delete, as a killed process would leave them.
    pub half_pruned: Mutex<Option<(u64, Objects)>>,
    pub deletes: AtomicU64,
    /// When an object was last read.
    pub read_us: AtomicU64,
    pub held_bases: Mutex<HeldBases>,
    /// The name of the latest heartbeat, and the contents just after it was written.
    pub at_heartbeat: Mutex<Option<(String, Objects)>>,
    /// An object that the next listing omits, as if it were written just afterwards.
    pub unlisted: Mutex<Option<String>>,
    /// The reads of these objects fail, each once.
    pub unreadable: Mutex<BTreeSet<String>>,
}

impl Bucket {
    /// Creates a store without latency or faults.
    pub fn new(client: &Client, objects: Objects) -> Bucket {
        Bucket {
            objects: MemoryStore(objects.into()),
            client: client.clone(),
            latency_us_max: 1.into(),
            is_down: false.into(),
            refuses_deletes: false,
            half_pruned: Mutex::default(),
            deletes: 0.into(),
            read_us: 0.into(),
            held_bases: HeldBases::None.into(),
            at_heartbeat: Mutex::default(),
            unlisted: Mutex::default(),
            unreadable: Mutex::default(),
        }
    }

    pub fn contents(&self) -> Objects {
        lock(&self.objects.0).clone()
    }

    fn is_held(&self, name: &str) -> bool {
        name.ends_with(".base.gz")
            && match *lock(&self.held_bases) {
                HeldBases::None => false,
                HeldBases::Named => name.split('.').nth(1) != Some("0"),
                HeldBases::All => true,
            }
    }

    /// Simulates one network trip. It runs before and after each request, so a failed request may
    /// still have taken effect.
    async fn travel(&self) -> Result<(), String> {
        let latency_us = self.client.draw(self.latency_us_max.load(Ordering::Relaxed));
        self.client.world.sleep_us(latency_us).await;
        if self.is_down.load(Ordering::Relaxed) {
            self.client.world.recorder.mattered(Fault::BackupOutage);
            return Err("the object store is unreachable".to_string());
        }
        self.client.world.liveness.step_done();
        Ok(())
    }

    async fn request<T>(&self, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        self.travel().await?;
        let answer = work.await;
        self.travel().await.and(answer)
    }
}

impl ObjectStore for Bucket {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        Box::pin(self.request(async {
            let mut listed = self.objects.list().await?;
            if let Some(name) = lock(&self.unlisted).take() {
                listed.retain(|it| it.name != name);
            }
            Ok(listed)
        }))
    }
    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move {
            if lock(&self.unreadable).remove(name) {
                return Err("internal error".to_string());
            }
            self.read_us.store(self.client.world.recorder.now_us(), Ordering::Relaxed);
            self.objects.get(name, sink).await
        }))
    }
    fn put<'a>(&'a self, name: &'a str, data: Chunks<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move {
            while self.is_held(name) {
                self.client.world.sleep_us(50 * MS).await;
            }
            self.objects.put(name, data).await?;
            if name.ends_with(".heartbeat.gz") {
                *lock(&self.at_heartbeat) = Some((name.to_string(), self.contents()));
            }
            Ok(())
        }))
    }
    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move {
            if self.refuses_deletes {
                return Err("access denied".to_string());
            }
            self.objects.delete(name).await?;
            if self.client.draw(self.deletes.fetch_add(1, Ordering::Relaxed) + 1) == 0 {
                *lock(&self.half_pruned) =
                    Some((self.client.world.recorder.now_us(), self.contents()));
            }
            Ok(())
        }))
    }
}

/// Counts the requests that one process makes to a store.
pub struct Counted {
    pub store: Arc<dyn ObjectStore>,
    pub requests: AtomicU64,
}

impl Counted {
    fn next(&self) -> &dyn ObjectStore {
        self.requests.fetch_add(1, Ordering::Relaxed);
        &*self.store
    }
}

impl ObjectStore for Counted {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        self.next().list()
    }
    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        self.next().get(name, sink)
    }
    fn put<'a>(&'a self, name: &'a str, data: Chunks<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        self.next().put(name, data)
    }
    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        self.next().delete(name)
    }
}
