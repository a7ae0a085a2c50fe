//! A keyspace's trees and counters, and how they are checkpointed and reopened.

use super::audit::Audit;
use super::compression::Codec;
use super::conversion::Compression;
use super::key::{META_ALARM, META_AUTH, META_STATE, alarm_of, revision_key};
use super::record::Record;
use super::state_hash::StateHashHistory;
use super::varint::VarintReader;
use super::view::KeyspaceView;
use super::{Alarms, Keyspace};
use crate::auth::AuthState;
use crate::types::skipped::SkippedRevisions;
use crate::types::{GroupId, LogIndex, Revision, StorageError, Term};
use bytes::Bytes;
use quorate_engine::codec::varint::{put_varint, put_zigzag};
use quorate_raft::buggify;
use quorate_storage::btree::{Buffered, Store, Tree, TreeKind, View};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The history tree: (main, sub) → record.
pub const BY_REV: TreeKind = TreeKind(1);
/// The key index: user key → latest version of the key.
pub const BY_KEY: TreeKind = TreeKind(2);
/// The tree of counters, state hashes, alarms, users and roles.
pub const META: TreeKind = TreeKind(3);
/// The lease tree: lease ID → TTL.
pub const LEASES: TreeKind = TreeKind(4);
/// The keys attached to each lease: (lease ID, key) → empty value.
pub const LEASE_KEYS: TreeKind = TreeKind(5);
/// A small tree that buffers recent overwrites before they are merged into `BY_KEY`
/// (`btree::Buffered`): user key → latest version. The tree is local to a member. A Raft snapshot
/// carries its contents as part of `BY_KEY`.
pub const BY_KEY_BUFFER: TreeKind = TreeKind(6);
/// The origins of revisions, and the changes of anything but keys (`audit`).
pub const AUDIT: TreeKind = TreeKind(7);
/// All trees of a keyspace, in the order in which `Keyspace::trees` returns them.
pub const TREE_KINDS: [TreeKind; 7] =
    [BY_REV, BY_KEY, META, LEASES, LEASE_KEYS, BY_KEY_BUFFER, AUDIT];

/// Format versions of the encoded `State`. Any other version is rejected. `COMPRESSED_STATE_FORMAT`
/// is used only for a keyspace with compressed values, so that release 0.1 refuses such a keyspace
/// instead of misreading its values.
const STATE_FORMAT: u64 = 1;
const COMPRESSED_STATE_FORMAT: u64 = 2;
/// The format that ends with `State::saved_bytes`.
const COUNTED_STATE_FORMAT: u64 = 3;
/// The same, for a keyspace that may have values in LZ4.
const LZ4_STATE_FORMAT: u64 = 4;
/// Maximum size of the META tree for a keyspace to count as fast to open (`opens_quickly`). This is
/// enough for about a hundred users.
const QUICK_META_BYTES: u64 = 24 << 10;

/// The keyspace's counters, such as its revision and applied index. All of them are replicated,
/// except for the progress of physical compaction and of compression, which is local to a member
/// and never affects a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    /// The latest revision. As in etcd, a new store is at 1 and the first write creates 2.
    pub revision: i64,
    /// Reads below this revision are rejected. −1 until the first compaction.
    pub compact_revision: i64,
    /// The latest compact revision whose physical removal is complete; at most `compact_revision`.
    pub compacted: i64,
    /// The revision at which physical compaction resumes its scan. If no compaction is pending,
    /// this is main revision `compacted`, sub revision 0.
    pub compact_scan: Revision,
    /// The last applied entry.
    pub applied: LogIndex,
    pub applied_term: Term,
    pub hashes: StateHashHistory,
    pub compression: Compression,
    pub codec: Codec,
    /// Bytes that compression saves in the history, or `None` before cluster version 3.
    pub saved_bytes: Option<u64>,
}

impl State {
    pub fn new() -> State {
        State {
            revision: 1,
            compact_revision: -1,
            compacted: -1,
            compact_scan: Revision::new(0, 0),
            applied: LogIndex::ZERO,
            applied_term: Term::ZERO,
            hashes: StateHashHistory::default(),
            compression: Compression::Off,
            codec: Codec::Zstd,
            saved_bytes: None,
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let format = match self.compression {
            Compression::Off => STATE_FORMAT,
            _ if self.saved_bytes.is_none() => COMPRESSED_STATE_FORMAT,
            _ if self.codec == Codec::Zstd => COUNTED_STATE_FORMAT,
            _ => LZ4_STATE_FORMAT,
        };
        put_varint(&mut out, format);

        for number in [
            self.revision,
            self.compact_revision,
            self.compacted,
            self.compact_scan.main,
            self.compact_scan.sub,
        ] {
            put_zigzag(&mut out, number);
        }
        put_varint(&mut out, self.applied.0);
        put_varint(&mut out, self.applied_term.0);
        self.hashes.encode(&mut out);

        match self.compression {
            Compression::Off => {}
            Compression::On => put_varint(&mut out, 0),
            Compression::Converting(Revision { main, sub }) => {
                [1, main, sub].into_iter().for_each(|number| put_varint(&mut out, number as u64));
            }
        }
        if let Some(saved) = self.saved_bytes {
            put_varint(&mut out, saved);
        }
        Bytes::from(out)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<State> {
        let mut scan = VarintReader { rest: bytes };
        let format =
            scan.varint().filter(|format| (STATE_FORMAT..=LZ4_STATE_FORMAT).contains(format))?;
        let state = State {
            revision: scan.signed()?,
            compact_revision: scan.signed()?,
            compacted: scan.signed()?,
            compact_scan: Revision::new(scan.signed()?, scan.signed()?),
            applied: LogIndex(scan.varint()?),
            applied_term: Term(scan.varint()?),
            hashes: StateHashHistory::decode(&mut scan)?,
            compression: match (format >= COMPRESSED_STATE_FORMAT).then(|| scan.varint()) {
                None => Compression::Off,
                Some(Some(0)) => Compression::On,
                Some(Some(1)) => Compression::Converting(Revision::new(
                    scan.non_negative()?,
                    scan.non_negative()?,
                )),
                Some(_) => return None,
            },
            codec: if format == LZ4_STATE_FORMAT { Codec::Lz4 } else { Codec::Zstd },
            saved_bytes: if format >= COUNTED_STATE_FORMAT { Some(scan.varint()?) } else { None },
        };
        state.is_valid().then_some(state)
    }

    fn is_valid(&self) -> bool {
        (1..i64::MAX).contains(&self.revision)
            && self.compact_revision <= self.revision
            && self.compacted <= self.compact_revision
            && self.compact_scan.main >= 0
            && self.compact_scan.sub >= 0
    }
}

impl Keyspace {
    /// Opens the keyspace of `group` at the store's latest checkpoint, or an empty keyspace if
    /// there is none. Reads a handful of pages, whatever the store's size.
    pub fn open(group: GroupId, store: &Store) -> Result<Keyspace, StorageError> {
        let trees = TREE_KINDS.map(|kind| (kind, store.tree(group, kind)));
        Keyspace::from_trees(group, trees.into_iter().collect())
    }

    /// Builds a keyspace from the trees of a checkpoint or of a bulk-loaded Raft snapshot. A
    /// missing tree is an error, and trees of other kinds are ignored.
    pub fn from_trees(
        group: GroupId,
        mut trees: BTreeMap<TreeKind, Tree>,
    ) -> Result<Keyspace, StorageError> {
        let mut take = |kind: TreeKind| {
            trees.remove(&kind).ok_or_else(|| {
                StorageError::corrupt("keyspace", 0, format!("tree {}", kind.0), "no such tree")
            })
        };
        let meta = take(META)?;
        let mut keyspace = Keyspace {
            group,
            audit: Audit::open(take(AUDIT)?, &meta)?,
            by_rev: take(BY_REV)?,
            by_key: Buffered::new(take(BY_KEY)?, take(BY_KEY_BUFFER)?),
            meta,
            leases: take(LEASES)?,
            lease_keys: take(LEASE_KEYS)?,
            state: State::new(),
            alarms: Arc::default(),
            auth: Arc::default(),
            known_counts: Arc::default(),
            next_chunk: 0,
            migration: None,
            skipped: SkippedRevisions::default(),
            awaits_skip: false,
            want_prev_kv: true,
            is_watched: true,
            placeholders_at: LogIndex::ZERO,
            round: None,
            stored_progress: None,
            suspended: None,
            command_batch: None,
        };

        keyspace.load()?;
        Ok(keyspace)
    }

    fn load(&mut self) -> Result<(), StorageError> {
        let bad = |expected: &str, found: &str| {
            StorageError::corrupt("keyspace", 0, expected.to_string(), found.to_string())
        };

        match self.meta.get(META_STATE)? {
            Some(item) => {
                self.state = State::decode(&item.value)
                    .ok_or_else(|| bad("keyspace counters", "invalid data or an unknown format"))?;
                self.stored_progress = Some(self.progress());
            }
            None if !self.by_rev.is_empty() || !self.leases.is_empty() => {
                return Err(bad("keyspace counters", "data without counters"));
            }
            None => {}
        }

        let view = self.by_rev.view();
        let mut cursor = view.cursor();
        cursor.seek_last()?;
        if let Some((key, value, _)) = cursor.prev()? {
            let newest = Record::decode_at(&key, value)?.revision;
            if newest.main > self.state.revision {
                return Err(bad(
                    "keyspace counters that match the data",
                    "a newer revision in the data",
                ));
            }
        }

        let view = self.meta.view();
        let mut cursor = view.cursor();
        cursor.seek(&[META_ALARM])?;
        let mut alarms = Alarms::default();
        while let Some((key, _, _)) = cursor.next()? {
            if key.first() != Some(&META_ALARM) {
                break;
            }
            alarms.insert(alarm_of(&key).ok_or_else(|| bad("an alarm record", "an invalid key"))?);
        }
        self.alarms = Arc::new(alarms);

        cursor.seek(&[META_AUTH])?;
        let mut rows = Vec::new();
        while let Some((key, value, _)) = cursor.next()? {
            if key.first() != Some(&META_AUTH) {
                break;
            }
            rows.push((key.slice(1..), value));
        }
        let auth = AuthState::load(rows).map_err(|error| bad(error.what, "invalid data"))?;
        self.auth = Arc::new(auth);

        self.next_chunk = self.stored_next_chunk()?;
        self.load_skipped()?;
        self.load_migration()
    }

    /// Checks the invariants that hold after every command and every compaction step. A violation
    /// is an error instead of a panic, because the trees may have come from a peer's Raft snapshot.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        let [by_key, _] = self.by_key.parts();
        let found = if !self.state.is_valid() {
            format!("counters that contradict each other: {:?}", self.state)
        } else if by_key.len() > self.by_rev.len() {
            "a key without a version".to_string()
        } else if by_key.live() > self.by_rev.live() {
            "a live key without a value".to_string()
        } else if self.lease_keys.len() > by_key.live() {
            "a lease that holds a deleted key".to_string()
        } else {
            return Ok(());
        };
        Err(StorageError::corrupt("keyspace", 0, "consistent trees", found))
    }

    /// Checks that `BY_KEY_BUFFER` is consistent with `BY_KEY`. `Store::verify` cannot, because it
    /// checks each tree on its own.
    pub fn verify(&self) -> Result<(), StorageError> {
        self.by_key.verify()
    }

    pub fn group(&self) -> GroupId {
        self.group
    }
    /// Returns the latest revision, which response headers carry.
    pub fn revision(&self) -> i64 {
        self.state.revision
    }
    /// The compact revision, −1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.state.compact_revision
    }
    /// Returns the keyspace's size in the store in bytes, including data not yet checkpointed.
    pub fn bytes(&self) -> u64 {
        let others = [&self.by_rev, &self.meta, &self.leases, &self.lease_keys, &self.audit.tree];
        others.into_iter().chain(self.by_key.parts()).map(Tree::bytes).sum()
    }
    /// Returns the number of keys in the overwrite buffer (`BY_KEY_BUFFER`).
    #[cfg(any(test, feature = "inside"))]
    pub fn buffered_keys(&self) -> u64 {
        self.by_key.parts()[1].len()
    }
    /// Sets the maximum size of `BY_KEY_BUFFER`, the tree that buffers recent overwrites of keys.
    /// The buffer is used only once `BY_KEY` is larger than `bytes / 2`, so the default of
    /// `u64::MAX` disables it. The setting never affects replies.
    pub fn set_buffer_bytes(&mut self, bytes: u64) {
        self.by_key.buffer_bytes = bytes;
    }
    /// The users and roles as applied so far.
    pub fn auth(&self) -> &Arc<AuthState> {
        &self.auth
    }
    /// The last applied entry and its term.
    pub fn applied(&self) -> (LogIndex, Term) {
        (self.state.applied, self.state.applied_term)
    }
    /// Returns the running hash over the outcomes of all applied commands.
    pub fn state_hash(&self) -> u64 {
        self.state.hashes.current()
    }
    /// Returns the state hash right after the entry at `index`, if that entry was a command of this
    /// keyspace and its hash is still kept.
    #[cfg(test)]
    pub fn state_hash_at(&self, index: LogIndex) -> Option<u64> {
        self.state.hashes.at(index)
    }
    /// Returns every (log index, state hash) pair that the keyspace still keeps, in index order.
    #[cfg(test)]
    pub fn state_hashes(&self) -> Vec<(LogIndex, u64)> {
        self.state.hashes.pairs()
    }
    /// Returns the state hashes that were sampled for comparing replicas, as (log index, hash)
    /// pairs in index order. Only samples after `index` are returned.
    pub fn sampled_hashes(&self, index: LogIndex) -> Vec<(LogIndex, u64)> {
        self.state.hashes.sampled_after(index)
    }
    /// Sets whether events carry previous values, which costs one or two lookups per event. Enabled
    /// by default. Does not affect replies. Has no effect in the middle of a large command, because
    /// `wants_prev_kv` must describe all of that command's events.
    pub fn want_prev_kv(&mut self, wanted: bool) {
        if self.suspended.is_none() && self.command_batch.is_none() {
            self.want_prev_kv = wanted;
        }
    }
    pub fn wants_prev_kv(&self) -> bool {
        self.want_prev_kv
    }
    /// Sets whether this member may have a watcher of the keyspace, as is assumed by default. If not, the
    /// event of a compressed value has only its length, and must not be published.
    pub fn set_watched(&mut self, is_watched: bool) {
        self.is_watched = is_watched;
    }
    /// Returns whether an event after the log index `index` lacks its value.
    pub(crate) fn has_placeholders_after(&self, index: LogIndex) -> bool {
        self.placeholders_at > index
    }

    /// Moves a restored keyspace to `index` and `term` of a new Raft log. Keys, revisions, leases
    /// and alarms are kept, and existing leases count as granted before the new log's first entry.
    pub fn rebase(&mut self, index: LogIndex, term: Term) -> Result<(), StorageError> {
        self.stored_progress = None;
        self.state.applied = index;
        self.state.applied_term = term;
        self.state.hashes.rebase(index);
        self.clear_grant_indexes()
    }

    /// Returns a view of everything applied so far. Taking one is cheap, but makes the next write
    /// copy the tree path that it changes, so take one per applied batch rather than one per
    /// command.
    pub fn view(&self) -> KeyspaceView {
        KeyspaceView::new(self)
    }

    fn progress(&self) -> (LogIndex, i64, Revision, Compression) {
        let State { applied, compacted, compact_scan, compression, .. } = self.state;
        (applied, compacted, compact_scan, compression)
    }

    /// Returns a consistent set of tree views to checkpoint. First writes the counters to the META
    /// tree, but only if they changed, so that an idle keyspace adds nothing to a checkpoint.
    pub fn trees(&mut self) -> Result<Vec<(TreeKind, View)>, StorageError> {
        quorate_engine::apply::flushed_trees(self)
    }

    /// Writes the counters to the `META` tree, if they have changed.
    pub(crate) fn flush_counters(&mut self) -> Result<(), StorageError> {
        if self.stored_progress != Some(self.progress()) {
            self.meta.put(META_STATE, self.state.encode(), true)?;
            self.stored_progress = Some(self.progress());
        }
        self.audit.flush(&mut self.meta)
    }

    /// Returns whether the keyspace has recorded anything that needs cluster version 6.
    pub(crate) fn has_audit(&self) -> bool {
        !self.audit.is_empty()
    }

    /// Returns whether the keyspace's counters (`State`) are unchanged since they were written to
    /// the `META` tree.
    pub(crate) fn is_flushed(&self) -> bool {
        self.stored_progress == Some(self.progress()) && self.audit.is_flushed()
    }

    /// Returns immutable views of the trees, to send as a Raft snapshot. `BY_KEY_BUFFER` is not
    /// sent separately: the view of `BY_KEY` includes its contents.
    pub fn trees_to_send(&mut self) -> Result<Vec<(TreeKind, View)>, StorageError> {
        let trees = self.trees()?.into_iter().filter(|(kind, _)| *kind != BY_KEY_BUFFER);
        let whole = |(kind, view)| (kind, if kind == BY_KEY { self.by_key.view() } else { view });
        Ok(trees.map(whole).collect())
    }

    /// Returns all trees, in the order of `TREE_KINDS`.
    pub(crate) fn all_trees(&mut self) -> [&mut Tree; 7] {
        let Keyspace { by_rev, by_key, meta, leases, lease_keys, audit, .. } = self;
        let [by_key, buffer] = by_key.parts_mut();
        [by_rev, by_key, meta, leases, lease_keys, buffer, &mut audit.tree]
    }

    /// Whether reopening this keyspace with `open` would be fast. Most of that time goes into
    /// computing every user's permissions, so the size of the META tree decides.
    pub fn opens_quickly(&self) -> bool {
        self.meta.bytes() <= buggify::limit("quick-open", QUICK_META_BYTES, 256)
    }

    pub(super) fn latest_version(&self, key: &Bytes) -> Result<Option<Record>, StorageError> {
        let Some(item) = self.by_key.get(key)? else { return Ok(None) };
        Record::decode_index_entry(key.clone(), item.value).map(Some)
    }

    pub(super) fn record_at(&self, revision: Revision) -> Result<Option<Record>, StorageError> {
        let key = revision_key(revision);
        self.by_rev.get(&key)?.map(|item| Record::decode_at(&key, item.value)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_keyspace_dirties_no_page() {
        let store = Store::in_memory();
        let mut keyspace = Keyspace::open(GroupId::ROOT, &store).expect("an empty one");
        let save = |keyspace: &mut Keyspace| {
            let trees = keyspace.trees().expect("no disk").into_iter();
            let dirty_bytes = store.sizes().dirty_bytes;
            let trees = trees.map(|(kind, view)| (GroupId::ROOT, kind, view)).collect();
            let done = store.begin_checkpoint(trees, BTreeMap::new()).run().expect("no disk");
            quorate_engine::apply::adopt_checkpoint(keyspace, &done);
            dirty_bytes
        };
        assert!(save(&mut keyspace) > 0, "the first counters");
        assert_eq!(save(&mut keyspace), 0);
        keyspace.rebase(LogIndex(7), Term(2)).expect("no disk");
        assert!(save(&mut keyspace) > 0, "others");
        let again = Keyspace::open(GroupId::ROOT, &store).expect("as it was saved");
        assert_eq!(again.applied(), (LogIndex(7), Term(2)));
    }

    #[test]
    fn state_comes_back() {
        let mut state = State::new();
        state.revision = 77;
        state.compact_revision = 50;
        state.compacted = 20;
        state.compact_scan = Revision::new(33, 2);
        state.applied = LogIndex(900);
        for index in 1..=900 {
            state.hashes.record(LogIndex(index), index * 31);
        }
        let converting = Compression::Converting(Revision::new(300, 1));
        let uncounted = [Compression::Off, converting, Compression::On].map(|it| (it, None));
        for (compression, saved_bytes) in uncounted.into_iter().chain([(converting, Some(300))]) {
            state.compression = compression;
            state.saved_bytes = saved_bytes;
            let bytes = state.encode();
            assert_eq!(State::decode(&bytes), Some(state.clone()));
            assert_eq!(bytes[0] == 1, compression == Compression::Off, "what release 0.1 accepts");
            for end in 0..bytes.len() {
                assert_eq!(State::decode(&bytes[..end]), None);
            }
        }
    }
}
