//! Keeps the origin of each revision, the recent changes of users, members, keyspaces and limits, and
//! the limits of clients. All are rows of the `AUDIT` tree (`codec::audit`).
//!
//! The newest run of origins is *open*: it grows in memory, and is checkpointed in the META tree. A put
//! thus changes no additional tree. Origins go with their compaction, and the other rows outlive it.
//! None of this affects a reply, an event or a hash.

use super::error::ReadError;
use super::key::META_OPEN_RUN;
use crate::codec::audit::{
    AUDIT_EVENT, AUDIT_LIMIT, AUDIT_RUN, RUN_REVISIONS_MAX, Run, decode, encode, event_row,
    is_valid_row, limit_key, number_of, numbered_key,
};
use crate::types::audit::{
    AdminChange, AuditEvent, AuditRow, CLIENT_LIMITS_MAX, ClientLimit, Origin, RevisionOrigin,
};
use crate::types::{ApiError, GroupId, LeaseId, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::{Tree, View};
use std::sync::Arc;

/// How many compacted revisions keep their origins. Whoever has got a revision from a watch asks for
/// its origin afterwards, and a compaction may come in between.
const COMPACTED_ORIGINS: i64 = 1_024;
/// A revision gets its predecessor's time if its own is earlier by up to this much, as the members'
/// clocks and a resent proposal can make it. A larger step back is the correction of a wrong clock,
/// which must not hold up all later times.
const STEP_BACK_MS_MAX: u64 = 60_000;
/// How many events are kept. A named keyspace keeps a tenth, because they count towards its quota.
const EVENTS_MAX: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Audit {
    pub tree: Tree,
    open: Arc<Run>,
    /// Whether the META tree has `open`.
    is_stored: bool,
    limits: Arc<[ClientLimit]>,
}

/// An immutable view of a keyspace's audit.
#[derive(Clone, Debug)]
pub struct AuditView {
    tree: View,
    open: Arc<Run>,
    limits: Arc<[ClientLimit]>,
}

fn invalid_row() -> StorageError {
    StorageError::corrupt("keyspace", 0, "an audit record", "invalid data")
}

fn decode_run((key, value): &AuditRow) -> Result<Vec<RevisionOrigin>, StorageError> {
    Run::decode(key, value).ok_or_else(invalid_row)
}

/// Returns the row of the open run from its value in the META tree, which is the key and then the value.
pub(super) fn open_row(stored: &bytes::Bytes) -> AuditRow {
    let mut value = stored.clone();
    (value.split_to(numbered_key(AUDIT_RUN, 0).len().min(value.len())), value)
}

/// Returns the revision before which no run is kept after a compaction at `compact_revision`.
fn runs_kept_from(compact_revision: i64) -> i64 {
    let margin = buggify::limit("compacted-origins", COMPACTED_ORIGINS, 0);
    (compact_revision - margin - RUN_REVISIONS_MAX as i64).max(0)
}

impl Audit {
    pub fn open(tree: Tree, meta: &Tree) -> Result<Audit, StorageError> {
        let open = match meta.get(META_OPEN_RUN)? {
            Some(item) => Run::of(&decode_run(&open_row(&item.value))?),
            None => Run::default(),
        };

        let mut audit = Audit { tree, open: open.into(), is_stored: true, limits: Arc::default() };
        audit.read_limits()?;
        Ok(audit)
    }

    fn read_limits(&mut self) -> Result<(), StorageError> {
        let rows = self.tree.view().range([AUDIT_LIMIT]..[AUDIT_LIMIT + 1]).take(CLIENT_LIMITS_MAX);
        let limits = rows.map(|row| decode(&row?.1).ok_or_else(invalid_row));
        self.limits = limits.collect::<Result<_, _>>()?;
        Ok(())
    }

    pub fn view(&self) -> AuditView {
        AuditView { tree: self.tree.view(), open: self.open.clone(), limits: self.limits.clone() }
    }

    pub fn is_empty(&self) -> bool {
        self.tree.is_empty() && self.open.is_empty()
    }

    pub fn is_flushed(&self) -> bool {
        self.is_stored
    }

    pub fn flush(&mut self, meta: &mut Tree) -> Result<(), StorageError> {
        if !self.is_stored {
            match self.open.row() {
                Some((key, value)) => {
                    meta.put(META_OPEN_RUN, [key, value].concat().into(), true)?
                }
                None => meta.remove(META_OPEN_RUN)?,
            };
            self.is_stored = true;
        }
        Ok(())
    }

    pub fn add_revision(
        &mut self,
        revision: i64,
        origin: &Origin,
        lease: LeaseId,
    ) -> Result<(), StorageError> {
        let step_back_ms = self.open.time_ms().saturating_sub(origin.time_ms);
        let time_ms =
            origin.time_ms + if step_back_ms <= STEP_BACK_MS_MAX { step_back_ms } else { 0 };

        self.is_stored = false;
        let full = Arc::make_mut(&mut self.open).add(revision, time_ms, &origin.author, lease);
        full.map_or(Ok(()), |row| self.put(row))
    }

    fn put(&mut self, (key, value): AuditRow) -> Result<(), StorageError> {
        self.tree.put(&key, value, true).map(drop)
    }

    pub fn add_event(
        &mut self,
        revision: i64,
        origin: Origin,
        change: AdminChange,
    ) -> Result<(), StorageError> {
        let number = self.view().newest_event()? + 1;
        self.put(event_row(&AuditEvent { number, revision, origin, change }))?;

        let kept = if self.tree.group() == GroupId::ROOT { EVENTS_MAX } else { EVENTS_MAX / 10 };
        let first = (number + 1).saturating_sub(buggify::limit("audit-events", kept, 20));
        let outdated = numbered_key(AUDIT_EVENT, 0)..numbered_key(AUDIT_EVENT, first);
        self.tree.remove_range(outdated).map(drop)
    }

    pub fn set_limit(&mut self, limit: &ClientLimit) -> Result<(), ReadError> {
        let key = limit_key(&limit.clients);
        let is_new = self.limits.iter().all(|other| other.clients != limit.clients);

        if (limit.requests_per_second, limit.bytes_per_second) == (0, 0) {
            self.tree.remove(&key)?;
        } else if is_new && self.limits.len() == CLIENT_LIMITS_MAX {
            return Err(ApiError::TooManyRequests.into());
        } else {
            self.put((key, encode(limit)))?;
        }
        Ok(self.read_limits()?)
    }

    pub fn load(&mut self, rows: &[AuditRow]) -> Result<(), ReadError> {
        if !rows.iter().all(is_valid_row) {
            return Err(ApiError::BadPiece.into());
        }

        rows.iter().try_for_each(|row| self.put(row.clone()))?;
        Ok(self.read_limits()?)
    }

    /// Drops the open run if a compaction covers it. If it entered the tree later, only those members
    /// would remove it whose compaction is still running by then.
    pub fn compact(&mut self, compact_revision: i64) {
        if !self.open.is_empty() && self.open.first() < runs_kept_from(compact_revision) {
            self.open = Arc::default();
            self.is_stored = false;
        }
    }

    /// Removes up to `budget` runs that a compaction covers. Returns whether none is left.
    pub fn compact_step(
        &mut self,
        compact_revision: i64,
        budget: usize,
    ) -> Result<bool, StorageError> {
        let end = numbered_key(AUDIT_RUN, runs_kept_from(compact_revision) as u64);
        let rows = self.tree.view().range(numbered_key(AUDIT_RUN, 0)..end).take(budget + 1);
        let keys: Vec<_> =
            rows.map(|row| Ok(row?.0.to_vec())).collect::<Result<_, StorageError>>()?;

        keys.iter().take(budget).try_for_each(|key| self.tree.remove(key).map(drop))?;
        Ok(keys.len() <= budget)
    }
}

impl AuditView {
    pub(super) fn emptied(&self) -> AuditView {
        AuditView { tree: self.tree.emptied(), open: Arc::default(), limits: Arc::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.tree.is_empty() && self.open.is_empty()
    }

    pub fn client_limits(&self) -> &Arc<[ClientLimit]> {
        &self.limits
    }

    /// Returns all rows in key order, for a backup.
    pub fn rows(&self) -> impl Iterator<Item = Result<AuditRow, StorageError>> + Send + use<> {
        self.tree.range::<[u8; 0], _>(..).chain(self.open.row().map(Ok))
    }

    /// Returns the last run that begins at or before `revision`, or nothing.
    pub(super) fn run_at(&self, revision: i64) -> Result<Vec<RevisionOrigin>, StorageError> {
        if self.open.first() <= revision
            && let Some(row) = self.open.row()
        {
            return decode_run(&row);
        }

        let mut cursor = self.tree.cursor();
        cursor.seek(&numbered_key(AUDIT_RUN, revision.max(0) as u64 + 1))?;
        match cursor.prev()?.filter(|(key, ..)| key.first() == Some(&AUDIT_RUN)) {
            Some((key, value, _)) => decode_run(&(key, value)),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the origins of those `revisions` that have one. Ascending revisions are fastest.
    pub fn origins(&self, revisions: &[i64]) -> Result<Vec<RevisionOrigin>, StorageError> {
        let find = |run: &[RevisionOrigin], revision: i64| {
            let at = usize::try_from(revision.checked_sub(run.first()?.revision)?).ok()?;
            run.get(at).cloned()
        };

        let mut run = Vec::new();
        let mut found = Vec::new();
        for &revision in revisions {
            if find(&run, revision).is_none() {
                run = self.run_at(revision)?;
            }
            found.extend(find(&run, revision));
        }
        Ok(found)
    }

    /// Returns the number of the newest event, or 0.
    pub fn newest_event(&self) -> Result<u64, StorageError> {
        let mut cursor = self.tree.cursor();
        cursor.seek(&[AUDIT_EVENT + 1])?;
        Ok(cursor.prev()?.and_then(|(key, ..)| number_of(AUDIT_EVENT, &key)).unwrap_or(0))
    }

    /// Returns up to `count` events that follow the number `after`.
    pub fn events(&self, after: u64, count: usize) -> Result<Vec<AuditEvent>, StorageError> {
        let keys =
            numbered_key(AUDIT_EVENT, after.saturating_add(1))..=numbered_key(AUDIT_EVENT, !0);
        let rows = self.tree.range(keys).take(count);
        rows.map(|row| decode(&row?.1).ok_or_else(invalid_row)).collect()
    }
}
