//! Handles the apply worker's results: answers requests, advances Raft's applied index, and acts on
//! changes to the cluster's state.

use crate::StateMachine;
use crate::apply::AppliedBatch;
use crate::cluster::state::ClusterState;
use crate::core::action::StopReason;
use crate::core::decision::Decision;
use crate::core::effect::Effect;
use crate::core::events::{self, Event};
use crate::core::hash_check::Finding;
use crate::core::{Core, target_conf};
use crate::extension::CoreHooks;
use crate::multiraft::wire::NodeMessage;
use crate::types::version::ClusterVersion;
use crate::types::{AlarmKind, GroupId};
use std::sync::Arc;

impl<M: StateMachine> Core<M> {
    pub(super) fn on_applied(&mut self, mut batch: AppliedBatch<M>) {
        let group = batch.group;

        // While the store is behind, each batch would visit the queues of all groups in vain.
        self.facts.pressure = batch.pressure;
        if !self.facts.is_disk_behind() {
            self.release_throttled();
        }

        // The group may have been destroyed since the job ran.
        let Some(is_overtaken) = self.record_batch(&mut batch) else { return };
        M::Extension::on_changes(self, group, batch.changes, batch.replaced.is_some());
        let cluster_before = batch.root.map(|cluster| self.replace_cluster(cluster));

        // Answer before `on_cluster_changed`, which fails all pending requests if this member was
        // removed. The client that asked for that removal must get a success.
        for result in batch.results {
            self.answer_applied(result);
        }
        if let Some(before) = cluster_before {
            self.on_cluster_changed(&before);
        }

        // The applier has skipped the entries that an installed snapshot covers, so such a batch lacks
        // their configuration changes. Raft is notified of the snapshot instead, once that is durable.
        if !is_overtaken {
            self.facts.host.applied(group, batch.index, batch.confs);
        }

        M::Extension::on_progress(self, group);
        self.serve_reads(group);
        self.repair.pauses.on_applied(&self.groups[&group].state, &mut self.decisions);
    }

    /// Brings the group's state up to the batch, and returns whether an installed snapshot covers the
    /// batch. Returns `None` if this member no longer hosts the group.
    fn record_batch(&mut self, batch: &mut AppliedBatch<M>) -> Option<bool> {
        let entry = self.groups.get_mut(&batch.group)?;
        let state = &mut entry.state;
        state.applied = state.applied.max(batch.index);
        if batch.replaced.is_some() {
            entry.hashes.forget_own();
        }
        entry.hashes.on_applied(
            state.applied,
            batch.state_hash,
            std::mem::take(&mut batch.sampled_hashes),
        );

        if let Some(alarms) = batch.alarms.take() {
            let reports = events::of_alarms(batch.group, &state.alarms, &alarms);
            self.out.extend(reports.into_iter().map(Effect::Report));

            let had_nospace = state.has_alarm(AlarmKind::NoSpace);
            state.alarms = alarms;
            entry.nospace.on_alarms_changed(had_nospace, state.has_alarm(AlarmKind::NoSpace));
        }

        if batch.used_bytes > state.used_bytes {
            entry.nospace.on_growth();
        }
        state.used_bytes = batch.used_bytes;

        if let Some(meta) = &batch.replaced {
            state.replaced = meta.index;
            self.proposals.on_snapshot(batch.group, meta.term);
        }
        if batch.term > state.applied_term {
            state.applied_term = batch.term;
            self.proposals.on_new_term();
        }
        Some(batch.index <= state.replaced)
    }

    /// Publishes a new membership or catalogue, and returns the previous one.
    fn replace_cluster(&mut self, cluster: Arc<ClusterState>) -> Arc<ClusterState> {
        let before = std::mem::replace(&mut self.facts.cluster, cluster.clone());
        self.review_publication();

        let reports = events::of_members(&before, &cluster)
            .into_iter()
            .chain(events::of_moves(&before, &cluster));
        self.out.extend(reports.map(Effect::Report));
        self.emit(Effect::Root(cluster));
        before
    }

    /// Updates this member's groups and requests after the membership or the catalogue has changed.
    fn on_cluster_changed(&mut self, before: &ClusterState) {
        let cluster = self.facts.cluster.clone();
        self.follow_catalogue();

        // Raft has not been told of this batch yet, so it has the configuration from before a removal.
        if self.shutdown.notice_removal(&self.facts, &self.groups[&GroupId::ROOT].state.conf) {
            self.fail_requests(|_| true);
        }
        self.review_removal();

        self.facts.peers.forget_versions(&cluster.removed);
        self.upgrade.on_cluster_changed(&self.facts, &mut self.decisions);
        self.propose_version();

        // A new cluster's first writes must not wait a tick for the format that protects them.
        self.repair.follow_cluster_version(&self.facts, &mut self.decisions);
        if self.facts.is_superseded() {
            self.shutdown.stop_now(StopReason::IncarnationRefused);
        }

        // Wake the groups that the change concerns.
        for group in cluster.catalogue.changed_since(&before.catalogue) {
            self.wake(group);
            self.lifecycle.phase_changed(group, cluster.catalogue.phase(group));
        }
        if (&cluster.members, &cluster.departing) != (&before.members, &before.departing) {
            self.queue_wakes(|facts, group| target_conf::is_changing(&facts.cluster, group));
        }
        if cluster.catalogue.sites != before.catalogue.sites {
            self.rebalance_leaders();
        }
        self.moves.on_cluster_changed();

        for group in self.facts.host.awake() {
            self.retry_parked(group);
            M::Extension::on_progress(self, group);
        }
    }

    /// On a follower, sends the replica's hashes to the leader. On the leader, compares the hashes
    /// and raises CORRUPT on a mismatch. A failed replica reports even while it fetches a snapshot, because
    /// the leader may be withholding that on account of its last hash.
    pub(super) fn compare_replicas(&mut self, group: GroupId) {
        let entry = self.groups.get_mut(&group).expect("this member hosts the group");
        let has_failed = self.repair.failures.contains(group);
        if entry.leads() {
            if !has_failed && let Some(finding) = entry.hashes.compare(&self.facts, &entry.state) {
                self.on_mismatch(group, finding);
            }
            self.announce_wrong_replicas(group);
        } else if (has_failed || !self.fetches.contains(group))
            && let Some(hashes) = entry.hashes.take_report(&self.facts, &entry.state, has_failed)
        {
            let leader = entry.state.leader();
            if self.facts.cluster.version >= ClusterVersion::V6 {
                self.outbox.hashes(leader, (group, hashes));
            } else {
                self.send(leader, NodeMessage::StateHashes { group, hashes });
            }
        }
    }

    /// Tells the root group's leader, which decides on promotions and removals.
    fn announce_wrong_replicas(&mut self, group: GroupId) {
        let entry = self.groups.get_mut(&group).expect("this member hosts the group");
        for member in entry.hashes.take_wrong(&self.facts, &entry.state) {
            self.membership.note_differing(&self.facts, member);

            let leader = self.state(GroupId::ROOT).leader();
            let message = NodeMessage::ReplicaDiffers { member };
            if leader != self.facts.node() {
                self.decisions.send_if_supported(&self.facts, leader, message);
                self.carry_out();
            }
        }
    }

    fn on_mismatch(&mut self, group: GroupId, finding: Finding) {
        let Finding { mismatch, unalarmed } = finding;
        for member in unalarmed {
            self.execute(Decision::ProposeAlarm {
                group,
                member,
                kind: AlarmKind::Corrupt,
                is_raised: true,
            });
        }
        for &member in &mismatch.wrong {
            M::Extension::on_diverged(self, group, member, mismatch.index);
        }

        self.emit(Effect::Report(Event::HashMismatch(group, mismatch)));
        self.check_fitness(group);
    }
}
