//! The keyspaces in a backup, with their revisions and settings.

use super::reader::{Snapshot, damaged};
use super::rows;
use super::rows::bucket_of;
use super::source::Source;
use crate::restore::{RestoreError, RestoreSource};
use quorate_engine::cluster::catalogue::unnamed;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{GroupId, KeyspaceInfo};

/// One keyspace of a backup or of a restored directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceSummary {
    pub group: GroupId,
    /// Name, quota, limits and phase.
    pub info: KeyspaceInfo,
    pub revision: i64,
    /// The replica count, or `None` for a keyspace that is on every member.
    pub replicas: Option<u64>,
}

/// Builds one summary for each (group, revision) pair in `revisions`. The keyspaces' names and
/// settings come from `source`.
pub(super) fn summarize(
    source: &dyn RestoreSource,
    revisions: impl IntoIterator<Item = (GroupId, i64)>,
) -> Result<Vec<KeyspaceSummary>, RestoreError> {
    let mut listed = source.listed()?;
    let replicas = source.replicas()?;
    let default = KeyspaceInfo { name: DEFAULT_KEYSPACE.into(), ..KeyspaceInfo::default() };
    listed.insert(GroupId::ROOT, default);

    let summary = |(group, revision)| KeyspaceSummary {
        group,
        info: listed.remove(&group).unwrap_or_else(|| unnamed(group)),
        revision,
        replicas: replicas.get(&group).copied(),
    };
    Ok(revisions.into_iter().map(summary).collect())
}

impl Snapshot {
    /// Returns the keyspaces in the file, the default keyspace first. If the file is an export of a
    /// single keyspace, the list has one entry. That entry has the exported keyspace's name and
    /// settings, but its group ID is `GroupId::ROOT`.
    pub fn keyspaces(&self) -> Result<Vec<KeyspaceSummary>, RestoreError> {
        let mut revisions = Vec::new();
        for group in self.groups()? {
            let last = self.reader.last(bucket_of(group, "key").as_bytes()).map_err(damaged)?;
            let revision = last.and_then(|(key, _)| rows::to_revision(&key));
            revisions.push((group, revision.map_or(1, |(main, ..)| main)));
        }

        let mut keyspaces = summarize(self, revisions)?;
        if let Some(exported) = self.manifest()?.0.remove(&GroupId::ROOT) {
            keyspaces[0].info = exported.info;
            keyspaces[0].replicas = exported.replicas;
        }
        Ok(keyspaces)
    }
}

impl Source {
    /// Returns the keyspaces in the file, the default keyspace first.
    pub fn keyspaces(&self) -> Result<Vec<KeyspaceSummary>, RestoreError> {
        match self {
            Source::Snapshot(snapshot) => snapshot.keyspaces(),
            Source::Store(store) => {
                summarize(store, store.views().map(|(group, view)| (group, view.revision())))
            }
        }
    }
}
