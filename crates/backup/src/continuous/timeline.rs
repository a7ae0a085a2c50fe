//! Computes which times a history covers, and finds the state for a given time or revision in its
//! segments.

use super::Error;
use super::format::{Base, DEFAULT, Entry, NewBase, Stall, State};
use super::history::{History, Run};
use super::store::Location;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// A period in which the backup process was running, but one keyspace's backup was not up to date.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub keyspace: String,
    pub from_ms: u64,
    pub until_ms: u64,
    pub reason: String,
}

/// A period in which the backup can restore every moment. Both ends are included, and one backup
/// process wrote the whole period.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// An index into `History::runs`.
    pub run: usize,
    pub from_ms: u64,
    pub until_ms: u64,
}

#[derive(Debug, Default)]
pub struct Timeline {
    pub covered: Vec<Span>,
    pub outages: Vec<Outage>,
    /// The base snapshots of the default keyspace, and what can be restored from each.
    pub bases: BTreeMap<Base, RestorableRange>,
}

/// The range of states that can be restored from a base snapshot.
#[derive(Debug)]
pub struct RestorableRange {
    /// The oldest revision that can be restored from the base snapshot. It is newer than the
    /// snapshot's revision if earlier states have expired.
    pub first_revision: i64,
    pub from_ms: u64,
    /// The newest revision that is restored from this base snapshot, or `None` if no later snapshot
    /// has replaced this one.
    pub last_revision: Option<i64>,
    /// The last run that used the snapshot, as an index into `History::runs`.
    pub run: usize,
}

/// The state of a history at one moment.
pub struct Point {
    pub time_ms: u64,
    pub state: State,
}

impl History {
    /// Computes the times to which the keyspace named `only` can be restored. If `only` is `None`,
    /// computes the times to which all keyspaces can be restored. `wanted` selects the runs to
    /// consider (one run per backup process).
    ///
    /// This reads only some segments of each run: the first with a full `State`, and those that
    /// change what can be restored (`Entry::is_transition`).
    pub async fn timeline(
        &self,
        location: &Location,
        only: Option<&str>,
        wanted: impl Fn(&Run) -> bool,
    ) -> Result<Timeline, Error> {
        let mut expected = Vec::new();
        for run in self.runs.iter().filter(|run| wanted(run)) {
            let is_read = |at: &usize| run.start == Some(*at) || run.segment(*at).has_transitions;
            expected.extend(run.retained().filter(is_read).map(|at| &run.segments[at]));
        }
        let location = &location.read_ahead(self.segment_objects(expected));

        let mut timeline = Timeline::default();
        for (index, run) in self.runs.iter().enumerate().filter(|(_, run)| wanted(run)) {
            let mut builder = TimelineBuilder {
                timeline: &mut timeline,
                run: index,
                only,
                open: None,
                stalls: BTreeMap::new(),
            };

            // The state is unknown until the first checkpoint, and again after a missing segment.
            let mut state = None;
            for at in run.retained() {
                let name = run.segment(at);
                if state.is_some() && !run.is_consecutive(at) {
                    probe("backup/coverage-ends-at-missing-segment");
                    builder.close(run.segment(at - 1).until_ms);
                    state = None;
                }

                let is_relevant =
                    if state.is_some() { name.has_transitions } else { name.has_checkpoint };
                if !is_relevant {
                    continue;
                }

                let segment = self.read(location, name).await?;
                let state = state.get_or_insert_with(|| {
                    let state = segment.checkpoint.unwrap_or_default();
                    builder.step(&state, name.from_ms);
                    state
                });

                for record in &segment.records {
                    let Some(entry) = record.entry.as_ref().filter(|entry| entry.is_transition())
                    else {
                        continue;
                    };

                    if let (Entry::Base(new), DEFAULT) = (entry, record.keyspace) {
                        builder.replace_base(state, new);
                    }
                    state.apply(record, name.sequence);
                    builder.step(state, record.time_ms);
                }
            }
            builder.close(run.until_ms);
        }
        Ok(timeline)
    }

    pub async fn at_time(
        &self,
        location: &Location,
        run: &Run,
        time_ms: u64,
    ) -> Result<Point, Error> {
        let index = run.segments.partition_point(|(name, _)| name.from_ms <= time_ms).max(1) - 1;
        if index < run.last() && time_ms > run.segment(index).until_ms {
            probe("backup/time-in-missing-segment-refused");
            return Err(super::history::missing_segment(
                &self.name,
                run.segment(index).sequence + 1,
            ));
        }

        let state =
            self.replay(location, run, index, |_, record| record.time_ms <= time_ms).await?;
        Ok(Point { time_ms, state })
    }

    /// Returns the last point in the backup at which keyspace `name` can be restored. If `revision`
    /// is given, the keyspace must be at that revision.
    ///
    /// Several points can match, because a keyspace can stay at one revision for a long time. This
    /// function then prefers a point at which the backup of the keyspace named `only` was up to
    /// date. If `only` is `None`, it prefers a point at which the backups of all keyspaces were up
    /// to date.
    pub async fn last_point(
        &self,
        location: &Location,
        (name, revision): (&str, Option<i64>),
        only: Option<&str>,
    ) -> Result<Option<Point>, Error> {
        let mut best: Option<Found> = None;
        let mut keyspace_id = None;
        let has_concurrent_runs = self.has_concurrent_runs(0);

        let retained = self.runs.iter().flat_map(|run| &run.segments[run.retained()]);
        let checkpoints =
            self.segment_objects(retained.rev().filter(|segment| segment.0.has_checkpoint));
        let location = &location.read_ahead(checkpoints);

        // Go back in time, from one checkpoint to the one before it.
        'runs: for (run_index, run) in self.runs.iter().enumerate().rev() {
            let mut end = run.segments.len();
            while end > run.retained().start {
                let begin = self.checkpoint_before(run, end - 1)?;
                let range = begin..end;
                end = begin;

                // Skip the segments if they cannot have a match: the keyspace is absent or already
                // past the revision at their start, and gets no new base snapshot in them.
                let checkpoint = self.replay(location, run, begin, |_, _| false).await?;
                let first = checkpoint.find(name).filter(|(_, it)| it.base.is_some());
                let first = first.map(|(id, keyspace)| (id, keyspace.revision));
                let has_transitions = range.clone().any(|at| run.segment(at).has_transitions);
                let is_later = first
                    .is_none_or(|(_, first)| revision.is_some_and(|revision| first > revision));
                if is_later && !has_transitions {
                    continue;
                }

                let search = Search { run: run_index, name, revision, only };
                let (found, last_id) = self.search(location, &search, range, checkpoint).await?;

                // The name may also have belonged to an older keyspace that was deleted, and only
                // the newest keyspace with the name may match. The search goes back in time, so
                // that keyspace's ID is the first one found.
                keyspace_id = keyspace_id.or(last_id);
                if let Some(found) = found.filter(|found| Some(found.keyspace) == keyspace_id)
                    && (found.is_covered || best.is_none())
                {
                    let is_final = found.is_covered || revision.is_none();
                    best = Some(found);
                    if is_final {
                        break 'runs;
                    }
                }

                let is_before_revision = first
                    .is_some_and(|(id, first)| Some(id) == keyspace_id && Some(first) < revision);
                if is_before_revision {
                    // A process that ran beside this one may have a revision that this one missed.
                    if best.is_none() && has_concurrent_runs {
                        continue 'runs;
                    }
                    break 'runs;
                }
            }
        }

        let Some(found) = best else { return Ok(None) };
        let run = &self.runs[found.run];
        let mut state =
            self.replay(location, run, found.segment, |at, _| at < found.records).await?;

        if let (Some(keyspace), Some(revision)) =
            (state.keyspaces.get_mut(&found.keyspace), revision)
        {
            if let Some(base) = keyspace.base
                && revision < keyspace.revision
            {
                // A later revision followed during the upload, so this one was outdated by then.
                let reason = "its base snapshot was being uploaded".to_string();
                keyspace.stall = Some(Stall { since_ms: base.time_ms, reason });
            }
            keyspace.revision = revision;
            keyspace.anchor = keyspace.anchor.filter(|anchor| anchor.revision <= revision);
        }
        Ok(Some(Point { time_ms: found.time_ms, state }))
    }

    /// Searches the segments with indexes in `range` for the keyspace and revision in `search`.
    /// `state` is the backup's state before the first of those segments. Returns the best match,
    /// and the ID of the newest keyspace in those segments that has the wanted name.
    async fn search(
        &self,
        location: &Location,
        search: &Search<'_>,
        range: std::ops::Range<usize>,
        mut state: State,
    ) -> Result<(Option<Found>, Option<u64>), Error> {
        let run = &self.runs[search.run];
        let location = &location.read_ahead(self.segment_objects(&run.segments[range.clone()]));

        let mut best: Option<Found> = None;
        let mut last_id = None;
        for at in range {
            let name = run.segment(at);
            let segment = self.read(location, name).await?;
            let end_ms = if at == run.last() { run.until_ms } else { name.until_ms };

            // The ID of a keyspace whose backup has just started (or restarted after a gap) from a
            // new base snapshot, until its next change. The snapshot's record advances the
            // keyspace's `revision` to the newest change recorded during the snapshot's upload. The
            // revisions in between can be restored too, starting with the snapshot's own revision.
            let mut begins_chain = None;
            for records in 0..=segment.records.len() {
                let next = segment.records.get(records);
                if let Some((id, keyspace)) = state.find(search.name)
                    && let Some(base) = keyspace.base
                {
                    last_id = Some(id);
                    let oldest =
                        if begins_chain == Some(id) { base.revision } else { keyspace.revision };
                    let is_exact =
                        search.revision.is_none_or(|revision| revision == keyspace.revision);
                    let is_match = search
                        .revision
                        .is_none_or(|revision| (oldest..=keyspace.revision).contains(&revision));

                    if is_match {
                        let is_covered =
                            is_exact && search.revision.is_some() && state.is_covered(search.only);

                        // A later match replaces an earlier one, unless only the earlier one is
                        // covered.
                        if is_covered || !best.as_ref().is_some_and(|best| best.is_covered) {
                            let time_ms = next.map_or(end_ms, |next| next.time_ms);
                            best = Some(Found {
                                run: search.run,
                                segment: at,
                                records,
                                time_ms,
                                keyspace: id,
                                is_covered,
                            });
                        }
                    }
                }

                let Some(record) = next else { break };
                let chain = state.keyspaces.get(&record.keyspace).and_then(|state| state.chain());
                begins_chain = match &record.entry {
                    Some(Entry::Base(new)) if chain != Some(new.base.chain) => {
                        Some(record.keyspace)
                    }
                    Some(Entry::Change(_)) if begins_chain == Some(record.keyspace) => None,
                    _ => begins_chain,
                };
                state.apply(record, name.sequence);
            }
        }
        Ok((best, last_id))
    }
}

struct Search<'a> {
    run: usize,
    name: &'a str,
    revision: Option<i64>,
    only: Option<&'a str>,
}

/// A search result: the position after the first `records` records of a segment.
struct Found {
    run: usize,
    segment: usize,
    records: usize,
    time_ms: u64,
    keyspace: u64,
    is_covered: bool,
}

/// Builds the restorable periods (`Span`) and the outages of one backup process, from the states
/// that the process recorded one after another.
struct TimelineBuilder<'a> {
    timeline: &'a mut Timeline,
    run: usize,
    only: Option<&'a str>,
    /// Start time of the restorable period that has not ended yet. `None` if the backup was not up
    /// to date in the last state passed to `step`.
    open: Option<u64>,
    stalls: BTreeMap<u64, Outage>,
}

impl TimelineBuilder<'_> {
    fn step(&mut self, state: &State, time_ms: u64) {
        if state.is_covered(self.only) {
            self.open.get_or_insert(time_ms);
        } else {
            self.close_span(time_ms.saturating_sub(1));
        }

        if let Some(default) = state.keyspaces.get(&DEFAULT)
            && let Some(base) = default.base
        {
            let reach = RestorableRange {
                first_revision: default.revision,
                from_ms: time_ms,
                last_revision: None,
                run: self.run,
            };
            self.timeline.bases.entry(base).or_insert(reach).run = self.run;
        }

        // An `Outage` records that one keyspace's backup failed while the cluster was reachable. If
        // the default keyspace's backup is not up to date, the whole cluster was unreachable, so
        // record no outages.
        let is_connected = state.keyspaces.get(&DEFAULT).is_some_and(|state| state.is_covered());
        let stall =
            |id: &u64| if is_connected { state.keyspaces.get(id)?.stall.as_ref() } else { None };
        let ended = self.stalls.extract_if(.., |id, _| stall(id).is_none());
        self.timeline
            .outages
            .extend(ended.map(|(_, outage)| Outage { until_ms: time_ms, ..outage }));

        for (id, keyspace) in state.keyspaces.iter().filter(|(_, it)| it.stall.is_some()) {
            let Some(stall) = stall(id) else { break };
            let outage = self.stalls.entry(*id).or_insert_with(|| Outage {
                keyspace: keyspace.settings.name.clone(),
                from_ms: time_ms,
                until_ms: time_ms,
                reason: String::new(),
            });
            outage.reason.clone_from(&stall.reason);
        }
    }

    /// Records that `new` replaces the base snapshot that the default keyspace has in `state`.
    fn replace_base(&mut self, state: &State, new: &NewBase) {
        let bases = &mut self.timeline.bases;
        let replaced = state.keyspaces.get(&DEFAULT).and_then(|default| default.base);
        if let Some(old) = replaced.and_then(|old| bases.get_mut(&old)) {
            old.last_revision = Some(new.previous_revision);
        }

        let range = RestorableRange {
            first_revision: new.base.revision,
            from_ms: new.base.time_ms,
            last_revision: None,
            run: self.run,
        };
        bases.insert(new.base, range);
    }

    fn close_span(&mut self, until_ms: u64) {
        if let Some(from_ms) = self.open.take().filter(|from_ms| *from_ms <= until_ms) {
            self.timeline.covered.push(Span { run: self.run, from_ms, until_ms });
        }
    }

    fn close(&mut self, until_ms: u64) {
        self.close_span(until_ms);
        let open = std::mem::take(&mut self.stalls).into_values();
        self.timeline.outages.extend(open.map(|outage| Outage { until_ms, ..outage }));
    }
}
