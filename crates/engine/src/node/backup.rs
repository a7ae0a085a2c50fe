//! Saving backups, and the two ways to recover a cluster that has lost its quorum.

mod cut;

use super::group::is_home;
use super::{Config, Group, Node, StartError, identity};
use crate::boot::force_new_cluster::{Tail, stand_alone};
use crate::boot::force_record::{self, ForceRecord};
use crate::boot::{BootError, Bootstrap};
use crate::cluster::membership::cluster_id;
use crate::cluster::state::ClusterState;
use crate::core::config::CoreConfig;
use crate::io::{Disk, Entropy, OsDisk, TaskKind, biased_select, tokio_backend::OsEntropy};
use crate::managed::backup::{BackupError, BackupWriter, Backups, restore, saved_groups};
use crate::managed::{GroupStatus, MachineType, RECOVERY_GAP, RequestError, Settings};
use crate::types::{ClusterId, GroupId, Incarnation, NodeId};
use crate::{Error, StateMachine};
use cut::Cut;
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::oneshot;

/// How often a backup begins, if groups are created, deleted or moved meanwhile.
const ATTEMPTS: usize = 8;

/// The groups that a backup is to have.
enum Selection {
    All,
    /// Those that this member can serve.
    Hosted,
    Named(Vec<String>),
    /// Only this member's replica of one group, whether or not that has a quorum.
    Replica(GroupId),
}

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Saves every group to the file `path`, including those on other members. The backup has all groups as
    /// they were at one moment during the call, so each needs a quorum. To find such a moment, every member
    /// holds back new commands, usually for a few milliseconds.
    ///
    /// The call restores each group on trial, in a temporary directory beside the file, and compares its
    /// [`state_hash`](StateMachine::state_hash) with the original's. Only then does it replace the file,
    /// atomically.
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<(), BackupError> {
        self.root.save(path.as_ref().into(), Selection::All).await.map(drop)
    }

    /// Like [`backup`](Self::backup), but leaves out the named groups that this member cannot serve: those
    /// on other members or without a quorum, and those whose replica has failed or differs. Returns their
    /// names. A restore must find them in other files, which are of other moments.
    pub async fn backup_hosted(&self, path: impl AsRef<Path>) -> Result<Vec<String>, BackupError> {
        self.root.save(path.as_ref().into(), Selection::Hosted).await
    }

    /// Like [`backup`](Self::backup), but saves only the default group and the groups in `names`. Returns
    /// the names of the others.
    pub async fn backup_groups(
        &self,
        path: impl AsRef<Path>,
        names: &[&str],
    ) -> Result<Vec<String>, BackupError> {
        let names = names.iter().map(ToString::to_string).collect();
        self.root.save(path.as_ref().into(), Selection::Named(names)).await
    }

    /// Creates the data directory of one initial member of a new cluster, from the `files` of
    /// [`backup`](Self::backup). Call it on every member in [`Config::peers`] with the same files,
    /// and then [`start`](Self::start) them. The URLs may differ from those of the old cluster, but
    /// the cluster's name must not.
    ///
    /// The call blocks, and never overwrites a member. It verifies the files and opens every restored
    /// state. If it fails or is killed, the directory holds no member.
    pub fn restore(config: &Config, files: &[impl AsRef<Path>]) -> Result<(), BackupError> {
        let files: Vec<&Path> = files.iter().map(AsRef::as_ref).collect();
        let backups = Backups::open(&OsDisk, &files, &config.cluster_name)?;
        restore_member(MachineType::of::<M>(), config, &backups)
    }

    /// Like [`restore`](Self::restore), but of the named groups it restores only those that the files have and
    /// whose name `is_wanted`. Returns the names of the others.
    pub fn restore_partial(
        config: &Config,
        files: &[impl AsRef<Path>],
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, BackupError> {
        let files: Vec<&Path> = files.iter().map(AsRef::as_ref).collect();
        let backups = Backups::open_partial(&OsDisk, &files, &config.cluster_name, is_wanted)?;
        restore_member(MachineType::of::<M>(), config, &backups)?;
        Ok(backups.missing().to_vec())
    }

    /// Makes a stopped member the only member of its cluster, after the others are lost for good.
    /// Then [`start`](Self::start) it, and add new members. The call blocks. If it is interrupted,
    /// repeat it.
    ///
    /// Commands that had not reached this member are lost, and so are the groups of which it has no
    /// replica. A named group whose replica fails is left out, but keeps its files and its log: it
    /// stays failed, and each start tries it again. Returns the names of the groups of both kinds.
    ///
    /// **Never start a former member again:** with a quorum, they would continue as a second cluster.
    ///
    /// The call acts once, so a program that keeps making it cannot remove the new members. Further
    /// calls only log a warning, until the member has been started without a call before it.
    pub fn force_new_cluster(config: &Config) -> Result<Vec<String>, StartError> {
        force_new_cluster(MachineType::of::<M>(), config)
    }
}

fn restore_member(
    machine_type: &'static MachineType,
    config: &Config,
    backups: &Backups,
) -> Result<(), BackupError> {
    let urls = config.check().map_err(BackupError::Config)?;
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let token = format!("{}/{}", identity::token(config), backups.identity());
    let members: Vec<_> = urls.peers.iter().map(|url| identity::member_at(url, &token)).collect();
    let Some(own) = urls.peers.iter().position(|url| *url == urls.own) else {
        return Err(BackupError::Config(format!("peers must list this member, {}", urls.own)));
    };
    let cluster = cluster_id(members.iter().map(|member| member.id));
    let core = offline_core(cluster, members[own].id);
    let boot =
        config.boot_config(machine_type, core, Bootstrap::New { members, groups: Vec::new() });
    restore(&disk, &boot, backups, || identity::write_name(&*disk, config, cluster))
}

fn force_new_cluster(
    machine_type: &'static MachineType,
    config: &Config,
) -> Result<Vec<String>, StartError> {
    config.validate()?;
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let path = config.data_dir.join("member/snap/db");
    let stored = identity::stored(&disk, config)?.ok_or(BootError::NoData { path })?;

    let record = ForceRecord::new(&config.data_dir, stored.incarnation);
    if record.exists(&*disk)? {
        tracing::warn!(
            file = %config.data_dir.join(force_record::FILE).display(),
            "force_new_cluster is ignored: it acts only once. To force a new cluster again, start \
             the member once without that call, or delete this file"
        );
        record.write_before_start(&*disk)?;
        return Ok(Vec::new());
    }

    let core = offline_core(stored.cluster, stored.node);
    let boot = config.boot_config(machine_type, core, Bootstrap::Never);
    let mut lost = Vec::new();
    let on_dropped = &mut |group: &str, _: &str| lost.push(group.to_string());
    let left_out = stand_alone(disk.clone(), boot, Tail::Kept, RECOVERY_GAP, on_dropped)?;
    record.write_before_start(&*disk)?;
    Ok([lost, left_out].concat())
}

/// Returns whether both states list the same groups, and if `compares_homes`, on the same members.
fn has_same_groups(before: &ClusterState, after: &ClusterState, compares_homes: bool) -> bool {
    let listed = |state: &ClusterState| {
        let homes = |id| state.catalogue.placement(id).map(|placement| placement.homes.clone());
        let group = |(id, _): (&GroupId, _)| (*id, homes(*id).filter(|_| compares_homes));
        Vec::from_iter(saved_groups(state).map(group))
    };
    listed(before) == listed(after)
}

fn offline_core(cluster: ClusterId, node: NodeId) -> CoreConfig {
    let nonzero = || OsEntropy.u64().max(1);
    CoreConfig::new(cluster, node, Incarnation(nonzero()), nonzero())
}

impl<M: StateMachine> Group<M> {
    /// Saves this member's replica to the file `path`, for [`Node::import_group`] or
    /// [`Node::replace_group`]. The file is checked like that of [`Node::backup`]. The group needs no
    /// quorum, so the file lacks the commands that this replica has not applied.
    pub async fn export(&self, path: impl AsRef<Path>) -> Result<(), BackupError> {
        self.root().save(path.as_ref().into(), Selection::Replica(self.id())).await.map(drop)
    }

    pub(super) fn failed(&self, error: RequestError) -> BackupError {
        BackupError::Request { group: self.name().to_string(), error }
    }

    /// Saves a backup through the handle of the root group, and returns the groups that it lacks. That runs
    /// on a thread of its own, because it waits for the disk.
    async fn save(&self, path: PathBuf, selection: Selection) -> Result<Vec<String>, BackupError> {
        let root = self.clone();
        let (mut sender, receiver) = oneshot::channel();
        let task = async move {
            let result = biased_select! {
                () = sender.closed() => return,
                result = root.write_backup(&path, &selection) => result,
            };
            drop(sender.send(result));
        };
        self.shared().io.tasks.spawn("backup", TaskKind::Dedicated, Box::pin(task));
        receiver.await.unwrap_or_else(|_| Err(self.failed(Error::Stopped.into())))
    }

    async fn write_backup(
        &self,
        path: &Path,
        selection: &Selection,
    ) -> Result<Vec<String>, BackupError> {
        for _ in 1..ATTEMPTS {
            if let Some(missing) = self.try_backup(path, selection).await? {
                return Ok(missing);
            }
        }
        let missing = self.try_backup(path, selection).await?;
        missing.ok_or_else(|| self.failed(RequestError::Unanswered(Error::Timeout)))
    }

    /// Returns `None` if the backup must begin again, because its groups are no longer those of the cluster.
    async fn try_backup(
        &self,
        path: &Path,
        selection: &Selection,
    ) -> Result<Option<Vec<String>>, BackupError> {
        let needs_quorum = !matches!(selection, Selection::Replica(_));
        if needs_quorum {
            self.barrier().await.map_err(|error| self.failed(error))?;
        }
        let diverged = self.diverged_groups().await.map_err(|error| self.failed(error))?;
        let root = self.member.cluster_state();
        let (groups, mut missing) = self.select(&root, selection)?;

        let shared = self.shared();
        let disk = shared.io.disk.clone();
        let nonce = shared.io.entropy.u64();
        let cluster = (shared.cluster, self.member.cluster_name.as_str());
        let mut writer = BackupWriter::create(disk, path, nonce, cluster, &root)?;

        let (wrong, mut groups): (Vec<_>, Vec<_>) =
            groups.into_iter().partition(|group| diverged.contains(&group.id()));
        let mut unread = Vec::from_iter(wrong.into_iter().map(|it| (it, RequestError::Diverged)));
        let has_too_many_stores =
            self.machine_type.restore.is_some() && groups.len() > self.member.open_stores_max;

        let mut cut = Cut::new(self);
        if needs_quorum {
            unread.extend(cut.add(groups).await);
        } else if let Some(group) = groups.pop() {
            cut.add_replica(group).await?;
        }

        let saved = async {
            for (group, error) in unread {
                let may_skip =
                    matches!(selection, Selection::Hosted) && group.id() != GroupId::ROOT;
                if !may_skip || shared.is_stopping() {
                    return Err(group.failed(error));
                }
                tracing::warn!(group = group.name(), %error, "leaving a group out of a backup");
                missing.push(group.name().to_string());
            }

            if has_too_many_stores {
                cut.write_ahead(&mut writer).await?;
            }
            if needs_quorum { cut.make().await } else { Ok(()) }
        };
        let saved = saved.await;

        let now = self.member.cluster_state();
        if needs_quorum && !has_same_groups(&root, &now, saved.is_err()) {
            return Ok(None);
        }
        saved?;
        cut.write(&mut writer).await?;
        drop(cut);

        let settings = Settings::new(self.machine_type, self.member.context.clone());
        writer.finish(shared.node, &settings)?;
        Ok(Some(missing))
    }

    /// Asks the core, which learns a tick before `check_usable` that a replica differs.
    async fn diverged_groups(&self) -> Result<BTreeSet<GroupId>, RequestError> {
        let (groups, _) = self.group_statuses().await?;
        let differs = |group: &&GroupStatus| group.diverged == [self.shared().node];
        Ok(groups.iter().filter(differs).map(|group| group.id).collect())
    }

    /// Returns the groups to save, with the root group last, and the names of the others.
    fn select(
        &self,
        root: &ClusterState,
        selection: &Selection,
    ) -> Result<(Vec<Group<M>>, Vec<String>), BackupError> {
        let check_served = |id: Option<GroupId>, name: &str| {
            let served = match id {
                Some(id) => root.catalogue.phase(id).check_served(),
                None => Err(Error::GroupNotFound.into()),
            };
            served.map_err(|error| BackupError::Request { group: name.to_string(), error })
        };

        if let Selection::Replica(id) = selection {
            let name = root.catalogue.name_of(*id);
            check_served(Some(*id), &name)?;
            return Ok((vec![self.sibling(*id, &name)], Vec::new()));
        }
        if let Selection::Named(names) = selection {
            names.iter().try_for_each(|name| check_served(root.catalogue.find(name), name))?;
        }

        let mut selected = Vec::new();
        let mut missing = Vec::new();
        for (id, entry) in saved_groups(root) {
            let name = &entry.keyspace.name;
            let is_selected = match selection {
                Selection::Named(names) => names.contains(name),
                Selection::All if self.shared().may_forward() => true,
                _ => is_home(entry, self.shared().node),
            };
            if is_selected {
                selected.push(self.sibling(*id, name));
            } else {
                missing.push(name.clone());
            }
        }
        if matches!(selection, Selection::All) && !missing.is_empty() {
            return Err(BackupError::Incomplete { groups: missing });
        }

        selected.push(self.clone());
        Ok((selected, missing))
    }
}
