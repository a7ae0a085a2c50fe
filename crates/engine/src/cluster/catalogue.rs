//! The catalogue of non-root groups, replicated in the root group: the named groups and their
//! settings.
//!
//! Only the catalogue creates and destroys replicas; a Raft message never does. Group IDs are never
//! reused, so a late message, an old log or an old checkpoint of a destroyed group cannot be
//! mistaken for that of a newer group.
//!
//! A group is created with a set of initial voters, at a fixed log position. An initial voter
//! starts at that position whenever it learns of the group, which is safe because it cannot have
//! voted in the group before. Any other member starts with an empty replica, which the group's
//! leader fills. So does a member that gets a replica back after it had moved away (`placement`).

use super::state::{ClusterState, row};
use crate::codec::group::{decode_group, decode_load, encode_group, encode_load};
use crate::codec::placement::{
    decode_members, decode_placement, decode_site, encode_members, encode_placement, encode_site,
};
use crate::codec::reader::Reader;
use crate::types::ClusterReply;
use crate::types::group::{LoadId, ROOT_GROUP_NAME, is_group_name};
use crate::types::placement::{Placement, Site};
use crate::types::{Error, GroupId, GroupInfo, NodeId, Phase, StorageError, limits};
use bytes::{Bytes, BytesMut};
use quorate_storage::btree::Tree;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The catalogue's record of one non-root group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogueEntry {
    /// The group's initial voters. Groups with the same voters share the set, because there may be
    /// thousands.
    pub born: Arc<BTreeSet<NodeId>>,
    /// The group's name and settings.
    pub keyspace: GroupInfo,
    /// Identifies the backup, if the group was created to restore one. Such a group has data, so an
    /// empty replica of it is known to be lagging.
    pub load: Option<LoadId>,
    /// Where the replicas are. `None` means on every member.
    pub placement: Option<Box<Placement>>,
}

impl CatalogueEntry {
    /// Returns whether `member` should have a replica of this group.
    pub fn is_on(&self, member: NodeId) -> bool {
        self.placement.as_ref().is_none_or(|it| it.holders.contains(&member))
    }
}

/// The non-root groups, as of one applied index of the root group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalogue {
    /// The groups by ID. The records are shared, because every change clones the catalogue.
    pub groups: BTreeMap<GroupId, Arc<CatalogueEntry>>,
    /// The highest group ID ever assigned, or 0 if there is none.
    pub newest: GroupId,
    /// Whether any group is placed, that is, has replicas on only some members.
    pub has_placed: bool,
    /// Each member's zone and its drained and full flags. Members with none set are absent.
    pub sites: BTreeMap<NodeId, Site>,
}

const GROUP: u8 = b'g';
const NEWEST: u8 = b'n';
const SITE: u8 = b's';

impl Catalogue {
    /// Creates the catalogue of a new cluster, with `voters` as the initial voters of all `groups`.
    pub fn founded(
        groups: impl IntoIterator<Item = (GroupId, GroupInfo)>,
        voters: &[NodeId],
    ) -> Catalogue {
        let born: Arc<BTreeSet<NodeId>> = Arc::new(voters.iter().copied().collect());
        let non_root = groups.into_iter().filter(|(group, _)| *group != GroupId::ROOT);
        let listed = |(group, keyspace)| {
            (
                group,
                Arc::new(CatalogueEntry {
                    born: born.clone(),
                    keyspace,
                    ..CatalogueEntry::default()
                }),
            )
        };
        let groups: BTreeMap<_, _> = non_root.map(listed).collect();
        let newest = groups.keys().next_back().copied().unwrap_or(GroupId::ROOT);
        Catalogue { groups, newest, ..Catalogue::default() }
    }

    /// Limits a group in a new cluster's catalogue to `copies` replicas. The group starts on all of
    /// its initial voters. The placement planner then removes surplus replicas, or adds missing
    /// ones when members join.
    pub fn place_on_initial_voters(&mut self, group: GroupId, copies: u64) {
        let Some(listed) = self.groups.get_mut(&group).map(Arc::make_mut) else { return };
        let voters = &*listed.born;
        listed.placement = Some(Box::new(Placement {
            copies,
            homes: voters.clone(),
            target: voters.clone(),
            holders: voters.clone(),
            natives: voters.clone(),
            ..Placement::default()
        }));
        self.has_placed = true;
    }

    /// Returns whether the group once existed and has been destroyed.
    pub fn is_destroyed(&self, group: GroupId) -> bool {
        group != GroupId::ROOT && group <= self.newest && !self.groups.contains_key(&group)
    }

    /// Returns the settings of every named group.
    pub fn listed(&self) -> BTreeMap<GroupId, GroupInfo> {
        self.groups.iter().map(|(&group, listed)| (group, listed.keyspace.clone())).collect()
    }

    /// Returns the groups that are new or have changed since `before`.
    pub fn changed_since<'a>(
        &'a self,
        before: &'a Catalogue,
    ) -> impl Iterator<Item = GroupId> + 'a {
        let differs = |(group, listed): &(&GroupId, _)| before.groups.get(*group) != Some(*listed);
        self.groups.iter().filter(differs).map(|(group, _)| *group)
    }

    /// Returns the group with this name.
    pub fn find(&self, name: &str) -> Option<GroupId> {
        if name == ROOT_GROUP_NAME {
            return Some(GroupId::ROOT);
        }
        self.groups.iter().find(|(_, listed)| listed.keyspace.name == name).map(|(group, _)| *group)
    }

    /// Returns the phase of the group, or `Phase::Serving` if the group is not in the catalogue.
    pub fn phase(&self, group: GroupId) -> Phase {
        self.groups.get(&group).map(|listed| listed.keyspace.phase).unwrap_or_default()
    }

    /// Wraps a set of initial voters in an `Arc`, reusing the newest group's `Arc` if the sets are
    /// equal.
    fn shared(&self, born: BTreeSet<NodeId>) -> Arc<BTreeSet<NodeId>> {
        let newest = self.groups.values().next_back().filter(|listed| *listed.born == born);
        newest.map_or_else(|| Arc::new(born), |listed| listed.born.clone())
    }

    pub(super) fn load_row(&mut self, tag: u8, id: u64, value: &Bytes) -> Result<(), &'static str> {
        let mut reader = Reader::new(value);
        match tag {
            GROUP => {
                let born =
                    decode_members(&mut reader).map_err(|_| "a Raft group without voters")?;
                // Legacy records end here, without a name.
                let keyspace = match reader.remaining() {
                    0 => unnamed(GroupId(id)),
                    _ => decode_group(&mut reader).map_err(|error| error.what)?,
                };
                let load = match reader.remaining() {
                    0 => None,
                    _ => decode_load(&mut reader).map_err(|error| error.what)?,
                };
                let placement = match reader.remaining() {
                    0 => None,
                    _ => Some(Box::new(decode_placement(&mut reader).map_err(|error| error.what)?)),
                };
                self.has_placed |= placement.is_some();
                let listed = CatalogueEntry { born: self.shared(born), keyspace, load, placement };
                self.groups.insert(GroupId(id), Arc::new(listed));
            }
            SITE => {
                let site = decode_site(&mut reader).map_err(|error| error.what)?;
                self.sites.insert(NodeId(id), site);
            }
            NEWEST => self.newest = GroupId(id),
            _ => return Err("an unknown record type"),
        }
        Ok(())
    }

    pub(super) fn store_all(&self, tree: &mut Tree) -> Result<(), StorageError> {
        for &group in self.groups.keys() {
            self.store(tree, group)?;
        }
        self.store_newest(tree, GroupId::default())
    }

    pub(super) fn store_site(&self, tree: &mut Tree, member: NodeId) -> Result<(), StorageError> {
        let mut out = BytesMut::new();
        encode_site(&self.sites[&member], &mut out);
        tree.put(&row(SITE, member.0), out.freeze(), true).map(drop)
    }

    pub(super) fn store(&self, tree: &mut Tree, group: GroupId) -> Result<(), StorageError> {
        match self.groups.get(&group).map(Arc::as_ref) {
            Some(CatalogueEntry { born, keyspace, load, placement }) => {
                let mut out = BytesMut::new();
                encode_members(born, &mut out);
                encode_group(keyspace, &mut out);
                encode_load(*load, &mut out);
                placement.iter().for_each(|it| encode_placement(it, &mut out));
                tree.put(&row(GROUP, group.0), out.freeze(), true)?
            }
            None => tree.remove(&row(GROUP, group.0))?,
        };
        Ok(())
    }

    fn store_newest(&self, tree: &mut Tree, before: GroupId) -> Result<(), StorageError> {
        tree.remove(&row(NEWEST, before.0))?;
        tree.put(&row(NEWEST, self.newest.0), Bytes::new(), true)?;
        Ok(())
    }
}

/// Returns the default settings for a group that was created without a name. They name it
/// `group-<id>`.
pub fn unnamed(group: GroupId) -> GroupInfo {
    GroupInfo { name: format!("group-{}", group.0), ..GroupInfo::default() }
}

pub(super) type Verdict<T> = Result<Result<T, Error>, StorageError>;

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
        let keyspace = GroupInfo { name, quota_bytes, phase, ..GroupInfo::default() };
        if let Some(group) = self.catalogue.find(&keyspace.name) {
            // Creation is idempotent, so that a client can retry after a lost reply. If the group
            // is created to restore a backup, the retry must name the same backup (`LoadId`).
            // Otherwise the group would receive chunks of two backups.
            let CatalogueEntry { keyspace: existing, load: loaded, .. } =
                &*self.catalogue.groups[&group];
            let copies = |it: Option<&Placement>| it.map(|it| it.copies);
            let is_same = copies(self.catalogue.placement(group)) == copies(placement.as_ref())
                && existing.quota_bytes == quota_bytes
                && (existing.phase == phase || existing.phase == Phase::Serving)
                && load.is_none_or(|id| id.0 > 0 && *loaded == load);
            return Ok(if is_same { Ok(group) } else { Err(Error::GroupExists) });
        }
        if self.catalogue.groups.len() >= limits::GROUPS_MAX {
            return Ok(Err(Error::TooManyGroups));
        }
        let born = placement.as_ref().map_or_else(|| self.staying(), |it| it.homes.clone());
        if born.is_empty() {
            return Ok(Err(placement.map_or(Error::NotEnoughStarted, |_| Error::BadReplicaCount)));
        }
        self.catalogue.has_placed |= placement.is_some();
        let before = self.catalogue.newest;
        let group = GroupId(before.0.max(GroupId::ROOT.0) + 1);
        self.catalogue.newest = group;
        let listed = CatalogueEntry {
            born: self.catalogue.shared(born),
            keyspace,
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
    use crate::types::group::Limits;
    use crate::types::{ClusterCommand, LogIndex, Member};
    use quorate_storage::btree::{Store, TreeKind};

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
    fn a_keyspace_is_made_once_and_comes_back_as_it_was_changed() {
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
}
