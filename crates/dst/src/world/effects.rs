//! Performs the effects of a member's core and workers, and shows them to the checkers.

use crate::faults::Fault;
use crate::faults::crash_points::Moment;
use crate::kit::raft::Checked;
use crate::world::{Application, Event, World, decode_entry};
use crate::{broken, ensure};
use quorate_engine::apply::snapshots::InstallStep;
use quorate_engine::core::action::{Action, AnswerOf};
use quorate_engine::core::effect::Effect;
use quorate_engine::multiraft::ApplyJob;
use quorate_engine::types::{Entry, EntryKind, GroupId, LogIndex, NodeId, Payload, Term};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::store::StoreJob;
use quorate_engine::workers::wal::WalJob;
use quorate_raft::{Note, Role};
use quorate_storage::wal::Record;

impl<A: Application> World<A> {
    /// Performs the effects of the core or a worker in order, then schedules the workers.
    pub fn perform(&mut self, m: usize, effects: Vec<Effect<A::Machine>>) -> Checked {
        for effect in effects {
            if let Some(kind) = Moment::of(&effect, A::is_publication)
                && self.crashes_before(m, kind)
            {
                return Ok(());
            }
            match A::on_effect(self, m, effect)? {
                Some(Effect::Stop(reason)) => {
                    self.schedule_workers(m);
                    return self.stopped(m, reason);
                }
                Some(effect) => self.perform_effect(m, effect)?,
                None => {}
            }
            // Skip the remaining effects if this one has stopped the member. That happens when
            // reading the data for a response hits damage on the disk.
            if self.slots[m].live.is_none() {
                return Ok(());
            }
        }
        self.schedule_workers(m);
        let _ = self.crashes_at_end(m);
        Ok(())
    }

    fn perform_effect(&mut self, m: usize, effect: Effect<A::Machine>) -> Checked {
        let node = self.slots[m].node;
        match &effect {
            Effect::Log(WalJob::Write(batch)) => {
                for record in &batch.batch.records {
                    if let Record::Append { group, entries } = record {
                        self.checkers.safety.on_append(node, *group, entries)?;
                        self.changes_proposed(m, *group, entries)?;
                    }
                }
            }
            Effect::State(ApplyWorkerJob::Apply(job)) => self.on_apply_job(m, job)?,
            Effect::Store(StoreJob::Install(step)) => {
                self.service.transfers.record(m, step);
                match step {
                    InstallStep::Begin { .. } => self.freeze_during_fetch(m),
                    InstallStep::Finish { group } => self.destroy_before_install(m, *group),
                    _ => {}
                }
            }
            Effect::State(ApplyWorkerJob::Defragment) => ensure!(
                !self.live(m).applier().is_asked_to_defragment(),
                "defragments-twice",
                "member {m} was asked to defragment while a defragmentation was pending"
            ),
            Effect::Core(Action::VersionPrepared { version }) => {
                self.check_prepared(m, *version)?;
                self.add_member_before_version(*version);
            }
            Effect::Core(Action::SnapshotFailed { .. }) => {
                self.report.coverage.reached("pin-refused")
            }
            Effect::Core(Action::SnapshotRefused { .. }) => {
                self.report.coverage.reached("snapshot-refused");
            }
            Effect::Core(Action::CheckpointDone { trim_to, .. }) => {
                self.note(|| format!("{m} finishes a checkpoint: trim_to {trim_to:?}"));
                self.check_checkpoint(m, trim_to)?;
            }
            _ => {}
        }
        let outside = match effect {
            // An effect addressed to the core reaches it as an action, after a short delay.
            Effect::Core(action) => {
                self.deliver(m, action);
                None
            }
            effect => self.live(m).member.take(effect),
        };
        match outside {
            None
            | Some(
                Effect::View { .. } | Effect::Pressure(_) | Effect::Extension(_) | Effect::Wake(_),
            ) => {}
            Some(Effect::Send { to, message }) => self.send(m, to, message)?,
            Some(Effect::SendChunk { to, message }) => {
                let p = self.slots[m].process;
                self.report.coverage.reached("snapshot-chunk-served");
                self.after(0, Event::Bulk { m, p, to, message: Box::new(message) });
            }
            Some(Effect::Answer { token, answer }) => {
                if let Ok(AnswerOf::Root { index, .. }) = answer {
                    self.check_core_knows(m, GroupId::ROOT, index)?;
                }
                self.check_read_barrier(m, token, &answer)?;
                self.on_change_response(token, &answer);
                self.time_stage(token.0, "left the core");
                A::on_answer(self, m, token.0, answer)?;
            }

            Some(Effect::Roles { roles, .. }) => {
                roles.iter().try_for_each(|soft| self.time_leader(soft.group))?;
                for soft in roles.iter().filter(|soft| soft.role == Role::Leader) {
                    self.replay_held_copies(m, soft.group);
                    if self.chaos.transfer == Some((soft.group, m)) {
                        self.chaos.transfer = None;
                        self.report.faults.mattered(Fault::Transfer);
                    }
                }
            }
            Some(Effect::Root(root)) => {
                self.live(m).follow_root(&root);

                // Close all streams to removed members.
                for id in &root.removed {
                    self.disconnect(m, *id);
                }
            }
            Some(Effect::Refuse(peer, refusal)) => {
                self.note(|| format!("{m} refuses {peer}: {refusal:?}"));
                self.disconnect(m, peer);
            }
            Some(Effect::Report(event)) => self.on_log_event(m, &event)?,
            Some(other) => unreachable!("{other:?} is handled elsewhere"),
        }
        Ok(())
    }

    /// Checks that the core has handled the entry at `index`, which member `m` is about to answer.
    pub fn check_core_knows(&mut self, m: usize, group: GroupId, index: LogIndex) -> Checked {
        let followed = self.live(m).member.core.applied_index(group);
        ensure!(
            followed.is_none_or(|followed| followed >= index),
            "told-too-early",
            "member {m} answered entry {index}, but its core has handled only {followed:?}"
        );
        Ok(())
    }

    fn disconnect(&mut self, m: usize, peer: NodeId) {
        if let Some(other) = self.index_of(self.slots[m].setup.cluster, peer) {
            self.net.disconnect(m, other);
        }
    }

    /// Checks the committed entries of an apply job, and applies the new ones to the model.
    fn on_apply_job(&mut self, m: usize, job: &ApplyJob) -> Checked {
        let node = self.slots[m].node;
        if self.slots[m].wiped {
            return broken!("wiped-applies", format!("{node} was wiped, but applies entries"));
        }
        self.check_entries(m, job)?;
        if let Some(change) = job.entries.iter().rfind(|it| it.kind == EntryKind::ConfChange) {
            self.check_commit_on_disk(m, job.group, change.index)?;
        }
        // `on_apply` needs an upper bound on the term in which the entries were committed. Use the
        // replica's current term, or `u64::MAX` if the replica is being dropped and has no Raft
        // status.
        let raft_state = self.live(m).raft_state(job.group);
        let term = raft_state.map_or(Term(u64::MAX), |raft_state| raft_state.term);
        let fresh = match self.must_sync_before_applying(m, job) {
            true => self.checkers.safety.on_apply(node, job.group, term, &job.entries)?,
            false => self.checkers.safety.on_early_apply(node, job.group, term, &job.entries)?,
        };
        for entry in fresh {
            self.report.trace.word(entry.index.0);
            self.time_commit(job.group, entry.index);
            for (call, payload) in decode_entry::<A>(entry) {
                self.time_stage(call, "was committed");
                match payload {
                    Payload::Cluster(command) => self.on_cluster_command(entry.index, &command)?,
                    Payload::Machine(_) => self.record_probe(job.group, call, (true, false)),
                }
            }
            let done = A::on_commit(self, job.group, entry);
            self.report.trace.commit(self.now_us, m, job.group, (entry.index, entry.term), || {
                self.app.describe_commit(job.group, entry)
            });
            done?;
        }
        Ok(())
    }

    /// Records an event that a Raft replica logs, and fails if it reports a bad message.
    pub fn on_raft_event(&mut self, m: usize, group: GroupId, note: &Note) -> Checked {
        // A wiped member may legitimately reject a delayed duplicate of a message, because it has
        // lost the entries that the message refers to.
        let is_bad = matches!(note, Note::BadMessage { .. });
        if is_bad && !self.slots[m].wiped {
            return broken!("bad-message", format!("member {m} group {group}: {note}"));
        }
        if !is_bad {
            self.report.coverage.reached(note.name());
        }
        self.note(|| format!("{m} group {group}: {note}"));
        Ok(())
    }

    /// Calls `on_change_proposed` for each configuration change in `entries` that member `m` has
    /// just proposed as leader. That hook may crash or isolate the leader.
    fn changes_proposed(&mut self, m: usize, group: GroupId, entries: &[Entry]) -> Checked {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
            let raft_state = self.slots[m].live.as_ref().and_then(|live| live.raft_state(group));
            if raft_state
                .is_some_and(|raft_state| raft_state.is_leader && raft_state.term == entry.term)
            {
                self.check_proposed_change(m, group, entry)?;
                self.on_change_proposed(m, group, (entry.index, entry.term));
            }
        }
        Ok(())
    }
}
