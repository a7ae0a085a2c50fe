//! Writes a backup, one pinned group at a time.

use super::BackupError;
use super::check::restore_on_trial;
use super::format::{Frame, Frames, Manifest, Position};
use crate::apply::Applier;
use crate::apply::PinnedState;
use crate::apply::known_trees::SERVICES_TREE;
use crate::apply::records::RecordStream;
use crate::apply::snapshots::{Pin, read_chunk};
use crate::cluster::catalogue::CatalogueEntry;
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::io::Disk;
use crate::managed::header::Header;
use crate::managed::{MachineType, Managed, Settings, engine_hash};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, GroupId, NodeId, Phase, StorageError, limits};
use bytes::Bytes;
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

    /// Prepares the state for the backup of a cluster at `version`.
    pub fn into_frames(
        self,
        machine_type: &'static MachineType,
        version: ClusterVersion,
    ) -> GroupFrames {
        let PinnedState { mut pin, mut records } = self.0;

        // The membership holds the secrets with which members authenticate each other.
        let group = pin.group;
        pin.trees.retain(|(kind, _)| (group, kind.0) != (GroupId::ROOT, ROOT_TREE));

        if let Ok(Some(records)) = &mut records {
            records.may_split = version >= ClusterVersion::V4;
        }
        GroupFrames { machine_type, has_begun: false, pin: Some(pin), cursor: None, records }
    }
}

/// The frames of one pinned group that are still to be read.
#[derive(Debug)]
pub struct GroupFrames {
    machine_type: &'static MachineType,
    has_begun: bool,
    /// `None` once the trees have been read.
    pin: Option<Pin>,
    cursor: Option<(u8, Bytes)>,
    records: Result<Option<RecordStream>, StorageError>,
}

impl GroupFrames {
    /// Returns the next frame, for `BackupWriter::add_frame`.
    #[expect(clippy::should_implement_trait, reason = "an error is not an item")]
    pub fn next(&mut self) -> Result<Option<Bytes>, StorageError> {
        let frame = match self.pin.take() {
            Some(pin) => self.next_of_trees(pin)?,
            None => {
                let records = std::mem::replace(&mut self.records, Ok(None))?;
                let Some(mut records) = records else { return Ok(None) };

                let mut items = Vec::new();
                let is_last = records.fill(&mut items, limits::SNAPSHOT_CHUNK_BYTES)?;
                self.records = Ok((!is_last).then_some(records));
                Frame::Items(items)
            }
        };
        frame.to_bytes().map(Some)
    }

    fn next_of_trees(&mut self, pin: Pin) -> Result<Frame, StorageError> {
        if !std::mem::replace(&mut self.has_begun, true) {
            let (group, index, term) = (pin.group, pin.meta.index, pin.meta.term);
            let version = state_version(&pin, self.machine_type)?;
            self.pin = Some(pin);
            return Ok(Frame::Group(Position { group, index, term, version }));
        }

        let (mut items, is_last) =
            read_chunk(&pin, self.cursor.as_ref(), limits::SNAPSHOT_CHUNK_BYTES)?;
        self.cursor = items.last().map(|item| (item.kind, item.key.clone()));
        self.pin = (!is_last).then_some(pin);

        // Earlier releases can restore the file, and would not keep the engine's hash up to date.
        let has_services = !self.machine_type.own_trees.contains(&SERVICES_TREE);
        items.retain(|item| !(has_services && engine_hash::is_row(item)));
        Ok(Frame::Items(items))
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
        writer
            .frames
            .write(&Frame::Manifest(Manifest { cluster, cluster_name, groups }).to_bytes()?)?;
        Ok(writer)
    }

    /// Adds the next frame of a `GroupFrames`. If a group is added twice, its later state counts.
    pub fn add_frame(&mut self, frame: &[u8]) -> Result<(), StorageError> {
        self.frames.write(frame)
    }

    /// Makes the backup durable, and checks that the member `node` can restore it. Only then does it replace
    /// any file of its name.
    pub fn finish(mut self, node: NodeId, settings: &Settings) -> Result<(), BackupError> {
        self.frames.write(&Frame::End.to_bytes()?)?;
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
