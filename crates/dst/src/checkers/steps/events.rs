//! Checks the effects that clients and operators can see: views, answers and reported events. Passes
//! what a timed run needs to its checker.

use super::Inspection;
use crate::kit::raft::Checked;
use crate::timed::Task;
use crate::{broken, ensure};
use quorate_engine::StateMachine;
use quorate_engine::core::action::{Action, AnswerOf, RequestResult, Token};
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::multiraft::output::SoftState;
use quorate_engine::repair::RepairEvent;
use quorate_engine::types::transfer::TransferDelay;
use quorate_engine::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::{Note, Role};

impl Inspection<'_> {
    pub(super) fn follow_requests<M: StateMachine>(&mut self, action: &Action<M>) {
        match *action {
            Action::Propose { group, token, .. } | Action::Read { group, token } => {
                self.monitors.requests.insert(token.0, group);
                self.coverage.on_request(self.m, token.0, self.now_us);
            }
            Action::Cancel { token } => _ = self.end_request(token),
            Action::SnapshotDurable { group, .. } => {
                self.checkers.unsaved_imports.remove(&(group, self.monitors.node));
                if let Some(time) = &mut self.checkers.time {
                    time.on_snapshot_durable(self.now_us, group, self.m);
                }
            }
            _ => {}
        }
    }

    fn end_request(&mut self, token: Token) -> Option<GroupId> {
        self.coverage.on_request_ended(self.m, token.0);
        self.monitors.requests.remove(&token.0)
    }

    pub(super) fn on_effect<M: StateMachine>(&mut self, effect: &Effect<M>) -> Checked {
        match effect {
            &Effect::View { group, applied, .. } => return self.check_view(group, applied),
            Effect::Answer { token, answer } => return self.check_visible::<M>(*token, answer),
            Effect::Report(event) => return self.on_event(event),
            Effect::Core(Action::CheckpointDone { trim_to, .. }) => {
                return self.check_checkpoint_holds(trim_to);
            }
            Effect::Core(Action::SnapshotFailed { .. }) => probe("pin-refused"),
            Effect::Core(Action::SnapshotRefused { .. }) => probe("snapshot-refused"),
            Effect::SendChunk { .. } => probe("snapshot-chunk-served"),
            Effect::Root(root) => {
                let is_hosted = |group| root.catalogue.is_on(group, self.monitors.node);
                self.monitors.published.retain(|group, _| is_hosted(*group));
                if let Some(time) = &mut self.checkers.time {
                    time.retain_replicas(self.m, is_hosted);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// A reader that follows another must not see an older state.
    pub fn check_view(&mut self, group: GroupId, applied: LogIndex) -> Checked {
        let before = self.monitors.published.insert(group, applied);
        ensure!(
            before <= Some(applied),
            "publication-order",
            "member {} publishes a view of group {group} at index {applied}, after one at {before:?}",
            self.m
        );
        Ok(())
    }

    /// A client that has this answer may read at once, and must then see what the answer covers.
    fn check_visible<M: StateMachine>(
        &mut self,
        token: Token,
        answer: &RequestResult<M>,
    ) -> Checked {
        // The member's status comes from its core, whichever worker sends the answer.
        if let (Ok(AnswerOf::Root { index, .. }), Some(followed)) =
            (answer, self.monitors.followed_root)
        {
            ensure!(
                followed >= *index,
                "told-too-early",
                "member {} answers entry {index}, but its core has handled only {followed}",
                self.m
            );
        }

        let Some(group) = self.end_request(token) else { return Ok(()) };
        let Ok(AnswerOf::Applied { index, .. } | AnswerOf::Barrier { applied: index, .. }) = answer
        else {
            return Ok(());
        };

        let published = self.monitors.published.get(&group);
        ensure!(
            published.is_none_or(|published| published >= index),
            "told-too-early",
            "member {} answers a request with index {index} of group {group}, but its readers see \
             only {published:?}",
            self.m
        );
        Ok(())
    }

    fn on_event(&mut self, event: &Event) -> Checked {
        self.time_event(event);

        match event {
            Event::Raft(group, note @ Note::BadMessage { .. }) => {
                // A wiped member has lost the entries to which a delayed message refers.
                if !self.is_wiped {
                    return broken!(
                        "bad-message",
                        format!("member {} group {group}: {note}", self.m)
                    );
                }
            }
            Event::Raft(_, note) => probe(note.name()),
            Event::Repair(event) => return self.on_repair_event(event),
            Event::SnapshotOffered { group, meta, .. } => {
                let pinned = &mut self.monitors.pinned;
                pinned.insert(*group, meta.index);
                if pinned.iter().any(|(other, at)| other != group && *at == meta.index) {
                    probe("pins-at-one-index");
                }
            }
            Event::LeaderTransferBegun { .. } => self.checkers.transfer_us = self.now_us,
            Event::LeaderTransferPostponed {
                group, delay: TransferDelay::FailedAttempt, ..
            } => {
                self.checkers.failed_transfer_us.insert(*group, self.now_us);
            }
            Event::SnapshotInstalled { .. } => probe("snapshot-installed"),
            Event::Checkpointed(_) => probe("checkpoint-finished"),
            Event::Defragmented { .. } => probe("defragmented"),
            Event::SpaceRecovered(_) => probe("room-again"),
            Event::TransferFailed(..) => probe("managed/transfer-failed"),
            Event::DiskChanged(report) => {
                let is_short = report.condition().contains(&true);
                self.checkers.on_space_report(self.now_us, self.m, is_short);
            }
            Event::SnapshotTooLarge(_)
            | Event::HashMismatch(..)
            | Event::Compacted(_)
            | Event::DefragmentationStarted { .. } => {}
            other => probe(other.name()),
        }
        Ok(())
    }

    fn on_repair_event(&self, event: &RepairEvent) -> Checked {
        if !matches!(event, RepairEvent::Status(_)) {
            probe(event.name());
        }
        ensure!(
            self.damage.is_some() || !reveals_damage(event),
            "false-damage",
            "member {} has an intact disk, but: {event}",
            self.m
        );
        Ok(())
    }

    fn time_event(&mut self, event: &Event) {
        let Some(time) = &mut self.checkers.time else { return };
        let machine = |id: &NodeId| self.checkers.machines.get(id).copied();

        match event {
            Event::LeaderTransferBegun { group, to, .. } => {
                machine(to).into_iter().for_each(|to| time.on_transfer(self.now_us, *group, to));
            }
            Event::SnapshotOffered { group, to, .. } => {
                if let Some(to) = machine(to) {
                    time.on_snapshot_offered(self.now_us, *group, to);
                }
            }
            Event::SnapshotInstalled { group, .. } => {
                time.on_snapshot_installed(self.now_us, *group, self.m);
            }
            _ => {}
        }
    }

    pub(super) fn time_roles(&mut self, roles: &[SoftState]) -> Checked {
        let Some(time) = &mut self.checkers.time else { return Ok(()) };
        roles.iter().try_for_each(|soft| {
            let term = (soft.role == Role::Leader).then_some(soft.term.0);
            time.on_role(self.now_us, soft.group, self.m, term)
        })
    }

    pub(super) fn time_memory(&mut self, task: Task, is_short: impl FnOnce() -> bool) {
        if let Some(time) = &mut self.checkers.time {
            time.on_memory(self.now_us, self.m, task, is_short());
        }
    }

    pub(super) fn time_commit(&mut self, group: GroupId, index: LogIndex) {
        let Some(time) = &mut self.checkers.time else { return };
        for id in self.checkers.safety.confs.newest(group).members() {
            if let Some(&m) = self.checkers.machines.get(&id) {
                time.on_commit(self.now_us, group, m, index);
            }
        }
    }

    pub(super) fn time_publication(&mut self, group: GroupId, index: LogIndex) -> Checked {
        let Some(time) = &mut self.checkers.time else { return Ok(()) };
        time.on_publication(self.now_us, group, self.m, index)
    }
}

/// Returns whether the event says that synced data has changed on the disk.
pub fn reveals_damage(event: &RepairEvent) -> bool {
    matches!(
        event,
        RepairEvent::EntriesDamaged { was_synced: true, .. }
            | RepairEvent::PageDamaged(..)
            | RepairEvent::PageRepaired(..)
            | RepairEvent::Quarantined(_)
            | RepairEvent::SegmentRetired(_)
            | RepairEvent::FileDeleted(_)
            | RepairEvent::FileRestored(_)
    )
}
