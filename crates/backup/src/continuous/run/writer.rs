//! The backup process's background loops, which write segments and heartbeats, prune expired
//! objects, and report the status for metrics.

use super::ATTEMPTS;
use crate::continuous::follower::RETRY_INTERVAL;
use crate::continuous::format::{Heartbeat, compress};
use crate::continuous::journal::{KeyspaceStatus, Now, Status};
use crate::continuous::shared::{Inner, Shared, TICK};
use crate::continuous::{Error, lock, millis, prune};
use quorate_engine::io::{Mono, until};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

// These pace work that does not involve the cluster.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// A segment is written as soon as it reaches this size, regardless of `Options::lag`.
const SEGMENT_BYTES: usize = 8 << 20;

impl Shared {
    /// Writes segments and heartbeats as they become due. Returns only with `Options::once`, when
    /// the object store keeps failing.
    pub(super) async fn keep_writing(&self) -> Error {
        let mut written = self.clock.now();
        let mut failures = 0;

        loop {
            self.sleep(TICK).await;
            let heartbeat = self.with(|inner, now| self.prepare_write(inner, written, now));

            let began = self.clock.now();
            let result = match heartbeat {
                Some((object, heartbeat, covered_ms)) => {
                    // Reset the write timer even if this heartbeat fails. The next heartbeat or
                    // segment covers the same period, so a failure only delays the moment from
                    // which that period can be restored.
                    written = began;
                    let result = self.location.put(&object, compress(&heartbeat).await).await;
                    result.map(|()| {
                        self.with(|inner, _| {
                            inner.covered_ms = covered_ms.unwrap_or(inner.covered_ms)
                        })
                    })
                }
                None if lock(&self.inner).outbox.is_empty() => continue,
                None => {
                    written = began;
                    self.write_outbox().await
                }
            };

            failures = if result.is_ok() { 0 } else { failures + 1 };
            if let Err(error) = result {
                probe("backup/write-retried");
                if self.options.once && failures >= ATTEMPTS {
                    return error;
                }
                self.log(&error.to_string());
                self.sleep(RETRY_INTERVAL * failures.min(10)).await;
            }
        }
    }

    /// Queues a segment in the outbox if one is due, or else returns a heartbeat if one is due (see
    /// `Journal::heartbeat`). `written` is when the last write began.
    fn prepare_write(
        &self,
        inner: &mut Inner,
        written: Mono,
        now: Now,
    ) -> Option<(String, Heartbeat, Option<u64>)> {
        if !inner.outbox.is_empty() || inner.is_verifying(now) {
            return None;
        }

        let is_full = inner.is_buffer_full();
        let journal = inner.journal.as_mut()?;
        journal.expire(now);

        let waited = now.mono - written;
        let is_ahead = journal.is_ahead_of(now);
        let is_due = journal.pending_bytes >= SEGMENT_BYTES
            || is_full
            || is_ahead
            || !inner.is_finishing && (journal.is_urgent || waited >= self.options.lag)
            || buggify::limit("backup-segment", false, journal.pending_bytes >= 4 << 10);
        if is_due && journal.has_pending() {
            inner.outbox.push_back(Arc::new(journal.seal(now)));
        } else if !is_ahead && is_due && waited >= self.options.lag.max(STATUS_INTERVAL) {
            debug_assert!(inner.outbox.is_empty(), "a heartbeat overtakes a segment");
            return journal.heartbeat(now);
        }

        // The clock has been set back, and the timestamps of one run never decrease.
        if is_ahead {
            journal.restart(self.entropy.u64(), now);
        }
        None
    }

    async fn write_outbox(&self) -> Result<(), Error> {
        while let Some(sealed) = self.with(|inner, _| inner.outbox.front().cloned()) {
            self.location.put(&sealed.object, compress(&sealed.segment).await).await?;
            self.with(|inner, _| {
                inner.outbox.pop_front();
                inner.written_revisions.clone_from(&sealed.revisions);
                inner.covered_ms = sealed.covered_ms.unwrap_or(inner.covered_ms);
            });

            if sealed.allows_pruning {
                self.prune_due.notify_one();
            }
            self.report();
        }
        Ok(())
    }

    pub(super) async fn flush(&self) -> Result<(), Error> {
        for _ in 1..ATTEMPTS {
            if self.write_outbox().await.is_ok() {
                return Ok(());
            }
            probe("backup/last-write-retried");
            self.sleep(RETRY_INTERVAL).await;
        }
        self.write_outbox().await
    }

    pub(super) async fn keep_pruning(&self) -> Infallible {
        loop {
            let interval = self.options.keep.clamp(STATUS_INTERVAL * 5, PRUNE_INTERVAL);
            until(&*self.clock, self.clock.now() + interval, self.prune_due.notified()).await;

            let began = self.clock.now();
            self.prune().await;

            // Each pass lists every object in the backup, which can be expensive. To limit the
            // load, pause for 10 times as long as the pass took.
            self.sleep(STATUS_INTERVAL + (self.clock.now() - began) * 10).await;
        }
    }

    pub(super) async fn prune(&self) {
        let current = self.with(|inner, _| {
            let journal = inner.journal.as_ref()?;
            let pinned =
                journal.liveness.values().filter_map(|follower| follower.uploading_from).min();
            Some((journal.history.clone(), pinned.unwrap_or(u64::MAX)))
        });
        let Some((history, pinned)) = current else { return };

        // Compute the start of the retention period. If `keep` is zero, it must be later than the
        // start of every segment. A new segment's timestamp can be 1 ms ahead of the clock, so add
        // 2 ms.
        let horizon_ms = (self.clock.wall_ms() + 2).saturating_sub(millis(self.options.keep));
        let mut kept = lock(&self.inner).kept_histories.clone();
        if let Err(error) =
            prune::prune(&self.location, &history, horizon_ms, pinned, &mut kept).await
        {
            self.with(|inner, _| inner.prune_failures += 1);
            self.log(&format!(
                "warning: expired objects were not pruned, so old backup files still take up \
                 space: {error}"
            ));
        }

        let logged = std::mem::replace(&mut lock(&self.inner).kept_histories, kept.clone());
        for history in kept.difference(&logged) {
            self.log(&format!(
                "keeping the newest state of the expired history {history}; delete its directory \
                 once you no longer need it"
            ));
        }
    }

    pub(super) async fn keep_reporting(&self) -> Infallible {
        loop {
            self.sleep(STATUS_INTERVAL).await;
            self.report();
        }
    }

    pub(super) fn report(&self) {
        let status = self.with(|inner, now| {
            let (covered_ms, prune_failures) = (inner.covered_ms, inner.prune_failures);
            let mut status = Status { covered_ms, prune_failures, ..Status::default() };
            let Some(journal) = &mut inner.journal else { return status };
            journal.expire(now);

            let oldest = inner.outbox.front().map(|sealed| sealed.since).or(journal.pending_since);
            status.lag = oldest.map_or(Duration::ZERO, |since| now.mono - since);
            status.alive_ms =
                journal.liveness.values().map(|follower| follower.confirmed_ms).max().unwrap_or(0);

            for (id, keyspace) in &journal.state.keyspaces {
                status.keyspaces.push(KeyspaceStatus {
                    name: keyspace.settings.name.clone(),
                    revision: inner.written_revisions.get(id).copied().unwrap_or(0),
                    problem: keyspace.stall.as_ref().map(|stall| stall.reason.clone()),
                });
            }
            status
        });

        self.observer.status(&status);
    }
}
