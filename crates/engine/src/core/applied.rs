//! Handles the apply worker's results: answers requests, advances Raft's applied index, and acts on
//! changes to the cluster's state.

use super::action::StopReason;
use super::effect::Effect;
use super::{Core, events};
use crate::StateMachine;
use crate::apply::AppliedBatch;
use crate::cluster::state::ClusterState;
use crate::extension::CoreHooks;
use crate::types::AlarmKind;
impl<M: StateMachine> Core<M> {
    pub(super) fn applied(&mut self, batch: AppliedBatch<M>) {
        let AppliedBatch { group, index, .. } = batch;
        self.pressure = batch.pressure;
        // Otherwise each batch would visit the queues of all groups in vain.
        if !self.is_behind() {
            self.release_throttled();
        }
        // The group may have been destroyed since the job ran.
        let Some(entry) = self.groups.get_mut(&group) else { return };
        entry.applied = entry.applied.max(index);
        entry.state_hash = (entry.applied, batch.state_hash);
        entry.follow_hash(batch.sampled_hashes);
        if let Some(alarms) = batch.alarms {
            let reports = events::of_alarms(group, &entry.alarms, &alarms).into_iter();
            self.out.extend(reports.map(Effect::Report));
            let has_nospace = |all: &[(_, _)]| all.iter().any(|it| it.1 == AlarmKind::NoSpace);
            entry.is_disarmed |= has_nospace(&entry.alarms) && !has_nospace(&alarms);
            entry.alarms = alarms;
            entry.nospace_proposed_ms = None;
        }

        entry.is_disarmed &= batch.used_bytes <= entry.used_bytes;
        entry.used_bytes = batch.used_bytes;

        if let Some(meta) = &batch.replaced {
            entry.replaced = meta.index;
            self.requests.on_snapshot(group, meta.term);
        }
        if batch.term > entry.applied_term {
            entry.applied_term = batch.term;
            self.requests.on_new_term();
        }
        // Whether an installed Raft snapshot covers this batch. Such a batch must not be reported
        // to Raft as applied: the applier skipped its entries, so it lacks their configuration
        // changes. Raft is notified of the snapshot instead, once that is durable.
        let overtaken = index <= entry.replaced;
        M::Extension::on_changes(self, group, batch.changes, batch.replaced.is_some());
        let root_before = batch.root.is_some().then(|| self.root.clone());
        if let Some(root) = batch.root {
            let reports = events::of_members(&self.root, &root).into_iter();
            let reports = reports.chain(events::of_moves(&self.root, &root));
            self.out.extend(reports.map(Effect::Report));
            self.root = root.clone();
            self.requests.on_membership_change();
            self.out.push(Effect::Root(root));
        }
        // Respond before calling `root_changed`, which fails all pending requests if this member
        // was removed. The client that asked for that removal must get a success.
        for result in batch.results {
            self.answer_applied(result);
        }
        if let Some(before) = root_before {
            self.root_changed(&before);
        }
        if !overtaken {
            self.host.applied(group, index, batch.confs);
        }
        M::Extension::on_progress(self, group);
        self.serve_reads(group);
        self.review_pause(group);
    }

    /// Updates this member's groups and requests after the membership or the catalogue has changed.
    fn root_changed(&mut self, before: &ClusterState) {
        let node = self.config.node;
        self.follow_catalogue();
        self.check_removal();
        self.follow_version();
        let bound = self.root.members.get(&node).and_then(|member| member.incarnation);
        if bound.is_some_and(|bound| bound != self.config.incarnation) {
            self.shutdown.stop_now(StopReason::IncarnationRefused);
        }
        let root = self.root.clone();
        for group in root.catalogue.changed_since(&before.catalogue) {
            self.host.wake(group);
            self.lifecycle.phase_changed(group, root.catalogue.phase(group));
        }
        if (&root.members, &root.departing) != (&before.members, &before.departing) {
            self.queue_wakes(|core, group| core.is_changing(group));
        }
        if root.catalogue.sites != before.catalogue.sites {
            self.review_leaders();
        }
        self.moves.settled = None;
        for group in self.host.awake() {
            self.retry_parked(group);
            M::Extension::on_progress(self, group);
        }
    }
}
