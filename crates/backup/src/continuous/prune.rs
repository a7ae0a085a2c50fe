//! Deletes the objects that only expired states need. A state has expired if it is older than the
//! horizon, which is the start of the retention period. The newest state of a history never
//! expires: that of an earlier history may be the only copy of a lost cluster.
//!
//! Before anything is deleted, a marker object records the horizon, so that readers can distinguish
//! expired objects from lost objects.

use super::format::{ALL_EXPIRED, Base, Name, State};
use super::history::{History, histories};
use super::selection::Selection;
use super::store::{Location, REQUESTS_MAX};
use super::{Error, TOLERANCE, format1, millis, prepare};
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_raft::probes::probe;
use std::collections::BTreeSet;

/// Number of failed deletes after which the rest of a list of objects is left for the next pass.
const FAILURES_MAX: usize = 8;

/// Deletes the expired objects of the history named `current`, and of earlier histories that have
/// ended before `horizon_ms`, the start of the retention period.
///
/// Segments with a sequence number of `pinned` or higher are kept, because a base snapshot that is
/// still being uploaded will need them.
///
/// `kept` has the earlier histories of which only the newest state is left, so that later passes
/// need not read them again.
pub async fn prune(
    location: &Location,
    current: &str,
    horizon_ms: u64,
    pinned: u64,
    kept: &mut BTreeSet<String>,
) -> Result<(), Error> {
    let mut all = histories(location).await?;
    let Some(at) = all.iter().position(|history| history.name == current) else { return Ok(()) };
    let mut history = all.remove(at);
    history.read_heartbeats(location).await?;
    let Some(latest) = history.latest(location).await?.filter(State::has_default_base) else {
        probe("backup/pruning-waits-for-base");
        return Ok(());
    };

    let expiry = Expiry::of(location, &mut history, &latest, horizon_ms, pinned).await?;
    let mut result = expiry.carry_out(location, current).await;

    let first_segment = history.runs.iter().map(|run| run.segment(0).from_ms).min();
    let began_ms = first_segment.unwrap_or(0).min(history.start_secs() * 1000 + 999);
    for mut other in all.into_iter().filter(|other| !other.name.contains('/')) {
        if other.is_being_deleted() {
            result = result.and(finish_deletion(location, &other).await);
            continue;
        }
        if other.until_ms() >= horizon_ms || kept.contains(&other.name) {
            continue;
        }
        other.read_heartbeats(location).await?;

        // If the two were written at the same time, `other` belongs to another backup process that
        // shares this location, and has a retention period of its own.
        let is_predecessor = if other.cluster_id() == history.cluster_id() {
            other.start_secs() < history.start_secs()
        } else {
            other.start_secs() <= history.start_secs() && other.until_ms() <= began_ms
        };
        if !is_predecessor {
            probe("backup/concurrent-history-kept");
        } else if other.until_ms() < horizon_ms {
            probe("backup/earlier-history-kept");
            let pruned = prune_earlier(location, &mut other).await;
            if pruned.is_ok() {
                kept.insert(other.name);
            }
            result = result.and(pruned);
        }
    }
    result
}

/// Reduces a history that has ended to its last states: from the last one in which every keyspace
/// was up to date, to the newest.
async fn prune_earlier(location: &Location, history: &mut History) -> Result<(), Error> {
    let Some(latest) = history.latest(location).await?.filter(State::has_default_base) else {
        return Ok(());
    };

    let stalls = latest.keyspaces.values().filter_map(|it| Some(it.stall.as_ref()?.since_ms));
    let covered_ms = stalls.map(|since_ms| since_ms.saturating_sub(millis(TOLERANCE)));
    let horizon_ms = covered_ms.fold(history.until_ms(), u64::min);
    let expiry = Expiry::of(location, history, &latest, horizon_ms, u64::MAX).await?;

    // Nothing will ever replace a damaged object of this history, so an older state may be its last
    // good one.
    if expiry.needs_marker() {
        let name = Some(history.name.clone());
        let newest = Selection { history: name, allow_incomplete: true, ..Selection::default() };
        prepare(location, &newest).await?;
    }
    expiry.carry_out(location, &history.name).await
}

/// What has expired in one history.
struct Expiry {
    horizon_ms: u64,
    stored_horizons: Vec<u64>,
    objects: Vec<String>,
}

impl Expiry {
    async fn of(
        location: &Location,
        history: &mut History,
        latest: &State,
        horizon_ms: u64,
        pinned: u64,
    ) -> Result<Expiry, Error> {
        let stored_horizons = history.horizons.clone();
        let horizon_ms = stored_horizons.iter().copied().fold(horizon_ms, u64::max);
        history.horizons.push(horizon_ms);
        history.sort_and_mark_expired();

        let objects = expired_objects(location, history, horizon_ms, pinned).await?;
        debug_assert!(
            needed_objects(history, latest, pinned).iter().all(|name| !objects.contains(name)),
            "an object that the newest state or an upload needs has expired"
        );
        Ok(Expiry { horizon_ms, stored_horizons, objects })
    }

    fn needs_marker(&self) -> bool {
        !self.objects.is_empty() && !self.stored_horizons.contains(&self.horizon_ms)
    }

    async fn carry_out(mut self, location: &Location, history: &str) -> Result<(), Error> {
        if self.needs_marker() {
            probe("backup/pruning-begun");
            let name = |time_ms| Name::Horizon { time_ms }.object_name(history);
            location.put(&name(self.horizon_ms), Bytes::new()).await?;
            self.objects.extend(self.stored_horizons.into_iter().map(name));
        }
        delete(location, self.objects).await
    }
}

/// Returns the base snapshots of `state`, the segment with each keyspace's last change, and the
/// segments from `pinned` on. A segment in between may hold no change of the keyspace.
fn needed_objects(history: &History, state: &State, pinned: u64) -> Vec<String> {
    let ranges: Vec<_> =
        state.keyspaces.values().filter_map(|state| state.needed_segments()).collect();
    let mut segments = history.segments();
    segments.retain(|(segment, _)| {
        segment.sequence >= pinned || ranges.iter().any(|range| *range.end() == segment.sequence)
    });

    let bases =
        state.keyspaces.iter().filter_map(|(id, state)| history.base_object(*id, state.base?));
    bases.chain(history.segment_objects(&segments)).map(|object| object.name).collect()
}

/// Removes the remains of a history that an earlier release had begun to delete. Its marker hides
/// it from readers, and so goes last.
async fn finish_deletion(location: &Location, history: &History) -> Result<(), Error> {
    let marker = Name::Horizon { time_ms: ALL_EXPIRED }.object_name(&history.name);
    let mut objects = all_objects(history);
    objects.retain(|name| *name != marker);
    delete(location, objects).await?;
    delete(location, vec![marker]).await
}

async fn delete(location: &Location, names: Vec<String>) -> Result<(), Error> {
    // Only objects of one kind are deleted together, which keeps the order between the kinds.
    let kind = |name: &str| (name.ends_with(".base.gz"), name.ends_with(".changes.gz"));
    let kinds = names.chunk_by(|a, b| kind(a) == kind(b));
    let batches: Vec<&[String]> = kinds.flat_map(|names| names.chunks(REQUESTS_MAX)).collect();

    let mut failures = Vec::new();
    for batch in batches {
        let requests: Vec<_> = batch.iter().map(|name| location.store.delete(name)).collect();
        for (result, name) in join_all(requests).await.into_iter().zip(batch) {
            failures.extend(result.err().map(|why| format!("cannot delete {name}: {why}")));
        }
        if failures.len() >= FAILURES_MAX {
            probe("backup/deletes-postponed");
            break;
        }
    }

    failures.into_iter().next().map_or(Ok(()), |first| Err(Error::Store(first)))
}

/// Returns the names of all objects in `history`, base snapshots first. Readers of format 1 do
/// not know the marker of a deletion, but ignore a history without base snapshots.
fn all_objects(history: &History) -> Vec<String> {
    let old = |is_base| history.format1.iter().filter(move |object| object.is_base == is_base);
    let bases = history.bases.keys().map(|&(keyspace, base)| Name::Base { keyspace, base });
    let rest = (history.segments().into_iter().map(|(name, _)| Name::Segment(name)))
        .chain(history.heartbeats.iter().map(|&run| Name::Heartbeat { run }))
        .chain(history.horizons.iter().map(|&time_ms| Name::Horizon { time_ms }));

    let files = (old(true).map(|object| object.file.clone()))
        .chain(bases.chain(rest).map(|name| name.file()))
        .chain(old(false).map(|object| object.file.clone()));
    files.map(|file| format!("{}/{file}", history.name)).collect()
}

async fn expired_objects(
    location: &Location,
    history: &History,
    horizon_ms: u64,
    pinned: u64,
) -> Result<Vec<String>, Error> {
    // Collect the oldest states that must stay restorable, because they determine which old objects
    // are still needed. Each run (the segments of one backup process) contributes at most its first
    // unexpired state. A run contributes if it is one of the two oldest unexpired runs, or if it
    // began before the retention period. Any other run continues from a collected state, and so
    // needs no older objects.
    let mut oldest: Vec<(u64, State)> = Vec::new();
    let mut retained: Vec<_> =
        history.runs.iter().filter_map(|run| Some((run, run.start?))).collect();
    retained.sort_by_key(|(run, start)| run.segment(*start).sequence);
    let mut replaces_format1 = false;
    for (position, (run, start)) in retained.into_iter().enumerate() {
        let name = run.segment(start);
        if position < 2 || name.from_ms <= horizon_ms || start > 0 {
            let state = history.replay(location, run, start, |_, _| false).await?;
            replaces_format1 |= name.from_ms <= horizon_ms && state.has_default_base();
            oldest.push((name.sequence, state));
        }
    }

    let first_sequence = oldest.iter().map(|(sequence, _)| *sequence).min().unwrap_or(0);
    let is_base_needed = |keyspace: u64, base: Base| {
        oldest.iter().any(|(sequence, state)| match state.keyspaces.get(&keyspace) {
            Some(state) => state.base.is_none_or(|other| {
                if base.chain == other.chain {
                    base >= other
                } else {
                    base.sequence >= other.sequence
                }
            }),
            None => base.sequence >= *sequence,
        })
    };
    let bases = history.bases.keys().filter(|(keyspace, base)| !is_base_needed(*keyspace, *base));
    let mut names: Vec<Name> =
        bases.map(|&(keyspace, base)| Name::Base { keyspace, base }).collect();

    let keyspaces = oldest.iter().flat_map(|(_, state)| &state.keyspaces);
    let mut needed: Vec<_> = keyspaces.filter_map(|(_, it)| it.needed_segments()).collect();

    // `needed` covers only the base snapshots that the states in `oldest` refer to. For each newer
    // snapshot that is kept, add all segments since its upload started, because a restore from that
    // snapshot needs them.
    for &(keyspace, base) in history.bases.keys().filter(|(id, base)| is_base_needed(*id, *base)) {
        let is_recorded = |(_, state): &(u64, State)| {
            state.keyspaces.get(&keyspace).is_some_and(|state| state.base == Some(base))
        };
        if !oldest.iter().any(is_recorded) {
            probe("backup/segments-kept-for-newer-base");
            needed.push(base.sequence..=u64::MAX);
        }
    }

    if pinned < first_sequence {
        probe("backup/segments-kept-for-upload");
    }
    needed.push(first_sequence.min(pinned)..=u64::MAX);

    for run in &history.runs {
        let expired = run.segments.iter().map(|(name, _)| *name).take(run.retained().start);
        let before = names.len();
        names.extend(
            expired
                .filter(|name| !needed.iter().any(|range| range.contains(&name.sequence)))
                .map(Name::Segment),
        );

        let is_run_deleted = names.len() - before == run.segments.len();
        if is_run_deleted && history.heartbeats.contains(&run.id) {
            names.push(Name::Heartbeat { run: run.id });
        }
    }

    let files = names.iter().map(Name::file);
    let old = format1::expired(&history.format1, horizon_ms, replaces_format1);
    Ok(files.chain(old).map(|file| format!("{}/{file}", history.name)).collect())
}
