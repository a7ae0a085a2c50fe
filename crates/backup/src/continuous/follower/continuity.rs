//! Verifies that a server continues the backed-up history of a keyspace. Also maintains the anchor,
//! a stored HashKV result that the next connection uses for this check.

use super::{Follower, Progress};
use crate::continuous::format::{Anchor, DEFAULT, KeyspaceState};
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::continuity::{self, Comparison};
use quorate_etcd_api::follower::pacing::{DETAILS_INTERVAL, POLL_INTERVAL};
use quorate_etcd_api::follower::source::{Known, Probe, Protocol};
use quorate_etcd_api::follower::watch::Watch;
use quorate_kv::types::migration::LogPosition;
use quorate_raft::buggify;
use quorate_raft::probes;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// The backup stores a HashKV result (the anchor), and refreshes it after this many revisions.
/// After a reconnect, the backup re-reads all revisions since the anchor to verify them, so this
/// value limits that work.
const ANCHOR_REVISIONS: i64 = 100_000;
/// An anchor without a hash is cheap, and etcd blocks its writes for each 1,000 past revisions.
const UNHASHED_ANCHOR_REVISIONS: i64 = 1_000;
/// A recovery skips more revisions than this, so a server that is less far ahead needs no check for one.
const SKIPPED_REVISIONS_MIN: i64 = 100_000;

impl Follower<'_> {
    pub(super) fn diverged(&self, evidence: &str, stored: &KeyspaceState) -> Stop {
        let (name, revision) = (&self.name, stored.revision);
        Stop::Diverged(format!(
            "keyspace {name} has diverged from the backup at revision {revision}: {evidence}"
        ))
    }

    pub(super) fn check_identity(&self, probe: &Probe) -> Result<(), Stop> {
        self.shared.journal(|journal, _| {
            if self.id == DEFAULT && probe.cluster_id != journal.cluster_id {
                probes::probe("backup/other-cluster-id-refused");
                return Err(Stop::Failed(
                    "the endpoint that is being backed up now reports a different cluster ID than \
                     the one recorded in the backup"
                        .to_string(),
                ));
            }

            let (known, found) = (&journal.state.members, &probe.members);
            let is_comparable = !known.is_empty() && !found.is_empty();
            if is_comparable && !found.iter().any(|member| known.contains(member)) {
                probes::probe("backup/all-directories-new");
                return Err(Stop::Diverged("all members have new data directories".to_string()));
            }
            Ok(())
        })
    }

    /// Detects a recovery that has dropped writes which the backup has, and has skipped their revisions.
    pub(super) async fn check_not_skipped(
        &self,
        stored: &KeyspaceState,
        server_revision: i64,
    ) -> Result<(), Stop> {
        let is_far_ahead = server_revision - stored.revision > SKIPPED_REVISIONS_MIN;
        if stored.base.is_some() && is_far_ahead && self.source.has_skipped(stored.revision).await?
        {
            return Err(
                self.diverged("a recovery of the cluster has skipped that revision", stored)
            );
        }
        Ok(())
    }

    /// Resumes the backup where it left off, after two checks: the server must return the HashKV
    /// result stored in `stored.anchor`, and its later revisions must match the backed-up
    /// revisions. Returns `Stop::Diverged` on a mismatch, and `None` if a check is impossible, for
    /// example after a compaction.
    pub(super) async fn resume(&self, stored: &KeyspaceState) -> Result<Option<Watch>, Stop> {
        let (Some(base), Some(anchor)) = (stored.base, stored.anchor) else { return Ok(None) };
        let mut watch = self.source.watch(anchor.revision + 1).await?;

        let is_unhashed = anchor.is_unhashed || self.source.is_too_large_to_hash().await?;
        let hash = if is_unhashed { None } else { self.source.hash(anchor.revision).await? };
        match hash {
            // A compaction at the watch's first revision may have removed its deletions.
            None if is_unhashed
                && !self.source.is_compact_revision(anchor.revision + 1).await? =>
            {
                self.check_without_hash(stored).await?
            }
            Some(found) if found == (anchor.hash, anchor.compact_revision) => {}
            // Hashes with different compact revisions cannot be compared. If the server's compact
            // revision is higher, it has compacted since the stored hash was computed. If it is
            // lower, etcd may have returned a hash that it cached before a compaction.
            Some((_, compacted))
                if compacted > anchor.compact_revision
                    || compacted < anchor.compact_revision
                        && self.source.protocol == Protocol::Etcd =>
            {
                probes::probe("backup/anchor-not-comparable");
                return Ok(None);
            }
            Some(_) => {
                probes::probe("backup/anchor-differs");
                return Err(self.diverged(
                    "the cluster and the backup have different hashes (HashKV) for the same \
                     revision",
                    stored,
                ));
            }
            None => return Ok(None),
        }

        let continue_chain = || {
            probes::probe("backup/chain-resumed");
            self.liveness(|liveness| liveness.is_unmatched = false);
            self.update(|progress| {
                progress.chain = base.chain;
                progress.digest = stored.digest;
                progress.base = Some(base);
                progress.anchor = Some(anchor);
                progress.compact_revision = anchor.compact_revision;
                progress.base_users_version = stored.users.version;
                progress.position.leases = Arc::new(stored.leases.clone());
            });
        };

        let since_anchor = anchor.revision + 1..=stored.revision;
        let digest = stored.digest.wrapping_sub(anchor.digest);
        match continuity::resume(self, &mut watch, since_anchor, digest, continue_chain).await? {
            Comparison::Same => Ok(Some(watch)),
            Comparison::Compacted => Ok(None),
            Comparison::Differs => {
                probes::probe("backup/writes-differ");
                Err(self.diverged(
                    "the cluster and the backup have different writes at the same revisions",
                    stored,
                ))
            }
        }
    }

    /// Starts a new chain (an unbroken sequence of base snapshots and changes) after
    /// `server_revision`. A restore never combines the new chain with earlier records.
    pub(super) async fn begin_chain(
        &self,
        stored: &KeyspaceState,
        server_revision: i64,
    ) -> Result<Watch, Stop> {
        let watch = self.source.watch(server_revision + 1).await?;
        self.check_without_hash(stored).await?;

        if stored.base.is_some() {
            probes::probe("backup/chain-replaced");
            self.shared.log(&format!(
                "keyspace {}: cannot compare the cluster with the backup at revision {} (probably \
                 compacted, or followed by a very large revision); taking a new base snapshot",
                self.name, stored.revision
            ));
        }

        self.shared.journal(|journal, now| {
            if let Some(liveness) = journal.liveness.get_mut(&self.id) {
                liveness.problem.get_or_insert_with(|| {
                    "the backup is still taking a base snapshot of the keyspace".to_string()
                });
            }
            if stored.base.is_some() {
                journal.stall_one(self.id, now);
            }
        });

        self.update(|progress| {
            progress.chain = self.shared.entropy.u64();
            progress.position.revision = server_revision;
            progress.is_anchor_due = true;
        });
        Ok(watch)
    }

    /// Looks for the signs of a restore that are cheap to find, and that a compaction may leave.
    async fn check_without_hash(&self, stored: &KeyspaceState) -> Result<(), Stop> {
        if let Some(witness) = &stored.witness
            && self.source.contradicts(witness).await?
        {
            probes::probe("backup/witness-missing");
            return Err(self.diverged("the cluster is missing a write that the backup has", stored));
        }

        let Some(anchor) = stored.anchor.filter(|it| it.log_index > 0) else { return Ok(()) };
        let earlier = LogPosition { term: anchor.log_term, index: anchor.log_index };
        if self.source.protocol == Protocol::Etcd
            && let Some(evidence) = self.source.log_regression(earlier).await?
        {
            return Err(self.diverged(&evidence, stored));
        }
        Ok(())
    }

    /// Keeps the keyspace's stored HashKV result (the anchor) current: asks the server for a new
    /// hash whenever the stored hash is missing or outdated.
    pub(super) async fn anchor(&self) -> Result<Infallible, Stop> {
        let clock = &*self.shared.clock;
        loop {
            self.wait(needs_anchor).await;

            let permit = self.shared.hash_permits.acquire().await;
            let began = clock.now();
            let (revision, digest) =
                self.get(|progress| (progress.position.revision, progress.digest));
            let is_unhashed = self.source.is_too_large_to_hash().await?;
            let hash = if is_unhashed {
                let head = self.source.probe(&Known::default()).await?;
                match self.source.compact_revision(&head, 0).await? {
                    // The search cannot tell this from no compaction at all.
                    1 => Some((0, -1)),
                    compacted => (compacted <= revision).then_some((0, compacted)),
                }
            } else {
                // Ignore a failure. Without a stored hash, the next reconnect takes a new base
                // snapshot, so no data is lost.
                self.source.hash(revision).await.ok().flatten()
            };
            drop(permit);

            let LogPosition { term: log_term, index: log_index } = match self.source.protocol {
                Protocol::Etcd => self.source.log_position().await?,
                _ => LogPosition::default(),
            };

            // Check separately whether `revision` is the server's compact revision, because the
            // HashKV response can be misleading. If asked to hash its compact revision, etcd
            // returns a result that it cached during that compaction, and that result reports the
            // previous compact revision.
            let is_compact_revision = self.source.is_compact_revision(revision).await?;
            self.update(|progress| {
                if let Some((hash, compact_revision)) = hash {
                    progress.compact_revision =
                        if is_compact_revision { revision } else { compact_revision };
                    progress.anchor = Some(Anchor {
                        revision,
                        compact_revision,
                        hash,
                        digest,
                        is_unhashed,
                        log_term,
                        log_index,
                    });
                }
                progress.is_anchor_due = hash.is_none() && !self.shared.options.once;
            });
            self.probe_now.notify_one();

            // HashKV reads the whole keyspace. To limit the load on the server, extend the pause
            // before the next request by 20 times the duration of this one.
            let pause = if hash.is_some() { POLL_INTERVAL } else { DETAILS_INTERVAL * 4 };
            let throttle =
                if self.shared.options.once { Duration::ZERO } else { (clock.now() - began) * 20 };
            self.shared.sleep(pause + throttle).await;
        }
    }
}

/// Returns whether a new anchor is due, and the backup has caught up with the server.
fn needs_anchor(progress: &Progress) -> bool {
    let is_outdated = |anchor: Anchor| {
        let age = progress.position.revision - anchor.revision;
        if buggify::limit("backup-anchor", false, age > 8) {
            return true;
        }

        // The stored hash is useful only while the server can hash the same revision again. The server
        // refuses to hash a revision at or below its compact revision, unless that is its newest
        // revision. So once the hashed revision is compacted, replace the stored hash after the next
        // write.
        let age_max = if anchor.revision <= progress.compact_revision {
            0
        } else if anchor.is_unhashed {
            UNHASHED_ANCHOR_REVISIONS
        } else {
            ANCHOR_REVISIONS
        };
        age > age_max
    };

    let is_due = progress.is_anchor_due || progress.anchor.is_some_and(is_outdated);
    is_due && !progress.position.is_behind()
}
