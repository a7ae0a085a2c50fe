//! Checks that a member starts only from durable state, and with all that it had synced.

use super::Inspection;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::older_checkpoint::without_newest_meta;
use crate::coverage::unrecorded;
use crate::kit::raft::{Checked, LogShape, RaftState};
use crate::{broken, ensure};
use quorate_engine::StateMachine;
use quorate_engine::boot::engine::Engine;
use quorate_engine::core::Core;
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::types::{GroupId, LogIndex};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Inspection<'_> {
    pub(super) fn on_start<M: StateMachine>(&mut self, engine: &Engine<M>) -> Checked {
        self.record_start(engine);

        let wal_dir = &self.monitors.files.wal_dir;
        let logs = match unrecorded(|| LogShape::read_all(Arc::new(self.disk.fork()), wal_dir)) {
            Ok(logs) => logs,
            Err(_) if self.damage.is_some() => return Ok(()),
            Err(error) => {
                return broken!("recovered-not-durable", format!("member {}: {error}", self.m));
            }
        };
        self.check_recovered_store(engine.state.applier.store().checkpoint(), &logs)?;
        self.check_recovered_logs(&engine.core, &logs)?;

        if self.is_wiped {
            return Ok(());
        }
        self.checkers.safety.on_recovered(self.monitors.node, logs)
    }

    fn record_start<M: StateMachine>(&mut self, engine: &Engine<M>) {
        let Engine { core, log, state, .. } = engine;
        let monitors = &mut *self.monitors;
        monitors.node = core.config().node;
        monitors.files.begin(&log.wal, state.applier.store());

        for group in core.group_ids() {
            monitors.applied.extend(core.applied_index(group).map(|index| (group, index)));
            if let Some(replica) = core.replica(group) {
                let damaged = replica.damaged_from(LogIndex::ZERO);
                monitors.damaged_at_start.extend(damaged.map(|it| (group, it.index, it.term)));
            }
        }
        if self.is_wiped {
            return;
        }

        let checkers = &mut *self.checkers;
        checkers.on_space_report(self.now_us, self.m, false);
        checkers.early.read_indexes.on_start(monitors.node);
        checkers.machines.insert(monitors.node, self.m);
        checkers.grace_periods.on_setting(core.config().deleted_grace_ms);

        // An import is promised only once it is durable. Without it, the group is new again.
        let unsaved = checkers.unsaved_imports.extract_if(.., |(_, at)| *at == monitors.node);
        let imports = Vec::from_iter(unsaved.map(|(group, _)| group));
        imports.iter().for_each(|group| checkers.safety.found(*group, vec![monitors.node]));

        for (&group, &applied) in &monitors.applied {
            if (imports.contains(&group) && applied > BOOT_INDEX
                || !checkers.safety.confs.is_known(group))
                && let Some(status) = core.status(group).filter(|it| !it.conf.voters.is_empty())
            {
                checkers.safety.adopt(group, applied, status.conf);
            }
        }
        if checkers.roots.is_empty()
            && let Some(&applied) = monitors.applied.get(&GroupId::ROOT)
            && applied > LogIndex::ZERO
        {
            checkers.roots.insert(applied, (core.root().clone(), monitors.node));
        }
    }

    fn check_recovered_store(
        &self,
        checkpoint: u64,
        logs: &BTreeMap<GroupId, LogShape>,
    ) -> Checked {
        let (m, path) = (self.m, &self.monitors.files.store);
        if self.damage.is_some() {
            return Ok(());
        }

        let checkpoint = checkpoint + u64::from(is_corrupted("recovered-not-durable"));
        let durable = self.verify_durable_store();
        ensure!(
            durable == Ok(checkpoint),
            "recovered-not-durable",
            "member {m} starts with checkpoint {checkpoint}, but a power failure would leave \
             {durable:?}"
        );

        let older = unrecorded(|| without_newest_meta(&self.disk.fork(), path, Some(logs)));
        ensure!(
            older.is_ok(),
            "older-checkpoint",
            "member {m} starts with an unusable older checkpoint: {older:?}"
        );
        Ok(())
    }

    fn check_recovered_logs<M: StateMachine>(
        &self,
        core: &Core<M>,
        logs: &BTreeMap<GroupId, LogShape>,
    ) -> Checked {
        let (m, node) = (self.m, self.monitors.node);
        for (group, log) in logs {
            let Some(state) = core.status(*group).map(RaftState::from) else { continue };

            // A sole voter starts an election at once, and may not have synced its own vote yet.
            let is_alone = state.conf.voters == [node] && !state.conf.is_joint();
            let campaigns = is_alone && (state.term, state.vote) == (log.hard.term.next(), node);
            ensure!(
                state.last == log.last()
                    && (campaigns || (state.term, state.vote) == (log.hard.term, log.hard.vote)),
                "recovered-not-durable",
                "member {m} group {group} starts with {state:?}, but a power failure would leave a \
                 Raft log that ends at {} and the hard state {:?}",
                log.last(),
                log.hard
            );
        }
        Ok(())
    }
}
