//! Tests the checkers of etcd's invariants that need a whole world.

use crate::checkers::call::{Answer, Call};
use crate::plan::{MS, OpKind, Plan, SECOND};
use crate::world::methods::*;
use crate::world::{Etcd, World};
use quorate::kv::types::command::{AlarmAction, AlarmKind, AlarmRequest};
use quorate::kv::types::{Command, GroupId, LeaseId};
use quorate_dst::faults::Act;
use quorate_dst::job::Job;
use quorate_dst::world::self_test::{
    SelfTested, empty_store, later, wait_until_converged, with_corrupted_observation,
    with_corrupted_world,
};
use std::rc::Rc;

const G: GroupId = GroupId::ROOT;

impl SelfTested for Etcd {
    fn small(seed: u64, change: impl FnOnce(&mut quorate_dst::plan::Plan)) -> World {
        let mut plan = Plan::new(seed);
        change(&mut plan);
        plan.ops.extend([(OpKind::Alarm, 0), (OpKind::LeaseRevoke, 0)]);
        // The tests with several groups need them idle.
        plan.watch.watchers = if plan.groups == 1 { 2 } else { 0 };
        (plan.watch.past, plan.watch.slow_us) = (true, 2 * MS);
        (plan.watch.think_us, plan.watch.breaks, plan.watch.nonsense) = (100 * MS, false, false);
        super::new(plan, &Job::default())
    }

    fn more_self_tests() {
        let restored = |world: &mut World| {
            // Try several values of `draw`, which selects what is restored: a data directory, a store
            // file, or a store file copied while the member was writing.
            (0..6).try_for_each(|draw| world.continue_act(Act::Restored { survivor: 0, draw }))
        };
        with_corrupted_observation::<Etcd>("salvage", |world| {
            let intact = world.slots[0].disk.fork();
            world.check_salvage(0, &intact)
        });
        with_corrupted_observation::<Etcd>("command-memory", |world| later(world, 500 * MS));
        with_corrupted_observation::<Etcd>("compression", |world| world.check_compression(0, G));
        with_corrupted_observation::<Etcd>("uncompressed-size", |world| {
            world.check_saved_bytes(0, G)
        });
        with_corrupted_observation::<Etcd>("replica-content", |world| {
            wait_until_converged(world)?;
            world.compare_with_model()
        });
        with_corrupted_world::<Etcd>("replica-leases", |world, corrupt| {
            wait_until_converged(world)?;
            let applied = world.checkers.safety.committed_index(G);
            let mut leases = world.live(0).leases(G);
            if corrupt {
                leases.push((LeaseId(77), 5, vec![]));
            }
            world.check_lease_list(0, G, &Answer::Leases { leases, applied })
        });
        with_corrupted_world::<Etcd>("hash-kv", |world, corrupt| {
            wait_until_converged(world)?;
            let (revision, _, _) = world.live(0).revisions_and_alarms(G);
            let (hash, compacted) = world.live(0).hash_kv(G);
            world.app.hash_kvs.insert((G, revision, compacted), (hash ^ u32::from(corrupt), 1));
            world.compare_hash_kv(0, G)
        });
        with_corrupted_world::<Etcd>("restore", |world, corrupt| {
            if corrupt {
                empty_store(world, 0);
            }
            restored(world)
        });
        with_corrupted_observation::<Etcd>("restored-content", restored);
        with_corrupted_observation::<Etcd>("differs-unnoticed", restored);
        with_corrupted_observation::<Etcd>("restore-no-service", restored);
        with_corrupted_observation::<Etcd>("over-quota", |world| {
            Rc::make_mut(&mut world.app.plan).quota_bytes = 64 << 20;
            world.check_quota(0)
        });
        with_corrupted_world::<Etcd>("alarm-stays", |world, corrupt| {
            let member = world.slots[0].node;
            let (action, kind) = (AlarmAction::Activate, Some(AlarmKind::NoSpace));
            let alarm = Command::Alarm(AlarmRequest { action, member, kind });
            world.start_call(0, G, Call::Write(alarm));
            later(world, SECOND)?;
            // With `corrupt`, the members get no ticks. They then never check whether they can clear
            // the alarm, so the alarm stays.
            let until_us = if corrupt { u64::MAX } else { 0 };
            world.slots.iter_mut().for_each(|slot| slot.starved_until_us = until_us);
            world.check_alarms_clear(G)
        });
        with_corrupted_world::<Etcd>("room-refused", |world, corrupt| {
            for m in 0..if corrupt { 2 } else { 0 } {
                world.slots[m].paused_until_us = u64::MAX;
            }
            world.check_accepts_put(G)
        });
        with_corrupted_world::<Etcd>("lease-late", |world, corrupt| {
            let grant = Command::LeaseGrant { id: LeaseId(5), ttl_seconds: 2 };
            world.start_call(0, G, Call::Write(grant));
            later(world, SECOND)?;
            world.calls.are_stopped = true;
            // A member that gets no ticks never expires a lease.
            let until_us = if corrupt { u64::MAX } else { 0 };
            world.slots.iter_mut().for_each(|slot| slot.starved_until_us = until_us);
            world.wait_for_lease_expiry()
        });
        with_corrupted_observation::<Etcd>("lease-carried", |world| {
            wait_until_converged(world)?;
            world.check_times_are_carried(G)
        });
        with_corrupted_observation::<Etcd>("watch-feed", |world| later(world, SECOND));
        with_corrupted_observation::<Etcd>("watch-stalled", |world| {
            later(world, SECOND)?;
            world.calls.are_stopped = true;
            world.watchers_catch_up()
        });
    }
}
