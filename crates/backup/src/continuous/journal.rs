//! Buffers the backup process's records until they are written. The journal timestamps the records,
//! tracks which keyspaces are covered (can be restored to the current time), and splits the records
//! into segments. It does no I/O, and takes the time as an argument.
//!
//! Coverage is based on probes, which poll the server for a keyspace's revision:
//!
//! 1. A probe is confirmed once the journal has the revision that the server returned.
//! 2. The keyspace then counts as covered until `TOLERANCE` after the start of that probe.
//! 3. If no later probe is confirmed by then, a `Stalled` record ends the coverage. The record is
//!    backdated to the last confirmation, but not to before the start of the current segment.

use super::format::{
    DEFAULT, Entry, FORMAT, Heartbeat, Name, Record, Segment, SegmentName, Settings, Stall, State,
    UNMATCHED,
};
use super::{TOLERANCE, millis};
use prost::Message as _;
use quorate_engine::io::Mono;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// Maximum number of segments between two checkpoints (full copies of the `State`), which limits
/// how many segments a reader replays to find a state.
const CHECKPOINT_SEGMENTS: u32 = 64;
/// Estimated memory overhead of a record or an event, beyond its encoded size.
const OVERHEAD_BYTES: usize = 256;
const NOT_RUNNING: &str = "the backup process was not running";

#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub mono: Mono,
    pub wall_ms: u64,
}

/// The state of a running backup, for metrics.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Status {
    /// How long the oldest unwritten record has been waiting.
    pub lag: std::time::Duration,
    /// When the backup last confirmed that it had caught up with a keyspace, in milliseconds since
    /// the Unix epoch, or 0 if it never has.
    pub alive_ms: u64,
    /// The newest time to which the whole cluster can be restored, in milliseconds since the Unix
    /// epoch. It is 0 until this process has written such a state to the object store.
    pub covered_ms: u64,
    pub prune_failures: u64,
    /// The status of each keyspace, starting with the default keyspace.
    pub keyspaces: Vec<KeyspaceStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceStatus {
    pub name: String,
    /// The newest revision that has been written and can be restored, or 0 before the first base
    /// snapshot.
    pub revision: i64,
    /// The reason, if the backup of the keyspace is not up to date.
    pub problem: Option<String>,
}

/// In-memory status of the task that backs up one keyspace. It is not written to the backup.
#[derive(Debug, Default)]
pub struct FollowerStatus {
    /// When the backup last asked the server for its revision, counting only the requests whose
    /// revision the backup has since reached.
    pub probed: Mono,
    /// When the backup of this keyspace was last confirmed to be up to date, in milliseconds since
    /// the Unix epoch.
    pub confirmed_ms: u64,
    pub problem: Option<String>,
    /// Number of failed attempts to follow the keyspace since its backup was last up to date.
    pub failures: u32,
    /// Whether the follower has recorded everything that it must record before the process exits.
    pub is_finished: bool,
    /// Whether the follower is still verifying that the keyspace continues the stored history.
    pub is_verifying: bool,
    /// Whether the keyspace's stored state is from an earlier connection, and the cluster is not
    /// known to continue it. Unlike `is_verifying`, this outlasts a failed comparison.
    pub is_unmatched: bool,
    /// Set while a base snapshot is being uploaded. It is the sequence number of the first segment
    /// that a restore from that snapshot will need (`Base::sequence`). Pruning keeps that segment
    /// and all later ones.
    pub uploading_from: Option<u64>,
}

/// A completed segment that is waiting to be written.
pub struct SealedSegment {
    pub object: String,
    pub segment: Segment,
    pub bytes: usize,
    /// When the segment's oldest record was created.
    pub since: Mono,
    pub revisions: BTreeMap<u64, i64>,
    pub covered_ms: Option<u64>,
    /// Whether to prune expired objects once this segment is written. True if the previous segment
    /// recorded a new base snapshot. This segment then starts with a full `State` that refers to
    /// the snapshot, so restores from here on no longer need the older snapshot.
    pub allows_pruning: bool,
}

pub struct Journal {
    pub history: String,
    pub cluster_id: u64,
    /// The current state, with all pending records applied.
    pub state: State,
    pub liveness: BTreeMap<u64, FollowerStatus>,
    /// Sequence number of the segment that will hold the pending records.
    pub sequence: u64,
    pub pending_bytes: usize,
    pub pending_since: Option<Mono>,
    /// Whether the pending records make a keyspace restorable, and so should be written without
    /// waiting for `Options::lag`.
    pub is_urgent: bool,
    /// Messages waiting to be logged.
    pub messages: Vec<String>,
    run: u64,
    pending: Vec<Record>,
    checkpoint: Option<State>,
    follows_base: bool,
    since_checkpoint: u32,
    /// Start time of the next segment.
    from_ms: u64,
    /// The newest timestamp issued. Timestamps within a run never decrease.
    newest_ms: u64,
}

impl Journal {
    /// Creates the journal for a new run (a sequence of segments from one backup process). It
    /// continues from `state`, which was up to date at `until_ms`.
    pub fn new(
        (history, cluster_id): (String, u64),
        (mut state, until_ms): (State, u64),
        (run, sequence): (u64, u64),
        now: Now,
    ) -> Journal {
        state.keyspaces.entry(DEFAULT).or_default().settings.name = DEFAULT_KEYSPACE.to_string();
        for keyspace in state.keyspaces.values_mut() {
            let reason = if keyspace.base.is_some() {
                NOT_RUNNING
            } else {
                "the keyspace has no base snapshot yet"
            };
            keyspace.stall.get_or_insert(Stall { since_ms: until_ms, reason: reason.to_string() });
        }

        Journal {
            history,
            cluster_id,
            liveness: state.keyspaces.keys().map(|id| (*id, FollowerStatus::default())).collect(),
            checkpoint: Some(state.clone()),
            state,
            sequence,
            pending_bytes: 0,
            pending_since: None,
            is_urgent: false,
            messages: Vec::new(),
            run,
            pending: Vec::new(),
            follows_base: false,
            since_checkpoint: 0,
            from_ms: now.wall_ms,
            newest_ms: now.wall_ms,
        }
    }

    fn stamp(&mut self, now: Now) -> u64 {
        self.newest_ms = self.newest_ms.max(now.wall_ms).max(self.from_ms);
        self.newest_ms
    }

    /// Returns whether the journal's timestamps are ahead of the wall clock by more than half of
    /// `TOLERANCE`. That happens when the clock is set back, because the timestamps never decrease.
    pub fn is_ahead_of(&self, now: Now) -> bool {
        self.newest_ms > now.wall_ms + millis(TOLERANCE) / 2
    }

    /// Starts a new run (a separate sequence of segments). Its timestamps begin at the current wall
    /// time, even if the clock has been set back since the previous run. There must be no pending
    /// records.
    pub fn restart(&mut self, run: u64, now: Now) {
        probe("backup/clock-set-back");
        assert!(self.pending.is_empty(), "records of one run went into another");

        self.run = run;
        self.checkpoint = Some(self.state.clone());
        (self.from_ms, self.newest_ms) = (now.wall_ms, now.wall_ms);
        self.liveness
            .values_mut()
            .for_each(|follower| follower.confirmed_ms = follower.confirmed_ms.min(now.wall_ms));
    }

    pub fn record(&mut self, keyspace: u64, entry: Entry, now: Now) {
        let time_ms = self.stamp(now);
        self.record_at(time_ms, keyspace, entry, now);
    }

    fn record_at(&mut self, time_ms: u64, keyspace: u64, entry: Entry, now: Now) {
        if let (Entry::Change(change), Some(stored)) = (&entry, self.state.keyspaces.get(&keyspace))
        {
            debug_assert!(
                stored.chain() != Some(change.chain) || change.revision == stored.revision + 1,
                "revision {} follows {} in one chain",
                change.revision,
                stored.revision
            );
        }

        self.is_urgent |= matches!(entry, Entry::Base(_) | Entry::Covered(()));
        let events = if let Entry::Change(change) = &entry { change.events.len() } else { 0 };
        let record = Record { time_ms, keyspace, entry: Some(entry) };
        self.state.apply(&record, self.sequence);

        self.pending_bytes += record.encoded_len() + (1 + events) * OVERHEAD_BYTES;
        self.pending_since.get_or_insert(now.mono);
        self.pending.push(record);
    }

    /// Records the creation, change and removal of named keyspaces. `listed` is the server's
    /// current list of keyspaces, and `probed` is when the poll that fetched it started.
    pub fn set_catalogue(&mut self, listed: BTreeMap<u64, Settings>, probed: Mono, now: Now) {
        let known = self.state.keyspaces.keys().copied();
        let gone: Vec<u64> =
            known.filter(|id| *id != DEFAULT && !listed.contains_key(id)).collect();
        for id in gone {
            probe("backup/keyspace-removed");
            self.liveness.remove(&id);
            self.record(id, Entry::Removed(()), now);
        }

        // A keyspace that is new in the list starts as stalled (not up to date), unless it has only
        // just been created. That is known only if the previous list is recent. The list is fetched
        // with each poll of the default keyspace, so the previous list is recent if the default
        // keyspace's backup is up to date.
        let default = self.state.keyspaces.get(&DEFAULT);
        let was_covered = default.is_some_and(|default| default.stall.is_none());
        let listed_before = self.liveness.get(&DEFAULT).map_or(probed, |follower| follower.probed);

        for (id, settings) in listed {
            if self.state.keyspaces.get(&id).map(|known| &known.settings) == Some(&settings) {
                continue;
            }
            self.record(id, Entry::Settings(settings), now);

            if !self.liveness.contains_key(&id) {
                let confirmed_ms = self.stamp(now).saturating_sub(1);
                let new = FollowerStatus {
                    probed: listed_before,
                    confirmed_ms,
                    ..FollowerStatus::default()
                };
                self.liveness.insert(id, new);
                if !was_covered {
                    probe("backup/new-keyspace-not-covered");
                    let reason = "the keyspace has no base snapshot yet".to_string();
                    self.record(id, Entry::Stalled(Stall { since_ms: 0, reason }), now);
                }
            }
        }
    }

    /// Marks keyspace `id` as covered (up to date). The caller guarantees that the journal has
    /// every write that was acknowledged before the time `probed`. If that time is more than
    /// `TOLERANCE` ago, the backup is reported as lagging instead.
    pub fn confirm(&mut self, id: u64, probed: Mono, now: Now) {
        let time_ms = self.stamp(now);
        let Some(liveness) = self.liveness.get_mut(&id) else { return };
        if now.mono - probed > TOLERANCE {
            probe("backup/late-confirmation-refused");
            liveness.problem = Some("the backup is behind the cluster".to_string());
            return;
        }

        let had_failed =
            liveness.failures > 0 || liveness.confirmed_ms > 0 && liveness.problem.is_some();
        *liveness = FollowerStatus { probed, confirmed_ms: time_ms, ..FollowerStatus::default() };

        let keyspace = &self.state.keyspaces[&id];
        if let Some(stall) = &keyspace.stall {
            if had_failed && stall.since_ms > 0 {
                self.messages.push(format!(
                    "keyspace {} is being backed up again after an interruption",
                    keyspace.settings.name
                ));
            }
            self.record(id, Entry::Covered(()), now);
        }
    }

    pub fn fail(&mut self, id: u64, problem: &str) {
        let Some(liveness) = self.liveness.get_mut(&id) else { return };
        liveness.failures += 1;
        liveness.is_verifying = false;
        liveness.is_finished = false;

        if liveness.problem.replace(problem.to_string()).as_deref() != Some(problem) {
            let name = &self.state.keyspaces[&id].settings.name;
            self.messages.push(format!("keyspace {name} cannot be backed up: {problem}"));
        }
    }

    /// Ends all coverage before anything from a new connection is recorded. The cluster may have
    /// been restored meanwhile, and a covered time must not combine one keyspace's old state with
    /// another's new one.
    pub fn begin_connection(&mut self, now: Now) {
        self.stall(|_| true, now);
        for (_, liveness) in self.liveness.range_mut(DEFAULT + 1..) {
            liveness.is_verifying = true;
            liveness.is_unmatched = true;
        }
    }

    /// If the pending records hold data, marks the keyspaces that may be from another history than
    /// that data.
    fn mark_unmatched(&mut self, now: Now) {
        let has_no_data = |record: &Record| {
            matches!(record.entry, Some(Entry::Stalled(_) | Entry::Covered(()) | Entry::Anchor(_)))
        };
        if self.pending.iter().all(has_no_data) {
            return;
        }

        let unmatched = self.liveness.iter().filter(|(_, liveness)| liveness.is_unmatched);
        for id in unmatched.map(|(id, _)| *id).collect::<Vec<_>>() {
            let stall = self.state.keyspaces[&id].stall.clone();
            if let Some(mut stall) = stall.filter(|stall| !stall.reason.ends_with(UNMATCHED)) {
                probe("backup/unmatched-keyspace-marked");
                stall.reason.push_str(UNMATCHED);
                self.record(id, Entry::Stalled(stall), now);
            }
        }
    }

    /// Marks all followers as failed after the connection to the cluster was lost.
    pub fn fail_all(&mut self, problem: &str) {
        for liveness in self.liveness.values_mut() {
            liveness.failures += 1;
            liveness.is_verifying = false;
            liveness.is_finished = false;

            // Keep the first error message. The message differs for every endpoint that is tried,
            // and each change of message would add a `Stalled` record to the backup.
            if liveness.failures == 1 {
                liveness.problem = Some(problem.to_string());
            }
        }
    }

    /// Drops the pending records and stops recording, because the cluster has diverged from this
    /// history.
    pub fn discard(&mut self) {
        self.pending.clear();
        self.pending_bytes = 0;
        self.pending_since = None;
        self.follows_base = false;
        self.liveness.clear();

        for keyspace in self.state.keyspaces.values_mut() {
            let reason = "the cluster was re-created or restored".to_string();
            keyspace.stall = Some(Stall { since_ms: self.newest_ms, reason });
        }
    }

    /// Marks every keyspace as stalled (not up to date) whose backup has not been confirmed as up
    /// to date within `TOLERANCE`.
    pub fn expire(&mut self, now: Now) {
        let is_expired = |follower: &FollowerStatus| now.mono - follower.probed > TOLERANCE;

        // If the whole cluster is unreachable, mark all keyspaces as stalled as soon as one has
        // timed out. Their backups then end at about the same time, which a restore accepts as one
        // complete state.
        let is_unreachable = self.liveness.values().all(|follower| follower.failures > 0);
        let all = is_unreachable && self.liveness.values().any(is_expired);
        self.stall(|liveness| all || is_expired(liveness), now);
    }

    /// Marks keyspace `id` as stalled if its backup has not been confirmed as up to date within
    /// `TOLERANCE`.
    pub fn expire_one(&mut self, id: u64, now: Now) {
        if self.liveness.get(&id).is_some_and(|follower| now.mono - follower.probed > TOLERANCE) {
            self.stall_one(id, now);
        }
    }

    pub fn stall(&mut self, is_stalled: impl Fn(&FollowerStatus) -> bool, now: Now) {
        let stalled = self.liveness.iter().filter(|(_, liveness)| is_stalled(liveness));
        for id in stalled.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.stall_one(id, now);
        }
    }

    pub fn stall_one(&mut self, id: u64, now: Now) {
        let time_ms = self.stamp(now);
        let (Some(liveness), Some(keyspace)) =
            (self.liveness.get_mut(&id), self.state.keyspaces.get(&id))
        else {
            return;
        };

        // The follower is no longer finished: if the process exited now, this keyspace's backup
        // would be out of date.
        liveness.is_finished = false;

        // A keyspace that is stalled already gets another record only if the reason has changed.
        let (time_ms, stall) = match (&keyspace.stall, &liveness.problem) {
            (Some(stall), Some(problem)) if stall.reason.ends_with(UNMATCHED) => {
                let reason = format!("{problem}{UNMATCHED}");
                if reason == stall.reason {
                    return;
                }
                (time_ms, Stall { since_ms: stall.since_ms, reason })
            }
            (Some(stall), Some(problem)) if stall.reason != *problem => {
                (time_ms, Stall { since_ms: stall.since_ms, reason: problem.clone() })
            }
            (Some(_), _) => return,
            (None, problem) => {
                probe("backup/coverage-ended");
                let reason = problem
                    .as_deref()
                    .unwrap_or("the keyspace did not respond in time")
                    .to_string();
                let name = &keyspace.settings.name;
                self.messages
                    .push(format!("keyspace {name} is not covered by the backup: {reason}"));

                let since_ms = liveness.confirmed_ms;
                let backdated_ms = (since_ms + 1).clamp(self.from_ms, time_ms);
                (backdated_ms, Stall { since_ms, reason })
            }
        };
        self.record_at(time_ms, id, Entry::Stalled(stall), now);
    }

    /// Returns whether a segment should be written. That is the case if records are pending. It is
    /// also the case if the previous segment recorded a new base snapshot. Older snapshots can be
    /// pruned only after one more segment, which starts with a full `State` that refers to the new
    /// snapshot.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty() || self.follows_base
    }

    pub fn is_any_covered(&self) -> bool {
        self.state.keyspaces.values().any(|keyspace| keyspace.is_covered())
    }

    fn covered_ms(&self, until_ms: u64) -> Option<u64> {
        self.state.is_covered(None).then_some(until_ms)
    }

    /// Moves the pending records into a completed segment, and starts the next segment.
    pub fn seal(&mut self, now: Now) -> SealedSegment {
        self.mark_unmatched(now);
        self.expire(now);
        let until_ms = self.stamp(now);

        // A `Stalled` record may be backdated, so the records are not yet in order.
        let mut records = std::mem::take(&mut self.pending);
        records.sort_by_key(|record| record.time_ms);
        let entries = || records.iter().filter_map(|record| record.entry.as_ref());
        let has_base = entries().any(|entry| matches!(entry, Entry::Base(_)));
        let name = Name::Segment(SegmentName {
            sequence: self.sequence,
            run: self.run,
            from_ms: self.from_ms,
            until_ms,
            has_checkpoint: self.checkpoint.is_some(),
            has_transitions: entries().any(Entry::is_transition),
        });

        let checkpoint = self.checkpoint.take();
        self.since_checkpoint = if checkpoint.is_some() { 1 } else { self.since_checkpoint + 1 };
        self.since_checkpoint += buggify::limit("backup-checkpoints", 0, CHECKPOINT_SEGMENTS / 3);
        if has_base || self.since_checkpoint >= CHECKPOINT_SEGMENTS {
            self.checkpoint = Some(self.state.clone());
        }

        self.sequence += 1;
        self.from_ms = until_ms + 1;
        self.is_urgent = false;

        let with_base = self.state.keyspaces.iter().filter(|(_, state)| state.base.is_some());
        SealedSegment {
            object: name.object_name(&self.history),
            segment: Segment { format: FORMAT, name: name.file(), checkpoint, records },
            bytes: std::mem::take(&mut self.pending_bytes),
            since: self.pending_since.take().unwrap_or(now.mono),
            revisions: with_base.map(|(id, keyspace)| (*id, keyspace.revision)).collect(),
            covered_ms: self.covered_ms(until_ms),
            allows_pruning: std::mem::replace(&mut self.follows_base, has_base),
        }
    }

    /// Builds a heartbeat: a small object that says that nothing has changed between the newest
    /// segment and `now`. There must be no pending records, and all segments must have been
    /// written.
    ///
    /// Returns the object's name, its contents, and the latest time to which the whole cluster can
    /// be restored once the object is written. That time is `None` if the backup of any keyspace is
    /// not up to date.
    pub fn heartbeat(&mut self, now: Now) -> Option<(String, Heartbeat, Option<u64>)> {
        if self.since_checkpoint == 0 || !self.is_any_covered() {
            return None;
        }
        debug_assert!(self.pending.is_empty(), "a heartbeat covers records that are not written");
        probe("backup/heartbeat-written");

        // A heartbeat does not advance `from_ms`, so the next segment will also span the time that
        // this heartbeat covers. That segment will not contradict the heartbeat, because its
        // records get timestamps after `until_ms`. The exception is a `Stalled` record, which may
        // be backdated by up to `TOLERANCE`.
        let until_ms = self.stamp(now);
        let heartbeat = Heartbeat { sequence: self.sequence - 1, until_ms };
        let object = Name::Heartbeat { run: self.run }.object_name(&self.history);
        Some((object, heartbeat, self.covered_ms(until_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_back_begins_a_new_run() {
        let start = Now { mono: Mono::default(), wall_ms: 3_600_000 };
        let mut journal = Journal::new((String::new(), 1), Default::default(), (1, 1), start);
        journal.seal(start);
        let earlier = Now { wall_ms: 1_000, ..start };
        assert!(journal.is_ahead_of(earlier) && !journal.is_ahead_of(start));

        journal.restart(2, earlier);
        let name = Name::parse(&journal.seal(earlier).segment.name);
        let Some(Name::Segment(name)) = name else { panic!("not a segment's name") };
        assert_eq!((name.run, name.sequence, name.until_ms), (2, 2, 1_000));
        assert!(name.has_checkpoint);
    }

    #[test]
    fn a_keyspace_that_cannot_be_compared_after_a_reconnect_is_not_covered() {
        let now = Now { mono: Mono::default(), wall_ms: 1_000 };
        for has_new_data in [false, true] {
            let mut journal = Journal::new((String::new(), 1), Default::default(), (1, 1), now);
            journal.confirm(DEFAULT, now.mono, now);
            journal.set_catalogue([(7, Settings::default())].into(), now.mono, now);
            journal.confirm(7, now.mono, now);
            journal.seal(now);

            journal.begin_connection(now);
            assert!(journal.state.keyspaces.values().all(|it| it.stall.is_some()));
            if has_new_data {
                journal.record(DEFAULT, Entry::Change(Default::default()), now);
            }
            for problem in ["no leader", "timed out"] {
                journal.fail(7, problem);
                journal.stall_one(7, now);
                journal.seal(now);
                let reason = &journal.state.keyspaces[&7].stall.as_ref().unwrap().reason;
                let mark = if has_new_data { UNMATCHED } else { "" };
                assert_eq!(*reason, format!("{problem}{mark}"));
            }
            journal.confirm(7, now.mono, now);
            assert_eq!(journal.state.keyspaces[&7].stall, None);
        }
    }

    #[test]
    fn a_follower_is_no_longer_finished_once_its_keyspace_stalls() {
        let start = Now { mono: Mono::default(), wall_ms: 1_000 };
        let mut journal = Journal::new((String::new(), 1), Default::default(), (1, 1), start);
        journal.confirm(DEFAULT, start.mono, start);
        journal.liveness.get_mut(&DEFAULT).unwrap().is_finished = true;

        journal.expire(Now { mono: start.mono + TOLERANCE, ..start });
        assert!(journal.liveness[&DEFAULT].is_finished);
        journal.expire(Now { mono: start.mono + TOLERANCE * 2, ..start });
        assert!(!journal.liveness[&DEFAULT].is_finished);
    }
}
