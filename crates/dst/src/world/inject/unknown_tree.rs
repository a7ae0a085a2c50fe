//! Rolls a member back from a release with one more tree. The tree reaches the member in its store
//! or in a Raft snapshot. The member must keep the tree through a checkpoint, or refuse it.
//!
//! This uses copies of the disk, so the main run is not disturbed.

use crate::checkers::invariants::is_corrupted;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::world::live_member::STORE;
use crate::world::{Application, World};
use quorate_engine::StateMachine;
use quorate_engine::apply::Applier;
use quorate_engine::apply::snapshots::InstallReady;
use quorate_engine::boot::BootError;
use quorate_engine::extension::ApplyHooks as _;
use quorate_engine::io::MemDisk;
use quorate_engine::types::{GroupId, StorageError};
use quorate_storage::btree::{Store, StoreOptions, Tree, TreeKind};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const UNKNOWN: TreeKind = TreeKind(77);

fn unknown_tree(store: &Store, group: GroupId) -> Result<Tree, StorageError> {
    let mut tree = store.empty_tree(group, UNKNOWN);
    tree.put(b"key", "value".into(), true)?;
    Ok(tree)
}

fn add_to_store(store: &Store, group: GroupId) -> Result<(), StorageError> {
    let trees = store.trees().into_iter().map(|(group, kind)| store.tree(group, kind));
    let trees: Vec<Tree> = trees.chain([unknown_tree(store, group)?]).collect();
    let views = trees.iter().map(|tree| (tree.group(), tree.kind(), tree.view())).collect();
    store.begin_checkpoint(views, store.group_metas()).run().map(drop)
}

/// Installs a snapshot of the group's own state and the unknown tree.
fn add_by_snapshot<M: StateMachine>(
    applier: &mut Applier<M>,
    group: GroupId,
) -> Result<(), StorageError> {
    let (store, pin) = (applier.store().clone(), applier.pin(group)?.expect("an intact group"));
    let mut trees = BTreeMap::from([(UNKNOWN, unknown_tree(&store, group)?)]);
    for kind in pin.trees.iter().map(|it| it.0).chain(M::Extension::LOCAL_TREES.iter().copied()) {
        trees.insert(kind, store.copy(&store.tree(group, kind))?);
    }
    applier.install(InstallReady { group, meta: pin.meta, trees }).map(drop)
}

impl<A: Application> World<A> {
    pub fn roll_back_with_unknown_tree(&mut self) -> Checked {
        let mut rng = self.plan.stream("unknown-tree-place");
        let m = rng.below(self.slots.len() as u64) as usize;
        let is_intact = self.slots[m].live.is_some() && self.slots[m].damaged.is_none();
        if !self.plan.on(Fault::UnknownTree)
            || !is_intact
            || self.live(m).applier().trees().contains(&UNKNOWN)
        {
            return Ok(());
        }
        // Right after a start, a store of the application's own may be too new for a snapshot.
        let has_own_store = self.slots[m].has_own_store();
        self.check_unknown_tree(m, rng.next_u64(), rng.chance(1, 2) || has_own_store)
    }

    /// `draw` selects the group that gets the tree.
    pub fn check_unknown_tree(&mut self, m: usize, draw: u64, is_stored: bool) -> Checked {
        self.report.faults.fired(Fault::UnknownTree);
        let outcome = self.keeps_unknown_tree(m, &self.slots[m].disk.fork(), draw, is_stored);
        let is_safe = match &outcome {
            Ok(is_kept) => *is_kept,
            // The disk was too full to add the tree.
            Err(BootError::Storage(error)) if error.is_no_space() => return Ok(()),
            Err(error) => error.to_string().contains(&format!("tree {}", UNKNOWN.0)),
        };
        self.report.faults.mattered(Fault::UnknownTree);
        ensure!(
            is_safe && !is_corrupted("state-dropped"),
            "state-dropped",
            "member {m} neither kept nor refused an unknown tree in {}: {outcome:?}",
            if is_stored { "its store" } else { "a snapshot" }
        );
        Ok(())
    }

    fn keeps_unknown_tree(
        &self,
        m: usize,
        disk: &MemDisk,
        draw: u64,
        is_stored: bool,
    ) -> Result<bool, BootError> {
        let store = Store::open(Arc::new(disk.clone()), Path::new(STORE), StoreOptions::default())?;
        let groups: Vec<GroupId> = store.group_metas().into_keys().collect();
        let group = groups[draw as usize % groups.len()];
        if is_stored {
            add_to_store(&store, group)?;
        }
        drop(store);
        let (slot, process) = (&self.slots[m], self.processes + 1);
        let (mut live, _) = self.boot_apart(&slot.setup, slot.incarnation, disk, process)?;
        let applier = &mut live.member.state.applier;
        if !is_stored {
            add_by_snapshot(applier, group)?;
        }
        applier.begin_checkpoint()?.run()?;
        Ok(applier.store().trees().contains(&(group, UNKNOWN)))
    }
}
