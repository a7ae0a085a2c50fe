//! Groups a backup's objects into histories (one per cluster lifetime) and runs (one per backup
//! process), and replays their records.

use super::format::{
    ALL_EXPIRED, Base, Entry, FORMAT, Heartbeat, KeyspaceState, Name, Record, Segment, SegmentName,
    State,
};
use super::store::{Location, Object};
use super::{Error, format1};
use prost::Message as _;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// More than the stored size of any heartbeat object.
const HEARTBEAT_BYTES: u64 = 1024;

/// The backup of one cluster. If the cluster is re-created or restored, its revisions no longer
/// continue the backed-up ones, and a new history begins.
#[derive(Debug, Default)]
pub struct History {
    /// The directory name, `<cluster ID>-<seconds since the Unix epoch>`, both in hexadecimal.
    pub name: String,
    /// The segments, grouped by the backup process that wrote them, oldest group first. The last
    /// group has the newest state.
    pub runs: Vec<Run>,
    /// Size in bytes of each stored base snapshot, by keyspace ID and snapshot.
    pub bases: BTreeMap<(u64, Base), u64>,
    pub heartbeats: Vec<u64>,
    pub horizons: Vec<u64>,
    pub format1: Vec<format1::Object>,
    /// The ID of the run with the newest state, if the sequence numbers suggest another one.
    pub newest_run: Option<u64>,
}

/// The segments that one backup process wrote.
#[derive(Debug, Default)]
pub struct Run {
    pub id: u64,
    /// Name and size in bytes of each segment, in ascending order. Never empty.
    pub segments: Vec<(SegmentName, u64)>,
    /// The end time of the newest segment, or the later time up to which a heartbeat object
    /// confirms that nothing changed.
    pub until_ms: u64,
    /// Index of the first segment that has not expired, or `None` if all have expired. An expired
    /// segment may still exist, because restoring a later state can need the changes in it.
    pub start: Option<usize>,
    /// An error message if the end of this run cannot be determined. That happens if the run's
    /// heartbeat object is damaged, or refers to a segment that is missing.
    pub problem: Option<String>,
}

impl Run {
    pub fn segment(&self, index: usize) -> SegmentName {
        self.segments[index].0
    }

    pub fn last(&self) -> usize {
        self.segments.len() - 1
    }

    /// Returns the indexes of the segments that have not expired.
    pub fn retained(&self) -> std::ops::Range<usize> {
        self.start.unwrap_or(self.segments.len())..self.segments.len()
    }

    /// Returns whether segment `index` directly follows segment `index - 1`, with no sequence
    /// number missing.
    pub fn is_consecutive(&self, index: usize) -> bool {
        index > 0 && self.segment(index - 1).sequence + 1 == self.segment(index).sequence
    }
}

/// Lists all histories at `location`, oldest first. Ignores objects with unrecognised names.
pub async fn histories(location: &Location) -> Result<Vec<History>, Error> {
    let objects = location.store.list().await;
    let objects = objects.map_err(|why| Error::Store(format!("cannot list the backup: {why}")))?;

    let mut found = BTreeMap::<String, (History, BTreeMap<u64, Run>)>::new();
    for object in objects {
        let Some((directory, file)) = object.name.rsplit_once('/') else { continue };
        let name = Name::parse(file);
        let old = format1::Object::parse(file, object.bytes);
        if !is_history_name(directory) || name.is_none() && old.is_none() {
            continue;
        }

        let (history, runs) = found.entry(directory.to_string()).or_default();
        history.format1.extend(old);
        match name {
            Some(Name::Segment(name)) => {
                runs.entry(name.run).or_default().segments.push((name, object.bytes));
            }
            Some(Name::Base { keyspace, base }) => {
                history.bases.insert((keyspace, base), object.bytes);
            }
            Some(Name::Heartbeat { run }) => history.heartbeats.push(run),
            Some(Name::Horizon { time_ms }) => history.horizons.push(time_ms),
            None => {}
        }
    }

    let mut all = Vec::new();
    for (name, (mut history, runs)) in found {
        history.name = name;
        history.format1.sort();
        history.heartbeats.sort_unstable();
        history.horizons.sort_unstable();
        for (id, mut run) in runs {
            run.segments.sort_unstable();
            run.id = id;
            run.until_ms = run.segment(run.last()).until_ms;
            history.runs.push(run);
        }
        history.sort_and_mark_expired();
        all.push(history);
    }

    all.sort_by_key(History::start_secs);
    Ok(all)
}

/// Returns whether a directory of this name holds a history.
pub fn is_history_name(name: &str) -> bool {
    split_name(name).is_some()
}

/// Parses the cluster ID and the start time in seconds from a history's name, which may include
/// parent directories.
fn split_name(name: &str) -> Option<(u64, u64)> {
    let (cluster, time) = name.rsplit('/').next()?.split_once('-')?;
    let time = u64::from_str_radix(time, 16).ok().filter(|time| *time < 1 << 50)?;
    Some((u64::from_str_radix(cluster, 16).ok()?, time))
}

impl History {
    pub fn cluster_id(&self) -> u64 {
        split_name(&self.name).map_or(0, |(cluster, _)| cluster)
    }

    /// Returns the history's start time in seconds since the Unix epoch.
    pub fn start_secs(&self) -> u64 {
        split_name(&self.name).map_or(0, |(_, time)| time)
    }

    pub fn until_ms(&self) -> u64 {
        let old = self.format1.iter().map(format1::Object::time_ms);
        self.runs.iter().map(|run| run.until_ms).chain(old).max().unwrap_or(0)
    }

    /// Returns whether the history has anything to restore: a base snapshot and a segment, or a
    /// base snapshot in format 1. A history that is being deleted has nothing to restore.
    pub fn has_base(&self) -> bool {
        let has_format2 = !self.bases.is_empty() && !self.runs.is_empty();
        !self.is_being_deleted()
            && (has_format2 || self.format1.iter().any(|object| object.is_base))
    }

    pub fn is_being_deleted(&self) -> bool {
        self.horizons.contains(&ALL_EXPIRED)
    }

    pub fn segments(&self) -> Vec<(SegmentName, u64)> {
        let mut all: Vec<_> = self.runs.iter().flat_map(|run| &run.segments).copied().collect();
        all.sort_unstable();
        all
    }

    /// Returns whether two processes wrote at the same time, from the sequence number `from` on. A
    /// number then no longer identifies one segment.
    pub fn has_concurrent_runs(&self, from: u64) -> bool {
        let span = |run: &Run| (run.segment(0).sequence, run.segment(run.last()).sequence);
        let mut spans = Vec::from_iter(self.runs.iter().map(span).filter(|span| span.1 >= from));
        spans.sort_unstable();
        spans.windows(2).any(|pair| pair[1].0 <= pair[0].1)
    }

    /// Returns the objects that hold `segments`, for `Location::read_ahead`.
    pub fn segment_objects<'a>(
        &self,
        segments: impl IntoIterator<Item = &'a (SegmentName, u64)>,
    ) -> Vec<Object> {
        segments.into_iter().map(|&(name, bytes)| self.object(Name::Segment(name), bytes)).collect()
    }

    /// Returns the object that holds a base snapshot, unless it is missing.
    pub fn base_object(&self, keyspace: u64, base: Base) -> Option<Object> {
        Some(self.object(Name::Base { keyspace, base }, *self.bases.get(&(keyspace, base))?))
    }

    fn object(&self, name: Name, bytes: u64) -> Object {
        Object { name: name.object_name(&self.name), bytes }
    }

    /// Sorts the runs (one per backup process), oldest first, and finds each run's first unexpired
    /// segment (`Run::start`). The retention period starts at the latest time in `self.horizons`.
    pub fn sort_and_mark_expired(&mut self) {
        // Sort the runs by segment sequence number, which does not depend on clocks. Runs of backup
        // processes that ran concurrently can have overlapping numbers. So among the runs that
        // overlap the newest run, sort by end time instead.
        let newest_start = self.runs.iter().map(|run| run.segment(0).sequence).max().unwrap_or(0);
        let order = |run: &Run| (run.segment(run.last()).sequence, run.id);
        self.runs.sort_by_key(order);
        let overlapping = self.runs.partition_point(|run| order(run).0 < newest_start);
        self.runs[overlapping..].sort_by_key(|run| run.until_ms);
        self.runs.sort_by_key(|run| Some(run.id) == self.newest_run);

        // A run is retained from its last checkpoint before the horizon. The newest run never
        // expires.
        let horizon = self.horizons.iter().copied().max().unwrap_or(0);
        let count = self.runs.len();
        for (index, run) in self.runs.iter_mut().enumerate() {
            let mut segments = run.segments.iter();
            let start =
                segments.rposition(|(name, _)| name.has_checkpoint && name.from_ms <= horizon);
            let is_retained = run.until_ms >= horizon || index + 1 == count;
            run.start = is_retained.then(|| start.unwrap_or(0));
        }
    }

    /// Reads the heartbeat objects, and extends each run's end time to that of its heartbeat.
    pub async fn read_heartbeats(&mut self, location: &Location) -> Result<(), Error> {
        let runs = self.runs.iter().map(|run| run.id).filter(|run| self.heartbeats.contains(run));
        let location = &location
            .read_ahead(runs.map(|run| self.object(Name::Heartbeat { run }, HEARTBEAT_BYTES)));

        for index in 0..self.runs.len() {
            let run = &mut self.runs[index];
            if !self.heartbeats.contains(&run.id) {
                continue;
            }

            let name = Name::Heartbeat { run: run.id }.object_name(&self.name);
            let decode =
                |bytes| Heartbeat::decode(bytes).map_err(|error| Error::damaged(&name, error));
            let heartbeat = match location.read(&name).await.and_then(decode) {
                Err(Error::Damaged(problem)) => {
                    probe("backup/heartbeat-damaged");
                    run.problem = Some(problem);
                    continue;
                }
                heartbeat => heartbeat?,
            };

            let last = run.segment(run.last()).sequence;
            if heartbeat.sequence == last {
                run.until_ms = run.until_ms.max(heartbeat.until_ms.min(1 << 62));
            } else if heartbeat.sequence > last {
                probe("backup/heartbeat-ahead-of-listing");
                // The heartbeat refers to a segment that was not listed. Either the segment was
                // written after the listing, or it is lost. List again to find out.
                let again = histories(location).await?;
                let mut runs = again
                    .iter()
                    .filter(|history| history.name == self.name)
                    .flat_map(|history| &history.runs);
                let is_there = |run: &Run| run.segment(run.last()).sequence >= heartbeat.sequence;
                if !runs.any(|other| other.id == run.id && is_there(other)) {
                    probe("backup/newest-segment-missing");
                    run.problem = Some(missing_segment(&self.name, heartbeat.sequence).to_string());
                }
            }
        }

        self.sort_and_mark_expired();
        match self.find_newer_run(location).await {
            Ok(None) | Err(Error::Damaged(_)) => {}
            newer => {
                self.newest_run = newer?;
                self.sort_and_mark_expired();
            }
        }
        Ok(())
    }

    /// Returns a run with a newer state than the last run's. A process that writes rarely falls
    /// behind the sequence numbers of those that run beside it. Its later end time alone proves
    /// nothing, because a clock may have been set back, so the revisions decide.
    async fn find_newer_run(&self, location: &Location) -> Result<Option<u64>, Error> {
        let Some((last, others)) = self.runs.split_last() else { return Ok(None) };
        let later = others.iter().filter(|run| run.until_ms > last.until_ms);
        let Some(run) = later.max_by_key(|run| run.until_ms) else { return Ok(None) };

        let state = self.replay(location, run, run.last(), |_, _| true).await?;
        let last_state = self.replay(location, last, last.last(), |_, _| true).await?;
        let is_ahead = |a: &State, b: &State| {
            a.keyspaces
                .iter()
                .any(|(id, a)| b.keyspaces.get(id).is_some_and(|b| a.revision > b.revision))
        };

        // Users, leases and settings change no revision. The times then decide, provided that the
        // run's last segment was written beside another process.
        let end = run.segment(run.last()).sequence;
        let is_concurrent = others.iter().any(|other| {
            other.id != run.id
                && (other.segment(0).sequence..=other.segment(other.last()).sequence).contains(&end)
        });

        let is_newer =
            !is_ahead(&last_state, &state) && (is_ahead(&state, &last_state) || is_concurrent);
        Ok(is_newer.then_some(run.id))
    }

    pub async fn read(&self, location: &Location, name: SegmentName) -> Result<Segment, Error> {
        let object = Name::Segment(name).object_name(&self.name);
        let segment = Segment::decode(location.read(&object).await?);
        let segment = segment.map_err(|error| Error::damaged(&object, error))?;

        if segment.format > FORMAT || segment.records.iter().any(|record| record.entry.is_none()) {
            probe("backup/newer-format-refused");
            return Err(Error::Refused(format!(
                "{object} was written by a newer version of quorate; use that version"
            )));
        }

        if segment.name != Name::Segment(name).file()
            || segment.checkpoint.is_some() != name.has_checkpoint
        {
            probe("backup/renamed-segment-refused");
            return Err(Error::damaged(
                &object,
                "this backup file may have been renamed: its file name differs from the name \
                 recorded inside the file",
            ));
        }
        Ok(segment)
    }

    /// Returns the index of the newest segment at or before `index` that has a checkpoint (a full
    /// `State` to replay from). Fails if a segment between the two is missing.
    pub fn checkpoint_before(&self, run: &Run, mut index: usize) -> Result<usize, Error> {
        while !run.segment(index).has_checkpoint {
            if !run.is_consecutive(index) {
                probe("backup/segment-missing-before-state");
                let missing = run.segment(index).sequence.saturating_sub(1);
                return Err(missing_segment(&self.name, missing));
            }
            index -= 1;
        }
        Ok(index)
    }

    /// Returns the backup's state partway through the segment at `index`. It replays records from
    /// the nearest earlier full `State`. Within the segment at `index`, it stops before the first
    /// record for which `includes` returns false.
    pub async fn replay(
        &self,
        location: &Location,
        run: &Run,
        index: usize,
        includes: impl Fn(usize, &Record) -> bool,
    ) -> Result<State, Error> {
        let first = self.checkpoint_before(run, index)?;
        let location = &location.read_ahead(self.segment_objects(&run.segments[first..=index]));

        let mut state = State::default();
        for at in first..=index {
            let segment = self.read(location, run.segment(at)).await?;
            state = segment.checkpoint.unwrap_or(state);
            for (position, record) in segment.records.iter().enumerate() {
                if at == index && !includes(position, record) {
                    break;
                }
                state.apply(record, run.segment(at).sequence);
            }
        }
        Ok(state)
    }

    /// Returns whether the stored segments have every change from the keyspace's base snapshot up
    /// to its revision.
    pub async fn has_changes(
        &self,
        location: &Location,
        id: u64,
        keyspace: &KeyspaceState,
    ) -> Result<bool, Error> {
        let (Some(base), Some(needed)) = (keyspace.base, keyspace.needed_segments()) else {
            return Ok(true);
        };

        let mut segments = self.segments();
        segments.retain(|(name, _)| needed.contains(&name.sequence));
        let location = &location.read_ahead(self.segment_objects(&segments));

        let mut reached = base.revision;
        for (name, _) in segments {
            let segment = match self.read(location, name).await {
                Err(Error::Damaged(_)) => return Ok(false),
                segment => segment?,
            };
            for record in segment.records {
                if let Some(Entry::Change(change)) = record.entry
                    && (record.keyspace, change.chain, change.revision)
                        == (id, base.chain, reached + 1)
                {
                    reached += 1;
                }
            }
        }
        Ok(reached >= keyspace.revision)
    }

    /// Returns the newest state, or `None` if the history has no format 2 segments.
    pub async fn latest(&self, location: &Location) -> Result<Option<State>, Error> {
        let Some(run) = self.runs.last() else { return Ok(None) };
        self.replay(location, run, run.last(), |_, _| true).await.map(Some)
    }
}

pub fn missing_segment(history: &str, sequence: u64) -> Error {
    Error::Damaged(format!("{history}/{sequence:016x}.*.changes.gz is missing"))
}
