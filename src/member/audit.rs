//! Gives commands their time and author, and records the changes that are no command of a keyspace.

use super::{NodeHandle, Shared};
use futures_util::FutureExt as _;
use quorate_engine::io::{Mono, biased_select};
use quorate_engine::runtime::shared::lock;
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::types::audit::{AdminChange, AuditCommand, Author, Origin};
use quorate_kv::types::{ApiError, Command, GroupId};
use quorate_kv::{Action, KvAction};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the same administrator's access to a keyspace is recorded. Its changes always are.
const ACCESS_INTERVAL: Duration = Duration::from_secs(600);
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

    /// Gives a new cluster a moment to leave cluster version 1, so that its first change has an author too.
    /// That needs all initial members, so one that is missing delays only the first writes.
    pub(super) async fn wait_for_first_version(&self) {
        if !self.is_default() || self.view().revision() > 1 {
            return;
        }

        let frontend = &self.shared.frontend;
        let end = *frontend.version_wait_end.get_or_init(|| self.now() + self.election_timeout());
        loop {
            let changed = frontend.cluster_changed.notified();
            if self.cluster_version() > ClusterVersion::V1 || self.now() >= end {
                return;
            }
            biased_select! {
                () = changed => {},
                () = self.sleep_until(end) => {},
            }
        }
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

    /// Records that the handle's client acts as the root of a keyspace, unless this member has just done so.
    /// Each command opens new connections, whose records would push out all others.
    pub(crate) async fn record_access(&self, group: GroupId, name: &str) -> Result<(), ApiError> {
        let (accesses, access) =
            (&self.shared.frontend.recorded_accesses, (self.author().identity, group));
        let is_recent = |at: &Mono| self.now() < *at + ACCESS_INTERVAL;
        if lock(accesses).get(&access).is_some_and(is_recent) {
            return Ok(());
        }

        self.record(AdminChange::new("keyspace access", name, "", AdminChange::DONE)).await?;
        let mut accesses = lock(accesses);
        accesses.retain(|_, at| is_recent(at));
        accesses.insert(access, self.now());
        Ok(())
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
