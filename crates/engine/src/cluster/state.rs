//! The cluster's membership, as replicated in the root group.
//!
//! It is stored in its own tree (`ROOT_TREE`) together with the catalogue of groups (`catalogue`),
//! and does not affect the root group's state machine, or its hash or quota. Only two kinds of
//! entry change it: the root group's configuration changes, whose context is a `RootChange`, and
//! root commands. Both are checked here, on apply, so that every node reaches the same result. The
//! leader's checks before proposing (health, strict reconfiguration) are in `cluster::membership`.
//!
//! A removed ID is remembered forever. A member's incarnation (the random ID of its data directory)
//! is set only once. Another data directory that claims the same member ID is refused until the
//! operator removes the member and adds it again, which gives it a new ID.
//!
//! If there are non-root groups, removing a member takes two entries. The first marks it as
//! *departing*, and the leaders of the other groups remove it from their configurations. The root
//! group's leader then proposes the second, the actual removal. A group therefore never depends on
//! a voter whose connections the cluster refuses.

use super::catalogue::Catalogue;
use super::change::{RootChange, decode_context, encode_context};
use super::domains::{DOMAINS, Domains};
use super::row;
use crate::codec::member::{decode_member, encode_member};
use crate::codec::reader::Reader;
use crate::types::ClusterReply;
use crate::types::version::ClusterVersion;
use crate::types::{
    ClusterCommand, ConfChange, ConfState, Error, GroupId, Incarnation, LogIndex, Member, NodeId,
    Phase, RequestId, StorageError,
};
use bytes::{Bytes, BytesMut};
use quorate_raft::probes::probe;
use quorate_storage::btree::Tree;
use std::collections::{BTreeMap, BTreeSet};

/// The kind of the root group's tree that stores the membership and the catalogue.
pub const ROOT_TREE: u8 = 10;

/// The cluster-wide state at one applied index of the root group: the membership, the catalogue and
/// the versions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The current voters and learners.
    pub members: BTreeMap<NodeId, Member>,
    /// IDs of removed members, which can never be used again. Disjoint from `members`.
    pub removed: BTreeSet<NodeId>,
    /// The unfinished membership change, if any, with the request that waits for it. This is a
    /// removal whose members are still leaving the non-root groups, or a joint change whose joint
    /// configuration has not ended yet.
    pub departing: Option<(RequestId, RootChange)>,
    /// The non-root groups.
    pub catalogue: Catalogue,
    /// The DNS domains under which clients address groups by name.
    pub domains: Domains,
    /// The target version of a requested downgrade, or empty if there is none.
    pub downgrade: String,
    /// The cluster version. Version 1 is stored as the absence of a version record in the root
    /// group's tree, because release 0.1 could not read a tree with such a record.
    pub version: ClusterVersion,
}

impl ClusterState {
    /// Creates the state of a new cluster, in which no member has published its name, client URLs
    /// or incarnation yet.
    pub fn founded(members: impl IntoIterator<Item = Member>) -> ClusterState {
        let members = members.into_iter().map(|member| (member.id, unpublished(member)));
        ClusterState { members: members.collect(), ..ClusterState::default() }
    }

    /// Returns the members that are not learners.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| !member.is_learner)
    }

    /// Returns a comma-separated list of these members' names, for messages. A member without a
    /// known name appears as its ID.
    pub fn names_of(&self, ids: &BTreeSet<NodeId>) -> String {
        let name = |id: &NodeId| match self.members.get(id) {
            Some(member) if !member.name.is_empty() => member.name.clone(),
            _ => id.to_string(),
        };
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// Members that are about to be removed.
    pub fn departing(&self) -> BTreeSet<NodeId> {
        self.departing.as_ref().map(|(_, change)| change.removes()).unwrap_or_default()
    }

    /// The voters that are not about to be removed.
    pub fn staying(&self) -> BTreeSet<NodeId> {
        let departing = self.departing();
        self.voters().map(|member| member.id).filter(|id| !departing.contains(id)).collect()
    }

    /// Validates a membership change on apply. It uses only the replicated membership, so it is
    /// deterministic.
    pub fn check(&self, change: &RootChange) -> Result<(), Error> {
        match change {
            RootChange::LeaveJoint => return Ok(()),
            RootChange::Joint { changes, .. } => return self.check_joint(changes),
            RootChange::Depart(change) => {
                if self.departing.is_some() || matches!(**change, RootChange::Depart(_)) {
                    return Err(Error::Unhealthy);
                }
                // At least one current voter must stay. Voters that this change adds do not count,
                // because the non-root groups drop the departing members before the new voters
                // join.
                let leaving = change.removes();
                if self.voters().all(|member| leaving.contains(&member.id)) {
                    return Err(Error::NotEnoughStarted);
                }
                return self.check(change);
            }
            // A departing member cannot be changed.
            RootChange::Promote(id) | RootChange::UpdatePeerUrls { id, .. }
                if self.departing().contains(id) =>
            {
                return Err(Error::MemberNotFound);
            }
            _ => {}
        }

        let id = change.id();
        if id.is_none() {
            return Err(Error::MemberNotFound);
        }

        let url_taken = |urls: &[String]| {
            let others = self.members.values().filter(|member| member.id != id);
            others.flat_map(|member| &member.peer_urls).any(|url| urls.contains(url))
        };
        match change {
            RootChange::Add(member) => {
                // The ID of a removed member is never reused. Like etcd, report an attempt to add
                // it again as "member not found".
                if self.removed.contains(&id) {
                    return Err(Error::MemberNotFound);
                }
                if self.members.contains_key(&id) {
                    return Err(Error::MemberIdExists);
                }
                if url_taken(&member.peer_urls) {
                    return Err(Error::PeerUrlExists);
                }
            }
            RootChange::Remove(_) => {
                let member = self.members.get(&id).ok_or(Error::MemberNotFound)?;
                if !member.is_learner && self.voters().count() == 1 {
                    return Err(Error::NotEnoughStarted);
                }
            }
            RootChange::Promote(_) => {
                let member = self.members.get(&id).ok_or(Error::MemberNotFound)?;
                if !member.is_learner {
                    return Err(Error::NotLearner);
                }
            }
            RootChange::UpdatePeerUrls { peer_urls, .. } => {
                if !self.members.contains_key(&id) {
                    return Err(Error::MemberNotFound);
                }
                if url_taken(peer_urls) {
                    return Err(Error::PeerUrlExists);
                }
            }
            RootChange::Demote(_)
            | RootChange::Joint { .. }
            | RootChange::LeaveJoint
            | RootChange::Depart(_) => return Err(Error::MemberNotFound),
        }
        Ok(())
    }

    /// Validates a joint change. It must consist of valid plain changes for different members, and
    /// leave at least one voter.
    fn check_joint(&self, changes: &[RootChange]) -> Result<(), Error> {
        let mut after = self.clone();
        let mut seen = BTreeSet::new();
        for change in changes {
            let id = change.id();
            if !seen.insert(id) {
                return Err(Error::MemberIdExists);
            }
            match change {
                RootChange::Demote(id) => {
                    let member = after.members.get_mut(id).ok_or(Error::MemberNotFound)?;
                    if std::mem::replace(&mut member.is_learner, true) {
                        return Err(Error::NotSupportedForLearner);
                    }
                }
                RootChange::Remove(id) => {
                    after.members.remove(id).ok_or(Error::MemberNotFound)?;
                }
                RootChange::Add(member) => {
                    self.check(change)?;
                    after.check(change)?;
                    after.members.insert(id, member.clone());
                }
                RootChange::Promote(_) => {
                    self.check(change)?;
                    after.member_mut(id).is_learner = false;
                }
                _ => return Err(Error::MemberNotFound),
            }
        }

        if changes.is_empty() || after.voters().next().is_none() {
            return Err(Error::NotEnoughStarted);
        }
        Ok(())
    }

    /// Checks a committed membership change against the current membership. Also checks that
    /// `conf`, the Raft configuration change that carries it, matches `change`. Returns true if the
    /// change alters Raft's configuration, as all changes except `UpdatePeerUrls` and `Depart` do.
    pub fn verdict(&self, conf: &ConfChange, change: &RootChange) -> Result<bool, Error> {
        self.check(change)?;
        let joint = matches!(change, RootChange::Joint { .. });
        if conf.changes != change.steps(self) || conf.joint != joint {
            return Err(Error::MemberNotFound);
        }
        Ok(!matches!(change, RootChange::UpdatePeerUrls { .. } | RootChange::Depart(_)))
    }

    /// Applies a change that `check` has accepted. `conf` is the root group's configuration after
    /// the change.
    pub fn apply(
        &mut self,
        tree: &mut Tree,
        request: RequestId,
        change: RootChange,
        conf: &ConfState,
    ) -> Result<(), StorageError> {
        let ends_departure = match &change {
            RootChange::Remove(id) => self.departing().contains(id),
            change => self.departing.as_ref().is_some_and(|(_, departing)| departing == change),
        };
        if ends_departure {
            self.set_departing(tree, None)?;
        }

        match change {
            RootChange::Joint { ref changes, .. } => {
                for change in changes {
                    if !matches!(change, RootChange::Remove(_)) {
                        self.apply_plain(tree, change.clone())?;
                    }
                }
                if conf.is_joint() {
                    // The removed members keep voting until the joint configuration ends.
                    self.set_departing(tree, Some((request, change)))?;
                } else {
                    self.left_joint(tree, conf, change.removes())?;
                }
                Ok(())
            }
            RootChange::Depart(change) => self.set_departing(tree, Some((request, *change))),
            RootChange::LeaveJoint => self.on_left_joint(tree, conf),
            plain => self.apply_plain(tree, plain),
        }
    }

    /// Removes the departing members after the root group has left a joint configuration.
    pub fn on_left_joint(&mut self, tree: &mut Tree, conf: &ConfState) -> Result<(), StorageError> {
        let removed = self.departing();
        self.set_departing(tree, None)?;
        self.left_joint(tree, conf, removed)
    }

    fn left_joint(
        &mut self,
        tree: &mut Tree,
        conf: &ConfState,
        removed: BTreeSet<NodeId>,
    ) -> Result<(), StorageError> {
        let members = conf.members();
        for id in removed.into_iter().filter(|id| !members.contains(id)) {
            self.apply_plain(tree, RootChange::Remove(id))?;
        }
        Ok(())
    }

    pub(crate) fn set_departing(
        &mut self,
        tree: &mut Tree,
        departing: Option<(RequestId, RootChange)>,
    ) -> Result<(), StorageError> {
        let row = row(DEPARTING, 0);
        match &departing {
            Some((request, change)) => tree.put(&row, encode_context(*request, change), true)?,
            None => tree.remove(&row)?,
        };
        self.departing = departing;
        Ok(())
    }

    fn apply_plain(&mut self, tree: &mut Tree, change: RootChange) -> Result<(), StorageError> {
        let id = change.id();
        if matches!(change, RootChange::Remove(_) | RootChange::Promote(_))
            && self.version >= ClusterVersion::V3
        {
            tree.remove(&row(PROMOTION, id.0))?;
        }

        match change {
            RootChange::Add(member) => {
                debug_assert!(!self.removed.contains(&id), "the ID of a removed member is reused");
                self.members.insert(id, unpublished(member));
            }
            RootChange::Remove(_) => {
                self.members.remove(&id);
                self.removed.insert(id);
            }
            RootChange::Promote(_) => self.member_mut(id).is_learner = false,
            RootChange::Demote(_) => self.member_mut(id).is_learner = true,
            RootChange::UpdatePeerUrls { peer_urls, .. } => {
                self.member_mut(id).peer_urls = peer_urls;
            }
            RootChange::Joint { .. } | RootChange::LeaveJoint | RootChange::Depart(_) => {
                unreachable!("no plain change: see `apply`")
            }
        }
        self.store(tree, id)
    }

    /// Applies the root command in the entry at index `at`. A refused command changes nothing.
    pub fn run(
        &mut self,
        tree: &mut Tree,
        at: LogIndex,
        command: ClusterCommand,
    ) -> Result<Result<ClusterReply, Error>, StorageError> {
        Ok(match command {
            ClusterCommand::PublishMember { id, name, client_urls, incarnation } => {
                self.publish(tree, id, name, client_urls, incarnation)?.map(|()| ClusterReply::Done)
            }
            ClusterCommand::PublishDomain { id, domain } if self.members.contains_key(&id) => {
                self.domains.publish(tree, id, domain)?;
                Ok(ClusterReply::Done)
            }
            ClusterCommand::PublishDomain { .. } => Err(Error::MemberNotFound),
            ClusterCommand::CreateGroup { name, quota_bytes } => {
                self.create_group(tree, name, quota_bytes, None, None)?.map(ClusterReply::Group)
            }
            ClusterCommand::CreateToLoad { name, quota_bytes, load } => self
                .create_group(tree, name, quota_bytes, Some(load), None)?
                .map(ClusterReply::Group),
            ClusterCommand::GroupLoaded { group } => self.change_group(tree, group, |info| {
                if info.phase == Phase::Loading {
                    info.phase = Phase::Serving;
                }
            })?,
            ClusterCommand::SetLimits { group, limits } => {
                self.change_group(tree, group, |info| {
                    limits.into_iter().for_each(|(limit, value)| info.limits.set(limit, value));
                })?
            }
            ClusterCommand::ChangeGroup { group, quota_bytes, phase } => {
                self.change_group(tree, group, |info| {
                    info.quota_bytes = quota_bytes.unwrap_or(info.quota_bytes);
                    info.phase = phase.unwrap_or(info.phase);
                })?
            }
            ClusterCommand::DestroyGroup { group, only_in } => {
                self.destroy_group(tree, group, only_in)?.map(|()| ClusterReply::Done)
            }
            ClusterCommand::Place(command) => self.place(tree, at, command)?,
            ClusterCommand::SetDowngrade { target } => {
                self.set_downgrade(tree, target)?;
                Ok(ClusterReply::Done)
            }
            ClusterCommand::SetClusterVersion { version, members } => {
                self.set_version(tree, at, version, &members)?.map(|()| ClusterReply::Done)
            }
            ClusterCommand::PromoteWhenReady { id } => match self.members.get(&id) {
                Some(member) if member.is_learner => {
                    tree.put(&row(PROMOTION, id.0), Bytes::new(), true)?;
                    Ok(ClusterReply::Done)
                }
                Some(_) => Ok(ClusterReply::Done),
                None => Err(Error::MemberNotFound),
            },
        })
    }

    /// Returns whether `node` has no peer. One that was removed from a pair still has, and that peer may need it.
    pub(crate) fn is_only_member(&self, node: NodeId) -> bool {
        self.members.keys().eq([&node])
    }

    /// Returns whether the learner `id` is to be promoted once it has caught up. Only the tree
    /// records this, so `load` skips these rows.
    pub(crate) fn awaits_promotion(tree: &Tree, id: NodeId) -> Result<bool, StorageError> {
        Ok(tree.get(&row(PROMOTION, id.0))?.is_some())
    }

    fn set_version(
        &mut self,
        tree: &mut Tree,
        at: LogIndex,
        version: ClusterVersion,
        prepared: &[NodeId],
    ) -> Result<Result<(), Error>, StorageError> {
        // Check that every member has prepared before checking that this release supports the
        // version. A member that was added after the entry was proposed has not prepared, and may
        // not support the version. In this order it refuses the command like all other members,
        // instead of stopping with `UnknownEntry` below.
        if self.members.keys().any(|id| !prepared.contains(id)) {
            probe("upgrade/version-refused-for-new-member");
            return Ok(Err(Error::Unhealthy));
        }
        if version > ClusterVersion::LATEST {
            let latest = ClusterVersion::LATEST;
            let cause = format!(
                "the Raft log entry sets the cluster version to {version}, but this release \
                 supports only cluster versions up to {latest}"
            );
            return Err(StorageError::UnknownEntry { group: GroupId::ROOT, index: at, cause });
        }
        self.raise_version(tree, version).map(Ok)
    }

    pub(crate) fn raise_version(
        &mut self,
        tree: &mut Tree,
        version: ClusterVersion,
    ) -> Result<(), StorageError> {
        if version > self.version {
            probe("upgrade/version-raised");
            tree.put(&row(VERSION, 0), Bytes::copy_from_slice(&version.0.to_le_bytes()), true)?;
            self.version = version;
        }
        Ok(())
    }

    /// Records a member's name and client URLs, and ties its member ID to its data directory
    /// (`incarnation`).
    fn publish(
        &mut self,
        tree: &mut Tree,
        id: NodeId,
        name: String,
        client_urls: Vec<String>,
        incarnation: Incarnation,
    ) -> Result<Result<(), Error>, StorageError> {
        let Some(member) = self.members.get_mut(&id) else {
            return Ok(Err(Error::MemberNotFound));
        };
        if incarnation.is_none() || member.incarnation.is_some_and(|bound| bound != incarnation) {
            return Ok(Err(Error::MemberIdExists));
        }
        member.name = name;
        member.client_urls = client_urls;
        member.incarnation = Some(incarnation);
        self.store(tree, id)?;
        Ok(Ok(()))
    }

    /// Removes all members except `id`, and makes that member a voter. An operator uses this after
    /// losing the others permanently.
    pub fn keep_only(&mut self, tree: &mut Tree, id: NodeId) -> Result<(), StorageError> {
        let others: Vec<NodeId> = self.members.keys().copied().filter(|m| *m != id).collect();
        for other in others {
            self.apply_plain(tree, RootChange::Remove(other))?;
        }
        self.set_departing(tree, None)?;
        self.apply_plain(tree, RootChange::Promote(id))
    }

    /// Records the target version of a downgrade. An empty target cancels the downgrade.
    fn set_downgrade(&mut self, tree: &mut Tree, target: String) -> Result<(), StorageError> {
        let row = row(DOWNGRADE, 0);
        if target.is_empty() {
            tree.remove(&row)?;
        } else {
            tree.put(&row, Bytes::copy_from_slice(target.as_bytes()), true)?;
        }
        self.downgrade = target;
        Ok(())
    }

    /// Loads the cluster state from the root group's tree (`ROOT_TREE`).
    pub fn load(tree: &Tree) -> Result<ClusterState, StorageError> {
        let mut root = ClusterState::default();
        let mut cursor = tree.view().cursor_once();
        cursor.seek_first()?;

        while let Some((key, value, _live)) = cursor.next()? {
            let damaged = |found: &str| {
                StorageError::corrupt("member/snap/db", 0, "a membership record", found)
            };
            let Some((tag, id)) = key.split_first() else {
                return Err(damaged("an empty key"));
            };
            let number = <[u8; 8]>::try_from(id).map_err(|_| damaged("a malformed key"))?;
            let number = u64::from_be_bytes(number);
            let id = NodeId(number);

            match *tag {
                MEMBER => {
                    let member = decode_member(&mut Reader::new(&value))
                        .map_err(|error| damaged(error.what))?;
                    root.members.insert(id, member);
                }
                REMOVED => {
                    root.removed.insert(id);
                }
                DEPARTING => {
                    let departing = decode_context(&value);
                    root.departing =
                        Some(departing.ok_or_else(|| damaged("an unknown membership change"))?);
                }
                DOMAINS => {
                    root.domains = Domains::decode(&value).map_err(|error| damaged(error.what))?;
                }
                DOWNGRADE => {
                    let text = std::str::from_utf8(&value)
                        .map_err(|_| damaged("an invalid downgrade version"))?;
                    root.downgrade = text.to_string();
                }
                VERSION => {
                    let bytes =
                        value[..].try_into().map_err(|_| damaged("an invalid cluster version"))?;
                    root.version = ClusterVersion(u32::from_le_bytes(bytes));
                    if !(ClusterVersion::V2..=ClusterVersion::LATEST).contains(&root.version) {
                        return Err(damaged(
                            "a cluster version that this release does not support",
                        ));
                    }
                }
                PROMOTION => {}
                tag => root.catalogue.load_row(tag, number, &value).map_err(damaged)?,
            }
        }
        Ok(root)
    }

    /// Writes all members and groups to the tree, for a new cluster's first checkpoint.
    pub fn store_all(&self, tree: &mut Tree) -> Result<(), StorageError> {
        for &id in self.members.keys().chain(&self.removed) {
            self.store(tree, id)?;
        }
        self.catalogue.store_all(tree)
    }

    fn member_mut(&mut self, id: NodeId) -> &mut Member {
        self.members.get_mut(&id).expect("the change was checked against this membership")
    }

    fn store(&self, tree: &mut Tree, id: NodeId) -> Result<(), StorageError> {
        match self.members.get(&id) {
            Some(member) => {
                let mut bytes = BytesMut::new();
                encode_member(member, &mut bytes);
                tree.put(&row(MEMBER, id.0), bytes.freeze(), true)?;
            }
            None => {
                tree.remove(&row(MEMBER, id.0))?;
                assert!(self.removed.contains(&id), "a row is rewritten for a known id");
                tree.put(&row(REMOVED, id.0), Bytes::new(), true)?;
            }
        }
        Ok(())
    }
}

/// Clears the attributes that a member publishes itself: its name, client URLs and incarnation.
fn unpublished(member: Member) -> Member {
    Member { name: String::new(), client_urls: vec![], incarnation: None, ..member }
}

const MEMBER: u8 = b'm';
const REMOVED: u8 = b'r';
const DEPARTING: u8 = b'd';
const DOWNGRADE: u8 = b'v';
const VERSION: u8 = b'V';
const PROMOTION: u8 = b'P';

impl AsRef<BTreeMap<NodeId, Member>> for ClusterState {
    fn as_ref(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_storage::btree::{Store, TreeKind};

    #[test]
    fn a_downgrade_and_its_cancellation_survive_a_restart() {
        let mut tree = Store::in_memory().tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        let mut root = ClusterState::default();
        for target in ["3.5.0", ""] {
            let command = ClusterCommand::SetDowngrade { target: target.to_string() };
            root.run(&mut tree, LogIndex(2), command).expect("no disk").expect("accepted");
            assert_eq!(root.downgrade, target);
            assert_eq!(ClusterState::load(&tree).expect("no disk"), root);
        }
    }
}
