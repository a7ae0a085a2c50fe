//! Injects the faults of links, processes and disks.

use super::member::Armed;
use super::{Event, World};
use crate::kit::invariants::Checked;
use crate::kit::net::partitions;
use crate::kit::tape::Decision;
use crate::plan::{Act, pick};
use crate::{Fault, Machine};
use quorate_engine::GroupId;
use quorate_engine::core::action::Action;
use quorate_engine::types::ClusterId;
use quorate_raft::Role;
use quorate_raft::types::prng::Prng;
use quorate_storage::io::mem_disk::{Fault as DiskFault, FaultKind, FaultOp};

const FOREIGN_CLUSTER: ClusterId = ClusterId(0xf0e);

impl<M: Machine> World<'_, M> {
    /// Injects the fault that `act` describes. `word` is the random seed for the fault's details,
    /// such as which links are cut.
    pub(super) fn inject(&mut self, word: u64, act: Act) -> Checked {
        let text = format!("{act:?}");
        self.decisions.push(Decision::Act { at_us: self.now_us, word, text });
        let Act { fault, for_us, .. } = act;
        let rng = &mut Prng::new(word);
        let n = self.members.len();
        let m = act.member % n;
        // In a cluster of one `other` equals `m`, and link faults have no effect.
        let other = (m + 1 + rng.below((n as u64 - 1).max(1)) as usize) % n;
        let side = 1 + rng.below(((1 << n) - 2).max(1));
        let group = pick(rng, &self.groups());
        let is_running = self.members[m].live.is_some();
        match fault {
            Fault::Partition => self.cut(act, partitions::sides(side)),
            Fault::OneWay => self.cut(act, |a, b| (a, b) == (m, other)),
            Fault::IsolateLeader => {
                let Some(leader) = self.leader_of(group) else { return Ok(()) };
                self.cut(act, |a, b| a == leader || b == leader);
            }
            Fault::Bridge => self.cut(act, partitions::bridge(n, m, rng.chance(1, 2))),
            Fault::Ring => self.cut(act, partitions::ring(n)),
            Fault::GroupPartition => {
                for (a, b) in self.links(partitions::sides(side)) {
                    self.net.cut_group(a, b, group);
                }
                self.after(for_us, Event::HealLinks);
            }
            Fault::SlowLink => {
                self.net.slow(m, other);
                self.after(for_us, Event::HealLinks);
            }
            Fault::Clog => {
                for (a, b) in self.links(|a, b| a == m || b == m) {
                    self.net.clog(self.now_us, a, b, self.now_us + for_us, fault);
                }
            }
            Fault::Reset => {
                self.net.delay_redial(m, other, self.now_us + 500);
                for (a, b) in [(m, other), (other, m)] {
                    if self.net.reset(a, b, fault) {
                        self.action_after(500, a, Action::PeerDown { peer: self.members[b].node });
                    }
                }
            }
            Fault::PowerLoss => (0..n).for_each(|m| self.crash(m, rng.between(1, for_us.max(1)))),
            Fault::QuorumLoss => (m..=m + n / 2).for_each(|m| self.crash(m % n, for_us)),
            Fault::SlowDisk => self.members[m].slow_until_us = self.now_us + for_us,
            _ if !is_running => return Ok(()),
            Fault::Crash => self.crash(m, for_us),
            Fault::CrashBetween | Fault::CrashInWrite | Fault::DiskError => self.arm(m, act, rng),
            Fault::Pause => {
                self.live(m).parked.get_or_insert_default();
                self.after(for_us, Event::Resume { m });
            }
            Fault::ForeignPeer => {
                self.crash(m, for_us);
                self.members[m].foreign = Some(self.members[m].endpoint(FOREIGN_CLUSTER));
                self.running().into_iter().try_for_each(|other| self.meet_foreign(other, m))?;
            }
            _ => {
                if !self.operate(fault, m, group, rng) {
                    return Ok(());
                }
            }
        }
        self.summary.faults.fired(fault);
        self.note(|| format!("fault: {}", fault.name()));
        Ok(())
    }

    /// Returns the directed links, as (sender, receiver), for which `selects` is true.
    fn links(&self, selects: impl Fn(usize, usize) -> bool) -> Vec<(usize, usize)> {
        let n = self.members.len();
        let all = (0..n).flat_map(|a| (0..n).map(move |b| (a, b)));
        all.filter(|&(a, b)| a != b && selects(a, b)).collect()
    }

    fn cut(&mut self, act: Act, is_cut: impl Fn(usize, usize) -> bool) {
        for (a, b) in self.links(is_cut) {
            self.net.cut(a, b, act.fault);
        }
        self.after(act.for_us, Event::HealLinks);
    }

    /// Sets up a crash or disk error on member `m`. It does not happen at once, but a random number
    /// of disk operations or engine `Effect`s later.
    fn arm(&mut self, m: usize, act: Act, rng: &mut Prng) {
        if self.live(m).armed.is_some() {
            return;
        }
        let Act { fault, for_us: down_us, .. } = act;
        self.live(m).armed = Some(Armed { fault, effects_left: rng.below(80), down_us });
        let disk = &self.members[m].disk;
        match fault {
            Fault::CrashInWrite => disk.set_crash_after(rng.between(1, 30)),
            Fault::DiskError => {
                let op = pick(rng, &[FaultOp::Write, FaultOp::Sync]);
                disk.inject(DiskFault::nth(op, FaultKind::Io, rng.between(1, 15)));
            }
            _ => {}
        }
    }

    /// Resumes a paused process, which first handles the events that it missed.
    pub(super) fn resume(&mut self, m: usize) -> Checked {
        let parked = self.members[m].live.as_mut().and_then(|live| live.parked.take());
        parked.into_iter().flatten().try_for_each(|event| self.handle(event))
    }

    /// Returns the running member that leads `group` in the highest term.
    pub(super) fn leader_of(&self, group: GroupId) -> Option<usize> {
        let term = |m: usize| {
            let soft = self.members[m].live.as_ref()?.engine.core.soft(group)?;
            (soft.role == Role::Leader).then_some((soft.term, m))
        };
        (0..self.members.len()).filter_map(term).max().map(|(_, m)| m)
    }
}
