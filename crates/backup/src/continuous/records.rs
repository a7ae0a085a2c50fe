//! Reads the changes and audit events of one keyspace from a backup, without restoring it.

use super::Error;
use super::format::{Change, DEFAULT, Entry};
use super::history::History;
use super::restore::choose_history;
use super::selection::Selection;
use super::store::Location;
use quorate_etcd_api::proto::quorate::AuditEvent;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;

/// Something that a backup has recorded of a keyspace.
pub enum Recorded {
    Change(Change),
    Event(AuditEvent),
}

/// Returns the cluster ID that the clients of the selected keyspace saw.
pub async fn cluster_id_of(location: &Location, selection: &Selection) -> Result<u64, Error> {
    let history = choose_history(location, selection).await?;
    let id = keyspace_in(location, &history, selection).await?;
    Ok(if id == DEFAULT { history.cluster_id() } else { id })
}

/// A name may have been reused, and stands for the last keyspace that had it.
async fn keyspace_in(
    location: &Location,
    history: &History,
    selection: &Selection,
) -> Result<u64, Error> {
    let name = selection.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE);
    let last = history.last_point(location, (name, None), Some(name)).await?;
    let id = last.and_then(|point| Some(point.state.find(name)?.0));
    id.ok_or_else(|| Error::Refused(format!("the backup has no changes of keyspace {name}")))
}

/// Passes each revision and each event of the selected keyspace to `visit`, once and in order. Revisions
/// that the backup lacks are left out. So are segments that have ended before `since_ms`.
pub async fn read_records<E: From<Error>>(
    location: &Location,
    selection: &Selection,
    since_ms: u64,
    mut visit: impl FnMut(Recorded) -> Result<(), E>,
) -> Result<(), E> {
    let history = choose_history(location, selection).await?;
    let id = keyspace_in(location, &history, selection).await?;

    let mut segments = Vec::from_iter(history.runs.iter().flat_map(|run| &run.segments));
    segments.retain(|(name, _)| name.until_ms >= since_ms);
    let location = &location.read_ahead(history.segment_objects(segments.iter().copied()));

    // Two processes may have recorded the same.
    let (mut revision, mut number) = (0, 0);
    for (name, _) in segments {
        let records = history.read(location, *name).await?.records;
        for record in records.into_iter().filter(|record| record.keyspace == id) {
            match record.entry {
                Some(Entry::Change(change)) if change.revision > revision => {
                    revision = change.revision;
                    visit(Recorded::Change(change))?;
                }
                Some(Entry::Event(event)) if event.number > number => {
                    number = event.number;
                    visit(Recorded::Event(*event))?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}
