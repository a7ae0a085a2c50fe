//! Recovers a member from its store and its WAL.
//!
//! The store and the WAL each record their owner, and must agree with each other and with the
//! configuration. Then each group's Raft log is compared with the group's applied index in the
//! store:
//!
//! | the store's applied index is | result |
//! |---|---|
//! | before the log's start | refused: entries are missing |
//! | in the log, with the same term | the entries after it are replayed |
//! | that of a just-created group or just-installed snapshot, and the WAL has no log for the group | the log starts at that index |
//! | that of an installed snapshot, and is after the log's end or has another term there | the member stopped before writing the log's new start, so that is written now |
//! | after the log's end or with another term there, and not that of a snapshot | refused: the WAL has lost durable entries |
//!
//! Damaged log entries and store pages do not stop a start if peers can repair them
//! (`super::damage`).

use super::engine::Engine;
use super::left_out::Causes;
use super::{BootConfig, BootError, WAL_DIR_FILE, side_file};
use crate::StateMachine;
use crate::apply::meta::GroupMeta;
use crate::apply::snapshots::{Installer, SnapshotServer};
use crate::apply::{Applier, check_stored_trees};
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::core::{Core, GroupStart};
use crate::effects::effect::Effect;
use crate::extension::CoreHooks;
use crate::io::{Disk, DiskLock, OpenMode};
use crate::multiraft::output::BOOT_INDEX;
use crate::types::{ClusterId, GroupId, HardState, LogIndex, NodeId, StorageError, Term};
use crate::workers::apply::ApplyWorker;
use crate::workers::store::StoreWorker;
use crate::workers::wal::WalWorker;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use quorate_storage::btree::{ESSENTIAL_PAGE, Store, TreeKind};
use quorate_storage::wal::{Batch, GroupLog, Record, Scan, Wal};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// How a member will be recovered from a store and a WAL that have passed all checks.
pub(super) struct Recovery {
    pub wal: Scan,
    /// The replicas of the groups in the store.
    pub replicas: Vec<(GroupId, quorate_raft::Boot)>,
    /// The Raft logs in the WAL whose groups are not in the store's checkpoint. Such a group was
    /// created after the checkpoint, was destroyed, or has moved to other members.
    pub orphans: BTreeMap<GroupId, GroupLog>,
    /// WAL records that a crash kept from being written. Recovery appends them.
    repair_records: Vec<Record>,
    /// The membership and the list of groups, as of the store's checkpoint.
    pub root: ClusterState,
}

impl Recovery {
    /// Validates the store and the WAL and plans the recovery, without writing anything.
    pub fn plan<M: StateMachine>(
        disk: &Arc<dyn Disk>,
        config: &BootConfig<M>,
    ) -> Result<Recovery, BootError> {
        let path = config.store_path();
        let wal_path = config.wal_path();
        let store = Store::open_or_older(disk.clone(), &path, config.store, OpenMode::Read)?;
        let ours = store.identity();
        check_owner(config, &path, ours.cluster, ours.node)?;
        let opener = M::Extension::opener(&config.extension, disk, &config.data_dir)?;
        check_stored_trees(opener.trees(), &store)?;

        if !Wal::exists(&**disk, &wal_path)? {
            probe("startup/missing-wal-refused");
            return Err(BootError::LogMissing { path: wal_path });
        }
        let (wal, mut logs) = Wal::scan_with_damage(disk.clone(), &wal_path, config.wal)?;
        let theirs = *wal.identity();
        check_owner(config, &wal_path, theirs.cluster, theirs.node)?;
        if ours.incarnation != theirs.incarnation {
            probe("startup/mixed-directories-refused");
            return Err(BootError::Mixed { store: ours.incarnation, wal: theirs.incarnation });
        }

        // A bootstrap renames the store file to `db` only after it has synced the first records of
        // the WAL. `db` exists here, so an empty WAL means that data was lost.
        if logs.is_empty() {
            probe("startup/empty-wal-refused");
            return Err(BootError::LogMissing { path: wal_path });
        }

        let metas = store.group_metas();
        if !metas.contains_key(&GroupId::ROOT) {
            probe("startup/empty-store-refused");
            return Err(BootError::StoreEmpty { path });
        }

        let mut repair_records = Vec::new();
        let mut replicas = Vec::new();
        for (group, bytes) in metas {
            let meta = GroupMeta::decode(&bytes, &path)?;
            let mut log = match logs.remove(&group) {
                Some(log) => log,
                // The group is in the store but has no log in the WAL. The checkpoint was taken
                // just after the replica was created, or just after it installed a snapshot, and
                // none of its log had been synced yet. Starting a new log is safe, because a
                // replica that has synced nothing has neither voted nor acknowledged entries.
                None if meta.is_as_installed() => {
                    probe("recovery/log-created-for-stored-group");
                    let hard = HardState::default();
                    let (index, term) = meta.installed;
                    repair_records.push(Record::HardState { group, hard });
                    repair_records.push(Record::LogStart { group, index, term });
                    GroupLog { start: meta.installed, last: index, ..GroupLog::default() }
                }
                None => return Err(BootError::GroupMissing { group }),
            };

            reconcile(group, &meta, &mut log, &mut repair_records)?;
            debug_assert_eq!(
                term_at(&log, meta.applied),
                Some(meta.term),
                "group {group}: the log does not continue the store"
            );
            let boot = quorate_raft::Boot { conf: meta.conf, applied: meta.applied, ..logged(log) };
            replicas.push((group, boot));
        }

        // The remaining logs belong to groups that are not in the store's checkpoint. Usually such
        // a group is new, and then its log is untrimmed, because a log is trimmed only after a
        // checkpoint includes its group. A trimmed log is valid only if its group was destroyed or
        // has moved to other members. Any other trimmed log means that the store does not match the
        // WAL.
        let root = ClusterState::load(&store.tree(GroupId::ROOT, TreeKind(ROOT_TREE)))?;
        for (&group, log) in &logs {
            let has_moved = root.catalogue.placement(group).is_some_and(|placement| {
                // The group has moved away if this member is listed in `left` and the log is that
                // of the old replica. The old replica was removed at or before the log index in
                // `cleared`. So a log that starts after that index belongs to a new replica,
                // created when the group moved back to this member.
                placement.left.contains_key(&config.core.node) && log.start.0 <= placement.cleared.0
            });
            if has_moved {
                probe("recovery/log-of-moved-group-kept");
            }
            if log.start.0 > BOOT_INDEX && !root.catalogue.is_destroyed(group) && !has_moved {
                probe("recovery/log-of-unknown-group-refused");
                let applied = LogIndex::ZERO;
                return Err(BootError::Gap { group, applied, log_start: log.start.0 });
            }
        }

        Ok(Recovery { wal, replicas, orphans: logs, repair_records, root })
    }

    pub fn run<M: StateMachine>(
        self,
        disk: Arc<dyn Disk>,
        mut config: BootConfig<M>,
        lock: Box<dyn DiskLock>,
        has_peers: bool,
        left_out: &Causes,
    ) -> Result<Engine<M>, BootError> {
        let Recovery { mut wal, replicas, orphans, repair_records, .. } = self;
        let path = config.store_path();
        probe("recovery/begun");

        // Sync the store's directory. A bootstrap or restore ends by renaming the store file to
        // `db`, and may have been killed before that rename was durable. If a later power failure
        // undid the rename, this member's data would be mistaken for an unfinished bootstrap or
        // restore.
        disk.sync_dir(path.parent().expect("the store is in a directory"))?;
        if !wal.reserve_space()? || buggify::sometimes("release-space-at-start", 4) {
            probe("recovery/store-space-released");
            Store::release_unused_space(&*disk, &path)?;
        }

        let store = Store::open_or_older(disk.clone(), &path, config.store, OpenMode::ReadWrite)?;
        config.core.incarnation = store.identity().incarnation;
        if store.had_one_checkpoint() {
            probe("recovery/store-has-one-checkpoint");
            tracing::warn!(
                file = %path.display(),
                "the store file has only one valid checkpoint instead of two. This member recovers \
                 by replaying the WAL from that checkpoint. This is normal after a power failure; \
                 otherwise check the disk"
            );
        }
        let had_damage = store.keep_copies(GroupId::ROOT, TreeKind(ROOT_TREE))?;

        // Opening the applier reads store pages, and may fail if they are damaged. Do that before
        // modifying the WAL, so that such a failure leaves the WAL unchanged.
        let opener = M::Extension::opener(&config.extension, &disk, &config.data_dir)?;
        let mut applier = Applier::open_with(
            store.clone(),
            opener.clone(),
            config.core.origin,
            config.checkpoint,
            config.store.cache_bytes as u64,
            has_peers || opener.may_block(),
        )?;
        if is_of_new_cluster(&applier.root(), &replicas) {
            probe("upgrade/new-cluster-prepared");
            applier.prepare_version(config.core.upgrade.first_version());
        }

        let mut starts = Vec::new();
        for (group, mut boot) in replicas {
            applier.fail_if_ahead(group, boot.last)?;
            if let Some(cause) = left_out.get(&group) {
                applier.leave_out(group, cause)?;
            }
            let state = applier.boot_batch(group)?;
            // What an application's own store has applied is committed too. The group has no snapshot
            // before it has replayed that far, and its quorum may need one.
            boot.hard.commit = boot.hard.commit.max(applier.stored_index(group));
            starts.push(GroupStart { group, boot, state });
        }

        if let Some(tail) = wal.torn_tail() {
            probe("recovery/wal-tail-discarded");
            tracing::warn!(
                file = %tail.path.display(),
                offset = tail.offset,
                bytes = tail.bytes,
                "discarding an invalid tail of the WAL. After a power failure this is normal, and \
                 no acknowledged write is lost. If there was no power failure, check the disk: the \
                 discarded data may include acknowledged writes"
            );
        }

        let damaged = wal.damaged_entries();
        let retired = wal.segments_with_damaged_metadata().to_vec();
        let batches = wal.batches();
        let mut wal = wal.open()?;
        let log_starts_amended = repair_records
            .iter()
            .filter(|record| matches!(record, Record::LogStart { .. }))
            .count() as u64;
        if !repair_records.is_empty() {
            wal.write(&Batch { records: repair_records })
                .map_err(|error| lacks_segment(error, &config))?;
            wal.sync()?;
        }
        record_wal_dir(&*disk, &config)?;

        let orphans = orphans.into_iter().map(|(group, log)| (group, logged(log))).collect();
        let root = applier.root();
        let mut core = Core::new(config.core, config.extension, starts, root, orphans, damaged);
        core.recovered(applier.prepared_version(), log_starts_amended, batches);
        if !opener.has_own_stores() {
            core.allow_early_apply();
        }
        if had_damage {
            core.structure_rebuilt(ESSENTIAL_PAGE);
        }

        let snapshots = SnapshotServer::new(config.chunk_bytes);
        let installer = Installer::with_opener(store.clone(), opener);
        let mut state = ApplyWorker::new(applier);
        let mut effects = Vec::new();
        state.follow_quarantines(&mut effects);
        for effect in effects {
            let Effect::Core(action) = effect else {
                unreachable!("quarantines concern only the core")
            };
            core.handle(action);
        }
        retired.into_iter().for_each(|path| core.segment_retired(path));
        Ok(Engine {
            core,
            log: WalWorker::new(wal),
            state,
            store: StoreWorker::new(snapshots, installer),
            lock,
        })
    }
}

/// Returns whether this is an initial member of a new or restored cluster, and has no log entries
/// yet. Such a member has never run an earlier release, so it can switch to the store format of the
/// cluster's first version at once.
fn is_of_new_cluster(root: &ClusterState, replicas: &[(GroupId, quorate_raft::Boot)]) -> bool {
    !root.members.is_empty()
        // A member that was forced to stand alone may not have registered either.
        && root.removed.is_empty()
        && root.members.values().all(|member| member.incarnation.is_none())
        && replicas.iter().all(|(_, boot)| boot.last == boot.applied)
}

/// Records the WAL directory, so that a later start with a different `wal_dir` can report where the
/// WAL really is.
fn record_wal_dir<M: StateMachine>(
    disk: &dyn Disk,
    config: &BootConfig<M>,
) -> Result<(), StorageError> {
    let absolute = config.wal_dir.as_ref().and_then(|dir| std::path::absolute(dir).ok());
    let path = config.data_dir.join(WAL_DIR_FILE);
    match side_file::set(disk, &path, absolute.as_deref().and_then(Path::to_str)) {
        // Ignore a full disk. The member must still start, so that data can be deleted to free
        // space.
        Err(error) if error.is_no_space() => Ok(()),
        result => result,
    }
}

/// Converts a group's log, as read from the WAL, into a replica's boot state. The fields that come
/// from the store keep their defaults.
fn logged(log: GroupLog) -> quorate_raft::Boot {
    let GroupLog { hard, start, last, terms, tail } = log;
    quorate_raft::Boot { hard, start, last, terms, tail, ..quorate_raft::Boot::default() }
}

/// Checks a group's Raft log against its state in the store, following the table in the module
/// documentation. Repairs `log` where possible, and adds the corresponding WAL records to
/// `repair_records`.
fn reconcile(
    group: GroupId,
    meta: &GroupMeta,
    log: &mut GroupLog,
    repair_records: &mut Vec<Record>,
) -> Result<(), BootError> {
    let applied = meta.applied;
    if applied < log.start.0 {
        probe("recovery/gap-before-log-refused");
        return Err(BootError::Gap { group, applied, log_start: log.start.0 });
    }

    if term_at(log, applied) != Some(meta.term) {
        if meta.installed != (applied, meta.term) {
            probe("recovery/log-behind-store-refused");
            return Err(BootError::LogLost { group, applied, log_last: log.last });
        }
        probe("recovery/log-restarted-at-snapshot");
        // The store holds an installed Raft snapshot, but the log has no entry with that snapshot's
        // index and term. Discard the whole log. The snapshot replaces the entries up to its index.
        // Any later entries conflict with the snapshot, so they were never committed.
        let hard = log.hard;
        let start = (applied, meta.term);
        *log = GroupLog { hard, start, last: applied, ..GroupLog::default() };
        repair_records.push(Record::LogStart { group, index: applied, term: meta.term });
    }

    let mut hard = log.hard;
    if hard.term < meta.term {
        probe("recovery/term-raised-to-store");
        hard = HardState { term: meta.term, vote: NodeId::NONE, commit: hard.commit };
    }

    // Applied entries are committed, even if the commit index in the WAL lags behind.
    hard.commit = hard.commit.max(applied).min(log.last);
    if hard != log.hard {
        log.hard = hard;
        repair_records.push(Record::HardState { group, hard });
    }
    Ok(())
}

fn term_at(log: &GroupLog, index: LogIndex) -> Option<Term> {
    if index == log.start.0 {
        return Some(log.start.1);
    }
    if index < log.start.0 || index > log.last {
        return None;
    }
    let at = log.terms.partition_point(|&(first, _)| first <= index);
    log.terms[..at].last().map(|&(_, term)| term)
}

fn check_owner<M: StateMachine>(
    config: &BootConfig<M>,
    path: &Path,
    cluster: ClusterId,
    node: NodeId,
) -> Result<(), BootError> {
    let path = path.to_path_buf();
    let core = &config.core;
    if cluster != core.cluster {
        probe("startup/other-cluster-refused");
        return Err(BootError::OtherCluster { path, expected: core.cluster, found: cluster });
    }
    if node != core.node {
        probe("startup/other-member-refused");
        return Err(BootError::OtherMember { path, expected: core.node, found: node });
    }
    Ok(())
}

/// Adds the size of a new segment to a full disk's error. It can exceed that of the newest segment,
/// for which the start has found space, if the configured size has changed.
fn lacks_segment<M: StateMachine>(error: StorageError, config: &BootConfig<M>) -> StorageError {
    if !error.is_no_space() {
        return error;
    }
    let text = format!(
        "startup needs {} free bytes for a new WAL segment; free that much disk space and start \
         the member again",
        config.wal.segment_bytes
    );
    let source = std::io::Error::new(std::io::ErrorKind::StorageFull, text);
    StorageError::io("no space left for the WAL in", config.wal_path(), source)
}
