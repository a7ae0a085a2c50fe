//! Clusters in the states from which tests begin.

use super::{KeyValue, TestCluster, Tune};
use quorate_engine::boot::BootConfig;
use quorate_engine::{ClusterVersion, GroupId, NodeId};

impl<K: KeyValue> TestCluster<K> {
    /// Returns a cluster in which every group has a leader.
    pub fn settled(members: usize, groups: u64, tune: Tune<K>) -> Self {
        let mut cluster = Self::new(members, groups, tune);
        cluster.settle(groups);
        cluster
    }

    /// Like `settled`, and also returns the root group's leader.
    pub fn led(members: usize, groups: u64, tune: Tune<K>) -> (Self, NodeId) {
        let cluster = Self::settled(members, groups, tune);
        let leader = cluster.leader(GroupId::ROOT).expect("it has settled");
        (cluster, leader)
    }

    /// Returns a single member with two groups, and nothing left to checkpoint.
    pub fn idle_member(tune: Tune<K>) -> (Self, NodeId) {
        let (mut cluster, id) = Self::led(1, 2, tune);
        cluster.run(3_000);
        (cluster, id)
    }

    /// Returns three members with balanced leaders, on which only the root group is awake.
    pub fn quiesced(groups: u64) -> Self {
        let mut cluster = Self::settled(3, groups, |it| it.core.quiescence.woken_per_tick = 2);
        cluster.run(6_000);
        cluster.wait_until_quiesced();
        cluster
    }

    #[track_caller]
    pub fn wait_until_quiesced(&mut self) {
        self.run_until("quiescence", 10_000, |it| {
            it.running().all(|live| live.member.core.awake_groups() == 1)
        });
    }

    /// Returns three members that began at cluster version 1, and now support version 2.
    pub fn upgraded(tune: impl Fn(usize, &mut BootConfig<K::Machine>)) -> Self {
        let mut cluster = Self::new(3, 1, |it| it.core.upgrade.supported = ClusterVersion::V1);
        cluster.wait_until_acquainted();
        for (at, id) in cluster.ids().into_iter().enumerate() {
            tune(at, cluster.config(id));
            cluster.restart_with(id, ClusterVersion::V2);
        }
        cluster
    }

    /// Restarts the member on the release that supports this version.
    pub fn restart_with(&mut self, id: NodeId, supported: ClusterVersion) {
        self.config(id).core.upgrade.supported = supported;
        self.restart(id);
        self.wait_until_acquainted();
    }

    /// Waits until all members are connected, and know the leader and each other's names.
    fn wait_until_acquainted(&mut self) {
        self.run(300);
        self.ids().into_iter().for_each(|id| self.settle_at(id, 1));
        self.run_until("all names", 20_000, |it| {
            it.running().all(|live| live.root().members.values().all(|it| !it.name.is_empty()))
        });
        self.converge(1);
    }
}
