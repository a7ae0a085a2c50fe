//! The keyspace: its trees, its counters, and how they come back after a restart.

use super::alarm::Alarms;
use super::compact::Round;
use super::hash::HashRing;
use super::key::{META_ALARM, META_AUTH, META_STATE, alarm_of, revision_key};
use super::record::{NewRecord, Record, Scan, put_varint, zigzag};
use super::view::{KeyspaceView, Pins};
use crate::auth::AuthState;
use crate::btree::{Buffered, CheckpointDone, Store, Tree, TreeKind, View};
use crate::types::{GroupId, LeaseId, LogIndex, Revision, StorageError, Term};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// (main, sub) → record.
pub const BY_REV: TreeKind = TreeKind(1);
/// user key → the newest record of the key.
pub const BY_KEY: TreeKind = TreeKind(2);
/// Counters, hash ring, alarms, users and roles.
pub const META: TreeKind = TreeKind(3);
/// lease → TTL.
pub const LEASES: TreeKind = TreeKind(4);
/// (lease, key) → nothing.
pub const LEASE_KEYS: TreeKind = TreeKind(5);
/// user key → a newer record than `BY_KEY` has (`btree::Buffered`). Never leaves its member.
pub const BY_KEY_BUFFER: TreeKind = TreeKind(6);
/// Every tree of a keyspace, in the order `Keyspace::trees` gives them.
pub const TREE_KINDS: [TreeKind; 6] = [BY_REV, BY_KEY, META, LEASES, LEASE_KEYS, BY_KEY_BUFFER];

/// The format of the state in the META tree; another one is refused.
const STATE_FORMAT: u64 = 1;
/// About a hundred users.
const QUICK_META_BYTES: u64 = 24 << 10;

/// Everything replicated that is not in a tree entry of its own, and the progress of the
/// physical compaction, which is not replicated and decides nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    /// The newest revision: 1 in a new store (etcd's convention), the first write makes 2.
    pub revision: i64,
    /// Reads below it are refused. −1 until the first compaction.
    pub compact_revision: i64,
    /// The compact revision whose removals are done; at most `compact_revision`.
    pub compacted: i64,
    /// Where the removals for `compact_revision` go on; `(compacted, 0)` when none is pending.
    pub compact_scan: Revision,
    /// The last applied entry.
    pub applied: LogIndex,
    pub applied_term: Term,
    pub hashes: HashRing,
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
            hashes: HashRing::default(),
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_varint(&mut out, STATE_FORMAT);
        for number in [
            self.revision,
            self.compact_revision,
            self.compacted,
            self.compact_scan.main,
            self.compact_scan.sub,
        ] {
            put_varint(&mut out, zigzag(number));
        }
        put_varint(&mut out, self.applied.0);
        put_varint(&mut out, self.applied_term.0);
        self.hashes.encode(&mut out);
        Bytes::from(out)
    }

    fn decode(bytes: &[u8]) -> Option<State> {
        let mut scan = Scan { bytes, at: 0 };
        if scan.varint()? != STATE_FORMAT {
            return None;
        }
        let state = State {
            revision: scan.signed()?,
            compact_revision: scan.signed()?,
            compacted: scan.signed()?,
            compact_scan: Revision::new(scan.signed()?, scan.signed()?),
            applied: LogIndex(scan.varint()?),
            applied_term: Term(scan.varint()?),
            hashes: HashRing::decode(&mut scan)?,
        };
        state.is_sound().then_some(state)
    }

    fn is_sound(&self) -> bool {
        self.revision >= 1
            && self.compact_revision <= self.revision
            && self.compacted <= self.compact_revision
            && self.compact_scan.main >= 0
            && self.compact_scan.sub >= 0
    }
}

/// One keyspace. A single writer (the applier) owns it; readers take a [`KeyspaceView`].
#[derive(Debug)]
pub struct Keyspace {
    pub(super) group: GroupId,
    pub(super) by_rev: Tree,
    pub(super) by_key: Buffered,
    pub(super) meta: Tree,
    pub(super) leases: Tree,
    pub(super) lease_keys: Tree,
    pub(super) state: State,
    pub(super) alarms: Arc<Alarms>,
    pub(super) auth: Arc<AuthState>,
    pub(super) pins: Arc<Pins>,
    /// Of a backup (`load`).
    pub(super) next_piece: u64,
    /// Whether events carry previous values.
    pub(super) want_prev_kv: bool,
    /// What the background compaction is at.
    pub(super) round: Option<Round>,
    /// Changes since the process started: the age of pinned roots.
    pub(super) changes: u64,
    /// The counters as the META tree has them, as far as tells one state from another: the last entry, and
    /// how far the removals are.
    saved: Option<(LogIndex, i64, Revision)>,
}

impl Keyspace {
    /// The keyspace of `group` as of the store's newest checkpoint; empty when it has none.
    /// Reads a handful of pages, whatever the store's size.
    pub fn open(group: GroupId, store: &Store) -> Result<Keyspace, StorageError> {
        let trees = TREE_KINDS.map(|kind| (kind, store.tree(group, kind)));
        Keyspace::from_trees(group, trees.into_iter().collect())
    }

    /// The keyspace that the given trees hold: of a checkpoint, or of a raft snapshot that was
    /// bulk-loaded. Trees that are missing are an error; trees of other kinds are ignored.
    pub fn from_trees(
        group: GroupId,
        mut trees: BTreeMap<TreeKind, Tree>,
    ) -> Result<Keyspace, StorageError> {
        let mut take = |kind: TreeKind| {
            trees.remove(&kind).ok_or_else(|| {
                StorageError::corrupt("keyspace", 0, format!("tree {}", kind.0), "no such tree")
            })
        };
        let mut keyspace = Keyspace {
            group,
            by_rev: take(BY_REV)?,
            by_key: Buffered::new(take(BY_KEY)?, take(BY_KEY_BUFFER)?),
            meta: take(META)?,
            leases: take(LEASES)?,
            lease_keys: take(LEASE_KEYS)?,
            state: State::new(),
            alarms: Arc::default(),
            auth: Arc::default(),
            pins: Arc::default(),
            next_piece: 0,
            want_prev_kv: true,
            round: None,
            changes: 0,
            saved: None,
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
                self.saved = Some(self.counted());
            }
            None if !self.by_rev.is_empty() || !self.leases.is_empty() => {
                return Err(bad("keyspace counters", "data without counters"));
            }
            None => {}
        }
        let view = self.by_rev.view();
        let mut cursor = view.cursor();
        cursor.seek_last()?;
        if let Some((_, value, _)) = cursor.prev()? {
            let newest = Record::decode(value)?.revision;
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
        self.next_piece = self.stored_next_piece()?;
        Ok(())
    }

    /// What holds after every command and every step of a compaction.
    pub(super) fn check(&self) {
        assert!(self.state.is_sound(), "counters contradict each other: {:?}", self.state);
        let [by_key, _] = self.by_key.parts();
        assert!(by_key.len() <= self.by_rev.len(), "a key without a version");
        assert!(by_key.live() <= self.by_rev.live(), "a living key without a value");
        assert!(self.lease_keys.len() <= by_key.live(), "a lease holds a key that is gone");
    }

    /// What `Store::verify` cannot see in one tree alone.
    pub fn verify(&self) -> Result<(), StorageError> {
        self.by_key.verify()
    }

    pub fn group(&self) -> GroupId {
        self.group
    }
    /// The newest revision, which is what response headers carry.
    pub fn revision(&self) -> i64 {
        self.state.revision
    }
    /// The compact revision, −1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.state.compact_revision
    }
    /// What it takes of the store, written or not.
    pub fn bytes(&self) -> u64 {
        let others = [&self.by_rev, &self.meta, &self.leases, &self.lease_keys];
        others.into_iter().chain(self.by_key.parts()).map(Tree::bytes).sum()
    }
    /// How many overwritten keys wait in the buffer.
    #[cfg(any(test, feature = "inside"))]
    pub fn buffered_keys(&self) -> u64 {
        self.by_key.parts()[1].len()
    }
    /// How much the buffer may take. Replies are the same whatever it is; by default nothing waits.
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
    /// The running hash over everything applied and every outcome.
    pub fn state_hash(&self) -> u64 {
        self.state.hashes.current()
    }
    /// The running hash as it was right after the entry at `index`, if it is still remembered
    /// and that entry was a command of this keyspace.
    pub fn state_hash_at(&self, index: LogIndex) -> Option<u64> {
        self.state.hashes.at(index)
    }
    /// Remembered (index, hash) pairs, ascending: what a heartbeat may carry.
    pub fn state_hashes(&self) -> Vec<(LogIndex, u64)> {
        self.state.hashes.pairs()
    }
    /// Of the entries after `index`, the first of each span of the log, ascending.
    pub fn sampled_hashes(&self, index: LogIndex) -> Vec<(LogIndex, u64)> {
        self.state.hashes.sampled_behind(index)
    }
    /// Whether events carry previous values: each costs a lookup or two. On by default. Replies are
    /// the same either way.
    pub fn want_prev_kv(&mut self, wanted: bool) {
        self.want_prev_kv = wanted;
    }
    pub fn wants_prev_kv(&self) -> bool {
        self.want_prev_kv
    }

    /// The same keys, revisions, leases and alarms at the beginning of another log: a restored
    /// keyspace counts entries anew. Leases are older than all of them.
    pub fn rebase(&mut self, index: LogIndex, term: Term) -> Result<(), StorageError> {
        self.saved = None;
        self.state.applied = index;
        self.state.applied_term = term;
        self.state.hashes.rebase(index);
        self.forget_grants()
    }

    /// Leaves out so many revisions and counts everything up to there as compacted.
    pub fn skip_revisions(&mut self, count: i64) -> Result<(), StorageError> {
        self.saved = None;
        let main = self.state.revision.checked_add(count).expect("revisions to skip");
        let no_key = Bytes::new();
        let older = self.head(&no_key)?;
        let last = NewRecord {
            revision: Revision::new(main, 0),
            create: main,
            version: 1,
            lease: LeaseId::NONE,
            key: &no_key,
            value: Some(b""),
        };
        let record = Record::encode(&last, older.as_ref(), self.state.compact_revision);
        self.by_rev.put(&revision_key(record.revision), record.raw().clone(), record.is_live())?;
        self.by_key.put(&no_key, record.head(), false, false)?;
        self.state.revision = main;
        self.compact(main).expect("the newest revision can be compacted");
        Ok(())
    }

    /// A view of everything applied so far. Cheap, but the next write copies the tree path it
    /// changes: take one per applied batch rather than one per command.
    pub fn view(&self) -> KeyspaceView {
        self.pins.expire(self.changes);
        KeyspaceView::new(self)
    }

    fn counted(&self) -> (LogIndex, i64, Revision) {
        (self.state.applied, self.state.compacted, self.state.compact_scan)
    }

    /// The views to checkpoint, of one moment; writes the counters into the META
    /// tree first, if they have changed: a checkpoint has nothing to write for a keyspace that rests.
    pub fn trees(&mut self) -> Result<Vec<(TreeKind, View)>, StorageError> {
        if self.saved != Some(self.counted()) {
            self.meta.put(META_STATE, self.state.encode(), true)?;
            self.saved = Some(self.counted());
        }
        let views = self.all_trees().map(|tree| tree.view());
        Ok(TREE_KINDS.into_iter().zip(views).collect())
    }

    /// The same to stream to another member, which gets every head where it belongs.
    pub fn trees_to_send(&mut self) -> Result<Vec<(TreeKind, View)>, StorageError> {
        let trees = self.trees()?.into_iter().filter(|(kind, _)| *kind != BY_KEY_BUFFER);
        let whole = |(kind, view)| (kind, if kind == BY_KEY { self.by_key.view() } else { view });
        Ok(trees.map(whole).collect())
    }

    /// In the order of `TREE_KINDS`.
    fn all_trees(&mut self) -> [&mut Tree; 6] {
        let Keyspace { by_rev, by_key, meta, leases, lease_keys, .. } = self;
        let [by_key, buffer] = by_key.parts_mut();
        [by_rev, by_key, meta, leases, lease_keys, buffer]
    }

    /// Whether `open` takes but a moment: it works out every user's rights.
    pub fn opens_quickly(&self) -> bool {
        self.meta.bytes() <= QUICK_META_BYTES
    }

    /// Whether `open` would give the same again.
    pub fn is_stored(&mut self) -> bool {
        self.saved == Some(self.counted()) && self.all_trees().iter().all(|tree| tree.is_stored())
    }

    /// See [`Tree::leave_cache`].
    pub fn leave_cache(&mut self) {
        self.all_trees().iter().for_each(|tree| tree.leave_cache());
    }

    /// Lets go of what a finished checkpoint has written.
    pub fn adopt(&mut self, done: &CheckpointDone) {
        self.all_trees().into_iter().for_each(|tree| tree.adopt(done));
        self.pins.age();
    }

    /// Makes the next checkpoint move what lies beyond `offset` in the store's file: see
    /// [`Tree::relocate`]. `from` is a tree, by its place in `TREE_KINDS`, and a key of it; returns
    /// where to go on, `None` at the end.
    pub fn relocate(
        &mut self,
        offset: u64,
        from: (usize, Vec<u8>),
        budget: usize,
    ) -> Result<Option<(usize, Vec<u8>)>, StorageError> {
        // Roots that lists have pinned would hold on to the old places, and only save time.
        self.pins.expire(u64::MAX);
        let (at, key) = from;
        let Some(tree) = self.all_trees().into_iter().nth(at) else { return Ok(None) };
        let next = tree.relocate(offset, &key, budget)?;
        Ok(Some(next.map_or((at + 1, Vec::new()), |key| (at, key))))
    }

    pub(super) fn head(&self, key: &Bytes) -> Result<Option<Record>, StorageError> {
        let Some(item) = self.by_key.get(key)? else { return Ok(None) };
        Record::decode_head(key.clone(), item.value).map(Some)
    }

    pub(super) fn record_at(&self, revision: Revision) -> Result<Option<Record>, StorageError> {
        self.by_rev.get(&revision_key(revision))?.map(|item| Record::decode(item.value)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_that_rests_makes_no_page_dirty() {
        let store = Store::in_memory();
        let mut keyspace = Keyspace::open(GroupId::ROOT, &store).expect("an empty one");
        let save = |keyspace: &mut Keyspace| {
            let trees = keyspace.trees().expect("no disk").into_iter();
            let dirty_bytes = store.sizes().dirty_bytes;
            let trees = trees.map(|(kind, view)| (GroupId::ROOT, kind, view)).collect();
            let done = store.begin_checkpoint(trees, BTreeMap::new()).run().expect("no disk");
            keyspace.adopt(&done);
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
    fn a_list_that_was_not_read_to_its_end_does_not_keep_the_pages_of_others() {
        let store = Store::in_memory();
        let mut quiet = Keyspace::open(GroupId(2), &store).expect("an empty one");
        let mut busy = store.tree(GroupId(3), BY_KEY);
        quiet.view().pin();
        for round in 0..200 {
            busy.put(b"key", vec![round; 100_000].into(), true).expect("no disk");
            let trees = vec![(GroupId(3), BY_KEY, busy.view())];
            let done = store.begin_checkpoint(trees, BTreeMap::new()).run().expect("no disk");
            busy.adopt(&done);
            quiet.adopt(&done);
        }
        assert!(
            store.sizes().file_bytes < 5_000_000,
            "of 20 MB that were written: {:?}",
            store.sizes()
        );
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
        assert_eq!(State::decode(&state.encode()), Some(state.clone()));
        let bytes = state.encode();
        for end in 0..bytes.len() {
            assert_eq!(State::decode(&bytes[..end]), None);
        }
    }
}
