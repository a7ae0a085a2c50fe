//! Gives commands their time and author, and records the changes that are no command of a keyspace.

use super::{NodeHandle, Shared};
use futures_util::FutureExt as _;
use quorate_engine::runtime::shared::lock;
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::types::audit::{AdminChange, AuditCommand, Author, Origin};
use quorate_kv::types::{ApiError, Command};
use quorate_kv::{Action, KvAction};
use std::sync::atomic::Ordering;

/// The two clocks are read one after the other, so a smaller change of their difference means nothing.
const OFFSET_TOLERANCE_MS: u64 = 20;

/// Tells the core when the wall clock has been set.
pub(super) fn follow_wall_clock(shared: &Shared) {
    let clock = &shared.io.clock;
    let offset_ms = clock.wall_ms().wrapping_sub(clock.now().0 / 1_000_000);

    let known = &shared.frontend.wall_offset_ms;
    if offset_ms.abs_diff(known.load(Ordering::Relaxed)) > OFFSET_TOLERANCE_MS {
        known.store(offset_ms, Ordering::Relaxed);
        shared.core.send(Action::Extension(KvAction::SetWallOffset(offset_ms)));
    }
}

impl NodeHandle {
    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        lock(&self.shared.root).version
    }

    pub(super) fn author(&self) -> Author {
        self.client().map(|client| client.author.clone()).unwrap_or_default()
    }

    /// Returns the origin with which `command` is proposed at the cluster version `version`.
    pub(super) fn origin_of(&self, command: &Command, version: ClusterVersion) -> Option<Origin> {
        let is_recorded = version >= ClusterVersion::V6 && command.has_origin();
        is_recorded.then(|| Origin { time_ms: self.wall_ms(), author: self.author() })
    }

    /// Has the keyspace keep a change by the handle's client, and every member log it.
    ///
    /// An operator must be able to repair a cluster that cannot keep the record. The change is then only
    /// logged here.
    pub(crate) async fn record(&self, change: AdminChange) -> Result<(), ApiError> {
        match self.propose(Command::Audit(AuditCommand::Record(change.clone()).into())).await {
            Err(ApiError::ClusterVersionTooLow { .. } | ApiError::NoSpace | ApiError::Damaged) => {
                self.logger().admin_change(self.group(), &self.author(), &change);
                Ok(())
            }
            done => done.map(drop),
        }
    }

    /// Like `record`, but does not wait, and so needs no quorum.
    pub(crate) fn record_later(&self, change: AdminChange) {
        let node = self.clone();
        let mut recording = Box::pin(async move {
            if node.record(change.clone()).await.is_err() {
                node.logger().admin_change(node.group(), &node.author(), &change);
            }
        });

        // The first poll puts the record ahead of whatever the caller proposes next.
        if recording.as_mut().now_or_never().is_none() {
            self.spawn("record", recording);
        }
    }

    /// Returns the change that this member has last refused, if the handle's client has asked for it.
    pub(crate) fn last_refusal(&self) -> Option<AdminChange> {
        let (author, change) = lock(&self.shared.frontend.last_refusal).clone()?;
        (author.identity == self.author().identity).then_some(change)
    }

    pub(crate) fn set_last_refusal(&self, change: Option<AdminChange>) {
        *lock(&self.shared.frontend.last_refusal) = change.map(|change| (self.author(), change));
    }
}
