//! Carries out the fault actions (`Act`) that the nemesis chooses, and tracks which requests the
//! cluster must still serve meanwhile.
//!
//! Each file implements one kind of fault, and begins by saying what the fault does and which
//! invariants must hold during it.

mod aimed_damage;
mod connections;
mod crashes;
mod disk;
mod disk_corruption;
mod force_new_cluster;
mod foreign_cluster;
mod idle_damage;
mod known_limits;
mod lasting;
mod lost_files;
mod membership;
mod membership_failures;
mod older_copy;
mod other_programs;
mod partitions;
mod pauses;
mod placement;
mod quorum_loss;
mod races;
mod roster;
mod scattered_damage;
mod unknown_tree;
mod upgrade;
mod wiped_disks;
mod wrong_data_dirs;

pub use foreign_cluster::Foreign;
pub use roster::Roster;

use super::{Event, HeldDuplicate, World};
use crate::faults::{Act, Fault};
use crate::kit::progress::{Progress, Transfers};
use crate::kit::raft::Checked;
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::timed::LastingFaults;
use crate::world::Application;
use crate::world::client::CallId;
use quorate_engine::io::MemDisk;
use quorate_engine::types::GroupId;
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// A period in which the simulator checks how the cluster behaves with certain members down or just
/// restarted. Each variant says whether calls must be served. The nemesis injects no other faults
/// meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// As many members are down as the cluster can tolerate. Service must resume and continue.
    Edge,
    /// The quorum is lost. No call that needs one may be answered.
    Loss,
    /// The members are back after a quorum loss. Service must resume.
    Resume,
}

/// The state of fault injection.
pub struct Chaos<A: Application> {
    /// Whether any disk has been full.
    pub has_filled_disk: bool,
    /// When a rolling restart stops its last member, which may be after the other faults have ended.
    pub last_stop_us: u64,
    pub nemesis: Nemesis,
    pub lasting: LastingFaults,
    pub roster: Roster,
    pub(super) upgrades: upgrade::Upgrades,
    /// Random generator for the details of the latest fault action and its consequences.
    pub details: Prng,
    pub is_on: bool,
    /// The time at which fault injection ends early, as it does after a requested crash point.
    /// `u64::MAX` if it runs for as long as planned.
    pub ends_us: u64,
    /// Members of other clusters, by the index of the member whose address they have taken.
    pub foreign: BTreeMap<usize, Foreign<A>>,
    /// The most recently saved copy of each member's disk. The `older-store` fault takes an
    /// outdated store file from it.
    pub older: BTreeMap<usize, MemDisk>,
    /// The injected damage that the simulator will undo itself, because the members are not
    /// expected to repair it. Each item is (member, how to undo the damage).
    undos: Vec<(usize, scattered_damage::Undo)>,
    /// The group and target member of the latest leadership transfer request.
    pub transfer: Option<(GroupId, usize)>,
    /// Duplicated messages, by receiver. They are held back until that receiver becomes leader.
    pub kept: BTreeMap<usize, Vec<HeldDuplicate>>,
    /// Time by which the fault phase still has to be extended. Time during which all members are
    /// paused (`freeze-all`) does not count toward that phase.
    pub frozen_us: u64,
    /// Total time for which all members were paused (`freeze-all`) during the run.
    pub frozen_in_all_us: u64,
    /// End of the current pause of all members (`freeze-all`). New faults and restarts wait until
    /// then.
    pub frozen_until_us: u64,
}

impl<A: Application> Chaos<A> {
    pub fn new(plan: &Plan) -> Self {
        Chaos {
            has_filled_disk: false,
            last_stop_us: 0,
            nemesis: Nemesis::new(plan, Fault::is_act),
            lasting: LastingFaults::of(plan),
            roster: Roster::new(plan),
            upgrades: upgrade::Upgrades::new(plan),
            details: plan.stream("crashes"),
            is_on: false,
            ends_us: u64::MAX,
            foreign: BTreeMap::new(),
            older: BTreeMap::new(),
            undos: Vec::new(),
            transfer: None,
            kept: BTreeMap::new(),
            frozen_us: 0,
            frozen_in_all_us: 0,
            frozen_until_us: 0,
        }
    }
}

/// The current liveness requirement, and the calls that count toward it.
#[derive(Default)]
pub struct LivenessCheck {
    pub phase: Option<Phase>,
    /// The groups without a quorum in `Phase::Loss`, unless that is all of them.
    pub only_lost_in: Option<BTreeSet<GroupId>>,
    /// Calls that reached a member that knew their keyspace to be suspended.
    pub closed: BTreeSet<CallId>,
    pub began_us: u64,
    /// The earliest end of the phase.
    pub ends_us: u64,
    /// Number of answered calls per group. Only calls that began after this liveness check started
    /// (`began_us`) count.
    pub acks: BTreeMap<GroupId, u64>,
    /// The groups that have accepted a write since `began_us`.
    pub wrote: BTreeSet<GroupId>,
    /// The writes that the liveness check sends to test each group.
    /// The two flags say whether the write has committed, and whether
    /// it was answered. A write counts as accepted once both are true, even if the answer was a
    /// timeout.
    pub probes: BTreeMap<(GroupId, CallId), (bool, bool)>,
    pub groups: Vec<GroupId>,
    /// The groups that must answer at least one call during this liveness check. A group is added
    /// when a client sends it a call during `World::decisive_calls_us`.
    pub asked: BTreeSet<GroupId>,
    /// The groups that must also accept a write during this liveness check, because a client has
    /// sent them a plain write. This is a subset of `asked`.
    pub asked_write: BTreeSet<GroupId>,
    /// The members that stay down until the phase ends.
    down: Vec<usize>,
    /// The phase's wait for service.
    progress: Progress,
    pub transfers: Transfers,
}

impl<A: Application> World<A> {
    pub fn run_nemesis(&mut self) -> Checked {
        if !self.chaos.is_on {
            return Ok(());
        }
        if self.chaos.frozen_until_us > self.now_us {
            self.at(self.chaos.frozen_until_us, Event::Nemesis);
            return Ok(());
        }
        let act = self.next_act();
        if self.service.phase.is_some() {
            return Ok(());
        }
        let Some((word, act)) = act else { return Ok(()) };
        self.decide_act(word, &act);
        self.report.coverage.injected(act.kind(), self.now_us);
        self.note(|| format!("nemesis: {act:?}"));
        self.carry_out(act)
    }

    /// Carries out a step that an earlier fault action scheduled for later.
    pub fn continue_act(&mut self, act: Act) -> Checked {
        // Skip the action while a liveness check (a `Phase`) is in progress, because a new fault
        // would disturb the check. `Silence` and `SpaceBack` always run, because they only end an
        // earlier fault.
        let always = matches!(act, Act::Silence { .. } | Act::SpaceBack { .. });
        if self.chaos.is_on && self.service.phase.is_none() || always {
            return self.carry_out(act);
        }
        Ok(())
    }

    fn carry_out(&mut self, act: Act) -> Checked {
        match act {
            // Skip these faults if the member is still joining or was removed.
            Act::OldId { member }
            | Act::OtherClusterDir { member }
            | Act::OtherMemberDir { member, .. }
            | Act::OlderStore { member }
            | Act::MidStream { member, .. }
            | Act::ForeignPeer { member, .. }
            | Act::Wipe { member }
            | Act::Operate { member, .. }
            | Act::Damage { member, .. }
                if !self.is_full_member(member) => {}
            Act::OtherMemberDir { of, .. } if !self.is_full_member(of) => {}
            // Skip the restore test if members or groups have changed, because its checks assume
            // the initial ones.
            Act::Restored { .. } if !self.has_initial_membership() => {}
            Act::Server { .. } => {}
            Act::Heal => self.net.heal(),
            Act::Partition { .. }
            | Act::OneWay { .. }
            | Act::IsolateLeader
            | Act::Minority { .. }
            | Act::Bridge { .. }
            | Act::Ring => self.partition(&act),
            Act::SlowLink { from, to } => self.slow_link(from, to),
            Act::GroupPartition { draw, side } => self.partition_group(draw, side),
            Act::Flap { member, other, period_us, turns } => {
                self.flap(member, other, period_us, turns);
            }
            Act::Swizzle { draw } => self.swizzle(draw),
            Act::Clog { member, for_us } => self.clog(member, for_us),
            Act::Reset { a, b } => self.reset(a, b),
            Act::OneSideClosed { from, to } => self.close_one_side(from, to),
            Act::HalfOpen { member, down_us } => self.half_open(member, down_us),
            Act::DeafPeer { member, for_us } => self.deafen(member, for_us),
            Act::Silence { member } => self.silence(member),
            Act::LongPause { member, for_us } => self.pause(member, for_us, Fault::LongPause),
            Act::FreezeAll { for_us } => self.freeze_all(for_us),
            Act::StarveTicks { member, for_us } => self.starve_ticks(member, for_us),
            Act::IoError { member, draw, down_us } => self.io_error(member, draw, down_us),
            Act::NoSpace { member, slack, for_us } => self.fill_disk(member, slack, for_us),
            Act::SpaceBack { member } => self.empty_disk(member),
            Act::PrepareDamage { member, fault, draw, wait_us } => {
                self.schedule_damage(member, fault, draw, wait_us);
            }
            Act::Damage { fault: Fault::ScatteredDamage, draw, .. } => {
                return self.scatter_damage(draw);
            }
            Act::Damage { member, fault: Fault::AimedDamage, draw } => {
                self.aim_damage(member, draw)
            }
            Act::Damage { fault: Fault::UnreplicatedDamage, draw, .. } => {
                self.damage_unreplicated_entry(draw)
            }
            Act::Damage { member, fault: Fault::LostFiles, draw } => {
                return self.lose_files(member, draw);
            }
            Act::Damage { member, fault, draw } => self.damage(member, fault, draw),
            Act::LeaderStall { for_us } => self.leader_stall(for_us),
            Act::Crash { member, down_us } => {
                self.crash(member, down_us, crate::faults::Fault::Crash);
            }
            Act::CrashInWrite { member, after_ops, down_us } => {
                self.crash_in_write(member, after_ops, down_us);
            }
            Act::CrashBetween { member, after, down_us } => {
                self.crash_between(member, after, down_us);
            }
            Act::CrashRare { member, draw, down_us } => self.crash_rare(member, draw, down_us),
            Act::Pause { member, for_us } => self.pause(member, for_us, Fault::Pause),
            Act::Transfer { to } => self.transfer_to(to),
            Act::Defragment { member } => self.defragment(member),
            Act::SlowDisk { member, for_us } => self.slow_disk(member, for_us),
            Act::DiskError { member, down_us } => self.disk_error(member, down_us),
            Act::QuorumEdge { down_us } => self.quorum_edge(down_us),
            Act::QuorumLoss { down_us } => self.quorum_loss(down_us),
            Act::Members { fault, draw } => return self.change_members(fault, draw),
            Act::Wipe { member } => return self.wipe(member),
            Act::ForeignPeer { member, for_us } => return self.foreign_peer(member, for_us),
            Act::MidStream { member, for_us } => {
                return self.switch_in_mid_stream(member, for_us);
            }
            Act::OldId { member } => return self.check_wrong_identities(member),
            Act::OtherClusterDir { member } => return self.other_clusters_directory(member),
            Act::OtherMemberDir { member, of } => return self.other_members_directory(member, of),
            Act::OlderStore { member } => return self.older_store(member),
            Act::Burst { member, draw, calls } => self.burst(member, draw, calls),
            Act::Cancel { member } => return self.cancel_calls(member),
            Act::HoldMessage { from, to, draw } => self.hold_message(from, to, draw),
            Act::HoldWorker { member, draw } => self.hold_worker(member, draw),
            Act::Restored { .. } | Act::Operate { .. } => return A::inject(self, act),
            Act::PowerLoss { down_us } => {
                self.up().into_iter().for_each(|m| self.crash(m, down_us, Fault::PowerLoss))
            }
            Act::Act { fault, member, for_us } => {
                let (times, draw) =
                    ((self.plan.tick_us, self.plan.election_us()), self.chaos.details.next_u64());
                let act = Nemesis::act(
                    times,
                    self.slots.len(),
                    fault,
                    for_us,
                    [member as u64, draw, draw],
                );
                self.after(for_us, Event::Act { act: Act::Heal });
                return act.map_or(Ok(()), |act| self.carry_out(act));
            }
            Act::Waves { first, down_us } => self.quorum_waves(first, down_us),
            Act::JointLoss { draw, tries, down_us } => {
                self.quorum_loss_in_joint(draw, tries, down_us)
            }
            Act::ReplaceLost { draw, tries } => self.replace_lost(draw, tries),
            Act::Wave { member, down_us } => self.wave(member, down_us),
        }
        Ok(())
    }

    /// Returns the member that claims to lead the group in the highest term.
    pub fn leader_of(&self, group: GroupId) -> Option<usize> {
        let leads = |m: &usize| {
            let live = self.slots[*m].live.as_ref()?;
            let raft_state = live.raft_state(group)?;
            (raft_state.is_leader && !self.slots[*m].wiped).then_some((raft_state.term, *m))
        };
        (0..self.slots.len()).filter_map(|m| leads(&m)).max().map(|(_, m)| m)
    }
}
