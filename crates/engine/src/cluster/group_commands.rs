//! Applies the cluster commands that create, change and destroy groups in the catalogue.

use super::catalogue::{CatalogueEntry, Verdict};
use super::state::ClusterState;
use crate::types::ClusterReply;
use crate::types::group::{LoadId, is_group_name};
use crate::types::placement::Placement;
use crate::types::{Error, GroupId, GroupInfo, Phase, limits};
use quorate_storage::btree::Tree;
use std::sync::Arc;

impl ClusterState {
    /// Creates a non-root group on the members of `placement`, or else on all voters that are not
    /// being removed. Returns the existing group if it has the same name and settings.
    pub(super) fn create_group(
        &mut self,
        tree: &mut Tree,
        name: String,
        quota_bytes: u64,
        load: Option<LoadId>,
        placement: Option<Placement>,
    ) -> Verdict<GroupId> {
        if !is_group_name(&name) {
            return Ok(Err(Error::BadGroupName));
        }

        let phase = if load.is_some() { Phase::Loading } else { Phase::Serving };
        let info = GroupInfo { name, quota_bytes, phase, ..GroupInfo::default() };
        if let Some(group) = self.catalogue.find(&info.name) {
            // Creation is idempotent, so that a client can retry after a lost reply. If the group
            // is created to restore a backup, the retry must name the same backup (`LoadId`).
            // Otherwise the group would receive chunks of two backups.
            let CatalogueEntry { keyspace: existing, load: loaded, .. } =
                &*self.catalogue.groups[&group];
            let copies =
                |placement: Option<&Placement>| placement.map(|placement| placement.copies);
            let is_same = copies(self.catalogue.placement(group)) == copies(placement.as_ref())
                && existing.quota_bytes == quota_bytes
                && (existing.phase == phase || existing.phase == Phase::Serving)
                && load.is_none_or(|id| id.0 > 0 && *loaded == load);
            return Ok(if is_same { Ok(group) } else { Err(Error::GroupExists) });
        }

        self.add_group(tree, info, load, placement)
    }

    /// Creates a second group with the name of `old`, unless there is one already.
    pub(super) fn create_replacement(
        &mut self,
        tree: &mut Tree,
        old: GroupId,
        load: Option<LoadId>,
        placement: Placement,
    ) -> Verdict<GroupId> {
        let Some(listed) = self.catalogue.groups.get(&old) else {
            return Ok(Err(Error::GroupNotFound));
        };
        let name = &listed.keyspace.name;
        if self.catalogue.find_loading(name).is_some() {
            return Ok(Err(Error::GroupExists));
        }

        let info = GroupInfo { phase: Phase::Loading, ..listed.keyspace.clone() };
        self.add_group(tree, info, load, Some(placement))
    }

    pub(super) fn replace_group(
        &mut self,
        tree: &mut Tree,
        old: GroupId,
        new: GroupId,
    ) -> Verdict<ClusterReply> {
        let name = self.catalogue.groups.get(&old).map(|listed| &listed.keyspace.name);
        if old == new || name.and_then(|name| self.catalogue.find_loading(name)) != Some(new) {
            return Ok(Err(Error::GroupNotFound));
        }

        self.destroy_group(tree, old, None)?.expect("it is listed");
        self.change_group(tree, new, |info| info.phase = Phase::Serving)
    }

    fn add_group(
        &mut self,
        tree: &mut Tree,
        info: GroupInfo,
        load: Option<LoadId>,
        placement: Option<Placement>,
    ) -> Verdict<GroupId> {
        if self.catalogue.groups.len() >= limits::GROUPS_MAX {
            return Ok(Err(Error::TooManyGroups));
        }
        let born =
            placement.as_ref().map_or_else(|| self.staying(), |placement| placement.homes.clone());
        if born.is_empty() {
            return Ok(Err(placement.map_or(Error::NotEnoughStarted, |_| Error::BadReplicaCount)));
        }

        self.catalogue.has_placed |= placement.is_some();
        let before = self.catalogue.newest;
        let group = GroupId(before.0.max(GroupId::ROOT.0) + 1);
        self.catalogue.newest = group;
        let listed = CatalogueEntry {
            born: self.catalogue.shared(born),
            keyspace: info,
            load,
            placement: placement.map(Box::new),
        };
        self.catalogue.groups.insert(group, Arc::new(listed));

        self.catalogue.store(tree, group)?;
        self.catalogue.store_newest(tree, before)?;
        Ok(Ok(group))
    }

    pub(super) fn change_group(
        &mut self,
        tree: &mut Tree,
        group: GroupId,
        change: impl FnOnce(&mut GroupInfo),
    ) -> Verdict<ClusterReply> {
        let Some(listed) = self.catalogue.groups.get_mut(&group) else {
            return Ok(Err(Error::GroupNotFound));
        };
        change(&mut Arc::make_mut(listed).keyspace);
        self.catalogue.store(tree, group).map(|()| Ok(ClusterReply::Done))
    }

    pub(super) fn destroy_group(
        &mut self,
        tree: &mut Tree,
        group: GroupId,
        only_in: Option<Phase>,
    ) -> Verdict<()> {
        let is_spared = only_in.is_some_and(|phase| phase != self.catalogue.phase(group));
        if is_spared || self.catalogue.groups.remove(&group).is_none() {
            return Ok(Err(Error::GroupNotFound));
        }
        let has_placed = self.catalogue.placements().next().is_some();
        self.catalogue.has_placed = has_placed;
        self.catalogue.store(tree, group).map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::catalogue::Catalogue;
    use crate::cluster::catalogue::GROUP;
    use crate::cluster::catalogue::unnamed;
    use crate::types::NodeId;
    use crate::types::group::Limits;
    use crate::types::{ClusterCommand, LogIndex, Member};
    use bytes::Bytes;
    use quorate_storage::btree::{Store, TreeKind};
    use std::collections::BTreeSet;

    fn root() -> (ClusterState, Tree) {
        let member = Member { id: NodeId(1), ..Member::default() };
        let tree =
            Store::in_memory().tree(GroupId::ROOT, TreeKind(crate::cluster::state::ROOT_TREE));
        (ClusterState::founded([member]), tree)
    }

    #[test]
    fn a_load_goes_on_only_under_its_own_id() {
        let (mut root, mut tree) = root();
        let mut run = |command| root.run(&mut tree, LogIndex(2), command).expect("no disk");
        let create = |name: &str, id| ClusterCommand::CreateToLoad {
            name: name.to_string(),
            quota_bytes: 0,
            load: LoadId(id),
        };
        let (made, exists) = (run(create("a", 7)), Err(Error::GroupExists));
        run(create("b", 0)).expect("a new one");
        assert_eq!(run(create("b", 0)), exists, "without an id nobody knows what comes");
        for _ in ["while it is loaded", "and after that"] {
            assert_eq!(run(create("a", 7)), made);
            assert_eq!(
                (run(create("a", 8)), run(create("a", 0))),
                (exists.clone(), exists.clone())
            );
            run(ClusterCommand::GroupLoaded { group: GroupId(2) }).expect("it is there");
        }
        let give_up =
            ClusterCommand::DestroyGroup { group: GroupId(2), only_in: Some(Phase::Loading) };
        assert_eq!(run(give_up), Err(Error::GroupNotFound), "it is whole by now");
        let phase = Some(Phase::Deleted);
        run(ClusterCommand::ChangeGroup { group: GroupId(2), quota_bytes: None, phase })
            .expect("it is there");
        assert_eq!(run(create("a", 7)), exists);
        assert_eq!(
            ClusterState::load(&tree).expect("no disk").catalogue.groups,
            root.catalogue.groups
        );
    }

    #[test]
    fn a_group_is_made_once_and_comes_back_as_it_was_changed() {
        let (mut root, mut tree) = root();
        let mut run = |command| root.run(&mut tree, LogIndex(2), command).expect("no disk");
        let create = |name: &str, quota_bytes| ClusterCommand::CreateGroup {
            name: name.to_string(),
            quota_bytes,
        };
        let made = run(create("a", 5)).expect("a new one");
        assert_eq!(run(create("a", 5)), Ok(made), "asked twice");
        assert_eq!(run(create("a", 6)), Err(Error::GroupExists));
        assert_eq!(run(create("default", 0)), Err(Error::BadGroupName));
        let group = GroupId(2);
        let change = |phase| ClusterCommand::ChangeGroup { group, quota_bytes: None, phase };
        let destroy = |only_in| ClusterCommand::DestroyGroup { group, only_in };
        run(change(Some(Phase::Deleted))).expect("changed");
        assert_eq!(run(create("a", 5)), Err(Error::GroupExists), "it can be called back");
        run(change(Some(Phase::Suspended))).expect("changed");
        assert_eq!(
            run(destroy(Some(Phase::Deleted))),
            Err(Error::GroupNotFound),
            "it was called back"
        );
        run(ClusterCommand::SetLimits {
            group,
            limits: vec![(crate::types::group::LimitId(1), 9)],
        })
        .expect("changed");
        run(ClusterCommand::GroupLoaded { group }).expect("it comes late, and changes nothing");
        let loaded = ClusterState::load(&tree).expect("no disk").catalogue;
        assert_eq!(loaded, root.catalogue);
        let expected = GroupInfo {
            name: "a".to_string(),
            quota_bytes: 5,
            phase: Phase::Suspended,
            limits: Limits::of_all([0, 9, 0, 0, 0, 0, 0]),
        };
        assert_eq!(loaded.listed()[&group], expected);
        root.run(&mut tree, LogIndex(2), destroy(None)).expect("no disk").expect("it is there");
        assert!(root.catalogue.is_destroyed(group) && root.catalogue.find("a").is_none());
    }

    #[test]
    fn a_name_moves_to_a_replacement_in_one_step_or_not_at_all() {
        let (mut root, mut tree) = root();
        let old = root.create_group(&mut tree, "a".into(), 0, None, None).unwrap().unwrap();
        let mut begin = |root: &mut ClusterState| {
            let placement = Placement { homes: [NodeId(1)].into(), ..Placement::default() };
            root.create_replacement(&mut tree, old, Some(LoadId(7)), placement).unwrap()
        };

        let cancelled = begin(&mut root).unwrap();
        assert_eq!(begin(&mut root), Err(Error::GroupExists));
        root.catalogue.groups.remove(&cancelled);
        let new = begin(&mut root).unwrap();

        for wrong in [cancelled, old] {
            assert_eq!(
                root.replace_group(&mut tree, old, wrong).unwrap(),
                Err(Error::GroupNotFound)
            );
            assert_eq!(root.catalogue.find("a"), Some(old));
        }
        root.replace_group(&mut tree, old, new).unwrap().unwrap();
        assert_eq!(root.catalogue.find("a"), Some(new));
        assert!(root.catalogue.is_destroyed(old) && root.catalogue.phase(new) == Phase::Serving);
    }

    #[test]
    fn a_group_from_before_there_were_names_has_one() {
        let mut catalogue = Catalogue::default();
        let voters = Bytes::from_static(&[2, 1, 3]);
        catalogue.load_row(GROUP, 7, &voters).expect("a row of old");
        let listed = &catalogue.groups[&GroupId(7)];
        assert_eq!(*listed.born, BTreeSet::from([NodeId(1), NodeId(3)]));
        assert_eq!(listed.keyspace, unnamed(GroupId(7)));
        let unlimited = Bytes::from_static(&[1, 1, 1, b'a', 5, 1]);
        catalogue.load_row(GROUP, 8, &unlimited).expect("a row from before there were limits");
        assert_eq!(catalogue.listed()[&GroupId(8)].limits, Limits::default());
    }

    #[test]
    fn the_catalogue_holds_16384_groups_and_no_more() {
        let (mut root, mut tree) = root();
        let all_but_one = (2..=16_384).map(|id| (GroupId(id), unnamed(GroupId(id))));
        root.catalogue = Catalogue::founded(all_but_one, &[NodeId(1)]);
        let mut create = |name: &str| {
            root.create_group(&mut tree, name.to_string(), 0, None, None).expect("no disk")
        };
        assert_eq!(create("last"), Ok(GroupId(16_385)));
        assert_eq!(create("more"), Err(Error::TooManyGroups));
        assert_eq!(root.catalogue.groups.len(), 16_384);
    }
}
