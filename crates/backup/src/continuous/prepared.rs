//! A backup state that has been downloaded to scratch files, so that a restore can read it
//! synchronously.

use super::format::{Change, DEFAULT};
use super::store::{Location, ScratchFile};
use super::{Error, base};
use crate::restore::{RestoreError, RestoreSource};
use crate::snapshot::{KeyspaceMeta, Replay};
use bytes::Bytes;
use prost::Message;
use quorate_engine::io::File;
use quorate_etcd_api::convert::audit::{event_from_proto, revision_origin_from_proto};
use quorate_etcd_api::proto::quorate::AuditEvent;
use quorate_kv::codec::audit::{Run, event_row};
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::audit::{AuditRow, RevisionOrigin};
use quorate_kv::types::keyspace::keyspace_id;
use quorate_kv::types::load::Version;
use quorate_kv::types::{ClusterId, GroupId, KeyspaceInfo, Term};
use quorate_storage::btree::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// A keyspace ID is derived from a group ID, and `original_groups` finds that group ID again by
/// trying each candidate in ascending order. This is the highest candidate that it tries. If none
/// matches, the keyspace gets a new group ID above this limit.
const GROUP_SEARCH_MAX: u64 = 1 << 22;

/// The downloaded input of a restore. Dropping it removes the scratch files.
pub struct Prepared {
    pub report: Report,
    /// The keyspaces to restore, starting with the default keyspace unless a single keyspace was
    /// selected.
    pub(super) parts: Vec<Part>,
    pub(super) spool: Spool,
}

/// The restore input for one keyspace.
pub(super) struct Part {
    pub info: KeyspaceInfo,
    pub replicas: u64,
    pub base: Arc<ScratchFile>,
    /// The keyspace's group ID inside the base snapshot.
    pub group: GroupId,
    /// The keyspace's group ID in the original cluster, which it keeps in the restored cluster.
    pub restored_group: GroupId,
    /// The byte ranges of the scratch file (`Spool`) that hold this keyspace's changes since its
    /// base snapshot.
    pub extents: Vec<Extent>,
    pub target: KeyspaceMeta,
    pub audit: LaterAudit,
}

/// The audit that a base snapshot lacks. It takes a few bytes for each revision.
#[derive(Default)]
pub(super) struct LaterAudit {
    rows: Vec<AuditRow>,
    open: Run,
}

impl LaterAudit {
    pub fn of_events(events: &[AuditEvent]) -> LaterAudit {
        let rows = events.iter().map(|event| event_row(&event_from_proto(event))).collect();
        LaterAudit { rows, open: Run::default() }
    }

    /// Moves the origin of the next revision here.
    pub fn take_origin(&mut self, change: &mut Change) {
        let Some(found) = change.origin.take() else { return };
        let RevisionOrigin { origin, lease, .. } = revision_origin_from_proto(&found);
        self.rows.extend(self.open.add(change.revision, origin.time_ms, &origin.author, lease));
    }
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

/// A scratch file of downloaded changes. It is needed because segments interleave the keyspaces,
/// while a restore builds one keyspace at a time.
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
        let bytes = Batch { changes }.encode_to_vec();
        let start = self.length;
        self.file.write_at(&[&bytes], start)?;
        self.length += bytes.len() as u64;
        Ok(Extent { range: start..self.length, checksum: crc32fast::hash(&bytes) })
    }
}

/// Maps each keyspace ID back to the group ID from which it was derived, so that a restore keeps
/// the group IDs.
///
/// A keyspace ID is derived from the cluster ID and the group ID, and signed tokens name a keyspace
/// by that ID. If a restore kept the cluster ID but numbered the groups differently, one tenant's
/// tokens would be valid in another tenant's keyspace.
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

    let damaged = || RestoreError::NoSource(format!("{} is damaged", file.path().display()));
    if crc32fast::hash(&bytes) != extent.checksum {
        return Err(damaged());
    }
    let batch = Batch::decode(Bytes::from(bytes)).map_err(|_| damaged())?;

    let mut versions = Vec::new();
    for change in batch.changes {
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

        let snapshot = base::open(&part.base)?;
        let mut replay = Replay::new(snapshot, part.group, Box::new(later), part.target.clone())?;
        replay.later_audit = part.audit.rows.iter().cloned().chain(part.audit.open.row()).collect();
        Ok(replay)
    }

    /// Returns the data of the keyspace selected by `Selection::keyspace`, for loading into a
    /// running cluster.
    pub fn replay(&self) -> Result<Replay, RestoreError> {
        self.replay_of(&self.parts[0])
    }

    /// Returns the selected keyspace's name, quota and limits, and its replica count (0 means all
    /// members).
    pub fn settings(&self) -> (&KeyspaceInfo, u64) {
        (&self.parts[0].info, self.parts[0].replicas)
    }

    fn groups(&self) -> impl Iterator<Item = (GroupId, &Part)> {
        // `parts[0]` becomes the default keyspace of the restored cluster. If the user selected a
        // single named keyspace, `parts[0]` is that keyspace.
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

    fn term(&self) -> Result<Term, RestoreError> {
        self.parts
            .iter()
            .try_fold(Term::ZERO, |term, part| Ok(term.max(base::open(&part.base)?.term()?)))
    }
}

/// Describes the state that a restore produces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub history: String,
    pub time_ms: u64,
    /// The restored keyspaces, starting with the default keyspace unless a single keyspace was
    /// selected.
    pub keyspaces: Vec<KeyspaceReport>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceReport {
    pub name: String,
    pub revision: i64,
    /// Time of the keyspace's restored state. Earlier than `Report::time_ms` if the keyspace's
    /// backup was not up to date at that time.
    pub time_ms: u64,
    pub base_revision: i64,
}
