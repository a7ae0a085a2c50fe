//! Collects what a snapshot of a running member is written from.

use super::NodeHandle;
use quorate_backup::snapshot::{Contents, RunningMember};
use quorate_kv::types::{ApiError, GroupId, LogIndex, Phase, Term};
use std::collections::BTreeMap;

impl RunningMember for NodeHandle {
    fn default_contents(&self) -> Contents {
        assert!(self.is_default(), "the handle is a named keyspace's");
        let applied = self.status().applied_index;
        let term = self.raft_term();
        let root = self.cluster_state();
        Contents {
            groups: vec![(GroupId::ROOT, self.view())],
            listed: BTreeMap::new(),
            members: root.members.values().cloned().collect(),
            removed: root.removed.iter().copied().collect(),
            applied: LogIndex(applied),
            term: Term(term),
        }
    }

    fn contents(&self) -> Result<Contents, ApiError> {
        let applied = self.status().applied_index;
        let term = self.raft_term();
        let root = self.cluster_state();

        let view = NodeHandle::hosted_view;
        let mut groups = vec![(GroupId::ROOT, view(self)?)];
        let mut listed = BTreeMap::new();
        let mut members = Vec::new();
        let mut removed = Vec::new();
        if self.is_default() {
            listed = root.catalogue.listed();
            listed.retain(|group, keyspace| {
                keyspace.phase != Phase::Loading && self.host_of(*group).is_none()
            });
            members = root.members.values().cloned().collect();
            removed = root.removed.iter().copied().collect();
            for &group in listed.keys() {
                let view = view(&self.of_group(group).ok_or(ApiError::KeyspaceElsewhere)?)?;
                if !view.is_fully_restored(root.catalogue.groups[&group].load.is_some()) {
                    return Err(ApiError::KeyspaceLoading);
                }
                groups.push((group, view));
            }
        }

        Ok(Contents {
            groups,
            listed,
            members,
            removed,
            applied: LogIndex(applied),
            term: Term(term),
        })
    }
}
