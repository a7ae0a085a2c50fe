//! One client's work is bounded, and stays off the threads and locks that the others need.

use super::runtime::{open_on_cores, started};
use super::{lone_config, wait_until};
use crate::api::services::access::KeyspaceAccess;
use crate::api::services::snapshot;
use crate::member::{NodeHandle, long_reads, start};
use crate::telemetry::metrics::Page;
use futures_util::FutureExt;
use quorate_engine::ClusterVersion;
use quorate_engine::io::MemDisk;
use quorate_engine::runtime::shared::{ExitReason, lock};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_etcd_api::LEFT_OUT_HEADER;
use quorate_kv::mvcc::watch::{CreateRequest, WatchOut};
use quorate_kv::types::command::{
    Compare, CompareResult, CompareTarget, PutRequest, RequestOp, TxnRequest,
};
use quorate_kv::types::{ApiError, Command, GroupId, KeyRange};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Barrier, RwLock};

const TENANT: GroupId = GroupId(2);

fn put(key: usize) -> PutRequest {
    PutRequest { key: format!("k{key}").into(), ..PutRequest::default() }
}

/// Returns the handle of a named keyspace that has `keys` keys.
pub(super) async fn tenant(root: &NodeHandle, keys: usize) -> NodeHandle {
    let node = root.load(TENANT).await.unwrap();
    let success = (0..keys).map(|key| RequestOp::Put(put(key))).collect();
    node.propose(Command::Txn(TxnRequest { success, ..TxnRequest::default() })).await.unwrap();
    node
}

#[tokio::test]
async fn a_large_write_is_compressed_by_the_worker_unless_too_many_wait() {
    let (io, running) = started(&MemDisk::new(1), 1).await;
    let node = &running.handle;
    wait_until("the latest version", || node.cluster_state().version == ClusterVersion::LATEST)
        .await;

    // Returns whether the worker has had a turn for a put of so many bytes.
    let uses_worker = async |bytes| {
        let turns = || node.shared.frontend.long_reads.counters.turns.load(Ordering::Relaxed);
        let before = turns();
        let put = PutRequest { value: vec![7; bytes].into(), ..put(0) };
        node.propose(Command::Put(put)).await.unwrap();
        turns() > before
    };
    assert!(!uses_worker(100_000).await);
    assert!(uses_worker(1_000_000).await);

    let permits = &node.permits().compressing_bytes;
    let _waiting = permits.acquire_many(15 << 20).await.unwrap();
    let _more = permits.acquire_many(500_000).await.unwrap();
    assert!(!uses_worker(1_000_000).await);
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
async fn the_queue_of_a_cancelled_worker_keeps_no_job() {
    let (io, running) = started(&MemDisk::new(1), 1).await;
    let node = &running.handle;
    assert!(long_reads::run(node.shared.clone()).now_or_never().is_none());

    assert_eq!(node.run_in_slices(|| Some(7)).await, Err(ApiError::Stopped));
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
async fn a_cancelled_computation_keeps_its_permit_until_it_ends() {
    let (io, running) = started(&MemDisk::new(1), 1).await;
    let (node, end) = (&running.handle, Arc::new(Barrier::new(3)));
    for end in [end.clone(), end.clone()] {
        assert!(node.compute("test", move || end.wait()).now_or_never().is_none());
    }
    assert_eq!(node.slot.frontend.computing.available_permits(), 0);
    end.wait();
    assert_eq!(node.compute("test", || 7).await, Ok(7));
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "the lock stands for slow computations")]
async fn a_keyspace_computes_on_most_cores_and_leaves_some_to_the_others() {
    for (cores, share) in [(1, 2), (4, 3), (16, 12)] {
        let boot = lone_config(2, 1);
        let (io, running) = open_on_cores(&MemDisk::new(1), boot, "127.0.0.1:0", cores).await;
        let flooded = tenant(&running.handle, 1).await;

        // Each computation that starts holds a clone of the gate until that opens.
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write().unwrap();
        for gate in vec![gate.clone(); 100] {
            assert!(flooded.compute("test", move || gate.read().is_ok()).now_or_never().is_none());
        }
        assert_eq!(Arc::strong_count(&gate) - 1, share, "on {cores} cores");
        assert_eq!(running.handle.compute("test", || 7).await, Ok(7));

        drop(closed);
        start::close(&running, &*io.clock).await;
    }
}

#[tokio::test]
async fn watchers_catch_up_only_on_the_long_read_workers() {
    let (io, running) = started(&MemDisk::new(1), 2).await;
    let node = tenant(&running.handle, 10).await;
    let gate = Arc::new(std::sync::Mutex::new(()));
    let stream = node.open_watch().unwrap();
    {
        let _closed = lock(&gate);
        // More jobs than there are workers.
        for gate in vec![gate.clone(); 16] {
            node.shared.frontend.long_reads.add(TENANT, Box::new(move || gate.lock().is_ok()));
        }
        let range = KeyRange::new("k", "l");
        stream.create(CreateRequest { range, start_revision: 1, ..CreateRequest::default() });
        assert!(matches!(stream.take_ready()[..], [WatchOut::Created { .. }]));
    }
    assert!(matches!(stream.next().await.unwrap()[..], [WatchOut::Events { .. }]));
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
async fn cancelled_writes_keep_their_permits() {
    let (io, running) = started(&MemDisk::new(1), 2).await;
    let node = tenant(&running.handle, 1).await;
    // The reply precedes the last use of the hub for that write.
    node.read_barrier_in_any_phase().await.unwrap();
    {
        // While the hub is locked, the keyspace cannot finish its writes.
        let _hub = lock(&node.slot.frontend.watches);
        let cancelled = |key| node.propose(Command::Put(put(key))).now_or_never();
        assert_eq!((0..5_000).find_map(cancelled), Some(Err(ApiError::TooManyRequests)));
    }
    wait_until("no pending proposal", || node.status().proposals_pending == 0).await;
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "the lock stands for a slow watcher")]
async fn other_keyspaces_write_while_a_watch_hub_is_locked() {
    let (io, running) = started(&MemDisk::new(1), 2).await;
    let node = tenant(&running.handle, 1).await;
    // Raising the version is a cluster command, which waits for all keyspaces.
    let latest = quorate_engine::ClusterVersion::LATEST;
    wait_until("the latest cluster version", || node.cluster_state().version == latest).await;
    node.propose(Command::Put(put(0))).await.unwrap();
    let hub = lock(&node.slot.frontend.watches);
    node.propose_and_forget(None, Command::Put(put(1)));
    for key in 0..20 {
        running.handle.propose(Command::Put(put(key))).await.unwrap();
    }
    drop(hub);
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
async fn a_long_command_is_reported_and_a_snapshot_has_the_state_before_it() {
    let (_, running) = started(&MemDisk::new(1), 2).await;
    let (root, node) = (&running.handle, tenant(&running.handle, 10_000).await);
    let (result, target) = (CompareResult::Greater, CompareTarget::Version(0));
    let compare = vec![Compare { range: KeyRange::new("k", "l"), result, target }; 16_000];
    // The API would refuse this txn, which runs for minutes.
    node.propose_and_forget(None, Command::Txn(TxnRequest { compare, ..TxnRequest::default() }));
    wait_until("a long command", || root.long_commands().contains_key(&TENANT)).await;

    let mut page = Page::new();
    crate::api::monitoring::metrics::keyspaces(&mut page, root);
    let name = root.logger().keyspace(TENANT).unwrap();
    let series = format!("quorate_long_command_seconds{{keyspace=\"{name}\",command=\"Txn\"}}");
    assert!(page.finish().contains(&series));
    let snapshot = snapshot::of_cluster(&KeyspaceAccess::new(root), Arc::default(), None, false)
        .await
        .unwrap();
    assert!(!snapshot.metadata().contains_key(LEFT_OUT_HEADER));
    assert!(root.long_commands().contains_key(&TENANT));
    root.shared.state.send(ApplyWorkerJob::Abandon);
    root.shared.end(ExitReason::Asked);
}
