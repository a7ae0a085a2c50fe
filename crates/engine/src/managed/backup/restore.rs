//! Creates the data directory of an initial member from backups.

use super::BackupError;
use super::format::{Frame, Frames, Manifest, Position};
use crate::apply::installer::Loading;
use crate::apply::known_trees;
use crate::boot::restore::{Destination, Refusal};
use crate::boot::{BootConfig, Bootstrap, init_store, init_wal};
use crate::extension::CoreHooks;
use crate::extension::opener::{Opener, Replica, Source};
use crate::io::Disk;
use crate::managed::{Managed, RECOVERY_GAP, Services, snapshot_hash};
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, GroupInfo, LogIndex, StorageError, Term};
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{Store, StoreIdentity};
use quorate_storage::wal::{Wal, WalIdentity};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// Indexes and terms above this are refused, so that a restored cluster cannot overflow them.
const POSITION_MAX: u64 = 1 << 62;

/// One group's snapshot in a verified file.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub position: Position,
    /// The file, at the group's first items.
    pub frames: Frames,
    /// The checksum of the whole file.
    checksum: u32,
}

/// Verified backups, from which a cluster is restored.
#[derive(Debug)]
pub struct Backups {
    manifest: Manifest,
    parts: BTreeMap<GroupId, Part>,
    /// The names of the groups that are left out.
    missing: Vec<String>,
}

/// Verifies a whole backup of a cluster named `cluster_name`, and returns its manifest and its groups.
pub(super) fn read_file(
    disk: &dyn Disk,
    path: &Path,
    cluster_name: &str,
) -> Result<(Manifest, Vec<Part>), BackupError> {
    let mut frames = Frames::open(disk, path)?;
    let Frame::Manifest(manifest) = frames.read()? else {
        return Err(frames.invalid("it has no manifest"));
    };
    if manifest.cluster_name != cluster_name {
        let found = &manifest.cluster_name;
        let reason = format!("it is a backup of a cluster named {found:?}, not {cluster_name:?}");
        return Err(frames.invalid(reason));
    }

    let mut parts = Vec::new();
    loop {
        match frames.read()? {
            Frame::Group(position) if position.index.0.max(position.term.0) < POSITION_MAX => {
                parts.push(Part { position, frames: frames.clone(), checksum: 0 })
            }
            Frame::Items(_) if !parts.is_empty() => {}
            Frame::End if !parts.is_empty() => break,
            _ => return Err(frames.invalid("its content is malformed")),
        }
    }

    // A group that has changed while the backup was made is in it again.
    let mut seen = BTreeSet::new();
    parts.reverse();
    parts.retain(|part| seen.insert(part.position.group));
    parts.reverse();

    parts.iter_mut().for_each(|part| part.checksum = frames.checksum());
    Ok((manifest, parts))
}

impl Backups {
    /// Verifies the files, which must be backups of one cluster named `cluster_name`. Each group is
    /// taken from the file that has its newest state, and the list of groups with the default group.
    pub fn open(
        disk: &dyn Disk,
        paths: &[impl AsRef<Path>],
        cluster_name: &str,
    ) -> Result<Backups, BackupError> {
        let backups = Backups::open_partial(disk, paths, cluster_name, |_| true)?;
        if backups.missing.is_empty() {
            Ok(backups)
        } else {
            Err(BackupError::Incomplete { groups: backups.missing })
        }
    }

    /// Like `open`, but leaves out the named groups that no file has, or whose name is not `is_wanted`.
    pub fn open_partial(
        disk: &dyn Disk,
        paths: &[impl AsRef<Path>],
        cluster_name: &str,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Backups, BackupError> {
        let mut cluster = None;
        let mut newest: Option<Manifest> = None;
        let mut parts = BTreeMap::<GroupId, Part>::new();
        for path in paths.iter().map(AsRef::as_ref) {
            let (manifest, found) = read_file(disk, path, cluster_name)?;
            if *cluster.get_or_insert(manifest.cluster) != manifest.cluster {
                let reason = "it is a backup of another cluster than the other files".into();
                return Err(BackupError::Invalid { path: path.into(), reason });
            }

            for part in found {
                // The checksum breaks a tie, so that the order of the files does not matter.
                let rank = |part: &Part| (part.position.index, part.checksum);
                let group = part.position.group;
                if parts.get(&group).is_none_or(|other| rank(other) < rank(&part)) {
                    if group == GroupId::ROOT {
                        newest = Some(manifest.clone());
                    }
                    parts.insert(group, part);
                }
            }
        }

        let lack = match paths {
            [] => "no backup file is given",
            _ => "none of the files has the default group",
        };
        let mut manifest = newest.ok_or(BackupError::Config(lack.into()))?;

        let missing = manifest
            .groups
            .extract_if(.., |(group, name, _)| !parts.contains_key(group) || !is_wanted(name));
        let missing = missing.map(|(_, name, _)| name).collect();
        let listed = BTreeSet::from_iter(manifest.groups.iter().map(|(group, ..)| *group));
        parts.retain(|group, _| *group == GroupId::ROOT || listed.contains(group));
        Ok(Backups { manifest, parts, missing })
    }

    pub fn missing(&self) -> &[String] {
        &self.missing
    }

    /// Returns a text that differs between backups with different content. A restored cluster's IDs
    /// are derived from it, so members that were restored from different backups refuse each other.
    pub fn identity(&self) -> String {
        // Releases before 0.5.0 start the logs at another index, so their members must be refused too.
        let mut crc = crc32fast::Hasher::new();
        crc.update(&RECOVERY_GAP.to_le_bytes());
        self.parts.values().for_each(|part| crc.update(&part.checksum.to_le_bytes()));
        format!("{}/{:08x}", self.manifest.cluster, crc.finalize())
    }

    /// Returns the position at which every restored log starts. It is beyond those in the backups,
    /// so the indexes and terms that a state machine has stored stay in the past.
    fn start(&self) -> (LogIndex, Term) {
        let positions = || self.parts.values().map(|part| part.position);
        let index = positions().map(|position| position.index).max().unwrap_or_default();
        let term = positions().map(|position| position.term).max().unwrap_or_default();
        (LogIndex(index.0 + RECOVERY_GAP), term.next())
    }
}

/// Creates the member that `config` describes, with the state in `backups`. `prepare` runs before the
/// member appears. After an error or a crash the directory holds no member.
pub fn restore(
    disk: &Arc<dyn Disk>,
    config: &BootConfig<Managed>,
    backups: &Backups,
    prepare: impl FnOnce() -> Result<(), StorageError>,
) -> Result<(), BackupError> {
    let machine_type = config.extension.machine_type();
    for Part { position, .. } in backups.parts.values() {
        machine_type.check(position.group, position.version)?;
    }
    let destination = Destination::claim(disk.clone(), &config.data_dir, config.wal_path())
        .map_err(|refusal| match refusal {
            Refusal::Exists(path) => BackupError::Exists { path },
            Refusal::Storage(error) => error.into(),
        })?;
    let built = build(disk, config, backups, &destination.store_path);
    destination.finish(built.and_then(|()| Ok(prepare()?)))
}

fn build(
    disk: &Arc<dyn Disk>,
    config: &BootConfig<Managed>,
    backups: &Backups,
    path: &Path,
) -> Result<(), BackupError> {
    let Bootstrap::New { members, .. } = &config.bootstrap else {
        unreachable!("a restore creates an initial member")
    };

    let cluster = config.core.cluster;
    let node = config.core.node;
    let incarnation = config.core.incarnation;
    let identity = StoreIdentity { cluster, node, incarnation };
    let store = Store::create(disk.clone(), path, identity, config.store)?;

    // Every release that reads the files has this version, so a quorum need not wait for the others.
    let version =
        backups.parts.values().fold(ClusterVersion::V3, |all, part| all.max(part.frames.version));
    store.raise_format(version.store_format());
    while store.is_raising_format() {
        store.begin_empty_checkpoint().run()?;
    }

    let opener = Services::opener(&config.extension, disk, &config.data_dir)?;
    let mut listed = BTreeMap::new();
    let mut replicas = BTreeMap::new();
    for (group, name, count) in &backups.manifest.groups {
        listed.insert(*group, GroupInfo { name: name.clone(), ..GroupInfo::default() });
        replicas.extend((*count > 0).then_some((*group, *count)));
    }

    let start = backups.start();
    let applied = start.0;
    let installed = start.0;
    let mut machines = Vec::new();
    for (&group, part) in &backups.parts {
        let name = listed.get(&group).map_or(ROOT_GROUP_NAME, |group| &group.name);
        let replica =
            Replica { group, name, member: identity, applied, installed, source: Source::Snapshot };
        machines.push((group, load(&store, &*opener, replica, part.clone())?));
    }
    init_store(version, &store, &mut machines, start, members.clone(), &listed, &replicas)?;

    let identity = WalIdentity { cluster, node, incarnation };
    let mut wal = Wal::create(disk.clone(), &config.wal_path(), identity, config.wal)?;
    Ok(init_wal(&mut wal, backups.parts.keys().copied(), start)?)
}

/// Loads one group's items, and opens its state machine.
pub(super) fn load(
    store: &Store,
    opener: &dyn Opener<Managed>,
    replica: Replica<'_>,
    Part { position, mut frames, .. }: Part,
) -> Result<Managed, BackupError> {
    let group = replica.group;
    let index = replica.applied;
    let mut loading = Loading::new(opener, group, SnapshotMeta { index, ..Default::default() })?;
    while let Frame::Items(items) = frames.read()? {
        for item in items {
            loading.push(store, group, snapshot_hash::rebase(item, position.index, index))?;
        }
    }

    let mut trees = loading.finish(store, group, opener.trees().iter().copied())?.trees;
    let known = opener.trees().iter().filter_map(|kind| trees.remove(kind)).collect();
    if let Some(kind) = trees.keys().next() {
        let reason = format!("this state machine has no place for its data of kind {}", kind.0);
        return Err(frames.invalid(reason));
    }

    let mut machine = known_trees::open(opener, frames.file.path(), replica, known)?;
    machine.sync()?;
    Ok(machine)
}
