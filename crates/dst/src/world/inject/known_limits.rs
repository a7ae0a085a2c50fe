//! The failures that docs/concepts/failures.md lists as known limits, and the nearest ones that lose nothing.
//!
//! They would break the invariants of the main cluster, so each runs in a separate one. That cluster
//! makes two writes. After the failure it must wait, refuse, keep or lose the second write exactly as
//! documented.

mod unreplicated;

use crate::checkers::invariants::is_corrupted;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::raft::{Checked, Violation};
use crate::plan::{MS, Plan, pick};
use crate::world::cluster::{Cluster, erase_second_copy};
use crate::world::live_member::WAL_DIR;
use crate::world::slot::initial_member_id;
use crate::world::{Application, Slot, World};
use quorate_engine::StateMachine;
use quorate_engine::boot::BootConfig;
use quorate_engine::boot::damage::discard_damaged_entries;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::core::SCAN_MS;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::repair::RepairEvent;
use quorate_engine::types::placement::PlaceCommand;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{ClusterCommand, GroupId, Incarnation};
use quorate_storage::io::SECTOR_BYTES;
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

const ROOT: GroupId = GroupId::ROOT;
/// The values of the two writes. They set a member's zone, which works with any state machine.
const FIRST: &str = "first";
const LAST: &str = "a-value-that-is-long-enough-to-surround-one-flipped-bit";
/// Number of election timeouts after which a cluster that should serve has failed to.
const ELECTIONS_MAX: usize = 40;
/// The interval at which a member logs that it is waiting.
const REMINDER_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    /// The last write looks torn on every voter. A sole voter has a second copy of it.
    TornEverywhere,
    /// Both of a sole voter's copies look torn, as they can after a power failure during the write.
    BothCopiesTorn,
    /// It looks torn on every voter, and at first one member has no space to discard the write.
    TornOnFullDisk,
    /// It looks torn on every voter, but is large, and so was marked as complete after its sync.
    LargeTorn,
    /// A bit of a large last write is flipped on every voter, and the mark is lost.
    LargeFlipped,
    /// A bit of the last write is flipped on every voter, which no power failure explains. A sole
    /// voter loses its second copy too.
    FlippedEverywhere,
    /// The same in the WAL format of cluster version 1.
    FlippedAtVersion1,
    /// The last write looks torn on a quorum, and the member with a good copy starts late.
    GoodCopyReturns,
    /// The same, but that member is lost.
    GoodCopyLost,
    /// Both of the only voter's copies look torn, and its learner starts late.
    LearnerReturns,
    /// The same, but the learner is lost.
    LearnerLost,
    /// The same, but the voter's second copy is intact.
    LearnerNotNeeded,
    /// A write that only one member has is damaged, and that member leads when it finds out.
    UnreplicatedOnLeader,
    /// Such a write reaches the follower just after that has answered that it has no copy.
    CopyArrivesLate,
    /// All members stop, and one starts on an old copy of its data directory.
    OldCopyAfterFullStop,
    /// A member on an old copy reaches only a peer that has been down since the copy was made.
    OldCopyMeetsStalePeer,
    /// A wiped member reaches only an initial member that has never run.
    WipedMeetsNewPeer,
}

/// Each case, with the number of members.
const CASES: [(Case, usize); 23] = [
    (Case::TornEverywhere, 1),
    (Case::TornEverywhere, 2),
    (Case::TornEverywhere, 3),
    (Case::BothCopiesTorn, 1),
    (Case::FlippedEverywhere, 1),
    (Case::FlippedEverywhere, 3),
    (Case::FlippedAtVersion1, 1),
    (Case::FlippedAtVersion1, 3),
    (Case::GoodCopyReturns, 2),
    (Case::GoodCopyReturns, 3),
    (Case::GoodCopyLost, 3),
    (Case::TornOnFullDisk, 2),
    (Case::LargeTorn, 2),
    (Case::LargeFlipped, 1),
    (Case::LargeFlipped, 3),
    (Case::LearnerReturns, 2),
    (Case::LearnerLost, 2),
    (Case::LearnerNotNeeded, 2),
    (Case::UnreplicatedOnLeader, 2),
    (Case::CopyArrivesLate, 2),
    (Case::OldCopyAfterFullStop, 3),
    (Case::OldCopyMeetsStalePeer, 3),
    (Case::WipedMeetsNewPeer, 3),
];

impl<A: Application> World<A> {
    pub fn reach_known_limit(&mut self) -> Checked {
        self.report.faults.fired(Fault::KnownLimit);
        let mut rng = self.plan.stream("known-limit-case");
        for _ in 0..2 {
            Trial::run(self, pick(&mut rng, &CASES))?;
        }
        self.report.faults.mattered(Fault::KnownLimit);
        Ok(())
    }

    pub fn reach_all_known_limits(&mut self) -> Checked {
        CASES.into_iter().try_for_each(|case| Trial::run(self, case))
    }
}

fn set_zone(zone: Option<&str>) -> ClusterCommand {
    let (member, zone) = (initial_member_id(0), zone.map(str::to_owned));
    ClusterCommand::Place(PlaceCommand::Mark { member, zone, is_drained: None, is_full: None })
}

/// Damages the entry whose data is at `data` in the WAL segment `path`.
fn damage(case: Case, disk: &MemDisk, path: &Path, data: Range<u64>) {
    use Case::{BothCopiesTorn, FlippedEverywhere, LearnerLost, LearnerReturns};
    if matches!(case, BothCopiesTorn | FlippedEverywhere | LearnerReturns | LearnerLost) {
        erase_second_copy(disk, path, &data);
    }

    let sector = SECTOR_BYTES as u64;
    if !matches!(case, Case::FlippedEverywhere | Case::FlippedAtVersion1 | Case::LargeFlipped) {
        let torn_bytes = (data.start + 16).next_multiple_of(sector) - data.start;
        return disk.overwrite(path, data.start, &vec![0; torn_bytes as usize]);
    }
    let bytes = disk.contents(path).expect("the segment exists");
    let value = data.into_iter().find(|at| bytes[*at as usize..].starts_with(LAST.as_bytes()));
    // Only intact bytes on both sides, in the same sector, rule out a torn write.
    let mut at = value.expect("the entry holds its value") + 8;
    while !(8..sector - 8).contains(&(at % sector)) {
        at += 1;
    }
    disk.flip_bit(path, at * 8);
}

struct Trial<M: StateMachine> {
    case: Case,
    cluster: Cluster<M>,
    events: Rc<RefCell<Vec<RepairEvent>>>,
}

impl<M: StateMachine> Trial<M> {
    fn run<A: Application<Machine = M>>(
        world: &World<A>,
        (case, members): (Case, usize),
    ) -> Checked {
        let plan = Plan {
            members,
            groups: 1,
            quota_bytes: 0,
            faults: BTreeMap::new(),
            ..Plan::clone(&world.plan)
        };
        let version = match case {
            Case::FlippedAtVersion1 => ClusterVersion::V1,
            _ => ClusterVersion::LATEST,
        };
        let slots = (0..members).map(|m| {
            let Slot::<A> { mut setup, incarnation, disk, .. } = Slot::of_initial_member(&plan, m);
            setup.binary.supported = version;
            (setup, incarnation, disk)
        });
        let cluster = Cluster::beside(
            &plan,
            world.app.extension(),
            slots,
            move |config: &mut BootConfig<M>| {
                let core = &mut config.core;
                (core.waiting_bytes_max, core.bounds.uncommitted_bytes_max) = (1 << 20, 1 << 20);
                if case == Case::UnreplicatedOnLeader {
                    core.bounds.log_cache_bytes_max = 1;
                }
            },
        )?;
        let mut trial = Trial::<M> { case, cluster, events: Rc::default() };
        let events = trial.events.clone();
        trial.cluster.world.app.filter = Box::new(move |_, effect| {
            if let Effect::Report(Event::Repair(event)) = &effect
                && event.group().is_some()
            {
                events.borrow_mut().push(event.clone());
            }
            Some(effect)
        });
        if case == Case::WipedMeetsNewPeer {
            return trial.wipe();
        }
        trial.write(Some(FIRST))?;
        for _ in 0..ELECTIONS_MAX {
            let is_ready = (0..members).all(|m| trial.cluster.live(m).root().version == version);
            trial.pass(plan.election_us() + SCAN_MS * MS)?;
            if is_ready {
                break;
            }
        }
        match case {
            Case::OldCopyAfterFullStop | Case::OldCopyMeetsStalePeer => trial.revert(),
            Case::UnreplicatedOnLeader | Case::CopyArrivesLate => trial.damage_unreplicated_write(),
            Case::LearnerReturns | Case::LearnerLost | Case::LearnerNotNeeded => {
                trial.damage_only_voter()
            }
            _ => trial.damage_last_write(),
        }
    }

    fn expect(&self, holds: bool, what: &str) -> Checked {
        let world = &self.cluster.world;
        let states = world.slots.iter().map(|slot| slot.live.as_ref()?.raft_state(ROOT));
        ensure!(
            holds && !is_corrupted("known-limit"),
            "known-limit",
            "{:?} in a separate cluster: {what}\n  members: {:?}\n  stopped: {:?}\n  reported: {:?}",
            self.case,
            Vec::from_iter(states),
            world.app.stopped,
            self.events.borrow()
        );
        Ok(())
    }

    fn pass(&mut self, us: u64) -> Checked {
        self.cluster.with(|world| world.up().into_iter().try_for_each(|m| world.dial_all(m)))?;
        self.cluster.pass(us)
    }

    /// Commits a write, waits until the running members have applied it, and returns the leader.
    fn write(&mut self, zone: Option<&str>) -> Result<usize, Violation> {
        for _ in 0..ELECTIONS_MAX {
            self.pass(self.cluster.world.plan.election_us())?;
            let Some(leader) = self.cluster.world.leader_of(ROOT) else { continue };
            let propose = |token| Action::ProposeCluster { token, command: set_zone(zone) };
            if let Ok(Ok(_)) = self.cluster.request(leader, propose) {
                let index = self.cluster.live(leader).applied(ROOT);
                let is_applied = self.cluster.within(ELECTIONS_MAX as u64, |world| {
                    let mut lives = world.slots.iter().filter_map(|slot| slot.live.as_ref());
                    lives.all(|live| live.member.core.applied_index(ROOT) >= Some(index))
                })?;
                return self.expect(is_applied, "all members must catch up").map(|()| leader);
            }
        }
        self.expect(false, "it must accept writes").map(|()| 0)
    }

    /// Checks that all of `members` serve, and have `value`.
    fn expect_value(&mut self, members: Range<usize>, value: &str) -> Checked {
        self.write(None)?;
        members.into_iter().try_for_each(|m| {
            let found = self.cluster.world.slots[m].live.as_ref().map(|live| {
                let site = live.root().catalogue.sites.get(&initial_member_id(0)).cloned();
                site.map(|it| it.zone).unwrap_or_default()
            });
            let what = format!("member {m} must have {value:?}, but has {found:?}");
            self.expect(found.as_deref() == Some(value), &what)
        })
    }

    fn stop_all(&mut self) {
        self.cluster.is_checked = false;
        self.cluster.with(|world| world.up().into_iter().for_each(|m| world.power_off(m)));
    }

    fn start(&mut self, members: Range<usize>) -> Checked {
        members
            .into_iter()
            .try_for_each(|m| self.cluster.restart_on(m, &self.cluster.world.slots[m].disk.clone()))
    }

    /// Neither member has any write, so this is the one case that loses both.
    fn wipe(&mut self) -> Checked {
        self.cluster.world.power_off(0);
        self.write(Some(LAST))?;
        self.stop_all();
        for slot in &mut self.cluster.world.slots[..2] {
            (slot.disk, slot.incarnation) = (MemDisk::new(1), Incarnation(slot.incarnation.0 ^ 2));
        }
        self.start(0..2)?;
        self.expect_value(0..2, "")
    }

    fn revert(&mut self) -> Checked {
        let has_stale_peer = self.case == Case::OldCopyMeetsStalePeer;
        if has_stale_peer {
            self.cluster.world.power_off(0);
        }
        let copy = self.cluster.world.slots[1].disk.fork();
        self.write(Some(LAST))?;
        self.stop_all();
        self.cluster.world.slots[1].disk = copy;
        let (members, value) = if has_stale_peer { (0..2, FIRST) } else { (0..3, LAST) };
        self.start(members.clone())?;
        self.expect_value(members, value)
    }

    /// Takes each disk as it is right after the sync of a write, and damages that write on the first
    /// `damaged` members. The leader could have acknowledged it without writing anything more.
    fn stop_after_last_write(&mut self, damaged: usize) -> Checked {
        let leader = self.write(None)?;
        self.pass(self.cluster.world.plan.election_us())?;
        let index = self.cluster.live(leader).applied(ROOT).next();
        let world = &mut self.cluster.world;
        let (members, end_us) = (world.slots.len(), world.now_us + world.plan.election_us());
        // Otherwise a slow follower could store the commit index in the same batch.
        (0..members).filter(|m| *m != leader).for_each(|m| world.net.cut(m, leader, Fault::OneWay));
        let (case, mut disks) = (self.case, BTreeMap::new());
        let is_large = matches!(case, Case::LargeTorn | Case::LargeFlipped);
        let command =
            set_zone(Some(&LAST.repeat(if is_large { 4096 / LAST.len() + 1 } else { 1 })));
        world.deliver(leader, Action::ProposeCluster { token: Token(0), command });
        let mode = if case == Case::LargeTorn { CrashMode::All } else { CrashMode::None };
        let is_stored = world.run_to(end_us, |world| {
            for (m, slot) in world.slots.iter().enumerate() {
                let log = world.checkers.safety.synced_log(slot.node, ROOT);
                if !disks.contains_key(&m)
                    && log.is_some_and(|log| log.last() >= index)
                    && let Some(live) = &slot.live
                    && let Some((path, data)) = live.member.log.wal.location_of(ROOT, index)
                {
                    let disk = slot.disk.fork_crashed(CrashPlan { mode, torn: false });
                    if m < damaged {
                        damage(case, &disk, &path, data);
                    }
                    disks.insert(m, disk);
                }
            }
            disks.len() == members
        })?;
        self.expect(is_stored, "every member must store the last write")?;
        self.stop_all();
        self.cluster.world.net.heal();
        for (m, disk) in disks {
            let slot = &mut self.cluster.world.slots[m];
            (slot.disk, slot.damaged) = (disk, (m < damaged).then_some(Fault::BitRot));
        }
        Ok(())
    }

    fn damage_last_write(&mut self) -> Checked {
        let members = self.cluster.world.slots.len();
        let has_good_copy = matches!(self.case, Case::GoodCopyReturns | Case::GoodCopyLost);
        let damaged = members - usize::from(has_good_copy);
        self.stop_after_last_write(damaged)?;
        if (self.case, members) == (Case::FlippedEverywhere, 1) {
            let slot = &self.cluster.world.slots[0];
            let booted =
                self.cluster.world.boot_apart(&slot.setup, slot.incarnation, &slot.disk.fork(), 0);
            let error = booted.err().map(|error| error.to_string()).unwrap_or_default();
            let what = format!("the member must refuse to start and name the file, not {error:?}");
            self.expect(error.contains(WAL_DIR), &what)?;
            return self.accept_loss(damaged);
        }
        self.start(0..1)?;
        if (self.case, members) == (Case::TornEverywhere, 1) {
            return self.expect_value(0..1, LAST);
        }
        if (self.case, members) == (Case::LargeFlipped, 1) {
            // A zone that long is refused when it is applied, so only the log shows that it was kept.
            self.expect_value(0..1, FIRST)?;
            return self
                .expect(!self.has_discarded(), "the write must be taken from its second copy");
        }
        if self.case == Case::TornOnFullDisk {
            self.cluster.with(|world| world.block_overwrites(0))?;
        }
        self.start(1..damaged)?;
        if !has_good_copy && !matches!(self.case, Case::FlippedEverywhere | Case::LargeTorn) {
            self.expect_value(0..members, FIRST)?;
            // At version 1, the WAL drops the write before the core sees it.
            let is_logged = self.has_discarded() || self.case == Case::FlippedAtVersion1;
            return self.expect(is_logged, "the loss must be logged");
        }
        self.expect_wait(damaged..members)?;
        if self.case == Case::GoodCopyReturns {
            self.start(damaged..members)?;
            return self.expect_value(0..members, LAST);
        }
        self.accept_loss(damaged)
    }

    fn damage_only_voter(&mut self) -> Checked {
        let id = initial_member_id(1);
        for _ in 0..ELECTIONS_MAX {
            let leader = self.write(None)?;
            if self.cluster.world.checkers.safety.confs.newest(ROOT).learners == [id] {
                break;
            }
            let changes = vec![MembershipChange::Demote { id }];
            let change = MembershipChange::Joint { changes, auto_leave: true };
            _ = self.cluster.request(leader, |token| Action::Membership { token, change });
        }
        self.stop_after_last_write(1)?;
        self.start(0..1)?;
        self.pass(self.cluster.world.plan.election_us() * 5 / 4)?;
        match self.case {
            Case::LearnerLost => return self.expect_value(0..1, FIRST),
            Case::LearnerNotNeeded => return self.expect_value(0..1, LAST),
            _ => {}
        }
        self.start(1..2)?;
        self.expect_value(0..2, LAST)
    }

    fn has_discarded(&self) -> bool {
        self.events.borrow().iter().any(|it| matches!(it, RepairEvent::TailDiscarded(..)))
    }

    /// Checks that the members keep the damaged entry, and name the members in `down`.
    fn expect_wait(&mut self, down: Range<usize>) -> Checked {
        self.pass(REMINDER_MS * MS + 4 * self.cluster.world.plan.election_us())?;
        let is_waiting = self.cluster.world.leader_of(ROOT).is_none() && !self.has_discarded();
        self.expect(is_waiting, "the members must wait for a good copy")?;
        let down = Vec::from_iter(down.map(initial_member_id));
        let names_them = |it: &RepairEvent| matches!(it, RepairEvent::EntryMissing { silent, .. } if *silent == down);
        let is_logged = self.events.borrow().iter().any(names_them);
        self.expect(is_logged, "the members must log whom they are waiting for")
    }

    /// Runs `utl discard-damaged-entries` on the first `damaged` members, first as a dry run.
    fn accept_loss(&mut self, damaged: usize) -> Checked {
        self.stop_all();
        for slot in &self.cluster.world.slots[..damaged] {
            let config = self.cluster.world.boot_config(&slot.setup, slot.incarnation, 0);
            let disk: Arc<dyn Disk> = Arc::new(slot.disk.clone());
            for (is_dry_run, groups) in [(true, 1), (false, 1), (true, 0)] {
                let listed = discard_damaged_entries(&disk, &config, is_dry_run);
                let what = format!("a discard must list {groups} damaged logs, not {listed:?}");
                self.expect(listed.is_ok_and(|it| it.len() == groups), &what)?;
            }
        }
        self.start(0..damaged)?;
        self.expect_value(0..damaged, FIRST)
    }
}
