//! Judges whether this member can serve its clients, whether it counts towards the quorum, and whether it
//! is *impaired*: clearly slower than another one.
//!
//! Each member records how long it waits for the CPU, its two disks and its links, and reports that to
//! its peers on every tick. Impairment is a comparison, so members that are equally slow are not
//! impaired. The verdicts are only hints about who should lead and serve, on which no safety depends.

mod comparison;
mod peer;
mod progress;
mod stalls;
mod symptoms;
#[cfg(test)]
mod tests;
mod window;

use super::decision::Decisions;
use super::events::Event;
use super::facts::Facts;
use crate::multiraft::wire::{HealthReport, NodeMessage, Shortfall};
use crate::types::health::{Resource, Symptom, Unserved, Verdicts};
use crate::types::version::ClusterVersion;
use crate::types::{ConfState, GroupId, LogIndex, NodeId};
use comparison::{hung_disk, slower_by, waits_longer};
use peer::{Peer, SILENT_MS};
use progress::Progress;
use quorate_raft::quorum;
use stalls::Stalls;
use std::collections::{BTreeMap, BTreeSet};
use symptoms::Symptoms;
use window::Window;

/// An impairment ends once no peer has been clearly faster for this many election timeouts. It thus
/// lasts between the stalls of a disk that stutters.
const RECOVERY_ELECTIONS: u64 = 5;
/// The election timeouts after a takeover in which the waits of both members must have changed, if the
/// load has caused them. The old leader's take longest, because they must leave its window.
const TAKEOVER_ELECTIONS: u64 = 12;
/// A bad disk blocks its member once the unsaved writes fill this much of their limit. The rest is for
/// the requests that have already begun.
const BLOCKING_PERCENT: u64 = 75;
/// Writes are stuck if none has advanced for this many election timeouts. A change of leader takes less.
const STUCK_ELECTIONS: u64 = 3;
/// A member that cannot serve more groups than this tells its peers that it serves none.
const UNSERVED_GROUPS_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Health {
    cpu: Window,
    store: Window,
    wal: Window,
    stalls: Stalls,
    pub progress: Progress,
    peers: BTreeMap<NodeId, Peer>,
    impairment: Option<Impairment>,
    /// The recent causes of the impairment, and when each was last confirmed. The operator is told the most
    /// harmful, because the latest alternates if one disk holds both the WAL and the store.
    causes: BTreeMap<Resource, u64>,
    takeover: Option<Takeover>,
    /// The disk that has last blocked this member, and when.
    blocked: Option<(Resource, u64)>,
    symptoms: Symptoms,
    /// How far the root group's log was handed out when writes were first seen waiting there, and when.
    waiting: Option<(LogIndex, u64)>,
    /// Since when a disk has kept all clients' writes from being proposed. The log can advance meanwhile,
    /// with the members' own entries.
    held_since_ms: Option<u64>,
    /// Since when a slow store has left no memory for more writes.
    store_behind_since_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Impairment {
    cause: Resource,
    began_ms: u64,
}

/// The latest transfer to this member from a slower one.
#[derive(Clone, Copy, Debug)]
struct Takeover {
    from: NodeId,
    cause: Resource,
    at_ms: u64,
}

impl Health {
    pub fn impairment(&self) -> Option<Resource> {
        self.impairment.map(|it| it.cause)
    }

    /// Returns the members that are clearly faster than this one.
    pub fn faster_members(&self, facts: &Facts) -> Vec<NodeId> {
        let faster = self.peers.iter().filter(|(_, peer)| peer.lasting_lead(facts).is_some());
        faster.map(|(id, _)| *id).collect()
    }

    /// If this member's applying of the group is stuck, returns the members that say they can serve it.
    pub fn members_that_apply(&self, facts: &Facts, group: GroupId) -> Option<Vec<NodeId>> {
        // Before that version, no member says what it can serve.
        let is_known = facts.cluster.version >= ClusterVersion::V6;
        let able = self.peers.keys().copied().filter(|id| facts.verdicts.serves(*id, group));
        (is_known && self.progress.is_stuck(facts, group)).then(|| able.collect())
    }

    /// If one of this member's disks hangs, returns it and the members whose disks work.
    pub fn hung_disk(&self, facts: &Facts) -> Option<(Resource, Vec<NodeId>)> {
        let own = self.own_waits(facts);
        let disk = hung_disk(facts, &own)?;

        let works = |report: &HealthReport| {
            waits_longer(facts, disk, &own, report) && hung_disk(facts, report).is_none()
        };
        let working =
            self.peers.iter().filter(|(_, it)| it.current_report(facts).is_some_and(works));
        Some((disk, working.map(|(id, _)| *id).collect()))
    }

    /// Returns whether `successor` reaches a quorum with working WALs in time, which is all that an election needs.
    /// If the `cause` of a transfer is a disk that holds this member's WAL, that quorum must do without it.
    pub fn has_quorum(
        &self,
        facts: &Facts,
        conf: &ConfState,
        successor: NodeId,
        cause: Resource,
    ) -> bool {
        let report_of = |id| self.peers.get(&id).and_then(|it: &Peer| it.current_report(facts));
        let Some(report) = report_of(successor) else { return false };

        let threshold_ms = facts.config.scaled_ms(Resource::Wal.threshold_ms());
        let is_own_wal_bad = match cause {
            Resource::Wal => true,
            Resource::Store => self.wal.delays(facts).worst_ms >= threshold_ms,
            Resource::Cpu | Resource::Links => false,
        };

        quorum::holds(conf, |voter| {
            if voter == facts.node() {
                return !is_own_wal_bad;
            }
            let is_silent =
                report.links.iter().any(|(id, link)| *id == voter && link.worst_ms == SILENT_MS);
            let hung = report_of(voter).and_then(|it| hung_disk(facts, it));
            !is_silent && !report.distant.contains(&voter) && hung != Some(Resource::Wal)
        })
    }

    /// Returns whether the impairment seems to have come with the leadership. It then has the load as its
    /// cause, and would move on with the next transfer too.
    pub fn follows_leadership(&self, facts: &Facts) -> bool {
        let Some((impairment, takeover)) = self.impairment.zip(self.takeover) else { return false };

        // No load cuts a link.
        if impairment.cause == Resource::Links && !facts.verdicts.silent_peers.is_empty() {
            return false;
        }

        let settled_ms = takeover.at_ms + TAKEOVER_ELECTIONS * facts.election_ms();
        let has_moved_here = impairment.cause == takeover.cause
            && (takeover.at_ms..settled_ms).contains(&impairment.began_ms);

        let predecessor = self.peers.get(&takeover.from);
        let has_left_there = predecessor.is_some_and(Peer::has_lead);
        has_moved_here && (has_left_there || facts.now_ms < settled_ms)
    }

    pub fn on_delay(&mut self, facts: &Facts, resource: Resource, ms: u64) {
        if ms >= facts.config.scaled_ms(resource.threshold_ms()) {
            self.symptoms.record(facts, Symptom::Wait(resource));
        }

        match resource {
            Resource::Cpu => self.cpu.record(facts, ms),
            Resource::Store => self.store.record(facts, ms),
            Resource::Wal => self.wal.record(facts, ms),
            // The peers' reports measure those.
            Resource::Links => {}
        }
    }

    /// Call this before each tick, with the time for which the disk's oldest operation has been running.
    pub fn on_running(&mut self, facts: &Facts, disk: Resource, ms: u64) {
        self.stalls.on_running(disk, ms);
        self.on_delay(facts, disk, ms);
    }

    /// Time without ticks is not the disk's fault, because the whole process has stood still.
    pub fn on_synced(&mut self, facts: &Facts, ms: u64) {
        let ticked_ms = self.stalls.running_ms(Resource::Wal) + 2 * facts.config.tick_ms;
        self.on_delay(facts, Resource::Wal, ms.min(ticked_ms));
    }

    /// Returns whether `report` is that peer's first after it has stood still for an election timeout.
    pub fn ends_standstill(&self, facts: &Facts, from: NodeId, report: &HealthReport) -> bool {
        self.peers.get(&from).is_some_and(|peer| peer.has_stood_still(facts, from, report))
    }

    pub fn on_report(&mut self, facts: &Facts, from: NodeId, report: HealthReport) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let late_ms = peer.on_report(facts, report);
        if late_ms >= facts.config.scaled_ms(Resource::Links.threshold_ms()) {
            self.symptoms.record(facts, Symptom::LateMessage(from));
        }
    }

    pub fn on_shortfall(&mut self, from: NodeId, shortfall: Shortfall) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.next_shortfall = shortfall;
        }
    }

    pub fn on_closed(&mut self, facts: &Facts, peer: NodeId) {
        self.symptoms.record(facts, Symptom::ClosedConnection(peer));
    }

    /// Notes that `from` hands a group over to this member.
    pub fn on_takeover(&mut self, facts: &Facts, from: NodeId) {
        let Some(report) = self.peers.get(&from).and_then(|it| it.current_report(facts)) else {
            return;
        };

        let own = self.own_report(facts);
        if let Some(cause) = slower_by(facts, report, &own) {
            self.takeover = Some(Takeover { from, cause, at_ms: facts.now_ms });
        }
    }

    /// Reports to the peers, and reviews the verdicts. Returns them if they have changed.
    pub fn tick(
        &mut self,
        facts: &Facts,
        leaderless: impl Iterator<Item = GroupId>,
        out: &mut Decisions,
    ) -> Option<Verdicts> {
        for disk in self.stalls.tick(facts) {
            out.report(Event::DiskStalled(disk));
        }
        self.time_store_backlog(facts);

        // Until then, a peer may be silent only because its release is too old.
        if facts.cluster.version >= ClusterVersion::V5 {
            self.follow_membership(facts);
            self.report(facts, self.shortfall(facts, leaderless), out);
            self.review_impairment(facts);
            self.review_blocking_disk(facts);
        }

        let verdicts = self.verdicts(facts);
        if verdicts == facts.verdicts {
            return None;
        }
        if verdicts.impairment != facts.verdicts.impairment {
            out.report(Event::Impaired(verdicts.impairment));
        }
        if verdicts.blocking_disk != facts.verdicts.blocking_disk {
            out.report(Event::Blocked(verdicts.blocking_disk));
        }
        out.report(Event::VerdictsChanged(Box::new(verdicts.clone())));
        Some(verdicts)
    }

    /// Compares this member with each peer, and tells that peer how it is.
    fn report(&mut self, facts: &Facts, shortfall: Shortfall, out: &mut Decisions) {
        let own = self.own_report(facts);
        for (&id, peer) in &mut self.peers {
            peer.compare(facts, &own);
            if shortfall != Shortfall::default() {
                out.send_if_supported(facts, id, NodeMessage::Shortfall(shortfall.clone().into()));
            }

            let (inbound, echo_ms) = (peer.inbound(facts), peer.echo_ms(facts));
            let report = HealthReport { inbound, echo_ms, ..own.clone() };
            out.send(id, NodeMessage::Health(Box::new(report)));
        }
    }

    fn shortfall(&self, facts: &Facts, leaderless: impl Iterator<Item = GroupId>) -> Shortfall {
        let root_leader = facts.replica(GroupId::ROOT).leader();
        let is_cut_off =
            root_leader.is_none() || facts.verdicts.silent_peers.contains(&root_leader);
        let groups = self.progress.lagging().chain(leaderless);
        let groups = is_cut_off.then_some(GroupId::ROOT).into_iter().chain(groups);
        let groups = BTreeSet::from_iter(groups.take(UNSERVED_GROUPS_MAX));

        let has_bad_disk = self.blocked.is_some() || self.stalls.hung().next().is_some();
        let unserved = match has_bad_disk || groups.len() == UNSERVED_GROUPS_MAX {
            true => Unserved { all: true, groups: Vec::new() },
            false => Unserved { all: false, groups: Vec::from_iter(groups) },
        };
        Shortfall { unserved, is_unsynced: self.is_unsynced() }
    }

    /// A WAL that hangs before anything is committed shows no lag.
    fn is_unsynced(&self) -> bool {
        self.progress.is_sync_late() || self.stalls.hung().any(|disk| disk == Resource::Wal)
    }

    fn verdicts(&mut self, facts: &Facts) -> Verdicts {
        let stuck_ms = STUCK_ELECTIONS * facts.election_ms();
        let mut waits_since_ms = self.waiting.iter().map(|(_, ms)| ms).chain(&self.held_since_ms);
        let mut verdicts = Verdicts {
            are_writes_stuck: waits_since_ms.any(|since_ms| facts.now_ms >= since_ms + stuck_ms),
            impairment: self.causes.keys().next().copied(),
            blocking_disk: self.blocked.map(|(disk, _)| disk),
            stalled_since_ms: self.stalls.since_ms().clone(),
            lagging: self.progress.lagging().collect(),
            unsynced: self.is_unsynced().then_some(facts.node()).into_iter().collect(),
            ..Verdicts::default()
        };

        for (&id, peer) in &self.peers {
            if peer.is_silent(facts, id) {
                verdicts.silent_peers.insert(id);
                if facts.is_connected(id) {
                    self.symptoms.record(facts, Symptom::LateMessage(id));
                }
            }
            let Some(report) = peer.current_report(facts) else {
                verdicts.unserved.insert(id, Unserved { all: true, groups: Vec::new() });
                continue;
            };

            let hung = hung_disk(facts, report);
            if hung.is_some() {
                verdicts.hung_peers.insert(id);
            }
            if peer.shortfall.is_unsynced || hung == Some(Resource::Wal) {
                verdicts.unsynced.insert(id);
            }
            if peer.shortfall.unserved != Unserved::default() {
                verdicts.unserved.insert(id, peer.shortfall.unserved.clone());
            }
            if report.is_impaired {
                verdicts.impaired_peers.insert(id);
            }
        }

        verdicts.recurring = self.symptoms.recurring(facts);
        verdicts
    }

    /// Call this before each tick. Without a leader nothing advances either, but that shows by itself.
    pub fn review_writes(
        &mut self,
        facts: &Facts,
        awaits_writes: bool,
        held_since_ms: Option<u64>,
    ) {
        self.held_since_ms = held_since_ms;

        let root = facts.replica(GroupId::ROOT);
        let reached = root.handed_out();
        let is_waiting = awaits_writes
            || root.last() > reached
            || facts.is_disk_behind()
            || facts.host.withholds_entries();

        if !is_waiting || root.leader().is_none() {
            self.waiting = None;
        } else if self.waiting.is_none_or(|(earlier, _)| earlier != reached) {
            self.waiting = Some((reached, facts.now_ms));
        }
    }

    /// A checkpoint has many operations, so a store can hold up writes for seconds although none of them
    /// reaches the threshold. That counts as a wait, unless they are so fast that the load is the cause.
    fn time_store_backlog(&mut self, facts: &Facts) {
        let slow_ms = facts.config.scaled_ms(Resource::Wal.threshold_ms());
        if !facts.is_store_behind() || self.store.delays(facts).worst_ms < slow_ms {
            self.store_behind_since_ms = None;
            return;
        }

        // With a longer wait, the store would seem to hang, or to be slower than an equal one.
        let since_ms = *self.store_behind_since_ms.get_or_insert(facts.now_ms);
        let waited_ms = (facts.now_ms - since_ms).min(facts.election_ms() / 2);
        self.on_delay(facts, Resource::Store, waited_ms);
    }

    /// Only a disk that is worse than another voter's counts. Otherwise the load is too high for all.
    fn review_blocking_disk(&mut self, facts: &Facts) {
        let own = self.own_waits(facts);
        let is_worse = |disk: &Resource| {
            let voters = facts.cluster.voters().filter_map(|voter| self.peers.get(&voter.id));
            let mut reports = voters.filter_map(|peer| peer.current_report(facts));
            reports.any(|it| waits_longer(facts, *disk, &own, it) && hung_disk(facts, it).is_none())
        };

        let is_nearly_full = |_: &Resource| facts.disk_backlog_percent() >= BLOCKING_PERCENT;
        let slow = self.impairment().filter(|it| it.is_disk()).filter(is_nearly_full);
        let blocking = self.stalls.hung().chain(slow).find(is_worse);
        match blocking {
            Some(disk) => self.blocked = Some((disk, facts.now_ms)),
            None => {
                _ = self.blocked.take_if(|(_, at_ms)| facts.now_ms >= *at_ms + facts.election_ms())
            }
        }
    }

    fn follow_membership(&mut self, facts: &Facts) {
        self.peers.retain(|id, _| facts.cluster.members.contains_key(id));
        for id in facts.other_members() {
            self.peers.entry(id).or_insert_with(|| Peer::new(facts.now_ms));
        }
    }

    fn own_report(&self, facts: &Facts) -> HealthReport {
        let links = self.peers.iter().map(|(id, peer)| (*id, peer.link(facts)));
        let distant = self.peers.iter().filter(|(_, peer)| peer.is_distant(facts));
        HealthReport {
            links: links.collect(),
            distant: distant.map(|(id, _)| *id).collect(),
            is_impaired: self.impairment.is_some(),
            ..self.own_waits(facts)
        }
    }

    fn own_waits(&self, facts: &Facts) -> HealthReport {
        HealthReport {
            sent_ms: facts.now_ms,
            cpu: self.cpu.delays(facts),
            store: self.store.delays(facts),
            wal: self.wal.delays(facts),
            ..HealthReport::default()
        }
    }

    fn review_impairment(&mut self, facts: &Facts) {
        let now_ms = facts.now_ms;
        if let Some(cause) = self.peers.values().filter_map(|peer| peer.lasting_lead(facts)).min() {
            let began_ms = self.impairment.map_or(now_ms, |it| it.began_ms);
            self.impairment = Some(Impairment { cause, began_ms });
            self.causes.insert(cause, now_ms);
        }

        let recovery_ms = RECOVERY_ELECTIONS * facts.election_ms();
        self.causes.retain(|_, confirmed_ms| now_ms < *confirmed_ms + recovery_ms);
        if self.causes.is_empty() {
            self.impairment = None;
        }
    }
}
