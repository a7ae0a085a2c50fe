//! The outage of a run. The suffix `/outage:N` selects its kind by the position in `Kind`.

use super::Scenario;
use super::clients::{Library, User};
use crate::plan::{SECOND, pick};
use crate::servers::process::Stall;
use crate::servers::world::{Role, World};
use quorate::kv::types::GroupId;
use quorate_dst::faults::Fault;
use quorate_dst::plan::variation;
use quorate_dst::timed::{Device, millis};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The election timeouts of a fault that leaves time for the probes, a crash and a compaction.
const LASTING_ELECTIONS: u64 = 20;
/// The election timeouts until a peer that has crashed starts again.
const DOWN_ELECTIONS: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    // Faults of one member that still reaches a peer.
    HungWal,
    HungStore,
    /// The member applies nothing, as when a read of its store hangs, and falls ever further behind.
    HungApply,
    CutFromLeader,

    /// One member reaches no other.
    Isolated,

    // Losses of the quorum.
    AllLinksCut,
    MajorityCrashed,
    MajorityFrozen,
    MajorityWalsHung,
}

const KINDS: [Kind; 9] = [
    Kind::HungWal,
    Kind::HungStore,
    Kind::HungApply,
    Kind::CutFromLeader,
    Kind::Isolated,
    Kind::AllLinksCut,
    Kind::MajorityCrashed,
    Kind::MajorityFrozen,
    Kind::MajorityWalsHung,
];

impl Kind {
    /// Returns whether the faulty member can pass its clients' calls to a peer.
    pub fn is_masked(self) -> bool {
        matches!(self, Kind::HungWal | Kind::HungStore | Kind::HungApply | Kind::CutFromLeader)
    }

    fn loses_quorum(self) -> bool {
        !self.is_masked() && self != Kind::Isolated
    }
}

pub struct Outage {
    pub kind: Kind,
    /// The member of the clients with one endpoint. If only one member is faulty, it is this one.
    pub home: usize,
    /// The other members.
    pub peers: Vec<usize>,
    /// The leader of the clients' keyspace before the outage.
    pub leader: usize,
    pub for_us: u64,
}

impl Outage {
    pub fn draw(world: &World, group: GroupId) -> Outage {
        let (plan, election_us) = (&world.plan, world.plan.election_us());
        let rng = &mut plan.stream("outage");

        // A hung WAL also has the checks of the member's health.
        let drawn = pick(rng, &[&KINDS[..], &[Kind::HungWal; 2]].concat());
        let chosen = variation::value(&plan.name, "outage").and_then(|at| KINDS.get(at as usize));
        let kind = chosen.copied().unwrap_or(drawn);

        let leads = |host: &usize| {
            let replica = world.node(*host).and_then(|node| node.of_group(group));
            replica.is_some_and(|it| it.status().leader == it.member_id())
        };
        let leader = world.hosts().find(leads).expect("a calm cluster has a leader");
        let may_be_home = |host: &usize| kind != Kind::CutFromLeader || *host != leader;
        let home = pick(rng, &Vec::from_iter(world.hosts().filter(may_be_home)));
        let peers = world.hosts().filter(|host| *host != home).collect();

        // A short outage ends at any step of the members' reaction to it.
        let short_us = rng.between(election_us / 2, 6 * election_us);
        let for_us = match kind.loses_quorum() {
            true => {
                pick(rng, &[short_us, short_us, 3 * SECOND, 15 * SECOND, 15 * SECOND, 60 * SECOND])
            }
            false if rng.chance(1, 4) => short_us,
            false => LASTING_ELECTIONS * election_us,
        };
        Outage { kind, home, peers, leader, for_us }
    }

    pub fn is_lasting_and_masked(&self, world: &World) -> bool {
        self.kind.is_masked() && self.for_us >= LASTING_ELECTIONS * world.plan.election_us()
    }

    /// Returns whether a quorum remains without the faulty member and one more.
    pub fn survives_crash(&self, world: &World) -> bool {
        self.peers.len() - 1 > world.plan.members / 2
    }

    /// Returns just enough peers to make a majority.
    fn majority(&self) -> &[usize] {
        &self.peers[..self.peers.len() / 2 + 1]
    }

    /// Returns the links that the outage cuts, each in one direction.
    fn links(&self, world: &World) -> Vec<(usize, usize)> {
        let is_cut = |one, other| match self.kind {
            Kind::CutFromLeader => (one, other) == (self.home, self.leader),
            Kind::Isolated => one == self.home,
            kind => kind == Kind::AllLinksCut,
        };
        let all = world.hosts().flat_map(|from| world.hosts().map(move |to| (from, to)));
        all.filter(|&(from, to)| from != to && (is_cut(from, to) || is_cut(to, from))).collect()
    }

    pub fn begin(&self, world: &World) {
        world.recorder.note(|| format!("an outage begins: {self}"));
        let process = |host: &usize| world.member_process(*host).expect("all members run");
        let stall = |hosts: &[usize], what, fault| {
            let until_us = world.recorder.now_us() + self.for_us;
            hosts.iter().for_each(|host| process(host).stall(what, until_us));
            fault
        };

        let fault = match self.kind {
            Kind::HungWal => stall(&[self.home], Stall::Syncs(Device::Wal), Fault::HungWal),
            Kind::HungStore => stall(&[self.home], Stall::Syncs(Device::Store), Fault::HungStore),
            Kind::HungApply => stall(&[self.home], Stall::Applying, Fault::HungStore),
            Kind::MajorityWalsHung => {
                stall(self.majority(), Stall::Syncs(Device::Wal), Fault::HungWal)
            }
            Kind::CutFromLeader | Kind::Isolated | Kind::AllLinksCut => {
                for (from, to) in self.links(world) {
                    world.fabric.cut(from, to, Fault::CutLink);
                }
                Fault::CutLink
            }
            Kind::MajorityCrashed => {
                self.majority().iter().for_each(|host| world.kill(*host, false));
                Fault::Crash
            }
            Kind::MajorityFrozen => {
                self.majority().iter().for_each(|host| process(host).pause());
                Fault::Pause
            }
        };
        world.recorder.fired(fault);
        world.recorder.mattered(fault);
    }

    /// A stall ends by itself at this time.
    pub fn end(&self, world: &Arc<World>) {
        world.recorder.note(|| "the outage ends".to_owned());
        for (from, to) in self.links(world) {
            world.fabric.heal_link(from, to);
        }

        for &host in self.majority() {
            match self.kind {
                Kind::MajorityCrashed => world.start(host, Role::Operated),
                Kind::MajorityFrozen => world.member_process(host).expect("it runs").resume(),
                _ => {}
            }
        }
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outage { kind, home, leader, .. } = self;
        let time = millis(self.for_us);
        write!(f, "{kind:?} for {time}, with the clients at member {home} and the leader {leader}")
    }
}

/// Crashes the peer that has sent the pinned client's last event, or any other, and starts it again.
pub async fn crash_serving_peer(scenario: &Scenario, users: &[Arc<User>]) {
    let (world, peers) = (&scenario.world, &scenario.outage.peers);
    let pinned = users.iter().find(|user| user.library == Library::Pinned);
    let serving = pinned.map(|user| user.serving_member.load(Relaxed));

    let serves = |host: &usize| world.with(*host, |it| it.member.map(|id| id.0)) == serving;
    let any = peers[scenario.operator.draw(peers.len() as u64) as usize];
    let peer = peers.iter().copied().find(serves).unwrap_or(any);

    world.kill(peer, scenario.operator.draw(2) == 0);
    world.pause_us(DOWN_ELECTIONS * world.plan.election_us()).await;
    world.start(peer, Role::Operated);
}
