//! Stops and resumes the replicas whose state machines fail, and begins imports.

use crate::StateMachine;
use crate::apply::records::RecordStream;
use crate::apply::snapshots::Pin;
use crate::core::Core;
use crate::core::effect::Effect;
use crate::effects::jobs::StoreJob;
use crate::types::callback::Callback;
use crate::types::{Error, GroupId, LogIndex, ReplicaFailure, Term};
use quorate_raft::types::message::SnapshotMeta;

impl<M: StateMachine> Core<M> {
    /// Returns why this member has stopped its replica of the group, if it has.
    pub(crate) fn failure(&self, group: GroupId) -> Option<&ReplicaFailure> {
        self.repair.failures.get(group)
    }

    pub(super) fn on_replica_failed(&mut self, group: GroupId, failure: ReplicaFailure) {
        if !self.groups.contains_key(&group) {
            return;
        }
        self.repair.failures.on_failed(&self.facts, group, failure, &mut self.decisions);

        // The other replicas may still apply these proposals.
        for seq in self.proposals.requests_of(|other| other == group) {
            self.fail(seq, &Error::Timeout);
        }
        self.fail_reads_and_transfers(group, &Error::Damaged);

        self.wake(group);
        self.check_fitness(group);
    }

    pub(super) fn begin_import(
        &mut self,
        group: GroupId,
        (index, term): (LogIndex, Term),
        items: RecordStream,
        outcome: Callback<Result<(), String>>,
    ) {
        let node = self.facts.node();
        let Some(status) = self.status(group).filter(|it| it.conf.members() == [node]) else {
            return outcome.call(Err("the group has moved or was deleted".into()));
        };

        let meta = SnapshotMeta { index, term: term.max(status.term), conf: status.conf };
        let restore = |replica: &mut quorate_raft::Replica, fx: &mut _| {
            replica.restore_from(node, meta.clone(), fx)
        };
        if !self.facts.host.with_replica(group, restore) {
            return outcome.call(Err("Raft has refused the log position".into()));
        }

        // The IDs of the applier's snapshots are odd.
        let pin = Pin { group, id: 2 * group.0, meta, trees: Vec::new() };
        self.emit(Effect::Store(StoreJob::OfferStreamed(Box::new((pin, items)))));
        self.repair.imports.begin(group, outcome);
    }
}
