//! Writes a backup, one pinned group at a time.

use super::BackupError;
use super::check::restore_on_trial;
use super::format::{Frame, Frames, Manifest, Position};
use crate::apply::Applier;
use crate::apply::PinnedState;
use crate::apply::known_trees::SERVICES_TREE;
use crate::apply::snapshots::{Pin, read_chunk};
use crate::cluster::catalogue::CatalogueEntry;
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::io::Disk;
use crate::managed::header::Header;
use crate::managed::{MachineType, Managed, Settings, engine_hash};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, GroupId, NodeId, Phase, StorageError, limits};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// One group's state at one log index.
#[derive(Debug)]
pub struct Pinned(pub(crate) PinnedState);

impl Pinned {
    /// Pins the group's current state. Returns `None` if the replica is missing, damaged or still
    /// replaying its log.
    pub fn of(
        applier: &mut Applier<Managed>,
        group: GroupId,
    ) -> Result<Option<Pinned>, StorageError> {
        Ok(applier.pin_state(group)?.map(Pinned))
    }
}

/// Returns the application version of a pinned state.
fn state_version(pin: &Pin, machine_type: &MachineType) -> Result<u32, StorageError> {
    let is_services = |kind| kind == SERVICES_TREE && !machine_type.own_trees.contains(&kind);
    let services = pin.trees.iter().find(|(kind, _)| is_services(*kind));
    let header = services.map(|(_, view)| Header::of_view(view)).transpose()?.flatten();
    Ok(header.unwrap_or_default().state_version())
}

/// Returns the named groups that a whole backup has. A group does not count until its import has ended.
pub(crate) fn saved_groups(
    root: &ClusterState,
) -> impl Iterator<Item = (&GroupId, &Arc<CatalogueEntry>)> {
    root.catalogue.groups.iter().filter(|(id, _)| root.catalogue.phase(**id) != Phase::Loading)
}

/// A backup that is being written. It appears under its name only when it is complete and proved.
#[derive(Debug)]
pub struct BackupWriter {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The file's name until it is complete.
    temporary: Option<PathBuf>,
    frames: Frames,
    cluster_name: String,
}

impl BackupWriter {
    /// Begins a backup of the cluster whose state is `root`. `nonce` keeps concurrent backups to the
    /// same path apart.
    pub fn create(
        disk: Arc<dyn Disk>,
        path: &Path,
        nonce: u64,
        (cluster, cluster_name): (ClusterId, &str),
        root: &ClusterState,
    ) -> Result<BackupWriter, StorageError> {
        // Name the missing directory, not a temporary file in it.
        path.parent()
            .filter(|path| !path.as_os_str().is_empty())
            .map_or(Ok(()), |path| disk.sync_dir(path))?;

        let temporary = path.with_added_extension(format!("{nonce:016x}.partial"));
        let frames = Frames::create(&*disk, &temporary, root.version)?;
        let (path, temporary) = (path.into(), Some(temporary));
        let mut writer =
            BackupWriter { disk, path, temporary, frames, cluster_name: cluster_name.into() };

        let groups = saved_groups(root).map(|(group, listed)| {
            let replicas = listed.placement.as_ref().map_or(0, |placement| placement.copies);
            (*group, listed.keyspace.name.clone(), replicas)
        });
        let cluster_name = cluster_name.to_string();
        let groups = groups.collect();
        writer.frames.write(&Frame::Manifest(Manifest { cluster, cluster_name, groups }))?;
        Ok(writer)
    }

    /// Adds a group. Add the root group last, so that its version covers those of the others.
    pub fn add(&mut self, pinned: Pinned, machine_type: &MachineType) -> Result<(), StorageError> {
        let PinnedState { mut pin, records } = pinned.0;
        let group = pin.group;

        // The membership holds the secrets with which members authenticate each other.
        pin.trees.retain(|(kind, _)| (group, kind.0) != (GroupId::ROOT, ROOT_TREE));

        let version = state_version(&pin, machine_type)?;
        let index = pin.meta.index;
        let term = pin.meta.term;
        self.frames.write(&Frame::Group(Position { group, index, term, version }))?;

        let mut cursor = None;
        let mut is_last = false;
        while !is_last {
            let mut items;
            (items, is_last) = read_chunk(&pin, cursor.as_ref(), limits::SNAPSHOT_CHUNK_BYTES)?;
            cursor = items.last().map(|item| (item.kind, item.key.clone()));

            // Earlier releases can restore the file, and would not keep the engine's hash up to date.
            let has_services = !machine_type.own_trees.contains(&SERVICES_TREE);
            items.retain(|item| !(has_services && engine_hash::is_row(item)));
            self.frames.write(&Frame::Items(items))?;
        }
        drop(pin);

        let Some(mut records) = records? else { return Ok(()) };
        records.may_split = self.frames.version >= ClusterVersion::V4;
        loop {
            let mut items = Vec::new();
            let is_last = records.fill(&mut items, limits::SNAPSHOT_CHUNK_BYTES)?;
            self.frames.write(&Frame::Items(items))?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Makes the backup durable, and checks that the member `node` can restore it. Only then does it replace
    /// any file of its name.
    pub fn finish(mut self, node: NodeId, settings: &Settings) -> Result<(), BackupError> {
        self.frames.write(&Frame::End)?;
        self.frames.file.sync_data()?;
        restore_on_trial(
            &self.disk,
            self.frames.file.path(),
            &self.cluster_name,
            (node, settings),
        )?;

        self.disk.rename(self.frames.file.path(), &self.path)?;
        self.temporary = None;
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        Ok(self.disk.sync_dir(dir.unwrap_or(Path::new(".")))?)
    }
}

impl Drop for BackupWriter {
    fn drop(&mut self) {
        // The caller already has the error that ended the backup.
        let _ = self.temporary.as_ref().map(|path| self.disk.unlink(path));
    }
}
