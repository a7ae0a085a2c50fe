//! Performs the effects of a member's core and workers.

use crate::faults::Fault;
use crate::faults::crash_points::Moment;
use crate::kit::raft::Checked;
use crate::world::{Application, Event, World, decode_entry};
use quorate_engine::apply::snapshots::InstallStep;
use quorate_engine::core::action::Action;
use quorate_engine::core::effect::Effect;
use quorate_engine::types::{Entry, EntryKind, GroupId, NodeId, Payload};
use quorate_engine::witness::Step;
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::store::StoreJob;
use quorate_engine::workers::wal::WalJob;
use quorate_raft::Role;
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
            self.show(m, |_| Step::Executing(&effect))?;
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
        match &effect {
            Effect::Log(WalJob::Write(batch)) => {
                for record in &batch.batch.records {
                    if let Record::Append { group, entries } = record {
                        self.changes_proposed(m, *group, entries);
                    }
                }
            }
            Effect::State(ApplyWorkerJob::Apply(job)) => self.check_entries(m, job)?,
            Effect::Store(StoreJob::Install(step)) => {
                self.service.transfers.record(m, step);
                match step {
                    InstallStep::Begin { .. } => self.freeze_during_fetch(m),
                    InstallStep::Finish { group } => self.destroy_before_install(m, *group),
                    _ => {}
                }
            }
            Effect::State(ApplyWorkerJob::PrepareVersion(version)) => {
                self.chaos.upgrades.permit(m, *version);
            }
            Effect::Core(Action::VersionPrepared { version }) => {
                self.check_prepared(m, *version)?;
                self.add_member_before_version(*version);
            }
            Effect::Core(Action::CheckpointDone { trim_to, .. }) => {
                self.note(|| format!("{m} finishes a checkpoint: trim_to {trim_to:?}"));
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
                self.after(0, Event::Bulk { m, p, to, message: Box::new(message) });
            }
            Some(Effect::Answer { token, answer }) => {
                self.on_change_response(token, &answer);
                self.time_stage(token.0, "left the core");
                A::on_answer(self, m, token.0, answer)?;
            }

            Some(Effect::Roles { roles, .. }) => {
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

    fn disconnect(&mut self, m: usize, peer: NodeId) {
        if let Some(other) = self.index_of(self.slots[m].setup.cluster, peer) {
            self.net.disconnect(m, other);
        }
    }

    /// Passes an entry to the model when the first member hands it to its apply worker.
    pub(super) fn on_commit(&mut self, m: usize, group: GroupId, entry: &Entry) -> Checked {
        self.report.trace.word(entry.index.0);
        for (call, payload) in decode_entry::<A>(entry) {
            self.time_stage(call, "was committed");
            match payload {
                Payload::Cluster(command) => self.chaos.roster.on_command(&command),
                Payload::Machine(_) => self.record_probe(group, call, (true, false)),
            }
        }

        let done = A::on_commit(self, group, entry);
        self.report.trace.commit(self.now_us, m, group, (entry.index, entry.term), || {
            self.app.describe_commit(group, entry)
        });
        done
    }

    /// Calls `on_change_proposed` for each configuration change in `entries` that member `m` has
    /// just proposed as leader. That hook may crash or isolate the leader.
    fn changes_proposed(&mut self, m: usize, group: GroupId, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
            let raft_state = self.slots[m].live.as_ref().and_then(|live| live.raft_state(group));
            if raft_state
                .is_some_and(|raft_state| raft_state.is_leader && raft_state.term == entry.term)
            {
                self.on_change_proposed(m, group, (entry.index, entry.term));
            }
        }
    }
}
