//! Checks that a source continues the keyspace's history, and finds where to watch from.
//!
//! A hash would be conclusive, but takes too long for every reconnect. So the last revision is compared
//! here, and everything else in the background.

use super::{Driver, state, unless_superseded};
use crate::migration::download::download;
use crate::migration::spool::Spool;
use crate::migration::{copy, is_upgraded};
use quorate_engine::io::biased_select;
use quorate_etcd_api::convert::event_to_proto;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::continuity::{self, Comparison, digest};
use quorate_etcd_api::follower::revisions::Destination as _;
use quorate_etcd_api::follower::source::{Known, Protocol, canonical};
use quorate_etcd_api::follower::users::users_version;
use quorate_etcd_api::follower::watch::Watch;
use quorate_etcd_api::proto::mvccpb::Event;
use quorate_kv::mvcc::{FeedEnd, FeedLimits};
use quorate_kv::types::ApiError;
use quorate_kv::types::command::AlarmKind;
use quorate_kv::types::migration::{Migration, Step};
use quorate_raft::buggify;
use quorate_raft::probes::probe;

/// A last revision of more than this size is not compared.
const COMPARED_BYTES_MAX: usize = 4 << 20;
/// A snapshot replaces a watch of more past revisions than this. See `spool` for what they cost etcd.
const BACKLOG_MAX: usize = 100_000;

impl Driver<'_> {
    /// Checks the source's revision against the one that the keyspace had before it was requested.
    pub(super) async fn check_revision(&self, found: i64, own: i64) -> Result<(), Stop> {
        let theirs = self.source().confirm_revision(found, own).await?;
        if theirs < own {
            probe("migration/source-behind-keyspace");
            return Err(Stop::Diverged(format!(
                "the source has been restored or replaced: it is at revision {theirs}, and was at {own}"
            )));
        } else if found < own {
            return Err(Stop::Failed(format!("{} has served a stale read", self.link.endpoint)));
        }
        Ok(())
    }

    /// Where a compaction has removed the last common revision, only the Raft log shows a restore.
    async fn check_position(&self, migration: &Migration) -> Result<(), Stop> {
        let Some(evidence) = self.source().log_regression(migration.source_log).await? else {
            return Ok(());
        };
        probe("migration/source-log-behind");
        Err(Stop::Diverged(format!("the source has been restored or replaced: {evidence}")))
    }

    pub(super) async fn record_position(&self) -> Result<(), Stop> {
        if is_upgraded(self.node) {
            self.propose(Step::Observed(self.source().log_position().await?)).await?;
        }
        Ok(())
    }

    /// Returns a watch that continues the keyspace, after copying a snapshot if necessary, and the
    /// revisions that it has delivered during the copy. `migration` and `revision` are from before the
    /// connection was opened.
    pub(super) async fn resume(
        &self,
        migration: &Migration,
        revision: i64,
        needs_snapshot: &mut bool,
    ) -> Result<(Watch, Option<Spool>), Stop> {
        // A copy can take minutes, during which the source must accept writes.
        if migration.stage.is_fenced() && !migration.stage.is_switching() {
            self.lift_fences(migration).await?;
        }

        let head = &self.link.head;
        self.check_revision(head.revision, revision).await?;
        self.following.update(|report| report.source_revision = head.revision);
        if migration.source_id == 0 {
            let source = migration.source.clone();
            let source_id = head.cluster_id;
            self.propose(Step::Start { source, source_id, has_all_keyspaces: false }).await?;
        }

        let is_far_behind = self.source().protocol != Protocol::Native
            && head.revision - revision
                > buggify::limit("migration-backlog", BACKLOG_MAX, 20) as i64;
        let mut last = None;
        let mut spooled = None;
        if *needs_snapshot || migration.stage.copy().is_some() || is_far_behind {
            self.check_position(migration).await?;
            spooled = Spool::during(self.node, self.source(), Box::pin(self.copy())).await?;
            *needs_snapshot = false;
        } else {
            self.follow_compaction(revision).await?;
            last = self.last_events(revision)?;
            if last.is_none() {
                self.check_position(migration).await?;
            }
        }

        let revision = if last.is_some() { revision } else { self.node.view().revision() };
        self.position(|position| position.revision = revision);
        if let Some((watch, spool)) = spooled.filter(|(_, spool)| spool.newest() >= revision) {
            return Ok((watch, Some(spool)));
        }

        // Watch from the last stored revision if its events are known. Comparing them with the
        // source's detects a source that has been restored or replaced.
        let Some(last) = last else { return Ok((self.source().watch(revision + 1).await?, None)) };
        let mut watch = self.source().watch(revision).await?;
        let expected = digest(&last);
        match continuity::resume(self, &mut watch, revision..=revision, expected, || ()).await? {
            Comparison::Same => Ok((watch, None)),
            Comparison::Compacted => Err(Stop::Compacted),
            Comparison::Differs => {
                probe("migration/last-revision-differs");
                Err(Stop::Diverged(format!(
                    "the source has been restored or replaced: it has other writes at revision {revision}"
                )))
            }
        }
    }

    /// Compacts as far as the source has. That frees space even in a keyspace that is too full to
    /// follow.
    async fn follow_compaction(&self, revision: i64) -> Result<(), Stop> {
        let source = self.source();
        let known = self.node.view().compact_revision();
        let is_compacted = match self.link.head.compact_revision {
            Some(theirs) => theirs > known,
            None => source.is_compact_revision(known.max(1) + 1).await.unwrap_or(false),
        };
        if is_compacted {
            let theirs = source.compact_revision(&self.link.head, known).await?;
            // Otherwise the source may be a restored one, and the keyspace must keep its history.
            if theirs <= revision {
                unless_superseded(self.propose(Step::Compact { revision: theirs }).await)?;
            }
        }
        Ok(())
    }

    /// Returns the events of the keyspace's `revision`, unless they are compacted or too large.
    fn last_events(&self, revision: i64) -> Result<Option<Vec<Event>>, ApiError> {
        let view = self.node.view();
        let bytes = COMPARED_BYTES_MAX;
        if revision <= view.compact_revision().max(1) {
            return Ok(None);
        }
        let limits = FeedLimits { records: usize::MAX, bytes, revision_bytes: bytes };
        let feed = view.feed_within(revision, revision, limits, false, &mut |_, _| true);
        let (feed, end) = feed.map_err(|error| self.node.read_failed(error))?;
        let found = feed.revisions.first().filter(|_| !matches!(end, FeedEnd::LargeRevision(_)));
        Ok(found.map(|revision| {
            revision.events.iter().map(|event| canonical(event_to_proto(event, false))).collect()
        }))
    }

    async fn copy(&self) -> Result<(), Stop> {
        let node = self.node;
        let before = state(self.node)?;
        if before.stage.copy().is_some() && !node.view().alarms(Some(AlarmKind::NoSpace)).is_empty()
        {
            return Err(ApiError::NoSpace.into());
        }

        self.source().probe(&Known::default()).await?;
        let polled = match self.source().protocol {
            Protocol::Native => None,
            _ => Some(self.users_version(&mut *self.users.lock().await).await?.0),
        };

        let is_first = before.stage.copy().is_some_and(|copy| copy.revision == 0);
        // The keyspace still serves its old keys, so it must not miss a revoked permission.
        let permissions = async {
            if is_first { std::future::pending().await } else { Box::pin(self.poll_users()).await }
        };
        let (snapshot, meta) = biased_select! {
            downloaded = download(node, self.following, &self.link, || ()) => downloaded,
            stopped = permissions => stopped.map(|never| match never {}),
        }?;

        // The users come before the first key, so that no client reads what it has no permission for.
        if is_first {
            let users = &meta.users;
            let version = polled.unwrap_or(users_version(users.revision(), users.is_enabled()));
            self.propose(Step::Users { number: before.user_steps, version, rows: users.rows() })
                .await?;
        }
        copy::merge(node, self.following, (snapshot, meta), self.id, before.lease_steps).await
    }
}
