//! Member identity within the cluster: wiped disks, and the checks on handshakes.

use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::raft::configurations::is_quorum;
use crate::kit::raft::{Checked, Violation};
use crate::plan::MS;
use crate::world::live_member::FOREIGN_CLUSTER;
use crate::world::{Application, Event, World, live_member};
use crate::{broken, ensure};
use quorate_engine::core::action::Action;
use quorate_engine::transport::Refusal;
use quorate_engine::types::{GroupId, Incarnation};
use quorate_storage::io::mem_disk::MemDisk;

impl<A: Application> World<A> {
    /// Replaces the disk of member `m` with an empty one. Does nothing if that would leave no
    /// quorum of intact disks. Also does nothing unless every peer has recorded the member's
    /// incarnation (data directory ID), by which it detects the wipe.
    pub(super) fn wipe(&mut self, m: usize) -> Checked {
        let lost = |id| {
            self.slots
                .iter()
                .any(|s| s.node == id && (s.wiped || s.is_gone() || s.damaged.is_some()))
        };
        let node = self.slots[m].node;
        let confs = self.active_confs();
        let is_tolerated = confs.iter().all(|conf| is_quorum(conf, |id| id != node && !lost(id)))
            // Do not wipe a member that is not in the membership yet, or is being removed.
            && self.chaos.roster.root.members.contains_key(&node)
            && !self.chaos.roster.root.departing().contains(&node);
        if !is_tolerated || self.slots[m].live.is_none() {
            return Ok(());
        }
        let (node, incarnation) = (self.slots[m].node, self.slots[m].incarnation);
        let Some(bound_at) = self.checkers.bound_at(node, incarnation) else { return Ok(()) };
        // Wipe only if every peer has checkpointed this member's incarnation (data directory ID),
        // which the peer needs in order to detect the wipe. Having it in the Raft log is not
        // enough. After a restart, a peer knows only its checkpointed state until it learns the
        // commit index from a leader.
        let known = (0..self.slots.len()).filter(|o| *o != m).all(|o| {
            let slot = &self.slots[o];
            slot.wiped
                || slot.is_gone()
                || slot.live.as_ref().is_some_and(|l| {
                    l.recorded_incarnation(node) == Some(incarnation)
                        && l.is_checkpointed(GroupId::ROOT, bound_at)
                })
        });
        if !known {
            return Ok(());
        }
        self.report.faults.fired(Fault::Wipe);
        self.note(|| format!("{m} loses its disk"));
        self.stop_process(m);
        let seed = self.chaos.details.next_u64();
        let slot = &mut self.slots[m];
        slot.disk = MemDisk::new(seed);
        slot.incarnation = Incarnation(seed | 1);
        slot.wiped = true;
        slot.armed_disk_fault = None;
        self.checkers.safety.on_wiped(node);
        self.schedule_restart(m, self.now_us + 50 * MS);
        Ok(())
    }

    /// Lets member `m`, which is joining the cluster, learn the membership from every peer that it
    /// can reach. Does nothing once `m` has seen the Raft log entry that records its own
    /// incarnation (data directory ID).
    fn discover_members(&mut self, m: usize) {
        if self.slots[m].live.as_ref().is_none_or(|live| live.is_bound()) {
            return;
        }
        for other in self.up() {
            let reached = self.net.open(m, other) && self.net.open(other, m);
            if other != m && reached && !self.slots[other].wiped {
                let root = self.live(other).root();
                self.live(m).add_reported_peers(&root);
            }
        }
    }

    /// Returns whether `from` is connected to `to`, after attempting a handshake if necessary.
    pub fn connect(&mut self, from: usize, to: usize) -> Result<bool, Violation> {
        let processes = (self.slots[from].process, self.slots[to].process);
        if self.slots[to].live.is_some() && self.net.connected(from, to, processes) {
            return Ok(true);
        }
        if self.net.half_open(self.now_us, from, to, processes.0) {
            return Ok(true);
        }
        if self.net.is_deaf(self.now_us, to, processes.1) {
            return Ok(false);
        }
        let pause = self.plan.tick_us;
        if !self.net.open(from, to)
            || !self.net.open(to, from)
            || !self.net.may_dial(self.now_us, from, to, pause)
        {
            return Ok(false);
        }
        if self.chaos.foreign.contains_key(&to) {
            self.check_foreign_handshake(from, to)?;
            return Ok(false);
        }
        if self.slots[to].live.is_none() || self.slots[to].paused_until_us > self.now_us {
            return Ok(false);
        }
        let wiped = self.slots[from].wiped || self.slots[to].wiped;
        self.discover_members(from);
        self.discover_members(to);
        let Some(mut dialer) = self.slots[from].live.take() else { return Ok(false) };
        let mut verdicts = live_member::shake_hands(&mut dialer, self.live(to));
        if is_corrupted("handshake-refused") {
            let (local, remote) = (self.cluster, FOREIGN_CLUSTER);
            verdicts.0 = Some(Refusal::ClusterIdMismatch { local, remote });
        }
        self.slots[from].live = Some(dialer);
        let (a, b) = (self.slots[from].node, self.slots[to].node);
        match verdicts {
            (None, None) => {
                // A member that is wiped or has just joined does not know its peers' incarnations,
                // so it cannot detect a wiped peer.
                let knows_nothing = |m: usize| self.slots[m].wiped || !self.slots[m].settled;
                if wiped && knows_nothing(from) && knows_nothing(to) {
                    // One of the two members was wiped, but the other cannot detect that. The
                    // successful handshake is not a violation, because these two members alone are
                    // not a quorum. Leave them unconnected.
                    return Ok(false);
                }
                if wiped {
                    return broken!(
                        "wiped-accepted",
                        format!(
                            "members {from} and {to} completed a handshake, although one of them \
                             was wiped"
                        )
                    );
                }
                for (knows, other) in [(from, b), (to, a)] {
                    let removed =
                        self.live(knows).has_removed(other) || is_corrupted("removed-accepted");
                    ensure!(
                        !removed,
                        "removed-accepted",
                        "member {knows} has applied the removal of {other}, but accepted its \
                         handshake"
                    );
                }
                self.net.connect(from, to, processes);
                for (m, other, peer) in [(from, to, b), (to, from, a)] {
                    let version = self.live(other).supported();
                    self.deliver_after(1, m, Action::PeerSupports { peer, version });
                    self.deliver_after(1, m, Action::PeerUp { peer });
                }
                Ok(true)
            }
            (here, there) => {
                let unknown =
                    |why: &Option<Refusal>| matches!(why, Some(Refusal::UnknownMember { .. }));
                if unknown(&here) || unknown(&there) {
                    // The handshake was refused because of an unknown member. That is valid: one
                    // side has not yet applied the entry that adds the other.
                    return Ok(false);
                }
                for (m, why) in [(from, &there), (to, &here)] {
                    if let Some(Refusal::Version { .. }) = why {
                        self.after(1, Event::Upgrade { refused: Some(m) });
                        return Ok(false);
                    }
                }
                // A removed member learns of its removal when peers refuse its handshake. It stops
                // once most of the peers that it knows have refused it. If those peers no longer
                // run, it only logs a warning, and the simulator stops it after the fault phase, as
                // an operator would.
                let mut is_removal = false;
                for (m, why, by) in [(from, &there, b), (to, &here, a)] {
                    if let Some(Refusal::RemovedMember { .. }) = why {
                        ensure!(
                            self.is_removed(m),
                            "handshake-refused",
                            "{by} refused member {m} as removed, but it was not removed"
                        );
                        is_removal = true;
                        let agreed = self.live(m).is_refused_by(by) || !self.chaos.is_on;
                        self.deliver_after(1, m, Action::RemovalReported { by, agreed });
                    }
                }
                if is_removal {
                    self.report.faults.mattered(Fault::RemovedReturns);
                    return Ok(false);
                }
                if !wiped {
                    return broken!(
                        "handshake-refused",
                        format!(
                            "a handshake between valid members failed; {from} about {to}: \
                             {here:?}; {to} about {from}: {there:?}"
                        ),
                    );
                }
                self.report.faults.mattered(Fault::Wipe);
                // A member also stops when its peers report that its ID belongs to another data
                // directory.
                for (m, why, by) in [(from, there, b), (to, here, a)] {
                    if let Some(Refusal::IncarnationMismatch { .. }) = why
                        && (self.live(m).is_refused_by(by) || !self.chaos.is_on)
                    {
                        let p = self.slots[m].process;
                        self.after(1, Event::Refused { m, p });
                    }
                }
                Ok(false)
            }
        }
    }
}
