//! An operator's requests to a member: membership, upgrades, leadership, scrubs and defragmentation.

use super::NodeHandle;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::core::action::Token;
use quorate_engine::core::upgrade::UpgradeStatus;
use quorate_engine::repair::{RepairStatus, ScrubConfig};
use quorate_engine::transport::book::Release;
use quorate_kv::types::{ApiError, Member, NodeId};
use quorate_kv::{Action, Answer};

impl NodeHandle {
    /// Changes the membership through the leader, which validates the change. Returns the added
    /// member, if any, and the new membership.
    pub async fn change_membership(
        &self,
        change: MembershipChange,
    ) -> Result<(Option<Member>, Vec<Member>), ApiError> {
        match self.request(|token| Action::Membership { token, change }).await? {
            Answer::Members { member, members } => Ok((member, members)),
            other => unreachable!("a change of the membership was answered with {other:?}"),
        }
    }

    /// Returns the release that `member` runs, or `None` if it has not connected since this member
    /// started.
    pub fn release_of(&self, member: NodeId) -> Option<Release> {
        if member == self.shared.node {
            return Some(Release::own());
        }
        self.shared.streams.get()?.release(member)
    }

    /// Returns the damage that this member knows of, and what it has repaired.
    pub fn repair_status(&self) -> RepairStatus {
        self.shared.repair_status()
    }

    /// Starts a scrub, which checks the store and the WAL for damage. Returns a request number. The
    /// scrub is complete once `ScrubStatus::request_done` has reached that number.
    pub fn start_scrub(&self) -> u64 {
        self.shared.start_scrub()
    }

    /// Sets how often and how fast the scrubber runs.
    pub fn configure_scrub(&self, config: ScrubConfig) {
        self.shared.configure_scrub(config);
    }

    /// Returns the cluster version and each member's upgrade state.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatus, ApiError> {
        self.request_upgrade(|token| Action::UpgradeStatus { token }).await
    }

    /// Raises the cluster version to the newest that this member supports. No member can be rolled
    /// back afterwards.
    pub async fn finalize_upgrade(&self) -> Result<UpgradeStatus, ApiError> {
        self.request_upgrade(|token| Action::FinalizeUpgrade { token }).await
    }

    async fn request_upgrade(
        &self,
        action: fn(Token) -> Action,
    ) -> Result<UpgradeStatus, ApiError> {
        match self.request(action).await? {
            Answer::Upgrade(status) => Ok(*status),
            other => unreachable!("a question about the upgrade was answered with {other:?}"),
        }
    }

    /// Transfers the group's leadership to `target`. This member must be the leader.
    pub async fn move_leader(&self, target: NodeId) -> Result<(), ApiError> {
        let group = self.slot.group;
        self.request(|token| Action::Transfer { group, token, to: target }).await.map(drop)
    }

    /// Returns the store file's free pages to the file system, and waits until that is done.
    /// Returns `false` without doing anything if a defragmentation is already running.
    pub async fn defragment(&self) -> Result<bool, ApiError> {
        match self.request(|token| Action::Defragment { token }).await? {
            Answer::Defragmented { began } => Ok(began),
            other => unreachable!("a defragmentation was answered with {other:?}"),
        }
    }
}
