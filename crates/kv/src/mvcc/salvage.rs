//! Rebuilds a damaged keyspace in another store from the intact pages of its trees, and reports
//! what is lost.
//!
//! The trees hold redundant data, so damage often loses nothing. The key index and each lease's
//! list of keys can be rebuilt from the history. If part of the history is lost, the key index
//! shows which keys had their latest version there, and it also holds their values if those are
//! small. A key whose latest value is lost is left out altogether, so that an older value never
//! takes its place.
//!
//! The stores of other members can fill the gaps (`Replicas`). A version of a key is the same on
//! every member, but compaction removes versions at each member's own pace. Mixing two histories
//! could then bring back a key whose tombstone one of them has removed. Whole ranges are therefore
//! taken only from a history that is compacted equally far. From any other, only the versions that
//! the key index names are taken.

use super::Keyspace;
use super::import::{Import, ImportedState};
use super::key::{
    META_AUTH, META_LOADED, META_MIGRATION, META_OPEN_RUN, META_STATE, alarm_of, lease_key,
    lease_of, revision_key,
};
use super::keyspace::{AUDIT, BY_KEY, BY_KEY_BUFFER, BY_REV, LEASES, META, State, TREE_KINDS};
use super::lease::LeaseInfo;
use super::load::ALL_LOADED;
use super::record::{NewRecord, Record};
use crate::auth::AuthState;
use crate::codec::audit::row_until;
use crate::types::{GroupId, LeaseId, Revision, StorageError};
use bytes::Bytes;
use quorate_raft::probes::probe;
use quorate_storage::btree::{LostRange, Store, TreeKind};
use std::collections::{BTreeMap, BTreeSet};

/// The TTL of a lease that is recreated because keys are attached to it.
const LEASE_TTL_SECONDS: i64 = 3600;

/// Something that a salvaged keyspace lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// This key is lost. Its latest value was written at this revision.
    Key(Bytes, i64),
    /// Both the history and the key index are damaged, so the keys in this range may be missing,
    /// outdated, or present although they were deleted. The fields are the range's start and end;
    /// an end of `None` is unbounded.
    UncertainKeys(Bytes, Option<Bytes>),
    /// The history up to this revision is lost, so this revision becomes the compact revision.
    History(i64),
    /// The records of this many leases are lost. A lease that still has keys attached is recreated,
    /// and the others are gone.
    Leases(u64),
    /// This lease's TTL is lost, so the lease is recreated with the given TTL in seconds.
    LeaseTtl(LeaseId, i64),
    /// All users and roles are lost. The caller must `close` the keyspace once it has replayed the log.
    Auth,
    /// The times and authors of some revisions are lost, or some changes of users, members or limits.
    Audit,
}

impl std::fmt::Display for Loss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let quoted = |key: &Bytes| format!("\"{}\"", key.escape_ascii());
        match self {
            Loss::Key(key, revision) => {
                write!(f, "key {} (last written at revision {revision})", quoted(key))
            }
            Loss::UncertainKeys(from, to) => write!(
                f,
                "possibly the latest changes to the keys from {} up to {}; these keys may \
                 be absent or outdated, or may reappear after being deleted",
                quoted(from),
                to.as_ref().map_or("the end".into(), quoted)
            ),
            Loss::History(revision) => write!(f, "the history before revision {revision}"),
            Loss::Leases(count) => {
                write!(
                    f,
                    "the records of leases (count: {count}). Leases with attached keys were \
                     recreated; the other leases are lost"
                )
            }
            Loss::LeaseTtl(id, seconds) => {
                write!(f, "the TTL of lease {:x}, which is now {seconds} s", id.0)
            }
            Loss::Audit => {
                write!(f, "some of the times and authors of changes, or some limits of clients")
            }
            Loss::Auth => write!(
                f,
                "any users and roles; authentication is enabled, and root has a new password"
            ),
        }
    }
}

/// The data that could still be read from a damaged keyspace's META tree.
#[derive(Default)]
struct Meta {
    counters: Option<State>,
    loaded: Option<Bytes>,
    migration: Option<Bytes>,
    open_run: Option<Bytes>,
    state: ImportedState,
}

type Visitor<'a> = dyn FnMut(Bytes, Bytes) -> Result<(), StorageError> + 'a;

/// The replica that is salvaged, and the other replicas that can fill its gaps.
struct Replicas<'a> {
    group: GroupId,
    own: &'a Store,
    counters: Option<State>,
    /// The other stores and their counters, newest first.
    others: Vec<(&'a Store, Option<State>)>,
}

impl<'a> Replicas<'a> {
    fn new(group: GroupId, own: &'a Store, stores: &[&'a Store]) -> Result<Self, StorageError> {
        let read_counters = |store: &Store| {
            let stored = get_intact(store, group, META, META_STATE)?;
            Ok::<_, StorageError>(stored.and_then(|stored| State::decode(&stored)))
        };

        let counters = read_counters(own)?;
        let mut others = Vec::new();
        for &store in stores {
            let theirs = read_counters(store)?;
            if let (Some(ours), Some(theirs)) = (&counters, &theirs)
                && let Some((index, _)) = (ours.hashes.pairs().into_iter()).find(|(index, hash)| {
                    theirs.hashes.at(*index).is_some_and(|other| other != *hash)
                })
            {
                probe("restore/salvage-refuses-other-history");
                return Err(StorageError::Mismatch {
                    path: store.path().into(),
                    what: "history",
                    expected: format!("the same writes as in {}", own.path().display()),
                    found: format!("other data at log entry {index}; salvage each separately"),
                });
            }
            others.push((store, theirs));
        }

        // Try the most recent replica first.
        others.sort_by_key(|(_, theirs)| {
            std::cmp::Reverse(theirs.as_ref().map(|state| state.applied))
        });
        Ok(Replicas { group, own, counters, others })
    }

    /// Visits the entries of a tree in key order, and returns the ranges that no replica can supply.
    fn scan(
        &self,
        kind: TreeKind,
        visit: &mut Visitor<'_>,
    ) -> Result<Vec<LostRange>, StorageError> {
        let view = self.own.tree(self.group, kind).view();
        let Some(ours) = &self.counters else { return view.scan_intact(visit) };

        let can_fill = |theirs: &State| match kind {
            BY_REV => {
                [ours.compacted, theirs.compacted, theirs.compact_revision]
                    == [ours.compact_revision; 3]
            }
            META | LEASES | AUDIT => theirs.applied == ours.applied,
            // The other trees are rebuilt from the history.
            _ => false,
        };

        let copies = self.others.iter().filter(|(_, theirs)| theirs.as_ref().is_some_and(can_fill));
        let copies: Vec<_> = copies.map(|(store, _)| store.tree(self.group, kind).view()).collect();
        let end = revision_key(Revision::new(ours.revision + 1, 0));
        view.scan_combined(&copies, (kind == BY_REV).then(|| Bytes::copy_from_slice(&end)), visit)
    }

    /// Replaces an index entry with the whole version that it names, if another replica has that.
    fn complete(&self, entry: &mut Record) -> Result<(), StorageError> {
        let key = revision_key(entry.revision);
        for (store, _) in &self.others {
            if !entry.has_value()
                && let Some(stored) = get_intact(store, self.group, BY_REV, &key)?
                && let record = Record::decode_at(&key, stored)?
                && record.key_value(Bytes::new()) == entry.key_value(Bytes::new())
            {
                probe("restore/salvage-takes-value-from-peer");
                *entry = record;
            }
        }
        Ok(())
    }
}

/// Looks up `key`, and treats it as absent if its page is damaged.
fn get_intact(
    store: &Store,
    group: GroupId,
    kind: TreeKind,
    key: &[u8],
) -> Result<Option<Bytes>, StorageError> {
    match store.tree(group, kind).get(key) {
        Err(error) if error.is_damaged_page() => Ok(None),
        item => Ok(item?.map(|item| item.value)),
    }
}

impl Keyspace {
    /// Copies the intact data of the keyspace `group` from the store `from` to the store `into`.
    /// Damaged data is taken from the stores of `others` where they have it. Returns the new keyspace
    /// and a list of what was lost.
    pub fn salvage(
        group: GroupId,
        from: &Store,
        others: &[&Store],
        into: &Store,
    ) -> Result<(Keyspace, Vec<Loss>), StorageError> {
        let replicas = Replicas::new(group, from, others)?;

        let mut gaps = BTreeMap::new();
        for kind in TREE_KINDS {
            gaps.insert(kind, from.tree(group, kind).view().scan_intact(&mut |_, _| Ok(()))?);
        }
        if gaps.values().all(Vec::is_empty) {
            let copy = |kind| Ok((kind, into.copy(&from.tree(group, kind))?));
            let trees: Result<_, StorageError> = TREE_KINDS.into_iter().map(copy).collect();
            return Ok((Keyspace::from_trees(group, trees?)?, Vec::new()));
        }

        for (kind, gaps) in gaps.iter_mut().filter(|gap| !gap.1.is_empty() && !others.is_empty()) {
            *gaps = replicas.scan(*kind, &mut |_, _| Ok(()))?;
        }

        let mut losses = Vec::new();
        let Meta { counters, loaded, migration, open_run, mut state } =
            read_meta(&replicas, &mut losses)?;

        let mut latest = latest_in_gaps(group, from, &gaps[&BY_REV])?;
        let mut newest = latest.values().map(|record| record.revision.main).max().unwrap_or(1);
        replicas.scan(BY_REV, &mut |_, value| {
            let record = Record::decode(value)?;
            newest = newest.max(record.revision.main);
            if latest.get(record.key()).is_some_and(|newer| newer.revision <= record.revision) {
                latest.remove(record.key());
            }
            Ok(())
        })?;
        latest.values_mut().try_for_each(|entry| replicas.complete(entry))?;
        state.revision = counters.as_ref().map_or(newest, |state| state.revision);

        // If part of the history is lost, a read at an old revision could return a wrong result.
        // Prevent such reads by compacting up to the latest revision. Do the same if the keyspace's
        // counters are lost.
        let compact_revision = match counters.filter(|_| gaps[&BY_REV].is_empty()) {
            Some(counters) => counters.compact_revision,
            None => {
                probe("restore/salvage-drops-history");
                losses.push(Loss::History(state.revision));
                state.revision
            }
        };
        state.compaction_pending = compact_revision >= 0;
        if !gaps[&BY_REV].is_empty() {
            let ranges = gaps[&BY_KEY].iter().chain(&gaps[&BY_KEY_BUFFER]);
            losses.extend(
                ranges.map(|range| Loss::UncertainKeys(range.from.clone(), range.to.clone())),
            );
        }

        let mut import = Import::new(into, group, compact_revision);
        import_history(&replicas, latest, &mut import, &mut losses)?;
        replicas.scan(LEASES, &mut |key, value| {
            state.leases.push(LeaseInfo::decode(lease_of(&key).unwrap_or_default(), &value)?);
            Ok(())
        })?;

        let mut keep =
            |row| row_until(row, state.revision).map_or(Ok(()), |it| import.push_audit(it));
        replicas.scan(AUDIT, &mut |key, value| keep((key, value)))?;
        open_run.as_ref().map(super::audit::open_row).map_or(Ok(()), keep)?;
        if !gaps[&AUDIT].is_empty() {
            losses.push(Loss::Audit);
        }

        let mut keyspace = import.finish(state)?;
        if !gaps[&LEASES].is_empty() {
            probe("restore/salvage-recreates-leases");
            losses.push(Loss::Leases(gaps[&LEASES].iter().map(|range| range.entries).sum()));
            keyspace.recreate_leases(&mut losses)?;
        }

        // If the record of a restore's progress is lost, assume that the restore had finished.
        let is_lost = gaps[&META].iter().any(|range| range.contains(META_LOADED));
        let assumed = is_lost.then(|| Bytes::copy_from_slice(&ALL_LOADED.to_le_bytes()));
        if let Some(loaded) = loaded.or(assumed) {
            keyspace.meta.put(META_LOADED, loaded, true)?;
        }
        if let Some(migration) = migration {
            keyspace.meta.put(META_MIGRATION, migration, true)?;
            keyspace.load_migration()?;
        }
        Ok((keyspace, losses))
    }

    /// Creates each missing lease that has keys attached.
    fn recreate_leases(&mut self, losses: &mut Vec<Loss>) -> Result<(), StorageError> {
        let mut in_use = BTreeSet::new();
        self.lease_keys.view().scan_intact(&mut |key, _| {
            in_use.extend(lease_of(&key));
            Ok(())
        })?;
        for id in in_use {
            if self.leases.get(&lease_key(id))?.is_none() {
                let lease =
                    LeaseInfo { id, ttl_seconds: LEASE_TTL_SECONDS, ..LeaseInfo::default() };
                self.leases.put(&lease_key(id), lease.encode(), true)?;
                losses.push(Loss::LeaseTtl(id, LEASE_TTL_SECONDS));
            }
        }
        Ok(())
    }
}

fn read_meta(replicas: &Replicas<'_>, losses: &mut Vec<Loss>) -> Result<Meta, StorageError> {
    let mut meta = Meta::default();
    let mut auth = Vec::new();
    let gaps = replicas.scan(META, &mut |key, value| {
        match &key[..] {
            META_STATE => meta.counters = State::decode(&value),
            META_LOADED => meta.loaded = Some(value),
            META_MIGRATION => meta.migration = Some(value),
            META_OPEN_RUN => meta.open_run = Some(value),
            [META_AUTH, ..] => auth.push((key.slice(1..), value)),
            key => meta.state.alarms.extend(alarm_of(key)),
        }
        Ok(())
    })?;

    // Users and roles are the last rows of the META tree. Keep all of them or none: an incomplete
    // set could grant access that nobody intended, or lock the root user out.
    let is_whole =
        gaps.iter().all(|range| range.to.as_ref().is_some_and(|to| to[..] <= [META_AUTH][..]));
    if !is_whole {
        probe("restore/salvage-drops-users");
    }
    match AuthState::load(auth).ok().filter(|_| is_whole) {
        Some(auth) => meta.state.auth = auth,
        None => losses.push(Loss::Auth),
    }
    Ok(meta)
}

/// Returns the index entries whose versions were in the lost parts of the history.
fn latest_in_gaps(
    group: GroupId,
    from: &Store,
    gaps: &[LostRange],
) -> Result<BTreeMap<Bytes, Record>, StorageError> {
    let mut latest = BTreeMap::new();
    for kind in [BY_KEY, BY_KEY_BUFFER] {
        from.tree(group, kind).view().scan_intact(&mut |key, value| {
            let record = Record::decode_index_entry(key.clone(), value)?;
            let revision = revision_key(record.revision);
            let gap = gaps[..gaps.partition_point(|range| range.from[..] <= revision[..])].last();
            if gap.is_some_and(|range| range.contains(&revision)) {
                latest.insert(key, record)
            } else {
                latest.remove(&key)
            };
            Ok(())
        })?;
    }
    Ok(latest)
}

/// Imports the intact part of the history. `latest` holds the key index's entries for versions in
/// the lost part. Those that include their value are imported too, and the others are added to
/// `losses`.
fn import_history(
    replicas: &Replicas<'_>,
    latest: BTreeMap<Bytes, Record>,
    import: &mut Import,
    losses: &mut Vec<Loss>,
) -> Result<(), StorageError> {
    let (recovered, lost): (BTreeMap<_, _>, BTreeMap<_, _>) =
        latest.into_iter().partition(|(_, record)| record.has_value());
    let mut recovered: BTreeMap<Revision, Record> =
        recovered.into_values().map(|record| (record.revision, record)).collect();

    let mut push = |record: &Record| {
        let Record { revision, create, version, lease, .. } = *record;
        let value = record.value()?;
        let value = value.as_deref().filter(|_| !record.tombstone());
        import.push(&NewRecord { revision, create, version, lease, key: record.key(), value })
    };

    replicas.scan(BY_REV, &mut |_, value| {
        let record = Record::decode(value)?;
        while let Some(earlier) =
            recovered.first_entry().filter(|entry| *entry.key() < record.revision)
        {
            push(&earlier.remove())?;
        }
        if lost.contains_key(record.key()) { Ok(()) } else { push(&record) }
    })?;
    recovered.values().try_for_each(push)?;

    if !lost.is_empty() {
        probe("restore/salvage-drops-keys");
    }
    losses.extend(lost.into_iter().map(|(key, record)| Loss::Key(key, record.revision.main)));
    Ok(())
}
