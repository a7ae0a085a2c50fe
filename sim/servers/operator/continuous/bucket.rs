//! The simulated object store.

use crate::isolation::lock;
use crate::servers::retry::Client;
use bytes::Bytes;
use quorate::continuous::{Chunks, MemoryStore, Object, ObjectStore, Sink};
use quorate_dst::faults::Fault;
use quorate_engine::io::BoxFutureRef;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub type Objects = BTreeMap<String, Bytes>;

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
}

impl Bucket {
    /// Simulates one network trip. It runs before and after each request, so a failed request may
    /// still have taken effect.
    async fn travel(&self) -> Result<(), String> {
        let latency_us = self.client.draw(self.latency_us_max.load(Ordering::Relaxed));
        self.client.world.sleep_us(latency_us).await;
        if self.is_down.load(Ordering::Relaxed) {
            self.client.world.recorder.mattered(Fault::BackupOutage);
            return Err("the object store is unreachable".to_string());
        }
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
        Box::pin(self.request(async { self.objects.list().await }))
    }
    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move { self.objects.get(name, sink).await }))
    }
    fn put<'a>(&'a self, name: &'a str, data: Chunks<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move { self.objects.put(name, data).await }))
    }
    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move {
            if self.refuses_deletes {
                return Err("access denied".to_string());
            }
            self.objects.delete(name).await?;
            if self.client.draw(self.deletes.fetch_add(1, Ordering::Relaxed) + 1) == 0 {
                *lock(&self.half_pruned) =
                    Some((self.client.world.recorder.now_us(), lock(&self.objects.0).clone()));
            }
            Ok(())
        }))
    }
}
