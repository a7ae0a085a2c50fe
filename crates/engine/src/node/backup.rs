//! Saving backups, and the two ways to recover a cluster that has lost its quorum.

use super::group::is_home;
use super::{Config, Group, Node, StartError, identity};
use crate::boot::force_new_cluster::{Tail, stand_alone_after};
use crate::boot::{BootError, Bootstrap};
use crate::cluster::membership::cluster_id;
use crate::core::config::CoreConfig;
use crate::effects::jobs::ApplyWorkerJob;
use crate::io::{Disk, Entropy, OsDisk, TaskKind, biased_select, tokio_backend::OsEntropy};
use crate::managed::backup::{BackupError, BackupWriter, Backups, PinJob, Pinned, restore};
use crate::managed::{MachineType, RequestError};
use crate::types::{ClusterId, Incarnation, NodeId};
use crate::{Error, StateMachine};
use serde::{Serialize, de::DeserializeOwned};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The log indexes that a forced new cluster skips. The lost members may have used some of them, and a
/// stream that is resumed from there must find its commands gone instead of others in their place.
const RECOVERY_GAP: u64 = 1 << 40;

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Saves every group to the file `path`, while the member keeps serving. The backup includes
    /// every command that was acknowledged before the call, so this needs a quorum.
    ///
    /// The file is replaced atomically. If this member lacks a replica of a group, the call fails
    /// with [`BackupError::Incomplete`].
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<(), BackupError> {
        self.save(path.as_ref().into(), true).await.map(drop)
    }

    /// Like [`backup`](Self::backup), but saves only the groups that this member has a replica of.
    /// Returns the names of the others, which a restore must find in other members' files.
    pub async fn backup_hosted(&self, path: impl AsRef<Path>) -> Result<Vec<String>, BackupError> {
        self.save(path.as_ref().into(), false).await
    }

    /// Runs the backup on a thread of its own, because it waits for the disk.
    async fn save(&self, path: PathBuf, needs_all: bool) -> Result<Vec<String>, BackupError> {
        let status = self.status().await.map_err(|error| self.root.failed(error))?;
        if let Some(group) = status.groups.into_iter().find(|group| group.diverged == [status.id]) {
            return Err(BackupError::Request { group: group.name, error: RequestError::Diverged });
        }

        let root = self.root.clone();
        let (mut sender, receiver) = oneshot::channel();
        let task = async move {
            let result = biased_select! {
                () = sender.closed() => return,
                result = root.save(&path, needs_all) => result,
            };
            drop(sender.send(result));
        };
        self.root.shared().io.tasks.spawn("backup", TaskKind::Dedicated, Box::pin(task));
        receiver.await.unwrap_or_else(|_| Err(self.root.failed(Error::Stopped.into())))
    }

    /// Creates the data directory of one initial member of a new cluster, from the `files` of
    /// [`backup`](Self::backup). Call it on every member in [`Config::peers`] with the same files,
    /// and then [`start`](Self::start) them. The URLs may differ from those of the old cluster, but
    /// the cluster's name must not.
    ///
    /// The call blocks, and verifies the files first. If it fails or is killed, the directory holds
    /// no member.
    pub fn restore(config: &Config, files: &[impl AsRef<Path>]) -> Result<(), BackupError> {
        let files: Vec<&Path> = files.iter().map(AsRef::as_ref).collect();
        restore_member(MachineType::of::<M>(), config, &files)
    }

    /// Makes a stopped member the only member of its cluster, after the others are lost for good.
    /// Then [`start`](Self::start) it, and add new members. The call blocks. If it is interrupted,
    /// repeat it.
    ///
    /// Commands that had not reached this member are lost, and so are the groups of which it has no
    /// replica. Returns the names of those groups. **Never start a former member again:** with a
    /// quorum, they would continue as a second cluster.
    pub fn force_new_cluster(config: &Config) -> Result<Vec<String>, StartError> {
        force_new_cluster(MachineType::of::<M>(), config)
    }
}

fn restore_member(
    machine_type: &'static MachineType,
    config: &Config,
    files: &[&Path],
) -> Result<(), BackupError> {
    let urls = config.check().map_err(BackupError::Config)?;
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let backups = Backups::open(&*disk, files, &config.cluster_name)?;
    let token = format!("{}/{}", identity::token(config), backups.identity());
    let members: Vec<_> = urls.peers.iter().map(|url| identity::member_at(url, &token)).collect();
    let Some(own) = urls.peers.iter().position(|url| *url == urls.own) else {
        return Err(BackupError::Config(format!("peers must list this member, {}", urls.own)));
    };
    let cluster = cluster_id(members.iter().map(|member| member.id));
    let core = offline_core(cluster, members[own].id);
    let boot =
        config.boot_config(machine_type, core, Bootstrap::New { members, groups: Vec::new() });
    restore(&disk, &boot, &backups, || identity::write_name(&*disk, config, cluster))
}

fn force_new_cluster(
    machine_type: &'static MachineType,
    config: &Config,
) -> Result<Vec<String>, StartError> {
    config.validate()?;
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let path = config.data_dir.join("member/snap/db");
    let stored = identity::stored(&disk, config)?.ok_or(BootError::NoData { path })?;
    let core = offline_core(stored.cluster, stored.node);
    let boot = config.boot_config(machine_type, core, Bootstrap::Never);
    let mut lost = Vec::new();
    let on_dropped = &mut |group: &str, _: &str| lost.push(group.to_string());
    stand_alone_after(RECOVERY_GAP, disk, boot, Tail::Kept, on_dropped)?;
    Ok(lost)
}

fn offline_core(cluster: ClusterId, node: NodeId) -> CoreConfig {
    let nonzero = || OsEntropy.u64().max(1);
    CoreConfig::new(cluster, node, Incarnation(nonzero()), nonzero())
}

impl<M: StateMachine> Group<M> {
    fn failed(&self, error: RequestError) -> BackupError {
        BackupError::Request { group: self.name().to_string(), error }
    }

    /// Saves a backup through the handle of the root group. Returns the groups that it lacks.
    async fn save(&self, path: &Path, needs_all: bool) -> Result<Vec<String>, BackupError> {
        self.barrier().await.map_err(|error| self.failed(error))?;
        let shared = self.shared();
        let root = self.member.cluster_state();

        let mut hosted = Vec::new();
        let mut missing = Vec::new();
        for (id, entry) in &root.catalogue.groups {
            if is_home(entry, shared.node) {
                hosted.push(self.sibling(*id, &entry.keyspace.name));
            } else {
                missing.push(entry.keyspace.name.clone());
            }
        }
        if needs_all && !missing.is_empty() {
            return Err(BackupError::Incomplete { groups: missing });
        }

        let disk = shared.io.disk.clone();
        let nonce = shared.io.entropy.u64();
        let cluster = (shared.cluster, self.member.cluster_name.as_str());
        let mut writer = BackupWriter::create(disk, path, nonce, cluster, &root)?;
        for group in hosted.iter().chain([self]) {
            let added = writer.add(group.pin().await.map_err(|error| group.failed(error))?);
            if added.as_ref().is_err_and(|error| error.is_damaged_page()) {
                shared.read_failed(added.expect_err("it was just checked"));
                return Err(group.failed(Error::Damaged.into()));
            }
            added?;
        }
        writer.finish()?;
        Ok(missing)
    }

    async fn pin(&self) -> Result<Pinned, RequestError> {
        self.barrier().await?;
        let (sender, receiver) = oneshot::channel();
        let job = PinJob(self.id(), Box::new(|pinned| drop(sender.send(pinned))));
        self.shared().state.send(ApplyWorkerJob::Extension(Box::new(job)));
        let pinned = biased_select! {
            pinned = receiver => pinned.ok().flatten(),
            () = self.shared().stopping() => None,
        };
        // The replica may have been replaced by an empty one since the barrier.
        self.check_hosted()?;
        Ok(pinned.ok_or(Error::Damaged)?)
    }
}
