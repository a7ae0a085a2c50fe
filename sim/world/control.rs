//! Self-tests of the invariants that need whole members. Each uses a small, fault-free world in
//! which one thing is wrong.
//!
//! Most tests modify the world directly. Where the product itself produces the observation, such as
//! a refusal, a restored cluster or an encoded message, the observing code calls `rules::is_spoilt`
//! and corrupts the observation, but never the check.

use super::{Slot, World};
use crate::faults::{Act, Fault};
use crate::history::{Answer, Call};
use crate::member::{Live, STORE};
use crate::plan::{MS, OpKind, Plan, SECOND};
use crate::rules;
use crate::rules::control::control;
use crate::run::{Job, simulated, take_panic};
use crate::safety::Checked;
use quorate::io::{Disk, OpenMode};
use quorate::multiraft::NodeMessage;
use quorate::multiraft::turn::ApplyJob;
use quorate::node::lanes::state::StateJob;
use quorate::node::{self, Action, Effect, StopReason, Token};
use quorate::types::command::{AlarmAction, AlarmKind, AlarmRequest};
use quorate::types::reply::RootReply;
use quorate::types::version::ClusterVersion;
use quorate::types::{
    Command, ConfChange, ConfChangeKind, Entry, GroupId, LeaseId, LogIndex, Message, MessageBody,
    NodeId, StorageError, Term,
};
use quorate::wal::Record;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::rc::Rc;

const G: GroupId = GroupId::ROOT;
/// A seed whose plan has watchers that start at past revisions. The tests disable its faults.
const SEED: u64 = 1;
const PAGE: usize = 4096;

/// Returns a world of three members that have served a few calls.
fn small() -> World {
    small_with(|_| {})
}

fn small_with(change: impl FnOnce(&mut Plan)) -> World {
    let mut plan = Plan::new(SEED);
    plan.faults.values_mut().for_each(|on| *on = false);
    for kind in [OpKind::Alarm, OpKind::LeaseRevoke] {
        plan.ops.insert(kind, 0);
    }
    (plan.members, plan.groups, plan.quota_bytes, plan.clients) = (3, 1, 0, 3);
    (plan.tick_us, plan.think_us, plan.timeout_us) = (20 * MS, 10 * MS, SECOND);
    (plan.tail_entries, plan.cache_bytes) = (50, 64 << 10);
    (plan.watch.watchers, plan.watch.past, plan.watch.slow_us) = (2, true, 2 * MS);
    (plan.watch.think_us, plan.watch.breaks, plan.watch.nonsense) = (100 * MS, false, false);
    change(&mut plan);
    let mut world = World::new(plan, &Job::default());
    world.begin().and_then(|()| world.run_until(2 * SECOND)).expect("nothing disturbs it");
    world.chaos.is_on = true;
    world
}

fn later(world: &mut World, us: u64) -> Checked {
    world.run_until(world.now_us + us)
}

/// Stops the clients and waits until all members have converged.
fn calm(world: &mut World) -> Checked {
    world.calls.are_over = true;
    later(world, 2 * world.plan.timeout_us)?;
    world.settle()
}

fn leader(world: &World) -> usize {
    world.leader_of(G).expect("nothing disturbs it")
}

/// Returns a member that is not the leader.
fn follower(world: &World) -> usize {
    (leader(world) + 1) % 3
}

/// Cuts the member's power and restarts it immediately.
fn reboot(world: &mut World, m: usize) -> Checked {
    world.power_off(m);
    world.boot(m)
}

fn restart(world: &mut World, m: usize) -> Checked {
    world.go_on(Act::Crash { member: m, down_us: 100 * MS })?;
    later(world, 2 * SECOND)
}

thread_local! {
    static FAILED: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Runs a self-test and records its failure instead of panicking, so that all failures are
/// reported.
fn collected(rule: &'static str, feed: impl Fn(bool) -> Checked) {
    if catch_unwind(AssertUnwindSafe(|| control(rule, feed))).is_err() {
        FAILED.with(|failed| failed.borrow_mut().push(format!("[{rule}] {}", take_panic())));
    }
}

/// Runs a self-test in which `act` corrupts the world itself. Each call of `act` gets a new world.
fn by_hand(rule: &'static str, act: impl Fn(&mut World, bool) -> Checked) {
    collected(rule, |spoilt| act(&mut small(), spoilt));
}

/// Runs a self-test in which `act` stays the same and `rules::is_spoilt` corrupts the observation.
fn seen(rule: &'static str, act: impl Fn(&mut World) -> Checked) {
    collected(rule, |spoilt| {
        let mut world = small();
        if spoilt { rules::spoilt(rule, || act(&mut world)) } else { act(&mut world) }
    });
}

pub fn self_check() {
    simulated(1, async {
        starts();
        files();
        bounds();
        replicas();
        strangers();
        directories();
        restores();
        room();
        service();
        releases();
    });
    let failed = FAILED.take();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

fn releases() {
    by_hand("version-gate", |world, spoilt| {
        if spoilt {
            // Start the old release directly, bypassing the check that would refuse its data
            // directory.
            let Slot { birth, incarnation, disk, .. } = &mut world.slots[0];
            birth.binary.supported = ClusterVersion::V1;
            let (live, _) = Live::boot(&world.plan, birth, *incarnation, &disk.fork(), 99).unwrap();
            world.slots[0].live = Some(live);
        }
        let root = world.live(0).root();
        world.check_version(0, &root)
    });
    collected("version-unprepared", |spoilt| {
        let mut world = small_with(|plan| _ = plan.faults.insert(Fault::Upgrade, spoilt));
        let mut root = (*world.live(0).root()).clone();
        root.version = ClusterVersion::V1;
        world.chaos.roster.root = root.clone().into();
        root.version = ClusterVersion::LATEST;
        // Without a running process, the check of the member's own release is skipped.
        world.slots[0].live = None;
        world.check_version(0, &root)
    });
    collected("rollback-lost", |spoilt| {
        let mut world = small_with(|plan| _ = plan.faults.insert(Fault::Upgrade, true));
        let binary = &mut world.slots[0].birth.binary;
        (binary.hold, binary.finalize_after_ms) = (spoilt, 0);
        world.check_prepared(0)
    });
    seen("not-finalized", World::finalize_upgrade);
}

fn starts() {
    by_hand("boot", |world, spoilt| {
        // Configure the member with another cluster ID.
        world.slots[0].birth.cluster.0 ^= u64::from(spoilt);
        reboot(world, 0)
    });
    seen("recovered-not-durable", |world| reboot(world, 0));
    by_hand("unwanted-stop", |world, spoilt| {
        world.slots[0].rolling = !spoilt;
        world.stopped(0, StopReason::Asked)
    });
}

/// Zeroes everything after the meta pages of the member's store.
fn empty_store(world: &World, m: usize) {
    let disk = &world.slots[m].disk;
    let len = disk.contents(STORE).expect("it has one").len();
    disk.overwrite(STORE, 2 * PAGE as u64, &vec![0; len - 2 * PAGE]);
}

fn files() {
    by_hand("older-checkpoint", |world, spoilt| {
        if spoilt {
            empty_store(world, 0);
        }
        // The check runs only at every n-th event.
        for _ in 0..1_000 {
            world.check_older_checkpoint(0)?;
            world.report.trace.event(world.now_us, 0);
        }
        Ok(())
    });
    by_hand("log-before-store", |world, spoilt| {
        let index = if spoilt { LogIndex(u64::MAX) } else { LogIndex::ZERO };
        world.check_given_up(0, &[Record::Trim { group: G, index, term: Term(1) }])
    });
    by_hand("store-structure", |world, spoilt| {
        // Restart first, so that the check reads from the disk instead of the cache.
        reboot(world, 0)?;
        if spoilt {
            empty_store(world, 0);
        }
        world.verify_stores()
    });
    let error = |path: &str| StorageError::corrupt(path, 0, "a page", "nothing");
    by_hand("storage-error", |world, spoilt| {
        world.slots[0].sabotaged = (!spoilt).then_some(Fault::DiskError);
        world.storage_error(0, "a control", &error(STORE))
    });
    by_hand("damage-unnamed", |world, spoilt| {
        world.slots[0].damaged = Some(Fault::BitRot);
        let path = if spoilt { "/elsewhere" } else { STORE };
        world.storage_error(0, "a control", &error(path))
    });
}

fn bounds() {
    by_hand("unbounded", |world, spoilt| {
        calm(world)?;
        let disk = world.slots[0].disk.clone();
        let open = |_| disk.open(Path::new(STORE), OpenMode::Read).expect("it is there");
        let _handles: Vec<_> = (0..if spoilt { 40 } else { 0 }).map(open).collect();
        world.check_log_length(0)
    });
    seen("codec", |world| later(world, 200 * MS));
    by_hand("bad-message", |world, spoilt| {
        let (to, from) = (leader(world), follower(world));
        let index = if spoilt { LogIndex(u64::MAX) } else { LogIndex(1) };
        let term = world.live(to).status(G).expect("it leads").term;
        let (to_node, from) = (world.slots[to].node, &world.slots[from]);
        let body = MessageBody::AppendReply { index, reject: None };
        let message = Message { group: G, from: from.node, to: to_node, term, body };
        let message = NodeMessage::Raft(vec![message]);
        let (from, incarnation) = (from.node, from.incarnation);
        world.act(to, Action::Frame { from, incarnation, message })?;
        later(world, 100 * MS)
    });
    by_hand("strange-address", |world, spoilt| {
        let to = if spoilt { NodeId(9) } else { world.slots[1].node };
        let message = heartbeat(world, 0, 1);
        world.send(0, to, message)
    });
    by_hand("strange-address", |world, spoilt| {
        // Send a message that names another member as its sender.
        let from = if spoilt { 2 } else { 0 };
        let message = heartbeat(world, from, 1);
        world.send(0, world.slots[1].node, message)
    });
}

/// Returns a heartbeat from a stale term.
fn heartbeat(world: &World, from: usize, to: usize) -> NodeMessage {
    let body = MessageBody::Heartbeat { commit: LogIndex::ZERO, context: 0 };
    let (from, to) = (world.slots[from].node, world.slots[to].node);
    NodeMessage::Raft(vec![Message { group: G, from, to, term: Term(1), body }])
}

fn replicas() {
    seen("replica-content", |world| {
        calm(world)?;
        world.compare_with_model()
    });
    by_hand("replica-leases", |world, spoilt| {
        calm(world)?;
        let applied = world.judges.safety.committed_index(G);
        let mut leases = world.live(0).leases(G);
        if spoilt {
            leases.push((LeaseId(77), 5, vec![]));
        }
        world.leases_as_committed(0, G, &Answer::Leases { leases, applied })
    });
    by_hand("hash-kv", |world, spoilt| {
        calm(world)?;
        let (revision, _, _) = world.live(0).numbers(G);
        let (hash, compacted) = world.live(0).hash_kv(G);
        world.judges.hash_kvs.insert((G, revision, compacted), (hash ^ u32::from(spoilt), 1));
        world.compare_hash_kv(0, G)
    });
    for kind in [ConfChangeKind::Remove, ConfChangeKind::AddVoter] {
        collected("membership-backwards", |spoilt| {
            let mut world = small_with(|plan| plan.groups = 2);
            let (group, stays, gone) = (GroupId(2), world.slots[0].node, world.slots[1].node);
            let mut root = (*world.chaos.roster.root).clone();
            root.members.remove(&gone);
            root.removed.insert(gone);
            world.chaos.roster.root = root.into();
            let leaves =
                ConfChange { changes: vec![(ConfChangeKind::Remove, gone)], ..Default::default() };
            let at = LogIndex(1_000_000);
            world.judges.safety.confs.on_verdict(stays, group, at, Some(&leaves))?;
            let id = if spoilt == (kind == ConfChangeKind::Remove) { stays } else { gone };
            world.on_conf_change(
                group,
                at.next(),
                &ConfChange { changes: vec![(kind, id)], ..leaves },
            )
        });
    }
    by_hand("membership-equality", |world, spoilt| {
        let (index, root) = (world.chaos.roster.index, world.live(0).root());
        let mut other = (*root).clone();
        if spoilt {
            other.members.pop_first();
        }
        world.on_root(0, index, &root)?;
        world.on_root(1, index, &other.into())
    });
}

fn strangers() {
    by_hand("wiped-accepted", |world, spoilt| {
        let m = follower(world);
        world.go_on(Act::Crash { member: m, down_us: 100 * MS })?;
        world.slots[m].wiped = spoilt;
        later(world, 2 * SECOND)
    });
    by_hand("wiped-heard", |world, spoilt| {
        let (from, to) = (follower(world), leader(world));
        let message = heartbeat(world, from, to);
        world.slots[from].wiped = spoilt;
        world.send(from, world.slots[to].node, message)?;
        world.slots[from].wiped = false;
        later(world, SECOND)
    });
    by_hand("wiped-applies", |world, spoilt| {
        world.slots[0].wiped = spoilt;
        let entries: Vec<Entry> = Vec::new();
        let job = StateJob::Apply(ApplyJob { group: G, entries });
        world.perform(0, vec![Effect::State(job)])
    });
    seen("removed-accepted", |world| restart(world, 0));
    seen("handshake-refused", |world| restart(world, 0));
    let foreign = |world: &mut World| {
        let member = follower(world);
        world.go_on(Act::ForeignPeer { member, for_us: 300 * MS })?;
        later(world, SECOND)
    };
    seen("foreign-heard", foreign);
    seen("foreign-lab", foreign);
    seen("liar-heard", |world| world.go_on(Act::OldId { member: 0 }));
}

fn directories() {
    let other_cluster = |world: &mut World| world.go_on(Act::OtherClusterDir { member: 0 });
    seen("cluster-id-untold", other_cluster);
    seen("other-cluster-dir", other_cluster);
    seen("refused-dir-changed", other_cluster);
    by_hand("other-member-dir", |world, spoilt| {
        if spoilt {
            // Make the other member's directory a copy of this member's own.
            world.slots[1].disk = world.slots[0].disk.fork();
        }
        world.go_on(Act::OtherMemberDir { member: 0, of: 1 })
    });
    by_hand("older-store", |world, spoilt| {
        world.go_on(Act::OlderStore { member: 0 })?;
        later(world, 500 * MS)?;
        if spoilt {
            // Zero the older copy, so that it is not a valid store.
            let older = &world.chaos.older[&0];
            let len = older.contents(STORE).expect("it had one").len();
            older.overwrite(STORE, 0, &vec![0; len]);
        }
        world.go_on(Act::OlderStore { member: 0 })
    });
}

fn restores() {
    let restored = |world: &mut World| {
        // The draw selects the source: a data directory, a store file or a live copy.
        (0..6).try_for_each(|draw| world.go_on(Act::Restored { survivor: 0, draw }))
    };
    by_hand("restore", |world, spoilt| {
        if spoilt {
            empty_store(world, 0);
        }
        restored(world)
    });
    seen("restored-content", restored);
    seen("older-copy", restored);
    seen("differs-unnoticed", restored);
    by_hand("stand-alone", |world, spoilt| {
        world.power_off(0);
        if spoilt {
            empty_store(world, 0);
        }
        world.force(0, None)
    });
    seen("not-alone", |world| {
        Rc::make_mut(&mut world.plan).faults.insert(Fault::StandAlone, true);
        world.go_on_alone()
    });
    seen("restore-no-service", restored);
}

fn room() {
    seen("over-quota", |world| {
        Rc::make_mut(&mut world.plan).quota_bytes = 64 << 20;
        world.keeps_to_quota(0)
    });
    by_hand("defragments-twice", |world, spoilt| {
        if spoilt {
            world.live(0).member.state.applier.defragment();
        }
        world.perform(0, vec![Effect::State(StateJob::Defragment)])
    });
    by_hand("told-too-early", |world, spoilt| {
        let index = LogIndex(if spoilt { u64::MAX } else { 1 });
        let answer = Ok(node::Answer::Root { reply: RootReply::Done, index });
        world.perform(0, vec![Effect::Answer { token: Token(u64::MAX >> 1), answer }])
    });
    for rule in ["restless", "calm-election"] {
        seen(rule, |world| {
            for slot in world.slots.iter_mut().filter_map(|slot| slot.live.as_mut()) {
                slot.member.state.bounds.idle_ms = 100;
            }
            world.calls.are_over = true;
            world.settle()?;
            world.rests()
        });
    }
    for rule in ["copy-dropped", "misplaced"] {
        seen(rule, |world| {
            Rc::make_mut(&mut world.plan).faults.insert(Fault::GroupMove, true);
            world.place_first();
            calm(world)?;
            world.moves_end()
        });
    }
    let never = [("sleepless", (u32::MAX, 1)), ("overslept", (1, 0))];
    for (rule, never) in never {
        collected(rule, |spoilt| {
            let world = &mut small_with(|plan| {
                plan.groups = 2;
                plan.watch.watchers = 0;
                (plan.rest_ticks, plan.woken_per_tick) = if spoilt { never } else { (1, 1) };
            });
            calm(world)?;
            world.rests()?;
            world.resting_leader_dies()
        });
    }
    by_hand("alarm-stays", |world, spoilt| {
        let member = world.slots[0].node;
        let (action, kind) = (AlarmAction::Activate, Some(AlarmKind::NoSpace));
        let alarm = Command::Alarm(AlarmRequest { action, member, kind });
        world.start_call(0, G, Call::Write(alarm));
        later(world, SECOND)?;
        // A member that gets no ticks never checks whether it can clear the alarm.
        let until_us = if spoilt { u64::MAX } else { 0 };
        world.slots.iter_mut().for_each(|slot| slot.starved_until_us = until_us);
        world.alarms_end(G, SECOND)
    });
    by_hand("room-refused", |world, spoilt| {
        for m in 0..if spoilt { 2 } else { 0 } {
            world.slots[m].paused_until_us = u64::MAX;
        }
        world.lets_in(G, 3 * SECOND)
    });
}

fn service() {
    let still = |world: &mut World, members: std::ops::Range<usize>| {
        for m in members {
            world.slots[m].paused_until_us = u64::MAX;
        }
    };
    by_hand("no-service", |world, spoilt| {
        still(world, 0..if spoilt { 2 } else { 0 });
        world.takes_writes(world.bound_us())
    });
    seen("suspended-served", |world| later(world, SECOND));
    by_hand("not-converged", |world, spoilt| {
        still(world, 0..usize::from(spoilt));
        calm(world)
    });
    by_hand("lease-late", |world, spoilt| {
        let grant = Command::LeaseGrant { id: LeaseId(5), ttl_seconds: 2 };
        world.start_call(0, G, Call::Write(grant));
        later(world, SECOND)?;
        world.calls.are_over = true;
        // A member that gets no ticks never expires a lease.
        let until_us = if spoilt { u64::MAX } else { 0 };
        world.slots.iter_mut().for_each(|slot| slot.starved_until_us = until_us);
        world.wait_for_leases_to_run_out()
    });
    seen("watch-feed", |world| later(world, SECOND));
    seen("watch-stalled", |world| {
        later(world, SECOND)?;
        world.calls.are_over = true;
        world.watchers_catch_up(3 * SECOND)
    });
}
