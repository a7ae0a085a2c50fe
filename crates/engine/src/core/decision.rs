//! What the core's parts ask the core to do.

use super::action::{StopReason, Token};
use super::events::Event;
use super::facts::Facts;
use crate::effects::jobs::{ApplyWorkerJob, StoreJob, WalJob};
use crate::multiraft::wire::{NodeMessage, SnapshotFetch};
use crate::repair::{ApplyRepairJob, RepairEvent, RepairMessage, StoreRepairJob, WalRepairJob};
use crate::types::{AlarmKind, ClusterCommand, Error, GroupId, LogIndex, Message, NodeId, Term};
use quorate_raft::Input;
use quorate_raft::types::message::SnapshotMeta;

/// One step that a part has decided on. The core carries out each one, and whatever follows from it,
/// before the next.
#[derive(Debug)]
pub enum Decision {
    // For this member's Raft replicas.
    Step(GroupId, Input),
    Receive(Message),
    Suspend {
        group: GroupId,
        is_suspended: bool,
    },
    LimitApplying {
        group: GroupId,
        limit: Option<LogIndex>,
    },
    DiscardEntries {
        group: GroupId,
        from: LogIndex,
    },
    TrimLog {
        group: GroupId,
        index: LogIndex,
        keeps_nothing: bool,
    },
    DropLog(GroupId),
    /// Offers Raft a snapshot that repairs the replica. `Repair` learns whether Raft has taken it.
    Restore {
        group: GroupId,
        from: NodeId,
        meta: SnapshotMeta,
    },

    // For the other members.
    Send(NodeId, NodeMessage),
    /// Dropped if the peer's release does not know it, and handled at once if it is for this member.
    SendRepair(NodeId, RepairMessage),
    /// Handled at once if it is for this member.
    SendMembership {
        to: NodeId,
        stamp: Term,
        message: NodeMessage,
    },
    ProposeCluster(ClusterCommand),
    ProposeAlarm {
        group: GroupId,
        member: NodeId,
        kind: AlarmKind,
        is_raised: bool,
    },

    // For the workers and the log.
    Wal(WalJob),
    Store(StoreJob),
    Apply(ApplyWorkerJob),
    Report(Event),

    // For clients.
    Refuse(Token, Error),
    FailRequest {
        seq: u64,
        error: Error,
    },
    ConfirmTransfer(Token),
    AnswerUpgradeStatus(Token),

    // For another part.
    RequestChunk(NodeId, SnapshotFetch),
    RefuseFetch(GroupId, LogIndex),
    ReviewResync(GroupId),
    HandOverDamaged {
        group: GroupId,
        source: Option<NodeId>,
    },
    StopAsOutdated(StopReason),
}

/// The decisions of one call, in order.
#[derive(Debug, Default)]
pub struct Decisions(Vec<Decision>);

impl Decisions {
    pub fn push(&mut self, decision: Decision) {
        self.0.push(decision);
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn take(&mut self) -> Vec<Decision> {
        std::mem::take(&mut self.0)
    }

    pub fn step(&mut self, group: GroupId, input: Input) {
        self.push(Decision::Step(group, input));
    }

    pub fn send(&mut self, to: NodeId, message: NodeMessage) {
        self.push(Decision::Send(to, message));
    }

    /// Sends `message` if `to` is a member whose release knows it.
    pub fn send_if_supported(&mut self, facts: &Facts, to: NodeId, message: NodeMessage) {
        if facts.cluster.members.contains_key(&to) && facts.may_send(to, &message) {
            self.send(to, message);
        }
    }

    pub fn refuse(&mut self, token: Token, error: Error) {
        self.push(Decision::Refuse(token, error));
    }

    pub fn report(&mut self, event: Event) {
        self.push(Decision::Report(event));
    }

    pub fn send_repair(&mut self, to: NodeId, message: RepairMessage) {
        self.push(Decision::SendRepair(to, message));
    }

    pub fn report_repair(&mut self, event: RepairEvent) {
        self.report(Event::Repair(event));
    }

    pub fn on_wal_worker(&mut self, job: WalRepairJob) {
        self.push(Decision::Wal(WalJob::Repair(job)));
    }

    pub fn on_store_worker(&mut self, job: StoreRepairJob) {
        self.push(Decision::Store(StoreJob::Repair(job)));
    }

    pub fn on_apply_worker(&mut self, job: ApplyRepairJob) {
        self.push(Decision::Apply(ApplyWorkerJob::Repair(job)));
    }
}
