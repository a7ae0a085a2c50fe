//! A restore source that reads a member's store file, `member/snap/db`: its last checkpoint, plus
//! its WAL if there is one.
//!
//! Nothing is written to either. The WAL is opened on an overlay disk, which keeps all writes in
//! memory. Its entries are replayed into memory too, which takes as much memory as the member
//! needed for the changes not yet checkpointed.
//!
//! ## Copies of a running member
//!
//! A copy of the store file is accepted only if it holds one consistent checkpoint. To check that,
//! `open` reads every page. Each reference to a page holds that page's CRC and the number of the
//! checkpoint that wrote the page. If a later checkpoint overwrote a page during the copy, the page
//! no longer matches its reference.
//!
//! The WAL may have been copied before or after the store. Each group is checked separately:
//!
//! | the group's log | result |
//! |---|---|
//! | contains the store's last entry (same index and term) | the entries after it are replayed |
//! | ends before that entry, disagrees with it, or is absent | the store is newer and is used alone |
//! | starts after that entry | entries in between are lost: refused |
//!
//! One member's files need not have every acknowledged write, because a quorum of the others can
//! commit without this member. If the WAL shows that some are absent, `is_behind` says so.
//!
//! Entries beyond the recorded commit index are replayed too, because that index can lag behind the
//! acknowledged writes (see `quorate_engine::boot::force_new_cluster`).

use super::{MissingKeyspace, RestoreError, RestoreSource, Timestamp};
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::apply::policy::CheckpointPolicy;
use quorate_engine::cluster::catalogue::CatalogueEntry;
use quorate_engine::io::{Disk, DiskLock, OpenMode, OverlayDisk};
use quorate_engine::types::Entry;
use quorate_kv::Applier;
use quorate_kv::mvcc::{Keyspace, KeyspaceView, TREE_KINDS};
use quorate_kv::types::{GroupId, KeyspaceInfo, LogIndex, Phase, StorageError, Term};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use quorate_storage::wal::{GroupLog, Wal, WalIdentity, WalOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum size of the entries that are read from the WAL in one batch.
pub(super) const REPLAY_BYTES: usize = 1 << 20;

/// Which WAL to replay onto a store file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum WalSource {
    /// Use the `wal` directory next to the store file or next to its `snap` directory, if there is
    /// one.
    #[default]
    Beside,
    /// Use the WAL in this directory, which must exist.
    At(PathBuf),
    /// Use no WAL: the state is the store's last checkpoint.
    Ignore,
}

/// A restore source that reads a stopped member's store file, or a copy of a store file, and
/// optionally replays its WAL.
#[derive(Debug)]
pub struct StoreSource {
    applier: Box<Applier>,
    /// The WAL's directory and the number of entries that were replayed from it.
    replayed: Option<(PathBuf, u64)>,
    timestamp: Option<Timestamp>,
    warnings: Vec<String>,
    /// The groups whose WAL records a commit index beyond the entries that could be replayed.
    behind: BTreeSet<GroupId>,
    /// For a salvaged store, a measure of how much each group has lost.
    losses: BTreeMap<GroupId, u64>,
    /// Keeps the member that owns this store from starting.
    _lock: Option<Box<dyn DiskLock>>,
}

impl StoreSource {
    /// Opens the store's last checkpoint without the WAL, and verifies every page.
    pub fn open(disk: &Arc<dyn Disk>, path: &Path) -> Result<StoreSource, RestoreError> {
        StoreSource::open_with(disk, path, &WalSource::Ignore)
    }

    /// Like `open`, and also replays the given WAL.
    pub fn open_with(
        disk: &Arc<dyn Disk>,
        path: &Path,
        wal: &WalSource,
    ) -> Result<StoreSource, RestoreError> {
        let lock = lock_member(disk, path)?;
        let mut source = StoreSource {
            applier: Box::new(open_checkpoint(disk, path)?),
            replayed: None,
            timestamp: modified(disk, path),
            warnings: Vec::new(),
            behind: BTreeSet::new(),
            losses: BTreeMap::new(),
            _lock: lock,
        };

        match find_wal(disk, path, wal)? {
            Some(dir) => source.replay(disk, dir)?,
            None if *wal == WalSource::Beside => source.warnings.push(format!(
                "there is no WAL beside the store file {}, so the restore lacks any writes that \
                 the member had not yet flushed to that file. If you have the member's WAL, pass \
                 its directory with --source-wal-dir",
                path.display()
            )),
            None => {}
        }

        source.warnings.extend(source.check_initialized().err().map(|error| error.to_string()));
        Ok(source)
    }

    fn replay(&mut self, disk: &Arc<dyn Disk>, dir: PathBuf) -> Result<(), RestoreError> {
        let unusable = |why: String| RestoreError::WalUnusable { wal: dir.clone(), why };
        let overlay = Arc::new(OverlayDisk::new(disk.clone()));
        let scanned = Wal::scan_with_damage(overlay, &dir, WalOptions::default());
        let (scan, logs) = scanned.map_err(|error| unusable(error.to_string()))?;
        let torn_tail = scan.torn_tail();
        let damaged = scan.damaged_entries();
        let wal = scan.open().map_err(|error| unusable(error.to_string()))?;

        let StoreIdentity { cluster, node, incarnation } = self.applier.store().identity();
        if *wal.identity() != (WalIdentity { cluster, node, incarnation }) {
            probe("restore/foreign-wal-refused");
            return Err(unusable(
                "the WAL and the store file belong to different data directories, so they cannot \
                 be restored together"
                    .into(),
            ));
        }

        self.warnings.extend(torn_tail.map(|tail| {
            format!(
                "skipped an invalid tail of the WAL ({tail}): the last records are unreadable. If \
                 the member lost power, this is harmless. If it did not, the disk may be faulty, \
                 and the restore may lack acknowledged writes"
            )
        }));

        let mut entries = 0;
        let mut undecided = 0;

        // Replay the groups in ascending order, root group first, because its log creates and
        // destroys the other groups.
        let mut next = Some(GroupId::ROOT);
        while let Some(group) = next {
            let before = self.meta(group).clone();
            match logs.get(&group) {
                Some(log) if continues(log, &before) => {
                    // The last write before a crash may be torn. Any other damage fails the read.
                    let torn = damaged.iter().find(|entry| {
                        entry.group == group && !entry.was_synced && entry.index > before.applied
                    });
                    if torn.is_some() {
                        probe("restore/torn-entry-skipped");
                    }
                    let last = torn.map_or(log.last, |it| it.index.prev());
                    self.warnings.extend(torn.map(|damaged_entry| {
                        format!(
                            "the last write to the WAL is incomplete, so the restore of one \
                             keyspace (internal ID {group}) stops before Raft log entry {}. If the \
                             member lost power, this is harmless. If it did not, the disk may be \
                             faulty, and the restore may lack acknowledged writes",
                            damaged_entry.index
                        )
                    }));

                    while self.meta(group).applied < last {
                        let from = self.meta(group).applied.next();
                        let last = buggify::limit("replay-batch", last, last.min(from.next()));
                        let batch = wal.read(group, from, last, REPLAY_BYTES);
                        let batch = batch.map_err(|error| unusable(error.to_string()))?;
                        self.applier.apply(group, &batch)?;
                    }

                    entries += last.0 - before.applied.0;

                    // A sole voter commits every entry that it has stored.
                    if before.conf.voters.len() > 1 {
                        let committed = log.hard.commit.max(before.applied);
                        undecided += last.0.saturating_sub(committed.0);
                    }
                }
                Some(log) if before.applied < log.start.0 && !before.is_empty() => {
                    probe("restore/gap-before-wal-refused");
                    return Err(unusable(format!(
                        "writes are missing from one keyspace (internal ID {group}): the store \
                         file ends at log entry {}, but the WAL starts after entry {}",
                        before.applied, log.start.0
                    )));
                }
                Some(_) if !before.is_as_installed() => self.warnings.push(format!(
                    "one keyspace (internal ID {group}) was restored from the store file alone, \
                     because that keyspace's data in the WAL ({}) is older than its data in the \
                     store file",
                    dir.display()
                )),
                _ => {}
            }

            if logs.get(&group).is_some_and(|log| log.hard.commit > self.meta(group).applied) {
                self.behind.insert(group);
            }
            next = self.applier.groups().find(|other| *other > group);
        }

        if undecided > 0 {
            probe("restore/uncommitted-entries-kept");
            self.warnings.push(format!(
                "the restore includes {undecided} WAL entries that may not have been committed. \
                 They are kept because they may hold acknowledged writes; no action is needed"
            ));
        }
        if entries > 0 {
            let store = self.applier.store().path().to_path_buf();
            self.set_timestamp_from(disk, &store, &dir);
        }
        self.replayed = Some((dir, entries));
        Ok(())
    }

    /// Sets the timestamp to the last change of the store file `store` or the WAL in `dir`.
    pub(super) fn set_timestamp_from(&mut self, disk: &Arc<dyn Disk>, store: &Path, dir: &Path) {
        let segments = disk.list(dir).into_iter().flatten().filter(|name| name.ends_with(".wal"));
        let files = segments.map(|name| dir.join(name)).chain([store.to_path_buf()]);
        self.timestamp =
            files.filter_map(|path| modified(disk, &path)).max_by_key(|time| time.unix_ms);
    }

    pub(super) fn apply(&mut self, group: GroupId, entries: &[Entry]) -> Result<(), StorageError> {
        self.applier.apply(group, entries).map(drop)
    }

    /// See `Keyspace::close`.
    pub fn close(
        &mut self,
        group: GroupId,
        root_password_hash: Option<bytes::Bytes>,
    ) -> Result<(), StorageError> {
        self.applier
            .machine_mut(group)
            .map_or(Ok(()), |keyspace| keyspace.close(root_password_hash))
    }

    pub(super) fn warn(&mut self, warning: &str) {
        self.warnings.push(warning.into());
    }

    pub(super) fn add_loss(&mut self, group: GroupId, weight: u64) {
        *self.losses.entry(group).or_default() += weight;
    }

    pub(crate) fn loss(&self, group: GroupId) -> u64 {
        self.losses.get(&group).copied().unwrap_or(0)
    }

    pub(super) fn meta(&self, group: GroupId) -> &GroupMeta {
        self.applier.meta(group).expect("the applier named this group")
    }

    /// Returns every keyspace as of the store's newest checkpoint, ignoring any replayed entries.
    pub fn keyspaces(&self) -> Result<Vec<Keyspace>, StorageError> {
        let store = self.applier.store();
        let empty = GroupMeta::default().encode();
        let metas = store.group_metas().into_iter();
        let held = metas.filter(|(group, meta)| *group == GroupId::ROOT || *meta != empty);
        held.map(|(group, _)| Keyspace::open(group, store)).collect()
    }

    /// Returns a view of each keyspace that the source holds completely, starting with the default
    /// keyspace.
    pub fn views(&self) -> impl Iterator<Item = (GroupId, KeyspaceView)> {
        self.applier.groups().filter_map(|group| Some((group, self.view(group)?)))
    }

    /// Returns a view of the keyspace, or `None` if the source does not hold all of it.
    pub fn view(&self, group: GroupId) -> Option<KeyspaceView> {
        let view = self.applier.view(group)?;
        if group == GroupId::ROOT {
            return Some(view);
        }

        let root = self.applier.root();
        let listed = root.catalogue.groups.get(&group)?;
        let is_loaded = listed.keyspace.phase != Phase::Loading
            && view.is_fully_restored(listed.load.is_some());
        (is_loaded && !self.meta(group).is_empty()).then_some(view)
    }

    /// Returns the term and index of the group's last entry, for finding the newest of several
    /// replicas. By Raft's up-to-date rule, the replica with the greatest (term, index) has every
    /// committed entry that the other replicas have. Comparing revisions would not guarantee that.
    pub fn log_position(&self, group: GroupId) -> Option<(Term, LogIndex)> {
        self.applier.meta(group).map(|meta| (meta.term, meta.applied))
    }

    /// Returns whether the source is known to lack committed entries of a keyspace that it holds.
    pub(crate) fn is_behind(&self, group: GroupId) -> bool {
        self.behind.contains(&group) && self.view(group).is_some()
    }

    /// Fails if the WAL shows that writes to the keyspace are missing.
    pub fn check_has_last_writes(&self, group: GroupId) -> Result<(), RestoreError> {
        if !self.is_behind(group) {
            return Ok(());
        }
        Err(RestoreError::LacksWrites(
            "the WAL ends before entries that the cluster had committed. Add other members' \
             directories with `quorate utl snapshot save`",
        ))
    }

    /// Returns whether every quorum of `group` includes the member of one of `stores`, so that the
    /// newest of them has all acknowledged writes. This source supplies the group's voters.
    pub(crate) fn meets_every_quorum<'a>(
        &self,
        group: GroupId,
        stores: impl IntoIterator<Item = &'a StoreSource>,
    ) -> bool {
        let members: BTreeSet<_> =
            stores.into_iter().map(|store| store.applier.store().identity().node).collect();
        let voters = &self.meta(group).conf.voters;
        let absent = voters.iter().filter(|voter| !members.contains(*voter)).count();
        absent <= voters.len() / 2
    }

    /// The WAL's directory and the number of entries that were replayed from it.
    pub fn replayed(&self) -> Option<(&Path, u64)> {
        self.replayed.as_ref().map(|(dir, entries)| (dir.as_path(), *entries))
    }

    /// Fails if the store is empty, as a joining member's is until the leader has sent it a
    /// snapshot.
    pub(crate) fn check_initialized(&self) -> Result<(), RestoreError> {
        if !self.meta(GroupId::ROOT).is_empty() {
            return Ok(());
        }
        probe("restore/empty-store-refused");
        Err(RestoreError::NoSource(format!(
            "{} is empty, because the member that wrote the file had not yet received the \
             cluster's data; use the store file of another member",
            self.applier.store().path().display()
        )))
    }

    pub fn applier(&self) -> &Applier {
        &self.applier
    }

    /// Returns the reason why this source lacks the data of `listed`, a keyspace of its cluster.
    pub(crate) fn why_missing(&self, listed: &CatalogueEntry) -> String {
        if listed.keyspace.phase == Phase::Loading {
            return "the keyspace's restore had not finished".into();
        }

        let root = self.applier.root();
        let node = self.applier.store().identity().node;
        match listed.placement.as_ref().filter(|placement| !placement.homes.contains(&node)) {
            Some(placement) => format!("its replicas are on {}", root.names_of(&placement.homes)),
            None => "the member's replica was incomplete".into(),
        }
    }
}

impl RestoreSource for StoreSource {
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError> {
        // The rows are copied as they are, so they cannot be given an older format.
        if self.applier.store().format() > store.format() {
            probe("restore/newer-store-refused-for-hold");
            return Err(RestoreError::NoSource(
                "the store file has a format that the previous release cannot read. Restore a \
                 snapshot instead, or omit --hold-cluster-version"
                    .into(),
            ));
        }

        let groups: Vec<GroupId> = self.views().map(|(group, _)| group).collect();
        let mut keyspaces = Vec::new();
        for group in groups {
            // `pin` returns immutable views of the group's B+trees, the same ones that a Raft
            // snapshot sends. The tree `BY_KEY_BUFFER` needs no view of its own, because the view
            // of `BY_KEY` includes its contents.
            let pinned = self.applier.pin(group)?.expect("the group has a view").trees;

            let mut trees = BTreeMap::new();
            for kind in TREE_KINDS {
                let mut loader = store.bulk_loader(group, kind);
                if let Some((_, view)) = pinned.iter().find(|(other, _)| *other == kind) {
                    let mut cursor = view.cursor();
                    cursor.seek_first()?;
                    while let Some((key, value, live)) = cursor.next()? {
                        loader.push(&key, &value, live)?;
                    }
                }
                trees.insert(kind, loader.finish()?);
            }
            keyspaces.push(Keyspace::from_trees(group, trees)?);
        }
        Ok(keyspaces)
    }

    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        Ok(self.applier.root().catalogue.listed())
    }

    fn replicas(&self) -> Result<BTreeMap<GroupId, u64>, RestoreError> {
        Ok(self.applier.root().catalogue.placements().map(|(id, it)| (id, it.copies)).collect())
    }

    fn missing(&self) -> Result<Vec<MissingKeyspace>, RestoreError> {
        let root = self.applier.root();
        let absent = root.catalogue.groups.iter().filter(|(group, _)| self.view(**group).is_none());
        let missing = absent.map(|(_, listed)| MissingKeyspace {
            name: listed.keyspace.name.clone(),
            reason: self.why_missing(listed),
        });
        Ok(missing.collect())
    }

    fn timestamp(&self) -> Option<Timestamp> {
        self.timestamp
    }

    fn warnings(&self) -> Result<Vec<String>, RestoreError> {
        Ok(self.warnings.clone())
    }

    fn term(&self) -> Result<Term, RestoreError> {
        let positions = self.applier.groups().filter_map(|group| self.log_position(group));
        Ok(positions.max().map_or(Term::ZERO, |(term, _)| term))
    }
}

/// Takes the lock of the data directory that the store file is in, if it is in one.
pub(super) fn lock_member(
    disk: &Arc<dyn Disk>,
    path: &Path,
) -> Result<Option<Box<dyn DiskLock>>, RestoreError> {
    let Some(member) = path.parent().and_then(Path::parent) else { return Ok(None) };
    let lock = member.join("lock");
    if !disk.exists(&lock)? {
        return Ok(None);
    }

    match disk.lock(&lock) {
        Ok(lock) => Ok(Some(lock)),
        Err(StorageError::Locked { .. }) => Err(RestoreError::SourceInUse { path: path.into() }),
        // The lock file is not writable, for example on a read-only mount of a machine image, so
        // continue without the lock. If a running member does write to the store meanwhile, the
        // page checksums will detect an inconsistent read.
        Err(StorageError::Io { source, .. })
            if matches!(
                source.kind(),
                ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied
            ) =>
        {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

/// Opens the store for reading and verifies every page of its newest checkpoint.
fn open_checkpoint(disk: &Arc<dyn Disk>, path: &Path) -> Result<Applier, RestoreError> {
    let damaged = |offset, what| RestoreError::SourceDamaged {
        file: path.display().to_string(),
        offset,
        what,
    };
    let unsound = |error| match error {
        StorageError::Corrupt { offset, expected, found, .. } => {
            damaged(offset, format!("expected {expected}, found {found}"))
        }
        error => RestoreError::Storage(error),
    };

    let options = StoreOptions::default();
    let store = Store::open_to_read(disk.clone(), path, options).map_err(unsound)?;

    let report = store.verify()?;
    if let Some(problem) = report.problems.first() {
        probe("restore/damaged-store-refused");
        let hint = "if the file was copied from a running member, it may have changed during the copy: copy the file again. If the disk has damaged it, run `quorate utl salvage`";
        return Err(damaged(problem.offset, format!("{} ({hint})", problem.what)));
    }
    if !store.group_metas().contains_key(&GroupId::ROOT) {
        return Err(damaged(
            0,
            "the store was never initialized: it has no default keyspace".into(),
        ));
    }

    let cache_bytes = options.cache_bytes as u64;
    Applier::open(store, 0, CheckpointPolicy::default(), cache_bytes).map_err(unsound)
}

fn find_wal(
    disk: &Arc<dyn Disk>,
    store: &Path,
    wal: &WalSource,
) -> Result<Option<PathBuf>, RestoreError> {
    match wal {
        WalSource::Ignore => Ok(None),
        WalSource::At(dir) if Wal::exists(&**disk, dir)? => Ok(Some(dir.clone())),
        WalSource::At(dir) => {
            Err(RestoreError::NoSource(format!("there is no WAL in {}", dir.display())))
        }
        WalSource::Beside => {
            let snap = store.parent().filter(|dir| dir.ends_with("snap"));
            for dir in snap.into_iter().chain([store]).map(|path| path.with_file_name("wal")) {
                if Wal::exists(&**disk, &dir)? {
                    return Ok(Some(dir));
                }
            }
            Ok(None)
        }
    }
}

/// Whether the log contains the last entry that the store has applied. By Raft's log matching
/// property the entries after it then continue the store's history.
pub(super) fn continues(log: &GroupLog, meta: &GroupMeta) -> bool {
    if meta.applied == log.start.0 {
        return meta.term == log.start.1;
    }

    let run = log.terms.iter().rfind(|(first, _)| *first <= meta.applied);
    (log.start.0..=log.last).contains(&meta.applied) && run.is_some_and(|run| run.1 == meta.term)
}

fn modified(disk: &Arc<dyn Disk>, path: &Path) -> Option<Timestamp> {
    let unix_ms = disk.open(path, OpenMode::Read).ok()?.modified_unix_ms()?;
    Some(Timestamp { unix_ms, is_recorded: false })
}
