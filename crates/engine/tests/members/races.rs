//! Reads and apply threads, when one event overtakes another. Each test detects one mutant of
//! `sim/mutants/races.txt`.

use super::*;
use quorate_engine::boot::{self, Bootstrap};
use quorate_engine::core::action::Token;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Io, tokio_backend};
use quorate_engine::runtime::shared::{Shared, lock};
use quorate_engine::runtime::slots::GroupSlot;
use quorate_engine::runtime::tasks::Running;
use quorate_engine::runtime::{self, Frontend, PeerConfig};
use quorate_engine::types::Incarnation;
use quorate_engine::{ApplyContext, ClusterId, Member, StateMachine, StorageError, Tree};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// Returns a cluster and its leader. The invariants are off, so that the test's own assertion is
/// what detects the race.
fn unchecked(members: usize) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(members, 1, |_| {});
    cluster.disable_invariants();
    cluster.run(8_000);

    let leader = cluster.leader(ROOT).unwrap();
    (cluster, leader)
}

#[test]
fn a_read_index_for_the_previous_process_answers_no_read() {
    let (mut cluster, leader) = unchecked(3);
    let reader = cluster.follower(ROOT);

    // The reply to a read is still in the network when the reader restarts.
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::ReadIndexReply { .. }));
    cluster.ask(reader, |token| Action::Read { group: ROOT, token });
    cluster.run(50);
    let late = cluster.intercepted.remove(0);
    cluster.restart(reader);
    cluster.run(700);

    // The next read must wait for a write that the reader has not applied.
    cluster.hold_applies(reader);
    cluster.write(leader, ROOT, "k", "v").unwrap();
    let read = cluster.ask(reader, |token| Action::Read { group: ROOT, token });
    cluster.run(50);

    cluster.deliver(late.from, late.to, late.message);
    cluster.run(50);
    assert_eq!(cluster.value(reader, ROOT, "k"), None);
    assert!(!matches!(cluster.answers.get(&read), Some(Ok(_))), "a stale read");
}

#[test]
fn a_lone_voter_reads_what_its_learner_has_acknowledged() {
    let (mut cluster, leader) = unchecked(1);
    let change = MembershipChange::Add { peer_urls: url(2), learner: true, unix_seconds: 1 };
    let Ok(Answer::Members { member: Some(learner), .. }) = cluster.reconfigure(leader, change)
    else {
        panic!("the learner was not added")
    };
    cluster.join(learner.id);
    cluster.run(8_000);

    // The learner applies a write, and acknowledges it, before the leader does.
    cluster.hold_applies(leader);
    cluster.write(learner.id, ROOT, "k", "v").unwrap();

    assert_eq!(cluster.value(leader, ROOT, "k"), None);
    assert!(!cluster.member(leader).core.reads_alone(ROOT), "a stale read");
}

/// A state machine that adds up its commands.
#[derive(Debug)]
struct Counter(Tree, Count);

/// A view that can stall the next thread that publishes it, as the scheduler might.
#[derive(Debug, Default)]
struct Count {
    writes: u64,
    stalls: Arc<AtomicBool>,
}

impl Clone for Count {
    #[allow(clippy::disallowed_methods, reason = "the threads are real")]
    fn clone(&self) -> Count {
        if self.stalls.swap(false, SeqCst) {
            std::thread::sleep(Duration::from_millis(700));
        }
        Count { writes: self.writes, stalls: self.stalls.clone() }
    }
}

impl StateMachine for Counter {
    type Command = u64;
    type Reply = ();
    type View = Count;
    type Extension = ();

    fn open(_: GroupId, mut trees: Vec<Tree>) -> Result<Counter, StorageError> {
        Ok(Counter(trees.remove(0), Count::default()))
    }
    fn apply(&mut self, writes: u64, _: ApplyContext) -> Result<(), StorageError> {
        self.1.writes += writes;
        Ok(())
    }
    fn view(&self) -> Count {
        Count { writes: self.1.writes, stalls: self.1.stalls.clone() }
    }
    fn trees(&mut self) -> Vec<&mut Tree> {
        vec![&mut self.0]
    }
}

/// A frontend that adds nothing to the runtime.
struct Bare;

impl Frontend for Bare {
    type Machine = Counter;
    type Slot = ();
    type Summary = ();

    fn open_slot(_: &Shared<Bare>, _: GroupId, _: &Count, _: Option<&()>) {}
    fn summarize(_: &GroupSlot<Bare>) {}
    fn observe(_: &Shared<Bare>, _: runtime::Observation<'_, Counter>) {}
}

/// Starts the only member of a cluster on real threads, which the simulated world does not have.
async fn start(io: &Io) -> Running<Bare> {
    let mut core = CoreConfig::new(ClusterId(1), NodeId(1), Incarnation(1), 1);
    core.tick_ms = 10;
    let members = vec![Member { id: NodeId(1), ..Member::default() }];
    let bootstrap = Bootstrap::New { members, groups: group_ids(2) };
    let mut config = boot::BootConfig::<Counter>::new("/data", core, bootstrap);
    config.wal.segment_bytes = 256 << 10;

    // Idle work could publish a view, and so take the stall or repair the older view.
    let mut member = boot::boot(io.disk.clone(), config).unwrap();
    member.state.bounds.idle_ms = 60_000;

    let peers = PeerConfig {
        listen: Vec::new(),
        peer_urls: Vec::new(),
        ask: Vec::new(),
        server_version: String::new(),
    };
    runtime::start(io, member, Bare, Path::new("/data"), peers).await.unwrap()
}

/// Writes while the batch of `slow` is being published, and returns how many writes a later read
/// sees.
async fn writes_seen_beside(slow: impl FnOnce(Token) -> Action<Counter>) -> u64 {
    let machine =
        tokio_backend::io_on_cores(tokio::runtime::Handle::current(), Default::default(), 2);
    let io = Io { disk: Arc::new(MemDisk::new(1)), ..machine };
    let pause = |ms| io.clock.sleep_until(io.clock.now() + Duration::from_millis(ms));

    // Let the member apply the entries of its start first.
    let running = start(&io).await;
    let shared = &running.shared;
    pause(1_500).await;

    let slot = shared.slot(ROOT).unwrap();
    let stalls = lock(&slot.view).stalls.clone();
    stalls.store(true, SeqCst);
    let write = async {
        while stalls.load(SeqCst) {
            pause(5).await;
        }
        shared.request(None, |token| Action::Propose { group: ROOT, token, command: 1 }).await
    };
    futures_util::future::try_join(shared.request(None, slow), write).await.unwrap();

    shared.request(None, |token| Action::Read { group: ROOT, token }).await.unwrap();
    let writes = slot.view().writes;
    running.close(&*io.clock).await;
    writes
}

#[tokio::test]
async fn a_slowly_published_write_hides_no_later_write() {
    let slow = |token| Action::Propose { group: ROOT, token, command: 0 };
    assert_eq!(writes_seen_beside(slow).await, 1, "a stale read");
}

#[tokio::test]
async fn a_slowly_published_cluster_command_hides_no_later_write() {
    let command =
        ClusterCommand::ChangeGroup { group: GROUP, quota_bytes: Some(1 << 30), phase: None };
    let slow = |token| Action::ProposeCluster { token, command };
    assert_eq!(writes_seen_beside(slow).await, 1, "a stale read");
}
