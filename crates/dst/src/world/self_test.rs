//! Self-tests of the invariants whose checkers need running members. Each test builds a small,
//! fault-free `World`, makes one thing wrong, and expects a violation.
//!
//! Most tests modify the world directly. That is not possible if the product itself produces the
//! checker's input, such as a refusal, a restored cluster or an encoded message. In those cases,
//! the simulator code that gathers the input corrupts it when `invariants::is_corrupted` says so.
//! The check itself is never altered.

use super::live_member::STORE;
use super::{Slot, World};
use crate::checkers::invariants;
use crate::checkers::invariants::control::control;
use crate::checkers::steps::News;
use crate::faults::{Act, Fault};
use crate::kit::invariants::catch_panic;
use crate::kit::raft::Checked;
use crate::plan::{MS, Plan, SECOND};
use crate::world::Application;
use crate::world::inject::Phase as QuorumPhase;
use quorate_engine::core::action::{Action, AnswerOf, StopReason, Token};
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::io::{Disk, OpenMode};
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::repair::RepairEvent;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{
    ClusterReply, ConfChange, ConfChangeKind, Entry, GroupId, HardState, LogIndex, Message,
    MessageBody, NodeId, StorageError, Term,
};
use quorate_engine::witness::Step;
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep};
use quorate_storage::wal::Record;
use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

const G: GroupId = GroupId::ROOT;
/// The seed for the self-tests. It was chosen because etcd's workload then watches past
/// revisions. The tests disable the plan's faults.
const SEED: u64 = 1;
const PAGE: usize = 4096;

/// An application on which the self-tests can run.
pub trait SelfTested: Application {
    /// Creates a world with a light workload, after applying `change` to the plan of `seed`.
    fn small(seed: u64, change: impl FnOnce(&mut Plan)) -> World<Self>;
    /// Tests the checkers of the application's own invariants.
    fn more_self_tests();
}

/// Returns a world of three members that have served a few calls.
fn small<A: SelfTested>() -> World<A> {
    small_with::<A>(|_| {})
}

fn small_with<A: SelfTested>(change: impl FnOnce(&mut Plan)) -> World<A> {
    let mut world = A::small(SEED, |plan| {
        plan.faults.values_mut().for_each(|on| *on = false);

        (plan.members, plan.groups, plan.quota_bytes, plan.clients) = (3, 1, 0, 3);
        (plan.tick_us, plan.think_us, plan.timeout_us) = (20 * MS, 10 * MS, SECOND);
        plan.has_own_deadlines = false;
        (plan.tail_entries, plan.cache_bytes) = (50, 64 << 10);
        change(plan);
    });
    world.begin().and_then(|()| world.run_until(2 * SECOND)).expect("the world has no faults");
    world.chaos.is_on = true;
    world
}

pub fn later<A: SelfTested>(world: &mut World<A>, us: u64) -> Checked {
    world.run_until(world.now_us + us)
}

/// Stops the clients and waits until all members have converged.
pub fn wait_until_converged<A: SelfTested>(world: &mut World<A>) -> Checked {
    world.calls.are_stopped = true;
    later(world, 2 * world.plan.timeout_us)?;
    world.settle()
}

fn leader<A: SelfTested>(world: &World<A>) -> usize {
    world.leader_of(G).expect("the world has no faults")
}

/// Returns a member that is not the leader.
fn follower<A: SelfTested>(world: &World<A>) -> usize {
    (leader(world) + 1) % 3
}

/// Cuts the member's power and restarts it immediately.
fn reboot<A: SelfTested>(world: &mut World<A>, m: usize) -> Checked {
    world.power_off(m);
    world.boot(m)
}

fn restart<A: SelfTested>(world: &mut World<A>, m: usize) -> Checked {
    world.continue_act(Act::Crash { member: m, down_us: 100 * MS })?;
    later(world, 2 * SECOND)
}

thread_local! {
    static FAILED: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Runs a self-test and records its failure instead of panicking, so that all failures are
/// reported.
fn run_self_test(rule: &'static str, feed: impl Fn(bool) -> Checked) {
    if let Err(message) = catch_panic(|| control(rule, feed)) {
        FAILED.with(|failed| failed.borrow_mut().push(format!("[{rule}] {message}")));
    }
}

/// Runs a self-test in which `act` corrupts the world itself. Each call of `act` gets a new world.
pub fn with_corrupted_world<A: SelfTested>(
    rule: &'static str,
    act: impl Fn(&mut World<A>, bool) -> Checked,
) {
    run_self_test(rule, |corrupt| act(&mut small::<A>(), corrupt));
}

/// Runs a self-test that calls `act` twice, each time on a new world. One call is normal. During
/// the other, `invariants::is_corrupted(rule)` is true, which makes the simulator corrupt the input
/// of that invariant's checker.
pub fn with_corrupted_observation<A: SelfTested>(
    rule: &'static str,
    act: impl Fn(&mut World<A>) -> Checked,
) {
    run_self_test(rule, |corrupt| {
        let mut world = small::<A>();
        if corrupt { invariants::corrupt(rule, || act(&mut world)) } else { act(&mut world) }
    });
}

pub fn self_check<A: SelfTested>() {
    starts::<A>();
    files::<A>();
    durability::<A>();
    bounds::<A>();
    replicas::<A>();
    check_clusters_refuse_each_other::<A>();
    directories::<A>();
    restores::<A>();
    space_and_idle::<A>();
    service::<A>();
    releases::<A>();
    A::more_self_tests();
    let failed = FAILED.take();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

fn releases<A: SelfTested>() {
    with_corrupted_world::<A>("version-gate", |world, corrupt| {
        if corrupt {
            // Start the old release directly, bypassing the check that would refuse its data
            // directory.
            world.slots[0].setup.binary.supported = ClusterVersion::V1;
            let Slot { setup, incarnation, disk, .. } = &world.slots[0];
            let (live, _) = world.boot_apart(setup, *incarnation, &disk.fork(), 99).unwrap();
            world.slots[0].live = Some(live);
        }
        let root = world.live(0).root();
        world.check_version(0, &root)
    });
    run_self_test("version-unprepared", |corrupt| {
        let mut world = small_with::<A>(|plan| _ = plan.faults.insert(Fault::Upgrade, corrupt));
        let mut root = (*world.live(0).root()).clone();
        root.version = ClusterVersion::V1;
        world.chaos.roster.root = root.clone().into();
        root.version = ClusterVersion::LATEST;
        // `check_version` first checks that the running release is new enough, and that check would
        // fail here. Remove the member's process to skip it, so that the test reaches the
        // `version-unprepared` check.
        world.slots[0].live = None;
        world.check_version(0, &root)
    });
    run_self_test("rollback-lost", |corrupt| {
        let mut world = small_with::<A>(|plan| _ = plan.faults.insert(Fault::Upgrade, true));
        if !corrupt {
            world.chaos.upgrades.permit(0, ClusterVersion::LATEST);
        }
        world.check_prepared(0, ClusterVersion::LATEST)
    });
    with_corrupted_observation::<A>("not-finalized", World::finalize_upgrade);
}

fn starts<A: SelfTested>() {
    with_corrupted_world::<A>("boot", |world, corrupt| {
        // In the corrupted case, change the member's cluster ID so that it differs from the one on
        // its disk.
        world.slots[0].setup.cluster.0 ^= u64::from(corrupt);
        reboot(world, 0)
    });
    with_corrupted_observation::<A>("recovered-not-durable", |world| reboot(world, 0));
    with_corrupted_world::<A>("unwanted-stop", |world, corrupt| {
        world.slots[0].rolling = !corrupt;
        world.stopped(0, StopReason::Asked)
    });
}

/// Zeroes everything after the meta pages of the member's store.
pub fn empty_store<A: SelfTested>(world: &World<A>, m: usize) {
    let disk = &world.slots[m].disk;
    let len = disk.contents(STORE).expect("the member has a store").len();
    disk.overwrite(STORE, 2 * PAGE as u64, &vec![0; len - 2 * PAGE]);
}

fn check_log_length<A: SelfTested>(world: &mut World<A>) -> Checked {
    let (inspection, member) = world.inspection(0);
    inspection.check_log_length(&member.log.wal)
}

/// Shows the checkers an iteration of member 0's core that has this effect.
fn iterate<A: SelfTested>(world: &mut World<A>, effect: Effect<A::Machine>) -> Checked {
    let effects = [effect];
    world.show(0, |member| Step::Iterated(&member.core, &effects)).map(drop)
}

fn files<A: SelfTested>() {
    with_corrupted_world::<A>("older-checkpoint", |world, corrupt| {
        if corrupt {
            empty_store(world, 0);
        }
        world.inspection(0).0.check_older_checkpoint()
    });
    with_corrupted_world::<A>("log-before-store", |world, corrupt| {
        let index = if corrupt { LogIndex(u64::MAX) } else { LogIndex::ZERO };
        world.inspection(0).0.check_discarded_log(&[Record::Trim {
            group: G,
            index,
            term: Term(1),
        }])
    });
    with_corrupted_world::<A>("store-structure", |world, corrupt| {
        // Restart first, so that the check reads from the disk instead of the cache.
        reboot(world, 0)?;
        if corrupt {
            empty_store(world, 0);
        }
        world.verify_stores()
    });
    let error = |path: &str| StorageError::corrupt(path, 0, "a page", "nothing");
    with_corrupted_world::<A>("storage-error", |world, corrupt| {
        world.slots[0].armed_disk_fault = (!corrupt).then_some(Fault::DiskError);
        world.storage_error(0, "a self-test", &error(STORE))
    });
    with_corrupted_world::<A>("damage-unnamed", |world, corrupt| {
        world.slots[0].damaged = Some(Fault::BitRot);
        let path = if corrupt { "/elsewhere" } else { STORE };
        world.storage_error(0, "boot", &error(path))
    });
    with_corrupted_world::<A>("damage-unrepaired", |world, corrupt| {
        world.slots[0].damaged = Some(Fault::BitRot);
        world.storage_error(0, if corrupt { "apply" } else { "boot" }, &error(STORE))
    });
    with_corrupted_observation::<A>("rename-not-durable", check_log_length);
    with_corrupted_observation::<A>("state-dropped", |world| world.check_unknown_tree(0, 0, true));
    with_corrupted_world::<A>("repair-reply", |world, corrupt| {
        use quorate_engine::repair::{EntryRequest, Holding, RepairMessage};
        let from = if corrupt { LogIndex(u64::MAX) } else { LogIndex(1) };
        let request = EntryRequest { group: G, round: 1, from, to: from, term: Term(1) };
        let (holding, committed) = (Holding::Trimmed, Default::default());
        let reply = Box::new(RepairMessage::EntryReply { request, holding, committed });
        iterate(
            world,
            Effect::Send { to: world.slots[1].node, message: NodeMessage::Repair(reply) },
        )
    });
    with_corrupted_world::<A>("false-damage", |world, corrupt| {
        world.slots[0].damaged = (!corrupt).then_some(Fault::BitRot);
        world.perform(0, vec![Effect::Report(Event::Repair(RepairEvent::PageDamaged(G, 8192)))])
    });
}

fn durability<A: SelfTested>() {
    let beyond = |corrupt| LogIndex(if corrupt { u64::MAX } else { 1 });
    with_corrupted_world::<A>("not-durable", |world, corrupt| {
        if corrupt {
            // Tell the checker of a vote that the member has never written.
            let node = world.slots[0].node;
            let hard = HardState { term: Term(99), vote: node, ..HardState::default() };
            world.checkers.safety.on_write(node, &[Record::HardState { group: G, hard }]);
            world.checkers.safety.on_synced(node);
        }
        world.inspection(0).0.check_wal_on_disk()
    });
    with_corrupted_world::<A>("not-durable", |world, corrupt| {
        world.inspection(0).0.check_commit_on_disk(G, beyond(corrupt))
    });
    with_corrupted_world::<A>("not-durable", |world, corrupt| {
        world.inspection(0).0.check_batches_on_disk(beyond(corrupt).0)
    });
    with_corrupted_world::<A>("not-durable", |world, corrupt| {
        world.inspection(0).0.check_checkpoint_holds(&[(G, beyond(corrupt))])
    });
    with_corrupted_world::<A>("not-durable", |world, corrupt| {
        wait_until_converged(world)?;
        let (inspection, member) = world.inspection(0);
        let number = member.state.applier.store().checkpoint() + u64::from(corrupt);
        inspection.check_store_on_disk((number, inspection.monitors.files.checkpoints[0].clone()))
    });
}

fn bounds<A: SelfTested>() {
    with_corrupted_world::<A>("unbounded", |world, corrupt| {
        wait_until_converged(world)?;
        let disk = world.slots[0].disk.clone();
        let open = |_| disk.open(Path::new(STORE), OpenMode::Read).expect("the store exists");
        let _handles: Vec<_> = (0..if corrupt { 40 } else { 0 }).map(open).collect();
        check_log_length(world)
    });
    with_corrupted_observation::<A>("codec", |world| later(world, 200 * MS));
    with_corrupted_world::<A>("bad-message", |world, corrupt| {
        let (to, from) = (leader(world), follower(world));
        let index = if corrupt { LogIndex(u64::MAX) } else { LogIndex(1) };
        let term = world.live(to).status(G).expect("the leader has the group").term;
        let (to_node, from) = (world.slots[to].node, &world.slots[from]);
        let body = MessageBody::AppendReply { index, reject: None };
        let message = Message { group: G, from: from.node, to: to_node, term, body };
        let message = NodeMessage::Raft(vec![message]);
        let (from, incarnation) = (from.node, from.incarnation);
        world.act(to, Action::Frame { from, incarnation, message })?;
        later(world, 100 * MS)
    });
    with_corrupted_world::<A>("strange-address", |world, corrupt| {
        let to = if corrupt { NodeId(9) } else { world.slots[1].node };
        let message = heartbeat(world, 0, 1);
        world.send(0, to, message)
    });
    with_corrupted_world::<A>("strange-address", |world, corrupt| {
        // Send a message that names another member as its sender.
        let from = if corrupt { 2 } else { 0 };
        let message = heartbeat(world, from, 1);
        iterate(world, Effect::Send { to: world.slots[1].node, message })
    });
}

/// Returns a heartbeat from a stale term.
fn heartbeat<A: SelfTested>(world: &World<A>, from: usize, to: usize) -> NodeMessage {
    let body = MessageBody::Heartbeat { commit: LogIndex::ZERO, context: 0 };
    let (from, to) = (world.slots[from].node, world.slots[to].node);
    NodeMessage::Raft(vec![Message { group: G, from, to, term: Term(1), body }])
}

fn replicas<A: SelfTested>() {
    for kind in [ConfChangeKind::Remove, ConfChangeKind::AddVoter] {
        run_self_test("membership-backwards", |corrupt| {
            let mut world = small_with::<A>(|plan| plan.groups = 2);
            let (group, stays, gone) = (GroupId(2), world.slots[0].node, world.slots[1].node);
            let mut root = (*world.chaos.roster.root).clone();
            root.members.remove(&gone);
            root.removed.insert(gone);
            world.checkers.roots.insert(LogIndex(1_000_000), (root.into(), stays));
            let leaves =
                ConfChange { changes: vec![(ConfChangeKind::Remove, gone)], ..Default::default() };
            let at = LogIndex(1_000_000);
            world.checkers.safety.confs.on_verdict(stays, group, at, Some(&leaves))?;
            let id = if corrupt == (kind == ConfChangeKind::Remove) { stays } else { gone };
            world.inspection(0).0.check_conf_change(
                group,
                at.next(),
                &ConfChange { changes: vec![(kind, id)], ..leaves },
            )
        });
    }
    with_corrupted_world::<A>("membership-equality", |world, corrupt| {
        let (index, root) = (world.chaos.roster.index, world.live(0).root());
        let mut other = (*root).clone();
        if corrupt {
            other.members.pop_first();
        }
        world.inspection(0).0.check_root(index, &root, &mut News::default())?;
        world.inspection(1).0.check_root(index, &other.into(), &mut News::default())
    });
}

fn check_clusters_refuse_each_other<A: SelfTested>() {
    with_corrupted_world::<A>("wiped-accepted", |world, corrupt| {
        let m = follower(world);
        world.continue_act(Act::Crash { member: m, down_us: 100 * MS })?;
        world.slots[m].wiped = corrupt;
        later(world, 2 * SECOND)
    });
    with_corrupted_world::<A>("wiped-heard", |world, corrupt| {
        let (from, to) = (follower(world), leader(world));
        let message = heartbeat(world, from, to);
        world.slots[from].wiped = corrupt;
        world.send(from, world.slots[to].node, message)?;
        world.slots[from].wiped = false;
        later(world, SECOND)
    });
    with_corrupted_world::<A>("wiped-applies", |world, corrupt| {
        world.slots[0].wiped = corrupt;
        let entries: Vec<Entry> = Vec::new();
        let job = ApplyWorkerJob::Apply(ApplyJob { group: G, entries });
        iterate(world, Effect::State(job))
    });
    with_corrupted_observation::<A>("removed-accepted", |world| restart(world, 0));
    with_corrupted_observation::<A>("handshake-refused", |world| restart(world, 0));
    let foreign = |world: &mut World<A>| {
        let member = follower(world);
        world.continue_act(Act::ForeignPeer { member, for_us: 300 * MS })?;
        later(world, SECOND)
    };
    with_corrupted_observation::<A>("foreign-heard", foreign);
    with_corrupted_observation::<A>("foreign-start", foreign);
    with_corrupted_observation::<A>("liar-heard", |world| {
        world.continue_act(Act::OldId { member: 0 })
    });
}

fn directories<A: SelfTested>() {
    let other_cluster =
        |world: &mut World<A>| world.continue_act(Act::OtherClusterDir { member: 0 });
    with_corrupted_observation::<A>("cluster-id-untold", other_cluster);
    with_corrupted_observation::<A>("other-cluster-dir", other_cluster);
    with_corrupted_observation::<A>("refused-dir-changed", other_cluster);
    with_corrupted_world::<A>("other-member-dir", |world, corrupt| {
        if corrupt {
            // Give member 1 a copy of member 0's disk. When member 0 is then started on "member
            // 1's" data directory, it accepts the directory, and the checker must report that.
            world.slots[1].disk = world.slots[0].disk.fork();
        }
        world.continue_act(Act::OtherMemberDir { member: 0, of: 1 })
    });
    with_corrupted_world::<A>("older-store", |world, corrupt| {
        world.continue_act(Act::OlderStore { member: 0 })?;
        later(world, 500 * MS)?;
        if corrupt {
            // Zero the store file in the saved older copy of the disk, so that the member cannot
            // start from it.
            let older = &world.chaos.older[&0];
            let len = older.contents(STORE).expect("the copy has a store").len();
            older.overwrite(STORE, 0, &vec![0; len]);
        }
        world.continue_act(Act::OlderStore { member: 0 })
    });
}

fn restores<A: SelfTested>() {
    with_corrupted_observation::<A>("loss-unnoticed", |world| world.lose_files(0, 1));
    with_corrupted_observation::<A>("older-copy", World::start_on_older_copy);
    with_corrupted_observation::<A>("known-limit", World::reach_all_known_limits);
    with_corrupted_world::<A>("stand-alone", |world, corrupt| {
        world.power_off(0);
        if corrupt {
            empty_store(world, 0);
        }
        world.convert_directory(0, None)
    });
    with_corrupted_observation::<A>("not-alone", |world| {
        Rc::make_mut(&mut world.plan).faults.insert(Fault::StandAlone, true);
        world.force_new_cluster()
    });
}

fn space_and_idle<A: SelfTested>() {
    with_corrupted_world::<A>("defragments-twice", |world, corrupt| {
        if corrupt {
            world.live(0).member.state.applier.defragment();
        }
        let step = ApplyWorkerStep::Job(&ApplyWorkerJob::Defragment);
        world.show(0, |member| Step::ApplyBegins(&member.state, step)).map(drop)
    });
    with_corrupted_world::<A>("told-too-early", |world, corrupt| {
        let index = LogIndex(if corrupt { u64::MAX } else { 1 });
        let answer = Ok(AnswerOf::Root { reply: ClusterReply::Done, index });
        iterate(world, Effect::Answer { token: Token(u64::MAX >> 1), answer })
    });
    with_corrupted_world::<A>("told-too-early", |world, corrupt| {
        let (token, applied) = (Token(u64::MAX >> 1), LogIndex(if corrupt { u64::MAX } else { 1 }));
        world.live(0).monitors.requests.insert(token.0, G);
        let effect =
            Effect::Answer { token, answer: Ok(AnswerOf::Barrier { applied, term: Term(1) }) };
        world.show(0, |_| Step::Executing(&effect)).map(drop)
    });
    with_corrupted_world::<A>("publication-order", |world, corrupt| {
        world.inspection(0).0.check_view(G, LogIndex(if corrupt { 1 } else { u64::MAX }))
    });
    for rule in ["restless", "calm-election", "leader-outranked"] {
        with_corrupted_observation::<A>(rule, |world| {
            for slot in world.slots.iter_mut().filter_map(|slot| slot.live.as_mut()) {
                slot.member.state.bounds.idle_ms = 100;
            }
            world.calls.are_stopped = true;
            world.settle()?;
            world.check_idle_cluster()
        });
    }
    with_corrupted_observation::<A>("work-starved", |world| {
        world.defragment(0);
        later(world, SECOND)
    });
    with_corrupted_observation::<A>("size-forgotten", |world| {
        wait_until_converged(world)?;
        world.check_sizes_are_known()
    });
    for rule in ["copy-dropped", "misplaced"] {
        with_corrupted_observation::<A>(rule, |world| {
            Rc::make_mut(&mut world.plan).faults.insert(Fault::MoveGroup, true);
            world.place_first();
            wait_until_converged(world)?;
            world.wait_for_placement()
        });
    }
    let never = [("sleepless", (u32::MAX, 1)), ("overslept", (1, 0))];
    for (rule, never) in never {
        run_self_test(rule, |corrupt| {
            let world = &mut small_with::<A>(|plan| {
                plan.groups = 2;

                (plan.rest_ticks, plan.woken_per_tick) = if corrupt { never } else { (1, 1) };
            });
            wait_until_converged(world)?;
            world.check_idle_cluster()?;
            world.crash_quiescent_leader()
        });
    }
}

fn service<A: SelfTested>() {
    let still = |world: &mut World<A>, members: std::ops::Range<usize>| {
        for m in members {
            world.slots[m].paused_until_us = u64::MAX;
        }
    };
    with_corrupted_world::<A>("no-service", |world, corrupt| {
        still(world, 0..if corrupt { 2 } else { 0 });
        world.check_accepts_writes()
    });
    with_corrupted_world::<A>("answer-without-quorum", |world, corrupt| {
        world.service.phase = corrupt.then_some(QuorumPhase::Loss);
        later(world, SECOND)
    });
    with_corrupted_world::<A>("request-overdue", |world, corrupt| {
        world.record_admission(0, u64::MAX);
        world.live(0).ticks += if corrupt { 1_000 } else { 100 };
        world.check_not_overdue(u64::MAX)
    });
    with_corrupted_observation::<A>("suspended-served", |world| later(world, SECOND));
    with_corrupted_world::<A>("not-converged", |world, corrupt| {
        still(world, 0..usize::from(corrupt));
        wait_until_converged(world)
    });
}
