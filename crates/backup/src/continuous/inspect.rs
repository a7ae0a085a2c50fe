//! The read-only operations `list` and `verify`.

use super::format::{Base, DEFAULT, Entry, Name, State};
use super::history::{History, histories, missing_segment};
use super::prepared::{KeyspaceReport, Prepared, Report};
use super::restore::{choose_history, download_format1, no_backup_error, prepare_in};
use super::selection::{Selection, Target};
use super::store::Location;
use super::timeline::Outage;
use super::{Error, TOLERANCE, base, format1, millis};
use crate::restore::{RestoreError, RestoreSource as _};
use crate::snapshot::Replay;
use quorate_kv::types::{ClusterId, GroupId, Incarnation, NodeId};
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryListing {
    pub name: String,
    /// The base snapshots of the default keyspace, oldest first.
    pub bases: Vec<BaseListing>,
    /// Inclusive time ranges in which all keyspaces can be restored, in milliseconds since the Unix
    /// epoch. Empty for format 1.
    pub covered: Vec<(u64, u64)>,
    /// The outages that lasted longer than `TOLERANCE`.
    pub outages: Vec<Outage>,
    /// The keyspaces in the backup's newest state. A keyspace whose backup is not up to date is
    /// paired with the reason.
    pub keyspaces: Vec<(KeyspaceReport, Option<String>)>,
    /// The error, if the history could not be read to its end.
    pub problem: Option<String>,
}

/// One base snapshot of the default keyspace, with the range of revisions and times that are
/// restored from it. The range ends at the next base snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseListing {
    pub format: u32,
    pub first_revision: i64,
    pub last_revision: i64,
    pub from_ms: u64,
    pub until_ms: u64,
    /// Total size in bytes of the backup objects written from this snapshot up to the next one.
    pub bytes: u64,
}

/// Lists all histories, oldest first. Fails if the location contains no backup.
pub async fn list(location: &Location) -> Result<Vec<HistoryListing>, Error> {
    let mut listings = Vec::new();
    for mut history in histories(location).await?.into_iter().filter(History::has_base) {
        let mut listing = HistoryListing { name: history.name.clone(), ..Default::default() };
        for chain in format1::chains(&history.format1) {
            listing.bases.push(BaseListing {
                format: 1,
                first_revision: chain.base.last,
                last_revision: chain.last().last,
                from_ms: chain.base.time_ms(),
                until_ms: chain.last().time_ms(),
                bytes: chain.after.iter().fold(chain.base.bytes, |sum, object| sum + object.bytes),
            });
        }

        match describe(location, &mut history, &mut listing).await {
            Err(Error::Damaged(problem) | Error::Refused(problem)) => {
                listing.problem = Some(problem)
            }
            other => other?,
        }
        listings.push(listing);
    }

    if listings.is_empty() { Err(no_backup_error()) } else { Ok(listings) }
}

async fn describe(
    location: &Location,
    history: &mut History,
    listing: &mut HistoryListing,
) -> Result<(), Error> {
    history.read_heartbeats(location).await?;
    let (Some(state), Some(run)) = (history.latest(location).await?, history.runs.last()) else {
        return Ok(());
    };
    listing.problem.clone_from(&run.problem);

    for keyspace in state.keyspaces.values() {
        let report = KeyspaceReport {
            name: keyspace.settings.name.clone(),
            revision: keyspace.base.map_or(0, |_| keyspace.revision),
            time_ms: keyspace.stall.as_ref().map_or(run.until_ms, |stall| stall.since_ms),
            base_revision: keyspace.base.map_or(0, |base| base.revision),
        };
        listing.keyspaces.push((report, keyspace.stall.as_ref().map(|stall| stall.reason.clone())));
    }

    // The default keyspace stays first.
    listing.keyspaces[1.min(state.keyspaces.len())..].sort_by(|a, b| a.0.name.cmp(&b.0.name));

    let mut timeline = history.timeline(location, None, |_| true).await?;

    // Join the spans that touch or overlap, such as those of concurrent runs.
    timeline.covered.sort_by_key(|span| span.from_ms);
    for span in timeline.covered {
        match listing.covered.last_mut() {
            Some((_, until_ms)) if span.from_ms <= *until_ms + 1 => {
                *until_ms = span.until_ms.max(*until_ms)
            }
            _ => listing.covered.push((span.from_ms, span.until_ms)),
        }
    }

    listing.outages = timeline.outages;
    listing
        .outages
        .retain(|outage| outage.until_ms.saturating_sub(outage.from_ms) > millis(TOLERANCE));

    let segments = history.segments().into_iter().map(|(name, bytes)| (name.from_ms, bytes));
    let snapshots = history.bases.iter().map(|((_, base), bytes)| (base.time_ms, *bytes));
    let sizes: Vec<_> = segments.chain(snapshots).collect();

    let mut bases = timeline.bases.into_iter().enumerate().peekable();
    while let Some((index, (base, reach))) = bases.next() {
        let next_ms = bases.peek().map(|(_, (next, _))| next.time_ms);
        let from_ms = if index == 0 { 0 } else { base.time_ms };
        let period = from_ms..next_ms.unwrap_or(u64::MAX);
        let in_period = sizes.iter().filter(|(time_ms, _)| period.contains(time_ms));
        let bytes = in_period.map(|(_, bytes)| bytes).sum();

        // A snapshot that nothing has replaced ends with its run. If two processes ran at the same
        // time, that need not be the newest run.
        let own = &history.runs[reach.run];
        let last_revision = match reach.last_revision {
            Some(revision) => revision,
            None if own.id == run.id => revision_from(&state, base),
            None => {
                let end = history.replay(location, own, own.last(), |_, _| true).await?;
                revision_from(&end, base)
            }
        };

        listing.bases.push(BaseListing {
            format: 2,
            first_revision: reach.first_revision,
            last_revision: last_revision.max(reach.first_revision),
            from_ms: reach.from_ms,
            until_ms: next_ms.unwrap_or(run.until_ms).max(reach.from_ms),
            bytes,
        });
    }
    Ok(())
}

/// Returns the default keyspace's revision in `state` if it is restored from `base`, and else 0.
fn revision_from(state: &State, base: Base) -> i64 {
    let default = state.keyspaces.get(&DEFAULT).filter(|state| state.base == Some(base));
    default.map_or(0, |state| state.revision)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The report of the trial restore.
    pub report: Report,
    /// Number of objects read to check all retained states.
    pub objects: usize,
}

/// Tests a backup. First it restores the selected state into the scratch directory. Then it checks
/// every other state in the retention period: the state's base snapshot must be importable, and all
/// revisions from the snapshot up to the state must be present.
pub async fn verify(location: &Location, selection: &Selection) -> Result<Verified, Error> {
    let history = choose_history(location, selection).await?;
    let prepared = prepare_in(location, &history, selection).await?;
    let imported: BTreeSet<_> = prepared.parts.iter().map(|part| part.base.path.clone()).collect();
    let report = import(location, prepared)?;

    let mut objects = 0;
    for chain in format1::chains(&history.format1) {
        chain.check_no_gap()?;
        let whole = Selection { target: Target::Latest, ..Selection::default() };
        import(location, download_format1(location, &history, &whole, &chain).await?)?;
        objects += 1 + chain.after.len();
    }

    let (needs, segments) = check_segments(location, &history).await?;
    let is_imported =
        |name: &str| imported.contains(&location.scratch.join(base::scratch_name(name)));
    let bases = needs.keys().filter_map(|&(keyspace, base)| history.base_object(keyspace, base));
    let location = &location.read_ahead(bases.filter(|object| !is_imported(&object.name)));
    for (&(keyspace, base), need) in &needs {
        let object = Name::Base { keyspace, base }.object_name(&history.name);
        if !history.bases.contains_key(&(keyspace, base)) {
            return Err(Error::Damaged(format!(
                "the base snapshot of keyspace {need} is missing from the backup (file {object})"
            )));
        }

        if !is_imported(&object) {
            let file = location.download_base(&object, base.revision).await?;
            with_scratch_store(location, |store| {
                let snapshot = base::open(&file)?;
                let meta = snapshot.keyspace_meta(GroupId::ROOT)?;
                let replay =
                    Replay::new(snapshot, GroupId::ROOT, Box::new(std::iter::empty()), meta)?;
                replay.import(store, GroupId::ROOT).map(drop)
            })?;
        }
    }

    Ok(Verified { report, objects: objects + segments + needs.len() })
}

fn with_scratch_store(
    location: &Location,
    fill: impl FnOnce(&Store) -> Result<(), RestoreError>,
) -> Result<(), Error> {
    let file = location.scratch_file("store");
    let identity =
        StoreIdentity { cluster: ClusterId(1), node: NodeId(1), incarnation: Incarnation(1) };
    let store =
        Store::create(location.disk.clone(), &file.path, identity, StoreOptions::default())?;
    Ok(fill(&store)?)
}

fn import(location: &Location, mut prepared: Prepared) -> Result<Report, Error> {
    with_scratch_store(location, |store| prepared.fill(store).map(drop))?;
    Ok(prepared.report)
}

/// Reads and validates all segments. Returns the base snapshots that unexpired states need, each
/// with its keyspace's name, and the number of segments read.
async fn check_segments(
    location: &Location,
    history: &History,
) -> Result<(BTreeMap<(u64, Base), String>, usize), Error> {
    // Maps (keyspace ID, base snapshot) to (keyspace name, revision). The revision is the highest
    // one in the retention period whose restore starts from that snapshot.
    let mut needs = BTreeMap::<(u64, Base), (String, i64)>::new();
    let mut note = |state: &State, id: u64| {
        if let Some(keyspace) = state.keyspaces.get(&id)
            && let Some(base) = keyspace.base
        {
            let need =
                needs.entry((id, base)).or_insert_with(|| (keyspace.settings.name.clone(), 0));
            need.1 = need.1.max(keyspace.revision);
        }
    };

    // The ranges of revisions found in the segments, by (keyspace ID, chain ID). A chain is a
    // stretch of a keyspace's backup without gaps.
    let mut stored = BTreeMap::<(u64, u64), Vec<(i64, i64)>>::new();
    let mut count = 0;

    let segments = history.segment_objects(history.runs.iter().flat_map(|run| &run.segments));
    let location = &location.read_ahead(segments);
    for run in &history.runs {
        if run.start.is_some()
            && let Some(problem) = &run.problem
        {
            return Err(Error::Damaged(problem.clone()));
        }

        let mut state = State::default();
        for (at, (name, _)) in run.segments.iter().enumerate() {
            let is_retained = run.retained().contains(&at);
            let is_reachable =
                if run.start == Some(at) { name.has_checkpoint } else { run.is_consecutive(at) };
            if is_retained && !is_reachable {
                return Err(missing_segment(&history.name, name.sequence.saturating_sub(1)));
            }

            let segment = match history.read(location, *name).await {
                // An expired segment may have been pruned since the listing. If it was needed, the
                // check below reports its revisions as missing.
                Err(_) if !is_retained => continue,
                segment => segment?,
            };
            count += 1;

            let damaged =
                |what| Error::damaged(&Name::Segment(*name).object_name(&history.name), what);
            if is_retained && let Some(checkpoint) = segment.checkpoint {
                state = checkpoint;
                state.keyspaces.keys().for_each(|id| note(&state, *id));
            }
            for record in &segment.records {
                match &record.entry {
                    Some(Entry::Change(change)) => {
                        change.versions().ok_or_else(|| {
                            damaged("this backup file contains an invalid change record")
                        })?;
                        let ranges = stored.entry((record.keyspace, change.chain)).or_default();
                        match ranges.last_mut() {
                            Some((_, last)) if *last + 1 == change.revision => *last += 1,
                            _ => ranges.push((change.revision, change.revision)),
                        }
                    }
                    Some(Entry::Users(users)) if users.decode_rows().is_none() => {
                        return Err(damaged("the object contains invalid user records"));
                    }
                    _ => {}
                }

                if is_retained {
                    state.apply(record, name.sequence);
                    note(&state, record.keyspace);
                }
            }
        }
    }

    // Each base snapshot must be followed by all revisions up to the highest one that needs it.
    stored.values_mut().for_each(|ranges| ranges.sort_unstable());
    for ((id, base), (name, needed)) in &needs {
        let ranges = stored.get(&(*id, base.chain)).into_iter().flatten();
        let reached = ranges.fold(base.revision, |reached, (first, last)| {
            if *first <= reached + 1 { reached.max(*last) } else { reached }
        });
        if reached < *needed {
            return Err(Error::Damaged(format!(
                "revision {} of keyspace {name} is missing from the backup",
                reached + 1
            )));
        }
    }

    Ok((needs.into_iter().map(|(base, (name, _))| (base, name)).collect(), count))
}
