//! The catalogue of non-root groups, replicated in the root group: the named groups and their
//! settings.
//!
//! Only the catalogue creates and destroys replicas; a Raft message never does. Group IDs are never
//! reused, so a late message, an old log or an old checkpoint of a destroyed group cannot be
//! mistaken for that of a newer group.
//!
//! A group is created with a set of initial voters, and its log starts at a fixed index and term.
//! An initial voter starts its replica there, however late it learns of the group. That is safe
//! because it cannot have voted in the group before. Any other member starts with an empty replica,
//! which the group's leader fills. An initial voter also starts empty if the group moves away from
//! it and later moves back (see `placement`).

use super::row;
use crate::codec::group::{decode_group, decode_load, encode_group, encode_load};
use crate::codec::placement::{
    decode_members, decode_placement, decode_site, encode_members, encode_placement, encode_site,
};
use crate::codec::reader::Reader;
use crate::types::group::{LoadId, ROOT_GROUP_NAME};
use crate::types::placement::{Placement, Site};
use crate::types::{Error, GroupId, GroupInfo, NodeId, Phase, StorageError};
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
    /// The group's name and settings. The field is called `keyspace` because that name is part of
    /// the released API.
    pub keyspace: GroupInfo,
    /// If the group was created to restore a backup, the ID of that backup. Such a group is known
    /// to have data, so a replica of it that is still empty must be lagging.
    pub load: Option<LoadId>,
    /// Where the replicas are. `None` means on every member.
    pub placement: Option<Box<Placement>>,
}

impl CatalogueEntry {
    /// Returns whether `member` should have a replica of this group.
    pub fn is_on(&self, member: NodeId) -> bool {
        self.placement.as_ref().is_none_or(|placement| placement.holders.contains(&member))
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
    /// Each member's placement attributes: its zone, whether the operator has drained it, and
    /// whether it is low on space. A member with none of these set has no entry.
    pub sites: BTreeMap<NodeId, Site>,
}

pub(super) const GROUP: u8 = b'g';
const NEWEST: u8 = b'n';
const SITE: u8 = b's';

impl Catalogue {
    /// Creates the catalogue (the list of non-root groups) of a new cluster. Each of `groups` gets
    /// `voters` as its initial voters.
    pub fn founded(
        groups: impl IntoIterator<Item = (GroupId, GroupInfo)>,
        voters: &[NodeId],
    ) -> Catalogue {
        let born: Arc<BTreeSet<NodeId>> = Arc::new(voters.iter().copied().collect());
        let non_root = groups.into_iter().filter(|(group, _)| *group != GroupId::ROOT);
        let listed = |(group, info)| {
            (
                group,
                Arc::new(CatalogueEntry {
                    born: born.clone(),
                    keyspace: info,
                    ..CatalogueEntry::default()
                }),
            )
        };

        let groups: BTreeMap<_, _> = non_root.map(listed).collect();
        let newest = groups.keys().next_back().copied().unwrap_or(GroupId::ROOT);
        Catalogue { groups, newest, ..Catalogue::default() }
    }

    /// Sets the replica count of a group to `copies`, in the catalogue of a new cluster. The group
    /// still starts with a replica on each of its initial voters. The placement planner later
    /// removes surplus replicas, or adds missing ones when members join.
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

    /// Returns a group's name for messages, which is its ID if the group is not listed.
    pub(crate) fn name_of(&self, group: GroupId) -> String {
        match self.groups.get(&group) {
            Some(entry) => entry.keyspace.name.clone(),
            None if group == GroupId::ROOT => ROOT_GROUP_NAME.to_string(),
            None => format!("#{group}"),
        }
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

    /// Returns the group with this name that is being loaded. It may be the replacement of another.
    pub(crate) fn find_loading(&self, name: &str) -> Option<GroupId> {
        let is_it = |info: &GroupInfo| info.name == name && info.phase == Phase::Loading;
        self.groups.iter().find(|(_, listed)| is_it(&listed.keyspace)).map(|(group, _)| *group)
    }

    /// Returns whether the group is being loaded to replace an older one of the same name.
    pub(crate) fn is_replacement(&self, group: GroupId) -> bool {
        self.phase(group) == Phase::Loading && self.find(&self.name_of(group)) != Some(group)
    }

    /// Returns the group with this name, and not its unfinished replacement.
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

    /// Wraps `born`, a group's initial voters, in an `Arc`. To save memory, it reuses the `Arc` of
    /// the most recently created group if that group has the same initial voters.
    pub(super) fn shared(&self, born: BTreeSet<NodeId>) -> Arc<BTreeSet<NodeId>> {
        let newest = self.groups.values().next_back().filter(|listed| *listed.born == born);
        newest.map_or_else(|| Arc::new(born), |listed| listed.born.clone())
    }

    pub(super) fn load_row(&mut self, tag: u8, id: u64, value: &Bytes) -> Result<(), &'static str> {
        let mut reader = Reader::new(value);
        match tag {
            GROUP => {
                let born =
                    decode_members(&mut reader).map_err(|_| "a Raft group without voters")?;
                // A record in the legacy format ends after the voters, and has no name or settings.
                let info = match reader.remaining() {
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
                let listed =
                    CatalogueEntry { born: self.shared(born), keyspace: info, load, placement };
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
            Some(CatalogueEntry { born, keyspace: info, load, placement }) => {
                let mut out = BytesMut::new();
                encode_members(born, &mut out);
                encode_group(info, &mut out);
                encode_load(*load, &mut out);
                if let Some(placement) = placement {
                    encode_placement(placement, &mut out);
                }
                tree.put(&row(GROUP, group.0), out.freeze(), true)?
            }
            None => tree.remove(&row(GROUP, group.0))?,
        };
        Ok(())
    }

    pub(super) fn store_newest(
        &self,
        tree: &mut Tree,
        before: GroupId,
    ) -> Result<(), StorageError> {
        tree.remove(&row(NEWEST, before.0))?;
        tree.put(&row(NEWEST, self.newest.0), Bytes::new(), true)?;
        Ok(())
    }
}

/// Returns the settings of a group that was created without a name: the defaults, with the name
/// `group-<id>`.
pub fn unnamed(group: GroupId) -> GroupInfo {
    GroupInfo { name: format!("group-{}", group.0), ..GroupInfo::default() }
}

pub(super) type Verdict<T> = Result<Result<T, Error>, StorageError>;
