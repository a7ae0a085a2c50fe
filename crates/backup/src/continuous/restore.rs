//! Selects a history and a state within it, and downloads the objects needed to restore that state.

use super::collector::Collector;
use super::format::{Change, DEFAULT, KeyspaceState, Name, UNMATCHED};
use super::history::{History, Run, histories};
use super::prepared::{KeyspaceReport, LaterAudit, Part, Prepared, Report, Spool, original_groups};
use super::selection::{Selection, Target};
use super::store::{Location, Object};
use super::timeline::Point;
use super::{Error, TOLERANCE, base, format_time, format1, millis};
use crate::restore::RestoreSource as _;
use crate::snapshot::KeyspaceMeta;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{GroupId, KeyspaceInfo, LeaseId, Phase};
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

/// Downloads the selected state to the scratch directory. Does not write to the object store.
pub async fn prepare(location: &Location, selection: &Selection) -> Result<Prepared, Error> {
    prepare_in(location, &choose_history(location, selection).await?, selection).await
}

pub(super) fn no_backup_error() -> Error {
    Error::Refused("no backup of a cluster was found at this location".to_string())
}

pub(super) async fn choose_history(
    location: &Location,
    selection: &Selection,
) -> Result<History, Error> {
    let mut all = histories(location).await?;
    all.retain(History::has_base);
    if all.is_empty() {
        probe("backup/empty-location-refused");
        return Err(no_backup_error());
    }

    let matches = |history: &History| {
        selection.history.as_ref().is_none_or(|name| *name == history.name)
            && (selection.cluster_id.as_ref())
                .is_none_or(|id| u64::from_str_radix(id, 16) == Ok(history.cluster_id()))
    };
    let is_chosen = selection.history.is_some() || selection.cluster_id.is_some();

    let mut message = match all.iter().rposition(matches) {
        Some(at) if is_chosen || all.len() == 1 => {
            let mut history = all.swap_remove(at);
            history.read_heartbeats(location).await?;

            // Two processes that start together can each begin a history, and the one that began
            // later may have been abandoned.
            if let Some(other) =
                all.iter().find(|other| matches(other) && other.until_ms() > history.until_ms())
            {
                return Err(Error::Refused(format!(
                    "the cluster's newest history is {}, but {} was written to more recently; choose one with --history",
                    history.name, other.name
                )));
            }
            return Ok(history);
        }
        Some(_) => {
            probe("backup/ambiguous-history-refused");
            format!(
                "the backup contains {} histories (separate timelines of cluster data); choose \
                 one with --history:",
                all.len()
            )
        }
        None => "no backup matches the requested cluster or history; the available histories are:"
            .to_string(),
    };

    for history in &mut all {
        // Heartbeats only refine the end time that the message shows, so ignore a failure to read
        // them.
        let _ = history.read_heartbeats(location).await;
        let from = format_time(history.start_secs() * 1000);
        let until = format_time(history.until_ms());
        let _ = write!(
            message,
            " {} (backup of cluster {:x}, covering the time from {from} to {until})",
            history.name,
            history.cluster_id()
        );
    }
    Err(Error::Refused(message))
}

pub(super) async fn prepare_in(
    location: &Location,
    history: &History,
    selection: &Selection,
) -> Result<Prepared, Error> {
    let only = selection.keyspace.as_deref();
    let name = only.unwrap_or(DEFAULT_KEYSPACE);
    let point = match selection.target {
        Target::Latest => latest(location, history, only).await?,
        Target::Revision(revision) => {
            history.last_point(location, (name, Some(revision)), only).await?
        }
        Target::Time { from_ms, until_ms } => {
            at_time(location, history, selection, (from_ms, until_ms)).await?
        }
    };

    // A state that format 2 lacks may be in the objects of format 1.
    let mut prepared = match point {
        Some(point) => download(location, history, selection, point).await?,
        None => match format1::choose(&history.format1, selection.target) {
            Ok(chain) => download_format1(location, history, selection, &chain).await?,
            Err(error) if history.runs.is_empty() => return Err(error),
            Err(_) => return Err(not_found(location, history, selection).await?),
        },
    };

    let default = prepared.report.keyspaces.iter().find(|report| report.name == DEFAULT_KEYSPACE);
    let in_format1 = history.format1.iter().map(|object| object.last).max().unwrap_or(0);
    if selection.target == Target::Latest
        && default.is_some_and(|report| report.revision < in_format1)
    {
        prepared.report.warnings.push(format!(
            "the backup also holds revision {in_format1} of the default keyspace, which is newer \
             than the restored revision but was saved by an earlier release of Quorate. To restore \
             the newer revision, use --to-revision {in_format1}"
        ));
    }

    if selection.history.is_none() && selection.cluster_id.is_some() {
        let mut others = histories(location).await?;
        others.retain(|other| {
            other.cluster_id() == history.cluster_id() && other.name != history.name
        });
        if others.iter().any(History::has_base) {
            let warning = "this cluster also has older backup histories (separate timelines, such \
                as the one before a restore). To restore from one of them, use --history";
            prepared.report.warnings.push(warning.to_string());
        }
    }
    Ok(prepared)
}

async fn latest(
    location: &Location,
    history: &History,
    only: Option<&str>,
) -> Result<Option<Point>, Error> {
    let Some(run) = history.runs.last() else { return Ok(None) };
    if let Some(problem) = &run.problem {
        probe("backup/unknown-end-refused");
        let time = format_time(run.until_ms);
        return Err(Error::Damaged(format!(
            "{problem}; to restore earlier data, set --to-time to {time} or earlier"
        )));
    }

    let point = history.at_time(location, run, run.until_ms).await?;
    match only {
        // The keyspace may have been deleted, so search for its last state.
        Some(name) if point.state.find(name).is_none() => {
            probe("backup/deleted-keyspace-sought");
            history.last_point(location, (name, None), only).await
        }
        _ => Ok(point.state.has_default_base().then_some(point)),
    }
}

async fn at_time(
    location: &Location,
    history: &History,
    selection: &Selection,
    (from_ms, until_ms): (u64, u64),
) -> Result<Option<Point>, Error> {
    let overlaps = |run: &Run| {
        run.start.is_some_and(|start| run.segment(start).from_ms <= until_ms)
            && run.until_ms >= from_ms
    };
    let timeline = history.timeline(location, selection.keyspace.as_deref(), overlaps).await?;

    let spans =
        timeline.covered.iter().filter(|span| span.from_ms <= until_ms && span.until_ms >= from_ms);
    if let Some((time_ms, run)) = spans.map(|span| (span.until_ms.min(until_ms), span.run)).max() {
        return history.at_time(location, &history.runs[run], time_ms).await.map(Some);
    }

    // No time in the requested range has an up-to-date backup of every keyspace. Fall back to a
    // state in which at least one keyspace is up to date. `download` reports the outdated ones.
    for run in history.runs.iter().rev().filter(|run| overlaps(run)) {
        let point = history.at_time(location, run, until_ms.min(run.until_ms)).await?;
        let has_keyspace =
            selection.keyspace.as_ref().is_none_or(|keyspace| point.state.find(keyspace).is_some());
        if has_keyspace && point.state.keyspaces.values().any(KeyspaceState::is_covered) {
            probe("backup/partly-covered-time-chosen");
            return Ok(Some(point));
        }
    }
    Ok(None)
}

/// Describes, for an error message, the restorable states just before and after `time_ms`.
async fn nearest(
    location: &Location,
    history: &History,
    only: Option<&str>,
    time_ms: u64,
) -> Result<String, Error> {
    let covered = history.timeline(location, only, |_| true).await?.covered;
    let before =
        covered.iter().map(|span| (span.until_ms, span.run)).filter(|end| end.0 <= time_ms).max();
    let after =
        covered.iter().map(|span| (span.from_ms, span.run)).filter(|start| start.0 > time_ms).min();

    let mut states = Vec::new();
    for (time_ms, run) in before.into_iter().chain(after) {
        let state = history.at_time(location, &history.runs[run], time_ms).await?.state;
        let revision =
            state.find(only.unwrap_or(DEFAULT_KEYSPACE)).map_or(0, |(_, it)| it.revision);
        states.push(format!("{} (revision {revision})", format_time(time_ms)));
    }

    if states.is_empty() {
        let text = "the backup has no complete data for any other point in time either. Run \
                    `quorate utl backup list` to see what the backup contains";
        return Ok(text.to_string());
    }
    Ok(format!("the nearest times that you can restore to are: {}", states.join(" and ")))
}

/// Builds the error that explains why `history` has no state for `selection`.
async fn not_found(
    location: &Location,
    history: &History,
    selection: &Selection,
) -> Result<Error, Error> {
    probe("backup/uncovered-target-refused");
    let only = selection.keyspace.as_deref();
    let name = only.unwrap_or(DEFAULT_KEYSPACE);
    let no_base = || {
        format!(
            "backup history {} has no base snapshot yet, so there is nothing to restore",
            history.name
        )
    };

    let Some(last) = history.last_point(location, (name, None), only).await? else {
        let state = history.latest(location).await?.unwrap_or_default();
        let stored = state.keyspaces.values().filter(|state| state.base.is_some());
        let names: Vec<&str> = stored.map(|state| &*state.settings.name).collect();
        if names.is_empty() {
            return Ok(Error::Refused(no_base()));
        }
        return Ok(Error::Refused(format!(
            "the backup has no keyspace {name}; the keyspaces in the backup are: {}",
            names.join(", ")
        )));
    };

    let newest = last.state.find(name).map_or(0, |(_, keyspace)| keyspace.revision);
    Ok(Error::Refused(match selection.target {
        Target::Time { from_ms, .. } => {
            let nearest = nearest(location, history, only, from_ms).await?;
            let what = only.map(|name| format!(" for keyspace {name}")).unwrap_or_default();
            format!("{} is not covered by the backup{what}; {nearest}", format_time(from_ms))
        }
        Target::Revision(revision) if revision > newest => {
            format!(
                "revision {revision} is not in the backup: the newest stored revision is {newest}"
            )
        }
        Target::Revision(revision) => format!(
            "revision {revision} is not in the backup. Either the backup starts after that \
             revision, or the cluster compacted the revision before it could be backed up. Run \
             `quorate utl backup list` to see what can be restored"
        ),
        Target::Latest => no_base(),
    }))
}

/// Returns a message for each keyspace that is missing or outdated at `point`, and whether that
/// problem requires `Selection::allow_incomplete`.
fn coverage_problems(point: &Point, selection: &Selection) -> Vec<(String, bool)> {
    let keyspaces = || point.state.keyspaces.values();
    let only = selection.keyspace.as_deref();
    let subject = point.state.find(only.unwrap_or(DEFAULT_KEYSPACE)).map(|(_, keyspace)| keyspace);
    let is_any_covered = keyspaces().any(KeyspaceState::is_covered);
    let newest_ms =
        keyspaces().filter_map(|state| Some(state.stall.as_ref()?.since_ms)).max().unwrap_or(0);

    let mut found = Vec::new();
    for keyspace in keyspaces().filter(|state| only.is_none_or(|name| state.settings.name == name))
    {
        let Some(stall) = &keyspace.stall else { continue };
        let name = &keyspace.settings.name;
        if keyspace.base.is_none() {
            probe("backup/keyspace-without-base-reported");
            found.push((format!("keyspace {name} is not in the backup: {}", stall.reason), true));
            continue;
        }

        let needs_consent = match selection.target {
            Target::Latest if only.is_none() && stall.reason.ends_with(UNMATCHED) => {
                probe("backup/unmatched-keyspace-reported");
                true
            }
            // No keyspace is up to date, and the backup of this keyspace ended at about the same
            // time as the most recent one. This happens when the whole cluster is lost, so do not
            // report the keyspace as outdated.
            Target::Latest
                if !is_any_covered && newest_ms - stall.since_ms <= 2 * millis(TOLERANCE) =>
            {
                probe("backup/common-end-accepted");
                continue;
            }
            Target::Revision(_)
                if subject.is_some_and(|subject| subject.settings.name == *name) =>
            {
                if only.is_none() && is_any_covered {
                    let text = format!(
                        "the other keyspaces may be restored to a later time than keyspace {name}, \
                         whose backup was not up to date at this revision: {}",
                        stall.reason
                    );
                    found.push((text, false));
                }
                continue;
            }
            // The user asked for a revision of one keyspace (`subject`). The other keyspaces are
            // restored to the time at which that revision was written. That time is unknown if the
            // backup of `subject` was lagging. In that case, only warn about an outdated keyspace
            // instead of requiring `--allow-incomplete`.
            Target::Revision(_) => subject.is_some_and(KeyspaceState::is_covered),
            Target::Latest | Target::Time { .. } => true,
        };

        probe("backup/outdated-keyspace-reported");
        let revision = keyspace.revision;
        let since = format_time(stall.since_ms);
        let text = format!(
            "keyspace {name} is not covered by the backup after {since} (revision {revision}). Its \
             later changes were not backed up, for this reason: {}",
            stall.reason
        );
        found.push((text, needs_consent));
    }
    found
}

async fn download(
    location: &Location,
    history: &History,
    selection: &Selection,
    point: Point,
) -> Result<Prepared, Error> {
    let only = selection.keyspace.as_deref();
    let coverage_problems = coverage_problems(&point, selection);

    let mut chosen: Vec<(u64, &KeyspaceState)> =
        point.state.keyspaces.iter().map(|(id, it)| (*id, it)).collect();
    chosen.retain(|(_, it)| it.base.is_some() && only.is_none_or(|name| it.settings.name == name));
    chosen.sort_by_key(|(id, keyspace)| (*id != DEFAULT, &keyspace.settings.name));

    // A whole cluster cannot be restored without its default keyspace.
    let is_possible = chosen.first().is_some_and(|(id, _)| only.is_some() || *id == DEFAULT);
    let needs_consent = coverage_problems.iter().any(|(_, needs_consent)| *needs_consent);
    if !is_possible || needs_consent && !selection.allow_incomplete {
        probe("backup/incomplete-state-refused");
        let mut message = format!("the backup is incomplete at {}:", format_time(point.time_ms));
        let problems: Vec<&str> = coverage_problems.iter().map(|(text, _)| text.as_str()).collect();
        let _ = write!(message, " {}", problems.join("; "));
        if let Ok(nearest) = nearest(location, history, only, point.time_ms).await {
            let _ = write!(message, "; {nearest}");
        }
        if is_possible {
            message.push_str("; pass --allow-incomplete to restore the available data");
        }
        return Err(Error::Refused(message));
    }

    let warnings = coverage_problems.into_iter().map(|(text, _)| text).collect();
    let mut report = Report { history: history.name.clone(), warnings, ..Report::default() };
    let groups = original_groups(history.cluster_id(), chosen.iter().map(|(id, _)| *id));

    let needed: Vec<_> = chosen.iter().filter_map(|(_, it)| it.needed_segments()).collect();
    let mut segments = history.segments();
    segments.retain(|(name, _)| needed.iter().any(|range| range.contains(&name.sequence)));
    let bases = chosen.iter().filter_map(|(id, state)| history.base_object(*id, state.base?));
    let location = &location.read_ahead(bases.chain(history.segment_objects(&segments)));

    let mut parts = Vec::new();
    let mut wanted = BTreeMap::new();
    for &(id, keyspace) in &chosen {
        let name = &keyspace.settings.name;
        let base = keyspace.base.expect("filtered above");
        let object = Name::Base { keyspace: id, base }.object_name(&history.name);
        if !history.bases.contains_key(&(id, base)) {
            probe("backup/missing-base-refused");
            return Err(Error::Damaged(format!(
                "the base snapshot of keyspace {name} is missing from the backup (file {object})"
            )));
        }
        let file = location.download_base(&object, base.revision).await?;

        // The backup records a keyspace's users just after it records the base snapshot. If the
        // restore point lies between those two records, the state has no users yet, so read them
        // from the snapshot.
        let users = if keyspace.users.rows.is_empty() {
            Some(base::open(&file)?.keyspace_meta(GroupId::ROOT)?.users)
        } else {
            keyspace.users.decode_rows()
        };
        let users = users.ok_or_else(|| {
            let what =
                format!("the backup has no valid copy of the users and roles of keyspace {name}");
            Error::damaged(&history.name, what)
        })?;
        let target = KeyspaceMeta {
            revision: keyspace.revision,
            compact_revision: keyspace.anchor.map_or(-1, |anchor| anchor.compact_revision),
            leases: keyspace.leases.iter().map(|(id, ttl)| (LeaseId(*id), *ttl)).collect(),
            users,
        };

        wanted.insert((id, base.chain), (parts.len(), base.revision));
        parts.push(Part {
            info: keyspace.settings.info(),
            replicas: keyspace.settings.replicas,
            base: Arc::new(file),
            group: GroupId::ROOT,
            restored_group: groups[&id],
            extents: Vec::new(),
            target,
            audit: LaterAudit::of_events(&keyspace.events),
        });
        report.keyspaces.push(KeyspaceReport {
            name: name.clone(),
            revision: keyspace.revision,
            time_ms: keyspace.stall.as_ref().map_or(point.time_ms, |stall| stall.since_ms),
            base_revision: base.revision,
        });
    }
    report.time_ms = report.keyspaces.iter().map(|report| report.time_ms).max().unwrap_or(0);

    let mut collector = Collector::new(location, history, parts, wanted)?;
    collector.read(&segments).await?;
    collector.read_concurrent_runs().await?;

    let (parts, spool) = collector.finish()?;
    Ok(Prepared { report, parts, spool })
}

pub(super) async fn download_format1(
    location: &Location,
    history: &History,
    selection: &Selection,
    chain: &format1::Chain<'_>,
) -> Result<Prepared, Error> {
    probe("backup/format-1-restored");
    let file = Arc::new(
        location.download_base(&chain.base.object_name(&history.name), chain.base.last).await?,
    );
    let snapshot = base::open(&file)?;
    let mut spool = Spool::create(location)?;

    let default = KeyspaceInfo { name: DEFAULT_KEYSPACE.to_string(), ..KeyspaceInfo::default() };
    let mut listed = snapshot.listed()?;
    listed.insert(GroupId::ROOT, default);
    let replicas = snapshot.replicas()?;
    let only = selection.keyspace.as_deref();
    listed.retain(|_, keyspace| {
        keyspace.phase != Phase::Loading && only.is_none_or(|name| keyspace.name == name)
    });

    let mut report = Report { history: history.name.clone(), ..Report::default() };
    let mut parts = Vec::new();
    for (group, info) in listed {
        let target = snapshot.keyspace_meta(group)?;
        let name = info.name.clone();
        let base_revision = target.revision;
        let replicas = replicas.get(&group).copied().unwrap_or(0);
        let mut part = Part {
            info,
            replicas,
            base: file.clone(),
            group,
            restored_group: group,
            extents: Vec::new(),
            target,
            audit: LaterAudit::default(),
        };

        let mut time_ms = chain.base.time_ms();
        let wants_other_revision = only.is_some()
            && matches!(selection.target, Target::Revision(revision) if revision != base_revision);
        if group == GroupId::ROOT {
            let added = add_format1_changes(
                location,
                history,
                selection.target,
                chain,
                &mut part,
                &mut spool,
            );
            time_ms = added.await?;
        } else if wants_other_revision {
            return Err(Error::Refused(format!(
                "keyspace {name} can be restored only to the revision of a snapshot. This backup \
                 is in the older backup format 1, which does not record the keyspace's changes \
                 between snapshots"
            )));
        } else {
            report.warnings.push(format!(
                "keyspace {name} is restored from the snapshot taken at {} (revision \
                 {base_revision}). Later changes are missing, because this backup is in the older \
                 backup format 1, which records changes only for the default keyspace",
                format_time(time_ms)
            ));
        }

        report.time_ms = report.time_ms.max(time_ms);
        report.keyspaces.push(KeyspaceReport {
            name,
            revision: part.target.revision,
            time_ms,
            base_revision,
        });
        parts.push(part);
    }

    if parts.is_empty() {
        return Err(Error::Refused(format!(
            "the backup has no keyspace {}",
            only.unwrap_or_default()
        )));
    }

    report.warnings.push(
        "the restore may be incomplete, because the data was saved in the older backup format 1. \
         That format holds a snapshot of only one member, so keyspaces that were stored only on \
         other members are missing. Keyspaces created after the snapshot are missing too. The \
         format also does not record replica counts, or periods in which the backup process was \
         down"
            .to_string(),
    );
    Ok(Prepared { report, parts, spool })
}

/// Adds the changes of `chain` up to `target` to the default keyspace's `part`. Returns the time of the
/// resulting state.
async fn add_format1_changes(
    location: &Location,
    history: &History,
    target: Target,
    chain: &format1::Chain<'_>,
    part: &mut Part,
    spool: &mut Spool,
) -> Result<u64, Error> {
    let expected = chain
        .after
        .iter()
        .map(|object| Object { name: object.object_name(&history.name), bytes: object.bytes });
    let location = &location.read_ahead(expected);
    let is_wanted = |change: &&crate::snapshot::Change| match target {
        Target::Latest => true,
        Target::Revision(revision) => change.revision <= revision,
        Target::Time { until_ms, .. } => change.time_ms <= until_ms,
    };

    let mut time_ms = chain.base.time_ms();
    for object in &chain.after {
        let changes = object.changes(location, &history.name).await?;
        let wanted: Vec<_> = changes.changes.iter().take_while(is_wanted).collect();
        let Some(last) = wanted.last() else { break };

        // An object may begin with revisions that the part has already.
        let new = wanted.iter().filter(|change| change.revision > part.target.revision);
        let new: Option<Vec<Change>> = new.map(|change| format1::convert(change)).collect();
        let new = new.ok_or_else(|| {
            let what = "this backup file contains an invalid key-value record";
            Error::damaged(&object.object_name(&history.name), what)
        })?;

        part.extents.push(spool.append(new)?);
        part.target.revision = part.target.revision.max(last.revision);
        part.target.leases.extend(changes.leases.iter().copied());
        time_ms = last.time_ms;

        // The list of live leases holds only for the object's last change.
        if wanted.len() < changes.changes.len() {
            break;
        }
        let alive: BTreeSet<_> = changes.alive.into_iter().collect();
        part.target.leases.retain(|id, _| alive.contains(id));
    }
    Ok(time_ms)
}
