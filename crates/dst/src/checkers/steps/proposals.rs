//! Passes a core's commands and transfers of leadership to their monitors.

use super::Inspection;
use crate::checkers::monitors::transfers::Iteration;
use crate::kit::raft::Checked;
use bytes::Bytes;
use quorate_engine::StateMachine;
use quorate_engine::codec::proposal::decode_header;
use quorate_engine::codec::{Reader, command_batch};
use quorate_engine::core::Core;
use quorate_engine::core::action::{Action, StopReason};
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::repair::RepairEvent;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{EntryKind, Error, GroupId, Message, MessageBody, NodeId, Term};
use quorate_engine::workers::wal::WalJob;
use quorate_storage::wal::Record;

/// With a smaller budget for waiting writes, a member may be unable to keep a proposal.
const AMPLE_BYTES: usize = 4 << 20;

/// Returns the sequence numbers of the commands in an entry's data that the process `origin` has proposed.
fn commands_of(origin: u64, data: &Bytes) -> impl Iterator<Item = u64> {
    let id_of = |data: Bytes| decode_header(&mut Reader::new(&data)).ok().map(|(_, id)| id);
    let ids = command_batch::proposals(data).filter_map(id_of);
    ids.filter(move |id| id.origin == origin).map(|id| id.seq)
}

impl Inspection<'_> {
    pub(super) fn follow_proposals<M: StateMachine>(&mut self, core: &Core<M>, action: &Action<M>) {
        let proposals = &mut self.monitors.proposals;
        let (now_ms, config) = (core.now_ms(), core.config());
        match action {
            Action::Propose { group, token, .. }
                if core.root().version >= ClusterVersion::V4
                    && config.waiting_bytes_max >= AMPLE_BYTES =>
            {
                proposals.on_request(token.0, *group, now_ms + config.request_ms())
            }
            Action::Cancel { token } => proposals.on_end(token.0),
            Action::Applied { batch } => {
                batch.results.iter().for_each(|entry| proposals.on_end(entry.id.seq));
                proposals.on_applied(batch.group, batch.term, batch.replaced.is_some());
            }
            Action::PeerUp { peer } => proposals.on_connection(*peer, true),
            Action::PeerDown { peer } => proposals.on_connection(*peer, false),
            Action::Stop => {
                _ = proposals.stop_deadline_ms.get_or_insert(now_ms + 2 * config.election_ms())
            }
            _ => {}
        }
    }

    pub(super) fn check_forwarding<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        effects: &[Effect<M>],
    ) -> Checked {
        let (m, origin) = (self.m, core.config().origin);
        let proposals = &mut self.monitors.proposals;
        let mut changed = &[][..];
        for effect in effects {
            match effect {
                Effect::Roles { roles, .. } => changed = roles,
                Effect::Send { to, message: NodeMessage::Raft(messages) } => {
                    // Raft knows a new leader before the core's parts do, and relays others' commands itself.
                    let is_checked = |message: &Message| {
                        let MessageBody::Propose { data } = &message.body else { return false };
                        data.iter().any(|data| commands_of(origin, data).next().is_some())
                            && changed.iter().all(|soft| soft.group != message.group)
                    };
                    if messages.iter().any(is_checked) {
                        proposals.check_forwarded(m, *to)?;
                    }
                }
                _ => {}
            }
        }

        proposals.age_connections();
        Ok(())
    }

    pub(super) fn check_proposals<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        effects: &[Effect<M>],
    ) -> Checked {
        let (m, proposals) = (self.m, &mut self.monitors.proposals);
        if proposals.is_empty() {
            return Ok(());
        }
        let (config, members) = (core.config(), &core.root().members);
        if effects.iter().any(|it| matches!(it, Effect::Stop(StopReason::Asked))) {
            let is_up = |id: &NodeId| *id == config.node || proposals.connected.contains(id);
            let has_failed = |group| {
                effects.iter().any(|effect| {
                    let Effect::Report(Event::Repair(event)) = effect else { return false };
                    matches!(event, RepairEvent::ReplicaFailed(failed, _) if *failed == group)
                })
            };
            let can_commit = |group| {
                members.contains_key(&config.node)
                    && !has_failed(group)
                    && core.status(group).is_some_and(|it| it.conf.members().iter().all(is_up))
            };
            proposals.check_stop(m, core.now_ms(), can_commit)?;
        }
        let mut attempts: Vec<(Term, Option<NodeId>, &Bytes)> = Vec::new();
        let mut repetitions = Vec::new();
        for effect in effects {
            match effect {
                Effect::Answer { token, answer } => {
                    if answer.as_ref().is_err_and(|error| *error == Error::TimeoutLeaderFail.into())
                    {
                        proposals.check_given_up(m, token.0, core.now_ms())?;
                    }
                    proposals.on_end(token.0)
                }
                Effect::Send { to, message: NodeMessage::Raft(messages) } => {
                    for message in messages {
                        if let MessageBody::Propose { data } = &message.body {
                            attempts
                                .extend(data.iter().map(|data| (message.term, Some(*to), data)));
                        }
                    }
                }
                Effect::Send { to, message: NodeMessage::ResentProposal { stamp, data, .. } } => {
                    repetitions.push((*stamp, *to, data));
                }
                Effect::Log(WalJob::Write(batch)) => {
                    for record in &batch.batch.records {
                        if let Record::Append { entries, .. } = record {
                            let commands =
                                entries.iter().filter(|it| it.kind == EntryKind::Command);
                            attempts.extend(commands.map(|entry| (entry.term, None, &entry.data)));
                        }
                    }
                }
                _ => {}
            }
        }

        for (term, leader, data) in attempts {
            for seq in commands_of(config.origin, data) {
                proposals.on_attempt(m, seq, term, leader)?;
            }
        }
        for (stamp, leader, data) in repetitions {
            for seq in commands_of(config.origin, data) {
                proposals.on_repetition(m, seq, stamp, leader)?;
            }
        }

        let can_repeat = core.root().version >= ClusterVersion::V5;
        proposals.check_repeated(m, |leader| can_repeat && members.contains_key(&leader))?;
        proposals.end_iteration(m, |group| {
            let is_published =
                |id: &NodeId| members.get(id).is_some_and(|it| it.incarnation.is_some());
            let may_write = core.pressure().unsaved_bytes / 2 < config.tail_bytes
                && core.status(GroupId::ROOT)?.conf.members().iter().all(is_published);

            // A member may still follow a leader whose removal it has applied.
            Some(core.soft(group)?.leader).filter(|id| may_write && members.contains_key(id))
        })
    }

    /// Records what this member learns of an operator's choices, and of the other members' transfers.
    pub(super) fn follow_transfers<M: StateMachine>(&mut self, core: &Core<M>, action: &Action<M>) {
        let transfers = &mut self.monitors.transfers;
        match *action {
            Action::Transfer { group, to, .. } => transfers.on_asked(core.now_ms(), group, to),
            Action::Frame {
                from,
                incarnation,
                message: NodeMessage::LeaderChosen { group, member },
            } if core.admit(from, incarnation).is_ok() && core.soft(group).is_some() => {
                transfers.on_chosen(core.now_ms(), group, member);
            }
            Action::Frame { message: NodeMessage::Raft(ref messages), .. } => {
                for Message { group, term, body, .. } in messages {
                    match body {
                        MessageBody::TimeoutNow => transfers.on_transfer(*group, term.next()),
                        MessageBody::Vote { forced: true, .. } => {
                            transfers.on_transfer(*group, *term)
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks the transfers of an iteration that began at `began_ms`.
    pub(super) fn check_transfers<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        effects: &[Effect<M>],
        began_ms: u64,
    ) -> Checked {
        let config = core.config();
        let iteration = Iteration {
            m: self.m,
            node: config.node,
            began_ms,
            ended_ms: core.now_ms(),
            healthy_ms: config.healthy_ms,
            election_ms: config.election_ms(),
            request_ms: config.request_ms(),
        };

        let transfers = &mut self.monitors.transfers;
        for effect in effects {
            match *effect {
                Effect::Root(ref cluster) => {
                    transfers.retain(|group| cluster.catalogue.is_on(group, config.node));
                }
                Effect::Report(Event::LeaderChanged { group, term, leader, .. }) => {
                    transfers.on_leader(&iteration, group, term, leader);
                }
                Effect::Report(Event::VerdictsChanged(ref verdicts)) => {
                    self.monitors.once_impaired.extend(&verdicts.impaired_peers);
                }
                Effect::Report(Event::LeaderTransferBegun { group, to, reason }) => {
                    transfers.check_begun(&iteration, group, to, reason)?;
                }
                Effect::Report(Event::LeaderTransferPostponed { group, to, for_ms, delay }) => {
                    transfers.check_postponed(&iteration, group, to, for_ms, delay)?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
