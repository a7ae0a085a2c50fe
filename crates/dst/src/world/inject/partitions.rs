//! Link faults: slow links, random partitions, and partitions of specific shapes.

use crate::faults::{Act, Fault};
use crate::world::{Application, World};

impl<A: Application> World<A> {
    pub(super) fn partition(&mut self, act: &Act) {
        let group = self.random_group();
        if let Some((fault, links)) = act.cut_links(self.slots.len(), self.leader_of(group)) {
            self.report.faults.fired(fault);
            links.into_iter().for_each(|(from, to)| self.net.cut(from, to, fault));
        }
    }

    pub(super) fn slow_link(&mut self, from: usize, to: usize) {
        self.report.faults.fired(Fault::SlowLink);
        self.net.slow(from, to);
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
