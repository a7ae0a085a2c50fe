//! Decides when, and at which revision, a leader compacts automatically. The retention comes from
//! etcd's `--auto-compaction-*` flags or from the keyspace's own limits.
//!
//! With retention by time, every revision that was current within the retention period stays
//! readable. So a member compacts nothing until it has observed revisions for that long. Followers
//! observe too, so that a new leader can continue where the previous one stopped. With retention by
//! count, the given number of newest revisions is kept.

use super::types::auth::{Caller, ROOT};
use super::types::command::CompactRequest;
use super::types::skipped::SkippedRevisions;
use super::types::{Command, GroupId, Phase};
use super::{Core, Effect, KvEffect, Request};
use quorate_raft::buggify;
use std::collections::VecDeque;

pub use super::retention::{Progress, Retention};

/// Maximum interval between automatic compactions when history is retained for a period of time,
/// however long that period is (etcd: 1 hour).
const INTERVAL_MS_MAX: u64 = 3_600_000;
/// Number of times that the current revision is sampled per compaction interval, with retention by
/// time. Only a sampled revision can be compacted to, so up to one sampling period of extra history
/// is kept.
const SAMPLES_PER_INTERVAL: u64 = 10;
/// Interval between automatic compactions when a fixed number of revisions is retained (etcd: 5
/// minutes). Like the interval above, it schedules compactions and sets them no deadline.
const COUNT_INTERVAL_MS: u64 = 300_000;

/// The automatic compaction schedule of one keyspace.
#[derive(Clone, Debug)]
pub struct Compactor {
    pub retention: Retention,
    /// These do not count as retained revisions.
    skipped: SkippedRevisions,
    /// Pairs of (time in ms, latest revision at that time), oldest first. At most one pair is older
    /// than the retention period.
    samples: VecDeque<(u64, i64)>,
    /// Start of the current interval between compactions.
    since_ms: Option<u64>,
    /// The compaction that was proposed and has not finished: (revision, start time in ms).
    running: Option<(i64, u64)>,
}

impl Compactor {
    /// Creates a compactor that has not observed any revisions yet.
    pub fn new(retention: Retention) -> Compactor {
        Compactor {
            retention,
            skipped: SkippedRevisions::default(),
            samples: VecDeque::new(),
            since_ms: None,
            running: None,
        }
    }

    fn interval_ms(&self) -> u64 {
        match self.retention {
            Retention::Time { ms } => ms.clamp(1, INTERVAL_MS_MAX),
            Retention::Revisions(_) => buggify::limit("count-compaction", COUNT_INTERVAL_MS, 1_000),
        }
    }

    /// Samples the newest revision, and returns the compaction to propose now, if any. `compacted`
    /// is the last compacted revision. Always returns `None` unless `leads` is set.
    pub fn poll(
        &mut self,
        now_ms: u64,
        revision: i64,
        compacted: i64,
        leads: bool,
    ) -> Option<Progress> {
        let interval_ms = self.interval_ms();
        let since_ms = *self.since_ms.get_or_insert(now_ms);
        let at = match self.retention {
            Retention::Time { ms } => {
                let last = self.samples.back().map(|(at, _)| *at);
                if last.is_none_or(|last| {
                    now_ms >= last.saturating_add(interval_ms / SAMPLES_PER_INTERVAL)
                }) {
                    self.samples.push_back((now_ms, revision));
                }
                let old = |at: u64| at.saturating_add(ms) <= now_ms;
                while self.samples.get(1).is_some_and(|(at, _)| old(*at)) {
                    self.samples.pop_front();
                }
                self.samples.front().filter(|(at, _)| old(*at)).map(|(_, revision)| *revision)
            }
            Retention::Revisions(count) => Some(self.skipped.count_back(revision, count)),
        };
        if !leads {
            self.running = None;
            return None;
        }
        if now_ms < since_ms.saturating_add(interval_ms) {
            return None;
        }
        // If there is nothing new to compact, leave `since_ms` unchanged, so that the next call
        // checks again without waiting for another interval.
        // Revision 1 has no history, and a keyspace that was compacted cannot follow a source.
        let at = at.filter(|at| *at > compacted.max(1))?;
        self.since_ms = Some(now_ms);
        self.running = Some((at, now_ms));
        Some(Progress { retention: self.retention, revision: at, took_ms: None })
    }

    /// Returns whether a compaction can become due without further writes.
    pub fn has_work(&self, revision: i64, compacted: i64) -> bool {
        match self.retention {
            Retention::Time { .. } => revision > compacted.max(1),
            Retention::Revisions(count) => {
                self.skipped.count_back(revision, count) > compacted.max(1)
            }
        }
    }

    /// Records that the history is compacted up to revision `compacted`. If this completes the
    /// compaction that the compactor proposed, returns an event for the log output.
    pub fn compacted(&mut self, now_ms: u64, compacted: i64) -> Option<Progress> {
        let (revision, since_ms) = self.running.filter(|(revision, _)| *revision <= compacted)?;
        self.running = None;
        let took_ms = Some(now_ms.saturating_sub(since_ms));
        Some(Progress { retention: self.retention, revision, took_ms })
    }
}

/// Proposes an automatic compaction if one is due. Skips a keyspace that is not serving clients,
/// or that follows another cluster.
pub(super) fn compact_history(core: &mut Core, group: GroupId) {
    let default = core.extension.config.auto_compaction;
    let retention = match core.root().catalogue.groups.get(&group).map(|entry| &entry.keyspace) {
        Some(keyspace) if keyspace.phase != Phase::Serving => None,
        Some(keyspace) => Retention::of(&keyspace.limits).or(default),
        None => default,
    };
    let now = core.now_ms();
    let entry = core.group_mut(group);
    let (leads, state) = (entry.leads(), &mut entry.extension);
    let retention = retention.filter(|_| !state.leases.has_source);
    let Some(retention) = retention else { return state.compactor = None };
    let compactor = state.compactor.get_or_insert_with(|| Compactor::new(retention));
    // When the retention changes, update the compactor instead of replacing it. It keeps its
    // revision samples, so a shorter retention can take effect without collecting new ones.
    compactor.retention = retention;
    compactor.skipped = state.skipped.clone();
    let Some(progress) = compactor.poll(now, state.revision, state.compacted, leads) else {
        return;
    };
    core.emit(Effect::Extension(KvEffect::AutoCompaction(group, progress)));
    let command = Command::Compact(CompactRequest { revision: progress.revision, physical: false });
    // With auth enabled, only root may compact. Automatic compaction runs as root, because the
    // server's operator configured it.
    let caller = Some(Caller { user: ROOT.to_string(), auth_revision: 0 });
    core.propose_internal(group, &Request { caller, origin: None, command });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a leader whose revision equals the time in milliseconds. Returns the time and
    /// revision of each compaction.
    fn compactions(retention: Retention, until_ms: u64, step_ms: u64) -> Vec<(u64, i64)> {
        let mut compactor = Compactor::new(retention);
        let (mut compacted, mut all) = (-1, Vec::new());
        for now_ms in (0..=until_ms).step_by(step_ms as usize) {
            let looked = compactor.poll(now_ms, now_ms as i64, compacted, true);
            if let Some(Progress { revision, .. }) = looked {
                all.push((now_ms, revision));
                compacted = revision;
                assert!(compactor.compacted(now_ms, compacted).is_some());
            }
        }
        all
    }

    #[test]
    fn by_time_the_retention_stays_readable_and_little_more() {
        for (ms, interval_ms) in [(10_000, 10_000), (3 * INTERVAL_MS_MAX, INTERVAL_MS_MAX)] {
            let step_ms = interval_ms / 100;
            let all = compactions(Retention::Time { ms }, 10 * ms, step_ms);
            assert!(all.len() as u64 >= 8 * ms / interval_ms, "{all:?}");
            for (now_ms, revision) in all {
                let kept_ms = now_ms - revision as u64;
                let slack_ms = interval_ms / SAMPLES_PER_INTERVAL + step_ms;
                assert!((ms..=ms + slack_ms).contains(&kept_ms), "{now_ms}: {kept_ms} ms are kept");
            }
        }
    }

    #[test]
    fn by_count_the_newest_stay() {
        let all = compactions(Retention::Revisions(1_000), 3 * COUNT_INTERVAL_MS, 500);
        let at = |n: u64| (n * COUNT_INTERVAL_MS, (n * COUNT_INTERVAL_MS) as i64 - 1_000);
        assert_eq!(all, [at(1), at(2), at(3)]);
        assert_eq!(compactions(Retention::Revisions(i64::MAX), COUNT_INTERVAL_MS * 2, 500), []);
    }

    #[test]
    fn by_count_skipped_revisions_take_no_place() {
        let mut compactor = Compactor::new(Retention::Revisions(10));
        compactor.skipped = std::iter::once(21..1_000).collect();

        assert_eq!(compactor.poll(0, 1_002, -1, true), None);
        let due = compactor.poll(COUNT_INTERVAL_MS, 1_002, -1, true);
        assert_eq!(due.map(|progress| progress.revision), Some(13));
        assert!(!compactor.has_work(1_002, 13));
    }

    #[test]
    fn a_new_leader_goes_on_at_once_and_nothing_is_compacted_twice() {
        let mut compactor = Compactor::new(Retention::Time { ms: 1_000 });
        for now_ms in (0..5_000).step_by(100) {
            assert_eq!(compactor.poll(now_ms, 7, -1, false), None);
        }
        let retention = Retention::Time { ms: 1_000 };
        let started = Progress { retention, revision: 7, took_ms: None };
        assert_eq!(compactor.poll(5_000, 9, -1, true), Some(started));
        // The proposed compaction is never applied, so the compactor proposes one again after one
        // interval (1 s).
        assert_eq!(compactor.poll(5_900, 9, -1, true), None);
        assert!(compactor.poll(6_000, 9, -1, true).is_some());
        assert_eq!(compactor.compacted(6_100, 3), None, "somebody else's");
        let completed = Progress { retention, revision: 9, took_ms: Some(200) };
        assert_eq!(compactor.compacted(6_200, 9), Some(completed));
        assert_eq!(compactor.poll(8_000, 9, 9, true), None, "nothing is new");
    }
}
