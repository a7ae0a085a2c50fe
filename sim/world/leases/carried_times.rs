//! Checks that a transfer of the leadership gives a lease no more time than it had. A fault may lose the
//! message with the times, so the check makes a transfer of its own on the healed cluster. `lease-timer`
//! and `lease-early` check that no transfer leaves a lease too little.

use crate::checkers::invariants::is_corrupted;
use crate::plan::{MS, pick};
use crate::world::World;
use crate::world::methods::*;
use quorate::kv::Action;
use quorate::kv::types::{Command, GroupId, LeaseId, Term};
use quorate_dst::ensure;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::core::action::Token;
use quorate_engine::types::version::ClusterVersion;

/// One seed in this many makes the transfer.
const TRANSFER_ONE_IN: u64 = 3;
/// No client uses this lease, and it outlasts the check.
const LEASE: LeaseId = LeaseId(i64::MAX - 1);
const TTL_SECONDS: i64 = 3_600;

/// The timer of `LEASE` on a group's leader.
#[derive(Clone, Copy, Debug)]
struct Timer {
    member: usize,
    term: Term,
    left_ms: u64,
}

#[easy_ext::ext(CarriedTimesExt)]
pub(crate) impl World {
    fn sample_carried_times(&mut self) -> Checked {
        let rng = &mut self.plan.stream("carried-times");
        // With auth enabled, the client may not be allowed to grant a lease.
        if !rng.chance(1, TRANSFER_ONE_IN) || self.app.plan.auth.on {
            return Ok(());
        }
        let group = pick(rng, &self.groups());
        self.check_times_are_carried(group)
    }

    fn check_times_are_carried(&mut self, group: GroupId) -> Checked {
        self.write_and_wait(group, Command::LeaseGrant { id: LEASE, ttl_seconds: TTL_SECONDS })?;
        self.run_until(self.now_us + 3 * self.plan.election_us())?;

        if let Some((before, after)) = transfer(self, group)? {
            ensure!(
                after.left_ms <= before.left_ms && !is_corrupted("lease-carried"),
                "lease-carried",
                "group {group}: the timer of lease {LEASE} was {before:?} before a transfer, and is \
                 {after:?} an election timeout after it"
            );
        }
        self.write_and_wait(group, Command::LeaseRevoke { ids: vec![LEASE], leader: None })
    }
}

/// Transfers the group, and returns the timers before and after that. Returns `None` if the transfer cannot
/// begin or may have timed out, or if anything else has happened to the leadership.
fn transfer(world: &mut World, group: GroupId) -> Result<Option<(Timer, Timer)>, Violation> {
    let Some(before) = timer(world, group) else { return Ok(None) };
    let core = &world.live(before.member).member.core;
    let (timeout_us, version) = (core.config().election_ms() * MS, core.root().version);

    let voters = &world.checkers.safety.confs.newest(group).voters;
    let is_successor = |m: &usize| *m != before.member && voters.contains(&world.slots[*m].node);
    let target = world.current_members().into_iter().find(is_successor);
    let Some(target) = target.filter(|_| version >= ClusterVersion::V6) else { return Ok(None) };

    let (to, restarts) = (world.slots[target].node, world.report.restarts);
    world.deliver(before.member, Action::Transfer { group, token: Token(0), to });
    let is_deposed = |world: &World| {
        let live = world.slots[before.member].live.as_ref();
        live.and_then(|live| live.raft_state(group)).is_some_and(|it| it.term > before.term)
    };
    if !world.run_to(world.now_us + timeout_us / 2, is_deposed)? {
        return Ok(None);
    }

    world.run_until(world.now_us + world.plan.election_us())?;
    let is_undisturbed = |after: &Timer| {
        (after.member, after.term.0) == (target, before.term.0 + 1)
            && world.report.restarts == restarts
    };
    Ok(timer(world, group).filter(is_undisturbed).map(|after| (before, after)))
}

fn timer(world: &World, group: GroupId) -> Option<Timer> {
    let member = world.leader_of(group)?;
    let slot = &world.slots[member];
    let entry = slot.live.as_ref()?.member.core.group(group)?;

    let deadline_ms = entry.extension.lessor().deadline_ms(LEASE)?;
    let left_ms = deadline_ms.saturating_sub(slot.now_ms(world.now_us));
    Some(Timer { member, term: entry.soft().term, left_ms })
}
