//! Refuses state that the state machine does not know, such as a tree that a newer release of the
//! application has added.
//!
//! Checkpoints, Raft snapshots, eviction and defragmentation all work on the trees that
//! `StateMachine::trees` returns, so any other tree would be dropped. Carrying such a tree along
//! would not be safe either: this release would apply commands without updating it, and the replica
//! would then differ from the others. State enters a member only from its store at a start and from
//! a Raft snapshot, and both are checked before anything changes.

use crate::StateMachine;
use crate::cluster::state::ROOT_TREE;
use crate::extension::opener::{Opener, Replica};
use crate::types::{GroupId, StorageError};
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, Tree, TreeKind};
use std::path::Path;

/// The tree in which a `Node` keeps a group's application version, time and sessions.
pub(crate) const SERVICES_TREE: TreeKind = TreeKind(254);

/// Fails if the store has a tree that is not `known`. Empty trees are not stored.
pub fn check_stored_trees(known: &[TreeKind], store: &Store) -> Result<(), StorageError> {
    let check = |(group, kind)| check_tree(known, store.path(), group, kind, "the stored state");
    store.trees().into_iter().try_for_each(check)
}

/// Fails if the tree `kind` is not `known`. `place` says where the tree was found.
pub(super) fn check_tree(
    known: &[TreeKind],
    path: &Path,
    group: GroupId,
    kind: TreeKind,
    place: &str,
) -> Result<(), StorageError> {
    if known.contains(&kind) || (group, kind.0) == (GroupId::ROOT, ROOT_TREE) {
        return Ok(());
    }
    probe("startup/unknown-tree-refused");
    let found = format!(
        "tree {} in {place} of Raft group {group}. This release would lose that tree's data. Start \
         the member with a release that knows the tree",
        kind.0
    );
    Err(mismatch(known, path, found))
}

/// Opens a state machine, and fails if it would keep one of its trees out of checkpoints.
pub(crate) fn open<M: StateMachine>(
    opener: &dyn Opener<M>,
    path: &Path,
    replica: Replica<'_>,
    trees: Vec<Tree>,
) -> Result<M, StorageError> {
    let known = opener.trees();
    assert!(!known.contains(&TreeKind(ROOT_TREE)), "tree {ROOT_TREE} is reserved for the engine");
    let mut machine = opener.open(replica, trees)?;
    let returned: Vec<TreeKind> = machine.trees().iter().map(|tree| tree.kind()).collect();
    match known.iter().find(|kind| !returned.contains(kind)) {
        Some(TreeKind(kind)) => Err(mismatch(
            known,
            path,
            format!("that `StateMachine::trees` omits tree {kind}, whose data would be lost"),
        )),
        None => Ok(machine),
    }
}

fn mismatch(known: &[TreeKind], path: &Path, found: String) -> StorageError {
    let known = known.iter().map(|kind| kind.0);
    let known: Vec<u8> = known.filter(|kind| *kind != SERVICES_TREE.0).collect();
    let expected = format!("the trees {known:?} (`StateMachine::TREES`)");
    StorageError::Mismatch { path: path.into(), what: "set of trees", expected, found }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ApplyContext;
    use crate::apply::open_machine;

    /// A state machine that lists two trees, and keeps only the second.
    #[derive(Debug)]
    struct Forgetful(Tree);

    impl StateMachine for Forgetful {
        type Command = ();
        type Reply = ();
        type View = ();
        type Extension = ();
        const TREES: &'static [TreeKind] = &[TreeKind(1), TreeKind(2)];

        fn open(_: GroupId, mut trees: Vec<Tree>) -> Result<Forgetful, StorageError> {
            Ok(Forgetful(trees.remove(1)))
        }
        fn apply(&mut self, (): (), _: ApplyContext) -> Result<(), StorageError> {
            Ok(())
        }
        fn view(&self) {}
        fn trees(&mut self) -> Vec<&mut Tree> {
            vec![&mut self.0]
        }
    }

    #[test]
    fn a_machine_that_omits_one_of_its_trees_is_refused() {
        let error = open_machine::<Forgetful>(GroupId::ROOT, &Store::in_memory()).unwrap_err();
        assert!(error.to_string().contains("omits tree 1"), "{error}");
    }
}
