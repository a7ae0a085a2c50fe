//! The application's versions.

use crate::effects::action::{Action, AnswerOf};
use crate::managed::{Answer, Needs, Operation, Request, RequestError, Versions};
use crate::node::{Group, Node};
use crate::types::version::ClusterVersion;
use crate::{GroupId, StateMachine};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::atomic::Ordering;

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Asks every member for the [`VERSION`](StateMachine::VERSION) of its binary. This needs a
    /// quorum, and waits two election timeouts for a member that does not answer.
    pub async fn versions(&self) -> Result<Versions, RequestError> {
        self.root.settle_new_cluster().await?;
        self.root.barrier().await?;
        self.root.ask_versions().await
    }

    /// Activates an application version, which cannot be undone. Every member must be running a
    /// binary that supports it. Does nothing if that version is active.
    ///
    /// Each group then calls [`migrate`](StateMachine::migrate) at one position of its log, before
    /// any later command or linearizable read.
    pub async fn activate_version(&self, version: u32) -> Result<(), RequestError> {
        self.root.barrier().await?;
        self.root.wait_for_cluster_version().await?;
        self.root.activate(version).await
    }
}

impl<M: StateMachine> Group<M> {
    async fn ask_versions(&self) -> Result<Versions, RequestError> {
        let ask = |token| Action::Extension(Request::Versions { token, activate: None });
        match self.request(ask).await? {
            AnswerOf::Extension(Answer::Versions(versions)) => Ok(versions),
            other => unreachable!("a request for versions was answered with {other:?}"),
        }
    }

    async fn activate(&self, version: u32) -> Result<(), RequestError> {
        let activate = Some(version);
        self.request(|token| Action::Extension(Request::Versions { token, activate }))
            .await
            .map(drop)
    }

    /// Returns the active version as this member has applied it, and whether the cluster is unused.
    fn root_version(&self) -> (u32, bool) {
        let view = self.shared().slot(GroupId::ROOT).map(|slot| slot.view());
        view.map_or((1, false), |view| (view.version(), view.is_unused))
    }

    /// Gives a new cluster some time to reach cluster version 3, which it does once all its initial
    /// members have started. Returns whether it has.
    pub(crate) async fn wait_for_cluster_version(&self) -> Result<bool, RequestError> {
        self.wait_until_in_force(ClusterVersion::V3).await
    }

    async fn wait_until_in_force(&self, version: ClusterVersion) -> Result<bool, RequestError> {
        if self.member.has_cluster_version(version) {
            return Ok(true);
        }

        let mut backoff = self.backoff();
        while !self.member.has_cluster_version(version) {
            if !backoff.wait().await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Starts a cluster that has never held data at the newest version that its members support.
    pub(crate) async fn settle_new_cluster(&self) -> Result<(), RequestError> {
        let is_new = || {
            let (version, is_unused) = self.root_version();
            is_unused && version == 1 && self.member.cluster_state().catalogue.groups.is_empty()
        };
        if M::VERSION == 1 || self.member.is_settled.load(Ordering::Relaxed) {
            return Ok(());
        }

        let _turn = self.member.settling.lock().await;
        if !self.member.is_settled.load(Ordering::Relaxed) && is_new() {
            let is_possible = self.wait_for_cluster_version().await?;
            // This member may have started late, and not know the cluster's data yet.
            self.root().barrier().await?;
            if is_possible && is_new() {
                let Versions { active, supported, .. } = self.ask_versions().await?;
                self.activate(supported.max(active)).await?;
            }
        }
        self.member.is_settled.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Waits for what `operation` needs, as far as waiting can help. The core makes the checks.
    pub(crate) async fn prepare(&self, needs: Needs) -> Result<(), RequestError> {
        self.settle_new_cluster().await?;
        let (active, _) = if M::VERSION > 1 { self.root_version() } else { (1, false) };
        // Only the default group's own log orders a command after an activation.
        let may_be_outdated = M::VERSION > active && self.id() != GroupId::ROOT;
        if needs.version > active || may_be_outdated {
            // Another member may have activated the version a moment ago.
            self.root().barrier().await?;
        }
        if needs.has_time || active > 1 {
            self.wait_until_in_force(needs.cluster_version).await?;
        }
        Ok(())
    }

    /// Migrates this group now, if it is at `version` and a newer one is active.
    pub(crate) async fn migrate_from(&self, version: u32) -> Result<(), RequestError> {
        if version < M::VERSION && self.id() != GroupId::ROOT {
            self.root().barrier().await?;
            if self.root_version().0 > version {
                self.submit_here(Operation::Advance, 1).await?;
            }
        }
        Ok(())
    }
}
