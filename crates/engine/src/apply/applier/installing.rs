//! Replaces a group's state with a fetched Raft snapshot. `snapshots` describes the procedure.

use super::Applier;
use crate::StateMachine;
use crate::apply::group::GroupState;
use crate::apply::loan::Load;
use crate::apply::meta::GroupMeta;
use crate::apply::snapshot_steps::InstallReady;
use crate::apply::{AppliedBatch, known_trees};
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::extension::ApplyHooks;
use crate::extension::opener::{Source, TransferError};
use crate::types::{GroupId, StorageError};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{Tree, TreeKind};
use std::collections::BTreeMap;
use std::sync::Arc;

fn meta_after(SnapshotMeta { index, term, conf }: &SnapshotMeta) -> GroupMeta {
    GroupMeta { applied: *index, term: *term, conf: conf.clone(), installed: (*index, *term) }
}

impl<M: StateMachine> Applier<M> {
    /// Returns the job that opens the snapshot's machine ahead of `install`, if that may take long. A
    /// snapshot at the applied index is left to `install`, because it may reuse the open store's directory.
    pub(crate) fn begin_open(
        &mut self,
        ready: &mut InstallReady,
    ) -> Result<Option<Load<M>>, StorageError> {
        let is_newer = self.groups.published(ready.group).is_some_and(|at| {
            at < ready.meta.index || at == ready.meta.index && self.is_quarantined(ready.group)
        });
        if !is_newer || !self.opener.may_block() || self.opened_snapshots.contains_key(&ready.group)
        {
            return Ok(None);
        }
        let trees = self.take_machine_trees(&mut ready.trees)?;
        Ok(Some(self.new_load(ready.group, meta_after(&ready.meta), Source::Snapshot, trees)))
    }

    fn take_machine_trees(
        &self,
        trees: &mut BTreeMap<TreeKind, Tree>,
    ) -> Result<Vec<Tree>, StorageError> {
        let take = |kind: &TreeKind| {
            trees.remove(kind).ok_or_else(|| {
                StorageError::corrupt(
                    self.store.path(),
                    0,
                    format!("tree {}", kind.0),
                    "no such tree",
                )
            })
        };
        self.trees().iter().map(take).collect()
    }

    /// Replaces the cluster's membership and catalogue with those in a Raft snapshot of the root
    /// group.
    fn replace_root(&mut self, trees: &mut BTreeMap<TreeKind, Tree>) -> Result<(), StorageError> {
        let tree = trees.remove(&TreeKind(ROOT_TREE)).ok_or_else(|| {
            StorageError::corrupt(self.store.path(), 0, "the membership tree", "no such tree")
        })?;
        self.root = Arc::new(ClusterState::load(&tree)?);
        self.root_tree = tree;
        self.follow_catalogue(BTreeMap::new())
    }

    /// Installs a fetched Raft snapshot, unless the group's current state is newer than the
    /// snapshot. Also requests a checkpoint. Only once that checkpoint is durable may the Raft log
    /// discard its entries and restart at the snapshot's index.
    ///
    /// If the application cannot open the snapshot, the error ends only the transfer, and nothing changes.
    pub fn install(
        &mut self,
        ready: InstallReady,
    ) -> Result<Option<AppliedBatch<M>>, StorageError> {
        let InstallReady { group, meta, mut trees } = ready;
        self.load(group)?;
        let opened = self.opened_snapshots.remove(&group).map(|(index, machine)| {
            assert_eq!(index, meta.index, "a group's snapshots are installed in order");
            machine
        });

        // Skip the snapshot if the group was destroyed during the fetch, or has applied entries
        // beyond the snapshot's index. A snapshot at exactly the applied index is installed,
        // because that is how a group's damaged trees are replaced.
        let published = self.groups.published(group);
        if published.is_none_or(|published| meta.index < published) {
            probe("raft/snapshot-refused-by-applier");
            match opened {
                Some(Ok(machine)) => self.opener.retire(group, machine),
                Some(Err(error)) => _ = TransferError::cause(error)?,
                None => self.opener.discard(group, meta.index)?,
            }
            return Ok(None);
        }

        probe("raft/snapshot-installation-begun");
        for kind in trees.keys() {
            known_trees::check_tree(
                self.trees(),
                self.store.path(),
                group,
                *kind,
                "a peer's snapshot",
            )?;
        }
        self.sync_if_awaited(group)?;

        let known = meta_after(&meta);
        let machine = opened.unwrap_or_else(|| {
            self.open_from(group, &known, Source::Snapshot, self.take_machine_trees(&mut trees)?)
        })?;

        if self.is_quarantined(group) {
            probe("repair/snapshot-ends-quarantine");
        }
        if group == GroupId::ROOT {
            let version = self.root.version;
            self.replace_root(&mut trees)?;
            self.follow_version(version);
        }

        // The snapshot's data may be in the format of a cluster version that this member has not
        // applied yet. Raise the store's format to cover that data.
        self.prepare_version(M::Extension::data_version(&machine));

        // A snapshot at the applied index may have reused the old machine's files.
        let old = self.replace_state(GroupState::new(group, machine, known));
        if let Some(old) = old
            && published < Some(meta.index)
        {
            self.opener.retire(group, old);
        }
        self.checkpoints.add_snapshot(group, meta.clone());

        let mut batch = self.describe(group, true)?;
        batch.replaced = Some(meta);
        Ok(Some(batch))
    }
}
