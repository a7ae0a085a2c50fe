//! Plans a revert, which takes back the changes of a key range between two revisions.
//!
//! A revert works in pages, each of which is an ordinary txn. The txn changes a key only if nobody has
//! touched it since the page was planned. Planning depends only on the two revisions and the current
//! state, so a revert that is run again continues where it has ended.

use super::key::before_end;
use super::range::Versions;
use super::record::Record;
use super::units::units;
use super::view::KeyspaceView;
use crate::types::command::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use crate::types::reply::KeyValue;
use crate::types::{ApiError, KeyRange, LeaseId, StorageError};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_storage::btree::Cursor;
use std::collections::BTreeMap;

/// A page ends at the first of these limits, so that applying it holds up no other client.
const PAGE_KEYS_MAX: usize = 1_000;
const PAGE_BYTES_MAX: usize = 256 << 10;
const PAGE_SCANNED_MAX: usize = 100_000;

/// A key range at some revision.
#[derive(Clone, Debug)]
pub enum PastState {
    /// A revision of the keyspace's own history.
    Revision(i64),
    /// All keys of the range at this revision, from a backup.
    Saved(i64, BTreeMap<Bytes, KeyValue>),
}

#[derive(Clone, Debug)]
pub struct Revert {
    pub range: KeyRange,
    /// The state to return to.
    pub before: PastState,
    /// The state after the last change that is taken back. Only its keys' mod revisions are used.
    pub after: PastState,
    /// Later changes are overwritten too, up to this revision.
    pub overwrite_until: i64,
    /// Whether to restore a key without its lease, if that has ended.
    pub drops_leases: bool,
}

/// What a revert does with a key that has changed between its two states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevertAction {
    /// The key was deleted, and comes back.
    Restore,
    /// The key gets its earlier value.
    Reset,
    /// The key was created, and is deleted.
    Delete,
    /// The key already is as it was.
    Done,
    /// The key has changed again, and is left alone.
    Conflict,
    /// The key had a lease that has ended, and is left alone.
    LeaseEnded,
}

#[derive(Debug, Default)]
pub struct RevertPage {
    pub keys: Vec<(Bytes, RevertAction)>,
    /// One nested txn for each of `keys` whose action `writes`.
    pub txn: TxnRequest,
    /// Where the next page begins, if there is one.
    pub next: Option<Bytes>,
}

/// Plans one page, in steps.
#[derive(Debug)]
pub struct RevertPlanner {
    view: KeyspaceView,
    revert: Revert,
    /// The cursor in the key index, and its next entry. `None` before the first step.
    index: Option<(Cursor, Option<Record>)>,
    page: RevertPage,
    bytes: usize,
    scanned: usize,
}

impl RevertAction {
    pub fn writes(self) -> bool {
        matches!(self, RevertAction::Restore | RevertAction::Reset | RevertAction::Delete)
    }
}

impl PastState {
    pub fn revision(&self) -> i64 {
        let (PastState::Revision(revision) | PastState::Saved(revision, _)) = self;
        *revision
    }

    fn first_key(&self) -> Option<&Bytes> {
        let PastState::Saved(_, keys) = self else { return None };
        keys.keys().next()
    }
}

/// A key as a `PastState` has it.
enum Past {
    Stored(Record),
    Saved(KeyValue),
}

impl Past {
    fn mod_revision(&self) -> i64 {
        match self {
            Past::Stored(record) => record.revision.main,
            Past::Saved(kv) => kv.mod_revision,
        }
    }
}

impl KeyspaceView {
    /// Fails if a state is not in the history.
    pub fn plan_revert(&self, mut revert: Revert) -> Result<RevertPlanner, ApiError> {
        for state in [&mut revert.before, &mut revert.after] {
            match state {
                PastState::Revision(revision) => *revision = self.reads().resolve(*revision)?,
                PastState::Saved(revision, _) if *revision > self.revision() => {
                    return Err(ApiError::FutureRevision);
                }
                PastState::Saved(_, keys) => {
                    keys.retain(|key, _| !key.is_empty() && revert.range.contains(key))
                }
            }
        }

        let page = RevertPage::default();
        Ok(RevertPlanner { view: self.clone(), revert, index: None, page, bytes: 0, scanned: 0 })
    }
}

fn next_entry(cursor: &mut Cursor, range: &KeyRange) -> Result<Option<Record>, StorageError> {
    let next = cursor.next()?.filter(|(key, ..)| before_end(range, key));
    next.map(|(key, value, _)| Record::decode_index_entry(key, value)).transpose()
}

impl RevertPlanner {
    /// Returns the page, or `None` after `budget` units of work.
    pub fn advance(&mut self, mut budget: usize) -> Result<Option<RevertPage>, StorageError> {
        while budget > 0 {
            let Some((key, latest)) = self.next_key()? else {
                return Ok(Some(std::mem::take(&mut self.page)));
            };

            let bytes_before = self.bytes;
            let is_full = self.page.keys.len() >= buggify::limit("revert-page", PAGE_KEYS_MAX, 2)
                || self.scanned >= PAGE_SCANNED_MAX;
            if is_full || !self.plan_key(key.clone(), latest)? {
                return Ok(Some(RevertPage { next: Some(key), ..std::mem::take(&mut self.page) }));
            }

            self.scanned += 1;
            budget = budget.saturating_sub(units(self.bytes - bytes_before));
        }
        Ok(None)
    }

    /// Returns the next key that the key index or a saved state has, with its latest version.
    fn next_key(&mut self) -> Result<Option<(Bytes, Option<Record>)>, StorageError> {
        let Revert { range, before, after, .. } = &self.revert;
        let (cursor, entry) = match &mut self.index {
            Some(index) => index,
            None => {
                let mut cursor = self.view.reads().by_key.cursor();
                // The empty key marks skipped revisions.
                cursor.seek(if range.key.is_empty() { &[0] } else { &range.key })?;
                let first = next_entry(&mut cursor, range)?;
                self.index.insert((cursor, first))
            }
        };

        let keys = [entry.as_ref().map(Record::key), before.first_key(), after.first_key()];
        let Some(key) = keys.into_iter().flatten().min().cloned() else { return Ok(None) };

        let latest = entry.take_if(|entry| *entry.key() == key);
        if latest.is_some() {
            *entry = next_entry(cursor, range)?;
        }
        Ok(Some((key, latest)))
    }

    /// Adds a key to the page if it has changed. Returns false if it must wait for the next page.
    fn plan_key(&mut self, key: Bytes, latest: Option<Record>) -> Result<bool, StorageError> {
        let reads = self.view.reads();
        let take = |state: &mut PastState| match (state, &latest) {
            (PastState::Saved(_, keys), _) => Ok(keys.remove(&key).map(Past::Saved)),
            (PastState::Revision(_), None) => Ok(None),
            (PastState::Revision(revision), Some(latest)) => {
                let found = reads.find_at(latest.clone(), *revision);
                found.map(|found| found.filter(Record::is_live).map(Past::Stored))
            }
        };
        let before = take(&mut self.revert.before)?;
        let after = take(&mut self.revert.after)?.map(|past| past.mod_revision());
        if before.as_ref().map(Past::mod_revision) == after {
            return Ok(true);
        }

        let wanted = match before {
            Some(Past::Stored(record)) => Some(reads.key_value(&record)?),
            Some(Past::Saved(kv)) => Some(kv),
            None => None,
        };
        let bytes = 2 * key.len() + wanted.as_ref().map_or(0, |kv| kv.value.len());
        if self.bytes > 0 && self.bytes + bytes > PAGE_BYTES_MAX {
            return Ok(false);
        }
        self.bytes += bytes;

        let until = self.revert.after.revision();
        let has_changed_again = latest.as_ref().is_some_and(|it| it.revision.main > until)
            || latest.as_ref().filter(|it| it.is_live()).map(|it| it.revision.main) != after;

        // A key without a version may have been deleted as late as the compaction.
        let changed_at =
            latest.as_ref().map_or(self.view.compact_revision(), |it| it.revision.main);
        let must_stay = has_changed_again && changed_at.max(1) > self.revert.overwrite_until;

        let action = self.decide(&key, wanted, latest.filter(Record::is_live), must_stay)?;
        self.page.keys.push((key, action));
        Ok(true)
    }

    /// Returns what takes a key from its `current` state to the `wanted` one, and adds that to the txn.
    fn decide(
        &mut self,
        key: &Bytes,
        mut wanted: Option<KeyValue>,
        current: Option<Record>,
        must_stay: bool,
    ) -> Result<RevertAction, StorageError> {
        let mut has_lost_lease = false;
        if let Some(kv) = wanted.as_mut().filter(|kv| !kv.lease.is_none())
            && self.view.lease(kv.lease, false)?.is_none()
        {
            has_lost_lease = true;
            kv.lease = LeaseId::NONE;
        }

        let is_done = match (&wanted, &current) {
            (Some(kv), Some(current)) => {
                kv.lease == current.lease
                    && current.value_len() == Some(kv.value.len())
                    && self.view.reads().value_of(current)? == kv.value
            }
            (wanted, current) => wanted.is_none() && current.is_none(),
        };
        let action = match (&wanted, current) {
            _ if is_done => RevertAction::Done,
            _ if must_stay => RevertAction::Conflict,
            _ if has_lost_lease && !self.revert.drops_leases => RevertAction::LeaseEnded,
            (Some(_), None) => RevertAction::Restore,
            (Some(_), Some(_)) => RevertAction::Reset,
            (None, _) => RevertAction::Delete,
        };

        if action.writes() {
            self.page.txn.success.push(self.guarded_write(key, wanted));
        }
        Ok(action)
    }

    fn guarded_write(&self, key: &Bytes, wanted: Option<KeyValue>) -> RequestOp {
        let range = KeyRange::single(key.clone());
        let write = match wanted {
            Some(KeyValue { value, lease, .. }) => {
                RequestOp::Put(PutRequest { key: key.clone(), value, lease, ..Default::default() })
            }
            None => {
                RequestOp::DeleteRange(DeleteRangeRequest { range: range.clone(), prev_kv: false })
            }
        };

        let unseen = self.view.revision().max(self.revert.overwrite_until).saturating_add(1);
        let is_untouched =
            Compare { range, result: CompareResult::Less, target: CompareTarget::Changed(unseen) };
        RequestOp::Txn(TxnRequest {
            compare: vec![is_untouched],
            success: vec![write],
            failure: vec![],
        })
    }
}
