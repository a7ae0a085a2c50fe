//! Kubernetes' write: a conditional txn that replaces a pod of 3 to 4 kB, while one watcher gets every
//! change with its previous value.

use crate::grpc::{Connection, Outcome};
use crate::loads::{compact, revision, update_if};
use crate::objects::small_pod;
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use std::rc::Rc;
use tokio::task::JoinHandle;

const PODS: usize = 3_000;
const PREFIX: &str = "/registry/pods/";
const PREFIX_END: &str = "/registry/pods0";

/// One run of the load. It begins and ends without pods.
pub struct Updates {
    values: Rc<[Bytes]>,
    clients: usize,
    watcher: JoinHandle<()>,
}

/// A client, with the pods that only it writes.
pub struct Updater {
    values: Rc<[Bytes]>,
    /// Each pod's key and mod revision.
    pods: Vec<(Bytes, i64)>,
    /// Grows with each update, and selects its pod and its value.
    turn: usize,
}

impl Updates {
    /// Starts the watcher.
    pub async fn begin(connection: &Connection, clients: usize) -> Updates {
        let create = pb::WatchCreateRequest {
            key: PREFIX.into(),
            range_end: PREFIX_END.into(),
            prev_kv: true,
            ..Default::default()
        };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        let requests = [pb::WatchRequest { request_union: Some(create) }];
        let mut events =
            connection.stream("/etcdserverpb.Watch/Watch", &requests).await.expect("a stream");
        events.next().await.expect("a stream").expect("the watcher is created");

        let watcher = tokio::task::spawn_local(async move {
            loop {
                events.next().await.expect("a stream").expect("the watch goes on");
            }
        });

        let values = (0..PODS as u64).map(|number| small_pod(number, 0)).collect();
        Updates { values, clients, watcher }
    }

    pub fn updater(&self, client: usize) -> Updater {
        let own = (client..PODS.max(self.clients)).step_by(self.clients);
        let pods = own.map(|pod| (format!("{PREFIX}default/{pod:016}").into(), 0)).collect();
        Updater { values: self.values.clone(), pods, turn: client }
    }

    /// Removes the pods and their history, which would otherwise burden the next load.
    pub async fn end(self, connection: &Connection) {
        assert!(!self.watcher.is_finished(), "the watcher has failed");
        self.watcher.abort();

        let delete = pb::DeleteRangeRequest {
            key: PREFIX.into(),
            range_end: PREFIX_END.into(),
            prev_kv: false,
        };
        let path = "/etcdserverpb.KV/DeleteRange";
        connection.call::<_, pb::DeleteRangeResponse>(path, &delete).await.expect("a deletion");
        compact(connection, revision(connection).await, true).await;
    }
}

impl Updater {
    pub async fn update_next(&mut self, connection: &Connection) -> Outcome<()> {
        self.turn += 1;
        let value = self.values[self.turn % self.values.len()].clone();
        let at = self.turn % self.pods.len();

        let (key, mod_revision) = &mut self.pods[at];
        *mod_revision = update_if(connection, key.clone(), value, *mod_revision).await?;
        Ok(())
    }
}
