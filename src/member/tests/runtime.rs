//! Tests of the async runtime, on tokio with an in-memory disk.

use super::lone_config;
use crate::api::relay_channels::{Relay, RelayChannel};
use crate::api::responses::range_reads::Paused;
use crate::member::Served;
use crate::member::handle::RequestLimits;
use crate::member::start;
use crate::member::start::{Running, StartConfig};
use crate::telemetry::logger::SlowThresholds;
use bytes::Bytes;
use quorate_engine::boot::Bootstrap;
use quorate_engine::io::{Io, MemDisk, tokio_backend, until};
use quorate_engine::runtime::shared::ExitReason;
use quorate_kv::BootConfig;
use quorate_kv::types::command::{PutRequest, RangeRequest};
use quorate_kv::types::{ApiError, ClusterCommand, Command, GroupId, KeyRange, Member, NodeId};
use quorate_storage::io::mem_disk::{Fault, FaultKind, FaultOp};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Starts the only member of a cluster that has `groups` groups.
pub(super) async fn started(disk: &MemDisk, groups: u64) -> (Io, Running) {
    open(disk, lone_config(groups, 1), "127.0.0.1:0").await
}

pub(super) async fn open(disk: &MemDisk, boot: BootConfig, address: &str) -> (Io, Running) {
    open_on_cores(disk, boot, address, 2).await
}

pub(super) async fn open_on_cores(
    disk: &MemDisk,
    boot: BootConfig,
    address: &str,
    cores: usize,
) -> (Io, Running) {
    let runtime = tokio::runtime::Handle::current();
    let machine = tokio_backend::io_on_cores(runtime, Default::default(), cores);
    let io = Io { disk: Arc::new(disk.clone()), ..machine };
    let config = StartConfig {
        listen_peers: vec![address.to_owned()],
        peer_urls: Vec::new(),
        ask_peers: Vec::new(),
        limits: RequestLimits {
            request_bytes_max: 1 << 20,
            txn_ops_max: 128,
            token_ttl_ms: 300_000,
        },
        checkpoint_entries: 1,
        progress_interval_ms: 600_000,
        expected: SlowThresholds::default(),
    };
    let running = start::open(&io, boot, config).await.expect("the member starts");
    (io, running)
}

#[tokio::test]
async fn a_channel_to_another_member_does_not_keep_a_keyspace_in_memory() {
    let (_io, running) = started(&MemDisk::new(1), 2).await;
    let keyspace = running.handle.load(GroupId(2)).await.unwrap();

    let kept = Arc::new(OnceLock::new());
    let keep = kept.clone();
    let relay = Relay::new(Box::new(move |node, _| {
        keep.get_or_init(|| node.clone());
        RelayChannel::from_fn(|_| Box::pin(std::future::pending()))
    }));
    relay.to(&keyspace, NodeId(7));

    assert_eq!(kept.get().unwrap().group(), GroupId::ROOT);
    running.stop();
}

/// If the store task fails during a checkpoint, the apply task must stop waiting for that
/// checkpoint. Otherwise the shutdown would time out, and the member would report a requested stop
/// instead of the storage error.
#[tokio::test]
async fn a_store_that_fails_under_a_checkpoint_ends_the_member_and_says_so() {
    let disk = MemDisk::new(1);
    let (io, running) = started(&disk, 1).await;
    disk.inject(Fault::next(FaultOp::Write, FaultKind::Io).on("snap/db"));
    for n in 0_u32.. {
        let put =
            PutRequest { key: Bytes::copy_from_slice(&n.to_be_bytes()), ..PutRequest::default() };
        match running.handle.propose(Command::Put(put)).await {
            Err(ApiError::Stopped) => break,
            // Puts can fail until the first election, so keep trying.
            _ => io.clock.sleep_until(io.clock.now() + Duration::from_millis(5)).await,
        }
    }
    let soon = io.clock.now() + Duration::from_secs(1);
    let ended = until(&*io.clock, soon, running.ended()).await;
    assert!(matches!(ended, Some(ExitReason::Storage(_))), "{ended:?}");
}

#[tokio::test]
async fn a_suspended_range_fails_instead_of_ending_early_once_its_keyspace_is_gone() {
    let (io, running) = started(&MemDisk::new(1), 2).await;
    let pause = || io.clock.sleep_until(io.clock.now() + Duration::from_millis(5));
    let group = GroupId(2);
    let keyspace = running.handle.load(group).await.unwrap();
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    // A put can fail until the first election.
    while keyspace.propose(Command::Put(put.clone())).await.is_err() {
        pause().await;
    }
    let suspended = || {
        let request = RangeRequest { range: KeyRange::single("k"), ..RangeRequest::default() };
        Paused::Pinned(Box::new(keyspace.view().read(request).unwrap())).suspend().unwrap()
    };
    assert!(suspended().resume(&keyspace).is_ok());

    let read = suspended();
    let destroy = ClusterCommand::DestroyGroup { group, only_in: None };
    running.handle.propose_cluster(destroy).await.unwrap();
    while keyspace.has_state() {
        pause().await;
    }
    assert_eq!(read.resume(&keyspace).err(), Some(ApiError::KeyspaceNotFound));
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "the members need free ports")]
async fn a_member_whose_full_disk_keeps_it_from_catching_up_does_not_spin() {
    let listeners = [0; 3].map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.map(|it| it.local_addr().unwrap().to_string());
    let member = |(id, at)| Member {
        id: NodeId(id),
        peer_urls: vec![format!("http://{at}")],
        ..Member::default()
    };
    let members: Vec<_> = (1..).zip(&addresses).map(member).collect();
    let disks = [1, 2, 3].map(MemDisk::new);
    let start = async |n: usize| {
        let mut boot = lone_config(1, n as u64 + 1);
        (boot.core.node, boot.core.origin) = (members[n].id, n as u64 + 1);
        boot.core.disk_reserve_bytes = 64 << 20;
        boot.bootstrap = Bootstrap::New { members: members.clone(), groups: vec![GroupId::ROOT] };
        open(&disks[n], boot, &addresses[n]).await
    };
    let ((io, first), (_, second)) = (start(0).await, start(1).await);
    let pause = |ms| io.clock.sleep_until(io.clock.now() + Duration::from_millis(ms));
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    while first.handle.propose(Command::Put(put.clone())).await.is_err() {
        pause(5).await;
    }
    disks[2].set_capacity(Some(4 << 20));
    let (_, full) = start(2).await;
    while !full.handle.disk_report().is_left_behind {
        pause(5).await;
    }
    // Its first read may have begun before it refused an entry, and then has to time out.
    pause(lone_config(1, 1).core.request_ms() + 500).await;
    let iterations = || [&full, &first].map(|it| it.handle.core_iterations());
    let before = iterations();
    pause(1_000).await;
    let [own, healthy] = [0, 1].map(|n| iterations()[n] - before[n]);
    assert!(own < 5 * healthy, "{own} iterations, but {healthy} on a healthy member");
    for running in [full, second, first] {
        start::close(&running, &*io.clock).await;
    }
}

#[tokio::test]
async fn a_keyspace_that_is_behind_a_relayed_answer_stays_in_memory() {
    let (_io, running) = started(&MemDisk::new(1), 2).await;
    let (shared, group) = (&running.handle.shared, GroupId(2));

    running.handle.load(group).await.unwrap().note_relayed_index(NodeId(7), 1_000);

    assert!(!shared.evict(group));
    running.stop();
}

#[tokio::test]
async fn a_member_takes_over_a_read_only_if_it_has_what_the_other_has_served() {
    let (_io, running) = started(&MemDisk::new(1), 1).await;
    let node = &running.handle;
    super::wait_until("the member serves", || node.is_current()).await;

    let own = node.served();
    assert!(own.index > 0 && node.reach(own).await);
    assert!(!node.reach(Served { index: 1_000, ..own }).await);
    assert!(!node.reach(Served { revision: 1_000, ..own }).await);

    node.note_relayed_index(NodeId(7), 1_000);
    assert_eq!(node.served().index, 1_000);
    running.stop();
}

#[tokio::test]
async fn a_clean_stop_does_not_vouch_for_a_replica_that_is_behind_a_relayed_answer() {
    let marker_after = async |relayed_index| {
        let disk = MemDisk::new(1);
        let (io, running) = started(&disk, 1).await;
        super::wait_until("the member serves", || running.handle.is_current()).await;
        running.handle.note_relayed_index(NodeId(7), relayed_index);
        start::close(&running, &*io.clock).await;
        disk.contents(Path::new("/data/member/clean-shutdown")).expect("the stop was clean")
    };

    // The marker has a record for each replica that may serve at once.
    assert!(marker_after(1_000).await.len() < marker_after(1).await.len());
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "the peers need ports on which nobody answers")]
async fn a_member_that_stops_still_waits_for_the_successor_of_a_lost_leader() {
    let silent = [0; 3].map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let member = |id| Member {
        id: NodeId(id),
        peer_urls: vec![format!("http://{}", silent[id as usize - 1].local_addr().unwrap())],
        ..Member::default()
    };
    let mut boot = lone_config(1, 1);
    boot.bootstrap =
        Bootstrap::New { members: [1, 2, 3].map(member).into(), groups: vec![GroupId::ROOT] };
    let (_io, running) = open(&MemDisk::new(1), boot, "127.0.0.1:0").await;
    let node = &running.handle;

    node.drain();
    node.slot.status.leader_lost_at.store(node.now().0, Ordering::Release);
    assert!(node.outwait_leaderlessness(node.now() + Duration::from_secs(600)).await);

    assert!(node.leaderless_for() >= node.election_timeout() / 2);
    running.stop();
}
