//! Finalizing an upgrade: how the members raise the cluster version.
//!
//! ```text
//!  coordinator                every member                      leader of the root group
//!  PrepareVersion(v) ───────► raises its store format, durably
//!                             VersionReport(prepared: v) ─────► all members have prepared:
//!                                                               proposes SetClusterVersion(v, members)
//! ```
//!
//! A member *prepares* for a version by raising its store format, so that an older binary refuses
//! its data directory. All members have prepared by the time `SetClusterVersion` is in the log. No
//! older binary can therefore miss that entry or meet a newer command. The entry lists the members
//! that had prepared, and has no effect if another member was added in the meantime.
//!
//! Preparing rules out a rollback, so it starts only when all members are known to be running. An
//! open connection does not prove that, so the coordinator first waits for a new `VersionReport`
//! from every member.
//!
//! Nothing is replicated before the `SetClusterVersion` entry. A member that is rolled back during
//! the exchange leaves the cluster at its old version, with some members prepared; finalizing again
//! completes the upgrade.
//!
//! The coordinator is the member that the operator asks, or the root leader once all members have
//! supported the version for `UpgradeConfig::finalize_after_ms`. The first members of a new cluster
//! prepare at their first start (`boot`). Their initial replicated state still has version 1,
//! because it must be identical whichever release a member runs.

use super::Core;
use super::action::{AnswerOf, Token};
pub use super::action::{MemberVersion, UpgradeStatus};
pub use super::config::UpgradeConfig;
use super::effect::Effect;
use super::requests::RequestKind;
use crate::StateMachine;
use crate::multiraft::wire::{NodeMessage, VersionReport};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterCommand, Error, GroupId, NodeId};
use crate::workers::jobs::ApplyWorkerJob;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// Maximum number of pending requests to finalize.
const WAITING_MAX: usize = 64;
/// Number of election timeouts without a `VersionReport` after which a member counts as
/// unresponsive. During an upgrade, members send one per election timeout.
const SILENT_ELECTIONS: u64 = 3;

#[derive(Debug)]
pub(super) struct Upgrade {
    /// The cluster version that this member has prepared for: a binary must support it to open the
    /// data directory.
    pub prepared: ClusterVersion,
    /// Each peer's last known versions. The `is_connected` fields in this map are unused;
    /// `member_version` takes that flag from `Core::peers`.
    peers: BTreeMap<NodeId, MemberVersion>,
    /// Since when the upgrade has been ready for automatic finalization, or `None` if it is not
    /// known to be. Ready means that every member supports this member's newest cluster version,
    /// and none has set `UpgradeConfig::hold`.
    all_upgraded_since_ms: Option<u64>,
    /// The operators' pending requests to finalize the upgrade, each with its deadline.
    waiting: Vec<(Token, u64)>,
    /// The start time of the first step of a manual finalization, in which this member waits for a
    /// new `VersionReport` from every peer to confirm that they are all running. `None` in the
    /// second step, in which it asks the peers to prepare for the new version.
    probing_since_ms: Option<u64>,
    /// When each peer's last `VersionReport` arrived.
    reported_at_ms: BTreeMap<NodeId, u64>,
    /// When to resend this member's `VersionReport` and any unanswered `PrepareVersion` requests.
    resend_at_ms: u64,
    /// Sequence number of the pending `SetClusterVersion` proposal.
    proposal: Option<u64>,
}

impl Upgrade {
    /// Creates the initial upgrade state, which assumes that the data directory is at cluster
    /// version 1.
    pub fn new() -> Upgrade {
        Upgrade {
            prepared: ClusterVersion::V1,
            peers: BTreeMap::new(),
            all_upgraded_since_ms: None,
            waiting: Vec::new(),
            probing_since_ms: None,
            reported_at_ms: BTreeMap::new(),
            resend_at_ms: 0,
            proposal: None,
        }
    }

    /// Removes a pending request to finalize.
    pub fn cancel(&mut self, token: Token) {
        self.waiting.retain(|(waiting, _)| *waiting != token);
    }
}

impl<M: StateMachine> Core<M> {
    /// Returns the cluster version to upgrade to, which is the newest that this member supports.
    /// Returns `None` if the cluster has already reached it.
    fn upgrade_target(&self) -> Option<ClusterVersion> {
        Some(self.config.upgrade.supported).filter(|supported| *supported > self.root.version)
    }

    fn own_report(&self) -> VersionReport {
        VersionReport { prepared: self.upgrade.prepared, hold: self.config.upgrade.hold }
    }

    fn member_version(&self, id: NodeId) -> MemberVersion {
        if id == self.config.node {
            let supported = Some(self.config.upgrade.supported);
            return MemberVersion {
                is_connected: true,
                supported,
                report: Some(self.own_report()),
            };
        }
        let known = self.upgrade.peers.get(&id).copied().unwrap_or_default();
        MemberVersion { is_connected: self.peers.connected_since(id).is_some(), ..known }
    }

    fn member_versions(&self) -> impl Iterator<Item = (NodeId, MemberVersion)> + '_ {
        self.root.members.keys().map(|id| (*id, self.member_version(*id)))
    }

    /// Returns the cluster version and each member's upgrade state.
    pub fn upgrade_status(&self) -> UpgradeStatus {
        let due_ms = self.automatic_due_ms();
        UpgradeStatus {
            cluster_version: self.root.version,
            members: self.member_versions().collect(),
            finalizes_in_ms: due_ms.map(|due_ms| due_ms.saturating_sub(self.now_ms)),
        }
    }

    pub(super) fn reply_upgrade_status(&mut self, token: Token) {
        self.reply(token, Ok(AnswerOf::Upgrade(Box::new(self.upgrade_status()))));
    }

    fn automatic_due_ms(&self) -> Option<u64> {
        let since_ms = self.upgrade.all_upgraded_since_ms?;
        Some(since_ms.saturating_add(self.config.upgrade.finalize_after_ms))
    }

    /// The members that keep the cluster from moving to `version` now, each with the reason.
    fn holding_back(&self, version: ClusterVersion) -> Vec<String> {
        let reasons = self.member_versions().filter_map(|(id, member)| {
            let name = self.root.names_of(&[id].into());
            match member.supported {
                Some(supported) if supported < version => {
                    Some(format!("{name} (supports only version {supported})"))
                }
                Some(_) if member.is_connected => None,
                _ => Some(format!("{name} (not connected)")),
            }
        });
        reasons.collect()
    }

    /// Refuses a request that needs a newer cluster version.
    pub(crate) fn check_version(&self, needed: ClusterVersion) -> Result<(), Error> {
        if needed <= self.root.version {
            return Ok(());
        }
        probe("upgrade/newer-request-refused");
        let held_back_by = self.holding_back(needed).join(", ");
        Err(Error::ClusterVersionTooLow { needed, held_back_by })
    }

    /// Returns the newest cluster version whose commands this member accepts in forwarded
    /// proposals. A peer may apply a version change before this member does, and then forward
    /// commands of the new version. So the limit includes any version that this member's data
    /// directory is prepared for, even if it is not applied here yet.
    pub(super) fn forwarded_version_max(&self) -> ClusterVersion {
        self.root.version.max(self.upgrade.prepared)
    }

    /// Returns whether the peer `to` is known to be able to decode `message`. The messages that
    /// negotiate an upgrade are sent before the cluster version rises, so they depend on the
    /// version that the peer supports. So do repairs and `Needed`, because damage or a full disk may
    /// keep a member from applying the cluster version, and `Candidacy`, which is only a hint. All
    /// other messages depend on the cluster version.
    pub(super) fn may_send(&self, to: NodeId, message: &NodeMessage) -> bool {
        let needed = message.min_version();
        match message {
            NodeMessage::VersionReport(_) | NodeMessage::PrepareVersion { .. } => {
                self.member_version(to).supports(needed)
            }
            NodeMessage::Repair(_) | NodeMessage::Needed { .. } | NodeMessage::Candidacy(_)
                if needed > self.root.version =>
            {
                self.member_version(to).supports(needed) && needed <= self.config.upgrade.supported
            }
            _ => needed <= self.root.version,
        }
    }

    /// Records the version that a peer reported in its handshake.
    pub(super) fn peer_supports(&mut self, peer: NodeId, supported: ClusterVersion) {
        let known = self.upgrade.peers.entry(peer).or_default();
        known.supported = Some(supported);
        known.report = known.report.filter(|report| report.prepared <= supported);
        if supported < self.config.upgrade.supported {
            if self.upgrade.all_upgraded_since_ms.is_some() {
                probe("upgrade/countdown-reset-by-rollback");
            }
            self.upgrade.all_upgraded_since_ms = None;
        }
        if self.upgrade_target().is_some() {
            self.send_if_supported(peer, NodeMessage::VersionReport(self.own_report()));
            self.propose_version();
        }
    }

    pub(super) fn version_reported(&mut self, from: NodeId, report: VersionReport) {
        if self.root.members.contains_key(&from) {
            self.upgrade.peers.entry(from).or_default().report = Some(report);
            self.upgrade.reported_at_ms.insert(from, self.now_ms);
            self.end_probe();
            self.propose_version();
        }
    }

    pub(super) fn prepare_version(&mut self, version: ClusterVersion, is_automatic: bool) {
        let config = self.config.upgrade;
        let is_held = is_automatic && config.hold;
        if is_held {
            probe("upgrade/preparation-refused-for-hold");
        }
        if version > self.upgrade.prepared && version <= config.supported && !is_held {
            probe("upgrade/preparation-begun");
            self.out.push(Effect::State(ApplyWorkerJob::PrepareVersion(version)));
        }
    }

    pub(super) fn version_prepared(&mut self, version: ClusterVersion) {
        probe("upgrade/prepared");
        self.upgrade.prepared = self.upgrade.prepared.max(version);
        if self.upgrade_target().is_some() {
            self.send_reports();
            self.propose_version();
        }
    }

    /// Handles the operator's request to finalize. No member prepares unless all members support
    /// the new version.
    pub(super) fn finalize_upgrade(&mut self, token: Token) {
        let Some(target) = self.upgrade_target() else {
            return self.reply_upgrade_status(token);
        };
        let held_back_by = self.holding_back(target).join(", ");
        let refusal = if let Err(error) = self.check_open(GroupId::ROOT) {
            error
        } else if !held_back_by.is_empty() {
            probe("upgrade/finalize-refused-for-member");
            Error::ClusterVersionTooLow { needed: target, held_back_by }
        } else if self.groups[&GroupId::ROOT].soft.leader.is_none() || self.root.members.is_empty()
        {
            probe("upgrade/finalize-refused-without-leader");
            Error::NoLeader
        } else if self.upgrade.waiting.len() >= WAITING_MAX {
            Error::TooManyRequests
        } else {
            probe("upgrade/finalize-begun");
            if self.upgrade.waiting.is_empty() {
                self.upgrade.probing_since_ms = Some(self.now_ms);
            }
            self.upgrade.waiting.push((token, self.now_ms + self.config.request_ms()));
            return self.end_probe();
        };
        self.reply(token, Err(refusal));
    }

    /// Returns the peers that have sent no `VersionReport` after `since_ms`.
    fn silent_since(&self, since_ms: u64) -> Vec<NodeId> {
        let mut peers = self.other_members();
        peers.retain(|id| self.upgrade.reported_at_ms.get(id).is_none_or(|at| *at <= since_ms));
        peers
    }

    /// Continues an operator's request to finalize the upgrade. Once every member has sent a new
    /// `VersionReport`, it asks them all to prepare for the new version. If a member stays silent
    /// for too long, it refuses the request.
    fn end_probe(&mut self) {
        let since_ms = self.upgrade.probing_since_ms.filter(|_| !self.upgrade.waiting.is_empty());
        let (Some(since_ms), Some(target)) = (since_ms, self.upgrade_target()) else { return };
        let silent = self.silent_since(since_ms);
        if silent.is_empty() && self.holding_back(target).is_empty() {
            probe("upgrade/all-members-responded");
            self.upgrade.probing_since_ms = None;
            self.ask_all_to_prepare(target, false);
        } else if self.now_ms >= since_ms + SILENT_ELECTIONS * self.config.election_ms() {
            probe("upgrade/finalize-refused-for-silence");
            let mut reasons = self.holding_back(target);
            if reasons.is_empty() {
                let name = |id| format!("{} (not responding)", self.root.names_of(&[id].into()));
                reasons = silent.into_iter().map(name).collect();
            }
            let held_back_by = reasons.join(", ");
            let refusal = Error::ClusterVersionTooLow { needed: target, held_back_by };
            for (token, _) in std::mem::take(&mut self.upgrade.waiting) {
                self.reply(token, Err(refusal.clone()));
            }
        }
    }

    pub(super) fn tick_upgrade(&mut self) {
        let Some(target) = self.upgrade_target() else { return };
        let now = self.now_ms;
        let is_member = self.root.members.contains_key(&self.config.node);
        // Keep the timer for automatic finalization stopped while any member has set
        // `UpgradeConfig::hold`. If it kept running, restarting that member without `hold` could
        // finalize the upgrade immediately.
        let is_ready = |version: MemberVersion| {
            version.supports(target) && !version.report.is_some_and(|version| version.hold)
        };
        let all_upgraded = is_member && self.member_versions().all(|(_, it)| is_ready(it));
        let since_ms = self.upgrade.all_upgraded_since_ms.unwrap_or(now);
        self.upgrade.all_upgraded_since_ms = all_upgraded.then_some(since_ms);
        self.end_probe();
        let late: Vec<_> = self.upgrade.waiting.extract_if(.., |(_, at)| now >= *at).collect();
        for (token, _) in late {
            probe("upgrade/finalize-timed-out");
            self.reply(token, Err(Error::Timeout));
        }
        if now >= self.upgrade.resend_at_ms {
            self.upgrade.resend_at_ms = now + self.config.election_ms();
            self.send_reports();
            if self.holding_back(target).is_empty() {
                if !self.upgrade.waiting.is_empty() && self.upgrade.probing_since_ms.is_none() {
                    probe("upgrade/preparation-requested-again");
                    self.ask_all_to_prepare(target, false);
                } else if self.is_automatic_due() {
                    probe("upgrade/automatic-finalize-begun");
                    self.ask_all_to_prepare(target, true);
                }
            }
        }
        self.propose_version();
    }

    fn is_automatic_due(&self) -> bool {
        let recently_ms = self.now_ms.saturating_sub(2 * self.config.election_ms());
        self.groups[&GroupId::ROOT].leads()
            && self.silent_since(recently_ms).is_empty()
            && self.automatic_due_ms().is_some_and(|due_ms| self.now_ms >= due_ms)
            && self.member_versions().all(|(_, it)| it.report.is_some_and(|report| !report.hold))
    }

    fn ask_all_to_prepare(&mut self, version: ClusterVersion, is_automatic: bool) {
        debug_assert!(
            self.member_versions()
                .all(|(_, member)| member.is_connected && member.supported >= Some(version)),
            "rollback is ruled out while a member may run an older release"
        );
        self.prepare_version(version, is_automatic);
        for peer in self.other_members() {
            if !self.member_version(peer).has_prepared(version) {
                self.send_if_supported(peer, NodeMessage::PrepareVersion { version, is_automatic });
            }
        }
    }

    fn send_reports(&mut self) {
        for peer in self.other_members() {
            if self.peers.connected_since(peer).is_some() {
                self.send_if_supported(peer, NodeMessage::VersionReport(self.own_report()));
            }
        }
    }

    pub(super) fn other_members(&self) -> Vec<NodeId> {
        self.root.members.keys().copied().filter(|id| *id != self.config.node).collect()
    }

    pub(super) fn send_if_supported(&mut self, to: NodeId, message: NodeMessage) {
        if self.root.members.contains_key(&to) && self.may_send(to, &message) {
            self.send(to, message);
        }
    }

    /// On the root leader, proposes the newest cluster version for which every member has prepared.
    /// That is lower than this member's target if a member of an older release is the coordinator,
    /// or is among the first members of a new cluster.
    fn propose_version(&mut self) {
        let Some(target) = self.upgrade_target() else { return };
        let newer = (self.root.version.0 + 1..=target.0).map(ClusterVersion);
        let is_prepared = |version: &ClusterVersion| {
            self.member_versions().all(|(_, member)| member.has_prepared(*version))
        };
        let Some(version) = newer.take_while(is_prepared).last() else { return };
        let is_pending = self.upgrade.proposal.is_some_and(|seq| self.is_pending(seq));
        if is_pending || self.is_leaving() || !self.groups[&GroupId::ROOT].leads() {
            return;
        }
        probe("upgrade/version-proposed");
        if version < target {
            probe("upgrade/lower-version-proposed");
        }
        let members = self.root.members.keys().copied().collect();
        let command = ClusterCommand::SetClusterVersion { version, members };
        self.upgrade.proposal = Some(self.propose_own_cluster(&command, RequestKind::Proposal));
    }

    /// Updates the upgrade state after the membership or the cluster version has changed.
    pub(super) fn follow_version(&mut self) {
        self.upgrade.peers.retain(|id, _| !self.root.removed.contains(id));
        self.upgrade.reported_at_ms.retain(|id, _| !self.root.removed.contains(id));
        if self.upgrade_target().is_some() {
            return self.propose_version();
        }
        self.upgrade.all_upgraded_since_ms = None;
        for (token, _) in std::mem::take(&mut self.upgrade.waiting) {
            self.reply_upgrade_status(token);
        }
    }
}
