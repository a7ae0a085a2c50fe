//! Link faults: slow links, random partitions, and partitions of specific shapes.

use crate::faults::Fault;
use crate::kit::net::partitions;
use crate::world::{Application, World};

impl<A: Application> World<A> {
    pub(super) fn partition(&mut self, side: u64) {
        self.cut_where(Fault::Partition, partitions::sides(side));
    }

    pub(super) fn cut_one_way(&mut self, from: usize, to: usize) {
        self.report.faults.fired(Fault::OneWay);
        self.net.cut(from, to, Fault::OneWay);
    }

    pub(super) fn isolate_leader(&mut self) {
        let group = self.random_group();
        if let Some(leader) = self.leader_of(group) {
            self.cut_where(Fault::IsolateLeader, |a, b| a == leader || b == leader);
        }
    }

    pub(super) fn slow_link(&mut self, from: usize, to: usize) {
        self.report.faults.fired(Fault::SlowLink);
        self.net.slow(from, to);
    }

    /// Cuts each directed link from `a` to `b` for which `apart(a, b)` is true.
    fn cut_where(&mut self, why: Fault, apart: impl Fn(usize, usize) -> bool) {
        self.report.faults.fired(why);
        for a in 0..self.slots.len() {
            for b in 0..self.slots.len() {
                if a != b && apart(a, b) {
                    self.net.cut(a, b, why);
                }
            }
        }
    }

    /// Partitions a minority from the rest. Half of the time the minority includes a leader.
    pub(super) fn cut_off_minority(&mut self, draw: u64) {
        let n = self.slots.len();
        let size = 1 + draw as usize / 2 % ((n - 1) / 2).max(1);
        let group = self.group_by(draw / 64);
        let leader = self.leader_of(group).filter(|_| draw.is_multiple_of(2));
        let first = leader.unwrap_or((draw >> 32) as usize % n);
        let inside = |m: usize| (m + n - first) % n < size;
        self.cut_where(Fault::Minority, |a, b| inside(a) != inside(b));
    }

    pub(super) fn bridge(&mut self, middle: usize, side: u64) {
        let is_cut = partitions::bridge(self.slots.len(), middle, side.is_multiple_of(2));
        self.cut_where(Fault::Bridge, is_cut);
    }

    pub(super) fn ring(&mut self) {
        self.cut_where(Fault::Ring, partitions::ring(self.slots.len()));
    }

    /// Partitions one group's messages between two sides, while those of other groups still pass.
    pub(super) fn partition_group(&mut self, draw: u64, side: u64) {
        let group = self.group_by(draw);
        self.report.faults.fired(Fault::GroupPartition);
        let n = self.slots.len();
        let one_way = (draw / 64).is_multiple_of(4);
        for a in 0..n {
            for b in 0..n {
                let (from, to) = (side >> a & 1, side >> b & 1);
                if from != to && (from > to || !one_way) {
                    self.net.cut_group(a, b, group);
                }
            }
        }
    }
}
