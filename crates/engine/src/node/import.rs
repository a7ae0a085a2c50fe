//! Creates or replaces one group in a running cluster, from a backup.
//!
//! The group starts with a single replica on this member, which installs the backup as a snapshot. The
//! other replicas then get theirs in the usual way. It serves no client before that, so an import that
//! is interrupted can simply be destroyed. A group that it replaces is untouched until the last step.

use super::{Node, unreserved};
use crate::effects::action::Action;
use crate::io::{TaskKind, biased_select};
use crate::managed::backup::{BackupError, SavedGroup};
use crate::managed::{MachineType, PeerProgress, RequestError};
use crate::repair::RepairAction;
use crate::types::callback::Callback;
use crate::types::group::LoadId;
use crate::types::placement::{Members, PlaceCommand, Placement};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterCommand, Phase};
use crate::{Error, Group, GroupId, StateMachine, StorageError};
use serde::{Serialize, de::DeserializeOwned};
use std::path::Path;
use tokio::sync::oneshot;

/// What an import does if its name is in use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfExists {
    Refuse,
    Replace,
}

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Creates the group `name` with the state that the backup `file` has for the group `saved_name`, and
    /// with that group's number of replicas. The other groups keep serving.
    ///
    /// Fails with [`Error::GroupExists`] if the name is in use; [`replace_group`](Self::replace_group) is
    /// for that. The call returns once the replicas have the state, or a majority if members are down. If
    /// it fails or is interrupted, repeat it.
    pub async fn import_group(
        &self,
        name: &str,
        file: impl AsRef<Path>,
        saved_name: &str,
    ) -> Result<(), BackupError> {
        self.import(name, file.as_ref(), saved_name, IfExists::Refuse).await
    }

    /// Like [`import_group`](Self::import_group), but the new group takes the place of any group `name`.
    ///
    /// The old group needs no quorum. It is deleted only once the new one has passed its checks and has
    /// its replicas, so it stays as it is if the import fails. Until then it serves, and the commands that
    /// it has applied since the file was saved are lost with it.
    pub async fn replace_group(
        &self,
        name: &str,
        file: impl AsRef<Path>,
        saved_name: &str,
    ) -> Result<(), BackupError> {
        self.import(name, file.as_ref(), saved_name, IfExists::Replace).await
    }

    async fn import(
        &self,
        name: &str,
        file: &Path,
        saved_name: &str,
        if_exists: IfExists,
    ) -> Result<(), BackupError> {
        let failed = |error| BackupError::Import { group: name.to_string(), error };
        unreserved(name).map_err(failed)?;
        let saved = self.open_saved(file, saved_name).await?;
        MachineType::of::<M>()
            .check(GroupId::ROOT, saved.version())
            .map_err(BackupError::Version)?;

        self.check_importable(&saved).await.map_err(failed)?;
        let old = self.group_to_replace(name, if_exists).map_err(failed)?;

        let group = self.create_loading(name, old).await.map_err(failed)?;
        let replicas = saved.replicas();
        let imported = async {
            self.install(&group, saved).await?;
            self.spread(&group, replicas).await.map_err(failed)?;

            let serve = match old {
                Some(old) => ClusterCommand::Place(PlaceCommand::Replace { old, new: group.id() }),
                None => ClusterCommand::GroupLoaded { group: group.id() },
            };
            self.propose_cluster(serve).await.map_err(failed)
        };

        let result = imported.await;
        if result.is_err() {
            // If this fails too, the next import does it.
            let _ = self.destroy_loading(group.id()).await;
        }
        result
    }

    /// Verifies the file on a thread of its own, because that waits for the disk.
    async fn open_saved(&self, file: &Path, name: &str) -> Result<SavedGroup, BackupError> {
        let io = &self.root.shared().io;
        let (disk, cluster_name) = (io.disk.clone(), self.root.member.cluster_name.clone());
        let (file, group) = (file.to_path_buf(), name.to_string());

        let (sender, receiver) = oneshot::channel();
        let task = async move {
            drop(sender.send(SavedGroup::open(&*disk, &file, &cluster_name, &group)))
        };
        io.tasks.spawn("import", TaskKind::Dedicated, Box::pin(task));

        let stopped = BackupError::Import { group: name.to_string(), error: Error::Stopped.into() };
        receiver.await.unwrap_or(Err(stopped))
    }

    async fn destroy_loading(&self, group: GroupId) -> Result<(), RequestError> {
        let only_in = Some(Phase::Loading);
        self.propose_cluster(ClusterCommand::DestroyGroup { group, only_in }).await
    }

    /// Destroys what an unfinished import of this name has left.
    pub(super) async fn cancel_import(&self, name: &str) -> Result<(), RequestError> {
        let unfinished = self.root.member.cluster_state().catalogue.find_loading(name);
        match unfinished {
            Some(group) => self.destroy_loading(group).await,
            None => Ok(()),
        }
    }

    async fn check_importable(&self, saved: &SavedGroup) -> Result<(), RequestError> {
        self.root.settle_new_cluster().await?;
        self.root.wait_for_cluster_version().await?;
        let active = self.root.read_indexed().await?.version();
        if saved.version() > active {
            return Err(RequestError::VersionNotActive { needed: saved.version(), active });
        }

        if self.root.member.cluster_state().version < ClusterVersion::V5 {
            return Err(RequestError::ImportRefused("the cluster's upgrade is not finalized"));
        }
        Ok(())
    }

    fn group_to_replace(
        &self,
        name: &str,
        if_exists: IfExists,
    ) -> Result<Option<GroupId>, RequestError> {
        let cluster = self.root.member.cluster_state();
        let is_loaded = |id: &GroupId| cluster.catalogue.phase(*id) != Phase::Loading;
        let Some(old) = cluster.catalogue.find(name).filter(is_loaded) else { return Ok(None) };

        if if_exists == IfExists::Refuse {
            return Err(Error::GroupExists.into());
        }
        if cluster.version < ClusterVersion::V6 {
            return Err(RequestError::ImportRefused(
                "the cluster's upgrade is not finalized. Call `Node::finalize_upgrade` first, or \
                 import the group under another name",
            ));
        }
        Ok(Some(old))
    }

    /// Creates the group with one replica, on this member.
    async fn create_loading(
        &self,
        name: &str,
        old: Option<GroupId>,
    ) -> Result<Group<M>, RequestError> {
        self.cancel_import(name).await?;

        let cluster = self.root.member.cluster_state();
        let away = cluster.members.keys().copied().filter(|id| *id != self.id()).collect();
        let load = Some(LoadId(self.root.shared().io.entropy.u64().max(1)));
        let create = match old {
            Some(old) => PlaceCommand::CreateReplacement { old, load, away },
            None => {
                PlaceCommand::Create { name: name.into(), quota_bytes: 0, load, copies: 1, away }
            }
        };
        self.propose_cluster(ClusterCommand::Place(create)).await?;

        let cluster = self.root.member.cluster_state();
        let is_own = |id: &GroupId| cluster.catalogue.groups[id].load == load;
        let id = cluster.catalogue.find_loading(name).filter(is_own).ok_or(Error::GroupExists)?;
        Ok(self.root.sibling(id, name))
    }

    fn placement(&self, group: &Group<M>) -> Result<Placement, RequestError> {
        let cluster = self.root.member.cluster_state();
        Ok(cluster.catalogue.placement(group.id()).ok_or(Error::GroupNotFound)?.clone())
    }

    async fn want(&self, group: &Group<M>, copies: u64, pins: Members) -> Result<(), RequestError> {
        let want = PlaceCommand::Want { group: group.id(), copies, pins };
        self.propose_cluster(ClusterCommand::Place(want)).await
    }

    async fn install(&self, group: &Group<M>, saved: SavedGroup) -> Result<(), BackupError> {
        let failed = |error| BackupError::Import { group: group.name().to_string(), error };
        let own = Members::from([self.id()]);
        self.want(group, 1, own.clone()).await.map_err(failed)?;

        let placement = self.placement(group).map_err(failed)?;
        if placement.holders != own || placement.moves > 0 {
            let reason = "the group was placed on another member. This one must be a voter with free \
                          disk space";
            return Err(failed(RequestError::ImportRefused(reason)));
        }
        group.barrier_while_loading().await.map_err(failed)?;

        let (sender, receiver) = oneshot::channel();
        let (start, items) = saved.into_snapshot(group.id());
        let outcome = Callback::new(|result| drop(sender.send(result)));
        let import =
            RepairAction::Import { group: group.id(), start, items: Box::new(items), outcome };
        self.root.shared().core.send(Action::Repair(import));

        let installed = biased_select! {
            installed = receiver => installed.ok(),
            () = self.root.shared().stopping() => None,
        };
        let installed = installed.ok_or_else(|| failed(Error::Stopped.into()))?;
        installed.map_err(|cause| StorageError::application(cause).into())
    }

    /// Gives the group `replicas` replicas, or one on every member if that is 0.
    async fn spread(&self, group: &Group<M>, replicas: u64) -> Result<(), RequestError> {
        let voters = self.root.member.cluster_state().voters().count() as u64;
        let copies = replicas.min(voters);
        self.want(group, copies, Members::new()).await?;

        while !self.is_spread(group, copies, voters).await? {
            self.root.member.sleep(self.root.member.heartbeat).await?;
        }
        if copies > 0 {
            self.await_last_replicas(group, copies).await?;
        }
        Ok(())
    }

    /// Two voters of three survive no failure. The wait is limited, because no member may be able to take
    /// the third.
    async fn await_last_replicas(&self, group: &Group<M>, copies: u64) -> Result<(), RequestError> {
        let mut backoff = self.root.backoff();
        loop {
            let placement = self.placement(group)?;
            if placement.is_moving() {
                self.root.member.sleep(self.root.member.heartbeat).await?;
            } else if placement.homes.len() as u64 >= copies || !backoff.wait().await? {
                return Ok(());
            }
        }
    }

    async fn is_spread(
        &self,
        group: &Group<M>,
        copies: u64,
        voters: u64,
    ) -> Result<bool, RequestError> {
        if copies > 0 {
            let placement = self.placement(group)?;
            return Ok(!placement.is_moving() && 2 * placement.homes.len() as u64 > copies);
        }

        let groups = self.status().await?.groups;
        let status = groups.iter().find(|it| it.id == group.id()).ok_or(Error::GroupNotFound)?;

        // A member that joins as a voter has acknowledged nothing before its snapshot. Another one can
        // lead only if it has the state, and a majority has voted for it.
        let is_filled = |peer: &&PeerProgress| status.voters.contains(&peer.id) && peer.lag == 0;
        let filled = 1 + status.peers.iter().filter(is_filled).count() as u64;
        Ok(2 * filled > voters || status.leader.is_some_and(|leader| leader != self.id()))
    }
}
