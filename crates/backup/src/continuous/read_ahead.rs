//! Downloads small objects concurrently for code that reads them one after another. A day's backup
//! has thousands of segments, so the latency of each request would otherwise dominate a restore.
//!
//! Objects are held as they are stored, so the memory does not depend on what they decompress to.
//! No request is in flight between two reads, so a slow reader cannot make one time out.

use super::lock;
use super::store::{Chunks, Location, Object, ObjectStore, REQUESTS_MAX, Sink};
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_engine::io::BoxFutureRef;
use quorate_raft::buggify;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Maximum total size of the objects that are downloaded together. A larger object is streamed.
const BATCH_BYTES_MAX: u64 = 32 << 20;

struct ReadAhead {
    store: Arc<dyn ObjectStore>,
    expected: Vec<Object>,
    /// The index of each object in `expected`.
    positions: BTreeMap<String, usize>,
    /// The results of the latest batch, by index. `None` stands for an object that is larger than
    /// expected.
    batch: Mutex<BTreeMap<usize, Option<Result<Bytes, String>>>>,
}

impl Location {
    /// Returns this location, prepared for reading the `expected` objects in that order. The caller
    /// may skip some, or read others. A failed download is reported only if its object is read.
    pub fn read_ahead(&self, expected: impl IntoIterator<Item = Object>) -> Location {
        let expected: Vec<Object> = expected.into_iter().collect();
        let positions = expected.iter().map(|object| object.name.clone()).zip(0..).collect();

        let store = self.store.clone();
        let store = Arc::new(ReadAhead { store, expected, positions, batch: Mutex::default() });
        Location { store, ..self.clone() }
    }
}

impl ReadAhead {
    async fn fetch(&self, object: &Object) -> Option<Result<Bytes, String>> {
        let mut bytes = Vec::with_capacity(object.bytes as usize);
        let mut fits = true;
        let mut append = |chunk: Bytes| {
            fits = (bytes.len() + chunk.len()) as u64 <= object.bytes;
            if !fits {
                return Err("the object has grown".to_string());
            }
            bytes.extend_from_slice(&chunk);
            Ok(())
        };

        let result = self.store.get(&object.name, &mut append).await;
        fits.then(|| result.map(|()| bytes.into()))
    }

    /// Returns the object from its batch, or `None` if it must be read by itself.
    async fn read_in_batch(&self, name: &str) -> Option<Result<Bytes, String>> {
        let first = *self.positions.get(name)?;

        if !lock(&self.batch).contains_key(&first) {
            lock(&self.batch).clear();

            let mut requests = Vec::new();
            let mut bytes = 0_u64;
            for object in self.expected[first..].iter().take(REQUESTS_MAX) {
                let padding = buggify::limit("backup-read-ahead", 0, BATCH_BYTES_MAX / 4);
                bytes = bytes.saturating_add(object.bytes).saturating_add(padding);
                if bytes > BATCH_BYTES_MAX {
                    break;
                }
                requests.push(self.fetch(object));
            }

            // A single object gains nothing from a batch, and is streamed instead.
            if requests.len() > 1 {
                let results = join_all(requests).await;
                lock(&self.batch).extend((first..).zip(results));
            }
        }

        lock(&self.batch).get(&first)?.clone()
    }
}

impl ObjectStore for ReadAhead {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        self.store.list()
    }

    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(async move {
            match self.read_in_batch(name).await {
                Some(bytes) => sink(bytes?),
                None => self.store.get(name, sink).await,
            }
        })
    }

    fn put<'a>(&'a self, name: &'a str, data: Chunks<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        self.store.put(name, data)
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        self.store.delete(name)
    }
}
