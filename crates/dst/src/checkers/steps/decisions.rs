//! Passes a core's decisions about repairs, scrubs, fetches and upgrades to their monitors.

use super::{Inspection, check_locked};
use crate::checkers::monitors::Monitors;
use crate::checkers::monitors::discards::Discard;
use crate::checkers::monitors::finalization::Situation;
use crate::checkers::monitors::scrub_schedule::Step;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::StateMachine;
use quorate_engine::apply::snapshots::InstallStep;
use quorate_engine::core::Core;
use quorate_engine::core::action::{Action, AnswerOf};
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::repair::{
    RepairAction, RepairEvent, RepairMessage, StoreRepairJob, WalRepairJob,
};
use quorate_engine::types::{GroupId, LogIndex, NodeId};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::store::StoreJob;
use quorate_engine::workers::wal::WalJob;
use quorate_raft::Role;

impl Inspection<'_> {
    /// Records an action that the core is about to handle.
    pub(super) fn follow_decisions<M: StateMachine>(&mut self, core: &Core<M>, action: &Action<M>) {
        let Monitors { discards, fetches, finalization, scrub, .. } = &mut *self.monitors;
        let (mut now_ms, config) = (core.now_ms(), core.config());
        match action {
            Action::Tick { now_ms: tick_ms } => {
                now_ms = now_ms.max(*tick_ms);
                fetches.tick_ms.get_or_insert(now_ms);
                if let Some(config) = core.scrub_config() {
                    scrub.on_tick(now_ms, config);
                }
            }
            Action::Repair(RepairAction::ConfigureScrub(config)) => {
                return scrub.on_configured(*config);
            }
            Action::Repair(RepairAction::StartScrub(request)) => return scrub.on_request(*request),
            Action::Repair(RepairAction::Scrubbed { bytes, is_done, .. }) => {
                return scrub.on_read(*bytes, *is_done, config.tick_ms);
            }
            Action::Frame { from, message: NodeMessage::Repair(message), .. } => {
                if let RepairMessage::EntryReply { request, holding, committed } = &**message {
                    discards.on_answer(*from, request, holding, *committed);
                }
                return;
            }
            Action::Frame { message: NodeMessage::SnapshotChunk(_), .. } => {
                return fetches.on_chunk_arrived();
            }
            Action::ChunkInstalled(_) => return fetches.on_chunk_installed(),
            Action::FinalizeUpgrade { token } => finalization.on_request(now_ms, *token),
            Action::PeerSupports { peer, version } => {
                finalization.peers.entry(*peer).or_default().supported = Some(*version);
            }
            Action::Frame { from, message: NodeMessage::VersionReport(report), .. }
                if core.root().members.contains_key(from) =>
            {
                let peer = finalization.peers.entry(*from).or_default();
                (peer.holds, peer.reported_ms) = (report.hold, Some(now_ms));
            }
            Action::Frame {
                message: NodeMessage::PrepareVersion { version, is_automatic },
                ..
            } if *version <= config.upgrade.supported
                && !(*is_automatic && config.upgrade.hold) =>
            {
                finalization.permitted = finalization.permitted.max(*version);
            }
            _ => return,
        }
        if core.root().version < config.upgrade.supported {
            let others =
                core.root().members.keys().copied().filter(|id| *id != config.node).collect();
            let situation = Situation {
                config: config.upgrade,
                now_ms,
                election_ms: config.election_ms(),
                others,
            };
            finalization.review(&situation, matches!(action, Action::Tick { .. }));
        }
    }

    fn check_discard<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        group: GroupId,
        index: LogIndex,
    ) -> Checked {
        let Some(conf) = core.status(group).map(|it| it.conf) else { return Ok(()) };
        let is_peer = |id: &NodeId| *id != core.config().node && !core.root().removed.contains(id);
        let votes = |id: &NodeId| conf.voters.contains(id) || conf.voters_outgoing.contains(id);
        let (voters, learners) = conf.members().into_iter().filter(is_peer).partition(votes);
        let damaged = &self.monitors.files.damaged_entries;
        let was_synced =
            damaged.iter().any(|it| (it.group, it.index) == (group, index) && it.was_synced);
        let discard = Discard { group, index, was_synced, voters, learners };
        self.monitors.discards.check(self.m, &discard, core.now_ms(), core.config().election_ms())
    }

    /// Checks the effects of an iteration that began at `began_ms`.
    pub(super) fn check_decisions<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        effects: &[Effect<M>],
        began_ms: u64,
    ) -> Checked {
        let (m, now_ms) = (self.m, core.now_ms());
        let mut has_led = self.monitors.leads_root;
        for effect in effects {
            let Monitors { discards, fetches, finalization, scrub, leads_root, .. } =
                &mut *self.monitors;
            match effect {
                Effect::Roles { roles, .. } => {
                    for soft in roles.iter().filter(|it| it.group == GroupId::ROOT) {
                        *leads_root = soft.role == Role::Leader;
                        has_led |= *leads_root;
                    }
                }
                &Effect::Store(StoreJob::Repair(StoreRepairJob::Scrub { is_first, .. })) => {
                    scrub.on_step(m, Step::Store { is_first }, (began_ms, now_ms))?;
                }
                &Effect::Log(WalJob::Repair(WalRepairJob::Scrub { is_first, .. })) => {
                    scrub.on_step(m, Step::Wal { is_first }, (began_ms, now_ms))?;
                }
                Effect::Report(Event::Repair(RepairEvent::Status(status))) => {
                    scrub.check_status(m, &status.scrub)?
                }
                Effect::Report(Event::Repair(RepairEvent::EntriesDamaged { group, .. })) => {
                    discards.on_found(began_ms, *group)
                }
                Effect::Log(WalJob::Repair(WalRepairJob::Discard(group, index))) => {
                    self.check_discard(core, *group, *index)?
                }
                &Effect::Log(WalJob::Repair(WalRepairJob::RaiseFormat(format))) => ensure!(
                    format <= core.root().version.wal_format(),
                    "rollback-lost",
                    "member {m} raises its WAL to format {format} at cluster version {}",
                    core.root().version
                ),
                Effect::State(ApplyWorkerJob::PrepareVersion(version)) => {
                    finalization.check_prepares(m, *version, has_led)?;
                }
                Effect::Send {
                    message: NodeMessage::PrepareVersion { is_automatic, .. }, ..
                } => {
                    finalization.check_coordinates(m, *is_automatic, has_led)?;
                }
                Effect::Send { message: NodeMessage::VersionReport(report), .. } => {
                    ensure!(
                        report.hold == core.config().upgrade.hold,
                        "finalized-early",
                        "member {m} reports {report:?}, which is not its setting"
                    );
                    if report.prepared > finalization.verified && !self.is_wiped {
                        finalization.verified = report.prepared;
                        check_locked(m, self.disk, self.damage, report.prepared)?;
                    }
                }
                Effect::Store(StoreJob::Install(InstallStep::Begin { .. })) => {
                    fetches.has_advanced = true
                }
                Effect::Send { message: NodeMessage::SnapshotFetch(_), .. } => {
                    fetches.has_requested = true
                }
                Effect::Send { message: NodeMessage::Candidacy(candidacy), .. } => {
                    self.monitors.announced_priority = Some(candidacy.priority)
                }
                Effect::Answer { token, answer } => {
                    if finalization.on_answer(*token)
                        && let Ok(AnswerOf::Upgrade(status)) = answer
                    {
                        ensure!(
                            status.cluster_version >= core.config().upgrade.supported,
                            "not-finalized",
                            "member {m} confirms the finalization with {status:?}"
                        );
                    }
                }
                _ => {}
            }
        }

        let (election_ms, monitors) = (core.config().election_ms(), &mut *self.monitors);
        monitors.finalization.end_iteration();
        monitors.fetches.end_iteration(m, now_ms, election_ms)?;
        monitors.scrub.end_iteration(m)
    }
}
