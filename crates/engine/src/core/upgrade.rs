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

use super::action::Token;
pub use super::action::{MemberVersion, UpgradeStatus};
pub use super::config::UpgradeConfig;
use super::decision::{Decision, Decisions};
use super::facts::Facts;
use super::group_state::GroupState;
use crate::effects::jobs::ApplyWorkerJob;
use crate::multiraft::wire::{NodeMessage, VersionReport};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterCommand, Error, NodeId};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// Maximum number of pending requests to finalize.
const WAITING_MAX: usize = 64;
/// Number of election timeouts without a `VersionReport` after which a member counts as
/// unresponsive. During an upgrade, members send one per election timeout.
const SILENT_ELECTIONS: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Upgrade {
    /// The cluster version that this member has prepared for: a binary must support it to open the
    /// data directory.
    prepared: ClusterVersion,
    /// Each peer's last report.
    reports: BTreeMap<NodeId, VersionReport>,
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

/// Returns the cluster version to upgrade to, which is the newest that this member supports.
/// Returns `None` if the cluster has already reached it.
fn target(facts: &Facts) -> Option<ClusterVersion> {
    Some(facts.config.upgrade.supported).filter(|supported| *supported > facts.cluster.version)
}

/// Returns the members that keep the cluster from moving to `version` now, each with the reason.
fn holding_back(facts: &Facts, version: ClusterVersion) -> Vec<String> {
    let reasons = facts.cluster.members.keys().filter_map(|&id| {
        let name = facts.cluster.names_of(&[id].into());
        match facts.supported_version(id) {
            Some(supported) if supported < version => {
                Some(format!("{name} (supports only version {supported})"))
            }
            Some(_) if facts.is_connected(id) => None,
            _ => Some(format!("{name} (not connected)")),
        }
    });
    reasons.collect()
}

/// Refuses a request that needs a newer cluster version.
pub(super) fn check_version(facts: &Facts, needed: ClusterVersion) -> Result<(), Error> {
    if needed <= facts.cluster.version {
        return Ok(());
    }
    probe("upgrade/newer-request-refused");
    let held_back_by = holding_back(facts, needed).join(", ");
    Err(Error::ClusterVersionTooLow { needed, held_back_by })
}

impl Upgrade {
    pub fn set_recovered(&mut self, prepared: ClusterVersion) {
        self.prepared = prepared;
    }

    /// Removes a pending request to finalize.
    pub fn cancel(&mut self, token: Token) {
        self.waiting.retain(|(waiting, _)| *waiting != token);
    }

    fn own_report(&self, facts: &Facts) -> VersionReport {
        VersionReport { prepared: self.prepared, hold: facts.config.upgrade.hold }
    }

    fn member_version(&self, facts: &Facts, id: NodeId) -> MemberVersion {
        let report = if id == facts.node() {
            Some(self.own_report(facts))
        } else {
            self.reports.get(&id).copied()
        };
        MemberVersion {
            is_connected: facts.is_connected(id),
            supported: facts.supported_version(id),
            report,
        }
    }

    fn all_members(&self, facts: &Facts, holds: impl Fn(MemberVersion) -> bool) -> bool {
        facts.cluster.members.keys().all(|id| holds(self.member_version(facts, *id)))
    }

    pub fn status(&self, facts: &Facts) -> UpgradeStatus {
        let members = facts.cluster.members.keys().map(|id| (*id, self.member_version(facts, *id)));
        let due_ms = self.automatic_due_ms(facts);
        UpgradeStatus {
            cluster_version: facts.cluster.version,
            members: members.collect(),
            finalizes_in_ms: due_ms.map(|due_ms| due_ms.saturating_sub(facts.now_ms)),
        }
    }

    fn automatic_due_ms(&self, facts: &Facts) -> Option<u64> {
        let since_ms = self.all_upgraded_since_ms?;
        Some(since_ms.saturating_add(facts.config.upgrade.finalize_after_ms))
    }

    /// Returns the newest cluster version whose commands this member accepts in forwarded
    /// proposals. A peer may apply a version change before this member does, and then forward
    /// commands of the new version. So the limit includes any version that this member's data
    /// directory is prepared for, even if it is not applied here yet.
    pub fn forwarded_version_max(&self, facts: &Facts) -> ClusterVersion {
        facts.cluster.version.max(self.prepared)
    }

    /// Handles the version that a peer reported in its handshake.
    pub fn on_handshake(
        &mut self,
        facts: &Facts,
        peer: NodeId,
        supported: ClusterVersion,
        out: &mut Decisions,
    ) {
        // The peer may have been rolled back.
        self.reports.retain(|id, report| *id != peer || report.prepared <= supported);
        if supported < facts.config.upgrade.supported && self.all_upgraded_since_ms.take().is_some()
        {
            probe("upgrade/countdown-reset-by-rollback");
        }

        if target(facts).is_some() {
            out.send_if_supported(facts, peer, NodeMessage::VersionReport(self.own_report(facts)));
        }
    }

    pub fn on_report(
        &mut self,
        facts: &Facts,
        from: NodeId,
        report: VersionReport,
        out: &mut Decisions,
    ) {
        if facts.cluster.members.contains_key(&from) {
            self.reports.insert(from, report);
            self.reported_at_ms.insert(from, facts.now_ms);
            self.end_probe(facts, out);
        }
    }

    pub fn prepare(
        &self,
        facts: &Facts,
        version: ClusterVersion,
        is_automatic: bool,
        out: &mut Decisions,
    ) {
        let config = facts.config.upgrade;
        if is_automatic && config.hold {
            probe("upgrade/preparation-refused-for-hold");
        } else if version > self.prepared && version <= config.supported {
            probe("upgrade/preparation-begun");
            out.push(Decision::Apply(ApplyWorkerJob::PrepareVersion(version)));
        }
    }

    pub fn on_prepared(&mut self, facts: &Facts, version: ClusterVersion, out: &mut Decisions) {
        probe("upgrade/prepared");
        self.prepared = self.prepared.max(version);
        if target(facts).is_some() {
            self.send_reports(facts, out);
        }
    }

    /// Handles the operator's request to finalize. No member prepares unless all members support
    /// the new version. `admission` says whether the root group accepts requests.
    pub fn finalize(
        &mut self,
        facts: &Facts,
        root: &GroupState,
        token: Token,
        admission: Result<(), Error>,
        out: &mut Decisions,
    ) {
        let Some(target) = target(facts) else {
            return out.push(Decision::AnswerUpgradeStatus(token));
        };
        if let Err(error) = admission.and_then(|()| self.check_finalize(facts, root, target)) {
            return out.refuse(token, error);
        }

        probe("upgrade/finalize-begun");
        if self.waiting.is_empty() {
            self.probing_since_ms = Some(facts.now_ms);
        }
        self.waiting.push((token, facts.now_ms + facts.config.request_ms()));
        self.end_probe(facts, out);
    }

    fn check_finalize(
        &self,
        facts: &Facts,
        root: &GroupState,
        target: ClusterVersion,
    ) -> Result<(), Error> {
        let held_back_by = holding_back(facts, target).join(", ");
        if !held_back_by.is_empty() {
            probe("upgrade/finalize-refused-for-member");
            return Err(Error::ClusterVersionTooLow { needed: target, held_back_by });
        }
        if !root.has_leader() || facts.cluster.members.is_empty() {
            probe("upgrade/finalize-refused-without-leader");
            return Err(Error::NoLeader);
        }
        if self.waiting.len() >= WAITING_MAX {
            return Err(Error::TooManyRequests);
        }
        Ok(())
    }

    /// Returns the peers that have sent no `VersionReport` after `since_ms`.
    fn silent_since(&self, facts: &Facts, since_ms: u64) -> Vec<NodeId> {
        let mut peers = facts.other_members();
        peers.retain(|id| self.reported_at_ms.get(id).is_none_or(|at_ms| *at_ms <= since_ms));
        peers
    }

    /// Continues an operator's request to finalize the upgrade. Once every member has sent a new
    /// `VersionReport`, it asks them all to prepare for the new version. If a member stays silent
    /// for too long, it refuses the request.
    fn end_probe(&mut self, facts: &Facts, out: &mut Decisions) {
        let Some(since_ms) = self.probing_since_ms else { return };
        let Some(target) = target(facts).filter(|_| !self.waiting.is_empty()) else { return };

        let silent = self.silent_since(facts, since_ms);
        let mut reasons = holding_back(facts, target);
        if silent.is_empty() && reasons.is_empty() {
            probe("upgrade/all-members-responded");
            self.probing_since_ms = None;
            return self.ask_all_to_prepare(facts, target, false, out);
        }
        if facts.now_ms < since_ms + SILENT_ELECTIONS * facts.election_ms() {
            return;
        }

        probe("upgrade/finalize-refused-for-silence");
        if reasons.is_empty() {
            let name = |id| format!("{} (not responding)", facts.cluster.names_of(&[id].into()));
            reasons = silent.into_iter().map(name).collect();
        }
        let refusal =
            Error::ClusterVersionTooLow { needed: target, held_back_by: reasons.join(", ") };
        for (token, _) in self.waiting.drain(..) {
            out.refuse(token, refusal.clone());
        }
    }

    pub fn tick(&mut self, facts: &Facts, root: &GroupState, out: &mut Decisions) {
        let Some(target) = target(facts) else { return };
        let now_ms = facts.now_ms;
        self.review_countdown(facts, target);

        self.end_probe(facts, out);
        for (token, _) in self.waiting.extract_if(.., |(_, deadline_ms)| now_ms >= *deadline_ms) {
            probe("upgrade/finalize-timed-out");
            out.refuse(token, Error::Timeout);
        }

        if now_ms < self.resend_at_ms {
            return;
        }
        self.resend_at_ms = now_ms + facts.election_ms();
        self.send_reports(facts, out);

        if !holding_back(facts, target).is_empty() {
            return;
        }
        if !self.waiting.is_empty() && self.probing_since_ms.is_none() {
            probe("upgrade/preparation-requested-again");
            self.ask_all_to_prepare(facts, target, false, out);
        } else if root.leads() && self.is_automatic_due(facts) {
            probe("upgrade/automatic-finalize-begun");
            self.ask_all_to_prepare(facts, target, true, out);
        }
    }

    /// Starts or stops the timer for automatic finalization.
    fn review_countdown(&mut self, facts: &Facts, target: ClusterVersion) {
        // The timer stands still while any member has set `UpgradeConfig::hold`. If it kept running,
        // restarting that member without `hold` could finalize the upgrade immediately.
        let is_ready = |version: MemberVersion| {
            version.supports(target) && !version.report.is_some_and(|version| version.hold)
        };
        let is_member = facts.cluster.members.contains_key(&facts.node());

        if is_member && self.all_members(facts, is_ready) {
            self.all_upgraded_since_ms.get_or_insert(facts.now_ms);
        } else {
            self.all_upgraded_since_ms = None;
        }
    }

    fn is_automatic_due(&self, facts: &Facts) -> bool {
        let recently_ms = facts.now_ms.saturating_sub(2 * facts.election_ms());
        self.silent_since(facts, recently_ms).is_empty()
            && self.automatic_due_ms(facts).is_some_and(|due_ms| facts.now_ms >= due_ms)
            && self.all_members(facts, |member| member.report.is_some_and(|report| !report.hold))
    }

    fn ask_all_to_prepare(
        &self,
        facts: &Facts,
        version: ClusterVersion,
        is_automatic: bool,
        out: &mut Decisions,
    ) {
        debug_assert!(
            self.all_members(facts, |member| member.is_connected && member.supports(version)),
            "rollback is ruled out while a member may run an older release"
        );

        self.prepare(facts, version, is_automatic, out);
        for peer in facts.other_members() {
            if !self.member_version(facts, peer).has_prepared(version) {
                out.send_if_supported(
                    facts,
                    peer,
                    NodeMessage::PrepareVersion { version, is_automatic },
                );
            }
        }
    }

    fn send_reports(&self, facts: &Facts, out: &mut Decisions) {
        for peer in facts.other_members() {
            if facts.is_connected(peer) {
                out.send_if_supported(
                    facts,
                    peer,
                    NodeMessage::VersionReport(self.own_report(facts)),
                );
            }
        }
    }

    /// Returns the command that sets the newest cluster version for which every member has prepared.
    /// That is lower than this member's target if a member of an older release is the coordinator,
    /// or is among the first members of a new cluster.
    pub fn command_due(
        &self,
        facts: &Facts,
        root: &GroupState,
        is_pending: impl Fn(u64) -> bool,
    ) -> Option<ClusterCommand> {
        let target = target(facts)?;
        let newer = (facts.cluster.version.0 + 1..=target.0).map(ClusterVersion);
        let is_prepared = |version: &ClusterVersion| {
            self.all_members(facts, |member| member.has_prepared(*version))
        };
        let version = newer.take_while(is_prepared).last()?;
        if !root.leads() || self.proposal.is_some_and(is_pending) {
            return None;
        }

        probe("upgrade/version-proposed");
        if version < target {
            probe("upgrade/lower-version-proposed");
        }
        let members = facts.cluster.members.keys().copied().collect();
        Some(ClusterCommand::SetClusterVersion { version, members })
    }

    pub fn on_proposed(&mut self, seq: u64) {
        self.proposal = Some(seq);
    }

    /// Follows a change of the membership or the cluster version.
    pub fn on_cluster_changed(&mut self, facts: &Facts, out: &mut Decisions) {
        self.reports.retain(|id, _| !facts.cluster.removed.contains(id));
        self.reported_at_ms.retain(|id, _| !facts.cluster.removed.contains(id));

        if target(facts).is_none() {
            self.all_upgraded_since_ms = None;
            for (token, _) in self.waiting.drain(..) {
                out.push(Decision::AnswerUpgradeStatus(token));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{ME, facts, root_led_by};
    use std::sync::Arc;

    #[test]
    fn nobody_prepares_before_every_member_has_reported_again() {
        let mut facts = facts();
        Arc::make_mut(&mut facts.cluster).version = ClusterVersion::V4;
        let report = VersionReport { prepared: ClusterVersion::V4, hold: false };
        let mut out = Decisions::default();
        let mut upgrade = Upgrade::default();

        upgrade.finalize(&facts, &root_led_by(ME), Token(1), Ok(()), &mut out);
        facts.now_ms = 10;
        upgrade.on_report(&facts, NodeId(2), report, &mut out);
        assert!(out.is_empty());

        upgrade.on_report(&facts, NodeId(3), report, &mut out);
        assert!(matches!(
            out.take()[..],
            [Decision::Apply(_), Decision::Send(..), Decision::Send(..)]
        ));
    }
}
