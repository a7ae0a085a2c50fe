//! A chosen state, downloaded to scratch files, from which a restore reads synchronously.

use super::format::{Change, DEFAULT};
use super::restore::Report;
use super::store::{Location, ScratchFile};
use super::{Error, base};
use crate::backup::{KeyspaceMeta, Replay};
use crate::btree::Store;
use crate::io::File;
use crate::mvcc::Keyspace;
use crate::node::membership::keyspace_id;
use crate::node::restore::{RestoreError, RestoreSource};
use crate::types::load::Version;
use crate::types::{ClusterId, GroupId, KeyspaceInfo};
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Groups are numbered in the order of their creation. Keyspaces not found among this many get later numbers.
const GROUP_SEARCH_MAX: u64 = 1 << 22;

/// Everything that a restore needs. The scratch files are removed when it is dropped.
pub struct Prepared {
    pub report: Report,
    /// The default keyspace first, unless a single keyspace was selected.
    pub(super) parts: Vec<Part>,
    pub(super) spool: Spool,
}

/// One keyspace.
pub(super) struct Part {
    pub info: KeyspaceInfo,
    pub replicas: u64,
    pub base: Arc<ScratchFile>,
    /// Where the keyspace is in the base.
    pub group: GroupId,
    /// The group that it had in its cluster, and gets in the restored one.
    pub restored_group: GroupId,
    /// Its changes after the base.
    pub extents: Vec<Extent>,
    pub target: KeyspaceMeta,
}

#[derive(Clone)]
pub(super) struct Extent {
    range: Range<u64>,
    checksum: u32,
}

#[derive(Clone, PartialEq, Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    changes: Vec<Change>,
}

/// A file of changes. Segments interleave the keyspaces, and a restore builds one keyspace after the other.
pub(super) struct Spool {
    file: Arc<dyn File>,
    length: u64,
    _name: ScratchFile,
}

impl Spool {
    pub fn create(location: &Location) -> Result<Spool, Error> {
        let name = location.scratch_file("changes");
        Ok(Spool { file: name.create()?, length: 0, _name: name })
    }

    pub fn append(&mut self, changes: Vec<Change>) -> Result<Extent, Error> {
        let (bytes, start) = (Batch { changes }.encode_to_vec(), self.length);
        self.file.write_at(&[&bytes], start)?;
        self.length += bytes.len() as u64;
        Ok(Extent { range: start..self.length, checksum: crc32fast::hash(&bytes) })
    }
}

/// The group of each keyspace, by the ID that was derived from it.
///
/// Signed tokens name a keyspace by that ID. If a cluster were restored under its old ID with its groups in
/// another order, one tenant's tokens would be valid in another's keyspace.
pub(super) fn original_groups(
    cluster: u64,
    ids: impl Iterator<Item = u64>,
) -> BTreeMap<u64, GroupId> {
    let mut wanted: BTreeSet<u64> = ids.filter(|id| *id != DEFAULT).collect();
    let mut groups = BTreeMap::from([(DEFAULT, GroupId::ROOT)]);
    let mut group = GroupId::ROOT;
    while !wanted.is_empty() {
        group.0 += 1;
        let id = keyspace_id(ClusterId(cluster), group).0;
        let found = if group.0 <= GROUP_SEARCH_MAX { wanted.take(&id) } else { wanted.pop_first() };
        groups.extend(found.map(|id| (id, group)));
    }
    groups
}

fn read_versions(file: &dyn File, extent: &Extent) -> Result<Vec<Version>, RestoreError> {
    let mut bytes = vec![0; (extent.range.end - extent.range.start) as usize];
    file.read_exact_at(&mut bytes, extent.range.start)?;
    let is_intact = crc32fast::hash(&bytes) == extent.checksum;
    let batch = Batch::decode(Bytes::from(bytes)).ok().filter(|_| is_intact);
    let damaged = || RestoreError::NoSource(format!("{} is damaged", file.path().display()));
    let mut versions = Vec::new();
    for change in batch.ok_or_else(damaged)?.changes {
        let invalid = || RestoreError::NoSource(format!("revision {} is damaged", change.revision));
        versions.extend(change.versions().ok_or_else(invalid)?);
    }
    Ok(versions)
}

impl Prepared {
    fn replay_of(&self, part: &Part) -> Result<Replay, RestoreError> {
        let file = self.spool.file.clone();
        let later = part.extents.clone().into_iter().flat_map(move |extent| {
            let (versions, error) = match read_versions(&*file, &extent) {
                Ok(versions) => (versions, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            versions.into_iter().map(Ok).chain(error)
        });
        Replay::new(base::open(&part.base)?, part.group, Box::new(later), part.target.clone())
    }

    /// The keyspace of `Selection::keyspace`, for loading into a running cluster.
    pub fn replay(&self) -> Result<Replay, RestoreError> {
        self.replay_of(&self.parts[0])
    }

    /// That keyspace's name, quota and limits, and its replica count (0 for all members).
    pub fn settings(&self) -> (&KeyspaceInfo, u64) {
        (&self.parts[0].info, self.parts[0].replicas)
    }

    fn groups(&self) -> impl Iterator<Item = (GroupId, &Part)> {
        // A keyspace that was selected alone becomes the default one.
        let named = self.parts[1..].iter().map(|part| (part.restored_group, part));
        named.chain([(GroupId::ROOT, &self.parts[0])]).collect::<BTreeMap<_, _>>().into_iter()
    }
}

impl RestoreSource for Prepared {
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError> {
        self.groups().map(|(group, part)| self.replay_of(part)?.import(store, group)).collect()
    }

    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        Ok(self.groups().skip(1).map(|(group, part)| (group, part.info.clone())).collect())
    }

    fn replicas(&self) -> Result<BTreeMap<GroupId, u64>, RestoreError> {
        let placed = self.groups().skip(1).filter(|(_, part)| part.replicas > 0);
        Ok(placed.map(|(group, part)| (group, part.replicas)).collect())
    }
}
